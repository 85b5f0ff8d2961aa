"""Shorten a built-in experiment."""

import json
from typing import Any

from decentral.launch.experiment.document import Draft

# The final evaluation uses a whole split, so the large tasks are evaluated on a few held-out samples.
LARGE_TASK = {"train.local_steps": 2, "train.batch": 2, "evaluate.split": "validation"}
CIFAR = LARGE_TASK | {"nodes": 10, "data.validation": 0.0002}
REDUCTIONS: dict[str, dict[str, Any]] = {
    "cifar10": CIFAR,
    "cifar100": CIFAR,
    "shakespeare": LARGE_TASK | {"nodes": 5, "data.validation": 0.001, "data.min_role_characters": 25_000},
    "movielens": {"nodes": 10},
    "pretrained_text": {"train.local_steps": 1, "data.test_rows": 2},
}
"""The overrides for each expensive task. The other tasks keep their nodes and local steps."""


def reduce_recipe(recipe: Draft, rounds: int) -> dict[str, Any]:
    """Return the overrides that make ``recipe`` cheap, but keep its dataset, its model and all its arms."""
    first = recipe.arms[0]
    overrides: dict[str, Any] = {"run.save_models": False, "run.stop_at_target": False}
    if not any("run.max_rounds" in line for line in recipe.sweep):
        overrides["run.max_rounds"] = rounds
    if first.run.test_every_s is None:
        overrides["run.test_after"] = rounds
    if first.privacy is not None:
        overrides["privacy.every"] = rounds
    if recipe.tune is not None:
        overrides["tune.seeds"] = recipe.tune.seeds[:1]
    if first.train.mode == "sgd":
        overrides |= REDUCTIONS.get(first.data.name, {})
    if first.data.settings.get("model") == "resnet18":
        overrides |= {"nodes": 6, "train.local_steps": 1}
    return overrides | reduce_arms(recipe, overrides.get("nodes"), overrides.get("train.local_steps"))


def reduce_arms(recipe: Draft, nodes: int | None, steps: int | None) -> dict[str, Any]:
    """Return overrides that shorten the sweeps, and fit the arms to fewer ``nodes`` and local ``steps``."""
    overrides: dict[str, Any] = {}

    def scale_stragglers(count: int) -> int:
        return count * nodes // recipe.arms[0].nodes if nodes else count

    for arm, sweep, own_lines in zip(recipe.arms, recipe.sweeps, recipe.own_entries, strict=True):
        prefix = f"arm.{json.dumps(arm.name)}."
        for line, values in sweep.items():
            if recipe.tune is not None and line in ("network.fast_mbps", "network.straggler_factor"):
                overrides[line] = values[-1]  # Tuning in every scenario would take minutes.
                continue
            kept = [values[0], values[-1]]
            if line == "network.stragglers":
                kept = [scale_stragglers(count) for count in kept]
            if line == "algorithm.exchanges" and steps:
                kept = sorted({min(steps, count) for count in kept})
            overrides[f"{prefix if line in own_lines else ''}sweep.{json.dumps(line)}"] = kept
        if "stragglers" in arm.network.settings and "network.stragglers" not in sweep:
            overrides[f"{prefix}network.stragglers"] = scale_stragglers(arm.network.settings["stragglers"])
        # AD-PSGD allows at most one exchange per local step.
        if steps and "exchanges" in arm.algorithm.settings:
            overrides[f"{prefix}algorithm.exchanges"] = min(steps, arm.algorithm.settings["exchanges"])
    return overrides
