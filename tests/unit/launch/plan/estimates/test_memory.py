"""The memory estimate: its agreement with measurements, and what ``validate`` and ``run`` do with it."""

from __future__ import annotations

import gc
import re
import tracemalloc
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import nn
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.experiment.job_spec import Footprint, JobSpec
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.hosts.memory import MemoryEstimate, count_fitting_jobs, estimate_memory
from decentral.launch.placement.requirements import check_facts, count_split_jobs
from decentral.launch.placement.spread import find_eligible_hosts
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.memory_plan import measure_footprints
from decentral.launch.runs.jobs import JobScheduler
from decentral.tasks._resnet import RESNETS
from decentral.tasks.celeba import Celeba
from decentral.tasks.convnet import grayscale_net
from decentral.tasks.images import Cifar10
from decentral.training.activations import count_cnn_activations, measure_activations
from decentral.training.interfaces import Sgd, TorchClass
from decentral.training.optimization.optimizers import count_state_tensors
from tests.support.harness import make_algorithm_arm, run_for_outcome

VECTOR = "tests.support.vector_task:Vector"
SUMMING = "tests.support.writing_algorithms:Summing"
EXPERIMENT = """
name = "large"
nodes = 100
seeds = [1, 2]
algorithm = "dpsgd"
topology = "ring"
data.name = "digits"
train = { lr = 0.01, batch = 2, local_steps = 1, momentum = 0.9 }
run = { max_rounds = 2, test_after = 2 }
"""
WIDE_LAYER = """
import numpy as np
from torch import nn

from decentral import task

data = np.random.default_rng(0).random((200, 64, 1), dtype=np.float32) - 0.5, np.arange(200) % 2
model = lambda: nn.Sequential(nn.Linear(1, 1000), nn.Tanh(), nn.Linear(1000, 1), nn.Flatten())
TASK = task(model=model, train=data, test=data)
"""


def make_job(algorithm: str, **tables) -> JobSpec:
    settings = make_algorithm_arm(algorithm, **{"data": {"name": VECTOR}} | tables)
    return measure_footprints([compose_job(settings, 1)], {})[0]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["divshare", "mosaic", "epidemic", "swift", "adpsgd", SUMMING])
def test_counted_models_match_the_allocations_of_an_inline_job(algorithm: str, tmp_path: Path) -> None:
    job = make_job(algorithm)
    with closing(InlineExecutor()) as executor:
        run_for_outcome(make_algorithm_arm(algorithm), tmp_path / "imports", executor=executor)
        gc.collect()  # Otherwise the job would reuse the vectors of an earlier job.
        tracemalloc.start()
        try:
            assert run_for_outcome(job.arm, tmp_path / "job", executor=executor).state == "done"
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    parts = estimate_memory(job, job.arm.nodes, inline=True).parts
    assert 0.9 < (parts["models"] + parts["messages"] + parts["evaluation snapshots"]) / peak < 1.4


@pytest.mark.slow
def test_the_samples_and_the_evaluation_of_the_quadratic_task_are_counted(tmp_path: Path) -> None:
    data = {"name": "quadratic", "settings": {"d": 20_000, "rows": 64, "correlation": "none"}}
    job = make_job("dpsgd", data=data)
    run_for_outcome(make_algorithm_arm("dpsgd"), tmp_path / "imports")
    tracemalloc.start()
    try:
        assert run_for_outcome(job.arm, tmp_path / "job").state == "done"
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    estimate = estimate_memory(job, job.arm.nodes, inline=True)
    assert 0.72 < peak / (estimate.total - estimate.parts["interpreters"]) < 1.15


def test_activations_are_the_saved_inputs_without_the_weights() -> None:
    model = nn.Sequential(nn.Linear(10, 300), nn.ReLU(), nn.Linear(300, 2))
    assert measure_activations(lambda count: model(torch.ones(count, 10))) == (4 * (10 + 300), 4 * 300)


def test_activations_of_a_model_that_refuses_the_measurement_are_unknown() -> None:
    assert measure_activations(lambda count: nn.Linear(3, 1)(torch.ones(count))) is None


