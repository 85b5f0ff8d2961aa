"""Conditions that change over emulated time: bandwidth, latency, outages, compute speed and churn.

A timeline is a list of periods. Each period describes one change, with a start and an end time. The
conditions at any time are computed by applying the periods that are active then to the initial network. So a
checkpoint does not need to store the conditions.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from functools import cache, cached_property, partial
from itertools import chain, islice, pairwise
from math import ceil, inf
from operator import attrgetter, itemgetter
from typing import NamedTuple

import numpy as np

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import ConfigError, format_problem, format_ranges, format_toml_value, suggest_choice
from decentral.network.conditions import Conditions
from decentral.network.contacts import Contacts, RadioBandwidths
from decentral.network.intervals import ActiveIntervals
from decentral.network.link_blocks import Mask
from decentral.network.model import NetworkModel
from decentral.network.periods import (
    EFFECTS,
    NodeSelector,
    Period,
    ResolvedPeriod,
    Stage,
    format_key_location,
)
from decentral.network.server_link import Server

_MAX_PROBLEMS = 10


class TraceGaps(NamedTuple):
    """The times and nodes for which the bandwidth traces of a job have no value.

    Attributes:
        fills: the periods that give these times a bandwidth, each with the location of its value.
        problems: a message for each kind of gap that stays open. Only a stored run may have such gaps.
    """

    fills: Sequence[tuple[str, Period]] = ()
    problems: Sequence[str] = ()


_NO_GAPS = TraceGaps()


class Absence(NamedTuple):
    """An interval in which a node is offline.

    ``returns_with`` says which model the node has when it comes back: its ``"own"`` model, a ``"fresh"``
    initial model, or the model of a ``"neighbor"``.
    """

    from_ns: int
    until_ns: int
    returns_with: str


class ComputeSchedule:
    """The compute speed of one node over time, and the intervals in which the node is offline.

    Args:
        periods: the timeline entries that change this node's speed or take it offline.
        reachable_peers: a function that returns the nodes that this node can reach at a given time.
    """

    def __init__(
        self, periods: Sequence[Period], reachable_peers: Callable[[int], list[int]] = lambda at_ns: []
    ) -> None:
        self.reachable_peers = reachable_peers
        ends = {each.from_ns for each in periods} | {each.until_ns for each in periods}
        times = sorted(ends - {INFINITE_NS} | {0})
        self._segments: list[tuple[int, float]] = []
        self.absences: list[Absence] = []
        intervals = ActiveIntervals([(each.from_ns, each.until_ns) for each in periods])
        # Entry k covers the first k active periods. It has the product of their compute factors, and the last
        # of them that takes the node offline.
        totals: list[tuple[float, Period | None]] = [(1.0, None)]
        for at_ns, until_ns in pairwise([*times, INFINITE_NS]):
            del totals[intervals.move_to(at_ns) + 1 :]
            for index in intervals.active[len(totals) - 1 :]:
                (factor, away), period = totals[-1], periods[index]
                totals.append((factor * period.compute_factor, period if period.away else away))
            factor, away = totals[-1]
            if away:
                continues = self.absences and self.absences[-1].until_ns == at_ns
                began_ns = self.absences.pop().from_ns if continues else at_ns
                self.absences.append(Absence(began_ns, until_ns, away.returns_with))
            self._segments.append((until_ns, inf if away else factor))

    def duration_ns(self, at_ns: int, work_ns: int) -> int:
        """Return how long the node needs for a computation that starts at ``at_ns``.

        ``work_ns`` is the duration at normal speed. The result is longer if the node is slowed down or
        offline in the meantime.
        """
        now_ns, remaining_ns = at_ns, float(work_ns)
        for index in range(bisect_right(self._segments, at_ns, key=itemgetter(0)), len(self._segments)):
            until_ns, factor = self._segments[index]
            if now_ns + remaining_ns * factor <= until_ns:
                return now_ns + ceil(remaining_ns * factor) - at_ns
            remaining_ns -= (until_ns - now_ns) / factor
            now_ns = until_ns
        return INFINITE_NS

    def away_ns(self, from_ns: int, until_ns: int) -> int:
        """Return how long the node is offline between ``from_ns`` and ``until_ns``."""
        absences = self.list_absences(from_ns, until_ns)
        return sum(min(until_ns, each.until_ns) - max(from_ns, each.from_ns) for each in absences)

    def first_absence(self, from_ns: int, until_ns: int) -> Absence | None:
        """Return the node's first offline interval that overlaps ``from_ns`` to ``until_ns``, or None."""
        return next(self.list_absences(from_ns, until_ns), None)

    def list_absences(self, from_ns: int, until_ns: int) -> Iterator[Absence]:
        """Yield the node's offline intervals that overlap ``from_ns`` to ``until_ns``."""
        index = bisect_right(self.absences, from_ns, key=attrgetter("until_ns"))
        while index < len(self.absences) and self.absences[index].from_ns < until_ns:
            yield self.absences[index]
            index += 1


