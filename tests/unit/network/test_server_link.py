"""The link of a server, with bandwidths and latencies computed by hand."""

from __future__ import annotations

import numpy as np

from decentral.network.server_link import Server, ServerLink
from tests.support.scripted_nodes import BYTE_PER_NS, network

NODES = network(3, up=[1, 2, 9], down=[3, 4, 9], latency_ns=np.array([[0, 1, 2], [3, 0, 4], [5, 6, 0]]))


def test_settings_apply_to_their_direction_and_the_latency_to_both():
    link = ServerLink(server_upload_mbps=2.0, server_download_mbps=5.0, server_latency_ms=0.5)
    connected = Server.from_settings(link, NODES).connect(NODES)
    assert connected.uplink_bps[3] == 2e6
    assert connected.downlink_bps[3] == 5e6
    assert connected.latency_ns[3, :3].tolist() == [500_000] * 3
    assert connected.latency_ns[:3, 3].tolist() == [500_000] * 3
    assert connected.latency_ns[:3, :3].tolist() == NODES.latency_ns.tolist()


def test_server_without_settings_gets_the_medians_of_the_nodes():
    connected = Server.from_settings(ServerLink(), NODES).connect(NODES)
    assert connected.uplink_bps[3] == 2 * BYTE_PER_NS
    assert connected.downlink_bps[3] == 4 * BYTE_PER_NS
    assert connected.latency_ns[:3, 3].tolist() == [1, 3, 5]
    assert connected.latency_ns[3, :3].tolist() == [3, 1, 2]


def test_pairwise_limits_to_the_server_leave_out_the_nodes_on_the_same_host():
    pair = np.array([[9, 9, 1, 2], [9, 9, 3, 4], [5, 6, 9, 7], [8, 2, 1, 9]])
    nodes = network(4, pair=pair, hosts=["a", "a", "b", "c"])
    connected = Server.from_settings(ServerLink(), nodes).connect(nodes)
    assert (connected.pair_bps[:4, 4] / BYTE_PER_NS).tolist() == [2, 4, 6, 2]
    assert (connected.pair_bps[4, :4] / BYTE_PER_NS).tolist() == [8, 6, 1, 4]
    assert not connected.same_host[4, :4].any()
