"""The collection fails if CI would run no case of a test function, unless the function states a reason."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tiers import MAX_ONLY_EXHAUSTIVE

pytestmark = pytest.mark.slow

HEADER = "from pytest import mark\nfrom tests.support.tiers import mark_exhaustive\n"
REASON = '@mark.exhaustive(reason="it is large")'
REACHED = "@mark.parametrize('x', mark_exhaustive([1, 2], except_for=[2]))"
UNREACHED = {
    "function": "@mark.exhaustive",
    "module": "pytestmark = mark.exhaustive",
    "reason_of_module": "pytestmark = mark.exhaustive(reason='it is large')",
    "empty_reason": "@mark.exhaustive(reason='')",
    "every_case": "@mark.parametrize('x', mark_exhaustive([1, 2], except_for=[]))",
    "outer_mark": f"@mark.exhaustive\n{REACHED}",
}


def collect(folder: Path, modules: dict[str, list[str]], *options: str) -> subprocess.CompletedProcess[str]:
    """Run a collection. ``modules`` has the marks of each test function, by the name of its module."""
    (folder / "pytest.ini").write_text("[pytest]\nmarkers =\n  exhaustive\n  only_exhaustive\n")
    for name, functions in modules.items():
        tests = [f"{marks}\ndef test_{number}(x): ...\n" for number, marks in enumerate(functions)]
        (folder / f"test_{name}.py").write_text(HEADER + "".join(tests))
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.tiers", "--collect-only", "-q", *options]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


def test_a_function_without_a_case_in_ci_is_refused(tmp_path: Path) -> None:
    result = collect(tmp_path, {name: [marks] for name, marks in UNREACHED.items()}, "-m", "not exhaustive")
    assert result.returncode == pytest.ExitCode.INTERRUPTED
    for name in UNREACHED:
        assert f"CI runs no case of test_{name}.py::test_0" in result.stdout


def test_an_exhaustive_case_can_be_selected_by_itself(tmp_path: Path) -> None:
    result = collect(tmp_path, {"a": [REACHED]}, "test_a.py::test_0[1]")
    assert "1 test collected" in result.stdout


def test_a_limited_number_of_functions_may_state_a_reason(tmp_path: Path) -> None:
    result = collect(tmp_path, {"a": [REACHED, *[REASON] * MAX_ONLY_EXHAUSTIVE]}, "-m", "only_exhaustive")
    assert result.returncode == pytest.ExitCode.OK
    assert f"{MAX_ONLY_EXHAUSTIVE}/{MAX_ONLY_EXHAUSTIVE + 2} tests collected" in result.stdout
    result = collect(tmp_path, {"b": [REASON]})
    assert result.returncode == pytest.ExitCode.INTERRUPTED
    assert f"More than {MAX_ONLY_EXHAUSTIVE} test functions" in result.stdout
