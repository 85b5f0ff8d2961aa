"""Helpers and Hypothesis strategies that send messages over emulated links."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.messages import MessageInfo, QueueRule
from decentral.network.links import Arrival, Links
from decentral.network.model import NetworkModel
from tests.support.scripted_nodes import assert_accounted, make_message_info, network

N = 4
OPERATIONS = st.lists(
    st.tuples(
        st.sampled_from(["backlog", "newest", "newest", "flush", "stop", "step", "step"]),
        st.integers(0, N - 1),
        st.lists(st.tuples(st.integers(1, N - 1), st.sampled_from([0, 1, 10, 1000])), max_size=6),
        st.integers(0, 400_000),
    ),
    max_size=25,
)


def messages_to(*destinations: int, nbytes: int = 1000, first: int = 0) -> list[MessageInfo]:
    """Return one message for each destination, with sequence numbers from ``first``."""
    return [make_message_info(j, nbytes, first + s) for s, j in enumerate(destinations)]


class Put(NamedTuple):
    at_ns: int
    sender: int
    items: list[MessageInfo]
    queue: QueueRule = "backlog"


def run_puts(model: NetworkModel, *puts: Put, until_ns: int = INFINITE_NS) -> tuple[Links, list[Arrival]]:
    """Apply ``puts`` to new links, run until ``until_ns`` and return the links and the arrivals.

    A put is applied before the transfers that end at the same time. All transfers are traced.
    """
    links = Links(model, traced_ns=INFINITE_NS)
    arrivals: list[Arrival] = []
    for put in (*puts, None):
        bound = (until_ns, 0) if put is None else (put.at_ns, 1)
        while (event := links.next_event()) < bound:
            arrived = links.step()
            assert all(arrival.at_ns == event[0] for arrival in arrived)
            arrivals += arrived
        if put is not None:
            links.put(put.at_ns, put.sender, put.items, queue=put.queue)
    assert_accounted(links, [(put.sender, each) for put in puts for each in put.items])
    return links, arrivals


def arrival_times(arrivals: list[Arrival]) -> dict[tuple[int, int], int]:
    """Return the arrival times, keyed by (sender, sequence)."""
    return {(arrival.sender, arrival.item.sequence): arrival.at_ns for arrival in arrivals}


@st.composite
def network_models(draw: st.DrawFn) -> NetworkModel:
    """Draw a network whose links have 1 to 60 Mbit/s or are unlimited."""
    rates = st.lists(st.sampled_from([1.25e-4, 1e-3, 7.5e-3, np.inf]), min_size=N, max_size=N)
    return network(
        N,
        up=draw(rates),
        down=draw(rates),
        latency_ns=draw(st.sampled_from([0, 1, 100_000])),
        hosts=draw(st.sampled_from([None, None, "aabb", "abba", "aaab"])),
        jitter_ms=draw(st.sampled_from([0, 0.3])),
        loss=draw(st.sampled_from([0.0, 0.0, 0.1])),
        message_loss=draw(st.sampled_from([0.0, 0.3])),
        concurrency=draw(st.sampled_from([1, 2, "all"])),
        incoming=draw(st.sampled_from(["all", 1, 2])),
        contention=draw(st.sampled_from(["uplink", "both"])),
        abort_on_flush=draw(st.booleans()),
        overhead_bytes=draw(st.sampled_from([0, 7])),
        overhead_ms=draw(st.sampled_from([0, 0.001])),
        tcp=draw(st.sampled_from([False, False, True])),
    )


def run_operations(model: NetworkModel, operations: list[Any]) -> tuple[Links, list[Arrival]]:
    """Apply ``operations``, finish all transfers and check the message accounting after every event."""
    links = Links(model, traced_ns=INFINITE_NS)
    arrivals: list[Arrival] = []
    enqueued: list[tuple[int, MessageInfo]] = []
    now_ns = 0

    def step() -> int:
        at_ns = links.next_event()[0]
        arrivals.extend(links.step())
        return at_ns

    for kind, sender, queue, pause_ns in operations:
        if kind != "step":
            now_ns = min(now_ns + pause_ns, links.next_event()[0])
        if kind == "stop":
            links.stop(now_ns, sender)
        elif kind != "step":
            items = [
                make_message_info((sender + k) % N, b, len(enqueued) + s) for s, (k, b) in enumerate(queue)
            ]
            enqueued += [(sender, each) for each in items]
            links.put(now_ns, sender, items, queue=kind)
        elif links.next_event()[0] < INFINITE_NS:
            now_ns = step()
        assert_accounted(links, enqueued)
    while links.next_event()[0] < INFINITE_NS:
        step()
        assert_accounted(links, enqueued)
    return links, arrivals
