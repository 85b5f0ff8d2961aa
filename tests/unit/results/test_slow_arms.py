"""Tests for detecting asynchronous arms and for how tables show nodes with different speeds."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from decentral.results.analysis.compare import COSTS, compare_arms
from decentral.results.analysis.link_statistics import summarize_staleness
from decentral.results.analysis.metrics import find_asynchronous_arms, find_round_ranges
from decentral.results.analysis.quantities import DASH
from decentral.results.plots import figures
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.report import build_comparison_table, build_paired_table, render_report
from decentral.results.reporting.setup_tables import build_emulation_table
from decentral.results.reporting.tables import build_staleness_table
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

SPEC = SyntheticRun(arms=(SyntheticArm(name="pairs"), SyntheticArm(name="mosaic", level=0.65)), seeds=(1, 2))


@pytest.fixture(scope="module")
def even(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return read_run(SPEC.write(tmp_path_factory.mktemp("pace") / "run"))


@pytest.fixture(scope="module")
def uneven(even: Run) -> Run:
    """Return a run in which node 0 of the first arm finishes only 12 of the 20 rounds."""

    def slowed(table: pd.DataFrame) -> pd.DataFrame:
        mask = (table["arm"] == "pairs") & (table["node"] == 0)
        table = table.assign(round=np.where(mask & (table["round"] == 20), 12, table["round"]))
        table = table[~mask | (table["round"] <= 12)]
        return table.assign(finished=table["round"])

    tables = {name: slowed(getattr(even, name)) for name in ("rounds", "evaluations", "ends")}
    return replace(even, **tables)


def without_staleness(run: Run) -> Run:
    """Return ``run`` as if its first arm averaged pairwise in two of three rounds and logged no staleness."""
    rounds = run.rounds
    mask = rounds["arm"] == "pairs"
    counts = np.where(mask, rounds["round"] - rounds["round"] // 3, rounds["aggregated"])
    return replace(run, rounds=rounds.assign(aggregated=counts, staleness=rounds["staleness"].mask(mask)))


def test_asynchronous_arms_are_detected(even: Run, tmp_path: Path) -> None:
    assert find_asynchronous_arms(even) == frozenset()
    assert find_asynchronous_arms(without_staleness(even)) == {"pairs"}
    late = replace(SPEC, arms=(SyntheticArm(name="a", asynchronous=True), SPEC.arms[0]), seeds=(1,))
    assert find_asynchronous_arms(read_run(late.write(tmp_path / "run"))) == {"a"}


@pytest.mark.slow
def test_rounds_without_aggregated_messages_count_as_idle(even: Run) -> None:
    run = without_staleness(even)
    table = summarize_staleness(run).query("seed == 1").set_index("arm")
    assert table["idle"].tolist() == pytest.approx([6 / 20, 0.0])
    shown = build_staleness_table(run)
    assert shown is not None
    assert [[cell.text for cell in row] for row in shown.rows] == [
        ["pairs", "2", DASH, DASH, DASH, "30.0, 30.0"]
    ]
    note = "staleness does not apply"
    assert note in render_report(run, ())
    assert figures.plot_staleness(run) is None
    assert build_staleness_table(even) is None


def test_cost_table_shows_the_range_of_rounds(uneven: Run) -> None:
    assert find_round_ranges(uneven) == {"pairs": (12, 20), "mosaic": (20, 20)}
    shown = build_comparison_table(uneven, compare_arms(uneven), COSTS)
    column = list(shown.headings).index("rounds")
    assert [row[column].text for row in shown.rows] == ["12\u201320", "20, 20"]


@pytest.mark.parametrize(
    ("name", "setting", "shown"), [("star", 1.0, "2 ms"), ("ideal", 3.0, "3 ms"), ("aws10", None, None)]
)
def test_latency_is_from_node_to_node(
    tmp_path: Path, name: str, setting: float | None, shown: str | None
) -> None:
    settings = {"network": {"name": name, "settings": {"latency_ms": setting}}}
    run = read_run(
        SyntheticRun(arms=(SyntheticArm(name="a", settings=settings),), seeds=(1,)).write(tmp_path / "run")
    )
    rows: dict[str, str] = {row[0]: row[1] for row in build_emulation_table(run)[1]}
    assert rows.get("latency") == shown


@pytest.mark.slow
def test_of_many_arms_only_differences_from_the_first_are_shown(tmp_path: Path) -> None:
    arms = tuple(SyntheticArm(name=name, rounds=5) for name in "abcde")
    run = read_run(SyntheticRun(arms=arms, seeds=(1, 2), nodes=2).write(tmp_path / "run"))
    shown, note = build_paired_table(run)
    assert shown is not None
    assert [row[0].text for row in shown.rows] == [f"a \u2212 {name}" for name in "bcde"]
    assert "only compares a with each other arm" in note
