"""Tests that a module's random numbers depend only on the seed, node and round, and affect nothing else."""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import pytest
import torch

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.run_folder.folder import JobFolder
from decentral.seeding import Seeds
from decentral.training.flat_model import FlatModel
from decentral.training.interfaces import Sgd
from decentral.training.randomness.rng_state import RngScope
from decentral.training.torch_task import LoadedTorchTask
from tests.support.dropout_task import SHAPES, Dropping, network
from tests.support.harness import arm, run
from tests.support.resumed_runs import read_reproducible_output, run_or_resume

ARM = arm(
    nodes=4,
    data={"name": "tests.support.dropout_task:Dropping", "partition": {"name": "iid"}},
    topology={"name": "regular", "settings": {"degree": 2}},
    train={"lr": 0.05, "batch": 8, "local_steps": 2},
    evaluate={"samples": 50},
)


@pytest.fixture(scope="module")
def loaded() -> LoadedTorchTask:
    torch.set_num_threads(1)  # as in a node
    return Dropping().load()


def draw_numbers() -> list[float]:
    """Return the next numbers of the global generators of torch, Python and numpy (two from numpy)."""
    return [torch.rand(1).item(), random.random(), np.random.rand(), np.random.randint(99)]


def seed_all() -> None:
    torch.manual_seed(5)
    random.seed(5)
    np.random.seed(5)


def train_model(loaded: LoadedTorchTask, *calls: int, rng: np.random.Generator) -> bytes:
    learner = loaded.learner(np.arange(50), Sgd(lr=0.05, batch=8))
    learner.x[:] = loaded.initial(1)
    for steps in calls:
        learner.train(steps, rng)
    return learner.x.tobytes()


def test_global_generators_are_left_as_they_were(loaded: LoadedTorchTask) -> None:
    expected = []
    for used in (False, True):
        seed_all()
        if used:
            train_model(loaded, 3, 2, rng=np.random.default_rng(1))
            loaded.evaluate(loaded.initial(1), "test")
            FlatModel(network, SHAPES)
        expected.append(draw_numbers())
    assert expected[0] == expected[1]


def test_rng_state_depends_on_its_seed_and_continues_across_uses() -> None:
    uninterrupted, interrupted, other = RngScope(3), RngScope(3), RngScope(4)
    with uninterrupted:
        expected = draw_numbers()[:3] + draw_numbers()
    with interrupted:
        first = draw_numbers()[:3]
    seed_all()
    with interrupted:
        second = draw_numbers()
    with other:
        assert draw_numbers()[:3] != first
    assert first + second == expected
    assert len({round(number, 6) for number in first}) == 3
    interrupted.restart(3)
    with interrupted:
        assert draw_numbers()[:3] == first


def test_training_depends_only_on_the_given_generator(loaded: LoadedTorchTask) -> None:
    def rng(round_: int) -> np.random.Generator:
        return Seeds(1).rng("node/batch", 0, round_)

    first = train_model(loaded, 20, rng=rng(0))
    seed_all()
    assert train_model(loaded, 20, rng=rng(0)) == first != train_model(loaded, 20, rng=rng(1))
    assert train_model(loaded, 3, 5, 12, rng=rng(0)) == first  # one round, split into several calls


@pytest.mark.parametrize("always", [False, True])
def test_evaluation_is_deterministic(always: bool) -> None:
    loaded = Dropping(always=always).load()
    x = loaded.initial(1)
    assert len({tuple(loaded.evaluate(x, "test").items()) for _ in range(4)}) == 1


def test_evaluation_uses_eval_mode_and_restores_the_modes(loaded: LoadedTorchTask) -> None:
    test, module = loaded._splits["test"], loaded._flat_model.module
    module.train()
    module.get_submodule("last").eval()
    modes = [part.training for part in module.modules()]
    scores = loaded.evaluate(loaded.initial(1), "test", np.arange(50))
    assert [part.training for part in module.modules()] == modes
    loaded._load_model(loaded.initial(1))
    with torch.no_grad():
        output = module.eval()(torch.from_numpy(test.inputs[np.arange(50)]).flatten(1))
    module.train()
    assert scores["acc"] == (output.argmax(1).numpy() == test.labels[:50]).mean()


@pytest.mark.slow
def test_runs_of_one_seed_agree_inline_and_on_processes(tmp_path: Path) -> None:
    executor = ClusterExecutor()
    executor.start()
    try:
        processes = run(ARM, tmp_path / "processes", executor=executor)
    finally:
        executor.close()
    seed_all()
    inline = run(ARM, tmp_path / "inline")
    assert inline.models.tobytes() == processes.models.tobytes()
    assert inline.column("evaluation", "test_acc") == processes.column("evaluation", "test_acc")


@pytest.mark.slow
def test_resumed_run_draws_the_same_random_numbers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = ARM.model_copy(update={"checkpoint": ARM.checkpoint.model_copy(update={"every": 1})})
    uninterrupted, killed = JobFolder(tmp_path / "whole"), JobFolder(tmp_path / "killed")
    count = run_or_resume(settings, uninterrupted, monkeypatch)
    assert count
    assert run_or_resume(settings, killed, monkeypatch, kill_at=count // 2) is None
    assert run_or_resume(settings, killed, monkeypatch)
    assert read_reproducible_output(killed) == read_reproducible_output(uninterrupted)
