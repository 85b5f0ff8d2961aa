"""The table for a paper has the right numbers, bolds only significant winners, and keeps names literal."""

from __future__ import annotations

import json
import math
import re
import shutil
import string
import subprocess
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from markdown_it import MarkdownIt
from scipy import stats
from typer.testing import CliRunner

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.results.analysis.compare import compare_arms
from decentral.results.analysis.sweeps import describe_boundary_optima, select_hyperparameters
from decentral.results.notebook import Results
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.markup import escape_latex
from decentral.results.reporting.report import render_report
from decentral.results.reporting.tables import build_comparison_table
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

GOOD = SyntheticArm(name="good", level=0.8, period_s=0.1)
POOR = SyntheticArm(name="poor", level=0.6, period_s=1.0)
NAMES = [
    "[a] *b* _c_",
    "*x",
    string.punctuation,
    r"a\|b \input{x} $x^2$ <b>&amp;",
    "Mosaic β=0.9 Ω µ² ≤ Érdős 中",
    "--x !` two\nlines",
]


def write(folder: Path, *arms: SyntheticArm, **spec: Any) -> Results:
    return Results(SyntheticRun(arms=arms, **{"target": 0.5, **spec}).write(folder))


def write_sweep(folder: Path, key: str, levels: dict[tuple[str, float], float], **spec: Any) -> Results:
    """Return a sweep over ``key``, in which each pair of an arm and a value converges to the given level."""
    arms = [SyntheticArm(name=f"{arm} {value}", level=level) for (arm, value), level in levels.items()]
    resolved = json.loads((write(folder, *arms, **spec).folder / "resolved.json").read_text())
    resolved["sweep"] = {key: list(dict.fromkeys(value for _, value in levels))}
    resolved["variants"] = {f"{arm} {value}": {"arm": arm, "values": {key: value}} for arm, value in levels}
    (folder / "resolved.json").write_text(json.dumps(resolved))
    return Results(folder)


def parse(results: Results) -> tuple[list[dict[str, str]], str]:
    """Render the Markdown table, and return the HTML of each row's cells by heading, and the caption."""
    html = MarkdownIt().enable(["table", "strikethrough"]).render(results.table("markdown"))
    headings, *rows = (re.findall(r"<t[hd] [^>]*>(.*)</t[hd]>", row) for row in html.split("<tr>")[1:])
    assert results.table("latex").count(r"\textbf") == html.count("<strong>")
    return [dict(zip(headings, row, strict=True)) for row in rows], html.partition("</table>")[2]


def find_bold(results: Results, heading: str = "") -> list[int]:
    """Return the number of the row of each bold cell whose heading contains ``heading``."""
    rows = enumerate(parse(results)[0])
    return [i for i, row in rows for key, cell in row.items() if heading in key and "<strong>" in cell]


@pytest.mark.slow
def test_cells_are_means_with_intervals_and_the_winner_is_bold(tmp_path: Path) -> None:
    rows, caption = parse(write(tmp_path, POOR, GOOD))
    values = 100 * (0.8 * (1 - math.exp(-3)) + np.array([0, 0.01, 0.02]))
    low, high = stats.t.interval(0.95, 2, values.mean(), stats.sem(values))
    assert [row["Method"] for row in rows] == ["poor", "good"]
    expected = f"<strong>{values.mean():.2f} ± {(high - low) / 2:.2f}</strong>"
    assert rows[1]["Accuracy, mean over nodes (%)"] == expected
    assert rows[1]["Time to 50 % (s)"] == "<strong>0.50 to 1.00</strong>"
    assert "strong" not in str(rows[0])
    assert "means over 3 seeds with 95 % confidence intervals" in caption
    assert "Bold marks the best value if it is significantly better" in caption


@pytest.mark.slow
def test_the_lowest_value_wins_if_lower_is_better(tmp_path: Path) -> None:
    arms = replace(GOOD, level=-0.6), replace(GOOD, name="better", level=-0.8)
    assert find_bold(write(tmp_path, *arms, metric="rmse", higher_is_better=False), "RMSE") == [1, 1]


UNTRUSTWORTHY = {("poor", 1): {"verdict": "not trustworthy", "reasons": []}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other", "spec", "reason"),
    [
        (POOR, {"seeds": (1,)}, "one seed"),
        (POOR, {"seeds": (1, 2)}, "lists the value of each seed"),
        (replace(GOOD, name="twin"), {}, "Bold marks"),
        (POOR, {"seeds": (1, 2, 3, 4), "absent": (("poor", 4),), "state": "failed"}, "is not compared"),
        (POOR, {"stop": {("poor", seed): 12 for seed in (1, 2, 3)}, "state": "failed"}, "is incomplete"),
        (POOR, {"fidelity": UNTRUSTWORTHY}, "cannot be compared"),
        (POOR, {"evaluations": False}, "Nothing is bold"),
    ],
    ids=["one seed", "two seeds", "tie", "missing seed", "ended early", "late messages", "no evaluation"],
)
def test_nothing_is_bold(tmp_path: Path, other: SyntheticArm, spec: dict[str, Any], reason: str) -> None:
    rows, caption = parse(write(tmp_path, GOOD, other, **spec))
    assert "strong" not in str(rows)
    assert reason in caption


