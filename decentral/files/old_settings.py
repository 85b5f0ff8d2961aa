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
