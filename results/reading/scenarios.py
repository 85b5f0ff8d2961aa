"""Classify the settings that a sweep varies as scenarios or hyperparameters.

A scenario setting, such as the number of nodes, changes the problem. A hyperparameter, such as the learning
rate, changes the method that solves the problem.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import Any, NamedTuple

from decentral.files.run_records import (
    ResolvedRecord,
)

_HYPERPARAMETER_TABLES = {"algorithm", "fragments", "mix", "topology", "train"}
"""The tables of an experiment file whose keys are hyperparameters."""
_HYPERPARAMETER_KEYS = {
    "data.augment",
    "data.buffers",
    "data.exchange",
    "data.factors",
    "data.model",
    "run.merge_at_end",
}
"""Hyperparameters in other tables: the model, its augmentation and the values that nodes exchange."""
CONCURRENCY_KEY = "network.concurrency"
"""A network setting that the sender chooses. It is tuned if it shares an entry with hyperparameters."""
SERVER_LINK_KEYS = {f"algorithm.server_{name}" for name in ("upload_mbps", "download_mbps", "latency_ms")}
"""The keys of a server's link. They describe the network, although they are settings of the algorithm."""


def is_scenario(entry: str) -> bool:
    """Return whether a swept setting changes the problem (a scenario) rather than a hyperparameter.

    The problem includes the data, the network, the nodes and the duration of a job. The best hyperparameters
    must be chosen separately for each scenario. ``entry`` is a key of the experiment's ``[sweep]`` table. If
    it lists several comma-separated settings, it is a scenario if any of them is one. The
    ``CONCURRENCY_KEY`` counts only if it stands alone.
    """
    keys = {key.strip() for key in entry.split(",")}
    return any(
        key in SERVER_LINK_KEYS
        or (key.partition(".")[0] not in _HYPERPARAMETER_TABLES and key not in _HYPERPARAMETER_KEYS)
        for key in keys - {CONCURRENCY_KEY} or keys
    )


class SweptValues(NamedTuple):
    """The swept values of one variant by their keys, divided into the two kinds."""

    scenario: dict[str, Any]
    hyperparameters: dict[str, Any]


def split_values(sweep: Iterable[str], values: Mapping[str, Any]) -> SweptValues:
    """Divide the ``values`` of a variant. ``sweep`` has the entries of its experiment's sweep."""
    scenario_keys = {key.strip() for entry in filter(is_scenario, sweep) for key in entry.split(",")}
    return SweptValues(
        {key: value for key, value in values.items() if key in scenario_keys},
        {key: value for key, value in values.items() if key not in scenario_keys},
    )


def tunes_concurrency(resolved: ResolvedRecord) -> bool:
    """Return whether the experiment in resolved.json varies the ``CONCURRENCY_KEY`` as a hyperparameter."""
    is_swept = any(CONCURRENCY_KEY in each["values"] for each in (resolved.get("variants") or {}).values())
    return is_swept and not any(CONCURRENCY_KEY in entry for entry in filter(is_scenario, resolved["sweep"]))


def read_swept_values(resolved: ResolvedRecord, arm: str) -> dict[str, Any]:
    """Return the value of each entry of the sweep in ``arm``, or None if the entry does not apply to it.

    An entry with several keys has a list of values, with None for each key that the arm does not use.
    """
    variant = resolved["variants"][arm]["values"]
    result: dict[str, Any] = dict.fromkeys(resolved["sweep"])
    for entry in result:
        values = [variant.get(key.strip()) for key in entry.split(",")]
        if any(value is not None for value in values):
            result[entry] = values if len(values) > 1 else values[0]
    return result


def covers(own: Any, value: Any) -> bool:
    """Return whether an arm's ``own`` result of ``read_swept_values`` stands for an entry's ``value``."""
    if isinstance(own, list) and isinstance(value, list) and len(own) == len(value):
        return all(part in (None, other) for part, other in zip(own, value, strict=True))
    return own in (None, value)


def list_covered_values(resolved: ResolvedRecord, entry: str, own: Any) -> list[Any]:
    """Return the values of ``entry`` that ``own`` stands for, or [None] if the entry does not apply."""
    if not isinstance(own, list) or None not in own:
        return [own]
    return [value for value in resolved["sweep"][entry] if covers(own, value)]


def map_base_arms(resolved: ResolvedRecord) -> dict[str, str]:
    """Map the name of each arm that a sweep generated to the name of the original arm in the experiment."""
    return {name: variant["arm"] for name, variant in (resolved.get("variants") or {}).items()}


def is_sweep(resolved: ResolvedRecord) -> bool:
    """Return whether the experiment in resolved.json runs some arm with several swept values."""
    base_arms = map_base_arms(resolved)
    return len(base_arms) > len(set(base_arms.values()))


def group_arms(resolved: ResolvedRecord, arms: Sequence[str]) -> list[tuple[dict[str, Any], list[str]]]:
    """Return the swept values of each scenario, with the ``arms`` that are ranked together in it.

    Without a sweep, there is one scenario. If a swept setting does not apply to an arm, the arm belongs to
    the scenario of every value of that setting.
    """
    if not is_sweep(resolved):
        return [({}, list(arms))]
    scenarios = {}
    for arm in arms:
        values = read_swept_values(resolved, arm).items()
        scenarios[arm] = {entry: value for entry, value in values if value is not None and is_scenario(entry)}
    complete = []
    for scenario in scenarios.values():
        for row in product(*(list_covered_values(resolved, *each) for each in scenario.items())):
            if (combination := dict(zip(scenario, row, strict=True))) not in complete:
                complete.append(combination)

    def belongs(arm: str, scenario: dict[str, Any]) -> bool:
        return all(covers(own, scenario.get(entry)) for entry, own in scenarios[arm].items())

    return [
        (scenario, [arm for arm in arms if belongs(arm, scenario)])
        for scenario in complete
        if not any(scenario.items() < other.items() for other in complete)
    ]


def describe_unequal_grids(resolved: ResolvedRecord) -> list[str]:
    """Return a warning if the arms of a sweep try different numbers of hyperparameter combinations.

    ``resolved`` is the experiment, as in resolved.json. Centralized training is not ranked, so it is ignored.
    """
    tuning = resolved.get("tune") or resolved.get("tuned") or {}
    if not is_sweep(resolved) or "candidates" in tuning or "from" in tuning:  # These have one budget.
        return []
    keys = [key.strip() for entry in resolved["sweep"] if not is_scenario(entry) for key in entry.split(",")]
    grids: dict[str, set[str]] = {}
    unranked = {arm["name"] for arm in resolved["arms"] if arm["algorithm"]["name"] == "centralized"}
    for name, variant in resolved["variants"].items():
        if name in unranked:
            continue
        grids.setdefault(variant["arm"], set()).add(repr([variant["values"].get(key) for key in keys]))
    if len({len(grid) for grid in grids.values()}) < 2:
        return []
    counts = ", ".join(f"{len(grid)} for {arm}" for arm, grid in grids.items())
    return [
        f"The arms try different numbers of hyperparameter combinations ({counts}), which can favor the arms "
        "that try more"
    ]
