"""Send messages as bursts of TCP packets, through a queue in front of each downlink.

Each ordered pair of nodes has one connection. A burst takes three events:

1. It has *left* when the sender's uplink has sent it. A connection has one burst at a time on the uplink, so
   the connections take turns, as with Linux's small queues. The burst then joins the queue of the receiver's
   downlink, unless that queue is full (tail drop) or the burst is lost at random.
2. It is *received* when the downlink has sent it. Messages are delivered in order, one latency after their
   last missing burst. The acknowledgment waits in the queue of the sender's downlink, and is never dropped.
3. It is *acknowledged* one round trip later. Bursts that were sent before it and are missing then count as
   lost (RFC 8985), and are sent again. Without such an acknowledgment, a timer sends them again.

numba compiles these functions (see ``jit``). ``row`` always means the row of a connection.
"""

from __future__ import annotations

from math import ceil
from typing import Any

from decentral import NS_PER_S
from decentral.network import congestion
from decentral.network.packet_records import ACKNOWLEDGED, LEFT, NONE, RECEIVED, TIMER, Connection, Tables
from decentral.network.packet_tables import (
    create_burst,
    create_parcel,
    find_next_ns,
    find_slot,
    free_burst,
    free_parcel,
    is_full,
    remove_first_event,
    restore_heap,
    schedule,
)
from decentral.network.tcp import FRAME_BYTES, HEADER_BYTES, RTO_MIN_NS

BURST_NS = 1_000_000
MIN_BURST_PACKETS = 2
"""A burst fills the slowest link of its path for this long, and has at least this size, as in Linux."""
NS_PER_BYTE_AT_ONE_BPS = 8.0 * NS_PER_S
_LOW_BITS = 2**32 - 1
_MULTIPLIER_HIGH, _MULTIPLIER_LOW = divmod(6364136223846793005, 2**32)
_INCREMENT_HIGH, _INCREMENT_LOW = divmod(1442695040888963407, 2**32)
"""Knuth's linear congruential generator for MMIX. With two halves, no product exceeds 63 bits."""


def add(
    tables: Tables, now_ns: int, message: tuple[int, int, int, int], seed: tuple[int, int]
) -> tuple[int, bool]:
    """Append a message to its connection.

    Args:
        tables: the state.
        now_ns: the current time.
        message: the sender, the receiver, the ticket and the size on the wire.
        seed: the two halves of the state of the random numbers, if the connection is new.

    Returns:
        The time of the next event, and whether a table is full.
    """
    sender, receiver, ticket, size = message
    row = _open(tables, sender, receiver, seed)
    connection = tables.connections[row]
    if not connection.window:
        congestion.initialize(connection, tables.round_trip_ns[sender, receiver])
    elif connection.sent and not connection.in_flight:
        congestion.end_pause(connection, now_ns, tables.counters[0].restarts_slowly)
    uses_link = size > 0 and tables.links[sender].owner != tables.links[receiver].owner
    parcel = create_parcel(tables, ticket, size if uses_link else 0)
    if connection.first_parcel == NONE:
        connection.first_parcel = parcel
    else:
        tables.parcels[connection.last_parcel].next = parcel
    connection.last_parcel = parcel
    if uses_link:
        _send(tables, now_ns, row, False)
    else:  # The message is empty, or stays within a host.
        tables.parcels[parcel].missing = 1  # It must not be delivered before its transfer has ended.
        burst = create_burst(tables, row, parcel, 0, 0)
        tables.bursts[burst].ends = ticket
        schedule(tables, now_ns, LEFT, burst)
    return find_next_ns(tables), is_full(tables)


