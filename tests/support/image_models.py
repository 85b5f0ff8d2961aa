"""Models for ``data.model``, and algorithms with their own evaluation."""

from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import nn
from torch.nn.functional import max_pool2d, one_hot

from decentral.mixing import average


class GnLeNet(nn.Module):
    """GN-LeNet for CIFAR-10, as a user would write it."""

    def __init__(self):
        super().__init__()
        for number, (inputs, outputs) in enumerate([(3, 32), (32, 32), (32, 64)], 1):
            self.add_module(f"conv{number}", nn.Conv2d(inputs, outputs, 5, padding=2))
            self.add_module(f"gn{number}", nn.GroupNorm(2, outputs))
        self.fc1 = nn.Linear(1024, 10)

    def forward(self, x):
        for convolution, norm in (self.conv1, self.gn1), (self.conv2, self.gn2), (self.conv3, self.gn3):
            x = max_pool2d(norm(convolution(x)).relu(), 2)
        return self.fc1(x.view(x.size(0), -1))


class Small(nn.Module):
    def __init__(self, channels=1, classes=10):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(channels, 4, 3), nn.BatchNorm2d(4), nn.ReLU())
        self.head = nn.LazyLinear(classes)

    def forward(self, x):
        return self.head(self.body(x).view(len(x), -1))


def make_small():
    return Small()


def make_colored():
    return Small(channels=3)


def make_wide():
    return Small(classes=100)


def make_with_argument(width):
    return Small(classes=width)


def vote(model, inputs, label):
    return one_hot(torch.full((len(inputs),), label), 10).float()


@dataclass(frozen=True, kw_only=True)
class Voting:
    """Averages with all nodes. After round t, it predicts the class t for every sample."""

    synchronous: ClassVar[bool] = True
    uses_torch: ClassVar[bool] = True
    how: str = "vote"

    def run(self, node):
        whole = node.fragments()
        if self.how == "once":
            node.predict_with(lambda model, inputs: model(inputs))
        for t in node.rounds():
            node.train(2)
            if self.how == "early":
                node.predict_with(vote, label=t)
            sent = [(j, node.message(t, 0, whole)) for j in node.peers]
            node.update(average, node.exchange(t, sent, [(j, 0) for j in node.peers]), whole)
            node.record(tenfold=10 * t + node.id)
            if self.how == "vote":
                node.predict_with(vote, label=t)
            elif self.how == "classes":
                node.predict_with(lambda model, inputs: model(inputs).argmax(dim=1))
