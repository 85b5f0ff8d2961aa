"""After a process is killed, the resumed job is bit-identical to an undisturbed one."""

from __future__ import annotations

import os
import random
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest

from decentral.launch.executors import cluster, job_checkpoints
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder import checkpoints
from decentral.launch.run_folder.folder import FolderLock, JobFolder
from decentral.launch.run_folder.manifest import Job
from tests.support.asynchronous_arms import ROUND_S, make_network_arm, star
from tests.support.fleets import UnsharedFolderConnection, clean_up_after_killed_agent, make_loopback_hosts
from tests.support.harness import SilentDisplay, run
from tests.support.resumed_runs import read_reproducible_output
from tests.support.slow_task import make_slow_data
from tests.support.tiers import mark_exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]  # agents import torch again after every kill
TABLES: dict[str, Any] = {
    "network": star(stragglers=4, sd_mbps=0.0, latency_ms=0.005),
    "compute": {"time_per_round": ROUND_S, "jitter": 0.4, "slow_nodes": 2, "slow_factor": 3.0},
    "train": {"lr": 0.01, "batch": 2, "local_steps": 2, "momentum": 0.9},
}
ARMS: dict[str, tuple[str, dict[str, Any]]] = {
    "mosaic": ("mosaic", {}),
    "adpsgd, 2 exchanges": ("adpsgd", {"exchanges": 2}),
    "gossip": ("gossip", {"period_s": 6e-5}),
    "swift_push, flush": ("swift_push", {"recipients": 3, "queue": "flush"}),
}


@pytest.fixture(scope="module")
def executor(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterExecutor]:
    """One executor for all tests of this file, warmed up so that its trainers already exist."""
    cluster_executor = ClusterExecutor()
    run(
        make_network_arm("divshare", {"recipients": 3}, rounds=1),
        tmp_path_factory.mktemp("first"),
        executor=cluster_executor,
    )
    yield cluster_executor
    cluster_executor.close()


HOLD_AT = 20
"""The round at which nodes wait, so that a job cannot finish before it is killed."""
ROUNDS = 4 * HOLD_AT
"""A resumed job counts to ``HOLD_AT`` again, and must not finish before the second kill either."""


@pytest.fixture
def brake(tmp_path: Path) -> Path:
    """The path of the release file. Until it exists, jobs run slowly and wait at ``HOLD_AT``."""
    return tmp_path / "brake"


def make_arm(name: str, brake: Path) -> Arm:
    """Return the arm ``name`` with about ``ROUNDS`` rounds and frequent checkpoints."""
    algorithm, settings = ARMS[name]
    limits = {} if name == "mosaic" else {"max_rounds": None, "time_limit_s": ROUNDS * ROUND_S}
    tables = {**TABLES, "data": make_slow_data(brake, HOLD_AT), "checkpoint": {"every": 1}}
    return make_network_arm(algorithm, settings, rounds=ROUNDS, run={"test_after": 8, **limits}, **tables)


def without_checkpoints(arm: Arm) -> Arm:
    """Return a copy of ``arm`` that writes no checkpoints."""
    return arm.model_copy(update={"checkpoint": Arm.model_fields["checkpoint"].default})


