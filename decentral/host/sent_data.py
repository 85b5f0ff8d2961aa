"""Protect the copies that ``--send-data`` makes on a host while runs use them.

Each data folder of a launcher has its own copy, which the next run updates. While a run uses a copy, it locks
a file there whose name has the version of the data. A run with another version takes another copy.
"""

from __future__ import annotations

import errno
import os
import tempfile
from contextlib import suppress
from pathlib import Path

SENT_DATA_PREFIX = "decentral-data-"
"""The beginning of the names of the copies."""
_LOCK_PREFIX = ".decentral-used-"


def check_copy(folder: str, version: str) -> None:
    """Raise ``OSError`` if a run uses the copy ``folder`` with another version of the data."""
    if set(list_versions_in_use(folder)) - {version}:
        problem = "another run has just started with other files from the same data folder"
        raise OSError(errno.EBUSY, f"{problem}; start this run again", folder)


def hold_copy(folder: str, version: str) -> None:
    """Mark the copy ``folder`` as being in use with ``version`` until this process ends."""
    import fcntl  # Windows does not have this module

    check_copy(folder, version)
    descriptor, _ = tempfile.mkstemp(prefix=f"{_LOCK_PREFIX}{version}.", dir=folder)
    with suppress(OSError):  # The launcher has warned about a file system without locks.
        fcntl.flock(descriptor, fcntl.LOCK_EX)


def list_versions_in_use(folder: str | Path) -> list[str]:
    """Return the version of the data for each process that holds the copy ``folder``."""
    locks = [path for path in Path(folder).glob(f"{_LOCK_PREFIX}*") if _is_locked(path)]
    return [os.path.splitext(path.name)[0].removeprefix(_LOCK_PREFIX) for path in locks]


def _is_locked(path: Path) -> bool:
    import fcntl  # Windows does not have this module

    try:
        with path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
