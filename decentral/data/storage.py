"""The data and cache folders, and the cache of memory-mapped arrays that all nodes of a host share.

A cache entry is built once per host, under a file lock. It is written to a temporary folder and then renamed,
so other processes never see an incomplete entry. An entry has a checksum of each file, and a file that does
not match is replaced.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import tempfile
import warnings
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple, Protocol, TypeAlias

import numpy as np

from decentral import AnyArray
from decentral.errors import PreflightError
from decentral.files.event_log import read_json
from decentral.files.names import list_files
from decentral.host.ownership import claim_folder, remove_if_owned
from decentral.system import lock_file, release_free_memory, retry_while_in_use

DATASETS_VARIABLE = "DECENTRAL_DATASET_FOLDERS"
"""The variable in which the launcher tells a host which folder has each built-in dataset, as JSON."""
_CHECKED_VARIABLE = "DECENTRAL_CHECKED_ENTRIES"
"""The variable that lists the intact versions of cache entries, so that child processes skip their check."""
_ALL_ENTRIES = "all"
_CHECKSUM_FILE = "checksums.json"
_READ_BYTES = 1 << 20


def data_folder() -> Path:
    """Return the folder of raw datasets: ``$DECENTRAL_DATA``, or else ``$XDG_DATA_HOME/decentral``.

    Raises:
        PreflightError: the folder is not accessible, or it requires a home folder that the user does not
            have.
    """
    return _resolve_folder("DECENTRAL_DATA", "XDG_DATA_HOME", ".local/share")


def dataset_name(folder: str | Path) -> str:
    """Return the subfolder of the data folder that contains ``folder``, which is a relative path."""
    return next(iter(Path(folder).parts), "")


def locate_dataset(folder: str | Path) -> Path:
    """Return the path of a built-in dataset's ``folder``, which is absolute or relative to the data folder.

    On the host of a run, the dataset may be elsewhere, for example in a copy that the run has made.
    """
    roots = json.loads(os.environ.get(DATASETS_VARIABLE, "{}"))
    return Path(roots.get(dataset_name(folder)) or data_folder(), folder)


def cache_folder() -> Path:
    """Return the cache folder: ``$DECENTRAL_CACHE``, or else ``$XDG_CACHE_HOME/decentral``.

    Raises:
        PreflightError: the folder is not accessible, or it requires a home folder that the user does not
            have.
    """
    return _resolve_folder("DECENTRAL_CACHE", "XDG_CACHE_HOME", ".cache")


def code_folder() -> Path | None:
    """Return the folder that caches compiled machine code, or None if no cache is available."""
    try:
        return cache_folder() / "compiled"
    except PreflightError:
        return None


def file_md5(path: Path) -> str:
    """Return the MD5 checksum of a file.

    Datasets publish MD5 checksums. They detect accidental damage, but not deliberate tampering.
    """
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.md5(usedforsecurity=False)).hexdigest()


def hash_file_contents(files: Iterable[Path]) -> str:
    """Return a short hash of the names and contents of ``files``."""
    digest = hashlib.blake2b(digest_size=8)
    for path in files:
        digest.update(f"{path.parent.name}/{path.name} {file_md5(path)}\n".encode())
    return digest.hexdigest()


def hash_file_metadata(files: Iterable[str | Path]) -> str:
    """Return a short hash that changes when one of ``files`` is written, replaced or renamed.

    Unlike ``hash_file_contents``, this function does not read the files, so it suits datasets of several
    gigabytes.
    """
    digest = hashlib.blake2b(digest_size=8)
    for path in files:
        digest.update(os.fsencode(path) + b"\0")
        with suppress(OSError):  # the code that reads the file reports the error
            status = os.stat(path)
            digest.update(f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}\0".encode())
    return digest.hexdigest()


class _Writable(Protocol):
    def write(self, content: bytes, /) -> object: ...


class _Checksum:
    """A file object that keeps only the size and the CRC-32 of what is written to it."""

    def __init__(self) -> None:
        self._size = 0
        self._crc = 0

    def write(self, content: bytes, /) -> None:
        self._size += len(content)
        self._crc = zlib.crc32(content, self._crc)

    def __str__(self) -> str:
        return f"{self._size} {self._crc:08x}"


class ChunkedArray(NamedTuple):
    """An array that is written to the cache in chunks, so that it never has to fit into memory.

    Attributes:
        shape: the shape of the whole array.
        dtype: the type of the array's values.
        chunks: consecutive parts of the array along the first axis.
    """

    shape: tuple[int, ...]
    dtype: type[np.generic]
    chunks: Iterable[AnyArray]

    def save(self, file: _Writable) -> None:
        """Write the array in numpy's npy format."""
        header = {"descr": np.dtype(self.dtype).str, "fortran_order": False, "shape": self.shape}
        np.lib.format.write_array_header_1_0(file, header)
        for chunk in self.chunks:
            file.write(chunk.astype(self.dtype, casting="no", copy=False).tobytes())


