"""D-PSGD (Lian et al., NeurIPS 2017): gossip averaging with a doubly stochastic matrix."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from decentral.mixing import Mixer, weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, check_equal_degrees, check_undirected
from decentral.topology.weights import MatrixKind, find_matrix


@dataclass(frozen=True, kw_only=True)
class DPsgd:
    """D-PSGD: in synchronous rounds, each node averages its model with those of all its neighbors.

    The average uses the Metropolis-Hastings weights w_ij = 1 / (1 + max(d_i, d_j)), where d_i is the degree
    of node i. A graph's own mixing matrix replaces them. It must be doubly stochastic, and may be directed.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: an undirected graph. It is static unless you set ``topology.dynamic = true``.
        overlap: whether communication overlaps with the last local step of a round. If true, a node sends its
            model while it computes the last gradient, and applies that gradient after averaging. If false, a
            node finishes all local steps before it sends.
        mix: a robust aggregation rule that replaces the weighted mean. It requires that all nodes have the
            same number of neighbors.

    Deviation: nodes look up their neighbors' degrees in the shared topology instead of sending them in
    messages.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "doubly stochastic"
    static: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    overlap: bool = False
    mix: Mixer | None = None

    def __post_init__(self) -> None:
        if self.mix is not None or find_matrix(self.topology) is None:
            check_undirected(self.topology, "dpsgd")

    def check(self, n: int) -> None:
        """Raise ConfigError if a robust aggregation rule (``mix``) is set and the node degrees differ.

        Such a rule treats all models alike, so it cannot apply the weights that correct for unequal degrees.
        """
        if self.mix is not None:
            check_equal_degrees(self.topology, "dpsgd")

    def run(self, node: Node) -> None:
        """Run D-PSGD on one node.

        Each round sets x_i = w_ii * y_i + sum over neighbors j of w_ij * y_j, where y is a trained model.
        """
        full_model = node.fragments()
        steps_before_send = self.local_steps
        if self.overlap:
            steps_before_send -= 1
        kept = node.keep(gradient=None)
        for t in node.rounds():
            if kept.gradient is not None:
                node.apply(kept.gradient)
            node.train(steps=steps_before_send)
            neighbors = self.topology.targets(node.id, t, 0)
            model = node.message(t, 0, full_model)
            node.send([(j, model) for j in neighbors])
            if self.overlap:
                kept.gradient = node.local_update(steps=1)
            senders = neighbors
            if not self.topology.symmetric:
                senders = self.topology.sources(node.id, t, 0)
            mix = self.mix
            if mix is None:
                mix = weighted(node.mixing_weights(self.topology, t))
            expected = [(j, 0) for j in senders]
            received = node.receive(t, expected, then_steps=steps_before_send)
            node.update(mix, received, full_model)


ALGORITHM = DPsgd
