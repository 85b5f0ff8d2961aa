"""Runs with ``network=real`` on emulated hosts: traffic accounting and reports."""

from __future__ import annotations

import csv
from pathlib import Path

import pytest

from decentral.results.reading.read import read_run
from decentral.results.reporting.setup_tables import list_emulation_facts
from tests.lab.experiments import digits_experiment
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import Run
from tests.support.asynchronous_arms import read_message_totals

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
REAL = ("--set", "network=real")
FLOODING = """
name = "flooding"
nodes = 3
data = { name = "quadratic", d = 50000 }
train = { mode = "none", lr = 0.1, batch = 1, local_steps = 1 }
compute.time_per_round = 0.5
run = { max_rounds = 6, save_models = false }
algorithm = { name = "divshare", recipients = 2 }
fragments.count = 20
"""
"""In each round, a node enqueues 40 fragments of 10 kB."""


def test_a_flush_drops_the_fragments_that_the_link_could_not_send(lab3: Lab, tmp_path: Path) -> None:
    """At 2 Mbit/s, at most 75 of the 240 fragments can leave. None may hide in a socket's buffer."""
    for i in (1, 2, 3):
        lab3.shape_traffic(i, 2.0)
    with Run(tmp_path / "run", FLOODING, "--hosts", write_hosts(lab3, tmp_path / "hosts.toml"), *REAL) as run:
        assert run.wait_for_exit(300) == 0, run.output
        ends = [lines[-1] for lines in run.node_events("*").values()]
    assert len(ends) == 3
    for end in ends:
        assert 6 < end["sent"] <= 25 * end["time_s"] + 4
        unfinished = 240 - end["sent"] - end["dropped"]
        assert 0 <= unfinished <= 2, (
            "at the end, at most one transfer to each of the two peers is in progress"
        )


@pytest.mark.exhaustive(reason="it trains four jobs in real time on three hosts")
def test_comparison_on_slow_links_reports_traffic_and_time_to_target(lab3: Lab, tmp_path: Path) -> None:
    """The experiment has a target, so that the summary includes the time to reach it."""
    text = "target = 0.2\nseeds = [1, 2]\n" + digits_experiment(rounds=30)
    for i in (1, 2, 3):
        lab3.shape_traffic(i, 20.0, 20.0)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    with Run(tmp_path / "run", text, "--hosts", hosts, *REAL, report=True) as run:
        assert run.wait_for_exit(300) == 0, run.output
        assert {job["state"] for job in run.manifest["jobs"]} == {"done"}
        jobs = [run.run_folder / job["folder"] for job in run.manifest["jobs"]]
        rows = list(csv.DictReader((run.run_folder / "summary.csv").read_text(encoding="utf-8").splitlines()))
    assert all(sum(each["delivered"] for each in read_message_totals(job).values()) > 0 for job in jobs)
    assert all(float(row["bytes_per_node"]) > 0 for row in rows)
    facts = dict(list_emulation_facts(read_run(run.run_folder)))
    assert facts["contention"] == "determined by the real network between the hosts"
    assert facts["compute"] == "as measured (wall-clock time)", "training must take wall-clock time"
    assert all(float(row["time_to_target"]) > 0 for row in rows if row["row"] == "arm")
