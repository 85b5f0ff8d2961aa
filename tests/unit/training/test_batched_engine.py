"""Tests of the batched engine: models in one step are independent and match plain SGD up to rounding."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Sequence

import numpy as np
import pytest
import torch
from torch import nn

from decentral.seeding import Seeds
from decentral.tasks.images import Digits
from decentral.training.batches import splits_from_arrays
from decentral.training.engines.batched import MAX_BATCHED_MULTIPLICATIONS, BatchedEngine, BatchedLearner
from decentral.training.engines.eager import EagerLearner
from decentral.training.flat_model import FlatModel
from decentral.training.interfaces import Sgd
from decentral.training.losses_and_metrics import cross_entropy
from decentral.training.torch_task import LoadedTorchTask

NODES = 5


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)  # as in a trainer


@pytest.fixture(scope="module")
def digits() -> LoadedTorchTask:
    return load_uncompiled()


def load_uncompiled() -> LoadedTorchTask:
    loaded = Digits().load()
    loaded.compiled = False
    return loaded


def make_learners(task: LoadedTorchTask, sgd: Sgd) -> list[BatchedLearner]:
    """Return learners with shards of different sizes, so that their last batches of an epoch differ too."""
    node_learners = [task.learner(np.arange(40 * i, 40 * i + 30 + i), sgd) for i in range(NODES)]
    for i, learner in enumerate(node_learners):
        learner.x[:] = task.initial(i)
    return node_learners


def rng(node: int) -> np.random.Generator:
    return Seeds(1).rng("batch", node)


def train_groups(task: LoadedTorchTask, sgd: Sgd, groups: Sequence[Sequence[int]]) -> list[bytes]:
    """Train each group of nodes together in two calls, and return the bytes of all models."""
    node_learners = make_learners(task, sgd)
    for steps in (7, 4):
        for group in groups:
            node_learners[group[0]].train_together(
                [node_learners[i] for i in group], steps, [rng(i) for i in group]
            )
    return [learner.x.tobytes() for learner in node_learners]


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"momentum": 0.9, "weight_decay": 0.01}])
def test_result_does_not_depend_on_which_nodes_are_batched_together(
    digits: LoadedTorchTask, more: dict[str, float]
) -> None:
    sgd = Sgd(lr=0.05, batch=8, **more)
    alone = train_groups(digits, sgd, [[i] for i in range(NODES)])
    assert train_groups(digits, sgd, [range(NODES)]) == alone
    assert train_groups(digits, sgd, [[4, 0], [2, 1, 3]]) == alone


@pytest.mark.slow
def test_traced_step_is_bit_identical_to_the_untraced_step(
    digits: LoadedTorchTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    sgd = Sgd(lr=0.05, batch=8)
    before = train_groups(digits, sgd, [range(NODES)])
    monkeypatch.setattr(BatchedEngine, "_gradients", BatchedEngine._differentiate)
    assert train_groups(load_uncompiled(), sgd, [range(NODES)]) == before


@pytest.mark.slow
def test_tracing_a_step_does_not_import_sympy() -> None:
    program = """
import sys, numpy as np
from decentral.training.interfaces import Sgd
from decentral.training.flat_model import FlatModel
from decentral.tasks.images import Digits

