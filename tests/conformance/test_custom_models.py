"""A user's model trains on a built-in dataset as the built-in model does."""

from functools import cache

import numpy as np
import pytest
import torch

import decentral
from decentral.errors import ConfigError, DataError
from decentral.launch.experiment import registry
from decentral.launch.experiment.schema import IMAGE_TASKS, DataSettings
from decentral.tasks.convnet import ConvNetTask
from decentral.tasks.custom import image_model
from decentral.tasks.images import Cifar10
from decentral.training.batches import DataSplit
from decentral.training.interfaces import Sgd
from tests.support import image_models
from tests.support.harness import arm, run

MODULE = image_models.__name__


def build(name, model, **settings):
    return registry.build(
        "task", DataSettings(name=name, settings={"model": f"{MODULE}:{model}", **settings})
    )


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("augment", [False, True])
def test_a_copy_of_gn_lenet_trains_like_the_built_in_one(augment):
    try:
        built_in = Cifar10(augment=augment).load()
    except DataError:
        pytest.skip("CIFAR-10 is not in the data folder")
    initial = built_in.initial(1)
    results = []
    for loaded in (built_in, build("cifar10", "GnLeNet", augment=augment).load()):
        learner = loaded.learner(np.arange(64), Sgd(lr=0.01, batch=16, eager=True))
        learner.x[:] = initial
        learner.train(4, np.random.default_rng(0))
        results.append((learner.x, loaded.evaluate(learner.x, "test", np.arange(100))))
    assert np.abs(results[0][0] - initial).max() > 1e-3
    np.testing.assert_allclose(results[1][0], results[0][0], atol=1e-4)
    assert results[1][1] == pytest.approx(results[0][1], rel=1e-4)


@pytest.mark.parametrize("augment", [False, True])
def test_the_model_trains_on_augmented_images(augment, monkeypatch):
    images = np.random.default_rng(0).integers(256, size=(8, 32, 32, 3), dtype=np.uint8)
    splits = dict.fromkeys(("train", "test"), DataSplit(images, np.arange(8)))
    monkeypatch.setattr(Cifar10, "_find", lambda self: None)
    monkeypatch.setattr("decentral.tasks.images.load_cached_arrays", lambda *_: None)
    monkeypatch.setattr("decentral.tasks.images.splits_from_arrays", lambda _: splits)
    monkeypatch.setattr(image_model, "_define_task", cache(image_model._define_task.__wrapped__))
    loaded = build("cifar10", "make_colored", augment=augment).load()
    models = []
    for seed in (0, 1):  # One batch has all samples, so only the augmentation depends on the seed.
        learner = loaded.learner(np.arange(8), Sgd(lr=0.1, batch=8, eager=True))
        learner.x[:] = loaded.initial(1)
        learner.train(1, np.random.default_rng(seed))
        models.append(learner.x)
    assert np.allclose(*models, atol=1e-4) != augment


def test_the_model_gets_the_normalized_images():
    images, _ = build("digits", "make_small").load().prepare_samples("train", np.arange(100))
    assert (images.shape, images.stride(), images.dtype) == ((100, 1, 8, 8), (64, 64, 8, 1), torch.float32)
    assert (images.min(), images.max()) == (-1, 1)


def test_all_image_datasets_are_listed():
    tasks = registry.built_in_components("task")
    expected = {name for name, cls in tasks.items() if issubclass(cls, ConvNetTask) or "cifar" in name}
    assert {*IMAGE_TASKS} == {*expected, "digits"}


@pytest.mark.parametrize(
    ("model", "parts"),
    [
        ("make_colored", ["a batch of shape (2, 1, 8, 8)", "to have 3 channels"]),
        ("make_wide", ["shape (2, 100) instead of (2, 10)"]),
        ("make_with_argument", ["missing 1 required", "without arguments", "make_with_argument(10)"]),
        ("make_smal", ["has no function make_smal", "make_small"]),
    ],
)
def test_an_unsuitable_model_is_refused(model, parts):
    with pytest.raises(ConfigError) as caught:
        build("digits", model)
    assert [part for part in parts if part not in str(caught.value)] == []


def test_attacks_and_personal_layers_work(tmp_path):
    settings = {"model": f"{MODULE}:make_small", "exchange": "body.*"}
    result = run(
        arm(
            data={"name": "digits", "settings": settings, "partition": {"name": "iid"}},
            train={"lr": 0.1, "batch": 16, "local_steps": 30, "compile": False},
            adversaries={"count": 1, "attack": {"name": "backdoor"}},
            run={"max_rounds": 2},
        ),
        tmp_path,
    )
    honest = max(result.nodes, key=lambda log: sum(line["event"] == "evaluation" for line in log))
    assert honest[0]["d"] == 4 * 9 + 5 * 4  # the weights, and a bias and four BatchNorm values per channel
    final = [line for line in honest if line["event"] == "evaluation"][-1]
    assert final["test_acc"] > 0.6
    assert 0 <= final["test_backdoor"] <= 1


@pytest.mark.slow
def test_a_trained_model_loads_without_gradients(tmp_path):
    experiment = {
        "name": "load",
        "nodes": 2,
        "algorithm": "alone",
        "data": {"name": "digits", "model": f"{image_models.__name__}:make_small"},
        "train": {"lr": 0.1, "batch": 16, "local_steps": 2, "compile": False},
        "run": {"max_rounds": 1},
    }
    result = decentral.run(experiment, out=tmp_path, executor="inline", report=False)
    with torch.no_grad():
        module = result.module("alone", seed=1, node=0)
    values = torch.cat([parameter.flatten() for parameter in module.parameters()]).tolist()
    assert set(values) <= set(result.models("alone", 1)[0].tolist())
