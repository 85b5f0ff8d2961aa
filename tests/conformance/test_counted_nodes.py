"""A node counts from its first join until an outage without an end. Expected values come from raw logs."""

from __future__ import annotations

import json
from functools import partial
from math import inf, nan
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any

import pandas as pd
import pytest

import decentral as dc
from decentral.files.old_settings import upgrade_settings
from decentral.results.analysis.compare import collect_final_metrics, summarize_jobs
from decentral.results.analysis.metrics import aggregate_by_time, aggregate_evaluations
from decentral.results.analysis.target_times import find_crossings, trace_mean_curves
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.setup_facts import list_facts

pytestmark = pytest.mark.slow

LIMIT_S = 20.0
TIMELINE = [
    {"nodes": [0], "from_s": 2.5, "away": True},
    {"nodes": [1], "until_s": 7.0, "away": True},
    {"nodes": [2], "from_s": 5.0, "until_s": 99.0, "away": True},
    {"nodes": [3], "until_s": LIMIT_S, "away": True},
]
PERIODS = {0: (0, 2.5), 1: (7, inf), 2: (0, inf), 4: (0, inf), 5: (0, inf)}
PRESENT = {"nodes": "present"}
DIVSHARE = {"algorithm": {"name": "divshare", "recipients": 3}, "fragments": {"count": 2}}


def run_experiment(out: Path, timeline: list[Any], *, report: bool = False, **tables: Any) -> Any:
    experiment = {
        "name": "members",
        "nodes": 6,
        "seeds": [1],
        "data": {"name": "quadratic"},
        "train": {"lr": 0.02, "batch": 8, "local_steps": 2},
        "network": "star",
        "timeline": timeline,
        **tables,
        "run": {"time_limit_s": LIMIT_S, "test_after": 2} | tables.get("run", {}),
    }
    return dc.run(experiment, out=out, executor="inline", report=report)


def read_scores(results: Any, time_s: float, *, final: bool = False) -> dict[int, float]:
    """Return each node's latest logged metric in the first job."""
    scores = {}
    for path in (results.folder / results.logs.jobs[0].folder / "nodes").glob("*.jsonl"):
        for event in map(json.loads, path.read_text().splitlines()):
            if event["event"] == "evaluation" and event["final"] == final and event["time_s"] <= time_s:
                scores[event["node"]] = event[f"test_{results.logs.metric.name}"]
    return scores


def compute_mean(results: Any, time_s: float, periods: dict[int, Any]) -> float:
    scores = read_scores(results, time_s)
    counted = [scores[node] for node, (join_s, leave_s) in periods.items() if join_s <= time_s < leave_s]
    return fmean(counted) if counted else nan


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Any:
    return run_experiment(tmp_path_factory.mktemp("runs"), TIMELINE, **DIVSHARE)


def test_curves_and_trackers_show_the_nodes_that_count_at_each_time(results: Any) -> None:
    (curve,) = trace_mean_curves(results.logs).values()
    means = dict(zip(curve.times_s, curve.means, strict=True))
    for table in (aggregate_by_time(results.logs), aggregate_evaluations(results.logs)):
        rows = table.set_index("time_s")
        for time_s in range(0, 20, 2):
            expected = pytest.approx(compute_mean(results, time_s, PERIODS))
            assert rows["node_avg"][time_s] == expected
            assert means[time_s] == expected
            assert rows["node_avg_all"][time_s] == pytest.approx(fmean(read_scores(results, time_s).values()))
    assert results.plot("node_avg_all", over="rounds").lines


def test_final_results_leave_out_absent_nodes_and_the_report_says_so(results: Any) -> None:
    scores = read_scores(results, inf, final=True)
    counted = [scores[node] for node in (1, 2, 4, 5)]
    row = results.summary.iloc[0]
    assert row["node_avg"] == pytest.approx(fmean(counted))
    assert row["node_std"] == pytest.approx(pstdev(counted))
    assert row["worst"] == max(counted)
    assert row["node_avg_all"] == pytest.approx(fmean(scores.values()))
    assert collect_final_metrics(results.logs)["node"].tolist() == [1, 2, 4, 5]
    assert "have not left for good" in dict(list_facts(results.logs))["counted nodes"]


def test_job_stops_when_the_nodes_that_count_meet_the_target(results: Any, tmp_path: Path) -> None:
    target = compute_mean(results, 6, PERIODS)
    assert fmean(read_scores(results, 6).values()) > target
    stopped = run_experiment(tmp_path, TIMELINE, target=target, run={"stop_at_target": True}, **DIVSHARE)
    assert stopped.logs.jobs[0].stopped_s == 6
    assert stopped.summary["time_to_target"].tolist() == [6]


def test_target_that_only_a_departure_meets_is_not_dated_before_it(tmp_path: Path) -> None:
    timeline = [
        {"nodes": [0], "from_s": 0.1, "until_s": 9.0, "away": True},
        {"nodes": [0], "from_s": 9.1, "away": True},
    ]
    full = run_experiment(tmp_path, timeline, run={"test_after": 5}, **DIVSHARE)
    target = compute_mean(full, 10, dict.fromkeys(range(1, 6), (0, inf)))
    assert fmean(read_scores(full, 10).values()) > target
    assert find_crossings(full.logs, target)[["below_s", "time_s"]].to_numpy().tolist() == [[9.1, 10]]


