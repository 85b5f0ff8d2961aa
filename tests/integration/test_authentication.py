"""Authentication between hosts: only the run's workers can connect, and no key is exposed."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import BinaryIO

import psutil
import pytest
from zmq.utils import z85

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.remote import ENVIRONMENT, LocalStarter, spawn
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import SilentDisplay, arm, events, run
from tests.support.slow_task import make_slow_data

pytestmark = pytest.mark.slow

WAIT_S = 60.0
SECURE_NULL_GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
"""The ZMTP 3.0 greeting of a client that does not use CURVE."""
RUN = {"max_rounds": 20, "test_after": 10}


def connect_without_keys(address: tuple[str, int]) -> None:
    """Connect to ``address`` without keys, and wait until the peer closes the connection."""
    with socket.create_connection(address, WAIT_S) as client:
        client.sendall(SECURE_NULL_GREETING)
        try:
            while client.recv(4096):
                pass
        except ConnectionResetError:
            pass


def test_all_workers_refuse_and_count_unauthenticated_connections(tmp_path: Path) -> None:
    """Nodes, observer and timekeeper each refuse one connection, and the results are unaffected."""
    brake, addresses = tmp_path / "brake", set[tuple[str, int]]()

    def connect_to_all_ports(node: int, round: int) -> None:
        """Connect once to every TCP port on which a child process of this test listens."""
        if brake.exists():
            return
        for process in psutil.Process().children(recursive=True):
            for connection in process.net_connections("tcp"):
                if connection.status == psutil.CONN_LISTEN:
                    addresses.add(connection.laddr)
                    connect_without_keys(connection.laddr)
        brake.touch()

    settings = arm(run=RUN, data=make_slow_data(brake, hold_at=5))
    with closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor:
        hosts = run(
            settings, tmp_path / "hosts", executor=executor, display=SilentDisplay(connect_to_all_ports)
        )
    inline = run(arm(run=RUN), tmp_path / "inline")
    assert hosts.models.tobytes() == inline.models.tobytes()
    assert hosts.metrics[1:-1] == inline.metrics[1:-1]
    # Each node, the observer and the timekeeper listen on exactly one port.
    assert len(addresses) == settings.nodes + 2
    ends = [events(log)[-1] for log in (tmp_path / "hosts").rglob("*.jsonl")]
    assert [(end["event"], end.get("refused_unauthenticated")) for end in ends] == [("end", 1)] * len(
        addresses
    )


class KeyRecordingStarter(LocalStarter):
    """Starts agents that write every key pair that they or their workers generate to ``file``."""

    def __init__(self, file: Path) -> None:
        super().__init__()
        self._program = f"""
import os, zmq
from decentral.launch.agent import agent
make = zmq.curve_keypair
def tell():
    pair = make()
    with open({str(file)!r}, "ab", buffering=0) as file:
        file.write(b"".join(pair))
    return pair
zmq.curve_keypair = tell
agent.main()
"""

    def start(self, host: Host, log: BinaryIO) -> subprocess.Popen[bytes]:
        variables = {**os.environ, **ENVIRONMENT}
        return spawn([sys.executable, "-P", "-c", self._program], stderr=log, env=variables)


def find_leaked_keys(file: Path, persistent_folders: list[Path]) -> list[str]:
    """Return the paths that expose one of the keys in ``file``, in Z85, hex or raw form.

    Command lines, environments, file names and file contents are searched. In TMPDIR only secret keys count,
    because the hosts' private folders there hold the address table with all public keys. Only their user can
    enter those folders.
    """
    recorded = file.read_bytes()
    keys = [recorded[at : at + 40] for at in range(0, len(recorded), 40)]
    forms = [[form for key in half for form in (key, z85.decode(key), z85.decode(key).hex().encode())]
             for half in (keys, keys[1::2])]  # fmt: skip
    found = []
    for process in [psutil.Process(), *psutil.Process().children(recursive=True)]:
        for name in ("cmdline", "environ"):
            path = Path(f"/proc/{process.pid}/{name}")
            found += [str(path)] * any(form in path.read_bytes() for form in forms[0])
    for folder in (*persistent_folders, Path(os.environ["TMPDIR"])):
        for path in folder.rglob("*"):
            content = os.fsencode(path) + (path.read_bytes() if path.is_file() else b"")
            found += [str(path)] * any(form in content for form in forms[folder not in persistent_folders])
    return found


def test_keys_do_not_leak_into_files_arguments_or_environments(tmp_path: Path) -> None:
    """The search runs once after all workers have connected, and again after the run."""
    keys, brake, scratch = tmp_path / "keys", tmp_path / "brake", tmp_path / "hosts"
    persistent_folders = [tmp_path / "run", scratch]
    settings = arm(data=make_slow_data(brake, hold_at=3), checkpoint={"every": 2})

    def check_for_leaks(node: int, round: int) -> None:
        if not brake.exists():
            assert find_leaked_keys(keys, persistent_folders) == []
            brake.touch()

    with closing(
        ClusterExecutor(make_loopback_hosts(2, folder=str(scratch)), KeyRecordingStarter(keys))
    ) as executor:
        run(settings, tmp_path / "run", executor=executor, display=SilentDisplay(check_for_leaks))
    assert len(keys.read_bytes()) >= 80 * (settings.nodes + 2), "every worker must have keys"
    assert find_leaked_keys(keys, persistent_folders) == []
    (tmp_path / "run" / "log").write_bytes(keys.read_bytes()[40:80])
    assert find_leaked_keys(keys, persistent_folders) == [str(tmp_path / "run" / "log")], (
        "the search must detect a leaked key"
    )
