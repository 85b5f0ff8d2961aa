"""Tests that a sample keeps its identity in partition files and across a resume."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from numpy.random import mtrand

from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.advice import sample_notes
from decentral.launch.plan.study import build_study, load_study_file
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.runs.earlier_run import load_experiment
from decentral.launch.trainers.sample_selection import partition_samples, select_validation_samples
from decentral.launch.user_code.unseeded_imports import record_python_state
from decentral.training.randomness.rng_state import RngScope
from tests.support.harness import list_note_texts, write_and_load_experiment

pytestmark = pytest.mark.slow
FINGERPRINT_IN_NEW_PROCESS = sample_notes._fingerprint_in_new_process
"""The real function, which ``conftest.py`` replaces during tests."""
EXPERIMENT = """
name = "samples"
nodes = 2
algorithm = "alone"
train = { lr = 0.1, batch = 8, local_steps = 1, compile = false }
run = { max_rounds = 4, test_after = 1 }
data = { name = "identity_task:TASK", validation = 0.2 }
"""
TASK = """
import random
import numpy as np
import torch
from decentral import task

x = np.linspace(0, 1, 200).reshape(100, 2)
y = np.arange(100) % 2
train = test = torch.utils.data.TensorDataset(torch.tensor(x), torch.tensor(y))
extra = dict()
{}
TASK = task(model=lambda: torch.nn.Linear(2, 2), train=train, test=test, **extra)
"""
SPLIT = "train, test = torch.utils.data.random_split(train, [80, 20])"
NOISY = """
class Noisy(list):
    def __getitem__(self, index):
        return x[index] + np.random.rand(2), y[index]
train = Noisy(y)
"""


@pytest.fixture(autouse=True)
def unseeded_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the global generators the kind of state that they have in a new process."""
    monkeypatch.syspath_prepend(tmp_path)
    with RngScope(2**40):
        mtrand.set_bit_generator(np.random.MT19937())
        yield
    sys.modules.pop("identity_task", None)
    sys.modules.pop("identity_order", None)


def load(folder: Path, code: str, *overrides: str) -> Experiment:
    (folder / "identity_task.py").write_text(TASK.format(code))
    return write_and_load_experiment(folder, EXPERIMENT, *overrides)


def load_with_file(folder: Path, lists: list[list[int]]) -> Experiment:
    path = folder / "rows.json"
    path.write_text(json.dumps(lists))
    return load(folder, "", f"data.partition={{name='file', path='{path}'}}")


def partition(experiment: Experiment) -> tuple[list[list[int]], list[int]]:
    """Return the samples of each node, and all samples that are not held out."""
    training = build_study(experiment).jobs[0].training
    loaded = training.task.load()
    held_out = select_validation_samples(training, loaded.examples)
    kept = [index for index in range(100) if index not in held_out]
    return [shard.tolist() for shard in partition_samples(training, loaded)], kept


def collect_notes(experiment: Experiment) -> str:
    return "\n".join(list_note_texts(build_study(experiment)))


def test_validation_samples_are_removed_from_the_lists_of_a_file(tmp_path: Path) -> None:
    lists = [[*range(0, 100, 2)], [*range(99, 0, -2)]]
    experiment = load_with_file(tmp_path, lists)
    shards, kept = partition(experiment)
    assert len(kept) == 80
    assert shards == [[index for index in each if index in kept] for each in lists]
    assert not collect_notes(experiment)
    with pytest.raises(ConfigError, match="node 1 are held out"):
        partition(load_with_file(tmp_path, [kept, sorted({*range(100)} - {*kept})]))


def test_stored_runs_keep_their_numbering(tmp_path: Path) -> None:
    experiment = load_with_file(tmp_path, [[*range(40)], [*range(40, 80)]])
    folder = RunFolder(tmp_path)
    stored = build_study(experiment).experiment.resolved()
    folder.write_json("resolved.json", stored)
    assert partition(load_experiment(folder)) == partition(experiment)
    del stored["arms"][0]["data"]["partition"]["settings"]["numbering"]
    del stored["rules"]
    folder.write_json("resolved.json", stored)
    shards, kept = partition(load_experiment(folder))
    assert shards == [kept[:40], kept[40:]]


