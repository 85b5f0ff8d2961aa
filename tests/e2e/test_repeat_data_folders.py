"""A run can be repeated if the user's code finds its data by listing folders."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.support.user_programs import call_in_this_process

METHOD = """
import importlib.metadata, os
from pathlib import Path
from decentral.nodes.dpsgd import ALGORITHM

HERE = Path(__file__).parent
importlib.metadata.version("numpy")
assert sorted(os.listdir(HERE / "images")) == ["cat", "dog"]
assert sum(len(names) for _, _, names in os.walk("texts")) == 2
assert Path("texts/index.txt").read_text() == "old"
assert [path.read_text() for path in (HERE / "tables").glob("*")] == ["old"]
assert list(HERE.glob("*.py"))

class Method(ALGORITHM):
    pass
"""
FILES = {
    "method.py": METHOD,
    "exp.toml": 'name = "own"\nnodes = 3\ndata = "quadratic"\nalgorithm = "method:Method"\n'
    'topology = "ring"\nfiles = ["tables", "texts/index.txt"]\n'
    "train = { lr = 0.05, batch = 2, local_steps = 1 }\nrun = { max_rounds = 2 }",
    **dict.fromkeys(("images/cat/a", "images/dog/b", "texts/index.txt", "texts/more/c", "tables/d"), "old"),
}


def call(folder: Path, *words: str, code: int = 0) -> str:
    return call_in_this_process(
        folder, *words, "--executor", "inline", "--no-report", "--out", "runs", code=code
    )


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_listed_folders_are_linked_or_requested(tmp_path: Path) -> None:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    output = call(tmp_path, "run", "exp.toml")
    runs = list(tmp_path.glob("runs/own*"))
    assert runs, output
    code = json.loads((runs[0] / "manifest.json").read_text())["code"]
    assert sorted(code["files"]) == ["method.py", "tables/d", "texts/index.txt"]
    assert {file["place"] for file in code["omitted"]} == {"images", "texts"}
    (tmp_path / "texts/index.txt").write_text("new")  # the copy takes precedence
    assert "The results are identical" in call(tmp_path, "repeat", str(runs[0]))
    (tmp_path / "images").rename(tmp_path / "gone")
    assert f"missing here; put it at {tmp_path / 'images'}" in call(tmp_path, "repeat", str(runs[0]), code=2)
