"""Tests of ``FlatModel`` against plain torch, and of how an evaluation weights its batches."""

from __future__ import annotations

import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decentral import aligned_zeros
from decentral.errors import ConfigError
from decentral.training.batches import DataSplit
from decentral.training.flat_model import FlatModel, draw_initial_model, flatten
from decentral.training.interfaces import Sgd, Shapes
from decentral.training.torch_task import LoadedTorchTask

SHAPES: Shapes = (
    ("0.weight", (4, 3, 3, 3)),
    ("0.bias", (4,)),
    ("1.weight", (4,)),
    ("1.bias", (4,)),
    ("4.weight", (5, 64)),
    ("4.bias", (5,)),
)
SIZE = 4 * 27 + 4 + 4 + 4 + 5 * 64 + 5


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)  # as in a node


def network() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.ReLU(), nn.Flatten(), nn.Linear(64, 5)
    )


def images(count: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(5)
    return rng.standard_normal((count, 3, 4, 4)).astype(np.float32), rng.integers(0, 5, count)


def identity(batch: torch.Tensor) -> torch.Tensor:
    return batch


def plain_copy(model: FlatModel) -> nn.Module:
    plain = network()
    plain.load_state_dict(model.module.state_dict())
    return plain


def test_importing_the_tasks_does_not_import_torch() -> None:
    code = (
        "import sys; from decentral.tasks import images, synthetic;"
        "[task().shapes() for module in (images, synthetic) for task in module.TASKS.values()];"
        "sys.exit('torch' in sys.modules or 'sklearn' in sys.modules)"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


def test_a_flat_model_is_loaded_without_changing_the_memory_format() -> None:
    model = FlatModel(network, SHAPES)
    assert model.x.shape == (SIZE,)
    assert model.x.ctypes.data % 64 == 0
    model.load(np.arange(SIZE, dtype=np.float32))
    assert model.x.tolist() == list(range(SIZE))
    parameters = dict(model.module.named_parameters())
    kernel = parameters["0.weight"]
    assert kernel.is_contiguous()
    # In a flat model, the order of a convolution's weights is O, H, W, I.
    assert kernel[1, 2, 0, 1].item() == ((1 * 3 + 0) * 3 + 1) * 3 + 2
    assert parameters["4.bias"].tolist() == list(range(SIZE - 5, SIZE))


@pytest.mark.skipif(not hasattr(torch._C, "_storage_Use_Count"), reason="this torch cannot count views")
def test_weights_are_trained_in_the_memory_of_the_node() -> None:
    model = FlatModel(network, SHAPES)
    x = aligned_zeros(SIZE)
    for _ in range(3):
        with model.updating(x), torch.no_grad():
            for parameter in model.parameters:
                parameter.add_(1)
            address = model.parameters[-1].data_ptr()
    assert address == x[-5:].ctypes.data
    model.load(np.zeros_like(x))
    assert (x == 3).all()


@pytest.mark.parametrize("counts_views", [True, False])
def test_a_kept_view_of_a_weight_shows_the_model_of_each_node(
    counts_views: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not counts_views:
        monkeypatch.delattr(torch._C, "_storage_Use_Count", raising=False)
    model = FlatModel(network, SHAPES)
    with model.updating(aligned_zeros(SIZE)):
        view = model.parameters[-1][:2]
    with model.updating(np.ones(SIZE, dtype=np.float32)):
        assert view.tolist() == [1, 1]


def test_bfloat16_matches_a_plain_autocast_loop() -> None:
    inputs, targets = images(12)
    splits = dict.fromkeys(("train", "test"), DataSplit(inputs, targets))
    loaded = LoadedTorchTask(
        name="images", splits=splits, module_factory=network, shapes=SHAPES, prepare=identity, batch=3
    )
    learner = loaded.learner(np.arange(12), Sgd(lr=0.1, batch=4, precision="bfloat16"))
    learner.x[:] = loaded.initial(3)
    plain = loaded.module(learner.x)
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for batch in np.random.default_rng(0).permutation(12).reshape(3, 4):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = cross_entropy(plain(torch.from_numpy(inputs[batch])), torch.from_numpy(targets[batch]))
        loss.backward()
        optimizer.step()
    learner.train(3, np.random.default_rng(0))
    np.testing.assert_allclose(learner.x, flatten(plain.state_dict(), SHAPES), atol=1e-7)


def test_initial_model_matches_torch_initialization() -> None:
    model = FlatModel(network, SHAPES)
    model.load(draw_initial_model(network, SHAPES, 7))
    torch.manual_seed(7)
    for name, value in network().state_dict().items():
        assert torch.equal(value, model.module.state_dict()[name])


def test_unsupported_modules_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"shapes\(\) returns"):
        FlatModel(lambda: nn.Linear(2, 3), (("weight", (3, 2)), ("bias", (2,))))
    with pytest.raises(ConfigError, match="float32"):
        FlatModel(lambda: nn.Linear(2, 3).double(), (("weight", (3, 2)), ("bias", (3,))))
    with pytest.raises(ConfigError, match=r"shapes\(\) returns"):
        FlatModel(lambda: nn.Linear(2, 3).requires_grad_(False), (("weight", (3, 2)), ("bias", (3,))))


def test_evaluation_weights_all_samples_equally() -> None:
    inputs, targets = images(10)
    loaded = LoadedTorchTask(
        name="images",
        splits={"train": DataSplit(inputs, targets), "test": DataSplit(inputs, targets)},
        module_factory=network,
        shapes=SHAPES,
        prepare=identity,
        batch=3,
    )
    x = loaded.initial(3)
    before = x.tobytes()
    chosen = np.array([0, 2, 3, 5, 7, 8, 9])  # 7 samples in batches of 3, so the last batch has one
    metrics = loaded.evaluate(x, "test", chosen)
    loaded._load_model(x)
    output = plain_copy(loaded._flat_model)(torch.from_numpy(inputs[chosen]))
    losses = cross_entropy(output, torch.from_numpy(targets[chosen]), reduction="none")
    assert metrics["loss"] == pytest.approx(losses.mean().item(), rel=1e-6)
    assert metrics["acc"] == (output.argmax(1).numpy() == targets[chosen]).mean()
    mean_of_batch_means = np.mean([losses[:3].mean().item(), losses[3:6].mean().item(), losses[6].item()])
    assert abs(metrics["loss"] - mean_of_batch_means) > 1e-3
    assert x.tobytes() == loaded._flat_model.x.tobytes() == before
