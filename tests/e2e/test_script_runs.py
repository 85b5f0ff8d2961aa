"""decentral never executes a script again. The script itself continues its run."""

from __future__ import annotations

import json
import sqlite3
import stat
import sys
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.run_folder.arguments import ARGUMENTS_FILE, read_arguments
from decentral.launch.user_code.script_classes import describe_script
from tests.e2e.test_script_habits import call
from tests.support.released_runs import unpack
from tests.support.user_programs import ENVIRONMENT

TOKEN = "MADE-UP-TOKEN"
EXPERIMENT = {
    "name": "script",
    "nodes": 2,
    "data": {"name": "quadratic", "d": 2},
    "train": {"lr": 0.05, "batch": 2, "local_steps": 1},
    "run": {"max_rounds": 3},
}
SOURCE = """
import dataclasses, os, sys
args = {"scale": 1.0, "resume": False}

@dataclasses.dataclass(frozen=True)
class Mine:
    synchronous = True

    def run(self, node):
        for _ in node.rounds():
            node.train(1)
            node.record(scale=args["scale"] * float(os.getenv("FACTOR", "1")), word=len(sys.argv[-1]))
"""


def find_token(folder: Path) -> dict[str, int]:
    """Return the permissions of the files below ``folder`` that contain the token."""
    files = [path for path in folder.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]
    return {path.relative_to(folder).as_posix(): stat.S_IMODE(path.stat().st_mode) for path in files}


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.timeout(600)
def test_only_the_script_continues_its_run_from_the_last_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = unpack("46fdbcc7.script", tmp_path) / "runs/stopped"
    with closing(sqlite3.connect(tmp_path / "results.db")) as database, database:
        database.execute("create table results as select 'kept' as arm")
    before = (tmp_path / "results.db").read_bytes()
    assert f"decentral.run(..., resume='{run}')" in call(tmp_path, "resume", run, code=2)
    assert f"decentral repeat {run} --compare NEW_RUN" in call(tmp_path, "repeat", run, code=2)
    assert (tmp_path / "results.db").read_bytes() == before
    assert read_arguments(run, pytest.fail) == ["--token", TOKEN]

    monkeypatch.setitem(ENVIRONMENT, "RESUME", "stopped")
    output = call(tmp_path, "study.py")
    assert "resuming from checkpoint" in output
    assert "ignores" not in output
    assert "script has changed" not in output
    assert find_token(run) == {ARGUMENTS_FILE: 0o600}
    assert read_arguments(run, pytest.fail) == ["--token", TOKEN]

    monkeypatch.setitem(ENVIRONMENT, "ROUNDS", "14")
    assert "resuming from checkpoint" in call(tmp_path, "study.py")
    (longer,) = tmp_path.glob("runs/script-*")
    # Each round halves the model and adds t / 2 for t finished rounds, so the model approaches t - 1.
    for folder, rounds in ((run, 10), (longer, 14)):
        (model,) = folder.glob("*/seed-1/models/000.npy")
        assert np.load(model) == pytest.approx(rounds - 2, abs=0.01)
    assert (longer / "files/code/study.py").read_bytes() == (tmp_path / "study.py").read_bytes()


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The variables of a script that this process is running, and that has defined ``Mine``."""
    module = type(sys)("__main__")
    module.__file__ = str(tmp_path / "train.py")
    (tmp_path / "train.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", module)
    monkeypatch.setattr(sys, "argv", ["train.py", "--token", TOKEN])
    exec(SOURCE, vars(module))
    return vars(module)


def start(algorithm: object, **options: Any) -> Any:
    options = {"out": "runs", "report": False, "executor": "inline", **options}
    return dc.run(EXPERIMENT | {"algorithm": algorithm}, **options)


@pytest.mark.slow
def test_a_new_run_names_what_differs_and_the_call_that_continues(
    script: dict[str, Any], capfd: pytest.CaptureFixture[str]
) -> None:
    first = start(script["Mine"]).folder
    script["args"]["resume"] = True
    second = start(script["Mine"], resume=True).folder
    note = f"another value of args.resume. To continue {first.name} instead, use "
    assert f"{note}decentral.run(..., resume={str(Path('runs', first.name))!r})" in capfd.readouterr().err
    start(script["Mine"], resume=True, seeds=[2], set={"train.lr": 0.1})
    assert f"another value of seeds and train.lr. To continue {second.name}" in capfd.readouterr().err
    assert start(script["Mine"], resume=first).folder.samefile(first)
    assert dc.run(resume=first, report=False).folder.samefile(first)
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.slow
def test_a_continued_run_keeps_its_settings_and_names_changes(
    script: dict[str, Any], capfd: pytest.CaptureFixture[str]
) -> None:
    first = start(script["Mine"]).folder
    exec(SOURCE.replace("train(1)", "train(2)"), script)
    script["args"] = {"scale": 2.0, "resume": True}
    longer = start(script["Mine"], resume=first, set={"run.max_rounds": 5, "train.lr": "invalid"})
    output = capfd.readouterr().err
    assert "ignores your change of train.lr\n" in output
    assert "the script has changed args.scale and Mine.run since" in output
    (settings,) = longer.settings.values()
    assert (settings["train"]["lr"], settings["run"]["max_rounds"]) == (0.05, 5)
    del script["Mine"]
    with pytest.raises(ConfigError, match="needs Mine from the script"):
        dc.run(resume=first, set={"run.max_rounds": 5})


@pytest.mark.slow
def test_a_script_gets_its_extension_again_unless_it_has_changed(
    script: dict[str, Any], capfd: pytest.CaptureFixture[str]
) -> None:
    options = {"resume": start(script["Mine"]).folder, "set": {"run.max_rounds": 5}}
    longer = start(script["Mine"], **options).folder
    assert start(script["Mine"], **options).folder == longer
    script["args"]["scale"] = 2.0
    changed = start(script["Mine"], **options).folder
    assert changed != longer
    assert "same limit, but is not continued: the script has changed args.scale" in capfd.readouterr().err
    assert start(script["Mine"], **options).folder == changed


@pytest.mark.slow
def test_a_continued_run_keeps_both_versions_of_a_module_of_the_script(
    script: dict[str, Any], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "train.py").write_text(f"import script_helper\n{SOURCE}")
    (tmp_path / "script_helper.py").write_text("VALUE = 1")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        first = start(script["Mine"]).folder
        (tmp_path / "script_helper.py").write_text("VALUE = 22")
        longer = start(script["Mine"], resume=first, set={"run.max_rounds": 5}).folder
        assert start(script["Mine"], resume=first, set={"run.max_rounds": 5}).folder == longer
        (tmp_path / "script_helper.py").write_text("VALUE = 333")
        assert start(script["Mine"], resume=first, set={"run.max_rounds": 5}).folder != longer
    assert "continues with your edits of script_helper.py" in capfd.readouterr().err
    copies = sorted(longer.glob("files/code*/script_helper.py"))
    assert [copy.read_text() for copy in copies] == ["VALUE = 1", "VALUE = 22"]


def test_the_values_that_a_task_of_a_script_reads_have_names(script: dict[str, Any]) -> None:
    source = """
