"""The report and the paper table say which arms are evaluated after their local training."""

from __future__ import annotations

from pathlib import Path

import pytest

import decentral

EXPERIMENT = """
name = "after"
nodes = 2
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 2 }
run.max_rounds = 2

[[arm]]
name = "A"
algorithm = "fedavg"
evaluate.after = "training"

[[arm]]
name = "B"
algorithm = "fedavg"
"""


@pytest.mark.slow
def test_report_and_caption_name_the_arms(tmp_path: Path) -> None:
    (tmp_path / "after.toml").write_text(EXPERIMENT, encoding="utf-8")
    run = decentral.run(tmp_path / "after.toml", seeds=[1], executor="inline", out=tmp_path)
    sentence = "The nodes of A are evaluated after their local training"
    report = (run.folder / "report.html").read_text(encoding="utf-8")
    assert sentence in run.table("markdown")
    assert sentence in report
    assert "model after its latest aggregation" not in report
