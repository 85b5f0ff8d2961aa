"""A script with ``decentral.run(..., resume=True)`` continues where it has stopped."""

from __future__ import annotations

import json
import signal
from dataclasses import asdict
from pathlib import Path

import pytest

from decentral.launch.run_folder.manifest import Launcher
from tests.e2e.test_script_habits import call

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(600)]

START = """
import os, pathlib, signal
import decentral as dc
from decentral.nodes.fedavg import FedAvg

def make_class(scale):
    class Scaled(FedAvg):
        def train_client(self, node, kept):
            node.train(scale)
            stop = os.getenv("STOP", "").split()
            if stop[:1] == [str(scale)] and node.finished == int(stop[1]):
                if stop[2] == "kill":
                    os.kill(int(os.getenv("LAUNCHER")), signal.SIGKILL)
                raise RuntimeError("the job stops")
    return Scaled

os.environ["LAUNCHER"] = str(os.getpid())
experiment = {"name": "again", "nodes": 4, "data": "quadratic", "checkpoint": {"every": 2},
              "train": {"lr": 0.05, "batch": 8, "local_steps": 1}, "run": {"max_rounds": 12}}

def train(scale=1, out="out", stop="", **options):
    global Mine
    Mine = type("Mine", (make_class(scale),), {})
    os.environ["STOP"] = stop
    return dc.run(experiment | {"algorithm": Mine}, out=out, **{"report": False, "resume": True} | options)

def read_models(run):
    return [model.tobytes() for model in run.models(run.summary.index[0], run.logs.jobs[0].seed).values()]

def fail(*arguments, **options):
    try:
        train(*arguments, **options)
    except Exception as error:
        print(error, *getattr(error, "__notes__", ()))
    else:
        raise SystemExit("the run has not failed")
"""


def run_script(folder: Path, code: str, exit_code: int = 0) -> str:
    (folder / "train.py").write_text(START + code)
    return call(folder, "train.py", code=exit_code)


def test_a_loop_continues_after_a_kill_and_a_failure(tmp_path: Path) -> None:
    run_script(tmp_path, "for scale in (1, 2): train(scale, stop='2 6 kill', resume=False)", -signal.SIGKILL)
    code = """
first = train(1)
fail(2, stop="2 10 fail")
assert read_models(train(2)) == read_models(train(2, out="whole")) != read_models(first)
"""
    output = run_script(tmp_path, code)
    assert "is complete: nothing is left to run" in output
    assert output.count("resuming from checkpoint") == 2
    assert "decentral.run(..., resume=" in output
    assert len([*tmp_path.glob("out/*")]) == 2


def test_a_changed_experiment_starts_a_new_run(tmp_path: Path) -> None:
    code = """
pathlib.Path("helper.py").write_text("from decentral.tasks.synthetic import Quadratic as Task")
experiment["data"] = "helper:Task"
fail(stop="1 6 fail")
train(2)
train(seeds=[7])
pathlib.Path("helper.py").write_text("from decentral.tasks.synthetic import Quadratic as Task  # edited")
manifest = train().folder / "manifest.json"
manifest.write_text(manifest.read_text().replace(dc.__version__, "0.4.0"))
train(seeds=[8])
experiment |= {"compute": {"time_per_round": "measured"}}
train(out="measured")
train(out="measured")
"""
    output = run_script(tmp_path, code)
    for cause in ("different settings or data", "another value of seeds", "module helper in"):
        assert cause in output
    assert "another version of decentral (0.4.0) made the earlier run" in output
    assert "starts a new run: 1 of 1 jobs can never be reused" in output
    assert "resuming" not in output
    assert len([*tmp_path.glob("out/*")]) == 5


@pytest.mark.exhaustive(reason="its smallest case needs about 11 s of CPU time")
def test_a_report_is_written_once_and_a_running_run_is_refused(tmp_path: Path) -> None:
    code = """
train()
report = train(report=True).folder / "report.html"
report.write_text("kept")
train(report=True)
assert report.read_text() == "kept"
"""
    run_script(tmp_path, code)
    (path,) = tmp_path.glob("out/*/manifest.json")
    running = {"state": "running", "launcher": asdict(Launcher.current())}
    path.write_text(json.dumps(json.loads(path.read_text()) | running))
    assert "is still running" in run_script(tmp_path, "fail()")


@pytest.mark.exhaustive(reason="its smallest case needs about 16 s of CPU time")
def test_both_stages_of_a_tuning_continue_with_batch_norm_and_client_sampling(tmp_path: Path) -> None:
    code = """
import numpy as np
from torch import nn
from decentral.launch.runs import resume

x = np.random.default_rng(0).normal(size=(240, 4))
y = (x[:, 0] > x[:, 1]).astype(int)
model = lambda: nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
TASK = dc.task(model=model, train=(x[:200], y[:200]), test=(x[200:], y[200:]))
experiment |= {"data": {"name": TASK, "validation": 0.2}, "sweep": {"train.lr": [0.01, 0.1]},
               "tune": {"seeds": [101]}}
options = {"set": {"algorithm.clients": 3}}
"""
    first = """
fail(stop="1 6 fail", **options)
real = resume.run_after_tuning
def stop_in_second_stage(*arguments):
    os.environ["STOP"] = "1 6 fail"
    return real(*arguments)
resume.run_after_tuning = stop_in_second_stage
fail(**options)
"""
    assert "resuming from checkpoint" in run_script(tmp_path, code + first)
    second = "assert read_models(train(**options)) == read_models(train(out='whole', **options))"
    assert "resuming from checkpoint" in run_script(tmp_path, code + second)
    assert len([*tmp_path.glob("out/*")]) == 1
