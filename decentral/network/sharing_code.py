"""Generate machine code that updates the rates and end times of all transfers in a network.

The code performs the same operations in the same order as ``tcp.proportional_rates``, ``max_min_rates`` and
``NetworkWideSharing._update_rates``, so its results are bit-identical. Those functions explain the
algorithms. If you change one of them, change its counterpart here too.
"""

from __future__ import annotations

import math
from functools import reduce
from typing import Any

from llvmlite import ir

from decentral import INFINITE_NS, NS_PER_S
from decentral.compiler.loops import DOUBLE, INTEGER, POINTER, Function, Number, Value
from decentral.network.tcp import ACK_FRACTION, MAX_BPS, MAX_ITERATIONS, TOLERANCE


class _Array:
    """An array of doubles or 64-bit integers in generated code. Indexing emits a load or a store."""

    def __init__(self, function: Function, pointer: Any, dtype: Any) -> None:
        self._function, self._pointer, self._dtype = function, pointer, dtype

    def __getitem__(self, index: Value) -> Value:
        return self._function.load(self._pointer, index, self._dtype)

    def __setitem__(self, index: Value, value: Number) -> None:
        self._function.store(value, self._pointer, index, self._dtype)


class RateUpdate(Function):
    """A generated function that recomputes the rates and end times of m flows in a network of n nodes.

    The function's arguments are, in this order:

    * the current time in nanoseconds, m, and n;
    * the four rows of the integer array of ``NetworkWideSharing``, and the three rows of its float array;
    * the link owner, the uplink and the downlink of each node;
    * scratch memory for ``scratch_arrays`` arrays, each with m + n elements of 8 bytes.

    Args:
        proportional: whether the rates are proportionally fair. Otherwise, they are max-min fair.
    """

    def __init__(self, *, proportional: bool) -> None:
        dtypes = [*[INTEGER] * 4, *[DOUBLE] * 3, INTEGER, DOUBLE, DOUBLE]
        super().__init__(
            ir.Module(), "update_rates", [*[INTEGER] * 3, *[POINTER] * (len(dtypes) + 1)], DOUBLE
        )
        self._now_ns, self._m, self._n, *pointers, self._scratch = self.arguments
        self.scratch_arrays = 0
        arrays = [_Array(self, pointer.llvm, dtype) for pointer, dtype in zip(pointers, dtypes, strict=True)]
        sender, destination, self._settled_ns, self._end_ns = arrays[:4]
        self._caps, self._rates, self._remaining = arrays[4:7]
        owner, self._uplink, self._downlink = arrays[7:]
        self._senders, self._destinations = self._allocate(2, INTEGER)
        for flow in self.loop(self._m):
            self._senders[flow], self._destinations[flow] = owner[sender[flow]], owner[destination[flow]]
        self._emit_end_times(self._emit_proportional_rates() if proportional else self._emit_max_min_rates())
        self.finish()

    def _allocate(self, count: int, dtype: Any = DOUBLE) -> list[_Array]:
        """Return ``count`` uninitialized arrays, each with room for one value per flow or per node."""
        first, self.scratch_arrays = self.scratch_arrays, self.scratch_arrays + count
        return [
            _Array(self, self.address(self._scratch.llvm, (self._m + self._n) * index, dtype), dtype)
            for index in range(first, self.scratch_arrays)
        ]

    def _emit_proportional_rates(self) -> _Array:
        """Emit the counterpart of ``tcp.proportional_rates``, and return the array of the new rates."""
        senders, destinations = self._senders, self._destinations
        rates, min_price = self._allocate(2)
        per_uplink, per_downlink, up_price, down_price, excess = self._allocate(5)
        sender_price, receiver_price, sent, received = self._allocate(4)

        def compute_loads(link: Value) -> tuple[Value, Value]:
            return (
                (sent[link] + ACK_FRACTION * received[link]) * per_uplink[link],
                (received[link] + ACK_FRACTION * sent[link]) * per_downlink[link],
            )

        for link in self.loop(self._n):
            per_uplink[link], per_downlink[link] = 1 / self._uplink[link], 1 / self._downlink[link]
            sent[link] = received[link] = 0
        for flow in self.loop(self._m):
            rates[flow], min_price[flow] = 0, 1 / _minimum(self._caps[flow], MAX_BPS)
            sent[senders[flow]] += 1
            received[destinations[flow]] += 1
        for link in self.loop(self._n):
            up_price[link], down_price[link] = compute_loads(link)

        is_changing = self.variables(1, 1, INTEGER)
        for _ in self.loop(MAX_ITERATIONS):
            with self.when(is_changing[0].equals(1)):
                is_changing[0] = 0
                for link in self.loop(self._n):
                    up, down = up_price[link], down_price[link]
                    sender_price[link] = up + ACK_FRACTION * down
                    receiver_price[link] = down + ACK_FRACTION * up
                    sent[link] = received[link] = 0
                for flow in self.loop(self._m):
                    i, j = senders[flow], destinations[flow]
                    rate = 1 / _maximum(sender_price[i] + receiver_price[j], min_price[flow])
                    with self.when(is_changing[0].equals(0)):
                        change = rate - rates[flow]
                        is_close = _maximum(change, -change) <= TOLERANCE * rate
                        is_changing[0] = is_close.select(is_changing[0], 1)
                    rates[flow] = rate
                    sent[i] += rate
                    received[j] += rate
                for link in self.loop(self._n):
                    up_used, down_used = compute_loads(link)
                    up_price[link] *= up_used
                    down_price[link] *= down_used

        for link in self.loop(self._n):
            excess[link] = _maximum(*compute_loads(link), 1)
        for flow in self.loop(self._m):
            rates[flow] /= _maximum(excess[senders[flow]], excess[destinations[flow]])
        return rates

    def _emit_max_min_rates(self) -> _Array:
        """Emit the counterpart of ``max_min_rates``, and return the array of the new rates."""
        senders, destinations = self._senders, self._destinations
        (rates,), (pending,) = self._allocate(1), self._allocate(1, INTEGER)
        up_remaining, up_flows, up_share, up_lowest_offer, up_used = self._allocate(5)
        down_remaining, down_flows, down_share, down_lowest_offer, down_used = self._allocate(5)
        pending_count = self.variables(1, 0, INTEGER)

        def keep_pending(flow: Value) -> None:
            pending[pending_count[0]] = flow
            pending_count[0] += 1
            up_flows[senders[flow]] += 1
            down_flows[destinations[flow]] += 1

        for link in self.loop(self._n):
            up_remaining[link], down_remaining[link] = self._uplink[link], self._downlink[link]
            up_flows[link] = down_flows[link] = 0
        for flow in self.loop(self._m):
            rates[flow] = math.inf
            limit = _minimum(
                self._caps[flow], self._uplink[senders[flow]], self._downlink[destinations[flow]]
            )
            with self.when(limit < math.inf):
                keep_pending(flow)

        for _ in self.loop(self._m):  # Each pass settles at least one flow.
            count = pending_count[0]
            with self.when(count > 0):
                for link in self.loop(self._n):  # The share of a link without flows is never read.
                    up_share[link] = up_remaining[link] / up_flows[link]
                    down_share[link] = down_remaining[link] / down_flows[link]
                    up_lowest_offer[link] = down_lowest_offer[link] = math.inf
                    up_flows[link] = down_flows[link] = up_used[link] = down_used[link] = 0
                for position in self.loop(count):
                    flow = pending[position]
                    i, j = senders[flow], destinations[flow]
                    rates[flow] = offer = _minimum(up_share[i], down_share[j], self._caps[flow])
                    up_lowest_offer[i] = _minimum(up_lowest_offer[i], offer)
                    down_lowest_offer[j] = _minimum(down_lowest_offer[j], offer)
                pending_count[0] = 0
                for position in self.loop(count):
                    flow = pending[position]
                    i, j, offer = senders[flow], destinations[flow], rates[flow]
                    is_settled = (
                        (self._caps[flow] <= offer)
                        | (up_lowest_offer[i] >= up_share[i])
                        | (down_lowest_offer[j] >= down_share[j])
                    )
                    with self.builder.if_else(is_settled.llvm) as (if_settled, otherwise):
                        with if_settled:
                            up_used[i] += offer
                            down_used[j] += offer
                        with otherwise:
                            keep_pending(flow)
                for link in self.loop(self._n):
                    up_remaining[link] -= up_used[link]
                    down_remaining[link] -= down_used[link]
        return rates

    def _emit_end_times(self, new_rates: _Array) -> None:
        """Emit code that stores ``new_rates``, and recomputes the end of each flow whose rate changes."""
        for flow in self.loop(self._m):
            rate, old_rate = new_rates[flow], self._rates[flow]
            with self.when(rate.differs(old_rate)):
                sent_bits = old_rate * (self._now_ns - self._settled_ns[flow]).to_double() / NS_PER_S
                remaining = _maximum(self._remaining[flow] - sent_bits, 0)
                self._rates[flow], self._remaining[flow] = rate, remaining
                self._settled_ns[flow] = self._now_ns
                self._end_ns[flow] = self._now_ns + _ceil(_minimum(remaining * NS_PER_S / rate, INFINITE_NS))


def _minimum(first: Value, *others: Number) -> Value:
    return reduce(lambda a, b: (a < b).select(a, b), others, first)


def _maximum(first: Value, *others: Number) -> Value:
    return reduce(lambda a, b: (a > b).select(a, b), others, first)


def _ceil(value: Value) -> Value:
    """Round a double up to an integer. On some CPUs, LLVM's own ``ceil`` would call the C library."""
    truncated = value.truncate()
    return (truncated.to_double() < value).select(truncated + 1, truncated)
