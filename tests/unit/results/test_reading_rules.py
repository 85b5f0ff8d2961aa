"""The rules by which logs become curves and statistics, on tables that are small enough to check by hand."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

from decentral.results.analysis import link_statistics, metrics, target_times
from decentral.results.reading.evaluations import align_evaluations, mark_undefined
from decentral.results.reading.forward_fill import forward_fill, forward_fill_in_parts
from decentral.results.reading.log_file import read_log
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import FIELDS, NODE, Job
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit

INF = math.inf
NAN = math.nan


def make_table(columns, *rows, **constants):
    """Return a table of one job. ``columns`` has the names of the values in a row, separated by spaces."""
    return pd.DataFrame(list(rows), columns=columns.split()).assign(arm="a", seed=1, **constants)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Return a run with two nodes and three rounds, whose RMSE is 2 at first and then 2000 or just above."""
    arm = SyntheticArm(name="a", rounds=3, period_s=1.0)
    spec = SyntheticRun(arms=(arm,), seeds=(1,), nodes=2, every=1, metric="rmse", higher_is_better=False)
    folder = spec.write(tmp_path_factory.mktemp("run"))
    for path in folder.glob("arm-0/seed-1/nodes/*.jsonl"):
        edit(path, lambda event: event.update(test_rmse=[2, 2000, 2001, 1][event.get("round", 0)]))
    return read_run(folder)


def test_error_above_a_thousand_times_the_initial_one_counts_as_diverged(run):
    table = metrics.aggregate_by_round(run)
    np.testing.assert_array_equal(table["node_avg"], [2, 2000, NAN, 1])
    assert table["nonfinite"].tolist() == [0, 0, 2, 0]


@pytest.mark.parametrize(
    ("fields", "scored", "complete"),
    [
        ({}, 4, True),
        ({"ended": 3}, 4, False),
        ({"state": "failed"}, 4, False),
        ({"ended": 3, "lost": (0,)}, 3, True),
        ({"ended": 3, "lost": (0,), "adversaries": (0, 1)}, 2, True),
        ({"nodes": 0, "ended": 0}, 0, False),
        ({"evaluates_server": True}, 1, True),
    ],
)
def test_lost_and_byzantine_nodes_are_not_evaluated(fields, scored, complete):
    job = replace(Job("a", 1, None, "done", nodes=4, ended=4), **fields)
    assert (job.scored, job.complete) == (scored, complete)


