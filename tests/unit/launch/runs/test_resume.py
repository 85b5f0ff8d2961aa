"""Tests of resuming an interrupted run: which jobs run, from which checkpoint, and what is rejected."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral.errors import ConfigError, Interrupted, PreflightError
from decentral.files.run_records import ModuleChange
from decentral.launch.cli import app
from decentral.launch.executors import inline
from decentral.launch.plan.study import load_study_file
from decentral.launch.progress.display import LIVE_FILE
from decentral.launch.run_folder import checkpoints
from decentral.launch.run_folder.folder import FolderLock, JobFolder
from decentral.launch.run_folder.manifest import Job, Launcher, Outcome
from decentral.launch.runs.resume import resume_run
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.harness import SilentDisplay
from tests.support.resumed_runs import read_reproducible_output

EXPERIMENT = """
name = "cut"
nodes = 4
seeds = [1, 2]
network = { name = "star", fast_mbps = 60.0, latency_ms = 0.0, stragglers = 1 }
[data]
name = "quadratic"
[train]
lr = 0.05
batch = 2
local_steps = 2
momentum = 0.9
[compute]
time_per_round = 5e-5
[run]
max_rounds = 8
test_after = 2
[checkpoint]
every = 2
[[arm]]
name = "EL"
algorithm = "epidemic"
topology = { name = "regular", degree = 2 }
[[arm]]
name = "pairs"
algorithm = { name = "adpsgd", exchanges = 2 }
"""
UNKNOWN_LAUNCHER = {"host": "elsewhere", "pid": 1, "started": 1}
RESUME = RunOptions(out=Path(), executor="processes", command=("decentral", "resume"))


@pytest.fixture(autouse=True)
def reports(monkeypatch: pytest.MonkeyPatch) -> list[Path]:
    """Record the run folders for which a report is requested. Drawing a real report takes seconds."""
    requested: list[Path] = []
    for name in ("decentral.launch.runs.session.reporter", "decentral.launch.runs.resume.reporter"):
        monkeypatch.setattr(name, lambda folder, *_: nullcontext(lambda *_: requested.append(folder)))
    return requested


class RecordingDisplay(SilentDisplay):
    """A display that records its notes and the jobs that start."""

    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.started_jobs: list[tuple[str, int]] = []

    def note(self, text: str) -> None:
        self.messages.append(text)

    def job_started(self, arm: str, seed: int, *_: Any, **__: Any) -> None:
        self.started_jobs.append((arm, seed))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the folder of a completed run that has no report. Tests must not modify this folder."""
    folder = tmp_path_factory.mktemp("runs")
    toml = folder / "cut.toml"
    toml.write_text(EXPERIMENT, encoding="utf-8")
    options = RunOptions(out=folder, executor="inline", command=("decentral", "run"))
    with pytest.MonkeyPatch.context() as patch:  # The jobs keep two checkpoints, as interrupted jobs do.
        patch.setattr("decentral.launch.runs.jobs.keep_last_checkpoint", lambda folder: None)
        return run_experiment(load_study_file(toml), options, SilentDisplay())


@pytest.fixture
def interrupted_run(finished: Path, tmp_path: Path) -> Path:
    """Return a copy of the completed run that looks as if its launcher was killed in the third job.

    The third job is the first job of the second arm.
    """
    run = tmp_path / "run"
    copy_files(finished, run)
    edit_manifest(run, lambda manifest: manifest["jobs"][2].update(state="waiting", cause=None, wall_s=None))
    edit_manifest(run, lambda manifest: manifest["jobs"][3].update(state="waiting", cause=None, wall_s=None))
    edit_manifest(run, lambda manifest: manifest.update(state="running", launcher=UNKNOWN_LAUNCHER))
    last = run / "pairs" / "seed-2"
    for path in sorted(last.rglob("*"), reverse=True):
        path.unlink() if path.is_file() else path.rmdir()
    last.rmdir()
    for path in (run / "pairs" / "seed-1" / "models").iterdir():
        path.unlink()
    return run


def copy_files(source: Path, target: Path) -> None:
    """Copy all files from ``source`` to ``target``. The copies get new modification times."""
    for path in source.rglob("*"):
        if path.is_file():
            destination = target / path.relative_to(source)
            destination.parent.mkdir(parents=True, exist_ok=True)
            destination.write_bytes(path.read_bytes())


