"""Apply the periods of a timeline to the bandwidths and latencies of a network."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import numpy as np

from decentral import INFINITE_NS, AnyArray
from decentral.errors import ConfigError
from decentral.network.contacts import Floats, RadioBandwidths
from decentral.network.intervals import ActiveIntervals
from decentral.network.link_blocks import Block, Mask, list_blocks
from decentral.network.model import BPS_PER_MBPS, NS_PER_MS, NetworkModel

if TYPE_CHECKING:
    from decentral.network.periods import ResolvedPeriod


class _Values:
    """Exact bandwidths and latencies, before rounding. A matrix is None if no period changes it."""

    def __init__(self, up: Floats, down: Floats, pair: Floats | None, latency_ns: Floats | None) -> None:
        self.up = up
        self.down = down
        self.pair = pair
        self.latency_ns = latency_ns

    def read(self, block: Block) -> _Values:
        """Return a copy of the values in ``block``."""
        return _Values(
            self.up[block.senders].copy(),
            self.down[block.receivers].copy(),
            None if self.pair is None else self.pair[block].copy(),
            None if self.latency_ns is None else self.latency_ns[block].astype(np.float64),
        )

    def write(self, block: Block, values: _Values) -> None:
        """Store the ``values`` of ``block``. A node's own bandwidth comes with its whole row or column."""
        if isinstance(block.receivers, slice):
            self.up[block.senders] = values.up
        if isinstance(block.senders, slice):
            self.down[block.receivers] = values.down
        if self.pair is not None:
            self.pair[block] = values.pair
        if self.latency_ns is not None:
            self.latency_ns[block] = values.latency_ns


