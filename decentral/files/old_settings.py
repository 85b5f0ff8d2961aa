"""Give the stored settings of an older run the meaning that they had in that run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_TABLE_VALUES: Mapping[str, Mapping[str, Any]] = {
    "train": {"compile": False, "precision": "float32", "threads": 1},  # Commit 4ed473b never compiled.
    "run": {"rules": "0.4.0"},
    "evaluate": {"after": "averaging"},
    "data": {"legacy_inputs": True},  # Up to commit b7fd7f77, some names in files had another meaning.
}
"""What the keys of each table meant before they were added."""
_COMPONENT_VALUES: Mapping[tuple[str, str], Mapping[str, Any]] = {
    ("algorithm", "topk"): {"accumulate": True},
    ("algorithm", "localsgd"): {"weights": "equal"},
    ("data", "cifar10"): {"model": "gn_lenet"},
    ("data", "cifar100"): {"model": "gn_lenet"},
}
"""The same for the settings of built-in components."""
_LINK_VALUES: Mapping[str, Any] = {
    "tcp": False,
    "tcp_window_bytes": None,
    "tcp_slow_start_after_idle": True,
    "sharing_tolerance": None,
    "queue_ms": None,
}


def depends_on_sending_rule(network: Mapping[str, Any]) -> bool:
    """Return whether ``run.legacy_sending`` may change a job with the stored settings ``network``."""
    settings = network.get("settings", {})
    name = network.get("name", "")
    is_custom = ":" in name
    order_matters = settings.get("contention") == "both" and settings.get("concurrency") != "all"
    return bool(settings.get("tcp")) or name == "real" or order_matters or is_custom


def has_custom_algorithm(arm: Mapping[str, Any]) -> bool:
    """Return whether ``run.legacy_models`` may change a job of the stored ``arm``."""
    return ":" in arm.get("algorithm", {}).get("name", "")


def upgrade_arm(arm: dict[str, Any]) -> None:
    """Add the keys that an arm of an older ``resolved.json`` lacks, with the values that they had then.

    This is the only function that knows what a missing key means. It skips the tables that a damaged record
    lacks, so that a report can still be written.
    """
    timeline = arm.get("timeline") or ()
    if "rules" not in (arm.get("run") or {}) and timeline and not any(each.get("path") for each in timeline):
        # Since version 0.5.0, reports of such runs leave out the nodes that join late or leave for good.
        _add_missing(arm.get("evaluate"), {"nodes": "present"})
    for table, values in _TABLE_VALUES.items():
        _add_missing(arm.get(table), values)
    for (table, name), values in _COMPONENT_VALUES.items():
        component = arm.get(table) or {}
        if component.get("name") == name:
            _add_missing(component.get("settings"), values)

    network = arm.get("network", {})
    rules = {"legacy_sending": depends_on_sending_rule(network), "legacy_models": has_custom_algorithm(arm)}
    _add_missing(arm.get("run"), rules)
    links = network.get("settings", {})
    if {"overhead_ms", "contention", "concurrency"} <= links.keys():
        _add_missing(links, _LINK_VALUES)
    if network.get("name") == "star" and "fast_mbps" in links:
        # Up to commit a525c882, stragglers had this fixed minimum.
        links.setdefault("min_mbps", min(1.0, links["fast_mbps"]) if links.get("stragglers") else None)

    data = arm.get("data") or {}
    partition = data.get("partition") or {}
    if partition.get("name") == "file":
        # Up to commit a525c882, partition files did not count the validation samples.
        numbering = "without_validation" if data.get("validation") else "dataset"
        _add_missing(partition.get("settings"), {"numbering": numbering})


def normalize_stragglers(network: Mapping[str, Any]) -> None:
    """Give the stragglers of a stored ``network`` one form for all releases, so that arms can be compared."""
    links = network.get("settings", {})
    if network["name"] != "star" or not links.get("stragglers"):
        return
    mean_mbps = links["fast_mbps"] / links["straggler_factor"]
    # Up to commit a525c882, the deviation was stored as a number. The fixed minimum affected only slow links.
    if links["sd_mbps"] is None:
        links["sd_mbps"] = min(0.5, mean_mbps / 2)
    if links.get("min_mbps") == 1.0 and mean_mbps >= 2.5:
        links["min_mbps"] = None


def _add_missing(table: dict[str, Any] | None, values: Mapping[str, Any]) -> None:
    if table is not None:
        table |= {key: value for key, value in values.items() if key not in table}