@pytest.mark.slow
@pytest.mark.parametrize("name", ["resnet20_gn", "resnet18"])
def test_counted_activations_of_a_resnet_match_the_measured_ones(name: str) -> None:
    model = RESNETS[name].module()
    measured = measure_activations(lambda count: model(torch.ones(count, 3, 32, 32)))
    assert RESNETS[name].count_activations() == pytest.approx(measured, rel=0.06)


@pytest.mark.parametrize(
    ("net", "normalizes"), [(grayscale_net("cnn", 62), False), (Celeba()._net, False), (Cifar10._net, True)]
)
def test_counted_activations_of_a_cnn_match_the_measured_ones(net, normalizes: bool) -> None:
    side = getattr(net, "side", 32)
    model = net.module()
    measured = measure_activations(lambda count: model(torch.ones(count, net.channels[0], side, side)))
    assert count_cnn_activations(side, net.channels, normalizes=normalizes) == pytest.approx(
        measured, rel=0.1
    )


@pytest.mark.parametrize(
    ("in_nodes", "inline", "copies"), [(True, False, 10), (False, False, 3), (True, True, 1)]
)
def test_every_process_that_trains_has_scratch_memory(in_nodes: bool, inline: bool, copies: int) -> None:
    footprint = Footprint(uses_torch=True, scratch_bytes=1000, trains_in_nodes=in_nodes)
    job = replace(compose_job(make_algorithm_arm("dpsgd", nodes=10), 1), footprint=footprint)
    assert estimate_memory(job, 10, inline=inline, cores=3).parts["scratch memory"] == 1000 * copies


@pytest.mark.slow
def test_optimizer_state_is_counted() -> None:
    assert count_state_tensors(Sgd(0.1, 2)) == 0
    assert count_state_tensors(Sgd(0.1, 2, momentum=0.9)) == 1
    assert count_state_tensors(Sgd(0.1, 2, optimizer=TorchClass("Adam", {"amsgrad": True}))) == 3


def test_simultaneous_jobs_share_memory_and_leave_room_for_checkpoints() -> None:
    small = MemoryEstimate({"models": 1}, {"data": 100, "launcher": 1000})
    large = MemoryEstimate({"models": 8}, {"data": 50}, automatic_checkpoint=2)
    assert [count_fitting_jobs([small, large], free) for free in (0, 129, 130)] == [1, 2, 3]


def test_each_job_adds_trainers_until_the_pool_is_full() -> None:
    """One to five jobs need 31, 62, 73, 74 and 75 bytes."""
    job = MemoryEstimate({"models": 1}, {}, trainer={"training": 10}, workers=3, max_trainers=7)
    assert job.total == 31
    assert [count_fitting_jobs([job], free) for free in (61, 62, 72, 73, 75)] == [1, 2, 2, 3, 5]


def test_a_host_starts_only_the_trainers_that_fit_into_its_memory() -> None:
    job = MemoryEstimate({"models": 5}, {"data": 20}, trainer={"training": 10}, workers=8, max_trainers=8)
    assert [job.fit_trainers(free).max_trainers for free in (0, 54, 55, 1000, None)] == [1, 2, 3, 8, 8]
    assert job.fit_trainers(55).total == 55


@pytest.mark.parametrize(("algorithm", "trainers"), [("dpsgd", 16), ("adpsgd", 32)])
def test_asynchronous_jobs_may_have_spare_trainers(algorithm: str, trainers: int) -> None:
    job = compose_job(make_algorithm_arm(algorithm), 1)
    assert estimate_memory(job, job.arm.nodes, inline=False, cores=16).max_trainers == trainers


def test_a_host_without_a_gpu_trains_an_auto_job_on_all_cores() -> None:
    job = compose_job(make_algorithm_arm("dpsgd", train={"device": "auto"}), 1)
    job = replace(job, footprint=Footprint(uses_torch=True))
    assert estimate_memory(job, job.arm.nodes, inline=False, cores=16).fit_trainers(10**12).max_trainers == 16


