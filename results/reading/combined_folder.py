"""Record which runs a combined report shows, so that its folder can be read like a run folder."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import numpy as np

from decentral.files.atomic_write import write_atomically
from decentral.files.event_log import read_json
from decentral.results.reading.run_data import Run

_FILE = "combined.json"


def record_sources(run: Run, folder: Path) -> None:
    """Write the runs of the combined ``run`` into its report's ``folder``, as relative paths."""
    paths = []
    for source in run.sources:
        is_same_drive = source.folder.drive == folder.resolve().drive
        paths.append(
            os.path.relpath(source.folder, folder.resolve()) if is_same_drive else str(source.folder)
        )
    text = json.dumps({"runs": paths, "views": run.view_options}, indent=1, default=_convert_for_json)
    write_atomically(folder / _FILE, text.encode())


def _convert_for_json(value: Any) -> Any:
    return np.asarray(value).tolist()


def list_views(folder: Path) -> list[dict[str, Any]]:
    """Return the options of each view that the combined report in ``folder`` has applied."""
    return list(read_json(folder / _FILE).get("views", ())) if (folder / _FILE).is_file() else []


def list_sources(folder: Path) -> list[Path]:
    """Return the runs that ``folder`` stands for: those of its combined report, or else itself."""
    paths = read_json(folder / _FILE).get("runs") if (folder / _FILE).is_file() else None
    return [(folder / path).resolve() for path in paths] if paths else [folder]
