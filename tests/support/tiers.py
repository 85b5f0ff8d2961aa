"""Choose which cases of a test each tier runs, and check that CI reaches every test function."""

from __future__ import annotations

import ast
import os
from collections.abc import Collection, Generator, Sequence
from itertools import cycle, product
from typing import Any

import pytest

FULL = os.environ.get("DECENTRAL_FULL") == "1"
"""Whether the tests run their long versions, with more seeds, combinations and faults."""
MAX_ONLY_EXHAUSTIVE = 40
"""The largest number of test functions of which CI may run no case."""


def take_sample(cases: Sequence[Any], *, one_in: int) -> list[Any]:
    """Return one in every ``one_in`` cases, or all cases with ``DECENTRAL_FULL=1``."""
    return list(cases if FULL else cases[::one_in])


def mark_exhaustive(cases: Collection[Any], *, except_for: Collection[Any], one_in: int = 1) -> list[Any]:
    """Return ``cases`` as parameters. All but those in ``except_for`` are marked ``exhaustive``.

    ``one_in`` keeps only a sample of the exhaustive cases, unless ``DECENTRAL_FULL=1`` is set.
    """
    unknown = [case for case in except_for if case not in cases]
    assert not unknown, f"{unknown} are not among the cases"
    sample = take_sample([case for case in cases if case not in except_for], one_in=one_in)
    return [
        pytest.param(case, marks=() if case in except_for else pytest.mark.exhaustive)
        for case in cases
        if case in except_for or case in sample
    ]


def alternate(cases: Collection[Any], variants: Collection[Any], *, in_ci: int = 0) -> list[Any]:
    """Return parameters that pair each of ``cases`` with one of ``variants``, taking the variants in turn.

    All but the first ``in_ci`` pairs are marked ``exhaustive``. ``DECENTRAL_FULL=1`` adds all other pairs.
    """
    pairs = list(zip(cases, cycle(variants)))
    if FULL:
        pairs += [pair for pair in product(cases, variants) if pair not in pairs]
    return [
        pytest.param(*pair, marks=() if index < in_ci else pytest.mark.exhaustive)
        for index, pair in enumerate(pairs)
    ]


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Check each test function while pytest still has all its cases, whatever the command line selects."""
    collected = yield
    if isinstance(collected, list) and collected and isinstance(collected[0], pytest.Function):
        check_exhaustive_marks(collected)
    return collected


def check_exhaustive_marks(cases: Sequence[pytest.Function]) -> None:
    """Fail unless CI runs one of ``cases``, or their test function states why CI cannot.

    ``cases`` are all cases of one function. They get the marker ``only_exhaustive`` if the function states a
    reason. Only a decorator of the function can state it, because one reason must not excuse a whole module.
    """
    own_marks = getattr(cases[0].function, "pytestmark", ())
    if any(mark.name == "exhaustive" and mark.kwargs.get("reason") for mark in own_marks):
        for case in cases:
            case.add_marker("only_exhaustive")
    elif all(case.get_closest_marker("exhaustive") for case in cases):
        pytest.fail(
            f"CI runs no case of {cases[0].nodeid.partition('[')[0]}, because all its cases are marked "
            "exhaustive. Give the function a small case without this mark. If that is impossible, decorate "
            'the function with @pytest.mark.exhaustive(reason="...").',
            pytrace=False,
        )


def list_only_exhaustive(source: str) -> list[str]:
    """Return the names of the functions in the module ``source`` that state a reason to stay out of CI.

    Raises:
        ValueError: a reason is not in a function's decorator, so its functions cannot be counted.
    """
    nodes = list(ast.walk(ast.parse(source)))
    decorated = {
        decorator: node.name
        for node in nodes
        if isinstance(node, ast.FunctionDef)
        for decorator in node.decorator_list
    }
    names = []
    for node in nodes:
        if isinstance(node, ast.Call) and node.keywords and "mark.exhaustive" in ast.unparse(node.func):
            if node not in decorated:
                raise ValueError(f"line {node.lineno}: state the reason in a decorator of the test function")
            names.append(decorated[node])
    return names
