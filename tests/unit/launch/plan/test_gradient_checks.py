"""What is refused, and what gets a warning, before a job runs an algorithm that takes its own steps."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.data_checks import check_with_data
from decentral.launch.plan.notes import study_notes
from decentral.launch.plan.study import Study, build_study
from tests.support.gradient_algorithms import MODULE, make_arm
from tests.support.harness import run_for_outcome, write_and_load_experiment

EXPERIMENT = f"""
name = "checks"
nodes = 2
data = "quadratic"
train = {{ lr = 0.05, batch = 2, local_steps = 2 }}
run = {{ max_rounds = 20 }}
algorithm = {{ name = "{MODULE}:Pattern", steps = "g" }}
"""
NOISE = "privacy = { noise = 1.0, clip_norm = 1.0, delta = 1e-3, measures = [] }"
COUNTING = "tests.support.failing_tasks:Counting"


def load(folder: Path, steps: str, *overrides: str, extra: str = "") -> Study:
    overrides = f"algorithm.steps='{steps}'", *overrides
    return build_study(write_and_load_experiment(folder, EXPERIMENT + extra, *overrides))


@pytest.mark.parametrize(("steps", "call"), [("g", "gradient"), ("tnl", "loss"), ("tn", "next_batch")])
def test_privacy_noise_is_refused(steps: str, call: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=rf"privacy.noise = 1.0: node.{call}\(\) .* would not protect"):
        check_with_data(load(tmp_path, steps, extra=NOISE))


def test_privacy_noise_allows_the_learning_rate(tmp_path: Path) -> None:
    check_with_data(load(tmp_path, "rt", extra=NOISE))


def test_gradients_of_a_partly_exchanged_model_are_refused(tmp_path: Path) -> None:
    overrides = "data.name='digits'", "data.exchange='!*.bias'"
    with pytest.raises(ConfigError, match=r"data.exchange = .*stay on the node would not be trained"):
        check_with_data(load(tmp_path, "g", *overrides))
    check_with_data(load(tmp_path, "tnl", *overrides))


@pytest.mark.slow
def test_a_job_also_refuses_gradients_of_a_partly_exchanged_model(tmp_path: Path) -> None:
    data = {"name": "digits", "settings": {"exchange": "!*.bias"}, "partition": {"name": "iid"}}
    causes = [
        run_for_outcome(make_arm("Pattern", {"steps": steps}, data=data), tmp_path / steps).cause
        for steps in ("g", "tnl")
    ]
    assert "stay on the node would not be trained" in causes[0]
    assert not causes[1]


@pytest.mark.parametrize(("steps", "method"), [("g", "gradient"), ("nl", "loss"), ("nt", "skip")])
def test_a_learner_without_the_needed_method_is_named(steps: str, method: str, tmp_path: Path) -> None:
    message = f"learner CallCountingLearner has no method {method}; add this method"
    with pytest.raises(ConfigError, match=message):
        check_with_data(load(tmp_path, steps, f"data.name='{COUNTING}'"))
    arm = make_arm("Pattern", {"steps": steps}, data={"name": COUNTING, "partition": {"name": "iid"}})
    assert message in run_for_outcome(arm, tmp_path / "job").cause


@pytest.mark.parametrize(
    ("steps", "overrides", "expected"),
    [
        ("g", ["train.momentum=0.9"], "so train.momentum has no effect"),
        ("g", ["train.momentum=0.9", "train.weight_decay=0.1"], "train.momentum and train.weight_decay have"),
        ("gt", ["train.momentum=0.9"], None),
        ("g", [], None),
    ],
)
def test_optimizer_settings_without_effect_get_a_warning(
    steps: str, overrides: list[str], expected: str | None, tmp_path: Path
) -> None:
    notes = [note for note in study_notes(load(tmp_path, steps, *overrides), {}) if "no effect" in note]
    assert [expected in note for note in notes] == ([] if expected is None else [True])


@pytest.mark.slow
def test_the_trial_rounds_work_with_a_schedule(tmp_path: Path) -> None:
    schedule = "train.schedule={ name = 'ExponentialLR', gamma = 0.5 }"
    check_with_data(load(tmp_path, "rgtg", "data.name='digits'", schedule))
