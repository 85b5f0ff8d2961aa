"""Tests that the diagnosis of a process's exit claims only causes that the kernel reports."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from decentral.host.cgroups import memory_cgroups
from decentral.launch.process.exit_diagnosis import ExitDiagnosis, describe_exit
from decentral.launch.process.failure import summarize_error

SIGKILL = -9
V1_MOUNT = "35 31 0:32 {top} /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n"
V2_MOUNT = "31 23 0:26 {top} /sys/fs/cgroup rw,nosuid - cgroup2 cgroup2 rw,nsdelegate\n"


class Machine:
    """A fake ``/proc`` and ``/sys`` file tree under ``root``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.write("proc/vmstat", "nr_free_pages 1\noom_kill 0\n")

    def write(self, name: str, text: str) -> None:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def version_1(
        self, group: str, *, top: str = "/", kills: int = 0, limit: int = 1 << 63, hits: int = 0
    ) -> None:
        """Write the cgroup v1 files of a process in ``group``. ``top`` is the root of the cgroup mount."""
        self.write("proc/self/cgroup", f"5:cpu:/other\n4:memory:{group}\n0::/\n")
        self.write("proc/self/mountinfo", V1_MOUNT.format(top=top) + V2_MOUNT.format(top="/"))
        folder = "sys/fs/cgroup/memory" + group.removeprefix(top.rstrip("/"))
        self.write(f"{folder}/memory.oom_control", f"oom_kill_disable 0\nunder_oom 0\noom_kill {kills}\n")
        self.write(f"{folder}/memory.limit_in_bytes", f"{limit}\n")
        self.write(f"{folder}/memory.failcnt", f"{hits}\n")

    def version_2(self, group: str, *, kills: int = 0, limit: str = "max", oom: int = 0) -> None:
        """Write the cgroup v2 files of a process in ``group``."""
        self.write("proc/self/cgroup", f"0::{group}\n")
        self.write("proc/self/mountinfo", V2_MOUNT.format(top="/"))
        events = f"low 0\nhigh 0\nmax 7\noom {oom}\noom_kill {kills}\noom_group_kill 0\n"
        self.write(f"sys/fs/cgroup{group}/memory.events", events)
        self.write(f"sys/fs/cgroup{group}/memory.max", f"{limit}\n")


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def write_nested_cgroups(machine: Machine, kills: int) -> None:
    machine.version_2("/slurm", limit=str(3 << 29), oom=kills, kills=kills)
    machine.version_2("/slurm/step", kills=kills)


SIGKILL_CASES: dict[str, tuple[Callable[[Machine, int], None], str]] = {
    "version 1": (
        lambda machine, kills: machine.version_1("/job", limit=512 << 20, hits=3 + 6 * kills, kills=kills),
        "ran out of memory (the kernel killed it; cgroup limit 512 MiB reached)",
    ),
    "limit around": (
        write_nested_cgroups,
        "ran out of memory (the kernel killed it; cgroup limit 1.5 GiB reached)",
    ),
    "full machine": (
        lambda machine, kills: machine.version_2("/job", limit=str(1 << 40), kills=kills),
        "ran out of memory (the kernel killed it; the machine had no free memory)",
    ),
    "none counted": (
        lambda machine, kills: machine.version_2("/job", limit=str(512 << 20), kills=4, oom=4),
        "was killed by SIGKILL (by a user or another program; the kernel reports no out-of-memory kill)",
    ),
    "somewhere": (
        lambda machine, kills: machine.write("proc/vmstat", f"oom_kill {kills}\n"),
        "was killed by SIGKILL (probably out of memory: at that time, the kernel killed 1 process on",
    ),
    "nothing is known": (
        lambda machine, kills: (machine.root / "proc/vmstat").unlink(missing_ok=True),
        "was killed by SIGKILL (if nobody killed it, the kernel may have run out of memory)",
    ),
}
"""Test cases: a function that writes the kernel's counters for a number of kills, and the diagnosis."""


@pytest.mark.parametrize(("write_counters", "expected"), SIGKILL_CASES.values(), ids=SIGKILL_CASES)
def test_sigkill_is_diagnosed_from_kernel_counters(
    write_counters: Callable[[Machine, int], None], expected: str, machine: Machine
) -> None:
    write_counters(machine, 0)
    diagnosis = ExitDiagnosis(machine.root)
    write_counters(machine, 1)
    assert diagnosis.describe(SIGKILL).startswith(expected)


def test_each_oom_kill_explains_only_one_exit(machine: Machine) -> None:
    machine.version_1("/job")
    diagnosis = ExitDiagnosis(machine.root)
    machine.version_1("/job", kills=2)
    machine.write("proc/vmstat", "oom_kill 2\n")
    causes = [diagnosis.describe(SIGKILL).split(" (")[0] for _ in range(3)]
    assert causes == ["ran out of memory", "ran out of memory", "was killed by SIGKILL"]


def test_only_cgroups_with_a_memory_controller_are_read(machine: Machine) -> None:
    """A container sees its own cgroup as the root. A cgroup without the memory controller is skipped."""
    machine.version_1("/docker/abc", top="/docker/abc", limit=1 << 30, kills=3)
    assert [(level.kills, level.limit_bytes) for level in memory_cgroups(machine.root)] == [(3, 1 << 30)]
    machine.version_2("/user", limit="1024", kills=2)
    machine.write("proc/self/cgroup", "0::/user/leaf\n")
    assert [(level.kills, level.limit_bytes) for level in memory_cgroups(machine.root)] == [(2, 1024)]


@pytest.mark.parametrize("text", ["", "nonsense\n", "0::/x\n"])
def test_damaged_or_missing_files_give_no_cgroups(text: str, machine: Machine) -> None:
    machine.write("proc/self/cgroup", text)
    assert list(memory_cgroups(machine.root)) == []
    machine.write("proc/self/mountinfo", "nonsense\n")
    assert list(memory_cgroups(machine.root)) == []


@pytest.mark.parametrize(
    ("status", "text"),
    [
        (3, "exited early with code 3"),
        (-7, "was killed by SIGBUS (a memory-mapped file was truncated, or its disk is full)"),
        (-63, "was killed by signal 63"),
    ],
)
def test_exit_codes_and_other_signals_are_described(status: int, text: str) -> None:
    assert describe_exit(status) == text


@pytest.mark.parametrize(
    ("error", "memory"),
    [
        (MemoryError(), True),
        (OSError(errno.ENOMEM, os.strerror(errno.ENOMEM)), True),
        (RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 8 bytes."), True),
        (RuntimeError("the memory of a goldfish"), False),
        (ValueError("out of memory"), False),
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), False),
    ],
)
def test_out_of_memory_exceptions_are_recognized(error: BaseException, memory: bool) -> None:
    assert summarize_error(error).startswith("ran out of memory") is memory


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "allocation", ["numpy.zeros(1 << 40, dtype=numpy.int8)", "torch.empty(1 << 40)", "bytes(1 << 40)"]
)
@pytest.mark.linux
def test_real_allocation_failures_report_the_address_space_limit(allocation: str) -> None:
    """Under ``ulimit -v``, the errors of NumPy, torch and Python are recognized and name the limit."""
    program = f"""
import numpy, resource, torch
from decentral.launch.process.failure import summarize_error
resource.setrlimit(resource.RLIMIT_AS, (1 << 34, 1 << 34))
try:
    {allocation}
except Exception as error:
    print(summarize_error(error))
"""
    result = subprocess.run(
        [sys.executable, "-P", "-c", program],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
    )
    assert result.stdout.startswith("ran out of memory (its address space is limited to 16 GiB, ulimit -v): ")
