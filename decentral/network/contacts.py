"""Compute when moving nodes are within radio range of each other.

Nodes move from point to point in straight lines at constant speed. The times at which two nodes enter and
leave each other's range are computed exactly, without time steps. The results are bit-identical on all
processors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, NamedTuple, TypeAlias

import numpy as np
from annotated_types import Gt, Le
from numpy.typing import NDArray

from decentral import INFINITE_NS, NS_PER_S, IntArray
from decentral.errors import ConfigError, format_number, format_problem
from decentral.network.model import BPS_PER_MBPS, Rate

Meters = Annotated[float, Gt(0), Le(1e9)]
RatesByDistance: TypeAlias = tuple[tuple[Meters, Rate], ...]
"""Pairs of a maximum distance in meters and the bandwidth in Mbit/s up to that distance."""

Floats: TypeAlias = NDArray[np.float64]
_Integers: TypeAlias = NDArray[np.int64]
_WINDOWS = 256
"""The number of time windows by which contacts are indexed, so that a lookup scans only a few contacts."""
MAX_POINTS = 30_000_000
"""The limit on the total number of path points times the number of nodes.

The time needed to find the contacts grows with this product.
"""
MAX_CONTACTS = 100_000
"""The limit on the number of contacts. Each contact adds two network changes that the job must process."""


class Path(NamedTuple):
    """The movement of one node.

    The node stays at the first point until that point's time, and stays at the last point after reaching it.

    Attributes:
        points: an array of shape (k, 3) with k > 0. Each row has a time in seconds, and x and y in meters.
            The times increase.
        absences: the start and end of each interval in which the node is offline, in seconds.
    """

    points: Floats
    absences: Sequence[tuple[float, float]] = ()


class Contacts:
    """The time intervals in which pairs of nodes are in range of each other.

    Args:
        n: the number of nodes.
        spans_ns: the start and end of each contact, with shape (2, k).
        pairs: the two nodes of each contact, with shape (2, k).
        summary: a sentence that describes the contacts to the user.

    Attributes:
        changes_ns: the times at which a contact starts or ends.
    """

    def __init__(self, n: int, spans_ns: _Integers, pairs: _Integers, summary: str) -> None:
        self.summary = summary
        self.changes_ns = set(spans_ns.ravel().tolist())
        self._n = n
        from_ns, until_ns = spans_ns
        self._window_ns = max(self.changes_ns - {INFINITE_NS}, default=0) // _WINDOWS + 1
        begins_ns = self._window_ns * np.arange(_WINDOWS)
        masks = ((from_ns < now_ns + self._window_ns) & (now_ns < until_ns) for now_ns in begins_ns)
        self._windows = [(spans_ns[:, mask], pairs[:, mask]) for mask in masks]
        order = np.argsort(spans_ns, axis=None)
        self._events_ns = spans_ns.ravel()[order]
        self._event_nodes = np.tile(pairs[0], 2)[order]

    def out_of_range(
        self, at_ns: int, nodes: IntArray | slice = slice(None), size: int | None = None
    ) -> NDArray[np.bool_]:
        """Return the rows ``nodes`` of the (n, n) mask of the pairs that are out of range at ``at_ns``.

        A ``size`` above n adds further members to the mask, such as a server. They are always in range.
        """
        (from_ns, until_ns), pairs = self._windows[min(at_ns // self._window_ns, _WINDOWS - 1)]
        i, j = pairs[:, (from_ns <= at_ns) & (at_ns < until_ns)]
        members = np.arange(size or self._n)
        selected = members[nodes]
        apart: NDArray[np.bool_] = (selected[:, None] < self._n) & (members < self._n)
        rows = np.full(len(members), -1)
        rows[selected] = np.arange(len(selected))
        for node, peer in ((i, j), (j, i)):
            is_selected = rows[node] >= 0
            apart[rows[node[is_selected]], peer[is_selected]] = False
        return apart

    def find_changed_nodes(self, before_ns: int, at_ns: int) -> set[int]:
        """Return one node of each contact that starts or ends between two times, given in any order."""
        first, last = np.searchsorted(self._events_ns, sorted((before_ns, at_ns)), side="right")
        return {*self._event_nodes[first:last].tolist()}


class RadioBandwidths:
    """The bandwidth between moving nodes, which depends on their distance.

    Args:
        paths: the path of each node.
        rates_mbps: pairs of a maximum distance and a bandwidth. The last distance must equal ``range_m``.
        range_m: the radio range. Nodes that are farther apart have no link.
        until_s: the time until which to compute the bandwidths.

    Attributes:
        changes_ns: the sorted times at which a bandwidth changes.

    Raises:
        ConfigError: the distances do not increase up to ``range_m``, or there are too many points or
            contacts.
    """

    def __init__(
        self, paths: Sequence[Path], rates_mbps: RatesByDistance, range_m: float, until_s: float
    ) -> None:
        up_to_m = [each_m for each_m, _ in rates_mbps]
        if up_to_m != sorted({*up_to_m}) or up_to_m[-1:] != [range_m]:
            expectation = (
                f"the distances must increase, and the last distance must equal range_m = {range_m:g}"
            )
            advice = f"write for example [[{range_m / 2:g}, 50.0], [{range_m:g}, 10.0]]"
            raise ConfigError(format_problem("mobility.rates_mbps", rates_mbps, expectation, advice))
        self._n = len(paths)
        *nearer, (_, self._farthest_mbps) = rates_mbps
        self._nearer = [(find_contacts(paths, each_m, until_s), mbps) for each_m, mbps in reversed(nearer)]
        self.changes_ns = sorted({at_ns for in_range, _ in self._nearer for at_ns in in_range.changes_ns})

    def bandwidths_at(
        self, at_ns: int, nodes: IntArray | slice = slice(None), size: int | None = None
    ) -> Floats:
        """Return the rows ``nodes`` of the (n, n) matrix of bandwidths at ``at_ns``, in bit/s.

        A ``size`` above n adds further members to the matrix, such as a server. They have no limit.
        """
        is_node = np.arange(size or self._n) < self._n
        is_radio = is_node[nodes, None] & is_node
        mbps = np.full(is_radio.shape, self._farthest_mbps)
        for in_range, nearer_mbps in self._nearer:
            mbps[~in_range.out_of_range(at_ns, nodes, size)] = nearer_mbps
        return np.where(is_radio, mbps * BPS_PER_MBPS, np.inf)

    def find_changed_nodes(self, before_ns: int, at_ns: int) -> set[int]:
        """Return one node of each pair whose bandwidth changes between two times, given in any order."""
        return {node for each, _ in self._nearer for node in each.find_changed_nodes(before_ns, at_ns)}


def find_contacts(paths: Sequence[Path], range_m: float, until_s: float) -> Contacts:
    """Find the contacts of moving nodes: the intervals in which two nodes are at most ``range_m`` apart.

    Only the first ``until_s`` seconds are searched. A contact that still exists at ``until_s`` is treated as
    lasting forever. A node has no contacts while it is offline.

    Raises:
        ConfigError: the paths have too many points or contacts to emulate in a reasonable time.
    """
    n = len(paths)
    check_point_count(n, sum(len(path.points) for path in paths))
    spans, pairs = [np.zeros((2, 0))], [np.zeros((2, 0), dtype=np.int64)]
    online = _OnlineIntervals(paths, until_s)
    count = 0
    for i in range(n - 1):
        span, other_indices = _find_spans_in_range(
            paths[i].points, [path.points for path in paths[i + 1 :]], range_m
        )
        span, pair = (
            np.clip(span, 0.0, until_s),
            np.stack([np.full(len(other_indices), i), i + 1 + other_indices]),
        )
        for side in (0, 1):
            span, origin = online.intersect(span, pair[side])
            pair = pair[:, origin]
        spans.append(span)
        pairs.append(pair)
        count += span.shape[1]
        if count > MAX_CONTACTS:
            problem = (
                f"the nodes have more than {MAX_CONTACTS:,} contacts in {until_s:g} s, which would take "
                "too long to emulate"
            )
            raise ConfigError(f"{problem}; use fewer nodes, a shorter run.time_limit_s or slower nodes")
    all_s = np.hstack(spans)
    durations_s = all_s[1] - all_s[0]
    mean_in_range = 2 * durations_s.sum() / online.total_s if count else 0
    period = "while it is online" if any(path.absences for path in paths) else "over time"
    summary = f"on average {period}, a node has {format_number(mean_in_range, 2)} other nodes in range"
    if count:
        summary += (
            f"; half of the {count:,} contacts last longer than {format_number(np.median(durations_s))} s"
        )
    if any(start_s > 0 and end_s >= until_s for path in paths for start_s, end_s in path.absences):
        summary += "; nodes that have left the trace still count in the metrics, with their last models"
    all_ns = np.rint(all_s * NS_PER_S).astype(np.int64)
    all_ns[1, all_ns[1] >= round(until_s * NS_PER_S)] = INFINITE_NS
    return Contacts(n, all_ns, np.hstack(pairs), summary)


class _OnlineIntervals:
    """The intervals in which each node is online during the first ``until_s`` seconds.

    Attributes:
        total_s: the total online time of all nodes.
    """

    def __init__(self, paths: Sequence[Path], until_s: float) -> None:
        intervals = []
        for node, path in enumerate(paths):
            back_s = 0.0
            for leaves_s, returns_s in sorted([*path.absences, (until_s, np.inf)]):
                if back_s < leaves_s <= until_s:
                    intervals.append((node, back_s, leaves_s))
                back_s = max(back_s, returns_s)
        nodes, from_s, to_s = np.array(intervals, dtype=np.float64).reshape(-1, 3).T
        self.total_s = float((to_s - from_s).sum())
        # numpy orders complex numbers by real part, then by imaginary part: here by node, then by time.
        self._starts, self._ends = nodes + 1j * from_s, nodes + 1j * to_s

    def intersect(self, spans: Floats, nodes: _Integers) -> tuple[Floats, _Integers]:
        """Cut time spans down to the parts in which a node is online.

        Args:
            spans: the start and end of each time span, with shape (2, k).
            nodes: for each span, the node that must be online.

        Returns:
            The start and end of each remaining part, and the index of the span from which each part came.
        """
        first = np.searchsorted(self._ends, nodes + 1j * spans[0], side="right")
        beyond = np.searchsorted(self._starts, nodes + 1j * spans[1])
        counts = np.where(spans[0] < spans[1], beyond - first, 0)
        origin = np.repeat(np.arange(len(nodes)), counts)
        interval = np.arange(len(origin)) + (beyond - np.cumsum(counts))[origin]
        from_s = np.maximum(spans[0, origin], self._starts.imag[interval])
        to_s = np.minimum(spans[1, origin], self._ends.imag[interval])
        return np.stack([from_s, to_s]), origin


def check_point_count(n: int, points: int) -> None:
    """Raise ``ConfigError`` if the movement paths of ``n`` nodes have too many ``points`` in total.

    With too many points, it would take minutes to compute when the nodes are in range of each other.
    """
    if n * points > MAX_POINTS:
        problem = f"the paths of the {n} nodes have {points:,} points, which is too many to find contacts"
        advice = f"use fewer nodes, a shorter run.time_limit_s, or at most {MAX_POINTS // n:,} points"
        raise ConfigError(f"{problem}; {advice}")


def _find_spans_in_range(path: Floats, others: Sequence[Floats], range_m: float) -> tuple[Floats, _Integers]:
    """Find the time spans in which one moving node is within ``range_m`` of other moving nodes.

    ``path`` is the path of the one node, and ``others`` has the paths of the other nodes. Between two turns,
    both nodes of a pair move in straight lines. So the time at which their distance equals ``range_m`` is the
    root of a quadratic equation. All pairs are solved in one vectorized pass.

    Returns:
        Two arrays. The first has the start and end of each span, with shape (2, k). The second has the other
            node of each span, as an index into ``others``.
    """
    lengths = [len(points) for points in others]
    turns = np.vstack(others)
    path_index = np.concatenate(
        [np.repeat(np.arange(len(others)), lengths), np.repeat(np.arange(len(others)), len(path))]
    )
    times = np.concatenate([turns[:, 0], np.tile(path[:, 0], len(others))])
    order = np.lexsort((times, path_index))
    path_index, times = path_index[order], times[order]
    last = np.cumsum(lengths)[path_index] - 1
    passed = np.clip(np.cumsum(order < len(turns)) - 1, last + 1 - np.take(lengths, path_index), last)
    passed_on_path = np.clip(np.searchsorted(path[:, 0], times, side="right") - 1, 0, None)
    x, y = _interpolate(
        path, passed_on_path, np.minimum(passed_on_path + 1, len(path) - 1), times
    ) - _interpolate(turns, passed, np.minimum(passed + 1, last), times)
    excess = x * x + y * y - range_m * range_m
    near = excess <= 0
    dx, dy = np.diff(x), np.diff(y)
    squared, along = dx * dx + dy * dy, x[:-1] * dx + y[:-1] * dy
    discriminant = along * along - squared * excess[:-1]
    before, after, starts_next_path = near[:-1], near[1:], path_index[:-1] != path_index[1:]
    # The nodes are out of range at both ends of the segment, but come into range in between.
    passes = ~before & ~after & ~starts_next_path & (discriminant > 0) & (along < 0) & (-along < squared)
    ends = []
    for sign, crosses in (
        (-1, after & (~before | starts_next_path)),
        (1, before & (~after | starts_next_path)),
    ):
        segments = np.flatnonzero(crosses | passes)
        root, moved = np.sqrt(np.maximum(discriminant[segments], 0.0)), np.maximum(squared[segments], 1e-300)
        fraction = np.clip((sign * root - along[segments]) / moved, 0.0, 1.0)
        crossing_s = times[segments] + fraction * (times[segments + 1] - times[segments])
        ends.append(np.where(starts_next_path[segments], sign * np.inf, crossing_s))
        if sign < 0:
            other_indices = path_index[segments + 1]
    if near[0]:
        ends[0], other_indices = np.append(-np.inf, ends[0]), np.append(path_index[0], other_indices)
    return np.stack([ends[0], np.append(ends[1], np.inf) if near[-1] else ends[1]]), other_indices


def _interpolate(points: Floats, from_index: _Integers, to_index: _Integers, times: Floats) -> Floats:
    """Return the positions (x, y) at ``times`` by linear interpolation, with shape (2, k).

    Each row of ``points`` is (time, x, y). Position i lies between the rows ``from_index[i]`` and
    ``to_index[i]``.
    """
    (from_s, *start), (until_s, *end) = points[from_index].T, points[to_index].T
    fraction = np.clip((times - from_s) / np.where(until_s > from_s, until_s - from_s, 1.0), 0.0, 1.0)
    return np.stack(
        [
            start_value + fraction * (end_value - start_value)
            for start_value, end_value in zip(start, end, strict=True)
        ]
    )
