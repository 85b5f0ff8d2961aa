"""Classify the settings that a sweep varies as scenarios or hyperparameters.

A scenario setting, such as the number of nodes, changes the problem. A hyperparameter, such as the learning
rate, changes the method that solves the problem.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_HYPERPARAMETER_TABLES = {"algorithm", "fragments", "mix", "topology", "train"}
"""The tables of an experiment file whose keys are hyperparameters."""
_HYPERPARAMETER_KEYS = {"data.buffers", "data.exchange", "data.factors", "data.model", "run.merge_at_end"}
"""Hyperparameters in other tables: the keys that define the model and the values that nodes exchange."""
SERVER_LINK_KEYS = {f"algorithm.server_{name}" for name in ("upload_mbps", "download_mbps", "latency_ms")}
"""The keys of a server's link. They describe the network, although they are settings of the algorithm."""


def is_scenario(entry: str) -> bool:
    """Return whether a swept setting changes the problem (a scenario) rather than a hyperparameter.

    The problem includes the data, the network, the nodes and the duration of a job. The best hyperparameters
    must be chosen separately for each scenario. ``entry`` is a key of the experiment's ``[sweep]`` table. If
    it lists several comma-separated settings, it is a scenario if any of them is one.
    """
    keys = (key.strip() for key in entry.split(","))
    return any(
        key in SERVER_LINK_KEYS
        or (key.partition(".")[0] not in _HYPERPARAMETER_TABLES and key not in _HYPERPARAMETER_KEYS)
        for key in keys
    )


def describe_unequal_grids(resolved: Mapping[str, Any]) -> list[str]:
    """Return a warning if the arms of a sweep try different numbers of hyperparameter combinations.

    ``resolved`` holds the ``sweep`` and the ``variants`` of the experiment, as in resolved.json.
    """
    keys = [key.strip() for entry in resolved["sweep"] if not is_scenario(entry) for key in entry.split(",")]
    grids: dict[str, set[str]] = {}
    for variant in resolved["variants"].values():
        grids.setdefault(variant["arm"], set()).add(repr([variant["values"].get(key) for key in keys]))
    if len({len(grid) for grid in grids.values()}) < 2:
        return []
    counts = ", ".join(f"{len(grid)} for {arm}" for arm, grid in grids.items())
    return [
        f"The arms try different numbers of hyperparameter combinations ({counts}), which can favor the arms "
        "that try more"
    ]
