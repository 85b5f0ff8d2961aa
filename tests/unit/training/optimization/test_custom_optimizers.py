"""Tests of the user's optimizers and schedulers, and of schedulers that combine others."""

from __future__ import annotations

import math
import re
import sys
from contextlib import closing
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from torch.optim import lr_scheduler

import decentral
from decentral.errors import ConfigError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.document import validate_arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.engine_choice import choose_engines
from decentral.launch.user_code.user_modules import named_modules
from decentral.training.interfaces import Sgd, TorchClass
from decentral.training.optimization.optimizers import Optimizer, check_optimizer, get_schedule
from tests.support import custom_training as user
from tests.support.custom_training import MODULE, NODES, make_arm, train_with_torch
from tests.support.harness import QUADRATIC, run, write_and_load_experiment
from tests.support.resumed_runs import assert_resume_is_identical

WARM_UP = {"name": "LinearLR", "start_factor": 0.1, "total_iters": 5}
SEQUENCE = {
    "name": "SequentialLR",
    "milestones": [5],
    "schedulers": [WARM_UP, {"name": "CosineAnnealingLR", "T_max": 7}],
}
ONE_CYCLE = {"name": "OneCycleLR", "max_lr": 0.3, "total_steps": 10}
SGD = partial(torch.optim.SGD, lr=0.1)


def warm_up(optimizer: Any) -> Any:
    return lr_scheduler.LinearLR(optimizer, 0.1, total_iters=5)


def sequence(optimizer: Any) -> Any:
    parts = [warm_up(optimizer), lr_scheduler.CosineAnnealingLR(optimizer, 7)]
    return lr_scheduler.SequentialLR(optimizer, parts, [5])


def make_sgd(**train: Any) -> Sgd:
    return make_arm(**train).train.sgd


def learning_rates(steps: int, **train: Any) -> list[float]:
    schedule = get_schedule(make_sgd(**train))
    assert schedule is not None
    return [schedule.settings_at(step)["lr"] for step in range(steps)]


def test_warm_up_and_cosine_decay_follow_their_formulas() -> None:
    parts = [
        {"name": "LinearLR", "start_factor": 0.025, "total_iters": 40},
        {"name": "CosineAnnealingLR", "T_max": 200},
    ]
    rates = learning_rates(240, lr=0.05, schedule=SEQUENCE | {"milestones": [40], "schedulers": parts})
    rising = [0.05 * (0.025 + 0.975 * step / 40) for step in range(40)]
    falling = [0.05 * (1 + math.cos(math.pi * step / 200)) / 2 for step in range(200)]
    np.testing.assert_allclose(rates, rising + falling, rtol=1e-9)


def test_sequence_keeps_the_final_rate_of_a_scheduler_that_ends() -> None:
    rates = learning_rates(30, schedule=SEQUENCE | {"schedulers": ["ConstantLR", ONE_CYCLE]})
    np.testing.assert_allclose(rates[14:], 0.3 / 25 / 1e4)
    assert rates[13] > rates[14]