_Arrays: TypeAlias = Mapping[str, "AnyArray | ChunkedArray"]


def load_cached_arrays(key: str, build: Callable[[], _Arrays]) -> dict[str, AnyArray]:
    """Return read-only, memory-mapped arrays from the cache, and build them first if necessary.

    All processes of a host share the memory of these arrays, so the arrays do not make forking slower.
    The first call for an entry verifies its checksums. Later calls, also those of child processes, do so only
    if its files have changed.

    Args:
        key: the name of the cache entry, such as ``cifar10-v1``. It must identify both the content and the
            version of the arrays, so change the key whenever you change ``build``.
        build: a function that returns the arrays by name. If the entry is missing, is damaged or has no
            checksums, one process calls it while the others wait. Without file locks, several may call it.

    Raises:
        PreflightError: the entry must be built, but the cache cannot be written, for example on a full disk.
            The message names the folder.
    """
    folder = cache_folder() / key
    checked = os.environ.get(_CHECKED_VARIABLE, "").split()
    if _ALL_ENTRIES in checked or _hash_entry_metadata(folder) in checked:
        with suppress(Exception):  # numpy raises many types for a damaged header. The check below repairs it.
            if arrays := _map_arrays(folder):
                return arrays
    if not _is_intact(folder):
        _repair_entry(folder, build)
    os.environ[_CHECKED_VARIABLE] = " ".join([*checked, _hash_entry_metadata(folder)])
    return _map_arrays(folder)


def forget_checked_entries() -> None:
    """Let the next use of each cache entry verify its checksums again."""
    os.environ.pop(_CHECKED_VARIABLE, None)


@contextmanager
def skip_entry_checks() -> Iterator[None]:
    """Use the existing cache entries inside the block without verifying their checksums."""
    os.environ[_CHECKED_VARIABLE] = _ALL_ENTRIES
    try:
        yield
    finally:
        forget_checked_entries()


def _list_array_files(folder: Path) -> list[Path]:
    """Return the files of an entry. Entries from version 0.7.0 and earlier have no list of their files."""
    return [folder / name for name in read_json(folder / _CHECKSUM_FILE)] or list_files(folder, "*.npy")


def _hash_entry_metadata(folder: Path) -> str:
    return hash_file_metadata([folder / _CHECKSUM_FILE, *_list_array_files(folder)])


def _map_arrays(folder: Path) -> dict[str, AnyArray]:
    # Convert to a plain array, because np.memmap adds overhead to every indexing operation.
    return {path.stem: np.asarray(np.load(path, mmap_mode="r")) for path in _list_array_files(folder)}


def _compute_checksum(path: Path) -> str | None:
    """Return the checksum of a file, or None if the file cannot be read."""
    checksum = _Checksum()
    try:
        with path.open("rb") as file:
            shutil.copyfileobj(file, checksum, _READ_BYTES)
    except OSError:
        return None
    return str(checksum)


def _list_mismatches(folder: Path, checksums: Mapping[str, str | None]) -> list[str]:
    """Return the names in ``checksums`` whose files in ``folder`` are missing or have another content."""
    return [name for name, checksum in checksums.items() if _compute_checksum(folder / name) != checksum]


def _is_intact(folder: Path) -> bool:
    checksums = read_json(folder / _CHECKSUM_FILE)
    return bool(checksums) and not _list_mismatches(folder, checksums)


def _repair_entry(folder: Path, build: Callable[[], _Arrays]) -> None:
    """Build an entry that is missing, is damaged or has no checksums."""
    if folder.is_dir() and not all(os.access(each, os.W_OK) for each in (folder, folder.parent)):
        _compare_read_only_entry(folder, build())
        return
    with file_lock(folder.parent / f".{folder.name}.lock") as locked:
        if locked:  # so these folders were left by killed processes
            for leftover in folder.parent.glob(f".{folder.name}.*.tmp"):
                remove_if_owned(leftover)
        if not _is_intact(folder):
            _write_arrays(folder, dict(build()))


def _compare_read_only_entry(folder: Path, arrays: _Arrays) -> None:
    """Raise ``PreflightError`` unless the files in ``folder`` hold ``arrays``."""
    for name, array in arrays.items():
        expected = _Checksum()
        _save_array(array, expected)
        if _compute_checksum(folder / f"{name}.npy") != str(expected):
            raise PreflightError(
                f"{folder / name}.npy is damaged or unreadable, and you cannot write there to rebuild it; "
                "make the cache writable, or set DECENTRAL_CACHE to another folder"
            )
    warnings.warn(
        f"{folder} has no checksums and is read-only, so every run converts the dataset again to check it; "
        "run once with write access, or set DECENTRAL_CACHE to another folder",
        stacklevel=1,
    )


def _save_array(array: AnyArray | ChunkedArray, file: _Writable) -> None:
    if isinstance(array, ChunkedArray):
        array.save(file)
    else:
        np.save(file, np.ascontiguousarray(array), allow_pickle=False)


