"""A host trains on the launcher's data, and gets the environment variables that the hosts file names."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.errors import PreflightError
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT

TASK = """
import os
import numpy as np
from torch import nn
from decentral import task

x = np.random.default_rng(0).standard_normal((200, 4)).astype("float32")
y = (x[:, 0] > 0).astype("int64")
TASK = task(model=lambda: nn.Linear(4, 2), train=(x, 1 - y if "FLIP" in os.environ else y), test=(x, y))
"""
EXPERIMENT = """
name = "flipped"
nodes = 2
algorithm = "alone"
data = "flipped:TASK"
train = { lr = 0.5, batch = 16, local_steps = 20, compile = false }
run.max_rounds = 2
"""
SECRET = "a secret value"


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("is_passed", "executor"),
    [(True, "inline"), (False, "inline"), (True, "processes"), (False, "processes")],
)
def test_a_host_gets_the_variable_or_is_refused(
    is_passed: bool, executor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = Lab(tmp_path / "hosts", ROOT, monkeypatch, hidden=False)
    lab.host("h1")
    (lab.path / "h1" / "login").write_text("unset FLIP\n")
    (tmp_path / "flipped.py").write_text(TASK)
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    names = ["FLIP", "NOT_SET_ANYWHERE"] if is_passed else []
    (tmp_path / "hosts.toml").write_text(f'defaults.environment = {names}\n[[host]]\nname = "h1"\n')
    options = ["--hosts", "hosts.toml", "--executor", executor, "--out", "out", "--no-report"]
    result = subprocess.run(
        [sys.executable, "-m", "decentral", "run", "e.toml", *options],
        cwd=tmp_path,
        env=os.environ | {"FLIP": SECRET},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == (0 if is_passed else PreflightError.exit_code), result.stderr
    assert ("host h1 has loaded other data than the launcher" in result.stderr) != is_passed
    assert not any(
        SECRET.encode() in path.read_bytes() for path in tmp_path.glob("out/**/*") if path.is_file()
    )
