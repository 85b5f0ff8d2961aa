"""Stall detection for nodes that are stopped, blocked or busy (see also tests/e2e/test_runs.py)."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

from decentral.launch.process.exit_diagnosis import read_process_status
from decentral.launch.run_folder.folder import JobFolder
from tests.support.faulty_jobs import LONG, faulty_arm, run_on_processes
from tests.support.harness import SilentDisplay, arm, events, header

pytestmark = pytest.mark.slow


class NodeStopper(SilentDisplay):
    """A display that sends SIGSTOP to node 3 once it reports progress, and records stall reports.

    Args:
        folder: the job folder.
        interrupts: whether to send SIGINT when a stall is reported, as a user might.
    """

    def __init__(self, folder: Path, *, interrupts: bool = False) -> None:
        super().__init__(self.stop)
        self.folder, self.interrupts = folder, interrupts
        self.stopped_pid = 0
        self.stall_reports: list[str | None] = []

    def stop(self, node: int, round: int) -> None:
        if node == 3 and not self.stopped_pid:
            self.stopped_pid = header(JobFolder(self.folder).node_log(3))["pid"]
            os.kill(self.stopped_pid, signal.SIGSTOP)

    def record_stall(self, worker: int, name: str, description: str | None, for_s: float) -> None:
        self.stall_reports.append(description)
        if self.interrupts:
            os.kill(os.getpid(), signal.SIGINT)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("clock", ["virtual", "wall"])
@pytest.mark.alone
def test_node_stopped_beyond_the_timeout_is_the_cause(clock: str, tmp_path: Path) -> None:
    """The cause names the stopped node, not the neighbor that timed out waiting for it."""
    display = NodeStopper(tmp_path)
    outcome = run_on_processes(
        arm(run={**LONG, "clock": clock, "liveness_timeout_s": 6.0}), tmp_path, display
    )
    assert (outcome.state, outcome.exit_code) == ("failed", 4)
    assert outcome.cause is not None
    assert outcome.cause.startswith("node 3 on host localhost is stopped (SIGSTOP) after round ")
    assert "other nodes timed out waiting for it: " in outcome.cause
    assert display.stall_reports == ["is stopped (SIGSTOP)"]


def test_stopped_node_exits_cleanly_on_interrupt(tmp_path: Path) -> None:
    outcome = run_on_processes(arm(run=LONG), tmp_path, NodeStopper(tmp_path, interrupts=True))
    assert outcome.state == "interrupted"
    assert events(JobFolder(tmp_path).node_log(3))[-1]["reason"] == "interrupted"


def has_wchan() -> bool:
    """Return whether the kernel reveals the function in which a process sleeps (wchan)."""
    process = subprocess.Popen(["cat"], stdin=subprocess.PIPE)
    deadline = time.monotonic() + 10.0
    try:
        while (state := read_process_status(process.pid)) is not None and "pipe_" not in state.asleep_in:
            if time.monotonic() > deadline:
                return False
            time.sleep(0.02)
        return state is not None
    finally:
        process.communicate()


@pytest.mark.alone
def test_node_blocked_on_a_pipe_is_the_cause(tmp_path: Path) -> None:
    if not has_wchan():
        pytest.skip("this kernel hides /proc/PID/wchan")
    outcome = run_on_processes(faulty_arm("blocked", run={**LONG, "liveness_timeout_s": 6.0}), tmp_path)
    assert outcome.exit_code == 4
    where = r"waiting in the kernel function \w*pipe_\w+"
    expected = (
        rf"node 3 on host localhost is blocked \({where}\) after round 4 of 100000; other nodes timed out"
    )
    assert re.match(expected, outcome.cause or ""), outcome.cause


@pytest.mark.alone
def test_busy_node_does_not_time_out(tmp_path: Path) -> None:
    """A busy node may exceed the liveness timeout, since large models take minutes per round."""
    outcome = run_on_processes(faulty_arm("busy", run={"max_rounds": 6, "liveness_timeout_s": 3.0}), tmp_path)
    assert outcome.state == "done", outcome.cause
