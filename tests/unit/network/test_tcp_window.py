"""Tests of the maximum TCP window against closed-form transfer times."""

from __future__ import annotations

import math
from typing import Any

import pytest

from decentral import INFINITE_NS
from decentral.errors import ConfigError
from decentral.launch.plan.advice.window_notes import describe_window_limit
from decentral.launch.plan.compose import compose_job
from decentral.network.changing_links import create_changing_links
from decentral.network.transfer_times import find_transfer_range_s
from tests.support.harness import make_algorithm_arm
from tests.support.link_traffic import N, Put, run_puts
from tests.support.scripted_nodes import make_message_info, network
from tests.support.wire_units import MBPS, MS, S, wire_bits

WINDOW = 3 * 2**20
LONG_FAT: dict[str, Any] = {"up": 1000 * MBPS, "latency_ns": 100 * MS, "tcp": True}
"""A network with 1 Gbit/s and a round-trip time of 200 ms, so a bandwidth-delay product of 25 MB."""


def arrival_s(*sizes: int, **settings: Any) -> list[float]:
    """Return the arrival times of messages with the given sizes from node 0 to node 1."""
    items = [make_message_info(1, nbytes, sequence) for sequence, nbytes in enumerate(sizes)]
    _, arrivals = run_puts(network(N, **{**LONG_FAT, **settings}), Put(0, 0, items))
    return [arrival.at_ns / S for arrival in arrivals]


@pytest.mark.parametrize("window", [3 * 1448, 45 * 1448, 2896 * 1448])
@pytest.mark.parametrize("up", [1000 * MBPS, math.inf])
def test_a_connection_carries_one_window_per_round_trip(window: int, up: float) -> None:
    """The windows hold whole packets."""
    (short,), (long,) = (arrival_s(count * window, tcp_window_bytes=window, up=up) for count in (10, 50))
    assert long - short == pytest.approx(40 * 0.2, rel=0.01)


def test_400_megabytes_with_and_without_the_limit() -> None:
    """Slow start sends 255 x 10 packets in eight round trips, after which the window is at its maximum."""
    windows, rest = divmod(wire_bits(400_000_000) - 255 * 10 * 1514 * 8, wire_bits(WINDOW))
    expected_s = (8 + windows) * 0.2 + rest / 1e9 + 0.1
    assert arrival_s(400_000_000) == pytest.approx([expected_s], rel=0.015)
    assert round(expected_s, 1) == 26.7
    assert arrival_s(400_000_000, tcp_window_bytes="unlimited") == pytest.approx([5.4], rel=0.05)


@pytest.mark.parametrize(("nbytes", "up"), [(3_000_000, 1000 * MBPS), (40_000_000, 100 * MBPS)])
def test_no_effect_on_small_messages_or_slow_links(nbytes: int, up: float) -> None:
    assert arrival_s(nbytes, up=up, tcp_window_bytes=WINDOW) == pytest.approx(
        arrival_s(nbytes, up=up, tcp_window_bytes="unlimited"), abs=1e-6
    )


def test_each_connection_has_its_own_window() -> None:
    model = network(N, concurrency="all", tcp_window_bytes=WINDOW, **LONG_FAT)
    _, arrivals = run_puts(model, Put(0, 0, [make_message_info(j, 400_000_000, j) for j in (1, 2, 3)]))
    assert [arrival.at_ns / S for arrival in arrivals] == pytest.approx([26.7] * 3, rel=0.015)


def test_the_limit_holds_when_latency_rises_during_a_transfer() -> None:
    """The bandwidth is the bottleneck during the first second, and the window afterwards."""
    periods = [{"until_s": 1.0, "latency_ms": 0.0}]
    star = {"fast_mbps": 1000.0, "latency_ms": 50.0, "tcp": True, "tcp_window_bytes": WINDOW}
    timeline = compose_job(
        make_algorithm_arm("gossip", network={"name": "star", "settings": star}, timeline=periods), 1
    ).world.timeline
    assert timeline is not None
    links = create_changing_links(timeline)
    links.put(0, 0, [make_message_info(1, 400_000_000, 0)], queue="backlog")
    arrivals = []
    while links.next_event()[0] < S:
        arrivals += links.step()
    links.change(S, ["backlog"] * 8)
    while links.next_event()[0] < INFINITE_NS:
        arrivals += links.step()
    remaining_bytes = 400e6 - 125e6 * 1448 / 1514
    (arrival,) = arrivals
    assert 1 <= arrival.at_ns / S / (1 + remaining_bytes / WINDOW * 0.2) < 2


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"up": 20 * MBPS},
        {"up": math.inf},
        {"down": 100 * MBPS, "contention": "both", "latency_ns": 10 * MS},
        {"pair": 420 * MBPS, "latency_ns": 68 * MS},
        {"tcp_window_bytes": 50_000, "overhead_ms": 30.0},
        {"tcp": False, "overhead_bytes": 1_000_000},
    ],
    ids=str,
)
@pytest.mark.parametrize("nbytes", [25_000, 20_000_000])
def test_the_stated_time_of_a_model_equals_its_emulation_on_an_open_connection(nbytes, settings):
    """A long message opens the window, and the model follows after a pause."""
    model = network(N, **{**LONG_FAT, "tcp_slow_start_after_idle": False, **settings})
    opening = Put(0, 0, [make_message_info(1, 60_000_000, 0)])
    _, (_, arrival) = run_puts(model, opening, Put(1000 * S, 0, [make_message_info(1, nbytes, 1)]))
    assert find_transfer_range_s(model, nbytes) == pytest.approx([arrival.at_ns / S - 1000] * 2, rel=0.02)


def test_the_stated_times_pair_each_bandwidth_with_its_own_latency():
    latency_ns = [[0, 1 * MS, 900 * MS], [1 * MS, 0, 50 * MS], [900 * MS, 50 * MS, 0]]
    model = network(3, up=[8 * MBPS, 1 * MBPS, 8 * MBPS], latency_ns=latency_ns)
    assert find_transfer_range_s(model, 100_000) == pytest.approx([0.1 + 0.001, 0.1 + 0.9])
    assert find_transfer_range_s(model, 100_000, server=1) == pytest.approx([0.1 + 0.001, 0.8 + 0.05])


@pytest.mark.parametrize(
    ("algorithm", "links", "parameters", "expected"),
    [
        ("dpsgd", {}, 10**6, "193 of its 420"),  # 3 MiB with headers in 136 ms
        ("fedavg", {}, 10**6, "193 of its 420"),
        ("dpsgd", {"fast_mbps": 240.0}, 10**6, None),
        ("dpsgd", {"tcp_window_bytes": "unlimited"}, 10**6, None),
        ("dpsgd", {"tcp": False}, 10**6, None),
        ("dpsgd", {}, 700_000, None),
        ("mosaic", {}, 10**6, None),  # Its fragments go over seven links.
    ],
)
def test_a_note_names_the_window_if_it_limits_a_link(algorithm, links, parameters, expected):
    star = {"name": "star", "settings": {"fast_mbps": 420.0, "latency_ms": 34.0, "tcp": True, **links}}
    data = {"name": "quadratic", "settings": {"d": parameters}}
    notes = describe_window_limit(compose_job(make_algorithm_arm(algorithm, network=star, data=data), 1))
    assert len(notes) == bool(expected)
    assert all(expected in note and "network.tcp_window_bytes" in note for note in notes)


def test_a_window_without_tcp_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"network\.tcp_window_bytes = 65536.*network\.tcp is false"):
        network(N, tcp_window_bytes=65_536)
