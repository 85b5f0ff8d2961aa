"""The built-in task ``digits``, with its data and network written out again for the plain loop."""

from __future__ import annotations

from collections import OrderedDict
from functools import cache

import numpy as np
from torch import nn

from tests.differential.case import COMPILED, Case
from tests.differential.datasets import Dataset
from tests.differential.streams import make_stream


@cache
def digits() -> Dataset:
    """Return scikit-learn's digits, with a fifth of every class as the test set."""
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    images = (pixels / 8 - 1).astype(np.float32).reshape(-1, 1, 8, 8)
    test, rng = np.zeros(len(labels), dtype=bool), make_stream("digits/test", 0)
    for label in range(10):
        samples = rng.permutation(np.flatnonzero(labels == label))
        test[samples[: round(0.2 * len(samples))]] = True
    return Dataset((images[~test], labels[~test]), (images[test], labels[test]))


def digits_network() -> nn.Module:
    layers: OrderedDict[str, nn.Module] = OrderedDict()
    for number, inputs, outputs in (1, 1, 16), (2, 16, 32):
        layers[f"conv{number}"] = nn.Conv2d(inputs, outputs, 3, padding=1)
        layers[f"gn{number}"] = nn.GroupNorm(2, outputs)
        layers[f"pool{number}"] = nn.Sequential(nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(OrderedDict(**layers, flatten=nn.Flatten(), fc1=nn.Linear(128, 10)))


def _with_schedule(**schedule: object) -> Case:
    return Case(digits_network, COMPILED, digits, train={"schedule": schedule}, built_in="digits")


CASES = {
    "digits_one_cycle": _with_schedule(name="OneCycleLR", max_lr=0.01, total_steps=13),
    "digits_cyclic": _with_schedule(name="CyclicLR", base_lr=0.001, max_lr=0.01, step_size_up=4),
}
