"""What is refused, and what gets a warning, before a job runs an algorithm that takes its own steps."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.study import Study, build_study
from decentral.topology.graphs import UndirectedGraph
from tests.support.gradient_algorithms import MODULE, make_arm
from tests.support.harness import list_note_texts, run_for_outcome, write_and_load_experiment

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


def test_gradients_of_a_partly_exchanged_model_are_accepted(tmp_path: Path) -> None:
    check_with_data(load(tmp_path, "g", "data.name='digits'", "data.exchange='!*.bias'"))


@dataclass(frozen=True, kw_only=True)
class LabelGraph(UndirectedGraph):
    label_counts: np.ndarray

    def targets(self, i, t, k):
        return (1 - i,)


@dataclass(frozen=True, kw_only=True)
class GraphWithSetting(LabelGraph):
    label_counts: int = 7


def build_graph(folder, name, *overrides, extra=""):
    text = EXPERIMENT.partition("algorithm")[0] + f'algorithm = "dpsgd"\ntopology = "{__name__}:{name}"\n'
    return build_study(write_and_load_experiment(folder, text + extra, *overrides)).jobs[0].world.topology


def test_label_counts_of_a_graph_need_classes_and_no_privacy_noise(tmp_path):
    with pytest.raises(ConfigError, match="label_counts needs class labels"):
        build_graph(tmp_path, "LabelGraph")
    with pytest.raises(ConfigError, match="label counts, which get no noise"):
        build_graph(tmp_path, "LabelGraph", "data.name='digits'", extra=NOISE)
    graph = build_graph(tmp_path, "LabelGraph", "data.name='digits'", "train.mode='none'")
    assert graph.label_counts.shape == (2, 10)


def test_graph_setting_named_label_counts_stays_a_setting(tmp_path):
    assert build_graph(tmp_path, "GraphWithSetting").label_counts == 7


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
    notes = [note for note in list_note_texts(load(tmp_path, steps, *overrides)) if "no effect" in note]
    assert [expected in note for note in notes] == ([] if expected is None else [True])


@pytest.mark.slow
def test_the_trial_rounds_work_with_a_schedule(tmp_path: Path) -> None:
    schedule = "train.schedule={ name = 'ExponentialLR', gamma = 0.5 }"
    check_with_data(load(tmp_path, "rgtg", "data.name='digits'", schedule))
