"""A fixture that saves the seconds in which each Python process of a test would import large libraries."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support.systems import IS_LINUX
from tests.support.tiers import FULL

SERVER = str(Path(__file__).with_name("warm_python_server.py"))
LIBRARIES = (
    *("numpy", "scipy.linalg", "scipy.special", "numba", "numba.np.arraymath", "numba.np.npyimpl"),
    *("pandas", "matplotlib.figure", "networkx", "pydantic.main", "rich.table", "typer", "zmq"),
)


@contextmanager
def start_server(*libraries: str) -> Iterator[str]:
    """Start a server that has imported ``libraries``, and yield the path of its socket."""
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    with tempfile.TemporaryDirectory() as folder:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(f"{folder}/socket")
            listener.listen()
            command = [sys.executable, "-P", SERVER, "serve", str(listener.fileno()), *libraries]
            server = subprocess.Popen(command, env=variables, pass_fds=[listener.fileno()])
        with server:
            try:
                yield f"{folder}/socket"
            finally:
                server.kill()


@pytest.fixture(scope="session")
def python_servers() -> Iterator[tuple[str, str] | None]:
    """Yield the sockets of a server without torch and of one with torch, or None if none should be used."""
    if FULL or not IS_LINUX:
        yield None
        return
    with start_server(*LIBRARIES) as without_torch, start_server(*LIBRARIES, "torch") as with_torch:
        yield without_torch, with_torch


@pytest.fixture
def warm_python(python_servers: tuple[str, str] | None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the test's scripts and ``decentral`` commands from a process that has imported the libraries.

    Each command still has its own process, and imports decentral itself. The test gets a stand-in for that
    process, which forwards SIGINT and SIGTERM. Do not use this fixture in a test of imports, of the process
    tree, or of variables that Python or a library reads at its start. ``DECENTRAL_FULL=1`` turns it off.
    """
    if python_servers is None:
        return
    without_torch, with_torch = python_servers
    start = subprocess.Popen.__init__

    def start_warm(process: subprocess.Popen[Any], args: Any, *rest: Any, **options: Any) -> None:
        words = [*map(str, args)] if isinstance(args, list | tuple) else []
        # The processes that decentral starts in the process of pytest stay as they are.
        if words[:1] == [sys.executable] and _is_called_by_a_test():
            # With a process per node, a launcher forks its agent only if it has not imported torch.
            is_cluster = "run" in words and not any("inline" in word for word in words)
            args = [sys.executable, "-IS", SERVER, "call", without_torch if is_cluster else with_torch, *words]
        start(process, args, *rest, **options)

    monkeypatch.setattr(subprocess.Popen, "__init__", start_warm)


def _is_called_by_a_test() -> bool:
    """Return whether the code that has called the module ``subprocess`` does not belong to decentral."""
    frame = sys._getframe(2)
    while frame.f_globals["__name__"] == "subprocess" and frame.f_back:
        frame = frame.f_back
    return not frame.f_globals["__name__"].startswith("decentral")
