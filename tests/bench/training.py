"""Compare training speed with the hand-tuned loop: ``python -m tests.bench.training --nodes 16``.

The hand-tuned loop (tests/bench/handtuned.py, one process per core) is measured before and after every run,
and the mean of the two is the baseline. Use the median over ``--repeats``, because single ratios vary by tens
of percent on a shared machine. The script prints:

* ``ratio``: steps per second from the start barrier to the last node's last round, divided by the baseline.
* ``steady``: the same ratio without the first two rounds, which include page faults and connection setup.
* ``cpu``: the baseline's CPU time per step, divided by the nodes' total CPU time per step (training,
  messages, ZeroMQ's threads, aggregation and logs). This ratio is insensitive to other work on the machine.
* ``timekeeper``: the timekeeper's fraction of the CPU time of all workers, without setup.

``--algorithm divshare`` runs DivShare's experiment (half the nodes are 5 times slower) instead of Mosaic on
an ideal network. With ``--task movielens``, that experiment trains matrix factorization, and
``DECENTRAL_DATA`` must name the dataset folder. MovieLens has no hand-tuned loop, so only ``timekeeper`` is
printed.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import closing
from itertools import count
from pathlib import Path

import psutil

from decentral.launch.executors.cluster import ClusterExecutor
from tests.bench.workload import (
    Stopwatch,
    divshare_arm,
    gn_lenet_arm,
    round_events,
    run_job,
    timekeeper_cpu_s,
    write_synthetic_cifar,
)

WARM_ROUNDS = 2


def measure_baseline(seconds: float) -> tuple[float, float]:
    """Run one hand-tuned loop per core, and return total steps per second and CPU milliseconds per step."""
    script = Path(__file__).with_name("handtuned.py")
    cores = len(os.sched_getaffinity(0))
    command = [sys.executable, str(script), "--seconds", str(seconds), "--processes", str(cores)]
    out = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    result = json.loads(out.splitlines()[-1])
    return float(result["total_steps_per_s"]), float(result["cpu_ms_per_step"])


def workers_cpu_s() -> float:
    """Return the CPU seconds of all workers that the agent has reaped, plus the still running trainers."""
    (agent,) = psutil.Process().children()
    times = agent.cpu_times()
    trainers = [process.cpu_times() for process in agent.children(recursive=True)]
    return float(
        times.children_user
        + times.children_system
        + sum(trainer.user + trainer.system for trainer in trainers)
    )


def main() -> None:
    """Print one JSON line per repeat and one with the medians."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=16)
    parser.add_argument("--fragments", type=int, default=1)
    parser.add_argument("--algorithm", choices=("mosaic", "divshare"), default="mosaic")
    parser.add_argument("--task", choices=("cifar10", "movielens"), default="cifar10")
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--local-steps", type=int, default=8)
    parser.add_argument("--baseline-s", type=float, default=4.0)
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    n, rounds, steps = options.nodes, options.rounds, options.local_steps
    results: dict[str, list[float]] = {"ratio": [], "steady": [], "cpu": [], "timekeeper": []}
    if options.task == "movielens":
        results = {"timekeeper": []}
    with tempfile.TemporaryDirectory() as scratch, closing(ClusterExecutor()) as executor:
        data, numbers = Path(scratch) / "data", count()
        if options.task == "cifar10":
            write_synthetic_cifar(data)
        executor.start()

        def train(rounds: int) -> tuple[list[list[dict[str, float]]], float, float]:
            """Run a job, and return the round events, all workers' CPU seconds and the timekeeper's."""
            if options.algorithm == "divshare":
                arm = divshare_arm(data, nodes=n, rounds=rounds, local_steps=steps, task=options.task)
            else:
                arm = gn_lenet_arm(
                    data, nodes=n, fragments=options.fragments, rounds=rounds, local_steps=steps
                )
            folder, before_s = Path(scratch) / str(next(numbers)), workers_cpu_s()
            run_job(arm, folder, Stopwatch(n), executor)
            logs = [round_events(folder, i) for i in range(n)]
            return logs, workers_cpu_s() - before_s, timekeeper_cpu_s(folder)

        train(1)  # Only the first job compiles the step, so that cost must not count as a fixed cost.
        _, fixed_cpu_s, fixed_timekeeper_s = train(WARM_ROUNDS)  # fork, setup, evaluations, page faults
        before, before_cpu_ms = measure_baseline(options.baseline_s)
        for _ in range(options.repeats):
            logs, cpu_s, timekeeper_s = train(rounds)
            results["timekeeper"].append((timekeeper_s - fixed_timekeeper_s) / (cpu_s - fixed_cpu_s))
            if options.task == "movielens":
                print(json.dumps({"timekeeper": round(results["timekeeper"][-1], 4)}), flush=True)
                continue
            after, after_cpu_ms = measure_baseline(options.baseline_s)
            base, base_cpu_ms = (before + after) / 2, (before_cpu_ms + after_cpu_ms) / 2
            end = max(log[-1]["wall_s"] for log in logs)
            warm = sum(log[WARM_ROUNDS - 1]["wall_s"] for log in logs) / n
            steady_steps = n * (rounds - WARM_ROUNDS) * steps
            results["ratio"].append(n * rounds * steps / end / base)
            results["steady"].append(steady_steps / (end - warm) / base)
            results["cpu"].append(base_cpu_ms / (1e3 * (cpu_s - fixed_cpu_s) / steady_steps))
            line = {name: round(values[-1], 4) for name, values in results.items()}
            print(json.dumps({**line, "handtuned": [round(before, 1), round(after, 1)]}), flush=True)
            before, before_cpu_ms = after, after_cpu_ms
    medians = {name: round(statistics.median(values), 4) for name, values in results.items()}
    print(json.dumps({"nodes": n, "fragments": options.fragments, "local_steps": steps, "median": medians}))


if __name__ == "__main__":
    main()
