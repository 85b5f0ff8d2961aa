"""Runs that lose a host: they continue without its nodes, or resume later on other hosts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.lab.experiments import endless_experiment, long_experiment
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import START_TIMEOUT_S, Run, inline_results, pause_node, read_json_lines
from tests.support.lab_faults import SPLIT, STOP_ON_FAILURE
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]
CHECKPOINT_GLOB = "asynchronous/seed-*/checkpoints/*/checkpoint.json"
ROUNDS, CHECKPOINT_EVERY = 1000, 50
"""Enough rounds to last some seconds, so that a test can pause a node before the run ends."""


def power_cut(lab: Lab) -> None:
    lab.power_cut(2)


def pull_cable(lab: Lab) -> None:
    lab.pull_cable(2)


@pytest.mark.exhaustive(reason="its smallest case needs about 11 s of CPU time")
@pytest.mark.parametrize("strike", [power_cut, pull_cable])
def test_run_continues_without_the_nodes_of_a_lost_host(
    strike: Callable[[Lab], None], lab3: Lab, tmp_path: Path
) -> None:
    """The surviving nodes finish. The manifest and all their logs record the lost nodes."""
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    asynchronous = strike is pull_cable
    experiment = endless_experiment(
        asynchronous=asynchronous, rounds=ROUNDS, nodes=6, on_node_failure="continue"
    )
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *SPLIT) as run:
        run.wait_for_first_round(6)
        lost_nodes = set(run.nodes_on("h2"))
        assert 0 < len(lost_nodes) < 6
        with pause_node(lab3, run, 1):
            strike(lab3)
            wait_for("nobody goes on", lambda: "continue without" in run.output, 60)
        manifest = run.wait_until_ended(400)
        assert manifest["state"] == "done", manifest["cause"]
        (job,) = manifest["jobs"]
        assert {loss["node"] for loss in job["lost"]} == lost_nodes
        for loss in job["lost"]:
            assert "host h2" in loss["cause"]
            assert 0 < loss["round"] < ROUNDS
        for node, lines in run.node_events().items():
            if node not in lost_nodes:
                assert (lines[-1]["event"], lines[-1]["reason"]) == ("end", "done")
                assert lines[-1]["round"] == ROUNDS
                assert {line["peer"] for line in lines if line["event"] == "lost"} == lost_nodes
        assert run.metrics("*")[-1]["models"] == 6 - len(lost_nodes)
        assert run.wait_for_exit() == 0, run.output
        assert "Traceback" not in run.output


@pytest.mark.exhaustive(reason="its job must outlast a checkpoint and a power cut")
def test_run_resumes_from_a_checkpoint_on_other_hosts(lab3: Lab, tmp_path: Path) -> None:
    """After a power cut in the second arm, two hosts resume and match an undisturbed run."""
    expected = inline_results(tmp_path / "here", long_experiment(ROUNDS))
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    experiment = long_experiment(ROUNDS, checkpoint_every=CHECKPOINT_EVERY)
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *SPLIT, *STOP_ON_FAILURE) as run:
        run.wait_for_first_round(arm="asynchronous")
        wait_for(
            "the first arm is not done", lambda: run.manifest["jobs"][0]["state"] == "done", START_TIMEOUT_S
        )
        wait_for("no checkpoint", lambda: list(run.run_folder.glob(CHECKPOINT_GLOB)), START_TIMEOUT_S)
        with pause_node(lab3, run, 1, "asynchronous"):
            lab3.power_cut(2)
            assert run.wait_until_ended(60)["state"] == "failed"
        assert run.wait_for_exit() == 4, run.output
        before = read_start_times(run, "synchronous")
        two_hosts = write_hosts(lab3, tmp_path / "two.toml", hosts=(1, 3))
        resumed = run.resume("--hosts", two_hosts, *SPLIT)
        assert resumed.returncode == 0, resumed.stdout
        assert run.results == expected
        assert read_start_times(run, "synchronous") == before, "a finished arm is not run again"
        assert run.manifest["state"] == "done"


def read_start_times(run: Run, arm: str) -> list[float]:
    """Return the start times in the logs of the nodes of ``arm``."""
    logs = sorted(run.run_folder.glob(f"{arm}/seed-*/nodes/*.jsonl"))
    return [read_json_lines(log)[0]["start_unix_s"] for log in logs]
