"""The disk cache of machine code. Code that other users can change is never loaded.

On Windows, permissions are not checked. The default cache is in the user's profile, which is private there.
"""

from __future__ import annotations

import os
import stat
import tempfile
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from decentral.launch.hosts.probe import find_permission_problem, find_status_problem
from decentral.system import HAS_POSIX_PERMISSIONS, open_directly

_DIGEST_BYTES = 32


def secure_cache(folder: Path | None) -> str | None:
    """Make the cache of compiled code in ``folder`` private, and remove files that other users can change.

    Returns:
        A warning for the user, or None if there is nothing to report.
    """
    if folder is None or not HAS_POSIX_PERMISSIONS:
        return None
    if (reason := _make_private(folder)) is not None:
        return (
            f"the cache of compiled code is not used, because {reason}. Training steps are compiled again in "
            f"every run. Set DECENTRAL_CACHE to a folder that only you can change"
        )
    removed = 0
    for path in folder.glob("*.o"):
        with suppress(OSError):  # another run has removed it, or the disk is read-only
            if find_status_problem(str(path), path.lstat()) is not None:
                path.unlink()
                removed += 1
    if removed:
        return f"{folder} had compiled code that other users could change. It is removed and compiled again"
    return None


def load_entry(path: Path) -> bytes | None:
    """Return the content of a cache entry, or None if it is missing, unreadable, damaged or not trusted."""
    if _make_private(path.parent) is not None:
        return None
    try:
        # The open file is checked, so nobody can replace it between the check and the read.
        with open(path, "rb", opener=open_directly) as file:
            if HAS_POSIX_PERMISSIONS and find_status_problem(str(path), os.fstat(file.fileno())):
                return None
            digest, content = file.read(_DIGEST_BYTES), file.read()
    except OSError:
        return None
    return content if digest == _hash(path, content) else None


def store_entry(path: Path, content: bytes) -> None:
    """Write a cache entry that only this user can access. If that fails, the next run compiles again."""
    folder = path.parent
    if _make_private(folder) is not None:
        return
    with suppress(OSError):
        for missing in [parent for parent in reversed(folder.parents) if not parent.exists()]:
            missing.mkdir(0o775, exist_ok=True)
        folder.mkdir(0o700, exist_ok=True)
        descriptor, temporary = tempfile.mkstemp(prefix=".", dir=folder)  # mode 0600
        try:
            with open(descriptor, "wb") as file:
                file.write(_hash(path, content) + content)
            Path(temporary).replace(path)
        finally:
            Path(temporary).unlink(missing_ok=True)


def _make_private(folder: Path) -> str | None:
    """Restrict the cache ``folder`` to its owner (mode 0700) if it belongs to this user.

    Parent folders keep their mode even if the user's group can write to them, because they may be shared on
    purpose. This is safe, because ``load_entry`` also checks the permissions of each file that it opens.

    Returns:
        The reason why the folder still cannot be trusted, or None if it can be trusted.
    """
    if not HAS_POSIX_PERMISSIONS:
        return None
    with suppress(OSError):  # it does not exist yet, or the disk is read-only
        status = folder.lstat()  # the target of a link may be used for other things
        if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and status.st_mode & 0o777 != 0o700:
            folder.chmod(0o700)
    return find_permission_problem(str(folder), own_group=True)


def _hash(path: Path, content: bytes) -> bytes:
    """Return the checksum of a cache file. It covers the file name too, so a renamed file is rejected."""
    return sha256(path.name.encode() + content).digest()
