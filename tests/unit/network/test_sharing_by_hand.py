"""Shared links, failures and TCP acknowledgments, with times computed by hand.

Unless a test says otherwise, one byte takes one nanosecond.
"""

from __future__ import annotations

import math

import pytest

from decentral import INFINITE_NS
from decentral.messages import Role
from decentral.network.accounting import Ledger
from decentral.network.bandwidth_sharing import Flow, create_flows, water_level
from decentral.network.intervals import ActiveIntervals
from decentral.network.links import Links
from tests.support.link_traffic import Put, arrival_times, messages_to, run_puts
from tests.support.scripted_nodes import count_message_outcomes, make_message_info, network

SHARED_UPLINK = [
    {"contention": "uplink", "concurrency": "all"},
    {"contention": "both", "concurrency": "all"},
]
SHARED_DOWNLINK = [
    {"contention": "both", "concurrency": 1},
    {"contention": "both", "concurrency": "all"},
]


def finish(links):
    """Process all remaining events, and return the arrival times by (sender, sequence number)."""
    arrivals = []
    while links.next_event()[0] < INFINITE_NS:
        arrivals += links.step()
    return arrival_times(arrivals)


@pytest.mark.parametrize(
    ("caps", "rates"),
    [
        ([99], [12]),
        ([5], [5]),
        ([9, 9, 9], [4, 4, 4]),
        ([9, 2, 9], [5, 2, 5]),
        ([math.inf, 4, 1], [7, 4, 1]),
        ([1, 2, 3], [1, 2, 3]),
    ],
)
def test_bandwidth_that_one_transfer_cannot_use_goes_to_the_others(caps, rates):
    level = water_level(12, caps)
    assert [min(cap, level) for cap in caps] == rates


@pytest.mark.parametrize("settings", SHARED_UPLINK)
def test_transfers_share_an_uplink_only_while_they_overlap(settings):
    """The first transfer sends 400 bytes alone, 200 at half the bandwidth, and the last 400 alone."""
    puts = Put(0, 0, messages_to(1)), Put(400, 0, messages_to(2, nbytes=200, first=1))
    links, arrivals = run_puts(network(3, **settings), *puts)
    assert arrival_times(arrivals) == {(0, 1): 800, (0, 0): 1200}
    assert links.busy_ns == [1200, 0, 0]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        *[(settings, {(1, 0): 800, (0, 0): 1200}) for settings in SHARED_DOWNLINK],
        ({"contention": "uplink"}, {(1, 0): 600, (0, 0): 1000}),
    ],
)
def test_transfers_share_a_downlink_only_if_downlinks_are_contended(settings, expected):
    puts = Put(0, 0, messages_to(2)), Put(400, 1, messages_to(2, nbytes=200))
    _, arrivals = run_puts(network(3, **settings), *puts)
    assert arrival_times(arrivals) == expected


@pytest.mark.parametrize("settings", SHARED_DOWNLINK)
def test_slow_sender_leaves_the_rest_of_the_downlink_to_a_fast_one(settings):
    puts = Put(0, 0, messages_to(2, nbytes=300)), Put(0, 1, messages_to(2, nbytes=300))
    _, arrivals = run_puts(network(3, up=[0.25, 1, 1], down=1, **settings), *puts)
    assert arrival_times(arrivals) == {(1, 0): 400, (0, 0): 1200}


@pytest.mark.parametrize("settings", SHARED_UPLINK)
def test_limit_of_a_pair_applies_in_its_own_direction(settings):
    pair = [[1, 0.25, 1], [1, 1, 1], [1, 1, 1]]
    _, arrivals = run_puts(network(3, pair=pair, **settings), Put(0, 0, messages_to(1, 2, nbytes=300)))
    assert arrival_times(arrivals) == {(0, 1): 400, (0, 0): 1200}


def test_nodes_of_one_host_share_its_uplink_and_reach_each_other_at_once():
    puts = Put(0, 0, messages_to(1, 2)), Put(0, 1, messages_to(3))
    _, arrivals = run_puts(network(4, hosts="aabc"), *puts)
    assert arrival_times(arrivals) == {(0, 0): 0, (0, 1): 2000, (1, 0): 2000}


@pytest.mark.parametrize("settings", SHARED_UPLINK + SHARED_DOWNLINK[:1])
@pytest.mark.parametrize("change", [{"up": 0.5}, {"pair": [[1, 0.5], [1, 1]]}])
def test_new_bandwidth_applies_to_the_rest_of_a_transfer(settings, change):
    flows = create_flows(network(2, **settings))
    flows.add(0, Flow(0, make_message_info(1, 1000, 0), order=1, start_ns=0, remaining=8000))
    flows.update_limits(400, network(2, **change, **settings))
    assert flows.next_ns() == 400 + 2 * 600


