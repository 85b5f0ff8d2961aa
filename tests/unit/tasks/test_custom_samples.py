"""Tests that a custom task gives its model the samples that the user meant."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from decentral.errors import ConfigError
from decentral.tasks.custom.user_data import read_split
from decentral.training.interfaces import Sgd
from tests.unit.tasks.test_custom_task import (
    FakeHuggingFaceDataset,
    NoisyDataset,
    X,
    Y,
    hugging_face,
    load_task,
    make_task,
    train_model,
)

pytestmark = pytest.mark.slow
IDS = np.arange(180).reshape(60, 3) % 7
COLUMNS = {"features": X, "ids": IDS, "y": Y}


class TwoInputs(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(4, 2)
        self.embedding = nn.Embedding(7, 2)

    def forward(self, features: torch.Tensor, ids: torch.Tensor) -> Any:
        return self.linear(features) + self.embedding(ids).sum(1)


@pytest.mark.parametrize("compiled", [True, False])
@pytest.mark.parametrize(
    ("data", "columns"),
    [
        (COLUMNS, ("ids", "features", "y")),
        ({"a": X, "b": IDS, "y": Y}, ("a", "b", "y")),
        (FakeHuggingFaceDataset(COLUMNS).with_transform(dict), ("features", "ids", "y")),
    ],
    ids=["by name", "in order", "transformed"],
)
def test_several_inputs_train_as_in_pytorch(data: Any, columns: tuple[str, ...], compiled: bool) -> None:
    loaded = load_task(model=TwoInputs, train=data, test=data, columns=columns)
    loaded.compiled = compiled
    learner = loaded.learner(np.arange(60), Sgd(lr=0.1, batch=60))
    learner.x[:] = loaded.initial(1)
    module = loaded.module(loaded.initial(1))
    loss = functional.cross_entropy(module(torch.tensor(X).float(), torch.tensor(IDS)), torch.tensor(Y))
    assert loaded.evaluate(learner.x, "test")["loss"] == pytest.approx(loss.item(), rel=1e-5)
    torch.autograd.backward(loss)
    torch.optim.SGD(module.parameters(), lr=0.1).step()
    learner.train(1, np.random.default_rng(0))
    torch.testing.assert_close(loaded.module(learner.x).state_dict(), module.state_dict())


def test_prepare_and_augmentation_apply_to_the_first_input() -> None:
    shared = {"model": TwoInputs, "test": COLUMNS, "columns": tuple(COLUMNS)}
    changed = load_task(train=COLUMNS, prepare=lambda batch: 2 * batch, augment_sample=torch.neg, **shared)
    expected = load_task(train=COLUMNS | {"features": -2 * X}, **shared)
    models = [np.frombuffer(train_model(each), np.float32) for each in (changed, expected)]
    np.testing.assert_allclose(models[0], models[1], atol=1e-5)


@pytest.mark.parametrize(("ids", "message"), [(IDS[:, :2], "same shape"), (IDS + 2**24, "integers above")])
def test_input_columns_that_cannot_be_stored_are_refused(ids: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_task(model=TwoInputs, train=COLUMNS, test=COLUMNS | {"ids": ids}, columns=tuple(COLUMNS))


class Flip:
    """Draws once per call, as torchvision's RandomHorizontalFlip does."""

    __module__ = "torchvision.transforms"

    def __call__(self, images: torch.Tensor) -> torch.Tensor:
        return images.flip(-1) if torch.rand(1) < 0.5 else images


@pytest.mark.parametrize("argument", ["augment", "augment_sample"])
def test_a_transform_draws_once_per_sample(argument: str) -> None:
    """The gradient of this loss is the mean input, so one step reveals the fraction of flipped samples."""
    data = np.tile([1.0, 0, 0, 0], (60, 1)), Y
    loaded = load_task(train=data, loss=lambda outputs, _: -outputs[:, 0].mean(), **{argument: Flip()})
    learner = loaded.learner(np.arange(60), Sgd(lr=1.0, batch=60))
    learner.x[:] = 0
    learner.train(1, np.random.default_rng(0))
    assert 0.25 < learner.x[3] < 0.75


@pytest.mark.parametrize("train", [NoisyDataset(), (X + 1, Y)])
def test_unaugmented_samples_are_evaluated_but_not_trained_on(train: Any) -> None:
    loaded = load_task(train=train, train_unaugmented=(X, Y))
    x = loaded.initial(1)
    outputs = loaded.module(x)(torch.tensor(X).float()).detach()
    expected = functional.cross_entropy(outputs, torch.tensor(Y), reduction="none").numpy()
    np.testing.assert_allclose(loaded.losses(x, "train", np.arange(60)), expected, atol=1e-5)
    models = [np.frombuffer(train_model(each), np.float32) for each in (loaded, load_task(train=train))]
    np.testing.assert_allclose(models[0], models[1], atol=1e-5)


@pytest.mark.parametrize(
    ("samples", "message"),
    [((X[:9], Y[:9]), "has 9"), ((X[::-1], Y[::-1]), "different labels"), (NoisyDataset(), "draws random")],
)
def test_wrong_unaugmented_samples_are_refused(samples: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_task(train=NoisyDataset(), train_unaugmented=samples)


class Folder(TensorDataset):
    def __init__(self, *classes: str, target_transform: Any = None) -> None:
        super().__init__(torch.tensor(X), torch.tensor(Y))
        self.class_to_idx = {name: label for label, name in enumerate(classes)}
        self.target_transform = target_transform


@pytest.mark.parametrize(
    ("test", "message"),
    [
        (Folder("dog"), '"dog" has the label 1 in train, but 0 in test'),
        (Folder("cat", "fox"), 'label 1 means "dog" in train, but "fox" in test'),
        (ConcatDataset([Folder("cat"), Subset(Folder("dog"), [0])]), r"0 in test.datasets\[1\].dataset"),
    ],
)
def test_contradicting_classes_are_refused(test: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        make_task(train=Folder("cat", "dog"), test=test)


@pytest.mark.parametrize("test", [Folder("cat"), Folder("dog", target_transform=int)])
def test_consistent_or_renumbered_classes_are_accepted(test: Folder) -> None:
    assert load_task(train=Folder("cat", "dog"), test=test).rows("test") == 60


class FakeImages(FakeHuggingFaceDataset):
    def with_format(self, kind: str, **settings: Any) -> FakeImages:
        return FakeImages(self.columns, type=kind, format_kwargs=settings)

    def __getitem__(self, key: Any) -> dict[str, Any]:
        batch = super().__getitem__(key)
        if self.format["type"] == "torch":
            batch["image"] = torch.tensor(batch["image"]).movedim(-1, -3)
        return batch


@pytest.mark.filterwarnings("ignore")  # that library's warnings are not under test
@pytest.mark.parametrize("kind", [FakeImages, hugging_face])
def test_the_torch_format_has_the_channels_first(kind: Any) -> None:
    from PIL import Image

    pixels = np.arange(120, dtype=np.uint8).reshape(2, 4, 5, 3)
    data = kind({"image": [*map(Image.fromarray, pixels)], "y": [0, 1]}).with_format("torch")
    assert np.array_equal(read_split("train", data, ("image", "y")).inputs, pixels.transpose(0, 3, 1, 2))
