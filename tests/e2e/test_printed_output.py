"""What the user's code prints reaches a redirected output exactly once."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.lab.launching import run_cli

ALGORITHM = """
import sys
from dataclasses import dataclass

print("<imported>", end="")

@dataclass(frozen=True, kw_only=True)
class Talkative:
    synchronous = False
    local_steps: int

    def run(self, node):
        node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            if t >= 10:  # The checks before the run end earlier.
                print(f"<err {node.id} {t}>", file=sys.stderr)
                print(f"<out {node.id} {t}>", end="")
"""
EXPERIMENT = """
name = "prints"
nodes = 3
seeds = [1]
algorithm = "talkative:Talkative"
data.name = "quadratic"
train = { lr = 0.05, batch = 1, local_steps = 1 }
run.max_rounds = 20
"""


@pytest.mark.slow
@pytest.mark.linux
def test_inline_job_prints_into_a_pipe(tmp_path: Path) -> None:
    (tmp_path / "talkative.py").write_text(ALGORITHM)
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    arguments = "run", "e.toml", "--executor", "inline", "--no-report", "--out", "out"
    done = run_cli(*arguments, cwd=tmp_path, CUDA_VISIBLE_DEVICES="")
    assert done.returncode == 0, done.stdout
    expected = [f"<{kind} {node} {t}>" for kind in ("out", "err") for node in range(3) for t in range(10, 20)]
    assert sorted(re.findall(r"<[\w ]+>", done.stdout)) == sorted([*expected, "<imported>"])
