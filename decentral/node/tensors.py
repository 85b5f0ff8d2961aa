"""Find a model's tensors in its parameter vector."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from math import prod
from typing import Any

import numpy as np

from decentral import AnyArray
from decentral.errors import RunFailed
from decentral.training.interfaces import Shapes

_CONVOLUTION_AXES = 4


def locate_tensors(shapes: Shapes) -> dict[str, slice]:
    """Return the slice of the parameter vector that holds each tensor, by the tensor's name."""
    slices = {}
    start = 0
    for name, shape in shapes:
        slices[name] = slice(start, start + prod(shape))
        start += prod(shape)
    return slices


def fill_tensors(
    views: Mapping[str, AnyArray], state_dict: Mapping[str, Any], required: Collection[str]
) -> None:
    """Copy the tensors of ``state_dict`` into the ``views`` of the same names, as ``Node.to_vector`` does.

    Raises:
        RunFailed: a shape differs, or one of the ``required`` tensors of the model is missing.
    """
    advice = "pass run.module(arm, seed, 0).state_dict() of a run with the same model"
    if not isinstance(state_dict, Mapping):
        raise RunFailed(
            f"node.to_vector() needs tensors by name, but got {type(state_dict).__name__}; {advice}"
        )
    for name, view in views.items():
        if (tensor := state_dict.get(name)) is None:
            if name in required:
                raise RunFailed(f"node.to_vector() got no tensor {name}; {advice}")
            continue
        values = tensor.detach().cpu().float().numpy() if hasattr(tensor, "detach") else np.asarray(tensor)
        if values.shape != view.shape:
            raise RunFailed(
                f"node.to_vector() got {name} with shape {values.shape}, not {view.shape}; {advice}"
            )
        view[...] = values


def has_two_orders(shapes: Shapes) -> bool:
    """Return whether saved models order the values of these tensors differently from PyTorch."""
    return any(
        len(shape) == _CONVOLUTION_AXES and shape[1] > 1 and prod(shape[2:]) > 1 for _, shape in shapes
    )


def view_tensors(vector: AnyArray, shapes: Shapes, *, is_torch_model: bool) -> dict[str, AnyArray]:
    """Return a view of each tensor that lies within ``vector``, with the shape and the axes of the model."""
    views = {}
    for (name, shape), where in zip(shapes, locate_tensors(shapes).values(), strict=True):
        if where.stop > len(vector):
            break
        if is_torch_model and len(shape) == _CONVOLUTION_AXES:  # The vector stores the input channels last.
            outputs, inputs, height, width = shape
            views[name] = vector[where].reshape(outputs, height, width, inputs).transpose(0, 3, 1, 2)
        else:
            views[name] = vector[where].reshape(shape)
    return views
