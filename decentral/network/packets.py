"""The transfers of a network with TCP packets. ``packet_loop`` has the rules, and this module their state."""

from __future__ import annotations

import hashlib
import mmap
from collections.abc import Collection, Mapping
from dataclasses import astuple
from functools import cache
from math import inf
from typing import Any

import numpy as np
from numpy.typing import NDArray

from decentral import INFINITE_NS, AnyArray, IntArray
from decentral.network import congestion, jit, packet_loop, packet_records, packet_tables, tcp
from decentral.network.bandwidth_sharing import Flow
from decentral.network.model import NetworkModel
from decentral.network.packet_records import DTYPES, NONE, RECORDS, Tables
from decentral.network.packet_tables import SPARE_ROWS
from decentral.network.stored_packets import convert_objects
from decentral.state import Stateful

_GROWING = ("connections", "parcels", "bursts", "events")
_INITIAL_ROWS = 64


@cache
def load_packet_code() -> Any:
    """Return the compiled entry points of ``packet_loop`` by name, or None if numba cannot run here."""
    square = np.ones((2, 2))
    matrix, mask = (np.broadcast_to(square.astype(kind)[:1], (2, 2)) for kind in (np.float64, np.bool_))
    round_trip_ns = np.broadcast_to(np.zeros(1, np.int64), (2, 2))
    records: list[Any] = [np.zeros(1, dtype) for dtype in DTYPES.values()]
    tables = Tables._make(
        [*records, np.zeros(1, np.int32), np.zeros(1, np.int64), matrix, round_trip_ns, mask]
    )
    rows = np.zeros(1, np.int64)
    examples = {
        packet_loop.add: (tables, 0, (0, 0, 0, 0), (0, 0)),
        packet_loop.run: (tables, 0),
        packet_loop.abort: (tables, 0, 0, 0),
        packet_loop.continue_connections: (tables, 0, rows, mask),
        packet_loop.reset_connections: (tables, rows, mask),
        packet_loop.change_bandwidths: (tables, 0, matrix[:, 0], matrix[:, 0], matrix),
        packet_tables.fill_slots: (tables,),
        packet_tables.find_rows: (tables, rows, rows),
        packet_tables.find_tickets: (tables, rows, mask, rows),
    }
    return jit.compile_kernel([packet_loop, packet_tables, congestion, packet_records, tcp], examples)


