"""Tests of what a stopped run keeps about its limits and its hosts."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

import decentral
from decentral.errors import ConfigError, Interrupted
from decentral.launch.cli import app
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs import executor_setup
from decentral.launch.runs.jobs import JobScheduler
from tests.support.fake_launcher import run_folder

EXPERIMENT = """
name = "shared"
nodes = 3
algorithm = "dpsgd"
topology = "ring"
data.name = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 1 }
run = { max_rounds = 2, test_after = 2 }
"""
NOTE = "hosts a and b round differently"


def call(*arguments):
    return CliRunner().invoke(app, [*map(str, arguments)]).output


def launch(*arguments):
    """Run a command that starts jobs. The run must not look active afterwards, although pytest lives."""
    output = call(*arguments, "--out", "runs")
    clear_launcher(RunFolder(*Path().glob("runs/shared*")))
    return output


@pytest.fixture
def stopping(tmp_path, monkeypatch):
    """Write ``my.toml``, and let every run find differing hosts and stop, until ``undo`` is called."""
    (tmp_path / "my.toml").write_text(EXPERIMENT)
    monkeypatch.chdir(tmp_path)
    run = JobScheduler.run

    def stop(scheduler, interruption):
        scheduler._display.unstored_warnings.append(NOTE)
        interruption.request()
        return run(scheduler, interruption)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(JobScheduler, "run", stop)
        yield patch


def read_resume_command():
    return call("status", "--out", "runs").splitlines()[-1].removeprefix("  resume").strip()


@pytest.mark.slow
@pytest.mark.linux
def test_status_prints_the_command_that_the_stopped_run_has_printed(stopping, tmp_path):
    (tmp_path / "hosts.toml").write_text('[[host]]\nname = "localhost"\n')
    limits = "--spread nodes --cores 1 --memory 8GB --no-report"
    output = launch("run", "my.toml", "--hosts", "hosts.toml", *limits.split())
    assert read_resume_command() == output.splitlines()[-1].strip()
    assert read_resume_command().endswith(f"--hosts {tmp_path / 'hosts.toml'} {limits}")

    output = launch("resume", "shared", "--memory", "9GB", "--no-report")
    assert read_resume_command() == output.splitlines()[-1].strip()
    assert read_resume_command().endswith(" --memory 9GB --no-report")


@pytest.mark.slow
@pytest.mark.linux
def test_a_run_from_python_takes_the_spread(stopping, tmp_path):
    (tmp_path / "hosts.toml").write_text('[[host]]\nname = "localhost"\n')
    choose_spread = Mock(wraps=executor_setup.choose_spread)
    stopping.setattr(executor_setup, "choose_spread", choose_spread)
    with pytest.raises(Interrupted):
        decentral.run("my.toml", out="runs", hosts="hosts.toml", spread="nodes", report=False)
    assert "nodes" in choose_spread.call_args.args
    assert read_resume_command().endswith(" --spread nodes --no-report")


@pytest.mark.parametrize(("spread", "problem"), [("jobs", "is unknown"), ("runs", "no effect without hosts")])
def test_a_run_from_python_checks_the_spread(spread, problem):
    with pytest.raises(ConfigError, match=problem):
        decentral.run(spread=spread)


@pytest.mark.slow
def test_a_run_from_python_keeps_its_limits_and_the_note_about_its_hosts(stopping, tmp_path):
    with pytest.raises(Interrupted) as error:
        decentral.run("my.toml", out="runs", executor="inline", cores=1, report=False)
    assert "--cores 1 --no-report continues" in error.value.__notes__[-1]
    assert read_resume_command().endswith(" --cores 1 --no-report")

    launch("resume", "shared", "--no-report")
    stopping.undo()
    launch("resume", "shared")
    (run,) = tmp_path.glob("runs/shared*")
    manifest = json.loads((run / "manifest.json").read_text())
    assert manifest["state"] == "done"
    assert manifest["notes"].count(NOTE) == 1
    assert NOTE in (run / "report.html").read_text(encoding="utf-8")


def test_the_advice_after_a_killed_launcher_keeps_the_limits(tmp_path):
    run = run_folder(tmp_path / "run", resume_options=["--cores", "2"])
    assert "continue the run with decentral resume run --cores 2\n" in call("status", run)


def test_status_names_the_options_that_an_earlier_release_has_not_recorded(tmp_path):
    run = run_folder(tmp_path / "run", state="interrupted", hosts=[{"host": "a", "remote": True}])
    *_, note, command = call("status", run).splitlines()
    assert "--hosts, --spread, --cores and --memory" in note
    assert "--" not in command.partition(str(run))[2]