SCHEDULES: dict[str, tuple[dict[str, Any], Any, Any]] = {
    "sequence": ({"schedule": SEQUENCE}, SGD, sequence),
    "sequence with AdamW": (
        {"schedule": SEQUENCE, "optimizer": "AdamW"},
        partial(torch.optim.AdamW, lr=0.1),
        sequence,
    ),
    "chain": (
        {
            "schedule": {
                "name": "ChainedScheduler",
                "schedulers": [WARM_UP, {"name": "ExponentialLR", "gamma": 0.9}],
            }
        },
        SGD,
        lambda each: lr_scheduler.ChainedScheduler([warm_up(each), lr_scheduler.ExponentialLR(each, 0.9)]),
    ),
    "one cycle in a sequence": (
        {"schedule": SEQUENCE | {"schedulers": [WARM_UP, ONE_CYCLE]}},
        SGD,
        lambda each: lr_scheduler.SequentialLR(
            each, [warm_up(each), lr_scheduler.OneCycleLR(each, 0.3, 10)], [5]
        ),
    ),
    "class in a sequence": (
        {"schedule": SEQUENCE | {"schedulers": [WARM_UP, {"name": f"{MODULE}:InverseRoot", "offset": 2}]}},
        SGD,
        lambda each: lr_scheduler.SequentialLR(each, [warm_up(each), user.InverseRoot(each, 2)], [5]),
    ),
    "function": (
        {"schedule": {"name": f"{MODULE}:halving", "every": 4}},
        SGD,
        partial(user.halving, every=4),
    ),
    "momentum": (
        {"schedule": f"{MODULE}:RaisesMomentum", "momentum": 0.5},
        partial(SGD, momentum=0.5),
        user.RaisesMomentum,
    ),
}
OPTIMIZERS: dict[str, tuple[dict[str, Any], Any, Any]] = {
    "state everywhere": (
        {"optimizer": {"name": f"{MODULE}:Scattered", "beta": 0.8}},
        partial(user.Scattered, lr=0.1, beta=0.8),
        None,
    ),
    "with a schedule": (
        {"optimizer": f"{MODULE}:Scattered", "schedule": SEQUENCE},
        partial(user.Scattered, lr=0.1),
        sequence,
    ),
    "two groups": ({"optimizer": f"{MODULE}:two_groups"}, partial(user.two_groups, lr=0.1), None),
}


def assert_matches_torch(folder: Path, engine: str, train: dict[str, Any], *reference: Any) -> None:
    arm = make_arm(**train)
    check_optimizer(arm.train.sgd, (1, 2))
    assert [each.name for each in choose_engines([compose_job(arm, 1)]).values()] == [engine]
    expected = [train_with_torch(node, 12, *reference) for node in range(NODES)]
    np.testing.assert_allclose(run(arm, folder).models, expected, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["compiled", "eager"])
@pytest.mark.parametrize("case", SCHEDULES)
def test_schedules_match_a_plain_loop(tmp_path: Path, case: str, engine: str) -> None:
    train, *reference = SCHEDULES[case]
    assert_matches_torch(tmp_path, engine, train | {"compile": engine == "compiled"}, *reference)


@pytest.mark.slow
@pytest.mark.parametrize("case", OPTIMIZERS)
def test_custom_optimizers_match_a_plain_loop(tmp_path: Path, case: str) -> None:
    assert_matches_torch(tmp_path, "eager", *OPTIMIZERS[case])


@pytest.mark.slow
@pytest.mark.parametrize(
    "train",
    [
        {"optimizer": f"{MODULE}:Scattered", "schedule": SEQUENCE},
        {"optimizer": f"{MODULE}:Scattered", "optimizer_state": "reset"},
        {"optimizer": f"{MODULE}:Noisy"},
        {"schedule": f"{MODULE}:InverseRoot", "momentum": 0.5},
    ],
    ids=["optimizer", "reset", "random numbers", "compiled"],
)
def test_resumed_job_is_identical(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, train: Any) -> None:
    assert_resume_is_identical(make_arm("dpsgd", **train), tmp_path, monkeypatch)


@pytest.mark.slow
def test_state_moves_between_trainers_without_changing_a_bit(tmp_path: Path) -> None:
    arm = make_arm("dpsgd", optimizer=f"{MODULE}:Scattered", schedule=SEQUENCE, lr=[0.1, 0.2, 0.05, 0.1])
    with closing(ClusterExecutor()) as executor:
        on_processes = run(arm, tmp_path / "processes", executor=executor)
    assert on_processes.models.tobytes() == run(arm, tmp_path / "inline").models.tobytes()


def take_steps(optimizer: Optimizer, parameter: torch.Tensor, steps: int) -> None:
    for _ in range(steps):
        parameter.grad = torch.ones_like(parameter)
        optimizer.step()


