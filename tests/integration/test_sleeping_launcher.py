"""If the launcher is away, a run that cannot restart its jobs says so, blames no host, and can be resumed.

``tests/lab/test_recovery.py`` tests the default, with which the launcher reconnects.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from decentral.launch.executors import launcher_absence
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.lifecycle import MIN_SUSPENSION_S
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import LOST
from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from tests.support.fleets import clean_up_after_killed_agent, make_loopback_hosts
from tests.support.folder_hosts import Lab
from tests.support.harness import SilentDisplay, arm
from tests.support.long_runs import TIMEOUT_S, LongRun, long_run
from tests.support.paths import ROOT
from tests.support.slow_task import make_slow_data
from tests.support.waiting import have_all_exited, wait_for

__all__ = ["long_run"]
pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(600)]


@pytest.mark.exhaustive(reason="its smallest case needs about 14 s of CPU time")
@pytest.mark.parametrize(
    "layout",
    [
        ("--spread", "runs", "--executor", "inline"),
        ("--spread", "nodes"),
    ],
    ids=["whole jobs", "divided jobs"],
)
def test_suspended_launcher_says_so_and_resumes_with_the_same_results(
    layout: tuple[str, ...], long_run: LongRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab, hosts = Lab(tmp_path / "hosts", ROOT, monkeypatch, hidden=False), tmp_path / "hosts.toml"
    tables = [
        f'[[host]]\nname = "{lab.host(f"h{i}").name}"\nbind = "127.0.0.{i}"\ncores = 1\n'
        f"python = {json.dumps(sys.executable)}\n"
        for i in (1, 2)
    ]
    hosts.write_text("".join(tables))
    overrides = "seeds=[1, 2, 3]", "run.on_node_failure=continue"
    options = "--hosts", hosts, "--no-report", *layout[:2]
    settings = [word for override in overrides for word in ("--set", override)]
    command = long_run.command("run", long_run.file, *options, *layout[2:], *settings)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as launcher:
        try:
            long_run.wait_for_checkpoint()
            launcher.send_signal(signal.SIGSTOP)
            stopped_s = time.monotonic()
            agents = [psutil.Process(host["pid"]) for host in read_status(long_run.run).hosts]
            wait_for("the hosts to give up", lambda: have_all_exited(agents), TIMEOUT_S)
            away_s = time.monotonic() - stopped_s
            launcher.send_signal(signal.SIGCONT)
            output, _ = launcher.communicate(timeout=TIMEOUT_S)
        finally:
            launcher.kill()

    assert launcher.returncode == 5, output
    reported = re.search(r"^decentral: the launcher was suspended for (\d+) s ", output, re.MULTILINE)
    assert reported is not None, output
    assert away_s - 1 <= int(reported[1]) <= away_s + 4
    assert f"resume '{long_run.run}' --hosts {hosts}" in output
    assert not re.search(r"\b(failed|lost|exited)\b|will be restarted", output), output
    jobs = read_status(long_run.run).jobs
    # Each host has room for one whole job, whereas all three divided jobs run at the same time.
    states = {"interrupted", "waiting"} if "runs" in layout else {"interrupted"}
    assert {job["state"] for job in jobs} == states
    assert not any(job["lost"] for job in jobs)

    long_run.release()
    resumed = long_run.call("resume", long_run.run, *options)
    assert resumed.returncode == 0, resumed.stderr
    assert "resuming from checkpoint" in resumed.stderr
    long_run.assert_equals_uninterrupted_run(*overrides)


@pytest.mark.parametrize(
    ("asleep_s", "number", "victims", "cause"),
    [
        (3600, signal.SIGKILL, ["h2"], "this machine was asleep for 1:00:0"),
        pytest.param(
            3600,
            signal.SIGSTOP,
            ["h1", "h2"],
            "this machine was asleep for 1:00:0",
            marks=pytest.mark.exhaustive,
        ),
        pytest.param(
            0, signal.SIGSTOP, ["h1", "h2"], "all 2 hosts fell silent at once", marks=pytest.mark.exhaustive
        ),
    ],
    ids=["broken after a sleep", "hanging after a sleep", "no network"],
)
def test_job_does_not_continue_without_the_nodes_of_a_host_that_gave_up(
    asleep_s: float,
    number: signal.Signals,
    victims: list[str],
    cause: str,
    *,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """In a real sleep, only the time of day advances. Afterwards, a connection is broken or hangs."""
    offsets_s = [0.0]
    clocks = SimpleNamespace(time=lambda: time.time() + offsets_s[0], monotonic=time.monotonic)
    monkeypatch.setattr(launcher_absence, "time", clocks)
    run = {"max_rounds": 1000, "on_node_failure": "continue"}
    settings = arm(nodes=6, run=run, data=make_slow_data(tmp_path / "brake"))
    with (
        closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor,
        Interruption().installed() as interruption,
    ):
        pids = [executor.wait_for_hosts()[name]["pid"] for name in victims]

        def sleep(node: int, round_: int) -> None:
            offsets_s[0] = asleep_s
            while pids:
                os.kill(pids.pop(), number)

        display, outcomes = SilentDisplay(sleep), []
        for seed in (1, 2):
            display.job_started(settings.name, seed, settings.nodes, 0)
            job = Job(compose_job(settings, seed), JobFolder(tmp_path / str(seed)))
            outcomes.append(executor.run(job, display, interruption))
    clean_up_after_killed_agent()
    for outcome in outcomes:
        assert (outcome.state, outcome.exit_code, outcome.lost, outcome.host_lost) == (
            "interrupted",
            5,
            (),
            False,
        )
        assert (outcome.cause or "").startswith(cause)
    assert LOST not in [host.state for host in display.jobs[settings.name, 1].hosts.values()]
    assert not (tmp_path / "2").exists(), "no job starts afterwards"


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", ["processes", "inline"])
def test_local_run_continues_after_all_its_processes_were_suspended(executor: str, long_run: LongRun) -> None:
    """The pause is longer than the liveness timeout, and the nodes wake before their parents."""
    timeout = f"run.liveness_timeout_s={MIN_SUSPENSION_S}"
    command = long_run.command("run", long_run.file, "--executor", executor, "--no-report", "--set", timeout)
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as launcher:
        try:
            long_run.wait_for_checkpoint()
            processes = [psutil.Process(launcher.pid), *psutil.Process(launcher.pid).children(recursive=True)]
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()
            long_run.release()
            time.sleep(MIN_SUSPENSION_S + 2.0)
            for process in reversed(processes):
                with suppress(psutil.NoSuchProcess):
                    process.resume()
                time.sleep(0.05)
            output, _ = launcher.communicate(timeout=TIMEOUT_S)
        finally:
            launcher.kill()
    assert launcher.returncode == 0, output
    long_run.assert_equals_uninterrupted_run(timeout)
