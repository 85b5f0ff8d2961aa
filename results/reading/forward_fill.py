"""Look up each node's latest row at given times."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral.results.reading.run_data import JOB

Points: TypeAlias = npt.NDArray[np.float64]

_PART_ROWS = 500_000
"""The rows in one part of ``forward_fill_in_parts``. This limits the temporary memory."""


def forward_fill(
    rows: pd.DataFrame, by: list[str], points: Points | Mapping[tuple[str, int], Points]
) -> pd.DataFrame:
    """Return, for each group and each time in ``points``, the latest row at or before that time.

    Args:
        rows: rows with a ``time_s`` column. They may belong to several jobs.
        by: the columns that define the groups, starting with arm and seed.
        points: ascending times in seconds, as one array for all jobs or as an array per (arm, seed).

    Returns:
        The selected rows with two more columns: the time ``point``, and ``fresh``, which is true if the row
            differs from the row that was selected at the previous time.
    """
    return next(forward_fill_in_parts(rows, by, points, max_rows=None))


def forward_fill_in_parts(
    rows: pd.DataFrame,
    by: list[str],
    points: Points | Mapping[tuple[str, int], Points],
    max_rows: int | None = _PART_ROWS,
) -> Iterator[pd.DataFrame]:
    """Yield the result of ``forward_fill`` in one or more parts of about ``max_rows`` rows.

    The whole result has a row for each group and time, which may be too many to hold in memory. All rows with
    the same job and time are in the same part, so statistics over nodes can be computed part by part.
    """
    rows = rows.sort_values([*by, "time_s"], kind="stable")
    row_times = rows["time_s"].to_numpy(dtype=np.float64)
    # Put the times of all jobs into one array. A row is selected at the positions from begin up to stop.
    all_points, offset = [np.empty(0)], 0
    begin, stop = np.empty((2, len(rows)), np.int64)
    jobs: Any = rows.groupby(JOB, observed=True).indices
    for job, positions in jobs.items():
        all_points.append(points if isinstance(points, np.ndarray) else points[job])
        begin[positions] = offset + np.searchsorted(all_points[-1], row_times[positions])
        stop[positions] = offset = offset + len(all_points[-1])
    has_next = np.flatnonzero(np.diff(rows.groupby(by, observed=True).ngroup().to_numpy()) == 0)
    stop[has_next] = begin[has_next + 1]
    times, cuts = np.concatenate(all_points), []
    if max_rows is not None:
        changes = np.bincount(begin, minlength=offset + 1) - np.bincount(stop, minlength=offset + 1)
        rows_until_point = changes[:-1].cumsum().cumsum()
        cuts = (np.flatnonzero(np.diff(rows_until_point // max_rows)) + 1).tolist()
    for low, high in pairwise([0, *cuts, offset]):
        first = begin.clip(low, high)
        counts = stop.clip(low, high) - first
        selected = np.repeat(np.arange(len(rows)), counts)
        point = np.arange(len(selected)) + (first + counts - counts.cumsum())[selected]
        yield rows.iloc[selected].assign(point=times[point], fresh=point == begin[selected])
