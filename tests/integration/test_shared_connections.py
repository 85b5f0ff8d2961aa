"""Runs on emulated hosts when ssh connections are shared (ControlMaster) with terminals or runs."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

import pytest

from tests.lab.experiments import endless_experiment, finite_experiment
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import Run
from tests.support.lab_faults import IDEAL_NETWORK, SPLIT
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]


def write_sharing_config(lab: Lab, folder: Path, *lines: str) -> tuple[Path, Path]:
    """Write an ssh config with ``ControlMaster auto`` and ``lines``, and a hosts file that uses it.

    Return the paths of both files.
    """
    config = folder / "config"
    shared = ["Host *", "ControlMaster auto", f"ControlPath {folder}/%h", *lines]
    config.write_text("\n".join([*shared, lab.ssh_config.read_text()]))
    return config, write_hosts(lab, folder / "hosts.toml", hosts=[1, 2], ssh_options=["-F", str(config)])


def open_terminal(lab: Lab, config: Path, i: int) -> subprocess.Popen[bytes]:
    """Open a lasting ssh connection to host ``i``, which other ssh clients may share."""
    options = ["-F", str(config), "-o", "PubkeyAuthentication=yes"]
    return subprocess.Popen(["ssh", *options, "-N", lab.network.address(i)])


@pytest.mark.exhaustive(reason="its smallest case needs about 15 s of CPU time")
def test_run_survives_the_end_of_other_ssh_sessions(lab3: Lab, tmp_path: Path) -> None:
    config, hosts = write_sharing_config(lab3, tmp_path)
    experiment, options = endless_experiment(nodes=4), ("--hosts", hosts, *SPLIT, *IDEAL_NETWORK)
    with open_terminal(lab3, config, 1) as login:
        wait_for("the login", (tmp_path / lab3.network.address(1)).exists, 30)
        with Run(tmp_path / "first", experiment, *options) as first:
            first.wait_for_first_round(4)
            with Run(tmp_path / "second", experiment, *options) as second:
                second.wait_for_first_round(4)
                first.process.send_signal(signal.SIGINT)
                assert first.wait_for_exit() == 5, first.output
                login.terminate()
                login.wait()
                event_counts = {node: len(lines) for node, lines in second.node_events().items()}
                wait_for(
                    "progress of the second run",
                    lambda: all(
                        len(lines) > event_counts[node] for node, lines in second.node_events().items()
                    ),
                    60,
                )
                second.process.send_signal(signal.SIGINT)
                assert second.wait_for_exit() == 5, second.output


def test_run_uses_a_shared_connection_if_it_cannot_log_in(lab3: Lab, tmp_path: Path) -> None:
    """Only the user can log in, as with two-factor authentication. Code is copied the same way."""
    config, hosts = write_sharing_config(lab3, tmp_path, "PubkeyAuthentication no")
    with open_terminal(lab3, config, 1) as one, open_terminal(lab3, config, 2) as other:
        for i in (1, 2):
            wait_for("the login", (tmp_path / lab3.network.address(i)).exists, 30)
        with Run(tmp_path / "run", finite_experiment(2, nodes=4), "--hosts", hosts, *SPLIT) as run:
            assert run.wait_for_exit() == 0, run.output
        assert one.poll() is other.poll() is None
        one.terminate()
        other.terminate()
