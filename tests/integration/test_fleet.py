"""Several agents on one machine: bit-identical results, lost and slow hosts, and file transfer."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from decentral.launch.executors import cluster
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.hosts.remote import ENVIRONMENT, LocalStarter, spawn
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import LOST
from decentral.launch.protocol import LoadJob, ToAgent
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.transport.channels import HEARTBEAT_TIMEOUT_S
from tests.support.asynchronous_arms import make_network_arm
from tests.support.faulty_jobs import LONG
from tests.support.fleets import UnsharedFolderConnection, clean_up_after_killed_agent, make_loopback_hosts
from tests.support.harness import SilentDisplay, arm, run, run_for_outcome
from tests.support.held_jobs import NODES, held_arm, release_file
from tests.support.resumed_runs import read_reproducible_output

pytestmark = pytest.mark.slow


@pytest.fixture
def away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder for input files that is moved away as soon as the hosts are asked to load the job.

    The hosts cannot see the run folder either, so all files must be transferred.
    """

    class Faraway(UnsharedFolderConnection):
        def write(self, message: ToAgent, job: int = 0) -> None:
            if isinstance(message, LoadJob) and folder.exists():
                folder.rename(tmp_path / "away")
            super().write(message, job)

    folder = tmp_path / "mine"
    folder.mkdir()
    monkeypatch.setattr(cluster, "AgentConnection", Faraway)
    return folder


def test_hosts_without_a_shared_file_system_match_inline_results(away: Path, tmp_path: Path) -> None:
    """Input files are sent to the hosts, and output files are collected from them."""
    (away / "ring.edges").write_text("4\n0 1\n1 2\n2 3\n3 0\n")
    (away / "rates.json").write_text('{"uplink_mbps": [1.0, 2.0, 3.0, 4.0], "latency_ms": 1.0}')
    (away / "rows.json").write_text(json.dumps([list(range(10 * i, 10 * i + 10)) for i in range(4)]))
    partition = {"name": "file", "settings": {"path": str(away / "rows.json")}}
    arm_with_files = arm(
        nodes=4,
        topology={"name": "edges", "settings": {"path": str(away / "ring.edges")}},
        network={"name": "file", "settings": {"path": str(away / "rates.json")}},
        data={"name": "quadratic", "partition": partition},
    )
    host_folder = tmp_path / "host's folder"
    with closing(
        ClusterExecutor(make_loopback_hosts(3, folder=str(host_folder)), LocalStarter())
    ) as executor:
        for settings in (arm_with_files, make_network_arm("divshare", {"recipients": 3})):
            name = settings.algorithm.name
            hosts, inline = (JobFolder(tmp_path / name / where) for where in ("hosts", "inline"))
            run(settings, hosts.path, executor=executor)
            if not away.exists():
                (tmp_path / "away").rename(away)
            run(settings, inline.path)
            assert read_reproducible_output(hosts) == read_reproducible_output(inline)
            logs = {path.name for path in (hosts.path / "logs").iterdir()}
            assert logs == {"h1.log", "h2.log", "h3.log"}
    assert list((host_folder / "scratch").iterdir()) == []
    assert not list(host_folder.rglob("*.jsonl")), "collected logs were left on the host"


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("number", "cause"),
    [
        (signal.SIGKILL, "agent on host h2 was killed by signal 9"),
        (signal.SIGSTOP, "agent on host h2 is lost: it has not responded for 6 s"),
    ],
)
@pytest.mark.alone
def test_lost_agent_is_named_and_fails_all_its_jobs(
    number: signal.Signals, cause: str, tmp_path: Path
) -> None:
    """Two jobs run in parallel. The loss is detected once, and both jobs report it."""
    settings = arm(run=LONG)
    with (
        closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor,
        Interruption().installed() as interruption,
    ):
        pids_to_kill = [executor.wait_for_hosts()["h2"]["pid"]]
        display = SilentDisplay(
            lambda node, round: os.kill(pids_to_kill.pop(), number) if pids_to_kill else None
        )
        for seed in (1, 2):
            display.job_started(settings.name, seed, settings.nodes, 0)
            executor.start_job(
                Job(compose_job(settings, seed), JobFolder(tmp_path / str(seed))), display, interruption
            )
        ended = [executor.wait_for_job(display, interruption) for _ in range(2)]
    clean_up_after_killed_agent()
    for job, outcome in ended:
        assert (outcome.state, outcome.exit_code) == ("failed", 4)
        assert (outcome.cause or "").startswith(cause)
        assert display.jobs[settings.name, job.seed].hosts["h2"].state == LOST


