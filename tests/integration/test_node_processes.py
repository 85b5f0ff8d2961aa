"""Mosaic and DivShare run with a process per node, and send their payloads over ZeroMQ.

These tests must stay in the quick tier, so that ``tests/run.sh`` notices a broken worker or transport.
"""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.run_folder.folder import JobFolder
from tests.support.asynchronous_arms import make_network_arm, read_message_totals
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import run
from tests.support.resumed_runs import read_reproducible_output


@pytest.mark.parametrize("algorithm", ["mosaic", "divshare"])
def test_nodes_on_two_hosts_match_the_inline_executor(algorithm: str, tmp_path: Path) -> None:
    """The job uses two hosts, because the nodes of a single host would use shared memory instead."""
    arm = make_network_arm(algorithm)
    processes = tmp_path / "processes"
    inline = tmp_path / "inline"
    with closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor:
        result = run(arm, processes, executor=executor)
    run(arm, inline)

    pids = {log[0]["pid"] for log in result.nodes}
    assert len(pids - {os.getpid()}) == arm.nodes
    assert {host for host, nodes in result.outcome.placement.items() if nodes} == {"h1", "h2"}
    totals = read_message_totals(processes)
    assert all(totals[node]["delivered_bytes"] > 0 for node in range(arm.nodes))
    assert read_reproducible_output(JobFolder(processes)) == read_reproducible_output(JobFolder(inline))
