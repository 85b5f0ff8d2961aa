"""Generate small, valid experiments from a seed. An experiment is a dictionary with dotted keys."""

from __future__ import annotations

import random
from typing import Any

import numpy as np

from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.launch.experiment import registry
from decentral.launch.experiment.document import validate_arm
from decentral.launch.experiment.schema import COMPONENT_KEYS, Arm, Experiment, Kind
from decentral.launch.plan.study import Study, build_study

Keys = dict[str, Any]

TORCH_TASK = "tests.regression.tasks:MLP"

# A round trains for about one second, and a model of the quadratic task takes about 0.3 s on the star.
_TABLES: dict[str, dict[str, list[Any]]] = {
    "": {"nodes": [4, 6], "mix": ["tests.support.random_experiments:median"]},
    "algorithm.": {
        "accumulate": [False], "active": [3, 4], "batch": [3], "beta": [0.1], "every": [2], "exchanges": [2],
        "flush": [False], "gamma": [0.2], "limit": [3], "merge": ["plain", "limited"], "outer_lr": [0.4],
        "outer_momentum": [0.2], "overlap": [True], "period_s": [0.7, 1.0], "pings": [1, 2],
        "queue": ["backlog", "flush"], "recipients": [2, 3], "request_timeout_s": [1.5], "resample": [True],
        "roles": ["parity"], "server_download_mbps": [0.003], "server_latency_ms": [170.0],
        "server_upload_mbps": [0.02], "share": [0.3], "shares": [[0.3, 0.6]], "steps_dist": ["fixed"],
        "timeout_s": [0.2, 0.9], "weights": ["equal", "samples", "mh"], "clients": [2], "deadline_s": [2.5],
    },
    "topology.": {
        "center": [1], "columns": [2], "degree": [2, 3], "drop_self_edges": [False], "dynamic": [False, True],
        "per_fragment": [False], "rewiring": [0.8], "roles": ["parity"], "rows": [2],
    },
    "fragments.": {"count": [2, 3], "map": ["global", "contiguous", "per_layer"]},
    "data.": {"public_samples": [16], "validation": [0.2]},
    "data.partition.": {"alpha": [2.0], "p": [0.4], "seed": [7], "shards": [3]},
    "train.": {
        "batch": [4, 7], "clip_norm": [0.01], "compile": [False], "drop_last": [True], "full_epochs": [0.5],
        "local_steps": [2, 3, [2, 3, 2, 4]], "lr": [0.02, 0.05, [0.01, 0.02, 0.03, 0.04]], "mode": ["none"],
        "momentum": [0.5], "optimizer": ["Adam"], "optimizer_state": ["reset", "exchange"],
        "schedule": [{"name": "ExponentialLR", "gamma": 0.9},
                     {"name": "ExponentialLR", "gamma": 0.9, "every_rounds": 1}], "weight_decay": [0.1],
        "precision": ["tf32", "bfloat16"],
    },
    "network.": {
        "abort_on_flush": [True], "concurrency": [1, 2, "all"], "contention": ["both", "uplink"],
        "fast_mbps": [0.01, 0.04],
        "incoming": [1], "intra_mbps": [1.0], "intra_ms": [30.0], "jitter_ms": [90.0], "latency": ["file"],
        "latency_ms": [20.0, 250.0], "loss": [0.1], "message_loss": [0.3], "min_mbps": [0.03],
        "mode": ["pair"], "overhead_bytes": [100], "overhead_ms": [60.0], "sd_mbps": [0.0],
        "straggler_factor": [2.0, 3.0], "stragglers": [1, 2], "tcp": [True, False],
        "queue_ms": [20.0], "tcp_window_bytes": [4096], "tcp_slow_start_after_idle": [False],
        "which": ["first"],
    },
    "mobility.": {
        "area_m": [[50.0, 50.0]], "pause_s": [1.0], "range_m": [40.0], "speed_mps": [[10.0, 30.0]],
        "rates_mbps": [[[20.0, 0.02], [40.0, 0.005]]],
    },
    "timeline.": {
        "away": [True], "compute_factor": [1.7], "cut": [True], "from_s": [0.5, 2.0, 3.3, 900.0],
        "latency_factor": [3.0], "latency_ms": [400.0], "nodes": [[0], [1, 2]], "rate_factor": [0.3],
        "rate_mbps": [0.004], "returns_with": ["fresh", "neighbor"], "to": [[3]], "until_s": [4.0, 7.7],
    },
    "run.": {
        "init": ["independent", "perturb(4)"], "max_rounds": [4, 6], "merge_at_end": [True],
        "test_after": [1, 2], "test_every_s": [0.4, 1.3], "time_limit_s": [4.5, 6.0, 7.1],
    },
    "evaluate.": {"after": ["training"], "samples": [10], "scope": ["local"], "split": ["validation"]},
    "compute.": {
        "jitter": [0.3], "match_comm": ["calibrated"], "recipients": [1], "slow_factor": [1.0, 2.0],
        "slow_nodes": [1], "slow_which": ["first"], "time_per_round": [0.7, "match_comm"],
    },
    "adversaries.": {
        "attack": ["sign_flip", "noise", "wrong_labels"], "count": [1], "nodes": [[1]], "scale": [0.5],
    },
    "privacy.": {
        "clip_norm": [0.01], "delta": [0.001], "every": [2], "measures": [[], ["linkability"]],
        "noise": [0.1], "samples": [5],
    },
}  # fmt: skip
VALUES = {table + key: values for table, keys in _TABLES.items() for key, values in keys.items()}
"""The values that each key can get. The components are drawn from the registry."""