@pytest.mark.slow
def test_a_lead_within_the_noise_is_not_bold(tmp_path: Path) -> None:
    noisy = replace(GOOD, name="noisy", level=0.77, seed_shift=0.05)
    assert find_bold(write(tmp_path, GOOD, noisy), "Accuracy") == []


@pytest.mark.slow
def test_missed_targets_and_divergence_are_shown(tmp_path: Path) -> None:
    arms = POOR, replace(POOR, name="low", level=0.3), replace(GOOD, diverged=(0,))
    results = write(tmp_path, *arms, target=0.575)
    rows, caption = parse(results)
    assert [row["Time to 57.5 % (s)"] for row in rows[:2]] == ["missed by 1 of 3 seeds", "never"]
    assert rows[2]["Accuracy, mean over nodes (%)"] == "3 of 12 nodes diverged"
    assert "the target was not reached" in caption
    assert find_bold(results, "Time") == []


@pytest.mark.slow
def test_a_time_says_if_it_lacks_seeds(tmp_path: Path) -> None:
    rows, _ = parse(write(tmp_path, GOOD, POOR, stop={("poor", 3): 5}, state="failed"))
    assert rows[1]["Time to 50 % (s)"].endswith("(2 of 3 seeds)")


@pytest.mark.slow
def test_scenarios_have_their_own_winners(tmp_path: Path) -> None:
    results = write_sweep(tmp_path, "nodes", {("a", 4): 0.9, ("a", 8): 0.6, ("b", 4): 0.8, ("b", 8): 0.7})
    rows, caption = parse(results)
    assert [row["Method"] + row["nodes"] for row in rows] == ["a4", "b4", "a8", "b8"]
    assert find_bold(results, "mean over nodes") == [0, 3]
    assert "in the same scenario" in caption
    assert results.table().count(r"\midrule") == 2


@pytest.mark.slow
@pytest.mark.parametrize(("rival", "bold"), [(0.7, [0]), (0.9, [])])
def test_the_best_hyperparameters_must_beat_all_of_the_other_arms(
    tmp_path: Path, rival: float, bold: list[int]
) -> None:
    results = write_sweep(
        tmp_path, "train.lr", {("a", 1): 0.9, ("a", 2): 0.9, ("b", 1): 0.6, ("b", 2): rival}
    )
    assert find_bold(results, "mean over nodes") == bold
    assert "optimistic" in parse(results)[1]


@pytest.mark.slow
def test_names_stay_literal_in_markdown(tmp_path: Path) -> None:
    rows, _ = parse(write(tmp_path, *(replace(GOOD, name=name) for name in NAMES), seeds=(1,)))
    literal = [escape(name.replace("\n", " ")).replace("&#x27;", "'") for name in NAMES]
    assert [row["Method"] for row in rows] == literal


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("[a]*", "{[}a{]}{*}"),
        ("5% & #1 a_b {$}", r"5\% \& \#1 a\_b \{\$\}"),
        ("\\x ^~ <|>", r"\textbackslash{}x \^{}\~{} $<$$|$$>$"),
        ("βΩµ", r"$\beta$$\Omega${$\mu$}"),
        ("e\u0301ő x²", r"\'{e}\H{o} x\textsuperscript{2}"),
        ("a---b\n中", "a-{}-{}-b {[}U+4E2D{]}"),
        ("“a” b''", "{``}a{''} b'{}'"),
    ],
    ids=range(7),
)
def test_latex_is_escaped(text: str, code: str) -> None:
    assert escape_latex(text) == code


@pytest.mark.slow
@pytest.mark.skipif(
    shutil.which("pdflatex") is None,
    reason="pdflatex is not installed: apt-get install texlive-latex-base texlive-latex-recommended",
)
def test_the_latex_compiles_and_fits_the_page(tmp_path: Path) -> None:
    names = write(tmp_path / "names", GOOD, *(replace(POOR, name=name) for name in NAMES))
    sweep = write_sweep(
        tmp_path / "sweep", "network.up_mbps", {("[a", 1): 0.9, ("*b", 1): 0.3, ("[a", 2): 0.6}
    )
    assert "% Each [U+...]" in names.table()
    ranges = (range(0x500), range(0x2000, 0x2300), range(0xFB00, 0xFB07), range(0xFF01, 0xFF5F))
    characters = "\n".join(escape_latex(chr(point)) for points in ranges for point in points)
    body = "\n".join([names.table(), sweep.table(), r"\clearpage\raggedright", characters])
    preamble = r"\documentclass{article}\usepackage{booktabs,graphicx}\begin{document}"
    (tmp_path / "paper.tex").write_text(f"{preamble}\n{body}\n\\end{{document}}\n", encoding="ascii")
    command = ["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "-no-shell-escape", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout
    assert not re.findall(r"Overfull.*|Missing character.*", (tmp_path / "paper.log").read_text())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["latex", "markdown"])
