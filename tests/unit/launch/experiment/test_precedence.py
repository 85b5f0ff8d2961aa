"""The most specific value or grid wins, and a value that would be lost by surprise is refused."""

import random
import tomllib
from collections import Counter
from functools import reduce
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.document import built_in_experiments, read_experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.experiment.tables import merge_tables
from decentral.results.reading.scenarios import group_arms, read_swept_values
from decentral.toml_text import format_entries, format_toml
from tests.support.harness import expand_with_graphs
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


@pytest.mark.parametrize(
    ("line", "overrides"),
    [
        ("train.lr = 0.03", []),
        ('sweep."train.lr" = [0.03]', []),
        ("", ["arm.No feedback.train.lr=0.03", "sweep.train.lr=[0.001, 0.1]"]),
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


@pytest.mark.parametrize("mask", range(1, 3**5, 5))
def test_the_last_layer_that_sets_a_key_wins(mask):
    """Each of five layers sets nothing, a value or a grid, over the grid of a built-in experiment."""
    lines, expected = [], [0.025, 0.05, 0.1, 0.2, 0.4]
    for layer in range(5):
        kind, rate = mask // 3**layer % 3, layer + 1.0
        lines.append(["train.batch=4", f"train.lr={rate}", f"sweep.train.lr=[{rate}, {rate + 0.5}]"][kind])
        expected = [expected, [rate], [rate, rate + 0.5]][kind]
    top, arm, small, option, arm_option = lines
    text = f'like = "default_tuned"\n{top}\nsmall.{small}\n[[arm]]\nname = "A"\nalgorithm = "dpsgd"\n{arm}'
    assert list_rates(load(text, f"arm.A.{arm_option}", option, small=True), "A") == expected


def test_an_arms_number_of_epochs_wins_over_swept_local_steps():
    experiment = load(BASE + 'sweep."train.local_steps" = [1, 2]\n' + ARMS + "train.full_epochs = 3")
    found = [(arm.train.local_steps, arm.train.full_epochs) for arm in experiment.arms]
    assert found == [(1, None), (2, None)] * 2 + [(None, 3)] * 2


JOINT = BASE.replace('"train.lr" = [0.001, 0.1]', '"train.lr, train.batch" = [[0.1, 2], [0.1, 4], [0.2, 8]]')
GRAPHS = BASE + 'sweep.topology = [{ name = "regular", degree = 2 }, "complete"]\n'
LINKS = BASE + 'network = "star"\nsweep."network.fast_mbps" = [10, 60]\n'


@pytest.mark.parametrize(
    ("lines", "overrides", "expected"),
    [
        ("train.lr = 0.1", [], [(0.1, 2), (0.1, 4)]),
        ("train.batch = 8", [], [(0.2, 8)]),
        ("train.batch = 8", ["arm.No feedback.train.lr=0.3"], [(0.3, 8)]),
        ("train = { lr = 0.3, batch = 1 }", [], [(0.3, 1)]),
    ],
)
def test_an_arms_values_select_rows_of_a_joint_grid(lines, overrides, expected):
    arms = load(JOINT + ARMS + lines, *overrides).arms
    assert [(arm.train.lr, arm.train.batch) for arm in arms] == [(0.1, 2), (0.1, 4), (0.2, 8), *expected]


@pytest.mark.parametrize(
    ("text", "overrides", "message"),
    [
        (
            LINKS + ARMS + "network.fast_mbps = 10",
            [],
            'feedback": network.fast_mbps = 10: .* lists scenarios',
        ),
        (
            BASE + 'sweep."compute.time_per_step" = [0.1, 0.2]\n' + ARMS + "compute.time_per_round = 1.0",
            [],
            "compute.time_per_round = 1.0: .* lists scenarios",
        ),
        (JOINT + ARMS + "train.lr = 0.3", [], 'feedback": train.lr = 0.3: no row of the sweep entry'),
        (JOINT + ARMS, ["train.lr=0.3"], "^train.lr = 0.3: no row of the sweep entry"),
        (GRAPHS + ARMS + "topology.degree = 3", [], 'degree = 3: the sweep entry "topology" would replace'),
        (GRAPHS + ARMS, ["topology.degree=3"], '^topology.degree = 3: the sweep entry "topology" would'),
    ],
)
def test_a_value_that_contradicts_a_grid_is_refused(text, overrides, message):
    with pytest.raises(ConfigError, match=message) as caught:
        load(text, *overrides)
    assert len(caught.value.problems) == 1


def test_an_option_keeps_a_swept_table_that_does_not_replace_its_value():
    arms = load(BASE + 'sweep.data = ["digits", "quadratic"]\n' + ARMS, "data.validation=0.3").arms
    assert {(arm.data.name, arm.data.validation) for arm in arms} == {("digits", 0.3), ("quadratic", 0.3)}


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
    assert set(list_rates(load(LIKE + "train.lr = 0.001", "sweep.train.lr=[0.2, 0.4]"), "")) == {0.2, 0.4}


def test_an_arm_that_is_held_at_one_scenario_is_compared_within_it():
    experiment = load(LINKS + ARMS, "arm.Tuned.network.fast_mbps=10")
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
    ("like", "line", "key"),
    [
        ("winners/digits", "train.local_steps = 8", "train.local_steps"),
        ("winners/digits", "train.full_epochs = 1", "train.full_epochs"),
        ("default_tuned", "topology.degree = 4", "topology.degree"),
        ("quickstart", 'algorithm = "dpsgd"', "algorithm.name"),
        ("five_algorithms_queues", "topology.dynamic = false", "topology.dynamic"),
        ("churn", 'topology = "ring"', "topology.name"),
        ("churn", 'sweep.topology = ["ring", "complete"]', "sweep.topology"),
        ("churn", "sweep.algorithm.recipients = [1, 2]", "sweep.algorithm.recipients"),
    ],
)
def test_a_setting_that_an_inherited_arm_hides_is_refused(like, line, key):
    with pytest.raises(ConfigError, match=r"inherited with like.*--set") as caught:
        load(f'like = "{like}"\n{line}')
    assert key in {problem.key for problem in caught.value.problems}


def test_an_inherited_arm_that_leaves_no_row_of_a_joint_grid_is_refused():
    with pytest.raises(ConfigError, match=r'arm "DivShare": algorithm\.recipients = 4: no row'):
        load('like = "divshare/queue_digits"\nsweep."train.lr, algorithm.recipients" = [[0.1, 1], [0.2, 2]]')


def test_an_inherited_arm_without_a_graph_does_not_hide_the_degree():
    draft = read_experiment(Path("e.toml"), source='like = "quickstart"\ntopology.degree = 6')
    arms = expand_with_graphs(draft).arms
    assert [arm.topology and arm.topology.settings["degree"] for arm in arms] == [None, None, 6, 6, 6, 6]


def test_a_value_reaches_the_inherited_arms_that_the_replaced_grid_applied_to():
    arms = load('like = "sparsifiers"\nalgorithm.gamma = 0.3').arms
    found = {arm.algorithm.name: arm.algorithm.settings.get("gamma") for arm in arms}
    assert (found["choco"], found["dpsgd"]) == (0.3, None)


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
def test_a_written_value_reaches_a_job_or_is_refused(like):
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
        overridden = ("train.lr", "train.local_steps", "train.momentum", "train.full_epochs", "algorithm.")
        is_ordinary = level == "file" and not like and key.startswith(overridden)
        assert is_reached or is_ordinary, (text, options)
        outcomes["reached" if is_reached else "lost"] += 1
    assert outcomes["reached"] > outcomes["refused"]
