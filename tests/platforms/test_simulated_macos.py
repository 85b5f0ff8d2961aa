"""The simulated macOS takes the features of Linux away from decentral, and only from decentral."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from tests.support.machines import PLATFORMS

pytestmark = [pytest.mark.linux, pytest.mark.slow]

PROGRAM = """
import ctypes, json, os, pathlib, platform, psutil, resource, socket, sys

def evaluate(expression):
    try:
        return eval(expression, globals() | {"__package__": sys.argv[1]})
    except Exception as error:
        return type(error).__name__

print(json.dumps({expression: evaluate(expression) for expression in sys.argv[2:]}))
"""
# Each expression has its value on Linux and its value on macOS.
DIFFERENCES = {
    "sys.platform": ("linux", "darwin"),
    "platform.system()": ("Linux", "Darwin"),
    "hasattr(os, 'sched_getaffinity')": (True, False),
    "hasattr(psutil.Process(), 'cpu_affinity')": (True, False),
    "pathlib.Path('/proc/self').exists()": (True, False),
    "pathlib.Path('/proc/self/stat').read_text() > ''": (True, "FileNotFoundError"),
    "os.waitpid(os.fork() or os._exit(0), 0)[1]": (0, "RuntimeError"),
    "resource.getrlimit(resource.RLIMIT_NOFILE)[1] == resource.RLIM_INFINITY": (False, True),
}
# These differences apply to the whole process.
PROCESS_WIDE = {
    "resource.getrlimit(resource.RLIMIT_NOFILE)[0]": 256,
    "hasattr(ctypes.CDLL(None), 'prctl')": False,
    "socket.socketpair(type=socket.SOCK_SEQPACKET)": "OSError",
}


def evaluate(package: str, expressions: list[str], **variables: str) -> dict[str, object]:
    """Return the value of each expression in code of ``package``, or the name of the exception."""
    environment = os.environ | {"PYTHONPATH": str(PLATFORMS / "macos")} | variables
    command = [sys.executable, "-c", PROGRAM, package, *expressions]
    return json.loads(subprocess.check_output(command, env=environment))


def test_decentral_sees_macos() -> None:
    expected = {expression: macos for expression, (_, macos) in DIFFERENCES.items()} | PROCESS_WIDE
    assert evaluate("decentral.launch", list(expected)) == expected


def test_other_packages_and_fake_hosts_see_linux() -> None:
    expected = {expression: linux for expression, (linux, _) in DIFFERENCES.items()}
    assert evaluate("torch", list(expected)) == expected
    assert evaluate("decentral.launch", list(expected), DECENTRAL_SIMULATED_MACOS="off") == expected
