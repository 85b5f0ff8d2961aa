"""Nodes with compiled training steps train in their own process, without importing torch."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.plan.compose import compose_job
from decentral.launch.process.lifecycle import create_memory_file
from decentral.launch.trainers import learner_export
from decentral.launch.trainers.local import LocalLearning, load_learning
from tests.support.harness import arm

pytestmark = pytest.mark.slow

DIGITS = {"name": "digits", "partition": {"name": "iid"}}
MOVIELENS = {"name": "movielens", "partition": {"name": "by_group"}}
TORCH_FREE_SCRIPT = """
import os, sys
import numpy as np
from decentral.launch.trainers.learner_export import read_factories
from decentral.seeding import Seeds

learner = read_factories(int(sys.argv[1]))[1]()
learner.x[:] = np.load(sys.argv[2])
loss = learner.train(9, Seeds(1).rng("test"), poll=lambda *_: None)
assert "torch" not in sys.modules
np.save(sys.argv[3], np.append(learner.x, np.float32(loss)))
"""


def make_learning(data: dict[str, Any], **train: Any) -> LocalLearning:
    return load_learning(
        compose_job(arm(data=data, train={"batch": 8, "local_steps": 3, **train}), 1).training, {}
    )


@pytest.mark.parametrize(
    ("data", "train"),
    [(DIGITS, {}), (DIGITS, {"momentum": 0.9}), (MOVIELENS, {})],
    ids=["digits", "momentum", "movielens"],
)
def test_exported_learner_is_bit_identical_in_a_process_without_torch(
    data: dict[str, Any], train: dict[str, Any], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if data is MOVIELENS:
        request.getfixturevalue("data_folder")
    learning = make_learning(data, **train)
    local_learner = learning.learner(1)
    local_learner.x[:] = learning.initial(1)
    file, input_path, output_path = create_memory_file(), tmp_path / "given.npy", tmp_path / "found.npy"
    learner_export.write_factories(learner_export.learner_factories(learning), file)
    np.save(input_path, local_learner.x)
    subprocess.run(
        [sys.executable, "-c", TORCH_FREE_SCRIPT, str(file), input_path, output_path],
        check=True,
        pass_fds=[file],
    )
    os.close(file)
    loss = local_learner.train(9, learning.training.seeds.rng("test"))
    assert np.load(output_path).tobytes() == np.append(local_learner.x, np.float32(loss)).tobytes()


def test_learners_that_need_torch_or_much_memory_are_not_exported(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not learner_export.learner_factories(make_learning(DIGITS, compile=False))
    schedule = {"name": "StepLR", "settings": {"step_size": 2}}
    assert not learner_export.learner_factories(make_learning(DIGITS, schedule=schedule))
    factories = learner_export.learner_factories(make_learning(DIGITS))
    assert factories
    monkeypatch.setattr(learner_export, "_MAX_COPIED_BYTES", 10_000)
    file = create_memory_file()
    learner_export.write_factories(factories, file)
    assert learner_export.read_factories(file) == []
