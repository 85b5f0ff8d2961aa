"""Tests of price corrections (``network.sharing_tolerance``) that are pending when the network changes."""

from __future__ import annotations

import pytest

from decentral import INFINITE_NS, NS_PER_S
from decentral.network.links import Arrival
from decentral.network.timeline import ChangingLinks, Period, Timeline
from tests.support.link_traffic import messages_to
from tests.support.scripted_nodes import network
from tests.support.wire_units import MBPS, wire_bits


def test_the_old_bandwidth_applies_until_the_change() -> None:
    """Three transfers share a link that carries a million bits in 1 ns, and 1 bit per second afterwards."""
    settings = {"tcp": True, "contention": "uplink", "concurrency": "all", "sharing_tolerance": 0.02}
    model = network(4, up=1e9 * MBPS, latency_ns=0, **settings)
    links = ChangingLinks(Timeline([("timeline[0]", Period(from_s=1.0, rate_mbps=1e-6))], model))
    links.put(NS_PER_S - 1, 0, messages_to(1, 2, 3, nbytes=100_000), queue="backlog")
    assert links.next_event()[0] == NS_PER_S  # the correction, which comes after a change at the same time
    links.change(NS_PER_S, ["backlog"] * 4)
    arrivals: list[Arrival] = []
    while links.next_event()[0] < INFINITE_NS:
        arrivals += links.step()
    expected_s = 3 * wire_bits(100_000) - 1e6
    assert [arrival.at_ns / NS_PER_S for arrival in arrivals] == pytest.approx([expected_s] * 3, rel=0.02)