def test_the_command_prints_only_the_table(tmp_path: Path, kind: Any) -> None:
    results = write(tmp_path, GOOD, POOR)
    done = CliRunner().invoke(app, ["report", str(tmp_path), "--table", kind])
    assert (done.exit_code, done.stdout, done.stderr) == (0, f"{results.table(kind)}\n", "")
    assert not (tmp_path / "report.html").exists()


def test_an_unknown_format_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="did you mean latex"):
        write(tmp_path, GOOD).table("tex")  # type: ignore[arg-type]


@pytest.mark.slow
def test_the_user_chooses_the_columns(tmp_path: Path) -> None:
    results = write(tmp_path / "run", GOOD, POOR)
    command = ["report", str(results.folder), "--columns", "worst, rounds"]
    text = CliRunner().invoke(app, [*command, "--table", "markdown"]).output
    assert text == results.table("markdown", ["worst", "rounds"]) + "\n"
    headings, _, good = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.split("\n")[:3])
    assert headings == ["Method", "Worst node (%)", "Rounds"]
    assert good[1] == f"**{100 * GOOD.score(0, 2, 20, seed=2):.2f} ± {stats.t.ppf(0.975, 2) / 3**0.5:.2f}**"
    assert "No test applies to “Rounds”." in text
    assert "traffic" not in text
    assert "add --table latex" in " ".join(CliRunner().invoke(app, command).output.split())
    for names in (["backdoor"], []):
        with pytest.raises(ConfigError, match=r"not a result of this run; choose from .*time_to_target"):
            results.table("latex", names)


@pytest.mark.slow
def test_a_best_value_at_the_edge_of_the_grid_is_a_warning_everywhere(tmp_path: Path) -> None:
    results = write_sweep(tmp_path / "run", "train.lr", {("a", 0.1): 0.6, ("a", 0.2): 0.8})
    warning = "the largest train.lr (0.2) is best for a"
    assert f"\nWARNING: Extend the grid, because {warning}" in summarize_for_terminal(results.logs)[2]
    assert warning in render_report(results.logs, ()).partition("Before you compare the arms")[2][:300]
    assert "at the edge of their grid" in results.table()


@pytest.mark.slow
def test_the_report_and_the_paper_mark_the_same_winners_in_each_scenario(tmp_path: Path) -> None:
    levels = {("a", 8): 0.9, ("a", 16): 0.6, ("b", 8): 0.8, ("b", 16): 0.7}
    results = write_sweep(tmp_path / "run", "nodes", levels)
    table = build_comparison_table(results.logs, compare_arms(results.logs), ["avg_model"])
    assert [arm.text for arm, cell in table.rows if cell.look == "best"] == ["a 8", "b 16"]
    bold = re.findall(r"(\w) +\| (\d+) +\| +\*\*", results.table("markdown", "avg_model"))
    assert bold == [("a", "8"), ("b", "16")]
    assert results.summary.loc[["a 8", "b 16"], "time_ratio_high"].tolist() == [1, 1]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "best", "other", "warns"),
    [
        ("topology.degree", 1, 2, False),
        ("topology.degree", 2, 3, True),
        ("algorithm.recipients", 7, 2, False),
        ("algorithm.recipients", 6, 2, True),
        ("algorithm.exchanges", 4, 2, False),
        ("algorithm.exchanges", 3, 2, True),
        ("fragments.count", 1, 2, False),
        ("train.momentum", 0, 0.9, False),
        ("train.lr", 1, 2, True),
    ],
)
def test_no_warning_asks_for_impossible_values(tmp_path, key, best, other, warns):
    run = write_sweep(tmp_path / "run", key, {("a", other): 0.6, ("a", best): 0.8}).logs
    for settings in run.settings.values():
        settings.update(nodes=8, train={"local_steps": 4})
    assert bool(describe_boundary_optima(run)) == warns


@pytest.mark.slow
def test_no_warning_asks_for_a_regular_graph_that_would_be_refused(tmp_path):
    run = write_sweep(tmp_path / "run", "topology.degree", {("a", 4): 0.6, ("a", 2): 0.8}).logs
    for nodes, dynamic, warns in [(8, True, True), (8, False, False), (9, True, False)]:
        for settings in run.settings.values():
            settings.update(nodes=nodes, topology={"name": "regular", "settings": {"dynamic": dynamic}})
        assert bool(describe_boundary_optima(run)) == warns


@pytest.mark.slow
def test_a_sweep_with_more_arms_than_one_byte_can_number_is_evaluated(tmp_path):
    levels = {("a", value): 0.9 if value == 129 else 0.6 for value in range(1, 131)}
    run = write_sweep(tmp_path / "run", "train.lr", levels, seeds=(1,)).logs
    assert select_hyperparameters(run).arms == {"a": "a 129"}
