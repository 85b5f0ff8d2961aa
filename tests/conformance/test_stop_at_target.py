"""With every algorithm, a job stops shortly after the target, and nothing changes up to that point."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker import inline_job
from decentral.messages import Role
from decentral.mixing import average
from decentral.node import Node
from tests.support.asynchronous_arms import ROUND_S, UNEVEN_COMPUTE, make_network_arm
from tests.support.dynamic_conditions import ARMS, make_dynamic_arm
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import SilentDisplay, arm, events, run, run_for_outcome
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output, run_or_resume
from tests.support.scripted_nodes import RandomOrderScheduler
from tests.support.stopped_jobs import (
    assert_same_report,
    choose_target,
    read_curve,
    read_ends,
    stop_jobs_at,
)
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

ROUNDS = 24
RUN = {"test_after": 1}
KINDS = ("dpsgd", "divshare", "adpsgd", "gossip", "epidemic_timeout")
"""Algorithms that wait for rounds, never wait, serve requests, send on a timer, and pause."""


def list_variants(*in_ci: str) -> list[Any]:
    return mark_exhaustive(ARMS, except_for=in_ci, one_in=2)


def make_uneven_arm(variant: str, **tables: Any) -> Arm:
    settings = {"compute": UNEVEN_COMPUTE, **tables, "run": RUN | tables.get("run", {})}
    return make_network_arm(*ARMS[variant], rounds=ROUNDS, **settings)


def read_output(job: Path) -> list[str]:
    return sorted(map(str, read_reproducible_output(JobFolder(job))))


def run_both(
    config: Arm, folder: Path, monkeypatch: pytest.MonkeyPatch, fraction: float = 0.2
) -> tuple[float, float]:
    """Run ``config`` into the folders full and stopped, compare them, and return the target and its time."""
    full = run(config, folder / "full")
    target, time_s = choose_target(folder / "full", fraction)
    stop_jobs_at(target, monkeypatch)
    stopped = run(config, folder / "stopped")
    ends = read_ends(folder / "stopped")
    assert {end["target_reached_s"] for end in ends if "target_reached_s" in end} == {time_s}
    assert sum(end["round"] for end in ends) < sum(end["round"] for end in read_ends(folder / "full"))

    def select_until_target(lines: list[dict[str, Any]]) -> list[dict[str, Any]]:
        kept = [
            line for line in lines if line["event"] in ("round", "evaluation") and line["time_s"] <= time_s
        ]
        return [line | {"wall_s": 0, "total_meta": 0} for line in kept]

    for whole, cut in zip([*full.nodes, full.metrics], [*stopped.nodes, stopped.metrics], strict=True):
        assert select_until_target(cut) == select_until_target(whole)
    return target, time_s


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("churn", [pytest.param(False, marks=pytest.mark.exhaustive), True])
@pytest.mark.parametrize("variant", list_variants(*KINDS, "fedavg", "centralized"))
def test_stop_changes_nothing_up_to_the_target_and_ignores_the_order_of_nodes(
    variant: str, churn: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_dynamic_arm(variant, rounds=ROUNDS, run=RUN) if churn else make_uneven_arm(variant)
    target, time_s = run_both(config, tmp_path, monkeypatch)
    if variant in KINDS:
        assert_same_report(tmp_path / "full", tmp_path / "stopped", config, target, time_s)
    monkeypatch.setattr(inline_job, "Scheduler", RandomOrderScheduler)
    run(config, tmp_path / "shuffled")
    assert read_output(tmp_path / "shuffled") == read_output(tmp_path / "stopped")


@pytest.mark.parametrize("variant", ["dpsgd", "divshare"])
def test_equal_nodes_stop_within_two_rounds(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, time_s = run_both(make_network_arm(*ARMS[variant], rounds=ROUNDS, run=RUN), tmp_path, monkeypatch)
    for log in tmp_path.glob("stopped/nodes/*"):
        assert sum(line["event"] == "round" and line["time_s"] > time_s for line in events(log)) <= 2


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("variant", "tables", "fraction"),
    [
        ("dpsgd", {"run": {"merge_at_end": True}}, 0.2),
        ("adpsgd", {"run": {"merge_at_end": True}}, 0.1),
        ("epidemic", {"run": {"time_limit_s": 40 * ROUND_S}}, 0.3),
        # The fast nodes have finished before the target is reached. Their final evaluations use more samples.
        ("divshare", {"evaluate": {"samples": 16}}, 0.7),
        ("adpsgd", {"evaluate": {"samples": 16}}, 0.7),
        ("divshare", {"timeline": [{"from_s": 2.5 * ROUND_S, "nodes": [1], "away": True}]}, 0.5),
    ],
    ids=["merge", "merge with requests", "time limit", "finished nodes", "finished servers", "gone for good"],
)
def test_stop_agrees_with_the_report_when_nodes_end_in_other_ways(
    variant: str, tables: dict[str, Any], fraction: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_uneven_arm(variant, **tables)
    target, time_s = run_both(config, tmp_path, monkeypatch, fraction)
    assert_same_report(tmp_path / "full", tmp_path / "stopped", config, target, time_s)


@pytest.mark.parametrize("variant", list_variants("dpsgd", "adpsgd"))
def test_job_that_misses_the_target_is_unchanged(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_dynamic_arm(variant, run=RUN)
    run(config, tmp_path / "full")
    stop_jobs_at(1e-12, monkeypatch)
    run(config, tmp_path / "stopped")
    assert read_output(tmp_path / "stopped") == read_output(tmp_path / "full")


def test_job_whose_initial_models_meet_the_target_stops_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_jobs_at(1e6, monkeypatch)
    run(make_uneven_arm("dpsgd"), tmp_path)
    assert {(end["target_reached_s"], end["round"]) for end in read_ends(tmp_path)} == {(0.0, 0)}


@dataclass(frozen=True)
class Polling:
    """An asynchronous algorithm that polls until its predecessor's message of the round has arrived."""

    synchronous: ClassVar[bool] = False
    trains_while_polling: bool

    def run(self, node: Node) -> None:
        model, newest = node.fragments(), -1
        for t in node.rounds():
            node.train(steps=2)
            node.outqueue.put([((node.id + 1) % node.n, node.message(t, 0, model))], role=Role.LATEST)
            while newest < t:
                node.train(steps=1) if self.trains_while_polling else node.wait(0.3)
                received = node.inqueue.take_latest(then_steps=0)
                node.update(average, received, model)
                newest = max([newest, *(message.round for message in received)])


