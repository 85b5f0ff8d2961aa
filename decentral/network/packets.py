"""Send messages as bursts of TCP packets, through a queue in front of each downlink (``network.queue_ms``).

Each ordered pair of nodes has one connection. A burst takes three events:

1. It has *left* when the sender's uplink has sent it. A connection has one burst at a time on the uplink, so
   the connections take turns, as with Linux's small queues. The burst then joins the queue of the receiver's
   downlink, unless that queue is full (tail drop) or the burst is lost at random.
2. It is *received* when the downlink has sent it. Messages are delivered in order, one latency after their
   last missing burst. The acknowledgment waits in the queue of the sender's downlink, and is never dropped.
3. It is *acknowledged* one round trip later. Bursts that were sent before it and are missing then count as
   lost (RFC 8985), and are sent again. Without such an acknowledgment, a timer sends them again.
"""

from __future__ import annotations

import hashlib
from collections import deque
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from math import ceil, inf
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from decentral import INFINITE_NS, NS_PER_S
from decentral.network.bandwidth_sharing import Flow, Flows
from decentral.network.congestion import Congestion
from decentral.network.model import NetworkModel
from decentral.network.tcp import FRAME_BYTES, HEADER_BYTES, PAYLOAD_BYTES, RTO_MIN_NS
from decentral.state import Stateful

BURST_NS = 1_000_000
MIN_BURST_PACKETS = 2
"""A burst fills the slowest link of its path for this long, and has at least this size, as in Linux."""
_LEFT, _RECEIVED, _ACKNOWLEDGED, _TIMER = range(4)
_NS_PER_BYTE_AT_ONE_BPS = 8 * NS_PER_S


@dataclass(slots=True, eq=False)
class Parcel:
    """One message in a connection's stream of bytes. The sizes include the packets' headers.

    Attributes:
        flow: the message's transfer, or None if the transfer was aborted.
        unsent: the bytes that have not been put into a burst.
        missing: the bytes that the receiver lacks.
    """

    flow: Flow | None
    unsent: int
    missing: int


@dataclass(slots=True, eq=False)
class Burst:
    """Consecutive packets of one message.

    Attributes:
        parcel: the message.
        size: the bytes of the packets.
        packets: their number.
        is_last: whether the burst is the first transmission of the end of its message.
        is_lost: whether the burst will be lost at random.
        number: counts the bursts that the connection has sent.
        sent_ns: when the burst was handed to the uplink.
        link_ns: when the link that the burst or its acknowledgment is on will have sent it.
    """

    parcel: Parcel
    size: int
    packets: int
    is_last: bool = False
    is_lost: bool = False
    number: int = 0
    sent_ns: int = 0
    link_ns: float = 0.0


@dataclass(slots=True, eq=False)
class Connection:
    """The TCP connection from one node to another. Checkpoints store the fields.

    Attributes:
        sender, receiver: the two nodes.
        congestion: the window and the timeouts.
        random: the state of the random numbers for packet loss.
        parcels: the messages that have not been received, in order. Only the last can have unsent bytes.
        dropped: the bursts that were dropped, as long as the sender does not know it.
        to_resend: the bursts that the sender knows to be lost.
        in_flight: the packets that the sender believes to be under way.
        peak: the most packets in flight since the last pause. Slow start stops at twice this number.
        sent: the number of the latest burst.
        full_at: the value of ``sent`` when the window last kept the connection from sending.
        reduced_at: the value of ``sent`` when the window was last reduced. Earlier losses do not count again.
        expected: the number of bursts that are under way and will be acknowledged.
        active_ns: when a burst last left.
        timer_ns: when the dropped bursts are sent again without an acknowledgment, or -1.
        has_probed: whether a probe was sent since the last acknowledgment (RFC 8985, 7).
        pair_free_ns: when the bandwidth between the two nodes allows the current burst to have left.
        is_busy: whether a burst is on the uplink.
    """

    sender: int
    receiver: int
    congestion: Congestion
    random: int
    parcels: deque[Parcel] = field(default_factory=deque)
    dropped: deque[Burst] = field(default_factory=deque)
    to_resend: deque[Burst] = field(default_factory=deque)
    in_flight: int = 0
    peak: int = 0
    sent: int = 0
    full_at: int = -1
    reduced_at: int = 0
    expected: int = 0
    active_ns: int = 0
    timer_ns: int = -1
    has_probed: bool = False
    pair_free_ns: float = 0.0
    is_busy: bool = False


