"""The links of an emulated network that changes over time."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import compress
from operator import attrgetter
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from decentral import IntArray
from decentral.messages import Fate, MessageInfo, QueueRule
from decentral.network.bandwidth_sharing import Flow
from decentral.network.conditions import Conditions
from decentral.network.links import Arrival, Links
from decentral.network.packets import PacketFlows
from decentral.network.tcp import GIVE_UP_NS
from decentral.network.timeline import Timeline

_get_order = attrgetter("order")


class ChangingLinks(Links):
    """The send queues and flows of an emulated network whose links change over time.

    When a link goes down, its transfers are interrupted. Each interrupted message returns to the head of its
    send queue, where it can be replaced or dropped like any queued message. When the link is back, the
    message is sent again from the beginning. Meanwhile, the sender sends to the destinations that it can
    reach.

    A message that was completely sent before the link went down still arrives.

    Args:
        timeline: the network conditions over time.
        traced_ns: transfers that start before this time are recorded in ``transfers``.
    """

    NOT_SAVED: ClassVar[str] = f"{Links.NOT_SAVED} _timeline _now"

    def __init__(self, timeline: Timeline, traced_ns: int = 0) -> None:
        self._timeline = timeline
        # The current state of the network.
        self._now = Conditions(timeline)
        super().__init__(timeline.network, traced_ns)
        self._keeps_order = True
        # The number of times in changes_ns that have passed.
        self._changes = 0
        # The (sender, sequence) of interrupted messages that were already reported in `started`.
        self._told: set[tuple[int, int]] = set()
        self._set_limits()

    @property
    def changes_ns(self) -> Sequence[int]:
        """The times at which the network changes. The caller must call ``change`` at each of them."""
        return self._timeline.changes_ns

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the state from a checkpoint, and recompute the network conditions at that time."""
        super().restore(state)
        # A stored checkpoint may also have counted the contacts of offline nodes.
        self._changes = min(self._changes, bisect_right(self.changes_ns, self._now_ns))
        self._now.move_to(self.changes_ns[self._changes - 1] if self._changes else 0)
        self._set_limits()

    def change(self, now_ns: int, rules: Sequence[QueueRule]) -> None:
        """Apply the conditions that start at ``now_ns``, and interrupt or start transfers as needed."""
        self._advance_time(now_ns)
        self._changes = bisect_right(self.changes_ns, now_ns)
        self._record_bandwidths(now_ns)
        network = self._now.network
        self._now.move_to(now_ns)
        may_start = self._now.list_reconnected_senders()
        has_returns = bool(may_start)
        may_start |= self._take_down(now_ns, rules)
        if self._now.network is not network:
            self._flows.update_limits(now_ns, self._now.network)
            self._latency_ns = self._now.network.latency_ns
        if has_returns:
            self._bring_back(now_ns)
        self._start_senders(now_ns, may_start)

    def _record_bandwidths(self, now_ns: int) -> None:
        if self.usage is not None:
            self.usage.add_period(now_ns, self._now.network)

    def _take_down(self, now_ns: int, rules: Sequence[QueueRule]) -> set[int]:
        """Interrupt the transfers on links that are down, and return their senders."""
        flows = self._list_cut_transfers()
        for flow in flows:
            self._interrupt_transfer(now_ns, flow)
            self._requeue(flow, rules[flow.sender], is_told=not self._settings.abort_on_flush)
        return {flow.sender for flow in flows}

    def _bring_back(self, now_ns: int) -> None:
        """Continue the transfers on the links that have come back. Flows have none."""

    def _list_cut_transfers(self) -> list[Flow]:
        """Return the transfers that hold a slot although their link is down, each sender's newest first."""
        flows = []
        nodes, is_cut = self._now.changed_nodes, self._now.cut
        for sender in compress(range(self.model.n), self._active):
            active = self._active[sender]
            if sender in nodes or not active.keys().isdisjoint(nodes):
                cut = [flow for receiver, flow in active.items() if is_cut[sender, receiver]]
                flows += sorted(cut, key=_get_order, reverse=True)
        return flows

    def _start_senders(self, now_ns: int, senders: Iterable[int]) -> None:
        for sender in sorted(senders):
            if self._queues[sender]:
                self._start_transfers(now_ns, sender)

    def _set_limits(self) -> None:
        self._flows.set_limits(self._now.network)
        self._latency_ns = self._now.network.latency_ns

    def _requeue(self, flow: Flow, rule: QueueRule, *, is_told: bool) -> None:
        """Put the message of an interrupted transfer back at the head of the send queue.

        With the ``rule`` ``"newest"``, the message is dropped instead if the queue has a newer message for
        the same destination and fragment. ``is_told`` says whether the transfer was reported in ``started``.
        """
        sender, item, queue = flow.sender, flow.item, self._queues[flow.sender]
        if is_told and not flow.lost:
            self._told.add((sender, item.sequence))
        if rule == "newest" and queue.has_rival(item):
            self._count_dropped(sender, (item,), "dropped_superseded")
        else:
            queue.put_back(item)

    def _mark_committed(self, sender: int, sequence: int) -> None:
        if (sender, sequence) in self._told:  # the receiver already has the payload
            self._told.remove((sender, sequence))
        else:
            super()._mark_committed(sender, sequence)

    def _can_start(self, sender: int, destination: int) -> bool:
        """Return whether a transfer can start now, which also requires that its link is up."""
        return super()._can_start(sender, destination) and not self._now.cut[sender, destination]


