"""The heap, the free lists and the hash table of the packet model. numba compiles them (see ``jit``)."""

from __future__ import annotations

from typing import Any

from decentral import INFINITE_NS
from decentral.network.packet_records import NONE, Event, Tables

SPARE_ROWS = 8
"""No single event or message needs more new rows in any table."""


def is_full(tables: Tables) -> bool:
    """Return whether a table must grow before the next event or message."""
    counters = tables.counters[0]
    return (
        counters.events + SPARE_ROWS > len(tables.events)
        or counters.bursts + SPARE_ROWS > len(tables.bursts)
        or counters.parcels + SPARE_ROWS > len(tables.parcels)
        or counters.connections + SPARE_ROWS > len(tables.connections)
    )


# The heap of events


def find_next_ns(tables: Tables) -> int:
    """Return the time of the first event."""
    return tables.events[0].at_ns if tables.counters[0].events else INFINITE_NS


def schedule(tables: Tables, at_ns: int, kind: int, burst: int) -> None:
    """Add the next event of ``burst``. It follows all other events of the same time."""
    counters, events = tables.counters[0], tables.events
    tables.bursts[burst].kind = kind
    position = counters.events
    counters.events += 1
    counters.order += 1
    while position:
        parent = events[(position - 1) >> 1]
        if parent.at_ns <= at_ns:
            break
        _set_event(events[position], parent.at_ns, parent.order, parent.burst)
        position = (position - 1) >> 1
    _set_event(events[position], at_ns, counters.order, burst)


def remove_first_event(tables: Tables) -> None:
    counters = tables.counters[0]
    counters.events -= 1
    last = tables.events[counters.events]
    _sink(tables, 0, last.at_ns, last.order, last.burst)


def restore_heap(tables: Tables) -> None:
    """Put the events in the order of a heap again, after their times have changed."""
    for position in range(tables.counters[0].events // 2 - 1, -1, -1):
        event = tables.events[position]
        _sink(tables, position, event.at_ns, event.order, event.burst)


def _sink(tables: Tables, position: int, at_ns: int, order: int, burst: int) -> None:
    """Store an event at ``position`` or below it."""
    events, count = tables.events, tables.counters[0].events
    target = events[position]
    position = 2 * position + 1
    while position < count:
        left, right = events[position], events[position + 1]
        is_tied = (right.at_ns == left.at_ns) & (right.order < left.order)
        position += (position + 1 < count) & ((right.at_ns < left.at_ns) | is_tied)  # Branches are slower.
        child = events[position]
        if at_ns < child.at_ns or (at_ns == child.at_ns and order < child.order):
            break
        _set_event(target, child.at_ns, child.order, child.burst)
        target = child
        position = 2 * position + 1
    _set_event(target, at_ns, order, burst)


def _set_event(event: Event, at_ns: int, order: int, burst: int) -> None:
    event.at_ns = at_ns
    event.order = order
    event.burst = burst


# Bursts and parcels


def create_burst(tables: Tables, connection: int, parcel: int, size: int, packets: int) -> int:
    """Return the row of a new burst."""
    counters = tables.counters[0]
    row = counters.free_burst
    if row == NONE:
        row = counters.bursts
        counters.bursts += 1
    else:
        counters.free_burst = tables.bursts[row].next
    burst = tables.bursts[row]
    burst.connection = connection
    burst.parcel = parcel
    burst.size = size
    burst.packets = packets
    burst.link_ns = 0.0
    burst.ends = burst.next = NONE
    burst.is_lost = False
    return row


def free_burst(tables: Tables, row: int) -> int:
    """Free the burst in ``row``, and return the burst that has followed it in its list."""
    following = tables.bursts[row].next
    tables.bursts[row].next = tables.counters[0].free_burst
    tables.counters[0].free_burst = row
    return following


def create_parcel(tables: Tables, ticket: int, size: int) -> int:
    """Return the row of a new parcel."""
    counters = tables.counters[0]
    row = counters.free_parcel
    if row == NONE:
        row = counters.parcels
        counters.parcels += 1
    else:
        counters.free_parcel = tables.parcels[row].next
    parcel = tables.parcels[row]
    parcel.ticket = ticket
    parcel.unsent = parcel.missing = size
    parcel.next = NONE
    return row


def free_parcel(tables: Tables, row: int) -> int:
    """Free the parcel in ``row``, and return the parcel that has followed it."""
    following = tables.parcels[row].next
    tables.parcels[row].next = tables.counters[0].free_parcel
    tables.counters[0].free_parcel = row
    return following


# The hash table of connections


def find_slot(tables: Tables, sender: int, receiver: int) -> int:
    """Return the slot of the connection between two nodes, or the empty slot that it would get."""
    mask = len(tables.slots) - 1
    mixed = sender * 2654435761 + receiver * 2246822519
    slot = (mixed ^ (mixed >> 17)) & mask
    while tables.slots[slot]:
        connection = tables.connections[tables.slots[slot] - 1]
        if connection.sender == sender and connection.receiver == receiver:
            break
        slot = (slot + 1) & mask
    return slot


def fill_slots(tables: Tables) -> None:
    """Enter all connections into an empty hash table."""
    for row in range(tables.counters[0].connections):
        connection = tables.connections[row]
        tables.slots[find_slot(tables, connection.sender, connection.receiver)] = row + 1


def find_rows(tables: Tables, nodes: Any, rows: Any) -> int:
    """Write the rows of the connections from and to ``nodes`` into ``rows``, and return their number."""
    count = 0
    for node in nodes:
        for peer in range(len(tables.links)):
            for slot in (find_slot(tables, node, peer), find_slot(tables, peer, node)):
                if tables.slots[slot]:
                    rows[count] = tables.slots[slot] - 1
                    count += 1
    return count


def find_tickets(tables: Tables, rows: Any, is_selected: Any, tickets: Any) -> int:
    """Write the tickets on the connections ``rows`` that a matrix selects, and return their number."""
    count = 0
    for row in rows:
        connection = tables.connections[row]
        parcel = connection.first_parcel
        while parcel != NONE and is_selected[connection.sender, connection.receiver]:
            tickets[count] = tables.parcels[parcel].ticket
            count += 1
            parcel = tables.parcels[parcel].next
    return count
