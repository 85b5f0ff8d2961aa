"""Tests of nodes that share the links of their host."""

from __future__ import annotations

from itertools import product
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.checkpoint.file_format import decode, encode
from decentral.clock.compute_times import fast_rate_bps
from decentral.errors import ConfigError
from decentral.network import tcp
from decentral.network.changing_links import ChangingLinks, create_changing_links
from decentral.network.links import Links
from decentral.network.model import NetworkModel
from decentral.network.periods import Period
from decentral.network.timeline import Timeline
from tests.support.bandwidth_cases import assert_same_within_rounding, random_model, run_random_traffic
from tests.support.link_traffic import (
    OPERATIONS,
    N,
    Put,
    arrival_times,
    messages_to,
    network_models,
    run_operations,
    run_puts,
)
from tests.support.scripted_nodes import BYTE_PER_NS, make_message_info, network

ALL_SHARING_MODES = pytest.mark.parametrize(
    "way",
    [{"contention": c, "concurrency": k} for c, k in product(("uplink", "both"), (1, 2, "all"))],
    ids=lambda way: f"{way['contention']}-{way['concurrency']}",
)


@ALL_SHARING_MODES
def test_nodes_share_the_uplink_of_their_host(way: dict[str, Any]) -> None:
    """Nodes 0 and 1 each get half of their host's uplink, while node 2 has an uplink to itself."""
    puts = [Put(0, 0, messages_to(2)), Put(0, 1, messages_to(3)), Put(0, 2, messages_to(0))]
    _, arrivals = run_puts(network(N, hosts="aabc", down=4.0, latency_ns=10, **way), *puts)
    assert arrival_times(arrivals) == {(0, 0): 2010, (1, 0): 2010, (2, 0): 1010}


@ALL_SHARING_MODES
def test_nodes_share_the_downlink_of_their_host(way: dict[str, Any]) -> None:
    shared = 2000 if way["contention"] == "both" else 1000
    _, arrivals = run_puts(
        network(N, hosts="abcc", **way), Put(0, 0, messages_to(2)), Put(0, 1, messages_to(3))
    )
    assert arrival_times(arrivals) == {(0, 0): shared, (1, 0): shared}


@pytest.mark.parametrize("with_tcp", [False, True])
@ALL_SHARING_MODES
def test_messages_within_a_host_use_no_link(way: dict[str, Any], with_tcp: bool) -> None:
    """Local messages arrive at once and are never lost, although the network is slow and lossy."""
    model = network(
        N,
        hosts="aabb",
        up=1e-4,
        pair=1e-5,
        latency_ns=10**7,
        **way,
        **{"jitter_ms": 5.0, "message_loss": 0.9, "loss": 0.1, "tcp": with_tcp},
    )
    _, arrivals = run_puts(model, Put(5, 0, messages_to(*[1] * 20, nbytes=10**6)))
    assert arrival_times(arrivals) == dict.fromkeys([(0, k) for k in range(20)], 5)


def test_acks_of_all_nodes_share_the_reverse_link_of_their_host() -> None:
    """Two hosts with two nodes each saturate their links by sending to each other."""
    model = network(N, hosts="aabb", up=1.25e-4, contention="both", tcp=True, concurrency="all")
    _, arrivals = run_puts(
        model, *(Put(0, i, messages_to((i + 2) % N, nbytes=1448 * 1000)) for i in range(N))
    )
    alone_ns = 1000 * tcp.FRAME_BYTES / 1.25e-4
    assert all(a.at_ns == pytest.approx(2 * alone_ns * (1 + 66 / 2 / 1514), rel=0.01) for a in arrivals)


@pytest.mark.slow
@ALL_SHARING_MODES
@given(seed=st.integers(0, 10**6))
@settings(max_examples=4, derandomize=True)
def test_one_node_per_host_equals_a_network_without_hosts(way: dict[str, Any], seed: int) -> None:
    arrivals = [
        run_random_traffic(Links(random_model(seed, hosts=hosts, **way)), seed) for hosts in (None, "abcde")
    ]
    assert_same_within_rounding(*arrivals)
    arrivals = [
        run_random_traffic(Links(random_model(seed, hosts=hosts, tcp=True, **way)), seed)
        for hosts in (None, "abcde")
    ]
    assert arrivals[0] == arrivals[1]


