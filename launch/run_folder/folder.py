"""The layout of run folders and job folders, and how they are created, found and locked."""

from __future__ import annotations

import errno
import hashlib
import json
import os
import platform
import re
import shutil
import tempfile
import time
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any

from decentral.errors import PreflightError
from decentral.files.atomic_write import (
    describe_long_path,
    make_synced_folder,
    make_write_error,
    sync_path,
    write_atomically,
)
from decentral.files.names import make_portable_name
from decentral.host.ownership import OWNER_FILE, format_ownership, is_owned, remove_if_owned
from decentral.system import lock_file

CHECKPOINTS = "checkpoints"
TUNING = "tuning"
"""The subfolder of a run folder that holds the hyperparameter tuning. It is a run folder itself."""
_LONGEST_PATH_IN_JOB = len("/checkpoints/123456/.checkpoint.json.1234567890")
"""The length of the longest path below a job folder, which is the temporary file of a checkpoint's index."""


@dataclass(frozen=True)
class JobFolder:
    """The paths of the files of one job (one arm with one seed)."""

    path: Path

    def node_log(self, node: int) -> Path:
        return self.path / "nodes" / f"{node:03d}.jsonl"

    @property
    def server_log(self) -> Path:
        """The path of the server's log, which exists only if the job's algorithm has a server."""
        return self.path / "server.jsonl"

    @property
    def metrics(self) -> Path:
        """The path of the log with the evaluations of the averaged model, in JSON Lines format."""
        return self.path / "metrics.jsonl"

    @property
    def network(self) -> Path:
        """The path of the log of the emulated network."""
        return self.path / "network.jsonl"

    @property
    def probe(self) -> Path:
        """The path of a marker file that shows whether a host shares the job folder with the launcher.

        The launcher writes a random ID into the file. A host that reads the same ID from this path shares the
        folder.
        """
        return self.path / ".probe"

    def belongs_to(self, execution: bytes) -> bool:
        """Return whether the launcher has written the random ID ``execution`` into the file ``probe``."""
        with suppress(OSError):
            return self.probe.read_bytes() == execution
        return False

    @property
    def fidelity(self) -> Path:
        """The path of the file that says whether a real-time job ran fast enough for its timing to be
        trusted.
        """
        return self.path / "fidelity.json"

    @property
    def partition(self) -> Path:
        """The path of the file with each node's training samples, in the format of ``partition = "file"``."""
        return self.path / "rows.npz"

    def model(self, node: int) -> Path:
        return self.path / "models" / f"{node:03d}.npy"

    @property
    def checkpoints(self) -> Path:
        """The path of the folder that contains one subfolder per checkpoint."""
        return self.path / CHECKPOINTS

    def log(self, host: str) -> Path:
        """Return the path of the file that collects the output of the processes on ``host``."""
        return self.path / "logs" / f"{host}.log"


@dataclass(frozen=True)
class RunFolder:
    """The folder of one run, with methods to locate its jobs and to write its files."""

    path: Path

    def job(self, slug: str, seed: int) -> JobFolder:
        """Return the folder of the job with ``seed`` of the arm whose folder name is ``slug``.

        Raises:
            PreflightError: the paths of the job's files would be too long for this system.
        """
        name = make_portable_name(slug)
        if name != slug and self.path.is_dir() and slug in os.listdir(self.path):
            name = slug  # an earlier release has created the run folder
        path = self.path / name / f"seed-{seed}"
        if problem := describe_long_path(len(str(path)) + _LONGEST_PATH_IN_JOB):
            raise PreflightError(f"cannot write {path}: {problem}")
        return JobFolder(path)

    def write_text(self, name: str, text: str, *, synced: bool = True) -> None:
        """Write a text file atomically. With ``synced``, also flush it to disk to survive a power cut.

        Raises:
            PreflightError: the file cannot be written, or the run folder no longer exists.
        """
        if not self.path.is_dir():  # recreating the folder would hide that its other files are lost
            raise make_write_error(
                self.path / name, FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
            )
        write_atomically(self.path / name, text.encode(), synced=synced)

    def write_json(self, name: str, value: Any) -> None:
        """Write ``value`` atomically as indented JSON."""
        self.write_text(name, json.dumps(value, indent=1) + "\n")


def address_table_path(sockets: Path) -> Path:
    """Return the path of the file that lists the network addresses of a job's processes on other hosts.

    ``sockets`` is the folder that holds the job's sockets on this host.
    """
    return sockets / "book"


_MAX_NAME_BYTES = 200
"""The maximum length of a run's name in bytes. File systems allow 255, and the timestamp needs some."""


def sanitize_name(name: str) -> str:
    """Return ``name`` shortened and with special characters replaced, for use as a folder name."""
    plain = re.sub(r"[^\w.-]+", "-", name).strip("-.") or "run"
    while len(plain.encode()) > _MAX_NAME_BYTES:
        plain = plain[:-1]
    return make_portable_name(f"{plain}-")[:-1]  # the timestamp follows after a hyphen


