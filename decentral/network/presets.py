"""The built-in networks. Each is a settings class that builds a ``NetworkModel``.

All random choices, such as which nodes have slow links, depend only on the job's seed. So every process of a
job builds the same network, and a report can rebuild it later.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from annotated_types import Ge, Le

from decentral import IntArray
from decentral.errors import ConfigError
from decentral.network.formats.kollaps import Kollaps
from decentral.network.formats.network_files import FORMATS, File
from decentral.network.model import LinkSettings, Milliseconds, NetworkModel, Rate
from decentral.seeding import Seeds

# This module exports all built-in networks, and the names that are needed to write a custom network.
__all__ = [
    "FORMATS",
    "NETWORKS",
    "Aws10",
    "File",
    "Ideal",
    "Kollaps",
    "LinkSettings",
    "Milliseconds",
    "NetworkModel",
    "Rate",
    "Real",
    "Star",
]

MIN_STRAGGLER_MBPS = 1.0  # the highest default of Star.min_mbps
# The stragglers of the DivShare paper have a mean of 12 Mbit/s and a standard deviation of 0.5 Mbit/s.
_STRAGGLER_SD_MBPS = 0.5
_MEAN_PER_SD = 24


@dataclass(frozen=True, kw_only=True)
class Ideal(LinkSettings):
    """A network with unlimited bandwidth, in which only latency and per-message overhead take time.

    Args:
        latency_ms: The one-way latency between any two nodes, in milliseconds.
    """

    latency_ms: Milliseconds = 0.0

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Build the network for ``n`` nodes."""
        return self._model(n, seeds, latency_ms=self.latency_ms)


