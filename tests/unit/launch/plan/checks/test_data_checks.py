"""Tests of the checks before a run: errors for unusable data or code, and notes on uninformative set-ups."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import torch

from decentral.errors import ConfigError
from decentral.launch.experiment.registry import built_in_components
from decentral.launch.plan.advice.notes import target_note
from decentral.launch.plan.checks.data_checks import TRIAL_ROUNDS, check_with_data
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_trial, make_trial_job
from decentral.launch.plan.study import Study, build_study, load_study_file
from tests.support.harness import list_note_texts, make_algorithm_arm, run, write_and_load_experiment

DIGITS = """
name = "t"
nodes = 40
seeds = [2, 3, 5]
algorithm = "dpsgd"
topology = { name = "ring" }
data = { name = "digits", partition = { name = "dirichlet", alpha = 0.1 } }
train = { lr = 0.1, batch = 8, local_steps = 1 }
run = { max_rounds = 20 }
compute = { time_per_round = 0.01 }
"""


def load_digits_study(folder: Path, *overrides: str) -> Study:
    (folder / "experiment.toml").write_text(DIGITS, encoding="utf-8")
    return load_study_file(folder / "experiment.toml", overrides)


@pytest.mark.slow
def test_partition_is_checked_for_every_seed(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        check_with_data(load_digits_study(tmp_path))
    (problem,) = caught.value.problems
    assert problem.startswith("data.partition: dirichlet(n=40, alpha=0.1): after 1000 retries")
    assert problem.endswith("fewer nodes (this happens with seed 3, but not with 2, 5)")
    check_with_data(load_digits_study(tmp_path, "data.partition.alpha=1.0"))


def test_error_lists_no_seeds_if_all_seeds_fail(tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        check_with_data(load_digits_study(tmp_path, "data.partition='by_group'"))
    (problem,) = caught.value.problems
    assert problem.endswith("does not have; use the partition iid, sizes, shards, dirichlet or file")


CUSTOM_TASK = """
from dataclasses import dataclass
from torch import float64, nn
from decentral.tasks.images import Digits

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.fc1 = nn.Linear(64, 10{dtype})
        {more}

    def forward(self, x):
        return self.fc1(x.flatten(1))

@dataclass(frozen=True, kw_only=True)
class Mine(Digits):
    def shapes(self):
        return {shapes} or (("fc1.weight", ({outputs}, 64)), ("fc1.bias", ({outputs},)))

    def load(self):
        {first}
        loaded = super().load()
        loaded._factory, loaded._shapes = Net, self.shapes()
        return loaded
