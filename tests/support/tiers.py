"""Choose which cases of a parametrized test CI runs."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest


def mark_exhaustive(cases: Collection[Any], *, except_for: Collection[Any]) -> list[Any]:
    """Return ``cases`` as parameters. All but those in ``except_for`` are marked ``exhaustive``."""
    unknown = [case for case in except_for if case not in cases]
    assert not unknown, f"{unknown} are not among the cases"
    return [pytest.param(case, marks=() if case in except_for else pytest.mark.exhaustive) for case in cases]
