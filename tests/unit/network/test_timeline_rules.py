"""Timelines on unequal links, with a server, with overlapping periods and after a resume."""

from __future__ import annotations

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.network.changing_links import create_changing_links
from decentral.network.contacts import Contacts
from decentral.network.periods import Period, Stage
from decentral.network.server_link import Server
from decentral.network.timeline import ComputeSchedule, Timeline
from tests.support.scripted_nodes import BYTE_PER_NS, make_message_info, network

MS = 1_000_000
LATENCY_NS = np.array([[0, 10, 20], [30, 0, 40], [50, 60, 0]])
SERVER = Server(uplink_bps=8 * BYTE_PER_NS, downlink_bps=8 * BYTE_PER_NS, latency_ns=100)


def make_timeline(*periods, contacts=None, **links):
    model = network(3, **{"up": [2, 4, 6], "down": [3, 5, 1], "latency_ns": LATENCY_NS, **links})
    return Timeline([("timeline", Period(**period)) for period in periods], model, contacts=contacts)


def in_bytes_per_ns(bps):
    return (bps / BYTE_PER_NS).tolist()


@pytest.mark.parametrize(
    ("period", "cut_off"),
    [
        ({"nodes": [1], "away": True}, [1]),
        ({"nodes": [0, 1], "cut": True}, [0, 1]),
        ({"cut": True}, [0, 1, 2]),
        ({"nodes": [1], "rate_mbps": 0.0}, [1]),
        ({"nodes": [1], "to": [0, 2], "cut": True}, []),
    ],
)
def test_node_loses_the_server_only_if_a_period_affects_all_its_links(period, cut_off):
    cut = make_timeline(period).with_server(SERVER).conditions(0).cut
    assert np.flatnonzero(cut[:3, 3]).tolist() == cut_off
    assert np.flatnonzero(cut[3, :3]).tolist() == cut_off


def test_period_for_all_nodes_changes_the_latency_but_not_the_bandwidth_of_the_server():
    timeline = make_timeline({"rate_factor": 0.5, "latency_factor": 2.0}).with_server(SERVER)
    changed = timeline.conditions(0).network
    assert in_bytes_per_ns(changed.uplink_bps) == [1, 2, 3, 8]
    assert in_bytes_per_ns(changed.downlink_bps) == [1.5, 2.5, 0.5, 8]
    assert changed.latency_ns[1].tolist() == [60, 0, 80, 200]


def test_contacts_do_not_limit_the_link_to_the_server():
    contacts = Contacts(3, np.array([[0], [MS]]), np.array([[0], [1]]), "")
    timeline = make_timeline(contacts=contacts).with_server(SERVER)
    assert [timeline.reachable_peers(0, at_ns) for at_ns in (MS - 1, MS)] == [[1, 3], [3]]


def test_node_that_can_send_to_no_node_cannot_send_to_the_server():
    """Node 0 cannot send at all, and node 1 cannot send to node 2."""
    cut = np.array([[False, True, True], [False, False, True], [False, False, False]])
    timeline = Timeline([], network(3), stages=[Stage(0.0, network(3), cut)])
    assert [timeline.reachable_peers(node, 0) for node in range(3)] == [[], [], []]
    cut = timeline.with_server(SERVER).conditions(0).cut
    assert cut[:3, 3].tolist() == [True, False, False]
    assert cut[3, :3].tolist() == [False, False, True]


def test_later_value_wins_and_later_factors_multiply_it():
    timeline = make_timeline(
        {"nodes": [0], "latency_ms": 1.0, "rate_mbps": 10.0},
        {"nodes": [0], "from_s": 1.0, "until_s": 3.0, "latency_ms": 2.0, "rate_mbps": 20.0},
        {"nodes": [0], "from_s": 2.0, "until_s": 4.0, "latency_factor": 3.0, "rate_factor": 0.25},
    )
    networks = [timeline.conditions(changes).network for changes in range(5)]
    assert [each.latency_ns[2, 0] / MS for each in networks] == [1, 2, 6, 3, 1]
    assert [each.downlink_bps[0] / 1e6 for each in networks] == [10, 20, 5, 2.5, 10]
    assert [each.latency_ns[1, 2] for each in networks] == [40] * 5


@pytest.mark.parametrize(("contention", "forth", "back"), [("uplink", 1, 3), ("both", 0.5, 1.5)])
def test_factor_for_one_link_applies_to_the_bottleneck_of_each_direction(contention, forth, back):
    timeline = make_timeline({"nodes": [0], "to": [2], "rate_factor": 0.5}, contention=contention)
    pair = in_bytes_per_ns(timeline.conditions(0).network.pair_bps)
    assert (pair[0][2], pair[2][0], pair[0][1]) == (forth, back, np.inf)


def test_factor_for_a_node_also_scales_its_pairwise_limits():
    timeline = make_timeline({"nodes": [0], "rate_factor": 0.5}, pair=np.full((3, 3), 2))
    pair = in_bytes_per_ns(timeline.conditions(0).network.pair_bps)
    assert (pair[0][1], pair[2][0], pair[1][2]) == (1, 1, 2)


def test_bandwidth_can_change_only_for_all_nodes_of_a_host():
    hosts = ["a", "a", "b"]
    for period in ({"nodes": [0, 1]}, {"nodes": [0], "to": [2]}):
        make_timeline({**period, "rate_factor": 0.5}, hosts=hosts)
    make_timeline({"nodes": [0], "latency_ms": 1.0}, hosts=hosts)
    with pytest.raises(ConfigError, match='only some of the nodes on host "a"'):
        make_timeline({"nodes": [1, 2], "rate_factor": 0.5}, hosts=hosts)


def test_overlapping_slowdowns_multiply_and_overlapping_absences_join():
    pace = ComputeSchedule(
        [
            Period(until_s=60e-9, compute_factor=2.0),
            Period(from_s=20e-9, until_s=60e-9, compute_factor=4.0),
            Period(from_s=100e-9, until_s=120e-9, away=True),
            Period(from_s=110e-9, until_s=130e-9, away=True, returns_with="fresh"),
            Period(from_s=140e-9, until_s=150e-9, away=True),
        ]
    )
    assert pace.duration_ns(0, 10 + 5 + 1) == 20 + 40 + 1
    assert pace.absences == [(100, 130, "fresh"), (140, 150, "own")]
    assert pace.away_ns(125, 143) == 5 + 3


def test_resumed_links_have_the_conditions_of_their_time():
    """From 1 ms on, node 0 sends 1 byte per ns with 2 ms of latency, and cannot reach node 1."""
    timeline = make_timeline(
        {"from_s": 0.001, "nodes": [0], "rate_factor": 0.5, "latency_ms": 2.0},
        {"from_s": 0.001, "nodes": [0], "to": [1], "cut": True},
        contention="uplink",
    )
    saved = create_changing_links(timeline)
    saved.change(MS, ["backlog"] * 3)
    links = create_changing_links(timeline)
    links.restore(saved.state())
    links.put(MS, 0, [make_message_info(1, 1000, 0), make_message_info(2, 1000, 1)], queue="backlog")
    while not (arrivals := links.step()):
        pass
    assert [(each.at_ns, each.item.destination) for each in arrivals] == [(3 * MS + 1000, 2)]
