"""Compares what decentral computes for a model with what the plain loop computes."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch

from decentral.compiler.random_numbers import uniform_numbers
from tests.differential.plain_loop import NodeResult, train_plainly
from tests.differential.runs import run_inline
from tests.differential.stacking import depends_on_stack_position
from tests.differential.zoo.catalog import EVERY_CASE

RELATIVE, ABSOLUTE = 1e-4, 1e-5
"""Tolerances for accumulated rounding errors. One training step changes most values 100 times more."""


def _compiled_dropout(seed: int, step: int, number: int, shape: tuple[int, ...]) -> Any:
    """Return the random numbers behind a dropout mask of the compiled engine, which are not torch's."""
    return uniform_numbers((seed >> 1) + step, number, shape, shape[0])


def assert_matches_plain_loop(name: str) -> None:
    """Assert that all engines of a model give the plain loop's results, and that they really ran."""
    case, outcomes = EVERY_CASE[name], run_inline(name)
    references = {False: train_plainly(case)}
    for arm, outcome in outcomes.items():
        replayed = outcome.engine == "compiled" and any(
            isinstance(layer, torch.nn.Dropout) for layer in case.model().modules()
        )
        if replayed:
            references[True] = train_plainly(case, _compiled_dropout)
        for node, (actual, expected) in enumerate(zip(outcome.nodes, references[replayed], strict=True)):
            assert_same_node(actual, expected, f"arm {arm}, engine {outcome.engine}, node {node}")
    engines = tuple(outcome.engine for outcome in outcomes.values())
    expected_engines = case.engines
    if engines != expected_engines and "batched" in expected_engines and depends_on_stack_position(case):
        expected_engines = tuple("eager" if engine == "batched" else engine for engine in expected_engines)
    assert engines == expected_engines, f"the results match, but the engines are {engines}"


def assert_same_node(actual: NodeResult, expected: NodeResult, where: str) -> None:
    """Assert that two nodes have the same tensors and metrics up to rounding."""
    assert actual.tensors.keys() == expected.tensors.keys(), where
    for name, value in expected.tensors.items():
        assert not value.isnan().any(), f"the plain loop diverges in {name}, so the test shows nothing"
        assert actual.tensors[name].dtype == value.dtype, f"{where}: {name}"
        _assert_close(actual.tensors[name].double(), value.double(), f"{where}: {name}")
    assert actual.metrics.keys() == expected.metrics.keys(), where
    for name, values in expected.metrics.items():
        _assert_close(actual.metrics[name], values, f"{where}: {name}")


def _assert_close(actual: Any, expected: Any, message: str) -> None:
    np.testing.assert_allclose(np.asarray(actual), np.asarray(expected), RELATIVE, ABSOLUTE, err_msg=message)
