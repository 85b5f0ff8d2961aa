"""Jobs continue without killed nodes, in emulated time and in wall-clock time."""

from __future__ import annotations

import json
import os
import random
import signal
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from decentral.clock.wall_clock import NOT_TRUSTWORTHY, TRUSTWORTHY
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.run_folder.checkpoints import INDEX_FILE, load_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Outcome
from tests.support.fleets import clean_up_after_killed_agent, make_loopback_hosts
from tests.support.harness import SilentDisplay, header, run_for_outcome
from tests.support.held_jobs import NODES, held_arm, release_file
from tests.support.node_losses import assert_survivors_finished as check_survivors
from tests.support.tiers import FULL, mark_exhaustive

pytestmark = pytest.mark.slow


class NodeKiller(SilentDisplay):
    """A display that kills nodes. ``kill_rounds`` maps each victim to a round number.

    A victim gets SIGKILL as soon as any node has finished that round. The survivors are held until the
    launcher has noticed every loss, because they could otherwise finish before they are notified.
    """

    def __init__(self, folder: Path, kill_rounds: Mapping[int, int]) -> None:
        super().__init__(self.kill_due_nodes)
        self._folder, self._pending, self._count = folder, dict(kill_rounds), len(kill_rounds)

    def kill_due_nodes(self, node: int, round: int) -> None:
        for victim in [each for each, at in self._pending.items() if round >= at]:
            del self._pending[victim]
            os.kill(header(self._folder / "nodes" / f"{victim:03}.jsonl")["pid"], signal.SIGKILL)

    def note(self, text: str) -> None:
        super().note(text)
        if len(self.notes) == self._count:
            release_file(self._folder).touch()


def check_losses(settings: Arm, folder: Path, outcome: Outcome, killed: set[int]) -> None:
    """Check that the job finished, and that it and every survivor report ``killed`` as lost."""
    found = check_survivors(settings, folder, outcome)
    assert {loss.node for loss in outcome.lost} == killed
    assert found["heard"] == len(killed) * (NODES - len(killed))
    if settings.run.clock == "wall":
        fidelity = json.loads((folder / "fidelity.json").read_text(encoding="utf-8"))
        assert fidelity["verdict"] in (TRUSTWORTHY, NOT_TRUSTWORTHY)
        assert not any("without reporting" in reason for reason in fidelity["reasons"])


WALL_CLOCK = {"clock": "wall", "failure_deadline_s": 0.02}
"""Wall-clock settings. The deadline is shorter than the rest of the job after a kill."""
in_every_mode = pytest.mark.parametrize(
    ("clock", "tables"),
    [
        ({}, {}),
        (WALL_CLOCK, {}),
        (WALL_CLOCK, {"network": {"name": "real"}}),
    ],
    ids=["emulated", "real time", "real network"],
)


@pytest.mark.exhaustive_repeats
@in_every_mode
@pytest.mark.parametrize(
    "name",
    mark_exhaustive(
        ["mosaic", "dpsgd", "divshare", "adpsgd", "swift", "swarm"], except_for=["mosaic", "divshare"]
    ),
)
def test_job_continues_without_killed_nodes(
    name: str, clock: dict[str, Any], tables: dict[str, Any], tmp_path: Path
) -> None:
    """Up to three of eight nodes are killed at random moments. Every checkpoint stays complete."""
    for seed in range(30 if FULL else 1):
        rng, folder = random.Random(f"{name} {seed}"), tmp_path / str(seed)
        kill_rounds = {node: rng.randint(1, 14) for node in rng.sample(range(NODES), rng.randint(1, 3))}
        checkpoint = {} if clock else {"every": 1}
        settings = held_arm(
            name, folder, 400 if clock else 48, 44, run=clock, checkpoint=checkpoint, **tables
        )
        killer = NodeKiller(folder, kill_rounds)
        with closing(ClusterExecutor()) as executor:
            outcome = run_for_outcome(settings, folder, executor=executor, display=killer)
        check_losses(settings, folder, outcome, set(kill_rounds))
        assert all(loss.cause.startswith("was killed by SIGKILL") for loss in outcome.lost)
        assert len(killer.notes) == len(kill_rounds)
        assert all(note.endswith("; the other nodes continue without it") for note in killer.notes)
        for path in folder.glob(f"checkpoints/*/{INDEX_FILE}"):
            assert len(load_checkpoint(JobFolder(folder), int(path.parent.name)).workers) == NODES + 2


@pytest.mark.exhaustive_repeats
@in_every_mode
def test_job_continues_without_the_nodes_of_a_lost_host(
    clock: dict[str, Any], tables: dict[str, Any], tmp_path: Path
) -> None:
    """Of two hosts, the one without observer and timekeeper loses its agent and its nodes."""
    essential_worker = NODES if clock else NODES + 1
    executor = ClusterExecutor(make_loopback_hosts(2), LocalStarter())
    nodes_by_agent: dict[int, list[int]] = {}  # agent PID -> node IDs on that host

    class Striker(SilentDisplay):
        def set_hosts(self, workers: Mapping[str, Sequence[int]]) -> None:
            super().set_hosts(workers)
            (name,) = [name for name, each in workers.items() if essential_worker not in each]
            nodes_by_agent[executor.wait_for_hosts()[name]["pid"]] = [*workers[name]]

        def note(self, text: str) -> None:
            release_file(tmp_path).touch()

    killed_pids: list[int] = []

    def kill_agent(node: int, round: int) -> None:
        if round >= 5 and not killed_pids:
            killed_pids.extend(nodes_by_agent)
            os.kill(killed_pids[0], signal.SIGKILL)

    settings = held_arm("mosaic", tmp_path, 400 if clock else 24, run=clock, **tables)
    with closing(executor):
        outcome = run_for_outcome(settings, tmp_path, executor=executor, display=Striker(kill_agent))
    clean_up_after_killed_agent()
    (killed,) = nodes_by_agent.values()
    check_losses(settings, tmp_path, outcome, set(killed))
    for loss in outcome.lost:
        assert loss.cause.startswith(f"was lost: agent on host {loss.host} was killed by signal 9")
