"""Choose which cases of a parametrized test each tier runs."""

from __future__ import annotations

import os
from collections.abc import Collection, Sequence
from itertools import cycle, product
from typing import Any

import pytest

FULL = os.environ.get("DECENTRAL_FULL") == "1"
"""Whether the tests run their long versions, with more seeds, combinations and faults."""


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
