"""Tests for the privacy budget epsilon: its value, its bound before a run and its display afterwards."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import mpmath
import pytest
from scipy.integrate import quad
from scipy.stats import norm
from typer.testing import CliRunner

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.experiment.registry import built_in_components
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.checks.privacy_checks import (
    describe_privacy,
    max_training_rounds,
    max_updates_per_round,
)
from decentral.launch.plan.compose import compose_job
from decentral.results.analysis.privacy_accountant import describe_guarantees, epsilon
from decentral.results.reading.read import read_run
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.tables import build_privacy_table
from tests.support.harness import make_algorithm_arm, run, write_and_load_experiment
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

NOISE = {"measures": [], "noise": 10.0, "clip_norm": 0.5, "delta": 1e-5}
EXPERIMENT = """
name = "noisy"
nodes = 4
seeds = [1]
topology = "ring"
[data]
name = "quadratic"
[train]
lr = 0.05
batch = 2
local_steps = 2
[run]
max_rounds = 3
[[arm]]
name = "plain"
algorithm = "dpsgd"
[[arm]]
name = "noisy"
algorithm = "dpsgd"
privacy = { measures = [], noise = 10.0, clip_norm = 0.5, delta = 1e-5 }
[[arm]]
name = "away"
algorithm = { name = "gossip", period_s = 1.0 }
topology = "none"
privacy = { measures = [], noise = 10.0, clip_norm = 0.5, delta = 1e-5 }
timeline = [{ nodes = [0, 1, 2, 3], away = true, until_s = 20.0 }]
run = { time_limit_s = 10 }
"""


def exact_delta(value: float, noise: float, updates: int) -> Any:
    """Return the delta that belongs to epsilon ``value``, computed with 80 digits."""
    with mpmath.workdps(80):
        mu = 2 * mpmath.sqrt(updates) / noise
        return mpmath.ncdf(mu / 2 - value / mu) - mpmath.exp(value) * mpmath.ncdf(-mu / 2 - value / mu)


@pytest.mark.parametrize("delta", [0.999, 0.1, 1e-5, 1e-12, 1e-20, 1e-300, 5e-324])
@pytest.mark.parametrize("noise", [1e-12, 1e-3, 0.1, 1.0, 10.0, 1e3, 1e6])
@pytest.mark.parametrize("updates", [1, 30, 10**9])
def test_epsilon_is_the_smallest_that_meets_delta(noise: float, updates: int, delta: float) -> None:
    value = epsilon(noise, updates, delta)
    assert 0 <= value < math.inf
    assert exact_delta(value * (1 + 1e-8), noise, updates) <= delta
    assert value == 0 or exact_delta(value * (1 - 1e-8), noise, updates) > delta


def test_epsilon_meets_the_definition_of_differential_privacy() -> None:
    """Delta is the mass by which a Gaussian exceeds exp(epsilon) times a Gaussian 2 clip norms away."""
    factor = math.exp(epsilon(3.0, 1, 1e-3))
    mass, _ = quad(lambda x: max(0.0, norm.pdf(x, 2, 3) - factor * norm.pdf(x, 0, 3)), 0, 40, limit=200)
    assert mass == pytest.approx(1e-3, rel=1e-4)


@pytest.mark.parametrize(
    ("noise", "updates", "delta", "expected"),
    [(10.0, 3, 1e-05, 1.326231), (40.0, 100, 1e-05, 1.993091), (8.0, 10, 0.001, 2.351841)],
)
def test_epsilon_agrees_with_dp_accounting(noise: float, updates: int, delta: float, expected: float) -> None:
    """The values are from the PLD accountant of dp-accounting 0.6.0."""
    assert epsilon(noise, updates, delta) == pytest.approx(expected, rel=1e-4)


def test_epsilon_handles_extreme_inputs() -> None:
    assert epsilon(1e-3, 0, 1e-300) == 0
    assert epsilon(1e-100, 1, 1e-5) == pytest.approx(2e200)  # mu^2 / 2
    assert epsilon(5e-324, 1, 1e-5) == math.inf


def test_the_guarantee_is_that_of_the_node_with_the_most_updates(tmp_path: Path) -> None:
    """Three updates give the epsilon 1.33, as in the test against dp-accounting."""
    noisy = SyntheticArm(name="noisy", rounds=5, settings={"privacy": NOISE, "train": {}})
    finished = read_run(SyntheticRun(arms=(noisy,), seeds=(1,)).write(tmp_path / "run"))
    uneven = replace(finished, ends=finished.ends.assign(noisy_updates=[1, 3, 2, 1]))
    assert describe_guarantees(uneven) == {"noisy": "epsilon 1.33 at delta 1e-05"}


def count_updates(arm: Arm, folder: Path) -> int:
    """Run ``arm`` and return the most noisy updates that a node made."""
    return int(max(count for (count,) in run(arm, folder).column("end", "noisy_updates")))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("algorithm", "settings", "steps"),
    [
        *(
            (name, {}, 51)
            for name in built_in_components("algorithm")
            if name not in ("fedavg", "centralized", "swarm")
        ),
        ("swarm", {"steps_dist": "fixed"}, 51),
        ("fedavg", {"weights": "equal"}, 51),
        ("dpsgd", {"overlap": True}, 3),
        ("dpsgd", {"overlap": True}, 1),
        ("swift", {}, 1),
        ("adpsgd", {"exchanges": 2}, 101),
    ],
)
def test_updates_per_round_are_predicted(
    algorithm: str, settings: dict[str, Any], steps: int, tmp_path: Path
) -> None:
    train = {"local_steps": steps, "lr": 0.001}
    arm = make_algorithm_arm(algorithm, settings, privacy=NOISE, train=train, run={"max_rounds": 1})
    assert max_updates_per_round(compose_job(arm, 1).arm) == count_updates(arm, tmp_path)


@pytest.mark.parametrize(
    ("tables", "bound", "reached"),
    [
        ({}, 10, True),
        ({"run": {"max_rounds": 4, "time_limit_s": 10.0}}, 4, True),
        ({"run": {"max_rounds": 40, "time_limit_s": 10.5}}, 11, False),
        ({"compute": {"time_per_round": 1.0, "slow_nodes": 3, "slow_factor": 2.0}}, 10, True),
        ({"compute": {"time_per_round": 1.0, "jitter": 0.5}}, 20, False),
        ({"timeline": [{"nodes": [2], "from_s": 5.0, "compute_factor": 0.25}]}, 25, True),
    ],
)
def test_a_time_limit_bounds_the_updates(
    tables: dict[str, Any], bound: int, reached: bool, tmp_path: Path
) -> None:
    arm = make_algorithm_arm(
        "gossip", privacy=NOISE, **{"run": {"max_rounds": None, "time_limit_s": 10.0}, **tables}
    )
    assert max_training_rounds(compose_job(arm, 1)) == bound
    updates = count_updates(arm, tmp_path)
    assert updates == bound if reached else updates < bound


@pytest.mark.parametrize(
    ("algorithm", "tables"),
    [
        ("gossip", {"run": {"max_rounds": None, "time_limit_s": 10.0, "clock": "wall"}}),
        ("decentral.nodes.swift:Swift", {}),
        ("swarm", {"settings": {"steps_dist": "geometric"}}),
    ],
)
def test_no_bound_is_claimed_if_the_update_count_is_unpredictable(
    algorithm: str, tables: dict[str, Any]
) -> None:
    (line,) = describe_privacy([compose_job(make_algorithm_arm(algorithm, privacy=NOISE, **tables), 1)])
    assert "depends on" in line
    assert "at most" not in line


def test_a_budget_is_refused_with_advice(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"privacy\.epsilon = 8\.0.*privacy\.noise.*validate"):
        write_and_load_experiment(tmp_path, EXPERIMENT.replace("noise = 10.0", "epsilon = 8.0"))


@pytest.mark.slow
def test_validate_the_terminal_and_the_report_show_epsilon(tmp_path: Path) -> None:
    path = tmp_path / "noisy.toml"
    path.write_text(EXPERIMENT)
    plan = CliRunner().invoke(app, ["validate", str(path)])
    assert plan.exit_code == 0, plan.output
    assert "privacy of noisy: epsilon at most 1.33 at delta 1e-05" in plan.output
    assert "privacy of plain" not in plan.output

    command = ["run", str(path), "--executor", "inline", "--no-report", "--out", str(tmp_path / "runs")]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    (folder,) = (tmp_path / "runs").glob("noisy-*")
    finished = read_run(folder)
    expected = {"noisy": "epsilon 1.33 at delta 1e-05", "away": "epsilon 0 at delta 1e-05"}
    assert all(f"{text} for {arm}" in summarize_for_terminal(finished)[2] for arm, text in expected.items())
    shown = build_privacy_table(finished)
    assert shown is not None
    assert {row[0].text: row[-1].text for row in shown.rows} == expected

    # A node that was killed has not logged how many updates it made.
    logs = [
        log
        for log in sorted(folder.rglob("*.jsonl"))
        if '"noisy_updates":3' in log.read_text().replace(" ", "")
    ]
    assert len(logs) == 4
    for number, log in enumerate(logs):
        log.write_text("".join(log.read_text().splitlines(keepends=True)[:-1]))
        if number == 0:
            assert "at least 1.33" in describe_guarantees(read_run(folder))["noisy"]
    assert "unknown" in describe_guarantees(read_run(folder))["noisy"]
