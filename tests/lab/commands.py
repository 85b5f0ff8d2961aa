"""Helpers that run, without a shell, the system commands that create namespaces and links."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable

from tests.lab.requirements import SEARCH_PATH

LAB_VARIABLE = "DECENTRAL_TEST_LAB"
"""Environment variable that marks the processes of a lab. Its value is the lab's folder."""
COMMAND_TIMEOUT_S = 60.0
MATH_LIBRARY_PREFIXES = ("ATEN_", "MKL_", "NPY_", "ONEDNN_", "OPENBLAS_")


class LabError(Exception):
    """A command that sets up or controls emulated hosts failed. The message has its error output."""


def make_environment(folder: str) -> dict[str, str]:
    """Return the environment variables for a process of the lab in ``folder``.

    Only the variable that marks the test session is inherited from the caller.
    """
    session = {key: value for key, value in os.environ.items() if key == "DECENTRAL_TEST_SESSION"}
    return {"PATH": SEARCH_PATH, "HOME": "/root", "LANG": "C.UTF-8", LAB_VARIABLE: folder, **session}


def list_math_library_variables() -> list[str]:
    """Return the settings, as ``NAME=value``, that hosts need to round numbers as this machine does."""
    return [f"{name}={value}" for name, value in os.environ.items() if name.startswith(MATH_LIBRARY_PREFIXES)]


def format_ssh_environment(*variables: str) -> str:
    """Return the line of sshd's configuration that sets the environment, with these further ``variables``."""
    path = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
    quoted = [f'"{variable}"' for variable in (path, *list_math_library_variables(), *variables)]
    return f"SetEnv {' '.join(quoted)}\n"


def run(*arguments: str, stdin: str | None = None, check: bool = True) -> str:
    """Run a command and return its standard output.

    Raises:
        LabError: the command failed and ``check`` is set.
        subprocess.TimeoutExpired: the command took longer than ``COMMAND_TIMEOUT_S``.
    """
    result = subprocess.run(
        arguments,
        input=stdin,
        stdin=subprocess.DEVNULL if stdin is None else None,
        capture_output=True,
        text=True,
        check=False,
        timeout=COMMAND_TIMEOUT_S,
        env={**os.environ, "PATH": SEARCH_PATH},
    )
    if check and result.returncode != 0:
        raise LabError(f"{' '.join(arguments)}: exit code {result.returncode}: {result.stderr.strip()}")
    return result.stdout


def run_ip(lines: Iterable[str], *, pid: int | None = None, check: bool = True) -> None:
    """Run ip(8) commands in the network namespace of process ``pid`` (default: this process)."""
    enter = [] if pid is None else ["nsenter", "-t", str(pid), "--net"]
    run(*enter, "ip", "-batch", "-", stdin="\n".join(lines) + "\n", check=check)