@dataclass(frozen=True, kw_only=True)
class Star(LinkSettings):
    """Each node has its own link to a central switch. Some nodes, the stragglers, have a slow link.

    Fast nodes have a bandwidth of exactly ``fast_mbps``. The bandwidth of each straggler is drawn from a
    normal distribution with mean ``fast_mbps`` / ``straggler_factor`` and standard deviation ``sd_mbps``.
    Upload and download bandwidth are equal. This is the network of section 5.1 of the DivShare paper
    (algorithms.md 11.2).

    Args:
        fast_mbps: B, the bandwidth of every node that is not a straggler, in Mbit/s.
        stragglers: s, the number of stragglers, which are nodes with a slow link.
        straggler_factor: f_s, how many times slower the stragglers' links are. The mean bandwidth of the
            stragglers is ``fast_mbps`` divided by ``straggler_factor``.
        sd_mbps: The standard deviation of the stragglers' bandwidth, in Mbit/s. The default is 1/24 of
            their mean bandwidth, but at most 0.5.
        min_mbps: The lowest bandwidth that a straggler can get, in Mbit/s. The default is 1, or a tenth of
            the stragglers' mean bandwidth if that is less.
        which: How the stragglers are chosen. ``"random"`` draws them with the job's seed. If you increase
            ``stragglers`` and keep the seed, the existing stragglers and their bandwidths stay the same.
            ``"first"`` takes the nodes with the lowest numbers, as in the experiments of the DivShare paper.
        latency_ms: The one-way latency between a node and the central switch that connects all nodes, in
            milliseconds. The latency between two nodes is twice this value.
    """

    fast_mbps: Rate = 60.0
    stragglers: Annotated[int, Ge(0)] = 0
    straggler_factor: Annotated[float, Ge(1), Le(1e6)] = 5.0
    sd_mbps: Annotated[float, Ge(0), Le(1e9)] | None = None
    min_mbps: Rate | None = None
    which: Literal["random", "first"] = "random"
    latency_ms: Milliseconds = 1.0

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Build the network for ``n`` nodes.

        Raises:
            ConfigError: there are more stragglers than nodes.
        """
        if self.stragglers > n:
            raise ConfigError(
                f"star(n={n}, stragglers={self.stragglers}): there are more stragglers than nodes; "
                f"use at most {n} stragglers"
            )
        rng = seeds.rng("network")
        order = rng.permutation(n)
        deviations = rng.standard_normal(n)[: self.stragglers]
        slow = (order if self.which == "random" else np.arange(n))[: self.stragglers]
        rates = np.full(n, self.fast_mbps)
        mean_mbps = self.fast_mbps / self.straggler_factor
        sd_mbps = self.straggler_sd_mbps
        min_mbps = self.min_mbps or min(MIN_STRAGGLER_MBPS, mean_mbps / 10)
        rates[slow] = np.maximum(min_mbps, mean_mbps + sd_mbps * deviations)
        note = None
        if self.stragglers and self.min_mbps is None and sd_mbps > mean_mbps / 2:
            note = (
                f"sd_mbps = {sd_mbps:g} is large for stragglers with a mean of {mean_mbps:g} Mbit/s. "
                f"Bandwidths below {min_mbps:g} Mbit/s are raised to that minimum, which raises the mean"
            )
        return self._model(
            n, seeds, latency_ms=2 * self.latency_ms, uplink_mbps=rates, downlink_mbps=rates, made_of=note
        )

    @property
    def straggler_sd_mbps(self) -> float:
        """The setting ``sd_mbps``, or its default."""
        if self.sd_mbps is not None:
            return self.sd_mbps
        return min(_STRAGGLER_SD_MBPS, self.fast_mbps / self.straggler_factor / _MEAN_PER_SD)

    def without_stragglers(self) -> Star:
        """Return a copy of these settings in which all nodes are fast."""
        return replace(self, stragglers=0)


@dataclass(frozen=True, kw_only=True)
class Aws10(LinkSettings):
    """Nodes in ten AWS regions, with measured bandwidths between the regions (DivShare, section 5.4).

    The bandwidths come from the topology file of DivShare's authors. That file gives every link a latency of
    1 ms. By default, decentral instead uses half of the round-trip times from a separate measurement
    (algorithms.md 11.3).

    Args:
        mode: How the bandwidth of a node is limited. With ``"pair"``, each pair of nodes has a separate link
            in each direction, as in the experiments of the DivShare paper. ``"node_cap"`` adds a limit on
            each node's total upload and download bandwidth. The limit equals the highest bandwidth from the
            node's region to any other region. With flows, the default is ``"pair"``.
        latency: The latencies between AWS regions. ``"rtt_half"`` uses half of the measured round-trip time
            between two regions. ``"file"`` uses 1 ms for every link, which is the value in the network file
            that the authors of the DivShare paper published.
        latency_ms: One fixed one-way latency for all pairs of nodes, in milliseconds. If you set
            ``latency_ms``, the key ``latency`` is ignored.
        intra_mbps: The bandwidth between two nodes in the same region, in Mbit/s. The default is an
            assumption, not a measurement.
        intra_ms: The one-way latency between two nodes in the same region, in milliseconds.
    """

    # With a separate link for each pair, parallel sending would give a node unlimited bandwidth.
    PACKET_DEFAULTS: ClassVar[Mapping[str, Any]] = {**LinkSettings.PACKET_DEFAULTS, "mode": "node_cap"}

    mode: Literal["pair", "node_cap"] = "pair"
    latency: Literal["rtt_half", "file"] = "rtt_half"
    latency_ms: Milliseconds | None = None
    intra_mbps: Rate = 1000.0
    intra_ms: Milliseconds = 1.0

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Build the network for ``n`` nodes."""
        measured = _load_aws_measurements()
        region = self._assign_regions(n, seeds)
        region_mbps = np.array(measured["bandwidth_mbps"], dtype=np.float64)  # the diagonal is NaN
        rates = np.where(np.isnan(region_mbps), self.intra_mbps, region_mbps)
        cap = np.nanmax(region_mbps, axis=1)[region] if self.mode == "node_cap" else np.inf
        one_way = np.array(measured["rtt_ms"], dtype=np.float64) / 2
        if self.latency == "file":
            one_way[:] = measured["file_latency_ms"]
        np.fill_diagonal(one_way, self.intra_ms)
        return self._model(
            n,
            seeds,
            latency_ms=one_way[np.ix_(region, region)] if self.latency_ms is None else self.latency_ms,
            uplink_mbps=cap,
            downlink_mbps=cap,
            pair_mbps=rates[np.ix_(region, region)],
        )

    def regions(self, n: int, seeds: Seeds) -> tuple[str, ...]:
        """Return the region of each node. The regions' node counts differ by at most 1."""
        names = _load_aws_measurements()["regions"]
        return tuple(names[region] for region in self._assign_regions(n, seeds))

    def _assign_regions(self, n: int, seeds: Seeds) -> IntArray:
        """Spread ``n`` nodes randomly and evenly over the AWS regions, and return each node's region index.

        If the nodes do not divide evenly, the regions that get one more node are also chosen at random.
        """
        rng = seeds.rng("network")
        count = len(_load_aws_measurements()["regions"])
        region = np.empty(n, dtype=np.int64)
        region[rng.permutation(n)] = rng.permutation(count)[np.arange(n) % count]
        return region


@cache
def _load_aws_measurements() -> dict[str, Any]:
    measured: dict[str, Any] = json.loads(Path(__file__).with_name("aws10.json").read_text(encoding="utf-8"))
    return measured


@dataclass(frozen=True, kw_only=True)
class Real:
    """The real network between your hosts, used in wall-clock time (docs/guides/real-time.md).

    Args:
        concurrency: The number of messages that a node can send at the same time. With ``"all"``, a node can
            send to all receivers in parallel, one message per receiver. A message counts toward the limit
            until its last byte has left the socket.
    """

    concurrency: Annotated[int, Ge(1)] | Literal["all"] = "all"

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Return a ``NetworkModel`` that only marks the network as real.

        The real bandwidths and latencies are unknown, so the model has unlimited bandwidth and no latency.
        """
        return NetworkModel(
            n=n,
            uplink_bps=np.array(np.inf),
            downlink_bps=np.array(np.inf),
            latency_ns=np.array(0),
            settings=LinkSettings(concurrency=self.concurrency),
            seeds=seeds,
            made_of="messages use the real links between hosts, and memory between nodes on the same host",
            real=True,
        )


NETWORKS = {"ideal": Ideal, "star": Star, "aws10": Aws10, "file": File, "kollaps": Kollaps, "real": Real}
