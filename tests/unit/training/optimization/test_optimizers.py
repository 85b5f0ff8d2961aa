"""Tests of torch's optimizers and learning-rate schedules when several nodes share one module."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from decentral import task
from decentral.errors import ConfigError
from decentral.training.interfaces import Sgd, TorchClass, size_of
from decentral.training.optimization.optimizer_state import with_exchanged_state
from decentral.training.optimization.optimizers import Schedule, check_optimizer
from decentral.training.randomness.rng_state import derive_seed

STEPS = 10


def learning_rates(name: str, **settings: Any) -> list[float]:
    """Return a schedule's learning rates for ``2 * STEPS`` steps, which is past the end of most schedules."""
    schedule = Schedule(Sgd(lr=0.5, batch=1, momentum=0.9, schedule=TorchClass(name, settings)))
    return [schedule.settings_at(step)["lr"] for step in range(2 * STEPS)]


@pytest.mark.parametrize("strategy", ["cos", "linear"])
@pytest.mark.parametrize("length", [{"total_steps": STEPS}, {"epochs": 2, "steps_per_epoch": STEPS // 2}])
def test_one_cycle_keeps_its_final_learning_rate(strategy: str, length: dict[str, int]) -> None:
    """The rate rises from max_lr / 25 for 30 % of the steps, then falls to 1e-4 of its initial value."""
    values = learning_rates("OneCycleLR", max_lr=1.0, anneal_strategy=strategy, **length)
    np.testing.assert_allclose([values[0], values[2]], [0.04, 1.0])
    np.testing.assert_allclose(values[STEPS - 1 :], 0.04 / 1e4)


@pytest.mark.parametrize(
    ("name", "settings", "last"),
    [
        ("LinearLR", {"start_factor": 1.0, "end_factor": 0.2, "total_iters": STEPS}, 0.1),
        ("PolynomialLR", {"total_iters": STEPS, "power": 2.0}, 0.0),
        ("ConstantLR", {"factor": 0.1, "total_iters": STEPS}, 0.5),
        ("MultiStepLR", {"milestones": [3, STEPS]}, 0.005),
    ],
)
def test_finite_schedules_keep_their_final_learning_rate(
    name: str, settings: dict[str, Any], last: float
) -> None:
    np.testing.assert_allclose(learning_rates(name, **settings)[STEPS:], last, atol=1e-12)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("OneCycleLR", {"max_lr": 1.0, "total_steps": 10, "pct_start": 0.1}),  # the first phase is empty
        ("StepLR", {"step_size": 0}),
        ("CosineAnnealingLR", {"T_max": 0}),
    ],
)
def test_schedules_that_divide_by_zero_are_refused(name: str, settings: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=re.escape("by zero")):
        check_optimizer(Sgd(lr=0.5, batch=1, momentum=0.9, schedule=TorchClass(name, settings)))


class LayerDropModel(nn.Module):
    """A model with LayerDrop: every step uses one randomly chosen layer."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(4, 4) for _ in range(3))
        self.head = nn.Linear(4, 2)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        output: torch.Tensor = self.head(self.layers[int(torch.randint(3, ()))](rows).relu())
        return output


RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
OPTIMIZERS = {
    "AdamW": {"weight_decay": 0.3},
    "SGD": {"momentum": 0.9, "weight_decay": 0.1, "dampening": 0.5},
    "Rprop": {},
    "NAdam": {},
}


def make_task() -> Any:
    return task(model=LayerDropModel, train=(X, Y), test=(X, Y))()


def train_with_torch(start: np.ndarray, name: str, steps: Sequence[int]) -> np.ndarray:
    """Train with plain torch and return the flat model.

    ``steps`` holds the number of steps in each round. Every round has its own seed.
    """
    module = LayerDropModel()
    nn.utils.vector_to_parameters(torch.from_numpy(start.copy()), module.parameters())
    optimizer = getattr(torch.optim, name)(module.parameters(), lr=0.02, **OPTIMIZERS[name])
    for number, count in enumerate(steps):
        rng = np.random.default_rng(number)
        torch.manual_seed(derive_seed(rng))
        for rows in rng.permutation(30)[: 8 * count].reshape(count, 8):
            optimizer.zero_grad()
            nn.functional.cross_entropy(
                module(torch.from_numpy(X[rows])), torch.from_numpy(Y[rows])
            ).backward()
            optimizer.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach().numpy()


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("state", ["keep", "exchange"])
def test_optimizer_does_not_update_skipped_layers(name: str, state: Any) -> None:
    """This holds even if another node used the module in between, or another learner resumes training."""
    sgd = Sgd(lr=0.02, batch=8, optimizer=TorchClass(name, OPTIMIZERS[name]), optimizer_state=state)
    custom_task = with_exchanged_state(make_task(), sgd) if state == "exchange" else make_task()
    loaded, d, steps = custom_task.load(), size_of(make_task().shapes()), [1, 1, 3, 3]
    other, learner, later = (loaded.learner(rows, sgd) for rows in (np.arange(30, 60), *[np.arange(30)] * 2))
    learner.x[:] = start = loaded.initial(1)
    other.x[:] = loaded.initial(2)
    shapes = {key: value.shape for key, value in learner.state().items()}
    for number, count in enumerate(steps):
        other.train(3, np.random.default_rng(100 + number))
        learner.train(count, np.random.default_rng(number))
        assert state == "exchange" or {key: value.shape for key, value in learner.state().items()} == shapes
        later.restore(learner.state())
        later.x[:] = learner.x
        learner, later = later, learner
    np.testing.assert_allclose(learner.x[:d], train_with_torch(start[:d], name, steps), atol=1e-6)


@pytest.mark.slow
def test_reset_optimizer_state_behaves_like_a_new_optimizer() -> None:
    """A reset restores zeros, but Rprop and some other optimizers have a nonzero initial state."""
    for name, settings in OPTIMIZERS.items():
        sgd = Sgd(lr=0.02, batch=8, optimizer=TorchClass(name, settings))
        loaded = make_task().load()
        learner = loaded.learner(np.arange(30), sgd)
        learner.train(3, np.random.default_rng(5))
        learner.restore({key: np.zeros_like(value) for key, value in learner.state().items()})
        learner.x[:] = loaded.initial(1)
        learner.train(3, np.random.default_rng(0))
        np.testing.assert_allclose(
            learner.x, train_with_torch(loaded.initial(1), name, [3]), atol=1e-6, err_msg=name
        )


@pytest.mark.parametrize(
    "extra_state", [{}, {"untouched": np.zeros(8, dtype=np.bool_)}], ids=["alone", "in a slot"]
)
def test_optimizer_state_of_the_first_release_can_be_resumed(extra_state: dict[str, np.ndarray]) -> None:
    """Checkpoints of the first release have no ``untouched`` flags. A trainer's slot then holds zeros."""
    loaded, sgd = make_task().load(), Sgd(lr=0.02, batch=8, optimizer=TorchClass("AdamW", {}))
    first, second = (loaded.learner(np.arange(30), sgd) for _ in range(2))
    first.x[:] = loaded.initial(1)
    first.train(12, np.random.default_rng(0))
    state = first.state()
    assert not state.pop("untouched").any()
    second.x[:] = first.x
    second.restore(state | extra_state)
    for learner in (first, second):
        learner.train(3, np.random.default_rng(1))
    assert first.x.tobytes() == second.x.tobytes()
