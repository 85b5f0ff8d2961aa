"""A job is done only when its files are durable and intact. Other jobs are run again and never reused."""

from __future__ import annotations

import errno
import json
import os
import shutil
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, PreflightError, RunFailed
from decentral.files.event_log import read_json
from decentral.files.integrity import find_damage
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder, RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs import jobs
from decentral.launch.runs.resume import resume_run
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from decentral.results.analysis.compare import build_summary
from decentral.results.reading.read import read_run
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.report import build_banner, describe_damaged_tuning
from tests.support.harness import SilentDisplay

EXPERIMENT = """
name = "small"
nodes = 4
seeds = [1, 2]
algorithm = "dpsgd"
topology = "ring"
data = { name = "quadratic", d = 100, validation = 0.2 }
train = { lr = 0.01, batch = 2, local_steps = 1 }
run = { max_rounds = 6, test_after = 2 }
checkpoint.every = 2
"""
JOB = "dpsgd/seed-1"
LOGS = ("nodes/001.jsonl", "metrics.jsonl", "network.jsonl")
MODEL = "models/001.npy"
DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "missing": lambda content: None,
    "empty": lambda content: b"",
    "last byte lost": lambda content: content[:-1],
    "cut in the middle": lambda content: content[: len(content) // 2],
    "cut at a line end": lambda content: content[: content.rfind(b"\n", 0, -1) + 1],
    "zeros in the middle": lambda content: content[:200] + bytes(64) + content[264:],
    "zeros at the end": lambda content: content[:-64] + bytes(64),
    "only zeros": lambda content: bytes(len(content)),
}


class RecordingDisplay(SilentDisplay):
    """A display that collects the notes and the seeds of the jobs that ran."""

    def __init__(self) -> None:
        super().__init__()
        self.text = ""
        self.seeds: list[int] = []

    def note(self, text: str) -> None:
        self.text += f"{text}\n"

    def job_started(self, arm: str, seed: int, *_: Any, **__: Any) -> None:
        self.seeds.append(seed)


def start(
    out: Path, *overrides: str, text: str = EXPERIMENT, **options: Any
) -> tuple[Path, RecordingDisplay]:
    notes = RecordingDisplay()
    study = load_study_file(Path("small.toml"), overrides, source=text)
    run_options = RunOptions(out=out, command=(), report=False, **{"executor": "inline", **options})
    run = run_experiment(study, run_options, notes)
    clear_launcher(RunFolder(run))
    return run, notes


def resume(run: Path) -> RecordingDisplay:
    notes = RecordingDisplay()
    resume_run(run, RunOptions(out=run.parent, command=(), report=False), notes)
    clear_launcher(RunFolder(run))
    return notes


def damage(path: Path, kind: str) -> None:
    content = DAMAGES[kind](path.read_bytes())
    path.unlink() if content is None else path.write_bytes(content)


def describe_damage(run: Path, **changes: Any) -> str | None:
    """Describe the damage to the first job, after applying ``changes`` to its manifest entry."""
    entry = read_json(run / "manifest.json")["jobs"][0] | changes
    return find_damage(run / entry["folder"], read_json(run / "resolved.json")["arms"][0], entry)


def edit_manifest(run: Path, **changes: Any) -> None:
    manifest = read_json(run / "manifest.json")
    manifest["jobs"][0].update(changes)
    (run / "manifest.json").write_text(json.dumps(manifest), encoding="utf-8")


def read_files(folder: Path, pattern: str = "*") -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob(pattern) if path.is_file()}


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return start(tmp_path_factory.mktemp("runs"))[0]


@pytest.fixture
def run(intact: Path, tmp_path: Path) -> Path:
    return shutil.copytree(intact, tmp_path / "small-0")


# What counts as damage


@pytest.mark.parametrize("kind", DAMAGES)
def test_a_damaged_file_is_named_without_a_checksum(run: Path, kind: str) -> None:
    for name in (*LOGS, MODEL, *(["rows.npz"] if kind not in ("missing", "zeros in the middle") else [])):
        assert describe_damage(run, checksum=None) is None
        content = (run / JOB / name).read_bytes()
        damage(run / JOB / name, kind)
        assert name in str(describe_damage(run, checksum=None))
        (run / JOB / name).write_bytes(content)


