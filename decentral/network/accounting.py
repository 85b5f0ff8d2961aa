"""Count how many messages and bytes were delivered or dropped between each pair of nodes."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, ClassVar, get_args

import numpy as np

from decentral import IntArray
from decentral.messages import Fate, MessageInfo
from decentral.state import Stateful

MAX_DENSE_NODES = 1000
"""Up to this number of nodes, a checkpoint stores a count for every destination, as all releases have."""

_FATES: tuple[Fate, ...] = get_args(Fate)
_MIN_MERGED_VALUES = 3 * 512
"""A sender's records are not merged until they have this many values, because each merge has a fixed cost."""


class Ledger(Stateful):
    """Counts of messages and bytes for each sender, destination and fate.

    A message's fate says whether the message was delivered, or why it was dropped. A message is not counted
    while it is still queued or in transit. Only the pairs of nodes that have messages take memory.

    Args:
        n: the number of nodes.
    """

    NOT_SAVED: ClassVar[str] = "_n _first_key"

    def __init__(self, n: int) -> None:
        self._n = n
        self._first_key = {fate: number * n for number, fate in enumerate(_FATES)}
        # Each sender has a flat array of (key, messages, bytes) records. The key is the fate's first key plus
        # the destination. New records are appended, and equal keys are merged when the array has doubled. A
        # dictionary would need four times as much memory.
        self._records = [array("q") for _ in range(n)]
        self._merge_at = [_MIN_MERGED_VALUES] * n

    def add(self, fate: Fate, sender: int, destination: int, nbytes: int, messages: int = 1) -> None:
        """Add to the message and byte counts from ``sender`` to ``destination``.

        ``fate`` says what happened to the messages, such as "delivered". ``messages`` is their number, and
        ``nbytes`` is their total size. Negative values undo an earlier count.
        """
        records = self._records[sender]
        records.fromlist([self._first_key[fate] + destination, messages, nbytes])
        if len(records) > self._merge_at[sender]:
            self._records[sender] = merged = array("q", self._sum_records(sender).tobytes())
            self._merge_at[sender] = max(_MIN_MERGED_VALUES, 2 * len(merged))

    def reclassify(self, fate: Fate, sender: int, destination: int, nbytes: int) -> None:
        """Correct the counts for one message that was already counted as delivered.

        ``fate`` is the outcome under which the message is counted instead.
        """
        self.add("delivered", sender, destination, -nbytes, -1)
        self.add(fate, sender, destination, nbytes)

    def _sum_records(self, sender: int) -> IntArray:
        """Return one row (key, messages, bytes) for each key that ``sender`` has used, sorted by key."""
        records = np.array(self._records[sender], dtype=np.int64).reshape(-1, 3)
        if not records.size:
            return records
        records = records[np.argsort(records[:, 0])]
        starts = np.flatnonzero(np.concatenate(([True], records[1:, 0] != records[:-1, 0])))
        sums: IntArray = np.add.reduceat(records, starts)
        sums[:, 0] = records[starts, 0]
        return sums

    def _counts_by_fate(self, sender: int) -> dict[Fate, IntArray]:
        """Return the counts of ``sender`` for each fate, as sorted rows of (destination, messages, bytes)."""
        sums = self._sum_records(sender)
        bounds = np.searchsorted(sums[:, 0], [*self._first_key.values(), len(_FATES) * self._n]).tolist()
        sums[:, 0] %= self._n
        return {fate: sums[bounds[number] : bounds[number + 1]] for number, fate in enumerate(_FATES)}

    def state(self) -> dict[str, Any]:
        """Return the counts for a checkpoint, with one entry for each fate and sender.

        The entry is an empty list if there are no such messages. Otherwise, it is a list of n message counts
        followed by n byte counts. Above ``MAX_DENSE_NODES``, it has rows of (destination, messages, bytes).
        """
        counts: dict[Fate, list[IntArray | list[int]]] = {fate: [] for fate in _FATES}
        for sender in range(self._n):
            for fate, rows in self._counts_by_fate(sender).items():
                if not rows.size:
                    counts[fate].append([])
                elif self._n > MAX_DENSE_NODES:
                    counts[fate].append(rows)
                else:
                    dense = np.zeros((2, self._n), dtype=np.int64)
                    dense[:, rows[:, 0]] = rows[:, 1:].T
                    counts[fate].append(dense.ravel().tolist())
        return {"_counts": counts}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the counts from a checkpoint. Both forms of ``state`` are accepted for any number of nodes."""
        self.check_names(state, {"_counts"})
        self._records = [array("q") for _ in range(self._n)]
        for fate, senders in state["_counts"].items():
            for records, saved in zip(self._records, senders, strict=True):
                if len(saved):
                    rows = _to_rows(saved) if isinstance(saved, list) else saved
                    records.frombytes((rows + np.array([self._first_key[fate], 0, 0], np.int64)).tobytes())

    def entries(self) -> Iterator[tuple[Fate, int, int, int, int]]:
        """Yield (fate, sender, destination, messages, bytes) for all counts that are not zero.

        The fate says whether the messages were delivered, or why they were dropped.
        """
        senders = {sender: self._counts_by_fate(sender) for sender in range(self._n) if self._records[sender]}
        for fate in _FATES:
            for sender, counts in senders.items():
                for destination, messages, nbytes in counts[fate].tolist():
                    if messages or nbytes:
                        yield fate, sender, destination, messages, nbytes

    def log_events(
        self, in_flight_messages: Iterable[tuple[int, MessageInfo]], *, omit_zeros: bool = False
    ) -> Iterator[dict[str, Any]]:
        """Yield each sender's message counts, as a ``links`` event for the log file network.jsonl.

        Args:
            in_flight_messages: the (sender, message) pairs that are still queued, being transferred or about
                to arrive.
            omit_zeros: whether to leave out the lists of counts that contain only zeros.

        Yields:
            One dictionary per sender. ``node`` is the sender, and ``to`` lists its destinations. All other
                entries are lists with one count per destination. ``made`` counts all enqueued messages, and
                ``in_flight`` counts those that are still on their way. Each possible outcome of a message,
                such as ``delivered``, has an entry too. The same keys with the suffix ``_bytes`` count bytes.
        """
        in_flight: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        for sender, item in in_flight_messages:
            in_flight[sender].append((item.destination, 1, item.nbytes))
        names = [f"{name}{suffix}" for name in ("made", *_FATES, "in_flight") for suffix in ("", "_bytes")]
        for sender in range(self._n):
            pending = np.array(in_flight.pop(sender, ()), dtype=np.int64).reshape(-1, 3)
            parts = [*self._counts_by_fate(sender).values(), pending]
            rows = np.concatenate(parts)
            destinations, column = np.unique(rows[:, 0], return_inverse=True)
            part = np.repeat(np.arange(1, len(parts) + 1), [len(each) for each in parts])
            table = np.zeros((1 + len(parts), 2, destinations.size), dtype=np.int64)
            for unit in range(2):
                np.add.at(table[:, unit], (part, column), rows[:, 1 + unit])
            table[0] = table.sum(axis=0)
            used = table[0, 0] != 0
            event: dict[str, Any] = {"node": sender, "to": destinations[used].tolist()}
            for name, counts in zip(names, table.reshape(len(names), used.size)[:, used], strict=True):
                if not omit_zeros or counts.any():
                    event[name] = counts.tolist()
            yield event


def _to_rows(dense: list[int]) -> IntArray:
    """Convert n message counts followed by n byte counts to rows of (destination, messages, bytes)."""
    counts = np.array(dense, dtype=np.int64).reshape(2, -1)
    used = (counts[0] != 0) | (counts[1] != 0)
    used[0] |= not used.any()  # Counts that were all undone keep a row, so that they are saved as before.
    return np.column_stack((np.flatnonzero(used), counts[:, used].T))
