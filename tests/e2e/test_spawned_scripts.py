"""Scripts run their jobs in spawned workers on the simulated macOS, and on ARM Linux."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.user_programs import ENVIRONMENT

pytestmark = [pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(600)]

START = """
import os, pathlib, sys, threading
import decentral as dc
from decentral.launch.runs import executor_setup
from decentral.launch.executors import spawned
executor_setup.count_local_jobs = lambda *_, **__: 2

experiment = {
    "name": "tiny",
    "nodes": 3,
    "seeds": [1, 2],
    "algorithm": "dpsgd",
    "topology": "ring",
    "data": {"name": "my_task:TASK", "partition": "iid"},
    "train": {"lr": 0.05, "batch": 8, "local_steps": 2, "compile": False},
    "run": {"max_rounds": 3, "test_after": 1},
}

def train(seeds=(1, 2), executor=None, **settings):
    run = dc.run({**experiment, **settings}, seeds=seeds, out="runs", report=False, executor=executor)
    arm = run.summary.index[0]
    return [b"".join(model.tobytes() for model in run.models(arm, seed).values()) for seed in seeds]
"""
TASK = """
import numpy as np, torch
import decentral as dc
x = np.random.default_rng(SEED).normal(size=(120, 8))
y = (x[:, 0] > x[:, 1]).astype(int)
TASK = dc.task(model=lambda: torch.nn.Linear(8, 2), train=(x[:90], y[:90]), test=(x[90:], y[90:]))
"""
ALGORITHM = """
import config, dataclasses

@dataclasses.dataclass(frozen=True)
class Shrink:
    synchronous = False

    def run(self, node):
        # A file also shows the trial runs, whose printed output is hidden.
        place = "in the launcher" if os.getpid() == launcher else "in a worker"
        with open("calls.txt", "a", encoding="utf-8") as calls:
            print("shrinks by", config.factor, place, file=calls)
        for _ in node.rounds():
            node.train(steps=1)
            node.apply((config.factor - 1) * node.x)

launcher, config.factor = os.getpid(), 0.5
del experiment["topology"]
"""


def run_script(folder: Path, code: str, *, macos: bool = True) -> str:
    """Run ``code`` as a script without a main guard, check that it succeeds, and return its output."""
    (folder / "script.py").write_text(code, encoding="utf-8")
    (folder / "config.py").write_text("factor = 1.0\n", encoding="utf-8")
    path = os.pathsep.join(map(str, [ROOT, *[ROOT / "tests/platforms/macos"] * macos]))
    environment = {**ENVIRONMENT, "PYTHONPATH": path, "OMP_NUM_THREADS": "8"}
    result = subprocess.run(
        [sys.executable, "script.py"],
        cwd=folder,
        env=environment,
        capture_output=True,
        check=False,
        timeout=500,
    )
    output = (result.stdout + result.stderr).decode()
    assert result.returncode == 0, output
    return output


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("compare", [False, True])
def test_classes_of_a_script_with_threads_reach_the_workers(compare: bool, tmp_path: Path) -> None:
    """The workers also see the value that the script has assigned in another module."""
    code = """
threading.Thread(target=threading.Event().wait, daemon=True).start()
print("the script runs")
settings = {"algorithm": Shrink, "data": {"name": TASK, "partition": "iid"}}
models = train([1], **settings)
"""
    code += "assert train(**settings) == models + train([2], **settings)" * compare
    output = run_script(tmp_path, START + TASK.replace("SEED", "0") + ALGORITHM + code)
    assert output.count("the script runs") == 1
    calls = (tmp_path / "calls.txt").read_text(encoding="utf-8").splitlines()
    # Each run has a job for each seed, and three trial runs. All of them have three nodes.
    assert calls == ["shrinks by 0.5 in a worker"] * (4 + 3 * 3 if compare else 1 + 3) * 3
    assert "one at a time" not in output


def test_an_edit_during_the_run_keeps_the_jobs_in_the_workers(tmp_path: Path) -> None:
    (tmp_path / "edited.py").write_text(
        "import config\nfrom decentral.nodes.dpsgd import DPsgd\nclass Mine(DPsgd): pass\n"
    )
    code = """
real_child = spawned.SpawnedChild
def edit_then_start(*arguments):
    for name in ("edited.py", "config.py"):
        pathlib.Path(name).write_text("raise SystemExit")
    return real_child(*arguments)
spawned.SpawnedChild = edit_then_start
train([1], algorithm="edited:Mine", data="quadratic")
"""
    assert "one at a time" not in run_script(tmp_path, START + code)


def test_launcher_runs_the_jobs_that_workers_cannot_rebuild(tmp_path: Path) -> None:
    (tmp_path / "my_task.py").write_text(TASK.replace("SEED", "None"), encoding="utf-8")
    code = """
train([1])
quadratic = {"name": "quadratic", "partition": "iid"}
experiment["data"] = quadratic

"""
    unpicklable = "config.lock = threading.Lock()\ntrain([1], algorithm=Shrink)\n"
    output = run_script(tmp_path, START + code + ALGORITHM + unpicklable)
    causes = [line for line in output.splitlines() if "jobs now run one at a time" in line]
    expected = ["gives other results in a new process", "_thread.lock"]
    assert [text in cause for text, cause in zip(expected, causes, strict=True)] == [True] * 2
    calls = (tmp_path / "calls.txt").read_text(encoding="utf-8").splitlines()
    assert set(calls) == {"shrinks by 0.5 in the launcher"}


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("compare", [False, True])
def test_arm_linux_survives_a_library_that_ignores_the_thread_limit(compare: bool, tmp_path: Path) -> None:
    """The loss imitates the Arm Compute Library, which keeps the number of threads that it saw at first.

    In a forked job, it waits forever for the launcher's OpenMP threads.
    """
    loss = """
import os
THREADS = int(os.environ["OMP_NUM_THREADS"])

def loss(outputs, targets):
    torch.set_num_threads(THREADS)
    torch.ones(1 << 18).exp()
    torch.set_num_threads(1)
    return torch.nn.functional.cross_entropy(outputs, targets)

TASK = dc.task(loss=loss, """
    task = TASK.replace("SEED", "0").replace("TASK = dc.task(", loss)
    (tmp_path / "my_task.py").write_text(task, encoding="utf-8")
    on_arm = """
import os, torch
torch.ones(1 << 18).exp()
real_uname, os.uname = os.uname, lambda: os.uname_result((*real_uname()[:4], "aarch64"))
import decentral.system
os.uname = real_uname
"""
    code = "models = train([1], 'inline')\n" + "assert models == train([1], 'processes')\n" * compare
    assert "one at a time" not in run_script(tmp_path, on_arm + START + code, macos=False)
