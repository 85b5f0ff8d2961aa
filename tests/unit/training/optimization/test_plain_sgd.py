"""Tests of the SGD class that does not import torch's compiler."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import torch
from decentral.training.interfaces import Sgd
from decentral.training.optimization.optimizers import Optimizer

def train(create):
    x = torch.linspace(-1, 1, 100).requires_grad_()
    optimizer = create([x])
    for _ in range(3):
        x.grad = x.detach().cos()
        optimizer.step()
    return x

settings = dict(lr=0.1, momentum=0.9, weight_decay=0.01)
actual = train(lambda parameters: Optimizer(parameters, Sgd(batch=1, **settings)))
assert "torch._dynamo" not in sys.modules
assert actual.equal(train(lambda parameters: torch.optim.SGD(parameters, **settings)))
"""


@pytest.mark.slow
def test_sgd_equals_torch_without_importing_its_compiler() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
