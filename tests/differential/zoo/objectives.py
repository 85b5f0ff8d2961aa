"""An ordinary model with the losses, optimizers and schedules that researchers use."""

from __future__ import annotations

from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from tests.differential import datasets
from tests.differential.case import ALL, BATCHED, COMPILED, Case
from tests.differential.zoo.base import Mlp


def flooding(outputs: Tensor, targets: Tensor) -> Tensor:
    """The loss is above the flood level at first, and falls below it during training."""
    return (functional.cross_entropy(outputs, targets) - 0.8).abs() + 0.8


def focal(outputs: Tensor, targets: Tensor) -> Tensor:
    losses = functional.cross_entropy(outputs, targets, reduction="none")
    return ((1 - torch.exp(-losses)) ** 2 * losses).mean()


def log_probabilities() -> nn.Module:
    return nn.Sequential(Mlp(), nn.LogSoftmax(dim=1))


_WEIGHTED = nn.CrossEntropyLoss(weight=torch.tensor([0.2, 1.0, 3.0]))
_ADAMW = {"name": "AdamW", "weight_decay": 0.1}
_ONE_CYCLE = {"name": "OneCycleLR", "max_lr": 0.05, "total_steps": 13}

CASES = {
    "class_weights": Case(Mlp, COMPILED, datasets.sorted_test_set, _WEIGHTED),
    "label_smoothing": Case(Mlp, ALL, loss=nn.CrossEntropyLoss(label_smoothing=0.1)),
    "flooding": Case(Mlp, COMPILED, loss=flooding, train={"lr": 0.4}),
    "focal_loss": Case(Mlp, BATCHED, loss=focal),
    "summed_loss": Case(log_probabilities, COMPILED, loss=nn.NLLLoss(reduction="sum"), train={"lr": 0.03}),
    "label_minus_100": Case(Mlp, COMPILED, datasets.mostly_unlabeled),
    "ignore_index": Case(
        Mlp, COMPILED, partial(datasets.mostly_unlabeled, 3), nn.CrossEntropyLoss(ignore_index=3)
    ),
    "momentum_and_weight_decay": Case(Mlp, ALL, train={"momentum": 0.9, "weight_decay": 0.05}),
    "one_cycle_sgd": Case(Mlp, COMPILED, train={"schedule": _ONE_CYCLE}),
    "one_cycle_adamw": Case(Mlp, COMPILED, train={"optimizer": _ADAMW, "schedule": _ONE_CYCLE}),
}
