"""A single emulated host: booting it, running commands on it, and listing its processes."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from tests.lab.clock import build_clock_library
from tests.lab.commands import (
    COMMAND_TIMEOUT_S,
    LabError,
    format_ssh_environment,
    list_math_library_variables,
    make_environment,
)
from tests.lab.network import Network

INIT = Path(__file__).with_name("init.py")
BOOT_TIMEOUT_S = 60.0
CLOCK_LIBRARY = "/usr/local/lib/lab-clock.so"
CLOCK_OFFSET_S = 1000
"""Host i's monotonic clock is i times this many seconds ahead of the machine's.

The monotonic clocks of real hosts are unrelated too.
"""


class Process(NamedTuple):
    """A process on an emulated host.

    ``pid`` is its ID on the real machine, and ``inner_pid`` is its ID in the host's PID namespace.
    """

    pid: int
    inner_pid: int
    command: str

    @property
    def is_sshd(self) -> bool:
        """Whether this is an sshd session process, which has a title such as ``sshd: user@notty``."""
        return self.command.startswith("sshd: ")


@dataclass
class Host:
    """A running emulated host. ``init`` is the ID that its process 1 has on the real machine."""

    name: str
    init: int
    system_pids: set[int] = field(default_factory=set)
    mounted: list[str] = field(default_factory=list)
    skewed: bool = False

    def exec(
        self, *command: str, check: bool = True, stdin: str | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run ``command`` as root on this host and wait for it to finish."""
        result = subprocess.run(
            self.wrap_command(*command),
            input=stdin, stdin=subprocess.DEVNULL if stdin is None else None,
            capture_output=True, text=True, check=False, timeout=COMMAND_TIMEOUT_S,
        )  # fmt: skip
        if check and result.returncode != 0:
            raise LabError(
                f"{self.name}: {' '.join(command)}: code {result.returncode}: {result.stderr.strip()}"
            )
        return result

    def wrap_command(self, *command: str) -> list[str]:
        """Return a command line that runs ``command`` on this host with root's login environment."""
        namespaces = ["--mount", "--uts", "--ipc", "--net", "--pid", "--time"]
        variables = ["HOME=/root", "USER=root", "LANG=C.UTF-8", "PATH=/usr/sbin:/usr/bin:/sbin:/bin"]
        login = ["env", "-i", "-C", "/root", *variables, *list_math_library_variables()]
        return ["nsenter", "-t", str(self.init), *namespaces, "--", *login, *command]

    def processes(self) -> list[Process]:
        """Return all live processes in this host's PID namespace."""
        host_namespace = get_pid_namespace(self.init)
        found = []
        for name in os.listdir("/proc"):
            if (
                name.isdecimal()
                and host_namespace is not None
                and get_pid_namespace(int(name)) == host_namespace
            ):
                try:
                    arguments = Path(f"/proc/{name}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")
                    status = Path(f"/proc/{name}/status").read_text(encoding="utf-8", errors="replace")
                except (FileNotFoundError, ProcessLookupError):
                    continue
                fields = dict(line.split(":\t", 1) for line in status.splitlines() if ":\t" in line)
                if fields["State"][0] not in "ZX":
                    command = (
                        " ".join(os.fsdecode(argument) for argument in arguments) or f"[{fields['Name']}]"
                    )
                    found.append(Process(int(name), int(fields["NSpid"].split()[-1]), command))
        return found

    def user_processes(self) -> list[Process]:
        """Return the processes on this host other than process 1, sshd, ssh sessions and Slurm.

        Sessions of sshd are ignored because they linger until the kernel drops their connection, which takes
        minutes after a cable was pulled.
        """
        return [
            process
            for process in self.processes()
            if process.pid not in self.system_pids and not process.is_sshd
        ]

    def record_system_processes(self) -> None:
        """Record all current processes as system processes, so that they never count as leftovers."""
        self.system_pids = {process.pid for process in self.processes()}

    def mount_small_disk(self, path: str, mib: float) -> None:
        """Mount a disk of ``mib`` MiB at ``path``."""
        self.exec("mkdir", "-p", path)
        self.exec("mount", "-t", "tmpfs", "-o", f"size={round(mib * 1024)}k,mode=755", "small", path)
        self.mounted.append(path)

    def make_read_only(self, path: str) -> None:
        """Make ``path`` read-only, even for root."""
        self.exec("mkdir", "-p", path)
        self.exec("mount", "--bind", path, path)
        self.exec("mount", "-o", "remount,bind,ro", path)
        self.mounted.append(path)

    def clock_skew(self, seconds: int) -> None:
        """Set the real-time clock of future ssh sessions ``seconds`` ahead (see clock.py).

        Raises:
            LabError: there is no C compiler.
        """
        if seconds:
            self.exec("sh", "-c", f"base64 -d >{CLOCK_LIBRARY}", stdin=build_clock_library(seconds))
            self._set_session_environment(f"LD_PRELOAD={CLOCK_LIBRARY}")
        else:
            self._set_session_environment()
        self.skewed = bool(seconds)

    def restore(self) -> None:
        """Undo the mounts and the clock skew that a test has set up."""
        while self.mounted:
            self.exec("umount", "-l", self.mounted.pop())
        if self.skewed:
            self.clock_skew(0)

    def _set_session_environment(self, *variables: str) -> None:
        self.exec("tee", "/etc/ssh/lab_environment", stdin=format_ssh_environment(*variables))
        # On SIGHUP, sshd reloads its configuration. It rewrites its PID file once it listens again.
        reload_command = "read pid </run/sshd.pid; rm /run/sshd.pid; kill -HUP $pid"
        self.exec("sh", "-c", f"{reload_command}; until [ -s /run/sshd.pid ]; do sleep 0.01; done")