def edit_manifest(run: Path, edit: Callable[[dict[str, Any]], None]) -> None:
    """Apply ``edit`` to the contents of the run's manifest and save the result."""
    path = run / "manifest.json"
    content = json.loads(path.read_text(encoding="utf-8"))
    edit(content)
    path.write_text(json.dumps(content), encoding="utf-8")


def assert_matches_finished_run(run: Path, finished: Path) -> None:
    """Assert that the models and logs of all jobs equal those of the uninterrupted run."""
    for job in ("EL/seed-1", "EL/seed-2", "pairs/seed-1", "pairs/seed-2"):
        for node in range(4):
            actual, expected = (np.load(JobFolder(each / job).model(node)) for each in (run, finished))
            assert actual.tobytes() == expected.tobytes(), (job, node)
        assert read_reproducible_output(JobFolder(run / job)) == read_reproducible_output(
            JobFolder(finished / job)
        ), job


@pytest.mark.slow
def test_resume_runs_only_unfinished_jobs(interrupted_run: Path, finished: Path, reports: list[Path]) -> None:
    before = {path: path.stat().st_mtime_ns for path in (interrupted_run / "EL").rglob("*")}
    display = RecordingDisplay()
    assert resume_run(interrupted_run, RESUME, display) == interrupted_run
    assert display.started_jobs == [("pairs", 1), ("pairs", 2)]
    assert {path: path.stat().st_mtime_ns for path in (interrupted_run / "EL").rglob("*")} == before
    assert_matches_finished_run(interrupted_run, finished)
    manifest = json.loads((interrupted_run / "manifest.json").read_text(encoding="utf-8"))
    assert (manifest["state"], [job["state"] for job in manifest["jobs"]]) == ("done", ["done"] * 4)
    (session,) = manifest["resumed"]
    first, second = session["jobs"]
    assert (first["arm"], first["seed"]) == ("pairs", 1)
    assert first["checkpoint"]["rounds"] >= 2
    assert second["checkpoint"] is None
    assert any("resuming from checkpoint" in message for message in display.messages)
    assert reports[-1] == interrupted_run


@pytest.mark.slow
def test_wall_clock_time_includes_the_time_before_the_checkpoint(interrupted_run: Path) -> None:
    manifest = json.loads((interrupted_run / "manifest.json").read_text())
    job = next(job for job in manifest["jobs"] if job["state"] != "done")
    log = interrupted_run / job["folder"] / "nodes" / "000.jsonl"
    # Keep the length of the log unchanged, because the checkpoint records it.
    slow = re.sub(r'(?<="wall_s":)[\d.e-]+', lambda match: "500".ljust(len(match[0])), log.read_text())
    log.write_text(slow)
    assert CliRunner().invoke(app, ["resume", str(interrupted_run), "--no-report"]).exit_code == 0
    after = json.loads((interrupted_run / "manifest.json").read_text())["jobs"][manifest["jobs"].index(job)]
    assert 500 < after["wall_s"] < 600


def test_resuming_a_complete_run_only_rewrites_the_report(
    interrupted_run: Path, finished: Path, reports: list[Path]
) -> None:
    for job in ("pairs/seed-1", "pairs/seed-2"):
        copy_files(finished / job, interrupted_run / job)
    edit_manifest(interrupted_run, lambda manifest: [job.update(state="done") for job in manifest["jobs"]])
    reports.clear()
    display = RecordingDisplay()
    resume_run(interrupted_run, RESUME, display)
    assert display.started_jobs == []
    assert "is complete: nothing is left to run" in display.messages[0]
    assert reports == [interrupted_run]


@pytest.mark.slow
def test_damaged_checkpoint_is_reported_and_the_previous_one_used(
    interrupted_run: Path, finished: Path
) -> None:
    folder = JobFolder(interrupted_run / "pairs" / "seed-1")
    older, newer = checkpoints.list_checkpoint_numbers(folder)
    path = checkpoints.checkpoint_file(folder, newer, 2)
    os.truncate(path, 50)
    display = RecordingDisplay()
    resume_run(interrupted_run, RESUME, display)
    assert any(f"skipping a damaged checkpoint: {path}" in message for message in display.messages)
    assert any(f"resuming from checkpoint {older}," in message for message in display.messages)
    assert_matches_finished_run(interrupted_run, finished)


