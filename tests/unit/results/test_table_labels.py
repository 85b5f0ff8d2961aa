"""The tables say on which samples and when they measured, and their captions explain only what occurs."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from decentral.results.notebook import Results
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.paper_table import format_paper_table
from decentral.results.reporting.tables import build_terminal_table
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

pytestmark = pytest.mark.slow

# With seed s, this arm ends at 0.6 * (1 - exp(-3)) + 0.01 * (s - 1), which is 0.570, 0.580, 0.590, ...
ARM = SyntheticArm(name="a", level=0.6)
LOCAL = replace(ARM, name="b", settings={"evaluate": {"scope": "local"}})


def make_run(folder: Path, *arms: SyntheticArm, **spec: Any) -> Run:
    return read_run(SyntheticRun(arms=arms, **{"seeds": (1,), **spec}).write(folder))


def test_local_test_sets_are_named(tmp_path: Path) -> None:
    run = make_run(tmp_path, LOCAL)
    table, results = format_paper_table(run, "markdown"), Results(tmp_path)
    assert "mean over nodes, local test sets (%)" in table
    assert "averaged model, whole test split (%)" in table
    note = "Each node is evaluated on its own local test set. The averaged model is evaluated on the whole"
    for text in (table, summarize_for_terminal(run)[2], repr(results), results._repr_html_()):
        assert note in text


def test_only_the_arms_with_local_test_sets_are_named(tmp_path: Path) -> None:
    table = format_paper_table(make_run(tmp_path / "mixed", ARM, LOCAL), "markdown")
    assert "In b, each node is evaluated on its own local test set." in table
    assert "mean over nodes (%)" in table
    assert "local" not in format_paper_table(make_run(tmp_path / "global", ARM), "markdown")


@pytest.mark.parametrize(
    ("seeds", "target", "ending"),
    [
        ((1, 2), 0.5, "between two evaluations."),
        ((1, 2), 0.575, "“Never” means that the target was not reached."),
    ],
    ids=["always reached", "listed"],
)
def test_the_caption_explains_the_cells_that_occur(
    tmp_path: Path, seeds: tuple[int, ...], target: float, ending: str
) -> None:
    assert format_paper_table(make_run(tmp_path, ARM, seeds=seeds, target=target), "markdown").endswith(
        ending
    )


@pytest.mark.parametrize(("stopped", "text"), [((2,), " (1 of 2 seeds)"), ((1, 2), "")], ids=["some", "all"])
def test_an_arm_says_how_many_seeds_were_stopped(tmp_path: Path, stopped: tuple[int, ...], text: str) -> None:
    run = make_run(tmp_path, ARM, seeds=(1, 2), target=0.575)
    run = replace(run, jobs=tuple(replace(j, stopped_s=5.0) if j.seed in stopped else j for j in run.jobs))
    assert f" stopped at target{text} |" in format_paper_table(run, "markdown")
    assert build_terminal_table(run)[1][0][-1] == f"yes; stopped at target{text}"


@pytest.mark.parametrize(("name", "label"), [("my_run {2} %", "my-run-2"), ("中", "results")], ids=range(2))
def test_the_label_follows_the_caption(tmp_path: Path, name: str, label: str) -> None:
    run = make_run(tmp_path, ARM)
    table = format_paper_table(replace(run, manifest={**run.manifest, "name": name}), "latex")
    assert table.partition(r"\caption")[2].splitlines()[1] == rf"\label{{tab:{label}}}"