def test_the_checksum_finds_damage_that_leaves_valid_files(run: Path) -> None:
    log = run / JOB / LOGS[0]
    lines = log.read_bytes().splitlines(keepends=True)
    log.write_bytes(b"".join(lines[:2] + lines[3:]))
    assert "checksum" in str(describe_damage(run))
    log.write_bytes(b"".join(lines))
    assert describe_damage(run) is None
    (run / JOB / "rows.npz").unlink()
    assert "checksum" in str(describe_damage(run))


def test_lost_node_needs_no_complete_log_and_no_model(run: Path) -> None:
    damage(run / JOB / LOGS[0], "cut in the middle")
    damage(run / JOB / MODEL, "missing")
    assert describe_damage(run, checksum=None, lost=[{"node": 1}]) is None
    assert describe_damage(run, checksum=None, lost=[{"node": 2}]) is not None


@pytest.mark.slow
@pytest.mark.parametrize("override", ["run.save_models=false", "train.lr=1e30"])
def test_jobs_without_models_and_diverged_jobs_stay_done(tmp_path: Path, override: str) -> None:
    with np.errstate(all="ignore"):
        run, _ = start(tmp_path, override)
    assert not any(np.isfinite(np.load(path)).all() for path in run.rglob("*.npy"))
    assert resume(run).seeds == []


# resume, report and --reuse


@pytest.mark.slow
def test_a_damaged_model_is_not_returned(run: Path) -> None:
    damage(run / JOB / MODEL, "zeros in the middle")
    results = decentral.read(run)
    with pytest.raises(ConfigError, match=MODEL):
        results.models(results.logs.jobs[0].arm, 1)
    assert MODEL in summarize_for_terminal(results.logs)[2]


@pytest.mark.slow
def test_summary_is_unchanged_if_models_were_deleted(run: Path, intact: Path) -> None:
    shutil.rmtree(run / JOB / "models")
    assert build_summary(read_run(run)).equals(build_summary(read_run(intact)))
    assert describe_damage(run) is not None


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(("name", "kind"), [(LOGS[0], "zeros in the middle"), (MODEL, "empty"), ("", "")])
def test_resume_runs_a_damaged_job_again(run: Path, intact: Path, name: str, kind: str) -> None:
    damage(run / JOB / name, kind) if name else shutil.rmtree(run / JOB)
    damaged = read_run(run)
    assert not build_banner(damaged)["complete"]
    assert name in build_banner(damaged)["cause"]
    assert build_summary(damaged)["complete"].tolist() == [False, True, False]
    notes = resume(run)
    assert notes.seeds == [1]
    assert name in notes.text
    assert read_files(run / JOB / "models") == read_files(intact / JOB / "models")
    assert read_run(run).complete
    assert resume(run).seeds == []


@pytest.mark.slow
def test_a_damaged_job_is_not_reused_but_an_older_copy_is(run: Path, intact: Path) -> None:
    damage(run / JOB / MODEL, "zeros at the end")
    second, notes = start(run.parent, reuse=True)
    assert notes.seeds == [1]
    assert MODEL in notes.text
    assert read_files(second, "*.npy") == read_files(intact, "*.npy")
    run.rename(run.with_name("small-9"))  # now the damaged run is the newest
    assert start(run.parent, reuse=True)[1].seeds == []


@pytest.mark.slow
@pytest.mark.parametrize("from_checkpoint", [False, True])
def test_running_a_job_again_leaves_its_hard_links_alone(run: Path, from_checkpoint: bool) -> None:
    second, _ = start(run.parent, reuse=True)
    assert (second / JOB / LOGS[0]).samefile(run / JOB / LOGS[0])
    before = read_files(second)
    edit_manifest(run, state="interrupted") if from_checkpoint else damage(run / JOB / MODEL, "missing")
    assert resume(run).seeds == [1]
    assert any(run.glob(f"{JOB}/before-*")) != from_checkpoint
    assert read_files(second) == before


def test_a_checkpoint_is_not_used_if_its_logs_have_zeros(run: Path) -> None:
    assert find_latest_checkpoint(JobFolder(run / JOB))[0] is not None
    damage(run / JOB / LOGS[0], "zeros in the middle")
    checkpoint, problems = find_latest_checkpoint(JobFolder(run / JOB))
    assert checkpoint is None
    assert LOGS[0] in problems[0]


