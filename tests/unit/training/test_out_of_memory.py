"""A trial that runs out of memory must not select another engine, which would change the results."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from decentral.errors import RunFailed
from decentral.tasks.images import Digits
from decentral.training.gpu import explain_gpu_memory
from decentral.training.interfaces import Sgd


@pytest.mark.parametrize(
    ("compiled", "step"),
    [(True, "codegen.module_step.compile_training_step"), (False, "engines.batched.BatchedEngine.train")],
)
def test_trial_without_memory_fails(compiled: bool, step: str, monkeypatch: pytest.MonkeyPatch) -> None:
    error = RuntimeError("DefaultCPUAllocator: can't allocate memory")
    monkeypatch.setattr(f"decentral.training.{step}", Mock(side_effect=error))
    loaded = Digits().load()
    loaded.compiled = compiled
    with pytest.raises(MemoryError):
        loaded.learner(np.arange(16), Sgd(lr=0.1, batch=8))


@pytest.mark.parametrize(
    ("message", "raised"),
    [
        ("CUDA error: out of memory", RunFailed),
        ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", RunFailed),
        ("DefaultCPUAllocator: can't allocate memory", RuntimeError),
    ],
)
def test_only_a_full_gpu_gets_advice(message: str, raised: type[Exception]) -> None:
    with pytest.raises(raised), explain_gpu_memory("in training", "lower train.batch"):
        raise RuntimeError(message)
