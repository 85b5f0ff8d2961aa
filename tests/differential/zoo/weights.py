"""Models that share, constrain or reach their parameters in unusual ways."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from tests.differential import datasets
from tests.differential.case import ALL, COMPILED, EAGER, Case
from tests.differential.datasets import VOCABULARY
from tests.differential.zoo.base import Mlp


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(VOCABULARY, 4), nn.Linear(4, VOCABULARY)
        self.head.weight = self.embedding.weight

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.embedding(x).mean(dim=1))


class TiedTransposed(Mlp):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(functional.linear(self.hidden(x), self.first.weight.t()))


class SharedMemory(Mlp):
    """Has two parameters that are transposed views of the same memory."""

    def __init__(self) -> None:
        super().__init__()
        self.decoder = nn.Linear(6, 8)
        self.decoder.weight = nn.Parameter(self.first.weight.t())

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(self.decoder(self.hidden(x)))


class ParametersInList(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.weights = [self.first.weight, self.first.bias]

    def hidden(self, x: Tensor) -> Tensor:
        return functional.linear(x, *self.weights).tanh()


class UnusedLayer(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.unused = nn.Linear(3, 3)


class Renormalized(Mlp):
    def forward(self, x: Tensor) -> Tensor:
        self.last.weight.data = torch.renorm(self.last.weight.data, 2, 0, 0.5)
        return super().forward(x)


class Clamped(Mlp):
    """The bound is only reached after some training."""

    def forward(self, x: Tensor) -> Tensor:
        self.last.weight.data.clamp_(-0.42, 0.42)
        return super().forward(x)


class Binarized(Mlp):
    """Uses the straight-through estimator."""

    def hidden(self, x: Tensor) -> Tensor:
        weight = self.first.weight
        return functional.linear(x, weight + (0.2 * weight.sign() - weight).detach(), self.first.bias).tanh()


class NumpyInitialized(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.first.weight.data = torch.from_numpy(np.random.randn(8, 6).astype(np.float32) / 3).t()


def channels_last() -> nn.Module:
    model = nn.Sequential(nn.Conv2d(2, 3, 3, 2), nn.Tanh(), nn.Flatten(), nn.Linear(27, 3))
    return model.to(memory_format=torch.channels_last)


CASES = {
    "tied_weights": Case(Tied, ALL, datasets.tokens),
    "tied_transposed": Case(TiedTransposed, ALL),
    "shared_memory": Case(SharedMemory, EAGER),
    "parameters_in_list": Case(ParametersInList, EAGER),
    "unused_layer": Case(UnusedLayer, COMPILED, train={"momentum": 0.9, "weight_decay": 0.1}),
    "weight_data_assigned": Case(Renormalized, EAGER),
    "weight_clamped": Case(Clamped, EAGER),
    "binarized": Case(Binarized, ALL),
    "numpy_initialized": Case(NumpyInitialized, ALL),
    "channels_last": Case(channels_last, ALL, datasets.images),
}
