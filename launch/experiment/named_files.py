"""Locate the files and folders that the key ``files`` of an experiment lists."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from decentral.errors import ConfigError, format_problem
from decentral.files.text import advise_on_backslash


@dataclass(frozen=True)
class NamedFiles:
    """The files and folders that are copied together with the user's modules.

    Attributes:
        paths: the absolute path of each entry of ``files``.
        folder: the folder of the experiment. It is None for a stored run, whose ``files`` cannot change.
    """

    paths: Mapping[str, Path] = field(default_factory=dict)
    folder: Path | None = None


NO_FILES = NamedFiles()


def locate_named_files(names: tuple[str, ...], folder: Path, copies: Mapping[str, Path]) -> NamedFiles:
    """Return the entries ``names`` of an experiment in ``folder``. A run folder has ``copies`` of them.

    Raises:
        ConfigError: an entry is missing, or contains the experiment.
    """
    folder = folder.resolve()
    paths, problems = {}, []
    for name in names:
        path = paths[name] = copies.get(name) or Path(os.path.abspath(folder / os.path.expanduser(name)))
        if not os.path.isfile(path) and not os.path.isdir(path):
            shown = path if name.isprintable() else "with this name"
            advice = (
                advise_on_backslash(name)
                or "write its path relative to the experiment file, without wildcards"
            )
            problems.append(format_problem("files", name, f"there is no file or folder {shown}", advice))
        elif folder.is_relative_to(path):
            advice = "list only the files and subfolders that your code reads"
            problems.append(format_problem("files", name, "this folder contains the experiment", advice))
    if problems:
        raise ConfigError(problems)
    return NamedFiles(paths, folder)
