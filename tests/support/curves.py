"""The stored results of the long experiments, in docs/curves."""

import csv
import json
from pathlib import Path

from tests.support.paths import ROOT

CURVES = ROOT / "docs/curves"


def read_rows(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text(encoding="utf-8").splitlines()))


def read_jobs(experiment: str) -> dict[str, tuple[dict, list[dict[str, str]]]]:
    """Return the source and the evaluations of each arm in the subfolder ``experiment``."""
    folder = CURVES / experiment
    sources = json.loads((folder / "sources.json").read_text(encoding="utf-8"))
    return {arm: (source, read_rows(folder / source["file"])) for arm, source in sources.items()}
