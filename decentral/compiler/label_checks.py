"""Check the labels of a loss in compiled code. ``range_checks`` explains how a bad value is reported."""

from __future__ import annotations

from typing import TYPE_CHECKING

from decentral.compiler.range_checks import Kind, emit_check
from decentral.compiler.tensors import Axis, Kernel, Size, Tensor, coalesce_axes

if TYPE_CHECKING:
    from decentral.compiler.program import Program


def check_labels(
    program: Program, labels: Tensor, kind: Kind, limit: Size, ignored: int | None = None
) -> None:
    """Add code to ``program`` that checks all ``labels`` except those that equal ``ignored``."""
    axes = coalesce_axes(labels.shape, [labels.strides, (0,) * len(labels.shape)])
    program.call_checked(_check_kernel, [labels], tuple(axes), kind, limit, ignored)


def _check_kernel(
    kernel: Kernel, axes: tuple[Axis, ...], kind: Kind, limit: Size, ignored: int | None
) -> None:
    for offset, _ in kernel.loop_nest(axes):
        label = kernel.read(0, offset)
        emit_check(kernel, label if ignored is None else label.equals(ignored).select(0, label), kind, limit)
