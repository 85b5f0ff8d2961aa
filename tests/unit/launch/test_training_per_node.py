"""Tests of ``train.lr`` and ``train.local_steps`` with one value per node."""

from __future__ import annotations

import re
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from decentral import NS_PER_S
from decentral.errors import ConfigError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.document import validate_arm
from decentral.launch.plan.checks.privacy_checks import max_training_rounds, max_updates_per_round
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.engine_choice import choose_engines
from decentral.launch.plan.plan_text import PLAN_HEADER, plan_rows
from decentral.launch.plan.study import build_study
from decentral.launch.worker.workload import load_workload
from tests.support.custom_training import MODULE, make_arm, train_with_torch
from tests.support.harness import (
    QUADRATIC,
    list_note_texts,
    make_algorithm_arm,
    run,
    write_and_load_experiment,
)
from tests.support.resumed_runs import assert_resume_is_identical

RATES, STEPS = [0.2, 0.05, 0.2, 0.0], [2, 2, 4, 8]
TEXT = """
name = "per node"
nodes = 4
algorithm = "dpsgd"
topology = "ring"
data = "quadratic"
train = { lr = [0.2, 0.05, 0.2, 0.0], batch = 2, local_steps = [2, 2, 4, 8] }
run = { max_rounds = 20 }
"""


def quadratic_arm(algorithm: str = "alone", *, lr: Any = RATES, steps: Any = STEPS, **tables: Any) -> Any:
    return make_algorithm_arm(algorithm, nodes=4, train={"lr": lr, "local_steps": steps}, **tables)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("engine", "train"),
    [
        ("compiled", {}),
        ("batched", {"compile": False}),
        ("eager", {"compile": False, "schedule": {"name": "ExponentialLR", "gamma": 0.9}}),
        ("compiled", {"schedule": {"name": "ExponentialLR", "gamma": 0.9}}),
    ],
    ids=["compiled", "batched", "eager with a schedule", "compiled with a schedule"],
)
def test_each_node_trains_like_a_plain_loop_with_its_values(tmp_path: Path, engine: str, train: Any) -> None:
    arm = make_arm(lr=RATES, local_steps=STEPS, momentum=0.5, rounds=2, **train)
    assert [each.name for each in choose_engines([compose_job(arm, 1)]).values()] == [engine]
    scheduler = partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9) if "schedule" in train else None
    expected = [
        train_with_torch(node, 2 * steps, partial(torch.optim.SGD, lr=lr, momentum=0.5), scheduler)
        for node, (lr, steps) in enumerate(zip(RATES, STEPS, strict=True))
    ]
    np.testing.assert_allclose(run(arm, tmp_path).models, expected, atol=1e-5)


@pytest.mark.slow_repeats
def test_node_of_a_task_without_torch_equals_a_job_with_its_values(tmp_path: Path) -> None:
    models = run(quadratic_arm(), tmp_path / "mixed").models
    for node, (lr, steps) in enumerate(zip(RATES, STEPS, strict=True)):
        same = run(quadratic_arm(lr=lr, steps=steps), tmp_path / str(node)).models
        assert models[node].tobytes() == same[node].tobytes()


@pytest.mark.slow
def test_batched_and_exported_learners_give_the_same_bits_on_processes(tmp_path: Path) -> None:
    with closing(ClusterExecutor()) as executor:
        for compiled in (False, True):
            arm = make_arm("dpsgd", lr=RATES, local_steps=STEPS, compile=compiled)
            on_processes = run(arm, tmp_path / f"processes-{compiled}", executor=executor)
            assert on_processes.models.tobytes() == run(arm, tmp_path / f"inline-{compiled}").models.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["dpsgd", "adpsgd", "fedavg"])
def test_resumed_job_is_identical(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, algorithm: str) -> None:
    ring = {"topology": {"name": "ring"}} if algorithm == "adpsgd" else {}
    assert_resume_is_identical(quadratic_arm(algorithm, **ring), tmp_path, monkeypatch)


def test_compute_time_is_proportional_to_the_steps(tmp_path: Path) -> None:
    """The mean of 4 steps takes 1 s. Node 0 is also three times slower."""
    arm = quadratic_arm(compute={"slow_nodes": 1, "slow_which": "first", "slow_factor": 3.0})
    job, expected_s = compose_job(arm, 1), [1.5, 0.5, 1.0, 2.0]
    for world in (job.world, load_workload(job, {}).world):
        assert [world.compute.nominal_duration_ns(node) / NS_PER_S for node in range(4)] == expected_s
    assert plan_rows([job])[0][PLAN_HEADER.index("compute")] == "0.5 to 2 s"
    assert [times[-1] for times in run(arm, tmp_path).column("round", "time_s")] == [
        5 * each for each in expected_s
    ]