class PacketFlows(Stateful):
    """The transfers of a network with packets.

    Args:
        model: the network.
    """

    def __init__(self, model: NetworkModel) -> None:
        settings = model.settings
        code = load_packet_code()
        self._is_compiled = code is not None
        self._loop = code or packet_loop
        self._lookup = code or packet_tables
        self._n = model.n
        self._key = model.seeds.integer("network/packets").to_bytes(8, "little") if settings.loss else None
        self._unreceived: dict[int, Flow] = {}
        self._next_ns = INFINITE_NS

        arrays = {name: np.zeros(_INITIAL_ROWS, DTYPES[name]) for name in _GROWING}
        counters = arrays["counters"] = np.zeros(1, DTYPES["counters"])
        counters["queue_ns"] = settings.queue_ns
        counters["max_window"] = settings.window_bytes / tcp.PAYLOAD_BYTES
        counters["loss_high"], counters["loss_low"] = divmod(round(settings.loss * 2**64), 2**32)
        counters["restarts_slowly"] = settings.tcp_slow_start_after_idle
        counters["free_burst"] = counters["free_parcel"] = NONE
        links = arrays["links"] = np.zeros(model.n, DTYPES["links"])
        links["owner"] = model.link_owner
        self._tables = Tables(
            **{name: self._to_table(name, array) for name, array in arrays.items()},
            slots=(),
            delivered=(),
            pair_bps=None,
            round_trip_ns=None,
            cut=self._view(np.broadcast_to(False, (model.n, model.n))),
        )
        self.set_limits(model)
        self._grow()

    def add(self, now_ns: int, flow: Flow) -> None:
        """Start sending the bytes of a transfer."""
        receiver = flow.item.destination
        seed = 0, 0
        if self._key is not None:
            digest = hashlib.blake2b(b"%d" % (flow.sender * self._n + receiver), key=self._key, digest_size=8)
            seed = divmod(int.from_bytes(digest.digest()), 2**32)
        self._unreceived[flow.order] = flow
        message = flow.sender, receiver, flow.order, int(flow.remaining) // 8
        self._next_ns, is_full = self._loop.add(self._tables, now_ns, message, seed)
        if is_full:
            self._grow()

    def next_ns(self) -> int:
        """Return the time of the next event."""
        return self._next_ns

    def run(self, until_ns: int) -> tuple[int, Flow | None, list[Flow]]:
        """Process the first event and those before ``until_ns``, up to one that ends or delivers a message.

        Returns:
            The time of the last event, the transfer whose last byte has left, and the transfers whose last
                missing byte has passed the receiver's downlink.
        """
        now_ns, next_ns, ended_ticket, delivered_count, must_grow = self._loop.run(self._tables, until_ns)
        self._next_ns = next_ns
        sent = self._unreceived.get(ended_ticket)
        received = []
        for position in range(delivered_count):
            ticket = self._tables.delivered.item(position)
            flow = self._unreceived.pop(ticket, None)
            if flow is not None:  # Otherwise, the transfer was aborted.
                received.append(flow)
        if must_grow:
            self._grow()
        return now_ns, sent, received

    def abort(self, now_ns: int, flow: Flow) -> None:
        """Send no further bytes of ``flow``. The receiver discards those that are already in the stream."""
        if self._unreceived.pop(flow.order, None) is not None:
            self._loop.abort(self._tables, flow.sender, flow.item.destination, flow.order)

    def count_unsent_bits(self, now_ns: int, flow: Flow) -> float:
        """Return the bits that the unfinished transfer ``flow`` has yet to hand to its uplink."""
        tables = self._tables
        row = tables.slots[packet_tables.find_slot(tables, flow.sender, flow.item.destination)] - 1
        return 8.0 * float(tables.parcels[tables.connections[row].last_parcel].unsent)

    def list_unreceived(self) -> list[Flow]:
        """Return the transfers that have started to send, and have not been received."""
        return [*self._unreceived.values()]

    # Changes of the network

    def set_limits(self, model: NetworkModel) -> None:
        """Use the bandwidths and latencies of ``model``, without moving any event."""
        links = self._to_array("links")
        links["up_ns"], links["down_ns"] = _compute_byte_times(model)
        self._tables = self._tables._replace(links=self._to_table("links", links))
        self._set_matrices(model)

    def _set_matrices(self, model: NetworkModel) -> None:
        pair_bps = np.broadcast_to(inf, (self._n, self._n)) if model.pair_bps is None else model.pair_bps
        self._tables = self._tables._replace(
            pair_bps=self._view(pair_bps), round_trip_ns=self._view(model.round_trip_ns)
        )

    def update_limits(self, now_ns: int, model: NetworkModel) -> None:
        """Use the bandwidths of ``model`` from ``now_ns`` on, also for the packets that are under way."""
        before = self._tables
        self._set_matrices(model)
        up_ns, down_ns = map(self._view, _compute_byte_times(model))
        self._loop.change_bandwidths(before, now_ns, up_ns, down_ns, self._tables.pair_bps)
        self._find_next_event()

    def set_cut(self, cut: NDArray[np.bool_]) -> None:
        """Pause the connections whose links are down in the matrix ``cut``."""
        self._tables = self._tables._replace(cut=self._view(cut))

    def find_connections(self, nodes: Collection[int]) -> IntArray:
        """Return sorted rows that include all connections from and to ``nodes``, for the methods below."""
        count = int(self._tables.counters[0].connections)
        pairs = 2 * len(nodes) * self._n
        if count <= pairs:
            return np.arange(count, dtype=np.int64)
        rows = np.empty(pairs, np.int64)
        found = self._lookup.find_rows(self._tables, self._view(np.fromiter(nodes, np.int64)), rows)
        return np.unique(rows[:found])

    def select_unreceived(self, rows: IntArray, is_selected: NDArray[np.bool_]) -> list[Flow]:
        """Return the unreceived transfers of the connections ``rows`` in the matrix ``is_selected``."""
        tickets = np.empty(len(self._tables.parcels), np.int64)
        count = self._lookup.find_tickets(self._tables, self._view(rows), self._view(is_selected), tickets)
        return [self._unreceived[each] for each in tickets[:count].tolist() if each in self._unreceived]

    def continue_connections(self, now_ns: int, rows: IntArray, is_back: NDArray[np.bool_]) -> None:
        """Continue the connections ``rows`` whose links have just come back."""
        self._grow(2 * int(self._tables.counters[0].parcels))
        self._loop.continue_connections(self._tables, now_ns, self._view(rows), self._view(is_back))
        self._find_next_event()

    def reset_connections(self, rows: IntArray, is_reset: NDArray[np.bool_]) -> None:
        """Close the connections in the matrix ``is_reset``, after the caller has aborted their transfers.

        ``rows`` must include all of these connections.
        """
        self._loop.reset_connections(self._tables, self._view(rows), self._view(is_reset))
        self._find_next_event()

    def _find_next_event(self) -> None:
        self._next_ns = int(packet_tables.find_next_ns(self._tables))

    # The two forms of the tables

    def _view(self, array: AnyArray) -> Any:
        """Return ``array`` in a form whose entries are quick to read."""
        return array if self._is_compiled else memoryview(array)  # type: ignore[arg-type]

    def _to_table(self, name: str, array: AnyArray) -> Any:
        if self._is_compiled:
            return array.view(np.recarray)
        return [RECORDS[name](*values) for values in array.tolist()]

    def _to_array(self, name: str, count: int | None = None) -> AnyArray:
        rows = getattr(self._tables, name)[:count]
        return np.asarray(rows) if self._is_compiled else np.array([*map(astuple, rows)], DTYPES[name])

    def _grow(self, spare: int = 0) -> None:
        """Make room for the next event or message, and for ``spare`` further bursts and events."""
        tables = self._tables
        grown: dict[str, Any] = {}
        for name in _GROWING:
            table = getattr(tables, name)
            needed = int(getattr(tables.counters[0], name)) + SPARE_ROWS
            needed += spare if name in ("bursts", "events") else 0
            if needed > len(table):
                grown[name] = self._extend(name, table, 2 * needed)
        tables = tables._replace(**grown)
        if len(tables.delivered) < len(tables.parcels):
            tables = tables._replace(delivered=np.zeros(len(tables.parcels), np.int64))
        if len(tables.slots) < 1.5 * len(tables.connections):
            slots = np.zeros(1 << (3 * len(tables.connections) // 2).bit_length(), np.int32)
            tables = tables._replace(slots=self._view(slots))
            self._lookup.fill_slots(tables)
        self._tables = tables

    def _extend(self, name: str, table: Any, rows: int) -> Any:
        if not self._is_compiled:
            return table + [RECORDS[name]() for _ in range(rows - len(table))]
        # Unlike malloc's memory, unused rows take none, and an old table returns its memory to the system.
        memory = mmap.mmap(-1, rows * DTYPES[name].itemsize, access=mmap.ACCESS_COPY)
        array = np.frombuffer(memory, DTYPES[name])
        array.view(np.uint8)[: table.nbytes] = np.asarray(table).view(np.uint8)  # Fields copy slowly.
        return self._to_table(name, array)

    # Checkpoints

    def state(self) -> dict[str, Any]:
        """Return the used rows of each table by field, and the transfers."""
        counters = self._tables.counters[0]
        state: dict[str, Any] = {"unreceived": {**self._unreceived}}
        for name, dtype in DTYPES.items():
            rows = self._to_array(name, getattr(counters, name) if name in _GROWING else None)
            state[name] = {field: rows[field].copy() for field in dtype.names or ()}
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the result of ``state``. Afterwards, call ``set_limits`` with the network of that time."""
        if "_connections" in state:
            state = convert_objects(state)
        tables = {}
        for name, dtype in DTYPES.items():
            columns = state[name]
            rows = (
                np.zeros(len(next(iter(columns.values()))), dtype)
                if name in _GROWING
                else self._to_array(name)
            )
            for field, values in columns.items():
                rows[field] = values
            tables[name] = self._to_table(name, rows)
        self._tables = self._tables._replace(**tables, slots=(), delivered=())
        self._unreceived = {**state["unreceived"]}
        self._grow()
        self._find_next_event()


def _compute_byte_times(model: NetworkModel) -> tuple[AnyArray, AnyArray]:
    """Return the nanoseconds that each uplink and each downlink needs for a byte."""
    up_ns = packet_loop.NS_PER_BYTE_AT_ONE_BPS / model.uplink_bps
    down_ns = packet_loop.NS_PER_BYTE_AT_ONE_BPS / model.downlink_bps
    return up_ns, down_ns if model.settings.contention == "both" else np.zeros(model.n)
