"""Make PyTorch's checks of indices hold under ``vmap``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch.nn import functional
from torch.overrides import TorchFunctionMode


class CheckIndices(TorchFunctionMode):
    """A context that checks the indices of the operations whose checks ``vmap`` loses.

    ``vmap`` joins the tensors of all models for ``embedding`` and ``index_fill``, so a bad index would reach
    the next model. It turns ``one_hot`` into a comparison, which accepts any class.
    """

    def __torch_function__(
        self, function: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        return _CHECKED.get(function, _call)(function, *args, **(kwargs or {}))


def _call(function: Any, /, *args: Any, **kwargs: Any) -> Any:
    return function(*args, **kwargs)


def _check(indices: torch.Tensor, limit: int) -> torch.Tensor:
    """Return ``indices`` through an operation that fails unless they are from 0 to ``limit - 1``.

    A recorded step can replay this operation, and a GPU does not have to wait for it.
    """
    valid = torch.arange(limit, device=indices.device)
    return valid.expand(*indices.shape[:-1], limit).gather(-1, indices.long())


def _embed(function: Any, input: torch.Tensor, weight: torch.Tensor, *args: Any, **kwargs: Any) -> Any:
    return function(_check(input, len(weight)), weight, *args, **kwargs)


def _embed_weight_first(
    function: Any, weight: torch.Tensor, indices: torch.Tensor, *args: Any, **kwargs: Any
) -> Any:
    return function(weight, _check(indices, len(weight)), *args, **kwargs)


def _encode_one_hot(function: Any, input: torch.Tensor, num_classes: int = -1) -> Any:
    return function(input if num_classes == -1 else _check(input, num_classes), num_classes)


def _fill(function: Any, input: torch.Tensor, dim: int, index: torch.Tensor, value: Any) -> Any:
    valid = torch.arange(input.shape[dim], device=index.device)
    return function(input, dim, valid[index], value)  # A negative index counts from the end.


_CHECKED: dict[Any, Any] = {
    functional.embedding: _embed,
    torch.embedding: _embed_weight_first,
    functional.one_hot: _encode_one_hot,
    torch.index_fill: _fill,
    torch.Tensor.index_fill: _fill,
    torch.Tensor.index_fill_: _fill,
}
"""The replacement of each operation. Its parameters have torch's names, which a caller may use."""