def _add_server(stage: Stage, server: Server) -> Stage:
    """Return ``stage`` with a server. A node can reach the server unless it can reach no other node."""
    apart = stage.cut | np.eye(stage.network.n, dtype=bool)
    cut = np.pad(stage.cut, (0, 1))
    cut[:-1, -1], cut[-1, :-1] = apart.all(axis=1), apart.all(axis=0)
    return Stage(stage.from_s, server.connect(stage.network), cut)


def _spans_in_effect(periods: Sequence[Period]) -> list[tuple[int, int]]:
    """Return the (start, end) in nanoseconds during which each timeline period needs to be applied.

    A period can be skipped while a later period in the list overwrites its values. For example, if period A
    sets a bandwidth from 0 s on and period B sets it again from 10 s on, A is needed only until 10 s. Periods
    that multiply a value by a factor are never shortened.

    This is an optimization. Without it, a file with thousands of open-ended periods would have all of them
    reapplied whenever the network changes.
    """
    reads_earlier = any(period.scales_pairs for period in periods)
    spans, covered = [], dict[object, tuple[int, int]]()
    for period in reversed(periods):
        from_ns, until_ns = period.from_ns, period.until_ns
        has_factor = (period.rate_factor, period.latency_factor) != (1.0, 1.0)
        if not has_factor and not (reads_earlier and period.rate_mbps is not None):
            keys = period.rate_mbps is None, period.latency_ms is None, period.cut, period.away
            kind = period.nodes, period.to, keys
            before_ns, after_ns = covered.get(kind, (0, INFINITE_NS))  # later periods cover all other times
            covered[kind] = (
                max(before_ns, until_ns) if from_ns <= before_ns else before_ns,
                min(after_ns, from_ns) if until_ns >= after_ns else after_ns,
            )
            from_ns, until_ns = max(from_ns, before_ns), min(until_ns, after_ns)
        spans.append((from_ns, until_ns) if from_ns < until_ns else (INFINITE_NS, INFINITE_NS))
    return spans[::-1]