loaded = Digits().load()
loaded.compiled = False
learner = loaded.learner(np.arange(40), Sgd(lr=0.05, batch=8))
learner.train_together([learner, learner], 1, [np.random.default_rng(1)] * 2)
sys.exit("sympy" in sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("classes", [2, 10, 100])
def test_single_sample_loss_is_bit_identical_to_torch(classes: int) -> None:
    outputs, target = 5.0 * torch.randn(1, classes, generator=torch.manual_seed(1)), torch.tensor([1])
    results = []
    for loss in (cross_entropy, nn.functional.cross_entropy):
        leaf = outputs.clone().requires_grad_()
        value = loss(leaf, target)
        results.append([value.detach(), *torch.autograd.grad(value, leaf)])
    assert all(map(torch.equal, *results))


def test_batched_engine_matches_the_eager_engine(
    digits: LoadedTorchTask, monkeypatch: pytest.MonkeyPatch
) -> None:
    sgd = Sgd(lr=0.05, batch=8, momentum=0.9, weight_decay=0.01)
    together = make_learners(digits, sgd)
    losses = together[0].train_together(together, 9, [rng(i) for i in range(NODES)])
    monkeypatch.setitem(MAX_BATCHED_MULTIPLICATIONS, "cpu", 0)
    for i, learner in enumerate(make_learners(load_uncompiled(), sgd)):
        assert isinstance(learner, EagerLearner)
        assert learner.train(9, rng(i)) == pytest.approx(losses[i], rel=1e-4)
        np.testing.assert_allclose(together[i].x, learner.x, rtol=1e-3, atol=1e-5)


def load_network(network: Callable[[], nn.Module]) -> LoadedTorchTask:
    """Return a task that trains ``network`` without compiling it, on 20 features and 4 classes."""
    inputs = np.random.default_rng(0).standard_normal((256, 20)).astype(np.float32)
    arrays = {"train_inputs": inputs, "train_labels": np.arange(256) % 4}
    arrays |= {"test_inputs": inputs, "test_labels": np.arange(256) % 4}
    shapes = tuple((name, tuple(value.shape)) for name, value in network().named_parameters())
    task = LoadedTorchTask(
        name="own",
        splits=splits_from_arrays(arrays),
        module_factory=network,
        shapes=shapes,
        prepare=lambda batch: batch,
        batch=64,
    )
    task.compiled = False
    return task


def uses_batched_engine(network: Callable[[], nn.Module]) -> bool:
    return isinstance(load_network(network).learner(np.arange(64), Sgd(lr=0.1, batch=8)), BatchedLearner)


def test_only_small_deterministic_models_are_batched() -> None:
    assert uses_batched_engine(lambda: nn.Linear(20, 4))
    assert not uses_batched_engine(lambda: nn.Sequential(nn.Linear(20, 4), nn.Dropout(0.5))), (
        "the model uses random numbers"
    )
    layers = nn.Linear(20, 2000), nn.Linear(2000, 2000), nn.Linear(2000, 4)
    assert not uses_batched_engine(lambda: nn.Sequential(*layers)), "the model is too large"


def test_number_of_batched_models_is_padded_to_a_power_of_two() -> None:
    model = FlatModel(lambda: nn.Linear(2, 2), (("weight", (2, 2)), ("bias", (2,))))
    engine = BatchedEngine(model, nn.functional.cross_entropy, nn.Identity())
    assert [engine.slots_for(count) for count in (1, 2, 3, 4, 5, 16, 17)] == [2, 2, 4, 4, 8, 16, 32]


@pytest.mark.parametrize(
    ("smallest_stack", "slot", "lanes"), [(2, 1, None), (4, 0, None), (16, 0, 8), (32, 31, 16), (64, 0, 32)]
)
def test_one_changed_bit_in_a_gradient_limits_the_stack_or_turns_batching_off(
    smallest_stack: int, slot: int, lanes: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The simulated processor rounds one slot differently, in every stack of at least a certain size."""
    compute = BatchedEngine._gradients

    def compute_with_other_rounding(engine: BatchedEngine, *tensors: torch.Tensor) -> list[torch.Tensor]:
        losses, weight, bias = compute(engine, *tensors)
        if len(losses) >= smallest_stack:
            bias[slot] = torch.nextafter(bias[slot], torch.tensor(1.0))
        return [losses, weight, bias]

    monkeypatch.setattr(BatchedEngine, "_gradients", compute_with_other_rounding)
    task = load_network(lambda: nn.Linear(20, 4))
    learner = task.learner(np.arange(64), Sgd(lr=0.1, batch=8))
    assert (learner.lanes if isinstance(learner, BatchedLearner) else None) == lanes


@pytest.mark.parametrize("width", [5, 10, 25, 50])
def test_a_sigmoid_is_batched_only_if_the_groups_do_not_matter(width: int) -> None:
    """torch computes the last values of a sigmoid with other code, which rounds some of them differently."""
    task = load_network(lambda: nn.Sequential(nn.Linear(20, width), nn.Sigmoid(), nn.Linear(width, 4)))
    sgd = Sgd(lr=0.5, batch=2)
    assert isinstance(make_learners(task, sgd)[0], EagerLearner) or (
        train_groups(task, sgd, [[i] for i in range(NODES)])
        == train_groups(task, sgd, [[0, 1], [2, 3], [4]])
        == train_groups(task, sgd, [[1, 0], [3, 2], [4]])
        == train_groups(task, sgd, [range(NODES)])
    )


class ShiftsItsInput(nn.Linear):
    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return super().forward(inputs.sub_(1))


def test_a_module_that_changes_its_input_does_so_once_in_the_first_step() -> None:
    """The first step of each stack size is traced and then replayed."""
    task = load_network(lambda: ShiftsItsInput(20, 4))
    learners = [task.learner(np.arange(8), Sgd(lr=0.1, batch=8)) for _ in range(NODES)]
    for learner in learners:
        learner.x[:] = task.initial(0)
    weight, bias = np.split(task.initial(0), [80])
    inputs = np.random.default_rng(0).standard_normal((8, 20))
    outputs = torch.from_numpy((inputs - 1) @ weight.reshape(4, 20).T + bias)
    expected = nn.functional.cross_entropy(outputs, torch.arange(8) % 4).item()
    losses = learners[0].train_together(learners, 1, [rng(i) for i in range(NODES)])
    assert losses == pytest.approx([expected] * NODES, rel=1e-5)
