"""Runs in a lab whose hosts are slow, round differently, lack data or are switched off."""

from __future__ import annotations

import json
import os
import shlex
import signal
import subprocess
import sys
import sysconfig
from contextlib import contextmanager
from pathlib import Path

import pytest

from decentral.errors import parse_ranges
from tests.lab.fixtures import provide_lab
from tests.lab.hosts_file import write_hosts
from tests.lab.launching import Run, run_cli
from tests.lab.view import ROOT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]

SWEEP = """
name = "sweep"
nodes = 2
seeds = [1, 2, 3, 4, 5, 6, 7, 8]
algorithm = "dpsgd"
topology = { name = "regular", degree = 1 }
data.name = "quadratic"
train = { lr = 0.1, batch = 1, local_steps = 4 }
compute.time_per_round = 1.0
run = { max_rounds = 3, test_after = 1 }
"""
PICKY_TASK = """
import os
from dataclasses import dataclass

from decentral.tasks.synthetic import Quadratic

@dataclass(frozen=True, kw_only=True)
class Picky(Quadratic):
    def load(self):
        if os.uname().nodename == "h2":
            raise FileNotFoundError("this host lacks a file")
        return super().load()
"""
OTHER_KERNELS = (
    "export OPENBLAS_CORETYPE=${OPENBLAS_CORETYPE:-Nehalem} ATEN_CPU_CAPABILITY=default "
    "ONEDNN_MAX_CPU_ISA=SSE41 MKL_ENABLE_INSTRUCTIONS=SSE4_2"
)
"""An existing ``OPENBLAS_CORETYPE`` is kept, because it may work around a bug on this processor."""
SLOW_STEPS = """
import os, sys, time

def slow_down():
    module = sys.modules.get("decentral.training.engines.compiled")
    if module is None or hasattr(module, "is_slow"):
        return
    module.is_slow = True
    train = module.CompiledLearner.train

    def train_slowly(*arguments):
        start_s = time.perf_counter()
        loss = train(*arguments)
        time.sleep(2 * (time.perf_counter() - start_s))
        return loss

    module.CompiledLearner.train = train_slowly

os.register_at_fork(after_in_child=slow_down)
"""
"""A module that makes compiled training three times slower in the processes that a host forks."""


@contextmanager
def round_differently(lab, i):
    """Let host ``i`` use the kernels of an old processor."""
    profile = lab.disk(i, "/root/.bashrc")
    profile.write_text(OTHER_KERNELS + "\n")
    try:
        yield
    finally:
        profile.unlink()


def slow_down(lab, i):
    folder = lab.disk(i, "/srv/slow")
    folder.mkdir()
    (folder / "slow_steps.py").write_text(SLOW_STEPS)
    (folder / "slow_steps.pth").write_text("import slow_steps\n")
    packages = sysconfig.get_path("purelib")
    lab.exec(i, "mount", "-t", "overlay", "slow", "-o", f"lowerdir=/srv/slow:{packages}", packages)


def read_manifest(out):
    (path,) = out.glob("*/manifest.json")
    return json.loads(path.read_text())


def read_models(out):
    """Return the checksums of all final models of the only run in ``out``."""
    logs = sorted(out.glob("*/*/seed-*/nodes/*.jsonl"))
    return [json.loads(log.read_text().splitlines()[-1])["model_sha256"] for log in logs]


@pytest.fixture
def lab5():
    yield from provide_lab(5)


