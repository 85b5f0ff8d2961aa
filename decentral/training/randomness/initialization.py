"""Build torch modules whose initial weights have the same bits on every platform.

torch's ``uniform_`` and ``normal_`` round differently depending on the processor and on the compiler that
built torch. The reference is x86-64 Linux with AVX2 or AVX-512, where this module changes nothing. On other
platforms, it recomputes each random tensor with the reference's rounding while a module is being built.

Two kinds of draws are left to torch: float64 tensors, and normal tensors that are not contiguous or have
fewer than 16 values. torch computes both in float64. The platforms may differ in the last bit of a float64,
which changes a float32 weight about once in 2^29 cases.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from decentral import AnyArray, system
from decentral.compiler.dispatch_mode import DispatchMode
from decentral.training.randomness.portable_random import NORMAL_BLOCK, to_normal, to_uniform

_UNIFORM = {"aten::uniform_"}
_NORMAL = {"aten::normal_", "aten::normal", "aten::randn", "aten::randn_like"}
_DTYPES = torch.float32, torch.float16, torch.bfloat16
_CHUNK = 1 << 13
"""The number of values that are converted at once, so that intermediate results stay in the CPU's cache."""
_MAX_CORRECTION = 0.01
"""The largest mean change of a tensor that counts as rounding, relative to its mean absolute value."""


def reference_rounding() -> AbstractContextManager[object]:
    """Return a context in which a new module gets the initial weights that it has on x86-64 Linux."""
    return nullcontext() if is_reference_platform() else ReferenceRounding()


def is_reference_platform() -> bool:
    """Return whether torch's own random numbers are the reference, so that they need no correction."""
    return system.DEFINES_REFERENCE_ROUNDING and torch.backends.cpu.get_cpu_capability() in ("AVX2", "AVX512")


class ReferenceRounding(DispatchMode):  # type: ignore[no-untyped-call]
    """A context in which torch rounds uniform and normal random numbers as it does on x86-64 Linux.

    torch runs each operation first, so it checks the arguments, creates the tensor and advances the generator
    as usual. The tensor is then computed again from a copy of the generator's earlier state.
    """

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = operation._schema.name, kwargs or {}
        if types or not (name in _UNIFORM or name in _NORMAL):  # ``types`` lists special tensor classes.
            return operation(*args, **kwargs)
        state = (kwargs.get("generator") or torch.default_generator).get_state()
        result = operation(*args, **kwargs)
        if not (result.is_cpu and result.layout == torch.strided and result.dtype in _DTYPES):
            return result
        if name in _NORMAL and not (result.numel() >= NORMAL_BLOCK and result.is_contiguous()):
            return result
        names = (argument.name for argument in operation._schema.arguments)
        redraw = _redraw_normal if name in _NORMAL else _redraw_uniform
        arguments = dict(zip(names, args, strict=False)) | kwargs
        reference = redraw(result, arguments, torch.Generator().set_state(state))
        # Some versions of torch use another algorithm, as older ones do for 16-bit types. They then do so on
        # x86-64 Linux too, so their own result is the closer one.
        if (reference - result).abs().mean() <= _MAX_CORRECTION * result.abs().mean():
            result.copy_(reference)
        return result


def _redraw_uniform(
    like: torch.Tensor, arguments: Mapping[str, Any], generator: torch.Generator
) -> torch.Tensor:
    """Return the reference's result of ``like.uniform_`` with the given ``arguments``."""
    low, high = arguments.get("from", 0.0), arguments.get("to", 1.0)
    # torch fills a tensor in the order of its memory, which ``empty_like`` preserves.
    values = torch.empty_like(like, dtype=torch.float32).uniform_(generator=generator)
    _convert(values.as_strided((values.numel(),), (1,)), to_uniform, low, high)
    values = values.to(like.dtype)
    return torch.where(values == values.new_tensor(high), values.new_tensor(low), values)  # [low, high)


def _redraw_normal(
    like: torch.Tensor, arguments: Mapping[str, Any], generator: torch.Generator
) -> torch.Tensor:
    """Return the reference's result of ``normal_``, ``normal`` or ``randn`` with the given ``arguments``."""
    mean, std = arguments.get("mean", 0.0), arguments.get("std", 1.0)
    # If the mean or the standard deviation is a tensor, torch applies it in a separate operation.
    scales_later = isinstance(std, torch.Tensor)
    shifts_later = scales_later or isinstance(mean, torch.Tensor)
    moments = 0.0 if shifts_later else mean, 1.0 if scales_later else std

    def draw(count: int) -> torch.Tensor:
        return torch.rand(count, generator=generator, dtype=torch.float32, device="cpu")

    size, rest = like.numel(), like.numel() % NORMAL_BLOCK
    values = torch.empty(size, dtype=torch.float32, device="cpu")
    _convert(values[: size - rest].uniform_(generator=generator), to_normal, *moments)
    if rest:  # torch overwrites the last values with a whole new block.
        if like.dtype == torch.float32:
            draw(rest)  # torch draws these numbers but does not use them.
        values[-NORMAL_BLOCK:] = torch.from_numpy(to_normal(draw(NORMAL_BLOCK).numpy(), *moments))
    values = values.view(like.shape).to(like.dtype)
    if scales_later:
        values.mul_(std)
    return values.add_(mean) if shifts_later else values


def _convert(
    values: torch.Tensor, function: Callable[[AnyArray, float, float], AnyArray], first: float, second: float
) -> None:
    """Replace the vector ``values`` with ``function(values, first, second)``."""
    array = values.numpy()
    for start in range(0, len(array), _CHUNK):
        array[start : start + _CHUNK] = function(array[start : start + _CHUNK], first, second)
