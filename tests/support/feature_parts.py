"""Small models and algorithms with which tests combine the features for custom code."""

from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import numpy as np
import torch
from torch import nn

import decentral
from decentral.mixing import average
from decentral.nodes.fedavg import FedAvg
from decentral.nodes.mosaic import Mosaic


class Net(nn.Module):
    """Classifies images of 8 by 8 pixels. Saved models store the second convolution in another order."""

    def __init__(self, *, buffer=False, norm=False):
        super().__init__()
        self.first = nn.Conv2d(1, 3, 3)
        self.norm = nn.BatchNorm2d(3) if norm else nn.Identity()
        self.second = nn.Conv2d(3, 2, 3)
        self.head = nn.Linear(32, 10)
        self.mean = 0.25
        if buffer:
            del self.mean
            self.register_buffer("mean", torch.tensor([0.25]))

    def forward(self, x):
        return self.head(self.second(self.norm(self.first(x - self.mean)).tanh()).flatten(1))


def make_plain():
    return Net()


def make_buffer():
    return Net(buffer=True)


def make_norm():
    return Net(norm=True)


def make_buffer_norm():
    return Net(buffer=True, norm=True)


_rng = np.random.default_rng(0)
_labels = _rng.integers(0, 10, 160)
_images = (_rng.normal(size=(10, 1, 8, 8))[_labels] + _rng.normal(size=(160, 1, 8, 8))).astype(np.float32)
_make_task = partial(
    decentral.task, train=(_images[:120], _labels[:120]), test=(_images[120:], _labels[120:])
)
PLAIN = _make_task(model=make_plain)
BUFFER = _make_task(model=make_buffer)
NORM = _make_task(model=make_norm)
BUFFER_NORM = _make_task(model=make_buffer_norm)


def call_model(model, inputs, copy=None):
    return model(inputs) if copy is None else copy(inputs)


def call_average(x, parts):
    return average(x, parts)


def split(node, t):
    """Return a map with one more fragment in each round."""
    return np.arange(node.d) % (2 + t)


def record_links(node, received):
    """Log everything that a node can learn about the senders of ``received``."""
    node.record(links=[[m.arrived_ns, *node.traffic_to(m.sender), *node.link(m.sender)] for m in received])


@dataclass(frozen=True, kw_only=True)
class Gossip(Mosaic):
    predicts: bool = False
    has_own_map: bool = False
    measures_links: bool = False

    def run(self, node):
        fragments = node.fragments(partial(split, node) if self.has_own_map else self.fragmenter)
        for t in node.rounds():
            node.train(self.local_steps)
            sent, expected = [], []
            for k in range(len(fragments.at(t))):
                values = node.x[fragments.at(t).indices(k)].astype(np.float16) if self.has_own_map else None
                message = node.message(t, k, fragments, values=values)
                sent += [(j, message) for j in self.topology.targets(node.id, t, k)]
                expected += [(j, k) for j in self.topology.sources(node.id, t, k)]
            received = node.exchange(t, sent, expected)
            if self.measures_links:
                record_links(node, received)
            node.update(call_average, received, fragments, model_order=self.has_own_map)
            if self.predicts:
                node.predict_with(call_model)


@dataclass(frozen=True, kw_only=True)
class TorchGossip(Gossip):
    uses_torch: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class Server(FedAvg):
    """FedAvg with server momentum."""

    predicts: bool = False
    measures_links: bool = False

    def init_server(self, server):
        if self.predicts and not self.synchronous:
            server.predict_with(call_model)
        return {"momentum": np.zeros(server.d, np.float32)}

    def init_client(self, node):
        if self.predicts and self.synchronous:
            node.predict_with(call_model)
        return {}

    def update_server(self, server, received, kept):
        if self.measures_links:
            record_links(server, received)
        change = np.mean([message.values for message in received], axis=0) - server.x
        kept.momentum = 0.3 * kept.momentum + change
        server.apply(kept.momentum)


@dataclass(frozen=True, kw_only=True)
class TorchServer(Server):
    uses_torch: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class FineTuned(FedAvg):
    """Each client predicts with its locally trained model, in every round that ``every`` divides."""

    uses_torch: ClassVar[bool] = True
    passes_copy: bool = False
    every: int = 1

    def train_client(self, node, kept):
        node.train(self.local_steps)
        if node.finished % self.every == 0:
            node.predict_with(call_model, copy=node.frozen() if self.passes_copy else None)


@dataclass(frozen=True, kw_only=True)
class Clipped(FedAvg):
    """The server changes no value by more than 0.001 per round. It may read ``statistics`` in round 0."""

    reads: bool = False

    def update_server(self, server, received, kept):
        if self.reads and server.finished == 0:
            assert server.statistics.stop
        mean = np.mean([message.values for message in received], axis=0)
        server.apply(np.clip(mean - server.x, -0.001, 0.001))


@dataclass(frozen=True, kw_only=True)
class Declared(Clipped):
    handles_statistics: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class PredictingServer(Clipped):
    uses_torch: ClassVar[bool] = True
    predicts: bool = True

    def update_server(self, server, received, kept):
        super().update_server(server, received, kept)
        if self.predicts:
            server.predict_with(call_model, copy=None)


def make_partly_frozen():
    layers = torch.nn.Flatten(), torch.nn.Linear(64, 4).requires_grad_(False), torch.nn.Linear(4, 10)
    return torch.nn.Sequential(*layers)


def scale_weights(model, inputs, factor):
    for parameter in model.requires_grad_(True).parameters():
        parameter.data.mul_(factor)
    return model(inputs)


@dataclass(frozen=True, kw_only=True)
class Scaling(FedAvg):
    uses_torch: ClassVar[bool] = True
    factor: float

    def train_client(self, node, kept):
        node.train(self.local_steps)
        node.predict_with(scale_weights, factor=self.factor)


SAVED = {}
"""The saved model of ``WarmStart``, as ``state_dict`` or as ``vector``."""


@dataclass(frozen=True, kw_only=True)
class WarmStart(FedAvg):
    def train_client(self, node, kept):
        vector = SAVED["vector"] if "vector" in SAVED else node.to_vector(SAVED["state_dict"])
        node.apply(vector - node.x)


@dataclass(frozen=True, kw_only=True)
class TorchWarmStart(WarmStart):
    uses_torch: ClassVar[bool] = True
