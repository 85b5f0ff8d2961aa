"""An interrupt while hosts are being set up stops the launcher cleanly and leaves no processes."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import psutil
import pytest

from tests.lab.experiments import short_experiment
from tests.lab.launching import Run

pytestmark = pytest.mark.slow

SLOW_SSH = """#!/bin/sh
sleep 600 &
echo $$ $! > {started}
wait
"""
"""A fake ssh that hangs. Its child process stands in for a ProxyCommand."""


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_during_host_setup_stops_launcher_and_ssh_clients(
    number: signal.Signals, tmp_path: Path
) -> None:
    """The signal arrives while the launcher is probing both hosts."""
    (tmp_path / "hosts").write_text("h1\nh2\n")
    os.mkfifo(tmp_path / "started")
    ssh = tmp_path / "ssh"
    ssh.write_text(SLOW_SSH.format(started=tmp_path / "started"))
    ssh.chmod(0o755)
    with Run(
        tmp_path, short_experiment(), "--hosts", tmp_path / "hosts", variables={"DECENTRAL_SSH": str(ssh)}
    ) as run:
        reader = os.open(tmp_path / "started", os.O_RDONLY)  # open only once, so that no line is lost
        with os.fdopen(reader) as lines, open(tmp_path / "started", "wb"):
            ssh_processes = [psutil.Process(int(pid)) for _ in range(2) for pid in lines.readline().split()]
        assert len(ssh_processes) == 4
        run.process.send_signal(number)
        assert run.wait_for_exit() == 5, run.output
        (line,) = run.output.splitlines()
        assert line.startswith("decentral: interrupted")
        assert psutil.wait_procs(ssh_processes, 60.0)[1] == []
    assert not list(tmp_path.glob("out/*"))
