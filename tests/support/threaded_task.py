"""Torch tasks for the tests of ``train.threads``."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import torch
from torch import nn

import decentral

MODULE = "tests.support.threaded_task"
LOG_VARIABLE = "THREADED_TASK_LOG"
"""Names a file that gets a line for every loss that is computed with several threads."""

_rng = np.random.default_rng(0)
INPUTS = _rng.standard_normal((64, 2, 16, 16)).astype(np.float32)
TARGETS = _rng.integers(3, size=64)
_POSITIONS = torch.from_numpy(_rng.integers(7, size=(64, 4, 14, 14)))


class Sensitive(nn.Module):
    """A network whose gradients depend on the number of threads.

    Without torch's deterministic mode, the gradient of ``table`` also depends on the timing of the threads.
    """

    def __init__(self) -> None:
        super().__init__()
        self.convolution = nn.Conv2d(2, 4, 3)
        self.table = nn.Parameter(torch.ones(7))
        self.head = nn.Linear(4 * 14 * 14, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        features = self.convolution(x).tanh() * self.table[_POSITIONS].mean(dim=0)
        outputs: torch.Tensor = self.head(features.flatten(1))
        return outputs


def log_threads(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    """Return the cross-entropy, and log the threads and the usable cores of a training step."""
    if LOG_VARIABLE in os.environ and torch.get_num_threads() > 1:
        with Path(os.environ[LOG_VARIABLE]).open("a", encoding="utf-8") as log:
            print(outputs.requires_grad, torch.get_num_threads(), len(os.sched_getaffinity(0)), file=log)
    return nn.functional.cross_entropy(outputs, targets)


def build_wide() -> nn.Module:
    """Build a network with 30,000 convolution weights."""
    return nn.Sequential(nn.Conv2d(2, 64, 16), nn.Flatten(), nn.Linear(64, 3))


_DATA = {"train": (INPUTS, TARGETS), "test": (INPUTS, TARGETS)}
SENSITIVE = decentral.task(model=Sensitive, **_DATA)
WIDE = decentral.task(model=build_wide, **_DATA)
LOGGED = decentral.task(model=build_wide, loss=log_threads, metrics={}, **_DATA)
