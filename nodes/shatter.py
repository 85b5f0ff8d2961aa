"""Shatter (Biswas et al., PETS 2025): virtual nodes relay model chunks to hide who sent them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import ClassVar

import numpy as np

from decentral.errors import ConfigError
from decentral.messages import Message, Outgoing
from decentral.mixing import Fragmenter, average
from decentral.node import Node
from decentral.node.queues import Key
from decentral.topology.graphs import VirtualTopology


@dataclass(frozen=True, kw_only=True)
class Shatter:
    """Shatter: model chunks travel through virtual nodes, which hide the origin of each chunk.

    Each of the n nodes splits its model into K chunks. Each chunk has a virtual node, which is a relay that
    runs on another node's machine. A random graph of degree r connects all virtual nodes. A chunk makes three
    hops: to its virtual node, to that virtual node's r neighbors, and to the real nodes that own these
    neighbors (algorithms.md 8.3). The models are bit-identical to those of ``mosaic`` on the same graph, but
    a node sends the equivalent of 1 + 2r models per round instead of r.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph of virtual nodes. It must be ``vn_regular``.
        fragmenter: C, the map from the d parameters to the K chunks. It is the same on every node.

    Deviations:

    * Virtual node k of node i runs on node i + 1 + k, so every node hosts K virtual nodes. In the authors'
      code, a virtual node runs next to its owner, so the first and last hops are free. Times and bytes are
      then the same as for ``mosaic``.
    * A node relays chunks after its own training, once all of them have arrived.
    * A chunk that was held by a lost node is replaced by an empty message.
    * A node's chunks are never sent back to that node (see ``vn_regular``).
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    default_fragments: ClassVar[int] = 16
    default_graph: ClassVar[str] = "vn_regular"
    no_mix: ClassVar[str] = "relays each chunk through a single node, which could falsify all copies of it"
    volume: ClassVar[None] = None
    anonymous: ClassVar[bool] = True

    local_steps: int
    topology: VirtualTopology
    fragmenter: Fragmenter

    def __post_init__(self) -> None:
        if not isinstance(self.topology, VirtualTopology):
            name = type(self.topology).__name__
            raise ConfigError(
                f"topology = {name}: shatter needs a graph of virtual nodes; use the topology vn_regular, or "
                "the algorithm mosaic"
            )

    def run(self, node: Node) -> None:
        """Run Shatter on one node, which also relays parts of other nodes' models to hide their origin."""
        n, me, fragments = node.n, node.id, node.fragments(self.fragmenter)
        empty_chunk = node.message(0, 0, fragments)._replace(values=np.empty(0, dtype=np.float32))

        def host(v: int) -> int:
            return (v % n + 1 + v // n % (n - 1)) % n

        def relay(hop: int, chunks: Iterable[Outgoing], expected: Iterable[Key]) -> dict[int, Message]:
            """Forward model ``chunks`` by one hop, and wait for the ``expected`` chunks from other nodes.

            Returns:
                A dictionary of the received chunks. The key is the ID of the chunk's virtual node, which is
                    the first relay on the chunk's route. A chunk that did not arrive is replaced by an empty
                    message.
            """
            node.send([(j, chunk._replace(sender=me, round=hop)) for j, chunk in chunks if j != me])
            remote_keys = [(j, v) for j, v in expected if j != me]
            received = {chunk.fragment: chunk for chunk in node.receive(hop, remote_keys, then_steps=0)}
            return {v: received.get(v, empty_chunk._replace(fragment=v)) for _, v in remote_keys}

        own_virtual_nodes = range(me, n * len(fragments), n)
        hosted = [v for v in range(n * len(fragments)) if host(v) == me]
        for t in node.rounds():
            node.train(steps=self.local_steps)
            # From nodes to their virtual nodes, which are numbered k * n + i.
            chunks = [
                (host(v), node.message(t, v // n, fragments)._replace(fragment=v)) for v in own_virtual_nodes
            ]
            held = relay(3 * t, chunks, [(v % n, v) for v in hosted])
            # Between virtual nodes.
            edges = [(u, v) for u in hosted for v in self.topology.virtual_neighbors(u, t)]
            chunks = [(host(v), held[u]) for u, v in edges]
            held |= relay(3 * t + 1, chunks, [(host(v), v) for _, v in edges])
            # From virtual nodes to their owners.
            incoming = [
                (host(u), v) for u in own_virtual_nodes for v in self.topology.virtual_neighbors(u, t)
            ]
            arrived = relay(3 * t + 2, [(u % n, held[v]) for u, v in edges], incoming)
            received = [arrived[v]._replace(sender=v % n, fragment=v // n) for _, v in incoming]
            received = sorted(filter(lambda m: m.values.size, received), key=attrgetter("sender", "fragment"))
            node.update(average, received, fragments)


ALGORITHM = Shatter
