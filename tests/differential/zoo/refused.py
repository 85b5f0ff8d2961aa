"""Models and datasets that must be refused before the start."""

from __future__ import annotations

import copy
import itertools
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from tests.differential import datasets
from tests.differential.case import Case
from tests.differential.datasets import VOCABULARY
from tests.differential.zoo.base import Mlp

STEPS = {"done": 0}


class Refusal(NamedTuple):
    """A case, and a pattern that the error message must contain."""

    case: Case
    message: str


class Stateful(Mlp):
    """Starts with the given attributes, and lets ``change`` compute the input of the network."""

    def __init__(self, change: Any, **attributes: Any) -> None:
        super().__init__()
        self.change = change
        for name, value in copy.deepcopy(attributes).items():
            setattr(self, name, value)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(self.change(self, x))


def warm_up(model: Any, x: Tensor) -> Tensor:
    model.steps += model.training
    return x if model.steps > 5000 else x / 2


def anneal(model: Any, x: Tensor) -> Tensor:
    model.temperature *= 0.999
    return x / model.temperature


def carry_state(model: Any, x: Tensor) -> Tensor:
    previous, model.state = model.state, x.mean(dim=0)
    return x if previous is None else x + previous


def update_in_place(model: Any, x: Tensor) -> Tensor:
    return x - model.mean.lerp_(x.mean(dim=0), 0.1)


def remember_first_batch(model: Any, x: Tensor) -> Tensor:
    if model.center is None:
        model.center = x.mean(dim=0)
    return x - model.center


def replay(model: Any, x: Tensor) -> Tensor:
    model.history.append(x.mean(dim=0))
    return x - torch.stack(model.history).mean(dim=0)


def count_globally(model: Any, x: Tensor) -> Tensor:
    STEPS["done"] += 1
    return x * min(1, STEPS["done"] / 100)


def count_to_fifty(model: Any, x: Tensor) -> Tensor:
    model.phase = (model.phase + 1) % 50
    return 2 * x if model.phase == 49 else x


class Unfreezing(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("steps", torch.tensor(0))
        self.first.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        self.steps += 1
        if self.steps == 30:
            self.first.requires_grad_(True)
        return super().forward(x)


class Cycling(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.scales = itertools.cycle([1.0, 0.5, 2.0])

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x * next(self.scales))


class GrowingBuffer(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("memory", torch.zeros(1, 8))

    def forward(self, x: Tensor) -> Tensor:
        self.memory = torch.cat([self.memory, x])
        return super().forward(x - self.memory.mean(dim=0))


class AnnealedLoss:
    def __init__(self) -> None:
        self.calls = 0

    def __call__(self, outputs: Tensor, targets: Tensor) -> Tensor:
        self.calls += 1
        return functional.cross_entropy(outputs, targets, label_smoothing=1 / (1 + self.calls))


def with_value(dataset: Any, split: str, part: int, value: int) -> Any:
    """Return a dataset function in which one input (``part`` 0) or label (1) is ``value``."""

    def build() -> datasets.Dataset:
        data = dataset()
        getattr(data, split)[part][29:30].flat[0] = value
        return data

    return build


def _refuse(message: str, model: Any, **more: Any) -> Refusal:
    return Refusal(Case(model, ("compiled",), **more), message)


def bag_of_words() -> nn.Module:
    return nn.Sequential(nn.Embedding(VOCABULARY, 2), nn.Flatten(), nn.Linear(10, 3))


# If an import uses torch's generator, a run checks the data of each task in a new process, which is slow.
with torch.random.fork_rng(devices=[]):
    _SHARED = Mlp()

REFUSED = {
    "step_counter": _refuse(r"model\.steps .*buffer", partial(Stateful, warm_up, steps=0)),
    "annealed_float": _refuse(r"model\.temperature .*buffer", partial(Stateful, anneal, temperature=2.0)),
    "carried_state": _refuse(r"model\.state .*buffer", partial(Stateful, carry_state, state=None)),
    "unregistered_tensor": _refuse(
        r"model\.mean .*buffer", partial(Stateful, update_in_place, mean=torch.zeros(8))
    ),
    "first_batch": _refuse(r"model\.center .*buffer", partial(Stateful, remember_first_batch, center=None)),
    "replay_list": _refuse(r"model\.history .*buffer", partial(Stateful, replay, history=[])),
    "global_counter": _refuse(r"STEPS .*buffer", partial(Stateful, count_globally)),
    "periodic_counter": _refuse(r"model\.phase .*buffer", partial(Stateful, count_to_fifty, phase=0)),
    "unfreezing": _refuse(r"model\.first\.weight .*unfrozen", Unfreezing),
    "iterator": _refuse(r"model\.scales .*buffer", Cycling),
    "growing_buffer": _refuse(r"model\.memory .*fixed shape", GrowingBuffer),
    "counter_in_loss": _refuse(r"loss\.calls .*buffer", Mlp, loss=AnnealedLoss()),
    "same_module": _refuse(r"same parameter first\.weight", lambda: _SHARED),
    "token_too_large": _refuse(r"index 12\b", bag_of_words, data=with_value(datasets.tokens, "train", 0, 12)),
    "token_negative": _refuse(r"index -1\b", bag_of_words, data=with_value(datasets.tokens, "train", 0, -1)),
    "test_token": _refuse(r"test.*index 15\b", bag_of_words, data=with_value(datasets.tokens, "test", 0, 15)),
    "label_too_large": _refuse(r"classes 0\.\.3\b", Mlp, data=with_value(datasets.vectors, "train", 1, 3)),
    "label_negative": _refuse(r"classes -1\.\.", Mlp, data=with_value(datasets.vectors, "test", 1, -1)),
}