class ChangingPacketLinks(ChangingLinks):
    """The send queues and TCP connections of an emulated network whose links change over time.

    An outage pauses a connection. Meanwhile, its transfer does not count toward the limits on simultaneous
    transfers. The transfer continues as soon as its link is back, even beyond these limits.

    A connection is reset when a contact ends, when a node goes offline, and after an outage of 925 s. Its
    unreceived messages then return to the send queue, like interrupted flows. A message whose last byte had
    left stays counted as sent, like a lost one, and does not count again.
    """

    _packets: PacketFlows

    def __init__(self, timeline: Timeline, traced_ns: int = 0) -> None:
        super().__init__(timeline, traced_ns)
        # The paused transfers by sender and destination.
        self._paused: dict[tuple[int, int], Flow] = {}
        # When each paused connection gives up, and its sender's rule. The earliest comes first.
        self._deadlines: dict[tuple[int, int], tuple[int, QueueRule]] = {}
        # The (sender, sequence) of the messages that have returned although they count as sent.
        self._counted: set[tuple[int, int]] = set()

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore({"_deadlines": {}, "_counted": set(), **state})
        if "_deadlines" not in state:  # The checkpoint comes from a time when connections were never reset.
            rows = self._packets.find_connections(range(self.model.n))
            self._set_deadlines(self._now_ns, self._paused.values(), rows, ["backlog"] * self.model.n)

    def next_event(self) -> tuple[int, int]:
        event = super().next_event()
        if self._deadlines and not self._closed:
            return min(event, (self._first_deadline_ns, 3))
        return event

    def step(self, event: tuple[int, int] | None = None, until_ns: int = 0) -> list[Arrival]:
        if not self._deadlines:
            return super().step(event, until_ns)
        at_ns, event_class = event or self.next_event()
        if not event_class or at_ns < self._first_deadline_ns:
            return super().step((at_ns, event_class), min(until_ns, self._first_deadline_ns))
        self._advance_time(at_ns)
        is_reset = np.zeros(self._now.cut.shape, bool)
        rules = {}
        for pair, (deadline_ns, rule) in self._deadlines.items():
            if deadline_ns <= at_ns:
                is_reset[pair] = True
                rules[pair[0]] = rule
        self._reset(at_ns, self._packets.find_connections(rules.keys()), is_reset, rules)
        return []

    @property
    def _first_deadline_ns(self) -> int:
        return next(iter(self._deadlines.values()))[0]

    def _take_down(self, now_ns: int, rules: Sequence[QueueRule]) -> set[int]:
        """Pause the transfers on links that are down, and reset the connections that have ended."""
        flows = self._list_cut_transfers()
        for flow in flows:
            self._release_slot(now_ns, flow.sender, flow.item.destination)
            self._paused[flow.sender, flow.item.destination] = flow
        rows = self._packets.find_connections(self._now.changed_nodes)
        if self._now.has_resets():
            self._reset(now_ns, rows, self._now.is_reset, rules)
        paused = [flow for flow in flows if (flow.sender, flow.item.destination) in self._paused]
        self._set_deadlines(now_ns, paused, rows, rules)
        return {flow.sender for flow in flows}

    def _set_deadlines(
        self, now_ns: int, paused: Iterable[Flow], rows: IntArray, rules: Sequence[QueueRule]
    ) -> None:
        """Start the timers of ``paused``, and of the cut connections in ``rows`` with unreceived messages."""
        for flow in (*paused, *self._packets.select_unreceived(rows, self._now.cut)):
            pair = flow.sender, flow.item.destination
            self._deadlines.setdefault(pair, (now_ns + GIVE_UP_NS, rules[flow.sender]))

    def _bring_back(self, now_ns: int) -> None:
        is_back = self._now.is_back
        self._deadlines = {pair: value for pair, value in self._deadlines.items() if not is_back[pair]}
        for pair in [pair for pair in self._paused if is_back[pair]]:
            self._take_slot(now_ns, self._paused.pop(pair))
        rows = self._packets.find_connections(self._now.changed_nodes)
        self._packets.continue_connections(now_ns, rows, is_back)

    def _reset(
        self,
        now_ns: int,
        rows: IntArray,
        is_reset: NDArray[np.bool_],
        rules: Sequence[QueueRule] | Mapping[int, QueueRule],
    ) -> None:
        """Close the connections in ``is_reset``, which are among ``rows``, and requeue their messages."""
        returning = {flow for pair, flow in self._paused.items() if is_reset[pair]}
        returning.update(self._packets.select_unreceived(rows, is_reset))
        for flow in sorted(returning, key=_get_order, reverse=True):
            has_left = self._paused.get((flow.sender, flow.item.destination)) is not flow
            if has_left:
                self._packets.abort(now_ns, flow)
                self._counted.add((flow.sender, flow.item.sequence))
                self._revoke_transfer(flow)
            else:
                self._interrupt_transfer(now_ns, flow)
            self._requeue(flow, rules[flow.sender], is_told=has_left or not self._settings.abort_on_flush)
        self._packets.reset_connections(rows, is_reset)
        self._deadlines = {pair: value for pair, value in self._deadlines.items() if not is_reset[pair]}

    def _revoke_transfer(self, flow: Flow) -> None:
        """Correct the record of a transfer whose last byte has left, but that will not be delivered."""
        for index in reversed(range(len(self.transfers) if flow.start_ns < self._traced_ns else 0)):
            transfer = self.transfers[index]
            if transfer[:3] == (flow.sender, flow.item, flow.start_ns):
                self.transfers[index] = transfer._replace(outcome="aborted")
                return

    def _count_sent(self, sender: int, item: MessageInfo) -> None:
        if (sender, item.sequence) in self._counted:
            self._counted.remove((sender, item.sequence))
        else:
            super()._count_sent(sender, item)

    def _count_dropped(self, sender: int, items: Collection[MessageInfo], fate: Fate) -> None:
        for item in items:
            if (sender, item.sequence) in self._counted:
                self._counted.remove((sender, item.sequence))
                self._record_drop(fate, sender, item)
            else:
                super()._count_dropped(sender, (item,), fate)

    def _set_limits(self) -> None:
        super()._set_limits()
        self._packets.set_cut(self._now.cut)

    def _transmitting_flows(self, sender: int) -> list[Flow]:
        paused = (flow for flow in self._paused.values() if flow.sender == sender)
        return [*super()._transmitting_flows(sender), *paused]

    def _release_slot(self, now_ns: int, sender: int, destination: int) -> None:
        if self._paused.pop((sender, destination), None) is None:
            super()._release_slot(now_ns, sender, destination)


def create_changing_links(timeline: Timeline, traced_ns: int = 0) -> ChangingLinks:
    """Return the links of ``timeline``, with packets or with flows."""
    return (ChangingPacketLinks if timeline.network.settings.tcp else ChangingLinks)(timeline, traced_ns)
