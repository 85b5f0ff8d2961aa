"""Processes end with their parent, and a late signal leaves no error in a host's log."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support.synthetic_run import SyntheticRun
from tests.support.waiting import wait_for

EXPERIMENT = """
name = "x"
nodes = 3
seeds = [1]
algorithm = "late_signal:Algorithm"
topology = "ring"
data = "quadratic"
train = { lr = 0.01, batch = 2, local_steps = 1 }
run = { max_rounds = 2, test_after = 2 }
"""
LATE_SIGNAL = '''
"""Every worker gets SIGTERM between the end of its work and its exit."""
import os, signal
from decentral.launch.worker.worker import WorkerProcess
from decentral.nodes.dpsgd import ALGORITHM

class Algorithm(ALGORITHM):
    pass

def main_with_late_signal(self, line, main=WorkerProcess.main, real_exit=os._exit):
    def signal_and_exit(code):
        os._exit = real_exit
        os.write(2, b"signal\\n")
        signal.raise_signal(signal.SIGTERM)
        real_exit(code)

    os._exit = signal_and_exit
    main(self, line)

WorkerProcess.main = main_with_late_signal
'''
SLOW_REPORT = """
import os, signal, sys
from decentral.results.reporting import report

def draw_forever(number, kinds):
    os.write(1, b"drawing\\n")
    signal.pause()

report._draw, report.count_cores = draw_forever, lambda: 3
report.write_report(sys.argv[1])
"""


@pytest.mark.slow
def test_a_late_sigterm_leaves_no_error_in_the_log(tmp_path: Path) -> None:
    (tmp_path / "x.toml").write_text(EXPERIMENT, encoding="utf-8")
    (tmp_path / "late_signal.py").write_text(LATE_SIGNAL, encoding="utf-8")
    command = [sys.executable, "-m", "decentral", "run", "x.toml", "--out", "out", "--no-report"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    (log,) = tmp_path.glob("out/*/*/seed-1/logs/localhost.log")
    assert log.read_text(encoding="utf-8") == "signal\n" * 5  # three nodes, the observer and the timekeeper
    assert result.returncode == 0, result.stderr


def has_ended(process: psutil.Process) -> bool:
    try:
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.slow
def test_figure_workers_end_when_their_parent_is_killed(tmp_path: Path) -> None:
    run = SyntheticRun().write(tmp_path / "run")
    with subprocess.Popen([sys.executable, "-c", SLOW_REPORT, run], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        assert parent.stdout.readline() == b"drawing\n"
        workers = psutil.Process(parent.pid).children()
        parent.kill()
    try:
        assert len(workers) == 3
        wait_for("the figure workers still run", lambda: all(map(has_ended, workers)), 30.0)
    finally:
        for worker in workers:
            if not has_ended(worker):
                worker.kill()