def test_departure_changes_the_mean_of_a_blocked_synchronous_arm(tmp_path: Path) -> None:
    timeline = [
        {"nodes": [0], "from_s": 2.5, "until_s": 99.0, "away": True},
        {"nodes": [1], "from_s": 11.0, "away": True},
    ]
    blocked = run_experiment(tmp_path, timeline, algorithm="dpsgd", topology="ring")
    periods = dict.fromkeys(range(6), (0, inf)) | {1: (0, 11)}
    rows = aggregate_by_time(blocked.logs).set_index("time_s")
    for time_s in (10, 12):
        assert rows["node_avg"][time_s] == pytest.approx(compute_mean(blocked, time_s, periods))
    assert summarize_jobs(blocked.logs)["nodes"].tolist() == [5]


def test_the_mean_starts_with_the_first_join_and_keeps_all_nodes_if_all_leave(tmp_path: Path) -> None:
    timeline = [{"until_s": 3.0, "away": True}, {"from_s": 9.0, "away": True}]
    timeline.append({"nodes": [0], "from_s": 5.0, "away": True})
    empty = run_experiment(
        tmp_path, timeline, target=1e-9, run={"stop_at_target": True}, evaluate=PRESENT, **DIVSHARE
    )
    rows = aggregate_by_time(empty.logs).set_index("time_s")
    assert rows["node_avg"].dropna().index[0] == 4
    assert rows["node_avg"][6] == pytest.approx(compute_mean(empty, 6, dict.fromkeys(range(1, 6), (3, 9))))
    (job,) = summarize_jobs(empty.logs).to_dict("records")
    assert (job["basis"], job["nonfinite"], job["time_to_target"]) == ("final evaluation", 0, inf)
    scores = read_scores(empty, inf, final=True)
    assert job["node_avg"] == pytest.approx(fmean(scores.values()))


def test_scores_mark_the_nodes_that_count(results: Any) -> None:
    nodes = results.scores.query("counted").groupby("time_s")["node"].agg(list)
    assert nodes[[2, 4, 8]].tolist() == [[0, 2, 4, 5], [2, 4, 5], [1, 2, 4, 5]]
    assert "only 3 of 6" in dict(list_facts(results.logs))["counted nodes"]


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("timeline", "tables"),
    [
        (TIMELINE[2:3], DIVSHARE),
        (TIMELINE, {"algorithm": {"name": "fedavg", "deadline_s": 2.0}}),
        (TIMELINE, {"algorithm": "centralized"}),
    ],
    ids=["temporary outage", "server", "centralized"],
)
def test_rule_is_not_mentioned_where_it_changes_nothing(timeline: Any, tables: Any, tmp_path: Path) -> None:
    unaffected = run_experiment(tmp_path, timeline, **tables)
    assert "node_avg_all" not in unaffected.summary
    assert "counted nodes" not in dict(list_facts(unaffected.logs))


def test_divshare_reaches_the_target_with_its_remaining_nodes(tmp_path: Path) -> None:
    departed = run_experiment(
        tmp_path,
        [{"nodes": [3, 6], "from_s": 3.0, "away": True}],
        report=True,
        nodes=8,
        seeds=[1, 2, 3],
        target=0.85,
        data="digits",
        train={"lr": 0.05, "batch": 8, "local_steps": 4},
        run={"time_limit_s": 40.0},
        algorithm=DIVSHARE["algorithm"],
        fragments={"count": 4},
    )
    seeds = pd.read_csv(departed.folder / "summary.csv").query("row == 'seed'")
    assert seeds["node_avg"].tolist() == pytest.approx([0.939, 0.944, 0.929], abs=0.002)
    assert seeds["time_to_target"].tolist() == [20, 18, 18]
    assert seeds["node_avg_all"].mean() == pytest.approx(0.7625, abs=0.002)
    assert "have not left for good" in (departed.folder / "report.html").read_text(encoding="utf-8")


LATE_MAJORITY = [{"nodes": [0, 1, 2, 3], "until_s": 12.0, "away": True}]
EVERY_NODE = dict.fromkeys(range(6), (0, inf))


def find_time_s(results: Any, periods: dict[int, Any], target: float) -> float:
    return next(time_s for time_s in range(0, 20, 2) if compute_mean(results, time_s, periods) <= target)


def test_a_key_and_a_view_count_all_nodes(tmp_path: Path) -> None:
    present = run_experiment(tmp_path, LATE_MAJORITY, evaluate=PRESENT, **DIVSHARE)
    target = compute_mean(present, 16, EVERY_NODE) + 1e-9
    early_s = find_time_s(present, {4: (0, inf), 5: (0, inf)}, target)
    late_s = find_time_s(present, EVERY_NODE, target)
    assert early_s < 12 < late_s
    present = present.view(target=target)
    assert present.summary["time_to_target"].item() == early_s
    assert "when only 2 of 6 nodes had joined" in summarize_for_terminal(present.logs)[2]
    run = partial(run_experiment, tmp_path, LATE_MAJORITY, target=target, **DIVSHARE)
    for counted in (
        present.view(nodes="all"),
        run(),
        run(evaluate={"nodes": "all"}, run={"stop_at_target": True}),
    ):
        assert counted.summary["time_to_target"].item() == late_s
        assert "joined" not in summarize_for_terminal(counted.logs)[2]
    assert run(evaluate={"nodes": "all"}).view(nodes="present").summary["time_to_target"].item() == early_s


@pytest.mark.parametrize(("period", "counts_all"), [({"path": "phones.txt"}, True), ({"away": True}, False)])
def test_a_run_of_an_earlier_release_counts_all_nodes_if_it_has_a_trace(
    period: Any, counts_all: bool
) -> None:
    arm: dict[str, Any] = {"run": {}, "evaluate": {}, "timeline": [period]}
    upgrade_settings({"arms": [arm]})
    assert (arm["evaluate"]["nodes"] == "all") == counts_all
