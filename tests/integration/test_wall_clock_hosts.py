"""Wall-clock jobs on two hosts: results, link emulation and the fidelity check."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from decentral.clock.wall_clock import NOT_TRUSTWORTHY, TRUSTWORTHY
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from tests.support.asynchronous_arms import make_network_arm, read_message_totals, star
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import arm, events, run

pytestmark = pytest.mark.slow

LATENCY_S = 0.01
SLOW = star(stragglers=2, sd_mbps=0.0, fast_mbps=0.2, latency_ms=LATENCY_S / 2 * 1e3)
"""A network on which a message of a few hundred bytes takes milliseconds."""
ROUNDS = 5


@pytest.fixture
def two() -> Iterator[ClusterExecutor]:
    executor = ClusterExecutor(make_loopback_hosts(2), LocalStarter())
    yield executor
    executor.close()


@pytest.mark.alone
def test_synchronous_results_are_bit_identical_to_emulated_time(two: ClusterExecutor, tmp_path: Path) -> None:
    """All messages pass through slow links, but synchronous results do not depend on timing."""
    tables = {"network": SLOW, "compute": {"time_per_round": 1e-5}}
    limits = {"max_rounds": ROUNDS, "test_after": 2}
    hosts = run(arm(**tables, run={**limits, "clock": "wall"}), tmp_path / "hosts", executor=two)
    inline = run(arm(**tables, run=limits), tmp_path / "inline")
    assert hosts.models.tobytes() == inline.models.tobytes()
    assert hosts.column("round", "train_loss") == inline.column("round", "train_loss")
    finals = [[losses[-1] for losses in each.column("evaluation", "test_loss")] for each in (hosts, inline)]
    assert finals[0] == finals[1]
    for key in ("received", "aggregated", "made", "made_bytes"):
        assert hosts.column("end", key) == inline.column("end", key), key
    # A late node may end before its last messages have left, so compare the final accounts of the job.
    assert read_message_totals(tmp_path / "hosts") == read_message_totals(tmp_path / "inline")
    # Wall-clock time cannot beat emulated time, except that each host starts its clock only when it learns
    # that all hosts are ready.
    for real, emulated in zip(hosts.column("end", "time_s"), inline.column("end", "time_s"), strict=True):
        assert emulated[0] > ROUNDS * LATENCY_S
        assert real[0] >= emulated[0] - LATENCY_S
        if not hosts.outcome.distrust:
            assert real[0] < emulated[0] + ROUNDS * LATENCY_S


def test_asynchronous_accounts_and_fidelity(two: ClusterExecutor, tmp_path: Path) -> None:
    """Every message is accounted for once, although sender and receiver are on different hosts."""
    data = {"name": "tests.support.slow_task:Leisurely", "partition": {"name": "iid"}}
    run_ = {"clock": "wall"}
    settings = make_network_arm("divshare", {"recipients": 3}, rounds=16, data=data, network=SLOW, run=run_)
    hosts = run(settings, tmp_path, executor=two)
    assert hosts.column("end", "reason") == [["done"]] * settings.nodes
    totals = read_message_totals(tmp_path)
    assert len(totals) == settings.nodes
    assert all(each["delivered"] > 0 for each in totals.values())
    fidelity = json.loads((tmp_path / "fidelity.json").read_text(encoding="utf-8"))
    # All nodes reported on enough messages, so there is a verdict. Which one depends on this machine.
    assert fidelity["verdict"] == (NOT_TRUSTWORTHY if fidelity["reasons"] else TRUSTWORTHY)
    assert hosts.outcome.distrust == tuple(fidelity["reasons"])
    assert events(tmp_path / "network.jsonl")[-1]["reason"] == "done"
