"""The examples that declare ``uses_torch``, as the arms of one short experiment."""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

TORCH_EXAMPLES: dict[str, dict[str, Any]] = {
    "cmfd": {"data": {"name": "digits", "public_samples": 20}},
    "dp_sgd": {},
    "fedproto": {"data": {"name": "digits", "model": "tests.support.image_models:make_small"}},
    "two_architectures": {},
    "argus": {"adversaries": {"count": 1, "attack": "backdoor"}},
}
"""For each example, the tables that replace those of the first arm of its experiment."""
COMMON = {
    "name": "torch_examples",
    "nodes": 4,
    "train.lr": 0.05,
    "train.batch": 8,
    "train.local_steps": 2,
    "run.max_rounds": 4,
    "run.test_after": 2,
}


def copy_torch_examples(folder: Path) -> dict[str, dict[str, Any]]:
    """Copy the modules of the examples into ``folder``, and return the settings of their arms by name."""
    arms = {}
    for name, tables in TORCH_EXAMPLES.items():
        example = ROOT / "examples" / name
        shutil.copy(example / f"{name}.py", folder)
        experiment = tomllib.loads((example / "experiment.toml").read_text(encoding="utf-8"))
        settings = experiment | experiment["arm"][0]
        kept = "algorithm", "topology", "data", "adversaries"
        arms[name] = {key: settings[key] for key in kept if key in settings} | tables
    return arms
