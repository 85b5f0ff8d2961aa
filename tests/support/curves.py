"""The stored results of the long experiments, in docs/curves."""

import csv
from pathlib import Path

from tests.support.paths import ROOT

CURVES = ROOT / "docs/curves"


def read_rows(file: Path) -> list[dict[str, str]]:
    return list(csv.DictReader(file.read_text(encoding="utf-8").splitlines()))
