"""Import the source code that belongs to a run, even if the user edits the files while the run lasts.

The launcher *pins* the source of each module, and sends the sources to every process that it starts. A pinned
module keeps its usual ``__file__``, so it still finds the data files next to it.

If the files differ at a resume, the run unpacks its own copy, as ``repeat`` does.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType
from typing import TypeAlias

Sources: TypeAlias = Mapping[str, tuple[str, bytes]]
"""The launcher's path and the contents of source files, by the dotted name of their module."""

pinned: dict[str, tuple[str, bytes]] = {}
"""The sources that are pinned in this process."""
_searching: set[str] = set()
"""The modules that the other finders are being asked for. Some finders ask ``_Finder`` in turn."""


class _Loader(SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType:
        """Compile the pinned source, without reading or writing bytecode files."""
        return compile(pinned[fullname][1], self.path, "exec", dont_inherit=True)


class _Finder:
    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return the import spec of a pinned module whose file has been edited or deleted, or else None."""
        if name not in pinned or name in _searching:
            return None
        _searching.add(name)
        try:
            finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
            spec = next(filter(None, (finder.find_spec(name, path) for finder in finders)), None)
        finally:
            _searching.discard(name)
        file, source = pinned[name]
        if spec is not None and spec.origin is not None and os.path.isfile(spec.origin):
            file = spec.origin
            if Path(file).read_bytes() == source:
                return None
        return spec_from_file_location(name, file, loader=_Loader(name, file))


def add_pins(sources: Sources) -> None:
    """Make this process and its forks import ``sources``. Call this after ``add_folders``."""
    pinned.update(sources)
    sys.meta_path[:] = [finder for finder in sys.meta_path if finder is not _Finder]
    if pinned:
        sys.meta_path.insert(0, _Finder)


@contextmanager
def pin_sources(sources: Sources) -> Iterator[None]:
    """Pin ``sources`` inside the block."""
    before = pinned.copy()
    add_pins(sources)
    try:
        yield
    finally:
        pinned.clear()
        add_pins(before)


@contextmanager
def use_arguments(arguments: Sequence[str]) -> Iterator[None]:
    """Let the user's modules see the command-line ``arguments`` of an earlier run inside the block."""
    before = sys.argv[1:]
    sys.argv[1:] = arguments
    try:
        yield
    finally:
        sys.argv[1:] = before
