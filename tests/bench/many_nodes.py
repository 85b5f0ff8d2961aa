"""Measure the CPU time and memory of thousands of inline nodes: ``python -m tests.bench.many_nodes``.

Each measurement is a whole ``decentral run``, from planning to the report. The job is DivShare with 10
fragments and 6 recipients, and half of the nodes have 5 times slower links. Every node trains an MLP with
1,386 parameters on 32 synthetic samples. The script prints a JSON line for each number of nodes.

The cost per node and round leaves out the fixed costs, such as importing torch, which a run with 16 nodes
measures. ``ratio`` compares this cost with the mean of all runs that have the first number of nodes. The
memory is the peak of all processes together, in which shared pages count once.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from statistics import fmean

import psutil

BASE_NODES = 16
TASK = """
import numpy as np
from torch import nn

from decentral import task

rng = np.random.default_rng(0)
x = rng.normal(size=(32 * {nodes} + 256, 32)).astype(np.float32)
y = x[:, :10].argmax(axis=1)


def make_model():
    return nn.Sequential(nn.Linear(32, 32), nn.ReLU(), nn.Linear(32, 10))


TASK = task(model=make_model, train=(x[256:], y[256:]), test=(x[:256], y[:256]))
"""
EXPERIMENT = """
name = "many-nodes"
nodes = {nodes}
seeds = [1]
algorithm = {{ name = "divshare", recipients = 6 }}
fragments.count = 10
data.name = "many_nodes_task:TASK"
train = {{ lr = 0.2, batch = 8, local_steps = 8 }}
network = {{ name = "star", fast_mbps = 10, latency_ms = 0.1, stragglers = {stragglers} }}
compute.time_per_round = "match_comm"
run = {{ max_rounds = {rounds}, test_after = 5 }}
"""


def measure_run(nodes: int, rounds: int, folder: Path) -> tuple[float, int]:
    """Run the experiment in the new ``folder``, and return its CPU seconds and its peak memory in bytes."""
    folder.mkdir(parents=True)
    (folder / "many_nodes_task.py").write_text(TASK.format(nodes=nodes), encoding="utf-8")
    experiment = EXPERIMENT.format(nodes=nodes, rounds=rounds, stragglers=nodes // 2)
    (folder / "many.toml").write_text(experiment, encoding="utf-8")
    command = [sys.executable, "-m", "decentral", "run", "many.toml", "--executor", "inline", "--out", "run"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).resolve().parents[2])}
    before, peak_bytes = os.times(), 0
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=sys.stderr) as launcher:
        process = psutil.Process(launcher.pid)
        while launcher.returncode is None:
            with suppress(psutil.Error):  # a process has just ended
                processes = [process, *process.children(recursive=True)]
                peak_bytes = max(peak_bytes, sum(each.memory_full_info().pss for each in processes))
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(1.0)
    if launcher.returncode:
        sys.exit(f"the run with {nodes} nodes failed; the cause is printed above")
    after = os.times()
    cpu_s = after.children_user + after.children_system - before.children_user - before.children_system
    return cpu_s, peak_bytes


def main() -> None:
    """Run the benchmark and print its JSON lines."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1000, 10_000, 1000])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--keep", type=Path, help="keep the runs in this new folder")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = options.keep or Path(scratch)
        sizes = [BASE_NODES, BASE_NODES, *options.nodes]  # The first run fills the caches.
        _, (fixed_s, _), *runs = (
            measure_run(nodes, options.rounds, folder / f"{number}-{nodes}")
            for number, nodes in enumerate(sizes)
        )
    costs_ms = [
        1e3 * (cpu_s - fixed_s) / ((nodes - BASE_NODES) * options.rounds)
        for nodes, (cpu_s, _) in zip(options.nodes, runs, strict=True)
    ]
    first_ms = fmean(
        ms for nodes, ms in zip(options.nodes, costs_ms, strict=True) if nodes == options.nodes[0]
    )
    for nodes, (cpu_s, peak_bytes), cost_ms in zip(options.nodes, runs, costs_ms, strict=True):
        totals = {"cpu_s": cpu_s, "fixed_cpu_s": fixed_s, "peak_memory_gb": peak_bytes / 1e9}
        figures = totals | {"ms_per_node_and_round": cost_ms, "ratio": cost_ms / first_ms}
        print(json.dumps({"nodes": nodes, **{name: round(value, 2) for name, value in figures.items()}}))


if __name__ == "__main__":
    main()
