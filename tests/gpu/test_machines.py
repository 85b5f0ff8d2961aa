"""How jobs use a machine's GPUs: CPU jobs, several GPUs, limited memory, hosts and ``doctor``."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.gpu.machine import COMMON, SOURCES, Machine, read_jobs
from tests.support.folder_hosts import SSH

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
ON_GPU = {"train.device": "cuda"}
ADAM = {"data.name": "gpu_tasks:BATCH_NORM", "train.optimizer": {"name": "Adam", "eps": 1e-3}}
MOMENTUM = {"data.name": "gpu_tasks:BATCH_NORM", "train.momentum": 0.9}
"""Unlike Adam, it needs no import of torch's compiler, which takes seconds in each process."""


def test_the_test_gpu_computes_and_refuses_like_cuda(machine: Machine) -> None:
    machine.run_python("-P", SOURCES / "check_device.py")


@pytest.mark.exhaustive(reason="its smallest case needs about 19 s of CPU time")
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_cpu_jobs_keep_their_bits_and_do_not_start_cuda(machine: Machine, executor: str) -> None:
    machine.write({"custom": ADAM, "digits": {"train.optimizer": "Adam"}})
    expected = read_jobs(machine.run("inline", STRICT_GPU="0"))
    for name, job in read_jobs(machine.run(executor)).items():
        assert job.bits == expected[name].bits
    assert not [*machine.counts.iterdir()]


@pytest.mark.exhaustive(reason="its smallest case needs about 17 s of CPU time")
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_arms_of_one_run_use_their_own_devices(machine: Machine, executor: str) -> None:
    fixed = {"compute.time_per_round": 1.0}
    measured = {"data.name": "gpu_tasks:WAITING", "compute.time_per_round": "measured"}
    arms = {
        "second": ADAM | fixed | {"train.device": "cuda:1"},
        "cpu": ADAM | fixed,
        "numpy": fixed | {"data.name": "quadratic", "train.device": "auto"},
        "measured": measured | {"train.device": "auto", "run.max_rounds": 1},
    }
    if executor == "processes":
        arms["wall"] = ADAM | {"run.clock": "wall"}
    machine.write(arms)
    run = machine.run(executor)
    jobs = read_jobs(run)
    assert jobs["second"].entry["devices"] == {"localhost": "cuda:1"}
    assert jobs["numpy"].entry["devices"] == {"localhost": "cpu"}
    for name in jobs.keys() & {"cpu", "wall"}:
        np.testing.assert_allclose(jobs["second"].models, jobs[name].models, atol=1e-5)
    log = run / jobs["measured"].entry["folder"] / "nodes/000.jsonl"
    (first_round,) = [
        each for each in map(json.loads, log.read_text().splitlines()) if each["event"] == "round"
    ]
    assert first_round["time_s"] >= 2 * 0.05  # Each of the two steps waits for the GPU.


def test_hidden_gpu_is_refused(machine: Machine) -> None:
    machine.write({"second": {"train.device": "cuda:1"}})
    output = machine.fail("inline", exit_code=3, CUDA_VISIBLE_DEVICES="1")
    assert "has 1 GPU" in output
    assert 'CUDA_VISIBLE_DEVICES="1"' in output


@pytest.mark.exhaustive(reason="its smallest case needs about 19 s of CPU time")
def test_results_do_not_depend_on_the_gpu_or_its_free_memory(machine: Machine) -> None:
    machine.write({"one": ON_GPU, "two": ON_GPU})
    ample = read_jobs(machine.run("inline"))
    assert {job.entry["devices"]["localhost"] for job in ample.values()} == {"cuda:0", "cuda:1"}
    scarce = read_jobs(machine.run("inline", STRICT_GPU_MB="20", CUDA_VISIBLE_DEVICES="1"))
    assert {job.entry["devices"]["localhost"] for job in scarce.values()} == {"cuda:0"}
    assert len({job.bits for job in (*ample.values(), *scarce.values())}) == 1


def test_estimated_memory_is_close_to_the_peak(machine: Machine) -> None:
    square = {"data.name": "gpu_tasks:SQUARE", "train.momentum": 0.9}
    arms = {
        "eager": square | {"train.together": 1},
        "batched": square,
        "adam": {"data.name": "gpu_tasks:SQUARE", "train.optimizer": "Adam"},
        "activations": {"train.batch": 128},
        "evaluation": {"train.together": 1},
    }
    machine.write(arms, COMMON | ON_GPU)
    machine.run_python(Path(__file__).with_name("check_memory.py"), "gpu.toml")


@pytest.mark.exhaustive(reason="its smallest case needs about 17 s of CPU time")
def test_lack_of_memory_names_the_key_to_change(machine: Machine) -> None:
    arms = {
        "default": {},
        "evaluate.batch": {"evaluate.batch": 1024, "train.together": 1},
        "train.together": {"data.name": "digits", "nodes": 16, "train.batch": 256},
        "train.batch": {"train.batch": 1024, "train.together": 1},
    }
    machine.write(arms, COMMON | ON_GPU | {"data.name": "gpu_tasks:WIDE", "run.max_rounds": 1})
    machine.fail("processes", STRICT_GPU_MB="200", CUDA_VISIBLE_DEVICES="0")
    (manifest,) = machine.folder.glob("failed/*/manifest.json")
    fitting, *failed = json.loads(manifest.read_bytes())["jobs"]
    assert fitting["state"] == "done"
    for job in failed:
        assert "GPU 0 (cuda:0) ran out of memory" in job["cause"]
        assert job["arm"] in job["cause"].partition(";")[2].partition(",")[0]


