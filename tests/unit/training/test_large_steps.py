"""The size limits of the compiler, and the comparison of long steps with PyTorch."""

from functools import partial
from unittest.mock import Mock

import pytest
from torch import nn

from decentral.training.engines import selection
from decentral.training.engines.compiled import CompiledEngine
from decentral.training.engines.verification import Reference, _split_by_tensor
from decentral.training.interfaces import Sgd
from tests.bench.ordinary_models import MODELS, Model, normal

pytestmark = pytest.mark.slow


def choose_engine(model, batch=8):
    return model.create_task(64, 8)().load().engine(Sgd(lr=0.1, batch=batch), {batch})


def make_mlp(width, activation=nn.ReLU):
    return Model(
        lambda: nn.Sequential(nn.Linear(989, width), activation(), nn.Linear(width, 10)), normal(989)
    )


def plant_error(monkeypatch, model, name, factor):
    """Let compiled steps multiply the gradient of the tensor ``name`` by ``factor``."""
    task = model.create_task(64, 8)()
    shapes = *task.shapes(), *task.personal()
    real = CompiledEngine.train

    def train(self, *arguments):
        losses = real(self, *arguments)
        dict(_split_by_tensor(self.gradient, shapes))[name] *= factor
        return losses

    monkeypatch.setattr(CompiledEngine, "train", train)


@pytest.mark.parametrize(
    ("width", "batch", "reason"), [(5001, 8, "more than 5,000,000 parameters"), (1001, 10**6, "batches of")]
)
def test_a_large_step_is_not_compiled(width, batch, reason):
    loaded = make_mlp(width).create_task(64, 8)().load()
    assert reason in loaded.engine(Sgd(lr=0.1, batch=batch, clip_norm=1.0), {64}).reason


@pytest.mark.parametrize("factor", [1, 1.01])
def test_the_outcome_of_a_long_comparison_is_cached(factor, tmp_path, monkeypatch):
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path))
    monkeypatch.setattr(selection, "_LONG_STEP_VALUES", 0)
    plant_error(monkeypatch, make_mlp(4), "0.weight", factor)
    first = choose_engine(make_mlp(4))
    assert (first.name == "compiled") == (factor == 1)

    compare = Mock(return_value="a new outcome")
    monkeypatch.setattr(Reference, "compare_training", compare)
    monkeypatch.setattr(selection.FastEngines, "get_batched", Mock(return_value=None))
    assert choose_engine(make_mlp(4)).reason == first.reason
    assert "a new outcome" in choose_engine(make_mlp(4, partial(nn.LeakyReLU, 0.2))).reason


@pytest.mark.exhaustive(reason="only a deep model has enough rounding errors, and it compiles slowly")
@pytest.mark.parametrize("name", [None, "0.0.weight", "9.1.0.weight", "19.2.weight"])
def test_a_deep_model_fails_the_comparison_only_with_a_wrong_gradient(name, monkeypatch):
    if name is None:
        assert choose_engine(MODELS["mobilenet-v2"]) == ("compiled", None)
        return
    monkeypatch.setattr(selection, "code_folder", lambda: None)
    plant_error(monkeypatch, MODELS["mobilenet-v2"], name, 1.05)
    assert f"the gradient of {name} differs" in choose_engine(MODELS["mobilenet-v2"]).reason
