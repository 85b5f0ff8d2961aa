"""Read the packets in a checkpoint of version 0.5.0 or 0.6.0, which stored objects instead of tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from decentral.network.packet_records import DTYPES, NONE


class Parcel:
    """A stored message in a connection."""

    __slots__ = tuple("flow unsent missing".split())  # noqa: SIM905


class Burst:
    """A stored burst of packets."""

    __slots__ = tuple("parcel size packets is_last is_lost number sent_ns link_ns".split())  # noqa: SIM905


class Congestion:
    """The stored window of a connection."""

    __slots__ = tuple(
        "round_trip_ns variation_ns base_ns delayed window threshold timeouts epoch_ns "  # noqa: SIM905
        "last_maximum plateau_s reno_window".split()
    )


class Connection:
    """A stored connection."""

    __slots__ = tuple(
        "sender receiver congestion random parcels dropped to_resend in_flight peak sent "  # noqa: SIM905
        "full_at reduced_at expected active_ns timer_ns has_probed pair_free_ns is_busy".split()
    )


def convert_objects(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ``stored`` state in the form of ``PacketFlows.state``."""
    rows: dict[str, list[dict[str, Any]]] = {"connections": [], "parcels": [], "bursts": [], "events": []}
    connection_rows = {id(each): row for row, each in enumerate(stored["_connections"].values())}
    parcel_rows: dict[int, int] = {}
    unreceived = {}

    def add_parcel(parcel: Any) -> int:
        flow = parcel.flow
        if flow is not None:
            unreceived[flow.order] = flow
        rows["parcels"].append(_read_slots(parcel) | {"ticket": 0 if flow is None else flow.order})
        parcel_rows[id(parcel)] = len(rows["parcels"]) - 1
        return parcel_rows[id(parcel)]

    def add_burst(burst: Any, connection: Any, kind: int = 0) -> int:
        flow = burst.parcel.flow if burst.is_last else None
        rows["bursts"].append(
            _read_slots(burst)
            | {"parcel": parcel_rows.get(id(burst.parcel), NONE), "kind": kind, "next": NONE}
            | {"connection": connection_rows[id(connection)], "ends": NONE if flow is None else flow.order}
        )
        return len(rows["bursts"]) - 1

    def link(table: str, name: str, members: Iterable[int]) -> dict[str, int]:
        chain = [*members]
        for row, following in zip(chain, [*chain[1:], NONE], strict=False):
            rows[table][row]["next"] = following
        return {f"first_{name}": chain[0] if chain else NONE, f"last_{name}": chain[-1] if chain else NONE}

    for connection in stored["_connections"].values():
        row = _read_slots(connection) | _read_slots(connection.congestion)
        row["random_high"], row["random_low"] = divmod(connection.random, 2**32)
        row |= link("parcels", "parcel", map(add_parcel, connection.parcels))
        for name in ("dropped", "to_resend"):
            row |= link("bursts", name, (add_burst(each, connection) for each in getattr(connection, name)))
        rows["connections"].append(row)
    for at_ns, order, kind, connection, burst in stored["_events"]:  # Their order is that of a heap.
        rows["events"].append({"at_ns": at_ns, "order": order, "burst": add_burst(burst, connection, kind)})

    state: dict[str, Any] = {
        name: {field: [row[field] for row in table] for field in DTYPES[name].names or ()}
        for name, table in rows.items()
    }
    state["counters"] = {"order": stored["_order"], **{name: len(table) for name, table in rows.items()}}
    state["links"] = {"up_free_ns": stored["_up_free_ns"], "down_free_ns": stored["_down_free_ns"]}
    return state | {"unreceived": unreceived}


def _read_slots(stored: Any) -> dict[str, Any]:
    return {name: getattr(stored, name) for name in stored.__slots__}
