"""Compare the values that ``--tune`` chooses with those that a full grid chooses.

    python -m tests.bench.tuning OUT [--candidates 12 24] [--settings digits movielens]

The grid covers the learning rate, the local steps and the models per round, with the same tuning seeds. The
table has the mean times to the target over ten other seeds. The search should need at most 15 % longer than
the grid. Both settings together cost about 15 CPU minutes, and a second call reuses the jobs in OUT.
"""

from __future__ import annotations

import argparse
from itertools import product
from pathlib import Path
from typing import Any

import decentral as dc
from decentral.launch.experiment.schema import DEFAULT_CANDIDATES
from decentral.results.analysis.target_times import time_to_target

FACTORS = (0.25, 0.5, 1, 2, 4)
MODELS = (1, 2, 3, 5)
ARMS = {
    "DivShare": ("divshare", "algorithm.recipients"),
    "AD-PSGD": ("adpsgd", "algorithm.exchanges"),
    "SWIFT": ("swift", "topology.degree"),
    "EL": ("epidemic", "topology.degree"),
    "Mosaic": ("mosaic", "topology.degree"),
}
TUNING_SEEDS = [101]
FINAL_SEEDS = range(1, 11)
STOP = {"stop_at_target": True, "save_models": False}
SETTINGS: dict[str, dict[str, Any]] = {
    "digits": {
        "nodes": 6,
        "target": 0.75,
        "data": {"name": "digits", "partition": {"name": "dirichlet", "alpha": 0.2}},
        "train": {"lr": 0.06, "batch": 8, "local_steps": 4},
        "network": {"name": "star", "fast_mbps": 25, "latency_ms": 1},
        "compute": {"time_per_step": 0.003, "slow_nodes": 1, "slow_factor": 2},
        "run": {"time_limit_s": 1.2, "test_every_s": 0.025, **STOP},
    },
    "movielens": {
        "nodes": 4,
        "target": 2.1,
        "data": {"name": "movielens", "version": "100k", "partition": "by_group"},
        "evaluate": {"scope": "local"},
        "train": {"lr": 0.08, "batch": 2, "local_steps": 200},
        "network": {"name": "star", "fast_mbps": 100, "stragglers": 2, "straggler_factor": 3},
        "compute": {"time_per_step": 0.0005},
        "run": {"time_limit_s": 2, "test_every_s": 0.05, **STOP},
    },
}


def build_grid(setting: dict[str, Any], algorithm: str, key: str) -> dict[str, Any]:
    """Return the sweep with all valid combinations for one algorithm."""
    train = setting["train"]
    steps = [round(factor * train["local_steps"]) for factor in FACTORS]
    ways = [[count, models] for count, models in product(steps, MODELS) if models < setting["nodes"]]
    if algorithm == "adpsgd":  # A node exchanges at most once per local step.
        ways = [[count, models] for count, models in ways if models <= count]
    if algorithm == "swift":  # A static graph of degree 1 is not connected.
        ways = [[count, models] for count, models in ways if models > 1]
    return {"train.lr": [factor * train["lr"] for factor in FACTORS], f"train.local_steps, {key}": ways}


def measure(name: str, out: Path, candidates: int | None) -> dict[str, tuple[float, list[Any]]]:
    """Return each arm's mean time to the target and its chosen values. None stands for the full grid."""
    setting = SETTINGS[name]
    arms = []
    for arm, (algorithm, key) in ARMS.items():
        grid = {} if candidates else {"sweep": build_grid(setting, algorithm, key)}
        arms.append({"name": arm, "algorithm": algorithm, **grid})
    experiment = {"name": name, **setting, "tune": {"seeds": TUNING_SEEDS}, "arm": arms}
    budget = {"tune.candidates": candidates} if candidates else {}
    options: dict[str, Any] = {"out": out, "executor": "inline", "cores": 1, "report": False, "reuse": True}
    variants = dc.run(experiment, set=budget, **options).logs.resolved["variants"]
    chosen = {arm: variants[arm]["values"] for arm in ARMS}
    # The final jobs get more time than the tuning jobs, so that every seed reaches the target.
    fixed = {f'arm."{arm}".{key}': value for arm in ARMS for key, value in chosen[arm].items()}
    fixed["run.time_limit_s"] = 3 * setting["run"]["time_limit_s"]
    plain = [{"name": arm, "algorithm": algorithm} for arm, (algorithm, _) in ARMS.items()]
    run = dc.run({"name": name, **setting, "arm": plain}, seeds=FINAL_SEEDS, set=fixed, **options).logs
    times = time_to_target(run, setting["target"]).groupby("arm", observed=True)["time_s"].mean()
    return {arm: (times[arm], [*chosen[arm].values()]) for arm in ARMS}


def main() -> None:
    """Run the comparison, and print a line for each setting, budget and arm."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path)
    parser.add_argument("--candidates", type=int, nargs="+", default=[DEFAULT_CANDIDATES])
    parser.add_argument("--settings", nargs="+", choices=SETTINGS, default=[*SETTINGS])
    arguments = parser.parse_args()
    for name in arguments.settings:
        grid = measure(name, arguments.out, None)
        for candidates in arguments.candidates:
            for arm, (time_s, values) in measure(name, arguments.out, candidates).items():
                grid_s, grid_values = grid[arm]
                print(
                    f"{name}, {candidates} candidates, {arm}: {time_s:.3f} s with {values}, and "
                    f"{grid_s:.3f} s with the grid's {grid_values}: {100 * (time_s / grid_s - 1):+.0f} %",
                    flush=True,
                )


if __name__ == "__main__":
    main()
