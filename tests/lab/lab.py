"""Several emulated hosts on one Linux machine (tests/lab/README.md)."""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from tests.lab.commands import LAB_VARIABLE, LabError, format_ssh_environment, make_environment, run
from tests.lab.host import Host, Process, boot
from tests.lab.keys import format_etc_hosts, make_client_files
from tests.lab.network import Network, find_unused_subnet
from tests.lab.requirements import find_unmet_requirement
from tests.lab.view import ROOT, hidden_folders, locate_on_disk, python_folders
from tests.support.waiting import wait_for

SHUTDOWN_TIMEOUT_S = 180.0
"""Deleting the disks of ten hosts can take much longer on a busy machine than on an idle one."""
RUNNING_LABS: dict[str, Lab] = {}
"""The running labs of this process, by name."""


class Lab:
    """A set of emulated hosts ``h1`` to ``hn`` that run for the duration of a ``with`` block.

    Args:
        n: the number of hosts.
        shown: folders of the machine that the hosts see read-only under the same path. The default is the
            folders of the running Python, so that ``sys.executable`` works on the hosts.

    Raises:
        LabError: a command failed.
        RuntimeError: this machine cannot emulate hosts. The message says why.
    """

    def __init__(self, n: int, *, shown: Sequence[str | Path] | None = None) -> None:
        self.n = n
        self.name = f"lab{secrets.token_hex(4)}"
        self.shown = [str(path) for path in (python_folders() if shown is None else shown)]
        self.folder = Path(tempfile.gettempdir(), self.name)
        self.hosts: dict[int, Host] = {}

    # -- Starting and stopping

    def up(self) -> Lab:
        """Create the network and boot all hosts. On failure, remove whatever was created."""
        if reason := find_unmet_requirement():
            raise RuntimeError(reason)
        self.folder.mkdir(mode=0o700)
        self._start_keeper()
        try:
            self.network = Network(self.name, find_unused_subnet(), self.keeper)
            self.network.create()
            self._make_keys()
            self.boot(*range(1, self.n + 1))
        except BaseException:
            self.down()
            raise
        RUNNING_LABS[self.name] = self
        return self

    def down(self) -> None:
        """Stop all hosts, and remove the lab's network and folder."""
        RUNNING_LABS.pop(self.name, None)
        self.hosts.clear()
        self._keeper_pipe.close()
        wait_for("the lab's folder is removed", lambda: not self.folder.exists(), SHUTDOWN_TIMEOUT_S)

    def __enter__(self) -> Lab:
        return self.up()

    def __exit__(self, *_: object) -> None:
        self.down()

    # -- Operations on hosts

    def boot(self, *numbers: int) -> None:
        """Boot the given hosts in parallel and wait for their sshd. Their disks keep their contents."""
        plans = {i: self._make_plan(i) for i in numbers}
        self.hosts.update(boot(self.folder, self.network, self.keeper, plans))
        self._flush_arp_caches()

    def power_cut(self, i: int) -> None:
        """Kill host ``i`` instantly, without letting it close its network connections."""
        self.network.pull(i)
        init = psutil.Process(self.host(i).init)
        init.kill()
        init.wait(SHUTDOWN_TIMEOUT_S)
        self.network.remove_cable(i)
        del self.hosts[i]

    def pull_cable(self, i: int) -> None:
        """Disconnect host ``i`` from the network but leave it running."""
        self.network.pull(i)

    def plug_cable(self, i: int) -> None:
        """Reconnect host ``i`` to the network after ``pull_cable``."""
        self.network.plug(i)
        self._flush_arp_caches()

    def limit_bandwidth(self, i: int, mbit: float | None) -> None:
        """Limit host ``i`` to ``mbit`` Mbit/s in each direction, or remove the limit if None."""
        self.network.limit_bandwidth(i, self.host(i).init, mbit)

    def shape_traffic(self, i: int, up_mbit: float, down_mbit: float | None = None) -> None:
        """Limit the upload and download bandwidth of host ``i`` for all traffic except ssh.

        ``limit_bandwidth(i, None)`` removes the limits.
        """
        self.network.shape_traffic(i, self.host(i).init, up_mbit, down_mbit)

    def add_latency(self, i: int, delay_ms: float) -> None:
        """Delay all traffic to and from host ``i`` by ``delay_ms`` in each direction."""
        self.network.add_latency(i, delay_ms)

    def exec(self, i: int, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run ``command`` as root on host ``i``, without ssh, and wait for it to finish."""
        return self.host(i).exec(*command, check=check)

    def host(self, i: int) -> Host:
        """Return host ``i``, or raise ``LabError`` if it is not running."""
        if i not in self.hosts:
            raise LabError(f"host h{i} of {self.name} is off or does not exist")
        return self.hosts[i]

    def processes(self, i: int) -> list[Process]:
        """Return the non-system processes on host ``i``, or an empty list if the host is off."""
        return self.hosts[i].user_processes() if i in self.hosts else []

    def wait_until_idle(self, within_s: float) -> tuple[float, list[str]]:
        """Wait up to ``within_s`` seconds until only system processes run on the hosts.

        Returns:
            The seconds waited, and one line of text for each process that is still running.
        """
        start_s = time.monotonic()
        while True:
            leftovers = [
                f"{host.name}: {process.pid} {process.command}"
                for host in self.hosts.values()
                for process in host.user_processes()
            ]
            elapsed_s = time.monotonic() - start_s
            if not leftovers or elapsed_s > within_s:
                return elapsed_s, leftovers
            time.sleep(0.05)

    def kill_user_processes(self) -> None:
        """Send SIGKILL to every non-system process on the hosts."""
        for host in self.hosts.values():
            for process in host.user_processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(process.pid, signal.SIGKILL)

    def restore(self) -> None:
        """Boot and reconnect all hosts, and undo bandwidth limits, clock skew and test mounts."""
        for i, host in self.hosts.items():
            self.network.plug(i)
            self.limit_bandwidth(i, None)
            host.restore()
        self._flush_arp_caches()
        if off := [i for i in range(1, self.n + 1) if i not in self.hosts]:
            self.boot(*off)

    def disk(self, i: int, path: str) -> Path:
        """Return where the machine stores ``path`` of host ``i``, readable even if the host is off."""
        return locate_on_disk(self._disk(i), path)

    # -- Access through ssh

    @property
    def ssh_config(self) -> Path:
        """The configuration file for ``ssh -F``, which lists every host by name and by address."""
        return self.folder / "ssh" / "config"

    @property
    def addresses(self) -> dict[str, str]:
        """The IP address of each host, by name."""
        return {f"h{i}": self.network.address(i) for i in range(1, self.n + 1)}

    def ssh(self, i: int, command: str) -> str:
        """Run ``command`` on host ``i`` through ssh, and return its standard output.

        Raises:
            LabError: the command exited with a nonzero code.
        """
        return run("ssh", "-F", str(self.ssh_config), f"h{i}", command)

    # -- Setup

    def _flush_arp_caches(self) -> None:
        """Flush all ARP caches, which is needed after a host has come back online."""
        self.network.flush_arp_caches([host.init for host in self.hosts.values()])

    def _start_keeper(self) -> None:
        unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child"]
        command = ["setsid", "-f", *unshare, sys.executable, "-P", "-m", "tests.lab.keeper", str(self.folder)]
        variables = {
            **make_environment(str(self.folder)),
            "PYTHONPATH": str(ROOT),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables, text=True
        ) as process:
            assert process.stdin is not None
            assert process.stdout is not None
            self.keeper = int(process.stdout.readline())
            self._keeper_pipe, process.stdin = process.stdin, None  # the lab lives until this pipe closes

    def _make_keys(self) -> None:
        folder = self.ssh_config.parent
        folder.mkdir(mode=0o700)
        for name, text in make_client_files(folder, self.addresses).items():
            if name != "id":
                (folder / name).write_text(text.replace("{keys}", str(folder)), encoding="ascii")

    def _disk(self, i: int) -> Path:
        return self.folder / "hosts" / f"h{i}"

    def _make_plan(self, i: int) -> dict[str, object]:
        keys = self.ssh_config.parent
        client = make_client_files(keys, self.addresses)
        client["config"] = client["config"].replace("{keys}", "/root/.ssh")
        return {
            "name": f"h{i}",
            "address": self.network.address(i),
            "disk": str(self._disk(i)),
            "hidden": hidden_folders(),
            "shown": self.shown,
            "etc_hosts": format_etc_hosts(self.addresses, f"{self.network.prefix}.1"),
            "public_key": (keys / "id.pub").read_text(encoding="ascii"),
            "client": client,
            "ssh_environment": format_ssh_environment(),
        }


def belongs_to_running_lab(variables: Mapping[str, str]) -> bool:
    """Return whether a process with these environment variables belongs to a running lab.

    Only labs that the current process created count.
    """
    return variables.get(LAB_VARIABLE) in {str(lab.folder) for lab in RUNNING_LABS.values()}