@pytest.mark.parametrize("trains", [False, True])
def test_algorithm_that_polls_for_a_stopped_sender_ends(
    trains: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = arm(
        algorithm={"name": f"{__name__}:Polling", "settings": {"trains_while_polling": trains}},
        topology=None,
        fragments={"count": 1},
        compute={"time_per_round": 1.0, "slow_nodes": 1, "slow_factor": 4.0},
        run={"max_rounds": 12, **RUN},
    )
    run_both(config, tmp_path, monkeypatch)


@pytest.mark.parametrize("variant", list_variants("gossip"))
def test_resumed_job_stops_at_the_same_point(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_dynamic_arm(variant, rounds=ROUNDS, run=RUN)
    run_both(config, tmp_path, monkeypatch, 0.1)
    assert_resume_is_identical(config, tmp_path, monkeypatch)
    assert read_output(tmp_path / "cut") == read_output(tmp_path / "stopped")


def test_resume_keeps_the_stop_of_a_job_whose_nodes_join_and_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    timeline = [
        {"from_s": 1.5 * ROUND_S, "nodes": [1], "away": True},
        {"until_s": 2.5 * ROUND_S, "nodes": [2], "away": True},
    ]
    config = make_uneven_arm("divshare", timeline=timeline, run={"time_limit_s": 16 * ROUND_S})
    run_both(config, tmp_path, monkeypatch, 0.3)
    assert_resume_is_identical(config, tmp_path, monkeypatch)
    assert read_output(tmp_path / "cut") == read_output(tmp_path / "stopped")


@pytest.mark.parametrize("variant", ["dpsgd", pytest.param("adpsgd", marks=pytest.mark.exhaustive)])
def test_job_can_be_resumed_at_each_step_of_stopping(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_uneven_arm(variant, checkpoint={"every": 1})
    run_both(config, tmp_path, monkeypatch, 0.05)
    opportunities = run_or_resume(config, JobFolder(tmp_path / "whole"), monkeypatch)
    assert opportunities is not None
    killed = 0
    for kill_at in range(opportunities - 24, opportunities, 4):
        folder = JobFolder(tmp_path / str(kill_at))
        if run_or_resume(config, folder, monkeypatch, kill_at) is None:
            killed += 1
            run_or_resume(config, folder, monkeypatch)
        assert read_output(folder.path) == read_output(tmp_path / "stopped")
    assert killed > 3


@pytest.mark.parametrize("hosts", [pytest.param(1, marks=pytest.mark.exhaustive), 2])
def test_processes_stop_at_the_same_point(hosts: int, tmp_path: Path) -> None:
    executor = ClusterExecutor(make_loopback_hosts(2), LocalStarter()) if hosts > 1 else ClusterExecutor()
    with closing(executor):
        for variant in KINDS[:4] if hosts == 1 else ("dpsgd", "adpsgd"):
            config, folder = make_dynamic_arm(variant, rounds=ROUNDS, run=RUN), tmp_path / variant
            with pytest.MonkeyPatch.context() as monkeypatch:
                run_both(config, folder, monkeypatch)
                run(config, folder / "processes", executor=executor)
            assert read_output(folder / "processes") == read_output(folder / "stopped")


def crash_after(rounds: int) -> Callable[[int, int], None]:
    def crash(node: int, finished: int) -> None:
        if (node, finished) == (3, rounds):
            raise RuntimeError("an injected failure")

    return crash


@pytest.mark.parametrize("variant", list_variants("dpsgd", "adpsgd"))
def test_survivors_of_a_lost_node_stop_at_their_own_target(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = make_uneven_arm(variant, run={"on_node_failure": "continue"})
    outcome = run_for_outcome(config, tmp_path / "full", display=SilentDisplay(crash_after(2)))
    assert [loss.node for loss in outcome.lost] == [3]
    target, time_s = choose_target(tmp_path / "full", 0.4)
    stop_jobs_at(target, monkeypatch)
    outcome = run_for_outcome(config, tmp_path / "stopped", display=SilentDisplay(crash_after(2)))
    assert (outcome.state, len(outcome.lost)) == ("done", 1), outcome.cause
    assert {end.get("target_reached_s") for end in read_ends(tmp_path / "stopped")} == {None, time_s}
    assert read_curve(tmp_path / "stopped")[time_s] == target
