"""A value that the user writes reaches a job, or a message says why it does not."""

import random
import tomllib
from collections import Counter
from functools import reduce
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.document import built_in_experiments, merge_tables, read_experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.plan.advice.notes import collect_notes
from decentral.launch.plan.study import load_study_file
from decentral.results.reading.scenarios import group_arms, read_swept_values
from decentral.toml_text import format_entries, format_toml
from tests.support.random_experiments import VALUES

BASE = """
name = "values"
nodes = 4
data = { name = "digits", validation = 0.15 }
topology = "ring"
train = { batch = 8, local_steps = 4 }
run.max_rounds = 5
sweep."train.lr" = [0.001, 0.1]
"""
ARMS = '[[arm]]\nname = "Tuned"\nalgorithm = "dpsgd"\n[[arm]]\nname = "No feedback"\nalgorithm = "swift"\n'
TUNE = "tune.seeds = [101]\n"
LIKE = 'like = "winners/digits"\n'


def load(text, *overrides, small=False):
    return expand_draft(read_experiment(Path("e.toml"), overrides, source=text, small=small))


def list_rates(experiment, name):
    return [arm.train.lr for arm in experiment.arms if arm.name.startswith(name)]


def list_remarks(experiment):
    return [str(note) for note, _ in experiment.remarks]


def test_a_sweep_still_overrides_an_arms_value_but_a_warning_says_how_to_hold_it():
    experiment = load(BASE + TUNE + ARMS + "train.lr = 0.001")
    assert list_rates(experiment, "No feedback") == [0.001, 0.1]
    (warning,) = list_remarks(experiment)
    assert warning.startswith('WARNING: train.lr = 0.001 in arm "No feedback": the sweep of "train.lr"')
    assert 'sweep."train.lr" = [0.001]' in warning


@pytest.mark.parametrize(
    ("line", "overrides"),
    [
        ('sweep."train.lr" = [0.03]', []),
        ("", ["arm.No feedback.train.lr=0.03"]),
        ("train.lr = 0.001", ['arm."No feedback".train.lr=0.03']),
        ("", ["arm.No feedback.sweep.train.lr=[0.03]"]),
    ],
)
def test_an_arm_can_be_held_at_one_value(line, overrides):
    experiment = load(BASE + TUNE + ARMS + line, *overrides)
    assert list_rates(experiment, "No feedback") == [0.03]
    assert list_rates(experiment, "Tuned") == [0.001, 0.1]
    assert experiment.tune is not None
    assert list_remarks(experiment) == []
    # Without its value, a report would show the arm as one that does not depend on the learning rate.
    assert read_swept_values(experiment.resolved(), "No feedback") == {"train.lr": 0.03}
    assert experiment.sweep == {"train.lr": [0.001, 0.03, 0.1]}


def test_an_option_of_one_arm_narrows_keys_that_vary_together():
    experiment = load(LIKE, "arm.EL.train.local_steps=8")
    steps = {
        name: {arm.train.local_steps for arm in experiment.arms if name in arm.name} for name in ("EL", "Mos")
    }
    assert steps == {"EL": {8}, "Mos": {1, 2, 4, 8, 16}}


def test_a_value_of_the_file_replaces_an_inherited_grid_of_that_key():
    experiment = load(LIKE + "train.lr = 0.001\nnetwork.straggler_factor = 3")
    found = {(arm.train.lr, arm.network.settings["straggler_factor"]) for arm in experiment.arms}
    assert found == {(0.001, 3)}
    (note,) = list_remarks(experiment)
    assert note.startswith("NOTE: instead of the grids of winners/digits")
    assert set(list_rates(load(LIKE + "train.lr = 0.001", "sweep.train.lr=[0.2, 0.4]"), "")) == {0.2, 0.4}


