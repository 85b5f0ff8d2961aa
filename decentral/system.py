"""Everything that differs between Linux, macOS and Windows.

No other module asks which operating system it runs on. Code that only runs on Linux hosts, such as the agent
and its workers, uses Linux features directly.

Nearly every command imports this module, so slow imports are inside the functions. Each check compares
``sys.platform`` with a literal, because mypy understands only that form.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    import ctypes

    import psutil

SYSTEM_NAME = {"linux": "Linux", "darwin": "macOS", "win32": "Windows"}.get(sys.platform, sys.platform)
"""The name of this operating system, for messages."""

CAN_FORK = sys.platform == "linux"
"""Whether a process can safely continue after a fork. On macOS, system libraries crash in the child."""

CAN_RUN_AGENT = sys.platform == "linux"
"""Whether this machine can run an agent, and thus a process per node."""

# -- the C library


def find_c_function(name: str) -> Callable[..., Any] | None:
    """Return the function ``name`` of the C library, or None if this system does not have it."""
    if sys.platform == "win32":
        return None
    else:
        return getattr(_load_c_library(), name, None)


@cache
def _load_c_library() -> ctypes.CDLL:
    import ctypes

    return ctypes.CDLL(None, use_errno=True)


# -- hardware and limits

_MACOS_MAX_OPEN_FILES = 10_240
"""``OPEN_MAX``. macOS reports no hard limit on open files, but may refuse a soft limit above this one."""
_WINDOWS_MAX_OPEN_FILES = 8192
"""The size of the C runtime's table of file descriptors. It cannot be changed."""


def count_cores() -> int:
    """Return the number of cores that this process can use."""
    if sys.platform == "linux":
        from decentral.launch.hosts import probe

        return probe.core_count()
    else:
        return os.cpu_count() or 1


def collect_local_facts(folder: Path) -> dict[str, Any]:
    """Return this machine's name, hardware, resource limits and software versions.

    The result has the same keys as the facts of a Linux host. The free disk space is measured at ``folder``,
    which need not exist yet.
    """
    from decentral.launch.hosts import probe

    if sys.platform == "linux":
        return probe.collect_facts(folder)
    else:
        import psutil

        memory = psutil.virtual_memory()
        hardware = probe.Hardware(
            count_cores(), _read_cpu_model(), memory.total, memory.available, max_open_files()
        )
        return probe.collect_facts(folder, hardware)


@cache
def _read_cpu_model() -> str:
    """Return the processor's name on macOS or Windows, or its architecture if the name is not available."""
    import platform
    import subprocess

    try:
        if sys.platform == "win32":
            import winreg

            path = r"HARDWARE\DESCRIPTION\System\CentralProcessor\0"
            with winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, path) as key:
                name = str(winreg.QueryValueEx(key, "ProcessorNameString")[0])
        else:
            command = ["/usr/sbin/sysctl", "-n", "machdep.cpu.brand_string"]
            name = subprocess.run(command, capture_output=True, check=False).stdout.decode(errors="replace")
    except OSError:
        name = ""
    return name.strip() or platform.machine()


def max_open_files() -> int:
    """Return how many files a process can have open after ``raise_open_file_limit``, or -1 for no limit."""
    if sys.platform == "win32":
        return _WINDOWS_MAX_OPEN_FILES
    else:
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if sys.platform == "darwin" and hard == resource.RLIM_INFINITY:
            return _MACOS_MAX_OPEN_FILES if soft == hard else max(soft, _MACOS_MAX_OPEN_FILES)
        return -1 if hard == resource.RLIM_INFINITY else hard


def raise_open_file_limit() -> Callable[[], None]:
    """Let this process open as many files as the system allows. Return a function that undoes the change.

    The default limit is 256 files on macOS, and 1024 on many Linux hosts.
    """
    if sys.platform == "win32":
        return lambda: None
    else:
        import resource

        previous = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files(), previous[1]))
        return lambda: resource.setrlimit(resource.RLIMIT_NOFILE, previous)


def read_memory_limits() -> dict[str, int]:
    """Return the memory limits of this process in bytes, by their ``ulimit`` flag (``-v`` or ``-d``).

    The result is empty except on Linux. Windows has no such limits, and macOS does not reliably enforce them.
    """
    if sys.platform == "linux":
        import resource

        kinds = {"-v": resource.RLIMIT_AS, "-d": resource.RLIMIT_DATA}
        limits = {flag: resource.getrlimit(kind)[0] for flag, kind in kinds.items()}
        return {flag: limit for flag, limit in limits.items() if limit != resource.RLIM_INFINITY}
    else:
        return {}


# -- file locks


def lock_file(fd: int, *, exclusive: bool = True, wait: bool = True) -> None:
    """Lock the open file ``fd`` until it is closed. The lock does not prevent reading or writing the file.

    The system releases the lock if its holder dies. Forked children share the lock, but spawned ones do not.

    Args:
        fd: the descriptor of the file.
        exclusive: whether to take an exclusive lock instead of a shared lock.
        wait: whether to wait for other holders.

    Raises:
        BlockingIOError: another holder has the lock, and ``wait`` is false.
        OSError: the file system does not support locks.
    """
    if sys.platform == "win32":
        while not _try_windows_lock(fd, exclusive):
            if not wait:
                raise BlockingIOError("the file is locked")
            time.sleep(0.05)  # Ctrl-C could not interrupt a wait inside LockFileEx
    else:
        import fcntl

        fcntl.flock(fd, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | (0 if wait else fcntl.LOCK_NB))


if sys.platform == "win32":

    @cache
    def _load_kernel32() -> ctypes.WinDLL:
        import ctypes

        return ctypes.WinDLL("kernel32", use_last_error=True)

    def _try_windows_lock(fd: int, exclusive: bool) -> bool:
        """Try to lock the open file ``fd`` without waiting, and return whether that succeeded."""
        import ctypes
        import msvcrt
        import struct

        fail_immediately, exclusive_lock, lock_violation = 1, 2, 33
        # Windows forbids others to read locked bytes, so lock one byte far beyond the end of the file. The
        # buffer is an OVERLAPPED structure, which holds the two halves of the offset.
        position = ctypes.create_string_buffer(struct.pack("PPIIP", 0, 0, 0x7FFF_FFFE, 0, 0))
        handle = ctypes.c_void_p(msvcrt.get_osfhandle(fd))
        flags = fail_immediately | (exclusive_lock if exclusive else 0)
        if _load_kernel32().LockFileEx(handle, flags, 0, 1, 0, position):
            return True
        if (code := ctypes.get_last_error()) != lock_violation:
            raise ctypes.WinError(code)
        return False


# -- processes and signals

if sys.platform == "win32":
    INTERRUPT_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
    HANGUP_SIGNAL: signal.Signals | None = None
else:
    INTERRUPT_SIGNALS: tuple[signal.Signals, ...] = (signal.SIGINT, signal.SIGTERM)
    """The signals that ask a run to stop. On Windows, they include Ctrl-Break."""
    HANGUP_SIGNAL: signal.Signals | None = signal.SIGHUP
    """The signal that a process receives when its terminal closes, or None on Windows."""


def read_start_ticks(process: psutil.Process) -> int:
    """Return a process's start time as a number that does not change when the system clock is set.

    The number distinguishes the process from later ones with the same ID. On Linux, it counts clock ticks
    since boot. macOS and Windows record the time of day at the start, which is returned in milliseconds.
    """
    if sys.platform == "linux":
        import psutil

        return round((process.create_time() - psutil.boot_time()) * os.sysconf("SC_CLK_TCK"))
    else:
        return round(process.create_time() * 1000)
