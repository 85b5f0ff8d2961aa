"""The network with queues, against calculations on paper and against its invariants."""

from __future__ import annotations

from collections import defaultdict
from itertools import pairwise
from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.errors import ConfigError
from decentral.network import congestion, packet_loop, packets
from decentral.network.packet_records import Connection
from decentral.network.periods import Period
from tests.support.link_traffic import Put, messages_to, run_puts
from tests.support.packet_networks import MS, PACKET_PER_MS, PAYLOAD, make_network, play
from tests.support.scripted_nodes import make_message_info


def find_arrivals_ms(model, *puts):
    return [arrival.at_ns / MS for arrival in run_puts(model, *puts)[1]]


@pytest.mark.parametrize(("up", "down", "expected_ms"), [(1, 1, 4 + 5), (1, 0.1, 40 + 5), (0.1, 1, 40 + 5)])
def test_a_single_message_passes_at_the_speed_of_the_slower_link(up, down, expected_ms):
    model = make_network([up] * 2, [down] * 2)
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=4 * PAYLOAD))) == pytest.approx(
        [expected_ms]
    )


def test_small_messages_leave_at_once_and_wait_where_no_flush_can_drop_them():
    model = make_network([1, 1], [1, 0.1])
    puts = Put(0, 0, messages_to(1, 1, 1, 1, nbytes=PAYLOAD)), Put(5 * MS, 0, [], "flush")
    assert find_arrivals_ms(model, *puts) == pytest.approx([15, 25, 35, 45])


def test_slow_start_doubles_the_window_in_every_round_trip():
    """70 packets are 10, 20 and 40 packets, so the last ones leave after two round trips of 10 ms."""
    model = make_network([np.inf] * 2, [np.inf] * 2)
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=70 * PAYLOAD))) == [25]
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=71 * PAYLOAD))) == [35]


def test_a_limited_window_sends_that_much_per_round_trip():
    model = make_network([np.inf] * 2, [np.inf] * 2, tcp_window_bytes=5 * PAYLOAD)
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=20 * PAYLOAD))) == [35]


def test_the_bandwidth_between_two_nodes_limits_their_connection():
    model = make_network([np.inf] * 2, [np.inf] * 2, pair_bps=np.array(PACKET_PER_MS / 2))
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=8 * PAYLOAD))) == pytest.approx([16 + 5])


def test_a_link_between_two_nodes_is_as_fast_as_the_same_link_in_a_star():
    """Slow start sends 10 packets per round trip at first, which already fill the link."""
    put = Put(0, 0, messages_to(1, nbytes=250 * PAYLOAD))
    pair = make_network([np.inf] * 2, [np.inf] * 2, pair_bps=np.array(PACKET_PER_MS / 2))
    assert find_arrivals_ms(pair, put) == pytest.approx([500 + 5])
    assert find_arrivals_ms(make_network([0.5] * 2, [0.5] * 2), put) == pytest.approx([500 + 5])


@pytest.mark.parametrize(("restarts", "round_trips"), [(True, 2), (False, 0)])
def test_an_idle_connection_restarts_slowly_unless_that_is_turned_off(restarts, round_trips):
    """The first 70 packets take three windows of 10, 20 and 40 packets, and leave a window of 80."""
    model = make_network([1e6] * 2, [1e6] * 2, tcp_slow_start_after_idle=restarts)
    puts = [Put(at_ms * MS, 0, messages_to(1, nbytes=70 * PAYLOAD)) for at_ms in (0, 10_000)]
    assert find_arrivals_ms(model, *puts) == pytest.approx([25, 10_005 + 10 * round_trips], abs=0.01)


def test_a_packet_that_finds_a_full_queue_is_sent_again_after_a_timeout():
    """Node 1's packet would wait for 10 ms. The timeout is one round trip plus 200 ms."""
    model = make_network([np.inf] * 3, [1, 1, 0.1], queue_ms=5.0)
    puts = [Put(0, sender, messages_to(2, nbytes=PAYLOAD)) for sender in (0, 1)]
    assert find_arrivals_ms(model, *puts) == pytest.approx([15, 210 + 15])


