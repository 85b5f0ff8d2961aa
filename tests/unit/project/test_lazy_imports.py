"""Tests that rarely needed modules are imported only when they are used."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

OPTIONAL_MODULES = (
    *("decentral.privacy.leakage", "decentral.privacy.noise", "decentral.privacy.curious_node"),
    *("decentral.launch.convert", "transformers", "peft", "byzpy", "krum"),
)
RUN_SCRIPT = """
import sys
from pathlib import Path
from tests.support.harness import make_algorithm_arm, run

made = make_algorithm_arm("mosaic", data={"name": "digits"}, run={"max_rounds": 2})
run(made, Path(sys.argv[1]))
print([name for name in sys.argv[2:] if name in sys.modules])
"""


@pytest.mark.slow
def test_typical_run_imports_no_optional_modules(tmp_path: Path) -> None:
    command = [sys.executable, "-c", RUN_SCRIPT, str(tmp_path), *OPTIONAL_MODULES]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert output.splitlines()[-1] == "[]"


@pytest.mark.slow
def test_agent_imports_no_planning_or_display_modules() -> None:
    unneeded = [f"decentral.network.{name}" for name in ("presets", "mobility", "formats.kollaps")]
    unneeded += ["decentral.launch.plan", "decentral.launch.run_folder.manifest", "psutil", "rich", "torch"]
    program = "import sys, decentral.launch.agent.agent; print(sys.modules.keys() & sys.argv or None)"
    result = subprocess.run(
        [sys.executable, "-c", program, *unneeded], capture_output=True, text=True, check=True
    )
    assert result.stdout == "None\n"