def create_run_folder(out: Path, name: str) -> RunFolder:
    """Create a new run folder ``<out>/<name>-<UTC timestamp>``, adding a number if it already exists.

    Characters in ``name`` that may be special in a shell are replaced by hyphens.

    Raises:
        PreflightError: ``out`` cannot be created or written.
    """
    path = first = out / f"{sanitize_name(name)}-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    try:
        make_synced_folder(out)
        for number in count(2):
            try:
                path.mkdir()
                break
            except FileExistsError:
                path = first.with_name(f"{first.name}-{number}")
        sync_path(out)
    except OSError as error:
        raise make_write_error(out, error) from error
    return RunFolder(path.resolve())


LOCK_TIMEOUT_S = 15.0
"""Default seconds to wait for a folder lock. Nodes exit within 10 s after their launcher is killed."""
LOCK_FILE = ".held"
"""The name of a folder's lock file. On shared disks, other machines see locks on files but not on folders."""
_RETRY_INTERVAL_S = 0.05


def resolve_run_folder(run: Path, out: Path) -> Path:
    """Resolve a run given on the command line to the path of its folder.

    ``run`` can be a path, the name of a folder in ``out``, or the name of an experiment, which selects that
    experiment's newest run in ``out``.
    """
    if run.is_dir() or run.is_file() or run != Path(run.name):  # on Windows, devices such as aux exist
        return run
    if (out / run).is_dir():
        return out / run
    stamped = re.compile(rf"{re.escape(sanitize_name(run.name))}-(\d{{8}})-(\d{{6}})(?:-(\d+))?")
    candidates = [(match, path) for path in out.glob("*/") if (match := stamped.fullmatch(path.name))]
    candidates.sort(key=lambda each: [int(number or 0) for number in each[0].groups()])
    return candidates[-1][1] if candidates else run


class FolderLock(AbstractContextManager["FolderLock"]):
    """A lock on a folder. Child processes that are forked while the lock is held also hold the lock.

    The lock lasts until this process has called ``release`` and all those child processes have exited.

    Args:
        folder: the folder to lock.
        exclusive: whether to take an exclusive lock instead of a shared lock.
        timeout_s: how long to wait for other holders. The default is ``LOCK_TIMEOUT_S``.

    Raises:
        PreflightError: the wait timed out, or the lock file cannot be written.
    """

    def __init__(self, folder: Path, *, exclusive: bool, timeout_s: float | None = None) -> None:
        try:
            self._fd = os.open(folder / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o644)
        except OSError as error:
            raise make_write_error(folder, error) from error
        deadline_s = time.monotonic() + (LOCK_TIMEOUT_S if timeout_s is None else timeout_s)
        while True:
            try:
                lock_file(self._fd, exclusive=exclusive, wait=False)
            except BlockingIOError:
                if time.monotonic() < deadline_s:
                    time.sleep(_RETRY_INTERVAL_S)  # the kernel has no lock with a timeout
                    continue
                self.release()
                raise PreflightError(
                    f"processes of another launch are still writing to {folder}; wait until they finish, "
                    "or stop them with decentral stop"
                ) from None
            except OSError:  # the file system does not support locks, so continue without one
                return
            else:
                return

    def __exit__(self, *exc: object) -> None:
        self.release()

    def release(self) -> None:
        """Release this process's hold on the lock. Calling this method twice is safe."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class PrivateFolder:
    """A new temporary folder that only the current user can enter (mode 0700).

    A folder that a crashed process leaves behind is cleaned up later. While in use, each folder is locked by
    its creator and the creator's children. Creating a ``PrivateFolder`` deletes this user's unlocked folders
    with the same parent and prefix. Folders that other hosts created on a shared disk are never deleted,
    because their locks may not be visible here. Neither are folders on a file system without locks.

    Raises:
        OSError: the folder cannot be created.
    """

    def __init__(self, parent: Path, prefix: str) -> None:
        parent.mkdir(parents=True, exist_ok=True)
        # The salt hides these folders from earlier releases, which would not see their locks.
        host = hashlib.blake2b(platform.node().encode(), digest_size=4, salt=b"marked").hexdigest()
        for folder in parent.glob(f"{prefix}{host}-*"):
            _remove_abandoned(folder)
        self.path = Path(tempfile.mkdtemp(prefix=f"{prefix}{host}-", dir=parent))
        # The lock belongs to the open file, not to the process, so forked workers keep it.
        self._lock = os.open(self.path / OWNER_FILE, os.O_CREAT | os.O_RDWR, 0o600)
        with suppress(OSError):  # the file system does not support locks
            lock_file(self._lock)
        # Claim the folder only now, so that no other process mistakes it for abandoned.
        try:
            os.write(self._lock, format_ownership(self.path))
        except OSError:
            self.remove()
            raise

    def remove(self) -> None:
        """Delete the folder and its contents. Calling this method twice is safe."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1
            remove_if_owned(self.path)  # deletes the mark last, in case this process is killed
            shutil.rmtree(self.path, ignore_errors=True)


def _remove_abandoned(folder: Path) -> None:
    """Delete a temporary folder that a crashed process has left behind.

    The folder is kept if a running process still holds its lock, or if it belongs to another user.
    """
    if is_owned(folder):
        with suppress(OSError):
            with (folder / OWNER_FILE).open("r+b") as lock:
                lock_file(lock.fileno(), wait=False)
            remove_if_owned(folder)
