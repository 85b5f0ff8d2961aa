"""CHOCO-SGD (Koloskova et al., ICML 2019, Algorithm 2): gossip with compressed model differences."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.node import Node
from decentral.sparse import completed
from decentral.topology.graphs import Topology, check_undirected
from decentral.topology.weights import MatrixKind, WeightedGraph


@dataclass(frozen=True, kw_only=True)
class Choco:
    """CHOCO-SGD: nodes send compressed model differences to their neighbors.

    Each node keeps a public copy of its model, which its neighbors can reconstruct from its messages. After
    training, the node sends the largest differences between its model and this copy. It then takes a step
    towards the weighted mean of the public copies in its neighborhood. Following the paper's memory-efficient
    variant, a node stores only its own public copy and this weighted mean.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: a static undirected graph. If it has its own mixing matrix, that must be symmetric.
        share: the maximum fraction of the parameters that a node sends per round. The node sends the largest
            changes (top-K sparsification).
        gamma: the consensus step size of CHOCO-SGD, which sets how far a node moves toward its neighbors'
            models in each round. Tune it together with ``share``: a smaller ``share`` requires a smaller
            ``gamma``.

    If a neighbor is permanently lost, its public copy keeps its last value.
    """

    kept_models: ClassVar[int] = 3
    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "symmetric"
    no_mix: ClassVar[str] = "averages sums of compressed differences instead of models"
    static: ClassVar[bool] = True
    volume: ClassVar[None] = None
    models_in: ClassVar[None] = None

    local_steps: int
    topology: Topology
    share: Annotated[float, Gt(0), Le(1)] = 0.1
    gamma: Annotated[float, Gt(0), Le(1)] = 0.4

    def __post_init__(self) -> None:
        if isinstance(self.topology, WeightedGraph) and self.topology.dynamic:
            raise ConfigError(
                f"topology = {type(self.topology).__name__}: choco needs the same matrix in every round; add "
                "the line `dynamic = False` to the class"
            )
        check_undirected(self.topology, "choco", static=True)

    @property
    def sparsifies(self) -> bool:
        """Whether a message holds only some of the values."""
        return self.share < 1

    def run(self, node: Node) -> None:
        """Run CHOCO-SGD on one node. With ``share = gamma = 1``, it is equivalent to D-PSGD."""
        full_model = node.fragments()
        neighbors = self.topology.targets(node.id, 0, 0)
        weights = node.mixing_weights(self.topology, needs=self.needs_matrix)
        weights[node.id] = 1 - sum(weights.values())
        zeros = np.zeros(node.d, dtype=np.float32)
        kept = node.keep(public=zeros.copy(), public_mean=zeros.copy())

        def consensus_step(x: FloatArray, received: object) -> FloatArray:
            x += np.float32(self.gamma) * (kept.public_mean - kept.public)
            return x

        for t in node.rounds():
            node.train(steps=self.local_steps)
            difference = node.x - kept.public
            message = node.sparse_message(t, difference, node.most_changed(difference, self.share))
            received = node.exchange(t, [(j, message) for j in neighbors], [(j, 0) for j in neighbors])
            kept.public += completed(message, zeros).values
            for each in (message, *received):
                kept.public_mean += np.float32(weights[each.sender]) * completed(each, zeros).values
            node.update(consensus_step, received, full_model)


ALGORITHM = Choco
EXAMPLE = {"share": 0.5}
