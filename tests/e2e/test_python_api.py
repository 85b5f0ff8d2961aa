"""``decentral.run`` and ``decentral.read`` work as in docs/guides/python.md, in scripts and notebooks."""

from __future__ import annotations

import re
import time
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from tests.support.user_programs import kernel as kernel  # noqa: PLC0414 (a fixture)
from tests.support.user_programs import run_script

pytestmark = pytest.mark.timeout(400)
EXAMPLES = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/guides/python.md").read_text(encoding="utf-8"), re.DOTALL
)
CHECKS = """
import json
scores, logs = first.scores, first.logs
assert list(scores)[:7] == ["arm", "seed", "node", "round", "time_s", "accuracy", "loss"]
assert scores.groupby(["arm", "seed"])["node"].nunique().eq(8).all() and len(first.summary) == 2
last = logs.evaluations.query("final").groupby(["arm", "seed"], observed=True)["score"].mean()
assert np.allclose(last.groupby("arm", observed=True).mean(), first.summary["node_avg"])
line = first.plot("acc").lines[0]
curve = scores[scores["arm"] == "DivShare"].groupby("time_s")["accuracy"].mean()
assert np.allclose(line.get_ydata(), 100 * curve) and np.allclose(line.get_xdata(), curve.index)
resolved = json.loads((first.folder / "resolved.json").read_text())
resolved["variants"] = {"DivShare": {"arm": "DivShare", "values": {"train.lr": 0.05}}}  # as of a sweep
(first.folder / "resolved.json").write_text(json.dumps(resolved))
swept = dc.read(first.folder)
assert swept.summary["train.lr"].tolist()[0] == 0.05 and "train.lr" in swept.scores
models = first.models("DivShare", seed=1)
assert len(models) == 8 and first.settings["DivShare"]["train"]["lr"] == 0.05
assert run.logs.manifest["executor"] == "inline" and run.summary["node_avg"].min() > 0.5
"""


@pytest.mark.exhaustive(reason="its smallest case needs about 28 s of CPU time")
def test_doc_examples_run_next_to_files_named_like_subpackages(tmp_path: Path) -> None:
    for name in ("launch", "nodes", "results", "topologies"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('not meant')")
    first_example, *rest = EXAMPLES
    result = run_script(tmp_path, "\n".join([first_example, "first = run", *rest, CHECKS]))
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "loss.pdf").exists()


RUN_CELL = """
import decentral as dc
run = dc.run({"name": "endless", "nodes": 4, "algorithm": {"name": "divshare", "recipients": 2},
              "data": {"name": "quadratic"}, "train": {"lr": 0.05, "batch": 2, "local_steps": 2},
              "fragments.count": 1, "run": {"max_rounds": 1000000, "test_after": 1000}}, out="runs")
"""
CHECK_CELL = """
import glob, subprocess, sys
found = dc.read(glob.glob("runs/*")[0])
status = [sys.executable, "-P", "-m", "decentral", "status", str(found.folder)]
said = subprocess.run(status, capture_output=True)
print(found.logs.state, len(found.scores) > 0, b"interrupted at" in said.stdout)
"""


@pytest.mark.slow
def test_notebook_shows_progress_and_can_interrupt_the_run(kernel: Any) -> None:
    outputs: list[str] = []
    errors: list[str] = []

    def on_output(message: dict[str, Any]) -> None:
        content = message["content"]
        if message["msg_type"] in ("display_data", "update_display_data"):
            outputs.append(content["data"]["text/plain"])
            if re.search(r"round \d+[1-9]", outputs[-1]) and not errors:
                errors.append("")
                kernel.manager.interrupt_kernel()
        elif message["msg_type"] == "error":
            errors.append(f"{content['ename']}: {content['evalue']}")
        elif message["msg_type"] == "stream":
            outputs.append(content["text"])

    kernel.execute_interactive(RUN_CELL, output_hook=on_output, timeout=200)
    assert errors[-1].startswith("Interrupted: interrupted by the user"), (errors, outputs[-3:])
    assert "divshare  seed 1" in outputs[-2]
    assert outputs[-1] == "writing the report\n"
    began_s = time.monotonic()
    kernel.execute_interactive(CHECK_CELL, output_hook=on_output, timeout=60)
    assert outputs[-1].strip() == "interrupted True True", (errors, outputs[-1], time.monotonic() - began_s)
