"""Each warning appears once in the terminal, and the report repeats the warnings about the results."""

from __future__ import annotations

import html
import json
import subprocess
import sys

import pytest

import decentral as dc

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "once"
nodes = 4
algorithm = "localsgd"
data = { name = "digits", validation = 0.2 }
train = { lr = 0.01, batch = 8, local_steps = 4 }
run = { max_rounds = 3, test_after = 1 }
[sweep]
"train.lr" = [0.001, 0.01]
[tune]
seeds = [5]
[[arm]]
name = "A"
[[arm]]
name = "B"
compute.slow_nodes = 1
"""


def test_a_tuned_run_shows_each_warning_once_and_reports_it(tmp_path):
    (tmp_path / "once.toml").write_text(EXPERIMENT)
    command = [sys.executable, "-m", "decentral", "run", "once.toml", "--executor", "inline", "--out", "runs"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    (report,) = tmp_path.glob("runs/*/report.html")
    page = html.unescape(report.read_text(encoding="utf-8"))
    assert process.stderr.count("differ in processor speed") == 1
    assert process.stdout.count("differ in processor speed") == 1  # The verdict gives its reasons.
    assert "differ in processor speed" in page
    phrase = "the largest train.lr (0.01) is best for A and B"
    assert (process.stdout + process.stderr).count(phrase) == 1
    assert phrase in page


def test_a_warning_of_a_continued_run_reaches_its_report(tmp_path):
    (tmp_path / "once.toml").write_text(EXPERIMENT.partition("[sweep]")[0])
    folder = dc.run(tmp_path / "once.toml", out=tmp_path, executor="inline", report=False).folder
    manifest = json.loads((folder / "manifest.json").read_text())
    manifest["versions"]["numpy"] = "0.1"
    (folder / "manifest.json").write_text(json.dumps(manifest))
    command = [sys.executable, "-m", "decentral", "resume", str(folder), "--set", "run.max_rounds=4"]
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    (report,) = tmp_path.glob("*/report.html")
    assert (process.stdout + process.stderr).count("but the run started with 0.1") == 1
    assert "but the run started with 0.1" in report.read_text(encoding="utf-8")
