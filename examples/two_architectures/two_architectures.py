"""Nodes with two architectures, which learn from their neighbors' models by distillation.

The method is similar to that of Zhang et al., "Deep Mutual Learning", CVPR 2018.

Deviation: a node's teachers are its neighbors' models from the start of the round.

One module holds both networks, and each node trains and sends only its own. This has three limits:

* Every node stores all architectures, and the report's model size is their sum. The traffic is exact.
* The averaged model and the consensus distance have no meaning, because they include unused networks.
* A step takes the same emulated time for every architecture, unless you pass another ``cost``.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from torch import nn

from decentral.node import Node
from decentral.topology.graphs import Topology


def make_small():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))


class Both(nn.Module):
    def __init__(self):
        super().__init__()
        large = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        self.nets = nn.ModuleList([make_small(), large])

    def forward(self, inputs, which=0):
        return self.nets[which](inputs)


def distill(model, inputs, labels, *, own, teachers, strength):
    logits = model(inputs, own)
    soft = [nn.functional.cross_entropy(logits, net(inputs, which).softmax(1)) for net, which in teachers]
    return nn.functional.cross_entropy(logits, labels) + strength * sum(soft)


@dataclass(frozen=True, kw_only=True)
class MutualLearning:
    """Even nodes use the small network, and odd nodes the large one. Each network is one fragment."""

    synchronous: ClassVar[bool] = True
    uses_torch: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    strength: float = 0.5  # the weight of each teacher in the loss

    def run(self, node: Node) -> None:
        is_large = [name.startswith("nets.1.") for name in node.tensor_slices]
        networks = node.fragments(np.repeat(is_large, node.sizes))
        own = node.id % 2
        node.predict_with(lambda model, inputs: model(inputs, own))
        for t in node.rounds():
            outgoing = [(j, node.message(t, own, networks)) for j in self.topology.targets(node.id, t, 0)]
            expected = [(j, j % 2) for j in self.topology.sources(node.id, t, 0)]
            teachers = []
            for message in node.exchange(t, outgoing, expected):
                x = node.x.copy()
                x[networks.indices(message.fragment)] = message.values
                teachers.append((node.frozen(x), message.fragment))
            cost = 1 + len(teachers) / 3  # A forward pass takes a third of a step.
            node.train(
                self.local_steps, loss=distill, cost=cost, own=own, teachers=teachers, strength=self.strength
            )