@pytest.mark.parametrize(
    ("code", "override", "is_noted"),
    [
        (NOISY, "evaluate.split=validation", True),
        (NOISY, "evaluate.split=test", False),
        (NOISY + "extra = dict(train_unaugmented=test)", "evaluate.split=validation", False),
    ],
    ids=["validation", "test", "unaugmented"],
)
def test_augmented_evaluation_gets_a_note(tmp_path: Path, code: str, override: str, is_noted: bool) -> None:
    assert ("uses augmented samples" in collect_notes(load(tmp_path, code, override))) == is_noted


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("code", "is_noted"),
    [
        ("from identity_order import order\ntrain = x[order], y[order]", True),
        (f"{SPLIT}\ntorch.manual_seed(0)", True),
        (f"torch.manual_seed(0)\n{SPLIT}", False),
        ("unused = torch.nn.Linear(2, 2)", False),
    ],
    ids=["imported module", "late seed", "seeded", "not in the data"],
)
def test_data_that_differs_in_a_new_process_gets_a_note(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, is_noted: bool
) -> None:
    monkeypatch.setattr(sample_notes, "_fingerprint_in_new_process", FINGERPRINT_IN_NEW_PROCESS)
    (tmp_path / "identity_order.py").write_text(
        "import numpy\norder = numpy.random.default_rng().permutation(100)"
    )
    notes = collect_notes(load(tmp_path, code))
    assert "the data differs each time the task is loaded" in notes if is_noted else not notes


@pytest.mark.parametrize(
    ("code", "is_compared"),
    [("random.sample(range(9000), 4000)", True), ("random.seed(1)\nrandom.random()", False), ("", False)],
    ids=["unseeded", "seeded", "unused"],
)
def test_an_inline_run_compares_the_data_after_unseeded_draws_of_python(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: str, is_compared: bool
) -> None:
    monkeypatch.setattr(sample_notes, "_fingerprint_in_new_process", lambda _: "other data")
    random.seed()
    record_python_state.cache_clear()
    seeds = "np.random.seed(0)\ntorch.manual_seed(0)"
    (tmp_path / "identity_task.py").write_text(TASK.format(f"import random\n{seeds}\n{code}"))
    job = load_study_file(tmp_path / "e.toml", source=EXPERIMENT).jobs[0]
    assert bool(sample_notes.describe_unseeded_data(job, "inline")) == is_compared


def test_an_unseeded_split_gets_a_note_and_is_not_resumed(tmp_path: Path) -> None:
    (tmp_path / "identity_task.py").write_text(TASK.format(SPLIT))
    (tmp_path / "e.toml").write_text(EXPERIMENT + "checkpoint.every = 2")

    def call(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "decentral", *arguments, "--no-report"]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    started = call("run", "e.toml", "--executor", "inline", "--out", "out")
    assert "the data differs each time the task is loaded" in started.stdout + started.stderr
    (path,) = tmp_path.glob("out/*/manifest.json")
    path.write_text(path.read_text().replace('"done"', '"interrupted"'))
    resumed = call("resume", str(path.parent))
    assert resumed.returncode == ConfigError.exit_code
    assert "the data of identity_task:TASK has changed" in resumed.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "loads"),
    [("import sklearn.model_selection", 1), ("x[:] = random.sample(x.tolist(), 100)", 2)],
    ids=["seeded", "unseeded"],
)
def test_a_new_inline_run_starts_a_second_python_only_for_unseeded_data(
    tmp_path: Path, code: str, loads: int
) -> None:
    count = "with open('loads', 'a') as file:\n    file.write('.')"
    shuffled = "train = torch.utils.data.TensorDataset(torch.tensor(x), torch.tensor(y))"
    (tmp_path / "identity_task.py").write_text(TASK.format(f"{count}\n{code}\n{shuffled}"))
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    options = ["--executor", "inline", "--no-report", "--out", "out"]
    command = [sys.executable, "-m", "decentral", "run", "e.toml", *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert (tmp_path / "loads").read_text() == "." * loads
    assert ("the data differs each time" in done.stderr) == (loads == 2)
