"""Look up the configured bandwidth and latency between two nodes, for ``Node.link``."""

from __future__ import annotations

from functools import cached_property
from math import inf
from typing import NamedTuple

from decentral import NS_PER_S
from decentral.errors import RunFailed
from decentral.network.conditions import Conditions
from decentral.network.model import NetworkModel
from decentral.network.server_link import Server
from decentral.network.timeline import Timeline


class Link(NamedTuple):
    """The configured connection to a peer. A bandwidth is 0 during an outage, and ``inf`` without a limit.

    Attributes:
        bandwidth_bps: the bit/s of a transfer to the peer, if no other transfer competes with it.
        reverse_bps: the same for a transfer from the peer.
        latency_s: the one-way latency to the peer in seconds, without jitter and queues.
    """

    bandwidth_bps: float
    reverse_bps: float
    latency_s: float


class ConfiguredLinks:
    """The links of the nodes' ``network``, with the changes of its ``timeline`` and with its ``server``."""

    def __init__(self, network: NetworkModel, timeline: Timeline | None, server: Server | None) -> None:
        self._network = network if server is None else server.connect(network)
        self._timeline = timeline
        self._server = server

    @cached_property
    def _conditions(self) -> Conditions | None:
        if self._timeline is None:
            return None
        return Conditions(self._timeline.with_server(self._server))

    def find(self, node: int, peer: int, at_ns: int) -> Link:
        """Return the link from ``node`` to ``peer`` at the time ``at_ns``."""
        network = self._network
        if network.real:
            raise RunFailed(
                'node.link is not available with network = "real", whose links are not configured; '
                "measure them with message.arrived_ns and node.traffic_to"
            )
        cut = None
        if (conditions := self._conditions) is not None:
            conditions.move_to(at_ns)
            network = conditions.network
            cut = conditions.cut

        def find_bps(sender: int, receiver: int) -> float:
            if cut is not None and cut[sender, receiver]:
                return 0.0
            if network.same_host[sender, receiver]:
                return inf
            limits = [network.uplink_bps[sender]]
            if network.settings.contention == "both":
                limits.append(network.downlink_bps[receiver])
            if network.pair_bps is not None:
                limits.append(network.pair_bps[sender, receiver])
            return float(min(limits))

        return Link(
            find_bps(node, peer), find_bps(peer, node), int(network.latency_ns[node, peer]) / NS_PER_S
        )
