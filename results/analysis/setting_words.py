"""Format settings and their values for tables, and describe them in words for figures."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

_NAMES = {
    "nodes": "number of nodes",
    "network.fast_mbps": "speed of the fast links (Mbit/s)",
    "network.stragglers": "nodes with slow links",
    "network.straggler_factor": "slowdown of the slow links",
    "network.latency_ms": "link latency (ms)",
    "network.concurrency": "messages sent at a time",
    "network.loss": "packet loss",
    "compute.slow_nodes": "nodes with slow processors",
    "compute.slow_factor": "slowdown of the slow processors",
    "compute.time_per_round": "training time per round (s)",
    "compute.time_per_sample": "training time per sample (s)",
    "compute.time_per_step": "training time per step (s)",
    "data.partition.alpha": "Dirichlet concentration",
    "network.queue_ms": "queue length (ms)",
    "train.lr": "learning rate",
    "train.batch": "batch size",
    "fragments.count": "number of fragments",
}
_PHRASES: Mapping[str, Mapping[str, str]] = {
    "network.tcp": {"true": "TCP", "false": "no TCP"},
    "network.contention": {"uplink": "unlimited downloads", "both": "limited downloads"},
    "network.concurrency": {"1": "one message at a time", "all": "parallel sending"},
}
"""The values that need no name of their setting beside them."""
_FACTORS = ("network.straggler_factor", "compute.slow_factor")


def name_setting(key: str) -> str:
    """Return the name of the setting ``key`` in words, such as ``learning rate``."""
    last = key.removesuffix(".name").rpartition(".")[2]
    return _NAMES.get(key, last.replace("_", " "))


def describe_value(key: str, value: Any) -> str:
    """Return the label for a value of the setting ``key``, such as ``limited downloads``."""
    text = format_setting(value)
    if key in _FACTORS:
        return "none" if value == 1 else f"{text}\N{MULTIPLICATION SIGN}"
    return _PHRASES.get(key, {}).get(text, text)


def describe_setting(key: str, value: Any) -> str:
    """Return a phrase with a setting and its value, such as ``link latency 5 ms``."""
    text = describe_value(key, value)
    if text in _PHRASES.get(key, {}).values():
        return text
    name, _, unit = name_setting(key).partition(" (")
    return f"{name} {text} {unit.removesuffix(')')}" if unit else f"{name}: {text}"


def split_entry(entry: str, value: Any) -> dict[str, Any]:
    """Return the settings that one ``value`` of the sweep's ``entry`` assigns."""
    keys = [key.strip() for key in entry.split(",")]
    values = value if len(keys) > 1 and isinstance(value, list) else [value]
    return dict(zip(keys, values, strict=False))


def format_setting(value: Any) -> str:
    """Format the value of a setting: a string stays unchanged, and any other value becomes JSON."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