@pytest.mark.slow
def test_resume_runs_a_damaged_tuning_job_again(tmp_path: Path) -> None:
    run, _ = start(tmp_path, text=f'{EXPERIMENT}sweep."train.lr" = [0.01, 0.02]\ntune.seeds = [7]')
    damage(next(run.glob(f"tuning/*/seed-7/{LOGS[0]}")), "cut in the middle")
    assert len(describe_damaged_tuning(read_run(run))) == 1
    assert resume(run).seeds == [7]
    assert describe_damaged_tuning(read_run(run)) == []


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"state": "failed"}, "failed"),
        ({"state": "waiting"}, "not finished"),
        ({"lost": [{"node": 1}]}, "lost nodes"),
        ({"identity": "a-b"}, "another version"),
        (0, "different code"),
        (1, "different settings"),
        ({"ran_on": [{"host": "localhost", "cpu": "Abacus"}]}, "not among the hosts: Abacus"),
        (2, "packages"),
    ],
)
@pytest.mark.slow_repeats
def test_reuse_explains_why_it_runs_a_job_again(
    run: Path, changes: dict[str, Any] | int, reason: str
) -> None:
    if isinstance(changes, int):
        hashes = read_json(run / "manifest.json")["jobs"][0]["identity"].split("-")
        hashes[changes] = "other"
        changes = {"identity": "-".join(hashes)}
    edit_manifest(run, **changes)
    _, notes = start(run.parent, reuse=True)
    assert notes.seeds == [1]
    assert reason in notes.text


@pytest.mark.slow
def test_parts_and_reuse_name_runs_that_can_never_be_reused(tmp_path: Path) -> None:
    measured = "compute.time_per_round=measured"
    assert "WARNING" not in start(tmp_path, part="1/1")[1].text
    warnings = [
        line for line in start(tmp_path, measured, part="1/1")[1].text.splitlines() if "WARNING" in line
    ]
    assert len(warnings) == 1
    assert "measured" in warnings[0]
    _, notes = start(tmp_path, measured, reuse=True)
    assert notes.seeds == [1, 2]
    assert "real time" in notes.text


# The end of a job


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("mode", ["inline", "processes", "reused"])
@pytest.mark.linux
def test_results_are_synced_before_the_manifest_lists_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    if mode == "reused":
        start(tmp_path)
    synced: list[Path] = []
    before_done: dict[str, set[Path]] = {}

    def record(descriptor: int) -> None:
        synced.append(path := Path(f"/proc/self/fd/{descriptor}").readlink())
        if path.name.startswith(".manifest.json"):
            for entry in read_json(path)["jobs"]:
                if entry["state"] == "done":
                    before_done.setdefault(entry["folder"], set(synced))

    monkeypatch.setattr(os, "fsync", record)
    run, _ = start(tmp_path, **({"reuse": True} if mode == "reused" else {"executor": mode}))
    assert len(before_done) == 2
    for name, paths in before_done.items():
        job = run / name
        files = {*job.rglob("*.jsonl"), *job.rglob("*.npy"), job / "rows.npz"}
        assert len(files) == 11
        assert {*files, job / "nodes", job / "models", job, job.parent, run, tmp_path} <= paths
    assert synced[-1] == run


@pytest.mark.linux
def test_job_fails_if_fsync_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(descriptor: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().suffix == ".npy":
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    with pytest.raises(PreflightError, match="Input/output error"):
        start(tmp_path)
    (manifest,) = tmp_path.glob("*/manifest.json")
    assert "done" not in {entry["state"] for entry in read_json(manifest)["jobs"]}


@pytest.mark.slow
def test_folders_that_cannot_be_synced_are_no_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse_folders(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")

    monkeypatch.setattr(os, "fsync", refuse_folders)
    assert read_run(start(tmp_path)[0]).complete


@pytest.mark.slow
def test_a_job_fails_if_a_file_is_lost_while_it_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    check_job = jobs.check_job

    def lose_a_log(folder: Path, *arguments: Any) -> Any:
        (folder / LOGS[0]).unlink()
        return check_job(folder, *arguments)

    monkeypatch.setattr(jobs, "check_job", lose_a_log)
    with pytest.raises(RunFailed, match=LOGS[0]):
        start(tmp_path)