def get_pid_namespace(pid: int) -> int | None:
    """Return the inode number of the PID namespace of process ``pid``.

    Return None if the process is gone or may not be inspected, in which case it belongs to no emulated host.
    """
    try:
        return os.stat(f"/proc/{pid}/ns/pid").st_ino
    except (FileNotFoundError, ProcessLookupError, PermissionError):
        return None


def boot(
    folder: Path, network: Network, keeper: int, plans: Mapping[int, Mapping[str, object]]
) -> dict[int, Host]:
    """Boot hosts in parallel, and return them once every sshd responds.

    Args:
        folder: the lab's folder.
        network: the network to connect the hosts to.
        keeper: the ID of the lab's keeper process. The hosts end when that process ends.
        plans: the configuration to send to init.py, by host number.
    """
    with contextlib.ExitStack() as stack:
        starting = {i: stack.enter_context(_start(folder, keeper, i, plan)) for i, plan in plans.items()}
        hosts = {}
        for i, process in starting.items():
            assert process.stdin is not None
            assert process.stdout is not None
            pid_line = process.stdout.readline()
            if not pid_line:
                raise LabError(f"host h{i} did not start: {_log_path(folder, i).read_text(errors='replace')}")
            hosts[i] = Host(f"h{i}", int(pid_line))
            network.connect(i, hosts[i].init)
            process.stdin.write("go\n")
            process.stdin.flush()
    for i, host in hosts.items():
        _await_sshd(network.address(i), host)
        host.record_system_processes()
    return hosts


def _start(folder: Path, keeper: int, i: int, plan: Mapping[str, object]) -> subprocess.Popen[str]:
    Path(str(plan["disk"])).mkdir(parents=True, exist_ok=True)
    namespaces = ["--net", "--mount", "--propagation", "private", "--uts", "--ipc", "--pid", "--fork"]
    clock = ["--time", "--monotonic", str(i * CLOCK_OFFSET_S), "--boottime", str(i * CLOCK_OFFSET_S)]
    # Detach the host from this process, because tests inspect the children of this process.
    detach = ["setsid", "-f", "nsenter", "-t", str(keeper), "--pid"]
    with _log_path(folder, i).open("ab") as log:
        process = subprocess.Popen(
            [*detach, "unshare", *namespaces, *clock, "--kill-child", sys.executable, "-IS", str(INIT)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
            env=make_environment(str(folder)),
        )  # fmt: skip
    assert process.stdin is not None
    process.stdin.write(json.dumps(plan) + "\n")
    process.stdin.flush()
    return process


def _log_path(folder: Path, i: int) -> Path:
    return folder / f"h{i}.log"


def _await_sshd(address: str, host: Host) -> None:
    deadline = time.monotonic() + BOOT_TIMEOUT_S
    while True:
        try:
            with socket.create_connection((address, 22), timeout=BOOT_TIMEOUT_S) as connection:
                if connection.recv(4) == b"SSH-":
                    return
        except OSError as error:
            if time.monotonic() > deadline or get_pid_namespace(host.init) is None:
                raise LabError(f"host {host.name} does not answer at {address}:22: {error}") from error
        time.sleep(0.01)
