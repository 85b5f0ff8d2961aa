"""Tests that compare the statistics over nodes and seeds with closed-form values."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import strategies as st

from decentral.results.analysis.metrics import (
    aggregate_by_round,
    select_curve_rows,
    select_final_rows,
    select_last_counters,
)
from decentral.results.analysis.statistics import average_over_seeds, t_interval
from decentral.results.plots import figures
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.tables import build_terminal_table
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit

FINITE = st.floats(-1e6, 1e6)
MOSAIC = SyntheticArm(name="mosaic")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return read_run(SyntheticRun().write(tmp_path_factory.mktemp("metrics") / "run"))


def test_fewer_than_three_values_have_no_confidence_interval() -> None:
    for values in ([], [0.5], [0.5, 0.5], [0.5, 0.5, math.nan]):
        assert math.isnan(t_interval(values)[1])
    assert t_interval([0.5, 0.5, 0.5]) == (0.5, 0.0)


def test_nan_of_one_seed_is_not_averaged_away() -> None:
    frame = pd.DataFrame({"arm": ["a"] * 2, "seed": [1, 2], "v": [1.0, math.nan]})
    assert average_over_seeds(frame, ["arm"], ["v"])[["v", "v_ci"]].isna().all(axis=None)


def test_statistics_over_nodes_are_the_closed_forms(run: Run) -> None:
    table = aggregate_by_round(run)
    row = table[(table["arm"] == "mosaic") & (table["seed"] == 2) & (table["round"] == 10)].iloc[0]
    scores = [MOSAIC.score(node, 4, 10, 2) for node in range(4)]
    assert row["node_avg"] == pytest.approx(0.7 * (1 - math.exp(-1.5)) + 0.01)
    assert row["node_std"] == pytest.approx(np.std([s for s in scores if s is not None], ddof=0))
    assert (row["best"], row["worst"]) == pytest.approx(
        (max(filter(None, scores)), min(filter(None, scores)))
    )
    assert row["avg_model"] == pytest.approx(row["node_avg"] + 0.02)
    assert row["consensus"] == pytest.approx(3 * math.exp(-1) + 0.2)
    assert row["total_bytes"] == 20_000_000
    assert (row["nodes"], row["complete"], row["nonfinite"]) == (4, True, 0)


def test_lower_is_better_swaps_best_and_worst(tmp_path: Path) -> None:
    spec = SyntheticRun(metric="rmse", higher_is_better=False, seeds=(1,))
    table = aggregate_by_round(read_run(spec.write(tmp_path / "run")))
    assert (table["best"] < table["worst"]).all()


def test_round_missing_from_one_node_is_marked_incomplete(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    log = folder / "arm-0" / "seed-1" / "nodes" / "002.jsonl"
    lines = log.read_text().splitlines(keepends=True)
    log.write_text("".join(line for line in lines if '"evaluation"' not in line or '"round":5,' in line))
    table = aggregate_by_round(read_run(folder))
    mosaic = table[table["arm"] == "mosaic"].set_index("round")
    assert mosaic.loc[5, "complete"]
    assert not mosaic.loc[10, "complete"]
    assert (mosaic.loc[10, "nodes"], mosaic.loc[10, "expected"]) == (3, 4)
    assert np.isnan(mosaic.loc[10, "node_avg"])


def test_a_diverged_node_is_not_left_out_of_the_mean(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a", diverged=(2,)),)
    table = aggregate_by_round(read_run(SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run")))
    assert table["nonfinite"].tolist() == [1] * 5
    assert table[["node_avg", "node_std", "worst", "avg_model"]].isna().all(axis=None)
    assert table["best"].notna().all()
    assert table["consensus"].notna().all()


@pytest.mark.slow
def test_error_metric_that_grows_a_thousandfold_counts_as_diverged(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a"), SyntheticArm(name="b"))
    spec = SyntheticRun(arms=arms, seeds=(1,), metric="rmse", higher_is_better=False)
    folder = spec.write(tmp_path / "run")
    for log in (folder / "arm-1").rglob("*.jsonl"):
        edit(log, lambda line: line.update(test_rmse=8.48e28) if line.get("round", 0) > 10 else None)
    run = read_run(folder)
    table = aggregate_by_round(run).set_index("arm")
    assert table.loc["b", "nonfinite"].tolist() == [0, 0, 0, 4, 4]
    assert table.loc["b", "node_avg"].isna().tolist() == [False] * 3 + [True] * 2
    _, rows = build_terminal_table(run)
    assert [row[-1] for row in rows] == ["yes", "yes; 4 of 4 nodes diverged"]
    # The diverged arm does not stretch the axis, so the other curves stay readable.
    for draw in (figures.plot_metric_over_time, figures.plot_consensus):
        figure = draw(run)
        assert figure is not None
        assert figure.axes[0].get_ylim()[1] < 10


def test_averaged_model_is_ignored_if_it_lacks_a_node(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    log = folder / "arm-0" / "seed-1" / "metrics.jsonl"
    log.write_text(log.read_text().replace('"models":4', '"models":3'))
    table = aggregate_by_round(read_run(folder)).set_index("arm")
    assert table.loc["mosaic", ["avg_model", "consensus"]].isna().all(axis=None)
    assert (table.loc["mosaic", "models"] == 3).all()
    assert table.loc["el", ["avg_model", "consensus"]].notna().all(axis=None)


def test_curves_use_the_subset_and_final_results_use_the_full_split(run: Run) -> None:
    assert set(select_curve_rows(run.evaluations)["samples"]) == {500}
    finals = select_final_rows(run.evaluations)
    assert set(finals["samples"]) == {10000}
    assert len(finals) == 2 * 3 * 4


def test_the_last_counters_of_a_failed_job_come_from_its_last_round(tmp_path: Path) -> None:
    spec = SyntheticRun(seeds=(1,), stop={("el", 1): 7}, state="failed")
    counters = select_last_counters(read_run(spec.write(tmp_path / "run")))
    table = counters.groupby("arm", observed=True).sum(numeric_only=True)
    assert table.loc["mosaic", "total_bytes"] == 4 * 20 * 2_000_000
    assert table.loc["el", "total_bytes"] == 4 * 7 * 2_000_000
    assert table.loc["el", "made"] == 4 * 42
    assert table.loc["el", "sent"] + table.loc["el", "dropped"] == table.loc["el", "made"]
