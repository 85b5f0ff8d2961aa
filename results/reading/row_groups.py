"""Look up the rows of one arm, job or node in a table of a run."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

import pandas as pd


class RowGroups:
    """The rows of ``table`` by their values in the columns ``by``, as in ``RowGroups(table, JOB)[arm, 1]``.

    Use this class in loops. A filter reads the whole table each time, so a loop over the arms would take
    quadratic time.
    """

    def __init__(self, table: pd.DataFrame, by: str | list[str]) -> None:
        self._table = table
        self._positions: Any = table.groupby(by, observed=True).indices

    def __getitem__(self, key: Hashable) -> pd.DataFrame:
        """Return the rows with the values ``key`` in the order of the table. The result may be empty."""
        return self._table.take(self._positions.get(key, []))