def run(tables: Tables, until_ns: int) -> tuple[int, int, int, int, bool]:
    """Process the first event and those before ``until_ns``, up to one that ends or delivers a message.

    The result is a plain tuple, because numba takes several times as long to return a named tuple.

    Returns:
        now_ns: the time of the last processed event.
        next_ns: the time of the next event.
        ended_ticket: the ticket of the message whose last byte has left, or ``NONE``.
        delivered_count: the number of delivered messages. ``tables.delivered`` has their tickets.
        must_grow: whether a table is full, so that the caller must enlarge it.
    """
    counters = tables.counters[0]
    counters.delivered = 0
    while True:
        now_ns = tables.events[0].at_ns
        burst = tables.events[0].burst
        remove_first_event(tables)
        kind = tables.bursts[burst].kind
        row = int(tables.bursts[burst].connection)
        ended_ticket = NONE
        if kind == LEFT:
            ended_ticket = tables.bursts[burst].ends
            _leave(tables, now_ns, row, burst)
        elif kind == RECEIVED:
            _receive(tables, now_ns, row, burst)
        elif kind == ACKNOWLEDGED:
            _acknowledge(tables, now_ns, row, burst)
        else:
            free_burst(tables, burst)
            if now_ns == tables.connections[row].timer_ns:
                _expire_timer(tables, now_ns, row)
        next_ns = find_next_ns(tables)
        delivered_count = counters.delivered
        must_grow = is_full(tables)
        if ended_ticket != NONE or delivered_count > 0 or next_ns >= until_ns or must_grow:
            return now_ns, next_ns, ended_ticket, delivered_count, must_grow


def abort(tables: Tables, sender: int, receiver: int, ticket: int) -> None:
    """Send no further bytes of a message. Those that are already in the stream still travel."""
    row = tables.slots[find_slot(tables, sender, receiver)] - 1
    connection = tables.connections[row]
    if connection.first_parcel != NONE and tables.parcels[connection.last_parcel].ticket == ticket:
        parcel = tables.parcels[connection.last_parcel]
        parcel.missing -= parcel.unsent
        parcel.unsent = 0


def _open(tables: Tables, sender: int, receiver: int, seed: tuple[int, int]) -> int:
    """Return the row of the connection between two nodes, which needs no handshake."""
    slot = find_slot(tables, sender, receiver)
    if not tables.slots[slot]:
        counters = tables.counters[0]
        connection = tables.connections[counters.connections]
        connection.sender = sender
        connection.receiver = receiver
        connection.random_high, connection.random_low = seed
        _clear(connection)
        counters.connections += 1
        tables.slots[slot] = counters.connections
    return int(tables.slots[slot]) - 1


def _clear(connection: Connection) -> None:
    """Empty a connection. It gets its window with its next message."""
    connection.first_parcel = connection.first_dropped = connection.first_to_resend = NONE
    connection.in_flight = connection.peak = connection.expected = 0
    connection.sent = connection.reduced_at = 0
    connection.full_at = connection.timer_ns = -1
    connection.window = connection.pair_free_ns = 0.0
    connection.has_probed = connection.is_busy = False


def _round_up(at_ns: float, now_ns: int) -> int:
    return max(now_ns, ceil(at_ns))  # After 104 days, a float no longer holds every nanosecond.


def _get_pair_ns(pair_bps: Any, connection: Connection) -> float:
    """Return the nanoseconds per byte that the bandwidth between the connection's two nodes allows."""
    bps: float = pair_bps[connection.sender, connection.receiver]
    return NS_PER_BYTE_AT_ONE_BPS / bps


# The sender


def _has_unsent_bytes(tables: Tables, connection: Connection) -> bool:
    return connection.first_parcel != NONE and tables.parcels[connection.last_parcel].unsent > 0


def _send(tables: Tables, now_ns: int, row: int, is_forced: bool) -> None:
    """Put the connection's next burst on the uplink if the window allows it, or if ``is_forced``."""
    connection = tables.connections[row]
    if connection.is_busy or tables.cut[connection.sender, connection.receiver]:
        return
    if connection.first_to_resend == NONE and not _has_unsent_bytes(tables, connection):
        return
    allowed = int(min(connection.window, tables.counters[0].max_window)) - connection.in_flight
    if allowed <= 0:
        connection.full_at = connection.sent
        if not is_forced:
            return
    pair_ns = _get_pair_ns(tables.pair_bps, connection)
    sending_ns = max(tables.links[connection.sender].up_ns, pair_ns)
    packet_ns = FRAME_BYTES * max(sending_ns, tables.links[connection.receiver].down_ns)
    if allowed > MIN_BURST_PACKETS and allowed * packet_ns > BURST_NS:
        allowed = max(MIN_BURST_PACKETS, int(BURST_NS / packet_ns))
    index = _cut_burst(tables, row, max(1, allowed))
    burst = tables.bursts[index]
    connection.is_busy = True
    connection.sent += 1
    connection.in_flight += burst.packets
    connection.peak = max(connection.peak, connection.in_flight)
    burst.number = connection.sent
    burst.sent_ns = now_ns
    link = tables.links[tables.links[connection.sender].owner]
    link.up_free_ns = burst.link_ns = max(float(now_ns), link.up_free_ns) + burst.size * link.up_ns
    connection.pair_free_ns = now_ns + burst.size * pair_ns
    schedule(tables, _round_up(max(burst.link_ns, connection.pair_free_ns), now_ns), LEFT, index)


