"""Custom tasks that fail during training, or keep state that is not saved."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral import FloatArray, IntArray
from decentral.tasks.images import Digits
from decentral.tasks.synthetic import LoadedQuadratic, Quadratic, QuadraticLearner
from decentral.training.interfaces import Learner, Poll, Sgd


@dataclass(frozen=True, kw_only=True)
class Breaking(Digits):
    """A digits task whose learners raise an error when they train for three steps."""

    def load(self) -> Any:
        loaded = super().load()
        learner = loaded.learner

        def learner_that_breaks(shard: IntArray, sgd: Sgd) -> Learner:
            instance = learner(shard, sgd)
            instance.__class__ = type("Broken", (instance.__class__,), {"train_together": _break})
            return instance

        loaded.learner = learner_that_breaks  # type: ignore[method-assign]
        return loaded


def _break(learner: Any, learners: Any, steps: int, rngs: Any) -> list[float]:
    if steps == 3:  # fail in the experiment's rounds, but not in the trial step before the run
        raise ValueError("no good batch")
    return [0.0] * len(learners)


class CallCountingLearner:
    """A stateful learner without ``state`` or ``restore``. It adds its call count to its model."""

    def __init__(self, d: int) -> None:
        self.x: FloatArray = np.zeros(d, dtype=np.float32)
        self._calls = 0

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        self._calls += 1
        self.x += np.float32(self._calls + rng.random())
        return 0.0


@dataclass(frozen=True, kw_only=True)
class Counting(Quadratic):
    """A quadratic task that uses ``CallCountingLearner`` instead of SGD."""

    def load(self) -> LoadedQuadratic:
        loaded = super().load()
        loaded.learner = lambda shard, sgd: CallCountingLearner(self.d)  # type: ignore[method-assign, assignment, return-value]
        return loaded


@dataclass(frozen=True, kw_only=True)
class Deadly(Quadratic):
    """A quadratic task that exits the process when it trains the node that holds sample 0."""

    def load(self) -> LoadedQuadratic:
        loaded = super().load()
        learner = loaded.learner

        def deadly(shard: IntArray, sgd: Sgd) -> QuadraticLearner:
            instance = learner(shard, sgd)
            train = instance.train

            def die(steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
                if steps == 3 and 0 in shard:  # not in the trial step before the run
                    os._exit(1)
                return train(steps, rng, poll)

            instance.train = die  # type: ignore[method-assign]
            return instance

        loaded.learner = deadly  # type: ignore[method-assign]
        return loaded


@dataclass(frozen=True, kw_only=True)
class ReportsProcess(Quadratic):
    """A quadratic task whose training loss is the ID of the process that trains."""

    def load(self) -> LoadedQuadratic:
        loaded = super().load()
        learner = loaded.learner

        def reporting(shard: IntArray, sgd: Sgd) -> QuadraticLearner:
            instance = learner(shard, sgd)
            instance.train = lambda steps, rng, poll=None: float(os.getpid())  # type: ignore[method-assign]
            return instance

        loaded.learner = reporting  # type: ignore[method-assign]
        return loaded


@dataclass(frozen=True, kw_only=True)
class LogsLoads(Digits):
    """A digits task that appends a line to the file ``log`` whenever another process than pytest loads it."""

    log: str = ""

    def load(self) -> Any:
        if "pytest" not in sys.modules:
            with open(self.log, "a", encoding="ascii") as file:
                print("loaded", file=file)
        return super().load()


@dataclass(frozen=True, kw_only=True)
class NeedsOneThread(Quadratic):
    """A task that imports torch late, and fails in a trainer pool where torch has several threads."""

    def load(self) -> LoadedQuadratic:
        import torch

        if "pytest" not in sys.modules:
            assert torch.get_num_threads() == 1
        return super().load()