def test_job_is_split_if_its_estimate_exceeds_the_memory_of_one_host() -> None:
    jobs = [make_job("dpsgd", nodes=100)] * 4
    hosts = Hosts(hosts=(Host(name="a"), Host(name="b")), source="hosts.toml")
    needed = estimate_memory(jobs[0], 100, inline=False, spawned=False).total
    ample = {name: {"cores": 1, "memory_available": needed} for name in "ab"}
    scarce = {name: {"cores": 1, "memory_available": needed - 1} for name in "ab"}
    assert find_eligible_hosts(jobs, hosts, ample, "auto", inline=False) == ["a", "b"]
    assert find_eligible_hosts(jobs, hosts, scarce, "auto", inline=False) == []
    assert find_eligible_hosts(jobs, hosts, scarce, "runs", inline=False) == ["a", "b"]
    assert check_facts(jobs, hosts, scarce) == []
    assert count_split_jobs(jobs, hosts, scarce) == 1


@pytest.fixture
def call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A function that runs a command on a machine with the given free memory, and returns its output."""
    monkeypatch.chdir(tmp_path)
    Path("large.toml").write_text(EXPERIMENT)

    def call(command: str, *arguments: str, free: float = 1e9, exit_code: int = 0) -> str:
        monkeypatch.setattr("decentral.host.facts.memory_available", lambda: int(free))
        result = CliRunner().invoke(app, [command, "large.toml", *arguments])
        assert result.exit_code == exit_code, result.output
        return result.output

    return call


@pytest.mark.slow
@pytest.mark.linux
class TestCommands:
    def test_run_refuses_a_large_job_and_names_a_size_that_fits(self, call) -> None:
        output = call("run", "--out", "runs", exit_code=3)
        assert not list(Path("runs").iterdir())
        (nodes,) = re.findall(r"but only 1 GB are free; use at most (\d+) nodes", output)
        assert "WARNING" not in call("validate", "--set", f"nodes={nodes}")

    def test_validate_only_warns(self, call) -> None:
        output = call("validate")
        assert "optimizer state" not in output  # Its 2.47 MB are less than 1 % of the job.
        assert "WARNING: decentral run would refuse to start on this machine: 100 nodes" in output
        assert re.search("may run out of memory: .* --executor inline", call("validate", free=1.5e9))

    def test_validate_counts_the_scratch_memory(self, call) -> None:
        """The step must keep 100 x 64 x 1000 floats for the backward pass, and needs their gradients too."""
        Path("wide_layer.py").write_text(WIDE_LAYER)
        settings = "nodes=2", "data.name=wide_layer:TASK", "train.batch=100"
        output = call("validate", "--executor", "inline", *(f"--set={each}" for each in settings), free=1e10)
        (megabytes,) = re.findall(r"scratch memory ([\d.]+) MB", output)
        assert 2 * 25.6 <= float(megabytes) <= 4 * 25.6

    def test_the_option_memory_lowers_the_free_memory(self, call) -> None:
        output = call("run", "--out", "runs", "--memory", "1GB", free=1e12, exit_code=3)
        assert "but --memory or the hosts file allows only 1 GB" in output

    def test_validate_ignores_this_machine_if_there_are_hosts(self, call) -> None:
        Path("hosts.txt").write_text("server.invalid\n")
        assert "WARNING" not in call("validate", "--hosts", "hosts.txt")

    @pytest.mark.slow
    @pytest.mark.exhaustive_repeats
    @pytest.mark.parametrize("executor", ["inline", "processes"])
    def test_free_memory_limits_the_simultaneous_jobs(self, call, executor: str, monkeypatch) -> None:
        running = []
        start_job = JobScheduler._start_job

        def record(scheduler, *arguments) -> None:
            start_job(scheduler, *arguments)
            running.append(len(scheduler._start_times_s))

        monkeypatch.setattr(JobScheduler, "_start_job", record)
        monkeypatch.setattr(InlineExecutor, "max_concurrent_jobs", lambda *_: 2)
        options = "--executor", executor, "--set", "nodes=3", "--set", 'data={name="quadratic"}'
        assert "simultaneous jobs to 1" in call("validate", *options, free=4e8)
        call("run", *options, "--out", "runs", "--no-report", free=4e8)
        assert running == [1, 1]
