"""Give the nodes a bandwidth at the times for which their bandwidth traces have no value.

Without this, a gap would have the network's own bandwidth, which is unlimited by default.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from operator import itemgetter
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import format_problem, format_ranges
from decentral.network.model import NetworkModel
from decentral.network.periods import NodeSelector, Period, format_key_location
from decentral.network.timeline import TraceGaps

_Located: TypeAlias = tuple[str, Period]
"""A period with its location, such as ``timeline[0], line 3``."""
_Span: TypeAlias = tuple[int, int]
"""A start and an exclusive end in nanoseconds."""


def find_unlimited_links(network: NetworkModel) -> NDArray[np.bool_]:
    """Return an (n, n) mask of the links between hosts whose bandwidth has no limit."""
    links = np.isinf(network.uplink_bps)[:, None] & ~network.same_host
    if network.settings.contention == "both":
        links &= np.isinf(network.downlink_bps)
    if network.pair_bps is not None:
        links &= np.isinf(network.pair_bps)
    return links


def fill_trace_gaps(
    periods: Sequence[_Located],
    values: Sequence[_Located],
    gaps: Sequence[_Located],
    unlimited: NDArray[np.bool_],
    *,
    regions: Sequence[str],
    limit_s: float | None,
) -> TraceGaps:
    """Return the periods that fill the gaps of a job's bandwidth traces, and the gaps that remain.

    Args:
        periods: all periods of the job.
        values: those of the ``periods`` that are the bandwidths of traces.
        gaps: the times after a value for which its trace has no value, each with the previous bandwidth.
        unlimited: the links that are unlimited without a timeline, with shape (n, n).
        regions: the region of each node, if the network has regions.
        limit_s: the job's time limit.
    """
    # An empty cell may lie within an outage of its own trace, which must not count as a stated bandwidth.
    outages = {id(period) for _, period in values if period.rate_mbps == 0}
    stated = [period for _, period in periods if id(period) not in outages]
    coverage = _Coverage(stated, len(unlimited), regions, limit_s)
    remaining = unlimited.copy()
    for node in np.flatnonzero(remaining.any(axis=1)).tolist():
        if coverage.find_gap(Period(nodes=(node,))) is None:
            remaining[node] = False
    starts = _find_late_starts(values, remaining, coverage)

    fills, problems = list[_Located](), list[str]()
    for location, gap in [*starts, *sorted(gaps, key=lambda each: each[1].from_s)]:
        if (span := coverage.find_gap(gap)) is None:
            continue
        if gap.rate_mbps != 0:
            fills.append((location, gap))
        elif not problems:
            problems.append(_describe_longer_outage(location, span))
    has_limit = (~remaining & unlimited).any(axis=1)
    if nodes := np.flatnonzero(remaining.any(axis=1) & ~has_limit).tolist():
        problems.append(_describe_unlimited_nodes(nodes))
    return TraceGaps(fills, problems)


class _Coverage:
    """The times at which the periods of a timeline give each node a bandwidth, or take it offline."""

    def __init__(
        self, periods: Sequence[Period], n: int, regions: Sequence[str], limit_s: float | None
    ) -> None:
        self._n, self._regions = n, regions
        self._limit_ns = INFINITE_NS if limit_s is None else round(limit_s * NS_PER_S)
        self._spans: dict[NodeSelector | None, list[_Span]] = defaultdict(list)
        for period in periods:
            if period.to is None and (period.rate_mbps is not None or period.away):
                self._spans[period.nodes].append((period.from_ns, period.until_ns))
        self._selectors: list[tuple[NodeSelector | None, ...]] = [()] * n
        for selector in self._spans:
            for node in self.list_nodes(selector):
                self._selectors[node] += (selector,)
        self._merged = cache(self._merge_spans)
        self._groups = cache(self._list_groups)

    def list_nodes(self, selector: NodeSelector | None) -> list[int]:
        """Return the nodes that ``selector`` names. ``Timeline`` reports the names that are unknown."""
        if selector is None:
            return [*range(self._n)]
        numbers = {each for each in selector if isinstance(each, int) and 0 <= each < self._n}
        return sorted(numbers.union(node for node, name in enumerate(self._regions) if name in selector))

    def find_gap(self, period: Period) -> _Span | None:
        """Return a part of ``period`` within the job in which one of its nodes has no bandwidth, or None."""
        # The bandwidth of a node does not replace the bandwidth of a single link.
        groups = [()] if period.to else self._groups(period.nodes)
        for spans in map(self._merged, groups):
            from_ns, until_ns = period.from_ns, period.until_ns
            index = bisect_right(spans, from_ns, key=itemgetter(0))
            if index > 0:
                from_ns = max(from_ns, spans[index - 1][1])
            if index < len(spans):
                until_ns = min(until_ns, spans[index][0])
            if from_ns < min(until_ns, self._limit_ns):
                return from_ns, until_ns
        return None

    def _list_groups(self, selector: NodeSelector | None) -> list[tuple[NodeSelector | None, ...]]:
        """Return the distinct combinations of selectors that name a node of ``selector``."""
        return [*dict.fromkeys(self._selectors[node] for node in self.list_nodes(selector))]

    def _merge_spans(self, selectors: tuple[NodeSelector | None, ...]) -> list[_Span]:
        merged: list[_Span] = []
        for from_ns, until_ns in sorted(span for each in selectors for span in self._spans[each]):
            if merged and from_ns <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], until_ns)
            else:
                merged.append((from_ns, until_ns))
        return merged


def _find_late_starts(
    values: Sequence[_Located], unlimited: NDArray[np.bool_], coverage: _Coverage
) -> list[_Located]:
    """Return the time before the first value of each ``unlimited`` node or link, with that value.

    The links that have a value are removed from ``unlimited``.
    """
    starts = []
    for location, value in _list_first_values(values):
        nodes = coverage.list_nodes(value.nodes)
        selections: list[dict[str, tuple[int, ...]]] = []
        if value.to is None:
            selections.append({"nodes": tuple(node for node in nodes if unlimited[node].any())})
            unlimited[nodes] = False
        else:
            others = coverage.list_nodes(value.to)
            for node in nodes:
                ends = tuple(other for other in others if unlimited[node, other] or unlimited[other, node])
                selections.append({"nodes": (node,), "to": ends})
                unlimited[node, others] = unlimited[others, node] = False
        for selection in selections:
            if value.from_ns > 0 and all(selection.values()):
                start = Period(rate_mbps=value.rate_mbps)
                starts.append((location, start.model_copy(update={**selection, "until_s": value.from_s})))
    return starts


def _list_first_values(values: Sequence[_Located]) -> Iterator[_Located]:
    """Yield the first value for each selection of nodes in the order of time, and then for each of links."""
    seen = set()
    # Among simultaneous values, the last one in the timeline applies.
    for location, value in sorted(reversed(values), key=lambda each: (bool(each[1].to), each[1].from_s)):
        if (value.nodes, value.to) not in seen:
            seen.add((value.nodes, value.to))
            yield location, value


def _describe_longer_outage(location: str, span: _Span) -> str:
    from_s, until_s = (f"{time_ns / NS_PER_S:.12g}" for time_ns in span)
    time = f"after {from_s} s" if span[1] == INFINITE_NS else f"from {from_s} to {until_s} s"
    problem = f"the trace has no bandwidth {time}, so this outage may or may not include that time"
    advice = "give that time a bandwidth in the file, or in another [[timeline]] entry with rate_mbps"
    return format_problem(format_key_location(location, "rate_mbps"), 0, problem, advice)


def _describe_unlimited_nodes(nodes: list[int]) -> str:
    named = f"node{'s' * (len(nodes) > 1)} {format_ranges(nodes)}"
    problem = f"no bandwidth trace covers {named}, whose bandwidth would be unlimited"
    advice = (
        'give every node a trace, or limit the network, as in network = { name = "star", fast_mbps = 100 }'
    )
    return format_problem("timeline.nodes", nodes, problem, advice)
