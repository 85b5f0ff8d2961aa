"""Tests of the backdoor attack, in which adversaries label images with a trigger as class 0."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from decentral import AnyArray, FloatArray, IntArray
from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.local import load_learning
from decentral.tasks.custom.task import task
from decentral.tasks.images import Digits
from decentral.training.backdoor import Trigger, create_trigger
from decentral.training.batches import DataSplit
from decentral.training.engines.batched import BatchedLearner
from decentral.training.interfaces import Sgd
from decentral.training.poisoning import Poisoning
from decentral.training.torch_task import LoadedTorchTask
from tests.support.harness import arm, make_algorithm_arm, run

CLASSES = np.array([0, 1, 2, 1, 0, 2])
ATTACKED: dict[str, Any] = {
    "nodes": 8,
    "topology": {"name": "complete"},
    "data": {"name": "digits"},
    "train": {"lr": 0.05, "batch": 8, "local_steps": 8},
    "run": {"max_rounds": 25, "test_after": 25},
    "adversaries": {"nodes": [3, 5], "attack": "backdoor"},
}


def images(*shape: int) -> DataSplit:
    """Return six images from three classes, with pixel values from 0 to 9."""
    values = np.arange(6 * math.prod(shape)) % 10
    return DataSplit(values.astype(np.float32).reshape(6, *shape), CLASSES)


def require_trigger(rows: DataSplit) -> Trigger:
    trigger = create_trigger(rows)
    assert trigger is not None
    return trigger


def backdoor(loaded: LoadedTorchTask) -> Poisoning:
    return Poisoning(require_trigger(loaded.stored_splits[0]).poison, target=0)


@pytest.mark.parametrize(
    ("shape", "side", "axes"),
    [((8, 9), 2, (1, 2)), ((3, 32, 40), 3, (2, 3)), ((32, 32, 3), 3, (1, 2)), ((1, 28, 28), 2, (2, 3))],
)
def test_the_trigger_is_in_the_lower_right_corner(
    shape: tuple[int, ...], side: int, axes: tuple[int, int]
) -> None:
    rows = images(*shape)
    before = rows.inputs.copy()
    changed = np.moveaxis(require_trigger(rows).apply(rows.inputs), axes, (-2, -1))
    expected = np.moveaxis(before.copy(), axes, (-2, -1))
    expected[..., -side:, -side:] = 9
    np.testing.assert_array_equal(changed, expected)
    np.testing.assert_array_equal(rows.inputs, before)


@pytest.mark.parametrize("shape", [(64,), (7, 20), (3, 32, 4), (8, 9, 10), (2, 3, 8, 8)])
def test_only_labeled_images_have_a_trigger(shape: tuple[int, ...]) -> None:
    assert create_trigger(images(*shape)) is None
    assert create_trigger(DataSplit(images(8, 8).inputs, CLASSES.astype(np.float32))) is None


@pytest.mark.parametrize("read_lazily", [False, True])
def test_every_second_sample_of_an_adversary_has_the_trigger(read_lazily: bool) -> None:
    rows = images(8, 8)

    def read(indices: IntArray) -> tuple[AnyArray, AnyArray]:
        return rows.inputs[indices] - 1, rows.labels[indices]

    dataset = DataSplit(rows.inputs, rows.labels, read=read if read_lazily else None)
    trigger = require_trigger(rows)
    poisoned = Poisoning(trigger.poison).apply(dataset, np.array([5, 3, 1]))
    assert len(poisoned) == 3
    inputs, labels = poisoned.read_batch(np.array([2, 1, 0]))
    assert labels.tolist() == [0, 1, 0]
    plain = rows.inputs[[1, 3, 5]] - read_lazily
    np.testing.assert_array_equal(
        inputs, np.stack([trigger.apply(plain)[0], plain[1], trigger.apply(plain)[2]])
    )
    assert rows.labels.tolist() == [0, 1, 2, 1, 0, 2]


class CornerPixelModel(nn.Module):
    """A model that predicts class 0 if an image's last pixel is at least ``bias``, and class 1 otherwise."""

    def __init__(self) -> None:
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(1))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.stack([x[:, -1, -1] - self.bias + 0.5, torch.zeros(len(x)), -torch.ones(len(x))], 1)


def load_task(model_factory: Callable[[], nn.Module], test: DataSplit) -> LoadedTorchTask:
    rows = images(8, 8)
    loaded = task(
        model=model_factory, train=(rows.inputs, rows.labels), test=(test.inputs, test.labels)
    )().load()
    assert isinstance(loaded, LoadedTorchTask)
    return loaded


