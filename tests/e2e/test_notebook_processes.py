"""A Jupyter kernel runs its own model and algorithm in other processes, with the inline results."""

from __future__ import annotations

import json
import sys

import pytest

from decentral.launch.run_folder.folder import JobFolder
from decentral.system import collect_local_facts
from tests.lab.hosts_file import write_hosts
from tests.support.folder_hosts import SSH
from tests.support.lab_faults import count_saved_rounds
from tests.support.user_programs import call_in_this_process
from tests.support.user_programs import kernel as kernel  # noqa: PLC0414 (a fixture)
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(600)]

DEFINITIONS = """
import os, threading
from dataclasses import dataclass
import numpy as np, torch
import decentral as dc
from decentral.launch.run_folder.folder import JobFolder
from decentral.mixing import average
from decentral.topology.graphs import Topology, UndirectedGraph
from tests.support.resumed_runs import read_reproducible_output

TOKEN = "hf_" + "secret"
KERNEL = os.getpid()
x = np.random.default_rng().normal(size=(40_000, 8))  # Its pickle has several chunks.
y = (x[:, 0] > x[:, 1]).astype(int)

class Net(torch.nn.Linear):
    def __init__(self):
        assert TOKEN
        super().__init__(8, 2)

TASK = dc.task(model=Net, train=(x[100:], y[100:]), test=(x[:100], y[:100]))

@dataclass(frozen=True, kw_only=True)
class Circle(UndirectedGraph):
    def targets(self, i, t, k):
        return tuple(sorted({(i - 1) % self.n, (i + 1) % self.n}))

def run(**options):
    experiment = {
        "name": "mine", "nodes": 3, "seeds": [1, 2], "algorithm": Mine, "topology": Circle,
        "data": {"name": TASK}, "train": {"lr": 0.05, "batch": 8, "local_steps": 2, "compile": False},
        "run": {"max_rounds": ROUNDS, "test_after": ROUNDS},
    }
    result = dc.run(experiment, out="runs", report=False, **options)
    jobs = result.logs.manifest["jobs"]
    return [read_reproducible_output(JobFolder(result.folder / job["folder"])) for job in jobs]
"""
ALGORITHM = """
@dataclass(frozen=True, kw_only=True)
class Mine:
    synchronous = True
    local_steps: int
    topology: Topology

    def run(self, node):
        assert TOKEN and (os.getpid() != KERNEL or MAY_RUN_HERE)
        whole = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            neighbors = self.topology.targets(node.id, t, 0)
            model = node.message(t, 0, whole)
            received = node.exchange(t, [(j, model) for j in neighbors], [(j, 0) for j in neighbors])
            node.update(average, received, whole)
            node.apply(-DECAY * node.x)
"""
LONG = "seeds=[1], set={'checkpoint.auto_every_s': 0.5}"


def execute(kernel, code, error=None):
    """Execute a cell, and return its output. The cell must raise the exception named ``error``, or none."""
    texts = []

    def on_output(message):
        texts.append(message["content"].get("text", ""))

    reply = kernel.execute_interactive(code, output_hook=on_output, timeout=500)["content"]
    assert reply.get("ename") == error, (reply.get("traceback"), texts)
    return " ".join(("".join(texts) + reply.get("evalue", "")).split())


def run_inline(kernel, rounds=3, options=""):
    """Define the classes, store the inline results in the variable ``expected``, and return the output."""
    execute(kernel, DEFINITIONS + ALGORITHM)
    output = execute(kernel, f"ROUNDS, DECAY, MAY_RUN_HERE = {rounds}, 0.01, True\nexpected = run({options})")
    execute(kernel, "MAY_RUN_HERE = False")
    return output


def use_folder_host(kernel, folder):
    """Write ``hosts.toml`` with one host, which is a folder."""
    (folder / "h1").mkdir()
    (folder / "ssh.py").write_text(SSH)
    (folder / "hosts.toml").write_text(
        f'[[host]]\nname = "h1"\npython = "{sys.executable}"\nbind = "127.0.0.1"\n'
    )
    ssh = f"{sys.executable} -I -S {folder / 'ssh.py'} {folder}"
    execute(kernel, f"os.environ['DECENTRAL_SSH'] = {ssh!r}")


