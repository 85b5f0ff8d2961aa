"""Give the stored settings of an older run the meaning that they had in that run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any


def depends_on_sending_rule(network: Mapping[str, Any]) -> bool:
    """Return whether ``run.legacy_sending`` may change a job with the stored settings ``network``."""
    settings = network.get("settings", {})
    name = network.get("name", "")
    is_custom = ":" in name
    order_matters = settings.get("contention") == "both" and settings.get("concurrency") != "all"
    return bool(settings.get("tcp")) or name == "real" or order_matters or is_custom


def has_custom_algorithm(arm: Mapping[str, Any]) -> bool:
    """Return whether ``run.legacy_models`` may change a job of the stored ``arm``."""
    return ":" in arm["algorithm"]["name"]


def mark_legacy_sending(arm: dict[str, Any]) -> None:
    """Add ``run.legacy_sending`` to an arm of ``resolved.json`` from version 0.3.0 or earlier."""
    if "run" in arm:
        arm["run"].setdefault("legacy_sending", depends_on_sending_rule(arm.get("network", {})))


def upgrade_arm(arm: dict[str, Any]) -> None:
    """Add the keys that an arm of ``resolved.json`` lacks, wherever today's default has another meaning."""
    arm["train"].setdefault("compile", False)  # Commit 4ed473b never compiled.
    mark_legacy_sending(arm)
    arm["run"].setdefault("legacy_models", has_custom_algorithm(arm))
    data = arm["data"]
    if data:  # Up to commit b7fd7f77, some names in files and tasks had another meaning.
        data.setdefault("legacy_inputs", True)
    if data and data["partition"]["name"] == "file" and data["validation"]:
        # Up to commit a525c882, partition files did not count the validation samples.
        data["partition"]["settings"].setdefault("numbering", "without_validation")
    if arm["network"]["name"] == "star":  # Up to a525c882, stragglers had this fixed minimum.
        star = arm["network"]["settings"]
        star.setdefault("min_mbps", min(1.0, star["fast_mbps"]) if star["stragglers"] else None)
