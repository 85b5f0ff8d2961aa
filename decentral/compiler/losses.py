"""Translate the losses that compare outputs and targets element by element."""

from __future__ import annotations

from operator import mul, truediv
from typing import TYPE_CHECKING

from decentral.compiler.activations import clamp
from decentral.compiler.cross_entropy import MEAN, SUM
from decentral.compiler.elementwise import identity
from decentral.compiler.label_checks import check_labels
from decentral.compiler.loops import Value
from decentral.compiler.math_functions import exponential, logarithm, logarithm_of_one_plus
from decentral.compiler.range_checks import Kind
from decentral.compiler.tensors import Tensor, numel

if TYPE_CHECKING:
    from decentral.compiler.program import Program

_MIN_LOGARITHM = -100.0
_MIN_VARIANCE = 1e-12
"""The limits with which torch keeps the binary cross-entropy and its gradient finite."""


def mean_squared_error(program: Program, x: Tensor, targets: Tensor, reduction: int = MEAN) -> Tensor:
    return _reduce(program, program.map(_squared_error, x, targets), None, reduction)


def mean_squared_error_backward(
    program: Program, gradient: Tensor, x: Tensor, targets: Tensor, reduction: int
) -> Tensor:
    return _scale(program, program.map(_squared_error_gradient, x, targets, gradient), None, reduction)


def binary_cross_entropy(
    program: Program, x: Tensor, targets: Tensor, weight: Tensor | None = None, reduction: int = MEAN
) -> Tensor:
    check_labels(program, targets, Kind.PROBABILITY, 1)
    return _reduce(program, program.map(_probability_loss, x, targets), weight, reduction)


def binary_cross_entropy_backward(
    program: Program,
    gradient: Tensor,
    x: Tensor,
    targets: Tensor,
    weight: Tensor | None = None,
    reduction: int = MEAN,
) -> Tensor:
    return _scale(program, program.map(_probability_gradient, x, targets, gradient), weight, reduction)


def binary_cross_entropy_with_logits(
    program: Program,
    x: Tensor,
    targets: Tensor,
    weight: Tensor | None = None,
    positive_weight: Tensor | None = None,
    reduction: int = MEAN,
) -> Tensor:
    return _reduce(program, program.map(_logit_loss, x, targets, positive_weight or 1.0), weight, reduction)


def _scale(program: Program, terms: Tensor, weight: Tensor | None, reduction: int) -> Tensor:
    """Multiply each of the ``terms`` by its factor in the total loss."""
    if weight is not None:
        terms = program.map(mul, terms, weight)
    return program.map(truediv, terms, numel(terms.shape)) if reduction == MEAN else terms


def _reduce(program: Program, terms: Tensor, weight: Tensor | None, reduction: int) -> Tensor:
    terms = _scale(program, terms, weight, reduction)
    if reduction not in (MEAN, SUM):
        return terms
    return program.reduce(identity, terms, over=range(len(terms.shape))).permute()


def _squared_error(x: Value, target: Value) -> Value:
    return (x - target) * (x - target)


def _squared_error_gradient(x: Value, target: Value, gradient: Value) -> Value:
    return (x - target) * 2.0 * gradient


def _probability_loss(x: Value, target: Value) -> Value:
    negative = clamp(logarithm_of_one_plus(-x), _MIN_LOGARITHM)
    return (target - 1.0) * negative - target * clamp(logarithm(x), _MIN_LOGARITHM)


def _probability_gradient(x: Value, target: Value, gradient: Value) -> Value:
    return gradient * (x - target) / clamp((1.0 - x) * x, _MIN_VARIANCE)


def _logit_loss(x: Value, target: Value, positive_weight: Value | float) -> Value:
    tail = logarithm_of_one_plus(exponential((x < 0.0).select(x, -x)))
    return (1.0 - target) * (clamp(x, 0.0) + tail) + target * positive_weight * (clamp(-x, 0.0) + tail)
