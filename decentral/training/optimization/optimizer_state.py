"""Exchange the optimizer state along with the model (``train.optimizer_state = "exchange"``).

A node's parameter vector then holds, in this order: the model tensors that nodes exchange, the optimizer
state, and the model tensors that stay on the node.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from functools import partial
from math import prod
from typing import NamedTuple

import numpy as np

from decentral import AnyArray, FloatArray, IntArray, aligned_zeros
from decentral.errors import ConfigError, format_problem
from decentral.training.batches import DataSplit
from decentral.training.engines.eager import EagerEngine, EagerLearner
from decentral.training.flat_model import tensor_views
from decentral.training.interfaces import (
    LoadedTask,
    Metric,
    PartlyExchanged,
    Poll,
    Sgd,
    Shapes,
    Task,
    outline,
)
from decentral.training.optimization.optimizers import StateSpec, find_state_specs


class ExchangedStateTensor(NamedTuple):
    """One tensor of optimizer state that nodes exchange, such as the momentum buffer of one parameter.

    Attributes:
        name: the tensor's key in the dictionary that ``Optimizer.state`` returns.
        tensor: the index of the model parameter that this state belongs to, in the list of model tensors that
            nodes exchange.
        spec: the kind of state, with its initial value.
    """

    name: str
    tensor: int
    spec: StateSpec


@dataclass(frozen=True)
class StateExchangingTask:
    """A ``Task`` that wraps another task and adds the optimizer state to the exchanged tensors.

    Step counters, and any other state that does not have its parameter's shape, stay on the node.
    """

    task: Task
    state_tensors: tuple[ExchangedStateTensor, ...]

    @property
    def metric(self) -> Metric:
        """The primary metric of the wrapped task."""
        return self.task.metric

    @property
    def value_bytes(self) -> int:
        """The size of one value in a message. Optimizer state has the same type as the parameters."""
        return outline(self.task).value_bytes

    @property
    def shared_bytes(self) -> int:
        """The bytes of memory that all nodes on a host share, for example for frozen weights."""
        return outline(self.task).shared_bytes

    @property
    def follows(self) -> tuple[int, ...]:
        """For each tensor of optimizer state, the index of the parameter that it belongs to.

        A parameter and all its state are sent together, because Adam's first moment, for example, is useless
        without the second.
        """
        return tuple(state.tensor for state in self.state_tensors)

    @property
    def state_slice(self) -> slice:
        """The slice of a node's parameter vector that holds the optimizer state."""
        return outline(self).optimizer_state_slice

    def check(self) -> None:
        """Raise ``DataError`` if data that the wrapped task needs is missing."""
        self.task.check()

    def shapes(self) -> Shapes:
        """Return the names and shapes of the exchanged model tensors, followed by the optimizer state."""
        model_shapes = self.task.shapes()
        return (*model_shapes, *((state.name, model_shapes[state.tensor][1]) for state in self.state_tensors))

    def personal(self) -> Shapes:
        """Return the name and shape of every tensor that stays local to each node."""
        return outline(self.task).personal

    def load(self) -> LoadedTask:
        """Load the wrapped task, and return a copy of it that exchanges the optimizer state."""
        loaded: LoadedTask = copy(self.task.load())
        if hasattr(loaded, "exchanged_state"):  # Other tasks support only plain SGD and are rejected later.
            loaded.exchanged_state = self
        return loaded

    def insert_initial_state(self, x: FloatArray) -> FloatArray:
        """Return a copy of the parameter vector ``x`` with the optimizer's initial state inserted."""
        shapes = self.shapes()[-len(self.state_tensors) :]
        sizes = [prod(shape) for _, shape in shapes]
        initial_state = np.repeat([state.spec.initial for state in self.state_tensors], sizes).astype(
            np.float32
        )
        return np.concatenate([x[: self.state_slice.start], initial_state, x[self.state_slice.start :]])


def with_exchanged_state(task: Task, sgd: Sgd) -> StateExchangingTask:
    """Wrap ``task`` so that nodes also exchange the optimizer state of every exchanged parameter.

    Raises:
        ConfigError: the optimizer has no state or cannot be used, or the task supports only plain SGD.
    """
    describe_problem = partial(format_problem, "train.optimizer_state", "exchange")
    if not isinstance(task, PartlyExchanged):
        expectation = f"the task class {type(task).__name__} does not declare which tensors are trained"
        advice = (
            "remove this setting, or derive the class from PartlyExchanged (decentral/training/interfaces.py)"
        )
        raise ConfigError(describe_problem(expectation, advice))
    shapes, statistics = task.shapes(), task.statistics()
    trained = [number for number, entry in enumerate(shapes) if entry not in statistics]
    state_tensors = tuple(
        ExchangedStateTensor(f"{index}.{spec.name}", number, spec)
        for index, number in enumerate(trained)
        for spec in find_state_specs(sgd, len(shapes[number][1]))
    )
    if not state_tensors:
        advice = (
            "remove this setting, or use an optimizer with state, such as train.momentum = 0.9 or "
            'train.optimizer = "AdamW"'
        )
        raise ConfigError(describe_problem("this optimizer has no state to exchange", advice))
    return StateExchangingTask(task, state_tensors)