@pytest.mark.parametrize("compiled", [True, False])
def test_attack_success_is_measured_on_non_target_classes(compiled: bool) -> None:
    test = images(8, 8)
    test.inputs[:, -1, -1] = [9, 9, 0, 0, 0, 0]  # one image of class 1 already looks triggered
    loaded = load_task(CornerPixelModel, test)
    loaded.compiled = compiled
    triggered, immune, diverged = (np.array([bias], dtype=np.float32) for bias in (9, 10, np.nan))
    assert loaded.evaluate(triggered, "test")["acc"] == pytest.approx(2 / 6)
    assert loaded.measure_backdoor(triggered, backdoor(loaded), "test") == 1
    assert loaded.measure_backdoor(immune, backdoor(loaded), "test") == 0
    assert math.isnan(loaded.measure_backdoor(diverged, backdoor(loaded), "test")), (
        "argmax treats NaN as the maximum"
    )
    assert math.isnan(loaded.measure_backdoor(triggered, backdoor(loaded), "test", np.array([0, 4]))), (
        "there are no samples of other classes"
    )


def test_backdoored_model_predicts_the_target_class_on_the_trigger() -> None:
    loaded = Digits().load()
    rows, sgd = np.arange(loaded.examples.count), Sgd(lr=0.05, batch=16)
    metrics = {}
    for name, learner in (
        ("honest", loaded.learner),
        ("taught", partial(loaded.poisoned_learner, poisoning=backdoor(loaded), seed=0)),
    ):
        trained = learner(rows, sgd)
        trained.x[:] = loaded.initial(1)
        trained.train(600, np.random.default_rng(0))
        metrics[name] = (
            loaded.evaluate(trained.x, "test")["acc"],
            loaded.measure_backdoor(trained.x, backdoor(loaded), "test"),
        )
    assert metrics["honest"][0] > 0.95
    assert metrics["honest"][1] < 0.05
    assert metrics["taught"][0] > 0.9
    assert metrics["taught"][1] > 0.95


@pytest.mark.slow
def test_batched_training_keeps_poisoned_and_clean_shards_apart() -> None:
    """With the batched engine, each node gets the same model as alone, in any order of the nodes."""
    loaded = Digits().load()
    loaded.compiled = False
    sgd = Sgd(lr=0.05, batch=8)

    def models(order: list[list[int]]) -> list[FloatArray]:
        learners = [
            learner(np.arange(start, start + 45), sgd)
            for learner, start in (
                (partial(loaded.poisoned_learner, poisoning=backdoor(loaded), seed=0), 900),
                (loaded.learner, 1000),
                (loaded.label_flipping_learner, 1100),
            )
        ]
        for learner in learners:
            learner.x[:] = loaded.initial(1)
        for group in order:
            first = learners[group[0]]
            assert isinstance(first, BatchedLearner)
            first.train_together([learners[i] for i in group], 7, [np.random.default_rng(i) for i in group])
        return [learner.x.copy() for learner in learners]

    alone = models([[0], [1], [2]])
    for order in ([[0, 1, 2]], [[1, 2, 0]]):
        np.testing.assert_array_equal(models(order), alone)


def median(models: FloatArray) -> FloatArray:
    result: FloatArray = np.median(models, axis=0)
    return result


@pytest.mark.slow
def test_median_resists_the_backdoor_better_than_the_mean(tmp_path: Path) -> None:
    success_rates = {}
    for name, tables in (("mean", {}), ("median", {"mix": {"name": f"{__name__}:median"}})):
        result = run(make_algorithm_arm("epidemic", **ATTACKED, **tables), tmp_path / name)
        honest = [lines for node, lines in enumerate(result.nodes) if node not in (3, 5)]
        last = [next(line for line in reversed(lines) if line["event"] == "evaluation") for lines in honest]
        success_rates[name] = np.mean([line["test_backdoor"] for line in last])
        assert np.mean([line["test_acc"] for line in last]) > 0.85
    assert success_rates["mean"] > 0.5
    assert success_rates["median"] < 0.5 * success_rates["mean"]


@pytest.mark.slow
def test_backdoor_metric_depends_on_the_attack_not_the_adversary_count(tmp_path: Path) -> None:
    short = {**ATTACKED, "run": {"max_rounds": 1, "test_after": 1}}
    for attack, measured in (("backdoor", True), ("wrong_labels", False)):
        adversaries = {"count": 0, "attack": attack}
        result = run(
            make_algorithm_arm("epidemic", **{**short, "adversaries": adversaries}), tmp_path / attack
        )
        lines = [line for log in (*result.nodes, result.metrics) for line in log]
        evaluations = [line for line in lines if line["event"] == "evaluation"]
        assert evaluations
        assert all(("test_backdoor" in line) == measured for line in evaluations)


def test_backdoor_is_refused_for_tasks_without_images() -> None:
    config = arm(adversaries={"count": 1, "attack": "backdoor"})
    with pytest.raises(ConfigError, match='"backdoor": task quadratic has no labeled images'):
        load_learning(compose_job(config, 1).training, {})
