"""Gradient tracking (DIGing, Nedic et al. 2017; DSGT, Pu and Nedic 2021) on an undirected graph."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.mixing import weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, check_undirected
from decentral.topology.weights import MatrixKind


@dataclass(frozen=True, kw_only=True)
class GradientTracking:
    """Gradient tracking: each node follows an estimate of the mean gradient of all nodes.

    Node i averages both its model x_i and its estimate s_i with its neighbors, using Metropolis-Hastings
    weights or the graph's own mixing matrix, which must be symmetric:

        x_i = sum of w_ij * (x_j - lr * s_j)

        s_i = sum of w_ij * s_j + g_i(new x_i) - g_i(old x_i)

    The mean of all estimates s_i therefore equals the mean of all gradients g_i. Nodes with non-IID data
    converge to the global optimum, which D-PSGD with a constant learning rate does not. Sending both vectors
    doubles the traffic.

    Args:
        local_steps: H, the number of local SGD steps per round. The sum of these steps replaces -lr * g_i.
            The papers use one step.
        topology: an undirected graph. It is static unless you set ``topology.dynamic = true``.

    Deviations:

    * A node stores s_i as g_i plus the total contribution of each neighbor, which grows by w_ij * (s_j - s_i)
      per round. The sum is the same, but the contribution of a lost neighbor can be removed. Otherwise it
      would bias the estimate forever.
    * With H > 1, nodes drift apart during a round. If their losses also differ in curvature, they converge to
      a point that is slightly off the optimum.
    """

    kept_models: ClassVar[int] = 7
    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "symmetric"
    static: ClassVar[bool] = True
    volume: ClassVar[None] = None
    no_mix: ClassVar[str] = "averages gradient estimates as well as models"
    models_in: ClassVar[None] = None
    overshoots: ClassVar[bool] = True
    needs_equal_training: ClassVar[str] = (
        "tracks the mean update, so unequal updates would lead it away from the global optimum"
    )

    local_steps: int
    topology: Topology

    def __post_init__(self) -> None:
        check_undirected(self.topology, "gradient_tracking")

    def run(self, node: Node) -> None:
        """Run gradient tracking on one node.

        The variable ``tracker`` is the node's estimate of the mean gradient of all nodes, multiplied by -lr.
        ``kept.given[j]`` is the total that neighbor j has added to this estimate.
        """
        full_model = node.fragments()
        kept = node.keep(given={})
        for t in node.rounds():
            tracker = node.local_update(steps=self.local_steps)
            for j in sorted(kept.given.keys() - node.lost):
                tracker += kept.given[j]
            node.apply(tracker)
            neighbors = self.topology.targets(node.id, t, 0)
            messages = node.message(t, 0, full_model), node.model_message(t, tracker)._replace(fragment=1)
            outgoing = [(j, each) for j in neighbors for each in messages]
            received = node.exchange(t, outgoing, [(j, k) for j in neighbors for k in (0, 1)])
            weights = node.mixing_weights(self.topology, t, needs=self.needs_matrix)
            for each in received:
                if each.fragment == 1:
                    contribution = np.float32(weights[each.sender]) * (each.values - tracker)
                    contribution[node.statistics] = 0
                    kept.given[each.sender] = kept.given.get(each.sender, 0) + contribution
            node.update(weighted(weights), [each for each in received if each.fragment == 0], full_model)


ALGORITHM = GradientTracking
