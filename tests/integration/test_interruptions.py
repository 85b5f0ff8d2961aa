"""Interrupted runs: closing the terminal, SIGHUP, and the resume command that is printed last."""

from __future__ import annotations

import os
import pty
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from decentral.launch.process.signals import Interruption
from tests.lab.experiments import endless_experiment
from tests.lab.launching import START_TIMEOUT_S, Run
from tests.support.paths import ROOT
from tests.support.waiting import EXIT_TIMEOUT_S, have_all_exited, wait_for

pytestmark = pytest.mark.slow

ENDLESS = endless_experiment(nodes=4)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("ignored", [False, True])
def test_closing_the_terminal_interrupts_unless_sighup_is_ignored(
    ignored: bool, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """The run ends as after Ctrl-C and writes its report. If SIGHUP is ignored, the run continues."""
    master_fd, slave_fd = pty.openpty()
    terminal = os.ttyname(slave_fd)  # becomes the launcher's controlling terminal
    script = f'exec "$@" <{terminal} >{terminal} 2>&1'
    # The launcher inherits this setting. It is set in both cases, because pytest may run under nohup.
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN if ignored else signal.SIG_DFL)
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, previous))
    with Run(
        tmp_path, ENDLESS, before=("sh", "-c", script, "sh"), variables={"TERM": "xterm"}, report=True
    ) as run:
        run.wait_for_first_round(4)
        processes = psutil.Process(run.process.pid).children(recursive=True)
        os.close(slave_fd)
        os.close(master_fd)
        if ignored:
            live = run.run_folder / "live.json"
            written = live.stat().st_mtime_ns
            wait_for("it goes on", lambda: live.stat().st_mtime_ns > written + 2_000_000_000, START_TIMEOUT_S)
            run.process.send_signal(signal.SIGTERM)
        else:
            run.process.send_signal(signal.SIGHUP)  # a shell sends a second one after the kernel's
        assert run.wait_for_exit() == 5
        assert (run.manifest["state"], run.manifest["exit_code"]) == ("interrupted", 5)
        assert (run.run_folder / "report.html").exists()
        wait_for("all are gone", lambda: have_all_exited(processes), EXIT_TIMEOUT_S)


def test_repeated_sighup_does_not_force_an_immediate_stop() -> None:
    """A dropped ssh session may deliver SIGHUP twice, and nodes must still finish their logs."""
    before = signal.signal(signal.SIGHUP, lambda number, frame: None)
    try:
        with Interruption().installed() as interruption:
            for number, count in ((signal.SIGHUP, 1), (signal.SIGHUP, 1), (signal.SIGINT, 2)):
                signal.raise_signal(number)
                assert interruption.count == count
        # A SIGHUP that arrives while the last lines are written must not kill the launcher.
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)


def test_last_output_line_is_a_working_resume_command(tmp_path: Path) -> None:
    """The printed command is executed verbatim and interrupted again."""
    hosts = tmp_path / "my hosts.toml"
    hosts.write_text('[[host]]\nname = "here"\nlocal = true\n', encoding="utf-8")
    with Run(tmp_path, ENDLESS + "[checkpoint]\nevery = 5\n", "--hosts", hosts) as run:
        checkpoint_glob = "*/seed-1/checkpoints/*/checkpoint.json"
        wait_for("no checkpoint", lambda: list(run.run_folder.glob(checkpoint_glob)), START_TIMEOUT_S)
        run.process.send_signal(signal.SIGINT)
        assert run.wait_for_exit() == 5, run.output
        before, remark, last = run.output.splitlines()[-3:]
        assert before.startswith("decentral: interrupted")
        command = shlex.split(last)
        resume = [sys.executable, "-m", "decentral", "resume", str(run.run_folder)]
        assert command == [*resume, "--hosts", str(hosts), "--no-report"]
        remark, round_ = remark.removesuffix("):").rsplit(" ", 1)
        assert remark.endswith("(synchronous seed 1 resumes from its checkpoint at round")
        variables = {**os.environ, "PYTHONPATH": str(ROOT)}
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=variables) as resumed:
            known = set(run.run_folder.glob(checkpoint_glob))
            wait_for("no other", lambda: set(run.run_folder.glob(checkpoint_glob)) - known, START_TIMEOUT_S)
            resumed.send_signal(signal.SIGINT)
            _, output = resumed.communicate(timeout=START_TIMEOUT_S)
        assert resumed.returncode == 5, output
        assert f"round {round_}, at " in output