@pytest.mark.exhaustive(reason="it trains five algorithms on CIFAR-10 on five hosts")
def test_the_command_of_the_readme_in_an_unequal_lab(lab5, tmp_path):
    """h3 is slow, h4's libraries round differently, h5 is off, and only the launcher has CIFAR-10."""
    if not Path(os.environ.get("DECENTRAL_DATA", ""), "cifar-10-batches-py").is_dir():
        pytest.skip("DECENTRAL_DATA does not contain CIFAR-10")
    slow_down(lab5, 3)
    lab5.power_cut(5)
    hosts = tmp_path / "hosts.txt"
    hosts.write_text("".join(f"{name}\n" for name in lab5.addresses))
    (tmp_path / "data").symlink_to(os.environ["DECENTRAL_DATA"])  # The hosts do not see temporary folders.
    launcher_variables = {"DECENTRAL_SSH": shlex.join(["ssh", "-F", str(lab5.ssh_config)])}
    launcher_variables["DECENTRAL_DATA"] = str(tmp_path / "data")
    settings = "nodes=12 network.stragglers=6 run.max_rounds=5 data.validation=0.004"
    short = ["five_algorithms_queues", "--scale", "small", "--set=checkpoint.every=2"]
    short += [f"--set={setting}" for setting in settings.split()]
    out = tmp_path / "hosts"
    command = [sys.executable, "-P", "-m", "decentral", "run", *short, "--hosts", hosts, "--out", out]
    with round_differently(lab5, 4), (tmp_path / "output").open("w+") as output:
        variables = os.environ | launcher_variables | {"PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, env=variables, stdout=output, stderr=output) as launcher:
            checkpoints = "*/*/seed-1/checkpoints/*/checkpoint.json"
            wait_for("no checkpoint", lambda: launcher.poll() is not None or any(out.glob(checkpoints)), 600)
            launcher.send_signal(signal.SIGTERM)
        first = (tmp_path / "output").read_text()
        assert launcher.returncode == 5, first
        (run,) = out.iterdir()
        resumed = run_cli("resume", run, "--hosts", hosts, timeout_s=600, **launcher_variables)
    assert resumed.returncode == 0, resumed.stdout
    assert "resuming from checkpoint" in resumed.stdout
    assert "copying the dataset cifar-10-batches-py to h1, h2, h3, h4" in first
    assert "copying" not in resumed.stdout
    assert "host h3 trains" in first + resumed.stdout
    report = (run / "report.html").read_text()
    for text in (first, resumed.stdout, report):
        assert "host h5 does not answer" in text
    assert any("h4" in job["placement"] for job in read_manifest(out)["jobs"])
    alone = run_cli("run", *short, "--executor=inline", "--no-report", "--out", tmp_path / "alone")
    assert alone.returncode == 0, alone.stdout
    assert len(read_models(out)) == 5 * 12
    assert read_models(out) == read_models(tmp_path / "alone")


@pytest.mark.exhaustive(reason="it trains with torch on two hosts, twice")
def test_a_repetition_keeps_each_job_on_the_host_that_rounds_like_before(lab3, tmp_path):
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", hosts=[1, 2], cores=1)
    reordered = write_hosts(lab3, tmp_path / "reordered.toml", hosts=[2, 1], cores=1)
    with_torch = "--set=data.name=digits", "--set=train.compile=false", "--set=train.batch=8"
    with round_differently(lab3, 2), Run(tmp_path / "first", SWEEP, *with_torch, "--hosts", hosts) as run:
        assert run.wait_for_exit() == 0, run.output
        if "round differently" not in run.output:
            pytest.skip("the other kernels give the same results on this machine")
        again = run_cli("repeat", run.run_folder, "--hosts", reordered, "--out", tmp_path / "again")
    assert again.returncode == 0, again.stdout
    placements = [job["placement"] for job in read_manifest(tmp_path / "again")["jobs"]]
    assert placements == [job["placement"] for job in run.manifest["jobs"]]


def test_a_run_continues_without_a_host_that_is_off_unless_it_needs_that_host(lab3, tmp_path):
    closed = {3: {"port": 9}}  # The refusal is immediate, whereas a host that is off needs a timeout.
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", extra=closed)
    with Run(tmp_path / "run", SWEEP, "--hosts", hosts, "--seeds", "1,2") as run:
        assert run.wait_for_exit() == 0, run.output
    assert "WARNING: host h3 does not answer" in run.output
    assert any("host h3 does not answer" in note for note in run.manifest["notes"])
    assert [host["host"] for host in run.manifest["hosts"]] == ["h1", "h2"]
    assigned = write_hosts(lab3, tmp_path / "assigned.toml", extra={3: closed[3] | {"nodes": [0]}})
    real = ["--set=run.clock=wall", "--set=network=real", "--set=compute={}"]
    for name, arguments in {"assigned": [assigned], "real": [hosts, *real]}.items():
        with Run(tmp_path / name, SWEEP, "--hosts", *arguments) as refused:
            assert refused.wait_for_exit() == 3, refused.output
        assert "host h3" in refused.output
        assert not any(refused.folder.glob("out/*"))


@pytest.mark.exhaustive(reason="its smallest case needs about 11 s of CPU time")
@pytest.mark.parametrize("spread", ["runs", "nodes"])
def test_no_job_fails_because_one_host_cannot_load_the_task(spread, lab3, tmp_path):
    (tmp_path / "picky.py").write_text(PICKY_TASK)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    experiment = SWEEP.replace("quadratic", "picky:Picky").replace("nodes = 2", "nodes = 4")
    experiment = experiment.replace("degree = 1", "degree = 2")
    with Run(tmp_path, experiment, "--hosts", hosts, "--spread", spread, "--seeds", "1,2,3,4") as run:
        assert run.wait_for_exit(300) == 0, run.output
    assert run.output.count("WARNING: host h2 may be faulty") == 1
    for job in run.manifest["jobs"]:
        assert "h2" not in job["placement"]
        assert sorted(node for text in job["placement"].values() for node in parse_ranges(text)) == [
            0,
            1,
            2,
            3,
        ]
