"""Tests for emulated-time logs, in which all nodes are evaluated at the same times in any round."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.collections import QuadMesh

from decentral.results.analysis.compare import LAST_ROUND, collect_final_metrics, summarize_jobs
from decentral.results.analysis.metrics import aggregate_by_round, aggregate_evaluations, build_time_grid
from decentral.results.analysis.target_times import time_to_target
from decentral.results.notebook import Results
from decentral.results.plots.figures import plot_metric_over_time, plots
from decentral.results.plots.style import PALETTE
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from tests.support.evaluation_times import rewrite_with_common_instants
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit, write_lines

# A round of node i takes 1 + i times as long as a round of node 0. All nodes are evaluated every 1.25 s,
# which is five rounds of node 0.
ARMS = (
    SyntheticArm(name="slow nodes", asynchronous=True, stagger=1.0),
    SyntheticArm(name="in step", period_s=0.5),
)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    spec = SyntheticRun(arms=ARMS, seeds=(1, 2))
    return read_run(
        rewrite_with_common_instants(spec.write(tmp_path_factory.mktemp("instants") / "run"), spec)
    )


@pytest.mark.slow
def test_every_node_counts_at_every_instant(run: Run) -> None:
    assert run.problems == ()
    table = aggregate_by_round(run).query("complete and seed == 1")
    slow, step = (table[table["arm"] == arm.name] for arm in ARMS)
    # The first arm's nodes have finished (5, 2, 1, 1) rounds, then (10, 5, 3, 2), and so on, and the table
    # has the means. The other arm has finished 2, 5, 7 and 10 rounds.
    assert slow["round"].tolist() == [0, 2, 5, 8, 10]
    assert step["round"].tolist()[:5] == [0, 2, 5, 7, 10]
    finished = np.array([5, 2, 1, 1])
    scores = [ARMS[0].score(node, 4, int(k), 1) or 0.0 for node, k in enumerate(finished)]
    assert slow["node_avg"].iloc[1] == pytest.approx(np.mean(scores))
    assert slow["avg_model"].notna().all()
    assert {"score_rounds", "consensus_rounds", "spread_rounds"} <= {
        plot.name for plot in plots(run) if plot.draw(run)
    }


def test_node_with_an_unchanged_model_counts_with_its_last_evaluation(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="pairs", asynchronous=True),)
    folder = SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run")
    log = folder / "arm-0" / "seed-1" / "nodes" / "002.jsonl"
    edit(log, lambda line: line["event"] != "evaluation" or line["round"] != 10)
    # Without ``instant`` in the log, a missing line counts as lost.
    assert aggregate_by_round(read_run(folder))["complete"].tolist() == [True, True, False, True, True]
    for other in log.parent.glob("*.jsonl"):
        edit(other, lambda line: line.update(instant=line["event"] == "evaluation" and not line["final"]))
    table = aggregate_by_round(read_run(folder))
    assert table["round"].tolist() == [0, 5, 10, 15, 20]
    assert table["complete"].all()
    scores = [arms[0].score(node, 4, 5 if node == 2 else 10, 1) or 0.0 for node in range(4)]
    assert table["node_avg"].iloc[2] == pytest.approx(np.mean(scores))


def test_a_node_that_had_ended_counts_with_its_last_model(tmp_path: Path) -> None:
    """After the time limit, an ended node has only its final evaluation while others finish a round."""
    spec = SyntheticRun(arms=ARMS[:1], seeds=(1,))
    folder = rewrite_with_common_instants(spec.write(tmp_path / "run"), spec)

    def end(line: dict[str, Any]) -> bool:
        if line["event"] == "evaluation" and line["final"]:
            line |= {"time_s": 3.0, "test_acc": 0.875}
        return line["event"] != "evaluation" or line["time_s"] <= 3.0

    edit(folder / "arm-0" / "seed-1" / "nodes" / "000.jsonl", end)
    scored = read_run(folder).evaluations.query("node == 0 and not final").set_index("time_s")["score"]
    assert (scored[scored.index > 3.0] == 0.875).all()
    assert (scored.index > 3.0).sum() == 2
    assert scored[2.5] != 0.875


@pytest.mark.slow
def test_interrupted_seed_does_not_affect_the_rounds_of_other_seeds(tmp_path: Path) -> None:
    for stop in ({}, {("slow nodes", 2): 6}):
        spec = SyntheticRun(arms=ARMS[:1], seeds=(1, 2), stop=stop, state="failed")
        folder = rewrite_with_common_instants(spec.write(tmp_path / str(len(stop))), spec)
        table = aggregate_by_round(read_run(folder)).query("complete and seed == 1")
        assert table["round"].tolist() == [0, 2, 5, 8, 10]


def test_evaluation_counts_the_bytes_sent_up_to_its_round(run: Run) -> None:
    evaluations = run.evaluations.query("instant")
    assert len(evaluations)
    assert (evaluations["total_bytes"] == 2_000_000 * evaluations["finished"]).all()


def test_the_target_was_reached_between_two_instants(run: Run) -> None:
    times = time_to_target(run, 0.35)
    assert times[["below_s", "time_s"]].to_numpy().tolist() == [[2.5, 3.75]] * 2 + [[1.25, 2.5]] * 2


@pytest.mark.slow
@pytest.mark.parametrize("reason", [None, "failed", "interrupted"])
def test_interrupted_run_uses_the_last_instant_known_for_all_nodes(
    reason: str | None, tmp_path: Path
) -> None:
    # Node 0 was stopped after 12 rounds of 0.25 s, so its model is last known at the instant 2.5 s.
    spec = SyntheticRun(arms=ARMS[:1], seeds=(1,), stop={("slow nodes", 1): 12}, state="failed")
    folder = rewrite_with_common_instants(spec.write(tmp_path / "run"), spec)
    for log in folder.glob("*/*/nodes/*.jsonl") if reason else ():  # Each node had time to log its end.
        lines = [json.loads(line) for line in log.read_text().splitlines()]
        last = [line for line in lines if line["event"] == "round"][-1]
        write_lines(log, [*lines, {**last, "event": "end", "reason": reason, "model_sha256": "00" * 32}])
    run = read_run(folder)
    row = summarize_jobs(run).iloc[0]
    assert (row["basis"], row["round"]) == (LAST_ROUND, 5)
    assert collect_final_metrics(run)["score"].mean() == pytest.approx(row["node_avg"])


@pytest.mark.slow
def test_instant_at_the_end_of_a_round_counts_only_after_its_evaluation(tmp_path: Path) -> None:
    spec = SyntheticRun(arms=ARMS[:1], seeds=(1,), stop={("slow nodes", 1): 10}, state="waiting")
    folder = rewrite_with_common_instants(spec.write(tmp_path / "run"), spec)
    (log,) = folder.glob("*/*/nodes/000.jsonl")
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert {line["event"] for line in lines if line.get("time_s") == 2.5} == {"round", "evaluation"}
    assert aggregate_evaluations(read_run(folder))["time_s"].tolist() == [0, 1.25, 2.5]
    # Simulate reading the log a moment earlier, between the tenth round and its evaluation.
    write_lines(log, [line for line in lines if line["event"] != "evaluation" or line["time_s"] < 2.5])
    assert aggregate_evaluations(read_run(folder))["time_s"].tolist() == [0, 1.25]


@pytest.mark.slow
def test_metrics_stay_constant_while_rounds_wait_for_offline_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The models of the arm "in step" do not change from 1.25 s to 5 s, so two instants have no log lines."""
    spec = SyntheticRun(arms=ARMS, seeds=(1, 2))
    folder = rewrite_with_common_instants(spec.write(tmp_path / "run"), spec)
    before = {}
    for log in (*folder.glob("arm-1/*/nodes/*.jsonl"), *folder.glob("arm-1/*/metrics.jsonl")):
        lines = [json.loads(line) for line in log.read_text().splitlines()]
        lines[0]["away_s"] = [1.5, 4.0] if log.stem in {"000", "001"} else []
        write_lines(
            log,
            [
                line
                for line in lines
                if line.get("time_s") not in {2.5, 3.75} or line["event"] != "evaluation"
            ],
        )
        before[log] = [
            line.get("test_acc") for line in lines if line.get("time_s") == 1.25 and "test_acc" in line
        ]
    held = np.mean([scores[0] for log, scores in before.items() if log.parent.name == "nodes"])
    results = Results(folder)
    by_instant = results.scores.query("arm == 'in step'").groupby("time_s")["accuracy"].agg(["mean", "size"])
    assert by_instant["size"].to_dict() == dict.fromkeys([0, 1.25, 3.75, 5], 8)
    assert by_instant["mean"].tolist()[1:3] == pytest.approx([held] * 2)
    assert (by_instant["mean"].iloc[[0, 3]] - held).abs().min() > 0.1
    one = read_run(folder, only=("in step", 1))
    alone = aggregate_evaluations(one)
    assert alone["time_s"].tolist()[:4] == [0, 1.25, 3.75, 5]
    assert alone["avg_model"].notna().all()
    assert (
        time_to_target(results.logs, held + 0.05).query("arm == 'in step'")["below_s"].tolist() == [3.75] * 2
    )
    figure = plot_metric_over_time(results.logs)
    assert figure is not None
    axes = figure.axes[0]
    times, values = next(line.get_data() for line in axes.lines if line.get_color() == PALETTE[1])
    assert np.interp([1.25, 2.0, 3.0, 3.75], times, values) == pytest.approx([100 * held] * 4)
    (shade,) = (each for each in axes.collections if isinstance(each, QuadMesh))
    assert shade.get_coordinates()[0, :, 0].tolist() == [1.5, 4.0]
    # If there are more instants than grid points, the grid still includes both ends of the pause.
    monkeypatch.setattr("decentral.results.analysis.metrics._GRID_POINTS", 3)
    many = replace(one, evaluations=one.evaluations.query("not final"))
    assert build_time_grid(many).tolist() == [0, 1.25, 2.5, 3.75, 5]
