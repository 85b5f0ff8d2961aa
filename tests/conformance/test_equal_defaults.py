"""In random experiments, all algorithms may send equally many models per round with their defaults.

The test counts the bytes that the nodes have enqueued, so it does not rely on the plan.
"""

from __future__ import annotations

import random
from itertools import count
from statistics import fmean

import pytest

from tests.support.drawn_files import list_seeds, read_node_logs, run_experiment
from tests.support.harness import events

pytestmark = pytest.mark.slow

ALGORITHMS = ["divshare", "swift_push", "adpsgd", "swift", "epidemic", "mosaic", "dpsgd", "shatter"]
FRAGMENTS = {"divshare": 10, "mosaic": 16}


def count_models_per_round(nodes):
    exponent = next(exponent for exponent in count() if 2**exponent >= nodes)
    return exponent + 1 if nodes % 2 and exponent % 2 else exponent


def draw_experiment(rng):
    """Return the top-level settings, each arm's own settings, and the sweep."""
    nodes = rng.choice([2, 3, 4, 5, 6, 7, 8, 9, 15, 16, 17, 33])
    top = {"name": "law", "nodes": nodes, "data.name": "quadratic", "data.rows": 1024, "train.lr": 0.01}
    top["data.d"] = rng.choice([4, 12, 80])
    top["train.batch"] = rng.choice([2, 8])
    top["train.local_steps"] = rng.choice([2, 8, 16])
    top["network"] = {"name": "star", "fast_mbps": rng.choice([1.0, 5.0, 60.0, 1000.0])}
    top["network"]["stragglers"] = rng.choice([0, 1, nodes // 2])
    top |= rng.choice([{"run.time_limit_s": 5.0}, {"run.max_rounds": 3, "run.time_limit_s": 100.0}])
    sweep = rng.choice([{}, {}, {"train.batch": [2, top["train.batch"] + 1]}])
    if sweep:
        top["compute.time_per_round"] = 1.0
    arms = {name: {"algorithm": name} for name in rng.sample(ALGORITHMS, 3)}
    return top, arms, sweep


def measure_traffic(logs):
    """Return the mean numbers of models and messages that a node has enqueued per round."""
    last_rounds = [[line for line in log if line["event"] == "round"][-1] for log in logs]
    models = fmean(line["made_bytes"] / line["round"] for line in last_rounds) / logs[0][0]["model_bytes"]
    messages = fmean(line["made"] / line["round"] for line in last_rounds)
    return models, messages


@pytest.mark.parametrize("seed", list_seeds(in_ci=2))
def test_with_their_defaults_all_algorithms_send_equally_much(seed, tmp_path):
    top, arms, sweep = draw_experiment(random.Random(seed))
    folder = run_experiment(tmp_path, top, arms, sweep).folder
    nodes = top["nodes"]
    allowed = count_models_per_round(nodes)
    pieces = top["data.d"] // 2  # The model has two equal tensors, and each fragment gets a part of both.

    for (name, _), logs in read_node_logs(folder).items():
        algorithm = name.split()[0]
        models, messages = measure_traffic(logs)
        if algorithm == "adpsgd":
            exchanges = min(allowed, top["train.local_steps"])
            paired = 2 * (nodes // 2) / nodes
            answered = 0.83  # In the shortest job, the last of three requests gets no answer.
            assert answered * paired * exchanges <= models <= exchanges
        elif algorithm == "shatter":  # A chunk makes three hops, of which some stay on one machine.
            assert allowed <= models <= 1 + 2 * allowed
        else:
            assert models == pytest.approx(allowed), name
            assert messages == pytest.approx(allowed * min(FRAGMENTS.get(algorithm, 1), pieces)), name

    stragglers = top["network"]["stragglers"]
    mean_bps = top["network"]["fast_mbps"] * 1e6 / 5
    for file in folder.glob("*/*/network.jsonl"):
        rates_bps = sorted(line["rate_bps"] for line in events(file) if line["event"] == "uplink")
        assert rates_bps[:stragglers] == pytest.approx([mean_bps] * stragglers, rel=5 / 24)  # five deviations