"""


CUSTOM_TASK_DEFAULTS = {"dtype": "", "more": "pass", "first": "pass", "shapes": None, "outputs": 10}


@pytest.fixture
def alone() -> Iterator[None]:
    """Restore ``sys.path`` and unload the custom module after the test."""
    path = list(sys.path)
    yield
    sys.path[:] = path
    sys.modules.pop("my_task", None)


@pytest.mark.slow_repeats
@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            {"more": "self.bn = nn.BatchNorm1d(64)"},
            r"^data: Net has parameters .*bn\.weight.*shapes\(\)",
        ),
        ({"dtype": ", dtype=float64"}, r"^data: Net\.fc1\.weight has the unsupported type torch\.float64"),
        ({"more": "self.fc2 = nn.Linear(3, 3)"}, r"^data: "),
        (
            {"first": "import there_is_no_such_module"},
            r"ModuleNotFoundError: .* \(my_task\.py, line 21\); correct",
        ),
        (
            {"more": "self.forward = lambda x: x.nothing"},
            r"your code failed in a trial run with AttributeError: .*my_task\.py",
        ),
        (
            {"more": "self.fc1 = nn.Linear(64, 5)", "outputs": 5},
            r'^data\.name = "my_task:Mine": your code failed in a trial run with IndexError: Target',
        ),
        (
            {"more": "self.forward = lambda x: self.fc1(x.flatten(1)).log() * 0"},
            "loss is nan",
        ),
        ({"first": "return None"}, r'^data\.name = "my_task:Mine": .*load method returned None'),
        (
            {"first": "import sys; sys.exit(3)"},
            r"your code failed in a trial run with SystemExit: 3 \(my_task\.py, line 21\)",
        ),
        ({"shapes": "1 / 0"}, r"ZeroDivisionError: .* \(my_task\.py, line 18\); correct"),
        ({}, None),
        ({"more": "self.fc2 = nn.Linear(64, 10, bias=False); self.fc2.weight = self.fc1.weight"}, None),
    ],
)
def test_custom_models_are_checked_in_a_trial_run(
    tmp_path: Path, changes: dict[str, str], message: str | None
) -> None:
    source = CUSTOM_TASK.format(**{**CUSTOM_TASK_DEFAULTS, **changes})
    (tmp_path / "my_task.py").write_text(source)
    tmp_path.chmod(0o700)
    overrides = "data={name='my_task:Mine', partition='iid'}", "nodes=4"
    if message is None:
        check_with_data(load_digits_study(tmp_path, *overrides))
    else:
        with pytest.raises(ConfigError, match=message):
            check_with_data(load_digits_study(tmp_path, *overrides))


CUSTOM_COMPONENTS = """
from dataclasses import dataclass
from typing import ClassVar
from decentral.errors import ConfigError
from decentral.seeding import Seeds

@dataclass(frozen=True, kw_only=True)
class Graph:
    n: int
    seeds: Seeds
    symmetric: ClassVar[bool] = True

    def targets(self, i, t, k):
        if self.seeds.run_seed == 3:
            raise ConfigError("it is not connected")
        return ((i + 1) % self.n, (i - 1) % self.n)

    sources = targets

@dataclass(frozen=True, kw_only=True)
class Rows:
    lists: list[list[int]]

    def split(self, examples, n, rng):
        return self.lists
"""


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    ("override", "message"),
    [
        (
            "topology='my_task:Graph'",
            r"^topology: it is not connected \(this happens with seed 3, but not with 2, 5\)$",
        ),
        ("data.partition={name='my_task:Rows', lists=[[0]]}", "has 1 nodes, but the experiment has 2"),
        ("data.partition={name='my_task:Rows', lists=[[0], []]}", "gives node 1 no samples"),
        ("data.partition={name='my_task:Rows', lists=[[0], [1438]]}", r"indices 0\.\.1438, but only"),
        ("data.partition={name='my_task:Rows', lists=[[0, 4], [4]]}", "sample 4 twice"),
    ],
)
def test_custom_topologies_and_partitions_are_checked(tmp_path: Path, override: str, message: str) -> None:
    (tmp_path / "my_task.py").write_text(CUSTOM_COMPONENTS)
    tmp_path.chmod(0o700)
    with pytest.raises(ConfigError, match=message):
        check_with_data(load_digits_study(tmp_path, "nodes=2", "data.partition='iid'", override))


ALGORITHM = """
from dataclasses import dataclass
from typing import ClassVar
import numpy as np
from decentral.mixing import average
from decentral.node import Node

@dataclass(frozen=True, kw_only=True)
class Push:
    synchronous: ClassVar[bool] = False
    local_steps: int

    def volume(self, n):  # else the plan would run it, too
        return 1.0

    def run(self, node: Node) -> None:
        whole = node.fragments()
        for k in node.rounds():
            update = node.local_update(steps=self.local_steps)
            node.apply(update * min(1.0, 1.0 / float(np.linalg.norm(update))))
            node.outqueue.put([((node.id + 1) % node.n, node.message(k, 0, whole))])
            node.update(average, node.inqueue.take_latest(), whole)