import numpy as np, torch, decentral
data = np.zeros((4, 2)), np.arange(4) % 2
TASK = decentral.task(model=lambda: torch.nn.Linear(2, 2, bias=args["scale"] > 0), train=data, test=data)
"""
    exec(source, script)
    described = describe_script([Mock(class_names=["__main__:TASK"])])
    assert {*described["script_options"]} == {"<lambda>", "args.scale", "args.resume"}
    assert {*described["script_inputs"]} == {"<lambda>", "args.scale"}


@pytest.mark.slow
def test_runs_of_one_script_are_one_arm_unless_its_class_reads_other_values(script: dict[str, Any]) -> None:
    folders = []
    for seed, scale in ((1, 1.0), (2, 1.0), (3, 2.0)):
        script["args"] = {"scale": scale, "seed": seed}
        folders.append(start(script["Mine"], seeds=[seed]).folder)
    assert len(dc.read(folders[:2]).settings) == 1
    assert len(dc.read(folders).settings) == 2


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.usefixtures("script")
def test_the_arguments_are_private_and_reach_a_repetition(tmp_path: Path) -> None:
    (tmp_path / "with_arguments.py").write_text(SOURCE)
    run = start("with_arguments:Mine", report=True).folder
    assert find_token(run) == {ARGUMENTS_FILE: 0o600}
    assert "are identical" in call(tmp_path, "repeat", run, "--out", "again", "--no-report")
    assert find_token(next(tmp_path.glob("again/*"))) == {ARGUMENTS_FILE: 0o600}
    (run / ARGUMENTS_FILE).unlink()
    warnings: list[str] = []
    assert read_arguments(run, warnings.append) == []
    assert "do not get the command-line arguments" in warnings[0]


@pytest.mark.slow
def test_a_sweep_reuses_jobs_with_own_code_only_on_request(
    script: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def sweep(**options: Any) -> tuple[list[bool], set[float]]:
        changes = {"sweep.algorithm": [script["Mine"], "alone"], "run.test_every_s": 1}
        run = start("alone", set=changes, **options)
        jobs = json.loads((run.folder / "manifest.json").read_text())["jobs"]
        return [job["taken_from"] is not None for job in jobs], {*run.logs.rounds["scale"].dropna()}

    assert sweep() == ([False, False], {1.0})
    monkeypatch.setenv("FACTOR", "3")
    assert sweep() == ([False, True], {3.0})
    assert capfd.readouterr().err.count("--reuse would save 1 of 2 jobs") == 1
    assert sweep(reuse=True) == ([True, True], {3.0})
