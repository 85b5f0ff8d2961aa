"""``decentral doctor --slurm`` checks the nodes of a Slurm allocation through srun."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from tests.lab.slurm import Slurm
from tests.support.paths import ROOT

pytestmark = pytest.mark.lab


def run_doctor(slurm: Slurm, nodes: int) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", "-m", "decentral", "doctor", "--slurm"]
    return subprocess.run(
        ["salloc", "--quiet", f"--nodes={nodes}", "--exclusive", *command],
        env={**os.environ, **slurm.variables, "PYTHONPATH": str(ROOT), "COLUMNS": "300"},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )


def test_doctor_checks_all_nodes_of_the_allocation(slurm3: Slurm) -> None:
    result = run_doctor(slurm3, 3)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "all checks passed: quickstart can run on these 3 hosts" in result.stdout
    for i in (1, 2, 3):
        address = re.escape(slurm3.lab.network.address(i))
        assert re.search(rf"^ h{i} +yes +root .* {address} ", result.stdout, re.MULTILINE), result.stdout
    assert len(re.findall(r"^ h\d +h\d +[\d.e-]+ ms +[\d.e+]+ Mbit/s", result.stdout, re.MULTILINE)) == 4
