"""Run the user's code on any device, wherever its constant tensors are.

The same loss or ``prepare`` function runs on the CPU when a task is checked, and later on one of several
GPUs. Its constants, such as class weights, cannot be on all these devices. They are copied when they are
used, so the user's own objects never change.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.errors import is_out_of_memory

_IN_PLACE_OPERATORS = {"__setitem__", "__iand__", "__ior__", "__ixor__"}
"""The operators that change their first argument. Others, such as ``+=``, arrive as methods like ``add_``."""


@dataclass(frozen=True)
class OnInputDevice:
    """Wraps ``function`` so that it computes on the device of its first argument."""

    function: Callable[..., Any]

    def __call__(self, inputs: Any, *others: Any) -> Any:
        if not isinstance(inputs, torch.Tensor):
            return self.function(inputs, *others)
        with CopyOperands(inputs.device):
            result = self.function(inputs, *others)
        return result.to(inputs.device) if isinstance(result, torch.Tensor) else result


def allow_any_device(function: Any) -> Any:
    """Return the user's ``function`` as an ``OnInputDevice``, or unchanged if this process sees no GPU."""
    if function is None or isinstance(function, OnInputDevice) or not torch.cuda.is_available():
        return function
    return OnInputDevice(function)


class CopyOperands(TorchFunctionMode):
    """A context that repeats an operation on ``device`` if it has failed with tensors on several devices.

    The operation is first tried unchanged, because some arguments must stay on the CPU, such as the lengths
    of a packed sequence.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def __torch_function__(
        self, function: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            return function(*args, **kwargs)
        except RuntimeError as error:
            tensors = [each for each in tree_leaves((args, kwargs)) if isinstance(each, torch.Tensor)]
            if is_out_of_memory(error) or len({each.device for each in tensors}) < 2 or "out" in kwargs:
                raise
        # A change to a copy would be lost, so an in-place operation runs on the device of its target.
        device = tensors[0].device if _is_in_place(function.__name__) else self._device
        moved_args, moved_kwargs = tree_map_only(torch.Tensor, lambda each: each.to(device), (args, kwargs))
        return function(*moved_args, **moved_kwargs)


def _is_in_place(name: str) -> bool:
    return name in _IN_PLACE_OPERATORS or (name.endswith("_") and not name.endswith("__"))
