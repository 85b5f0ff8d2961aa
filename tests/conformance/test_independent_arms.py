"""In random experiments, removing an arm or a swept value changes no other job.

The test compares the logs of two runs, so it needs no knowledge of how defaults are chosen.
"""

from __future__ import annotations

import random

import pytest

from decentral.errors import ConfigError
from tests.support.drawn_files import list_seeds, read_node_logs, run_experiment

pytestmark = pytest.mark.slow

BASE = {"name": "law", "data.name": "quadratic", "data.d": 20, "data.rows": 256, "train.lr": 0.05}
ALGORITHMS = [
    {"algorithm": "dpsgd", "topology": "ring"},
    {"algorithm": "swift", "topology": "ring"},
    {"algorithm": "localsgd"},
    {"algorithm": "fedavg"},
    {"algorithm.name": "fedavg", "algorithm.server_upload_mbps": 0.01},
    {"algorithm": "adpsgd"},
    {"algorithm": "divshare"},
    {"algorithm": "epidemic"},
    {"algorithm": "mosaic"},
]
NETWORKS = [
    {"name": "ideal"},
    {"name": "ideal", "latency_ms": 100.0},
    {"name": "star", "fast_mbps": 0.02},
    {"name": "star", "fast_mbps": 0.02, "stragglers": 2},
]
OPTIONS = {
    "train.lr": [0.01, 0.03, 0.1],
    "train.batch": [2, 8, 16],
    "train.local_steps": [1, 3, 8],
    "nodes": [4, 6, 8],
}
COMPUTE = [{}, {}, {}, {"compute.time_per_step": 0.25}, {"compute.time_per_round": 1.0}]
LIMITS = [{"run.time_limit_s": 20.0}, {"run.max_rounds": 4}]


def draw_experiment(rng):
    """Return the top-level settings, each arm's own settings, and the sweep."""
    top = BASE | {"nodes": rng.choice([4, 6]), "train.batch": 8, "train.local_steps": 4}
    top |= rng.choice(COMPUTE) | rng.choice(LIMITS) | rng.choice([{}, {"target": 3.0}])
    top["network"] = rng.choice(NETWORKS)
    sweep = {}
    if rng.random() < 0.5:
        key = rng.choice(list(OPTIONS))
        sweep[key] = OPTIONS[key]
        if rng.random() < 0.3:
            del top[key]
    arms = {}
    for name in "ABC"[: 2 if sweep else 3]:
        arms[name] = dict(rng.choice(ALGORITHMS))
        for key in ("train.batch", "train.local_steps"):
            if key not in sweep and rng.random() < 0.3:
                arms[name][key] = rng.choice(OPTIONS[key])
        if rng.random() < 0.2:
            arms[name]["network"] = rng.choice(NETWORKS)
    return top, arms, sweep


def remove_one(rng, arms, sweep):
    """Return the arms and the sweep without one arm or one swept value."""
    if sweep and rng.random() < 0.6:
        ((key, values),) = sweep.items()
        removed = rng.choice(values)
        return arms, {key: [value for value in values if value != removed]}
    removed = rng.choice(list(arms))
    return {name: arm for name, arm in arms.items() if name != removed}, sweep


def list_outcomes(folder, top, arms, sweep):
    """Return each job's rounds and ends, which have the times, the traffic and a hash of each model."""
    outcomes = {}
    for job, logs in read_node_logs(run_experiment(folder, top, arms, sweep).folder).items():
        lines = [line for log in logs for line in log if line["event"] in ("round", "end")]
        outcomes[job] = [{key: line[key] for key in line if key != "wall_s"} for line in lines]
    return outcomes


@pytest.mark.parametrize("seed", list_seeds(in_ci=2))
def test_a_job_does_not_depend_on_the_other_arms_and_swept_values(seed, tmp_path):
    rng = random.Random(seed)
    for attempt in range(20):  # The law allows a refusal, so the test draws again.
        top, arms, sweep = draw_experiment(rng)
        try:
            whole = list_outcomes(tmp_path / f"whole-{attempt}", top, arms, sweep)
            part = list_outcomes(tmp_path / f"part-{attempt}", top, *remove_one(rng, arms, sweep))
        except ConfigError:
            continue
        assert 0 < len(part) < len(whole)
        for job, outcome in part.items():
            assert outcome == whole[job], job
        return
    pytest.fail("all experiments were refused")
