"""The runs of the regression test. Each case is one arm of an experiment with one seed."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Any


class Match(IntEnum):
    """How closely a platform matches, or must match, the platform of the stored results."""

    ANY = 0
    """No match is required."""
    LIBRARIES = 1
    """The versions of torch and numpy, and the instruction set that they are pinned to."""
    CPU = 2
    """The libraries and the CPU model. MKL and oneDNN choose kernels by vendor and cache size too."""


@dataclass(frozen=True)
class Case:
    """One regression case.

    Args:
        name: the name of the arm, the test case and the file of stored results.
        settings: keys of the arm, as in an experiment file. They override ``COMMON``.
        exact_models: the platform match that is required for bit-identical final models.
        tolerance: relative error allowed in models and metrics where they cannot be bit-identical.
        checkpoint_every: rounds between two checkpoints, if the run has checkpoints.
    """

    name: str
    settings: Mapping[str, Any]
    exact_models: Match = Match.ANY
    tolerance: float = 1e-5
    checkpoint_every: int = 2

    @property
    def exact_metrics(self) -> Match:
        """The platform match required for bit-identical metrics, which torch and numpy always compute."""
        return max(self.exact_models, Match.LIBRARIES)


SEED = 3
# A case must not depend on which other cases run with it. A common `topology` or `run.test_after` would
# break that, because the experiment resolves both across its arms.
COMMON = {
    "name": "regression",
    "nodes": 6,
    "seeds": [SEED],
    "data": {"name": "regression_tasks:MLP", "partition": {"name": "dirichlet", "alpha": 0.5}},
    "train": {"lr": 0.05, "batch": 8, "local_steps": 2},
    "network": {
        "name": "star",
        "fast_mbps": 3.0,
        "stragglers": 2,
        "sd_mbps": 0.5,
        "min_mbps": 1.0,
        "latency_ms": 0.1,
        "tcp": False,
    },
    "compute": {"time_per_round": 0.01, "jitter": 0.2},
    "run": {"max_rounds": 8, "time_limit_s": 2.0, "test_every_s": 0.04},
}

_FRAGMENTS = {"fragments.count": 4}
_ALGORITHM_OPTIONS: dict[str, dict[str, Any]] = {
    "adpsgd": {"exchanges": 1},
    "swarm": {"steps_dist": "fixed"},
    "divshare": {"recipients": 2},
    "epidemic_timeout": {"timeout_s": 0.005},
    "gossip": {"period_s": 0.01},
    "swift_push": {"recipients": 2},
    "teleportation": {"active": 4},
}
_ARM_OPTIONS: dict[str, dict[str, Any]] = {
    "divshare": _FRAGMENTS,
    "mosaic": _FRAGMENTS,
    "shatter": {**_FRAGMENTS, "topology": {"name": "vn_regular", "degree": 2}},
    "yoga": _FRAGMENTS,
}
ALGORITHMS = (
    *("adpsgd", "adpsgd_pingpong", "alone", "centralized", "choco", "diloco", "divshare", "dpsgd"),
    *("epidemic", "epidemic_timeout", "fedavg", "gossip", "gradient_tracking", "jwins", "localsgd", "morph"),
    *("mosaic", "noloco", "sgp", "shatter", "subsampling", "swarm", "swift", "swift_push", "teleportation"),
    *("topk", "yoga"),
)


def configure_algorithm(name: str, **options: Any) -> dict[str, Any]:
    """Return the keys of an arm that runs a built-in algorithm with additional ``options``."""
    algorithm = {"name": name, **_ALGORITHM_OPTIONS.get(name, {}), **options}
    return {"algorithm": algorithm, **_ARM_OPTIONS.get(name, {})}


_GRAPH = {"topology": {"name": "regular", "degree": 2}}
_WITHOUT_GRAPH = (
    *("adpsgd", "adpsgd_pingpong", "alone", "diloco", "divshare", "gossip", "localsgd", "noloco", "swarm"),
    *("swift_push", "centralized", "fedavg"),
)
_ARMS = {name: ({} if name in _WITHOUT_GRAPH else _GRAPH) | configure_algorithm(name) for name in ALGORITHMS}
_DIVSHARE, _DPSGD, _EPIDEMIC = _ARMS["divshare"], _ARMS["dpsgd"], _ARMS["epidemic"]
_MOMENTUM = {"train.momentum": 0.9}
_ADAM = {"train.optimizer": "Adam", "train.lr": 0.01}
_COSINE = {**_MOMENTUM, "train.schedule": {"name": "CosineAnnealingLR", "T_max": 16}}
_BATCHNORM = {**_MOMENTUM, "data.name": "regression_tasks:BATCHNORM_MLP", "train.drop_last": True}
_CNN = {**_MOMENTUM, "data.name": "regression_tasks:CNN"}
_DIGITS = {"data.name": "digits", "network.fast_mbps": 60.0}
_CIFAR = {
    "nodes": 3,
    "topology": "ring",
    "data": {"name": "cifar10", "verify": False, "partition": "iid"},
    "train.lr": 0.001,  # A higher learning rate amplifies rounding errors quickly.
    "train.batch": 4,
    "train.local_steps": 1,
    "network.fast_mbps": 1000.0,
    "run.max_rounds": 6,
}
_CHURN = [
    {"from_s": 0.02, "until_s": 0.06, "nodes": [2], "rate_factor": 0.5},
    {"from_s": 0.025, "until_s": 0.055, "nodes": [1], "away": True, "returns_with": "neighbor"},
    {"from_s": 0.045, "until_s": 0.07, "nodes": [4], "away": True},
]
_CONCURRENT_TRANSFERS = {"network.contention": "both", "network.concurrency": "all"}
_PACKETS = {"network.tcp": True, "network.latency_ms": 1.0}
_LOSSY_QUEUES = {
    "network.queue_ms": 20.0,
    "network.loss": 0.05,
    "network.concurrency": 1,
    "network.tcp_window_bytes": "unlimited",
}
_NONSMOOTH_TOLERANCE = 1e-2
"""Tolerance for ReLU and max-pooling, where a difference in the last bit can switch a unit on or off."""


def _with_torch(name: str, settings: Mapping[str, Any], **options: Any) -> Case:
    """Return a case that torch trains, with the batched or the eager engine."""
    return Case(name, {**settings, "train.compile": False}, Match.CPU, **options)


# Some algorithms choose what to send from the values of the model (top-k, JWINS, Morph, YOGA). They use the
# compiled engine and a task with portable initial weights, so that their choices are the same everywhere.
_CASES = [
    *(Case(name, settings) for name, settings in _ARMS.items()),
    # The compiled engine
    Case("compiled_momentum", {**_DPSGD, **_MOMENTUM, "train.weight_decay": 0.01, "train.clip_norm": 0.5}),
    Case("compiled_adam", {**_EPIDEMIC, **_ADAM}),
    Case("compiled_scheduler", {**_EPIDEMIC, **_COSINE}),
    Case("compiled_batchnorm", {**_DIVSHARE, **_BATCHNORM}),
    Case("compiled_cnn", {**_EPIDEMIC, **_CNN}),
    Case("compiled_digits", {**_DIVSHARE, **_DIGITS}, tolerance=_NONSMOOTH_TOLERANCE),
    Case("compiled_cifar", {**_EPIDEMIC, **_CIFAR}, tolerance=_NONSMOOTH_TOLERANCE),
    # The batched engine
    _with_torch("batched_momentum", {**_DIVSHARE, **_MOMENTUM, "train.weight_decay": 0.01}),
    _with_torch("batched_cnn", {**_EPIDEMIC, **_CNN}, tolerance=_NONSMOOTH_TOLERANCE),
    _with_torch("batched_digits", {**_EPIDEMIC, **_DIGITS, **_MOMENTUM}, tolerance=_NONSMOOTH_TOLERANCE),
    # The eager engine
    _with_torch("eager_adam", {**_EPIDEMIC, **_ADAM}),
    _with_torch("eager_scheduler", {**_EPIDEMIC, **_COSINE}),
    _with_torch("eager_batchnorm", {**_DIVSHARE, **_BATCHNORM}),
    _with_torch("eager_exchanged_state", {**_EPIDEMIC, **_ADAM, "train.optimizer_state": "exchange"}),
    _with_torch("eager_cnn", {**_EPIDEMIC, **_CNN, "train.clip_norm": 1.0}, tolerance=_NONSMOOTH_TOLERANCE),
    _with_torch("eager_cifar", {**_EPIDEMIC, **_CIFAR}, tolerance=_NONSMOOTH_TOLERANCE),
    # Networks
    Case("packets", {**_ARMS["mosaic"], **_PACKETS}),
    Case("packets_churn", {**_DIVSHARE, **_PACKETS, "timeline": _CHURN}),
    Case("queues", {**_DIVSHARE, **_PACKETS, **_LOSSY_QUEUES}),
    Case("shared_links", {**_ARMS["mosaic"], **_CONCURRENT_TRANSFERS, "network.loss": 0.02}),
    Case("churn_asynchronous", {**_DIVSHARE, "timeline": _CHURN}),
    Case("churn_synchronous", {**_EPIDEMIC, "timeline": _CHURN}),
    Case(
        "mobility",
        {
            **_ARMS["gossip"],
            "mobility": {"name": "waypoint", "range_m": 30.0, "area_m": [60.0, 60.0], "speed_mps": [99, 299]},
        },
    ),
    # Privacy and adversaries
    Case("privacy_attacks", {**_DIVSHARE, "privacy": {"every": 3}}),
    Case(
        "privacy_noise",
        {**_DPSGD, "privacy": {"every": 3, "noise": 0.1, "clip_norm": 0.05, "delta": 1e-3}},
        Match.LIBRARIES,  # numpy's normal numbers use the system's math library in their tails.
    ),
    Case("sign_flip", {**_EPIDEMIC, "adversaries": {"count": 1, "attack": "sign_flip"}}),
    Case("backdoor", {**_EPIDEMIC, **_CNN, "adversaries": {"count": 2, "attack": "backdoor"}}),
    # With a process per node, checkpoints are requested in real time, so a short run can end without one.
    Case(
        "long",
        {**_DIVSHARE, **_GRAPH, **_MOMENTUM, "nodes": 4, "run.max_rounds": 150, "run.test_every_s": 0.5},
        checkpoint_every=25,
    ),
]
CASES = {case.name: case for case in _CASES}


def format_experiment(common: Mapping[str, Any], arms: Iterable[Mapping[str, Any]]) -> str:
    """Return the text of an experiment file."""
    return "\n[[arm]]\n".join(map(_format_table, (common, *arms)))


def _format_table(table: Mapping[str, Any]) -> str:
    return "".join(f"{key} = {_format_value(value)}\n" for key, value in table.items())


def _format_value(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{ " + ", ".join(f"{key} = {_format_value(item)}" for key, item in value.items()) + " }"
    if isinstance(value, list):
        return "[" + ", ".join(map(_format_value, value)) + "]"
    return json.dumps(value)