def test_a_value_that_does_not_suit_every_arm_leaves_the_grids_and_gets_a_warning():
    text = 'like = "default_tuned"\nseeds = [1]\ntopology = { name = "regular", degree = 1 }'
    experiment = load_study_file(Path("e.toml"), source=text).experiment
    assert len(experiment.arms) == len(load('like = "default_tuned"').arms)
    (warning,) = list_remarks(experiment)
    assert warning.startswith("WARNING: the grids of default_tuned override your values")
    assert "not connected" in warning


def test_an_arm_that_is_held_at_one_scenario_is_compared_within_it():
    text = BASE + 'network = "star"\nsweep."network.fast_mbps" = [10, 60]\n' + ARMS
    experiment = load(text, "arm.Tuned.network.fast_mbps=10")
    groups = group_arms(experiment.resolved(), [arm.name for arm in experiment.arms])
    found = {scenario["network.fast_mbps"]: {name[:2] for name in arms} for scenario, arms in groups}
    assert found == {10: {"Tu", "No"}, 60: {"No"}}


def test_the_sweep_includes_a_scenario_that_only_a_held_arm_has():
    text = BASE + 'network = "star"\nsweep."network.fast_mbps" = [60, 10]\n' + ARMS
    assert load(text, "arm.Tuned.network.fast_mbps=10").sweep["network.fast_mbps"] == [60, 10]
    assert load(text, "arm.Tuned.network.fast_mbps=20").sweep["network.fast_mbps"] == [10, 20, 60]


def test_a_file_that_leaves_nothing_to_tune_is_still_valid():
    experiment = load(LIKE + 'train.lr = 0.001\n[[arm]]\nname = "Alone"\nalgorithm = "alone"')
    assert experiment.tune is None
    assert len(experiment.arms) == 4
    assert "[tune] is skipped" in list_remarks(experiment)[-1]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("train.local_steps = 8", 'the sweep of "train.local_steps, algorithm.recipients'),
        ("train.full_epochs = 1", 'the sweep of "train.local_steps, algorithm.recipients'),
        ('algorithm = "dpsgd"', "the arms of winners/digits override this"),
    ],
)
def test_what_the_inherited_experiment_overrides_gets_a_warning(line, cause):
    (warning,) = list_remarks(load(LIKE + line))
    assert warning.startswith(f"WARNING: {line.split()[0]}")
    assert cause in warning


@pytest.mark.parametrize(
    ("text", "overrides"),
    [
        (BASE.replace("batch = 8", "batch = 8, lr = 0.5") + 'algorithm = "alone"\n' + ARMS, []),
        (BASE + ARMS + "train.batch = 2", ["train.batch=4", "train.batch=16"]),
        (BASE + ARMS + "train.lr = 0.1", ["train.lr=0.2"]),
        (BASE + "small.train.batch = 4\n" + ARMS + "train.batch = 2", []),
    ],
)
def test_ordinary_overrides_get_no_remark(text, overrides):
    assert list_remarks(load(text, *overrides, small="small" in text)) == []


def test_an_arm_that_is_left_out_gets_no_warning():
    study = load_study_file(Path("e.toml"), source=BASE + ARMS + "train.lr = 0.001")
    for arm, count in (("No feedback", 1), ("Tuned", 0)):
        notes = collect_notes(study.select_arms([arm]), {})
        assert sum("overrides this" in note.text for note in notes) == count


@pytest.mark.slow
def test_the_built_in_experiments_get_no_remark():
    remarks = {name: expand_draft(read_experiment(Path(name))).remarks for name in built_in_experiments()}
    assert {name: each for name, each in remarks.items() if each} == {}


def test_a_timeline_with_offline_is_pointed_to_away():
    with pytest.raises(ConfigError, match=r"timeline\[0\].offline = true.*did you mean away"):
        load(BASE + "timeline = [{ nodes = [0], offline = true }]\n" + ARMS)


# Every key, at every level

