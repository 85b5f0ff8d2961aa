"""Compare the peak memory of jobs with its estimate: ``python -m tests.bench.memory``.

The estimate is the one that ``decentral validate`` prints. The peak is that of all processes of a
``decentral run`` together, in which shared pages count once. The nodes train an MLP with momentum, and half
of them have 5 times slower links. The script prints a JSON line for each job, and needs Linux.

The estimate was developed with the jobs in ``TUNED``, and never adjusted to those in ``UNTUNED``.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from math import isqrt
from pathlib import Path
from typing import NamedTuple

import psutil

ARMS = {
    "DivShare": 'algorithm = { name = "divshare", recipients = 4 }\nfragments.count = 10',
    "Mosaic": 'algorithm = "mosaic"\ntopology = { name = "regular", degree = 4 }\nfragments.count = 16',
    "EL": 'algorithm = "epidemic"\ntopology = { name = "regular", degree = 4 }',
    "SWIFT": 'algorithm = "swift"\ntopology = { name = "regular", degree = 4 }',
    "AD-PSGD": 'algorithm = { name = "adpsgd", exchanges = 1 }',
    "SWIFT with a backlog": 'algorithm = { name = "swift_push", recipients = 4, queue = "backlog" }',
    "AD-PSGD with a backlog": 'algorithm = { name = "adpsgd_pingpong", pings = 2, queue = "backlog" }',
    "DivShare with a backlog": 'algorithm = { name = "divshare", flush = false }\nfragments.count = 5',
    "EL with a timeout": 'algorithm = { name = "epidemic_timeout", timeout_s = 0.5 }\ntopology = "ring"',
    "custom": 'algorithm = "memory_task:Push"',
}


class Job(NamedTuple):
    """A job whose fast links carry ``capacity`` models per round."""

    arm: str
    executor: str
    nodes: int
    parameters: int
    capacity: float
    rounds: int


TUNED = (
    Job("DivShare", "inline", 32, 90_000, 100, 10),
    Job("DivShare", "inline", 16, 2_000_000, 2, 20),
    Job("DivShare", "processes", 12, 2_000_000, 1, 20),
    Job("DivShare", "inline", 400, 1500, 4, 6),
    Job("Mosaic", "processes", 8, 2_000_000, 100, 6),
    Job("Mosaic", "inline", 32, 90_000, 1, 6),
    Job("EL", "inline", 8, 11_000_000, 100, 4),
    Job("EL", "processes", 8, 90_000, 1, 6),
    Job("SWIFT", "inline", 12, 2_000_000, 1, 30),
    Job("SWIFT", "processes", 8, 2_000_000, 100, 6),
    Job("AD-PSGD", "processes", 8, 2_000_000, 1, 10),
    Job("AD-PSGD", "inline", 32, 90_000, 100, 10),
    Job("SWIFT with a backlog", "inline", 8, 250_000, 4, 160),
    Job("SWIFT with a backlog", "processes", 16, 250_000, 4, 80),
)
UNTUNED = (
    Job("AD-PSGD with a backlog", "inline", 20, 150_000, 3, 100),
    Job("DivShare with a backlog", "processes", 10, 600_000, 5, 60),
    Job("EL with a timeout", "inline", 14, 1_200_000, 0.5, 25),
    Job("custom", "inline", 12, 400_000, 2, 70),
)
TASK = """
from dataclasses import dataclass

import numpy as np
from torch import nn

from decentral import task
from decentral.mixing import average

x = np.random.default_rng(0).normal(size=(16 * {nodes} + 8, 8)).astype(np.float32)
y = (x[:, 0] > 0).astype(int)


def make_model():
    layers = nn.Linear(8, {width}), nn.ReLU(), nn.Linear({width}, {width}), nn.ReLU(), nn.Linear({width}, 2)
    return nn.Sequential(*layers)


TASK = task(model=make_model, train=(x[8:], y[8:]), test=(x[:8], y[:8]))


@dataclass(frozen=True, kw_only=True)
class Push:
    synchronous = False
    topology = None
    local_steps: int

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            receivers = node.rng("receivers", t).choice(node.peers, 3, replace=False)
            node.outqueue.extend([(receiver, node.message(t, 0, whole)) for receiver in receivers])
            node.update(average, node.inqueue.take_latest(), whole)
