"""CMFD: nodes send only their logits on public samples, and learn to predict like their neighbors.

Taya et al., "Decentralized and Model-Free Federated Learning: Consensus-Based Distillation in Function
Space", arXiv 2104.00352. The steps follow the defaults of the MNIST code at github.com/aktaya/cmfd.

Deviations from that code:

* A node sends logits, and the receiver applies the softmax. That code shares the probabilities.
* A round has ``train.local_steps`` local steps instead of one epoch.
* Distillation runs in evaluation mode, so it uses no dropout and leaves running statistics unchanged.
* All nodes visit the public samples in the same random order.
* The public samples belong to no node, and by default all nodes start with the same model.
* All nodes have the same architecture, which CMFD does not require (see ``two_architectures``).
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch

from decentral.node import Node
from decentral.topology.graphs import Topology


def predict(model, inputs, _labels):
    with torch.no_grad():
        return model(inputs).float()


def distill(model, inputs, _labels, *, logits, lr, batch):
    """Run one epoch of SGD toward the neighbors' mean prediction, and return each parameter's change."""
    teacher = logits.softmax(dim=-1).mean(dim=0)
    start = {name: p.detach().clone() for name, p in model.named_parameters() if p.requires_grad}
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    for x, y in zip(inputs.split(batch), teacher.split(batch), strict=True):
        optimizer.zero_grad()
        (model(x).softmax(dim=-1) - y).square().mean().backward()
        optimizer.step()
    return {name: model.get_parameter(name) - value for name, value in start.items()}


@dataclass(frozen=True, kw_only=True)
class Cmfd:
    """Train on the node's own samples, exchange logits, and distill on the public samples."""

    synchronous: ClassVar[bool] = True
    static: ClassVar[bool] = True
    uses_torch: ClassVar[bool] = True
    models_in: ClassVar[None] = None

    local_steps: int
    topology: Topology
    sharing_rate: float = 1.0  # the learning rate of the distillation

    def run(self, node: Node) -> None:
        for t in node.rounds():
            node.train(steps=self.local_steps)
            order = node.shared_rng("order", t).permutation(len(node.public_samples()))
            public = node.public_samples(order)
            steps = len(public) / node.batch_size  # A forward pass alone takes a third of a step.
            message = node.model_message(t, node.compute(predict, public, cost=steps / 3))

            outgoing = [(j, message) for j in self.topology.targets(node.id, t, 0)]
            received = node.exchange(t, outgoing, [(j, 0) for j in self.topology.sources(node.id, t, 0)])
            update = np.zeros_like(node.whole)
            if received:
                logits = np.stack([each.values for each in received])
                settings = {"lr": self.sharing_rate, "batch": node.batch_size}
                changes = node.compute(distill, public, cost=steps, logits=logits, **settings)
                for name, change in changes.items():
                    node.tensors(update)[name][...] = change
            node.apply(update)
