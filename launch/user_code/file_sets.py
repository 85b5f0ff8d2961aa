"""List the contents of the files and folders that the user has named, and compute their checksums."""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from decentral.data.storage import cache_folder
from decentral.errors import DataError, PreflightError
from decentral.files.atomic_write import write_atomically
from decentral.files.event_log import read_json
from decentral.host.file_checks import digest_file, list_visible

MAX_COPIED_BYTES = 10 * 2**20
"""The run folder keeps only the checksum of a larger file or folder."""


@dataclass(frozen=True)
class FileSet:
    """A file, or a folder with its files.

    Attributes:
        path: the file or folder.
        versions: the size, the modification time and the change time of each file, by its path relative to
            the parent of ``path``.
    """

    path: Path
    versions: dict[str, list[int]]

    @classmethod
    def read(cls, path: Path, included: Iterable[Path] = (), *, follow_links: bool = True) -> FileSet:
        """List the files at ``path``. Hidden files count only if they are ``included``."""
        versions = {}
        for part in (path, *included):
            for name in list_module_files(part, follow_links=follow_links):
                file = part.parent / name
                status = os.stat(file)
                version = [status.st_size, status.st_mtime_ns, status.st_ctime_ns]
                versions[file.relative_to(path.parent).as_posix()] = version
        return cls(path, dict(sorted(versions.items())))

    @property
    def files(self) -> list[Path]:
        """The absolute paths of the files."""
        return [self.path.parent / name for name in self.versions]

    @property
    def is_large(self) -> bool:
        """Whether the files together are too large for the run folder."""
        return sum(size for size, *_ in self.versions.values()) > MAX_COPIED_BYTES

    def compute_checksum(self) -> str:
        """Return the SHA-256 hash of the file, or of the names and hashes of the files in the folder.

        Raises:
            DataError: a file cannot be read.
        """
        digests = self._hash_files()
        is_single_file = self.path.name in digests
        if is_single_file:
            return digests[self.path.name]
        # The checksum does not depend on the name of the folder itself.
        by_inner_path = {name.partition("/")[2]: digest for name, digest in digests.items()}
        return hashlib.sha256(json.dumps(by_inner_path).encode()).hexdigest()

    def _hash_files(self) -> dict[str, str]:
        """Return the hash of each file in ``versions``. The hashes of a large file set are cached on disk."""
        cached = self._read_cache()  # Each entry is a file's version, followed by its hash.
        digests = {}
        for name, version in self.versions.items():
            entry = cached.get(name, [])
            if entry[:-1] == version:
                digests[name] = str(entry[-1])
                continue
            try:
                digests[name] = digest_file(str(self.path.parent / name))
            except OSError as error:
                problem = f"{error.filename}: cannot be read ({error.strerror}); fix or remove it"
                raise DataError(problem) from error
        entries = {name: [*version, digests[name]] for name, version in self.versions.items()}
        if self.is_large and entries != cached:
            with suppress(PreflightError):  # Without a cache, the next run hashes the files again.
                write_atomically(self._locate_cache(), json.dumps(entries).encode(), mode=0o600)
        return digests

    def _read_cache(self) -> dict[str, list[int | str]]:
        if not self.is_large:
            return {}
        try:
            return read_json(self._locate_cache())
        except PreflightError:
            return {}

    def _locate_cache(self) -> Path:
        return cache_folder() / "checksums" / hashlib.sha256(os.fsencode(self.path.resolve())).hexdigest()


def list_file_sets(named: Collection[Path], sources: Collection[Path]) -> tuple[FileSet, ...]:
    """Return the ``named`` files and folders without overlaps, and without the code files ``sources``."""
    code_paths = with_parents(set(sources))

    def split(path: Path) -> Iterator[Path]:
        if path not in code_paths:
            yield path
        elif path.is_dir():
            for name in {*list_visible(path)} - {"__pycache__"}:
                yield from split(path / name)

    parts = {part for path in named for part in split(path)}
    return tuple(
        FileSet.read(top, [part for part in parts if top in part.parents])
        for top in sorted(select_outermost(parts))
        if top.exists()
    )


def with_parents(paths: set[Path]) -> set[Path]:
    """Return ``paths`` together with all folders that contain them."""
    return {each for path in paths for each in (path, *path.parents)}


def select_outermost(paths: set[Path]) -> set[Path]:
    """Return the ``paths`` that are not inside another one."""
    return {path for path in paths if paths.isdisjoint(path.parents)}


def list_module_files(location: Path, *, follow_links: bool = False) -> list[str]:
    """Return the sorted files of the module or package at ``location``, relative to its parent folder.

    Hidden files and ``__pycache__`` folders are left out. So are linked folders, unless ``follow_links`` is
    true and the link does not lead back to a folder that contains it.
    """
    found = [location.name] if location.is_file() else []
    for folder, subfolders, names in os.walk(location, followlinks=follow_links):
        if follow_links and Path(folder).resolve() in map(Path.resolve, Path(folder).parents):
            subfolders.clear()
            continue
        subfolders[:] = [name for name in subfolders if not name.startswith(".") and name != "__pycache__"]
        relative = Path(folder).relative_to(location.parent).as_posix()
        found += [
            f"{relative}/{name}" for name in names if name[0] != "." and os.path.isfile(f"{folder}/{name}")
        ]
    return sorted(found)
