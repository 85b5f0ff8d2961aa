"""A test cannot be exhaustive as a whole and also choose some of its cases for CI."""

from __future__ import annotations

import pytest

from tests.support.tiers import alternate, check_exhaustive_marks, mark_exhaustive

EXHAUSTIVE = pytest.mark.exhaustive.mark


@pytest.mark.parametrize(
    "choice",
    [
        pytest.mark.parametrize("x", mark_exhaustive([1, 2], except_for=[1])),
        pytest.mark.parametrize(("x", "y"), alternate([1, 2], [3, 4], in_ci=1)),
        pytest.mark.parametrize("x", argvalues=[1, pytest.param(2, marks=pytest.mark.exhaustive)]),
        pytest.mark.exhaustive_repeats,
    ],
    ids=["except_for", "in_ci", "param", "repeats"],
)
def test_an_outer_mark_that_cancels_the_choice_of_cases_is_refused(choice: pytest.MarkDecorator) -> None:
    check_exhaustive_marks("test_x", [choice.mark])
    with pytest.raises(pytest.fail.Exception, match="test_x is marked exhaustive as a whole"):
        check_exhaustive_marks("test_x", [choice.mark, EXHAUSTIVE])


def test_an_exhaustive_test_may_have_cases_with_other_marks() -> None:
    cases = pytest.mark.parametrize("x", [1, pytest.param(2, marks=pytest.mark.linux)])
    check_exhaustive_marks("test_x", [cases.mark, EXHAUSTIVE])
