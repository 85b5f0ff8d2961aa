"""The two-layer network that most models of the zoo vary."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn


class Mlp(nn.Module):
    """A classifier for ``datasets.vectors``."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(8, 6), nn.Linear(6, 3)

    def hidden(self, x: Tensor) -> Tensor:
        return self.first(x).tanh()

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.hidden(x))


def around(layer: Callable[[], nn.Module]) -> Callable[[], nn.Module]:
    """Return a model function that puts ``layer``, with 6 features, between two linear layers."""
    return lambda: nn.Sequential(nn.Linear(8, 6), layer(), nn.Tanh(), nn.Linear(6, 3))