UNSEEDED = """
import numpy as np
from decentral import task
from gpu_tasks import DATA, X, Y, small

TASK = task(model=small, train=(np.random.default_rng().permutation(X[:48]), Y[:48]), test=DATA["test"])
"""


@pytest.mark.exhaustive(reason="its smallest case needs about 10 s of CPU time")
def test_data_that_differs_between_processes_is_refused(machine: Machine) -> None:
    (machine.folder / "unseeded.py").write_text(UNSEEDED)
    machine.write({"unseeded": {"data.name": "unseeded:TASK", "train.device": "cuda:0"}})
    assert "seed the random numbers that create its data" in machine.fail("processes")


def write_host(machine: Machine) -> None:
    """Describe a remote host that has three GPUs, of which the hosts file allows two."""
    folder = machine.folder
    (folder / "gpu1").mkdir()
    (folder / "ssh.py").write_text(SSH)
    machine.variables["DECENTRAL_SSH"] = shlex.join([sys.executable, "-I", f"{folder}/ssh.py", str(folder)])
    variables = f"PYTHONPATH={machine.variables['PYTHONPATH']}", "STRICT_GPU=3", "CUDA_VISIBLE_DEVICES=0,1,2"
    python = folder / "python"
    python.write_text(f'#!/bin/sh\nexec env {shlex.join([*variables, sys.executable])} "$@"\n')
    python.chmod(0o755)
    host = f'name = "gpu1"\nbind = "127.0.0.1"\npython = "{python}"\ngpus = [1, 2]\n'
    (folder / "hosts.toml").write_text(f"[[host]]\n{host}")
    machine.variables["STRICT_GPU"] = "0"


@pytest.mark.exhaustive(reason="its smallest case needs about 18 s of CPU time")
def test_inline_jobs_use_the_gpus_of_a_host(machine: Machine) -> None:
    write_host(machine)
    machine.write({"one": MOMENTUM | ON_GPU, "two": MOMENTUM | ON_GPU, "cpu": MOMENTUM})
    jobs = read_jobs(machine.run("inline", "--hosts", "hosts.toml"))
    assert [job.entry["devices"]["gpu1"] for job in jobs.values()] == ["cuda:0", "cuda:1", "cpu"]
    assert jobs["one"].bits == jobs["two"].bits
    np.testing.assert_allclose(jobs["one"].models, jobs["cpu"].models, atol=1e-5)


@pytest.mark.exhaustive(reason="it runs twice on two hosts, which each load torch in several processes")
def test_hosts_with_and_without_a_gpu_share_a_run(machine: Machine) -> None:
    write_host(machine)
    with (machine.folder / "hosts.toml").open("a") as file:
        file.write('[[host]]\nname = "here"\nlocal = true\nbind = "127.0.0.1"\n')
    arguments = "run", "gpu.toml", "--hosts", "hosts.toml", "--no-report", "--out", "out"
    machine.write({"split": ADAM | {"train.device": "auto"}})
    assert "different devices (CPU, strict test GPU)" in machine.call(*arguments, "--spread", "nodes")
    # The CPU arm's compiled trial draws other dropout masks. That is no sign of different data.
    compiled = {"data.name": "gpu_tasks:DROPOUT", "train.compile": True, "train.lr": 0.5}
    machine.write({"gpu": compiled | ON_GPU, "cpu": compiled})
    output = machine.call(*arguments, "--spread", "runs")
    assert "different data" not in output
    assert "round differently" not in output


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("where", ["host", "this machine"])
def test_doctor_compares_each_gpu_with_the_cpu(machine: Machine, where: str) -> None:
    arguments = ()
    if where == "host":
        write_host(machine)
        machine.write({"gpu": ON_GPU})
        arguments = "gpu.toml", "--hosts", "hosts.toml"
    rows = [line for line in machine.call("doctor", *arguments).splitlines() if "strict test GPU" in line]
    assert len(rows) == 2
    assert all("equal up to rounding" in row for row in rows)


def test_doctor_reports_the_full_gpus_of_a_host(machine: Machine) -> None:
    write_host(machine)
    machine.write({"gpu": ON_GPU})
    output = machine.call("doctor", "gpu.toml", "--hosts", "hosts.toml", exit_code=3, STRICT_GPU_MB="0")
    assert "host gpu1: training on cuda:1 fails: GPU 2 (cuda:1) ran out of memory" in output
    assert "cuda:2" not in output


def test_doctor_notices_a_gpu_that_computes_wrongly(machine: Machine) -> None:
    program = """
import os, torch
from decentral.launch.hosts.gpu_check import check_gpus
torch.nn.Tanh.forward = lambda self, x: x.tanh() * (1.02 if x.device.index == 1 else 1)
first, second = check_gpus()
assert first.problem is None, first
assert second.problem.startswith("differs by"), second
os._exit(0)  # as in check_device.py
"""
    machine.run_python("-c", program)
