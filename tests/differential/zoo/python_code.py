"""Models that draw random numbers, branch in Python, or keep harmless Python state."""

from __future__ import annotations

import random
from collections import deque
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from tests.differential.case import ALL, BATCHED, COMPILED, EAGER, Case
from tests.differential.zoo.base import Mlp

COIN = np.random.default_rng(1)


def negate_sometimes(x: Tensor) -> Tensor:
    return -x if COIN.random() < 0.2 else x


def add_numpy_noise(x: Tensor) -> Tensor:
    return x + torch.from_numpy(np.random.uniform(-0.5, 0.5, x.shape)).float()


class OwnGenerators(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.of_torch, self.of_python = torch.Generator().manual_seed(3), random.Random(4)
        self.of_numpy = np.random.RandomState(5)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            noise = torch.randn(x.shape, generator=self.of_torch)
            x = x + self.of_python.random() * noise + 0.3 * self.of_numpy.randn()
        return super().forward(x)


class StochasticDepth(Mlp):
    def __init__(self, draw: Any) -> None:
        super().__init__()
        self.block, self.draw = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6, eps=0.01)), draw

    def hidden(self, x: Tensor) -> Tensor:
        hidden = super().hidden(x)
        return hidden if self.training and self.draw() < 0.5 else hidden + self.block(hidden)


class Variational(Mlp):
    """Draws random numbers in evaluation mode too."""

    def hidden(self, x: Tensor) -> Tensor:
        mean = super().hidden(x)
        return mean + 0.1 * torch.randn_like(mean)


class BranchOnValues(Mlp):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x / 2 if max(x[:, 0].tolist()) > 1.5 else x)


class BranchOnBatchSize(Mlp):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(2 * x if len(x) == 3 else x)


class CachedMask(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.masks: dict[int, Tensor] = {}

    def forward(self, x: Tensor) -> Tensor:
        if x.shape[1] not in self.masks:
            self.masks[x.shape[1]] = torch.ones(8, 8).tril() / 3
        return super().forward(x @ self.masks[x.shape[1]])


class Logging(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.calls, self.norms, self.recent = 0, [], deque(maxlen=3)

    def hidden(self, x: Tensor) -> Tensor:
        self.features = super().hidden(x)
        self.calls += 1
        self.norms.append(self.features.norm().item())
        self.recent.append(self.features.detach())
        return self.features


class FeaturesFromHook(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.features: dict[str, Tensor] = {}
        self.first.register_forward_hook(self.keep)

    def keep(self, layer: nn.Module, inputs: Any, output: Tensor) -> None:
        self.features["first"] = output

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + self.features["first"][:, :3]


class ChangesItsInput(Mlp):
    def forward(self, x: Tensor) -> Tensor:
        x -= 0.3
        return super().forward(x)


class CachedForEvaluation(Mlp):
    """Keeps a copy of its weights until it trains again, so the copy must not serve the next node."""

    frozen: Tensor | None = None

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.frozen = None
            return super().forward(x)
        if self.frozen is None:
            self.frozen = self.last.weight.clone()
        return self.hidden(x) @ self.frozen.T + self.last.bias


class CachedByBatchSize(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.offsets: dict[int, Tensor] = {}

    def forward(self, x: Tensor) -> Tensor:
        if len(x) not in self.offsets:
            self.offsets[len(x)] = torch.ones(len(x), 1)
        return super().forward(x + self.offsets[len(x)])


class AccumulatedPenalty(Mlp):
    """Adds to a constant in place, which a recorded step would keep from one step to the next."""

    def forward(self, x: Tensor) -> Tensor:
        penalty = torch.tensor(0.0)
        for parameter in self.parameters():
            penalty += 1e-5 * parameter.square().sum()
        return super().forward(x) * (1 + penalty)


class SumOfMasks(Mlp):
    def hidden(self, x: Tensor) -> Tensor:
        hidden = super().hidden(x)
        return hidden * ((hidden > -0.9) + (hidden > 0.9))


def two_dropouts() -> nn.Module:
    return nn.Sequential(nn.Dropout(0.2), nn.Linear(8, 6), nn.ReLU(), nn.Dropout(), nn.Linear(6, 3))


CASES = {
    "dropout": Case(two_dropouts, COMPILED),
    "global_generator": Case(Mlp, EAGER, augment=negate_sometimes, generators=(COIN,)),
    "numpy_augmentation": Case(Mlp, EAGER, augment=add_numpy_noise),
    "own_generators": Case(OwnGenerators, EAGER),
    "stochastic_depth_torch": Case(partial(StochasticDepth, lambda: torch.rand(())), EAGER),
    "stochastic_depth_python": Case(partial(StochasticDepth, random.random), EAGER, train={"momentum": 0.9}),
    "variational": Case(Variational, EAGER),
    "branch_on_values": Case(BranchOnValues, EAGER),
    "branch_on_batch_size": Case(BranchOnBatchSize, EAGER),
    "cached_mask": Case(CachedMask, EAGER),
    "cached_for_evaluation": Case(CachedForEvaluation, EAGER),
    "cached_by_batch_size": Case(CachedByBatchSize, EAGER),
    "accumulated_penalty": Case(AccumulatedPenalty, EAGER),
    "sum_of_masks": Case(SumOfMasks, BATCHED),
    "logging": Case(Logging, EAGER),
    "features_from_hook": Case(FeaturesFromHook, EAGER),
    "changes_its_input": Case(ChangesItsInput, ALL),
}
