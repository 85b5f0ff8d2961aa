"""Choose which cases of a test each tier runs, and check that CI reaches every test function."""

from __future__ import annotations

import os
from collections.abc import Collection, Generator, Sequence
from itertools import cycle, product
from typing import Any

import pytest

FULL = os.environ.get("DECENTRAL_FULL") == "1"
"""Whether the tests run their long versions, with more seeds, combinations and faults."""
MAX_ONLY_EXHAUSTIVE = 87
"""The largest number of test functions of which CI may run no case."""
_EXCUSED = pytest.StashKey[set[str]]()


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
def pytest_pycollect_makeitem(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Fail unless CI runs a case of the collected test function, or the function states why CI cannot.

    This hook sees all cases of the function, whatever the command line selects. A reason counts only in a
    decorator of the function, so that one reason cannot excuse a whole module.
    """
    cases = yield
    if not (isinstance(cases, list) and cases and isinstance(cases[0], pytest.Function)):
        return cases
    test = cases[0].nodeid.partition("[")[0]
    own_marks = getattr(cases[0].function, "pytestmark", ())
    if any(mark.name == "exhaustive" and mark.kwargs.get("reason") for mark in own_marks):
        for case in cases:
            case.add_marker("only_exhaustive")
        excused = collector.config.stash.setdefault(_EXCUSED, set())
        excused.add(test)
        if len(excused) > MAX_ONLY_EXHAUSTIVE:
            pytest.fail(
                f"More than {MAX_ONLY_EXHAUSTIVE} test functions state a reason to stay out of CI. List them "
                "with pytest --collect-only -m only_exhaustive, and give one of them a small case.",
                pytrace=False,
            )
    elif all(case.get_closest_marker("exhaustive") for case in cases):
        pytest.fail(
            f"CI runs no case of {test}, because all its cases are marked exhaustive. Give the function a "
            "small case without this mark. If that is impossible, decorate the function with "
            '@pytest.mark.exhaustive(reason="...").',
            pytrace=False,
        )
    return cases