def test_state_of_zeros_starts_a_new_optimizer() -> None:
    """A node that rejoins with a fresh model gets such a state."""
    used, fresh = (torch.nn.Parameter(torch.ones(3)) for _ in range(2))
    sgd = make_sgd(optimizer=f"{MODULE}:Scattered")
    optimizer = Optimizer([used], sgd)
    shapes = {name: (array.shape, array.dtype) for name, array in optimizer.state().items()}
    take_steps(optimizer, used, 3)
    assert {name: (array.shape, array.dtype) for name, array in optimizer.state().items()} == shapes
    optimizer.restore({name: np.zeros_like(array) for name, array in optimizer.state().items()})
    fresh.data.copy_(used.data)
    take_steps(optimizer, used, 3)
    take_steps(Optimizer([fresh], sgd), fresh, 3)
    assert torch.equal(used, fresh)


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("KeepsListLate", "change self.history"),
        ("AddsStateLate", 'self.state[parameter]["late"] appears late'),
    ],
)
def test_state_that_appears_after_the_trial_is_not_lost_silently(name: str, message: str) -> None:
    sgd, parameter = make_sgd(optimizer=f"{MODULE}:{name}"), torch.nn.Parameter(torch.ones(3))
    check_optimizer(sgd)
    optimizer = Optimizer([parameter], sgd)
    take_steps(optimizer, parameter, 31)
    with pytest.raises(ConfigError, match=re.escape(message)):
        optimizer.state()