"""
EXPERIMENT = """
name = "memory"
nodes = {job.nodes}
seeds = [1]
data.name = "memory_task:TASK"
train = {{ lr = 0.01, batch = 8, local_steps = 1, momentum = 0.9 }}
network = {{ name = "star", fast_mbps = {mbps}, stragglers = {stragglers} }}
compute.time_per_round = 1.0
run = {{ max_rounds = {job.rounds}, test_after = {test_after}, save_models = false }}
"""
DECENTRAL = sys.executable, "-m", "decentral"
ENVIRONMENT = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parents[2])}


def write_experiment(folder: Path, job: Job) -> None:
    """Write ``memory.toml`` and its task."""
    mbps = job.capacity * job.parameters * 32 / 1e6
    experiment = EXPERIMENT.format(job=job, mbps=mbps, stragglers=job.nodes // 2, test_after=job.rounds // 2)
    (folder / "memory.toml").write_text(experiment + ARMS[job.arm], encoding="utf-8")
    task = TASK.format(nodes=job.nodes, width=isqrt(job.parameters) - 6)
    (folder / "memory_task.py").write_text(task, encoding="utf-8")


def read_estimate(arguments: Sequence[str], folder: Path) -> float:
    """Return the bytes that ``decentral validate`` expects for the job."""
    command = [*DECENTRAL, "validate", *arguments]
    output = subprocess.check_output(command, cwd=folder, env=ENVIRONMENT, text=True)
    print(*re.findall(r"^memory of the job.*", output, re.MULTILINE), file=sys.stderr)
    ((number, unit),) = re.findall(r"^peak memory of a job: about ([\d.]+) ([MG])B", output, re.MULTILINE)
    return float(number) * {"M": 1e6, "G": 1e9}[unit]


def read_bytes(process: psutil.Process, file: str, *names: str) -> int:
    """Return the sum of these fields of a process's ``file`` in /proc."""
    lines = Path(f"/proc/{process.pid}/{file}").read_text(encoding="utf-8").splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.partition(":")[0] in names)


def measure_memory(processes: Sequence[psutil.Process]) -> int:
    """Return the memory of ``processes``. Their mapped files count in full, even if others use them too."""
    private_bytes = sum(read_bytes(each, "smaps_rollup", "Pss_Anon", "Pss_Shmem") for each in processes)
    return private_bytes + max(read_bytes(each, "status", "RssFile") for each in processes)


def measure_peak(arguments: Sequence[str], folder: Path, environment: dict[str, str] = ENVIRONMENT) -> int:
    """Return the peak memory in bytes of ``decentral run`` with these ``arguments``."""
    command = [*DECENTRAL, "run", *arguments, "--no-report", "--out", "runs"]
    peak_bytes = 0
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr) as launcher:
        process = psutil.Process(launcher.pid)
        while launcher.returncode is None:
            with suppress(psutil.Error, OSError):  # a process has just ended
                peak_bytes = max(peak_bytes, measure_memory([process, *process.children(recursive=True)]))
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(0.2 + peak_bytes / 5e9)  # Reading more memory takes longer.
    if launcher.returncode:
        sys.exit("the run failed; the cause is printed above")
    return peak_bytes


def main() -> None:
    """Run the benchmark and print its JSON lines."""
    jobs = TUNED + UNTUNED
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, nargs="+", choices=range(len(jobs)), default=range(len(jobs)))
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    options = parser.parse_args()
    for number in options.jobs:
        job = jobs[number]
        arguments = ["memory.toml", "--executor", job.executor, *(f"--set={each}" for each in options.set)]
        with tempfile.TemporaryDirectory() as name:
            write_experiment(Path(name), job)
            estimate = read_estimate(arguments, Path(name))
            peak = measure_peak(arguments, Path(name))
        line = {"job": number, "tuned": job in TUNED, **job._asdict()}
        line |= {"estimated_mb": round(estimate / 1e6), "peak_mb": round(peak / 1e6)}
        print(json.dumps(line | {"ratio": round(peak / estimate, 2)}), flush=True)


if __name__ == "__main__":
    main()
