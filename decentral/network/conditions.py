"""Follow the state of a network through the changes of its timeline."""

from __future__ import annotations

from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING, Protocol

import numpy as np

from decentral.network.intervals import ActiveIntervals
from decentral.network.link_blocks import Block, Mask, list_blocks
from decentral.network.shaped_network import ShapedNetwork

if TYPE_CHECKING:
    from collections.abc import Sequence

    from decentral.network.contacts import Contacts, RadioBandwidths
    from decentral.network.model import NetworkModel
    from decentral.network.periods import ResolvedPeriod, Stage


class NetworkChanges(Protocol):
    """The attributes of a ``Timeline`` that determine the state of its network."""

    network: NetworkModel
    stages: Sequence[Stage]
    stages_ns: list[int]
    shaping: list[ResolvedPeriod]
    cutting: list[ResolvedPeriod]
    contacts: Contacts | None
    radio: RadioBandwidths | None


class Conditions:
    """The state of a timeline's network at one time, which is 0 at first.

    ``move_to`` updates the matrices in place, and only in the rows and columns of the nodes that change.
    Every user of a timeline therefore needs its own ``Conditions``.

    Attributes:
        cut: which links are down, with shape (n, n).
        broken: which of these links are down because a node is offline or out of range.
        is_back: which links have come back in the last move.
        is_reset: which links have become ``broken`` in the last move.
        changed_nodes: a set that has at least one end of each link that the last move has changed.
    """

    def __init__(self, timeline: NetworkChanges) -> None:
        n = self._n = timeline.network.n
        self._timeline = timeline
        self._intervals = ActiveIntervals([each.span_ns for each in timeline.cutting])
        # The number of active periods that take each node offline.
        self._absences = np.zeros(n, np.int32)
        # The number of active periods that cut each link. A period counts in only one of the two directions.
        self._cuts = None
        if any(each.period.cut for each in timeline.cutting):
            self._cuts = np.zeros((n, n), np.int32)
        self.cut = np.zeros((n, n), bool)
        self.broken = np.zeros((n, n), bool)
        self.is_back = np.zeros((n, n), bool)
        self.is_reset = np.zeros((n, n), bool)
        self.changed_nodes: set[int] = set()
        # The blocks in which ``is_back`` and ``is_reset`` have entries.
        self._back_blocks: list[Block] = []
        self._reset_blocks: list[Block] = []
        self._at_ns = 0
        self._stage = -1
        self.move_to(0)

    @property
    def network(self) -> NetworkModel:
        """The bandwidths and latencies until the next move. The object stays the same while they do."""
        return self._shaped.network

    def move_to(self, at_ns: int) -> None:
        """Change to the state at the time ``at_ns``, which may also be earlier than the current time."""
        timeline = self._timeline
        nodes = self._count_outages(at_ns)
        stage = bisect_right(timeline.stages_ns, at_ns) - 1
        if stage != self._stage:
            self._stage = stage
            self._shaped = ShapedNetwork(timeline.stages[stage].network, timeline.shaping, timeline.radio)
            nodes.update(range(self._n))
        nodes |= self._shaped.move_to(at_ns)
        if timeline.contacts is not None:
            nodes |= timeline.contacts.find_changed_nodes(self._at_ns, at_ns)
        self._at_ns = at_ns
        while self._back_blocks:
            self.is_back[self._back_blocks.pop()] = False
        while self._reset_blocks:
            self.is_reset[self._reset_blocks.pop()] = False
        self.changed_nodes = nodes
        for block in list_blocks(nodes, self._n):
            self._update_links(block)

    def list_reconnected_senders(self) -> set[int]:
        """Return the senders of the links that have come back in the last move."""
        is_reconnected = np.zeros(self._n, bool)
        for block in self._back_blocks:
            is_reconnected[block.senders] |= self.is_back[block].any(axis=1)
        return {*np.flatnonzero(is_reconnected).tolist()}

    def has_resets(self) -> bool:
        """Return whether any link has become ``broken`` in the last move."""
        return bool(self._reset_blocks)

    def _count_outages(self, at_ns: int) -> set[int]:
        """Count the absences and cuts that start or end until ``at_ns``, and return their nodes."""
        self._intervals.move_to(at_ns)
        nodes: set[int] = set()
        for index, step in self._intervals.changed.items():
            each = self._timeline.cutting[index]
            nodes |= each.cover
            if each.period.away:
                self._absences[each.nodes] += step
            if each.period.cut and self._cuts is not None:
                fewer, more = sorted((each.nodes, each.to), key=np.count_nonzero)
                self._cuts[fewer] += step * more
        return nodes

    def _update_links(self, block: Block) -> None:
        timeline = self._timeline
        is_offline = self._absences > 0
        broken: Mask = is_offline[block.senders, None] | is_offline[block.receivers]
        if timeline.contacts is not None:
            broken |= block.read_symmetric(partial(timeline.contacts.out_of_range, self._at_ns, size=self._n))
        cut = self._shaped.find_outages(block)
        cut |= broken
        cut |= timeline.stages[self._stage].cut[block]
        if self._cuts is not None:
            cut |= self._cuts[block] > 0
            cut |= self._cuts.T[block] > 0
        is_back = self.cut[block] & ~cut
        if is_back.any():
            self.is_back[block] |= is_back
            self._back_blocks.append(block)
        is_reset = broken & ~self.broken[block]
        if is_reset.any():
            self.is_reset[block] |= is_reset
            self._reset_blocks.append(block)
        self.cut[block] = cut
        self.broken[block] = broken
