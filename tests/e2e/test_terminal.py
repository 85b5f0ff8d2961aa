"""What a user sees in a terminal of 80 columns."""

from __future__ import annotations

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.user_programs import ENVIRONMENT, PROGRAM

pytestmark = [pytest.mark.linux, pytest.mark.slow, pytest.mark.timeout(600)]
QUICK = "run experiment.toml --arm Push --seeds 1 --set run.max_rounds=6 --no-report --out runs"
LOUD_MODEL = """
from torch import nn

class Loud(nn.Linear):
    def forward(self, x):
        print("shape", *x.shape)
        return super().forward(x.flatten(1))

def make():
    return Loud(64, 10)
"""


def show(folder: Path, command: str, code: int = 0) -> list[str]:
    """Run decentral in a terminal, and return the lines that are on the screen at the end."""
    reader, terminal = os.openpty()
    environment = {**ENVIRONMENT, "COLUMNS": "80", "LINES": "50", "TERM": "xterm"}
    process = subprocess.Popen(
        [*PROGRAM, *command.split()], cwd=folder, env=environment, stdout=terminal, stderr=terminal
    )
    os.close(terminal)
    output = b""
    with suppress(OSError), open(reader, "rb", buffering=0) as stream:
        while chunk := stream.read(4096):
            output += chunk
    lines = [""]
    for part in re.split(r"(\x1b\[[0-9;?]*[A-Za-z]|\n)", output.decode().replace("\r", "")):
        if part == "\n":
            lines.append("")
        elif part == "\x1b[1A":  # Move up.
            lines.pop()
        elif part == "\x1b[2K":  # Erase the line.
            lines[-1] = ""
        elif not part.startswith("\x1b"):
            lines[-1] += part
    assert process.wait() == code, "\n".join(lines)
    return [line.rstrip() for line in lines if line.strip()]


@pytest.fixture
def study(tmp_path: Path) -> Path:
    show(tmp_path, "new study")
    return tmp_path / "study"


def add_to_loop(study: Path, statement: str) -> None:
    path = study / "my_algorithm.py"
    path.write_text(f"{path.read_text()}            {statement}\n")


def test_new_overwrites_nothing(study: Path) -> None:
    (study / "my_model.py").write_text("mine")
    (study / "plot.py").unlink()
    assert "already has" in show(study, "new .", code=2)[0]
    assert (study / "my_model.py").read_text() == "mine"
    assert not (study / "plot.py").exists()


@pytest.mark.exhaustive(reason="its smallest case needs about 14 s of CPU time")
def test_commands_fit_the_terminal(study: Path) -> None:
    add_to_loop(study, "node.id or print('round', t, 'of', node.x.dtype)")
    lines = show(study, f"{QUICK} --executor inline")
    assert [line for line in lines if "float32" in line] == [f"round {t} of float32" for t in range(6)]
    assert sum(line.startswith("elapsed") for line in lines) == 1
    screens = {
        command: show(study, command)
        for command in ("-h", "run -h", "list", "help mosaic", "runs --out runs", "validate experiment.toml")
    }
    for lines in screens.values():
        assert [line for line in lines if len(line) > 80 and "/" not in line] == []
    assert not any(line.endswith(" ...") or line.endswith("s...") for line in screens["-h"][1:])
    assert "result: acc 0." in " ".join(" ".join(screens["runs --out runs"]).split())
    assert screens["validate experiment.toml"][-1] == "The experiment study is valid."


def test_a_run_says_where_processes_have_printed(study: Path) -> None:
    add_to_loop(study, "node.id or print('round', t)")
    (study / "my_model.py").write_text(LOUD_MODEL)
    text = "".join(show(study, QUICK))
    assert "shape" not in text
    assert "has printed is in" in text
    log = next(study.glob("runs/*/*/*/logs/*.log")).read_text()
    assert "round 5" in log
    assert log.count("shape 8 1 8 8") > 8 * 6 * 7


def test_a_failed_trial_shows_its_output(study: Path) -> None:
    add_to_loop(study, "print('before the error'); 1 / 0")
    lines = show(study, "validate experiment.toml", code=2)
    assert "failed trial" in lines[lines.index("before the error") - 1]


def test_a_long_wait_is_explained(study: Path) -> None:
    (study / "my_model.py").write_text("import time\ntime.sleep(4)")
    assert show(study, "validate experiment.toml", code=2)[0] == "loading the experiment and its code ..."
