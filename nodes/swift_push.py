"""The variant of SWIFT that the DivShare paper uses as a baseline (algorithms.md 5.4)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from decentral.messages import QueueRule
from decentral.mixing import Mixer, average
from decentral.node import Node
from decentral.topology.graphs import check_recipients, draw_recipients
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class SwiftPush:
    """The variant of SWIFT that the DivShare paper uses as a baseline: DivShare without fragments.

    In each round, a node sends its full model to J random nodes. It then averages with the models that have
    arrived since its last round.

    Args:
        local_steps: H, the number of local SGD steps per round.
        recipients: J, the number of nodes that a node sends its model to. The recipients are drawn at random
            in every round. The default is about log2 of ``nodes``.
        queue: what happens to unsent models when a node enqueues a new model. With ``newest``, the new model
            replaces an unsent model for the same recipient. With ``flush``, all unsent models are dropped.
            With ``backlog``, the unsent models are sent first, so the queue grows without limit if the
            bandwidth is too low.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it.

    Deviations from SWIFT: this variant has no fixed graph. It uses neither SWIFT's averaging weights (CCS)
    nor its schedule of communication steps. It also discards a received model after averaging with it. For
    the published algorithm, use ``swift``.
    """

    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "algorithm.recipients"
    hints: ClassVar[Mapping[str, str]] = {"flush": 'use queue = "flush" or "backlog"'}

    local_steps: int
    recipients: ModelsPerRound
    queue: QueueRule = "newest"
    mix: Mixer = average

    def check(self, n: int) -> None:
        """Raise ConfigError if ``recipients`` exceeds the number of other nodes."""
        check_recipients(self.recipients, n)

    def volume(self, n: int) -> float:
        """Return the number of models that a node enqueues per round."""
        return float(self.recipients)

    def run(self, node: Node) -> None:
        """Run the algorithm on one node, which averages its model with the newest model of each sender."""
        full_model = node.fragments()
        for k in node.rounds():
            node.train(steps=self.local_steps)
            recipients = draw_recipients(
                node.rng("recipients", k), node.partners(None), fragments=1, count=self.recipients
            ).tolist()
            outgoing = [(j, node.message(k, 0, full_model)) for j in sorted(recipients[0])]
            node.outqueue.put(node.shuffled(outgoing, k), queue=self.queue)
            node.update(self.mix, node.inqueue.take_latest(), full_model)


ALGORITHM = SwiftPush
