"""Build a user's module on a GPU, in the cases where ``module.to(device)`` is not enough."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch

from decentral.training.inspection.python_state import memory_groups


def build_on_gpu(build: Callable[[], torch.nn.Module], device: str) -> torch.nn.Module:
    """Return a module from ``build`` on ``device``. The other modules from ``build`` stay on the CPU."""
    other = build()
    module = build()
    _copy_common_layers(module, other)
    _move_with_views(module, device)
    module.to(device)
    return module


def _copy_common_layers(module: torch.nn.Module, other: torch.nn.Module) -> None:
    """Give ``module`` a copy of the weights that it shares with ``other``, such as a frozen backbone."""
    with_tensors = [layer for layer in other.modules() if [*layer.parameters(), *layer.buffers()]]
    common_ids = set(map(id, (*with_tensors, *other.parameters())))
    copies: dict[int, Any] = {}
    own_layers = [layer for layer in module.modules() if id(layer) not in common_ids]
    for layer in own_layers:
        for name, part in [*layer._modules.items(), *layer._parameters.items()]:
            if id(part) in common_ids:
                setattr(layer, name, deepcopy(part, copies))


def _move_with_views(module: torch.nn.Module, device: str) -> None:
    """Move the parameters and buffers of ``module`` to ``device``, together with all their views.

    ``module.to`` would give each tensor its own memory. Tied weights would then silently come apart, and a
    second reference to a buffer would keep the old values.
    """
    own = [*module.buffers(), *(each for each in module.parameters() if each.requires_grad)]
    own_ids = set(map(id, own))
    for group in memory_groups(module):
        if own_ids.isdisjoint(map(id, group)):
            continue
        content = group[0].new_empty(0, dtype=torch.uint8).set_(group[0].untyped_storage())
        storage = content.to(device).untyped_storage()
        for tensor in group:
            moved = tensor.new_empty(0, device=device)
            tensor.data = moved.set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())
