"""A run keeps working although today's release refuses the settings of its experiment."""

import sys
from pathlib import Path

import numpy as np
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.plan import study
from decentral.launch.runs import session
from tests.regression.runs import rewind
from tests.support.user_programs import call_in_this_process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EXPERIMENT = """
name = "stored"
nodes = 4
topology = { name = "edges", path = "graph.txt" }
mix = "stored_code:median"
adversaries = { count = 1, attack = "sign_flip" }
data = "stored_code:TASK"
privacy.every = 2
train = { lr = 0.1, batch = 4, local_steps = 1, compile = false }
run = { max_rounds = 3, merge_at_end = true }
arm = [{ name = "mosaic", algorithm = "stored_code:Counting" }]
"""
CODE = """
import numpy as np
import torch

from decentral import task
from decentral.nodes.mosaic import Mosaic

STARTED = []


class Counting(Mosaic):
    def run(self, node):
        STARTED.append(node.id)
        node.apply(np.full(node.d, len(STARTED) / 100))
        super().run(node)


def median(models):
    return np.median(models, axis=0)


def make():
    torch.manual_seed(0)
    return torch.nn.Linear(32, 2)


class Noisy(list):
    def __getitem__(self, index):
        return x[index] + np.random.rand(32), y[index]


x, y = np.eye(32), np.arange(32) % 2
TASK = task(model=make, train=Noisy(y), test=(x, y))
"""


def call(*arguments, code=0):
    sys.modules.pop("stored_code", None)  # A new process would start with an empty list STARTED.
    return " ".join(call_in_this_process(Path.cwd(), *arguments, code=code).split())


def test_no_refusal_applies_to_a_stored_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {"e.toml": EXPERIMENT, "stored_code.py": CODE, "graph.txt": "0 1 1\n1 2 5\n2 3 1\n3 0 5\n"}
    for name, text in files.items():
        (tmp_path / name).write_text(text, encoding="utf-8")
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(study, "check_misleading_settings", lambda arms, jobs: None)
        with pytest.raises(ConfigError, match="inline job share the global variable STARTED"):
            dc.run("e.toml", out=tmp_path, executor="inline", report=False)
        earlier_release.setattr(session, "check_new_algorithms", lambda study, executor: None)
        run = dc.run("e.toml", out=tmp_path, executor="inline", report=False).folder
    model = dc.read(run).models("mosaic", 1)[0]

    refusals = call("validate", "e.toml", code=2)
    for text in ("run.merge_at_end", "use_weights", "fork_rng", "train_unaugmented"):
        assert text in refusals

    assert dc.read(run).module("mosaic", 1, 0).weight.shape == (2, 32)
    call("repeat", run, "--out", "again", "--no-report")
    rewind(run, ["mosaic"])
    call("resume", run, "--no-report")
    for folder in (run, *tmp_path.glob("again/*")):
        np.testing.assert_array_equal(dc.read(folder).models("mosaic", 1)[0], model)
    call("resume", run, "--set", "run.max_rounds=5", "--no-report")
    (longer,) = set(tmp_path.glob("stored-*")) - {run}
    assert dc.read(longer).logs.evaluations["round"].max() == 5
