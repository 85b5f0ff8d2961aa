"""Nodes in separate processes compute the same bits as nodes in one process, on every engine."""

from __future__ import annotations

import pytest

from tests.differential import datasets
from tests.differential.runs import Outcome, collect_outcomes, run_inline
from tests.differential.zoo.catalog import COMPARED
from tests.support.tiers import take_sample

_ONE_PER_ENGINE = ["mlp", "own_generators", "weight_data_assigned"]
_GROUP_SIZE = 10
"""Models share an experiment, because starting its processes costs more than training them."""


def _group_models() -> list[list[str]]:
    """Return groups of models that have the same primary metric, as the arms of an experiment must."""
    by_metric: dict[bool, list[str]] = {}
    for name, case in COMPARED.items():
        regression = case.data in (datasets.regression, datasets.ratings)
        by_metric.setdefault(regression, []).append(name)
    return [
        names[start : start + _GROUP_SIZE]
        for names in by_metric.values()
        for start in range(0, len(names), _GROUP_SIZE)
    ]


def _assert_same_bits(names: list[str]) -> None:
    inline = {arm: outcome for name in names for arm, outcome in run_inline(name).items()}
    processes = collect_outcomes(names, "processes")
    assert processes.keys() == inline.keys()
    differing = [arm for arm in inline if _summarize(processes[arm]) != _summarize(inline[arm])]
    assert not differing


def _summarize(outcome: Outcome) -> tuple[object, ...]:
    """Return all that must be equal. The metrics are compared as text, because a loss may be NaN."""
    return outcome.engine, outcome.models, repr([node.metrics for node in outcome.nodes])


@pytest.mark.exhaustive(reason="its smallest case needs about 15 s of CPU time")
@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "names",
    [_ONE_PER_ENGINE, *take_sample(_group_models(), one_in=5)],
    ids=lambda names: f"{names[0]}..{names[-1]}",
)
def test_processes_give_the_same_bits_as_inline_for_every_model(names: list[str]) -> None:
    _assert_same_bits(names)
