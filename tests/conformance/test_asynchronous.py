"""Invariants of asynchronous algorithms, and the effect of queue rules (algorithms.md 2 to 5)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral import FloatArray
from decentral.clock.inline_scheduler import Scheduler
from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from decentral.messages import Message, Outgoing
from decentral.node.queues import OutQueue
from tests.support.asynchronous_arms import (
    ROUND_S,
    VARIANTS,
    make_network_arm,
    read_message_totals,
    read_transfers,
    star,
)
from tests.support.harness import events, run

each_variant = pytest.mark.parametrize("variant", VARIANTS)


@pytest.mark.slow_repeats
@each_variant
def test_message_is_a_snapshot_of_the_model(
    variant: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A message's values do not change while it is in transit, even though the sender keeps training."""
    name, settings = VARIANTS[variant]
    original_count, deliver = OutQueue.count, Scheduler.deliver
    snapshots: dict[int, tuple[FloatArray, bytes]] = {}
    delays_ns: list[int] = []

    def count(queue: OutQueue, outgoing: list[Outgoing]) -> None:
        for _, message in outgoing:
            snapshots.setdefault(id(message.values), (message.values, message.values.tobytes()))
        original_count(queue, outgoing)

    def delivered(scheduler: Scheduler, node: int, messages: list[Message]) -> None:
        for message in messages:
            values, before = snapshots[id(message.values)]
            assert values is message.values
            assert values.tobytes() == before
            delays_ns.append(scheduler.timekeeper.now_ns - message.time_ns)
        deliver(scheduler, node, messages)

    monkeypatch.setattr(OutQueue, "count", count)
    monkeypatch.setattr(Scheduler, "deliver", delivered)
    slow = star(fast_mbps=10.0, stragglers=4, latency_ms=0.02)
    run(make_network_arm(name, settings, network=slow, rounds=20, train={"lr": 0.1}), tmp_path)
    assert len(delays_ns) > 20
    assert max(delays_ns) > ROUND_S * 1e9, "some messages must be older than a round"


@pytest.mark.parametrize("variant", ["adpsgd", "divshare", "gossip", "swarm"])
def test_nodes_send_only_to_their_neighbors(variant: str, tmp_path: Path) -> None:
    """On a ring of eight nodes, messages use every edge and no other link."""
    name, settings = VARIANTS[variant]
    settings = {**settings, **({"recipients": 2} if name == "divshare" else {})}
    ring = {"topology": {"name": "ring"}, "rounds": 40}
    result = run(make_network_arm(name, settings, **ring), tmp_path)
    used = {
        (line["node"], to)
        for line in events(tmp_path / "network.jsonl")
        if line["event"] == "links"
        for to, enqueued in zip(line["to"], line["made"], strict=True)
        if enqueued
    }
    assert used == {(i, j % 8) for i in range(8) for j in (i - 1, i + 1)}
    evaluations = [line["consensus"] for line in result.metrics if line["event"] == "evaluation"]
    assert evaluations[-1] < evaluations[0] or evaluations[0] == 0


@pytest.mark.parametrize(
    ("name", "topology", "expected_error"),
    [
        ("adpsgd", {"name": "ring"}, "cycle of odd length"),
        ("swarm", {"name": "epidemic", "settings": {"degree": 2}}, "needs a static undirected graph"),
    ],
)
def test_graphs_that_an_algorithm_cannot_use_are_refused(
    name: str, topology: Any, expected_error: str
) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        compose_job(make_network_arm(name, topology=topology, nodes=7), 1)


def test_divshare_has_at_most_as_many_recipients_as_neighbors() -> None:
    ring = {"topology": {"name": "ring"}, "nodes": 7}
    assert compose_job(make_network_arm("divshare", **ring), 1).arm.algorithm.settings["recipients"] == 2
    with pytest.raises(ConfigError, match="2 neighbors to send to; use at most 2"):
        compose_job(make_network_arm("divshare", {"recipients": 3}, **ring), 1)


def get_round_end_times(lines: list[dict[str, Any]]) -> list[float]:
    """Return 0 followed by the end time of each of a node's rounds."""
    return [0.0] + [line["time_s"] for line in lines if line["event"] == "round"]


def count_stale_transfers(folder: Path, nodes: list[list[dict[str, Any]]]) -> int:
    """Count the transfers of round-k messages that start after the sender has finished round k + 1."""
    stale = 0
    for transfer in read_transfers(folder):
        ends = get_round_end_times(nodes[transfer["node"]])
        k, start_s = transfer["tag"], transfer["start_s"]
        assert start_s >= ends[k + 1] - 1e-12, "a transfer started before it was enqueued"
        stale += k + 2 < len(ends) and start_s > ends[k + 2] + 1e-12
    return stale