@pytest.mark.slow
@given(network_models(), OPERATIONS)
@settings(max_examples=60)
def test_no_host_exceeds_its_bandwidth(model: NetworkModel, operations: list[Any]) -> None:
    """In no time interval does a host send or receive more than its links can carry."""
    links, _ = run_operations(model, operations)
    overhead_bytes = model.settings.overhead_bytes
    done = [transfer for transfer in links.transfers if transfer.outcome == "delivered"]
    cards = [("sender", model.uplink_bps)]
    if model.settings.contention == "both":
        cards.append(("destination", model.downlink_bps))
    for (side, rates), card in product(cards, np.unique(model.link_owner)):
        host_transfers = [
            (each.start_ns, each.end_ns, 8 * (each.item.nbytes + overhead_bytes))
            for each in done
            if not model.same_host[each.sender, each.item.destination]
            and model.link_owner[each.sender if side == "sender" else each.item.destination] == card
        ]
        for from_ns, until_ns in product(
            {each[0] for each in host_transfers}, {each[1] for each in host_transfers}
        ):
            if from_ns < until_ns and np.isfinite(rates[card]):
                bits = sum(
                    size for start, end, size in host_transfers if from_ns <= start and end <= until_ns
                )
                assert bits <= rates[card] * (until_ns - from_ns) / 1e9 * (1 + 1e-9) + 1


@pytest.mark.slow
@given(network_models(), st.integers(0, 20))
@settings(max_examples=30)
def test_links_resume_from_a_checkpoint(model: NetworkModel, steps: int) -> None:
    links, resumed = Links(model), Links(model)
    for sender in range(N):
        links.put(
            0, sender, [make_message_info((sender + k) % N, 5000, k) for k in (1, 2, 3, 1)], queue="backlog"
        )
    for _ in range(steps):
        if links.next_event()[0] < INFINITE_NS:
            links.step()
    resumed.restore(decode(b"".join(encode(links.state()))))
    while links.next_event()[0] < INFINITE_NS:
        assert resumed.next_event() == links.next_event()
        assert resumed.step() == links.step()


def test_bandwidth_change_must_cover_all_nodes_of_a_host() -> None:
    model = network(N, hosts="aabc", up=1.0, concurrency="all")

    def make_links(**period: Any) -> ChangingLinks:
        return create_changing_links(
            Timeline([("timeline[0]", Period(**period))], model, ["a", "a", "b", "c"])
        )

    links = make_links(nodes=["a"], rate_factor=0.5)
    links.put(0, 0, messages_to(2), queue="backlog")
    links.put(0, 1, messages_to(3), queue="backlog")
    assert links.next_event()[0] == 4000
    make_links(nodes=[0, 1, 2], rate_mbps=1.0)
    make_links(nodes=[0], latency_ms=1.0)
    make_links(nodes=[0], to=[2], rate_factor=0.5)
    with pytest.raises(ConfigError, match=r'some of the nodes on host "a", .*; list the nodes 0-1'):
        make_links(nodes=[0, 2], rate_factor=0.5)


@pytest.mark.parametrize(
    ("changes", "expected_error"),
    [
        ({"hosts": ("a", "b")}, r"has 2 entries, .* 3 nodes"),
        (
            {"hosts": ("a", "b", "a"), "uplink_bps": [1e6, 1e6, 2e6]},
            r"differs between nodes 0 and 2",
        ),
    ],
)
def test_impossible_hosts_are_refused(changes: dict[str, Any], expected_error: str) -> None:
    rates = {"uplink_bps": 1e6, "downlink_bps": 1e6, "latency_ns": 0, "seeds": network(2).seeds}
    with pytest.raises(ConfigError, match=expected_error):
        NetworkModel(n=3, **{**rates, **changes})


def test_fast_rate_accounts_for_shared_links() -> None:
    """One of a node's three peers is on the same host and costs nothing. The node has half an uplink."""
    assert fast_rate_bps(network(N, hosts="aabb")) == pytest.approx(BYTE_PER_NS / 2 * 3 / 2)
