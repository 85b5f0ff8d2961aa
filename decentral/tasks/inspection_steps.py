"""The small training and evaluation steps with which a user's model is inspected."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decentral import IntArray
from decentral.tasks.base import Split
from decentral.tasks.flat_model import (
    in_mode,
)
from decentral.tasks.rows import Prepare, Rows
from decentral.tasks.scores import Loss
from decentral.tasks.tracing import Trace

BATCH_SIZES = 4, 2, 4
"""Sizes of the first steps, which are traced. Later steps repeat them."""
_LEARNING_RATE = 0.01


@dataclass(frozen=True)
class Steps:
    """Training and evaluation steps as a plain PyTorch loop does them, on fixed small batches."""

    splits: Mapping[Split, Rows]
    prepare: Prepare
    augment: Prepare | None
    loss: Loss

    @property
    def roots(self) -> dict[str, Any]:
        """The user's objects that a step calls, besides the module."""
        return {
            "loss": self.loss,
            "prepare": self.prepare,
            "augment": self.augment,
            "train": self._train.read,
        }

    @property
    def _train(self) -> Rows:
        return self.splits["train"]

    def places(self, size: int, seed: int = 0) -> IntArray:
        """Return the places of ``size`` random training samples."""
        return self._train.at(np.random.default_rng(seed).integers(len(self._train), size=size))

    def backward(self, module: torch.nn.Module, places: IntArray, trace: Trace | None = None) -> torch.Tensor:
        """Compute the gradients of a batch and return its loss."""
        module.zero_grad()
        inputs, targets = map(torch.from_numpy, self._train.taken(places))
        with trace.with_python() if trace else nullcontext():
            inputs = self.prepare(inputs)
            loss = self.loss(module(inputs if self.augment is None else self.augment(inputs)), targets)
            loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def train(self, module: torch.nn.Module, step: int, trace: Trace | None = None) -> torch.Tensor:
        """Run training step number ``step``, with a small bounded update, and return its loss."""
        loss = self.backward(module, self.places(BATCH_SIZES[step % len(BATCH_SIZES)], step), trace)
        with torch.no_grad():
            for parameter in module.parameters():
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad.to_dense().nan_to_num().clamp(-1, 1), alpha=_LEARNING_RATE)
        return loss

    def evaluate(
        self, module: torch.nn.Module, places: IntArray, trace: Trace | None = None, split: Split = "train"
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs for a batch in evaluation mode, and their loss."""
        rows = self.splits[split]
        inputs, targets = torch.from_numpy(rows.inputs[places]), torch.from_numpy(rows.labels[places])
        with (
            torch.no_grad(),
            in_mode(module, training=False),
            trace.with_python() if trace else nullcontext(),
        ):
            outputs = module(self.prepare(inputs))
            return outputs.clone(), self.loss(outputs, targets)


@contextmanager
def reproducibly() -> Iterator[None]:
    """Give a check the same outcome in every process: use one thread, as nodes do, and ignore warnings."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        torch.set_num_threads(threads)
