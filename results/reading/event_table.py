"""Collect the log events of one kind from all jobs into a data frame."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import pandas as pd

from decentral.files.recorded_fields import ROUND_FIELDS
from decentral.results.reading.log_file import Event
from decentral.results.reading.run_data import FIELDS, JOB, RECORDED_PREFIX, Job

RECORDED_COLUMN = "recorded"
"""While the logs are read, this column of the rounds holds the fields of ``node.record`` as a dictionary."""
_DTYPES: Mapping[str, Any] = {
    **dict.fromkeys(("seed", "node", "round"), np.int64),
    **dict.fromkeys(("split", "reason", "model_sha256", "outcome"), object),
    **dict.fromkeys(("final", "instant", "own_evaluation"), bool),
}
"""The dtypes of the columns that are not float64."""
_BLOCK_ROWS = 100_000
"""The most rows that are kept as Python objects. This limits the temporary memory."""


class EventTable:
    """A buffer that collects the log events of one kind, such as evaluations, from all jobs into one table.

    The columns are the arm, the seed, the fields that ``FIELDS`` lists for this kind, and any other metrics.
    The values are converted to arrays only in large blocks, because building a data frame per job would take
    longer than reading the logs of a small job.
    """

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._columns: dict[str, list[Any]] = {name: [] for name in ("arm", "seed", *FIELDS[kind])}
        self._recorded: list[Event | None] = []
        self._blocks: list[pd.DataFrame] = []

    def add(self, job: Job, events: Sequence[Event], **log_names: str) -> None:
        """Append one row to the table for each of the log ``events`` of ``job``.

        A column is filled from the log field of the same name. A keyword argument ``column="field"`` selects
        a different field.
        """
        if events and len(self._columns["arm"]) >= _BLOCK_ROWS:
            self._blocks.append(self._convert_columns())
            self._columns = {name: [] for name in self._columns}
        row_count = len(self._columns["arm"])
        metric_fields = [key for key in (events[0] if events else ()) if key.startswith("test_")]
        if self._kind == "round":  # A round has no metrics, but a recorded field may have such a name.
            metric_fields = []
            self._recorded += map(_select_recorded_fields, events)
        fields = dict.fromkeys((*FIELDS[self._kind], *metric_fields))
        for name in fields:
            logged = log_names.get(name, name)
            column = self._columns.setdefault(name, [None] * row_count)
            column += [event.get(logged) for event in events]
        self._columns["arm"] += [job.arm] * len(events)
        self._columns["seed"] += [job.seed] * len(events)
        for name in self._columns.keys() - fields.keys() - {"arm", "seed"}:
            self._columns[name] += [None] * len(events)

    def to_frame(self) -> pd.DataFrame:
        """Return the events as a data frame, in the order in which they were added."""
        table = pd.concat([*self._blocks, self._convert_columns()], ignore_index=True)
        if self._kind == "round":
            table[RECORDED_COLUMN] = pd.Series(self._recorded, dtype=object)
        return table

    def _convert_columns(self) -> pd.DataFrame:
        """Return the rows that are not yet part of a block, as a data frame."""
        types = {name: _DTYPES.get(name, np.float64) for name in self._columns}
        return pd.DataFrame(self._columns).astype({**types, "arm": object})


def _select_recorded_fields(event: Event) -> Event | None:
    """Return the fields of a round's ``event`` that come from ``node.record``, or None if there are none."""
    if ROUND_FIELDS.issuperset(event):
        return None
    return {name: value for name, value in event.items() if name not in ROUND_FIELDS}


def collect_recorded_fields(
    events: pd.Series, prefix: str = "", taken: Collection[str] = ()
) -> dict[str, pd.Series]:
    """Return the values of each field that algorithms added to the log ``events`` with ``node.record``.

    All names start with ``prefix``. A name that is in ``taken`` also gets ``RECORDED_PREFIX``.
    """
    values_by_name: dict[str, dict[Any, Any]] = {}
    for row, fields in events.dropna().items():
        for name, value in fields.items():
            values_by_name.setdefault(prefix + name, {})[row] = value
    recorded = {}
    for name, values in values_by_name.items():
        column = pd.Series(values, dtype=object)
        if all(value is None or isinstance(value, int | float) for value in values.values()):
            with suppress(OverflowError):  # An integer may be too large for a float.
                column = column.astype(np.float64)
        # Released versions allowed the names "arm" and "seed".
        recorded[RECORDED_PREFIX + name if name in JOB or name in taken else name] = column
    return recorded
