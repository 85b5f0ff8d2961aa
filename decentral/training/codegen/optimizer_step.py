"""The update rules of SGD, Adam and AdamW for compiled training, using the same formulas as torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import sqrt
from typing import Any, NamedTuple

from decentral.compiler.loops import Value
from decentral.compiler.math_functions import square_root
from decentral.compiler.program import Program
from decentral.compiler.tensors import Tensor
from decentral.training.interfaces import Sgd
from decentral.training.optimization.optimizers import get_optimizer_settings


class UpdateRule(NamedTuple):
    """How an optimizer updates the parameters in a compiled training step.

    Attributes:
        moments: the number of optimizer state values per model value: 0 for SGD, 1 with momentum, 2 for Adam.
        coefficients: computes the scalars that an update needs, such as the learning rate, from the
            optimizer's current settings and the step number (from 1). They are passed to the code at run
            time.
        emit: emits the code that updates one tensor, given the program, the tensor, its gradient, its
            optimizer state and the coefficients.
    """

    moments: int
    coefficients: Callable[[Mapping[str, Any], int], Sequence[float]]
    emit: Callable[..., None]


def get_update_rule(sgd: Sgd) -> UpdateRule:
    """Return the rule that generates compiled code for the optimizer in the training settings ``sgd``.

    The optimizer must be SGD, Adam or AdamW.
    """
    settings = get_optimizer_settings(sgd)
    if "betas" in settings:
        return UpdateRule(2, _adam_coefficients, _emit_adam)
    if settings["momentum"]:
        return UpdateRule(1, _sgd_coefficients, _emit_momentum_sgd)
    return UpdateRule(0, _sgd_coefficients, _emit_sgd)


def _sgd_coefficients(settings: Mapping[str, Any], _: int) -> Sequence[float]:
    return settings["lr"], settings["weight_decay"], settings["momentum"]


def _emit_sgd(program: Program, x: Tensor, gradient: Tensor, lr: Tensor, decay: Tensor, _: Tensor) -> None:
    program.update(x, _sgd_update, gradient, lr, decay)


def _emit_momentum_sgd(
    program: Program,
    x: Tensor,
    gradient: Tensor,
    velocity: Tensor,
    lr: Tensor,
    decay: Tensor,
    momentum: Tensor,
) -> None:
    program.update(velocity, _momentum_update, gradient, x, decay, momentum)
    program.update(x, _apply_velocity, velocity, lr)


def _sgd_update(x: Value, gradient: Value, lr: Value, decay: Value) -> Value:
    return x - lr * (gradient + decay * x)


def _momentum_update(velocity: Value, gradient: Value, x: Value, decay: Value, momentum: Value) -> Value:
    return velocity * momentum + (gradient + decay * x)


def _apply_velocity(x: Value, velocity: Value, lr: Value) -> Value:
    return x - lr * velocity


def _adam_coefficients(settings: Mapping[str, Any], step: int) -> Sequence[float]:
    beta1, beta2 = settings["betas"]
    return (
        1 - settings["lr"] * settings["weight_decay"],
        1 - beta1,
        beta2,
        1 - beta2,
        settings["lr"] / (1 - beta1**step),
        sqrt(1 - beta2**step),
        settings["eps"],
    )


def _emit_adam(
    program: Program,
    x: Tensor,
    gradient: Tensor,
    exp_avg: Tensor,
    exp_avg_sq: Tensor,
    decay_factor: Tensor,
    one_minus_beta1: Tensor,
    beta2: Tensor,
    one_minus_beta2: Tensor,
    step_size: Tensor,
    bias_correction: Tensor,
    epsilon: Tensor,
) -> None:
    program.update(exp_avg, _first_moment_update, gradient, one_minus_beta1)
    program.update(exp_avg_sq, _second_moment_update, gradient, beta2, one_minus_beta2)
    program.update(x, _adam_update, exp_avg, exp_avg_sq, decay_factor, step_size, bias_correction, epsilon)


def _first_moment_update(exp_avg: Value, gradient: Value, one_minus_beta1: Value) -> Value:
    return exp_avg + (gradient - exp_avg) * one_minus_beta1


def _second_moment_update(exp_avg_sq: Value, gradient: Value, beta2: Value, one_minus_beta2: Value) -> Value:
    return exp_avg_sq * beta2 + gradient * gradient * one_minus_beta2


def _adam_update(
    x: Value,
    exp_avg: Value,
    exp_avg_sq: Value,
    decay_factor: Value,
    step_size: Value,
    bias_correction: Value,
    epsilon: Value,
) -> Value:
    return x * decay_factor - step_size * exp_avg / (square_root(exp_avg_sq) / bias_correction + epsilon)