@pytest.mark.slow
def test_job_without_a_valid_checkpoint_restarts_and_keeps_old_files(
    interrupted_run: Path, finished: Path
) -> None:
    folder = JobFolder(interrupted_run / "pairs" / "seed-1")
    for number in checkpoints.list_checkpoint_numbers(folder):
        checkpoints.checkpoint_file(folder, number, 4).write_bytes(b"!")
    measured = folder.metrics.read_bytes()
    display = RecordingDisplay()
    resume_run(interrupted_run, RESUME, display)
    assert sum("skipping a damaged checkpoint" in message for message in display.messages) == 2
    assert any("there is no checkpoint; the old files are in" in message for message in display.messages)
    (backup,) = folder.path.glob("before-*")
    assert (backup / "metrics.jsonl").read_bytes() == measured
    assert_matches_finished_run(interrupted_run, finished)


def test_resume_is_rejected_while_the_launcher_is_running(interrupted_run: Path) -> None:
    edit_manifest(interrupted_run, lambda manifest: manifest.update(launcher=vars(Launcher.current())))
    with pytest.raises(ConfigError, match=f"pid {os.getpid()} on host .* is still running"):
        resume_run(interrupted_run, RESUME, SilentDisplay())


def test_resume_changes_nothing_while_old_processes_still_write(
    interrupted_run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = interrupted_run / "pairs" / "seed-1"
    writer_lock = FolderLock(job, exclusive=False)
    monkeypatch.setattr("decentral.launch.run_folder.folder.LOCK_TIMEOUT_S", 0.1)
    before = {path: path.read_bytes() for path in job.rglob("*") if path.is_file()}
    with pytest.raises(PreflightError, match="still writing to"):
        resume_run(interrupted_run, RESUME, SilentDisplay())
    writer_lock.release()
    assert {path: path.read_bytes() for path in job.rglob("*") if path.is_file()} == before


@pytest.mark.slow
def test_resume_is_rejected_while_another_session_holds_the_lock(interrupted_run: Path) -> None:
    other = FolderLock(interrupted_run, exclusive=True)
    with pytest.raises(PreflightError, match="another launch"):
        resume_run(interrupted_run, RESUME, SilentDisplay())
    other.release()


@pytest.mark.slow
def test_run_that_is_active_on_another_host_is_locked(tmp_path: Path) -> None:
    """Only the launcher's own host can check its process, so other hosts rely on the folder lock."""
    toml = tmp_path / "cut.toml"
    toml.write_text(EXPERIMENT, encoding="utf-8")
    refused: list[str] = []

    class Elsewhere(SilentDisplay):
        def job_started(self, arm: str, seed: int, *_: Any, **__: Any) -> None:
            if not refused:
                (run,) = tmp_path.glob("cut-*")
                edit_manifest(run, lambda manifest: manifest.update(launcher=UNKNOWN_LAUNCHER))
                (run / LIVE_FILE).unlink()  # as if the launcher were suspended, or its disk full
                with pytest.raises(PreflightError, match="processes of another launch") as caught:
                    resume_run(run, RESUME, SilentDisplay())
                refused.append(str(caught.value))

    options = RunOptions(out=tmp_path, executor="inline", command=("decentral", "run"))
    run = run_experiment(load_study_file(toml), options, Elsewhere())
    assert refused
    FolderLock(run, exclusive=True, timeout_s=0.0).release()


@pytest.mark.slow
@pytest.mark.linux
def test_validity_warnings_are_recorded_after_an_interruption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first job ends with a validity warning, and the user presses Ctrl-C before the second job."""
    toml = tmp_path / "cut.toml"
    toml.write_text(EXPERIMENT, encoding="utf-8")

    def ended(self: Any, *arguments: Any) -> tuple[Job, Outcome]:
        os.kill(os.getpid(), signal.SIGINT)
        return real(self, *arguments)[0], Outcome("done", distrust=("links were late",))

    real = inline.InlineExecutor.wait_for_job
    monkeypatch.setattr(inline.InlineExecutor, "wait_for_job", ended)
    monkeypatch.setattr("threading.active_count", lambda: 2)  # keep all jobs in this process
    options = RunOptions(out=tmp_path, executor="inline", command=("decentral", "run"))
    with pytest.raises(Interrupted):
        run_experiment(load_study_file(toml), options, SilentDisplay())
    (path,) = tmp_path.glob("cut-*/manifest.json")
    manifest = json.loads(path.read_text(encoding="utf-8"))
    assert manifest["distrust"] == ["EL seed 1: links were late"]
    assert [job["state"] for job in manifest["jobs"]] == ["done", *["waiting"] * 3]


@pytest.mark.slow
def test_resume_resets_failed_jobs_to_waiting(interrupted_run: Path) -> None:
    """Otherwise ``decentral status`` would show the previous session's failures for a healthy run."""
    lost_node = {"node": 3, "host": "h", "cause": "x", "round": 1, "time_s": 1.0}
    failed = {"state": "failed", "cause": "node 3 died", "wall_s": 3.0, "stalls": [{}], "lost": [lost_node]}
    edit_manifest(interrupted_run, lambda manifest: manifest["jobs"][2].update(failed))
    snapshots: list[list[dict[str, Any]]] = []

    class Looking(SilentDisplay):
        def job_started(self, arm: str, seed: int, *_: Any, **__: Any) -> None:
            snapshots.append(
                json.loads((interrupted_run / "manifest.json").read_text(encoding="utf-8"))["jobs"]
            )

    resume_run(interrupted_run, RESUME, Looking())
    first = snapshots[0]
    assert [job["state"] for job in first] == ["done", "done", "waiting", "waiting"]
    assert [first[2][key] for key in ("cause", "wall_s", "stalls", "lost")] == [None, None, [], []]
    assert first[2]["folder"] == "pairs/seed-1"


@pytest.mark.slow
def test_a_resume_records_which_warnings_concern_modules(interrupted_run: Path, monkeypatch) -> None:
    warnings = [ModuleChange("a has changed"), "module b is large"]
    monkeypatch.setattr("decentral.launch.runs.resume.list_resume_warnings", lambda *_: warnings)
    resume_run(interrupted_run, RESUME, RecordingDisplay())
    manifest = json.loads((interrupted_run / "manifest.json").read_text(encoding="utf-8"))
    assert manifest["resumed"][0]["module_changes"] == ["a has changed"]


@pytest.mark.slow
def test_resume_warns_about_changed_versions_and_commit(interrupted_run: Path) -> None:
    edit_manifest(interrupted_run, lambda manifest: manifest["versions"].update(numpy="0.1"))
    edit_manifest(interrupted_run, lambda manifest: manifest.update(git={"commit": "abc", "dirty": False}))
    display = RecordingDisplay()
    resume_run(interrupted_run, RESUME, display)
    warned = [message for message in display.messages if message.startswith("WARNING")]
    assert any("the run started with 0.1" in message for message in warned)
    assert any("the run started with abc" in message for message in warned)
    manifest = json.loads((interrupted_run / "manifest.json").read_text(encoding="utf-8"))
    assert [f"WARNING: {text}" for text in manifest["resumed"][0]["warnings"]] == warned


@pytest.mark.parametrize(
    ("name", "content", "pattern"),
    [
        ("resolved.json", "{", "is damaged"),
        ("resolved.json", '{"name": "cut"}', "is damaged"),
        ("resolved.json", None, "cannot be read"),
        ("manifest.json", "[]", "is not a run folder"),
        ("manifest.json", None, "is not a run folder"),
    ],
)
def test_error_names_the_damaged_file_of_a_run_folder(
    name: str, content: str | None, pattern: str, interrupted_run: Path
) -> None:
    (interrupted_run / name).unlink()
    if content is not None:
        (interrupted_run / name).write_text(content)
    with pytest.raises(ConfigError, match=pattern) as caught:
        resume_run(interrupted_run, RESUME, SilentDisplay())
    assert name in str(caught.value)


def test_manifest_with_different_jobs_is_rejected(interrupted_run: Path) -> None:
    edit_manifest(interrupted_run, lambda manifest: manifest["jobs"].reverse())
    with pytest.raises(ConfigError, match="list different jobs"):
        resume_run(interrupted_run, RESUME, SilentDisplay())


class TestCommandLine:
    @pytest.mark.slow
    def test_resume_command_and_resume_flag_both_work(self, interrupted_run: Path, finished: Path) -> None:
        result = CliRunner().invoke(
            app, ["resume", interrupted_run.name, "--out", str(interrupted_run.parent)]
        )
        assert result.exit_code == 0, result.output
        assert "pairs" in result.stdout
        edit_manifest(interrupted_run, lambda manifest: manifest.update(launcher=UNKNOWN_LAUNCHER))
        again = CliRunner().invoke(app, ["run", "--resume", str(interrupted_run)])
        assert again.exit_code == 0, again.output
        assert "nothing is left to run" in again.stderr
        assert_matches_finished_run(interrupted_run, finished)

    @pytest.mark.parametrize(
        "arguments",
        [["default"], ["--seeds", "3"], ["--dry-run"]],
    )
    def test_resume_rejects_options_that_change_the_experiment(
        self, arguments: list[str], interrupted_run: Path
    ) -> None:
        result = CliRunner().invoke(app, ["run", *arguments, "--resume", str(interrupted_run)])
        assert result.exit_code == 2
        assert "--resume: this option cannot be used with" in result.stderr

    def test_missing_run_folder_is_rejected(self, tmp_path: Path) -> None:
        result = CliRunner().invoke(app, ["resume", str(tmp_path / "nothing")])
        assert result.exit_code == ConfigError.exit_code
        assert "is not a run folder" in result.stderr


def test_checkpoints_are_rejected_with_the_wall_clock(tmp_path: Path) -> None:
    toml = tmp_path / "cut.toml"
    toml.write_text(EXPERIMENT.replace("max_rounds = 8", 'max_rounds = 8\nclock = "wall"'), encoding="utf-8")
    result = CliRunner().invoke(app, ["validate", str(toml)])
    assert result.exit_code == ConfigError.exit_code
    assert 'run.clock = "wall": checkpoints' in result.stderr


DIGITS = """
name = "trained"
nodes = 4
seeds = [1, 2]
algorithm = "epidemic"
topology = { name = "regular", degree = 2 }
data = { name = "digits" }
train = { lr = 0.05, batch = 2, local_steps = 2, momentum = 0.9 }
compute = { time_per_round = 0.1 }
run = { max_rounds = 4, test_after = 2 }
checkpoint = { every = 2 }
"""


@pytest.mark.slow
def test_resume_keeps_the_training_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run that fell back to torch keeps using torch. A run with compiled steps needs them to resume."""

    def run_in(folder: str) -> Path:
        (tmp_path / folder).mkdir()
        (tmp_path / "trained.toml").write_text(DIGITS, encoding="utf-8")
        options = RunOptions(out=tmp_path / folder, executor="inline", command=("decentral", "run"))
        return run_experiment(load_study_file(tmp_path / "trained.toml"), options, SilentDisplay())

    def mark_interrupted(run: Path) -> Path:
        copy_files(run, tmp_path / "cut" / run.parent.name)
        edit_manifest(
            run, lambda manifest: manifest["jobs"][1].update(state="waiting", cause=None, wall_s=None)
        )
        edit_manifest(run, lambda manifest: manifest.update(state="running", launcher=UNKNOWN_LAUNCHER))
        for path in (run / "epidemic" / "seed-2" / "models").iterdir():
            path.unlink()
        return run

    compiled_run = run_in("usual")
    with monkeypatch.context() as patch:
        for module_name in (
            "decentral.training.optimization.optimizers",
            "decentral.launch.trainers.fingerprint",
        ):
            patch.setattr(f"{module_name}.unsupported_cpu_reason", lambda: "a processor of old")
        torch_run = run_in("by_torch")
        with pytest.raises(PreflightError, match="steps, which are not available for a processor of old"):
            resume_run(mark_interrupted(compiled_run), replace(RESUME, executor="inline"), RecordingDisplay())
    for run, compiled in (compiled_run, True), (torch_run, False):
        jobs = json.loads((run / "manifest.json").read_text(encoding="utf-8"))["jobs"]
        assert [job["compiled"] for job in jobs] == [compiled] * 2
    resume_run(mark_interrupted(torch_run), replace(RESUME, executor="inline"), RecordingDisplay())
    models = [
        JobFolder(run / "epidemic" / "seed-2").model(0) for run in (torch_run, tmp_path / "cut" / "by_torch")
    ]
    assert models[0].read_bytes() == models[1].read_bytes()