@pytest.mark.parametrize(
    ("busy_ms", "accepted_ms"),
    [(400, 420), (500, 840), (1000, 1680), (2000, 3360), (110_000, 107_520 + 60_000)],
)
def test_the_timeout_doubles_after_each_timeout_up_to_one_minute(busy_ms, accepted_ms):
    """Node 0's packet occupies the downlink for ``busy_ms``. Until then, node 1's packet is dropped.

    Node 1 sends a probe at 210 ms, and times out at 420 ms. Then it waits for 420 ms, 840 ms and so on
    (RFC 6298, 5.5). At 107.52 s, the wait would exceed the maximum of 60 s for the first time.
    """
    model = make_network([np.inf] * 3, [1, 1, 1 / busy_ms], queue_ms=5.0)
    puts = [Put(0, sender, messages_to(2, nbytes=PAYLOAD)) for sender in (0, 1)]
    assert find_arrivals_ms(model, *puts) == pytest.approx([busy_ms + 5, accepted_ms + busy_ms + 5])


def test_repeated_timeouts_lower_the_threshold_once_and_an_acknowledgment_ends_the_backoff():
    """The threshold is 0.7 times the window before the first timeout (RFC 5681, 3.1 and RFC 9438, 4.8)."""
    connection = Connection(round_trip_ns=10 * MS, variation_ns=0, window=100.0)
    for expected_ms in (420, 840, 1680):
        congestion.time_out(connection)
        assert congestion.compute_timeout_ns(connection) == expected_ms * MS
        assert connection.window == 1
        assert connection.threshold == pytest.approx(70)
    congestion.measure(connection, 10 * MS)
    assert congestion.compute_timeout_ns(connection) == 210 * MS


def test_a_later_message_reveals_the_loss_and_waits_for_the_lost_one():
    """The second packet is received at 30 ms, and acknowledged at 40 ms. Then the first is sent again."""
    model = make_network([np.inf] * 3, [np.inf, np.inf, 0.1], queue_ms=5.0)
    puts = [Put(0, sender, messages_to(2, nbytes=PAYLOAD)) for sender in (0, 1)]
    _, arrivals = run_puts(model, *puts, Put(20 * MS, 1, messages_to(2, nbytes=PAYLOAD, first=1)))
    assert [(each.item.sequence, round(each.at_ns / MS)) for each in arrivals[1:]] == [(0, 55), (1, 55)]


def test_a_message_within_a_host_arrives_at_once():
    model = make_network([1] * 3, [1] * 3, hosts=("a", "a", "b"))
    assert find_arrivals_ms(model, Put(0, 0, messages_to(1, nbytes=10**6))) == [0]


def test_flows_have_no_queue():
    with pytest.raises(ConfigError, match=r"network\.queue_ms = 50.*network\.tcp is false"):
        make_network([1, 1], [1, 1], tcp=False)


@pytest.mark.parametrize("outage", [{"rate_mbps": 0.0}, {"cut": True}])
def test_an_outage_delays_a_message_and_a_newer_one_does_not_replace_it(outage):
    model = make_network([0.1] * 2, [np.inf] * 2)
    periods = [Period(from_s=0.04, until_s=0.14, **outage)]
    puts = [Put(0, 0, messages_to(1, nbytes=8 * PAYLOAD), "newest")]
    puts.append(Put(30 * MS, 0, messages_to(1, nbytes=PAYLOAD, first=1), "newest"))
    _, arrivals = play(model, periods, puts)
    assert [each.at_ns / MS for each in arrivals] == pytest.approx([80 + 100 + 5, 90 + 100 + 5], abs=0.1)


def test_a_sender_serves_other_receivers_while_one_is_offline():
    model = make_network([0.1] * 3, [np.inf] * 3)
    periods = [Period(from_s=0.02, nodes=(1,), away=True)]
    _, arrivals = play(model, periods, [Put(0, 0, messages_to(1, 2, nbytes=4 * PAYLOAD))])
    assert [(each.item.destination, round(each.at_ns / MS)) for each in arrivals] == [(2, 20 + 40 + 5)]


def test_a_queue_drains_at_the_new_bandwidth():
    """Half of the packet has passed after 50 ms. The rest takes 5 ms at the tenfold bandwidth."""
    model = make_network([np.inf] * 2, [0.01] * 2)
    _, arrivals = play(
        model, [Period(from_s=0.05, rate_factor=10.0)], [Put(0, 0, messages_to(1, nbytes=PAYLOAD))]
    )
    assert arrivals[0].at_ns / MS == pytest.approx(50 + 5 + 5)


def test_the_messages_of_a_failed_node_do_not_arrive():
    links, _ = run_puts(
        make_network([1, 1], [1, 0.1]), Put(0, 0, messages_to(1, 1, 1, nbytes=PAYLOAD)), until_ns=2 * MS + 1
    )
    links.lose_node(2 * MS, 0)
    assert not list(links.messages_in_flight())
    while links.next_event()[0] < INFINITE_NS:
        assert not links.step()


