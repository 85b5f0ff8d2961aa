"""SWIFT (Bornstein et al., ICLR 2023): wait-free averaging with the latest models of fixed neighbors."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Literal

from decentral.messages import NEVER_SENT, Message, QueueRule
from decentral.mixing import Mixer, ccs_weights, metropolis_hastings, weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, cache_for_same_graph, check_equal_degrees, fixed_neighbors

_shared_ccs_weights = cache_for_same_graph(ccs_weights)


@dataclass(frozen=True, kw_only=True)
class Swift:
    """SWIFT: nodes never wait, and average with the latest model that they have from each neighbor.

    In each round, a node takes H ordinary SGD steps. It computes the gradient of the last step, broadcasts
    its model, averages, and only then applies that gradient. Nodes thus communicate at every H-th step, which
    the SWIFT paper calls the communication set C_s with s = H - 1. As in the other algorithms, a round ends
    with the averaging. The gradient is applied at the start of the next round, which does not change the
    sequence of models.

    Args:
        local_steps: H, the number of local SGD steps per round. It equals s + 1 in the paper's notation.
        topology: a static, connected, undirected graph.
        weights: the weights with which a node averages its own model and its neighbors' models. ``ccs`` uses
            the Client-Communication Selection algorithm of the SWIFT paper. ``mh`` uses Metropolis-Hastings
            weights.
        queue: what happens to unsent models when a node enqueues a new model. With ``newest``, the new model
            replaces an unsent model for the same recipient. With ``flush``, all unsent models are dropped.
            With ``backlog``, the unsent models are sent first, so the queue grows without limit if the
            bandwidth is too low.
        mix: a robust aggregation rule that replaces the weighted mean. It requires that all nodes have the
            same number of neighbors.

    Deviations:

    * A node broadcasts its model only when it averages. The authors' code broadcasts at every step.
    * Until a neighbor's first model arrives, the common initial model takes its place. If ``run.init`` is not
      ``common``, the node uses its own initial model instead.
    * All nodes have the same influence score (their weight in the global objective), as in the authors' code.
    * A node sends to its neighbors in random order.
    """

    kept_models: ClassVar[int] = 3
    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "topology.degree"
    static: ClassVar[bool] = True
    hints: ClassVar[Mapping[str, str]] = {
        "comm_set": "for the communication set C_s, set train.local_steps to s + 1",
        "broadcast": "remove it, because swift sends its model once every train.local_steps steps",
        "flush": 'use queue = "flush" or "backlog"',
    }

    local_steps: int
    topology: Topology
    weights: Literal["ccs", "mh"] = "ccs"
    queue: QueueRule = "newest"
    mix: Mixer | None = None

    def check(self, n: int) -> None:
        """Raise ConfigError if the graph is directed, dynamic or not connected.

        If the setting ``mix`` names a robust aggregation rule, all nodes must also have the same degree.
        """
        fixed_neighbors(self.topology, "swift")
        if self.mix is not None:
            check_equal_degrees(self.topology, "swift")

    def run(self, node: Node) -> None:
        """Run SWIFT on one node.

        Each round sets x_i = w_ii * x_i + sum of w_ij * (latest model of neighbor j). The gradient that was
        computed before the averaging is applied afterwards.
        """
        full_model = node.fragments()
        graph = fixed_neighbors(self.topology, "swift")
        neighbors = graph[node.id]
        degrees = {j: len(graph[j]) for j in neighbors}
        mh = metropolis_hastings(len(neighbors), degrees)
        mix = self.mix or weighted(mh if self.weights == "mh" else _shared_ccs_weights(graph)[node.id])
        initial = node.message(0, 0, full_model)._replace(time_ns=NEVER_SENT)
        receive_buffer: dict[int, Message] = {j: initial._replace(sender=j) for j in neighbors}
        kept = node.keep(receive_buffer=receive_buffer, gradient=None)
        del initial  # Its memory is freed once all neighbors have sent a model.
        for k in node.rounds():
            if kept.gradient is not None:
                node.apply(kept.gradient)
            node.train(steps=self.local_steps - 1)
            kept.gradient = node.local_update(steps=1)
            outgoing = [(j, node.message(k, 0, full_model)) for j in neighbors]
            node.outqueue.put(node.shuffled(outgoing, k), queue=self.queue)
            kept.receive_buffer |= {message.sender: message for message in node.inqueue.take_latest()}
            node.update(
                mix, [each for j, each in kept.receive_buffer.items() if j not in node.lost], full_model
            )


ALGORITHM = Swift