@pytest.mark.slow
@pytest.mark.parametrize("name", ["divshare", "swift_push", "adpsgd_pingpong", "swift"])
def test_queue_rules_determine_backlog_and_staleness(name: str, tmp_path: Path) -> None:
    """Only the ``backlog`` rule lets the queue grow, and its messages become increasingly stale."""
    unsent, age, stale = {}, {}, {}
    for rule in ["backlog", "flush"] if name == "divshare" else ["backlog", "newest", "flush"]:
        options = {"flush": rule == "flush"} if name == "divshare" else {"queue": rule}
        for rounds in (8, 24):
            folder = tmp_path / f"{rule}-{rounds}"
            result = run(make_network_arm(name, options, network=star(fast_mbps=12.0), rounds=rounds), folder)
            sums = read_message_totals(folder).values()
            assert (sum(each["dropped_flush"] for each in sums) > 20) == (rule == "flush")
            assert rule != "newest" or sum(each["dropped_superseded"] for each in sums) > 20
            unsent[rule, rounds] = sum(each["dropped_end"] for each in sums)
            ages = [each for node in result.column("round", "staleness") for each in node if each is not None]
            age[rule] = np.mean(ages)
            stale[rule] = count_stale_transfers(folder, result.nodes)
    assert unsent["backlog", 24] > 2.5 * unsent["backlog", 8]
    assert stale["backlog"] > 0
    assert stale["flush"] == 0 or name == "adpsgd_pingpong"  # pongs are enqueued on receipt of a ping
    for rule in set(age) - {"backlog"}:
        assert unsent[rule, 24] < 1.5 * unsent[rule, 8]
        assert age["backlog"] > 1.5 * age[rule]


def test_a_straggler_delivers_its_share_of_random_fragments(tmp_path: Path) -> None:
    """With 1/5 of the bandwidth, a node delivers a random 1/5 of its fragments (algorithms.md 2.6)."""
    config = make_network_arm(
        "divshare", {"recipients": 6}, network=star(stragglers=4, sd_mbps=0.0), rounds=40
    )
    run(config, tmp_path)
    shares = {}
    for node, sums in read_message_totals(tmp_path).items():
        shares[node] = (sums["delivered"] + sums["replaced"]) / sums["made"]
    slow, fast = sorted(shares.values())[:4], sorted(shares.values())[4:]
    # A node enqueues 24 fragments of 16 bytes per round. At 12 Mbit/s, it can send 4.7 of them in 5e-5 s.
    assert slow == pytest.approx([4.7 / 24] * 4, abs=0.02)
    assert min(fast) > 0.95
    slow_nodes = sorted(shares, key=shares.__getitem__)[:4]
    begun = [each for each in read_transfers(tmp_path) if each["node"] in slow_nodes]
    assert {each["fragment"] for each in begun} == {0, 1, 2, 3}
    assert len({each["to"] for each in begun}) == 8


@pytest.mark.parametrize("variant", ["divshare", "divshare-resample", "swift_push", "pingpong", "swift"])
def test_nodes_never_wait(variant: str, tmp_path: Path) -> None:
    """No node waits, even with one very slow node and 90% message loss."""
    name, settings = VARIANTS[variant]
    compute = {"time_per_round": ROUND_S, "slow_nodes": 1, "slow_factor": 1000.0, "slow_which": "first"}
    limit = {"time_limit_s": 10 * ROUND_S, "max_rounds": None}
    result = run(
        make_network_arm(name, settings, network=star(message_loss=0.9), compute=compute, run=limit), tmp_path
    )
    rounds = [sum(line["event"] == "round" for line in lines) for lines in result.nodes]
    assert rounds == [0] + [10] * 7
    assert not any(line["wait_s"] for lines in result.nodes for line in lines if line["event"] == "round")


def test_every_ping_is_answered_once_and_no_pong_is(tmp_path: Path) -> None:
    """Each node sends two pings in each of ten rounds. Only superseded or late pings get no answer."""
    run(make_network_arm("adpsgd_pingpong", {"pings": 2}, rounds=10), tmp_path)
    sums = read_message_totals(tmp_path).values()
    answered = sum(each["made"] for each in sums) - 8 * 10 * 2
    assert 8 * 9 * 2 <= answered + sum(each["dropped_superseded"] for each in sums) <= 8 * 10 * 2


def test_epidemic_timeout_averages_the_models_that_have_arrived(tmp_path: Path) -> None:
    """A round lasts compute time plus timeout. Late models count in later rounds (algorithms.md 6)."""
    options = {"timeout_s": ROUND_S / 2}
    result = run(
        make_network_arm("epidemic_timeout", options, network=star(stragglers=4), rounds=10), tmp_path
    )
    ages = []
    for lines in result.nodes:
        rounds = [line for line in lines if line["event"] == "round"]
        assert [line["time_s"] for line in rounds] == pytest.approx([1.5 * ROUND_S * k for k in range(1, 11)])
        ages += [line["staleness"] for line in rounds if line["staleness"] is not None]
    assert 0 < np.mean(ages) < 2


def test_a_node_that_ends_early_counts_with_its_last_model(tmp_path: Path) -> None:
    """A finished node's final model is used in later evaluations, while slower nodes continue."""
    compute = {"time_per_round": ROUND_S, "slow_nodes": 4, "slow_factor": 3.0}
    config = make_network_arm(
        "swift_push", {}, compute=compute, rounds=5, run={"test_after": 4}, train={"lr": 0.1}
    )
    result = run(config, tmp_path)
    for lines in result.nodes:
        *_, curve, end = [line for line in lines if line["event"] == "evaluation"]
        assert end["final"]
        assert curve["time_s"] >= end["time_s"]
        assert curve["test_distance"] == end["test_distance"]