def test_privacy_bounds_cover_the_node_with_the_most_updates() -> None:
    job = compose_job(quadratic_arm(run={"max_rounds": None, "time_limit_s": 10.0}), 1)
    assert max_training_rounds(job) == job.round_bound == 20
    assert max_updates_per_round(quadratic_arm("swift", steps=[1, 1, 1, 2])) == 2


def test_values_per_node_need_no_note(tmp_path: Path) -> None:
    assert list_note_texts(build_study(write_and_load_experiment(tmp_path, TEXT))) == []


def test_sweep_may_list_values_per_node(tmp_path: Path) -> None:
    long = [[0.123456, 0.123456, 0.123456, last] for last in (0.1, 0.2)]
    experiment = write_and_load_experiment(
        tmp_path, f'{TEXT}[sweep]\n"train.lr" = [0.1, {RATES}, *]'.replace("*", str(long)[1:-1])
    )
    assert {arm.name: arm.train.lr for arm in experiment.arms} == {
        "dpsgd lr=0.1": 0.1,
        "dpsgd lr=[0.2, 0.05, 0.2, 0.0]": tuple(RATES),
        "dpsgd lr=list3": tuple(long[0]),
        "dpsgd lr=list4": tuple(long[1]),
    }


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("nodes=6", "a list needs one value for each of the 6 nodes, but has 4"),
        ("train.lr=[0.1, 0.2]", 'to compare these values, write "train.lr" = [...] in [sweep]'),
        ("train.lr=[0.1, 0.2, -1, 0.1]", "train.lr = -1: must be greater than or equal to 0"),
        ("train.local_steps=[1, 0, 1, 1]", "train.local_steps = 0: must be greater than or equal to 1"),
        ("train.batch=[1, 2, 3, 4]", 'all nodes have the same value; use one value, or write "train.batch"'),
        ("data={name='pretrained_text', rank=[2, 4, 4, 4]}", 'use one value, or write "data.rank"'),
        ("data.d=[1, 2, 3, 4]", 'all nodes have the same value; use one value, or write "data.d"'),
        (
            "compute.time_per_round=[1, 2, 3, 4]",
            "the same value; to make some nodes slower, use compute.slow_nodes",
        ),
        ("algorithm=gradient_tracking", "train.lr = [0.2, 0.05, 0.2, 0.0]: algorithm"),
        (
            "algorithm=gradient_tracking",
            'train.local_steps = [2, 2, 4, 8]: algorithm "gradient_tracking" tracks',
        ),
        ("algorithm={name='adpsgd', exchanges=3}", "a round has 2 SGD steps"),
    ],
)
def test_unusable_lists_are_refused(tmp_path: Path, override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        build_study(write_and_load_experiment(tmp_path, TEXT, override))


def test_centralized_training_needs_one_value() -> None:
    with pytest.raises(ConfigError, match="trains a single model; use one value"):
        compose_job(quadratic_arm("centralized"), 1)


@pytest.mark.parametrize(
    "schedule",
    [{"name": "OneCycleLR", "max_lr": 1, "total_steps": 9}, f"{MODULE}:absolute_rate"],
    ids=["torch", "custom"],
)
def test_schedule_that_would_ignore_the_rates_is_refused(schedule: Any) -> None:
    with pytest.raises(ConfigError, match=re.escape("train.schedule sets its own learning rates")):
        compose_job(make_arm(lr=RATES, schedule=schedule), 1)


def test_one_value_is_stored_as_before() -> None:
    """The stored settings identify a job for reuse."""
    arm, _ = validate_arm(QUADRATIC)
    assert arm is not None
    assert arm.train.model_dump_json(include={"lr", "local_steps"}) == '{"lr":0.05,"local_steps":2}'


@pytest.mark.slow
@pytest.mark.usefixtures("data_folder")
def test_models_that_train_in_one_batch_keep_their_own_rates(tmp_path: Path) -> None:
    """Without compiled steps, MovieLens trains several models at once with its own code."""

    def train(lr: Any, name: str) -> Any:
        data = {"name": "movielens", "partition": {"name": "by_group"}}
        settings = {"lr": lr, "local_steps": 4, "compile": False}
        return run(make_algorithm_arm("alone", nodes=4, data=data, train=settings), tmp_path / name).models

    models = train(RATES, "mixed")
    for node, lr in enumerate(RATES):
        assert models[node].tobytes() == train(lr, str(node))[node].tobytes()


def test_centralized_training_accepts_a_list_of_equal_values(tmp_path: Path) -> None:
    listed = run(quadratic_arm("centralized", lr=[0.05] * 4, steps=[2] * 4), tmp_path / "list")
    single = run(quadratic_arm("centralized", lr=0.05, steps=2), tmp_path / "one")
    assert listed.models.tobytes() == single.models.tobytes()
