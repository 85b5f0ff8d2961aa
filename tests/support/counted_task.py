"""Custom tasks whose model writes a line to a file for each evaluation, in whichever process it runs."""

from __future__ import annotations

import hashlib
import itertools
import os
import time

import numpy as np
import torch
from torch import nn

from decentral import task

FILE_VARIABLE, PAUSE_VARIABLE = "COUNTED_TASK_FILE", "COUNTED_TASK_PAUSE_S"
"""The environment variables with the file's path, and with the seconds that each evaluation lasts."""
MIN_COUNTED_BATCH = 70
"""Smaller batches are not counted. They come from the checks before a job."""
SETTINGS = {"scale": 1.0}
"""A variable that the model reads."""

_RNG = np.random.default_rng(0)
TRAIN = _RNG.normal(size=(200, 1, 8, 8)).astype(np.float32), np.arange(200) % 2
TEST = _RNG.normal(size=(240, 1, 8, 8)).astype(np.float32), np.arange(240) % 2


class Counted(nn.Module):
    """A small classifier that writes a hash of its tensors and its inputs for each evaluation."""

    def __init__(self, *, normalized: bool = False, noisy: bool = False) -> None:
        super().__init__()
        self.body, self.head, self.noisy = nn.Linear(64, 4), nn.Linear(4, 2), noisy
        self.norm = nn.BatchNorm1d(4) if normalized else nn.Identity()

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if not self.training and len(inputs) >= MIN_COUNTED_BATCH and FILE_VARIABLE in os.environ:
            values = [each.numpy().tobytes() for each in (inputs, *self.state_dict().values())]
            with open(os.environ[FILE_VARIABLE], "a", encoding="ascii") as file:
                file.write(hashlib.sha256(b"".join(values)).hexdigest() + "\n")
            time.sleep(float(os.environ.get(PAUSE_VARIABLE, "0")))
        outputs: torch.Tensor = self.head(self.norm(self.body(inputs.flatten(1)))) * SETTINGS["scale"]
        return outputs + torch.randn_like(outputs) if self.noisy else outputs


def _random_metric(outputs: torch.Tensor, targets: torch.Tensor) -> float:
    return float(outputs[np.random.randint(len(outputs)), 0])


def create_stateful_task(kind: str) -> type:
    """Return a task whose metric changes from call to call, because it keeps the state ``kind``."""
    calls: list[int] = []
    counter, generator = itertools.count(), np.random.default_rng(0)

    def count_in_list(outputs: torch.Tensor, targets: torch.Tensor) -> float:
        calls.append(1)
        return len(calls)

    metrics = {
        "list": count_in_list,
        "iterator": lambda outputs, targets: next(counter),
        "generator": lambda outputs, targets: generator.random(),
    }
    return task(
        model=Counted, train=TRAIN, test=TEST, metrics={"state": metrics[kind]}, higher_is_better=True
    )


PLAIN = task(model=Counted, train=TRAIN, test=TEST)
NORMALIZED = task(model=lambda: Counted(normalized=True), train=TRAIN, test=TEST)
RANDOM = task(
    model=lambda: Counted(noisy=True),
    train=TRAIN,
    test=TEST,
    metrics={"random": _random_metric},
    higher_is_better=True,
)
LIST, ITERATOR, GENERATOR = map(create_stateful_task, ("list", "iterator", "generator"))