class Timeline:
    """All changes to the network and the nodes during one job.

    Args:
        periods: the changes, each with a start and an end time. They are given in file order, as (location
            for error messages, period) pairs.
        network: the base network, before any period is applied.
        regions: the region of each node, if the network has regions.
        stages: the successive states of the base network, if that network changes by itself. For example, a
            network file can contain a schedule of changes.
        contacts: the times at which nodes are in radio range of each other. With None, all nodes are always
            in range.
        radio: the distance-dependent bandwidths between moving nodes, or None if distance does not matter.
        notes: messages for the user about how the input files were interpreted.
        gaps: the gaps of the bandwidth traces. Their fills apply before all ``periods``.
        server: a server to add to the network, or None. No period selects the server, but a period that
            changes all links of a node also changes its link to the server. Contacts do not limit that link.

    Attributes:
        network: the base network, including the server.
        contacts, radio, notes, gaps: the arguments of these names.
        stages, stages_ns: the states of the base network, including the server, and when each one begins.
        shaping: the periods that change a bandwidth or a latency.
        cutting: the periods that cut links or take nodes offline.
        outage_periods: the periods that take links down, each with its location.
        changes_ns: the sorted times after 0 at which the network conditions change.

    Raises:
        ConfigError: a period has no effect, ends before it starts, or names an unknown node or region.
    """

    def __init__(
        self,
        periods: Sequence[tuple[str, Period]],
        network: NetworkModel,
        regions: Sequence[str] = (),
        stages: Sequence[Stage] = (),
        *,
        contacts: Contacts | None = None,
        radio: RadioBandwidths | None = None,
        notes: Sequence[str] = (),
        gaps: TraceGaps = _NO_GAPS,
        server: Server | None = None,
    ) -> None:
        self._arguments = periods, network, regions, stages
        self._nodes, self._servers = network.n, int(server is not None)
        self.stages = stages or [Stage(0.0, network, np.zeros((network.n, network.n), dtype=bool))]
        self.network = network
        self.contacts = contacts
        self.notes = notes
        self.gaps = gaps
        self.radio = radio
        self._regions = regions
        problems = (each for location, period in periods for each in self._find_problems(location, period))
        if first_problems := list(islice(problems, _MAX_PROBLEMS)):
            raise ConfigError(first_problems)
        periods = [*gaps.fills, *periods]
        if server is not None:
            self.stages = [_add_server(stage, server) for stage in self.stages]
            self.network = network = server.connect(network)
        self.outage_periods = [(location, period) for location, period in periods if period.causes_outage]
        self._periods = [each for _, each in periods]
        self.shaping = self._resolve([each for each in self._periods if each.shapes_traffic])
        self.cutting = self._resolve([each for each in self._periods if each.cut or each.away])
        network_periods = [each for _, each in periods if each.shapes_traffic or each.causes_outage]
        times = {each.from_ns for each in network_periods} | {each.until_ns for each in network_periods}
        self.stages_ns = [round(stage.from_s * NS_PER_S) for stage in self.stages]
        times.update(self.stages_ns, () if contacts is None else contacts.changes_ns)
        times.update(() if radio is None else radio.changes_ns)
        self.changes_ns = sorted(times - {0, INFINITE_NS})
        self._schedules: dict[int, ComputeSchedule | None] = {}

    def with_server(self, server: Server | None) -> Timeline:
        """Return a copy of this timeline whose network has ``server``, if any, as its last member."""
        return Timeline(
            *self._arguments, contacts=self.contacts, radio=self.radio, gaps=self.gaps, server=server
        )

    def compute_schedule(self, node: int) -> ComputeSchedule | None:
        """Return when ``node`` changes its speed or goes offline, or None if it does neither."""
        if node not in self._schedules:
            indices = sorted(chain.from_iterable(self._compute_periods[node]))
            periods = [self._periods[index] for index in indices]
            self._schedules[node] = (
                ComputeSchedule(periods, partial(self.reachable_peers, node)) if periods else None
            )
        return self._schedules[node]

    def list_away_times_s(self, node: int) -> list[float]:
        """Return the times at which ``node`` alternately goes offline and returns."""
        schedule = self.compute_schedule(node)
        absences = () if schedule is None else schedule.absences
        times_ns = [at_ns for absence in absences for at_ns in (absence.from_ns, absence.until_ns)]
        return [at_ns / NS_PER_S for at_ns in times_ns if at_ns < INFINITE_NS]

    @cached_property
    def _compute_periods(self) -> list[list[list[int]]]:
        """For each node, the indices of the periods that change its speed or take it offline, in groups."""
        by_selector: dict[NodeSelector | None, list[int]] = {}
        for index, period in enumerate(self._periods):
            if period.away or period.compute_factor != 1.0:
                by_selector.setdefault(period.nodes, []).append(index)
        groups: list[list[list[int]]] = [[] for _ in range(self.network.n)]
        for selector, indices in by_selector.items():
            for node in np.flatnonzero(self._select_nodes(selector)).tolist():
                groups[node].append(indices)
        return groups

    @cached_property
    def _peer_conditions(self) -> Conditions:
        return Conditions(self)

    def reachable_peers(self, node: int, at_ns: int) -> list[int]:
        """Return the nodes that can exchange messages with ``node`` in both directions at ``at_ns``."""
        self._peer_conditions.move_to(at_ns)
        cut = self._peer_conditions.cut
        reachable = ~(cut[node] | cut[:, node])
        reachable[node] = False
        peers: list[int] = np.flatnonzero(reachable).tolist()
        return peers

    @property
    def sets_bandwidths(self) -> bool:
        """Whether a period or the radio gives a link a finite bandwidth, other than 0 for an outage."""
        return self.radio is not None or any(period.rate_mbps for period in self._periods)

    @property
    def adds_latency(self) -> bool:
        """Whether a period or a later stage of the network gives a link a latency."""
        stages_ns = (stage.network.range_over_links(stage.network.latency_ns) for stage in self.stages)
        return any(period.latency_ms for period in self._periods) or any(map(any, stages_ns))

    @cached_property
    def rejoins_with_neighbor_model(self) -> bool:
        """Whether any node is set to copy a neighbor's model when it comes back online."""
        return any(period.away and period.returns_with == "neighbor" for period in self._periods)

    def conditions(self, changes: int) -> Stage:
        """Return the state of the network after it has changed ``changes`` times. 0 gives the initial state.

        ``changes_ns`` lists the times of the changes. The links of offline nodes count as down. This method
        computes all links. To follow the network through many changes, use ``Conditions``.
        """
        at_ns = self.changes_ns[changes - 1] if changes else 0
        conditions = Conditions(self)
        conditions.move_to(at_ns)
        return Stage(at_ns / NS_PER_S, conditions.network, conditions.cut)

    def _resolve(self, periods: Sequence[Period]) -> list[ResolvedPeriod]:
        """Return ``periods`` with their nodes. Periods that select the same nodes share the masks."""

        @cache
        def select(selector: NodeSelector | None) -> tuple[Mask, frozenset[int]]:
            mask = self._select_nodes(selector)
            return mask, frozenset(np.flatnonzero(mask).tolist())

        select_others = cache(self._select_other_ends)
        unite = cache(frozenset[int].union)
        resolved = []
        for period, span_ns in zip(periods, _spans_in_effect(periods), strict=True):
            nodes, members = select(period.nodes)
            if period.to is None:
                to = select_others(period.nodes)
                ends = cover = members
            else:
                to, peers = select(period.to)
                ends = unite(members, peers)
                cover = min(members, peers, key=len)
            resolved.append(ResolvedPeriod(period, span_ns, nodes, to, ends, cover))
        return resolved

    def _select_nodes(self, selector: Sequence[int | str] | None) -> Mask:
        """Return a mask of the nodes with the given numbers or regions. None selects all nodes."""
        mask = np.full(self._nodes, selector is None)
        for each in selector or ():
            mask[each if isinstance(each, int) else np.array(self._regions) == each] = True
        return np.append(mask, False) if self._servers else mask

    def _select_other_ends(self, selector: Sequence[int | str] | None) -> Mask:
        """Return a mask of the other ends of the links that a period without the key ``to`` affects.

        These are the server and the nodes that ``selector`` does not select. If ``selector`` selects all
        nodes, the period affects all links.
        """
        nodes = self._select_nodes(selector)
        return np.ones_like(nodes) if nodes[: self._nodes].all() else ~nodes

    @cached_property
    def _is_unlimited(self) -> bool:
        return self.network.unlimited

    @cached_property
    def _nodes_by_host(self) -> dict[str, set[int]]:
        nodes: dict[str, set[int]] = {}
        for node, host in enumerate(self.network.hosts or ()):
            nodes.setdefault(host, set()).add(node)
        return nodes

    def _find_problems(self, location: str, period: Period) -> Iterator[str]:
        """Yield an error message for each invalid setting of the timeline entry ``period``."""

        def problem(key: str, expectation: str, advice: str) -> str:
            return format_problem(
                format_key_location(location, key), getattr(period, key), expectation, advice
            )

        n = self.network.n
        if period.until_ns <= period.from_ns:
            yield problem(
                "until_s",
                f"the end is not after from_s = {period.from_s:g}",
                "use a later time, or remove until_s",
            )
        for key in ("nodes", "to"):
            for each in getattr(period, key) or ():
                if isinstance(each, str) and each not in self._regions:
                    advice = suggest_choice(each, set(self._regions)) if self._regions else "use node numbers"
                    yield format_problem(
                        format_key_location(location, key),
                        each,
                        "the network has no region with this name",
                        advice,
                    )
                elif isinstance(each, int) and not 0 <= each < n:
                    yield format_problem(
                        format_key_location(location, key),
                        each,
                        f"there is no such node among the {n} nodes",
                        f"use a number from 0 to {n - 1}",
                    )
        if period.model_fields_set.isdisjoint(EFFECTS):
            advice = "add for example rate_factor = 0.5, cut = true or away = true"
            yield problem("from_s", "this period changes nothing", advice)
        if period.rate_factor not in {0, 1} and period.rate_mbps is None and self._is_unlimited:
            yield problem(
                "rate_factor",
                "the network has unlimited bandwidth, so a factor has no effect",
                "set rate_mbps instead",
            )
        yield from self._find_host_problems(location, period)
        if period.time_factor != 1.0:
            yield problem(
                "time_factor",
                "this key scales the times in a file, but the period has no file",
                "add path, or remove time_factor",
            )
        for key in ("away", "compute_factor"):
            if period.to is not None and getattr(period, key) != Period.model_fields[key].default:
                yield problem(
                    key,
                    'this key applies to nodes, but the key "to" selects links',
                    f'remove "to", or move {key} to a separate period',
                )

    def _find_host_problems(self, location: str, period: Period) -> Iterator[str]:
        """Yield an error message if the timeline entry ``period`` changes the bandwidth of part of a host.

        All nodes on a host share its links, so the entry must list all of these nodes or none.
        """
        if period.to is not None or not period.changes_bandwidth:
            return
        named = {*(period.nodes or ())}
        for host, host_nodes in self._nodes_by_host.items():
            if host not in named and named & host_nodes and not host_nodes <= named:
                problem = (
                    f"the list has only some of the nodes on host {format_toml_value(host)}, "
                    "but all nodes on a host share its links"
                )
                advice = f"list the nodes {format_ranges(host_nodes)}, or use the host's name"
                yield format_problem(format_key_location(location, "nodes"), period.nodes, problem, advice)
