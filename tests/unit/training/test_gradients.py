"""The gradients and losses of single batches, compared with plain PyTorch for every kind of learner."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from decentral import FloatArray, aligned_zeros
from decentral.seeding import Seeds
from decentral.tasks.movielens import LoadedMovieLens, Ratings
from decentral.training.interfaces import Sgd, TorchClass
from decentral.training.optimization.optimizer_state import with_exchanged_state
from tests.support import gradient_models
from tests.support.gradient_models import INPUTS, MODELS, TARGETS

pytestmark = pytest.mark.slow

SHARD = np.arange(3, 43, 2)
SAMPLES = np.array([7, 0, 19, 4, 11])
SGD = Sgd(lr=0.1, batch=8, momentum=0.9, weight_decay=0.5)
"""Settings that must not affect a gradient. The batch size is larger than that of ``SAMPLES``."""
CLIPPED = replace(SGD, clip_norm=1e-3)
ADAM = Sgd(lr=0.1, batch=8, optimizer=TorchClass("AdamW", {"weight_decay": 0.5}))


def create_learner(task: Any, engine: str, sgd: Sgd) -> Any:
    loaded = task.load()
    loaded.compiled = engine == "compiled"
    assert loaded.engine(sgd, {8, 4}).name == engine
    learner = loaded.learner(SHARD, sgd)
    learner.x[:] = loaded.initial(1)
    return learner


def copy_aligned(x: FloatArray) -> FloatArray:
    result = aligned_zeros(len(x))
    result[:] = x
    return result


def to_vector(tensors: dict[str, Any], task: Any) -> FloatArray:
    """Flatten tensors into the documented layout, with convolutions as (out, height, width, in)."""
    pieces = []
    for name, shape in (*task.shapes(), *task.personal()):
        value = torch.zeros(shape) if tensors.get(name) is None else tensors[name].detach().float()
        pieces.append((value.permute(0, 2, 3, 1) if value.ndim == 4 else value).flatten())
    return torch.cat(pieces).numpy()


def build_reference(name: str) -> torch.nn.Module:
    with torch.random.fork_rng():
        torch.manual_seed(5)
        return MODELS[name]()


@pytest.mark.parametrize(
    ("name", "engine", "sgd"),
    [
        ("CONVOLUTION", "compiled", CLIPPED),
        ("CONVOLUTION", "batched", SGD),
        ("CONVOLUTION", "eager", CLIPPED),
        ("BATCH_NORM", "compiled", ADAM),
        ("BATCH_NORM", "eager", SGD),
        ("HALF", "eager", SGD),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_gradient_loss_and_statistics_equal_those_of_pytorch(name: str, engine: str, sgd: Sgd) -> None:
    task, module = getattr(gradient_models, name)(), build_reference(name)
    learner = create_learner(task, engine, sgd)
    learner.train(2, Seeds(0).rng("batch"))
    model, state, x = learner.x.copy(), learner.state(), to_vector(module.state_dict(), task)
    dtype = next(module.parameters()).dtype
    inputs, targets = torch.from_numpy(INPUTS[SHARD[SAMPLES]]), torch.from_numpy(TARGETS[SHARD[SAMPLES]])
    expected_loss = cross_entropy(module(inputs.to(dtype)), targets)
    expected_loss.backward()
    expected = to_vector({key: value.grad for key, value in module.named_parameters()}, task)

    scratch = copy_aligned(x)
    loss, gradient = learner.gradient(scratch, SAMPLES, 0)

    tolerance = 1e-2 if name == "HALF" else 1e-5
    assert loss == pytest.approx(expected_loss.item(), rel=tolerance)
    assert learner.loss(copy_aligned(x), SAMPLES, 0) == loss
    np.testing.assert_allclose(gradient, expected, atol=tolerance * abs(expected).max())
    statistics = [index for start, stop in learner.statistics for index in range(start, stop)]
    assert len(statistics) == (11 if name == "BATCH_NORM" else 0)
    assert not gradient[statistics].any()
    np.testing.assert_allclose(
        scratch[statistics], to_vector(module.state_dict(), task)[statistics], atol=1e-6
    )
    np.testing.assert_array_equal(learner.x, model)
    np.testing.assert_equal(learner.state(), state)


@pytest.mark.parametrize("engine", ["compiled", "eager"])
def test_dropout_gradient_equals_that_of_pytorch_with_the_same_mask(engine: str) -> None:
    task, module = gradient_models.DROPOUT(), build_reference("DROPOUT")
    learner, x = create_learner(task, engine, SGD), to_vector(module.state_dict(), task)
    (loss, gradient), again, other = (
        learner.gradient(copy_aligned(x), SAMPLES[:1], seed) for seed in (4, 4, 6)
    )
    mask = gradient[:40] != 0  # With one sample, the weights of dropped inputs have no gradient.
    assert 5 < mask.sum() < 35
    inputs = torch.from_numpy(INPUTS[SHARD[SAMPLES[:1]]].reshape(1, 40) * mask * 2)
    expected_loss = cross_entropy(module[2](inputs), torch.from_numpy(TARGETS[SHARD[SAMPLES[:1]]]))
    expected_loss.backward()
    expected = to_vector({key: value.grad for key, value in module.named_parameters()}, task)
    np.testing.assert_allclose(gradient, expected, atol=1e-5)
    assert loss == pytest.approx(expected_loss.item(), rel=1e-5)
    assert learner.loss(copy_aligned(x), SAMPLES[:1], 4) == loss
    np.testing.assert_array_equal(again[1], gradient)
    assert ((other[1][:40] != 0) != mask).any()


@pytest.mark.parametrize(("name", "engine"), [("DROPOUT", "compiled"), ("NOISY", "eager")])
def test_gradients_do_not_change_later_training(name: str, engine: str) -> None:
    plain, probed = (create_learner(getattr(gradient_models, name)(), engine, SGD) for _ in range(2))
    rngs = Seeds(0).rng("batch"), Seeds(0).rng("batch")
    for _ in range(2):
        first, second = (probed.gradient(copy_aligned(probed.x), SAMPLES, 2) for _ in range(2))
        np.testing.assert_equal(first, second)
        assert probed.loss(copy_aligned(probed.x), SAMPLES, 8) != first[0]
        assert plain.train(2, rngs[0]) == probed.train(2, rngs[1])
    np.testing.assert_array_equal(probed.x, plain.x)


def test_exchanged_optimizer_state_has_no_gradient() -> None:
    task, sgd = gradient_models.BATCH_NORM(), replace(SGD, optimizer_state="exchange")
    wrapped = with_exchanged_state(task, sgd)
    plain, exchanging = create_learner(task, "eager", SGD), create_learner(wrapped, "eager", sgd)
    exchanging.x[wrapped.state_slice] = 3
    x, x_with_state = copy_aligned(plain.x), copy_aligned(exchanging.x)
    expected_loss, expected = plain.gradient(x, SAMPLES, 0)
    assert exchanging.loss(copy_aligned(exchanging.x), SAMPLES, 0) == expected_loss
    loss, gradient = exchanging.gradient(x_with_state, SAMPLES, 0)
    assert loss == expected_loss
    np.testing.assert_array_equal(np.delete(gradient, wrapped.state_slice), expected)
    np.testing.assert_array_equal(np.delete(x_with_state, wrapped.state_slice), x)
    untrained = [index for start, stop in exchanging.statistics for index in range(start, stop)]
    assert untrained == np.flatnonzero(gradient == 0).tolist()
    assert set(range(wrapped.state_slice.start, wrapped.state_slice.stop)) <= set(untrained)


@pytest.mark.parametrize("compiled", [True, False])
def test_matrix_factorization_gradient_equals_that_of_pytorch(compiled: bool) -> None:
    rng = np.random.default_rng(0)
    ratings = Ratings(rng.integers(3, size=44), rng.integers(4, size=44), rng.random(44, dtype=np.float32))
    shapes = ("items.weight", (4, 2)), ("users.weight", (3, 2))
    learner = LoadedMovieLens({"train": ratings}, shapes, (0, 1), compiled).learner(
        SHARD, Sgd(lr=0.1, batch=8)
    )
    x = torch.tensor(rng.standard_normal(14), dtype=torch.float32, requires_grad=True)
    users, items, values = map(torch.from_numpy, ratings.take(SHARD[SAMPLES]))
    expected = (((x[8:].view(3, 2)[users] * x[:8].view(4, 2)[items]).sum(1) - values) ** 2).mean()
    expected.backward()
    loss, gradient = learner.gradient(x.detach().numpy(), SAMPLES, 0)
    assert loss == learner.loss(x.detach().numpy(), SAMPLES, 0) == pytest.approx(expected.item(), rel=1e-5)
    np.testing.assert_allclose(gradient, x.grad.numpy(), atol=1e-5)

    learner.x[:], stream = x.detach().numpy(), Seeds(0).rng("batch")
    second_batch = Seeds(0).rng("batch").permutation(len(SHARD))[8:16]
    expected_model = learner.x - 0.1 * learner.gradient(learner.x.copy(), second_batch, 0)[1]
    learner.skip(1, stream)
    learner.train(1, stream)
    np.testing.assert_allclose(learner.x, expected_model, atol=1e-6)
