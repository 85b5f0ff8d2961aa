"""Translate softmax and cross-entropy, which torch computes as ``log_softmax``, then ``nll_loss``."""

from __future__ import annotations

from operator import mul, truediv
from typing import TYPE_CHECKING

from decentral.compiler.elementwise import identity, maximum
from decentral.compiler.label_checks import check_labels
from decentral.compiler.loops import Value
from decentral.compiler.math_functions import exponential, logarithm
from decentral.compiler.range_checks import Kind
from decentral.compiler.tensors import Kernel, Size, Tensor, UnsupportedError

if TYPE_CHECKING:
    from decentral.compiler.program import Program

MEAN, SUM = 1, 2
"""torch's codes for the ``reduction`` argument of a loss."""


def softmax(program: Program, x: Tensor, axis: int, _: object = None) -> Tensor:
    """Return ``exp(x) / sum(exp(x))`` along ``axis``."""
    largest = program.reduce(identity, x, over=[axis], add=maximum, initial=-float("inf"))
    result = program.map(_softmax_term, x, largest)
    program.update(result, truediv, program.reduce(identity, result, over=[axis]))
    return result


def safe_softmax(program: Program, x: Tensor, axis: int, _: object = None) -> Tensor:
    """Return the softmax along ``axis``, but zeros where a mask has set all entries to minus infinity."""
    result = softmax(program, x, axis)
    largest = program.reduce(identity, x, over=[axis], add=maximum, initial=-float("inf"))
    program.update(result, _zero_if_masked, largest)
    return result


def softmax_backward(program: Program, gradient: Tensor, result: Tensor, axis: int, _: object) -> Tensor:
    """Return the input gradient of ``softmax``: ``result * (gradient - sum(gradient * result))``."""
    return program.map(
        _softmax_gradient, result, gradient, program.reduce(mul, gradient, result, over=[axis])
    )


def log_softmax(program: Program, x: Tensor, axis: int, _: bool) -> Tensor:
    """Return ``x - log(sum(exp(x)))`` along ``axis``."""
    largest = program.reduce(identity, x, over=[axis], add=maximum, initial=-float("inf"))
    total = program.reduce(_shifted_exp, x, largest, over=[axis])
    return program.map(_log_probability, x, largest, total)


def log_softmax_backward(program: Program, gradient: Tensor, result: Tensor, axis: int, _: object) -> Tensor:
    """Return the input gradient of ``log_softmax``: ``gradient - exp(result) * sum(gradient)``."""
    return program.map(
        _log_softmax_gradient, gradient, result, program.reduce(identity, gradient, over=[axis])
    )


def nll_loss(
    program: Program, x: Tensor, classes: Tensor, weight: Tensor | None, reduction: int, ignore_index: int
) -> tuple[Tensor, Tensor]:
    """Return the negative log-likelihood loss and the total class weight of the samples.

    ``x`` holds log-probabilities and has the shape (samples, classes).
    """
    _check_supported(x, reduction)
    check_labels(program, classes, Kind.LABEL, x.shape[1], ignore_index)
    loss, total_weight = program.allocate(()), program.allocate(())
    tensors = [loss, total_weight, x, classes, *_optional(weight)]
    program.call(
        _nll_loss_kernel, tensors, x.shape[0], x.strides, classes.strides[0], reduction, ignore_index
    )
    return loss, total_weight


def nll_loss_backward(
    program: Program,
    gradient: Tensor,
    x: Tensor,
    classes: Tensor,
    weight: Tensor | None,
    reduction: int,
    ignore_index: int,
    total_weight: Tensor,
) -> Tensor:
    """Return the gradient of the negative log-likelihood loss with respect to ``x``."""
    _check_supported(x, reduction)
    out = program.allocate(x.shape)
    program.map(identity, 0.0, into=out)
    tensors = [out, gradient, total_weight, classes, *_optional(weight)]
    program.call(
        _nll_loss_backward_kernel,
        tensors,
        x.shape[0],
        out.strides,
        classes.strides[0],
        reduction,
        ignore_index,
    )
    return out


def _optional(weight: Tensor | None) -> list[Tensor]:
    return [] if weight is None else [weight]


def _check_supported(x: Tensor, reduction: int) -> None:
    if len(x.shape) != 2 or reduction not in (MEAN, SUM):
        raise UnsupportedError(
            "nll_loss without reduction, or with an input shape other than (samples, classes)"
        )


def _shifted_exp(x: Value, largest: Value) -> Value:
    return exponential(x - largest)


def _softmax_term(x: Value, largest: Value) -> Value:
    """Return ``exp(x - largest)``, but 0 instead of a subnormal number, which is slow on many CPUs."""
    vanishes = x - largest < -87.0
    return vanishes.select(0.0, exponential(vanishes.select(0.0, x - largest)))


def _zero_if_masked(probability: Value, largest: Value) -> Value:
    return largest.equals(-float("inf")).select(0.0, probability)


def _softmax_gradient(result: Value, gradient: Value, total: Value) -> Value:
    return result * (gradient - total)


def _log_probability(x: Value, largest: Value, total: Value) -> Value:
    return x - largest - logarithm(total)


def _log_softmax_gradient(gradient: Value, result: Value, total: Value) -> Value:
    return gradient - exponential(result) * total


def _nll_loss_kernel(
    kernel: Kernel,
    batch_size: Size,
    strides: tuple[int, int],
    class_stride: int,
    reduction: int,
    ignore_index: int,
) -> None:
    totals = kernel.variables(2, 0.0)
    for sample in kernel.loop(kernel.size(batch_size)):
        label, weight, is_ignored = _load_class(kernel, sample * class_stride, ignore_index)
        term = kernel.read(2, sample * strides[0] + label * strides[1]) * weight
        totals[0] = totals[0] - is_ignored.select(0.0, term)
        totals[1] = totals[1] + is_ignored.select(0.0, weight)
    kernel.write(totals[0] / totals[1] if reduction == MEAN else totals[0], 0, 0)
    kernel.write(totals[1], 1, 0)


def _nll_loss_backward_kernel(
    kernel: Kernel,
    batch_size: Size,
    strides: tuple[int, int],
    class_stride: int,
    reduction: int,
    ignore_index: int,
) -> None:
    factor = -kernel.read(1, 0)
    if reduction == MEAN:
        factor = factor / kernel.read(2, 0)
    for sample in kernel.loop(kernel.size(batch_size)):
        label, weight, is_ignored = _load_class(kernel, sample * class_stride, ignore_index)
        # If all samples are ignored, the factor is infinite, but their gradient must still be zero.
        gradient = is_ignored.select(-0.0, factor * weight)
        kernel.write(gradient, 0, sample * strides[0] + label * strides[1])


def _load_class(kernel: Kernel, offset: Value, ignore_index: int) -> tuple[Value, Value, Value]:
    """Generate code that reads a sample's class, the weight of that class, and whether the loss ignores it.

    An ignored sample gets class 0, whose log-probability may be minus infinity.
    """
    classes, weights = 3, 4
    class_ = kernel.read(classes, offset)
    is_ignored = class_.equals(ignore_index)
    class_ = is_ignored.select(0, class_)
    class_weight = (
        kernel.read(weights, class_)
        if len(kernel.dtypes) > weights
        else Value(kernel, kernel.constant(1.0, kernel.dtypes[0]))
    )
    return class_, class_weight, is_ignored
