"""Collect the ``links`` events of network logs into one table, with a row for each used link.

A job with 10,000 nodes can use millions of links. Their counters are therefore stored as machine integers
from the start, and the finished table uses that memory without a copy.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import pandas as pd


class LinkTable:
    """A buffer that turns ``links`` events into a data frame.

    An event describes one sender, ``node``. Its field ``to`` lists the destinations, and each counter is a
    list with one value per destination. A counter that the event lacks is 0 for all destinations.

    Args:
        counters: the names of the counters.
    """

    def __init__(self, counters: Sequence[str]) -> None:
        # A column is padded with zeros only when another value follows. Most kinds of drops never occur, and
        # their columns then need no memory.
        self._columns = {name: array("q") for name in ("to", *counters)}
        self._senders: list[tuple[str, int, int, int]] = []
        self._rows = 0

    def add(self, arm: str, seed: int, events: Iterable[Mapping[str, Any]]) -> None:
        """Append the links of the ``events`` of one job.

        Raises:
            ValueError: a counter does not have one value per destination.
        """
        for event in events:
            count = len(event["to"])
            for name, column in self._columns.items():
                if not any(values := event.get(name, ())):
                    continue
                if len(values) != count:
                    raise ValueError(
                        f"{arm} seed {seed}: network.jsonl is damaged, because node {event['node']} has "
                        f"{count} destinations but {len(values)} values of {name}"
                    )
                self._pad(column)
                column.fromlist(values)
            self._senders.append((arm, seed, event["node"], count))
            self._rows += count

    def to_frame(self, arms: pd.CategoricalDtype) -> pd.DataFrame:
        """Return the links, sorted by arm, seed and sender. ``arms`` is the dtype of the column ``arm``."""
        senders = pd.DataFrame(self._senders, columns=["arm", "seed", "node", "count"])
        senders = senders.astype({"arm": arms, "seed": np.int64, "node": np.int64, "count": np.int64})
        keys, counts = ["arm", "seed", "node"], senders["count"].to_numpy()
        columns: dict[str, Any] = {name: senders[name].array.repeat(counts) for name in keys}
        for name, column in self._columns.items():
            if column:
                self._pad(column)
            columns[name] = np.frombuffer(column, np.int64) if column else np.zeros(self._rows, np.int64)
        table = pd.DataFrame(columns, copy=False)
        if senders.sort_values(keys, kind="stable").index.is_monotonic_increasing:
            return table
        return table.sort_values(keys, kind="stable", ignore_index=True)

    def _pad(self, column: array[int]) -> None:
        """Append zeros to ``column`` until it has a value for every link so far."""
        column.frombytes(bytes(column.itemsize * (self._rows - len(column))))