def _cut_burst(tables: Tables, row: int, allowed: int) -> int:
    """Return the next burst, with at most ``allowed`` packets. Lost packets come before new ones."""
    connection = tables.connections[row]
    lost = int(connection.first_to_resend)
    parcel = int(connection.last_parcel if lost == NONE else tables.bursts[lost].parcel)
    available = tables.parcels[parcel].unsent if lost == NONE else tables.bursts[lost].size
    survivors = _count_survivors(tables, connection, min(allowed, (available - 1) // FRAME_BYTES + 1))
    packets = max(1, survivors)
    size = min(available, packets * FRAME_BYTES)
    burst = create_burst(tables, row, parcel, size, packets)
    tables.bursts[burst].is_lost = survivors == 0
    if lost == NONE:
        tables.parcels[parcel].unsent -= size
        if size == available:
            tables.bursts[burst].ends = tables.parcels[parcel].ticket
    else:
        tables.bursts[lost].size -= size
        if size == available:
            connection.first_to_resend = free_burst(tables, lost)
    return burst


def _count_survivors(tables: Tables, connection: Connection, packets: int) -> int:
    """Return how many of the next ``packets`` precede a random loss. A lost packet travels alone."""
    counters = tables.counters[0]
    if not (counters.loss_high or counters.loss_low):
        return packets
    for count in range(packets):
        low = connection.random_low * _MULTIPLIER_LOW + _INCREMENT_LOW
        high = (connection.random_high * _MULTIPLIER_LOW) & _LOW_BITS
        high += (connection.random_low * _MULTIPLIER_HIGH) & _LOW_BITS
        high = (high + (low >> 32) + _INCREMENT_HIGH) & _LOW_BITS
        low &= _LOW_BITS
        is_lost = high < counters.loss_high or (high == counters.loss_high and low < counters.loss_low)
        if not (is_lost and count):
            connection.random_high = high
            connection.random_low = low
        if is_lost:
            return count
    return packets


def _acknowledge(tables: Tables, now_ns: int, row: int, index: int) -> None:
    connection, burst = tables.connections[row], tables.bursts[index]
    congestion.measure(connection, float(now_ns - burst.sent_ns))
    connection.in_flight -= burst.packets
    connection.expected -= 1
    connection.has_probed = False
    congestion.widen(connection, now_ns, burst.number, burst.packets)
    is_new_loss = False
    while connection.first_dropped != NONE and tables.bursts[connection.first_dropped].number < burst.number:
        if _give_up(tables, connection) > connection.reduced_at:
            congestion.reduce(connection)
            is_new_loss = True
    free_burst(tables, index)
    _send(tables, now_ns, row, is_new_loss)  # RFC 6675, 5: fast retransmit
    _set_timer(tables, now_ns, row)


def _give_up(tables: Tables, connection: Connection) -> int:
    """Let the sender find out that its earliest dropped burst is lost, and return that burst's number."""
    index = int(connection.first_dropped)
    lost = tables.bursts[index]
    connection.first_dropped = lost.next
    connection.in_flight -= lost.packets
    _append_to_resend(tables, connection, index)
    return lost.number


def _append_to_resend(tables: Tables, connection: Connection, burst: int) -> None:
    tables.bursts[burst].next = NONE
    if connection.first_to_resend == NONE:
        connection.first_to_resend = burst
    else:
        tables.bursts[connection.last_to_resend].next = burst
    connection.last_to_resend = burst


def _set_timer(tables: Tables, now_ns: int, row: int) -> None:
    """Restart the timer if bursts were dropped, and no acknowledgment will reveal it."""
    connection = tables.connections[row]
    connection.timer_ns = -1
    if connection.first_dropped == NONE or connection.expected:
        return
    wait_ns = congestion.compute_timeout_ns(connection)
    if _may_probe(tables, connection):  # RFC 8985, 7.2: a single packet may get a delayed acknowledgment.
        wait_ns = min(wait_ns, 2 * connection.round_trip_ns + RTO_MIN_NS * (connection.in_flight == 1))
    connection.timer_ns = now_ns + max(1, ceil(wait_ns))
    schedule(tables, connection.timer_ns, TIMER, create_burst(tables, row, NONE, 0, 0))


def _may_probe(tables: Tables, connection: Connection) -> bool:
    is_recovering = tables.bursts[connection.first_dropped].number <= connection.reduced_at
    return not (connection.has_probed or is_recovering or connection.timeouts > 0)


def _expire_timer(tables: Tables, now_ns: int, row: int) -> None:
    """Send a probe that may reveal the losses, or else treat all dropped bursts as lost."""
    connection = tables.connections[row]
    connection.timer_ns = -1
    if _may_probe(tables, connection):
        connection.has_probed = True
        if not _has_unsent_bytes(tables, connection):
            _resend_last_packet(tables, row)
    else:
        congestion.time_out(connection)
        while connection.first_dropped != NONE:
            _give_up(tables, connection)
    _send(tables, now_ns, row, True)


def _resend_last_packet(tables: Tables, row: int) -> None:
    connection = tables.connections[row]
    index = int(connection.last_dropped)
    last = tables.bursts[index]
    size = (last.size - 1) % FRAME_BYTES + 1
    _append_to_resend(tables, connection, create_burst(tables, row, int(last.parcel), size, 1))
    connection.in_flight -= 1
    last.size -= size
    last.packets -= 1
    if last.size:
        return
    if connection.first_dropped == index:
        connection.first_dropped = NONE
        congestion.reduce(connection)  # No later acknowledgment will reveal this loss.
    else:
        before = connection.first_dropped
        while tables.bursts[before].next != index:
            before = tables.bursts[before].next
        tables.bursts[before].next = NONE
        connection.last_dropped = before
    free_burst(tables, index)


# The path


def _leave(tables: Tables, now_ns: int, row: int, index: int) -> None:
    """Pass a burst from the uplink to the queue of the downlink."""
    connection, burst = tables.connections[row], tables.bursts[index]
    if not burst.size:
        tables.parcels[burst.parcel].missing = 0
        free_burst(tables, index)
        _deliver(tables, connection)
        return
    connection.is_busy = False
    connection.active_ns = now_ns
    link = tables.links[tables.links[connection.receiver].owner]
    if burst.is_lost or link.down_free_ns - now_ns > tables.counters[0].queue_ns:
        if connection.first_dropped == NONE:
            connection.first_dropped = index
        else:
            tables.bursts[connection.last_dropped].next = index
        connection.last_dropped = index
        if connection.timer_ns < 0:
            _set_timer(tables, now_ns, row)
    else:
        # An idle downlink forwards the bits as they come, as in the network of flows.
        sending_ns = max(tables.links[connection.sender].up_ns, _get_pair_ns(tables.pair_bps, connection))
        first_ns = max(link.down_free_ns, now_ns - burst.size * sending_ns)
        link.down_free_ns = burst.link_ns = max(first_ns + burst.size * link.down_ns, float(now_ns))
        connection.expected += 1
        connection.timer_ns = -1
        schedule(tables, _round_up(burst.link_ns, now_ns), RECEIVED, index)
    _send(tables, now_ns, row, False)


def _receive(tables: Tables, now_ns: int, row: int, index: int) -> None:
    """Deliver what a received burst completes, and send its acknowledgments (RFC 5681, 4.2)."""
    connection, burst = tables.connections[row], tables.bursts[index]
    parcel = tables.parcels[burst.parcel]
    parcel.missing -= burst.size
    if not parcel.missing:
        _deliver(tables, connection)
    size = HEADER_BYTES * ((burst.packets + 1) // 2)
    link = tables.links[tables.links[connection.receiver].owner]
    link.up_free_ns = max(float(now_ns), link.up_free_ns) + size * link.up_ns
    link = tables.links[tables.links[connection.sender].owner]
    link.down_free_ns = burst.link_ns = max(float(now_ns), link.down_free_ns) + size * link.down_ns
    at_ns = burst.link_ns + tables.round_trip_ns[connection.sender, connection.receiver]
    schedule(tables, _round_up(at_ns, now_ns), ACKNOWLEDGED, index)


def _deliver(tables: Tables, connection: Connection) -> None:
    counters = tables.counters[0]
    while connection.first_parcel != NONE and not tables.parcels[connection.first_parcel].missing:
        tables.delivered[counters.delivered] = tables.parcels[connection.first_parcel].ticket
        counters.delivered += 1
        connection.first_parcel = free_parcel(tables, int(connection.first_parcel))


# Changes of the network


def continue_connections(tables: Tables, now_ns: int, rows: Any, is_back: Any) -> None:
    """Continue the connections ``rows`` whose links are back. Each may need two new rows in a table."""
    for row in rows:
        connection = tables.connections[row]
        if connection.first_parcel != NONE and is_back[connection.sender, connection.receiver]:
            _send(tables, now_ns, row, False)
            _set_timer(tables, now_ns, row)


def reset_connections(tables: Tables, rows: Any, is_reset: Any) -> None:
    """Forget the messages, the packets and the window of each connection in the matrix ``is_reset``.

    ``rows`` must include all of these connections.
    """
    counters = tables.counters[0]
    for row in rows:
        connection = tables.connections[row]
        if is_reset[connection.sender, connection.receiver]:
            while connection.first_parcel != NONE:
                connection.first_parcel = free_parcel(tables, int(connection.first_parcel))
            while connection.first_dropped != NONE:
                connection.first_dropped = free_burst(tables, int(connection.first_dropped))
            while connection.first_to_resend != NONE:
                connection.first_to_resend = free_burst(tables, int(connection.first_to_resend))
            _clear(connection)
    for position in range(counters.events - 1, -1, -1):
        event = tables.events[position]
        connection = tables.connections[tables.bursts[event.burst].connection]
        if is_reset[connection.sender, connection.receiver]:
            free_burst(tables, event.burst)
            counters.events -= 1
            last = tables.events[counters.events]
            event.at_ns, event.order, event.burst = last.at_ns, last.order, last.burst
    restore_heap(tables)


def change_bandwidths(tables: Tables, now_ns: int, up_ns: Any, down_ns: Any, pair_bps: Any) -> None:
    """Let each link send what it holds at its new bandwidth. Packets in a queue stay in that queue.

    The caller then stores the new matrix ``pair_bps`` in the tables.
    """
    for position in range(tables.counters[0].events):
        event = tables.events[position]
        burst = tables.bursts[event.burst]
        connection = tables.connections[burst.connection]
        node = connection.receiver if burst.kind == RECEIVED else connection.sender
        old_end_ns = burst.link_ns
        if burst.kind == LEFT:
            burst.link_ns = _retime(now_ns, old_end_ns, tables.links[node].up_ns, up_ns[node])
            if burst.size:
                old_ns, new_ns = _get_pair_ns(tables.pair_bps, connection), _get_pair_ns(pair_bps, connection)
                connection.pair_free_ns = _retime(now_ns, connection.pair_free_ns, old_ns, new_ns)
                event.at_ns = _round_up(max(burst.link_ns, connection.pair_free_ns), now_ns)
        elif burst.kind != TIMER:
            burst.link_ns = _retime(now_ns, old_end_ns, tables.links[node].down_ns, down_ns[node])
            event.at_ns = max(now_ns, event.at_ns + ceil(burst.link_ns) - ceil(old_end_ns))
    restore_heap(tables)
    for node in range(len(tables.links)):
        link = tables.links[node]
        link.up_free_ns = _retime(now_ns, link.up_free_ns, link.up_ns, up_ns[node])
        link.down_free_ns = _retime(now_ns, link.down_free_ns, link.down_ns, down_ns[node])
        link.up_ns = up_ns[node]
        link.down_ns = down_ns[node]


def _retime(now_ns: int, end_ns: float, old_ns: float, new_ns: float) -> float:
    """Return when a link finishes if its time per byte changes from ``old_ns`` to ``new_ns``."""
    if end_ns <= float(now_ns) or not old_ns or old_ns == new_ns:
        return end_ns
    return now_ns + (end_ns - now_ns) * (new_ns / old_ns)
