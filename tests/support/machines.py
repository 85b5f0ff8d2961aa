"""The machines on which the tests in tests/platforms run decentral: this machine and three test rigs."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from threading import Thread

import pytest

from decentral.data.storage import cache_folder
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

PLATFORMS = ROOT / "tests" / "platforms"
RIGS_VARIABLE = "DECENTRAL_TEST_RIGS"
TIMEOUT_S = 1800
"""The time limit of one command. It is generous, because a busy machine slows down the rigs most."""


@dataclass(frozen=True)
class Machine:
    """A Python interpreter with the environment variables under which it runs decentral."""

    name: str
    python: str
    variables: dict[str, str]
    is_linux: bool
    """Whether decentral sees Linux on this machine."""

    def run(
        self, folder: Path, *arguments: str, exit_code: int = 0, ctrl_c_when: Callable[[], bool] | None = None
    ) -> str:
        """Run Python with ``arguments`` in ``folder``, check its exit code, and return all its output.

        Ctrl-C is pressed once, as soon as ``ctrl_c_when`` returns true.
        """
        command = [self.python, str(PLATFORMS / "terminal.py"), *arguments]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        lines: list[bytes] = []
        with subprocess.Popen(command, cwd=folder, env=os.environ | self.variables, **pipes) as terminal:
            reader = Thread(target=lines.extend, args=[terminal.stdout])
            reader.start()
            try:
                if ctrl_c_when:
                    wait_for("Ctrl-C is due", lambda: ctrl_c_when() or terminal.poll() is not None, TIMEOUT_S)
                    if terminal.poll() is None:
                        terminal.stdin.write(b"\n")
                        terminal.stdin.flush()
                terminal.wait(TIMEOUT_S)
            finally:
                terminal.stdin.close()  # This kills a command that still runs.
                reader.join()
                output = b"".join(lines).decode(errors="replace").replace("\r\n", "\n")
                print(f"$ python {' '.join(arguments)}\n{output}")  # pytest shows this if the test fails.
        assert terminal.returncode == exit_code
        assert "Traceback" not in output
        return output

    def decentral(self, folder: Path, command_line: str, **options: object) -> str:
        """Run a command of decentral, such as ``"validate my.toml"``. The options are those of ``run``."""
        return self.run(folder, "-m", "decentral", *command_line.split(), **options)


def find_rig(name: str) -> str:
    """Return the Python of the rig ``name``, or skip the test if that rig has not been set up."""
    folder = os.environ.get(RIGS_VARIABLE)
    if not folder or not (python := Path(folder, name, "python").resolve()).exists():
        pytest.skip(f"{RIGS_VARIABLE} names no folder with the {name} rig (see tests/platforms/README.md)")
    return str(python)


def _copy_network_kernels(cache: Path) -> None:
    """Copy this machine's compiled network loops into ``cache``, which saves up to a minute."""
    folder = cache / "compiled"
    folder.mkdir(0o700)
    for kernel in (cache_folder() / folder.name).glob("*.numba"):
        shutil.copy(kernel, folder)


@contextmanager
def open_machine(name: str) -> Iterator[Machine]:
    """Yield the machine ``native``, ``macos``, ``wine`` or ``arm``, without any compiled training steps."""
    with tempfile.TemporaryDirectory() as cache:
        variables = {"DECENTRAL_CACHE": cache, "PYTHONPATH": str(ROOT), "COLUMNS": "200"}
        variables["MPLBACKEND"] = "agg"  # Windows and macOS would open a window, which needs a screen
        if name == "native":
            yield Machine(name, sys.executable, variables, is_linux=sys.platform == "linux")
        elif name == "macos":
            if sys.platform != "linux":
                pytest.skip("the simulated macOS needs Linux")
            variables["PYTHONPATH"] += f":{PLATFORMS / 'macos'}"
            _copy_network_kernels(Path(cache))
            yield Machine(name, sys.executable, variables, is_linux=False)
        elif name == "arm":
            yield Machine(name, find_rig(name), variables, is_linux=True)
        else:
            python = find_rig(name)
            with _keep_wine_running(python):
                yield Machine(name, python, variables | {"DECENTRAL_CACHE": f"Z:{cache}"}, is_linux=False)


@contextmanager
def _keep_wine_running(python: str) -> Iterator[None]:
    """Keep one program open under Wine, so that Wine's services neither restart nor count as a test's leak.

    The program also starts Wine's desktop. Otherwise a child of the launcher would start the desktop, which
    would keep that child's output pipes open. All services end a few seconds after the last program.
    """
    code = "import ctypes, sys; ctypes.windll.user32.GetDesktopWindow(); print(flush=True); sys.stdin.read()"
    command = [python, "-c", code]
    streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, **streams) as program:
        assert program.stdout.readline(), "Python does not start under Wine"
        yield
