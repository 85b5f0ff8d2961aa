"""A trial that runs out of memory must not select another engine, which would change the results."""

from __future__ import annotations

import sys
from unittest.mock import MagicMock, Mock

import numpy as np
import pytest

from decentral.errors import RunFailed
from decentral.launch.process.failure import summarize_error
from decentral.tasks.images import Digits
from decentral.training.devices.gpu import explain_gpu_memory, start_gpu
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


@pytest.mark.parametrize(("visible", "name"), [(None, "GPU 1 (cuda:1)"), ("2,3", "GPU 3 (cuda:1)")])
def test_a_full_gpu_is_named(visible: str | None, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    error = RuntimeError("CUDA error: out of memory")
    variables = {} if visible is None else {"CUDA_VISIBLE_DEVICES": visible}
    monkeypatch.setattr("decentral.training.devices.gpu.os", Mock(environ=variables))
    monkeypatch.setattr("decentral.training.devices.gpu._current_gpu", None)
    monkeypatch.setitem(sys.modules, "torch", MagicMock(zeros=Mock(side_effect=error)))
    expected = f"{name} ran out of memory"
    with pytest.raises(RunFailed) as raised:
        start_gpu("cuda:1")
    assert str(raised.value).startswith(f"{expected} at the start")
    assert summarize_error(error).startswith(expected)  # The error may arise anywhere, as in a user's code.
