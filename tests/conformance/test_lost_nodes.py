"""Whenever nodes crash, the surviving nodes finish the run and the message counts stay exact."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.plan.compose import compose_job
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker import inline_job
from decentral.launch.worker.workload import load_workload
from decentral.messages import Message
from decentral.node.communicator import Incoming
from decentral.results.analysis.metrics import aggregate_by_round
from decentral.results.reading.read import read_run
from decentral.results.reporting.report import describe_lost_nodes
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.harness import run_for_outcome
from tests.support.node_losses import ROUNDS, assert_survivors_finished, make_fault_tolerant_arm
from tests.support.scripted_nodes import RandomOrderScheduler
from tests.support.tiers import mark_exhaustive

NODES = 8


class Crash(Exception):
    """An injected node failure."""


@dataclass
class CrashSchedule:
    """A countdown per node of the send and receive operations that remain until the node crashes."""

    left: dict[int, int] = field(default_factory=dict)

    def count_down(self, node: int) -> None:
        if node in self.left:
            self.left[node] -= 1
            if self.left[node] == 0:
                raise Crash(f"node {node}")


@pytest.fixture
def fate(monkeypatch: pytest.MonkeyPatch) -> CrashSchedule:
    """Run nodes in random order, and return the schedule with which a test makes nodes crash."""
    schedule = CrashSchedule()

    class Deadly(RandomOrderScheduler):
        def receive(self, node: int, block: bool, describe: Callable[[], str]) -> Incoming | None:
            schedule.count_down(node)
            return super().receive(node, block, describe)

    class TimekeeperClient(inline_job.InlineClient):
        def push(self, outgoing: Any) -> None:
            schedule.count_down(self._node)
            super().push(outgoing)

        def take_staged(self, sender: int, sequence: int) -> Message | None:
            schedule.count_down(self._node)
            return super().take_staged(sender, sequence)

    monkeypatch.setattr(inline_job, "Scheduler", Deadly)
    monkeypatch.setattr(inline_job, "InlineClient", TimekeeperClient)
    return schedule


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(ALGORITHMS, except_for=["mosaic", "adpsgd", "fedavg"]))
def test_run_continues_after_nodes_crash_at_random_points(
    name: str, fate: CrashSchedule, tmp_path: Path
) -> None:
    """Crash one to three of the eight nodes at random send or receive operations."""
    config = make_fault_tolerant_arm(name)
    total: Counter[str] = Counter()
    for seed in range(12):
        rng = random.Random(seed)
        RandomOrderScheduler.seed = seed
        crashing = rng.sample(range(NODES), rng.randint(1, 3))
        fate.left = {node: rng.randint(1, 60) for node in crashing}
        folder = tmp_path / str(seed)
        outcome = run_for_outcome(config, folder)
        total += assert_survivors_finished(config, folder, outcome)
        total["lost"] += len(outcome.lost)
        for loss in outcome.lost:
            assert loss.node in crashing
            assert loss.cause == f"tests.conformance.test_lost_nodes.Crash: node {loss.node}"
    assert total["lost"] >= 12, "too few faults were injected"
    assert total["heard"] >= 4 * total["lost"], "the remaining nodes must log the losses"
    assert (total["dropped_lost_node"] > 0) == (name != "alone")


@pytest.mark.slow
def test_a_lost_node_does_not_count_in_tracked_gradients(fate: CrashSchedule, tmp_path: Path) -> None:
    """The surviving nodes converge to the optimum of their own samples."""
    one_row_each = {"name": "quadratic", "settings": {"rows": NODES}, "partition": {"name": "iid"}}
    config = make_fault_tolerant_arm(
        "gradient_tracking",
        data=one_row_each,
        train={"lr": 0.1, "batch": 1},
        run={"max_rounds": 1000, "test_after": 1000},
    )
    fate.left = {2: 40}
    outcome = run_for_outcome(config, tmp_path)
    assert [loss.node for loss in outcome.lost] == [2]
    composed = compose_job(config, 1)
    (lost_row,) = load_workload(composed, {}).learning.shards[2]
    optimum = np.delete(composed.training.task.load().optima, lost_row, axis=0).mean(axis=0)
    for survivor in {*range(NODES)} - {2}:
        model = np.load(JobFolder(tmp_path).model(survivor))
        assert np.linalg.norm(model - optimum) < 1e-3


@pytest.mark.slow
def test_metrics_cover_only_the_surviving_nodes(fate: CrashSchedule, tmp_path: Path) -> None:
    """The lost nodes are read from the manifest or, if it does not list them, from the survivors' logs."""
    config = make_fault_tolerant_arm("mosaic")
    RandomOrderScheduler.seed = 0
    fate.left = {2: 12, 5: 25}
    folder = tmp_path / config.slug / "seed-1"
    outcome = run_for_outcome(config, folder)
    assert [loss.node for loss in outcome.lost] == [2, 5]
    resolved = {"name": "test", "seeds": [1], "arms": [config.model_dump(mode="json")]}
    (tmp_path / "resolved.json").write_text(json.dumps(resolved), encoding="utf-8")
    entry = {"arm": config.name, "seed": 1, "folder": f"{config.slug}/seed-1", "state": "done"}
    losses = [asdict(loss) for loss in outcome.lost]
    manifest = {"v": 1, "state": "done", "jobs": [{**entry, "lost": losses}]}
    for content in (manifest, {**manifest, "jobs": [entry]}):
        (tmp_path / "manifest.json").write_text(json.dumps(content), encoding="utf-8")
        found = read_run(tmp_path)
        (job,) = found.jobs
        assert (job.lost, job.scored, job.complete, found.complete) == ((2, 5), 6, True, True)
        assert job.rounds == (ROUNDS, ROUNDS)
        assert [each.what for each in found.problems] == []
        assert set(found.evaluations["node"]) == {0, 1, 3, 4, 6, 7}
        table = aggregate_by_round(found)
        assert (table["nodes"] == 6).all()
        assert table["node_avg"].notna().all()
        assert table["avg_model"].notna().all()
        (warning,) = describe_lost_nodes(found)
        assert warning.startswith(
            f"Nodes were lost in {config.name}, seed 1, so its metrics cover 6 of 8 nodes: "
        )
        assert ("Crash: node 2" in warning) == ("lost" in content["jobs"][0])
