"""Tests of stall detection, with synthetic process snapshots and with a real stopped process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.launch.agent import workers
from decentral.launch.process.exit_diagnosis import (
    BLOCKED_AFTER_S,
    STOPPED_AFTER_S,
    ProcessStatus,
    StallDetector,
    read_process_status,
)
from decentral.launch.protocol import HostBusy


def repeat_snapshot(
    snapshot: ProcessStatus, since_s: int, until_s: int
) -> list[tuple[int, ProcessStatus, int]]:
    return [(now_s, snapshot, 5) for now_s in range(since_s, until_s)]


RUNNING, STOPPED, DISK = (
    ProcessStatus("running", 7, ""),
    ProcessStatus("stopped", 7, ""),
    ProcessStatus("disk-sleep", 7, ""),
)
STALL_CASES: dict[str, tuple[list[tuple[int, ProcessStatus, int]], list[tuple[float, str | None]]]] = {
    "stopped, and going on again": (
        [
            (0, RUNNING, 4),
            *repeat_snapshot(STOPPED, 1, 31),
            *repeat_snapshot(ProcessStatus("sleeping", 7, "do_poll"), 31, 40),
        ],
        [(1 + STOPPED_AFTER_S, "is stopped (SIGSTOP)"), (31, None)],
    ),
    "stopped for a moment": ([(0, STOPPED, 1), (1, RUNNING, 1), (2, STOPPED, 1)], []),
    "a disk that hangs": (
        repeat_snapshot(DISK, 0, 60),
        [(BLOCKED_AFTER_S, "is blocked (waiting for a disk or a file system)")],
    ),
    "a slow disk, but rounds go on": ([(t, DISK, t) for t in range(60)], []),
    "a slow disk, but it computes": ([(t, DISK._replace(cpu_s=t), 1) for t in range(60)], []),
    "long training": (repeat_snapshot(RUNNING, 0, 600), []),
    **{
        f"waits for the run in {function}": (
            repeat_snapshot(ProcessStatus("sleeping", 7, function), 0, 600),
            [],
        )
        for function in ("do_poll", "futex_do_wait", "__skb_wait_for_more_packets", "")
    },
    **{
        f"waits for others in {function}": (
            repeat_snapshot(ProcessStatus("sleeping", 7, function), 0, 60),
            [(BLOCKED_AFTER_S, f"is blocked (waiting in the kernel function {function})")],
        )
        for function in ("anon_pipe_read", "fuse_dev_do_read", "nfs_wait_bit_killable")
    },
}
"""Test cases: observations as (time, snapshot, finished rounds), and expected (time, report) pairs."""


@pytest.mark.parametrize(("observations", "expected"), STALL_CASES.values(), ids=STALL_CASES)
def test_stalls_are_reported_at_the_expected_times(
    observations: list[tuple[int, ProcessStatus, int]], expected: list[tuple[float, str | None]]
) -> None:
    stalls = StallDetector()
    changes = [(now_s, stalls.update(3, snapshot, round_, now_s)) for now_s, snapshot, round_ in observations]
    assert [(now_s, change.description) for now_s, change in changes if change is not None] == expected


def test_a_host_is_busy_while_a_process_keeps_waiting_for_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process gets no CPU time at all. A process that only wakes up briefly does not count."""
    running, asleep = ProcessStatus("running", 0, ""), ProcessStatus("sleeping", 0, "do_poll")
    reports, busy_s = [], []
    group = workers.WorkerGroup(None, reports.append, 1, trainer_pids=lambda: [123])
    for now_s, snapshot in enumerate([running, asleep, running, running, running, running, asleep]):
        monkeypatch.setattr(workers, "now_ms", lambda now_s=now_s: 1000 * now_s)
        monkeypatch.setattr(workers, "read_process_status", lambda _, snapshot=snapshot: snapshot)
        group.poll()
        busy_s += [now_s] * len(reports)
        assert all(isinstance(report, HostBusy) for report in reports)
        reports.clear()
    assert busy_s == [4, 5]


def test_snapshot_of_this_process_says_that_it_is_running() -> None:
    assert read_process_status(os.getpid()).state == "running"


def test_snapshot_detects_a_stopped_process(tmp_path: Path) -> None:
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    try:
        os.kill(process.pid, signal.SIGSTOP)
        os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WNOWAIT)
        stopped = read_process_status(process.pid)
        assert stopped is not None
        assert stopped.state == "stopped"
    finally:
        process.kill()
        process.communicate()
    assert read_process_status(process.pid) is None
