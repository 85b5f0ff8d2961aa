"""Measure how often decentral names a winner among equal arms.

python -m tests.bench.calibration           # simulated experiments, with coverage and power
python -m tests.bench.calibration --real    # a real run of two equal arms with 30 seeds
"""

from __future__ import annotations

import argparse
import tempfile
from collections import Counter

import numpy as np
import pandas as pd

import decentral
from decentral.results.analysis.compare import summarize_jobs
from decentral.results.analysis.statistics import costs_less, find_winner, is_lower
from decentral.results.analysis.target_times import TARGET_BOUNDS
from decentral.results.analysis.winners import collect_costs
from decentral.results.reporting.headline import build_headline
from tests.support.calibration import DESIGNS, measure_rates

# The arms differ only in how the active half of the nodes is drawn.
EQUAL_ARMS = {
    "name": "equal-arms",
    "nodes": 8,
    "seeds": list(range(1, 31)),
    "target": 0.7,
    "data": {"name": "digits", "partition": {"name": "shards_dealt", "shards": 3}},
    "train": {"lr": 0.05, "batch": 8, "local_steps": 4},
    "network": {"name": "star", "stragglers": 4, "latency_ms": 0.1},
    "compute": {"time_per_round": 0.02},
    "run": {"time_limit_s": 1.0, "test_after": 2, "save_models": False},
    "evaluate": {"samples": 120},
    "arm": [
        {"name": roles, "algorithm": {"name": "adpsgd", "roles": roles}}
        for roles in ("random_half", "parity")
    ],
}


def count_real_winners(run, size, trials):
    """Return how often each column has a winner in random sets of ``size`` of the run's seeds."""
    columns = {name: (collect_costs(run, run.arms, name), costs_less) for name in TARGET_BOUNDS}
    jobs = summarize_jobs(run).groupby("arm", observed=True)
    for name in ("node_avg", "avg_model"):
        columns[name] = {arm: -rows[name].to_numpy() for arm, rows in jobs}, is_lower
    rng = np.random.default_rng(size)
    counts = Counter()
    for _ in range(trials):
        seeds = rng.choice(len(EQUAL_ARMS["seeds"]), size, replace=False)
        for name, (results, beats) in columns.items():
            counts[name] += (
                find_winner({arm: rows[seeds] for arm, rows in results.items()}, beats) is not None
            )
    return {name: count / trials for name, count in counts.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--trials", type=int, default=4000)
    options = parser.parse_args()
    if options.real:
        with tempfile.TemporaryDirectory() as folder:
            run = decentral.run(EQUAL_ARMS, out=folder, executor="inline", report=False).logs
        print(build_headline(run))
        rates = {f"{size} seeds": count_real_winners(run, size, options.trials) for size in (3, 5, 10)}
    else:
        rates = {design: measure_rates(*design, options.trials) for design in DESIGNS}
    print((100 * pd.DataFrame(rates)).round(1).to_string())


if __name__ == "__main__":
    main()
