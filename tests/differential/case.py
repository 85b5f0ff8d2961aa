"""The description of one model under test. Both decentral and the plain loop are given the same one."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn

from tests.differential.datasets import Dataset, vectors

NODES = 4
"""The smallest ring in which a node is not the neighbor of every other node."""
ROUNDS = 3
SEED = 1
TRAIN = {"lr": 0.1, "batch": 4, "local_steps": 4}
"""Nodes have 11 or 10 samples, so every round has a short batch and starts a second epoch."""

ALL = "compiled", "batched", "eager"
COMPILED = "compiled", "eager"
BATCHED = "batched", "eager"
EAGER = ("eager",)


@dataclass(frozen=True, eq=False)
class Case:
    """A model with its data and training settings.

    Attributes:
        model: builds the module.
        engines: the engines that must accept the model. The first one must be the default. The batched engine
            may refuse it on a processor that rounds the model differently at each position in a stack.
        data: returns the dataset.
        loss: as in ``decentral.task``.
        augment: as in ``decentral.task``.
        train: settings of the experiment's ``train`` table that differ from ``TRAIN``.
        buffers: the setting ``data.buffers``.
        constants: random tensors that training never changes. They are those of seed 0 in every run.
        generators: global numpy generators that the code draws from. Every node has its own state of them.
        built_in: the name of the built-in task that decentral trains instead of ``model``.
    """

    model: Callable[[], nn.Module]
    engines: tuple[str, ...]
    data: Callable[[], Dataset] = vectors
    loss: Callable[[torch.Tensor, torch.Tensor], torch.Tensor] | None = None
    augment: Callable[[torch.Tensor], torch.Tensor] | None = None
    train: Mapping[str, Any] = field(default_factory=dict)
    buffers: str = "average"
    constants: tuple[str, ...] = ()
    generators: tuple[Any, ...] = ()
    built_in: str | None = None

    @property
    def settings(self) -> dict[str, Any]:
        """The whole ``train`` table."""
        return {**TRAIN, **self.train}
