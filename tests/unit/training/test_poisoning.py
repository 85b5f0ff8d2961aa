"""The settings of the built-in backdoor, and data poisoning with a user's function."""

from __future__ import annotations

import math
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.study import build_study
from decentral.launch.trainers.local import load_learning
from decentral.launch.trainers.poisoning import try_poisoning
from decentral.launch.user_code.user_modules import named_modules
from decentral.training.batches import DataSplit
from decentral.training.poisoning import Poisoning
from tests.support.harness import make_algorithm_arm, write_and_load_experiment

FUNCTIONS = """\
import numpy as np
def fail(x, y):
    return x[:, 99], y
def shift_odd(x, y, value=1):
    x[:, 0] = value
    y[y % 2 == 1] -= 1
    return x, y
def random_labels(x, y):
    return x, np.random.randint(10, size=len(y))
def unseeded(x, y):
    return x, np.random.default_rng().integers(10, size=len(y))
def constant(x, y, label):
    return x, np.full(len(y), label)
def crop(x, y):
    return x[:, 1:], y
def forget(x, y):
    y[:] = 0
"""


@pytest.fixture(autouse=True)
def functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "own_poison.py").write_text(FUNCTIONS)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("own_poison", None)


def own(function: str, **settings: Any) -> dict[str, Any]:
    return {"name": "poison", "function": f"own_poison:{function}", **settings}


def make_arm(attack: dict[str, Any]) -> Arm:
    adversaries = {"nodes": [1, 2], "attack": attack}
    return make_algorithm_arm("alone", nodes=4, data={"name": "digits"}, adversaries=adversaries)


TASKS: dict[str, Any] = {}
"""The jobs share a task, and therefore its cache of evaluations."""


def load(attack: dict[str, Any], seed: int = 1) -> Any:
    return load_learning(compose_job(make_arm(attack), seed).training, TASKS)


@pytest.mark.parametrize(("share", "count"), [(0, 0), (0.07, 7), (0.333, 34), (0.5, 50), (1, 100)])
def test_the_share_is_the_fraction_of_poisoned_samples(share: float, count: int) -> None:
    samples = DataSplit(np.zeros((100, 1)), np.zeros(100, dtype=np.int64))
    poisoned = Poisoning(lambda x, y: (x, y + 1), share).apply(samples, np.arange(100))
    assert poisoned.labels.sum() == count
    assert poisoned.labels[:50].sum() == math.ceil(count / 2)


@pytest.mark.slow
def test_samples_and_success_rates_equal_a_plain_computation() -> None:
    attacks = own("shift_odd", share=0.25), {"name": "backdoor", "target": 7, "size": 3, "share": 0.25}

    def poison(number: int, inputs: Any, labels: Any) -> tuple[Any, Any]:
        inputs = np.array(inputs)
        if number == 0:
            inputs[:, 0] = 1
            return inputs, labels // 2 * 2
        inputs[:, 5:, 5:] = 1
        return inputs, np.full(len(labels), 7)

    models = []
    for number, attack in enumerate(attacks):
        learning = load(attack)
        train, test = learning.loaded.stored_splits
        before = np.array(train.inputs), np.array(test.inputs)
        learner, positions = learning.learner(1), train.positions_of(learning.shards[1])
        inputs, labels = np.array(train.inputs[positions]), np.array(train.labels[positions])
        inputs[::4], labels[::4] = poison(number, inputs[::4], labels[::4])
        np.testing.assert_equal(learner._samples.read_batch(learner._shard), (inputs, labels))
        assert learning.learner(0)._samples is train
        learner.x[:] = learning.common
        for steps in (1, 2, 4, 8, 100):
            learner.train(steps, np.random.default_rng(steps))
            models.append(learner.x.copy())
        positions = test.positions_of(np.arange(len(test)))
        inputs, labels = poison(number, test.inputs[positions], test.labels[positions])
        rates = []
        for x in models:  # The cache must not return the rate of the earlier attack.
            outputs = learning.loaded.module(x).eval()(learning.loaded._prepare(torch.from_numpy(inputs)))
            expected = (outputs.argmax(1).numpy() == labels)[labels != test.labels[positions]].mean()
            assert learning.evaluation(0).evaluate(x, final=True)[0]["backdoor"] == expected
            rates.append(expected)
        assert any(0 < rate < 1 for rate in rates)
        np.testing.assert_equal((train.inputs, test.inputs), before)


@pytest.mark.slow
def test_random_numbers_depend_only_on_the_seed_and_the_node() -> None:
    def draw(seed: int, node: int) -> Any:
        return load(own("random_labels", share=1), seed).learner(node)._samples.labels[:50].tolist()

    assert draw(1, 2) != draw(1, 1) == draw(1, 1) != draw(2, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "message"),
    [
        (own("unseeded"), "different results for the same samples"),
        (own("constant", label=10), "labels are integers from 0 to 9, not 10"),
        (own("constant", label=0.5), "labels are integers from 0 to 9, not 0.5"),
        (own("constant", lable=1), "did you mean label?"),
        (own("crop"), "it returns inputs of shape"),
        (own("forget"), "must return the pair"),
        (own("missing"), 'adversaries.attack.function = "own_poison:missing"'),
        ({"name": "poison"}, "adversaries.attack.function = (not set)"),
        ({"name": "backdoor", "share": 2}, "adversaries.attack.share = 2"),
        ({"name": "backdoor", "targt": 2}, "did you mean adversaries.attack.target?"),
        ({"name": "backdoor", "target": 10}, "the classes 0 to 9"),
        ({"name": "backdoor", "size": 9}, "only 8 pixels"),
    ],
)
def test_mistakes_are_refused(attack: dict[str, Any], message: str) -> None:
    training = compose_job(make_arm(attack), 1).training
    with pytest.raises(ConfigError, match=re.escape(message)):
        try_poisoning(training, training.task.load())


@pytest.mark.slow
def test_validation_shows_the_line_of_an_exception(tmp_path: Path) -> None:
    text = """
    name = "poisoned"
    nodes = 4
    algorithm = "alone"
    data = "digits"
    train = { lr = 0.1, batch = 4, local_steps = 1 }
    run.max_rounds = 1
    adversaries = { count = 1, attack = { name = "poison", function = "own_poison:fail" } }
    """
    study = build_study(write_and_load_experiment(tmp_path, text))
    with pytest.raises(ConfigError, match=r"IndexError: .* \(own_poison\.py, line 3\)"):
        check_with_data(study)


def test_the_module_counts_as_the_users_code() -> None:
    assert named_modules([make_arm(own("fail"))]) == {"own_poison"}
