"""Find a run's result and size for ``decentral runs``, without reading whole logs."""

from __future__ import annotations

import csv
import json
import os
from contextlib import suppress
from pathlib import Path

from decentral.files.run_records import (
    ManifestRecord,
)
from decentral.launch.run_folder.folder import JobFolder


def describe_result(run: Path, manifest: ManifestRecord) -> str:
    """Return the lowest and the highest result of the complete arms in a run's summary.csv."""
    # A resume without a report deletes report.html, and leaves an outdated summary.csv.
    if not (run / ("report.html" if "resumed" in manifest else "summary.csv")).exists():
        return "no report"
    with suppress(OSError, ValueError, KeyError, TypeError, csv.Error):
        with (run / "summary.csv").open(encoding="utf-8", newline="") as file:
            rows = [row for row in csv.DictReader(file) if row["row"] == "arm" and row["complete"] == "True"]
        column, label = "time_to_target", "seconds to target"
        if all(row["basis"] != "stopped at target" for row in rows):
            done = {job["arm"]: job["folder"] for job in manifest["jobs"] if job["state"] == "done"}
            column, label = (
                "node_avg",
                " or ".join(sorted({_read_metric(run / job) for job in done.values()})),
            )
        results = sorted((float(row[column]), row["arm"].removeprefix("'")) for row in rows if row[column])
        ends = dict.fromkeys(f"{value:.4g} ({arm})" for value, arm in results[:1] + results[-1:])
        diverged = sum(float(row["nonfinite"] or 0) > 0 for row in rows)
        parts = [f"{label} {' to '.join(ends)}" * bool(ends), f"{diverged} diverged" * bool(diverged)]
        return ", ".join(filter(None, parts)) or "-"
    return "unknown"


def _read_metric(job: Path) -> str:
    with JobFolder(job).node_log(0).open("rb") as log:
        return str(json.loads(log.readline())["metric"])


def measure_bytes(folder: Path | str) -> int:
    """Return the total size of the files below ``folder``. Symbolic links are not followed."""
    total = 0
    with suppress(OSError), os.scandir(folder) as entries:
        for entry in entries:
            with suppress(OSError):  # A running job removes files.
                is_folder = entry.is_dir(follow_symlinks=False)
                total += measure_bytes(entry.path) if is_folder else entry.stat(follow_symlinks=False).st_size
    return total
