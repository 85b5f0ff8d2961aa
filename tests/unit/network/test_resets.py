"""A connection is reset when a node goes offline and after a long outage. The times are computed on paper."""

import numpy as np
import pytest

from decentral.network.periods import Period
from tests.support.link_traffic import Put, messages_to
from tests.support.packet_networks import MS, PAYLOAD, make_network, play
from tests.support.scripted_nodes import count_message_outcomes

SLOW_UPLINK = make_network([0.1] * 2, [np.inf] * 2)
"""A packet leaves in 10 ms, and arrives 5 ms later."""
EIGHT_PACKETS = Put(0, 0, messages_to(1, nbytes=8 * PAYLOAD))


def list_arrivals(arrivals, since_s):
    return [(each.item.sequence, round(each.at_ns / MS - 1000 * since_s)) for each in arrivals]


@pytest.mark.parametrize(
    ("outage", "seconds", "packets_left"),
    [({"cut": True}, 924, 4), ({"cut": True}, 926, 8), ({"away": True}, 1, 8)],
)
@pytest.mark.parametrize("resume_after", [None, 2])
def test_a_message_starts_again_only_after_a_reset(outage, seconds, packets_left, resume_after):
    period = Period(from_s=0.04, until_s=0.04 + seconds, nodes=(1,), **outage)
    links, arrivals = play(SLOW_UPLINK, [period], [EIGHT_PACKETS], resume_after=resume_after)
    assert list_arrivals(arrivals, period.until_s) == [(0, 10 * packets_left + 5)]
    assert links.totals(0) == (1, 8 * PAYLOAD, 0, 0)


def test_unreceived_messages_return_in_order_before_the_queued_ones():
    """All three packets have left after 3 ms. The slow downlink passes only the first before the reset."""
    model = make_network([1, 1], [1, 0.1])
    period = Period(from_s=0.015, until_s=1.0, nodes=(1,), away=True)
    puts = [Put(0, 0, messages_to(1, 1, 1, nbytes=PAYLOAD))]
    puts.append(Put(14 * MS + MS // 2 + MS, 0, messages_to(1, nbytes=PAYLOAD, first=3)))
    links, arrivals = play(model, [period], puts, rule="backlog")
    assert list_arrivals(arrivals, 0) == [(0, 15), (1, 1015), (2, 1025), (3, 1035)]
    assert links.totals(0) == (4, 4 * PAYLOAD, 0, 0)


@pytest.mark.parametrize(("flush_s", "sequences"), [(900, [0, 1]), (1000, [1])])
def test_a_flush_drops_a_message_once_its_connection_has_given_up(flush_s, sequences):
    period = Period(from_s=0.04, until_s=2000.0, nodes=(1,), cut=True)
    flush = Put(flush_s * 1000 * MS, 0, messages_to(1, nbytes=PAYLOAD, first=1), "flush")
    links, arrivals = play(SLOW_UPLINK, [period], [EIGHT_PACKETS, flush], rule="backlog")
    assert [each.item.sequence for each in arrivals] == sequences
    assert count_message_outcomes(links)["dropped_flush"] == 2 - len(sequences)


def test_a_new_connection_starts_with_the_initial_window():
    """70 packets take three round trips from the initial window, and one from the window that they leave."""
    model = make_network([1e6] * 2, [1e6] * 2, tcp_slow_start_after_idle=False)
    puts = [Put(at_s * 1000 * MS, 0, messages_to(1, nbytes=70 * PAYLOAD, first=at_s)) for at_s in (0, 3)]
    for outage, expected_ms in (({"cut": True}, 5), ({"away": True}, 25)):
        _, arrivals = play(model, [Period(from_s=1.0, until_s=2.0, nodes=(1,), **outage)], puts)
        assert list_arrivals(arrivals[1:], 3) == [(3, expected_ms)]
