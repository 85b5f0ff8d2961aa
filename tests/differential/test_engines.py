"""Every engine trains every model of the zoo as a plain PyTorch loop does."""

from __future__ import annotations

import ast
from dataclasses import replace
from pathlib import Path

import pytest

from tests.differential.case import ALL
from tests.differential.comparison import assert_matches_plain_loop, assert_same_node
from tests.differential.plain_loop import train_plainly
from tests.differential.zoo.catalog import HANDWRITTEN, RANDOM
from tests.support.tiers import mark_exhaustive

IN_CI = ("mlp", "gn_lenet", "batch_norm", "dropout", "buffer_from_activations")


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(HANDWRITTEN, except_for=IN_CI, one_in=2))
def test_model_matches_the_plain_loop(name: str) -> None:
    assert_matches_plain_loop(name)


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(RANDOM, except_for=["random_0"], one_in=3))
def test_random_model_and_optimizer_match_the_plain_loop(name: str) -> None:
    print(RANDOM[name].model(), RANDOM[name].settings)  # pytest shows it after a failure
    assert_matches_plain_loop(name)


def test_at_least_40_models_run_on_every_engine() -> None:
    assert sum(case.engines == ALL for case in (*HANDWRITTEN.values(), *RANDOM.values())) >= 40


@pytest.mark.slow
def test_the_comparison_notices_a_small_difference() -> None:
    expected = train_plainly(HANDWRITTEN["mlp"])
    found = train_plainly(replace(HANDWRITTEN["mlp"], train={"weight_decay": 1e-3}))
    with pytest.raises(AssertionError, match="weight"):
        assert_same_node(found[0], expected[0], "node 0")


def test_the_plain_loop_and_the_zoo_do_not_import_decentral() -> None:
    folder = Path(__file__).parent
    files = [folder / f"{name}.py" for name in ("plain_loop", "case", "datasets", "stacking", "streams")]
    files += folder.glob("zoo/*.py")
    allowed = {".".join(file.relative_to(folder.parents[1]).with_suffix("").parts) for file in files}
    for file in files:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.Import | ast.ImportFrom):
                package = getattr(node, "module", None)
                for alias in node.names:
                    name = f"{package}.{alias.name}" if package else alias.name
                    if name.startswith(("decentral", "tests")):
                        assert name in allowed or package in allowed, f"{file.name} imports {name}"
