"""Stochastic gradient push (Assran et al., ICML 2019): push-sum averaging on directed graphs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.errors import ConfigError
from decentral.messages import Message
from decentral.mixing import push_sum
from decentral.node import Node
from decentral.topology.graphs import Topology, find_reachable
from decentral.topology.weights import MatrixKind, find_matrix


@dataclass(frozen=True, kw_only=True)
class StochasticGradientPush:
    """Stochastic Gradient Push (SGP): nodes average their models by push-sum on a directed graph.

    After training, a node splits its model and a scalar weight equally between itself and its out-neighbors.
    It then divides the sum of the model parts that it holds by the sum of their weights. A node that receives
    from few nodes has a small weight. The weights add up to n, and the weighted mean of all models is
    preserved for any node degrees.

    Args:
        local_steps: H, the number of local SGD steps per round. The paper uses one.
        topology: any directed or undirected graph in which, over time, every node can reach every other node.
            The paper uses ``exponential`` with ``dynamic = true``. A graph's own mixing matrix replaces the
            equal split. It must be column-stochastic and have a positive diagonal.

    Deviations:

    * The paper stores a weighted model x and its weight w. A node here stores w and the de-biased model
      z = x / w, and derives x from them, up to float32 rounding.
    * The H steps of a round run in sequence, starting from z. Their sum is added to x, like the paper's
      single step (line 3).
    * The weight is also sent on regular graphs, where it is always 1. The authors' code omits it there.
    * Communication does not overlap with gradient computation (the paper's OSGP).
    """

    kept_models: ClassVar[int] = 2
    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "column-stochastic"
    no_mix: ClassVar[str] = "weights each model by a push-sum weight that its sender reports"
    volume: ClassVar[None] = None

    local_steps: int
    topology: Topology

    def check(self, n: int) -> None:
        """Raise ConfigError if the graph is static and some node cannot reach some other node.

        On such a graph, the push-sum weights of some nodes could shrink to zero.
        """
        for neighbors_of in (self.topology.targets, self.topology.sources):
            reached = len(find_reachable(tuple(neighbors_of(i, 0, 0) for i in range(n))))
            if reached < n and not getattr(self.topology, "dynamic", False):
                relation = "can reach" if neighbors_of == self.topology.targets else "can be reached from"
                raise ConfigError(
                    "topology: sgp needs a path from every node to every other node, "
                    f"but node 0 {relation} only {reached} of {n} nodes; use the topology exponential, "
                    "or set topology.dynamic = true"
                )

    def models_in(self, received: Sequence[Message]) -> list[Message]:
        """Return the senders' models from the ``received`` messages, for privacy attacks to examine.

        A message holds a model multiplied by a weight, followed by that weight. This method divides by the
        weight.
        """
        return [each._replace(values=each.values[:-1] / each.values[-1]) for each in received]

    def run(self, node: Node) -> None:
        """Run Stochastic Gradient Push on one node (Algorithm 1 of Assran et al.).

        In each round, the node keeps the fraction 1 / (1 + out-degree) of its weighted model, and sends the
        same fraction to each out-neighbor. With a given matrix, the fractions differ. The node then sends
        its whole weighted model, and each receiver takes its fraction, so that all can share one message.
        """
        full_model = node.fragments()
        kept = node.keep(weight=1.0)
        for t in node.rounds():
            update = node.local_update(steps=self.local_steps)
            update[node.statistics.stop :] /= np.float32(kept.weight)  # only the parameters
            node.apply(update)
            targets = self.topology.targets(node.id, t, 0)
            matrix = find_matrix(self.topology, t)
            if matrix is None:
                kept.weight /= 1 + len(targets)
            pushed = np.append(node.x, np.float32(1)) * np.float32(kept.weight)
            message = node.model_message(t, pushed)._replace(control_words=1)
            expected = [(j, 0) for j in self.topology.sources(node.id, t, 0)]
            received = node.exchange(t, [(j, message) for j in targets], expected)
            if matrix is not None:
                row = node.mixing_weights(self.topology, t, needs=self.needs_matrix)
                received = [m._replace(values=np.float32(row[m.sender]) * m.values) for m in received]
                kept.weight *= 1 - sum(matrix.column(node.id).values())
            node.update(push_sum(kept.weight), received, full_model)
            kept.weight += sum(float(each.values[-1]) for each in received)
            node.record(weight=kept.weight)


ALGORITHM = StochasticGradientPush
