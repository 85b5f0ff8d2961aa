"""Compare adaptive attacks, which depend on the honest nodes' models, with their closed forms."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from scipy.stats import norm

from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from tests.support.asynchronous_arms import UNEVEN_COMPUTE, initial_models, make_network_arm
from tests.support.harness import make_algorithm_arm, run
from tests.support.optional_packages import require_package
from tests.support.resumed_runs import assert_resume_is_identical
from tests.support.tiers import mark_exhaustive

ADVERSARIES = [3, 5]


@pytest.mark.parametrize(
    ("attack", "factor", "deviations"),
    [
        ({"name": "tests.support.custom_rules:against", "scale": 0.5}, -0.5, 0.0),
        ({"name": "byzpy:EmpireAttack", "scale": -0.5}, -0.5, 0.0),
        # With n = 9 (7 honest models and f = 2), the attack needs s = 4 + 1 - 2 supporters. It uses the
        # normal quantile of (n - s) / n = 6 / 9.
        ({"name": "byzpy:LittleAttack", "f": 2}, 1.0, norm.ppf(6 / 9)),
    ],
)
@pytest.mark.slow_repeats
def test_adaptive_attack_matches_its_closed_form(
    attack: dict[str, Any], factor: float, deviations: float, tmp_path: Path
) -> None:
    """The graph is complete and nothing is trained. In round 1, adversaries have seen no honest model yet."""
    if attack["name"].startswith("byzpy"):
        require_package("byzpy")
    config = make_algorithm_arm(
        "epidemic",
        topology={"name": "complete"},
        train={"lr": 0.0},
        run={"max_rounds": 2, "test_after": 1, "init": "independent"},
        adversaries={"nodes": ADVERSARIES, "attack": attack},
    )
    initial = initial_models(config)
    mean = initial.mean(axis=0)
    known = np.stack(
        [mean, *np.delete(initial, ADVERSARIES, axis=0)]
    )  # current own model and last honest models
    sent = factor * known.mean(axis=0) + deviations * known.std(axis=0)
    models = np.delete(run(config, tmp_path).models, ADVERSARIES, axis=0)
    np.testing.assert_allclose(models, np.tile((6 * mean + 2 * sent) / 8, (6, 1)), rtol=1e-4, atol=1e-6)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "name",
    mark_exhaustive(
        ["epidemic", "mosaic", "divshare", "swift", "gossip", "swarm"],
        except_for=["epidemic", "divshare", "swarm"],
    ),
)
def test_resumed_run_is_bit_identical(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attack = {"nodes": ADVERSARIES, "attack": "tests.support.custom_rules:against"}
    assert_resume_is_identical(
        make_network_arm(name, compute=UNEVEN_COMPUTE, adversaries=attack, rounds=6), tmp_path, monkeypatch
    )


@pytest.mark.slow
def test_resumed_backdoor_run_is_bit_identical(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_algorithm_arm(
        "epidemic",
        data={"name": "digits"},
        train={"lr": 0.05, "batch": 8, "local_steps": 4, "momentum": 0.9},
        run={"max_rounds": 4, "test_after": 2},
        adversaries={"nodes": ADVERSARIES, "attack": "backdoor"},
    )
    assert_resume_is_identical(config, tmp_path, monkeypatch)


@pytest.mark.parametrize(
    ("name", "settings", "tables", "expected_error"),
    [
        ("topk", {}, {}, 'algorithm "topk" sends other'),
        ("divshare", {"resample": True}, {}, "algorithm.resample = true"),
        ("epidemic", {}, {"run": {"merge_at_end": True}}, "run.merge_at_end = true"),
        ("epidemic", {}, {"adversaries": {"count": 1, "attack": "json:dumps"}}, "fails on 2 input models"),
        (
            *("epidemic", {}),
            {"adversaries": {"count": 1, "attack": f"{__name__}:drawn"}},
            "not deterministic",
        ),
    ],
)
def test_unsupported_adaptive_attack_settings_are_rejected(
    name: str, settings: dict[str, Any], tables: dict[str, Any], expected_error: str
) -> None:
    attack = {"adversaries": {"nodes": ADVERSARIES, "attack": "tests.support.custom_rules:against"}}
    with pytest.raises(ConfigError, match=re.escape(expected_error)):
        compose_job(make_algorithm_arm(name, settings, **{**attack, **tables}), 1)


def drawn(models: FloatArray) -> FloatArray:
    """Return unseeded noise, as an example of a nondeterministic attack."""
    return np.random.default_rng().standard_normal(models.shape[1], dtype=np.float32)
