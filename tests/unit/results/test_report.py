"""Tests that the report and its figures are self-contained, escape names and flag incomplete runs."""

from __future__ import annotations

import sys
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from typer.testing import CliRunner

import decentral
from decentral.launch.cli import app
from decentral.launch.cli.output import show_comparison, show_summary
from decentral.launch.runs.report_process import reporter
from decentral.results.plots import figures
from decentral.results.plots.figures import plots
from decentral.results.plots.style import encode_figure, find_shared_periods
from decentral.results.reading.read import read_run
from decentral.results.reporting.headline import build_headline, describe_traffic, summarize_for_terminal
from decentral.results.reporting.report import render_report, write_report
from decentral.results.reporting.setup_facts import list_facts
from tests.support.html_pages import Page
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

FIGURES = {
    "score_rounds",
    "score_time",
    "time_to_target",
    "time_to_each_target",
    "score_bytes",
    "spread_rounds",
    "final_distribution",
    "consensus_rounds",
    "loss_rounds",
    "rows",
    "time_use",
}


def page_of(folder: Path) -> Page:
    return Page(render_report(read_run(folder), ()))


@pytest.fixture(scope="module")
def reported(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = SyntheticRun(seeds=(1, 2)).write(tmp_path_factory.mktemp("report") / "run")
    assert write_report(folder, "pdf").folder == folder
    return folder


@pytest.mark.slow
def test_all_report_files_are_written_and_no_temporary_files_remain(reported: Path) -> None:
    names = {path.relative_to(reported).as_posix() for path in reported.rglob("*") if path.is_file()}
    figures = {f"figures/{name}.{kind}" for name in FIGURES for kind in ("svg", "pdf")}
    assert not list(reported.glob("figures/*.png"))
    assert figures | {"summary.csv", "report.html"} <= names
    assert not [name for name in names if Path(name).name.startswith(".")]
    assert len(pd.read_csv(reported / "summary.csv")) == 4 + 2


@pytest.mark.slow
def test_the_last_line_says_where_the_report_is_or_how_to_write_it(
    reported: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    show_comparison(reported)
    assert capsys.readouterr().out.endswith(f"report: {reported / 'report.html'}\n")
    other = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    show_comparison(other)
    table, _, last = capsys.readouterr().out.rstrip().rpartition("\n")
    assert "mosaic" in table
    assert last.endswith(f" report {other}")


@pytest.mark.slow
def test_reporter_returns_the_terminal_summary(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1, 2)).write(tmp_path / "run")
    with reporter(folder) as write:
        headings, rows, answer = write()
    assert (headings, rows, answer) == summarize_for_terminal(read_run(folder))
    assert (folder / "report.html").exists()


@pytest.mark.slow
def test_a_run_is_found_by_its_name_in_the_folder_of_runs(tmp_path: Path) -> None:
    SyntheticRun(seeds=(1,)).write(tmp_path / "mine")
    result = CliRunner().invoke(app, ["report", "mine", "--out", str(tmp_path)])
    assert (result.exit_code, result.stdout.splitlines()[-1]) == (
        0,
        f"report: {tmp_path / 'mine/report.html'}",
    )
    assert decentral.read("mine", out=tmp_path).folder == tmp_path / "mine"
    result = CliRunner().invoke(app, ["report", "mine"])
    assert result.exit_code == 2
    assert "--out DIR" in result.stderr


def test_a_terminal_gets_the_verdict_wrapped_between_words(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "20")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    show_summary(tmp_path, (["arm"], [["a"]], "The fastest arm is D-PSGD.\nA note."))
    assert "The fastest arm is\nD-PSGD.\nA note.\n" in capsys.readouterr().out


def test_report_is_self_contained(reported: Path) -> None:
    html = (reported / "report.html").read_text()
    page = Page(html)
    assert all(source.startswith(("data:image/svg+xml;base64,", "#")) for source in page.sources)
    assert page.tags.count("img") == len(FIGURES)
    assert not {"script", "link", "iframe", "object"} & set(page.tags)
    assert "url(" not in html
    assert page.contains("The run is complete")
    assert page.contains("mean over nodes and 2 seeds, until the first seed ends. Thin lines show")
    assert page.contains("0123456789abcdef0123456789abcdef01234567")
    assert page.contains("fragments.count")


@pytest.mark.slow
def test_names_are_escaped_everywhere(tmp_path: Path) -> None:
    evil = """<script>alert("a")</script> & 'b' $x_1^$"""
    arms = (SyntheticArm(name=evil), SyntheticArm(name="_el \u6f22 {{ 7 * 7 }}"))
    spec = SyntheticRun(arms=arms, seeds=(1,), stop={(evil, 1): 7}, state="failed", cause=evil)
    run = read_run(spec.write(tmp_path / "run"))
    first = next(each for each in plots(run) if each.name == "score_time")
    figure = first.draw(run)
    assert figure is not None
    html = render_report(run, [(first, encode_figure(figure, "svg"))])
    page = Page(html)
    assert "script" not in page.tags
    assert page.contains(evil)
    assert page.contains("{{ 7 * 7 }}")
    assert """<script""" not in html


INCOMPLETE_RUNS: list[tuple[SyntheticRun, list[str]]] = [
    (
        SyntheticRun(
            stop={("el", 2): 12}, absent=(("el", 3),), state="failed", cause="node 2 died of SIGKILL"
        ),
        [
            "Incomplete: the run failed. 4 of 6 jobs finished.",
            "First cause: node 2 died of SIGKILL",
            "round 12 of 20; 0 of 4 nodes finished, 4 have a log",
            "nothing was measured",
            "No best metric is marked",
            "the log has no end event for 4 of 4 nodes (0-3)",
        ],
    ),
    (SyntheticRun(seeds=(1,), state="interrupted"), ["the run was interrupted"]),
    (SyntheticRun(seeds=(1,), state="running"), ["is still in progress, or its launcher was killed"]),
]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("spec", "phrases"), INCOMPLETE_RUNS, ids=[spec.state for spec, _ in INCOMPLETE_RUNS]
)
def test_report_explains_why_a_run_is_incomplete(
    tmp_path: Path, spec: SyntheticRun, phrases: list[str]
) -> None:
    folder = spec.write(tmp_path / "run")
    page = page_of(folder)
    assert [each for each in phrases if not page.contains(each)] == []
    (folder / "manifest.json").unlink()
    assert page_of(folder).contains("manifest.json is missing or damaged")


