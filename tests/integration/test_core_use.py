"""Tests that a run keeps to ``--cores``, and reports the CPU time that it has really used."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest

from decentral.results.reporting.setup_tables import _describe_core_use

TASK = """
import os, time
from dataclasses import dataclass
from decentral.nodes.dpsgd import ALGORITHM

@dataclass(frozen=True, kw_only=True)
class Burns(ALGORITHM):
    def run(self, node):
        super().run(node)
        if os.path.exists("runs"):
            end_s = time.process_time() + 0.5
            while time.process_time() < end_s:
                pass
            with open(f"cores-{node.id}", "w") as file:
                file.write(str(len(os.sched_getaffinity(0))))
"""
EXPERIMENT = """
name = "limited"
nodes = 3
algorithm = "burning:Burns"
topology = "ring"
data.name = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 1 }
run = { max_rounds = 2, test_after = 2 }
"""


@pytest.mark.slow
@pytest.mark.linux
def test_a_run_keeps_to_its_cores_and_records_their_use(tmp_path):
    (tmp_path / "burning.py").write_text(TASK)
    (tmp_path / "my.toml").write_text(EXPERIMENT)
    before_s = sum(os.times()[2:4])
    command = [sys.executable, "-m", "decentral", "run", "my.toml", "--out", "runs", "--no-report"]
    subprocess.run([*command, "--cores", "1"], cwd=tmp_path, check=True)
    total_s = sum(os.times()[2:4]) - before_s
    [host] = json.loads(next(tmp_path.glob("runs/*/manifest.json")).read_text())["hosts"]
    assert [path.read_text() for path in tmp_path.glob("cores-*")] == ["1"] * 3
    assert host["cores"] == 1
    assert 3 * 0.5 <= host["cpu_s"] < total_s


def test_the_report_adds_up_the_use_of_each_host_over_all_resumes():
    def describe(name, cpu_s, wall_s):
        return {"host": name, "cores": 8, "cpu_s": cpu_s, "wall_s": wall_s}

    manifest = {
        "hosts": [describe("a", 800, 100), describe("b", 0, 100)],
        "resumed": [{"hosts": [describe("a", 800, 300), {"host": "killed", "cores": 8}]}],
    }
    assert _describe_core_use(manifest) == [
        "a: 50 % of 8 cores (1,600 s of CPU time in 400 s)",
        "b: 0 % of 8 cores (0 s of CPU time in 100 s)",
    ]
