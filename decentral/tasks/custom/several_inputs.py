"""Support models with several inputs, such as token IDs and an attention mask.

The training engines handle one array of inputs. The inputs of a sample are therefore stored side by side in
one vector, and are separated again before they reach the model.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import prod
from typing import Any, TypeAlias

import numpy as np
import torch

from decentral import AnyArray
from decentral.errors import ConfigError
from decentral.signatures import read_parameters
from decentral.training.batches import DataSplit, Prepare

Layout: TypeAlias = tuple[tuple[tuple[int, ...], torch.dtype], ...]
"""The shape and type of each input of one sample."""
_MAX_FLOAT32_INTEGER = 1 << 24


class SeveralInputs(tuple[Any, ...]):
    """The values of the input columns. Unlike a plain tuple, they become separate arguments of the model."""


@dataclass(frozen=True, eq=False)
class PackedSplit(DataSplit):
    """A split in which each sample's inputs are stored in one vector, as ``layout`` describes."""

    layout: Layout = ()


def pack_inputs(columns: Sequence[AnyArray], targets: AnyArray) -> PackedSplit:
    """Return a split that stores the input ``columns`` side by side."""
    dtype = np.result_type(*columns)
    if dtype.kind == "f":
        dtype = np.dtype(np.float32)
        if any(
            each.dtype.kind in "iu" and int(np.abs(each).max()) > _MAX_FLOAT32_INTEGER for each in columns
        ):
            raise ConfigError(
                f"columns: integers above {_MAX_FLOAT32_INTEGER:,} cannot be combined with floating-point "
                "inputs; number the values from 0, or convert them with astype(float)"
            )
    packed = np.concatenate([each.reshape(len(each), -1) for each in columns], axis=1, dtype=dtype)
    layout = tuple((each.shape[1:], torch.from_numpy(each[:1].copy()).dtype) for each in columns)
    return PackedSplit(packed, targets, layout=layout)


def unpack_inputs(layout: Layout, prepare_first: Prepare, prepare_other: Prepare, batch: torch.Tensor) -> Any:
    """Separate the inputs in a ``batch`` of a ``PackedSplit``, and prepare each for the model."""
    parts = torch.split(batch, [prod(shape) for shape, _ in layout], dim=1)
    first, *others = (
        part.reshape(-1, *shape).to(dtype).contiguous()
        for part, (shape, dtype) in zip(parts, layout, strict=True)
    )
    return SeveralInputs([prepare_first(first), *map(prepare_other, others)])


def augment_first_input(augment: Prepare, inputs: Any) -> Any:
    """Return ``inputs`` with ``augment`` applied to the first input."""
    return SeveralInputs([augment(inputs[0]), *inputs[1:]])


def accept_several_inputs(module: torch.nn.Module, names: Sequence[str]) -> None:
    """Make ``module`` take ``SeveralInputs`` as separate arguments. Other calls are not affected.

    The inputs are passed by name if ``forward`` has parameters with all ``names``, and otherwise in order.
    """
    keywords = names if set(names) <= set(read_parameters(module.forward)) else ()
    module.register_forward_pre_hook(partial(_spread_inputs, keywords), with_kwargs=True, prepend=True)


def _spread_inputs(
    keywords: Sequence[str], module: torch.nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    if not args or not isinstance(args[0], SeveralInputs):
        return args, kwargs
    if keywords:
        return (), dict(zip(keywords, args[0], strict=True))
    return tuple(args[0]), {}
