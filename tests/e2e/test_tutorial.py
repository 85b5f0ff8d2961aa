"""Follow docs/tutorial.md in a shell, and execute docs/tutorial.ipynb in a Jupyter kernel."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import decentral
from decentral.installed import RUNS
from tests.support.paths import ROOT
from tests.support.user_programs import ENVIRONMENT
from tests.support.user_programs import kernel as kernel  # noqa: PLC0414 (a fixture)

pytestmark = pytest.mark.timeout(900)
PAGE = (ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8")
NOTEBOOK = json.loads((ROOT / "docs" / "tutorial.ipynb").read_text(encoding="utf-8"))
CODE_CELLS = [cell for cell in NOTEBOOK["cells"] if cell["cell_type"] == "code"]


def build_script() -> str:
    """Return a shell script that saves the tutorial's files and runs its commands, in the page's order.

    The two blocks that install packages are left out. test_scripts.py tests the installation script.
    """
    steps = []
    for language, code in re.findall(r"^```(\w+)\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE):
        if language != "bash":
            name = code.splitlines()[0].removeprefix("# ")
            steps.append(f"cat > {name} <<'END'\n{code}END\n")
        elif not code.startswith(("git clone", "pip install")):
            steps.append(code)
    return "".join(steps)


def check_results(summary: Any, folder: Path) -> None:
    """Check what the tutorial says about the results, and its plot in ``folder``."""
    assert set(summary.index) == {"D-PSGD", "DivShare", "Push"}
    assert summary["time_to_target"]["DivShare"] < summary["time_to_target"]["D-PSGD"]
    assert summary["node_avg"].min() > 0.7
    assert summary["made_per_node"]["Push"] == pytest.approx(summary["made_per_node"]["DivShare"])
    assert (folder / "accuracy.pdf").exists()


@pytest.mark.exhaustive(reason="it runs the tutorial's experiments at their full size")
def test_the_tutorial_works_when_followed_literally(tmp_path: Path) -> None:
    activated = {**ENVIRONMENT, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    name = f"tutorial-{os.getpid()}"  # The runs are in the checkout, beside those of the user.
    command = ["bash", "-e", "-c", build_script().replace(" tutorial", f" {name}")]
    result = subprocess.run(command, cwd=tmp_path, env=activated, check=False, capture_output=True, text=True)
    runs = [Path(shutil.move(run, tmp_path)) for run in sorted(RUNS.glob(f"{name}-*"))]
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    assert re.findall(r"(?:NOTE|WARNING): .*", result.stdout + result.stderr) == []
    assert [run.name in result.stdout.rpartition("overrides")[2] for run in runs] == [True, True]
    summary = decentral.read(runs[0]).summary
    check_results(summary, tmp_path / name)
    assert summary["time_to_target"].idxmax() == "D-PSGD"


@pytest.mark.exhaustive(reason="it runs the notebook's experiments at their full size")
def test_the_notebook_runs(kernel: Any, tmp_path: Path) -> None:
    for cell in CODE_CELLS:
        reply = kernel.execute_interactive("".join(cell["source"]), timeout=600)["content"]
        assert reply["status"] == "ok", f"{cell['id']}: {reply.get('evalue')}"
    check_results(decentral.read("compare", out=tmp_path / "runs").summary, tmp_path)


def test_the_notebook_is_stored_without_outputs() -> None:
    assert [cell["id"] for cell in CODE_CELLS if cell["outputs"] or cell["execution_count"]] == []