@pytest.mark.parametrize(
    ("text", "rounds", "problems"),
    [
        ('{"round":1}\n{"round":2}', [1, 2], []),
        ('{"round":1}\n{"rou', [1], ["cut off after 5 bytes"]),
        (
            '{"round":1}\n7\nxx\n{"round":2}\n',
            [1, 2],
            ["2 damaged line(s) were skipped; the first is line 3"],
        ),
        ('{"round":1},{"round":2}\n', [], ["the first is line 2"]),
    ],
)
@pytest.mark.parametrize("block_bytes", [7, 1000])
def test_only_damaged_lines_are_skipped(text, rounds, problems, block_bytes, *, tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.results.reading.log_file._BLOCK_BYTES", block_bytes)
    path = tmp_path / "log.jsonl"
    path.write_text('{"v":1,"event":"header"}\n' + text, encoding="utf-8", newline="\n")
    log = read_log(path)
    assert [event["round"] for event in log.events] == rounds
    for expected, problem in zip(problems, log.problems, strict=True):
        assert expected in problem


def test_each_time_gets_the_latest_row_at_or_before_it():
    rows = make_table("node time_s score", (0, 2.5, 12), (0, 0.0, 10), (0, 2.0, 11), (1, 1.0, 20))
    points = np.array([0.0, 1.0, 2.0, 3.0])
    filled = forward_fill(rows, NODE, points)
    assert filled["point"].tolist() == [0, 1, 2, 3, 1, 2, 3]
    assert filled["score"].tolist() == [10, 10, 11, 12, 20, 20, 20]
    assert filled["fresh"].tolist() == [True, False, True, True, True, False, False]
    parts = list(forward_fill_in_parts(rows, NODE, points, max_rows=2))
    assert len(parts) > 1
    pd.testing.assert_frame_equal(pd.concat(parts).sort_values(["node", "point"]), filled)


@pytest.mark.parametrize(
    ("stopped_s", "times_s", "scores", "finals"),
    [
        ({}, [0, 1, 3, 4], [[10, 11, 11, 14], [20, 20, 20, 24]], 2),
        ({("a", 1): 1.0}, [0, 1], [[10, 11], [20, 20]], 0),
    ],
)
def test_unchanged_models_are_repeated_until_the_job_ends(stopped_s, times_s, scores, finals):
    """No node logs an evaluation at 2 or 3 s. Node 1 also logs the first evaluation time after the end."""
    columns = "node round time_s score"
    scheduled = [(0, 0, 0.0, 10), (0, 1, 1.0, 11), (0, 2, 4.0, 14), (1, 0, 0.0, 20), (1, 1, 4.0, 24)]
    evaluations = [
        make_table(columns, *scheduled, (1, 1, 5.0, 25), instant=True, final=False),
        make_table(columns, (0, 2, 4.0, 14), (1, 1, 4.5, 25), instant=False, final=True),
    ]
    rounds = [(0, 1, 1.0), (0, 2, 4.0), (1, 1, 4.0)]
    tables = {
        "evaluation": pd.concat(evaluations, ignore_index=True),
        "round": make_table("node round time_s", *rounds, train_s=1.0, total_bytes=8.0, made_bytes=8.0),
        "end": make_table("node round time_s", (0, 2, 4.0), (1, 1, 4.5), reason="done"),
        "average": make_table("round time_s", (0, 0.0), final=False),
    }
    frames = {kind: table.reindex(columns=["arm", "seed", *FIELDS[kind]]) for kind, table in tables.items()}
    aligned = align_evaluations(frames, stopped_s)["evaluation"]
    curve = aligned[~aligned["final"]].pivot(index="node", columns="time_s")
    assert curve["score"].columns.tolist() == times_s
    assert curve["score"].to_numpy().tolist() == scores
    assert curve["round"].loc[0, :1.0].tolist() == [0, 1], "a mean of half a round is rounded up"
    assert curve["total_bytes"][1.0].tolist() == [8, 0]
    assert aligned["final"].sum() == finals


def test_node_is_left_out_only_if_its_metric_is_never_defined():
    rows = [(0, NAN, 1.0), (0, NAN, 1.0), (1, NAN, 1.0), (1, 0.5, 1.0), (2, NAN, NAN)]
    marked = mark_undefined(make_table("node score test_loss", *rows, final=False))
    assert marked["undefined"].tolist() == [True, True, True, False, False]
    assert marked["left_out"].tolist() == [True, True, False, False, False]


@pytest.mark.parametrize(
    ("target", "is_conclusive", "expected"),
    [
        (0.1, True, (0, 0)),
        (0.5, True, (0.5, 2)),
        (0.51, True, (3, 4)),
        (0.9, True, (4, INF)),
        (0.9, False, (4, NAN)),
    ],
)
def test_first_crossing_of_the_target_counts(target, is_conclusive, expected):
    means = np.array([0.1, NAN, 0.5, 0.2, 0.6])
    curve = target_times.MeanCurve(np.arange(5.0), np.array([0, 0, 0.5, 2, 3]), means, True, is_conclusive)
    np.testing.assert_array_equal(curve.find_crossing(target), expected)


@pytest.mark.parametrize(
    ("bandwidths", "expected"),
    [([10], INF), ([10, 14.9], INF), ([10, 15], 15), ([1, 4, 50, 100], 50), ([0, 10], INF)],
)
def test_fast_links_start_at_the_largest_jump_of_at_least_a_half(bandwidths, expected):
    assert link_statistics.find_bandwidth_threshold(np.array(bandwidths, float)) == expected


def test_training_loss_leaves_out_idle_nodes_but_not_diverged_ones(run):
    rows = [(1, 1, 1.0), (1, 1, 3.0), (2, 0, 1.0), (2, 1, 5.0), (3, 1, NAN), (3, 1, 5.0)]
    table = metrics.average_training_loss(replace(run, rounds=make_table("round train_s train_loss", *rows)))
    np.testing.assert_array_equal(table["train_loss"], [2, 5, NAN])


def test_round_is_idle_if_the_count_of_aggregated_messages_does_not_grow(run):
    rows = [(0, 1, 0, NAN), (0, 2, 2, 1.0), (0, 3, 2, NAN), (1, 1, 1, 0.0), (1, 2, 3, 5.0)]
    rounds = make_table("node round aggregated staleness", *rows)
    table = link_statistics.summarize_staleness(replace(run, rounds=rounds))
    np.testing.assert_allclose(table[["mean", "p95", "largest", "idle"]], [[2, 4.6, 5, 2 / 5]])


@pytest.mark.parametrize(
    ("staleness", "aggregated", "expected"),
    [(0.0, 1, set()), (0.5, 1, {"a"}), (NAN, 1, {"a"}), (NAN, 0, set())],
)
def test_arm_is_asynchronous_if_its_messages_are_stale_or_have_no_round(run, staleness, aggregated, expected):
    rounds = make_table("staleness aggregated", (staleness, aggregated))
    assert metrics.find_asynchronous_arms(replace(run, rounds=rounds)) == expected


def test_traffic_of_a_node_that_was_not_evaluated_counts_until_the_end_of_its_round(run):
    """Node 0 brings the mean to the target at 1.5 s. Node 1 sends 2 MB per round and ends a round at 2 s."""
    rows = [(0, 0, 0.0, 4.0, 0.0), (0, 1, 1.0, 3.0, 2e6), (0, 2, 1.5, 0.0, 3e6), (1, 0, 0.0, 2.0, 0.0)]
    flags = {"final": False, "undefined": False, "left_out": False, "instant": False}
    evaluations = make_table("node finished time_s score total_bytes", *rows, split="test", **flags)
    evaluations = evaluations.astype({"arm": run.evaluations["arm"].dtype})
    table = target_times.traffic_to_target(replace(run, evaluations=evaluations), 1.0)
    assert table[["below_s", "time_s", "below_bytes", "bytes"]].to_numpy().tolist() == [[1, 1.5, 1e6, 3.5e6]]
