"""Generate the compiled functions (kernels) for elementwise tensor operations and reductions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeAlias, TypeVar

from decentral.compiler.loops import FLOAT, INTEGER, Value, concatenate, float_type
from decentral.compiler.tensors import VECTOR_WIDTHS, Axis, Kernel, Offsets, PerSample, add_offsets, advance

T = TypeVar("T")
Formula: TypeAlias = Callable[..., Any]
"""Computes one result from one element of each input tensor, followed by the scalar arguments."""
Scalar: TypeAlias = "float | PerSample"

_TRANSPOSED_SIDE = 8
"""The side of the square blocks in which a tensor is transposed."""


def update_kernel(
    kernel: Kernel, axes: tuple[Axis, ...], formula: Formula, scalars: tuple[Scalar, ...]
) -> None:
    """Generate code that updates a tensor in place, element by element.

    Each element becomes ``formula(element, *inputs, *scalars)``. The tensor is the first tensor of
    ``kernel``, and ``inputs`` are the matching elements of its other tensors.
    """
    map_kernel(kernel, axes, formula, scalars, in_place=True)


def map_kernel(
    kernel: Kernel,
    axes: tuple[Axis, ...],
    formula: Formula,
    scalars: tuple[Scalar, ...],
    *,
    in_place: bool = False,
) -> None:
    """Generate code that computes each element of an output tensor as ``formula(*input_elements, *scalars)``.

    Args:
        kernel: the compiled function that is being built. Its first tensor is the output, and the others are
            inputs.
        axes: the nested loops that visit all elements of the tensors.
        formula: computes one output element.
        scalars: further arguments of ``formula``.
        in_place: whether ``formula`` gets the output's current element as its first argument.
    """
    vector_axis, others = _choose_vector_axis(axes, kernel.dtypes, range(len(kernel.dtypes)))
    if vector_axis.size == 1 and formula is identity and kernel.dtypes == (FLOAT, FLOAT):
        contiguous = [
            axis
            for tensor in (0, 1)
            for axis in axes
            if axis.strides[tensor] == 1 and isinstance(axis.size, int)
        ]
        if [axis.strides[0] == 1 for axis in contiguous] == [True, False]:
            _transpose(kernel, *contiguous, others=[axis for axis in axes if axis not in contiguous])
            return
    scalar_values = [_scalar_value(kernel, scalar) for scalar in scalars]
    for outer in kernel.loop_nest(others):
        for column, width in kernel.chunks(vector_axis.size):
            offsets = advance(outer, vector_axis, column)
            current = [kernel.read(0, offsets[0], width)] if in_place else []
            kernel.write(
                formula(*current, *_read_inputs(kernel, vector_axis, offsets, width), *scalar_values),
                0,
                offsets[0],
                width,
            )


def _transpose(kernel: Kernel, written: Axis, read: Axis, *, others: list[Axis]) -> None:
    """Generate a copy whose output is contiguous along ``written``, and whose input is along ``read``."""
    for outer in kernel.loop_nest(others):
        for row, height in kernel.chunks(written.size, (_TRANSPOSED_SIDE,)):
            for column, width in kernel.chunks(read.size, (_TRANSPOSED_SIDE,)):
                target, source = advance(advance(outer, written, row), read, column)
                rows = [kernel.read(1, source + each * written.strides[1], width) for each in range(height)]
                block = concatenate(rows)
                for each in range(width):
                    values = block.shuffle(range(each, block.width, width))
                    kernel.write(values, 0, target + each * read.strides[0], height)


class Reduction(NamedTuple):
    """How the terms of a reduction are combined.

    Attributes:
        add: combines two terms. It must be commutative and associative, up to rounding.
        initial: the identity element of ``add``, such as 0 for a sum.
        block: the number of terms in a partial result, or None to add all terms one after the other.
    """

    add: Callable[[Value, Value], Value]
    initial: float
    block: int | None


class _Total:
    """A variable of ``width`` floats in the generated code, to which terms are added."""

    def __init__(self, kernel: Kernel, reduction: Reduction, width: int = 1) -> None:
        self._kernel = kernel
        self._reduction = reduction
        self._sums = kernel.variables(2, reduction.initial, float_type(width))
        """The current partial sum, and the sum of the earlier ones."""
        self._count = kernel.variables(1, 0, INTEGER)

    def add(self, term: Value) -> None:
        add, initial, block = self._reduction
        self._sums[0] = add(self._sums[0], term)
        if block is not None:
            self._count[0] += 1
            with self._kernel.when(self._count[0].equals(block)):
                self._sums[1] = add(self._sums[1], self._sums[0])
                self._sums[0] = initial
                self._count[0] = 0

    def read(self) -> Value:
        add, _, block = self._reduction
        return self._sums[0] if block is None else add(self._sums[1], self._sums[0])


def reduce_kernel(
    kernel: Kernel,
    axes: tuple[Axis, ...],
    formula: Formula,
    scalars: tuple[Scalar, ...],
    reduction: Reduction,
) -> None:
    """Generate code for a reduction, such as a sum of squares.

    The code applies ``formula`` to each element. It combines the results along the axes on which the output
    tensor has stride 0.

    Args:
        kernel: the compiled function that is being built. Its first tensor is the output, and the others are
            inputs.
        axes: the nested loops that visit all elements of the tensors.
        formula: computes one term from the input elements and ``scalars``.
        scalars: further arguments of ``formula``.
        reduction: how the terms are combined.
    """
    reduced = [axis for axis in axes if not axis.strides[0]]
    kept = [axis for axis in axes if axis.strides[0]]
    inputs = range(1, len(kernel.dtypes))
    scalar_values = [_scalar_value(kernel, scalar) for scalar in scalars]
    vector_axis, others = _choose_vector_axis(kept, kernel.dtypes, inputs)
    if vector_axis.size == 1:
        _reduce_across_lanes(
            kernel, kept, reduced, lambda *elements: formula(*elements, *scalar_values), reduction
        )
    else:
        # Wide vectors span several registers, whose additions do not wait for each other.
        is_wide = vector_axis.strides[0] == 1 and isinstance(vector_axis.size, int)
        for column, width in kernel.chunks(
            vector_axis.size, (32, *VECTOR_WIDTHS) if is_wide else VECTOR_WIDTHS
        ):
            for outer in kernel.loop_nest(others):
                offsets = advance(outer, vector_axis, column)
                total = _Total(kernel, reduction, width)
                for inner in kernel.loop_nest(reduced):
                    elements = _read_inputs(kernel, vector_axis, add_offsets(offsets, inner), width)
                    total.add(formula(*elements, *scalar_values))
                result = total.read()
                if vector_axis.strides[0] == 1:
                    kernel.write(result, 0, offsets[0], width)
                    continue
                for lane in range(width):
                    kernel.write(result[lane], 0, advance(offsets, vector_axis, lane)[0])


def _reduce_across_lanes(
    kernel: Kernel,
    kept: list[Axis],
    reduced: list[Axis],
    formula: Formula,
    reduction: Reduction,
) -> None:
    """Generate code for a reduction, such as a sum, with SIMD vectors along an axis that is summed over.

    ``reduced`` lists the axes that are summed over, and ``kept`` lists the axes that remain in the output.
    Each lane (element) of the SIMD vector accumulates a partial result, and the lanes are combined at the
    end. This function is the fallback for when no axis of the output can be vectorized.
    """
    vector_axis, reduced = _choose_vector_axis(reduced, kernel.dtypes, range(1, len(kernel.dtypes)))
    lane_count = (
        vector_axis.size
        if isinstance(vector_axis.size, int) and vector_axis.size < VECTOR_WIDTHS[0]
        else VECTOR_WIDTHS[0]
    )
    for outer in kernel.loop_nest(kept):
        lanes = _Total(kernel, reduction, lane_count)
        total = _Total(kernel, reduction)
        for inner in kernel.loop_nest(reduced):
            for column, width in kernel.chunks(vector_axis.size, (lane_count,)):
                elements = _read_inputs(
                    kernel, vector_axis, add_offsets(outer, advance(inner, vector_axis, column)), width
                )
                term = formula(*elements)
                if width == lane_count:
                    lanes.add(term)
                else:
                    for lane in range(width):
                        total.add(term[lane])
        result = total.read()
        vector = lanes.read()
        for lane in range(lane_count):
            result = reduction.add(result, vector[lane])
        kernel.write(result, 0, outer[0])


def _choose_vector_axis(
    axes: Sequence[Axis], dtypes: Sequence[Any], tensors: Sequence[int]
) -> tuple[Axis, list[Axis]]:
    """Choose the loop axis to process with SIMD vectors. Return that axis and the remaining ``axes``.

    ``tensors`` holds the indices of the tensors to consider. An axis qualifies if these tensors hold floats
    and have stride 1 or 0 along it, and at least one has stride 1. The longest such axis is chosen. If no
    axis qualifies, a dummy axis of size 1 is returned.
    """
    candidates = [
        axis
        for axis in axes
        if any(axis.strides[tensor] == 1 for tensor in tensors)
        and all(axis.strides[tensor] in (0, 1) and dtypes[tensor] == FLOAT for tensor in tensors)
    ]
    if not candidates:
        return Axis(1, (0,) * len(dtypes)), list(axes)
    longest = max(
        candidates, key=lambda axis: axis.size.factor if isinstance(axis.size, PerSample) else axis.size
    )
    return longest, [axis for axis in axes if axis is not longest]


def _read_inputs(kernel: Kernel, vector_axis: Axis, offsets: Offsets, width: int) -> list[Value]:
    return [
        kernel.read_along(vector_axis, tensor, offsets[tensor], width)
        for tensor in range(1, len(kernel.dtypes))
    ]


def _scalar_value(kernel: Kernel, scalar: Scalar) -> Any:
    return kernel.size(scalar).to_float() if isinstance(scalar, PerSample) else scalar  # type: ignore[union-attr]


def identity(x: T) -> T:
    """Return ``x`` unchanged."""
    return x


def maximum(first: Value, second: Value) -> Value:
    """Return the larger of two values, or NaN if either is NaN."""
    return (first > second).select(first, (first.equals(first)).select(second, first))
