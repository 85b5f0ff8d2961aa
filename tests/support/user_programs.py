"""Helpers to run commands, scripts and notebook kernels as a user would."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import subprocess
import sys
from collections.abc import Container, Iterator, Mapping
from contextlib import chdir
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentral.installed import is_installed
from decentral.launch.cli import app
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.user_code.imports import use_folders
from tests.support.paths import ROOT

ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT), "MPLBACKEND": "agg"}

PROGRAM = [sys.executable, "-P", "-m", "decentral"]


def run_script(folder: Path, code: str) -> subprocess.CompletedProcess[str]:
    """Run ``code`` as a script in ``folder``."""
    (folder / "script.py").write_text(code, encoding="utf-8")
    command = [sys.executable, "script.py"]
    return subprocess.run(command, cwd=folder, env=ENVIRONMENT, check=False, capture_output=True, text=True)


@pytest.fixture
def kernel(tmp_path: Path) -> Iterator[Any]:
    """A client for a Jupyter kernel that runs in ``tmp_path``."""
    jupyter = pytest.importorskip("jupyter_client.manager")
    pytest.importorskip("ipykernel")
    manager, client = jupyter.start_new_kernel(kernel_name="python3", cwd=str(tmp_path), env=ENVIRONMENT)
    client.manager = manager
    yield client
    client.stop_channels()
    manager.shutdown_kernel(now=True)
    manager.cleanup_resources()
    manager.context.destroy()
    for loop in [each for each in gc.get_objects() if issubclass(type(each), asyncio.BaseEventLoop)]:
        # The client leaves two event loops open. The one that runs in a thread closes itself once stopped.
        loop.call_soon_threadsafe(loop.stop) if loop.is_running() else loop.close()


def run_command(
    folder: Path,
    *command: str | Path,
    dispatch: Mapping[str, str] | None = None,
    codes: Container[int] = (0,),
) -> str:
    """Run a command in ``folder`` with ``PYTHONPATH=.``, check its exit code, and return its output."""
    environment = {**os.environ, **(dispatch or {}), "PYTHONPATH": f"{ROOT}:.", "MPLBACKEND": "agg"}
    result = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode in codes, result.stderr
    return result.stdout + result.stderr


def call_in_this_process(folder: Path, *words: str | Path, code: int = 0, **variables: str) -> str:
    """Run a command of decentral in ``folder``, check its exit code, and return its output.

    This saves the seconds in which a new process imports its libraries. As after the end of a process, the
    user's modules are forgotten, and the runs below ``folder`` have no launcher.
    """
    arguments, known = [*map(str, words)], set(sys.modules)
    with chdir(folder), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "argv", ["decentral", *arguments])
        patch.setattr(sys, "path", sys.path.copy())
        result = CliRunner().invoke(app, arguments, env=variables)
        use_folders(["no_module"], [])
    for name in sys.modules.keys() - known:
        file = Path(getattr(sys.modules[name], "__dict__", {}).get("__file__") or "")
        if file.is_absolute() and not is_installed(file) and not file.is_relative_to(ROOT):
            del sys.modules[name]
    for path in folder.rglob("manifest.json"):
        if (json.loads(path.read_bytes()).get("launcher") or {}).get("pid") == os.getpid():
            clear_launcher(RunFolder(path.parent))
    assert result.exit_code == code, result.output or result.exception
    return result.output
