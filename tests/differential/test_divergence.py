"""A model with NaN weights is reported as diverged, and never with a plausible accuracy."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from decentral.results.analysis.compare import compare_arms
from tests.differential.case import NODES, SEED
from tests.differential.plain_loop import train_plainly
from tests.differential.runs import run_experiment
from tests.differential.zoo.diverging import CASES


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_nan_weights_are_reported_as_diverged(name: str, tmp_path: Path) -> None:
    for node in train_plainly(CASES[name]):
        assert any(value.isnan().any() for value in node.tensors.values())
    run = run_experiment([name], "inline", tmp_path)
    for engine in CASES[name].engines:
        assert all(np.isnan(model).any() for model in run.models(f"{name}-{engine}", SEED).values())
    evaluations = run.logs.evaluations
    assert evaluations[evaluations["final"]][["test_loss", "test_acc"]].isna().all(axis=None)
    table = compare_arms(run.logs)
    assert table["nonfinite"].tolist() == [NODES] * len(CASES[name].engines)
    assert run.summary["node_avg"].isna().all()