def test_hosts_that_partition_the_data_differently_are_rejected(tmp_path: Path) -> None:
    inconsistent_arm = arm(
        data={"name": "quadratic", "partition": {"name": "tests.support.faulty_parts:Moody"}}
    )
    with closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor:
        outcome = run_for_outcome(inconsistent_arm, tmp_path, executor=executor)
    assert (outcome.state, outcome.exit_code) == ("failed", 3)
    assert "other data than the launcher, with a difference in the partition" in (outcome.cause or "")


SLOW_DISK = f"""
import os, time
from decentral.launch.agent import agent
make = agent.FolderLock
def slowly(*arguments, **settings):
    if "h2" in os.environ["THIS_HOST"]:
        time.sleep({HEARTBEAT_TIMEOUT_S + 3.0})
    return make(*arguments, **settings)
agent.FolderLock = slowly
agent.main()
"""


class SlowDiskStarter(LocalStarter):
    """Starts agents so that h2 blocks on its disk for longer than the heartbeat timeout."""

    def start(self, host: Host, log: BinaryIO) -> subprocess.Popen[bytes]:
        variables = {**os.environ, **ENVIRONMENT, "THIS_HOST": host.name}
        return spawn([sys.executable, "-P", "-c", SLOW_DISK], stderr=log, env=variables)


def test_a_host_whose_disk_is_slow_is_not_lost(tmp_path: Path) -> None:
    with closing(ClusterExecutor(make_loopback_hosts(2), SlowDiskStarter())) as executor:
        outcome = run_for_outcome(arm(), tmp_path, executor=executor)
    assert (outcome.state, outcome.lost) == ("done", ()), outcome.cause


@pytest.fixture
def without_h2(tmp_path: Path) -> Iterator[Callable[..., tuple[ClusterExecutor, SilentDisplay]]]:
    """A factory for three-host executors that have lost h2 and its nodes during their first job."""
    executors: list[ClusterExecutor] = []

    def make(**keys: Any) -> tuple[ClusterExecutor, SilentDisplay]:
        hosts = [Host(name=f"h{i}", bind=f"127.0.0.{i}", share=int(i < 3)) for i in range(1, 4)]
        hosts[1] = hosts[1].model_copy(update=keys)
        starter = LocalStarter()
        executor = ClusterExecutor(Hosts(hosts=tuple(hosts), source="hosts.toml"), starter)
        executors.append(executor)
        pids_to_kill = [executor.wait_for_hosts()["h2"]["pid"]]

        def kill_agent(node: int, round: int) -> None:
            if round >= 5 and pids_to_kill:
                os.kill(pids_to_kill.pop(), signal.SIGKILL)
                release_file(tmp_path / "first").touch()

        display = SilentDisplay(kill_agent)
        settings = held_arm("mosaic", tmp_path / "first")
        outcome = run_for_outcome(settings, tmp_path / "first", executor=executor, display=display)
        assert outcome.state == "done", outcome.cause
        assert {loss.host for loss in outcome.lost} == {"h2"}
        display.notes.clear()
        return executor, display

    yield make
    for executor in executors:
        executor.close()
    clean_up_after_killed_agent()


def test_after_the_loss_of_a_host_the_next_seed_runs_on_the_rest(without_h2: Any, tmp_path: Path) -> None:
    executor, display = without_h2()
    settings = held_arm("mosaic", tmp_path / "first")
    for seed in (2, 3):
        folder = tmp_path / str(seed)
        outcome = run_for_outcome(settings, folder, seed=seed, executor=executor, display=display)
        assert (outcome.state, outcome.exit_code, outcome.lost) == ("done", 0, ()), outcome.cause
        assert outcome.placement == {"h1": f"0-{NODES - 1}", "h3": ""}
    assert display.notes == ["host h2, lost in an earlier job: all nodes run on h1, h3 from now on"]
    run(settings, tmp_path / "inline", seed=3)
    assert read_reproducible_output(JobFolder(folder)) == read_reproducible_output(
        JobFolder(tmp_path / "inline")
    ), "results must not depend on the hosts"


def test_nodes_pinned_to_a_lost_host_are_not_moved(without_h2: Any, tmp_path: Path) -> None:
    executor, _ = without_h2(nodes=(2, 3))
    outcome = run_for_outcome(
        held_arm("mosaic", tmp_path / "first"), tmp_path / "next", seed=2, executor=executor
    )
    assert (outcome.state, outcome.exit_code) == ("failed", 3)
    expected = "host h2, lost in an earlier job: hosts.toml assigns nodes to that host"
    assert (outcome.cause or "").startswith(expected)
    assert not (tmp_path / "next").exists()
