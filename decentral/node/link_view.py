"""What an algorithm can learn about the links of its node."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from operator import index
from typing import TYPE_CHECKING

from decentral.errors import RunFailed
from decentral.messages import DECLARE_MEASURING, Totals
from decentral.node.communicator import Communicator

if TYPE_CHECKING:
    from decentral.network.configured_links import Link


@dataclass
class LinkView:
    """Answers ``Node.link`` and ``Node.traffic_to``.

    Attributes:
        node: The ID of the node.
        participants: The number of nodes, including a server.
        communicator: Provides the time and the measured traffic.
        find_link: Returns the configured link, given the node, its peer and the time.
        was_read: Whether the algorithm has read a configured link.
    """

    node: int
    participants: int
    communicator: Communicator
    find_link: Callable[[int, int, int], Link] | None
    was_read: bool = False

    def read_link(self, peer: int) -> Link:
        """Return the configured link to ``peer`` at the node's current time."""
        assert self.find_link is not None, "the nodes of a job have a network"
        self.was_read = True
        return self.find_link(self.node, self._check_peer("link", peer), self.communicator.now_ns())

    def read_traffic(self, peer: int) -> Totals:
        """Return the messages for ``peer`` that the node has sent and dropped so far."""
        if (totals := self.communicator.peer_totals) is None:
            raise RunFailed(f"node.traffic_to works only if {DECLARE_MEASURING}")
        return totals.get(self._check_peer("traffic_to", peer), Totals(0, 0, 0, 0))

    def _check_peer(self, method: str, peer: int) -> int:
        if peer == self.node or peer not in range(self.participants):
            raise RunFailed(
                f"node {self.node} calls node.{method}({peer}), but the peer must be another node from 0 to "
                f"{self.participants - 1}; choose it from node.peers"
            )
        return index(peer)