class PacketFlows(Flows, Stateful):
    """The transfers of a network with queues. ``pop`` returns a transfer when its last byte has left.

    Args:
        model: the network.

    Attributes:
        received: the transfers whose last missing byte has passed the receiver's downlink. The caller removes
            them after each ``pop``.
        cut: which links are down, with shape (n, n), or None if links never go down. Their connections pause.
    """

    NOT_SAVED: ClassVar[str] = "_model _owner _up _down _queue_ns _max_window _loss_below _key cut"

    def __init__(self, model: NetworkModel) -> None:
        settings = model.settings
        assert settings.queue_ms is not None
        self._queue_ns = settings.queue_ms * 1e6
        self._max_window = (settings.tcp_window_bytes or inf) / PAYLOAD_BYTES
        self._loss_below = round(settings.loss * 2**64)
        self._key = model.seeds.integer("network/packets").to_bytes(8, "little")
        self._owner: list[int] = model.link_owner.tolist()
        self.set_limits(model)
        self.received: list[Flow] = []
        self.cut: NDArray[np.bool_] | None = None
        self._connections: dict[int, Connection] = {}
        self._up_free_ns = [0.0] * model.n
        self._down_free_ns = [0.0] * model.n
        self._events: list[tuple[int, int, int, Connection, Burst]] = []
        self._order = 0

    def set_limits(self, model: NetworkModel) -> None:
        self._model = model
        # The nanoseconds that each link needs for a byte.
        self._up: list[float] = (_NS_PER_BYTE_AT_ONE_BPS / model.uplink_bps).tolist()
        self._down: list[float] = (_NS_PER_BYTE_AT_ONE_BPS / model.downlink_bps).tolist()

    def add(self, now_ns: int, flow: Flow) -> None:
        connection = self._get_connection(flow.sender, flow.item.destination)
        if not connection.in_flight and connection.sent:
            pause_ns = now_ns - connection.active_ns
            connection.congestion.skip_pause(pause_ns)
            if self._model.settings.tcp_slow_start_after_idle:
                connection.congestion.restart(pause_ns)
            connection.peak = 0
        size = int(flow.remaining) // 8
        parcel = Parcel(flow, size, size)
        connection.parcels.append(parcel)
        if size and self._owner[flow.sender] != self._owner[connection.receiver]:
            self._send(now_ns, connection)
        else:  # An empty message, or one within a host, uses no link.
            parcel.unsent = parcel.missing = 0
            self._schedule(now_ns, _LEFT, connection, Burst(parcel, 0, 0, is_last=True))

    def next_ns(self) -> int:
        return self._events[0][0] if self._events else INFINITE_NS

    def pop(self) -> Flow | None:
        now_ns, _, kind, connection, burst = heappop(self._events)
        if kind == _LEFT:
            return self._leave(now_ns, connection, burst)
        if kind == _RECEIVED:
            self._receive(now_ns, connection, burst)
        elif kind == _ACKNOWLEDGED:
            self._acknowledge(now_ns, connection, burst)
        elif now_ns == connection.timer_ns:
            self._expire_timer(now_ns, connection)
        return None

    def abort(self, now_ns: int, flow: Flow) -> None:
        """Send no further bytes of ``flow``. The receiver discards those that are already in the stream."""
        for parcel in self._get_connection(flow.sender, flow.item.destination).parcels:
            if parcel.flow is flow:
                parcel.flow = None
                parcel.missing -= parcel.unsent
                parcel.unsent = 0

    def list_unreceived(self) -> list[Flow]:
        """Return the transfers that have started to send, and have not been received."""
        parcels = (parcel for connection in self._connections.values() for parcel in connection.parcels)
        return [parcel.flow for parcel in parcels if parcel.flow is not None]

    def continue_connections(self, now_ns: int, is_back: NDArray[np.bool_]) -> None:
        """Continue the connections whose links have just come back. ``is_back`` has the shape of ``cut``."""
        for connection in self._connections.values():
            if connection.parcels and is_back[connection.sender, connection.receiver]:
                self._send(now_ns, connection)
                self._set_timer(now_ns, connection)

    def _get_connection(self, sender: int, receiver: int) -> Connection:
        """Return the connection between two nodes. It is open from the start, and knows its round trip."""
        index = sender * self._model.n + receiver
        if index not in self._connections:
            round_trip_ns = self._model.round_trip_ns.item(sender, receiver)
            congestion = Congestion(round_trip_ns, round_trip_ns / 2)
            digest = hashlib.blake2b(b"%d" % index, key=self._key, digest_size=8).digest()
            self._connections[index] = Connection(sender, receiver, congestion, int.from_bytes(digest))
        return self._connections[index]

    def _schedule(self, at_ns: float, kind: int, connection: Connection, burst: Burst) -> None:
        self._order += 1
        heappush(self._events, (ceil(at_ns), self._order, kind, connection, burst))

    # The sender

    def _send(self, now_ns: int, connection: Connection, *, is_forced: bool = False) -> None:
        """Put the connection's next burst on the uplink if the window allows it, or if ``is_forced``."""
        if connection.is_busy or (self.cut is not None and self.cut[connection.sender, connection.receiver]):
            return
        if not connection.to_resend and not (connection.parcels and connection.parcels[-1].unsent):
            return
        allowed = int(min(connection.congestion.window, self._max_window)) - connection.in_flight
        if allowed <= 0:
            connection.full_at = connection.sent
            if not is_forced:
                return
        uplink = self._owner[connection.sender]
        burst = self._cut_burst(connection, max(1, allowed))
        connection.is_busy = True
        connection.sent += 1
        connection.in_flight += burst.packets
        connection.peak = max(connection.peak, connection.in_flight)
        burst.number = connection.sent
        burst.sent_ns = now_ns
        end_ns = max(now_ns, self._up_free_ns[uplink]) + burst.size * self._up[uplink]
        self._up_free_ns[uplink] = burst.link_ns = end_ns
        if self._model.pair_bps is not None:
            connection.pair_free_ns = now_ns + burst.size * _get_pair_ns(self._model, connection)
            end_ns = max(end_ns, connection.pair_free_ns)
        self._schedule(end_ns, _LEFT, connection, burst)

    def _cut_burst(self, connection: Connection, allowed: int) -> Burst:
        """Return the next burst, with at most ``allowed`` packets. Lost packets come before new ones."""
        packet_ns = FRAME_BYTES * max(self._get_sending_ns(connection), self._down[connection.receiver])
        if allowed > MIN_BURST_PACKETS and allowed * packet_ns > BURST_NS:
            allowed = max(MIN_BURST_PACKETS, int(BURST_NS / packet_ns))
        lost = connection.to_resend[0] if connection.to_resend else None
        parcel = connection.parcels[-1] if lost is None else lost.parcel
        available = parcel.unsent if lost is None else lost.size
        packets = min(allowed, -(-available // FRAME_BYTES))
        is_lost = False
        if self._loss_below:
            survivors = self._count_survivors(connection, packets)
            is_lost = not survivors
            packets = max(1, survivors)
        size = min(available, packets * FRAME_BYTES)
        if lost is None:
            parcel.unsent -= size
            return Burst(parcel, size, packets, not parcel.unsent, is_lost)
        lost.size -= size
        if not lost.size:
            connection.to_resend.popleft()
        return Burst(parcel, size, packets, False, is_lost)

    def _get_sending_ns(self, connection: Connection) -> float:
        """Return the nanoseconds per byte that the uplink and the bandwidth between the two nodes allow."""
        return max(self._up[connection.sender], _get_pair_ns(self._model, connection))

    def _count_survivors(self, connection: Connection, packets: int) -> int:
        """Return how many of the next ``packets`` precede a random loss. A lost packet travels alone."""
        for count in range(packets):
            # Knuth's linear congruential generator for MMIX.
            state = (connection.random * 6364136223846793005 + 1442695040888963407) & (2**64 - 1)
            is_lost = state < self._loss_below
            if not (is_lost and count):
                connection.random = state
            if is_lost:
                return count
        return packets

    def _acknowledge(self, now_ns: int, connection: Connection, burst: Burst) -> None:
        congestion = connection.congestion
        congestion.measure(now_ns - burst.sent_ns)
        connection.in_flight -= burst.packets
        connection.expected -= 1
        connection.has_probed = False
        # A window grows only while the connection uses it (RFC 7661, 4.4), and not during a recovery.
        if burst.number > connection.reduced_at:
            if congestion.window < congestion.threshold:
                if congestion.window < 2 * connection.peak:
                    congestion.window = min(congestion.window + burst.packets, congestion.threshold)
            elif connection.full_at >= burst.number:
                congestion.avoid_congestion(now_ns, burst.packets)
        is_new_loss = False
        while connection.dropped and connection.dropped[0].number < burst.number:
            lost = self._give_up(connection)
            if lost.number > connection.reduced_at:
                congestion.reduce()
                connection.reduced_at = connection.sent
                is_new_loss = True
        self._send(now_ns, connection, is_forced=is_new_loss)  # RFC 6675, 5: fast retransmit
        self._set_timer(now_ns, connection)

    def _give_up(self, connection: Connection) -> Burst:
        """Let the sender find out that its earliest dropped burst is lost, and return that burst."""
        lost = connection.dropped.popleft()
        connection.in_flight -= lost.packets
        connection.to_resend.append(lost)
        return lost

    def _set_timer(self, now_ns: int, connection: Connection) -> None:
        """Restart the timer if bursts were dropped, and no acknowledgment will reveal it."""
        connection.timer_ns = -1
        if not connection.dropped or connection.expected:
            return
        congestion = connection.congestion
        wait_ns = congestion.timeout_ns
        if self._may_probe(connection):  # RFC 8985, 7.2: a single packet may get a delayed acknowledgment.
            wait_ns = min(wait_ns, 2 * congestion.round_trip_ns + RTO_MIN_NS * (connection.in_flight == 1))
        connection.timer_ns = now_ns + max(1, ceil(wait_ns))
        self._schedule(connection.timer_ns, _TIMER, connection, connection.dropped[0])

    def _may_probe(self, connection: Connection) -> bool:
        is_recovering = (
            connection.dropped[0].number <= connection.reduced_at or connection.congestion.timeouts
        )
        return not (connection.has_probed or is_recovering)

    def _expire_timer(self, now_ns: int, connection: Connection) -> None:
        """Send a probe that may reveal the losses, or else treat all dropped bursts as lost."""
        connection.timer_ns = -1
        if self._may_probe(connection):
            connection.has_probed = True
            if not (connection.parcels and connection.parcels[-1].unsent):
                last = connection.dropped[-1]
                size = (last.size - 1) % FRAME_BYTES + 1
                connection.to_resend.append(Burst(last.parcel, size, 1))
                connection.in_flight -= 1
                last.size -= size
                last.packets -= 1
                if not last.size:
                    connection.dropped.pop()
                if not connection.dropped:  # No later acknowledgment will reveal this loss.
                    connection.congestion.reduce()
                    connection.reduced_at = connection.sent
        else:
            connection.congestion.time_out()
            connection.reduced_at = connection.sent
            while connection.dropped:
                self._give_up(connection)
        self._send(now_ns, connection, is_forced=True)

    # The path

    def _leave(self, now_ns: int, connection: Connection, burst: Burst) -> Flow | None:
        """Pass a burst from the uplink to the downlink's queue. Return the transfer that the burst ends."""
        flow = burst.parcel.flow if burst.is_last else None
        if not burst.size:
            self._deliver(connection)
            return flow
        connection.is_busy = False
        connection.active_ns = now_ns
        downlink = self._owner[connection.receiver]
        free_ns = self._down_free_ns[downlink]
        if burst.is_lost or free_ns - now_ns > self._queue_ns:
            connection.dropped.append(burst)
            if connection.timer_ns < 0:
                self._set_timer(now_ns, connection)
        else:
            # An idle downlink forwards the bits as they come, as in the network without queues.
            first_ns = now_ns - burst.size * self._get_sending_ns(connection)
            end_ns = max(max(free_ns, first_ns) + burst.size * self._down[downlink], now_ns)
            self._down_free_ns[downlink] = burst.link_ns = end_ns
            connection.expected += 1
            connection.timer_ns = -1
            self._schedule(end_ns, _RECEIVED, connection, burst)
        self._send(now_ns, connection)
        return flow

    def _receive(self, now_ns: int, connection: Connection, burst: Burst) -> None:
        """Deliver what a received burst completes, and send its acknowledgments (RFC 5681, 4.2)."""
        burst.parcel.missing -= burst.size
        if not burst.parcel.missing:
            self._deliver(connection)
        size = HEADER_BYTES * ((burst.packets + 1) // 2)
        uplink = self._owner[connection.receiver]
        self._up_free_ns[uplink] = max(now_ns, self._up_free_ns[uplink]) + size * self._up[uplink]
        downlink = self._owner[connection.sender]
        end_ns = max(now_ns, self._down_free_ns[downlink]) + size * self._down[downlink]
        self._down_free_ns[downlink] = burst.link_ns = end_ns
        round_trip_ns = self._model.round_trip_ns.item(connection.sender, connection.receiver)
        self._schedule(end_ns + round_trip_ns, _ACKNOWLEDGED, connection, burst)

    def _deliver(self, connection: Connection) -> None:
        parcels = connection.parcels
        while parcels and not parcels[0].missing:
            if (flow := parcels.popleft().flow) is not None:
                self.received.append(flow)

    # Changes of the network

    def update_limits(self, now_ns: int, model: NetworkModel) -> None:
        """Let each link send what it holds at its new bandwidth. Packets in a queue stay in that queue."""
        old_model = self._model
        old_up = self._up
        old_down = self._down
        self.set_limits(model)

        def retime(end_ns: float, old_ns: float, new_ns: float) -> float:
            if end_ns <= now_ns or old_ns in (0, new_ns):
                return end_ns
            return now_ns + (end_ns - now_ns) * (new_ns / old_ns)

        self._up_free_ns = [*map(retime, self._up_free_ns, old_up, self._up)]
        self._down_free_ns = [*map(retime, self._down_free_ns, old_down, self._down)]
        for index, (at_ns, order, kind, connection, burst) in enumerate(self._events):
            if kind == _TIMER:
                continue
            link = connection.receiver if kind == _RECEIVED else connection.sender
            old_end_ns = burst.link_ns
            if kind == _LEFT:
                burst.link_ns = retime(old_end_ns, old_up[link], self._up[link])
                pair_ns = (_get_pair_ns(each, connection) for each in (old_model, model))
                connection.pair_free_ns = retime(connection.pair_free_ns, *pair_ns)
                new_ns = max(now_ns, ceil(burst.link_ns), ceil(connection.pair_free_ns))
            else:
                burst.link_ns = retime(old_end_ns, old_down[link], self._down[link])
                new_ns = max(now_ns, at_ns + ceil(burst.link_ns) - ceil(old_end_ns))
            self._events[index] = new_ns, order, kind, connection, burst
        heapify(self._events)


def _get_pair_ns(model: NetworkModel, connection: Connection) -> float:
    """Return the nanoseconds per byte that the bandwidth between the connection's two nodes allows."""
    if model.pair_bps is None:
        return 0.0
    bps: float = model.pair_bps.item(connection.sender, connection.receiver)
    return _NS_PER_BYTE_AT_ONE_BPS / bps
