"""Models whose weights become NaN in plain PyTorch."""

from __future__ import annotations

import torch
from torch import Tensor, nn

from tests.differential.case import ALL, EAGER, Case
from tests.differential.zoo.base import Mlp


class UnusedNan(Mlp):
    """Its outputs stay finite, so only the weights show that something is wrong."""

    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) + self.scale.sqrt().nan_to_num() * 0


def linear_network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 6), nn.Linear(6, 6), nn.Linear(6, 3))


CASES = {
    "exploding": Case(linear_network, ALL, train={"lr": 100.0}),
    "nan_weight_with_finite_outputs": Case(UnusedNan, EAGER),
}
