"""The interface that all training engines share, and the base class of their learners.

An engine is one way to compute the training steps of a model, such as plain PyTorch or compiled code. All
nodes of a process share the engine. The engine creates one learner per node, which holds and trains that
node's parameters. See docs/explanations/engines.md.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Literal, Protocol

import numpy as np

from decentral import AnyArray, FloatArray, IntArray, aligned_zeros
from decentral.training.batches import BatchSampler, DataSplit
from decentral.training.gradients import Ranges
from decentral.training.interfaces import Poll, Sgd
from decentral.training.optimization.optimizers import get_schedule


class TrainingEngine(Protocol):
    """One way to compute the training steps of a torch model: eager, batched or compiled."""

    @property
    def name(self) -> Literal["compiled", "batched", "eager"]:
        """The engine's name in logs and reports, such as ``compiled``."""

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> EngineLearner:
        """Return a learner for one node.

        Args:
            samples: the training split.
            shard: the positions of the node's samples in the arrays of ``samples``.
            sgd: the training settings.
        """


class EngineLearner(ABC):
    """Base class of the objects that hold and train one node's model. Each training engine has a subclass.

    The base class stores the parameter vector and the order of the node's batches. Subclasses implement the
    ``Learner``, ``Resumable`` and ``Differentiable`` protocols.

    Args:
        size: the length of the parameter vector.
        samples: the training split.
        shard: the positions of the node's samples in the arrays of ``samples``.
        sgd: the training settings.

    Attributes:
        statistics: the parts of the parameter vector that are not trained, such as running statistics.
    """

    statistics: Ranges = ()

    def __init__(self, size: int, samples: DataSplit, shard: IntArray, sgd: Sgd) -> None:
        self._x = aligned_zeros(size)
        self._samples, self._shard, self._sgd = samples, shard, sgd
        self._epochs = BatchSampler(shard, sgd.batch, drop_last=sgd.drop_last)

    @property
    def x(self) -> FloatArray:
        """The node's current parameter vector, shape (d,)."""
        return self._x

    @property
    def own_samples(self) -> tuple[DataSplit, IntArray]:
        """The split that the node trains on, and the positions of the node's samples in it."""
        return self._samples, self._shard

    @property
    def keeps_state_on_gpu(self) -> bool:
        """Whether the optimizer state is on a GPU that has room for it until the next ``train`` call."""
        return False

    @abstractmethod
    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` optimizer steps on the node's model in place, and return their mean training loss."""

    @abstractmethod
    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. See ``Differentiable``."""

    def loss(self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None) -> float:
        """Return the loss of the model ``x`` on a batch. See ``Differentiable``."""
        return self.gradient(x, samples, seed)[0]

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Pass over the batches that ``train(steps, rng)`` would use."""
        self._epochs.take(steps, rng)

    def learning_rate(self, step: int, now_ns: int) -> float:
        """Return the learning rate after ``step`` steps, for a step that starts at the time ``now_ns``."""
        schedule = get_schedule(self._sgd)
        return self._sgd.lr if schedule is None else float(schedule.current_settings(step, now_ns)["lr"])

    @abstractmethod
    def state(self) -> dict[str, AnyArray]:
        """Return the arrays that a checkpoint must store besides the model, such as the optimizer state."""

    @abstractmethod
    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned."""

    def attach(self, x: FloatArray, state: Mapping[str, AnyArray]) -> None:
        """Continue from the model ``x`` and from ``state``, which training may then change in place.

        A trainer passes shared memory here, so that it needs no copy for each node. All arrays must be
        aligned like the result of ``aligned_zeros``. ``state`` has the form of ``state()``, and is all zeros
        before the first step. Call ``detach`` before you read it.
        """
        raise NotImplementedError

    def detach(self) -> None:
        """Bring the state that ``attach`` got up to date."""
        return
