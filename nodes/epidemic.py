"""Epidemic Learning (NeurIPS 2023): nodes send whole models to a few new random nodes in every round.

The topology ``regular`` gives EL-Oracle, which draws a random s-regular graph per round. The topology
``epidemic`` gives EL-Local, in which every node draws s recipients. Both use uniform weights (algorithms.md
6).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from decentral.mixing import Mixer, average
from decentral.node import Node
from decentral.topology.graphs import Topology


@dataclass(frozen=True, kw_only=True)
class EpidemicLearning:
    """Epidemic Learning: in synchronous rounds, each node sends its model to a few random nodes.

    Each node then averages its own model with the models that it receives.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph that determines the recipients in each round. Use ``regular`` for EL-Oracle and
            ``epidemic`` for EL-Local.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it.

    Deviation: a node works out from the shared seed which nodes will send to it. In the code of the paper's
    authors, each node instead sends an empty message to all nodes that do not get its model.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"

    local_steps: int
    topology: Topology
    mix: Mixer = average

    def run(self, node: Node) -> None:
        """Run Epidemic Learning on one node: train, exchange models, and average them with equal weights."""
        full_model = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            outgoing = [(j, node.message(t, 0, full_model)) for j in self.topology.targets(node.id, t, 0)]
            expected = [(j, 0) for j in self.topology.sources(node.id, t, 0)]
            node.update(self.mix, node.exchange(t, outgoing, expected), full_model)


ALGORITHM = EpidemicLearning
