"""``decentral resume --set`` trains a run for longer, from the checkpoints that finished jobs keep."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral.errors import ConfigError, Interrupted
from decentral.launch.cli import app
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import JobFolder, RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs import jobs
from decentral.launch.runs.extend import extend_run
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.harness import SilentDisplay
from tests.support.resumed_runs import read_reproducible_output

EXPERIMENT = """
name = "short"
nodes = 4
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 2 }
compute = { slow_nodes = 1, slow_factor = 1.5 }
checkpoint.every = 2
[[arm]]
name = "sync"
algorithm = "dpsgd"
topology = "ring"
[[arm]]
name = "async"
algorithm = { name = "divshare", recipients = 2 }
fragments.count = 2
"""


def run_with(folder: Path, *overrides: str, display: SilentDisplay | None = None) -> Path:
    folder.mkdir(exist_ok=True)
    file = folder / "short.toml"
    file.write_text(EXPERIMENT)
    options = RunOptions(folder / "runs", ("decentral",), "inline", report=False)
    run = run_experiment(load_study_file(file, overrides), options, display or SilentDisplay())
    clear_launcher(RunFolder(run))
    return run


def extend(run: Path, *overrides: str) -> tuple[Path, list[str]]:
    display = SilentDisplay()
    longer = extend_run(run, overrides, RunOptions(run.parent, ("decentral",), report=False), display)
    clear_launcher(RunFolder(longer))
    return longer, display.notes


def read_results(run: Path) -> list[list[str]]:
    folders = sorted(run.glob("*/seed-*"))
    assert len(folders) == 2
    return [sorted(map(str, read_reproducible_output(JobFolder(folder)))) for folder in folders]


def read_files(run: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


@pytest.mark.slow_repeats
@pytest.mark.parametrize("key", ["run.max_rounds", "run.time_limit_s"])
def test_a_longer_run_equals_one_that_had_the_limit_from_the_start(key: str, tmp_path: Path) -> None:
    run = run_with(tmp_path, f"{key}=12")
    assert [len(list(job.iterdir())) for job in run.glob("*/*/checkpoints")] == [1, 1]
    before = read_files(run)
    longer, notes = extend(run, f"{key}=20")
    assert sum("resuming from checkpoint" in note for note in notes) == 2
    assert read_files(run) == before
    assert json.loads((longer / "manifest.json").read_text())["extends"] == str(run)
    longest, _ = extend(longer, f"{key}=25")
    assert read_results(longest) == read_results(run_with(tmp_path / "plain", f"{key}=25"))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("override", "reason"),
    [
        ("checkpoint.every=100", "it has no checkpoint"),
        ("timeline=[{nodes=[1], away=true, from_s=7, until_s=14}]", "its changing network or nodes"),
    ],
)
def test_a_job_without_a_suitable_checkpoint_starts_again(override: str, reason: str, tmp_path: Path) -> None:
    longer, notes = extend(run_with(tmp_path, "run.time_limit_s=12", override), "run.time_limit_s=20")
    assert any(note.startswith(f"async seed 1 starts again from round 0, because {reason}") for note in notes)
    assert read_results(longer) == read_results(run_with(tmp_path / "plain", "run.time_limit_s=20", override))


@pytest.mark.slow
def test_a_repeated_extension_continues_its_folder(tmp_path: Path) -> None:
    run = run_with(tmp_path, "run.time_limit_s=12")
    options = RunOptions(run.parent, ("decentral",), report=False, on_start=lambda _: False)
    with pytest.raises(Interrupted) as caught:
        extend_run(run, ["run.time_limit_s=20"], options, SilentDisplay())
    longer, notes = extend(run, "run.time_limit_s=20.0")
    assert longer == caught.value.run_folder
    assert sum("resuming from checkpoint" in note for note in notes) == 2
    assert read_results(longer) == read_results(run_with(tmp_path / "plain", "run.time_limit_s=20"))
    assert extend(run, "run.time_limit_s=14")[0] != longer
    moved = run.parent.rename(tmp_path / "moved")
    before = read_files(moved)
    assert extend(moved / run.name, "run.time_limit_s=20")[0] == moved / longer.name
    assert read_files(moved) == before


def test_everything_but_a_later_limit_is_refused_by_name(tmp_path: Path) -> None:
    run = run_with(tmp_path, "run.max_rounds=3")
    problems = {
        "train.lr=0.1": "--set train.lr: a resumed run can change only",
        "run.max_rounds=3": "run.max_rounds = 3: the run already has the limit 3",
        "run.max_rounds=many": 'run.max_rounds = "many": is not a number',
        "run.max_rounds=4.5": "run.max_rounds = 4.5: must be a valid integer",
        "run.time_limit_s=9": 'run.time_limit_s = 9.0: arm "sync" has no such limit',
    }
    for override, problem in problems.items():
        with pytest.raises(ConfigError) as caught:
            extend(run, override)
        assert problem in str(caught.value)
    for command in (["resume", str(run)], ["run", "--resume", str(run)]):
        result = CliRunner().invoke(app, [*command, "--set", "nodes=8"])
        assert result.exit_code == 2
        assert "--set nodes: a resumed run can change only" in result.stderr
    assert list(run.parent.iterdir()) == [run]


def test_finished_jobs_give_up_their_checkpoints_if_the_disk_is_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=40 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    monkeypatch.setattr(jobs, "_DISK_CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(jobs.JobScheduler, "_max_concurrent", 1)
    monkeypatch.setattr(jobs, "_WRITE_PAUSE_FACTOR", 0)
    display = SilentDisplay()
    run = run_with(tmp_path, "run.max_rounds=6", display=display)
    assert "NOTE: the disk is getting full, so finished jobs keep no checkpoint" in display.notes
    assert not (run / "sync" / "seed-1" / "checkpoints").exists()
    assert len(list(run.glob("sync/seed-1/models/*"))) == 4
