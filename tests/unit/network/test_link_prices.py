"""Tests of ``network.sharing_tolerance``: its bounds, its accuracy, its cost, and where it is shown."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings

from decentral import INFINITE_NS, NS_PER_S
from decentral.checkpoint.file_format import decode, encode
from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.plan import describe_networks
from decentral.launch.plan.study import Study
from decentral.network import tcp
from decentral.network.bandwidth_sharing import Flow
from decentral.network.link_prices import LinkPrices
from decentral.network.links import Links
from decentral.network.model import NetworkModel
from decentral.network.network_log import describe_network
from decentral.results.reading.read import read_run
from decentral.results.reporting.setup_tables import list_emulation_facts
from tests.support.harness import list_note_texts, make_algorithm_arm
from tests.support.link_traffic import OPERATIONS, Put, messages_to, network_models, run_operations, run_puts
from tests.support.scripted_nodes import make_message_info, network
from tests.support.synthetic_run import SyntheticArm, SyntheticRun
from tests.support.wire_units import MBPS, MS, wire_bits

AUTHORS: dict[str, Any] = {"tcp": True, "contention": "both", "concurrency": "all"}


def draw_network(rng: random.Random, n: int, **fixed: Any) -> NetworkModel:
    """Draw bandwidths from an outage to unlimited. Acknowledgments alone fill the slowest links."""
    mbps = rng.choice([[60], [12, 60], [0.1, 12, 60, 1000, math.inf], [2e-6, 60, math.inf]])
    up, down = ([rng.choice(mbps) * MBPS for _ in range(n)] for _ in range(2))
    pair = [[rng.choice([5, 30, math.inf]) * MBPS for _ in range(n)] for _ in range(n)]
    return network(n, up=up, down=down, pair=rng.choice([None, pair]), tcp=True, **fixed)


def assert_rates_are_feasible(model: NetworkModel, flows: list[Flow], tolerance: float) -> None:
    """Assert that no link is overloaded, and that each flow is at its limit or uses a link that is full."""
    owner = model.link_owner
    senders = owner[[flow.sender for flow in flows]]
    receivers = owner[[flow.item.destination for flow in flows]]
    rates = np.array([flow.rate for flow in flows])
    sent, received = np.bincount(senders, rates, model.n), np.bincount(receivers, rates, model.n)
    used = (sent + tcp.ACK_FRACTION * received) / model.uplink_bps
    if model.settings.contention == "both":
        used = np.maximum(used, (received + tcp.ACK_FRACTION * sent) / model.downlink_bps)
    assert used.max() <= 1 + tolerance + 1e-9
    for flow, i, j in zip(flows, senders, receivers, strict=True):
        limit = tcp.MAX_BPS
        if model.pair_bps is not None:
            limit = min(limit, model.pair_bps[flow.sender, flow.item.destination])
        assert 0 < flow.rate <= limit
        assert flow.rate * (1 + tolerance) >= limit or max(used[i], used[j]) >= 1 - tolerance - 1e-9


@pytest.mark.parametrize(
    "seed", [*range(24), *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(24, 200))]
)
def test_loads_stay_within_the_tolerance_and_every_bit_is_sent(seed: int) -> None:
    """Start bursts and single transfers, abort some and change the network, and integrate the rates."""
    rng, n = random.Random(seed), 8
    tolerance = rng.choice([0.005, 0.02, 0.1])
    fixed = {"contention": rng.choice(["both", "both", "uplink"]), "hosts": rng.choice([None, "aabbcdea"])}
    model = draw_network(rng, n, **fixed)
    prices, now_ns, order = LinkPrices(model, tolerance), 0, 0
    unsent: dict[Flow, float] = {}
    latest_rates: dict[Flow, float] = {}

    def run_until(until_ns: int) -> None:
        nonlocal now_ns
        while now_ns < until_ns:
            while prices.next_ns() == now_ns:
                if (flow := prices.pop()) is not None:
                    bits = unsent.pop(flow)
                    if flow.start_ns < now_ns:  # otherwise, no bandwidth limits the transfer
                        assert -latest_rates[flow] * 2 / NS_PER_S - 1e-3 <= bits <= 1e-3
            if prices.next_ns() == now_ns + 1 and prices.state()["_unbalanced"]:
                assert prices.pop() is None
            if unsent:
                assert_rates_are_feasible(model, [*unsent], tolerance)
            next_ns = min(until_ns, prices.next_ns())
            for flow in unsent:
                unsent[flow] -= flow.rate * (next_ns - now_ns) / NS_PER_S
                latest_rates[flow] = flow.rate
            now_ns = next_ns

    for action in ["burst", *rng.choices(["burst", "start", "start", "abort", "change"], k=10)]:
        if action == "abort" and unsent:
            aborted = rng.choice([*unsent])
            prices.abort(now_ns, aborted)
            del unsent[aborted]
        elif action == "change":
            model = draw_network(rng, n, **fixed)
            prices.update_limits(now_ns, model)
        else:
            for _ in range(25 if action == "burst" else 1):
                i, j = rng.sample(range(n), 2)
                order += 1
                started = Flow(
                    i, make_message_info(j, 1, order), order, now_ns, rng.choice([0, 800, 1e5, 1e6])
                )
                unsent[started] = started.remaining
                prices.add(now_ns, started)
        run_until(now_ns + rng.choice([0, 1, MS, 100 * MS]))
    model = network(n, up=60 * MBPS, down=60 * MBPS, tcp=True, **fixed)
    prices.update_limits(now_ns, model)
    run_until(now_ns + 100 * NS_PER_S)
    assert (unsent, prices.next_ns()) == ({}, INFINITE_NS)


@pytest.mark.parametrize("count", [1, 2, 7, 100])
@pytest.mark.parametrize("direction", ["from one node", "to one node"])
def test_a_burst_on_an_idle_link_shares_it_equally(count: int, direction: str) -> None:
    model = network(count + 1, up=60 * MBPS, down=60 * MBPS, sharing_tolerance=0.02, **AUTHORS)
    pairs = [(0, j) if direction == "from one node" else (j, 0) for j in range(1, count + 1)]
    puts = [Put(0, i, messages_to(j, nbytes=10_000, first=k)) for k, (i, j) in enumerate(pairs)]
    _, arrivals = run_puts(model, *puts)
    expected_ns = count * wire_bits(10_000) / 60e6 * NS_PER_S
    assert [arrival.at_ns for arrival in arrivals] == pytest.approx([expected_ns] * count, rel=0.005)


def test_rates_are_proportionally_fair() -> None:
    """The flow that crosses both full links gets 1/3 of a link, where max-min fairness would give it 1/2."""
    up, down = [60 * MBPS, *[math.inf] * 3], [math.inf, 60 * MBPS, math.inf, math.inf]
    prices = LinkPrices(network(4, up=up, down=down, **AUTHORS), 0.001)
    flows = [
        Flow(i, make_message_info(j, 1, 0), k, 0, 1e6) for k, (i, j) in enumerate([(0, 1), (0, 2), (3, 1)])
    ]
    for flow in flows:
        prices.add(0, flow)
    assert prices.pop() is None
    assert [flow.rate for flow in flows] == pytest.approx([20e6, 40e6, 40e6], rel=0.003)


def list_round(n: int, nbytes: int = 36_000) -> Iterator[Put]:
    """Yield the puts of one round, in which each node sends to 6 random nodes at its own time."""
    rng = random.Random(1)
    for i in range(n):
        receivers = [(i + k) % n for k in rng.sample(range(1, n), 6)]
        yield Put(i * MS // n, i, messages_to(*receivers, nbytes=nbytes))


def build_star(n: int, **settings: Any) -> NetworkModel:
    """Return the authors' network, with every second node 5 times slower."""
    bandwidths = [60 * MBPS, 12 * MBPS] * (n // 2)
    return network(n, up=bandwidths, down=bandwidths, latency_ns=2 * MS, **AUTHORS, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("nbytes", [1000, 360_000])
def test_arrival_times_are_close_to_those_of_exact_sharing(nbytes: int) -> None:
    exact, approximate = (
        np.array([each.at_ns for each in run_puts(build_star(16, **extra), *list_round(16, nbytes))[1]])
        for extra in ({}, {"sharing_tolerance": 0.02})
    )
    assert approximate[-1] == pytest.approx(exact[-1], rel=0.02)
    assert approximate.mean() == pytest.approx(exact.mean(), rel=0.01)


@pytest.mark.slow
def test_work_per_message_does_not_grow_with_the_network(monkeypatch: pytest.MonkeyPatch) -> None:
    set_rate, changes = Flow.set_rate, []

    def count_change(flow: Flow, now_ns: int, rate: float) -> None:
        changes[-1] += 1
        set_rate(flow, now_ns, rate)

    monkeypatch.setattr(Flow, "set_rate", count_change)
    for n in 20, 200:
        changes.append(0)
        run_puts(build_star(n, sharing_tolerance=0.02), *list_round(n))
    assert 0 < changes[1] / 200 < 1.5 * changes[0] / 20


@pytest.mark.slow
def test_results_do_not_depend_on_checkpoints_or_on_looking_at_the_next_event() -> None:
    model = build_star(8, sharing_tolerance=0.02)
    plain, disturbed = Links(model), Links(model)
    for put in list_round(8):
        plain.put(0, put.sender, put.items, queue="backlog")
        disturbed.put(0, put.sender, put.items, queue="backlog")
        disturbed.next_event()
    while plain.next_event()[0] < INFINITE_NS:
        state, disturbed = decode(b"".join(encode(disturbed.state()))), Links(model)
        disturbed.restore(state)
        assert disturbed.next_event() == plain.next_event()
        assert disturbed.step() == plain.step()
    assert disturbed.next_event()[0] == INFINITE_NS


@pytest.mark.slow
@given(network_models(), OPERATIONS)
@settings(max_examples=50)
def test_messages_are_accounted_for_with_all_other_settings(model: Any, operations: list[Any]) -> None:
    model = replace(model, settings=replace(model.settings, tcp=True, sharing_tolerance=0.02))
    links, _ = run_operations(model, operations)
    assert not [*links.messages_in_flight()]


def test_a_tolerance_without_tcp_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"network\.sharing_tolerance = 0.02.*network\.tcp = true"):
        network(4, sharing_tolerance=0.02)


def compose_star_job(nodes: int, **settings: Any) -> Any:
    """Return a DivShare job in which each node sends 60 messages per round."""
    star = {"name": "star", "settings": AUTHORS | settings}
    arm = make_algorithm_arm(
        "divshare", {"recipients": 6}, nodes=nodes, fragments={"count": 10}, network=star
    )
    return compose_job(arm, 1)


@pytest.mark.parametrize(
    ("nodes", "settings", "transfers"),
    [
        (200, {}, "12,000"),
        (1000, {"concurrency": 1}, "1,000"),
        (60, {}, None),
        (200, {"concurrency": 1}, None),
        (200, {"incoming": 2}, None),
        (200, {"tcp": False}, None),
        (200, {"sharing_tolerance": 0.01}, None),
    ],
)
def test_the_setting_is_suggested_for_many_transfers(
    nodes: int, settings: dict[str, Any], transfers: str | None
) -> None:
    job = compose_star_job(nodes, **settings)
    notes = list_note_texts(Study(Experiment(name="test", arms=(job.arm,)), [job]))
    suggestions = [note for note in notes if note.startswith("network.sharing_tolerance")]
    assert [f" {transfers} simultaneous" in note for note in suggestions] == ([True] if transfers else [])


def test_the_plan_and_the_log_mention_only_the_approximation() -> None:
    exact, approximate = compose_star_job(8), compose_star_job(8, sharing_tolerance=0.02)
    assert "approximate" not in describe_networks([exact])[0]
    assert "approximate bandwidth sharing (tolerance 2 %)" in describe_networks([approximate])[0]
    assert "sharing_tolerance" not in describe_network(exact.world.network, [])
    assert describe_network(approximate.world.network, [])["sharing_tolerance"] == 0.02


def test_the_report_mentions_the_approximation(tmp_path: Path) -> None:
    links = {"name": "star", "settings": {"tcp": True, "sharing_tolerance": 0.02}}
    arms = (SyntheticArm(name="a", settings={"network": links}),)
    run = read_run(SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run"))
    assert dict(list_emulation_facts(run))["bandwidth sharing"] == "approximate (tolerance 2 %)"


def test_a_rounding_error_in_the_traffic_does_not_keep_the_correction_running() -> None:
    prices = LinkPrices(network(3, up=MBPS, down=MBPS, tcp=True, contention="both"), 0.02)
    flows = [Flow(0, make_message_info(j, 1, j), j, 0, 1e6) for j in (1, 2)]
    for flow in flows:
        prices.add(0, flow)
    prices._traffic[0] += 2e6
    assert prices.pop() is None
    assert [flow.rate for flow in flows] == pytest.approx([5e5, 5e5], rel=0.02)
