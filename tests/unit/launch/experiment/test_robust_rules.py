"""Tests of robust aggregation rules: custom functions, and the rules of byzpy and krum if installed."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral import FloatArray, mixing
from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.experiment.registry import (
    algorithm_has_field,
    built_in_components,
    requires_argument,
    resolve,
)
from decentral.launch.experiment.robust_rules import RobustRule, min_model_count
from decentral.launch.experiment.schema import Component, Experiment
from decentral.launch.plan.study import build_study
from decentral.mixing import make_aggregating_mixer
from tests.support.asynchronous_arms import initial_models
from tests.support.base_experiment import BASE
from tests.support.custom_rules import mean  # noqa: F401 (loaded by name from this module)
from tests.support.harness import arm, make_algorithm_arm, run
from tests.support.optional_packages import require_package
from tests.support.paths import ROOT

SEVEN_MODELS = np.array([[3], [6], [9], [13], [15], [22], [23]], dtype=np.float32)


def median(models: FloatArray, f: int = 1) -> FloatArray:
    """Return the coordinate-wise median, which tolerates ``f`` Byzantine models out of at least 2f + 1."""
    assert len(models) > 2 * f
    result: FloatArray = np.median(models, axis=0)
    return result


def apply_rule(name: str, **settings: Any) -> FloatArray:
    return RobustRule(Component(name=name, settings=settings))(SEVEN_MODELS)


ALGORITHMS_WITH_MIX = [name for name in built_in_components("algorithm") if algorithm_has_field(name, "mix")]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow_repeats
@pytest.mark.parametrize("algorithm", ALGORITHMS_WITH_MIX)
def test_a_rule_keeps_an_outlier_out(algorithm: str, tmp_path: Path) -> None:
    """Without training, equal models stay unchanged despite one attacker, and different models converge."""
    tables: dict[str, Any] = {"train": {"lr": 0.0}, "run": {"max_rounds": 5, "test_after": 1}}
    tables["topology"] = {"name": "regular", "settings": {"degree": 6}} if needs_graph(algorithm) else None
    robust = {**tables, "mix": {"name": f"{__name__}:median", "f": 1}}
    attack = {"adversaries": {"nodes": [3], "attack": "sign_flip", "scale": 9.0}}
    arm_spec = make_algorithm_arm(algorithm, **robust, **attack)
    honest = np.delete(run(arm_spec, tmp_path / "median").models, 3, axis=0)
    np.testing.assert_array_equal(honest, initial_models(arm_spec)[:7])
    averaged = np.delete(
        run(make_algorithm_arm(algorithm, **tables, **attack), tmp_path / "mean").models, 3, axis=0
    )
    assert (np.abs(averaged - honest).max(axis=1) > 0.1).all()
    independent_arm = make_algorithm_arm(
        algorithm, **{**robust, "run": {**tables["run"], "init": "independent"}}
    )
    converged = run(independent_arm, tmp_path / "apart").models
    assert (converged.std(axis=0).mean() < 0.5 * initial_models(independent_arm).std(axis=0).mean()).all()


def test_algorithms_without_rule_support_declare_no_mix() -> None:
    assert [
        name for name, cls in built_in_components("algorithm").items() if not hasattr(cls, "no_mix")
    ] == ALGORITHMS_WITH_MIX


def needs_graph(algorithm: str) -> bool:
    return requires_argument(resolve("algorithm", algorithm), "topology")


@pytest.mark.parametrize(
    ("algorithm", "settings", "topology", "f", "message"),
    [
        ("swarm", {}, None, 1, 'algorithm "swarm" averages only two models'),
        ("divshare", {"resample": True}, None, 1, "resample = true: robust aggregation"),
        ("dpsgd", {}, "star", 1, "dpsgd weights models by node degree (1 to 7"),
        ("swift", {}, "star", 1, "swift weights models by node degree (1 to 7"),
        ("divshare", {"recipients": 1}, None, 1, "some nodes have 2 models"),
        ("epidemic", {}, "complete", 4, "cannot aggregate 8 models"),
    ],
)
def test_rule_is_rejected_where_it_cannot_be_applied(
    algorithm: str, settings: dict[str, Any], topology: str | None, f: int, message: str
) -> None:
    mix = {"name": f"{__name__}:median", "f": f}
    arm_spec = make_algorithm_arm(algorithm, settings, mix=mix, topology=topology)
    with pytest.raises(ConfigError, match=re.escape(message)):
        build_study(Experiment(name="test", arms=(arm_spec,)))


def test_node_keeps_its_model_if_too_few_arrive_to_outvote_attackers() -> None:
    component = Component(name=f"{__name__}:median", settings={"f": 1})
    mix = make_aggregating_mixer(median, min_model_count(component, 8, needs_majority=True))
    own, other = np.zeros(2, dtype=np.float32), np.full(1, 6, dtype=np.float32)
    places = [(1, 0, slice(0, 1)), (1, 1, slice(1, 2)), (2, 1, slice(1, 2))]
    received = [mixing.Part(sender, fragment, indices, other) for sender, fragment, indices in places]
    assert mix(own, received).tolist() == [0, 6]


@pytest.mark.parametrize("algorithm", ["mosaic", "epidemic"])
def test_custom_mean_matches_the_default_averaging(algorithm: str, tmp_path: Path) -> None:
    tables: dict[str, Any] = {"algorithm": {"name": algorithm}}
    tables["fragments"] = {"count": 4 if algorithm == "mosaic" else 1, "map": "global"}
    averaged = run(arm(**tables), tmp_path / "usual").models
    custom = run(arm(**tables, mix={"name": f"{__name__}:mean"}), tmp_path / "own").models
    np.testing.assert_allclose(custom, averaged, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
def test_byzpy_rules_give_the_expected_values() -> None:
    """byzpy's Krum sums the distances to n - f - 1 other models, whereas the paper uses n - f - 2."""
    require_package("byzpy")
    assert apply_rule("byzpy:Krum", f=1).tolist() == [15]
    assert apply_rule("byzpy:MultiKrum", f=1, q=3).tolist() == pytest.approx([37 / 3])
    assert apply_rule("byzpy:CoordinateWiseMedian").tolist() == [13]
    assert apply_rule("byzpy:MoNNA", f=3).tolist() == pytest.approx([31 / 4]), (
        "expected the models nearest to the node's model"
    )


