"""The files through which other processes observe and stop the launcher of a run.

All of them are in the top-level run folder, also during hyperparameter tuning. Both JSON files name one
launcher, so a file from before a resume has no effect.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from decentral.files.event_log import read_json
from decentral.launch.run_folder.folder import TUNING, RunFolder
from decentral.launch.run_folder.manifest import Launcher

LAUNCHER_LOG = "launcher.log"
"""The file that receives the output of a detached launcher."""
DETACHED_FILE = "detached.json"
"""The file that says that a launcher is detached, and with which code it has exited."""
STOP_FILE = "stop.json"
"""The file that asks a launcher to stop, for cases in which no signal can reach the launcher."""


def top_level_folder(folder: Path) -> Path:
    """Return the run folder that contains the tuning folder ``folder``, or else ``folder`` itself."""
    return folder.resolve().parent if folder.name == TUNING else folder


@dataclass(frozen=True)
class DetachedLauncher:
    """What the run folder says about a launcher that was started with ``--detach``.

    Attributes:
        log: the file with the launcher's output.
        exit_code: the launcher's exit code, or None if the launcher is still running or was killed.
    """

    log: Path
    exit_code: int | None


def record_detached(run: Path, exit_code: int | None) -> None:
    """Record that this process is the detached launcher of ``run``, with its exit code if it is ending.

    Raises:
        PreflightError: the file cannot be written.
    """
    RunFolder(run).write_json(DETACHED_FILE, {"launcher": asdict(Launcher.current()), "exit_code": exit_code})


def read_detached(run: Path, launcher: Launcher) -> DetachedLauncher | None:
    """Return the record of the detached ``launcher`` of ``run``, or None if that launcher is not detached."""
    record = read_json(run / DETACHED_FILE)
    if not _names_launcher(record, launcher):
        return None
    return DetachedLauncher(run / LAUNCHER_LOG, record.get("exit_code"))


def write_stop_request(run: Path, launcher: Launcher, *, now: bool) -> None:
    """Ask ``launcher`` to stop ``run``, as after one Ctrl-C, or with ``now`` as after two.

    Raises:
        PreflightError: the file cannot be written.
    """
    RunFolder(run).write_json(STOP_FILE, {"launcher": asdict(launcher), "now": now})


def read_stop_request(run: Path, launcher: Launcher) -> int:
    """Return to how many presses of Ctrl-C the request to ``launcher`` corresponds, or 0 if there is none."""
    request = read_json(run / STOP_FILE)
    if not _names_launcher(request, launcher):
        return 0
    return 2 if request.get("now") else 1


def _names_launcher(record: Mapping[str, Any], launcher: Launcher) -> bool:
    """Return whether ``record`` is about ``launcher``, judging by the process ID and the start time.

    The host name is not compared, because a Mac can change its name when it joins another network.
    """
    named = record.get("launcher")
    if not isinstance(named, dict):
        return False
    return (named.get("pid"), named.get("started")) == (launcher.pid, launcher.started)
