"""Experiment files for tests on emulated hosts.

The models are tiny, so that communication between the hosts dominates.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

QUADRATIC = """
name = "lab"
nodes = 12
fragments = { count = 4, map = "global" }
[data]
name = "quadratic"
[train]
lr = 0.05
batch = 2
local_steps = 2
[network]
name = "star"
fast_mbps = 60.0
latency_ms = 0.01
[compute]
time_per_round = 5e-5
[run]
"""
SYNCHRONOUS = """
[[arm]]
name = "synchronous"
algorithm = "mosaic"
topology = { name = "regular", degree = 3 }
"""
ASYNCHRONOUS = """
[[arm]]
name = "asynchronous"
algorithm = { name = "divshare", recipients = 3 }
"""
DIGITS = """
name = "digits"
nodes = 12
[data]
name = "digits"
partition = { name = "dirichlet", alpha = 0.1 }
[train]
lr = 0.05
batch = 8
local_steps = 4
[network]
name = "star"
fast_mbps = 60.0
stragglers = 6
straggler_factor = 5.0
latency_ms = 0.1
[compute]
time_per_round = "match_comm"
[run]
"""
DIGITS_ARMS = """
[[arm]]
name = "epidemic"
algorithm = "epidemic"
topology = { name = "regular", degree = 3 }
[[arm]]
name = "divshare"
algorithm = { name = "divshare", recipients = 3 }
fragments = { count = 10 }
"""


SWEEP = """
name = "sweep"
nodes = 6
seeds = [1, 2]
data = { name = "digits", partition = { name = "dirichlet", alpha = 0.5 } }
run = { max_rounds = 16, test_after = 8 }
train = { lr = 0.05, batch = 8, local_steps = 8 }
sweep."train.lr" = [0.03, 0.3]
arm = [
    { name = "EL", algorithm = "epidemic", topology.name = "ring" },
    { name = "DivShare", algorithm = { name = "divshare", recipients = 3 }, fragments.count = 8 },
]
"""
"""A sweep of eight jobs, enough that each of three hosts gets whole jobs."""
FIVE_ALGORITHMS = """
[[arm]]
name = "divshare"
algorithm = { name = "divshare", recipients = 3 }
[[arm]]
name = "mosaic"
algorithm = "mosaic"
topology = { name = "regular", degree = 3, dynamic = true }
[[arm]]
name = "adpsgd"
algorithm = "adpsgd"
fragments = { count = 1 }
[[arm]]
name = "swift"
algorithm = "swift"
topology = { name = "regular", degree = 3 }
fragments = { count = 1 }
[[arm]]
name = "epidemic"
algorithm = "epidemic"
topology = { name = "regular", degree = 3, dynamic = true }
fragments = { count = 1 }
"""


def _format_table(keys: dict[str, Any]) -> str:
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items())


def short_experiment(rounds: int = 25) -> str:
    """Return an experiment on the quadratic task with a synchronous and an asynchronous arm."""
    return QUADRATIC + _format_table({"max_rounds": rounds, "test_after": 5}) + SYNCHRONOUS + ASYNCHRONOUS


def long_experiment(rounds: int, *, checkpoint_every: int | None = None) -> str:
    """Return an experiment with a short synchronous arm and a long asynchronous arm.

    The asynchronous arm runs for ``rounds`` rounds.
    """
    keys = _format_table({"max_rounds": rounds, "test_after": rounds // 4})
    if checkpoint_every is not None:
        keys += f"[checkpoint]\nevery = {checkpoint_every}\n"
    return QUADRATIC + keys + SYNCHRONOUS + "run = { max_rounds = 25, test_after = 5 }\n" + ASYNCHRONOUS


def digits_experiment(rounds: int = 20) -> str:
    """Return a two-arm experiment on the digits dataset, which uses torch and has stragglers."""
    return DIGITS + _format_table({"max_rounds": rounds, "test_after": 10}) + DIGITS_ARMS


def endless_experiment(
    *, asynchronous: bool = False, rounds: int = 1_000_000, nodes: int = 12, **run: Any
) -> str:
    """Return a one-arm experiment on the quadratic task that by default outlasts any test.

    Further keyword arguments become keys of the ``[run]`` table.
    """
    settings = QUADRATIC.replace("nodes = 12", f"nodes = {nodes}")
    run = {"max_rounds": rounds, "test_after": 1000, "save_models": False, **run}
    return settings + _format_table(run) + (ASYNCHRONOUS if asynchronous else SYNCHRONOUS)


def finite_experiment(rounds: int, *, arms: str = ASYNCHRONOUS, nodes: int = 6, seeds: int = 1) -> str:
    """Return an experiment on the quadratic task with the default settings for failures and checkpoints."""
    settings = QUADRATIC.replace("nodes = 12", f"nodes = {nodes}\nseeds = {list(range(1, seeds + 1))}")
    return settings + _format_table({"max_rounds": rounds, "test_after": 50}) + arms


def add_brake(experiment: str, brake: Path) -> str:
    """Return ``experiment`` with a quadratic task that trains slowly until the file ``brake`` exists.

    A short job then cannot end before the test has injected its fault. The models do not change.
    """
    task = f'name = "tests.support.slow_task:Leisurely"\nbrake = {json.dumps(str(brake))}'
    return experiment.replace('name = "quadratic"', task)
