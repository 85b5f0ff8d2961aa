"""Runs with ``--detach``: they outlive their terminal, and ``status``, ``logs`` and ``stop`` work on them."""

from __future__ import annotations

import json
import os
import platform
import signal
import subprocess
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.launch.progress.watch import read_status
from tests.support.folder_hosts import Lab
from tests.support.long_runs import TIMEOUT_S, LongRun, long_run
from tests.support.paths import ROOT
from tests.support.waiting import have_all_exited, wait_for

__all__ = ["long_run"]
pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(600)]

DETACH = ("--detach", "--no-report")
GATED_MODULE = """
import pathlib, time
folder = pathlib.Path(__file__).parent
(folder / "importing").touch()
while not (folder / "gate").exists():
    time.sleep(0.02)
from decentral.tasks.synthetic import Quadratic
class Task(Quadratic):
    "A task whose import waits for the test."
"""


def call(*arguments: str | Path) -> str:
    """Run a command that must succeed in this process, and return all its output."""
    result = CliRunner().invoke(app, [*map(str, arguments)])
    assert result.exit_code == 0, result.output
    return result.output


def test_detached_run_outlives_its_terminal_and_is_stopped_and_resumed(
    long_run: LongRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    other_end, extra_pipe = os.pipe()
    with subprocess.Popen(
        long_run.command("run", long_run.file, *DETACH),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
        pass_fds=[extra_pipe],
    ) as caller:
        os.close(extra_pipe)
        output, _ = caller.communicate(timeout=TIMEOUT_S)
    with open(other_end, "rb") as pipe:
        assert pipe.read() == b"", "the run must not keep any pipe of its caller open"
    assert caller.returncode == 0, output
    run = long_run.run
    assert f"{run.name}: running in the background\n  folder   {run}\n" in output
    assert all(f"decentral {words} '{run}'\n" in output for words in ("status", "logs --follow", "stop"))
    with suppress(ProcessLookupError):
        os.killpg(caller.pid, signal.SIGHUP)  # as a closing terminal does

    long_run.wait_for_checkpoint()
    launcher = read_status(run).launcher
    assert launcher is not None
    assert os.getsid(launcher.pid) == launcher.pid
    assert "running since" in call("status", run)
    assert "D-PSGD seed 1 (1 of 1): started" in call("logs", run)
    refused = long_run.call("resume", run, "--detach")
    assert (refused.returncode, "is still running" in refused.stderr) == (2, True)

    with monkeypatch.context() as patch:  # stop the run as if from another login node
        patch.setattr(platform, "node", lambda: "another-login-node")
        stopped = call("stop", run)
    assert "with exit code 5: interrupted by the user" in stopped
    assert f"resume '{run}' --no-report --detach\n" in stopped
    assert "D-PSGD seed 1 resumes from its checkpoint" in stopped
    assert json.loads((run / "detached.json").read_text())["exit_code"] == 5
    wait_for("the launcher's exit", lambda: launcher.process() is None, TIMEOUT_S)

    long_run.release()
    resumed = long_run.call("resume", run, "--detach", "--no-report")
    assert resumed.returncode == 0, resumed.stderr
    assert "resuming from checkpoint" in resumed.stderr
    followed = call("logs", "--follow", run)
    assert "node_avg" in followed, "the final table is part of the log"
    assert "with exit code 0" in followed
    log = call("logs", run, "launcher", "-n", "100")
    expected = (
        "decentral run",
        "decentral: interrupted by the user",
        "UTC: decentral resume",
        "resuming",
        "done after",
    )
    positions = [log.index(text) for text in expected]
    assert positions == sorted(positions)
    long_run.assert_equals_uninterrupted_run()


def test_mistakes_before_the_start_are_shown_with_their_exit_codes(
    long_run: LongRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invalid = long_run.call("run", long_run.file, *DETACH, "--set", "nodes=many")
    assert (invalid.returncode, invalid.stdout) == (2, "")
    assert invalid.stderr.startswith('decentral: nodes = "many": must be a valid integer')

    Lab(tmp_path / "hosts", ROOT, monkeypatch, hidden=False)
    (tmp_path / "hosts.txt").write_text("absent\n")
    unreachable = long_run.call("run", long_run.file, *DETACH, "--hosts", tmp_path / "hosts.txt")
    assert (unreachable.returncode, "Connection refused" in unreachable.stderr) == (3, True)

    piped = long_run.call("run", "/dev/stdin", *DETACH)
    assert (piped.returncode, "which a detached run cannot read" in piped.stderr) == (2, True)

    (tmp_path / "gate").touch()
    (tmp_path / "gated.py").write_text(GATED_MODULE + "def unused():\n    breakpoint()\n")
    debugged = long_run.call("run", long_run.file, *DETACH, "--set", 'data={name="gated:Task"}')
    assert (debugged.returncode, "your code has a breakpoint (gated.py" in debugged.stderr) == (2, True)
    assert not any(long_run.out.glob("*"))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "killed"])
def test_run_is_cancelled_if_its_command_ends_before_the_start(
    number: signal.Signals, long_run: LongRun, tmp_path: Path
) -> None:
    (tmp_path / "gated.py").write_text(GATED_MODULE)
    command = long_run.command("run", long_run.file, *DETACH, "--set", 'data={name="gated:Task"}')
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as caller:
        wait_for("the import", (tmp_path / "importing").exists, TIMEOUT_S)
        (launcher,) = psutil.Process(caller.pid).children()
        caller.send_signal(number)
        _, errors = caller.communicate(timeout=TIMEOUT_S)
    (tmp_path / "gate").touch()
    wait_for("the launcher's exit", lambda: have_all_exited([launcher]), TIMEOUT_S)
    if number == signal.SIGINT:
        assert (caller.returncode, errors, long_run.out.exists()) == (5, "decentral: interrupted\n", False)
    else:
        status = read_status(long_run.run)
        assert (status.manifest["state"], status.jobs[0]["state"]) == ("interrupted", "waiting")


def test_detached_tuning_and_repetition_keep_one_log_each(long_run: LongRun) -> None:
    long_run.release()
    tuned = (
        "--set",
        'sweep={"train.lr"=[0.01, 0.05]}',
        "--set",
        "tune={seeds=[7]}",
        "--set",
        "run.max_rounds=9",
    )
    data = ("--set", 'data={name="quadratic", validation=0.2}')
    started = long_run.call("run", long_run.file, *DETACH, *tuned, *data)
    assert started.returncode == 0, started.stderr
    run = long_run.run
    followed = call("logs", "--follow", "-n", "100", run)
    assert followed.index("seed 7") < followed.index("seed 1") < followed.index("with exit code 0")
    assert [*run.rglob("launcher.log")] == [run / "launcher.log"]

    assert long_run.call("repeat", run, "--detach", "--no-report").returncode == 0
    (repetition,) = set(long_run.out.iterdir()) - {run}
    assert "The results are identical" in call("logs", "--follow", repetition)
