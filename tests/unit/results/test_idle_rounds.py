"""Tests of the round counts of jobs in which nodes sit out rounds."""

from __future__ import annotations

import json
from math import inf
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure

import decentral as dc
from decentral.results.analysis.metrics import aggregate_evaluations, average_training_loss
from decentral.results.notebook import Results
from decentral.results.reading.idle_rounds import delay_idle_rounds
from decentral.results.reporting.export import export_decentralizepy


@pytest.mark.parametrize(
    ("logs", "expected"),
    [
        pytest.param([[(1, 1), (2, 1)], [(0, 0), (0, 0)]], [1, 2, 1, 2], id="idle node"),
        pytest.param([[(1, 1)], [(0, 0), (0, 0)]], [1, 1, inf], id="time limit"),
        pytest.param([[], [(0, 0)]], [inf], id="no round finished"),
        pytest.param([[(1, 1), (1, 0)], [(3, 3), (4, 0)]], [1, 1, 3, 4], id="round without training"),
        pytest.param([[(9, 9)], [(0, 0), (1, 1)]], [9, 1, 1], id="fast node does not wait"),
    ],
)
def test_end_times_of_rounds(logs: list[list[tuple[int, int]]], expected: list[float]) -> None:
    rounds = pd.DataFrame(
        {"arm": "a", "seed": 1, "node": node, "round": number, "time_s": float(time_s), "train_s": train_s}
        for node, log in enumerate(logs)
        for number, (time_s, train_s) in enumerate(log, 1)
    )
    evaluations = pd.DataFrame({"arm": "a", "seed": 1, "node": [0, 1], "instant": True})
    assert delay_idle_rounds(rounds, evaluations)["time_s"].tolist() == expected


def run_teleportation(folder: Path, limit: dict[str, float]) -> Results:
    """Run a job in which each round takes one second, and three of twelve nodes train."""
    experiment = {
        "name": "idle",
        "nodes": 12,
        "algorithm": {"name": "teleportation", "active": 3},
        "topology": "ring",
        "data": "quadratic",
        "train": {"lr": 0.05, "batch": 2, "local_steps": 2},
        "run": {"test_after": 2, **limit},
    }
    return dc.run(experiment, out=folder, executor="inline", report=False)


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_rounds": 7}, {"time_limit_s": 7.5}])
def test_every_view_counts_the_rounds_of_the_job(tmp_path: Path, limit: dict[str, float]) -> None:
    run = run_teleportation(tmp_path, limit)
    for name in ("node_avg", "avg_model"):
        x, y = np.array(run.plot(name, "rounds", Figure().subplots()).lines[0].get_data())
        assert x.tolist() == [0, 2, 4, 6, 7]
        over_time = dict(np.array(run.plot(name, "time", Figure().subplots()).lines[0].get_xydata()))
        assert y[:4] == pytest.approx([over_time[time_s] for time_s in x[:4]])
        assert y[-1] == pytest.approx(run.summary[name].iloc[0])
    scores = run.scores.query("time_s <= 7")
    assert scores["round"].tolist() == scores["time_s"].tolist()
    assert run.summary["rounds"].tolist() == [7]
    assert aggregate_evaluations(run.logs)["round"].tolist() == [0, 2, 4, 6]  # what trackers receive
    losses = run.logs.rounds.query("train_s > 0")["train_loss"]
    assert average_training_loss(run.logs)["train_loss"].sum() == pytest.approx(losses.sum() / 3)
    export_decentralizepy(run.folder, tmp_path / "export")
    series = json.loads((tmp_path / "export/teleportation/seed-1/machine0/0_results.json").read_text())
    assert list(series["test_loss"]) == ["2", "4", "6", "7"]