def start_long_run(kernel, folder, options):
    """Start a run in the background, and return its folder once the first job has a checkpoint."""
    known = {*folder.glob("runs/*")}
    kernel.execute(f"found = run({options})", stop_on_error=False)
    (run,) = wait_for("no run starts", lambda: {*folder.glob("runs/*")} - known, 200)
    wait_for(
        "no checkpoint", lambda: any(count_saved_rounds(JobFolder(job)) for job in run.glob("*/seed*")), 200
    )
    return run


def use_a_host_and_a_worker(kernel, folder, request):
    note = "with cores=2, they run side by side"
    assert (note in run_inline(kernel)) == (collect_local_facts(folder)["cores"] > 1)
    use_folder_host(kernel, folder)
    execute(kernel, "assert run(hosts='hosts.toml', seeds=[1]) == expected[:1]")
    execute(kernel, "assert run(cores=2, seeds=[2]) == expected[1:]")
    execute(kernel, "TOKEN = threading.Lock()")
    for options in ("hosts='hosts.toml'", "executor='processes'", "cores=2"):
        refusal = execute(kernel, f"run({options})", "ConfigError")
        assert "Mine uses the variable TOKEN, which cannot be pickled" in refusal
    assert len([*folder.glob("runs/*")]) == 3


def use_two_cores(kernel, folder, request):
    run_inline(kernel)
    execute(kernel, "assert run(cores=2) == expected")
    execute(kernel, "assert run(executor='processes', cores=2) == expected")


def redefine_the_algorithm(kernel, folder, request):
    run_inline(kernel)
    execute(kernel, "first = run(executor='processes')")
    execute(kernel, ALGORITHM.replace("-DECAY", "-2 * DECAY"))
    execute(kernel, "second = run(executor='processes')\nMAY_RUN_HERE = True")
    execute(kernel, "assert first == expected != second == run()")


def use_three_hosts(kernel, folder, request):
    write_hosts(request.getfixturevalue("lab3"), folder / "hosts.toml", cores=1)
    run_inline(kernel)
    execute(kernel, "assert run(hosts='hosts.toml', spread='nodes') == expected")
    manifest = json.loads(max(folder.glob("runs/*/manifest.json")).read_text())
    assert {*manifest["jobs"][0]["placement"]} == {"h1", "h2", "h3"}
    execute(kernel, "assert run(hosts='hosts.toml', executor='inline') == expected")


def reboot_a_host(kernel, folder, request):
    """The job restarts on all three hosts, so the new agent must get the classes too."""
    lab = request.getfixturevalue("lab3")
    write_hosts(lab, folder / "hosts.toml", cores=1)
    run_inline(kernel, 400, LONG)
    run = start_long_run(kernel, folder, f"hosts='hosts.toml', spread='nodes', {LONG}")
    lab.power_cut(2)
    lab.boot(2)
    execute(kernel, "assert found == expected")
    (job,) = json.loads((run / "manifest.json").read_text())["jobs"]
    assert job["restarts"]
    assert {*job["placement"]} == {"h1", "h2", "h3"}


def resume_after_an_interrupt(kernel, folder, request):
    run_inline(kernel, 400, LONG)
    run = start_long_run(kernel, folder, f"executor='processes', {LONG}")
    kernel.manager.interrupt_kernel()
    execute(kernel, "found", "NameError")
    refusal = call_in_this_process(folder, "resume", run, code=2)
    assert "from a script or notebook, which decentral never executes" in " ".join(refusal.split())
    execute(kernel, f"assert run(resume={str(run)!r}, {LONG}) == expected")


@pytest.fixture(scope="module")
def needs_lab(request):
    """Start the emulated hosts before the test, so that they do not count as its leaks."""
    if request.param:
        request.getfixturevalue("three_hosts")


@pytest.mark.usefixtures("needs_lab")
@pytest.mark.parametrize(
    ("scenario", "needs_lab"),
    [
        (use_a_host_and_a_worker, False),
        pytest.param(use_two_cores, False, marks=pytest.mark.exhaustive),
        pytest.param(redefine_the_algorithm, False, marks=pytest.mark.exhaustive),
        pytest.param(resume_after_an_interrupt, False, marks=pytest.mark.exhaustive),
        pytest.param(use_three_hosts, True, marks=[pytest.mark.exhaustive, pytest.mark.lab]),
        pytest.param(reboot_a_host, True, marks=[pytest.mark.exhaustive, pytest.mark.lab]),
    ],
    indirect=["needs_lab"],
)
def test_other_processes_give_the_inline_results(scenario, kernel, tmp_path, request):
    scenario(kernel, tmp_path, request)
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert not [path for path in files if b"hf_secret" in path.read_bytes()]
