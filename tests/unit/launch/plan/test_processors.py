"""Default settings give all arms equal processors, and no arm loses because its fast nodes idle."""

from __future__ import annotations

import json
import re
from functools import partial
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.advice.fairness import describe_unequal_jobs
from decentral.launch.plan.study import Study, build_study, load_study_file
from decentral.launch.runs.outdated_file import check_experiment_file
from tests.support.harness import write_and_load_experiment

BASE = """
name = "fair"
nodes = 8
data = { name = "quadratic", rows = 512 }
train = { lr = 0.05, batch = 8, local_steps = 2 }
run.max_rounds = 12
"""
RING = 'algorithm = "dpsgd"\ntopology = "ring"\n'
PUSH = 'algorithm = { name = "swift_push", recipients = 3 }\n'
SLOW = "compute = { slow_nodes = 2, slow_factor = 5.0 }\n"
MATCHED = 'network = "star"\ncompute.time_per_round = "match_comm"\n'


def format_experiment(top: str, *arms: str) -> str:
    return BASE + top + "".join(f'\n[[arm]]\nname = "{"ABC"[i]}"\n{arm}' for i, arm in enumerate(arms))


@pytest.fixture
def load(tmp_path):
    def load(top: str, *arms: str, overrides: tuple[str, ...] = (), trained: bool = True) -> Study:
        file = tmp_path / "fair.toml"
        file.write_text(format_experiment(top, *arms))
        return load_study_file(file, overrides, trained=trained)

    return load


def list_round_times_s(study: Study) -> list[float]:
    return [job.world.compute.nominal_ns / 1e9 for job in study.first_jobs]


@pytest.mark.parametrize(
    ("change", "times_s"),
    [
        ("train.local_steps = 16", [8, 1]),
        ("train.batch = 2", [0.25, 1]),
        ("train = { batch = 4, local_steps = 4 }", [1, 1]),
        ("train.local_steps = [1, 1, 1, 1, 7, 7, 7, 7]", [2, 1]),
        ("train.local_steps = 3", [1.5, 1]),
    ],
)
def test_all_arms_share_one_time_per_sample(load, change, times_s):
    study = load("", RING + change, RING)
    assert list_round_times_s(study) == times_s
    assert not any("processor" in text for text in describe_unequal_jobs(study.jobs, study.experiment))
    assert list_round_times_s(load("", RING + change, RING, trained=False)) == times_s


def test_epochs_count_with_the_samples_of_a_node(load):
    """A node has 64 samples, so two epochs are eight times as many as two batches of 8."""
    study = load("", RING + "train.full_epochs = 2", RING)
    assert list_round_times_s(study) == [8, 1]
    assert list_round_times_s(load("", *(f"{RING}train.full_epochs = {k}" for k in (1, 4)))) == [4, 16]


def test_a_part_of_a_sweep_keeps_the_times_of_the_whole_sweep(load):
    study = load(RING + 'sweep."train.local_steps" = [1, 4, 32]')
    assert list_round_times_s(study) == [0.5, 2, 16]
    assert list_round_times_s(study.select_part(2, 3)) == [2]
    selected = study.select_arms([study.experiment.arms[0].name]).experiment
    assert selected.resolved()["arms"][0]["compute"]["time_per_round"] == 0.5
    assert list_round_times_s(build_study(selected)) == [0.5]


def test_the_tuning_and_the_final_jobs_have_the_same_times(load):
    study = load(RING + 'sweep."train.batch" = [2, 8]\ntune = {}', overrides=("data.validation=0.25",))
    assert list_round_times_s(study.tuning) == [0.25, 1]
    assert list_round_times_s(study.with_best_variants({})) == [0.25]


def test_centralized_training_neither_sets_nor_needs_a_compute_time(load):
    central = 'algorithm = "centralized"\n'
    study = load("", central + "train.local_steps = 64", RING, RING + "train.local_steps = 4")
    assert list_round_times_s(study) == [32, 1, 2]
    assert list_round_times_s(load("", central, RING + "compute.time_per_step = 0.25")) == [1, 0.5]


@pytest.mark.parametrize(
    ("top", "overrides", "times_s"),
    [
        ("", ("train.local_steps=4",), [1, 1]),
        ("", ("arm.A.train.local_steps=4",), [2, 1]),
        ("compute.time_per_sample = 0.25", ("arm.A.train.batch=2",), [1, 4]),
    ],
)
def test_only_an_option_for_all_arms_changes_the_amount_that_takes_one_second(load, top, overrides, times_s):
    assert list_round_times_s(load(top, RING, RING, overrides=overrides)) == times_s