"""


@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("", "", None),
        (
            "update(average",
            "update(avrage",
            r"NameError: name 'avrage' is not defined \(my_task\.py, line 22\)",
        ),
        ("update(average", "update(lambda x, _: x[:3]", r"ValueError: could not broadcast .*, line 22\)"),
        (
            "for k in node.rounds():",
            "for k in ():",
            "trial run: the algorithm returned after 0 rounds, before",
        ),
        (
            "node.inqueue.take_latest()",
            "node.exchange(k, [], [])",
            r"trial run: node\.exchange\(\) .*, line 22\)",
        ),
    ],
)
def test_custom_algorithms_are_checked_in_a_trial_run(
    tmp_path: Path, old: str, new: str, message: str | None
) -> None:
    (tmp_path / "my_task.py").write_text(ALGORITHM.replace(old, new))
    tmp_path.chmod(0o700)
    (tmp_path / "mine.toml").write_text(DIGITS.replace('topology = { name = "ring" }', ""))
    study = load_study_file(
        tmp_path / "mine.toml", ["nodes=4", "data.partition='iid'", "algorithm='my_task:Push'"]
    )
    if message is None:
        check_with_data(study)
        return
    with pytest.raises(ConfigError, match=message) as caught:
        check_with_data(study)
    (problem,) = caught.value.problems
    assert problem.startswith('algorithm.name = "my_task:Push": your code failed in a trial run')
    assert problem.count("; ") == 1


@pytest.mark.parametrize("name", built_in_components("algorithm"))
def test_trial_run_accepts_every_built_in_algorithm(name: str) -> None:
    emulate_trial(make_trial_job(compose_job(make_algorithm_arm(name), 1), TRIAL_ROUNDS, drift=0.01))


def test_note_if_models_are_too_large_for_a_trial_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    study = load_digits_study(tmp_path, "algorithm='decentral.nodes.dpsgd:DPsgd'")
    assert list_note_texts(study) == []
    monkeypatch.setattr("decentral.launch.plan.checks.data_checks.MAX_TRIAL_BYTES", 10**5)
    monkeypatch.setattr("decentral.launch.plan.advice.notes.MAX_TRIAL_BYTES", 10**5)
    (note,) = list_note_texts(study)
    assert note.endswith("the models of 40 nodes need more than 100 kB; validate it with fewer nodes")


@pytest.mark.parametrize(
    ("override", "message"),
    [
        (
            "optimizer='adamw'",
            'optimizer.name = "adamw": torch has no supported class with this name; did you',
        ),
        (
            "optimizer={name='AdamW', beta=1}",
            "optimizer.beta = 1: AdamW has no such setting; did you mean betas?",
        ),
        pytest.param(
            *("optimizer='Muon'", "Muon only supports 2D parameters"),
            marks=pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon"),
        ),
        ("schedule='Cosine'", 'schedule.name = "Cosine": torch has no supported class'),
        (
            "schedule={name='StepLR', step=3}",
            "schedule.step = 3: StepLR has no such setting; did you mean step_",
        ),
        ("optimizer_state='exchange'", "this optimizer has no state to exchange"),
    ],
)
def test_invalid_optimizers_and_schedules_are_rejected(tmp_path: Path, override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        check_with_data(load_digits_study(tmp_path, "nodes=2", f"train.{override}"))


def test_built_in_models_need_no_trial_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("decentral.launch.plan.checks.data_checks.load_learning", None)
    check_with_data(load_digits_study(tmp_path, "data.partition=iid"))


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([], []),
        (
            ["run={time_limit_s=2}", "compute.time_per_round=1.0"],
            ["run.time_limit_s = 2.0: the job ends after only 2 rounds of 1 s (compute.time_per_round); "],
        ),
        (["run={time_limit_s=0.2, max_rounds=4, test_after=2}"], []),
        (["run.max_rounds=4"], []),
        (["train.lr=0"], ["train.lr = 0: "]),
    ],
)
def test_note_if_jobs_are_too_short_or_the_learning_rate_is_zero(
    tmp_path: Path, overrides: list[str], expected: list[str]
) -> None:
    actual = list_note_texts(load_digits_study(tmp_path, *overrides))
    assert len(actual) == len(expected)
    assert all(note.startswith(start) for note, start in zip(actual, expected, strict=True))


@pytest.mark.parametrize(("target", "noted"), [(0.05, True), (0.9, False)])
def test_a_target_that_the_untrained_model_reaches_is_noted(
    tmp_path: Path, target: float, noted: bool
) -> None:
    actual = target_note(load_digits_study(tmp_path, f"target={target}", "data.partition='iid'", "nodes=4"))
    assert len(actual) == noted
    assert not noted or re.match(
        r"target = 0\.05: the untrained model of seed \d already has acc 0\.\d+", actual[0]
    )


def test_notes_explain_how_input_files_were_interpreted(tmp_path: Path) -> None:
    (tmp_path / "lat.csv").write_text("0,1\n1,0\n")
    (tmp_path / "graph.txt").write_text("0 1 0.1\n")
    overrides = [f"network={{name='file', path='{tmp_path}/lat.csv', tcp=true}}", "nodes=2"]
    overrides += [f"topology={{name='edges', path='{tmp_path}/graph.txt'}}"]
    assert list_note_texts(load_digits_study(tmp_path, *overrides)) == [
        "topology: the file's weights are ignored; if they form a mixing matrix, set topology.use_weights = "
        "true",
        "network: latency_ms was read from the matrix in lat.csv",
    ]


EQUIVALENCE_BASE = """
name = "t"
nodes = 8
data = { name = "quadratic" }
train = { lr = 0.05, batch = 2, local_steps = 2 }
run = { time_limit_s = 48.0, test_after = 4 }
compute = { time_per_round = 1.0, slow_nodes = 2, slow_factor = 2.0 }
network = { name = "star", fast_mbps = 0.001, latency_ms = 50.0, stragglers = 2, tcp = true }
"""
RING, TORUS, STAR = (f"topology = {{ name = '{name}' }}" for name in ("ring", "torus", "star"))
RANDOM_REGULAR = "topology = { name = 'regular', degree = 3 }"
EL, MOSAIC, DPSGD = (f"algorithm = '{name}'" for name in ("epidemic", "mosaic", "dpsgd"))
DIVSHARE = "algorithm = { name = 'divshare', recipients = 3 }\nfragments.count = 1"
PUSH = "algorithm = { name = 'swift_push', recipients = 3 }"
PUSH_FLUSHED = "algorithm = { name = 'swift_push', recipients = 3, queue = 'flush' }"


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("shared", "arms", "note"),
    [
        (
            RING,
            [EL, f"{MOSAIC}\nfragments.count = 1"],
            "with these settings epidemic and mosaic are the same algorithm",
        ),
        (RING, [EL, f"{MOSAIC}\nfragments = {{ count = 4, map = 'global' }}"], None),
        (
            TORUS,
            [DPSGD, f"{MOSAIC}\nfragments = {{ count = 1, map = 'global' }}"],
            "with these settings dpsgd and mosaic are the same algorithm",
        ),
        (RING, [DPSGD, EL], "with these settings dpsgd and epidemic are the same algorithm"),
        (STAR, [DPSGD, EL], None),  # only D-PSGD weights models by degree
        (RANDOM_REGULAR, [DPSGD, EL], None),  # D-PSGD samples one graph, EL one per round
        (
            "",
            [DIVSHARE, PUSH_FLUSHED],
            "with these settings divshare and swift_push are the same algorithm",
        ),
        ("", [DIVSHARE, PUSH], None),
        (RING, [EL, f"{EL}\nevaluate.samples = 9"], "no other setting differs"),
        (RING, [EL, f"{EL}\ntrain.lr = 0.04"], None),
    ],
)
def test_arms_that_will_give_the_same_models_are_noted(
    tmp_path: Path, shared: str, arms: list[str], note: str | None
) -> None:
    tables = [f"[[arm]]\nname = '{name}'\n{arm}\n" for name, arm in zip("ab", arms, strict=True)]
    study = build_study(write_and_load_experiment(tmp_path, f"{EQUIVALENCE_BASE}{shared}\n{''.join(tables)}"))
    expected = f'arms "a" and "b" are equivalent and will produce the same models: {note}'
    notes = [each for each in list_note_texts(study) if "fragments.count is 1" not in each]
    assert [each for each in notes if "average over" not in each] == ([expected] if note else [])
    first, second = (run(arm, tmp_path / arm.slug).models for arm in study.experiment.arms)
    assert np.allclose(first, second, rtol=1e-5, atol=1e-5) == (note is not None)


COMPLETE, FRAGMENTED = "topology = 'complete'", f"{MOSAIC}\nfragments = {{ count = 4, map = 'global' }}"


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arms", "noted"),
    [
        ([f"{DPSGD}\n{COMPLETE}", f"{FRAGMENTED}\n{COMPLETE}"], True),
        ([f"{DPSGD}\n{COMPLETE}", "algorithm = 'localsgd'"], True),
        ([f"{DPSGD}\n{COMPLETE}", f"{EL}\ntopology = {{ name = 'regular', degree = 7 }}"], True),
        ([f"{EL}\n{RING}", f"{FRAGMENTED}\n{RING}"], True),
        (
            [f"{EL}\n{RANDOM_REGULAR}", f"{FRAGMENTED}\n{RANDOM_REGULAR}"],
            False,
        ),  # each fragment has its own graph
        ([f"{DPSGD}\n{STAR}", f"{FRAGMENTED}\n{STAR}"], False),
        ([f"{DPSGD}\n{RING}", "algorithm = 'localsgd'"], False),
        ([f"{DPSGD}\n{COMPLETE}", "algorithm = 'localsgd'\ntrain.lr = 0.04"], False),
    ],
)
def test_note_if_arms_average_over_the_same_neighbors(tmp_path: Path, arms: list[str], noted: bool) -> None:
    tables = [f"[[arm]]\nname = '{name}'\n{arm}\n" for name, arm in zip("ab", arms, strict=True)]
    text = EQUIVALENCE_BASE.replace("time_limit_s = 48.0", "max_rounds = 6") + "".join(tables)
    study = build_study(write_and_load_experiment(tmp_path, text))
    expected = 'arms "a" and "b" average over the same neighbors'
    assert [note[: len(expected)] for note in list_note_texts(study)] == [expected] * noted
    first, second = (run(arm, tmp_path / arm.slug).models for arm in study.experiment.arms)
    assert np.allclose(first, second, rtol=1e-5, atol=1e-5) == noted


def test_a_sweep_gets_one_note_about_the_same_neighbors(tmp_path: Path) -> None:
    text = EQUIVALENCE_BASE.replace("time_limit_s = 48.0", "max_rounds = 6")
    text += '[sweep]\n"train.lr" = [0.1, 0.2, 0.3]\n'
    text += f"[[arm]]\nname = 'a'\n{EL}\n{RING}\n"
    text += f"[[arm]]\nname = 'b'\n{MOSAIC}\n{RING}\nfragments.count = 2\n"
    notes = list_note_texts(build_study(write_and_load_experiment(tmp_path, text)))
    (note,) = (note for note in notes if "the same neighbors" in note)
    assert note.endswith("the experiment has 3 such groups of arms")


def test_the_plan_does_not_emulate_large_models_to_estimate_traffic(monkeypatch: pytest.MonkeyPatch) -> None:
    from decentral.launch.plan.compose import compose_job
    from decentral.launch.plan.estimates import traffic
    from tests.support.harness import arm

    topology = {"name": "ring"}
    algorithm = {"name": "topk", "settings": {"share": 1.0}}
    run = compose_job(arm(algorithm=algorithm, topology=topology, fragments={"count": 1}), 1)
    monkeypatch.setattr(traffic, "MAX_EMULATED_BYTES", 1)
    assert traffic.estimate_traffic(run) is None
    assert traffic.estimate_traffic(run, required=True) == (2, 2, 0, 0)