@dataclass(frozen=True)
class StateExchangingEngine(EagerEngine):
    """Trains in plain PyTorch for nodes that exchange their optimizer state along with their model.

    Args:
        layout: says where the optimizer state is in a node's parameter vector.
    """

    layout: StateExchangingTask

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> StateExchangingLearner:
        """Return an object that trains one node's model. ``shard`` has the indices of its ``samples``."""
        return StateExchangingLearner(self, samples, shard, sgd)


class StateExchangingLearner(EagerLearner):
    """Trains one node's model with PyTorch, and keeps the optimizer state in the model vector ``x``.

    Nodes therefore exchange the optimizer state along with the model. The node's first training step starts
    with a fresh optimizer. Any optimizer state that the node received before that step is ignored.
    """

    def __init__(self, engine: StateExchangingEngine, samples: DataSplit, shard: IntArray, sgd: Sgd) -> None:
        import torch

        super().__init__(engine, samples, shard, sgd)
        layout = engine.layout
        self._state_fits = True  # The optimizer holds its state only during ``train``.
        self._state_slice = layout.state_slice
        self._x_with_state = aligned_zeros(self._x.size + self._state_slice.stop - self._state_slice.start)
        tensors = tensor_views(
            torch.from_numpy(self._x_with_state[self._state_slice]),
            layout.shapes()[-len(layout.state_tensors) :],
        )
        self._state_views = list(zip(layout.state_tensors, tensors, strict=True))
        self._local_state: dict[str, AnyArray] = {}
        start, stop = self._state_slice.start, self._state_slice.stop
        self.statistics = [
            *((first, min(end, start)) for first, end in self.statistics if first < start),
            (start, stop),
            *(
                (max(first, start) + stop - start, end + stop - start)
                for first, end in self.statistics
                if end > start
            ),
        ]

    @property
    def x(self) -> FloatArray:
        """The node's parameter vector, in which the optimizer state follows the exchanged model tensors."""
        return self._x_with_state

    def state(self) -> dict[str, AnyArray]:
        """Return copies of the state that nodes do not exchange, such as the optimizer's step counters."""
        return {name: value.copy() for name, value in self._local_state.items()}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned."""
        self._local_state = dict(state)

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. Optimizer state gets zeros."""
        in_model = np.delete(np.arange(len(x)), self._state_slice)
        model, gradient = x[in_model], np.zeros_like(x)
        loss, gradient[in_model] = super().gradient(model, samples, seed)
        x[in_model] = model
        return loss, gradient

    def loss(self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None) -> float:
        """Return the loss of the model ``x`` on a batch."""
        return super().loss(np.delete(x, self._state_slice), samples, seed)

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` optimizer steps and return their mean training loss.

        The weights and the optimizer state are both read from the node's vector ``self.x``, and written back
        to it.
        """
        import torch

        exchanged_part, _, local_part = np.split(self.x, [self._state_slice.start, self._state_slice.stop])
        self._x = aligned_zeros(exchanged_part.size + local_part.size)
        np.concatenate([exchanged_part, local_part], out=self._x)
        if self._local_state:
            # AD-PSGD and other algorithms add differences of models, which can make second moments negative.
            exchanged = {
                name: (value if state.signed else value.clamp(min=0)).contiguous().numpy()
                for (name, _, state), value in self._state_views
            }
            super().restore(self._local_state | exchanged)
        loss = super().train(steps, rng, poll)
        self._local_state = super().state()
        for (name, _, _), value in self._state_views:
            state = torch.from_numpy(self._local_state.pop(name))
            if not self._local_state["untouched"][int(name.partition(".")[0])]:
                value.copy_(state)
        exchanged_part[:], local_part[:] = np.split(self._x, [exchanged_part.size])
        self._x = aligned_zeros(0)  # Between calls, ``self.x`` is the only copy of the model and the state.
        self._optimizer.reset()
        return loss