REFUSALS: dict[str, tuple[dict[str, Any], str]] = {
    "list": ({"optimizer": f"{MODULE}:KeepsList"}, "its steps change self.history, which cannot be saved"),
    "generator": ({"optimizer": f"{MODULE}:OwnGenerator"}, "its steps change self.generator"),
    "global": ({"optimizer": f"{MODULE}:GlobalCounter"}, "so it has hidden state"),
    "global without steps": ({"optimizer": f"{MODULE}:GlobalCounter", "lr": 0.0}, "so it has hidden state"),
    "error": ({"optimizer": f"{MODULE}:Broken"}, "KeyError: 'typo', at custom_training.py, line"),
    "no module": ({"optimizer": "no_such_module:Lion"}, "module no_such_module cannot be imported"),
    "no class": ({"optimizer": f"{MODULE}:Scatered"}, "did you mean Scattered?"),
    "setting": ({"optimizer": {"name": f"{MODULE}:Scattered", "bta": 1}}, "did you mean beta?"),
    "no optimizer": ({"optimizer": "argparse:Namespace"}, "it cannot be created with these settings"),
    "closure": ({"optimizer": "LBFGS"}, "computes the loss several times per step"),
    "groups": ({"optimizer": f"{MODULE}:two_groups", "schedule": WARM_UP}, "all parameter groups"),
    "two decays": ({"optimizer": f"{MODULE}:ChangesRate", "schedule": WARM_UP}, "both this optimizer and"),
    "random rate": ({"schedule": f"{MODULE}:random_rate"}, "depend on more than the step number"),
    "momentum": ({"schedule": f"{MODULE}:RaisesMomentum"}, "changes momentum from 0.0 to 0.9"),
    "lambda": ({"schedule": "LambdaLR"}, 'write schedule = "my_file:function"'),
    "plateau": ({"schedule": "ReduceLROnPlateau"}, "needs a metric, but a schedule depends only on the step"),
    "plateau by path": ({"schedule": "torch.optim.lr_scheduler:ReduceLROnPlateau"}, "use MultiStepLR"),
    "no parts": (
        {"schedule": "SequentialLR"},
        "train.schedule.schedulers = (not set): must be a list of tables",
    ),
    "milestones": ({"schedule": SEQUENCE | {"milestones": [5, 9]}}, "write for example milestones = [100]"),
    "part": (
        {"schedule": SEQUENCE | {"schedulers": [WARM_UP, {"name": "StepLR", "step": 1}]}},
        "train.schedule.schedulers[1].step = 1: StepLR has no such setting",
    ),
    "late failure": (
        {"schedule": SEQUENCE | {"schedulers": [WARM_UP, {"name": "StepLR", "step_size": 0}]}},
        "by zero",
    ),
    "short part": (
        {"schedule": SEQUENCE | {"milestones": [11], "schedulers": [ONE_CYCLE, WARM_UP]}},
        "scheduler 0 has only 10 steps, but would run for 11",
    ),
    "nested": ({"schedule": SEQUENCE | {"schedulers": [WARM_UP, SEQUENCE]}}, "list its schedulers directly"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_unusable_optimizers_and_schedulers_are_refused_with_the_cause(case: str) -> None:
    train, message = REFUSALS[case]
    for _ in range(2):  # The second check finds the cached schedule.
        with pytest.raises(ConfigError, match=re.escape(message)):
            check_optimizer(make_sgd(**train), (1, 2))


def test_state_of_a_custom_optimizer_cannot_be_exchanged() -> None:
    train = QUADRATIC["train"] | {"optimizer": f"{MODULE}:Scattered", "optimizer_state": "exchange"}
    _, (problem,) = validate_arm(QUADRATIC | {"train": train})
    assert problem.startswith('train.optimizer_state = "exchange": decentral cannot tell which state')


def test_redefined_scheduler_replaces_the_cached_one(monkeypatch: pytest.MonkeyPatch) -> None:
    notebook = ModuleType("notebook_cells")
    monkeypatch.setitem(sys.modules, notebook.__name__, notebook)
    for every, expected in ((1, 0.25), (2, 0.5)):
        vars(notebook)["schedule"] = partial(user.halving, every=every)
        schedule = get_schedule(Sgd(lr=1.0, batch=1, schedule=TorchClass("notebook_cells:schedule", {})))
        assert schedule is not None
        assert schedule.settings_at(2)["lr"] == expected


def test_swept_sequences_get_distinct_short_names(tmp_path: Path) -> None:
    tables = ", ".join(
        f'{{ name = "SequentialLR", milestones = [4], '
        f'schedulers = ["LinearLR", {{ name = "StepLR", step_size = {size} }}] }}'
        for size in (1, 2)
    )
    text = (
        'name = "x"\nnodes = 2\nalgorithm = "alone"\ndata = "digits"\nrun.max_rounds = 1\n'
        f'train = {{ lr = 0.1, batch = 8, local_steps = 2 }}\nsweep."train.schedule" = [{tables}]'
    )
    names = [arm.name for arm in write_and_load_experiment(tmp_path, text).arms]
    assert names == ["alone schedule=SequentialLR1", "alone schedule=SequentialLR2"]


def test_modules_of_optimizers_and_nested_schedulers_are_user_modules() -> None:
    schedule = SEQUENCE | {"schedulers": ["first:Rise", {"name": "second.part:Fall"}]}
    modules = named_modules([make_arm(optimizer="third:Lion", schedule=schedule)])
    assert modules == {MODULE, "first", "second.part", "third"}


@pytest.mark.slow
def test_job_is_reused_until_its_optimizer_changes(tmp_path: Path) -> None:
    experiment = tmp_path / "experiment.toml"
    experiment.write_text(
        'name = "own"\nnodes = 2\nalgorithm = "alone"\ndata = "digits"\nrun.max_rounds = 1\n'
        'train = { lr = 0.1, batch = 8, local_steps = 2, optimizer = "edited_optimizer:make" }\n'
        'sweep = { "train.batch" = [8, 4] }\n',
        encoding="utf-8",
    )
    code = "import torch\ndef make(params, lr):\n    return torch.optim.SGD(params, lr * {})\n"
    models, reused = [], []
    for factor in ("1", "1", "0.5"):
        (tmp_path / "edited_optimizer.py").write_text(code.format(factor), encoding="utf-8")
        finished = decentral.run(
            experiment, out=tmp_path / "runs", executor="inline", report=False, reuse=True
        )
        assert "edited_optimizer" in finished.logs.manifest["modules"]
        models.append(finished.models("alone batch=8", 1)[0].tobytes())
        reused.append(bool(finished.logs.manifest["jobs"][0].get("taken_from")))
    assert reused == [False, True, False]
    assert models[0] == models[1] != models[2]
