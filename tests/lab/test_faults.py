"""Faults that end a run on emulated hosts: the first cause is reported quickly, and no process is left."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.lab.experiments import endless_experiment
from tests.lab.fixtures import ORPHAN_TIMEOUT_S
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import Run, find_agent, pause_node, read_json_lines
from tests.support.lab_faults import GRACE_S, IDEAL_NETWORK, SPLIT, inject_fault, kill_node
from tests.support.tiers import alternate, mark_exhaustive
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
HOST_DETECTION_S, PROCESS_DETECTION_S = 10.0, 5.0
MAX_LOG_LAG_S = 5.0
"""Maximum lag of the collected logs, in seconds.

Files are collected five times a second. The lag is 0.2 s on an idle machine and 0.9 s on a busy one.
"""


def kill_agent(lab: Lab, run: Run, signal_number: signal.Signals = signal.SIGKILL) -> None:
    os.kill(find_agent(lab, 2).pid, signal_number)


FAULTS: dict[str, tuple[Callable[[Lab, Run], object], str, float]] = {
    "power cut": (lambda lab, run: lab.power_cut(2), r"host h2\b", HOST_DETECTION_S),
    "pulled cable": (lambda lab, run: lab.pull_cable(2), r"host h2\b", HOST_DETECTION_S),
    "killed agent": (kill_agent, r"host h2\b", PROCESS_DETECTION_S),
    "killed node": (kill_node, r"node \d+ on host h2 was killed by SIGKILL .*round \d+", PROCESS_DETECTION_S),
    "stopped agent": (lambda lab, run: kill_agent(lab, run, signal.SIGSTOP), r"host h2\b", HOST_DETECTION_S),
    "killed ssh": (
        lambda lab, run: run.ssh_clients(lab.addresses["h2"])[0].kill(),
        r"host h2\b",
        PROCESS_DETECTION_S,
    ),
}
"""For each fault on host h2: how to inject it, the expected cause, and the seconds to detect it."""


@pytest.mark.parametrize(
    ("fault", "kind"),
    [
        *alternate(FAULTS, ["synchronous", "asynchronous"], in_ci=1),
        pytest.param("killed node", "real network", marks=pytest.mark.exhaustive),
    ],
)
def test_first_cause_is_named(fault: str, kind: str, lab3: Lab, tmp_path: Path) -> None:
    inject, cause, within_s = FAULTS[fault]
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    experiment = endless_experiment(asynchronous=kind == "asynchronous", on_node_failure="stop")
    options = ("--set", "network=real") if kind == "real network" else SPLIT
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *options) as run:
        manifest, noticed_s = inject_fault(run, lab3, fault, inject)
        assert (manifest["state"], manifest["exit_code"]) == ("failed", 4)
        assert re.search(cause, manifest["cause"], re.DOTALL), manifest["cause"]
        assert noticed_s <= within_s


def test_interrupted_launcher_stops_all_hosts_and_writes_report(lab3: Lab, tmp_path: Path) -> None:
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    with Run(tmp_path / "run", endless_experiment(), "--hosts", hosts, *SPLIT, report=True) as run:
        manifest, _ = inject_fault(
            run, lab3, "SIGINT", lambda lab, run: run.process.send_signal(signal.SIGINT)
        )
        assert manifest["state"] == "interrupted"
        assert run.wait_for_exit() == 5, run.output
        for lines in run.node_events().values():
            assert (lines[-1]["event"], lines[-1]["reason"]) == ("end", "interrupted")
        assert (run.run_folder / "report.html").exists()


@pytest.mark.parametrize("on_node_failure", mark_exhaustive(["stop", "restart"], except_for=["restart"]))
@pytest.mark.parametrize("cable", mark_exhaustive(["plugged in", "out"], except_for=["out"]))
def test_killed_launcher_leaves_no_processes_on_hosts(
    cable: str, on_node_failure: str, lab3: Lab, tmp_path: Path
) -> None:
    """An unplugged agent gets no notice of the launcher's death and must detect it by timeout."""
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    grace = {"outage_timeout_s": GRACE_S} if on_node_failure == "restart" else {}
    experiment = endless_experiment(on_node_failure=on_node_failure, **grace)
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *SPLIT) as run:
        run.wait_for_first_round()
        if cable == "out":
            lab3.pull_cable(3)
        run.process.kill()
        run.process.wait()
        assert lab3.wait_until_idle(ORPHAN_TIMEOUT_S)[1] == []


def test_logs_are_collected_until_shortly_before_a_power_cut(lab3: Lab, tmp_path: Path) -> None:
    """The collected logs lag behind the dead host's disk by at most ``MAX_LOG_LAG_S``."""
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", folder="/srv/late")
    # Use few nodes, so that they do not all wait for a CPU.
    experiment = endless_experiment(nodes=4, on_node_failure="stop")
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *SPLIT, *IDEAL_NETWORK) as run:
        run.wait_for_first_round(4)
        lost_nodes = run.nodes_on("h3")
        reached = {node: len(lines) + 100 for node, lines in run.node_events().items()}
        wait_for(  # let the logs grow before the power cut
            "no further 100 rounds",
            lambda: all(len(lines) > reached[node] for node, lines in run.node_events().items()),
            100,
        )
        lab3.power_cut(3)
        cut_s = time.time()  # the hosts share the machine's real-time clock
        assert run.wait_until_ended(60)["state"] == "failed"
        lags_s = []
        for log in lab3.disk(3, "/srv/late").rglob("nodes/*.jsonl"):
            on_host, collected = read_json_lines(log), run.node_events()[int(log.stem)]
            assert collected == on_host[: len(collected)]
            missing = on_host[len(collected) :]
            lags_s.append(cut_s - on_host[0]["start_unix_s"] - missing[0]["wall_s"] if missing else 0.0)
        print(f"lines of a dead host are lacking for {max(lags_s):.2f} s at most")
        assert len(lags_s) == len(lost_nodes)
        assert max(lags_s) <= MAX_LOG_LAG_S


def test_full_disk_on_a_host_is_reported_as_the_cause(lab3: Lab, tmp_path: Path) -> None:
    """A host's disk fills up in the middle of a run."""
    disk = "/srv/scratch"
    lab3.host(2).mount_small_disk(disk, 64)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", folder=disk)
    # Limit the rounds, because the launcher refuses a run that would not fit on the disk.
    options = "--hosts", hosts, *SPLIT, *IDEAL_NETWORK, "--set", "run.on_node_failure=stop"
    with Run(tmp_path / "run", endless_experiment(rounds=15_000), *options) as run:
        run.wait_for_first_round()
        with pause_node(lab3, run, 1):
            filling = lab3.exec(2, "dd", "if=/dev/zero", f"of={disk}/filler", "bs=4k", check=False)
            assert "No space left" in filling.stderr
        manifest = run.wait_until_ended(60)
        assert (manifest["state"], manifest["exit_code"]) == ("failed", 4)
        assert re.search(f"h2.*{disk}.*No space left on device", manifest["cause"], re.DOTALL)
        assert "Traceback" not in run.output
