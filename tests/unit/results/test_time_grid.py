"""Tests for the time grid that all arms share, on which each node contributes its latest value."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from decentral.results.analysis.metrics import aggregate_by_time, aggregate_on_grid, build_time_grid
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from tests.support.evaluation_times import make_evaluations, with_evaluations
from tests.support.synthetic_run import SyntheticArm, SyntheticRun


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return read_run(SyntheticRun().write(tmp_path_factory.mktemp("grid") / "run"))


def test_arms_with_different_speeds_share_one_grid(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="fast"), SyntheticArm(name="slow", period_s=0.4))
    run = read_run(SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run"))
    grid = build_time_grid(run)
    np.testing.assert_allclose(grid, [0.0, 1.25, 2.0, 2.5, 3.75, 4.0, 5.0, 6.0, 8.0])
    table = aggregate_by_time(run).set_index(["arm", "time_s"])
    slow = table.loc["slow"]
    assert list(slow.index) == list(grid)
    # At 3.75 s, the slow arm still has the value of its evaluation at 2 s.
    assert slow.loc[3.75, "node_avg"] == slow.loc[2.0, "node_avg"] != slow.loc[4.0, "node_avg"]
    assert slow.index[slow["fresh"]].tolist() == [0.0, 2.0, 4.0, 6.0, 8.0]
    assert slow.index[slow["fresh_average"]].tolist() == [0.0, 2.0, 4.0, 6.0, 8.0]
    many = [run.evaluations.assign(time_s=run.evaluations["time_s"] + k / 100) for k in range(100)]
    assert len(build_time_grid(replace(run, evaluations=pd.concat(many)))) == 400
    # The fast arm ended at 5 s, and its curve is not extended.
    assert list(table.loc["fast"].index) == [0.0, 1.25, 2.0, 2.5, 3.75, 4.0, 5.0]


def test_each_node_contributes_its_latest_value_at_each_grid_point(run: Run) -> None:
    two = with_evaluations(run, make_evaluations({0: [(0, 0.0), (2, 1.0)], 1: [(1, 0.0), (3, 2.0)]}), 2)
    table = aggregate_on_grid(two, np.array([0.0, 1.0, 1.9, 2.0, 2.9, 3.0, 9.0]))
    assert table["time_s"].tolist() == [0.0, 1.0, 1.9, 2.0, 2.9, 3.0]
    np.testing.assert_allclose(table["node_avg"], [np.nan, 0.0, 0.0, 0.5, 0.5, 1.5])
    assert table["nodes"].tolist() == [1, 2, 2, 2, 2, 2]
    assert table["fresh"].tolist() == [True, True, False, True, False, True]