RICH = """
name = "values"
nodes = 4
data = { name = "digits", validation = 0.15, partition = { name = "dirichlet", alpha = 0.5 } }
topology = { name = "regular", degree = 2 }
network = { name = "star", stragglers = 1 }
train = { batch = 8 }
run.max_rounds = 5
"""
RICH_SWEEP = {"train.lr": [0.001, 0.1], "train.local_steps, train.momentum": [[1, 0.1], [5, 0.2]]}
RICH_ARM = 'name = "A"\nalgorithm = { name = "divshare", recipients = 1 }\ntopology = "regular"\n'
FURTHER_VALUES = {
    "compute.time_per_step": [0.01],
    "run.stop_at_target": [True],
    "run.save_models": [False],
    "evaluate.nodes": ["all"],
    "evaluate.batch": [16],
    "train.threads": [2],
    "checkpoint.every": [2],
}
KEYS = {key: each for key, each in (VALUES | FURTHER_VALUES).items() if not key.startswith("timeline.")}
LEVELS = ("file", "arm", "sweep", "option", "arm option")


def write_value(key, value, level, like):
    """Return an experiment and its options, with the value at the given level."""
    line = f"{key} = {format_toml(value)}\n"
    sweep = {} if like else dict(RICH_SWEEP)
    if level == "sweep":
        other = next((each for each in KEYS[key] if each != value), None)
        sweep[key] = [
            value,
            {bool: not value, int: 5, float: 0.25}.get(type(value), value) if other is None else other,
        ]
    top = f'like = "{like}"\n' if like else RICH
    if level == "file":  # Merge the line, because TOML cannot add a key to an inline table.
        top = merge_text(top, line)
    top += "".join(f'sweep."{entry}" = {format_toml(rows)}\n' for entry, rows in sweep.items())
    arm = merge_text(RICH_ARM, line) if level == "arm" else RICH_ARM
    has_arm = not like or level == "arm"
    name = "A" if has_arm else "DivShare"
    options = {"option": [line], "arm option": [f"arm.{name}.{line}"]}.get(level, [])
    return top + f"[[arm]]\n{arm}" * has_arm, options


def merge_text(*texts):
    return "".join(f"{line}\n" for line in format_entries(reduce(merge_tables, map(tomllib.loads, texts))))


def has_value(settings, keys, value):
    """Return whether the resolved ``settings`` of an arm have ``value`` at the path ``keys``."""
    if isinstance(settings, dict):
        settings = settings | settings.get("settings", {})
    if keys:
        return (
            isinstance(settings, dict)
            and keys[0] in settings
            and has_value(settings[keys[0]], keys[1:], value)
        )
    if isinstance(value, dict):
        return all(has_value(settings, [key], each) for key, each in value.items())
    return value == (settings.get("name") if isinstance(settings, dict) else settings)


@pytest.mark.slow
@pytest.mark.parametrize("like", [None, "default_tuned", "winners/digits"])
def test_a_written_value_reaches_a_job_or_is_named(like):
    rng = random.Random(1)
    outcomes = Counter()
    for key in rng.sample(sorted(KEYS), 25) if like == "winners/digits" else sorted(KEYS) * 2:
        value = rng.choice(KEYS[key])
        level = rng.choice(LEVELS)
        text, options = write_value(key, value, level, like)
        try:
            experiment = load(text, *options)
        except ConfigError:  # The value needs further keys, or contradicts others. The user is told.
            outcomes["refused"] += 1
            continue
        is_reached = any(has_value(arm, key.split("."), value) for arm in experiment.resolved()["arms"])
        is_named = any(key in remark for remark in list_remarks(experiment))
        overridden = ("train.lr", "train.local_steps", "train.momentum", "train.full_epochs", "algorithm.")
        is_ordinary = level == "file" and not like and key.startswith(overridden)
        assert is_reached or is_named or is_ordinary, (text, options)
        assert is_reached or is_named != is_ordinary, (text, options)
        outcomes["reached" if is_reached else "lost"] += 1
    assert outcomes["reached"] > outcomes["refused"]
