"""Functions that aggregate received models into a node's own model.

A mixer is a plain function ``mix(x, received)`` that returns the new model. ``x`` is the node's model,
by default reordered so that each fragment is contiguous (see ``Node.update``). The mixer may overwrite ``x``.
``received`` is sorted by (sender, fragment), so floating-point sums do not depend on the order of arrival.

``pair_average`` is not a mixer. A node uses it when another node asks to average (see ``Node.serve``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache, partial
from itertools import groupby
from math import nan
from operator import attrgetter
from types import MappingProxyType
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

from decentral import FloatArray, IntArray
from decentral.buffers import choose_block_size
from decentral.errors import RunFailed
from decentral.fragments import Fragmenter, Part

# Fragmenter and Part are defined in decentral.fragments, but custom algorithms import them from here.
__all__ = [
    "Aggregator",
    "Fragmenter",
    "Mixer",
    "Part",
    "adopt",
    "age_weight",
    "average",
    "ccs_weights",
    "cosine_similarity",
    "fixed_weight",
    "limited_age_weight",
    "metropolis_hastings",
    "pair_average",
    "push_sum",
    "weighted",
    "weighted_per_fragment",
]


Mixer: TypeAlias = Callable[[FloatArray, Sequence[Part]], FloatArray]
Aggregator: TypeAlias = Callable[[FloatArray], FloatArray]
"""A function that combines models of shape (m, d) into one of shape (d,). Row 0 is the node's own model."""


def average(x: FloatArray, received: Sequence[Part]) -> FloatArray:
    """Return the mean of the node's own model and the received values, separately for each parameter.

    A parameter that was received R times becomes (own value + sum of received values) / (1 + R). A parameter
    that was not received stays exactly the same. A fragment that was received twice from one sender counts
    twice.
    """
    for part in received:
        x[part.where] += part.values
    for where, count in _sum_weights(x.size, received, [1.0] * len(received)):
        x[where] /= np.float32(1 + count)
    return x


def adopt(x: FloatArray, received: Sequence[Part]) -> FloatArray:
    """Replace the node's own values with the received values, such as the global model from a server."""
    for part in received:
        x[part.where] = part.values
    return x


def _sum_weights(
    d: int, received: Sequence[Part], weights: Sequence[float]
) -> Iterable[tuple[slice | IntArray, float | NDArray[np.float64]]]:
    """Return the total weight that the received values have in the average, for each model parameter.

    ``weights`` has one weight per fragment in ``received``, and ``d`` is the number of parameters. The result
    is a series of (indices, total weight) pairs, where the indices select parameters of the model.
    """
    by_fragment: dict[int, tuple[slice | IntArray, float]] = {}
    for (_, fragment, where, _), weight in zip(received, weights, strict=True):
        if type(where) is not slice:
            break
        by_fragment[fragment] = (
            where,
            by_fragment[fragment][1] + weight if fragment in by_fragment else weight,
        )
    else:  # All parts are slices, so one sum per fragment is enough.
        return by_fragment.values()
    sums = np.zeros(d)
    for part, weight in zip(received, weights, strict=True):
        sums[part.where] += weight
    return [(slice(None), sums)]


def make_aggregating_mixer(aggregator: Aggregator, min_models: int = 1, *, own: bool = True) -> Mixer:
    """Return a function for ``node.update`` that aggregates each fragment with ``aggregator``.

    ``aggregator`` gets the node's own copy of the fragment and the received copies. A fragment stays
    unchanged if it was not received, or if it has fewer than ``min_models`` copies including the node's own.
    With ``own = False``, as on a server, only the received copies are used and counted.
    """
    # Unlike a closure, a partial can be pickled for other processes.
    return partial(_aggregate_fragments, aggregator, min_models, own)


def _aggregate_fragments(
    aggregator: Aggregator, min_models: int, own: bool, x: FloatArray, received: Sequence[Part]
) -> FloatArray:
    _check_common_map(len(x), received)
    for _, group in groupby(sorted(received, key=_fragment_of), key=_fragment_of):
        parts = list(group)
        if own + len(parts) < min_models:
            continue
        where = parts[0].where
        x[where] = aggregator(np.stack([x[where]] * own + [part.values for part in parts]))
    return x


_fragment_of = attrgetter("fragment")


def _check_common_map(d: int, received: Sequence[Part]) -> None:
    """Raise ``RunFailed`` unless fragments with the same number are equal, and the others are disjoint."""
    if all(isinstance(part.where, slice) for part in received):
        return
    numbers = np.full(d, -1)
    for part in received:
        numbers[part.where] = part.fragment
    indices = np.arange(d)
    if not all(np.array_equal(indices[numbers == part.fragment], indices[part.where]) for part in received):
        raise RunFailed(
            "a robust aggregation rule got fragments of different maps; keep the map constant, or pass only "
            "the messages of one round to node.update"
        )


