"""Tests of timelines: closed-form times, and message accounting under link cuts and churn."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.errors import ConfigError
from decentral.messages import MessageInfo, QueueRule
from decentral.network.changing_links import ChangingLinks, create_changing_links
from decentral.network.links import Arrival
from decentral.network.model import NetworkModel
from decentral.network.periods import Period
from decentral.network.timeline import ComputeSchedule, Timeline
from tests.support.link_traffic import N, network_models
from tests.support.scripted_nodes import assert_accounted, count_message_outcomes, make_message_info, network

MS = 1_000_000


def make_timeline(periods: list[Period], model: NetworkModel, regions: Sequence[str] = ()) -> Timeline:
    return Timeline([(f"timeline[{k}]", period) for k, period in enumerate(periods)], model, regions)


def make_links(*periods: dict[str, Any], **network_options: Any) -> ChangingLinks:
    link_timeline = make_timeline(
        [Period(**period) for period in periods],
        network(N, **{"up": 1e-3, "latency_ns": 500, **network_options}),
    )
    return create_changing_links(link_timeline)


def run_timeline(
    changing_links: ChangingLinks, *puts: tuple[int, int, list[MessageInfo]], queue: QueueRule = "backlog"
) -> list[Arrival]:
    """Apply the timeline's changes and ``puts``, and return all arrivals.

    As in the timekeeper, a change is applied before the transfers that end at the same time.
    """
    arrivals: list[Arrival] = []
    events = [(at_ns, 0, None) for at_ns in changing_links.changes_ns]
    events += [(put[0], 1, put) for put in puts]  # type: ignore[misc]
    for at_ns, _, put in sorted(events, key=lambda event: event[:2]):
        while changing_links.next_event() < (at_ns, 1):
            arrivals += changing_links.step()
        if put is None:
            changing_links.change(at_ns, [queue] * N)
        else:
            changing_links.put(at_ns, put[1], put[2], queue=queue)
    while changing_links.next_event()[0] < INFINITE_NS:
        arrivals += changing_links.step()
    assert_accounted(changing_links, [(sender, each) for _, sender, items in puts for each in items])
    return arrivals


ALL_SHARING_MODES = pytest.mark.parametrize(
    "sharing",
    [{"contention": c, "concurrency": k} for c in ("uplink", "both") for k in (1, "all")],
    ids=lambda each: f"{each['contention']}-{each['concurrency']}",
)


@ALL_SHARING_MODES
def test_bandwidth_change_applies_to_a_transfer_in_progress(sharing: dict[str, Any]) -> None:
    """10 kB are sent for 4 ms at 8 Mbit/s, for 4 ms at 4 Mbit/s and for 16 ms at 2 Mbit/s."""
    changing_links = make_links(
        {"from_s": 0.004, "until_s": 0.008, "rate_factor": 0.5},
        {"from_s": 0.008, "nodes": [0], "rate_mbps": 2.0},
        latency_ns=0,
        **sharing,
    )
    (arrival,) = run_timeline(changing_links, (0, 0, [make_message_info(1, 10_000, 0)]))
    assert arrival.at_ns == (4 + 4 + 16) * MS


@ALL_SHARING_MODES
def test_bandwidth_change_can_apply_to_a_single_link(sharing: dict[str, Any]) -> None:
    changing_links = make_links({"nodes": [0], "to": [1], "rate_factor": 0.1}, latency_ns=0, **sharing)
    arrivals = run_timeline(
        changing_links, (0, 0, [make_message_info(1, 1000, 0)]), (50 * MS, 0, [make_message_info(2, 1000, 0)])
    )
    assert [arrival.at_ns for arrival in arrivals] == [10 * MS, 51 * MS]


def test_falling_latency_does_not_reorder_messages() -> None:
    changing_links = make_links({"until_s": 0.002, "latency_ms": 50.0}, latency_ns=MS)
    arrivals = run_timeline(changing_links, (0, 0, [make_message_info(1, 1000, s) for s in range(4)]))
    assert [(each.at_ns, each.item.sequence) for each in arrivals] == [(51 * MS, s) for s in range(4)]


@ALL_SHARING_MODES
def test_cut_transfer_is_resent_and_does_not_block_others(sharing: dict[str, Any]) -> None:
    """Sending 1000 bytes takes 1 ms. The first message is unfinished when its link is cut at 3 ms."""
    changing_links = make_links(
        {"from_s": 0.003, "until_s": 0.1, "nodes": [0], "to": [1], "cut": True}, **sharing
    )
    second, first = run_timeline(
        changing_links, (0, 0, [make_message_info(1, 4000, 0), make_message_info(2, 1000, 1)])
    )
    assert second.item.sequence == 1
    assert second.at_ns == (4 if sharing["concurrency"] == 1 else 2) * MS + 500
    assert first.at_ns == 104 * MS + 500
    assert count_message_outcomes(changing_links)["delivered"] == 2
    assert changing_links.started == {0: [0, 1]}, "its payload is pushed once"


def test_newer_message_replaces_an_interrupted_one() -> None:
    away = {"from_s": 0.003, "until_s": 0.1, "nodes": [1], "away": True}
    puts = [(MS * k, 0, [make_message_info(1, 4000, k)]) for k in (0, 1, 50)]
    backlog, newest = make_links(away), make_links(away)
    assert [arrival.item.sequence for arrival in run_timeline(backlog, *puts)] == [0, 1, 50]
    assert [arrival.item.sequence for arrival in run_timeline(newest, *puts, queue="newest")] == [50]
    assert count_message_outcomes(newest)["dropped_superseded"] == 2


def test_a_region_that_is_cut_off_still_reaches_itself() -> None:
    regions = ["here", "here", "there", "there"]
    cut_timeline = make_timeline([Period(until_s=1.0, nodes=["here"], cut=True)], network(N), regions)
    near, far = [False, False, True, True], [True, True, False, False]
    assert cut_timeline.conditions(0).cut.tolist() == [near, near, far, far]
    assert not cut_timeline.conditions(1).cut.any()
    with pytest.raises(ConfigError, match=r'timeline\[0\].nodes = "her": .* no region .* did you mean here'):
        make_timeline([Period(nodes=["her"], cut=True)], network(N), regions)


def test_compute_time_accounts_for_absences_and_slowdowns() -> None:
    """The node does 10 ns of work.

    It does 4 ns at normal speed, is away until 20 ns, does 3 ns at a third of the speed and the rest at
    normal speed.
    """
    pace = ComputeSchedule(
        [
            Period(from_s=4e-9, until_s=20e-9, away=True),
            Period(from_s=20e-9, until_s=29e-9, compute_factor=3.0),
        ]
    )
    assert pace.duration_ns(0, 10) == 32
    assert pace.duration_ns(0, 4) == 4
    assert pace.duration_ns(10, 1) == 13
    assert ComputeSchedule([Period(from_s=1e-9, away=True)]).duration_ns(0, 2) == INFINITE_NS
    assert ComputeSchedule([Period(compute_factor=0.25)]).duration_ns(7, 10) == 3


@given(
    st.lists(
        st.tuples(st.integers(0, 60), st.integers(1, 40), st.sampled_from([0.25, 1.5, 3.0, None])), max_size=5
    ),
    st.integers(0, 80_000),
    st.integers(1, 80_000),
    st.integers(1, 80_000),
)
def test_splitting_work_changes_its_duration_only_by_rounding(
    spans: list[tuple[int, int, float | None]], at_ns: int, first: int, second: int
) -> None:
    pace = ComputeSchedule(
        [
            Period(from_s=a / 1e6, until_s=(a + d) / 1e6, compute_factor=f or 1.0, away=f is None)
            for a, d, f in spans
        ]
    )
    unsplit_ns, first_ns = pace.duration_ns(at_ns, first + second), pace.duration_ns(at_ns, first)
    split_ns = first_ns + pace.duration_ns(at_ns + first_ns, second)
    assert 0 <= split_ns - unsplit_ns <= 1 + 3 / 0.25, "each part is rounded up, perhaps where work is fast"


SPANS = st.tuples(st.integers(0, 20), st.integers(1, 20)).map(
    lambda span: {"from_s": span[0] / 1e4, "until_s": (span[0] + span[1]) / 1e4}
)
NODES = st.lists(st.integers(0, N - 1), min_size=1, max_size=3, unique=True)
PERIODS = st.lists(
    st.builds(
        lambda span, nodes, to, what: Period(
            **span, nodes=nodes, **({} if to is None or "away" in what else {"to": to}), **what
        ),
        SPANS,
        NODES,
        st.none() | NODES,
        st.sampled_from(
            [{"cut": True}, {"away": True}, {"rate_mbps": 3.0}, {"latency_ms": 0.3}, {"latency_factor": 0.1}]
        ),
    ),
    max_size=5,
)
PUTS = st.lists(
    st.tuples(
        st.integers(0, 4_000_000),
        st.integers(0, N - 1),
        st.lists(
            st.tuples(st.integers(1, N - 1), st.sampled_from([0, 10, 1000]), st.integers(0, 1)), max_size=5
        ),
    ),
    max_size=12,
)


@pytest.mark.slow
@given(network_models(), PERIODS, PUTS, st.sampled_from(["backlog", "newest", "flush"]))
@settings(max_examples=200)
def test_every_message_is_accounted_for(
    model: NetworkModel, periods: list[Period], puts: list[Any], rule: QueueRule
) -> None:
    """In the end, every message has arrived or was dropped, and each pair's messages are in order."""
    # Changing the bandwidth of only some nodes of a host would be refused.
    if any(period.rate_mbps for period in periods):
        model = replace(model, hosts=None)
    changing_links = create_changing_links(make_timeline(periods, model), traced_ns=INFINITE_NS)
    numbered = [
        (
            at_ns,
            sender,
            [MessageInfo((sender + k) % N, b, 10 * p + s, 0, f, 0) for s, (k, b, f) in enumerate(out)],
        )
        for p, (at_ns, sender, out) in enumerate(sorted(puts, key=lambda put: put[0]))
    ]
    arrivals = run_timeline(changing_links, *numbered, queue=rule)
    assert not count_message_outcomes(changing_links)["in_flight"]
    for transfer in changing_links.transfers:
        if transfer.outcome != "aborted" and not model.settings.tcp:  # A connection survives a cut.
            instants = [0, *changing_links.changes_ns]
            last = max(k for k, at_ns in enumerate(instants) if at_ns <= transfer.start_ns)
            ends = [at_ns for at_ns in instants if transfer.start_ns < at_ns <= transfer.end_ns]
            now = [changing_links._timeline.conditions(last + k) for k in range(len(ends) + 1)]
            assert not any(each.cut[transfer.sender, transfer.item.destination] for each in now)
    for i in range(N):
        for j in range(N):
            for f in (0, 1):
                sequences = [
                    a.item.sequence for a in arrivals if (a.sender, a.item[0], a.item[4]) == (i, j, f)
                ]
                assert sequences == sorted(sequences)
    started = [sequence for sent in changing_links.started.values() for sequence in sent]
    assert len(started) == len(set(started))
    assert {arrival.item.sequence for arrival in arrivals} <= set(started)


@pytest.mark.parametrize(
    ("period", "expected_error"),
    [
        (
            {"from_s": 2.0, "until_s": 1.0, "cut": True},
            r"timeline\[0\].until_s = 1.0: the end is not after from_s = 2",
        ),
        ({"nodes": [4], "away": True}, r"timeline\[0\].nodes = 4: .* 4 nodes; .* 0 to 3"),
        ({"nodes": ["ohio"], "away": True}, r'nodes = "ohio": .* no region .*; use node numbers'),
        ({"from_s": 3.0}, r"this period changes nothing"),
        ({"to": [1], "away": True}, r"away = true: this key applies to nodes"),
    ],
)
def test_impossible_periods_are_refused(period: dict[str, Any], expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        make_timeline([Period(**period)], network(N))
