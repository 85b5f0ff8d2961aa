"""A model in ``torch.compile`` trains like the plain model, and only a note mentions it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

MODELS = """
import torch
from torch import nn

def plain():
    return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

def wrapped():
    return torch.compile(plain())

def whole():
    return torch.compile(plain(), fullgraph=True)

def note_compilation(graph, inputs):
    open("compiled", "w").close()
    return graph.forward

class Decorated(nn.Linear):
    @torch.compile(backend=note_compilation)
    def forward(self, images):
        return super().forward(images.flatten(1).relu())

def decorated():
    return Decorated(64, 10)
"""
EXPERIMENT = """
name = "compiled"
nodes = 3
algorithm = "dpsgd"
topology = "ring"
data.name = "digits"
train = { lr = 0.1, batch = 8, local_steps = 2 }
run = { max_rounds = 2 }
arm = [{ name = "wrapped", data.model = "own:wrapped" }, { name = "decorated", data.model = "own:decorated" }]
"""


def run(folder: Path, experiment: str) -> subprocess.CompletedProcess[str]:
    (folder / "own.py").write_text(MODELS)
    (folder / "e.toml").write_text(experiment)
    command = [sys.executable, "-m", "decentral", "run", "e.toml", "--executor=inline", "--out=runs"]
    return subprocess.run([*command, "--no-report"], cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_a_model_that_insists_on_compilation_gets_the_right_advice(tmp_path):
    done = run(tmp_path, EXPERIMENT.replace("own:wrapped", "own:whole"))
    assert done.returncode == 2
    assert "; remove torch.compile" in done.stderr


@pytest.mark.slow
def test_a_compiled_model_gets_a_note_and_no_traceback(tmp_path, monkeypatch):
    monkeypatch.setenv("CXX", "no-such-compiler")
    done = run(tmp_path, EXPERIMENT)
    output = done.stdout + done.stderr
    assert done.returncode == 0, output
    assert "because the code uses torch.compile" in output
    assert [word for word in ("Traceback", "Warning", "clock") if word in output] == []
    assert not (tmp_path / "compiled").exists()
    (manifest,) = {path.resolve() for path in tmp_path.glob("runs/*/manifest.json")}
    assert [job["engine"] for job in json.loads(manifest.read_text())["jobs"]] == ["eager", "eager"]
