"""A view gives the results of a run that was made with its arms, names, target or metric."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from matplotlib.figure import Figure
from typer.testing import CliRunner

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.results.analysis.compare import compare_arms, summarize_jobs
from decentral.results.analysis.view import View, parse_assignments
from decentral.results.notebook import Results
from decentral.results.plots.style import assign_run_styles
from decentral.results.reading.read import read_run
from decentral.results.reporting import report
from decentral.results.reporting.headline import build_headline, summarize_for_terminal
from decentral.results.reporting.paper_table import format_paper_table
from tests.support.hand_made_runs import make_curve_run
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit

SAME = {"algorithm": {"name": "x"}, "fragments": {"count": 1}}
A = SyntheticArm(name="a", level=0.7, settings=SAME)
B = SyntheticArm(name="K=2", level=0.6, period_s=0.5, settings=SAME)
C = SyntheticArm(name="c", level=0.8, settings=SAME)


def add_fields(event: dict[str, Any]) -> None:
    if "test_acc" in event:
        event["test_error"] = 1 - event["test_acc"]
    if event["event"] == "round":
        event["norm"] = event["time_s"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = SyntheticRun(arms=(A, B, C), target=0.3, network=True).write(tmp_path_factory.mktemp("view"))
    for path in folder.rglob("*.jsonl"):
        edit(path, add_fields)
    return folder


@pytest.mark.slow
def test_a_view_equals_a_run_with_its_arms_names_and_target(folder: Path, tmp_path: Path) -> None:
    view = Results(folder).view(arms=["K=2", "a"], names={"a": "K=2", "K=2": "a"}, target=0.5)
    arms = (replace(B, name="a"), replace(A, name="K=2"))
    direct = Results(SyntheticRun(arms=arms, target=0.5, network=True).write(tmp_path))
    assert view.table() == direct.table()
    assert summarize_for_terminal(view.logs)[2] == summarize_for_terminal(direct.logs)[2]
    assert [row[0] for row in summarize_for_terminal(view.logs)[1]] == ["a", "K=2"]
    pd.testing.assert_frame_equal(view.summary[direct.summary.columns], direct.summary)
    assert view.logs.recorded["norm"].sort_index().equals(view.logs.rounds["time_s"].sort_index())


@pytest.mark.slow
def test_every_metric_is_a_column_and_can_rank_the_arms(folder: Path) -> None:
    run = Results(folder)
    error = 1 - (0.8 * (1 - math.exp(-3)) + 0.01)
    assert run.summary.loc["c", "test_error"] == pytest.approx(error)
    assert f"{error:.4f} ± " in run.table("markdown", "accuracy,error,loss")
    view = run.view(metric="error", higher_is_better=False, target=0.7)
    assert view.summary.loc["c", "node_avg"] == pytest.approx(error)
    assert view.summary["time_to_target"].equals(run.summary["time_to_target"])
    assert run.view(metric="loss").logs.target is None
    assert run.view(metric="accuracy").logs.target == 0.3


def test_another_metric_replaces_every_score() -> None:
    run = make_curve_run({"a": [[0.25, 0.5, 0.75]]})
    evaluations = run.evaluations.assign(test_loss=4 - 4 * run.evaluations["score"], trained_score=0.9)
    averages = run.averages.assign(test_loss=[3.0, 1.5, 0.5, 0.5])
    view = View(metric="loss").apply(replace(run, evaluations=evaluations, averages=averages))
    (job,) = summarize_jobs(view).to_dict("records")
    # The two nodes end 1 / 64 below and above an accuracy of 0.75, so their losses are 1 ± 1 / 16.
    assert (job["node_avg"], job["node_std"], job["worst"]) == (1.0, 1 / 16, 1 + 1 / 16)
    assert job["node_avg_best"] == 1.0
    assert job["avg_model"] == 0.5
    assert view.averages["score"].tolist() == [3.0, 1.5, 0.5, 0.5]
    assert view.evaluations["trained_score"].isna().all()  # The logs have it only for the primary metric.


@pytest.mark.slow
def test_the_command_keeps_names_as_text_and_the_runs_own_files(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(report, "plots", lambda _: [])
    name = "=<b>$x^$ 5%"
    options = ["report", str(folder), "--rename", f"K=2={name}", "--color", "K=2=red", "--arm", "K=2"]
    assert CliRunner().invoke(app, options).exit_code == 0
    (page,) = folder.rglob("report.html")
    view = Results(folder).view(arms="K=2", names={"K=2": name}, colors={"K=2": "red"})
    assert view.report() == page != folder / "report.html"
    assert not (folder / "summary.csv").exists()
    assert "<b>$x" not in page.read_text(encoding="utf-8")
    assert escape(name) in page.read_text(encoding="utf-8")
    assert f'"\'{name}"' in page.with_name("summary.csv").read_text(encoding="utf-8")
    assert r"5\%" in view.table("latex")
    axes = view.plot(axes=Figure().subplots())
    axes.figure.draw_without_rendering()
    assert [text.get_text() for text in axes.get_legend().get_texts()] == [r"=<b>\$x^\$ 5%"]
    assert {line.get_color() for line in axes.lines} == {"#ff0000"}


@pytest.mark.slow
def test_a_base_arm_stands_for_its_variants(tmp_path: Path) -> None:
    variants = {f"{arm} lr={lr}": {"arm": arm, "values": {"train.lr": lr}} for arm in "ab" for lr in (1, 2)}
    SyntheticRun(arms=tuple(replace(A, name=name) for name in variants), seeds=(1,)).write(tmp_path)
    path = tmp_path / "resolved.json"
    sweep = {"variants": variants, "sweep": {"train.lr": [1, 2]}}
    path.write_text(json.dumps(json.loads(path.read_bytes()) | sweep), encoding="utf-8")
    run = read_run(tmp_path)
    view = View(("b", "a lr=2"), {"b": "X"}, {"b": "red"}).apply(run)
    assert view.arms == ("X lr=1", "X lr=2", "a lr=2")
    assert assign_run_styles(view)["X lr=2"].color == "#ff0000"
    assert "Some swept values are left out" in format_paper_table(view, "markdown")
    assert parse_assignments(run, "--rename", ["a lr=2=x=y"]) == {"a lr=2": "x=y"}


@pytest.mark.slow
def test_a_stopped_job_has_an_unknown_time_to_a_harder_target() -> None:
    run = make_curve_run({"a": [[0.1, 0.9], [0.1, 0.6]], "b": [[0.1, 0.2], [0.1, 0.3]]}, target=0.5)
    run = replace(run, jobs=tuple(replace(j, stopped_s=1.0) if j.arm == "a" else j for j in run.jobs))
    view = View(target=0.8).apply(run)
    assert build_headline(view).startswith("The time to 80 % accuracy is unknown for a, because")
    assert summarize_jobs(view)["time_to_target"].fillna(-1).tolist() == [1.0, -1, math.inf, math.inf]
    assert compare_arms(view)["time_to_target"].fillna(-1).tolist() == [-1, math.inf]
    assert compare_arms(view)["never"].tolist() == [0, 2]
    assert " unknown |" in format_paper_table(view, "markdown")


@pytest.mark.parametrize(
    ("view", "message"),
    [
        (View(arms=("x",)), "use one of a, b"),
        (View(names={"a": "b"}), "belongs to several arms"),
        (View(names={"a": "x\ny"}), "one line"),
        (View(colors={"a": "reddish"}), "is unknown"),
        (View(target=80), "such as 0.8"),
        (View(target=math.nan), "finite"),
        (View(metric="f1"), "was not measured"),
        (View(metric="auc"), "--higher-is-better or --lower-is-better"),
    ],
)
def test_unsuitable_options_are_refused(view: View, message: str) -> None:
    run = make_curve_run({"a": [[0.1, 0.9]], "b": [[0.1, 0.2]]})
    with pytest.raises(ConfigError, match=message):
        view.apply(replace(run, evaluations=run.evaluations.assign(test_auc=0.5)))
