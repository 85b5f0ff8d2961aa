"""The parts of a timeline: its periods, and the states of a network that changes by itself."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple, TypeAlias

import numpy as np
from annotated_types import Ge, Gt, Le
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, Field

from decentral import INFINITE_NS, NS_PER_S
from decentral.files.text import FileName
from decentral.network.link_blocks import Mask
from decentral.network.model import MAX_MBPS, Milliseconds, NetworkModel

Seconds = Annotated[float, Ge(0), Le(1e9)]
Factor = Annotated[float, Ge(1e-6), Le(1e6)]
NodeSelector: TypeAlias = Annotated[tuple[int | str, ...], Field(min_length=1, strict=False)]
"""A list of node numbers, and of region names if the network has regions."""
EFFECTS = ("rate_mbps", "rate_factor", "latency_ms", "latency_factor", "compute_factor", "cut", "away")
"""The keys of a period that change the network or the nodes."""
MAX_PERIODS = 1_000_000
"""The maximum number of periods that one file may add to a job."""


class Period(BaseModel):
    """Each ``[[timeline]]`` table changes the network or the nodes for a period of emulated time.

    The period starts at ``from_s`` and ends just before ``until_s``. If periods overlap, their factors are
    multiplied. If overlapping periods set the same value, the period that comes later in the file wins.

    Args:
        from_s: The emulated time at which the change starts, in seconds.
        until_s: The emulated time at which the change ends, in seconds. By default, the change lasts until
            the job ends.
        nodes: The nodes that this ``[[timeline]]`` entry affects, as node numbers or region names. The
            default is all nodes.
        to: The nodes at the other end of the affected links. If you set ``to``, only the links between
            ``nodes`` and ``to`` change. If you omit ``to``, a new bandwidth applies to each node's total
            upload and download bandwidth. A cut or a new latency then applies between ``nodes`` and the
            remaining nodes, or to all links if every node is selected.
        rate_mbps: The bandwidth of the affected links, in Mbit/s. It applies in both directions. The value 0
            is an outage, like ``cut = true``.
        rate_factor: The factor by which the bandwidth of the affected links is multiplied. The value 0 is an
            outage.
        latency_ms: The one-way latency of the affected links, in milliseconds.
        latency_factor: The factor by which the latency of the affected links is multiplied.
        compute_factor: The factor by which the training time of ``nodes`` is multiplied. For example, with 2,
            training takes twice as long.
        cut: If true, the affected links are down. With packets, a transfer in progress pauses. With flows, it
            starts again from the beginning when the link is back.
        away: If true, the nodes listed in ``nodes`` are offline. Offline nodes do not communicate or train.
        returns_with: The model that a node has when it comes back online after ``away = true``. With ``own``,
            the node keeps its model and continues where it stopped. With ``fresh``, the node restarts from
            the initial model. With ``neighbor``, the node requests the model of a random reachable node.
        path: The path of a file from which to read the timeline. The file can be a table of timeline entries,
            a bandwidth trace, a contact list or a device trace (docs/reference/traces.md).
            A ``[[timeline]]`` entry with ``path`` may set only two more keys: ``nodes`` and ``time_factor``.
        time_factor: The factor by which all times in the timeline file (``path``) are multiplied. For
            example, 0.5 replays the file twice as fast.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False, defer_build=True)

    from_s: Seconds = 0.0
    until_s: Annotated[float, Gt(0), Le(1e9), Field(examples=[120.0])] | None = None
    nodes: Annotated[NodeSelector, Field(examples=[[0, 1]])] | None = None
    to: Annotated[NodeSelector, Field(examples=[[2, 3]])] | None = None
    rate_mbps: Annotated[float, Ge(0), Le(MAX_MBPS), Field(examples=[10.0])] | None = None
    rate_factor: Annotated[float, Ge(0), Le(1e6)] = 1.0
    latency_ms: Annotated[Milliseconds, Field(examples=[50.0])] | None = None
    latency_factor: Factor = 1.0
    compute_factor: Factor = 1.0
    cut: bool = False
    away: bool = False
    returns_with: Literal["own", "fresh", "neighbor"] = "own"
    path: FileName | None = None
    time_factor: Factor = 1.0

    @property
    def from_ns(self) -> int:
        """The start of the period in nanoseconds."""
        return round(self.from_s * NS_PER_S)

    @property
    def until_ns(self) -> int:
        """The exclusive end of the period in nanoseconds, or ``INFINITE_NS`` if it never ends."""
        return INFINITE_NS if self.until_s is None else round(self.until_s * NS_PER_S)

    @property
    def causes_outage(self) -> bool:
        """Whether the period takes any links down, including the links of offline nodes."""
        return self.cut or self.away or self.rate_mbps == 0 or self.rate_factor == 0

    @property
    def shapes_traffic(self) -> bool:
        """Whether the period changes any bandwidth or latency."""
        return self.changes_bandwidth or self.changes_latency

    @property
    def changes_bandwidth(self) -> bool:
        """Whether the period sets or multiplies any bandwidth."""
        return self.rate_mbps is not None or self.rate_factor != 1.0

    @property
    def changes_latency(self) -> bool:
        """Whether the period sets or multiplies any latency."""
        return self.latency_ms is not None or self.latency_factor != 1.0

    @property
    def limits_pairs(self) -> bool:
        """Whether the period changes the bandwidth of selected links, rather than of nodes."""
        return self.to is not None and self.changes_bandwidth

    @property
    def scales_pairs(self) -> bool:
        """Whether the period has a rate factor for selected links, which depends on earlier periods."""
        return self.to is not None and self.rate_factor != 1.0


def format_key_location(location: str, key: str) -> str:
    """Return the location of a timeline entry's setting ``key``, for use in an error message.

    ``location`` says where the entry is. The result is ``<location>, column <key>`` if the entry is a line in
    a table file, and ``<location>.<key>`` if the entry is in the experiment file.
    """
    return f"{location}, column {key}" if ", line " in location else f"{location}.{key}"


class Stage(NamedTuple):
    """The state of the network from ``from_s`` until the next change.

    Attributes:
        from_s: the emulated time at which this state begins, in seconds.
        network: the bandwidths and latencies.
        cut: which links are down, with shape (n, n).
    """

    from_s: float
    network: NetworkModel
    cut: NDArray[np.bool_]


class ResolvedPeriod(NamedTuple):
    """A period that changes the network, with the nodes that it selects.

    Attributes:
        period: the timeline entry.
        span_ns: the start and the end of the time in which the period needs to be applied.
        nodes: a mask of the period's ``nodes``.
        to: a mask of the other ends of the links that the period affects.
        ends: the nodes that the keys ``nodes`` and ``to`` select.
        cover: a set of nodes that has at least one end of each affected link.
    """

    period: Period
    span_ns: tuple[int, int]
    nodes: Mask
    to: Mask
    ends: frozenset[int]
    cover: frozenset[int]
