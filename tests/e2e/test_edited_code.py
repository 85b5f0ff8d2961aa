"""Edits of the user's code reach a run only on purpose, and the run then says so.

The algorithm adds a step to its model in every round, so the final model tells which code has run.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

import decentral
from decentral.errors import ConfigError, RunFailed
from decentral.launch.cli import app
from decentral.launch.executors.reconnection import CodeSnapshot
from decentral.launch.executors.spawned import SpawningExecutor
from decentral.launch.hosts.software import Software
from decentral.launch.plan.executor_choice import find_hosts
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs import executor_setup
from decentral.launch.runs.extend import extend_run
from decentral.launch.runs.repeat import compare_repetition, repeat_run
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from decentral.launch.user_code.imports import use_folders
from decentral.launch.user_code.needed_code import Inventory
from decentral.launch.user_code.pinned_sources import pin_sources
from decentral.launch.user_code.user_modules import find_user_modules
from decentral.results.analysis.fairness import list_warnings
from decentral.results.reporting.setup_tables import list_provenance
from tests.integration.test_custom_algorithm import HOSTS
from tests.support.folder_hosts import Lab
from tests.support.harness import SilentDisplay
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "edit"
files = ["factor.json"]
nodes = 2
seeds = [1]
algorithm = "edited_method:Method"
data = { name = "quadratic", d = 4 }
train = { lr = 0.01, batch = 2, local_steps = 1 }
compute.time_per_round = 0.1
run = { max_rounds = 10, test_after = 5 }
checkpoint.every = 4
"""
METHOD = """
import json
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
FACTOR = json.loads((HERE / "factor.json").read_text())

@dataclass(frozen=True, kw_only=True)
class Method:
    synchronous = True

    def run(self, node):
        for t in node.rounds():
            total = float(node.x[0]) if t else 0.0
            node.train(steps=1)
            if t > 0 and node.id == 1:
                from edited_parts.step import find_step
                total += FACTOR * find_step(t, HERE)
            node.apply(total + (t == 0) * FACTOR - node.x)
"""
STEP = Path("edited_parts/step.py")
OPTIONS = RunOptions(Path("runs"), ("decentral",), "inline", report=False)


def write_step(value: str) -> None:
    # The comment makes the file larger than a pipe's buffer and a packet between processes.
    STEP.write_text(f"def find_step(t, here): return {value}\n#{'-' * 300_000}")


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "project" / STEP.parent).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("edit.toml").write_text(EXPERIMENT)
    Path("edited_method.py").write_text(METHOD)
    Path("factor.json").write_text("1")
    STEP.with_name("__init__.py").touch()
    write_step("1")
    yield
    forget_modules()


def forget_modules() -> None:
    """Make the project's modules unknown, as they are in a new launcher."""
    use_folders(["edited_method"], [])
    for name in [name for name in sys.modules if name.startswith("edited_")]:
        del sys.modules[name]


def start(*overrides: str, **options: Any) -> Path:
    study = load_study_file(Path("edit.toml"), overrides)
    try:
        return run_experiment(study, replace(OPTIONS, **options), SilentDisplay())
    finally:
        end_launchers()


def end_launchers() -> None:
    forget_modules()
    for path in Path("runs").rglob("manifest.json"):
        clear_launcher(RunFolder(path.parent))


def extend(run: Path, rounds: int, **options: Any) -> Path:
    longer = extend_run(run, [f"run.max_rounds={rounds}"], replace(OPTIONS, **options), SilentDisplay())
    end_launchers()
    return longer


def resume(run: Path, *options: str) -> None:
    result = CliRunner().invoke(app, ["resume", str(run), "--no-report", *options])
    assert result.exit_code == 0, result.output
    end_launchers()


def read_totals(run: Path) -> list[float]:
    return [round(float(np.load(path)[0]), 3) for path in sorted(run.glob("*/seed-*/models/001.npy"))]


def read_manifest(run: Path) -> Any:
    return json.loads((run / "manifest.json").read_text())


def read_warnings(run: Path) -> str:
    return " ".join(list_warnings(decentral.read(run).logs))


def mark_job(run: Path, **fields: Any) -> None:
    manifest = read_manifest(run)
    manifest["jobs"][0].update(fields)
    (run / "manifest.json").write_text(json.dumps(manifest))


def read_resumed_round(run: Path) -> int:
    rounds: int = read_manifest(run)["resumed"][-1]["jobs"][0]["checkpoint"]["rounds"]
    assert 0 < rounds < 10
    return rounds


@pytest.mark.parametrize(
    "place",
    [
        pytest.param("inline", marks=pytest.mark.exhaustive),
        pytest.param("processes", marks=pytest.mark.linux),
        pytest.param("spawned", marks=pytest.mark.exhaustive),
        pytest.param("hosts", marks=[pytest.mark.linux, pytest.mark.exhaustive]),
    ],
)
def test_edits_reach_neither_the_jobs_nor_a_longer_run(place: str, monkeypatch: pytest.MonkeyPatch) -> None:
    options: dict[str, Any] = {"executor": "processes" if place in ("processes", "hosts") else "inline"}
    if place == "spawned":
        monkeypatch.setattr(executor_setup, "_create_inline_executor", SpawningExecutor)
    if place == "hosts":
        lab = Lab(Path("../hosts").resolve(), ROOT, monkeypatch, hidden=False)
        lab.host("h1")
        lab.host("h2")
        Path("hosts.toml").write_text(HOSTS)
        options["hosts"] = find_hosts("hosts", "hosts.toml")

    def edit(run: Path) -> bool:
        write_step("100")
        return True

    run = start("seeds=[1, 2]", on_start=edit, **options)
    assert read_totals(run) == [10, 10]
    Path("factor.json").write_text("7")
    longer = extend(run, 20, **options)
    assert read_totals(longer) == [20, 20]
    assert (longer / "files/code" / STEP).read_text() == (run / "files/code" / STEP).read_text()
    assert read_warnings(run) == read_warnings(longer) == ""