def _publish_entry(entry: Path, folder: Path) -> list[str]:
    """Move the new ``entry`` to ``folder``, and return the names of the damaged files that it has replaced.

    Intact files stay, because other runs may have mapped them.
    """
    if not folder.is_dir():
        try:
            retry_while_in_use(lambda: entry.rename(folder))
        except OSError:
            if not folder.is_dir():  # without a lock, another process may have finished first
                raise
        return []
    damaged = _list_mismatches(folder, read_json(entry / _CHECKSUM_FILE))
    for name in (*damaged, _CHECKSUM_FILE):
        retry_while_in_use(partial((entry / name).replace, folder / name))
    return damaged


def _write_arrays(folder: Path, arrays: dict[str, AnyArray | ChunkedArray]) -> None:
    """Give ``folder`` one npy file per array, and their checksums. Then clear ``arrays`` to free memory."""
    with explain_write_errors(folder.parent):
        scratch = Path(tempfile.mkdtemp(prefix=f".{folder.name}.", suffix=".tmp", dir=folder.parent))
        try:
            claim_folder(scratch)
            entry = scratch / "new"
            entry.mkdir(0o700)
            for name, array in arrays.items():
                with (entry / f"{name}.npy").open("wb") as file:
                    _save_array(array, file)
                    file.flush()
                    os.fsync(file.fileno())
            checksums = {path.name: _compute_checksum(path) for path in list_files(entry, "*.npy")}
            (entry / _CHECKSUM_FILE).write_text(json.dumps(checksums), encoding="utf-8", newline="\n")
            damaged = _publish_entry(entry, folder)
        finally:
            shutil.rmtree(scratch, ignore_errors=True)
    if damaged:
        warnings.warn(
            f"{folder} had damaged files ({', '.join(damaged)}) and was rebuilt; repeat the runs that may "
            "have used them",
            stacklevel=1,
        )
    # Return the memory to the system. With raised malloc thresholds, freed arrays would stay in the heap, and
    # every fork would copy their page tables.
    arrays.clear()
    release_free_memory()


def _resolve_folder(variable: str, xdg_variable: str, home_subfolder: str) -> Path:
    """Return the folder that the environment variable ``variable`` names, or else a default folder.

    The default is ``decentral`` inside the folder that ``xdg_variable`` names, such as ``XDG_CACHE_HOME``. If
    that variable is not set either, the default is ``~/<home_subfolder>/decentral``.
    """
    configured, xdg = os.environ.get(variable), os.environ.get(xdg_variable, "")
    try:
        # The XDG specification says that relative paths are to be ignored.
        base = Path(xdg) if os.path.isabs(xdg) else Path("~", home_subfolder)
        folder = (Path(configured) if configured else base / "decentral").expanduser().absolute()
    except RuntimeError as error:  # neither HOME nor the user database names a home folder
        raise PreflightError(
            f"HOME is not set and this user has no home folder; set {variable} to a folder"
        ) from error
    try:
        folder.stat()
    except (FileNotFoundError, NotADirectoryError):
        pass  # the caller creates the folder or reports the missing files
    except OSError as error:
        raise PreflightError(
            f"cannot access {_format_folder(folder)}: {error.strerror}; set {variable} to another folder"
        ) from error
    return folder


def _format_folder(folder: Path) -> str:
    """Format ``folder`` for an error message, and mention HOME if the folder is inside it."""
    home = os.environ.get("HOME")
    return f"{folder} (HOME is {home})" if home and folder.is_relative_to(home) else str(folder)


@contextmanager
def explain_write_errors(folder: Path) -> Iterator[None]:
    """Return a context manager that reports a failed write to ``folder`` in a message for the user.

    An ``OSError`` inside the ``with`` block is raised again as a ``PreflightError``.
    """
    try:
        yield
    except OSError as error:
        # numpy reports a short write without errno, hence without strerror.
        raise PreflightError(
            f"cannot write in {_format_folder(folder)}: {error.strerror or error}; free space there, "
            "or choose another folder with DECENTRAL_DATA (for datasets) or DECENTRAL_CACHE (for cached "
            "arrays)"
        ) from error


@contextmanager
def file_lock(path: Path) -> Iterator[bool]:
    """Hold an exclusive lock on the file ``path``, waiting as long as another process holds it.

    The kernel releases the lock if its holder dies. The file is never removed. Otherwise, one process could
    lock the removed file while another locks a new file of the same name.

    Yields:
        Whether the lock is held. On a file system without locks, other processes may run the block too.
    """
    with explain_write_errors(path.parent):
        path.parent.mkdir(0o775, parents=True, exist_ok=True)  # compiled code is kept below the cache folder
        file = path.open("ab")
    with file:
        locked = False
        with suppress(OSError):
            lock_file(file.fileno())
            locked = True
        yield locked
