"""Epidemic Learning in which nodes wait only a fixed time for incoming models (algorithms.md 6)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Gt, Le

from decentral.messages import QueueRule
from decentral.mixing import Mixer, average
from decentral.node import Node
from decentral.topology.graphs import Topology


@dataclass(frozen=True, kw_only=True)
class EpidemicTimeout:
    """Epidemic Learning in which nodes wait for a fixed time instead of waiting for all senders.

    A node trains, sends its model, waits, and then averages with the models that have arrived. It uses the
    newest model of each sender, regardless of its round. A model that arrives later is used in the next round
    (algorithms.md 6).

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph that determines the recipients in each round of the sender. Use ``epidemic`` for
            EL-Local and ``regular`` for EL-Oracle.
        timeout_s: how many seconds a node waits for incoming models in every round before it averages.
        queue: what happens to unsent models when a node enqueues a new model. With ``newest``, the new model
            replaces an unsent model for the same recipient. With ``flush``, all unsent models are dropped.
            With ``backlog``, the unsent models are sent first, so the queue grows without limit if the
            bandwidth is too low.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it.
    """

    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "topology.degree"

    local_steps: int
    topology: Topology
    timeout_s: Annotated[float, Gt(0), Le(1e9)]
    queue: QueueRule = "newest"
    mix: Mixer = average

    def run(self, node: Node) -> None:
        """Run the algorithm on one node: train, send, wait, and average with the models that arrived."""
        full_model = node.fragments()
        for k in node.rounds():
            node.train(steps=self.local_steps)
            outgoing = [(j, node.message(k, 0, full_model)) for j in self.topology.targets(node.id, k, 0)]
            node.outqueue.put(node.outqueue.stagger(outgoing), queue=self.queue)
            node.wait(self.timeout_s, past_limit=True)
            node.update(self.mix, node.inqueue.take_latest(), full_model)


ALGORITHM = EpidemicTimeout
EXAMPLE = {"timeout_s": 1.0}
