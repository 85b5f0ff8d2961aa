"""Copy files to a host over the connection to its probe, the small program that prepares the host.

The copy needs no other program on either machine, so it works the same from Linux and from macOS. Apple's
versions of rsync refuse or ignore options that decentral would need.
"""

from __future__ import annotations

import errno
import hashlib
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import TypeAlias

from decentral.host.file_checks import COPY_CHUNK_BYTES, FileEntry, digest_file
from decentral.host.ownership import OWNER_FILE
from decentral.launch.hosts.remote import ProbeConnection

Files: TypeAlias = Mapping[str, Sequence[str] | None]
"""File names, grouped by their folder on the launcher. None instead of a list means the whole folder."""

PROGRESS_INTERVAL_S = 15.0
_BATCH_FILES = 10_000
"""The number of files per request. It limits the size of a message if a dataset has millions of files."""
_TIMEOUT_S = 30 * 86400.0
"""A copy has no real time limit, because the link may be slow. ssh notices if the host stops answering."""
_MACOS_METADATA = ("._", ".DS_Store")
"""The beginnings of the names of the hidden files that macOS adds to folders."""


def copy_files(
    connection: ProbeConnection,
    files: Files,
    target: str,
    *,
    by_content: bool = False,
    report_bytes: Callable[[int], None] = lambda _: None,
) -> int:
    """Copy the ``files`` that a host lacks into its folder ``target``, and return their size in bytes.

    A file on the host is replaced if its size or modification time differs. With ``by_content``, the content
    is compared instead. Symbolic links are followed, except for relative links that stay inside a folder that
    is copied whole. Such a copy also loses the files that the folder no longer has, unless a run is using
    it. During a long copy, ``report_bytes`` is regularly called with the bytes sent so far.

    Raises:
        OSError: a file on the launcher cannot be read.
        Unreachable: the connection broke, or the host cannot write a file.
    """
    sent_bytes = 0
    reported_s = time.monotonic()

    def count(chunk: bytes) -> bytes:
        nonlocal sent_bytes, reported_s
        if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
            report_bytes(sent_bytes)
            reported_s = time.monotonic()
        sent_bytes += len(chunk)
        return chunk

    for root, names in files.items():
        entries: Iterator[FileEntry] = (_describe(root, name, by_content) for name in names or ())
        if names is None:
            whole = list(_walk(root))
            kept = {entry.name: stat.S_IFMT(entry.mode) for entry in whole}
            connection.ask("prune", _TIMEOUT_S, folder=target, kept=kept)
            entries = iter(whole)
        while batch := list(islice(entries, _BATCH_FILES)):
            indexes = connection.ask("compare", _TIMEOUT_S, folder=target, files=batch)["different"]
            if different := [batch[index] for index in indexes]:
                content = map(count, _read_files(root, different))
                connection.ask("receive", _TIMEOUT_S, content, folder=target, files=different)
    return sent_bytes


def hash_folder_listing(root: str) -> str:
    """Return a hash that changes whenever a whole copy of the folder ``root`` would change.

    Raises:
        OSError: the folder cannot be listed.
    """
    digest = hashlib.sha256()
    for entry in _walk(root):
        mtime_ns = 0 if stat.S_ISDIR(entry.mode) else entry.mtime_ns
        digest.update(ascii(entry._replace(mtime_ns=mtime_ns)).encode())
    return digest.hexdigest()[:16]


def link_files(connection: ProbeConnection, links: Mapping[str, str], target: str) -> None:
    """Create symbolic links in the host's folder ``target``. ``links`` maps each name to a path there."""
    if entries := [FileEntry(name, stat.S_IFLNK, link=path) for name, path in links.items()]:
        connection.ask("receive", _TIMEOUT_S, folder=target, files=entries)


def _describe(root: str, name: str, by_content: bool = False) -> FileEntry:
    """Describe the file or folder ``name`` in ``root``. If it is a symbolic link, describe its target."""
    path = os.path.join(root, name)
    status = os.stat(path)
    size = status.st_size if stat.S_ISREG(status.st_mode) else 0
    digest = digest_file(path) if by_content else None
    return FileEntry(name, status.st_mode, size, status.st_mtime_ns, digest)


def _walk(root: str, folder: str = "", ancestors: tuple[str, ...] = ()) -> Iterator[FileEntry]:
    """Yield everything below ``folder``, which is relative to ``root``. A folder comes before its content.

    ``ancestors`` holds the real paths of the folders above, to detect a cycle of symbolic links.
    """
    path = os.path.join(root, folder)
    if (real_path := os.path.realpath(path)) in ancestors:
        raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
    for child in sorted(os.listdir(path)):
        if child.startswith(_MACOS_METADATA) or child == OWNER_FILE:
            continue
        name = os.path.join(folder, child)
        if os.path.islink(child_path := os.path.join(root, name)):
            link = os.readlink(child_path)
            if os.path.normpath(os.path.join(folder, link)).split("/")[0] not in ("", ".."):
                yield FileEntry(name, stat.S_IFLNK, link=link)
                continue
        entry = _describe(root, name)
        if stat.S_ISDIR(entry.mode):
            yield entry
            yield from _walk(root, name, (*ancestors, real_path))
        elif stat.S_ISREG(entry.mode):  # sockets and devices are left out
            # A file may be replaced by another one with the same size and modification time.
            yield entry._replace(mtime_ns=max(entry.mtime_ns, os.stat(child_path).st_ctime_ns))


def _read_files(root: str, entries: Iterable[FileEntry]) -> Iterator[bytes]:
    """Yield the content of the files in chunks. Each file contributes exactly the size in its entry."""
    for entry in entries:
        if remaining := entry.size:
            with open(os.path.join(root, entry.name), "rb", buffering=0) as file:
                while remaining:
                    if not (chunk := file.read(min(remaining, COPY_CHUNK_BYTES))):
                        raise OSError(errno.EIO, "The file became shorter while it was copied", file.name)
                    remaining -= len(chunk)
                    yield chunk
