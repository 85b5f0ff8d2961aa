"""Describe in words the periods of an experiment's timeline, which schedules changes such as outages.

The periods are given as they are stored in the run's resolved.json.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import PurePath
from typing import Any

from decentral.errors import format_ranges

_CHANGES = ("cut", "rate_mbps", "rate_factor", "latency_ms", "latency_factor", "compute_factor")


def describe_period(period: Mapping[str, Any]) -> str:
    """Return a description of a timeline period, such as ``0.8 to 1.5 s, nodes 2, 5: offline``."""
    if period.get("path"):
        return f"read from {PurePath(period['path']).name}"
    begin, end = period.get("from_s") or 0.0, period.get("until_s")
    time_range = f"from {begin:g} s on" if end is None else f"{begin:g} to {end:g} s"
    node_lists = [
        f"{prefix} {_format_nodes(period[key])}"
        for key, prefix in (("nodes", "nodes"), ("to", "to"))
        if period.get(key)
    ]
    changes = [*describe_changes(period), *["offline"] * bool(period.get("away"))]
    return f"{', '.join(filter(None, (time_range, ' '.join(node_lists))))}: {', '.join(changes)}"


def _format_nodes(nodes: Sequence[int | str]) -> str:
    """Return a compact list of nodes: the numbers as ranges, followed by any named groups."""
    numbers = [node for node in nodes if isinstance(node, int)]
    return ", ".join(
        filter(None, [format_ranges(numbers), *(node for node in nodes if isinstance(node, str))])
    )


def describe_changes(period: Mapping[str, Any]) -> list[str]:
    """Return a description of each change that a ``period`` of the experiment's timeline makes.

    Taking nodes offline is not included.
    """
    values = {key: period.get(key) for key in _CHANGES}
    return [
        key.replace("_", " ").replace("rate", "bandwidth") + ("" if value is True else f" {value:g}")
        for key, value in values.items()
        if value is not None and value is not False and not (value == 1.0 and key.endswith("_factor"))
    ]
