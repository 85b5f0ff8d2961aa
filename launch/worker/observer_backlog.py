"""Limit the number of models that wait for the observer, which evaluates the averaged model.

Nodes never wait for the observer themselves. They report each model that they send, and the observer reports
each model that it reads. While the observer is behind, the timekeeper does not advance emulated time, so the
nodes produce no further models. The observer needs nothing from the nodes to catch up, so this pause cannot
cause a deadlock. Jobs in real time send no reports, and are never paused.
"""

from __future__ import annotations

from collections import Counter

from decentral.clock.timekeeper import Timekeeper
from decentral.node.timekeeper_protocol import BacklogChange

MAX_UNREAD = 2
"""Time pauses while the observer has this many unread models of one node.

Snapshots and models for privacy attacks are counted separately, because a node often sends both at once.
"""


class ObserverBacklog:
    """Counts the models of each node that the observer has not read yet."""

    def __init__(self) -> None:
        # A count can be negative for a moment, because the observer's report may overtake the node's report.
        self._unread: Counter[tuple[int, int]] = Counter()
        self._full: set[tuple[int, int]] = set()

    def add(self, report: BacklogChange) -> None:
        """Count a model that a node has sent or that the observer has read."""
        key = report.sender, report.kind
        self._unread[key] += report.change
        if self._unread[key] >= MAX_UNREAD:
            self._full.add(key)
        else:
            self._full.discard(key)

    def is_full(self, timekeeper: Timekeeper) -> bool:
        """Return whether time must pause. Nodes that have left do not count: their models may be lost."""
        return not all(timekeeper.has_left(node) for node, _ in self._full)
