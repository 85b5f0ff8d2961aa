"""The variant of AD-PSGD that the DivShare paper uses as a baseline (algorithms.md 4.3)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge, Le

from decentral.messages import Message, QueueRule, Role
from decentral.mixing import Mixer, average
from decentral.node import Node


@dataclass(frozen=True, kw_only=True)
class AdPsgdPingPong:
    """The variant of AD-PSGD that the DivShare paper uses as a baseline.

    After training, a node sends its model to random nodes (a ping), and each of them replies with its own
    model (a pong). The node then averages its model with the models that have arrived since its last round.
    No node ever waits. Exchanges are neither symmetric nor atomic, so they do not preserve the mean of all
    models. For the published algorithm, use ``adpsgd``.

    Args:
        local_steps: H, the number of local SGD steps per round.
        pings: the number of random nodes that a node sends its model to in each round. The same recipient can
            be drawn more than once. Each recipient replies with its own model. To send about as much data as
            ``divshare``, set ``pings`` to half of the ``recipients`` setting of ``divshare``, rounded down.
        queue: what happens to unsent models when a node enqueues a new model. With ``newest``, the new model
            replaces an unsent model for the same recipient. With ``flush``, all unsent models are dropped.
            With ``backlog``, the unsent models are sent first, so the queue grows without limit if the
            bandwidth is too low.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it.

    Deviations from the code of the DivShare paper:

    * Each message is a separate object. In their code, the latest model and all queued messages are one
      object whose type is changed in place, so a ping can be sent as a pong and vice versa.
    * If several models arrive from one sender, the model of the latest round is used. Their code uses the
      model that arrived last.
    """

    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "algorithm.pings"
    hints: ClassVar[Mapping[str, str]] = {"flush": 'use queue = "flush" or "backlog"'}

    local_steps: int
    pings: Annotated[int, Ge(1), Le(1_000_000)] = 3
    queue: QueueRule = "newest"
    mix: Mixer = average

    def volume(self, n: int) -> float:
        """Return how many models a node enqueues per round: ``pings`` requests and up to as many replies."""
        return 2.0 * self.pings

    def run(self, node: Node) -> None:
        """Run the algorithm on one node, which averages its model with the newest model of each sender."""
        full_model = node.fragments()
        kept = node.keep(latest=node.message(0, 0, full_model))

        def pong() -> Message:
            latest: Message = kept.latest
            return latest

        node.answer_pings(pong)
        for k in node.rounds():
            node.train(steps=self.local_steps)
            kept.latest = node.message(k, 0, full_model)
            pinged = node.rng("recipients", k).choice(node.partners(None), size=self.pings)
            node.outqueue.put([(int(j), kept.latest) for j in pinged], queue=self.queue, role=Role.PING)
            node.update(self.mix, node.inqueue.take_latest(), full_model)


ALGORITHM = AdPsgdPingPong