def weighted(weights: Mapping[int, float]) -> Mixer:
    """Return a function for ``node.update`` that computes a weighted average of the models.

    ``weights`` is one row of a mixing matrix: the values from sender j get the weight ``weights[j]``. For
    each parameter, the node's own value gets 1 minus the weights of the received values. The weights
    therefore sum to 1 even if a sender's fragment is missing.
    """
    return partial(_mix_weighted, weights)


def _mix_weighted(weights: Mapping[int, float], x: FloatArray, received: Sequence[Part]) -> FloatArray:
    return _add_weighted([weights[part.sender] for part in received], x, received)


def weighted_per_fragment(weights: Sequence[Mapping[int, float]]) -> Mixer:
    """Return a mixer like ``weighted`` that gives fragment k of sender j the weight ``weights[k][j]``."""
    return partial(_mix_per_fragment, weights)


def _mix_per_fragment(
    weights: Sequence[Mapping[int, float]], x: FloatArray, received: Sequence[Part]
) -> FloatArray:
    return _add_weighted([weights[part.fragment][part.sender] for part in received], x, received)


def _add_weighted(weights: Sequence[float], x: FloatArray, received: Sequence[Part]) -> FloatArray:
    for where, received_weight in _sum_weights(x.size, received, weights):
        x[where] *= np.float32(1 - received_weight)
    for part, weight in zip(received, weights, strict=True):
        x[part.where] += np.float32(weight) * part.values
    return x


_ELEMENTWISE = (average, adopt, _mix_weighted, _mix_per_fragment)


def is_built_in(mix: Mixer) -> bool:
    """Return whether ``mix`` is a rule of this module whose result does not depend on the model's order."""
    function = mix.func if isinstance(mix, partial) else mix
    return function in _ELEMENTWISE or function is _aggregate_fragments


def is_elementwise(mix: Mixer, received: Sequence[Part]) -> bool:
    """Return whether ``mix(x, received)`` is known to update each parameter in place, and on its own."""
    function = mix.func if isinstance(mix, partial) else mix
    if function not in _ELEMENTWISE:
        return False
    return all(
        type(where) is slice and values.shape == (where.stop - where.start,)
        for _, _, where, values in received
    )


def mix_in_blocks(mix: Mixer, x: FloatArray, received: Sequence[Part], out: FloatArray) -> None:
    """Write ``mix(x, received)`` to ``out``, which may be ``x``. ``is_elementwise`` must hold.

    A block stays in the cache while all received values are added to it. The order of each sum is unchanged.
    """
    size = choose_block_size(len(x))
    for index, parts in enumerate(_split_parts(received, len(x), size)):
        block = slice(index * size, (index + 1) * size)
        if out is not x:
            out[block] = x[block]
        mix(out[block], parts)


