"""Calculate how long one message takes if it has the network to itself."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from decentral import NS_PER_S, AnyArray
from decentral.network import tcp
from decentral.network.model import NetworkModel, without_repeats


def find_transfer_range_s(network: NetworkModel, nbytes: int, server: int | None = None) -> list[float]:
    """Return the shortest and the longest time from the start of a message to its arrival.

    The range covers all pairs of nodes on different hosts, or only the pairs with ``server`` if there is one.
    It is empty if there are no such pairs.
    """
    extremes_s: list[float] = []
    for receiver in _list_receivers(network, server):
        is_counted = ~network.same_host[:, receiver]
        if server not in (None, receiver):
            is_counted &= np.arange(network.n) == server
        times_s = calculate_transfers_s(network, nbytes, receiver)[is_counted]
        extremes_s += [times_s.min(), times_s.max()] if times_s.size else []
    return [float(min(extremes_s)), float(max(extremes_s))] if extremes_s else []


def _list_receivers(network: NetworkModel, server: int | None) -> Iterable[int]:
    """Return the receivers that can have the shortest or the longest transfer."""
    matrices = [network.latency_ns] + ([] if network.pair_bps is None else [network.pair_bps])
    if any(without_repeats(matrix).size > 1 for matrix in matrices):
        return range(network.n)
    # Only the nodes' own links differ. Each end needs two nodes, because no node sends to itself.
    by_speed: list[int] = network.downlink_bps.argsort().tolist()
    return {*by_speed[:2], *by_speed[-2:], by_speed[0] if server is None else server}


def calculate_transfers_s(network: NetworkModel, nbytes: int, receiver: int) -> AnyArray:
    """Return the seconds that a message needs from each node to ``receiver``, on an open connection."""
    settings = network.settings
    nbytes += settings.overhead_bytes
    bps = network.uncontended_bps_to(slice(receiver, receiver + 1))[:, 0]
    delays_ns = network.latency_ns[:, receiver] + settings.overhead_ns + settings.jitter_ns / 2
    if settings.tcp:
        round_trips_s = network.round_trip_ns[:, receiver] / NS_PER_S
        sending_s = _calculate_tcp_sending_s(nbytes, settings.window_bytes, bps, round_trips_s)
    else:
        sending_s = 8 * nbytes / bps
    times_s: AnyArray = sending_s / (1 - settings.loss) + delays_ns / NS_PER_S
    return times_s


def _calculate_tcp_sending_s(
    nbytes: int, window_bytes: float, bps: AnyArray, round_trips_s: AnyArray
) -> AnyArray:
    """Return the seconds until the last packet has left. A full window takes at least one round trip."""
    if nbytes <= window_bytes:
        return 8 * tcp.wire_bytes(nbytes) / bps
    whole_packets_bytes = int(window_bytes // tcp.PAYLOAD_BYTES) * tcp.PAYLOAD_BYTES
    windows = (nbytes - 1) // whole_packets_bytes
    rest_bytes = nbytes - windows * whole_packets_bytes
    acknowledged_s = round_trips_s + 8 * tcp.FRAME_BYTES / bps
    window_s = np.maximum(acknowledged_s, 8 * tcp.wire_bytes(whole_packets_bytes) / bps)
    sending_s: AnyArray = windows * window_s + 8 * tcp.wire_bytes(rest_bytes) / bps
    return sending_s
