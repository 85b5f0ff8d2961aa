"""When a worker is killed at a random moment, the job fails with exactly that cause.

CI does 3 kills, and DECENTRAL_FULL=1 does 200.
"""

from __future__ import annotations

import os
import random
import signal
import threading
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.transport.sockets import SWITCH_THRESHOLD
from tests.support.asynchronous_arms import make_network_arm
from tests.support.harness import SilentDisplay, arm, run_for_outcome
from tests.support.tiers import FULL
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

LONG: dict[str, Any] = {"max_rounds": 100_000, "test_after": 50, "save_models": False}
NODES = 5
RING = {"name": "regular", "settings": {"degree": 2}}
WALL_CLOCK = {"run": {**LONG, "clock": "wall"}, "compute": {"time_per_round": 0.002}}


def make_arms() -> list[Arm]:
    """Return arms that cover synchronous and asynchronous, push and pull, and both clocks."""
    return [
        arm(nodes=NODES, run=LONG, topology=RING),
        arm(nodes=NODES, run=LONG, topology=RING, algorithm={"name": "dpsgd"}, fragments={"count": 1}),
        make_network_arm("divshare", {"recipients": 2}, nodes=NODES, run=LONG),
        make_network_arm("adpsgd", nodes=NODES + 1, run=LONG),
        arm(nodes=NODES, topology=RING, **WALL_CLOCK),
    ]


def count_descriptors(*pids: int) -> list[int]:
    """Return the number of open file descriptors of each process."""
    return [len(os.listdir(f"/proc/{pid}/fd")) for pid in pids]


@pytest.mark.timeout(3600 if FULL else 300)
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("kills", [3, 200 if FULL else 12])
def test_worker_killed_at_a_random_moment_is_named(kills: int, tmp_path: Path) -> None:
    """The worker may be loading, binding, waiting at the barrier or training when it is killed."""
    rng = random.Random(2024)
    with closing(ClusterExecutor()) as executor:
        agent = psutil.Process(executor.wait_for_hosts()["localhost"]["pid"])
        helper_count = len(agent.children())
        before = count_descriptors(os.getpid(), agent.pid)
        for number in range(kills):
            settings = make_arms()[number % len(make_arms())]
            workers = ["the observer", *(["the timekeeper"] if settings.run.clock == "virtual" else [])]
            workers[:0] = [f"node {node}" for node in range(settings.nodes)]
            victim, delay_s = rng.randrange(len(workers)), rng.choice([0.0, 0.03, 0.3, 1.0])

            def kill(victim: int = victim, delay_s: float = delay_s) -> None:
                """Kill the victim, which can be found because workers are forked in order of their IDs."""
                forked = wait_for("no worker", lambda: agent.children()[helper_count + victim :], 60.0)
                time.sleep(delay_s)  # choose the moment of the kill
                os.kill(forked[0].pid, signal.SIGKILL)

            killer = threading.Thread(target=kill)
            killer.start()
            outcome = run_for_outcome(settings, tmp_path / str(number), executor=executor)
            killer.join()
            case = f"kill {number}, {settings.algorithm.name}, after {delay_s} s: {outcome}"
            assert (outcome.state, outcome.exit_code) == ("failed", 4), case
            expected = (
                f"{workers[victim]} on host localhost was killed by SIGKILL (by a user or another program"
            )
            assert (outcome.cause or "").startswith(expected), case
            wait_for(  # the agent cleans up only after it has reported the outcome
                f"files are left open after {case}",
                lambda: count_descriptors(os.getpid(), agent.pid) == before,
                10.0,
            )


@pytest.mark.alone
def test_killed_message_switch_is_named(tmp_path: Path) -> None:
    """The failure is reported promptly, although all nodes are alive and only wait for each other."""
    killed_s = []
    with closing(ClusterExecutor()) as executor:
        agent = psutil.Process(executor.wait_for_hosts()["localhost"]["pid"])
        before = agent.children()

        def kill_switch(node: int, round_: int) -> None:
            if not killed_s:
                switch = min(set(agent.children()) - set(before), key=psutil.Process.create_time)
                switch.kill()  # the switch is forked before the nodes
                killed_s.append(time.monotonic())

        outcome = run_for_outcome(
            arm(nodes=SWITCH_THRESHOLD, run=LONG),
            tmp_path,
            executor=executor,
            display=SilentDisplay(kill_switch),
        )
    expected = "the process that forwards messages between nodes was killed by SIGKILL"
    assert (outcome.cause or "").startswith(expected)
    assert time.monotonic() - killed_s[0] < 20
