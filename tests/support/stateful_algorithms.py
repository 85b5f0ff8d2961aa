"""Custom algorithms that keep a momentum between rounds, in ways that a checkpoint can or cannot save."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np

from decentral.mixing import average
from decentral.node import Node
from decentral.topology.graphs import Topology


@dataclass(frozen=True, kw_only=True)
class Momentum:
    """D-PSGD with the mean of the last three updates as its step.

    Args:
        local_steps: SGD steps per round.
        topology: the communication graph.
        state: where the updates are. ``kept`` uses ``node.keep``, and ``local`` uses a variable. The other
            choices use ``node.keep``, but also keep a number that cannot be stored or train before the loop.
    """

    synchronous: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    state: Literal["kept", "local", "huge_number", "early_training"] = "kept"

    def run(self, node: Node) -> None:
        """Train, apply the mean of the last updates, and average with the neighbors."""
        fragments = node.fragments()
        kept = node.keep(updates=deque(maxlen=3), number=10**30 if self.state == "huge_number" else 0)
        local_updates: deque = deque(maxlen=3)
        if self.state == "early_training":
            node.train(steps=1)
        for t in node.rounds():
            updates = local_updates if self.state == "local" else kept.updates
            updates.append(node.local_update(steps=self.local_steps))
            node.apply(np.mean(updates, axis=0))
            outgoing = [(j, node.message(t, 0, fragments)) for j in self.topology.targets(node.id, t, 0)]
            expected = [(j, 0) for j in self.topology.sources(node.id, t, 0)]
            node.update(average, node.exchange(t, outgoing, expected), fragments)