def _split_parts(received: Sequence[Part], d: int, size: int) -> Sequence[Sequence[Part]]:
    """Return, for each block of ``size`` of the d parameters, the pieces of ``received`` that lie in it."""
    if size == d:
        return [received]
    blocks: list[list[Part]] = [[] for _ in range(0, d, size)]
    for sender, fragment, where, values in received:
        assert isinstance(where, slice)
        for offset in range(where.start - where.start % size, where.stop, size):
            start = max(where.start, offset)
            stop = min(where.stop, offset + size)
            piece = values[start - where.start : stop - where.start]
            blocks[offset // size].append(Part(sender, fragment, slice(start - offset, stop - offset), piece))
    return blocks


def fixed_weight(models: FloatArray, weight: float) -> FloatArray:
    """Return a weighted average of ``models``, whose first row is the node's own model.

    Every other row gets ``weight``, and the first row gets 1 minus the sum of these weights. Experiments that
    ``decentral convert`` creates use this function to reproduce DecentralizePy's EL-Local algorithm.
    """
    mixed: FloatArray = models[0] + np.float32(weight) * (models[1:] - models[0]).sum(axis=0)
    return mixed


def push_sum(weight: float) -> Mixer:
    """Return a function for ``node.update`` that computes the weighted mean of Stochastic Gradient Push.

    The node's own model has the weight ``weight``. For a model with d parameters, each received payload has d
    + 1 entries. These are the sender's parameters multiplied by the sender's weight, followed by that weight.
    """

    def mix(x: FloatArray, received: Sequence[Part]) -> FloatArray:
        total = np.float32(weight)
        x *= total
        for part in received:
            x += part.values[:-1]
            total += part.values[-1]
        x /= total
        return x

    return mix


def metropolis_hastings(degree: int, neighbor_degrees: Mapping[int, int]) -> dict[int, float]:
    """Return the Metropolis-Hastings weight w_ij = 1 / (1 + max(d_i, d_j)) for each neighbor j of node i.

    ``degree`` is the degree d_i of the node, and ``neighbor_degrees`` maps each neighbor j to its degree d_j.
    On an undirected graph, the weights of all nodes form a symmetric, doubly stochastic matrix.
    """
    return {j: 1.0 / (1 + max(degree, other)) for j, other in neighbor_degrees.items()}


def pair_average(x: FloatArray, received: FloatArray) -> FloatArray:
    """Replace ``x`` in place with the mean of ``x`` and ``received``, and return the previous ``x``.

    Pass this function to ``node.serve`` for pairwise averaging as in AD-PSGD. The returned model is the
    answer, which the requesting node averages with the model that it sent. The sum of the two models is
    preserved, up to rounding.
    """
    before = x.copy()
    x += received
    x *= np.float32(0.5)
    return before


def cosine_similarity(x: FloatArray, y: FloatArray, sizes: Sequence[int]) -> float:
    """Return the cosine similarity of two models, computed per tensor and averaged over the tensors.

    ``sizes`` gives the number of entries of each tensor. A tensor that is all zeros in either model is
    skipped. If all tensors are skipped, the result is NaN.
    """
    starts = np.cumsum([0, *sizes[:-1]])
    xx, yy, xy = (
        np.add.reduceat(np.multiply(a, b, dtype=np.float64), starts) for a, b in ((x, x), (y, y), (x, y))
    )
    compared = (xx > 0) & (yy > 0)
    return float((xy[compared] / np.sqrt(xx[compared] * yy[compared])).mean()) if compared.any() else nan


def age_weight(own: int, received: int) -> float:
    """Return Gossip Learning's weight for a received model: its age divided by the sum of both ages.

    The age of a model is how much it has been trained. ``own`` and ``received`` are the two ages. An
    untrained received model (age 0) gets the weight 0, even if the node's own model is untrained too.
    """
    return received / (own + received) if received else 0.0


def limited_age_weight(own: int, received: int, limit: int) -> float:
    """Return the weight of a received model, given its age (amount of training) and the own model's age.

    The result is that of ``age_weight``, unless the ages ``own`` and ``received`` differ by more than
    ``limit``. In that case, the older model gets all of the weight (Danner 2023).
    """
    if own > received + limit:
        return 0.0
    return 1.0 if received > own + limit else age_weight(own, received)


# SWIFT's communication-coefficient selection (CCS) for uniform influence scores (algorithms.md 5.2).

NeighborLists: TypeAlias = tuple[tuple[int, ...], ...]
"""For each node of an undirected graph, the IDs of its neighbors."""


@lru_cache(maxsize=4)
def ccs_weights(neighbors: NeighborLists) -> tuple[Mapping[int, float], ...]:
    """Return the mixing weights of the SWIFT algorithm: for each node, a mapping from neighbors to weights.

    The weights are symmetric, and each of the n nodes keeps at least 1/n for itself.

    Nodes are processed in order of decreasing degree d_i. A node without a neighbor of higher degree gives
    each neighbor 1 / (d_i + 1). Any other node adopts the weights that its higher-degree neighbors gave it.
    It divides the rest into equal shares for itself and its remaining neighbors. If a neighbor of equal
    degree has a smaller share, the node uses the smallest such share instead.

    This function deviates from the SWIFT paper in three ways:

    * It uses the whole graph instead of messages between neighbors.
    * In chains of nodes with equal degree, the paper's procedure can end with w_ij != w_ji. Here, both become
      min(w_ij, w_ji).
    * In the paper's procedure, the weights of a node's neighbors can sum to more than 1. Here, they are
      scaled down until the node keeps 1/n for itself.

    Args:
        neighbors: The neighbors of each node, in ascending order. The graph must be undirected and have no
            self-loops.
    """
    n = len(neighbors)
    degree = [len(row) for row in neighbors]
    weights: list[dict[int, float]] = [{} for _ in range(n)]
    by_degree = sorted(range(n), key=lambda i: -degree[i])
    for d, group in groupby(by_degree, key=lambda i: degree[i]):
        members = list(group)
        # So far, a member has only the weights that its neighbors of higher degree have given it.
        share = {}
        for i in members:
            remaining_weight = 1 - sum(weights[i].values())
            remaining_neighbors = d - len(weights[i])
            share[i] = remaining_weight / (remaining_neighbors + 1)  # The node keeps one share.
        for i in members:
            weight = share[i]
            has_higher_neighbor = len(weights[i]) > 0
            if has_higher_neighbor:
                equal_degree_shares = [share[j] for j in neighbors[i] if degree[j] == d]
                weight = min([weight, *equal_degree_shares])
            weights[i] |= {j: weight for j in neighbors[i] if degree[j] <= d}
        for i in members:
            for j in neighbors[i]:
                if degree[j] < d:
                    weights[j][i] = weights[i][j]
    symmetric = [{j: min(weights[i][j], weights[j][i]) for j in neighbors[i]} for i in range(n)]
    scale = [_scale_factor(sum(row.values()), n) for row in symmetric]
    return tuple(
        MappingProxyType({j: w * min(scale[i], scale[j]) for j, w in row.items()})
        for i, row in enumerate(symmetric)
    )


def _scale_factor(total: float, n: int) -> float:
    """Return a factor that reduces ``total``, the sum of a node's neighbor weights, to at most 1 - 1/n."""
    max_total = 1 - 1 / n
    return 1.0 if total <= max_total + 1e-12 else max_total / total
