"""Custom tasks as users write them, with constants on the CPU or on the GPU."""

import time
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import nn

from decentral import task

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
X = np.random.default_rng(0).normal(size=(4096, 8)).astype("float32")
Y = (X[:, 0] > 0).astype(int)
DATA = {"train": (X[:48], Y[:48]), "test": (X[48:80], Y[48:80])}
MEAN = torch.linspace(-0.2, 0.2, 8)


def batch_norm():
    return nn.Sequential(
        nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8), nn.GELU(), nn.Dropout(0.2), nn.Linear(8, 2)
    )


def small():
    return nn.Sequential(nn.Linear(8, 7), nn.Sigmoid(), nn.Linear(7, 2))


def deep():
    """Return a model with 23 parameters and 21 buffers, which take 200 kB."""
    layers = [nn.Unflatten(1, (2, 2, 2))]
    for channels in [2] + [30] * 6:
        layers += [nn.Conv2d(channels, 30, 3, padding=1, bias=False), nn.BatchNorm2d(30), nn.Tanh()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(120, 2))


def wide():
    """Return a model whose layers have 131 kB of outputs per sample."""
    layers = nn.Unflatten(1, (8, 1)), nn.Upsample(4096), nn.GELU(), nn.AdaptiveAvgPool1d(1)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(8, 2))


def balanced_accuracy(outputs, targets):
    from sklearn.metrics import recall_score

    return recall_score(targets, outputs.argmax(1), average="macro", zero_division=0)


def normalize(inputs):
    return inputs.clone().sub_(MEAN) / torch.tensor([0.5, 2.0] * 4)


def wait_on_gpu(inputs):
    """Take 50 ms per step on a GPU, but no CPU time."""
    time.sleep(0.05 * inputs.is_cuda)
    return inputs


def weighted_on_device(outputs, targets):
    return nn.functional.cross_entropy(outputs, targets, torch.tensor([1.0, 3.0], device=DEVICE))


class Signum(torch.optim.Optimizer):
    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                average = self.state[parameter].setdefault("average", torch.zeros_like(parameter))
                parameter.sub_(average.lerp_(parameter.grad, 0.1).tanh(), alpha=group["lr"])


BATCH_NORM = task(model=batch_norm, **DATA)
DEEP = task(model=deep, **DATA)
DROPOUT = task(model=lambda: nn.Sequential(nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 2)), **DATA)
SMALL = task(model=small, **DATA)
WEIGHTED = task(model=batch_norm, loss=nn.CrossEntropyLoss(weight=torch.tensor([1.0, 3.0])), **DATA)
NORMALIZED = task(model=small, prepare=normalize, **DATA)
NOISY = task(model=small, augment=lambda inputs: inputs + 0.1 * torch.randn(inputs.shape), **DATA)
SKLEARN = task(model=small, metrics={"acc": balanced_accuracy}, higher_is_better=True, **DATA)
ON_DEVICE = task(
    model=lambda: batch_norm().to(DEVICE), loss=weighted_on_device, prepare=lambda x: x.to(DEVICE), **DATA
)
TOKENS = np.abs(2 * X[:48]).astype(int) % 4
PADDED = task(
    model=lambda: nn.Sequential(nn.Embedding(4, 2, padding_idx=0), nn.Flatten(), nn.Linear(16, 2)),
    train=(TOKENS, Y[:48]),
    test=(TOKENS, Y[:48]),
)
BACKBONE = nn.utils.skip_init(nn.Linear, 8, 8, bias=False).requires_grad_(False)
BACKBONE.weight.copy_(torch.from_numpy(X[:8]))
SHARED_BACKBONE = task(model=lambda: nn.Sequential(BACKBONE, nn.Tanh(), nn.Linear(8, 2)), **DATA)
WIDE = task(model=wide, train=(X, Y), test=(X[:1024], Y[:1024]))
SQUARE = task(model=lambda: nn.Sequential(nn.Linear(8, 500), nn.Linear(500, 500), nn.Linear(500, 2)), **DATA)
WAITING = task(model=batch_norm, prepare=wait_on_gpu, **DATA)


class TwoSteps(nn.Module):
    """Reads a sample as a sequence of two steps."""

    def __init__(self, layer):
        super().__init__()
        self.layer = layer
        self.head = nn.Linear(8, 2)

    def forward(self, inputs):
        states = self.layer(inputs.reshape(-1, 2, 4))
        return self.head((states[0] if isinstance(states, tuple) else states).flatten(1))


def pooled():
    layers = nn.Unflatten(1, (2, 2, 2)), nn.AdaptiveMaxPool2d((2, 1)), nn.Flatten()
    return nn.Sequential(nn.Linear(8, 8), *layers, nn.Linear(4, 2))


def gradient_norm(model, inputs, targets):
    nn.functional.cross_entropy(model(inputs), targets).backward()
    return torch.cat([parameter.grad.flatten() for parameter in model.parameters()]).norm()


@dataclass(frozen=True, kw_only=True)
class RecordsGradient:
    synchronous: ClassVar[bool] = False
    uses_torch: ClassVar[bool] = True
    local_steps: int

    def run(self, node):
        for _ in node.rounds():
            node.train(self.local_steps)
            node.record(norm=node.compute(gradient_norm, node.next_batch(), cost=1))


ATTENTION = task(model=lambda: TwoSteps(nn.TransformerEncoderLayer(4, 2, 4, batch_first=True)), **DATA)
RECURRENT = task(model=lambda: TwoSteps(nn.LSTM(4, 4, batch_first=True)), **DATA)
POOLED = task(model=pooled, **DATA)
