"""D-PSGD with random subsampling: nodes send random parameters without indices (algorithms.md 8.4)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from decentral import IntArray
from decentral.mixing import weighted
from decentral.node import Node
from decentral.sparse import completed
from decentral.topology.graphs import Topology
from decentral.topology.weights import MatrixKind


@dataclass(frozen=True, kw_only=True)
class Subsampling:
    """D-PSGD with random sparsification: nodes send a new random subset of parameters in each round.

    This is ``SubSampling`` in DecentralizePy. Receivers derive the indices from the shared seed. When a
    neighbor does not send a parameter, the receiver uses its own value in the average.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: any graph. On a directed graph, the mixing weights use the in-degrees of the nodes.
        share: the fraction of the parameters that a node sends per round (alpha in DecentralizePy).

    Deviation: every message has the same number of parameters. The authors' code decides at random for each
    parameter whether to send it.
    """

    kept_models: ClassVar[int] = 2
    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "doubly stochastic"
    no_mix: ClassVar[str] = (
        "sends only a part of each model and fills in the rest with the receiver's own values"
    )
    volume: ClassVar[None] = None

    local_steps: int
    topology: Topology
    share: Annotated[float, Gt(0), Le(1)] = 0.1

    def drawn(self, node: Node, sender: int, t: int) -> IntArray:
        """Return the sorted indices of the parameters that ``sender`` sends in round ``t``.

        Every node can compute them from the shared seed.
        """
        count = max(1, round(self.share * node.d))
        return np.sort(node.shared_rng("subsample", sender, t).choice(node.d, count, replace=False))

    @property
    def sparsifies(self) -> bool:
        """Whether a message holds only some of the values."""
        return self.share < 1

    def run(self, node: Node) -> None:
        """Run the algorithm on one node. With ``share = 1``, it is equivalent to D-PSGD."""
        full_model = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            message = node.model_message(t, node.x[self.drawn(node, node.id, t)])
            outgoing = [(j, message) for j in self.topology.targets(node.id, t, 0)]
            neighbors = self.topology.sources(node.id, t, 0)
            received = node.exchange(t, outgoing, [(j, 0) for j in neighbors])
            models = [completed(each, node.x, self.drawn(node, each.sender, t)) for each in received]
            node.update(weighted(node.mixing_weights(self.topology, t)), models, full_model)


ALGORITHM = Subsampling
EXAMPLE = {"share": 0.5}