UNUSUAL_RUNS: dict[str, tuple[SyntheticRun, set[str]]] = {
    "no evaluation": (SyntheticRun(seeds=(1, 2), evaluations=False), {"loss_rounds", "rows", "time_use"}),
    # Before the first round there is neither training loss nor traffic to draw.
    "nothing finished": (
        SyntheticRun(seeds=(1,), stop={("mosaic", 1): 0, ("el", 1): 0}, state="failed"),
        FIGURES - {"time_to_target", "time_to_each_target", "score_bytes", "time_use"},
    ),
    "nothing started": (
        SyntheticRun(seeds=(1,), absent=(("mosaic", 1), ("el", 1)), state="failed"),
        set(),
    ),
    "one node": (
        SyntheticRun(arms=(SyntheticArm(name="a"),), seeds=(1,), nodes=1),
        FIGURES - {"spread_rounds", "rows"},
    ),
    # The RMSE grows, so no arm improves on its initial model.
    "lower is better": (
        SyntheticRun(arms=(SyntheticArm(name="a"),), seeds=(1,), metric="rmse", higher_is_better=False),
        FIGURES - {"time_to_target", "time_to_each_target"},
    ),
    "all diverged": (
        SyntheticRun(arms=(SyntheticArm(name="a", diverged=(0, 1, 2, 3)),), seeds=(1, 2)),
        {"consensus_rounds", "rows", "time_use"},
    ),
}


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(("spec", "figures"), UNUSUAL_RUNS.values(), ids=UNUSUAL_RUNS)
def test_unusual_runs_are_drawn_and_reported(tmp_path: Path, spec: SyntheticRun, figures: set[str]) -> None:
    run = read_run(spec.write(tmp_path / "run"))
    drawn = {plot.name: figure for plot in plots(run) if (figure := plot.draw(run)) is not None}
    assert drawn.keys() == figures
    for figure in drawn.values():
        figure.draw_without_rendering()
    assert Page(render_report(run, ())).contains(build_headline(run))


def curve(figure: Figure | None, index: int) -> tuple[np.ndarray, np.ndarray]:
    assert figure is not None
    line = figure.axes[0].get_lines()[index]
    return np.asarray(line.get_xdata(), dtype=float), np.asarray(line.get_ydata(), dtype=float)


@pytest.mark.slow
def test_curves_are_means_over_seeds_in_percent(reported: Path) -> None:
    run = read_run(reported)
    rounds, node_avg = curve(figures.plot_metric_over_rounds(run), 0)
    expected = 100 * (0.7 * (1 - np.exp(-3 * rounds / 20)) + 0.005)
    np.testing.assert_allclose(rounds, [0, 5, 10, 15, 20])
    np.testing.assert_allclose(node_avg, expected)
    _, avg_model = curve(figures.plot_metric_over_rounds(run), 3)
    np.testing.assert_allclose(avg_model, expected + 2)
    sent, over_bytes = curve(figures.plot_metric_over_bytes(run), 0)
    np.testing.assert_allclose(sent, rounds * 2)
    np.testing.assert_allclose(over_bytes, expected)
    time_s, over_time = curve(figures.plot_metric_over_time(run), 0)
    np.testing.assert_allclose(time_s, rounds * 0.25)
    np.testing.assert_allclose(over_time, expected)