class ShapedNetwork:
    """The bandwidths and latencies of a network at one time. Only the links that change are computed again.

    Args:
        model: the network without any period.
        periods: the periods that change a bandwidth or a latency, in file order.
        radio: the distance-dependent bandwidths between moving nodes, if any.

    Attributes:
        network: the current network. Every change creates a new object, but overwrites the matrices of the
            earlier objects. Only the previous ``pair_bps`` stays valid, because packets under way need it.
    """

    def __init__(
        self, model: NetworkModel, periods: Sequence[ResolvedPeriod], radio: RadioBandwidths | None
    ) -> None:
        self.network = self._model = model
        self._periods = periods
        self._radio = radio
        self._intervals = ActiveIntervals([each.span_ns for each in periods])
        self._at_ns: int | None = None
        self._has_pairs = model.pair_bps is not None or radio is not None
        # The links have limits of their own in the periods after this index.
        self._pairs_after = -1 if self._has_pairs else inf
        self._reads_node_rates = any(each.period.scales_pairs for each in periods)

        shape = model.n, model.n
        pair = latency_ns = None
        scales_nodes = self._has_pairs and any(each.period.rate_factor != 1.0 for each in periods)
        if radio is not None or scales_nodes or any(each.period.limits_pairs for each in periods):
            pair = np.broadcast_to(inf, shape) if model.pair_bps is None else model.pair_bps
        if any(each.period.changes_latency for each in periods):
            latency_ns = model.latency_ns
        self._base = _Values(model.uplink_bps, model.downlink_bps, pair, latency_ns)  # type: ignore[arg-type]
        self._exact = self._base.read(Block(slice(None), slice(None)))

        # The rounded matrices, by their names in ``NetworkModel``.
        self._matrices: dict[str, AnyArray] = {}
        if pair is not None:
            self._matrices["pair_bps"] = pair.copy()
            self._previous_pair_bps = pair.copy()
        if latency_ns is not None:
            self._matrices["latency_ns"] = model.latency_ns.copy()
            self._matrices["round_trip_ns"] = model.round_trip_ns.copy()
        if self._matrices and model.settings.loss:
            self._matrices["transfer_cap_bps"] = np.array(model.transfer_cap_bps, order="C")
        self._previous_blocks: list[Block] = []

    def move_to(self, at_ns: int) -> set[int]:
        """Change to the time ``at_ns``, and return a set of nodes that has an end of each changed link."""
        applied = len(self._intervals.active)
        unchanged = self._intervals.move_to(at_ns)
        nodes = self._list_radio_changes(at_ns)
        only_adds = unchanged == applied and not nodes
        self._at_ns = at_ns
        for index in self._intervals.changed:
            nodes |= self._periods[index].cover
        if not nodes:
            return nodes
        if only_adds:
            indices = self._intervals.active[applied:]
            self._pairs_after = self._find_first_pair_period(indices, self._pairs_after)
        else:
            nodes |= self._update_pairs_after()
            indices = self._list_periods_on(nodes)
        blocks = list_blocks(nodes, self._model.n)
        if len(blocks) == 1 and not only_adds:  # The block also has the links of all other nodes.
            indices = self._intervals.active
        parts = [self._exact.read(each) if only_adds else self._read_base(each, at_ns) for each in blocks]
        for block, values in zip(blocks, parts, strict=True):
            for index in indices:
                self._apply_latency(self._periods[index], block, values)
                self._apply_bandwidth(index, block, values)
            self._exact.write(block, values)
        self._round_matrices(blocks)
        self.network = self._build_network()
        return nodes

    def find_outages(self, block: Block) -> Mask:
        """Return which links of ``block`` have a bandwidth of 0."""
        exact = self._exact
        outages: Mask = (exact.up[block.senders, None] == 0) | (exact.down[block.receivers] == 0)
        if exact.pair is not None:
            outages |= exact.pair[block] == 0
        return outages

    def _list_radio_changes(self, at_ns: int) -> set[int]:
        if self._radio is None:
            return set()
        if self._at_ns is None:
            return set(range(self._model.n))
        return self._radio.find_changed_nodes(self._at_ns, at_ns)

    def _find_first_pair_period(self, indices: Sequence[int], latest: float) -> float:
        """Return the first of the periods ``indices`` that limits single links, but at most ``latest``."""
        first = next((index for index in indices if self._periods[index].period.limits_pairs), inf)
        return min(first, latest)

    def _update_pairs_after(self) -> set[int]:
        """Update ``_pairs_after``, and return the nodes whose factor of 0 now stops other limits."""
        if self._has_pairs or self._exact.pair is None:
            return set()
        before = self._pairs_after
        self._pairs_after = self._find_first_pair_period(self._intervals.active, inf)
        low, high = sorted((before, self._pairs_after))
        between = (self._periods[index] for index in self._intervals.active if low < index < high)
        return {node for each in between if each.period.rate_factor == 0 for node in each.cover}

    def _list_periods_on(self, nodes: set[int]) -> list[int]:
        """Return the active periods on which a link of ``nodes`` may depend."""
        indices = []
        has_matrices = bool(self._matrices)
        for index in self._intervals.active:
            each = self._periods[index]
            if not nodes.isdisjoint(each.ends) or (has_matrices and self._reaches_all_nodes(each)):
                indices.append(index)
        return indices

    def _reaches_all_nodes(self, resolved: ResolvedPeriod) -> bool:
        """Return whether a period can change an entry in every row of a matrix."""
        period = resolved.period
        scales_pairs = self._exact.pair is not None and period.rate_factor != 1.0
        return period.to is None and (period.changes_latency or scales_pairs or self._reads_node_rates)

    def _read_base(self, block: Block, at_ns: int) -> _Values:
        """Return the values of ``block`` without any period."""
        values = self._base.read(block)
        if self._radio is not None and values.pair is not None:
            radio_bps = block.read_symmetric(partial(self._radio.bandwidths_at, at_ns, size=self._model.n))
            values.pair = np.minimum(values.pair, radio_bps)
        return values

    def _apply_latency(self, resolved: ResolvedPeriod, block: Block, values: _Values) -> None:
        period = resolved.period
        if values.latency_ns is None or not period.changes_latency:
            return
        links = block.select_between(resolved.nodes, resolved.to)
        if period.latency_ms is not None:
            values.latency_ns[links] = period.latency_ms * NS_PER_MS
        values.latency_ns[links] *= period.latency_factor

    def _apply_bandwidth(self, index: int, block: Block, values: _Values) -> None:
        resolved = self._periods[index]
        period = resolved.period
        if not period.changes_bandwidth:
            return
        rate_bps = None if period.rate_mbps is None else period.rate_mbps * BPS_PER_MBPS
        if period.to is None:
            senders = resolved.nodes[block.senders]
            receivers = resolved.nodes[block.receivers]
            _set_bandwidth(values.up, senders, rate_bps, period.rate_factor)
            _set_bandwidth(values.down, receivers, rate_bps, period.rate_factor)
            if values.pair is not None and rate_bps is None and index > self._pairs_after:
                _set_bandwidth(values.pair, senders[:, None] | receivers, None, period.rate_factor)
            return
        assert values.pair is not None
        links = block.select_between(resolved.nodes, resolved.to)
        if rate_bps is None:  # The factor applies to the bottleneck of each link.
            down = values.down if self._model.settings.contention == "both" else inf
            np.minimum(values.pair, np.minimum(values.up[:, None], down), out=values.pair, where=links)
        _set_bandwidth(values.pair, links, rate_bps, period.rate_factor)

    def _round_matrices(self, blocks: list[Block]) -> None:
        """Update ``blocks`` in the matrices of the network, from the exact values."""
        matrices, model = self._matrices, self._model
        if self._exact.pair is not None:
            self._round_pairs(self._exact.pair, blocks)
        if self._exact.latency_ns is not None:
            self._round_latencies(self._exact.latency_ns, blocks)
        if "transfer_cap_bps" in matrices:
            round_trip_ns = self._get_matrix("round_trip_ns")
            pair_bps = self._get_matrix("pair_bps")
            for block in blocks:
                bps = model.settings.compute_throughput_bps(round_trip_ns[block])
                if pair_bps is not None:
                    bps = np.minimum(pair_bps[block], bps)
                matrices["transfer_cap_bps"][block] = bps

    def _round_pairs(self, exact_bps: Floats, blocks: list[Block]) -> None:
        """Write to the older of the two matrices, which also lacks the previous change."""
        pair_bps = self._previous_pair_bps
        self._previous_pair_bps = self._matrices["pair_bps"]
        self._matrices["pair_bps"] = pair_bps
        for block in (*self._previous_blocks, *blocks):
            bps = np.maximum(exact_bps[block], 1.0)
            if self._model.hosts is not None:
                bps[self._model.same_host[block]] = inf
            pair_bps[block] = bps
        self._previous_blocks = blocks

    def _round_latencies(self, exact_ns: Floats, blocks: list[Block]) -> None:
        model, latency_ns = self._model, self._matrices["latency_ns"]
        for block in blocks:
            rounded_ns = np.rint(exact_ns[block])
            if model.hosts is not None:
                rounded_ns[model.same_host[block]] = 0
            if rounded_ns.max() >= INFINITE_NS:
                raise ConfigError("the timeline makes a latency too long; use a smaller latency_factor")
            latency_ns[block] = rounded_ns
        for block in blocks:
            jitter_ns = model.settings.jitter_ns * (1 if model.hosts is None else ~model.same_host[block])
            self._matrices["round_trip_ns"][block] = latency_ns[block] + latency_ns.T[block] + jitter_ns

    def _get_matrix(self, name: str) -> AnyArray:
        """Return the current matrix ``name``. The network without any period has those that never change."""
        matrix: AnyArray = self._matrices[name] if name in self._matrices else getattr(self._model, name)
        return matrix

    def _build_network(self) -> NetworkModel:
        if not self._intervals.active and self._radio is None:
            return self._model
        arrays: dict[str, AnyArray | None] = {
            "uplink_bps": np.maximum(self._exact.up, 1.0),
            "downlink_bps": np.maximum(self._exact.down, 1.0),
        }
        for name in ("pair_bps", "latency_ns", "round_trip_ns", "link_owner", "same_host"):
            arrays[name] = self._get_matrix(name)
        if self._pairs_after == inf:
            arrays["pair_bps"] = None
        if self._model.settings.loss:
            arrays["transfer_cap_bps"] = self._get_matrix("transfer_cap_bps")
        return self._model.with_arrays(arrays)


def _set_bandwidth(bps: Floats, selected: Mask, rate_bps: float | None, factor: float) -> None:
    """Set the ``selected`` entries to ``rate_bps``, if it is given, and multiply them by ``factor``."""
    if not factor:  # This also stops an unlimited link.
        bps[selected] = 0.0
    elif rate_bps is None:
        bps[selected] *= factor
    else:
        bps[selected] = rate_bps * factor