N = 4
RATES = st.lists(st.sampled_from([0.05, 0.3, 2.0, 30.0]), min_size=N, max_size=N)
KEYS = st.fixed_dictionaries(
    {
        "queue_ms": st.sampled_from([1.0, 10.0, 50.0]),
        "concurrency": st.sampled_from([1, 2, "all"]),
        "incoming": st.sampled_from([1, "all"]),
        "loss": st.sampled_from([0.0, 0.03, 0.3]),
        "jitter_ms": st.sampled_from([0.0, 20.0]),
        "overhead_ms": st.sampled_from([0.0, 3.0]),
        "abort_on_flush": st.booleans(),
    }
)
PERIODS = st.lists(
    st.builds(
        lambda start, length, node, effect: Period(
            from_s=start / 50, until_s=(start + length) / 50, nodes=(node,), **effect
        ),
        st.integers(0, 9),
        st.integers(1, 9),
        st.integers(0, N - 1),
        st.sampled_from(
            [
                {"cut": True},
                {"away": True},
                {"rate_mbps": 0.0},
                {"rate_factor": 0.1},
                {"latency_ms": 40.0},
                {"to": (0, 1), "rate_mbps": 1.0},
            ]
        ),
    ),
    max_size=3,
)


@st.composite
def draw_puts(draw):
    puts = []
    at_ns = 0
    for number in range(draw(st.integers(1, 8))):
        at_ns += draw(st.sampled_from([0, MS, 30 * MS]))
        sender = draw(st.integers(0, N - 1))
        sizes = draw(st.lists(st.sampled_from([0, 10, 2500, 40_000]), max_size=4))
        receivers = [(sender + draw(st.integers(1, N - 1))) % N for _ in sizes]
        items = [
            make_message_info(j, size, 4 * number + k)
            for k, (j, size) in enumerate(zip(receivers, sizes, strict=True))
        ]
        puts.append(Put(at_ns, sender, items, draw(st.sampled_from(["backlog", "backlog", "flush"]))))
    return puts


@settings(max_examples=60)
@given(RATES, RATES, st.sampled_from([0, 5]), KEYS, PERIODS, draw_puts(), st.integers(1, 60))
def test_every_sent_message_arrives_once_and_in_order_also_after_a_resume(  # noqa: PLR0917
    up, down, latency_ms, keys, periods, puts, resume_after
):
    model = make_network(up, down, latency_ms, **keys)
    links, arrivals = play(model, periods, puts, rule="backlog")
    sequences = defaultdict(list)
    for _, sender, item in arrivals:
        sequences[sender, item.destination].append(item.sequence)
    assert all(each == sorted(set(each)) for each in sequences.values())
    assert sum(links.sent) == sum(len(put.items) for put in puts) - sum(links.dropped)
    may_drop_sent = any(each.away for each in periods) and any(put.queue == "flush" for put in puts)
    assert len(arrivals) <= sum(links.sent) if may_drop_sent else len(arrivals) == sum(links.sent)
    assert play(model, periods, puts, resume_after=resume_after, rule="backlog")[1] == arrivals


@settings(max_examples=60)
@given(RATES, RATES, KEYS, draw_puts())
def test_no_link_exceeds_its_capacity(up, down, keys, puts):
    """Between the ends of two consecutive bursts, a link must have had the time to send the second one."""
    passed = defaultdict(lambda: [(0, 0)])
    leave = packet_loop._leave
    receive = packet_loop._receive

    def watch_uplink(tables, now_ns, row, index):
        sender, size = tables.connections[row].sender, tables.bursts[index].size
        if size:
            passed[up[sender], "up", sender].append((now_ns, size))
        leave(tables, now_ns, row, index)

    def watch_downlink(tables, now_ns, row, index):
        receiver, size = tables.connections[row].receiver, tables.bursts[index].size
        passed[down[receiver], "down", receiver].append((now_ns, size))
        receive(tables, now_ns, row, index)

    with (
        patch.object(packets, "load_packet_code", lambda: None),
        patch.object(packet_loop, "_leave", watch_uplink),
        patch.object(packet_loop, "_receive", watch_downlink),
    ):
        _, arrivals = run_puts(make_network(up, down, **keys), *puts)
    for (packets_per_ms, *_), bursts in passed.items():
        for (before_ns, _), (end_ns, size) in pairwise(bursts):
            assert size / 1514 <= packets_per_ms * (end_ns - before_ns + 1) / MS
    received = sum(size for key, bursts in passed.items() if key[1] == "down" for _, size in bursts)
    assert received >= sum(each.item.nbytes for each in arrivals)
