"""Models with buffers, overrides or a final Softmax, and algorithms that use them."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decentral import task
from decentral.nodes.fedavg import FedAvg

X = np.random.default_rng(0).normal(size=(80, 4))
Y = (X[:, 0] > X[:, 1]).astype(int)


class Net(nn.Module):
    """A model with a constant buffer, a frozen and an ordinary BatchNorm, whose train() returns nothing."""

    def __init__(self):
        super().__init__()
        self.register_buffer("mean", torch.full((4,), 0.5))
        self.frozen = nn.BatchNorm1d(4)
        self.head = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(0.2), nn.Linear(4, 2))

    def train(self, mode=True):
        super().train(mode)
        self.frozen.eval()

    def forward(self, inputs):
        return self.head(self.frozen(inputs - self.mean))


def make_task(model, **arguments):
    return task(model=model, train=(X[:60], Y[:60]), test=(X[60:], Y[60:]), **arguments)


def end_with(layer):
    return lambda: nn.Sequential(nn.Linear(4, 2), layer)


def make_softmax():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.Softmax(1))


TASK = make_task(Net)
LOGITS = make_task(end_with(nn.Identity()))
SOFTMAX = make_task(end_with(nn.Softmax(1)))
LOG_SOFTMAX = make_task(end_with(nn.LogSoftmax(1)))
OWN_LOSS = make_task(end_with(nn.Softmax(1)), loss=lambda p, y: nn.functional.nll_loss(p.log(), y))


def proximal_loss(model, inputs, targets, start, change):
    if change == "assign":
        model.mean = inputs.mean(0)
    elif change == "in place":
        model.mean.data.add_(1)
    elif change == "unfreeze":
        model.frozen.train()
    drift = sum((p - q).square().sum() for p, q in zip(model.parameters(), start.parameters(), strict=True))
    return cross_entropy(model(inputs), targets) + 0.05 * drift


@dataclass(frozen=True, kw_only=True)
class FedProx(FedAvg):
    """FedProx, whose loss can change a buffer."""

    uses_torch = True
    change: str = "nothing"

    def train_client(self, node, kept):
        node.train(self.local_steps, loss=proximal_loss, start=node.frozen(), change=self.change)


def fine_tune(model, inputs, *, samples, other, shift, what):
    """Take a step with dropout, in one of several styles, and then predict."""
    tuned = other.requires_grad_() if what == "copy" else model
    if what == "argument":
        return model(inputs) + shift.add_(torch.tensor([1.0, 0.0]))
    tuned.head[1].train()
    with torch.enable_grad():
        cross_entropy(tuned(samples[0]), samples[1]).backward()
    tuned.eval()
    if what == "gradient":
        return model(inputs) - model.head[2].bias.grad
    for parameter in tuned.parameters():
        parameter.data -= 0.5 * parameter.grad
    tuned.zero_grad()
    return tuned(inputs)


@dataclass(frozen=True, kw_only=True)
class FineTuning(FedAvg):
    """FedAvg whose clients fine-tune before they predict."""

    uses_torch = True
    what: str

    def train_client(self, node, kept):
        node.train(self.local_steps)
        arguments = {"samples": node.samples(), "other": node.frozen(), "shift": np.zeros(2)}
        node.predict_with(fine_tune, what=self.what, **arguments)
