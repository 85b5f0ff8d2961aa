"""``decentral doctor`` runs a tiny experiment on this machine, and says which of its stages differ."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from decentral import system
from decentral.errors import PreflightError
from decentral.launch.cli import app
from decentral.launch.doctor import examination as doctor
from decentral.launch.hosts import reference_results, reference_run
from decentral.launch.hosts.reference_results import REFERENCE
from decentral.launch.hosts.reference_run import ReferenceRun, compare_stages, explain_results, run_reference
from tests.regression.doctor import format_module

OTHER_LOSSES = [loss * 1.001 for loss in REFERENCE["evaluation"]]


def make_run(changes: dict[str, Any], *, compiled: bool = True) -> ReferenceRun:
    return ReferenceRun("inline", compiled, REFERENCE | changes)


def find_different_stages(results: Any) -> list[str]:
    return [stage for stage, verdict in compare_stages(results).items() if verdict == "different"]


@pytest.mark.exhaustive(reason="its smallest case needs about 18 s of CPU time")
@pytest.mark.timeout(600)
def test_this_machine_reproduces_the_reference_and_keeps_no_files(sockets: Path) -> None:
    """If the results have changed on purpose, run ``python -m tests.regression.doctor``.

    torch's plain kernels round differently from the kernels that have produced the reference.
    """
    folders = dict.fromkeys(("TMPDIR", "DECENTRAL_CACHE", "DECENTRAL_DATA"), str(sockets))
    done = subprocess.run(
        [sys.executable, "-m", "decentral", "doctor"],
        cwd=sockets,
        env=os.environ | folders | {"ATEN_CPU_CAPABILITY": "default"},
        capture_output=True,
        encoding="utf-8",
        check=False,
    )
    assert done.returncode == 0, done.stderr
    lines = [" ".join(line.split()) for line in done.stdout.splitlines()]
    assert {f"{stage} identical" for stage in ("data", "initial weights", "timing", "training")} <= {*lines}
    assert "Training steps can be compiled." in lines
    assert lines[-2:] == [
        "This machine reproduces the reference results.",
        "all checks passed: quickstart can run on this machine",
    ]
    assert [*sockets.iterdir()] == []


@pytest.mark.exhaustive(reason="each case compiles the reference run with an empty cache")
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("old", "new", "stages"),
    [
        ("alpha = 0.5", "alpha = 0.6", ["data", "training", "evaluation"]),
        ("jitter = 0.2", "jitter = 0.2001", ["timing"]),
        ("lr = 0.05", "lr = 0.05, compile = false", ["training"]),
    ],
)
def test_each_stage_notices_a_change(
    old: str, new: str, stages: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reference_run, "EXPERIMENT", reference_run.EXPERIMENT.replace(old, new))
    run = run_reference()
    assert find_different_stages(run.results) == stages
    assert run.compiled == ("compile" not in new)


@pytest.mark.slow
def test_a_failing_experiment_is_an_error_with_its_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference_run, "EXPERIMENT", reference_run.EXPERIMENT.replace("0.05", "-1"))
    with pytest.raises(PreflightError, match=r"(?s)fails with exit code 2 .*train\.lr = -1"):
        run_reference()
    assert not [*Path(tempfile.gettempdir()).glob("decentral-doctor-*")]


@pytest.mark.slow
def test_a_stuck_experiment_is_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reference_run, "TIME_LIMIT_S", 0.01)
    with pytest.raises(PreflightError, match=r"has not finished after 0\.01 s"):
        run_reference()
    assert not [*Path(tempfile.gettempdir()).glob("decentral-doctor-*")]


def test_the_update_command_writes_the_stored_file() -> None:
    assert format_module(REFERENCE) == Path(reference_results.__file__).read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("losses", "verdict"),
    [
        (REFERENCE["evaluation"], "identical"),
        ([loss + 2e-7 for loss in REFERENCE["evaluation"]], "equal up to rounding"),
        (OTHER_LOSSES, "different"),
        ([None] * 4, "different"),
        ([], "different"),
    ],
)
def test_only_the_evaluation_has_a_tolerance(losses: list[float | None], verdict: str) -> None:
    run = make_run({"evaluation": losses})
    assert compare_stages(run.results)["evaluation"] == verdict
    assert next(explain_results(run)).startswith("WARNING") == (verdict == "different")


@pytest.mark.parametrize(
    ("stages", "causes"),
    [
        (["data", "training"], "data"),
        (["initial weights", "training"], "initial weights"),
        (["data", "timing", "training"], "data, timing"),
        (["training"], "training"),
        ([], "evaluation"),
    ],
)
def test_only_the_first_stages_that_differ_are_named_as_causes(stages: list[str], causes: str) -> None:
    lines = [*explain_results(make_run(dict.fromkeys(stages, "other") | {"evaluation": OTHER_LOSSES}))]
    assert lines[0].endswith(f"Cause: {causes}.")
    assert len(lines) == 2 + len(causes.split(", "))
    assert "please report" in lines[-1]


def test_the_advice_names_other_versions_and_missing_compilation() -> None:
    changes = {"training": "other", "versions": REFERENCE["versions"] | {"torch": "2.3.0"}}
    *_, advice = explain_results(make_run(changes))
    assert advice.startswith("This machine has torch 2.3.0.")
    assert advice.endswith(f"pip install torch=={REFERENCE['versions']['torch']}")
    *_, advice = explain_results(make_run(changes, compiled=False))
    assert advice.startswith("This is expected without compiled training steps")


def run_doctor_without_agent(monkeypatch: pytest.MonkeyPatch, run: ReferenceRun, **facts: int) -> Result:
    """Run the command as on macOS or Windows, with a given reference run and changed ``facts``."""
    collect = system.collect_local_facts
    monkeypatch.setattr(system, "CAN_RUN_AGENT", False)
    monkeypatch.setattr(system, "collect_local_facts", lambda folder: collect(folder) | facts)
    monkeypatch.setattr(doctor, "examine", None)  # It would start a probe, which needs Linux.
    monkeypatch.setattr(reference_run, "run_reference", lambda: run)
    return CliRunner().invoke(app, ["doctor", "--seeds", "1"])


def test_other_results_are_a_warning_and_not_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "unsupported_cpu_reason", lambda: "an old processor")
    result = run_doctor_without_agent(monkeypatch, make_run({"training": "other"}, compiled=False))
    assert result.exit_code == 0, result.output
    assert "The default executor is inline. A process per node needs Linux" in result.stdout
    assert "Training steps cannot be compiled for an old processor." in result.stdout
    assert "WARNING: this machine does not reproduce the reference results. Cause: training." in result.stdout


def test_too_little_memory_for_inline_jobs_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run_doctor_without_agent(monkeypatch, make_run({}), memory_available=1 << 20)
    assert result.exit_code == PreflightError.exit_code
    assert "only 1.05 MB are free" in result.stderr