NOT_GENERATED = {
    "only the user's own code reads these files": "files",
    "describes the experiment, not a job": "name description like seeds target sweep small tune.seeds "
    "tune.per_scenario tune.criterion tune.candidates tune.from",
    "needs an input file": "topology:edges data.partition:file network:file network:kollaps mobility:trace "
    "timeline.path timeline.time_factor",
    "is converted to a time per round before a job starts": "compute.time_per_step compute.time_per_sample",
    "needs a dataset with client IDs": "data.partition:by_group",
    "depends on wall-clock time": "network:real run.clock run.liveness_timeout_s checkpoint.every_s "
    "checkpoint.auto_every_s",
    "needs a failure": "run.on_node_failure run.outage_timeout_s run.failure_deadline_s "
    "data.partition.max_retries",
    "is meant for GPUs": "train.device train.together evaluate.batch",
    "is fixed by the comparisons": "checkpoint.every run.save_models",
    "is compared with a job without it in test_message_log.py": "run.log_messages",
    "is compared with plain PyTorch in test_threads.py": "train.threads",
    "is compared with a full job in test_stop_at_target.py": "run.stop_at_target evaluate.nodes",
}
"""The keys, and the components as ``table:name``, that are left out, by reason."""
EXCUSED = {key for keys in NOT_GENERATED.values() for key in keys.split()}

_GROUPS = (
    "adversaries.attack adversaries.count",
    "adversaries.attack adversaries.nodes",
    "privacy.noise privacy.clip_norm privacy.delta privacy.measures",
    "mobility.range_m mobility.area_m mobility.speed_mps",
    "timeline.away timeline.nodes timeline.from_s",
    "timeline.away timeline.nodes timeline.from_s timeline.until_s",
    "timeline.away timeline.nodes timeline.from_s timeline.until_s timeline.returns_with",
    "privacy.measures privacy.every",
    "topology.rows topology.columns",
    "data.validation evaluate.split",
)
"""Keys that are valid only together."""


def median(models: FloatArray) -> FloatArray:
    """Return the median of each parameter, as a robust aggregation rule."""
    return np.asarray(np.median(models, axis=0))


def build(keys: Keys) -> Study | None:
    """Return the study with the one job of ``keys``, or None if decentral refuses these settings."""
    document: Keys = {"name": "random"}
    for key, value in keys.items():
        *parents, name = key.split(".")
        table = document
        for parent in parents:
            table = table.setdefault(parent, {})
        table[name] = value
    if "timeline" in document:
        document["timeline"] = [document["timeline"]]
    if "mobility" in document:
        document["mobility"]["name"] = "waypoint"
    arm, _ = validate_arm(document)
    if arm is None or (arm.data.name != TORCH_TASK and _needs_labels(arm)):
        return None
    try:
        study = build_study(Experiment(name="random", arms=(arm,)))
    except ConfigError:
        return None
    # With "match_comm" on a fast network, a job would have thousands of rounds or evaluations.
    return study if study.jobs[0].world.compute.nominal_ns > 2e8 else None


def _needs_labels(arm: Arm) -> bool:
    """Return whether the arm is refused for the quadratic task once the data is loaded."""
    return (
        arm.evaluate.scope == "local"
        or (arm.privacy is not None and "membership" in arm.privacy.measures)
        or (arm.adversaries is not None and arm.adversaries.attack.name == "wrong_labels")
    )


def generate(seed: int) -> Keys:
    """Return a valid experiment. Consecutive seeds take the algorithms in turn."""
    rng = random.Random(seed)
    algorithms = sorted(registry.built_in_components("algorithm"))
    candidates = (_draw_required(rng, algorithms[seed % len(algorithms)], seed % 7 == 6) for _ in range(500))
    keys = next(filter(build, candidates))
    for group in rng.sample([*VALUES, *_GROUPS], rng.choice([15, 30, 50])):
        extended = keys | {key: rng.choice(VALUES[key]) for key in group.split()}
        if build(extended):
            keys = extended
    return keys


def _draw_required(rng: random.Random, algorithm: str, uses_torch: bool) -> Keys:
    """Draw the components and the keys that have no suitable default. The result may be invalid."""
    keys: Keys = {"algorithm.name": algorithm}
    kinds: list[Kind] = ["network"]
    if uses_torch:
        keys["data.name"] = TORCH_TASK
        kinds.append("partition")
    else:
        keys |= {"data.name": "quadratic", "data.d": 64, "data.rows": 128}
    if registry.algorithm_has_field(algorithm, "topology") and rng.random() < 0.7:
        kinds.append("topology")
    for kind in kinds:
        table = COMPONENT_KEYS[kind]
        names = [name for name in registry.built_in_components(kind) if f"{table}:{name}" not in EXCUSED]
        keys[f"{table}.name"] = rng.choice(sorted(names))
    required = ["nodes", "train.lr", "train.batch", "run.test_after"]
    required.append(rng.choice(["train.local_steps", "train.local_steps", "train.full_epochs"]))
    required.append(rng.choice(["run.max_rounds", "run.time_limit_s", "run.time_limit_s"]))
    kinds.append("algorithm")
    for kind in kinds:
        table = COMPONENT_KEYS[kind]
        settings = registry.setting_names(kind, keys[f"{table}.name"])
        needed = settings & {"active", "degree", "fast_mbps", "period_s", "pings", "recipients", "timeout_s"}
        required += [f"{table}.{name}" for name in sorted(needed)]
    return keys | {key: rng.choice(VALUES[key]) for key in required}
