"""Locate the decentral package, and tell installed packages apart from the user's code."""

from __future__ import annotations

import os
import re
import sys
import traceback
from contextlib import suppress
from functools import cache
from pathlib import Path

PACKAGE = Path(__file__).parent
LACKS_LINKS = not (PACKAGE / "launch").is_dir()
"""Whether decentral runs from a checkout without symbolic links, which is what Git creates on Windows."""
LINKED_PARENT = PACKAGE.parent if LACKS_LINKS else PACKAGE
"""The folder in which Python finds ``docs``, ``launch``, ``nodes``, ``results`` and ``topologies``."""
OWN_FOLDERS = (PACKAGE, *(LINKED_PARENT / name for name in ("launch", "nodes", "results", "topologies")))
"""The folders that contain the code of decentral."""
CHECKOUT = PACKAGE.resolve().parent if LACKS_LINKS or (PACKAGE / "launch").is_symlink() else None
"""The root folder of the source checkout, or None if decentral runs from an installed copy."""
RUNS = (CHECKOUT or Path()) / "results" / "runs"
"""The default parent of run folders: ``results/runs`` in the checkout, or else in the current folder."""


def docs_page_path(name: str) -> str:
    """Return the path of the documentation page ``name`` on this machine."""
    return str(LINKED_PARENT / "docs" / name)


def is_own_file(file: str | Path) -> bool:
    """Return whether ``file``, such as a module's ``__file__``, belongs to decentral itself."""
    return any(map(Path(file).is_relative_to, OWN_FOLDERS))


def is_user_file(file: str | Path | None) -> bool:
    """Return whether ``file`` is the user's, which means that it is neither installed nor decentral's own."""
    return file is not None and not is_installed(file) and not is_own_file(file)


def locate_user_code() -> str:
    """Return the file and line of the innermost caller outside decentral, and outside libraries if any."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    outside = [frame for frame in frames if not is_own_file(frame.f_code.co_filename)] or frames
    frame = next((each for each in outside if not is_installed(each.f_code.co_filename)), outside[0])
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


_STANDARD_LIBRARY = Path(os.path.realpath(os.__file__)).parent
_PACKAGE_FOLDERS = ("site-packages", "dist-packages")


@cache
def is_installed(file: str | Path) -> bool:
    """Return whether ``file`` belongs to an installed package or to the standard library.

    It does not matter how Python finds the package: in the active environment, on ``PYTHONPATH`` or through a
    ``.pth`` file. Every other file is the user's code, including a package that is installed in editable mode
    and the cells of a notebook. The files of decentral itself count as installed unless they are a checkout.

    Args:
        file: a module's ``__file__``, a code object's ``co_filename``, or the folder of a package.
    """
    if str(file).startswith("<"):
        return str(file).startswith("<frozen ")
    path = Path(os.path.realpath(file))
    paths = [path, *path.parents]
    if any(ancestor == _STANDARD_LIBRARY or ancestor.name in _PACKAGE_FOLDERS for ancestor in paths):
        return True
    # The folder of `pip install --target` can have any name, and can contain the user's files too.
    return any(recorded_files(ancestor.parent, ancestor.name) for ancestor in paths[:-1])


@cache
def recorded_files(folder: Path, name: str) -> tuple[bytes, ...]:
    """Return the files that an installer such as pip has recorded for the package ``name`` in ``folder``.

    ``name`` can also be a single file. Each entry is a line of a ``RECORD`` file, with a path and a checksum.
    The result is empty if no installer put ``name`` there. ``importlib.metadata`` could answer this too, but
    is much slower.
    """
    records = _record_paths(folder)
    likely = [record for record in records if record.parent.name.startswith(f"{name}-")]
    lines: list[bytes] = []
    for record in likely or records:
        with suppress(OSError):
            content = b"\n" + record.read_bytes()
            lines += re.findall(rb"\n(%s[/,][^\r\n]*)" % re.escape(os.fsencode(name)), content)
    return tuple(sorted(lines))


@cache
def _record_paths(folder: Path) -> list[Path]:
    """Return the paths of the RECORD files of all distributions that are installed in ``folder``."""
    try:
        return [folder / name / "RECORD" for name in os.listdir(folder) if name.endswith(".dist-info")]
    except OSError:
        return []
