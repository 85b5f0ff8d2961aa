"""Collect what each node can measure about its links, for algorithms with ``measures_links``."""

from __future__ import annotations

from operator import add

from decentral.messages import Measurements, Totals
from decentral.state import Stateful

_NO_TRAFFIC = Totals(0, 0, 0, 0)


class LinkMeter(Stateful):
    """Holds the arrival times and the traffic per peer of every node, until the node receives them."""

    def __init__(self) -> None:
        self._arrivals_ns: dict[int, list[int]] = {}
        self._totals: dict[tuple[int, int], Totals] = {}
        self._changed: dict[int, set[int]] = {}

    def note_arrival(self, receiver: int, at_ns: int) -> None:
        """Record that a message for ``receiver`` has arrived."""
        self._arrivals_ns.setdefault(receiver, []).append(at_ns)

    def count(self, sender: int, receiver: int, traffic: Totals) -> None:
        """Add ``traffic`` to the totals from ``sender`` to ``receiver``."""
        before = self._totals.get((sender, receiver), _NO_TRAFFIC)
        self._totals[sender, receiver] = Totals(*map(add, before, traffic))
        self._changed.setdefault(sender, set()).add(receiver)

    def take(self, node: int, now_ns: int) -> Measurements:
        """Return what has happened on the links of ``node`` since the previous call."""
        ages_ns = [now_ns - at_ns for at_ns in self._arrivals_ns.pop(node, ())]
        peers = sorted(self._changed.pop(node, ()))
        return Measurements(ages_ns, [(peer, self._totals[node, peer]) for peer in peers])
