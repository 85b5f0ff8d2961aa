"""Describe a call of the user's PyTorch function, so that a process without the model can request it.

A call is always pickled, even within one process. The function therefore behaves alike in both executors.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from typing import Any, Literal, NamedTuple, Protocol
from weakref import WeakSet

from decentral import FloatArray, IntArray
from decentral.training.interfaces import Poll

_own_classes: WeakSet[type] = WeakSet()
"""The classes of a script or notebook that this process has pickled by value, or has from the launcher."""


@dataclass(frozen=True, eq=False)
class Samples:
    """A handle for training samples. A function of the algorithm gets them as ``(inputs, targets)``.

    Attributes:
        source: whether the samples are the node's own or the public ones.
        indices: their positions among the samples of that source.
        augmentation_seed: seeds their data augmentation. With None, they are not augmented.
    """

    source: Literal["own", "public"]
    indices: IntArray
    augmentation_seed: int | None = None

    def __len__(self) -> int:
        return len(self.indices)


@dataclass(frozen=True, eq=False)
class FrozenModel:
    """A handle for the model ``whole``. A function of the algorithm gets it as a frozen module."""

    whole: FloatArray


@dataclass(frozen=True)
class TaskLoss:
    """A handle for the task's loss. A custom function gets the loss function instead of this handle."""


class FunctionCall(NamedTuple):
    """A call of ``function(model, inputs, targets, **arguments)``.

    Attributes:
        model: the parameter vector of the module. None in a loss, which gets the module that is trained.
        samples: the inputs and targets. A loss gets its step's batch instead.
        seed: seeds the global random number generators. A loss uses those of the training.
    """

    function: Callable[..., Any]
    arguments: Mapping[str, Any]
    model: FloatArray | None = None
    samples: Samples | None = None
    seed: int = 0


def dump_call(call: FunctionCall, reduce: Callable[[Any], Any] = lambda value: None) -> bytes:
    """Pickle ``call``. ``reduce`` may return how to pickle a value, as ``__reduce__`` does."""
    import cloudpickle  # imported late, as few algorithms need it

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            reduced = reduce(value) or super().reducer_override(value)
            if isinstance(value, type) and reduced is not NotImplemented and reduced[5:]:
                _own_classes.add(value)
                return *reduced[:5], partial(_fill_class, reduced[5])
            return reduced

    buffer = BytesIO()
    Pickler(buffer, pickle.HIGHEST_PROTOCOL).dump(tuple(call))
    return buffer.getvalue()


def _fill_class(set_state: Callable[[type, Any], object], cls: type, state: Any) -> None:
    """Give an unpickled class its methods, unless it is the user's original class.

    cloudpickle would replace the methods of the original by copies whose global variables are frozen.
    """
    if cls not in _own_classes:
        set_state(cls, state)


def define_class(set_state: Callable[[type, Any], object], cls: type, state: Any) -> None:
    """Give a class from the launcher's script its methods, which no later call replaces."""
    set_state(cls, state)
    _own_classes.add(cls)


class FunctionHost(Protocol):
    """Runs the functions of one node's algorithm where the node's model is trained."""

    def compute(self, call: bytes, poll: Poll | None = None) -> bytes:
        """Carry out a pickled ``FunctionCall``, and return its pickled result."""


class TakesLoss(Protocol):
    """A learner that can train with a loss function of the algorithm."""

    def set_loss(self, call: bytes | None) -> None:
        """Use the pickled ``FunctionCall`` as the loss of later ``train`` calls, or with None the task's."""
