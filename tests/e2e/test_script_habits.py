"""Ordinary scripts and notebooks get the right numbers, and a resume leaves their files alone."""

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

SCRIPT = """
from __future__ import annotations
import argparse, dataclasses, pathlib, shutil, sys
import decentral as dc

HERE = pathlib.Path(__file__).parent
CONFIG = {{"scale": 1.0}}
options = argparse.Namespace(scale=1.0)
SCALE = 1.0
{top}

@dataclasses.dataclass(frozen=True)
class Scaled:
    synchronous = True

    def run(self, node: NotImported):
        for _ in node.rounds():
            node.train(1)
            node.record(scale=CONFIG["scale"] * options.scale * SCALE * HERE.is_dir())

def main(value):
    global SCALE
    {change}
    train = {{"lr": 0.05, "batch": 2, "local_steps": 1}}
    experiment = {{"name": "script", "nodes": 2, "algorithm": Scaled, "data": "quadratic", "train": train}}
    dc.run(experiment | {{"run": {{"max_rounds": 3}}, "checkpoint": {{"every": 2}}}}, out="out", report=False)

if __name__ == "__main__":
    main(float(sys.argv[1]))
"""


def call(folder: Path, *command: str | Path, code: int = 0) -> str:
    program = [sys.executable] if str(command[0]).endswith(".py") else PROGRAM
    result = subprocess.run(
        [*program, *command], cwd=folder, env=ENVIRONMENT, capture_output=True, text=True, check=False
    )
    assert result.returncode == code, result.stdout + result.stderr
    return " ".join((result.stdout + result.stderr).split())


def run_script(folder: Path, change: str = "pass", top: str = "") -> Path:
    (folder / "train.py").write_text(SCRIPT.format(change=change, top=top))
    call(folder, "train.py", "0.5")
    return next(folder.glob("out/script-*"))


def extend(folder: Path, run: Path, code: int = 0) -> str:
    return call(folder, "resume", run, "--set", "run.max_rounds=6", "--no-report", code=code)


def read_scales(folder: Path) -> list[float]:
    log = next(max(folder.glob("out/*")).glob("*/*/nodes/000.jsonl"))
    return [event["scale"] for event in map(json.loads, log.read_text().splitlines()) if "scale" in event]


@pytest.mark.parametrize(
    "change",
    [
        'CONFIG["scale"] = value',
        pytest.param("CONFIG.update(scale=value)", marks=pytest.mark.exhaustive),
        pytest.param("options.scale = value", marks=pytest.mark.exhaustive),
        pytest.param("SCALE = value", marks=pytest.mark.exhaustive),
    ],
)
def test_a_resume_has_the_values_that_the_script_has_set(tmp_path: Path, change: str) -> None:
    assert "may lack" not in extend(tmp_path, run_script(tmp_path, change))
    assert read_scales(tmp_path) == [0.5] * 6


def test_a_value_that_is_not_restored_causes_a_refusal(tmp_path: Path) -> None:
    run = run_script(tmp_path, 'setattr(options, "scale", value)')
    assert "resume=True" in extend(tmp_path, run, code=2)


@pytest.mark.exhaustive
def test_a_statement_that_the_guard_stops_causes_a_refusal(tmp_path: Path) -> None:
    top = "def set_up():\n    open('notes.txt', 'r+').close()\n    return 1.0\ndel SCALE\nSCALE = set_up()"
    (tmp_path / "notes.txt").write_text("notes")
    output = extend(tmp_path, run_script(tmp_path, top=top), code=2)
    assert "`SCALE = set_up()` may change your files" in output
    assert "resume=True" in output
    assert len([*tmp_path.glob("out/*")]) == 1


def test_a_resume_keeps_the_log_and_the_files_that_the_algorithm_writes(tmp_path: Path) -> None:
    top = f"""
import json, logging, subprocess
def set_up():
    subprocess.run("echo started > {tmp_path / "notes.txt"}", shell=True, check=True)
    pathlib.Path({str(tmp_path / "settings.json")!r}).write_text(json.dumps(CONFIG))
    logger = logging.getLogger("study")
    logger.addHandler(logging.FileHandler({str(tmp_path / "train.log")!r}, mode="w"))
    return logger
log = set_up()
subprocess.check_output("echo started > {tmp_path / "notes.txt"}", shell=True)
SCALE = float(subprocess.check_output("echo 0.25", shell=True))
pathlib.Path("snapshots").mkdir()
"""
    writes = """node.train(1)
            log.warning("round %d", node.finished)
            pathlib.Path(f"snapshots/{node.finished}").write_text("model")"""
    script = SCRIPT.format(change="pass", top=top).replace("node.train(1)", writes)
    (tmp_path / "train.py").write_text(script)
    call(tmp_path, "train.py", "0.5")
    files = [tmp_path / name for name in ("notes.txt", "settings.json", "train.log")]
    for file in files:
        file.write_text("finished\n")
    output = extend(tmp_path, next(tmp_path.glob("out/*")))
    (kept,) = tmp_path.glob("out/written-files-*")
    assert str(kept) in output
    assert (kept / "snapshots" / "5").read_text() == "model"
    assert [file.read_text() for file in files[:2]] == ["finished\n"] * 2
    assert files[2].read_text().startswith("finished\nround")
    assert "round 5" in files[2].read_text()
    log = files[2].read_text()
    call(tmp_path, "repeat", min(tmp_path.glob("out/script-*")), "--out", "repeated", "--no-report")
    assert files[2].read_text() == log