def test_without_a_top_level_amount_jobs_that_train_equally_much_take_one_second(tmp_path):
    file = tmp_path / "open.toml"
    top = BASE.replace(", batch = 8, local_steps = 2", "") + RING
    file.write_text(top + 'sweep."train.batch, train.local_steps" = [[2, 8], [8, 2]]')
    assert list_round_times_s(load_study_file(file)) == [1, 1]


def test_a_written_time_stays(load):
    study = load("compute.time_per_round = 1.0", RING + "train.local_steps = 16", RING)
    assert list_round_times_s(study) == [1, 1]


@pytest.mark.parametrize("line", ["time_per_step = 0.1", "time_per_round = 1.0"])
def test_a_compute_time_in_only_some_arms_is_refused(load, line):
    with pytest.raises(
        ConfigError, match=f'compute.{line}: arm "B" has this .* arm "A" has none.*remove this key'
    ):
        load("", RING, f"{RING}compute.{line}")


def test_match_comm_must_not_give_different_processors(load):
    """A node sends two models per round on the ring, and three with ``swift_push``."""
    with pytest.raises(ConfigError, match=r'"A" would be 1\.5 times as fast as .* "B".*compute\.recipients'):
        load(MATCHED, RING, PUSH)
    with pytest.raises(ConfigError, match=r'"B" would be 4 times as fast .*compute\.time_per_sample'):
        load(MATCHED, RING, RING + "train.local_steps = 8")
    assert len({*list_round_times_s(load(MATCHED + "compute.recipients = 6", RING, PUSH))}) == 1


def test_match_comm_may_differ_between_scenarios(load):
    slow_s, fast_s = list_round_times_s(load(MATCHED + RING + 'sweep."network.fast_mbps" = [1.0, 4.0]'))
    assert slow_s == pytest.approx(4 * fast_s)


@pytest.mark.parametrize(
    ("top", "arm", "factor", "limit_s"),
    [
        (SLOW, PUSH, 5, 60),
        ("timeline = [{ nodes = [0], compute_factor = 3.0 }]", PUSH, 3, 36),
        ("", PUSH + "train.local_steps = [1, 1, 1, 1, 3, 3, 3, 3]", 3, 18),
    ],
)
def test_unequal_asynchronous_nodes_need_a_time_limit(load, top, arm, factor, limit_s):
    advice = f"replace this key with run.time_limit_s = {limit_s};"
    with pytest.raises(ConfigError, match=f'"B" differ by a factor of {factor},.*{advice}') as refusal:
        load(top, RING, arm)
    both = re.search(r"keep it and add (.*)", str(refusal.value))[1]
    assert len(load(top, RING, arm, overrides=(both,)).jobs) == 2


@pytest.mark.parametrize(
    ("top", "arms"),
    [
        (SLOW, [PUSH]),
        (SLOW, [RING, 'algorithm = "alone"']),
        (SLOW, [RING, 'algorithm = { name = "fedavg", clients = 2 }']),
        ("compute = { slow_nodes = 2, slow_factor = 1.5, jitter = 0.5 }", [RING, PUSH]),
        ("compute.slow_nodes = 8", [RING, PUSH]),
        ("timeline = [{ nodes = [0], away = true, from_s = 2, until_s = 90 }]", [RING, PUSH]),
    ],
)
def test_other_experiments_need_no_time_limit(load, top, arms):
    assert [job.arm.run.time_limit_s for job in load(top, *arms).jobs] == [None] * len(arms)


def test_the_settings_of_a_stored_run_are_neither_changed_nor_refused(tmp_path: Path) -> None:
    text = format_experiment(SLOW, RING + "train.local_steps = 16", PUSH, RING + "compute.time_per_step = 2")
    assert list_round_times_s(build_study(write_and_load_experiment(tmp_path, text))) == [1, 1, 4]


def test_the_file_of_an_older_run_needs_one_line_for_its_compute_times(tmp_path: Path) -> None:
    text = format_experiment("run.test_every_s = 1.0", RING + "train.local_steps = 16", RING)
    stored = build_study(write_and_load_experiment(tmp_path, text)).experiment.resolved()
    (tmp_path / "resolved.json").write_text(json.dumps(stored | {"rules": 2}))
    file = tmp_path / "experiment.toml"
    load = partial(load_study_file, file)
    with pytest.raises(ConfigError) as refusal:
        check_experiment_file(file, load(), load)
    assert [*refusal.value.problems[1:]] == ["write compute.time_per_round = 1.0"]
    file.write_text("compute.time_per_round = 1.0" + text)
    assert list_round_times_s(check_experiment_file(file, load(), load)) == [1, 1]
