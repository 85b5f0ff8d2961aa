"""Translate torch's embedding lookup and its gradient into compiled code."""

from __future__ import annotations

from typing import TYPE_CHECKING

from decentral.compiler.elementwise import identity
from decentral.compiler.indexing import select
from decentral.compiler.range_checks import Kind, emit_check
from decentral.compiler.tensors import Axis, Kernel, Size, Tensor, UnsupportedError, coalesce_axes, numel

if TYPE_CHECKING:
    from decentral.compiler.program import Program

_NO_PADDING = -1
"""The value of ``padding_idx`` that torch passes if an embedding has no padding row."""


def embedding(program: Program, table: Tensor, indices: Tensor, *_: object) -> Tensor:
    """Compile an embedding lookup: add code to ``program`` that computes ``table[indices]``."""
    rows = table.shape[0]
    out = program.allocate((*indices.shape, table.shape[1]))
    program.call_checked(_gather_kernel, [out, table, indices], *_kernel_constants(out, table, indices), rows)
    return out


def embedding_backward(
    program: Program, gradient: Tensor, indices: Tensor, rows: int, padding_idx: int, scale_grad_by_freq: bool
) -> Tensor:
    """Add code to ``program`` that computes the gradient of an embedding table, and return that gradient.

    The lookup has already checked the ``indices``.
    """
    if scale_grad_by_freq:
        raise UnsupportedError("an embedding with scale_grad_by_freq")
    out = program.allocate((rows, gradient.shape[-1]))
    program.map(identity, 0.0, into=out)
    program.call(_scatter_add_kernel, [gradient, out, indices], *_kernel_constants(gradient, out, indices))
    if padding_idx != _NO_PADDING:
        program.map(identity, 0.0, into=select(program, out, 0, padding_idx))
    return out


def _kernel_constants(
    entries: Tensor, table: Tensor, indices: Tensor
) -> tuple[tuple[Axis, ...], int, tuple[int, int], int]:
    """Return the loop bounds and strides for compiling an embedding lookup or its gradient.

    ``entries`` is the result of the lookup, ``table[indices]``, or the gradient of that result.

    Returns:
        Four values: the loops that visit all ``indices``, the number of columns of ``table``, the pair of
            column strides of ``entries`` and ``table``, and the row stride of ``table``.
    """
    zero_strides = (0,) * len(indices.shape)
    axes = coalesce_axes(indices.shape, [entries.strides[:-1], zero_strides, indices.strides])
    columns = numel(table.shape[1:])
    assert isinstance(columns, int)
    return tuple(axes), columns, (entries.strides[-1], table.strides[1]), table.strides[0]


def _gather_kernel(
    kernel: Kernel,
    axes: tuple[Axis, ...],
    columns: int,
    column_strides: tuple[int, int],
    row_stride: int,
    rows: Size,
) -> None:
    with_record = [Axis(size, (*strides, 0)) for size, strides in axes]
    for entry, _, index_offset, _ in kernel.loop_nest(with_record):
        index = kernel.read(2, index_offset)
        emit_check(kernel, index, Kind.INDEX, rows)
        start = index * row_stride
        for column in kernel.loop(columns):
            kernel.write(
                kernel.read(1, start + column * column_strides[1]), 0, column * column_strides[0] + entry
            )


def _scatter_add_kernel(
    kernel: Kernel, axes: tuple[Axis, ...], columns: int, column_strides: tuple[int, int], row_stride: int
) -> None:
    for entry, _, index_offset in kernel.loop_nest(axes):
        start = kernel.read(2, index_offset) * row_stride
        for column in kernel.loop(columns):
            offset = start + column * column_strides[1]
            kernel.write(
                kernel.read(1, offset) + kernel.read(0, column * column_strides[0] + entry), 1, offset
            )
