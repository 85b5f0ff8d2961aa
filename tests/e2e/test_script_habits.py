"""Ordinary scripts and notebooks get the right numbers."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.user_programs import ENVIRONMENT, PROGRAM
from tests.support.user_programs import kernel as kernel  # noqa: PLC0414 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def call(folder: Path, *command: str | Path, code: int = 0) -> str:
    program = [sys.executable] if str(command[0]).endswith(".py") else PROGRAM
    result = subprocess.run(
        [*program, *command], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False
    )
    assert result.returncode == code, result.stdout + result.stderr
    return " ".join((result.stdout + result.stderr).split())


def extend(folder: Path, run: Path, code: int = 0) -> str:
    return call(folder, "resume", run, "--set", "run.max_rounds=6", "--no-report", code=code)


def read_scales(folder: Path) -> list[float]:
    log = next(max(folder.glob("out/*")).glob("*/*/nodes/000.jsonl"))
    return [event["scale"] for event in map(json.loads, log.read_text().splitlines()) if "scale" in event]


MODULES = {
    "config.py": """
import argparse
parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=float, default=1.0)
args = parser.parse_args()
""",
    "parts.py": """
import numpy as np, torch
from config import args
from decentral import task
from decentral.nodes.fedavg import FedAvg

x = np.ones((20, 2)) * args.scale
TASK = task(model=lambda: torch.nn.Linear(2, 2), train=(x, np.arange(20) % 2), test=(x, np.arange(20) % 2))

class Recording(FedAvg):
    uses_torch = True

    def train_client(self, node, kept):
        node.record(scale=args.scale * node.compute(lambda model, x, y: x.max(), node.samples(), cost=1))
""",
    "main.py": """
import decentral as dc
experiment = {
    "name": "script", "nodes": 2, "algorithm": "parts:Recording", "run": {"max_rounds": 3},
    "data": {"name": "parts:TASK"}, "checkpoint": {"every": 2},
    "train": {"lr": 0.05, "batch": 2, "local_steps": 1, "compile": False},
}
dc.run(experiment, out="out", report=False, executor="processes")
""",
}


@pytest.mark.exhaustive(reason="its smallest case needs about 21 s of CPU time")
@pytest.mark.linux
def test_every_process_and_a_resume_see_the_arguments_of_the_script(tmp_path: Path) -> None:
    for name, text in MODULES.items():
        (tmp_path / name).write_text(text)
    assert "the data differs" not in call(tmp_path, "main.py", "--scale", "0.5")
    extend(tmp_path, next(tmp_path.glob("out/*")))
    assert read_scales(tmp_path) == [0.25] * 6
    (tmp_path / "config.py").write_text(MODULES["config.py"] + "assert args.scale == 0.5")
    (tmp_path / "use.py").write_text(
        "import decentral as dc\ndc.read('script', out='out').module('Recording', 1, 0)"
    )
    call(tmp_path, "use.py")


@pytest.mark.linux
def test_other_data_on_the_local_nodes_gets_a_note(tmp_path: Path) -> None:
    for name, text in MODULES.items():
        (tmp_path / name).write_text(text.replace("* args.scale\n", "* np.random.default_rng().random()\n"))
    assert call(tmp_path, "main.py").count("the data differs each time the task is loaded") == 1


CELL = """
import decentral as dc
from decentral.nodes.fedavg import FedAvg

def make_class():
    class Prox(FedAvg):
        uses_torch = True

        def train_client(self, node, kept):
            node.record(mu=node.compute(self.read_mu, cost=1))

        def read_mu(self, model, inputs, targets):
            return MU
    return Prox

Prox = make_class()
Prox.__qualname__ = "Prox"
experiment = {"name": "prox", "nodes": 2, "algorithm": Prox, "data": "digits", "run": {"max_rounds": 2},
              "train": {"lr": 0.1, "batch": 16, "local_steps": 1, "compile": False}}
for MU in (1.0, 5.0):
    assert {*dc.run(experiment, out="out", report=False).logs.rounds["mu"]} == {MU}
"""


def test_a_method_in_a_notebook_sees_the_current_global_variables(kernel: Any) -> None:
    reply = kernel.execute_interactive(CELL, output_hook=lambda _: None, timeout=300)
    assert reply["content"]["status"] == "ok", reply["content"]
