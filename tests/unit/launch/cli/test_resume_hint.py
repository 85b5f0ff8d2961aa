"""Tests of the suggested command for resuming a run."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from decentral.launch.cli.output import describe_resume_point, format_resume_command
from decentral.shell import format_command


def make_run_folder(folder: Path, **states: str) -> Path:
    """Write a manifest with one job per arm, in the given states, and return ``folder``."""
    jobs = [{"arm": arm, "seed": 1, "folder": arm, "state": state} for arm, state in states.items()]
    (folder / "manifest.json").write_text(
        json.dumps({"state": "interrupted", "jobs": jobs}), encoding="utf-8"
    )
    return folder


def test_hint_says_that_a_job_without_a_checkpoint_restarts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "argv", ["/opt/de central/decentral", "run"])
    run = make_run_folder(tmp_path, EL="done", SWIFT="interrupted", DivShare="waiting")
    assert format_resume_command(run, ["--slurm"]) == f"'/opt/de central/decentral' resume {run} --slurm"
    assert describe_resume_point(run) == "there is no checkpoint: SWIFT seed 1 restarts from round 0"


def test_no_hint_for_a_finished_or_unstarted_run(tmp_path: Path) -> None:
    assert format_resume_command(tmp_path, []) is None
    assert format_resume_command(make_run_folder(tmp_path, EL="done"), []) is None


def test_hint_invokes_the_same_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hint uses the bare name if ``PATH`` finds the program, and the absolute path otherwise.

    A relative path would fail if the user resumes from another folder.
    """
    program = tmp_path / "bin" / "decentral"
    program.parent.mkdir()
    program.touch(mode=0o755)
    run = make_run_folder(tmp_path, EL="failed")
    monkeypatch.chdir(tmp_path)
    for called, path, expected in (
        (str(program), str(program.parent), "decentral"),
        (str(program), "/usr/bin", str(program)),
        ("bin/decentral", "/usr/bin", str(program)),
        ("/src/decentral/__main__.py", "/usr/bin", format_command([sys.executable, "-m", "decentral"])),
    ):
        monkeypatch.setattr(sys, "argv", [called])
        monkeypatch.setenv("PATH", path)
        assert format_resume_command(run, []) == f"{expected} resume {run}"