@pytest.mark.exhaustive
def test_bookkeeping_in_the_settings_causes_only_a_warning(tmp_path: Path) -> None:
    top = "import os, time\nCONFIG.update(name=f'run-{time.time_ns()}', started=time.time())\n"
    top += "options.pid = os.getpid()"
    assert "That is harmless for a name" in extend(tmp_path, run_script(tmp_path, top=top))
    assert read_scales(tmp_path) == [1.0] * 6


@pytest.mark.exhaustive
def test_calls_of_imported_modules_do_not_prevent_a_resume(tmp_path: Path) -> None:
    """Python compiles ``math.sqrt(...)`` differently if it sees the import, and shares equal constants."""
    top = "import math\nclass Options:\n    scale = property(lambda _: math.sqrt(max((1, 4))))\n"
    top += "    shape = (1, 4)\nSHAPE = (1, 4)\noptions = Options()\nCONFIG['shape'] = SHAPE"
    assert "had set" not in extend(tmp_path, run_script(tmp_path, top=top))
    assert read_scales(tmp_path) == [2.0] * 6


@pytest.mark.exhaustive
def test_no_resume_command_is_printed_for_a_run_that_cannot_be_resumed(tmp_path: Path) -> None:
    run = run_script(tmp_path, "options.function = lambda: 0")
    path = run / "manifest.json"
    path.write_text(path.read_text().replace('"done"', '"interrupted"'))
    assert " resume " not in call(tmp_path, "status", run)
    assert "Scaled uses options.function" in call(tmp_path, "resume", run, code=2)


def test_resume_and_repeat_change_no_file_of_the_script(tmp_path: Path) -> None:
    top = f"""
import torch
results = open("results.csv", "w")
results.write("header")
pathlib.Path({str(tmp_path / "absolute.txt")!r}).write_text("new")
torch.save(torch.zeros(1), "model.pt")
shutil.rmtree("plots", ignore_errors=True)
pathlib.Path("plots").mkdir(exist_ok=True)
SCALE = float(sys.argv[1])
"""
    run = run_script(tmp_path, top=top)
    files = [tmp_path / name for name in ("results.csv", "absolute.txt", "model.pt", "plots/curve.svg")]
    for file in files:
        file.write_text("finished")
    extend(tmp_path, run)
    assert read_scales(tmp_path) == [0.5] * 6
    assert "identical: 1 of 1" in call(tmp_path, "repeat", run, "--no-report", "--out", "again")
    assert [file.read_text() for file in files] == ["finished"] * 4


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


@pytest.mark.exhaustive
@pytest.mark.linux
def test_every_process_and_a_resume_see_the_arguments_of_the_script(tmp_path: Path) -> None:
    for name, text in MODULES.items():
        (tmp_path / name).write_text(text)
    assert "the data differs" not in call(tmp_path, "main.py", "--scale", "0.5")
    extend(tmp_path, next(tmp_path.glob("out/*")))
    assert read_scales(tmp_path) == [0.25] * 6


@pytest.mark.linux
@pytest.mark.exhaustive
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


@pytest.mark.exhaustive
def test_a_skipped_command_is_named_and_an_option_runs_it(tmp_path: Path) -> None:
    top = """
import subprocess, tempfile
scratch = pathlib.Path(tempfile.mkdtemp(dir=HERE))
subprocess.run([sys.executable, "-c", "open('unpacked', 'w').write('0.25')"], cwd=scratch, check=True)
SCALE = float((scratch / "unpacked").read_text())
"""
    run = run_script(tmp_path, top=top)
    refusal = extend(tmp_path, run, code=2)
    assert "open('unpacked', 'w')" in refusal
    assert "--run-commands" in refusal
    assert "are identical" in call(tmp_path, "repeat", run, "--run-commands", "--out", "again", "--no-report")
    call(tmp_path, "resume", run, "--set", "run.max_rounds=6", "--no-report", "--run-commands")
    assert read_scales(tmp_path) == [0.25] * 6


def test_a_new_run_names_the_value_of_the_script_that_differs(tmp_path: Path) -> None:
    script = SCRIPT.format(change="options.unread = value", top="")
    (tmp_path / "train.py").write_text(script.replace("report=False", "report=False, resume=True"))
    call(tmp_path, "train.py", "0")
    assert "the earlier run had another value of options.unread (" in call(tmp_path, "train.py", "1")
