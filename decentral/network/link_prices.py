"""Share bandwidth among TCP transfers approximately, with work that does not grow with the network.

Proportionally fair rates follow from one price per link: the rate of a transfer is 1 divided by the sum of
the prices on its path (see ``tcp.proportional_rates``). The prices are right if no link is overloaded, and if
every link with a positive price is fully used.

The exact model computes all prices again whenever a transfer starts or ends. This module keeps the prices,
and corrects the price of a link only when the link's load is wrong by more than a tolerance. A correction
changes the loads of neighboring links, which may then need a correction too. But the change is divided among
these links, so it soon falls below the tolerance and spreads no further.

The code uses only basic arithmetic in a fixed order, so its results are bit-identical on all machines. It
avoids the built-in ``sum``, whose rounding depends on the version of Python.
"""

from __future__ import annotations

import math
from heapq import heappop, heappush
from operator import attrgetter
from typing import TYPE_CHECKING, ClassVar

from decentral import INFINITE_NS
from decentral.network.model import NetworkModel
from decentral.network.tcp import ACK_FRACTION, MAX_BPS
from decentral.state import Stateful

if TYPE_CHECKING:
    from decentral.network.bandwidth_sharing import Flow

_end_ns = attrgetter("end_ns")


class LinkPrices(Stateful):
    """Approximate proportionally fair sharing, for the network setting ``sharing_tolerance``.

    The class implements the protocol ``Flows``. A new transfer starts at the current prices. With a tolerance
    t, two rules hold at all times, apart from rounding. The load of a link includes acknowledgments.

    1. The load of every link is at most (1 + t) times its bandwidth.
    2. The load of every link with a positive price is at least (1 - t) times its bandwidth.

    Proof: A load changes only when a transfer starts, ends or gets a new rate, and a bandwidth changes only
    in ``update_limits``. Each of these checks the affected links, and notes those that break a rule. The
    noted links are corrected until none is left, and the new rates apply from the instant of the change. So
    rates that break a rule never carry a bit, even if many transfers start at once on an idle link.

    The corrections end for this reason: A rate differs by at most t / 4 from the rate that the prices give,
    unless a correction is pending. A link that breaks a rule therefore has a wrong price, and its correction
    is a step of coordinate descent on the convex dual problem. Each step lowers the dual objective by a
    minimum amount, and the objective has a lower bound.

    The uplink of node i has the number 2i, and its downlink has the number 2i + 1. So ``link ^ 1`` is the
    link in the opposite direction, which carries the acknowledgments for the transfers on ``link``.

    Args:
        model: the network.
        tolerance: the fraction by which the load of a link may miss its bandwidth.
    """

    NOT_SAVED: ClassVar[str] = "_tolerance _owner _bandwidth _pair"

    def __init__(self, model: NetworkModel, tolerance: float) -> None:
        self._tolerance = tolerance
        self.set_limits(model)
        self._price = [0.0] * (2 * model.n)
        # For each link, the price for a transfer on it. This includes the price of its acknowledgments.
        self._cost = [0.0] * (2 * model.n)
        # For each link, the sum of the rates of its transfers, without acknowledgments.
        self._traffic = [0.0] * (2 * model.n)
        # For each link, its transfers and the other link of each transfer, by Flow.order.
        self._users: list[dict[int, tuple[Flow, int]]] = [{} for _ in range(2 * model.n)]
        # For each sender, its transfers by Flow.order. Transfers that take no time use no link.
        self._sending: list[dict[int, Flow]] = [{} for _ in range(model.n)]
        # The initial value of Flow.remaining, by Flow.order.
        self._bits: dict[int, float] = {}
        # For each sender, a time before which none of its transfers ends.
        self._earliest_ns = [INFINITE_NS] * model.n
        # Heap of (time, sender). An entry is outdated if its time differs from that in _earliest_ns.
        self._ends: list[tuple[int, int]] = []
        # The nodes with a link whose load is outside the tolerance, since the time _changed_ns.
        self._unbalanced: set[int] = set()
        self._changed_ns = 0
        # The transfer that ends next, or None if it has to be looked up.
        self._first: Flow | None = None

    def set_limits(self, model: NetworkModel) -> None:
        self._owner: list[int] = model.link_owner.tolist()
        self._bandwidth = [math.inf] * (2 * model.n)
        self._bandwidth[0::2] = model.uplink_bps.tolist()
        if model.settings.contention == "both":
            self._bandwidth[1::2] = model.downlink_bps.tolist()
        self._pair = model.transfer_cap_bps

    def update_limits(self, now_ns: int, model: NetworkModel) -> None:
        self._begin_change(now_ns)
        self.set_limits(model)
        for up in range(0, len(self._users), 2):
            for flow, down in self._users[up].values():
                flow.cap = self._compute_cap(flow, up, down)
                rate = self._compute_rate(flow, up, down)
                if flow.end_ns > now_ns:
                    self._set_rate(flow, rate)
                else:  # the transfer still ends at this instant
                    flow.rate = rate
        # Add the rates up again, because subtracting an unlimited rate would leave a large rounding error.
        self._traffic = [self._sum_rates(link) for link in range(len(self._users))]
        for node in range(model.n):
            self._check_node(node)

    def add(self, now_ns: int, flow: Flow) -> None:
        self._begin_change(now_ns)
        sender, order = flow.sender, flow.order
        self._sending[sender][order] = flow
        self._bits[order] = flow.remaining
        up, down = 2 * self._owner[sender], 2 * self._owner[flow.item.destination] + 1
        flow.cap = self._compute_cap(flow, up, down)
        flow.settled_ns = now_ns
        if not flow.remaining or down == up + 1 or self._is_unlimited(flow, up, down):
            flow.end_ns = now_ns
            self._schedule_end(flow)
            return
        self._users[up][order] = flow, down
        self._users[down][order] = flow, up
        self._set_rate(flow, self._compute_rate(flow, up, down))
        self._add_traffic(up, down, flow.rate)

    def next_ns(self) -> int:
        flow = self._first or self._find_first()
        end_ns = INFINITE_NS if flow is None else flow.end_ns
        # The correction is an event just after the change, so that it covers all changes of that instant.
        # Correcting the prices right here would make the results depend on how often this method is called.
        return min(end_ns, self._changed_ns + 1) if self._unbalanced else end_ns

    def pop(self) -> Flow | None:
        flow = self._first or self._find_first()
        if flow is None or (self._unbalanced and flow.end_ns > self._changed_ns):
            self._correct_prices()
            return None
        self.abort(flow.end_ns, flow)
        return flow

    def abort(self, now_ns: int, flow: Flow) -> None:
        self._begin_change(now_ns)
        del self._sending[flow.sender][flow.order]
        flow.remaining = self._bits.pop(flow.order)  # TcpConnections reads the size of the window from it
        up = 2 * self._owner[flow.sender]
        if (entry := self._users[up].pop(flow.order, None)) is not None:
            del self._users[entry[1]][flow.order]
            self._add_traffic(up, entry[1], -flow.rate)

    def _begin_change(self, now_ns: int) -> None:
        """Prepare for a change at ``now_ns``, by making any correction that earlier changes need."""
        if self._unbalanced and self._changed_ns < now_ns:
            self._correct_prices()
        self._changed_ns = now_ns
        self._first = None

    def _pair_bps(self, flow: Flow) -> float:
        """Return the bandwidth limit between the sender and the receiver of ``flow``."""
        return math.inf if self._pair is None else float(self._pair.item(flow.sender, flow.item.destination))

    def _is_unlimited(self, flow: Flow, up: int, down: int) -> bool:
        """Return whether no bandwidth limits the data of ``flow``, whose links are ``up`` and ``down``."""
        return self._bandwidth[up] == self._bandwidth[down] == math.inf == self._pair_bps(flow)

    def _compute_cap(self, flow: Flow, up: int, down: int) -> float:
        """Return the rate that ``flow`` would have if it were alone on the links ``up`` and ``down``."""
        bandwidth = self._bandwidth
        acknowledged_bps = min(bandwidth[up ^ 1], bandwidth[down ^ 1]) / ACK_FRACTION
        return min(bandwidth[up], bandwidth[down], acknowledged_bps, self._pair_bps(flow), MAX_BPS)

    def _compute_rate(self, flow: Flow, up: int, down: int) -> float:
        """Return the rate of ``flow`` at the current prices of the links ``up`` and ``down``."""
        cost = self._cost[up] + self._cost[down]
        return 1 / cost if cost * flow.cap > 1 else flow.cap

    def _set_rate(self, flow: Flow, rate: float) -> None:
        """Change the rate of ``flow`` from the time of the latest change on."""
        flow.set_rate(self._changed_ns, rate)
        if flow.end_ns <= self._changed_ns:  # rounding has used up the last bits
            flow.end_ns = self._changed_ns + 1
        self._schedule_end(flow)

    def _schedule_end(self, flow: Flow) -> None:
        """Make sure that ``_find_first`` looks at the sender of ``flow`` no later than the flow's end."""
        if flow.end_ns < self._earliest_ns[flow.sender]:
            self._earliest_ns[flow.sender] = flow.end_ns
            heappush(self._ends, (flow.end_ns, flow.sender))

    def _find_first(self) -> Flow | None:
        """Return the transfer that ends next at the current rates, or None if there is none."""
        while self._ends:
            at_ns, sender = self._ends[0]
            if at_ns != self._earliest_ns[sender]:
                heappop(self._ends)
                continue
            flows = self._sending[sender].values()
            first = min(flows, key=_end_ns, default=None)
            if first is not None and first.end_ns == at_ns:
                self._first = first
                return first
            heappop(self._ends)
            self._earliest_ns[sender] = INFINITE_NS
            if first is not None:
                self._schedule_end(first)
        return None

    def _add_traffic(self, up: int, down: int, rate: float) -> None:
        """Add ``rate`` to the traffic on the links ``up`` and ``down``, and check their loads."""
        for link in up, down:
            self._traffic[link] = self._traffic[link] + rate if self._users[link] else 0.0
            self._check_node(link >> 1)

    def _sum_rates(self, link: int) -> float:
        """Return the sum of the rates of the transfers on ``link``, free of accumulated rounding errors."""
        return math.fsum(flow.rate for flow, _ in self._users[link].values())

    def _check_node(self, node: int) -> None:
        """Note whether the uplink or the downlink of ``node`` needs a new price."""
        if self._needs_price(2 * node) or self._needs_price(2 * node + 1):
            self._unbalanced.add(node)
        else:
            self._unbalanced.discard(node)

    def _needs_price(self, link: int) -> bool:
        """Return whether ``link`` is overloaded, or has a positive price although it is not fully used."""
        excess = (self._traffic[link] + ACK_FRACTION * self._traffic[link ^ 1]) / self._bandwidth[link] - 1
        return excess > self._tolerance or (excess < -self._tolerance and self._price[link] > 0)

    def _correct_prices(self) -> None:
        """Correct prices until the loads of all links are within the tolerance."""
        self._first = None
        while self._unbalanced:
            nodes = sorted(self._unbalanced)
            self._unbalanced.clear()
            for node in nodes:
                for link in 2 * node, 2 * node + 1:
                    if self._needs_price(link):
                        self._set_price(link, self._find_price(link))
                        # Only rounding errors in the traffic can make the new price look wrong. No price
                        # would remove them, so the loop would never end.
                        if self._needs_price(link):
                            for each in link, link ^ 1:
                                self._traffic[each] = self._sum_rates(each)

    def _find_price(self, link: int) -> float:
        """Return the price at which ``link`` is fully used, or 0 if it is not fully used at any price.

        The prices of the other links stay fixed. The search applies Newton's method to 1 / load, which is
        linear in the price if the link is the only bottleneck. It bisects if a step leaves the known range.
        """
        bandwidth, cost, opposite_price = self._bandwidth[link], self._cost, self._price[link ^ 1]
        data, acknowledged = self._users[link].values(), self._users[link ^ 1].values()
        if bandwidth == math.inf:
            return 0.0
        # Each transfer adds at most 1 / price to the load, so the price `high` is too high.
        low, high = -1.0, 2 * (len(data) + len(acknowledged)) / bandwidth
        price = min(self._price[link], high)
        while True:
            load = slope = 0.0
            for users, weight, own_cost in (
                (data, 1.0, price + ACK_FRACTION * opposite_price),
                (acknowledged, ACK_FRACTION, opposite_price + ACK_FRACTION * price),
            ):
                for flow, other in users:
                    total = own_cost + cost[other]
                    if total * flow.cap > 1:
                        used = weight / total
                        load += used
                        slope += used * used
                    else:
                        load += weight * flow.cap
            excess = load / bandwidth - 1
            if abs(excess) <= self._tolerance / 4 or (excess < 0 and not price):
                return price
            low, high = (price, high) if excess > 0 else (low, price)
            price = max(0.0, price + load * excess / slope) if slope else 0.0
            if not low < price < high:
                price = (max(0.0, low) + high) / 2

    def _set_price(self, link: int, price: float) -> None:
        """Set the price of ``link``, and change the rates that are then wrong by over a quarter tolerance."""
        cost, traffic, opposite = self._cost, self._traffic, link ^ 1
        self._price[link] = price
        cost[link] = price + ACK_FRACTION * self._price[opposite]
        cost[opposite] = self._price[opposite] + ACK_FRACTION * price
        slack = self._tolerance / 4
        for own in link, opposite:
            own_cost = cost[own]
            for flow, other in self._users[own].values():
                total = own_cost + cost[other]  # this is _compute_rate, inlined for speed
                rate = 1 / total if total * flow.cap > 1 else flow.cap
                change = rate - flow.rate
                if abs(change) > slack * rate:
                    self._set_rate(flow, rate)
                    traffic[own] += change
                    traffic[other] += change
                    self._unbalanced.add(other >> 1)
        self._unbalanced.add(link >> 1)
