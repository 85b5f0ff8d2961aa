"""Choose the loss and metrics for a custom task that the user defines with ``decentral.task``.

This module also checks that they fit the model's outputs and the dataset's targets.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import permutations
from math import isfinite, prod
from typing import Any, NamedTuple

import numpy as np
import torch

from decentral import AnyArray, IntArray
from decentral.errors import ConfigError
from decentral.tasks.custom.argument_order import accept_outputs_first
from decentral.tasks.custom.user_errors import call_metric, explain_user_errors
from decentral.training.batches import DataSplit
from decentral.training.devices.mixed_devices import allow_any_device
from decentral.training.inspection.tracing import Operand, Trace, storage_of
from decentral.training.interfaces import Metric, Split
from decentral.training.losses_and_metrics import (
    Loss,
    MetricFunction,
    accuracy,
    binary_accuracy,
    cross_entropy,
    root_mean_squared_error,
    squared_error,
)

_CUSTOM_LOSS_ADVICE = "or pass your own loss and metrics"
_TRIAL_TARGET_COUNT = 16


class Objective(NamedTuple):
    """The loss and the metrics of a task.

    The first of the ``metrics`` is the primary metric. ``primary`` gives its name and says whether higher
    values are better.
    """

    loss: Loss
    metrics: Mapping[str, MetricFunction]
    primary: Metric


def choose_objective(
    splits: Mapping[Split, DataSplit],
    outputs: torch.Tensor,
    loss: Loss | None,
    metrics: Mapping[str, MetricFunction] | None,
    higher_is_better: bool | None,
) -> Objective:
    """Return the user's loss and metrics, or defaults that suit the targets.

    Args:
        splits: the training and test data.
        outputs: the model's outputs for the training samples that ``evenly_spaced_indices`` selects.
        loss: the user's loss, or None for the default.
        metrics: the user's metrics, or None for the default.
        higher_is_better: whether larger values of the user's primary metric are better.

    Raises:
        ConfigError: the outputs, targets, loss and metrics do not fit together, or the default metric would
            be meaningless.
    """
    if (not metrics) != (higher_is_better is None):
        raise ConfigError("only one of metrics and higher_is_better is given; pass both or neither")
    loss = allow_any_device(accept_outputs_first(loss))
    metrics = {
        name: allow_any_device(accept_outputs_first(metric)) for name, metric in (metrics or {}).items()
    }
    labels = splits["train"].labels
    is_classification, targets = (
        labels.dtype.kind != "f",
        torch.from_numpy(labels[evenly_spaced_indices(len(labels), len(outputs))]),
    )
    trace = Trace()
    if loss is not None:
        with suppress(
            Exception
        ):  # the checks of the targets give better advice; the inspection reports the rest
            trace = _trace_call(loss, outputs, targets)
    uses_bce = any(each.name == "binary_cross_entropy_with_logits" for each in trace.operations)
    binary = uses_bce and outputs.numel() == targets.numel() and not metrics
    if loss is None or not metrics:
        for split, samples in splits.items():
            _check_targets(split, samples, outputs, is_classification=is_classification and not binary)
    if loss is not None:
        with explain_user_errors(
            _describe_loss_failure(outputs, targets), "correct the loss, or convert or reshape the targets"
        ):
            _check_broadcasting("the loss", loss, outputs, targets)
    loss_function = loss or (cross_entropy if is_classification else squared_error)
    if metrics:
        assert higher_is_better is not None
        for name, metric in metrics.items():
            _check_metric(name, metric, outputs, targets)
        checked = {name: partial(call_metric, name, metric) for name, metric in metrics.items()}
        return Objective(loss_function, checked, Metric(next(iter(metrics)), higher_is_better))
    if binary and all(np.isin(samples.labels, (0, 1)).all() for samples in splits.values()):
        return Objective(loss_function, {"acc": binary_accuracy}, Metric("acc", higher_is_better=True))
    if is_classification and not binary:
        labeled_accuracy = partial(accuracy, ignored=splits["train"].ignored)
        return Objective(loss_function, {"acc": labeled_accuracy}, Metric("acc", higher_is_better=True))
    if loss is not None and (binary or not _is_minimal_at_targets(loss, outputs, labels)):
        raise ConfigError(
            "this loss does not train the outputs to equal the targets, so the default metric, the RMSE, "
            "would be meaningless; give metrics and higher_is_better"
        )
    return Objective(loss_function, {"rmse": root_mean_squared_error}, Metric("rmse", higher_is_better=False))


def evenly_spaced_indices(count: int, size: int) -> IntArray:
    """Return ``size`` indices that are spread evenly over ``count`` samples, which may be sorted by class."""
    return np.linspace(0, count - 1, size).astype(np.int64)


def _describe_loss_failure(outputs: torch.Tensor, targets: torch.Tensor) -> str:
    dtype = str(targets.dtype).removeprefix("torch.")
    shapes = f"outputs of shape {tuple(outputs.shape)} and {dtype} targets of shape {tuple(targets.shape)}"
    return f"the loss fails with {shapes}"


def _trace_call(function: Callable[..., Any], outputs: torch.Tensor, targets: torch.Tensor) -> Trace:
    """Call the loss or metric ``function``, and return a record of the torch operations that it ran."""
    trace = Trace()
    with warnings.catch_warnings(action="ignore"), trace:  # torch warns of broadcasting too
        function(outputs.clone(), targets.clone())
    return trace


def _check_broadcasting(
    subject: str, function: Callable[..., Any], outputs: torch.Tensor, targets: torch.Tensor
) -> None:
    """Raise ``ConfigError`` if broadcasting makes ``function`` compare every output with every target."""
    trace = _trace_call(function, outputs, targets)
    output_storage, target_storage = storage_of(outputs), storage_of(targets)
    before_expanding: dict[Operand, Operand] = {}
    for name, inputs, results in trace.operations:
        if name == "expand":  # torch's own losses broadcast their arguments first
            before_expanding[results[0]] = inputs[0]
        for first, second in permutations([before_expanding.get(each, each) for each in inputs], 2):
            if not _broadcasts_pairwise(first.shape, second.shape, targets.numel()):
                continue
            sources = [
                trace.sources([each.storage]) & {output_storage, target_storage} for each in (first, second)
            ]
            if sources == [{output_storage}, {target_storage}]:
                raise ConfigError(
                    f"{subject} compares every output with every target, because it broadcasts outputs of "
                    f"shape {_format_shape(first.shape)} against targets of shape "
                    f"{_format_shape(second.shape)}; give both the same shape, "
                    "for example with outputs.reshape(targets.shape)"
                )


def _broadcasts_pairwise(first: tuple[int, ...], second: tuple[int, ...], size: int) -> bool:
    """Return whether broadcasting would pair every value of one tensor with every value of another.

    ``first`` and ``second`` are the shapes of the two tensors, which must both hold ``size`` values. For
    example, the shapes (N, 1) and (N,) broadcast to (N, N).
    """
    if len(first) == len(second) or first[:1] != second[:1] or not prod(first) == prod(second) == size:
        return False
    with suppress(ValueError):
        return prod(np.broadcast_shapes(first, second)) > size
    return False


def _format_shape(shape: tuple[int, ...]) -> str:
    return str(("N", *shape[1:])).replace("'", "")


def _check_metric(name: str, metric: MetricFunction, outputs: torch.Tensor, targets: torch.Tensor) -> None:
    try:
        _check_broadcasting(f"the metric {name}", metric, outputs.detach(), targets)
    except ConfigError:
        raise
    except Exception:  # a metric may be undefined on so few samples; it is tried on the test split later
        return


def _is_minimal_at_targets(loss: Loss, outputs: torch.Tensor, labels: AnyArray) -> bool:
    """Return whether ``loss`` is lowest when the predictions equal the targets ``labels``.

    The test compares exact predictions with a few deliberately wrong ones. ``outputs`` only provides the
    shape and type of a prediction.
    """
    extremes = [index // labels[0].size for index in (labels.argmin(), labels.argmax())]
    targets = torch.from_numpy(labels[[*evenly_spaced_indices(len(labels), _TRIAL_TARGET_COUNT), *extremes]])
    exact = targets.reshape(-1, *outputs.shape[1:])
    shift = float(exact.abs().max()) + 1

    def loss_at(point: torch.Tensor) -> float:
        try:
            return loss(point.to(outputs.dtype, copy=True), targets.clone()).item()
        except (RuntimeError, ValueError):  # outside the domain of the loss, as with probabilities
            return float("inf")

    lowest = loss_at(exact)
    if not isfinite(lowest):  # the loss may need something from the model's forward pass
        return True
    farther = exact + shift * (exact - exact.mean()).sign()  # a hinge loss is no higher there
    others = [other for other in (exact + shift, exact - shift, farther) if not other.equal(exact)]
    return not any(loss_at(other) <= lowest for other in others)  # a NaN loss does not count as lower


def _check_targets(
    split: Split, samples: DataSplit, outputs: torch.Tensor, *, is_classification: bool
) -> None:
    """Raise ``ConfigError`` if the default loss and metric cannot compare the targets with the outputs."""
    expected, actual = (len(outputs), *samples.labels.shape[1:]), tuple(outputs.shape)
    labels = samples.labels[samples.labels != samples.ignored] if is_classification else samples.labels
    if (
        is_classification
        and prod(actual) == prod(expected)
        and labels.size
        and (labels.min() < 0 or labels.max() > 0)
    ):
        if set(np.unique(labels)) != {0, 1}:
            advice = "for a regression, convert the targets to floating point with astype(float)"
        elif prod(actual[1:]) == 1:
            advice = (
                "give the model 2 outputs, or use loss=nn.BCEWithLogitsLoss() with floating-point targets"
            )
        else:
            advice = "convert one-hot targets with argmax(axis=1), or use nn.BCEWithLogitsLoss() with floats"
        raise ConfigError(
            f"{split} has integer targets {labels.min()}..{labels.max()}, which count as classes, but the "
            f"model has only one output per target; {advice}"
        )
    if (
        (actual[:1] + actual[2:] != expected or len(actual) < 2)
        if is_classification
        else prod(actual) != prod(expected)
    ):
        advice = (
            "" if is_classification else "convert class labels to integers, "
        )  # a CSV is often read as floating point
        raise ConfigError(
            f"{split} has targets of shape {expected} for {len(outputs)} samples, but the model's outputs "
            f"have shape {actual}; {advice}reshape the targets or the outputs, change the last layer, "
            f"{_CUSTOM_LOSS_ADVICE}"
        )
    if is_classification and labels.size and not 0 <= labels.min() <= labels.max() < actual[1]:
        raise ConfigError(
            f"{split} has classes {labels.min()}..{labels.max()}, but the model has {actual[1]} outputs, "
            f"which stand for classes 0..{actual[1] - 1}; number the classes from 0, change the last layer, "
            f"{_CUSTOM_LOSS_ADVICE}"
        )
