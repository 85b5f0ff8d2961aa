"""The incrementally updated state of random timelines equals a plain computation of every link."""

from __future__ import annotations

import random
import tracemalloc
from dataclasses import replace
from itertools import permutations
from math import inf

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.network.changing_links import create_changing_links
from decentral.network.conditions import Conditions
from decentral.network.contacts import Contacts, Path, RadioBandwidths
from decentral.network.packets import PacketFlows
from decentral.network.periods import Period, Stage
from decentral.network.server_link import Server
from decentral.network.timeline import Timeline
from tests.support.scripted_nodes import make_message_info, network
from tests.support.tiers import mark_exhaustive

N = 9
MS = 1_000_000
END_MS = 40
RATES_MBPS = (4.0, 900.0), (100.0, 30.0)
EFFECTS = [
    {"away": True},
    {"cut": True},
    {"rate_mbps": 0.0},
    {"rate_mbps": 70.0},
    {"rate_mbps": 300.0, "rate_factor": 0.7},
    {"rate_factor": 0.0},
    {"rate_factor": 0.3},
    {"latency_ms": 0.7},
    {"latency_factor": 1.37},
    {"latency_ms": 0.1, "latency_factor": 0.3, "rate_factor": 1.9},
]


class World:
    """A random network with random periods, and the plain rules for the state of one link."""

    def __init__(self, seed):
        rng = self.rng = random.Random(seed)
        self.hosts = rng.choice([None, None, [f"host{node // 2}" for node in range(N)]])
        self.settings = {
            "contention": rng.choice(["both", "uplink"]),
            "loss": rng.choice([0.0, 0.01]),
            "jitter_ms": rng.choice([0.0, 0.1]),
        }
        self.stages = [self._draw_stage(0), self._draw_stage(25)][: rng.choice([1, 1, 2])]
        effects = rng.sample(EFFECTS, rng.randint(1, len(EFFECTS)))
        self.periods = [self._draw_period(rng.choice(effects)) for _ in range(rng.randint(1, 20))]
        self.server = rng.choice([None, Server(5e8, 6e8, 1000)])
        self.contacts = None
        if rng.random() < 0.3:
            self.contacts = [(*self._draw_span(), *rng.sample(range(N), 2)) for _ in range(40)]
        self.speeds = None  # Node i starts at 5 i meters, and moves at this speed in m/s.
        if rng.random() < 0.3:
            self.speeds = [rng.uniform(-100, 100) for _ in range(N)]

    def _draw_span(self):
        return [MS * each for each in sorted(self.rng.sample(range(END_MS), 2))]

    def _draw_stage(self, from_ms):
        numbers = np.random.default_rng(self.rng.getrandbits(32))
        model = network(
            N,
            up=numbers.uniform(0.01, 0.1, N),
            down=numbers.uniform(0.01, 0.1, N),
            pair=self.rng.choice([None, numbers.uniform(0.01, 0.1, (N, N))]),
            latency_ns=self.rng.choice([12345, numbers.integers(1, MS, (N, N))]),
            hosts=self.hosts,
            **self.settings,
        )
        return Stage(from_ms / 1000, model, numbers.random((N, N)) < 0.05)

    def _draw_period(self, effect):
        rng = self.rng
        from_ns, until_ns = self._draw_span()
        keys = {"from_s": from_ns / 1e9, "until_s": rng.choice([None, until_ns / 1e9, until_ns / 1e9])}
        nodes = rng.sample(range(N), rng.choice([1, 1, 1, 2, 6]))
        if "away" not in effect and rng.random() < 0.4:
            keys["to"] = rng.sample(range(N), rng.choice([1, 1, 3]))
        elif self.hosts:
            nodes = [node for node in range(N) if node // 2 == nodes[0] // 2]
        return Period(nodes=None if rng.random() < 0.05 else nodes, **keys, **effect)

    def build_timeline(self):
        contacts = radio = None
        if self.contacts:
            columns = np.array(self.contacts).T
            contacts = Contacts(N, columns[:2], columns[2:], "")
        if self.speeds:
            ends = enumerate(self.speeds)
            paths = [Path(np.array([[0, 5 * i, 0], [0.04, 5 * i + 0.04 * speed, 0]])) for i, speed in ends]
            radio = RadioBandwidths(paths, RATES_MBPS, 100.0, 0.04)
        periods = [("timeline", period) for period in self.periods]
        extras = {"contacts": contacts, "radio": radio, "server": self.server}
        return Timeline(periods, self.stages[0].network, stages=self.stages, **extras)

    def compute_link(self, stage, at_ns, i, j):
        """Return whether a link is cut and broken, and its upload, download, pair limit and latency."""
        base = stage.network
        up, down, latency_ns = base.uplink_bps[i], base.downlink_bps[j], float(base.latency_ns[i, j])
        pair = inf if base.pair_bps is None else base.pair_bps[i, j]
        has_pairs = base.pair_bps is not None or self.speeds is not None
        is_cut, is_broken = stage.cut[i, j], False
        if self.speeds and N not in (i, j):
            distance_m = abs(5 * (i - j) + (self.speeds[i] - self.speeds[j]) * min(at_ns / 1e9, 0.04))
            pair = min(pair, 1e6 * next(mbps for up_to_m, mbps in RATES_MBPS if distance_m <= up_to_m))
        if self.contacts and N not in (i, j):
            is_broken = not any(a <= at_ns < b and {i, j} == {*ends} for a, b, *ends in self.contacts)
        for period in self.periods:
            if not round(period.from_s * 1e9) <= at_ns < round((period.until_s or 1) * 1e9):
                continue
            nodes = set(period.nodes or range(N))
            to = set(period.to or (each for each in range(N + 1) if len(nodes) == N or each not in nodes))
            is_between = (i in nodes and j in to) or (j in nodes and i in to)
            is_broken |= period.away and (i in nodes or j in nodes)
            is_cut |= period.cut and is_between
            if is_between and period.latency_ms is not None:
                latency_ns = period.latency_ms * 1e6
            if is_between:
                latency_ns *= period.latency_factor
            if period.rate_mbps is None and period.rate_factor == 1:
                continue
            if period.to is None:
                up = apply_rate(period, up) if i in nodes else up
                down = apply_rate(period, down) if j in nodes else down
                if has_pairs and period.rate_mbps is None and nodes & {i, j}:
                    pair = apply_rate(period, pair)
            else:
                has_pairs = True
                if is_between:
                    pair = apply_rate(
                        period, min(pair, up, down if base.settings.contention == "both" else inf)
                    )
        return is_cut or is_broken or 0 in (up, down, pair), is_broken, up, down, pair, latency_ns

    def compute_state(self, timeline, at_ns):
        """Return the matrices of the cut and of the broken links, and the network."""
        stage = [each for each in timeline.stages if round(each.from_s * 1e9) <= at_ns][-1]
        n = stage.network.n
        values = np.ones((n, n, 6))
        for i, j in permutations(range(n), 2):
            values[i, j] = self.compute_link(stage, at_ns, i, j)
        cut, broken, up, down, pair, latency_ns = np.moveaxis(values, 2, 0)
        model = replace(
            stage.network,
            uplink_bps=up.max(axis=1),
            downlink_bps=down.max(axis=0),
            pair_bps=np.maximum(pair, 1.0),
            latency_ns=np.rint(latency_ns),
        )
        return cut == 1, broken == 1, model


def apply_rate(period, bps):
    if period.rate_factor == 0:
        return 0.0
    return (bps if period.rate_mbps is None else period.rate_mbps * 1e6) * period.rate_factor


def list_links(matrix, n):
    """Return the entries of ``matrix`` besides its diagonal. None stands for no limits."""
    return np.broadcast_to(inf if matrix is None else matrix, (n, n))[~np.eye(n, dtype=bool)].tolist()


@pytest.mark.slow_repeats
@pytest.mark.parametrize("first_seed", mark_exhaustive(range(0, 100, 4), except_for=range(0, 24, 4)))
def test_conditions_equal_a_computation_from_scratch(first_seed):
    for seed in range(first_seed, first_seed + 4):
        world = World(seed)
        timeline = world.build_timeline()
        n = timeline.network.n
        conditions = Conditions(timeline)
        was_cut, was_broken, before = world.compute_state(timeline, 0)
        for at_ms in [*range(END_MS), *world.rng.choices(range(END_MS), k=10)]:
            previous = conditions.network
            conditions.move_to(at_ms * MS)
            cut, broken, model = world.compute_state(timeline, at_ms * MS)
            masks = {
                "cut": cut,
                "broken": broken,
                "is_back": was_cut & ~cut,
                "is_reset": broken & ~was_broken,
            }
            for name, mask in masks.items():
                assert list_links(getattr(conditions, name), n) == list_links(mask, n), (seed, at_ms, name)
            for name in ("pair_bps", "latency_ns", "round_trip_ns", "transfer_cap_bps"):
                actual, expected = getattr(conditions.network, name), getattr(model, name)
                assert list_links(actual, n) == list_links(expected, n), (seed, at_ms, name)
            assert conditions.network.uplink_bps.tolist() == model.uplink_bps.tolist()
            assert conditions.network.downlink_bps.tolist() == model.downlink_bps.tolist()
            assert list_links(previous.pair_bps, n) == list_links(before.pair_bps, n)
            assert {*np.nonzero(was_cut & ~cut)[0]} <= conditions.list_reconnected_senders()
            assert all(conditions.changed_nodes & {*link} for link in np.argwhere(cut != was_cut))
            was_cut, was_broken, before = cut, broken, model


def test_lookup_finds_the_connections_of_a_node():
    links = create_changing_links(Timeline([], network(N, tcp=True, concurrency="all")))
    pairs = random.Random(1).sample([*permutations(range(N), 2)], 50)
    for sequence, (sender, receiver) in enumerate(pairs):
        links.put(0, sender, [make_message_info(receiver, 10_000, sequence)], queue="backlog")
    packets: PacketFlows = links._packets
    for nodes in ({0}, {3, 8}):
        rows = packets.find_connections(nodes)
        assert rows.tolist() == [row for row, pair in enumerate(pairs) if nodes & {*pair}]
        flows = packets.select_unreceived(rows, np.tri(N, dtype=bool))
        assert [flow.item.sequence for flow in flows] == [
            row for row in rows if pairs[row][0] > pairs[row][1]
        ]


@pytest.mark.parametrize("tcp", [False, True])
def test_change_of_one_node_or_link_builds_no_matrix(tcp):
    n = 600
    periods = []
    for node, effect in enumerate(EFFECTS):
        times = {"from_s": 0.001 * (node + 1), "until_s": 0.001 * (node + 4)}
        periods.append(("node", Period(nodes=[node], **times, **effect)))
        if "away" not in effect:
            periods.append(("link", Period(nodes=[node + 20], to=[n - 1], **times, **effect)))
    timeline = Timeline(periods, network(n, tcp=tcp, loss=0.01), server=Server(1e9, 1e9, None))
    links = create_changing_links(timeline)
    rules = ["backlog"] * (n + 1)
    tracemalloc.start()
    try:
        for at_ns in links.changes_ns:
            links.change(at_ns, rules)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < n * n


def test_latency_that_would_overflow_is_refused():
    timeline = Timeline([("timeline", Period(latency_ms=8e7, latency_factor=1e6))], network(2))
    with pytest.raises(ConfigError, match="latency too long"):
        Conditions(timeline)
