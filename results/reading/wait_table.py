"""Collect the periods in which nodes have waited, from the logs of all jobs."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import pandas as pd

from decentral import NS_PER_S, AnyArray
from decentral.files.wait_fields import WAIT_FIELDS
from decentral.results.reading.log_file import Log
from decentral.results.reading.run_data import Job

_CAUSE_CODES = {cause: code for code, cause in enumerate(WAIT_FIELDS)}
_COLUMNS = ("node", "cause", "start_ns", "end_ns", "sender", "sequence")


class WaitTable:
    """A buffer that builds ``Run.waits``."""

    def __init__(self) -> None:
        self._jobs: list[Job] = []
        self._blocks: list[AnyArray] = []  # For each job, an array with the ``_COLUMNS``.

    def add(self, job: Job, logs: Iterable[Log]) -> None:
        """Add the waits in the ``logs`` of the nodes and the server of ``job``."""
        rows = [
            (event["node"], _CAUSE_CODES[cause], *fields)
            for log in logs
            for event in log.events
            for cause, *fields in event.get("wait_periods", ())
        ]
        self._jobs.append(job)
        self._blocks.append(np.array(rows, np.float64).reshape(-1, len(_COLUMNS)))

    def to_frame(self, arms: pd.CategoricalDtype) -> pd.DataFrame:
        """Return the waits, sorted by job, node and time."""
        rows = np.concatenate([np.empty((0, len(_COLUMNS))), *self._blocks])
        columns = dict(zip(_COLUMNS, rows.T, strict=True))
        counts = np.array([len(block) for block in self._blocks], np.int64)
        return pd.DataFrame(
            {
                "arm": pd.Categorical([job.arm for job in self._jobs], dtype=arms).repeat(counts),
                "seed": np.array([job.seed for job in self._jobs], np.int64).repeat(counts),
                "node": columns["node"].astype(np.int64),
                "cause": pd.Categorical.from_codes(columns["cause"].astype(np.int8), pd.Index(WAIT_FIELDS)),
                "start_s": columns["start_ns"] / NS_PER_S,
                "end_s": columns["end_ns"] / NS_PER_S,
                "sender": columns["sender"],
                "sequence": columns["sequence"],
            }
        )


def fill_in_causes(rounds: pd.DataFrame) -> None:
    """Write 0 for the causes that the log of a round has left out, unless that round's wait has no split."""
    fields = list(WAIT_FIELDS.values())
    has_split = rounds[fields].notna().any(axis=1) | (rounds["wait_s"] == 0)
    for field in fields:
        rounds[field] = rounds[field].mask(has_split & rounds[field].isna(), 0.0)
