"""Top-K sparsification of D-PSGD: only the values that changed most are sent (algorithms.md 8.4)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from decentral.mixing import weighted
from decentral.node import Node
from decentral.sparse import completed
from decentral.topology.graphs import Topology
from decentral.topology.weights import MatrixKind


@dataclass(frozen=True, kw_only=True)
class TopK:
    """D-PSGD with top-K sparsification: nodes send only the parameters that have changed the most.

    This is ``PartialModel`` in DecentralizePy. The changes that training makes to a parameter accumulate
    until the parameter is sent, so every changing parameter is sent eventually. When a neighbor does not send
    a parameter, the receiver uses its own value in the average.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: any graph. On a directed graph, the mixing weights use the in-degrees of the nodes.
        share: the maximum fraction of the parameters that a node sends per round (alpha in DecentralizePy).
        accumulate: how a node chooses the parameters to send. If true, the node sends the parameters that
            have changed the most since they were last sent. If false, it sends the parameters that have
            changed the most in the current round.

    Deviations from DecentralizePy:

    * Indices are encoded more compactly (see ``decentral.sparse``).
    * Parameters that training has not changed are never sent, whereas DecentralizePy fills the message with
      them. All nodes should therefore start from the same initial model.
    """

    kept_models: ClassVar[int] = 3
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
    accumulate: bool = True

    @property
    def sparsifies(self) -> bool:
        """Whether a message holds only some of the values."""
        return self.share < 1

    def run(self, node: Node) -> None:
        """Run the algorithm on one node. With ``share = 1``, it is equivalent to D-PSGD."""
        full_model = node.fragments()
        kept = node.keep(unsent=np.zeros(node.d, dtype=np.float32))
        for t in node.rounds():
            before = node.x.copy()
            node.train(steps=self.local_steps)
            kept.unsent += node.x - before
            top = node.most_changed(kept.unsent, self.share)
            kept.unsent[top if self.accumulate else slice(None)] = 0
            message = node.sparse_message(t, node.x, top)
            outgoing = [(j, message) for j in self.topology.targets(node.id, t, 0)]
            neighbors = self.topology.sources(node.id, t, 0)
            received = node.exchange(t, outgoing, [(j, 0) for j in neighbors])
            models = [completed(each, node.x) for each in received]
            node.update(weighted(node.mixing_weights(self.topology, t)), models, full_model)


ALGORITHM = TopK