def gram_krum(models: FloatArray, f: int) -> FloatArray:
    """Return the model that Krum selects, with distances computed from inner products as in byzpy."""
    squares = (models * models).sum(axis=1)
    distances = squares[:, None] + squares - 2 * models @ models.T
    chosen: FloatArray = models[np.sort(distances)[:, 1 : len(models) - f].sum(axis=1).argmin()]
    return chosen


@pytest.mark.parametrize(
    "name", [pytest.param("byzpy:Krum", marks=pytest.mark.slow), f"{__name__}:gram_krum"]
)
def test_krum_does_not_choose_by_rounding_error(name: str) -> None:
    """The models differ by 1e-4 of their magnitude. The expected choice is computed from differences."""
    if name.startswith("byzpy"):
        require_package("byzpy")
    krum, rng = RobustRule(Component(name=name, settings={"f": 2})), np.random.default_rng(1)
    for _ in range(20):
        models = (rng.standard_normal(500) + 1e-4 * rng.standard_normal((8, 500))).astype(np.float32)
        distances = np.square(models[:, None] - models, dtype=np.float64).sum(axis=2)
        expected = models[np.sort(distances)[:, 1:6].sum(axis=1).argmin()]
        np.testing.assert_array_equal(krum(models), expected, strict=True)


def float32_only(models: FloatArray) -> FloatArray:
    return np.add(models[0], models[1], dtype=np.float32, casting="safe")


def test_a_rule_that_needs_float32_keeps_working() -> None:
    models = np.array([[1, 2], [3, 5]], dtype=np.float32)
    assert RobustRule(Component(name=f"{__name__}:float32_only"))(models).tolist() == [4, 7]


def test_attacks_are_computed_in_float32() -> None:
    models = np.random.default_rng(1).standard_normal((7, 100), dtype=np.float32)
    attack = RobustRule(Component(name=f"{__name__}:mean"), "adversaries.attack")
    np.testing.assert_array_equal(attack(models), models.mean(axis=0), strict=True)


@pytest.mark.slow
def test_krum_package_rules_give_the_expected_values() -> None:
    require_package("krum")
    assert apply_rule("krum:Krum", f=1).tolist() == [9]
    assert apply_rule("krum:Median").tolist() == [13]
    assert apply_rule("krum:NearestNeighborAverage", num_closest=4).tolist() == pytest.approx([31 / 4])
    with pytest.raises(ConfigError, match=r"mix.F = 1: is not a setting of krum:Krum"):
        apply_rule("krum:Krum", F=1)


@pytest.mark.parametrize(
    ("name", "settings", "message"),
    [
        ("krum", {}, 'mix.name = "krum": must have the form package:rule'),
        ("json:dumpz", {}, "json has no rule dumpz; did you mean dump"),
        ("no_such_file:rule", {}, "module no_such_file cannot be imported"),
        (f"{__name__}:mean", {"pover": 2}, f"mix.pover = 2: is not a setting of {__name__}:mean"),
    ],
)
def test_invalid_rule_names_and_settings_are_rejected(
    name: str, settings: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        apply_rule(name, **settings)


@pytest.mark.slow
def test_rules_and_attacks_in_the_documentation_are_accepted(tmp_path: Path) -> None:
    require_package("byzpy")
    (tmp_path / "base.toml").write_text(BASE)
    page = (ROOT / "docs/guides/attacks.md").read_text(encoding="utf-8")
    page += (ROOT / "docs/guides/aggregation.md").read_text(encoding="utf-8")
    examples = re.findall(r"^\| `(\{ name = \"byzpy.*?\})`", page, re.MULTILINE)
    assert len(examples) > 3
    for table in examples:
        key = "adversaries.attack" if "Attack" in table else "mix"
        arguments = ["--set", "topology.degree=7", "--set", "adversaries.count=1", "--set", f"{key}={table}"]
        arguments += ["--set", "adversaries.attack=noise"] if key == "mix" else []
        result = CliRunner().invoke(app, ["validate", str(tmp_path / "base.toml"), *arguments])
        assert result.exit_code == 0, result.output