@pytest.mark.slow
def test_only_the_best_eight_of_many_arms_are_highlighted(tmp_path: Path) -> None:
    arms = tuple(SyntheticArm(name=f"arm {i}", level=0.2 + 0.04 * i) for i in range(12))
    figure = figures.plot_metric_over_time(read_run(SyntheticRun(arms=arms).write(tmp_path / "run")))
    assert figure is not None
    named = [text.get_text() for text in figure.legends[0].get_texts()]
    assert named == [*(f"arm {i}" for i in range(4, 12)), "4 other arms"]


@pytest.mark.slow
def test_periods_that_all_arms_share_are_shaded(tmp_path: Path) -> None:
    slow, latency = {"from_s": 1.0, "until_s": 2.0, "rate_factor": 0.2, "cut": False}, {"latency_ms": 0.0}
    arms = (
        SyntheticArm(name="a", settings={"timeline": [slow, latency]}),
        SyntheticArm(name="b", settings={"timeline": [slow]}),
    )
    run = read_run(SyntheticRun(arms=arms).write(tmp_path / "run"))
    assert find_shared_periods(run) == [(1.0, 2.0, "bandwidth factor 0.2")]
    figure = figures.plot_metric_over_time(run)
    assert figure is not None
    assert "bandwidth factor 0.2" in [text.get_text() for text in figure.axes[0].texts]


@pytest.mark.slow
def test_report_ranks_arms_and_states_traffic_and_graph(tmp_path: Path) -> None:
    slow = SyntheticArm(name="slow", period_s=1.0, settings={"topology": {"name": "ring", "settings": {}}})
    fast = SyntheticArm(name="fast", settings={"topology": {"name": "regular", "settings": {"degree": 4}}})
    run = read_run(SyntheticRun(arms=(slow, fast), target=0.5).write(tmp_path / "run"))
    assert describe_traffic(run) == (
        "fast sent 10.0 to 20.0 MB per node until the target. No arm needed significantly less traffic than "
        "all the others."
    )
    assert dict(list_facts(run))["graph"] == "ring (slow); regular: degree 4 (fast)"
    rows = Page(render_report(run, ())).text
    assert rows.index("fast") < rows.index("slow")


@pytest.mark.slow
def test_traffic_is_omitted_for_an_arm_interrupted_before_the_target(tmp_path: Path) -> None:
    arms = SyntheticArm(name="slow", period_s=1.0), SyntheticArm(name="fast")
    cut = SyntheticRun(arms=arms, target=0.5, stop={("fast", 2): 3}, state="interrupted")
    run = read_run(cut.write(tmp_path / "run"))
    assert describe_traffic(run) == ""
    assert "fast" in Page(render_report(run, ())).text


@pytest.mark.slow
def test_an_unfinished_seed_does_not_shorten_the_curve_of_the_finished_ones(tmp_path: Path) -> None:
    run = read_run(SyntheticRun(stop={("mosaic", 2): 12}, state="failed").write(tmp_path / "run"))
    whole = read_run(SyntheticRun().write(tmp_path / "whole"))
    rounds, values = curve(figures.plot_node_std(run), 0)
    assert list(rounds) == list(curve(figures.plot_node_std(whole), 0)[0])
    assert np.isfinite(values).all()


@pytest.mark.slow
def test_drawing_is_deterministic_and_leaves_rcparams_unchanged(reported: Path) -> None:
    before, run = dict(mpl.rcParams), read_run(reported)
    pair = [figures.plot_consensus(run) for _ in range(2)]
    for kind in ("png", "pdf", "svg"):
        first, second = (encode_figure(figure, kind) for figure in pair if figure is not None)
        assert first == second
    assert dict(mpl.rcParams) == before


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeds", "sentence"),
    [
        (
            1,
            "the variation between seeds is unknown",
        ),
        (
            2,
            "may be due to chance; use --seeds 1,2,3,4,5.",
        ),
        (3, "confidence intervals are wide; use --seeds 1,2,3,4,5."),
        (4, ""),
    ],
)
def test_few_seeds_are_pointed_out(tmp_path: Path, seeds: int, sentence: str) -> None:
    page = page_of(SyntheticRun(seeds=tuple(range(1, seeds + 1))).write(tmp_path / "run"))
    assert page.contains(sentence)
    assert page.contains("With only") == (seeds in (2, 3))
    assert page.contains("Each arm has only one seed") == (seeds == 1)
