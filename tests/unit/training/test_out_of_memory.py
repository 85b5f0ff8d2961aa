"""A trial that runs out of memory must not select another engine, which would change the results."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from decentral.tasks.images import Digits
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
