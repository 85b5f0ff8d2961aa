"""Choose which cases of a parametrized test each tier runs."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Sequence
from itertools import cycle, product
from typing import Any

import pytest

FULL = os.environ.get("DECENTRAL_FULL") == "1"
"""Whether the tests run their long versions, with more seeds, combinations and faults."""
_ParameterSet = type(pytest.param())  # pytest does not export this class.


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


def check_exhaustive_marks(test: str, marks: Iterable[pytest.Mark]) -> None:
    """Fail if ``marks`` make the whole test exhaustive, but also choose some of its cases for CI.

    Such a test looks as if CI ran these cases, although CI runs none. ``marks`` are those of the test
    function, its class and its module.
    """
    marks = list(marks)
    if any(mark.name == "exhaustive" for mark in marks) and any(map(_chooses_cases, marks)):
        pytest.fail(
            f"{test} is marked exhaustive as a whole, so CI runs none of its cases, but it also marks single "
            "cases as exhaustive. Remove either the mark of the whole test or the marks of the cases.",
            pytrace=False,
        )


def _chooses_cases(mark: pytest.Mark) -> bool:
    """Return whether ``mark`` makes single cases of a test exhaustive."""
    if mark.name != "parametrize":
        return mark.name == "exhaustive_repeats"
    cases = mark.kwargs["argvalues"] if "argvalues" in mark.kwargs else mark.args[1]
    if not isinstance(cases, Collection):  # Reading an iterator would leave no cases for pytest.
        return False
    parameters = [case for case in cases if isinstance(case, _ParameterSet)]
    return any(each.name == "exhaustive" for case in parameters for each in case.marks)
