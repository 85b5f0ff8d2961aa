"""``train.threads``: against plain PyTorch, on both executors, after a fork and after a resume."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from decentral.errors import PreflightError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.local import load_learning
from decentral.training.devices import threads as threads_module
from decentral.training.devices.threads import threads_scope
from decentral.training.interfaces import Sgd
from tests.support.gradient_algorithms import make_arm
from tests.support.harness import run
from tests.support.resumed_runs import assert_resume_is_identical
from tests.support.threaded_task import INPUTS, LOG_VARIABLE, MODULE, TARGETS


def make_threaded_arm(threads: int, task: str = "SENSITIVE", **tables: Any) -> Arm:
    """Return an arm whose two nodes call ``node.train``, ``node.gradient`` and ``node.loss``."""
    defaults = {
        "data": {"name": f"{MODULE}:{task}", "partition": {"name": "iid"}},
        "train": {"batch": 16, "local_steps": 4, "threads": threads, "compile": False},
        "run": {"max_rounds": 2},
    }
    return make_arm("Everything", **(defaults | tables))


@contextmanager
def plain_threads(count: int, mode: str = "error") -> Iterator[None]:
    previous = torch.get_num_threads()
    torch.set_num_threads(count)
    torch.set_deterministic_debug_mode(mode)
    try:
        yield
    finally:
        torch.set_deterministic_debug_mode("default")
        torch.set_num_threads(previous)


@pytest.mark.slow
def test_steps_equal_plain_pytorch_with_as_many_threads() -> None:
    learning = load_learning(compose_job(make_threaded_arm(3), 1).training, {})
    learner = learning.learner(0)
    shard = learning.shards[0]
    batch = np.random.default_rng(0).permutation(shard)[:16]

    def step_plainly(threads: int) -> dict[str, torch.Tensor]:
        module = learning.loaded.module(learning.common)
        with plain_threads(threads):
            cross_entropy(
                module(torch.from_numpy(INPUTS[batch])), torch.from_numpy(TARGETS[batch])
            ).backward()
            torch.optim.SGD(module.parameters(), lr=0.05).step()
        return {name: value.grad for name, value in module.named_parameters()} | {
            f"new {name}": value.detach() for name, value in module.named_parameters()
        }

    samples = np.array([shard.tolist().index(each) for each in batch])
    with plain_threads(1, "default"):
        _, gradient = learner.gradient(learning.common.copy(), samples, 0)
        learner.x[:] = learning.common
        learner.train(1, np.random.default_rng(0))
        assert torch.get_num_threads() == 1
        assert not torch.are_deterministic_algorithms_enabled()
    actual = learning.loaded.module(gradient).state_dict() | {
        f"new {name}": value for name, value in learning.loaded.module(learner.x).state_dict().items()
    }
    torch.testing.assert_close(actual, step_plainly(3), rtol=0, atol=0)
    assert not all(torch.equal(actual[name], value) for name, value in step_plainly(1).items())


@pytest.mark.slow
def test_several_threads_select_the_eager_engine_only_on_a_cpu() -> None:
    loaded = load_learning(
        compose_job(make_arm("Everything", data={"name": "digits"}), 1).training, {}
    ).loaded
    assert loaded.engine(Sgd(lr=0.1, batch=8), {8}).name == "compiled"
    engine = loaded.engine(Sgd(lr=0.1, batch=8, threads=2), {8})
    assert engine == ("eager", "the other engines cannot use train.threads")
    assert loaded.engine(Sgd(lr=0.1, batch=8, threads=2, gpu_slots=8), {8}).name == "batched"


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.timeout(60)
def test_a_fork_after_threaded_steps_gives_the_same_bits(tmp_path: Path) -> None:
    """The parallel executor runs trial steps and then forks. A child with lost threads would hang."""
    expected = run(make_threaded_arm(3), tmp_path / "here")
    with closing(InlineExecutor(parallel=True)) as executor:
        forked = run(make_threaded_arm(3), tmp_path / "forked", executor=executor)
    assert forked.models.tobytes() == expected.models.tobytes()


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.linux
@pytest.mark.parametrize("inline", [True, False])
def test_a_host_with_one_core_gives_the_same_bits_after_other_jobs(inline: bool, tmp_path: Path) -> None:
    expected = {count: run(make_threaded_arm(count), tmp_path / f"here-{count}") for count in (1, 3)}
    assert expected[1].models.tobytes() != expected[3].models.tobytes()
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [min(cores)])
    try:
        with closing(ClusterExecutor(inline=inline)) as executor:
            for number, count in enumerate((3, 1, 3)):
                result = run(make_threaded_arm(count), tmp_path / str(number), executor=executor)
                assert result.models.tobytes() == expected[count].models.tobytes()
                assert result.column("round", "probe") == expected[count].column("round", "probe")
    finally:
        os.sched_setaffinity(0, cores)


@pytest.mark.slow
def test_a_resumed_job_gives_the_same_bits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_resume_is_identical(make_threaded_arm(2, run={"max_rounds": 4}), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.linux
def test_nodes_in_real_time_are_not_pinned_and_evaluate_with_one_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without threads, the workers are pinned if the machine has a core for each of them."""
    monkeypatch.setenv(LOG_VARIABLE, str(tmp_path / "log"))
    arm = make_threaded_arm(2, "LOGGED", run={"max_rounds": 2, "clock": "wall"}, compute={})
    with closing(ClusterExecutor()) as executor:
        run(arm, tmp_path / "job", executor=executor)
    lines = (tmp_path / "log").read_text(encoding="utf-8").splitlines()
    assert set(lines) == {f"True 2 {len(os.sched_getaffinity(0))}"}


@pytest.mark.linux
def test_threads_are_refused_if_they_cannot_be_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads_module, "_end_threads_before_forks", lambda: False)
    with pytest.raises(PreflightError, match="upgrade torch"), threads_scope(2):
        pass
