"""Mosaic Learning (arXiv 2602.04352, Algorithm 1): every fragment has its own gossip matrix.

A model is split into K fragments, and the topology determines the recipients of each (algorithms.md 3.3):

* With ``regular``, each fragment has its own regular graph.
* With ``epidemic``, each fragment goes to random nodes.
* With ``vn_regular``, one regular graph connects all fragments of all nodes, as in the Shatter algorithm.

``dynamic = false`` keeps the graphs of the first round. With K = 1, Mosaic is Epidemic Learning.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from decentral.mixing import Fragmenter, Mixer, average, weighted_per_fragment
from decentral.node import Node
from decentral.topology.graphs import Topology
from decentral.topology.weights import MatrixKind, find_matrix


@dataclass(frozen=True, kw_only=True)
class Mosaic:
    """Mosaic Learning: the model is split into fragments, and each is averaged over its own graph.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph for each round and fragment. A node gives equal weight to its own fragment and to
            each one that it receives (the matrix W^(k) in Section 5.1 of the paper). If the graph has its own
            mixing matrices, they are used instead, and must be row-stochastic.
        fragmenter: C, the map from the d parameters to the K fragments. It is the same on every node.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it and is
            applied to each fragment separately.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    default_fragments: ClassVar[int] = 16
    needs_matrix: ClassVar[MatrixKind] = "row-stochastic"

    local_steps: int
    topology: Topology
    fragmenter: Fragmenter
    mix: Mixer = average

    def run(self, node: Node) -> None:
        """Run Mosaic Learning (Algorithm 1) on one node: train, then exchange and average each fragment."""
        fragments = node.fragments(self.fragmenter)
        ks = range(len(fragments))
        for t in node.rounds():
            node.train(steps=self.local_steps)
            outgoing = [
                (j, node.message(t, k, fragments)) for k in ks for j in self.topology.targets(node.id, t, k)
            ]
            expected = [(j, k) for k in ks for j in self.topology.sources(node.id, t, k)]
            mix = self.mix
            if mix is average and find_matrix(self.topology, t) is not None:
                rows = [node.mixing_weights(self.topology, t, k, needs=self.needs_matrix) for k in ks]
                mix = weighted_per_fragment(rows)
            node.update(mix, node.exchange(t, outgoing, expected), fragments)  # eq. (1)


ALGORITHM = Mosaic
