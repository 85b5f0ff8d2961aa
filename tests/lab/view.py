"""Which of the machine's folders an emulated host can see, and where its files are stored."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support import paths

ROOT = paths.ROOT
"""The root of this checkout, which hosts do not see by default."""
SYSTEM_FOLDERS = frozenset(
    {"bin", "boot", "dev", "etc", "lib", "lib32", "lib64", "opt", "proc", "run", "sbin", "sys", "usr", "var"}
)
ALWAYS_HIDDEN = ("/tmp", "/var/tmp", "/home", "/root", "/srv", "/mnt", "/media")


def python_folders() -> list[str]:
    """Return the folders of the running Python and its virtual environment.

    System folders are left out, because every host sees them anyway. The exception is /var/tmp.
    """
    folders = {str(Path(prefix).resolve()) for prefix in (sys.prefix, sys.base_prefix)}
    return sorted(
        folder
        for folder in folders
        if Path(folder).parts[1] not in SYSTEM_FOLDERS or folder.startswith("/var/tmp/")
    )


def hidden_folders() -> list[str]:
    """Return the folders that start out empty on a host.

    These are the home, temporary and mount folders, and the top-level folders that contain the checkout and
    the working directory.
    """
    tops = {path.resolve().parts[1] for path in (ROOT, Path.cwd()) if path.resolve() != Path("/")}
    return sorted({*ALWAYS_HIDDEN, *(f"/{top}" for top in tops - SYSTEM_FOLDERS)})


def locate_on_disk(disk: Path, path: str) -> Path:
    """Return where ``path`` of a host is stored below the host's ``disk`` folder (see init.py).

    The result is not valid for folders that the host shares with the machine.
    """
    for hidden in hidden_folders():
        if Path(path).is_relative_to(hidden):
            below = Path(path).relative_to(hidden)
            return disk / "private" / hidden.strip("/").replace("/", "+") / below
    return disk / "upper" / path.lstrip("/")