def run_and_kill_worker(
    job: Job, executor: ClusterExecutor, rng: random.Random, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Run ``job``, and kill a random worker as soon as the launcher learns of a checkpoint."""
    agent = psutil.Process(executor.wait_for_hosts()["localhost"]["pid"])
    has_killed = False

    def kill(*_: Any, **__: Any) -> None:
        nonlocal has_killed
        if has_killed:  # On a busy machine, the launcher may learn of more checkpoints before the failure.
            return
        has_killed = True
        children = sorted(agent.children(), key=psutil.Process.create_time)
        workers = children[-job.arm.nodes - 2 :]  # the older processes are shared by all jobs
        rng.choice(workers).kill()

    with monkeypatch.context() as patched, Interruption().installed() as interruption:
        patched.setattr(job_checkpoints, "prune_checkpoints", kill)
        outcome = executor.run(job, SilentDisplay(), interruption)
    assert outcome.state == "failed"
    assert "was killed by SIGKILL" in (outcome.cause or "")


def prepare_resume(arm: Arm, folder: JobFolder) -> Job:
    """Roll ``folder`` back to its newest checkpoint, and return the job that resumes from it."""
    checkpoint, problems = checkpoints.find_latest_checkpoint(folder)
    assert checkpoint is not None
    assert problems == []
    checkpoint.roll_back()
    return Job(compose_job(arm, 1), folder, checkpoint)


@pytest.mark.parametrize("name", mark_exhaustive(ARMS, except_for=["mosaic"]))
def test_resume_after_a_killed_worker_is_bit_identical(
    name: str, executor: ClusterExecutor, tmp_path: Path, brake: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker is killed twice, the second time in the resumed job."""
    arm = make_arm(name, brake)
    undisturbed, interrupted = JobFolder(tmp_path / "whole"), JobFolder(tmp_path / "cut")
    rng = random.Random(name)
    run_and_kill_worker(Job(compose_job(arm, 1), interrupted), executor, rng, monkeypatch)
    run_and_kill_worker(prepare_resume(arm, interrupted), executor, rng, monkeypatch)
    brake.touch()
    with Interruption().installed() as interruption:
        outcome = executor.run(prepare_resume(arm, interrupted), SilentDisplay(), interruption)
    assert outcome.state == "done", outcome.cause
    run(without_checkpoints(arm), undisturbed.path)
    assert read_reproducible_output(interrupted) == read_reproducible_output(undisturbed)


class AgentKiller(SilentDisplay):
    """A display that kills the agent ``pid`` as soon as ``folder`` has a complete checkpoint."""

    def __init__(self, pid: int, folder: JobFolder) -> None:
        super().__init__()
        self._pid = pid
        self._folder = folder
        self._killed = False

    def tick(self, *, changed: bool = False) -> None:
        if not self._killed and checkpoints.find_latest_checkpoint(self._folder)[0] is not None:
            self._killed = True
            os.kill(self._pid, signal.SIGKILL)


@pytest.mark.parametrize("folder", mark_exhaustive(["shared", "apart"], except_for=["apart"]))
@pytest.mark.parametrize(
    "name", mark_exhaustive(["mosaic", "adpsgd, 2 exchanges"], except_for=["adpsgd, 2 exchanges"])
)
def test_job_from_three_hosts_resumes_bit_identically_on_two(
    name: str, folder: str, tmp_path: Path, brake: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent is killed, and the job resumes with a new placement on hosts with empty folders."""
    if folder == "apart":
        monkeypatch.setattr(cluster, "AgentConnection", UnsharedFolderConnection)
    arm = make_arm(name, brake)
    undisturbed, interrupted = JobFolder(tmp_path / "whole"), JobFolder(tmp_path / "cut")
    three_hosts = cluster.ClusterExecutor(
        make_loopback_hosts(3, folder=str(tmp_path / "first")), LocalStarter()
    )
    with closing(three_hosts), Interruption().installed() as interruption:
        killer = AgentKiller(three_hosts.wait_for_hosts()["h2"]["pid"], interrupted)
        outcome = three_hosts.run(Job(compose_job(arm, 1), interrupted), killer, interruption)
    assert "agent on host h2 was killed by signal 9" in (outcome.cause or "")
    clean_up_after_killed_agent()
    FolderLock(interrupted.path, exclusive=True).release()  # like resume, wait for the killed agent's nodes
    checkpoint, problems = checkpoints.find_latest_checkpoint(interrupted)
    assert checkpoint is not None
    # A later checkpoint may lack files that the killed host had not sent yet.
    assert all("cannot be read: No such file" in problem for problem in problems)
    assert folder == "apart" or problems == []
    checkpoint.roll_back()
    interrupted.log("h1").parent.mkdir(exist_ok=True)
    with interrupted.log("h1").open("a") as log:
        log.write("said before\n")
    earlier_log = interrupted.log("h1").read_text()
    brake.touch()
    two_hosts = cluster.ClusterExecutor(
        make_loopback_hosts(2, folder=str(tmp_path / "second")), LocalStarter()
    )
    with closing(two_hosts), Interruption().installed() as interruption:
        outcome = two_hosts.run(
            Job(compose_job(arm, 1), interrupted, checkpoint), SilentDisplay(), interruption
        )
    assert outcome.state == "done", outcome.cause
    assert interrupted.log("h1").read_text().startswith(earlier_log)
    run(without_checkpoints(arm), undisturbed.path)
    assert read_reproducible_output(interrupted) == read_reproducible_output(undisturbed)