@pytest.mark.parametrize(
    ("settings", "expected_ns"),
    [*[(settings, 400 + 800) for settings in SHARED_DOWNLINK], ({"incoming": 1}, 400 + 1000)],
)
def test_lost_sender_frees_its_receiver(settings, expected_ns):
    links = Links(network(3, **settings))
    links.put(0, 0, messages_to(2, 2), queue="backlog")
    links.put(0, 1, messages_to(2), queue="backlog")
    links.lose_node(400, 0)
    assert finish(links) == {(1, 0): expected_ns}
    assert links.started == {1: [0]}
    assert links.totals(0) == (0, 0, 2, 2000)
    assert links.busy_ns[0] == 400


def test_messages_of_other_senders_still_arrive_after_a_loss():
    puts = Put(0, 0, messages_to(2)), Put(0, 1, messages_to(2))
    links, _ = run_puts(network(3, latency_ns=500), *puts, until_ns=1200)
    links.lose_node(1200, 0)
    assert finish(links) == {(1, 0): 1500}
    assert count_message_outcomes(links)["dropped_lost_node"] == 1


def test_flush_aborts_no_request():
    requests = [make_message_info(1, 1000, sequence, Role.REQUEST) for sequence in (0, 1)]
    puts = Put(0, 0, [*requests, *messages_to(1, first=2)]), Put(500, 0, [], "flush")
    _, arrivals = run_puts(network(2, abort_on_flush=True), *puts)
    assert arrival_times(arrivals) == {(0, 0): 1000, (0, 1): 2000}


def test_stopped_sender_finishes_only_its_current_transfer():
    links = Links(network(2))
    links.put(0, 0, messages_to(1, 1, 1), queue="backlog")
    links.stop(500, 0)
    assert finish(links) == {(0, 0): 1000}
    assert count_message_outcomes(links)["dropped_end"] == 2


def test_busy_time_leaves_out_pauses_and_ends_with_the_job():
    puts = Put(100, 0, messages_to(1)), Put(5000, 0, messages_to(1, first=1))
    links, _ = run_puts(network(2), *puts, until_ns=5300)
    links.close(5300)
    assert links.busy_ns == [1000 + 300, 0]


def test_latency_applies_in_its_own_direction():
    puts = Put(0, 0, messages_to(1)), Put(0, 1, messages_to(0))
    _, arrivals = run_puts(network(2, latency_ns=[[0, 30], [70, 0]]), *puts)
    assert arrival_times(arrivals) == {(0, 0): 1030, (1, 0): 1070}


def test_with_tcp_the_next_transfer_does_not_wait_for_an_acknowledgment():
    model = network(2, up=math.inf, latency_ns=[[0, 30], [70, 0]], tcp=True)
    _, arrivals = run_puts(model, Put(0, 0, messages_to(1, 1)))
    assert arrival_times(arrivals) == {(0, 0): 30, (0, 1): 30}


@pytest.mark.parametrize(("traced_ns", "starts_ns"), [(0, []), (1000, [0]), (1001, [0, 1000])])
def test_only_transfers_that_start_before_the_traced_time_are_recorded(traced_ns, starts_ns):
    links = Links(network(2), traced_ns)
    links.put(0, 0, messages_to(1, 1), queue="backlog")
    finish(links)
    assert [transfer.start_ns for transfer in links.transfers] == starts_ns


def test_ledger_keeps_its_counts_through_merges_and_checkpoints():
    ledger = Ledger(3)
    for _ in range(600):
        ledger.add("delivered", 0, 2, 10)
    ledger.add("delivered", 1, 0, 7)
    ledger.reclassify("replaced", 1, 0, 7)
    restored = Ledger(3)
    restored.restore(ledger.state())
    expected = {("delivered", 0, 2, 600, 6000), ("replaced", 1, 0, 1, 7)}
    assert set(ledger.entries()) == set(restored.entries()) == expected


def test_interval_includes_its_start_but_not_its_end():
    intervals = ActiveIntervals([(0, 30), (10, 20), (5, 40)])
    steps = [(0, [0], 0), (10, [0, 1, 2], 1), (19, [0, 1, 2], 3), (20, [0, 2], 1), (30, [2], 0), (4, [0], 0)]
    for at, active, unchanged in steps:
        assert intervals.move_to(at) == unchanged
        assert intervals.active == active
