"""Custom tasks of the regression runs. The file is copied next to the experiment, as a user's file would be.

Data and initial weights are integers divided by a power of two. They are the same on every platform and with
every version of torch. The cases with digits and CIFAR-10 cover torch's own initialization.
"""

import numpy as np
import torch
from torch import nn

from decentral import task

_rng = np.random.default_rng(0)
_labels = _rng.integers(0, 4, size=400)
_vectors = _rng.integers(-128, 128, size=(400, 12)) / 128 + (np.arange(12) % 4 == _labels[:, None])
_images = _rng.integers(-128, 128, size=(400, 2, 8, 8)) / 128 + (
    np.arange(8) % 4 == _labels[:, None, None, None]
)


def _initialize(*layers):
    """Return the layers as one module whose linear and convolutional layers have portable random weights."""
    with torch.no_grad():
        for layer in layers:
            if isinstance(layer, nn.Linear | nn.Conv2d):
                for parameter in layer.parameters():
                    parameter.copy_(torch.randint(-1024, 1024, parameter.shape) / 4096)
    return nn.Sequential(*layers)


def make_mlp():
    return _initialize(nn.Linear(12, 16), nn.Tanh(), nn.Linear(16, 4))


def make_batchnorm_mlp():
    return _initialize(
        nn.Linear(12, 16, bias=False), nn.BatchNorm1d(16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 4)
    )


def make_cnn():
    return _initialize(
        nn.Conv2d(2, 4, 3), nn.GroupNorm(2, 4), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(36, 4)
    )


def _make_task(model, inputs):
    return task(model=model, train=(inputs[:300], _labels[:300]), test=(inputs[300:], _labels[300:]))


MLP = _make_task(make_mlp, _vectors)
BATCHNORM_MLP = _make_task(make_batchnorm_mlp, _vectors)
CNN = _make_task(make_cnn, _images)
