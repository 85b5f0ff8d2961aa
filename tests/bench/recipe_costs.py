"""Estimate the CPU time of the built-in experiments: ``python -m tests.bench.recipe_costs [NAME ...]``.

The ``Cost`` line at the top of most built-in experiments comes from this script. Many experiments take far
too long to run them only for that line. The script therefore measures what one unit of each kind of work
costs on this machine, and multiplies that by the number of units in each job:

* a training step and the evaluation of a sample, with the job's own model and batch size;
* the start of a node's process, a node's round, a message and a sent byte, from five jobs without training.

The estimate leaves out the report, privacy attacks and the additional cost of the TCP model. By default, the
script skips ``finetune/vision``, whose main cost is loading its task.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections import Counter
from contextlib import closing
from dataclasses import replace
from math import inf
from pathlib import Path

import numpy as np
import torch

from decentral import NS_PER_S
from decentral.errors import ConfigError, DataError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.document import built_in_experiments
from decentral.launch.plan.estimates.durations import estimate_round_s, estimate_rounds
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.launch.plan.study import load_study_file
from decentral.launch.progress.display import Progress
from decentral.launch.trainers.local import load_learning
from decentral.launch.trainers.sample_selection import select_evaluation_samples
from tests.bench.workload import run_job
from tests.support.harness import arm

SIZES = ((1, 16), (16, 16), (1, 400_000))
"""The numbers of fragments and parameters of the jobs that measure the cost of messages."""
MEASURED_S = 1.0
"""The least CPU time for which a training step or an evaluation is repeated."""


def measure_overheads():
    """Return the CPU seconds of a node's start, a node's round, a message and a sent byte."""
    counts, seconds = [], []
    # The first unknown is the start of the agent, which a run needs only once.
    for nodes, rounds, fragments, d in ((4, 1, 1, 16), (36, 1, 1, 16), *((12, 100, *each) for each in SIZES)):
        settings = arm(
            nodes=nodes,
            fragments={"count": fragments},
            data={"name": "quadratic", "settings": {"d": d}},
            train={"mode": "none"},
            compute={"time_per_round": 1.0},
            run={"max_rounds": rounds, "test_after": rounds, "save_models": False},
        )
        start_s = sum(os.times()[:4])
        with tempfile.TemporaryDirectory() as folder, closing(ClusterExecutor()) as executor:
            run_job(settings, Path(folder), Progress(), executor)
        seconds.append(sum(os.times()[:4]) - start_s)
        models = 3 * nodes * rounds  # Every node has three neighbors.
        counts.append([1, nodes, nodes * rounds, models * fragments, models * 4 * d])
    return np.maximum(0, np.linalg.solve(counts, seconds))[1:]


def time_calls(function):
    """Return the mean CPU seconds of a call, after one call that compiles the code."""
    function()
    calls, start_s = 0, time.process_time()
    while (elapsed_s := time.process_time() - start_s) < MEASURED_S:
        function()
        calls += 1
    return elapsed_s / calls


class CostModel:
    """Estimates the CPU time of jobs, and measures each model and batch size only once."""

    def __init__(self):
        self.overheads_s = measure_overheads()
        self._tasks, self._units_s = {}, {}

    def estimate_job_s(self, job):
        """Return the CPU seconds of ``job`` with a process per node."""
        n, run, rounds = job.arm.nodes, job.arm.run, estimate_rounds(job)
        traffic = estimate_traffic(job, required=True) or (0, 0)
        messages, nbytes = traffic[0], traffic[1] * job.world.outline.model_bytes
        total_s = n * self.overheads_s @ [1, rounds, rounds * messages, rounds * nbytes]
        if job.training.untrained:
            return total_s
        # Independent initial models keep load_learning from evaluating the initial model.
        training = replace(job.training, run=run.model_copy(update={"init": "independent"}))
        learning = load_learning(training, self._tasks)
        step_s, sample_s = self._measure_units(learning)
        duration_s = min(run.time_limit_s or inf, rounds * estimate_round_s(job))
        interval_s = run.test_every_s or run.test_after * job.world.compute.nominal_ns / NS_PER_S
        evaluations = 1 + min(rounds, duration_s / interval_s)
        samples = evaluations * count_samples(learning, final=False) + count_samples(learning, final=True)
        return total_s + rounds * sum(learning.steps) * step_s + (n + 1) * samples * sample_s

    def _measure_units(self, learning):
        """Return the CPU seconds of a training step and of the evaluation of one sample."""
        key = learning.training.task_key, learning.training.sgd.batch
        if key not in self._units_s:
            learner = learning.learner(int(np.argmax(learning.rows)))
            rng, steps = np.random.default_rng(0), min(16, learning.steps[0])

            def train():
                learner.x[:] = learning.common
                learner.train(steps, rng)

            rows = np.arange(min(500, learning.loaded.rows("test")))
            evaluation_s = time_calls(lambda: learning.loaded.evaluate(learning.common, "test", rows))
            self._units_s[key] = time_calls(train) / steps, evaluation_s / len(rows)
        return self._units_s[key]

    def estimate_study(self, study):
        """Return the number of jobs, the CPU seconds of the shortest and longest job, and the total."""
        counts = Counter(job.arm.name for job in study.jobs)
        costs = {job.arm.name: self.estimate_job_s(job) for job in study.first_jobs}
        if study.tuning is not None:  # Only one variant of each arm runs after the tuning.
            variants = study.experiment.variants
            counts = Counter(
                {name: counts[name] for name in {v.arm: name for name, v in variants.items()}.values()}
            )
            counts += Counter(job.arm.name for job in study.tuning.jobs)
        return {
            "jobs": counts.total(),
            "job_s": [round(min(costs.values())), round(max(costs.values()))],
            "total_s": round(sum(costs[name] * count for name, count in counts.items())),
        }


def count_samples(learning, *, final):
    """Return the number of samples on which node 0 is evaluated."""
    split, rows = select_evaluation_samples(
        learning.training, learning.loaded, learning.shards[0], final=final
    )
    return learning.loaded.rows(split) if rows is None else len(rows)


def main():
    """Print a JSON line for each experiment, with the costs at full size and with ``--scale small``."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "names", nargs="*", default=[name for name in built_in_experiments() if name != "finetune/vision"]
    )
    names = parser.parse_args().names
    torch.set_num_threads(1)
    model = CostModel()
    print(
        json.dumps(dict(zip(("start_s", "round_s", "message_s", "byte_s"), model.overheads_s, strict=True)))
    )
    for name in names:
        line = {"name": name}
        for scale in ("full", "small"):
            try:
                line[scale] = model.estimate_study(load_study_file(Path(name), small=scale == "small"))
            except (ConfigError, DataError) as error:  # For example, the dataset or [small] is missing.
                line[scale] = str(error)[:80]
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    main()