def test_the_jobs_after_a_tuning_use_the_code_of_the_tuning() -> None:
    def delete(run: Path) -> bool:
        STEP.unlink(missing_ok=True)
        return True

    Path("edit.toml").write_text(EXPERIMENT + 'sweep = { "train.lr" = [0.01, 0.02] }\ntune.seeds = [101]')
    run = start("data.validation=0.2", on_start=delete)
    assert read_totals(run) == [10]
    assert (run / "files/code" / STEP).exists()


@pytest.mark.parametrize(
    "ending", [{"state": "failed", "host_failed": True}, {"state": "interrupted"}], ids=["host", "stop"]
)
@pytest.mark.exhaustive_repeats
def test_a_resume_uses_the_copy_and_the_files_around_the_original(ending: dict[str, Any]) -> None:
    # No audit hook sees the size of a file, just as none sees the files that h5py opens.
    write_step("(here / '../data.bin').stat().st_size + ((here / 'out.txt').touch() or 0)")
    Path("../data.bin").write_text("1")
    run = start()
    Path("out.txt").unlink()
    mark_job(run, **ending)
    write_step("100")
    resume(run)
    assert read_resumed_round(run)
    assert read_totals(run) == [10]
    assert Path("out.txt").exists()
    assert Path("../data.bin").exists()
    assert read_warnings(run) == ""


def test_a_fixed_crash_is_resumed_and_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    write_step("1 if t < 9 else 1 / 0")
    crashing = STEP.read_text()
    with pytest.raises(RunFailed):
        start()
    (run,) = Path("runs").absolute().iterdir()
    write_step("100")
    (tmp_path / "requeued").touch()
    monkeypatch.setenv("DECENTRAL_RESUME_FILE", str(tmp_path / "requeued"))
    assert "ZeroDivisionError" in CliRunner().invoke(app, ["run", "--resume", str(run), "--no-report"]).output
    end_launchers()

    resume(run)
    first = read_resumed_round(run)
    assert read_totals(run) == [first + 100 * (10 - first)]
    assert (run / "files/code" / STEP).read_text() == crashing
    assert (run / "files/code-2" / STEP).read_text() == STEP.read_text()
    history = f"seed 1 used version 1 from round 0 and version 2 from round {first}"
    assert history in read_warnings(run)
    assert history in dict(list_provenance(decentral.read(run).logs))["your code"]

    assert read_totals(start(reuse=True)) == [901]
    repetition = repeat_run(run, OPTIONS, SilentDisplay())
    assert read_totals(repetition) == [901]
    (job,) = compare_repetition(run, repetition).jobs
    assert job.verdict == "not comparable"
    assert "earlier version of your code" in job.details[0]

    write_step("5")
    longer = extend(run, 12)
    assert read_totals(longer) == [first + 100 * (12 - first)]
    assert history in read_warnings(longer)
    assert (longer / "files/code" / STEP).read_text() == crashing


def test_the_current_code_is_used_on_request() -> None:
    run = start("seeds=[1, 2]")
    mark_job(run, state="interrupted")
    write_step("100")
    resume(run, "--current-code")
    first = read_resumed_round(run)
    assert read_totals(run) == [first + 100 * (10 - first), 10]
    assert "seed 2 used version 1 from round 0." in read_warnings(run)
    write_step("5")
    longer = extend(run, 11)
    edited = extend(run, 11, current_code=True)
    assert edited != longer
    assert [extend(run, 11), extend(run, 11, current_code=True)] == [longer, edited]
    Path("edited_method.py").unlink()
    Path("factor.json").unlink()
    STEP.unlink()
    STEP.with_name("__init__.py").unlink()
    with pytest.raises(ConfigError, match="are gone"):
        extend(run, 20, current_code=True)


def test_an_edit_while_the_experiment_loads_is_not_copied() -> None:
    study = load_study_file(Path("edit.toml"))
    Path("edited_method.py").write_text(METHOD.replace("FACTOR *", "7 *"))
    run = run_experiment(study, OPTIONS, SilentDisplay())
    assert read_totals(run) == [10]
    assert (run / "files/code/edited_method.py").read_text() == METHOD


def test_the_report_names_a_data_file_that_changes_during_a_run() -> None:
    run = start(on_start=lambda _: bool(Path("factor.json").write_text("7")))
    assert "factor.json, which changed during the run" in read_warnings(run)


@pytest.mark.linux
def test_a_host_may_reconnect_after_an_edit_of_a_pinned_module() -> None:
    arms = load_study_file(Path("edit.toml")).experiment.arms
    software = Software(find_user_modules(arms))
    before = software.hash
    with pin_sources(Inventory(arms).modules):
        snapshot = CodeSnapshot(software.user_modules)
    write_step("100")
    snapshot.check()
    assert software.rehash().hash == Software(software.user_modules).hash != before
