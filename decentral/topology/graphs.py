"""The interface of communication graphs, with helpers that draw and validate graphs.

The built-in topologies are in ``topologies/``.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, wraps
from typing import ClassVar, Concatenate, ParamSpec, Protocol, TypeAlias, TypeVar, runtime_checkable

import numpy as np
from numpy.typing import ArrayLike, NDArray

from decentral import IntArray
from decentral.errors import ConfigError, RunFailed
from decentral.seeding import Seeds
from decentral.topology.smallest_keys import find_smallest_keys


@runtime_checkable
class Topology(Protocol):
    """The communication graph, which says to which nodes node ``i`` sends fragment ``k`` in round ``t``.

    The results of ``targets`` and ``sources`` must depend only on ``(i, t, k)`` and the job's seed. Every
    node can then compute the same graph on its own, and knows which senders to wait for.

    The two methods must agree: if node j occurs m times in ``targets(i, t, k)``, then node i occurs m times
    in ``sources(j, t, k)``. A node never sends to itself.

    If downloads can be a bottleneck, a node first sends to its neighbor with the next higher ID. A graph can
    name another start with the optional method ``find_first_receiver(i)``.
    """

    @property
    def n(self) -> int:
        """Number of nodes."""

    @property
    def symmetric(self) -> bool:
        """Whether the graph is undirected, so that ``targets`` and ``sources`` are always equal."""

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes to which node ``i`` sends fragment ``k`` in round ``t``.

        The nodes are in ascending order. A node may occur more than once.
        """

    def sources(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes that send fragment ``k`` to node ``i`` in round ``t``.

        The nodes are in ascending order. A node may occur more than once.
        """


@runtime_checkable
class VirtualTopology(Topology, Protocol):
    """A topology in which each real node is split into virtual nodes, one for each model fragment.

    The graph connects the virtual nodes. With n real nodes, the virtual node with the ID ``k * n + i`` sends
    fragment k of real node i.
    """

    def virtual_neighbors(self, v: int, t: int) -> tuple[int, ...]:
        """Return the neighbors of virtual node ``v`` in round ``t``.

        Virtual nodes that belong to the same real node as ``v`` are omitted.
        """


@dataclass(frozen=True, kw_only=True)
class UndirectedGraph:
    """The base class of undirected topologies. A subclass only needs to implement ``targets``."""

    n: int
    seeds: Seeds

    symmetric: ClassVar[bool] = True

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the neighbors of node ``i`` in round ``t`` for fragment ``k``."""
        raise NotImplementedError

    def sources(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes that send to node ``i``. In an undirected graph, these are its targets."""
        return self.targets(i, t, k)


# Helpers for the files in topologies/: validation, static graphs, and per-node access to random graphs.

NeighborLists: TypeAlias = tuple[tuple[int, ...], ...]
"""One sorted tuple of node IDs for each node, or for each fragment."""

Neighbors: TypeAlias = NDArray[np.int32]
"""An array of node IDs with shape (..., n, degree), sorted along the last axis."""

Shape: TypeAlias = tuple[int, int, int, int]
"""The shape of a block of graphs: (fragments, rounds, nodes, degree)."""

GraphSampler: TypeAlias = Callable[..., Neighbors]
"""A pure function ``(seeds, block, shape, static)`` that draws the graphs for a block of rounds.

The result has the given shape. The graphs of one fragment do not depend on the number of fragments.
``static`` means that the job uses the same draw in all rounds.
"""

_BLOCK_VALUES = 2048
_RECENT_BLOCKS = 2  # nodes of one process are rarely more than a round apart
_MAX_RECENT_BLOCKS = 32
_MAX_SEARCHES = 8
"""The senders of this many nodes are found by searching all edges. After that, the edges are sorted."""

_First = TypeVar("_First")
_Result = TypeVar("_Result")
_Rest = ParamSpec("_Rest")


def cache_for_same_graph(
    function: Callable[Concatenate[_First, _Rest], _Result],
) -> Callable[Concatenate[_First, _Rest], _Result]:
    """Make ``function`` return its last result again while its first argument is the same object.

    Use this decorator for work on a whole graph that every node asks for, so that the nodes of one process do
    it only once. The other arguments must not affect the result, and callers must not change the result.
    """
    last: list[tuple[_First, _Result]] = []

    @wraps(function)
    def cached(first: _First, /, *args: _Rest.args, **kwargs: _Rest.kwargs) -> _Result:
        for graph, result in last:
            if graph is first:
                return result
        result = function(first, *args, **kwargs)
        last[:] = [(first, result)]
        return result

    return cached


def topology_error(topology: str, expectation: str, **settings: object) -> ConfigError:
    """Return a ``ConfigError`` with the message ``topology(key=value, ...): expectation``.

    ``expectation`` should end by telling the user what to do.
    """
    arguments = ", ".join(f"{key}={value}" for key, value in settings.items())
    return ConfigError(f"{topology}({arguments}): {expectation}")


def build_neighbor_lists(n: int, edges: Iterable[tuple[int, int]]) -> NeighborLists:
    """Return the sorted neighbors of each node of an undirected graph, ignoring duplicate edges."""
    neighbors: list[set[int]] = [set() for _ in range(n)]
    for i, j in edges:
        neighbors[i].add(j)
        neighbors[j].add(i)
    return tuple(tuple(sorted(row)) for row in neighbors)


def find_reachable(neighbors: NeighborLists | list[list[int]]) -> set[int]:
    """Return the set of nodes that are reachable from node 0."""
    seen = {0}
    frontier = [0]
    while frontier:
        unvisited = set(neighbors[frontier.pop()]) - seen
        seen |= unvisited
        frontier.extend(unvisited)
    return seen


def check_degree(topology: str, *, degree: int, **sizes: int) -> None:
    """Check that ``degree`` is at least 1 and less than the number of vertices of a graph.

    Args:
        topology: the name of the topology, for the error message.
        degree: the number of distinct neighbors per vertex.
        sizes: keyword arguments whose product is the number of vertices, such as ``n=8, fragments=4``.

    Raises:
        ConfigError: the degree is out of range.
    """
    vertices = math.prod(sizes.values())
    if not 1 <= degree < vertices:
        possible = max(1, min(degree, vertices - 1))
        expectation = f"degree must be at least 1 and less than {' * '.join(sizes)}; use degree = {possible}"
        raise topology_error(
            topology, f"{expectation} or n = {max(possible, degree) + 1}", **sizes, degree=degree
        )


def check_regular(topology: str, *, degree: int, connected: bool, **sizes: int) -> None:
    """Check that a regular graph with this degree and number of vertices exists.

    The number of vertices is the product of the keyword arguments ``sizes``, such as ``n=8, fragments=4``. If
    ``connected`` is true, it must also be possible to make the graph connected.

    Raises:
        ConfigError: no such graph exists. For example, the number of vertices times the degree is odd.
    """
    check_degree(topology, degree=degree, **sizes)
    vertices = math.prod(sizes.values())
    if vertices * degree % 2:
        expectation = f"{' * '.join(sizes)} * degree must be even; use n = {sizes['n'] + 1} or degree = "
        raise topology_error(topology, f"{expectation}{degree + 1}", **sizes, degree=degree)
    if connected and degree == 1 and vertices > 2:
        expectation = "a static graph of degree 1 is not connected; use degree = 2 or dynamic = true"
        raise topology_error(topology, expectation, **sizes, degree=degree)


class RoundGraphs:
    """The communication graphs of one round, with one graph for each model fragment.

    Each node's recipients and senders are computed on first use and then cached.

    Args:
        targets: the nodes to which each node sends, with shape (fragments, n, degree) and sorted along the
            last axis. A target may be repeated. Self-loops are allowed but carry no messages.
    """

    def __init__(self, targets: Neighbors) -> None:
        self._array = targets
        self._targets: dict[int, NeighborLists] = {}
        self._sources: dict[int, NeighborLists] = {}

    def targets(self, i: int) -> NeighborLists:
        """Return the nodes to which node ``i`` sends, as one sorted tuple per fragment."""
        rows = self._targets.get(i)
        if rows is None:
            rows = tuple(tuple(j for j in row if j != i) for row in self._array[:, i].tolist())
            self._targets[i] = rows
        return rows

    def sources(self, i: int) -> NeighborLists:
        """Return the nodes from which node ``i`` receives, as one sorted tuple per fragment."""
        rows = self._sources.get(i)
        if rows is None:
            received: list[list[int]] = [[] for _ in self._array]
            if len(self._sources) < _MAX_SEARCHES:
                edges = np.flatnonzero(self._array == i)
            else:
                order, starts = self._edges_by_target
                edges = order[starts[i] : starts[i + 1]]
            _, n, degree = self._array.shape
            for edge in edges.tolist():
                k, j = divmod(edge // degree, n)
                if j != i:
                    received[k].append(j)
            rows = tuple(map(tuple, received))
            self._sources[i] = rows
        return rows

    @cached_property
    def _edges_by_target(self) -> tuple[IntArray, IntArray]:
        """The flat positions of all edges, sorted by target, and the index at which each target starts."""
        targets = self._array.ravel()
        order = np.argsort(targets, kind="stable")
        return order, np.searchsorted(targets[order], np.arange(self._array.shape[1] + 1))


def count_graphs(fragments: int, k: int) -> int:
    """Return how many graphs to draw for fragment ``k``, if the experiment has ``fragments`` fragments.

    An algorithm's own map can have more fragments. A fragment's graph does not depend on the number.
    """
    return fragments if k < fragments else max(16, 1 << int(k).bit_length())


def draw_round(draw: GraphSampler, seeds: Seeds, t: int | None, shape: tuple[int, int, int]) -> RoundGraphs:
    """Return the random communication graphs of round ``t``, one for each model fragment.

    For speed, small graphs are drawn for a block of consecutive rounds at once, and recent blocks are cached.
    The number of rounds in a block depends only on the number of nodes and the degree.

    Args:
        draw: the function that draws the graphs for a block of rounds, such as ``random_regular``.
        seeds: the job's random streams.
        t: the round, or None if all rounds use the same graphs.
        shape: the number of fragments, the number of nodes and the degree.
    """
    fragments, n, degree = shape
    rounds = 1 if t is None else max(1, _BLOCK_VALUES // (n * degree))
    block, position = divmod(t or 0, rounds)
    return _recent_blocks.get(draw, seeds, block, (fragments, rounds, n, degree), t is None)[position]


class _RecentBlocks:
    """A cache of the blocks of graphs that were used last.

    In a large inline job with stragglers, the nodes can be several rounds apart. The cache therefore grows
    whenever a block of the same graph has to be drawn again. It shrinks again when it holds several graphs.
    """

    def __init__(self) -> None:
        self._blocks: OrderedDict[tuple[Hashable, int], list[RoundGraphs]] = OrderedDict()
        self._evicted: deque[tuple[Hashable, int]] = deque(maxlen=_MAX_RECENT_BLOCKS)
        self._capacity = _RECENT_BLOCKS

    def get(
        self, draw: GraphSampler, seeds: Seeds, block: int, shape: Shape, static: bool
    ) -> list[RoundGraphs]:
        """Return the graphs of each round of a block. The arguments are those of a ``GraphSampler``."""
        graph = draw, seeds.run_seed, shape, static
        key = graph, block
        if (rounds := self._blocks.pop(key, None)) is None:
            drawn = draw(seeds, block, shape, static=static)
            rounds = [RoundGraphs(drawn[:, r]) for r in range(shape[1])]
            if any(other != graph for other, _ in self._blocks):
                self._capacity = _RECENT_BLOCKS
            elif key in self._evicted:
                self._capacity = min(self._capacity + 1, _MAX_RECENT_BLOCKS)
            while len(self._blocks) >= self._capacity:
                self._evicted.append(self._blocks.popitem(last=False)[0])
        self._blocks[key] = rounds
        return rounds


_recent_blocks = _RecentBlocks()


# Random graphs. Every node draws the same graphs from the job's seed, so no coordinator is needed.
#
# The graphs of all fragments are drawn at once, and small graphs also for a block of rounds. They are
# computed from raw 64-bit words of a counter-based generator, with integer arithmetic only. Fragment k uses
# row k of one array of words. Its graphs therefore do not depend on the number of fragments, the order of
# evaluation, the platform or numpy's distributions.

RandomWords: TypeAlias = NDArray[np.uint64]

_ATTEMPTS = 1000


def random_order(seeds: Seeds, n: int) -> list[int]:
    """Return a uniformly random permutation of the nodes 0 to n - 1."""
    order: list[int] = _permutations(_random_words(seeds, 0, 0, 1, n))[0].tolist()
    return order


def random_regular(seeds: Seeds, block: int, shape: Shape, *, static: bool = False) -> Neighbors:
    """Draw an independent random regular graph for each fragment and round (algorithms.md 3.3).

    The graphs are undirected, and have no self-loops or duplicate edges. Each graph is first drawn from the
    configuration model, which pairs the ends of edges at random. A self-loop or duplicate edge is then
    repaired by swapping endpoints with a random other edge.

    As in networkx, the result is close to uniform over all regular graphs, but not exactly uniform. However,
    all vertices are treated alike, so every edge has probability degree / (n - 1). For the adjacency matrix
    A, E[A A] is also the same as for uniform graphs. The expected effect of one averaging round depends only
    on these two quantities, so it matches the theory.

    Args:
        seeds: the job's random streams. Attempt number a uses the stream ``("topology", block, a)``.
        block: which group of consecutive rounds to draw, counted from 0.
        shape: (fragments, rounds, n, degree). ``n * degree`` must be even, and the degree less than n.
        static: whether to redraw each graph until it is connected. Otherwise, a graph may be disconnected.

    Returns:
        The neighbors of each vertex, in an array of the given shape.

    Raises:
        ConfigError: no attempt produced a connected graph.
    """
    graphs, n, degree = shape[0] * shape[1], *shape[2:]
    # The complement of a random regular graph is also one. Draw the sparser of the two, which needs fewer
    # switches.
    sparse = min(degree, n - 1 - degree)
    stubs, spare = n * sparse, 2 * sparse * sparse + 16
    drawn = np.empty((graphs, n, degree), dtype=np.int32)
    missing = np.arange(graphs)
    for attempt in range(_ATTEMPTS):
        words = _random_words(seeds, block, attempt, int(missing[-1]) + 1, stubs + spare)[missing]
        edges = _pair_stubs(words[:, :stubs], n, sparse)
        simple = _make_simple(edges, words[:, stubs:], n)
        neighbors, kept = _edges_to_neighbors(edges[simple], n, sparse), missing[simple]
        if sparse < degree:
            neighbors = _complement(neighbors)
        if static:
            connected = np.array(
                [len(find_reachable(graph.tolist())) == n for graph in neighbors], dtype=bool
            )
            neighbors, kept = neighbors[connected], kept[connected]
        if len(kept) == graphs:
            return neighbors.reshape(shape)
        drawn[kept] = neighbors
        missing = np.setdiff1d(missing, kept)
        if not missing.size:
            return drawn.reshape(shape)
    raise topology_error(
        "regular",
        f"none of {_ATTEMPTS} random graphs was connected; use a larger degree or dynamic = true",
        n=n,
        degree=degree,
    )


def virtual_neighbors(seeds: Seeds, block: int, shape: Shape, *, static: bool = False) -> Neighbors:
    """Draw one random regular graph of virtual nodes for each round (algorithms.md 3.3).

    Each of the n real nodes is split into K virtual nodes, one for each model fragment. The virtual node with
    the ID ``k * n + i`` sends fragment k of real node i to its neighbors.

    Args:
        seeds: the job's random streams. Attempt number a uses the stream ``("topology", block, a)``.
        block: which group of consecutive rounds to draw, counted from 0.
        shape: (K, rounds, n, degree), where degree is the number of neighbors of each virtual node.
        static: whether to redraw the graph until it is connected.

    Returns:
        The neighbors of each virtual node, in an array of the given shape.
    """
    fragments, rounds, n, degree = shape
    drawn = random_regular(seeds, block, (1, rounds, n * fragments, degree), static=static)
    return drawn.reshape(rounds, fragments, n, degree).swapaxes(0, 1)


def random_virtual_owners(seeds: Seeds, block: int, shape: Shape, *, static: bool = False) -> Neighbors:
    """Draw a random graph of virtual nodes, and return the real nodes that receive each fragment.

    Each real node is split into virtual nodes, one per model fragment. A virtual node sends its fragment to
    its neighbors in the graph (see ``virtual_neighbors``). The result lists the real nodes to which those
    neighbors belong. So a recipient may occur several times, and may be the sender itself.
    """
    owners = virtual_neighbors(seeds, block, shape, static=static) % shape[2]
    owners.sort(axis=-1)
    return owners


def random_recipients(seeds: Seeds, block: int, shape: Shape, *, static: bool = False) -> Neighbors:
    """Draw ``degree`` distinct recipients for each node, uniformly from all other nodes.

    This is the graph of the Epidemic Learning algorithm EL-Local (algorithms.md 6). The function uses Floyd's
    subset sampling, in ``degree`` vectorized steps.

    Args:
        seeds: the job's random streams. The function uses the stream ``("topology", block, 0)``.
        block: which group of consecutive rounds to draw, counted from 0.
        shape: (fragments, rounds, n, degree). The degree must be less than n.
        static: ignored. Other functions that draw graphs have this argument too.

    Returns:
        The recipients of each node, in an array of the given shape.
    """
    fragments, rounds, n, degree = shape
    words = _random_words(seeds, block, 0, fragments, rounds * n * degree).reshape(shape)
    chosen = np.empty(shape, dtype=np.int32)
    for step, last in enumerate(range(n - 1 - degree, n - 1)):
        # Map 32 random bits to the range by multiply and shift. The bias of n / 2**32 is negligible.
        pick = ((words[..., step] >> np.uint64(32)) * np.uint64(last + 1) >> np.uint64(32)).astype(np.int32)
        taken = (chosen[..., :step] == pick[..., None]).any(axis=-1)
        chosen[..., step] = np.where(taken, last, pick)
    chosen += chosen >= np.arange(n)[:, None]
    chosen.sort(axis=-1)
    return chosen


def _random_words(seeds: Seeds, block: int, attempt: int, graphs: int, count: int) -> RandomWords:
    """Return the random 64-bit integers from which graphs are drawn, with one row per graph.

    The result has the shape (``graphs``, ``count``). Asking for more graphs adds rows but does not change the
    earlier rows. The integers differ for each ``block`` (the number of a group of consecutive rounds) and
    each ``attempt`` (the number of earlier tries to draw a valid graph).
    """
    bits = seeds.rng("topology", block, attempt).bit_generator
    words: RandomWords = bits.random_raw(graphs * count).reshape(graphs, count)
    return words


def _permutations(words: RandomWords) -> IntArray:
    """Turn each row of m random integers in ``words`` into a random permutation of 0 to m - 1."""
    # Storing the position in the low bits makes the keys distinct, so the result does not depend on how the
    # sort breaks ties.
    size = words.shape[1]
    low = np.uint64((1 << size.bit_length()) - 1)
    keys = (words & ~low) | np.arange(size, dtype=np.uint64)
    keys.sort(axis=1)
    return (keys & low).astype(np.int64)


def _pair_stubs(words: RandomWords, n: int, degree: int) -> IntArray:
    """Draw random graphs by giving each of ``n`` vertices ``degree`` half-edges and pairing them at random.

    This is the configuration model, which can produce self-loops and duplicate edges. ``words`` has one row
    of random integers per graph.

    Return a sorted row of edges for each graph. The edge (u, v) with u <= v is encoded as ``u * n + v``.
    """
    ends = _permutations(words) // max(degree, 1)
    left, right = ends[:, 0::2], ends[:, 1::2]
    edges: IntArray = np.minimum(left, right) * n + np.maximum(left, right)
    edges.sort(axis=1)
    return edges


def _make_simple(edges: IntArray, spare: RandomWords, n: int) -> NDArray[np.bool_]:
    """Remove self-loops and duplicate edges from graphs in place, without changing any vertex's degree.

    A faulty edge (u, v) and a random valid edge (x, y) are replaced with (u, x) and (v, y). Such a swap is
    skipped if it would create a new faulty edge, or if another swap chose the same valid edge. This repeats
    until no faulty edge remains. All vertices are treated alike.

    Args:
        edges: one sorted row of edges per graph. The edge (u, v) with u <= v is encoded as ``u * n + v``.
        spare: one row of random integers per graph. Each attempted swap uses one integer.
        n: the number of vertices.

    Returns:
        For each graph, whether it was fully repaired. A repair fails if it runs out of random integers.
    """
    simple = np.ones(len(edges), dtype=bool)
    pending, used = np.arange(len(edges)), np.zeros(len(edges), dtype=np.int64)
    rows = edges
    while True:
        faulty = rows % (n + 1) == 0  # a self-loop is encoded as u * n + u
        faulty[:, 1:] |= rows[:, 1:] == rows[:, :-1]
        faults = faulty.sum(axis=1)
        exhausted = used + faults > spare.shape[1]
        simple[pending[exhausted]] = False
        unfinished = (faults > 0) & ~exhausted
        if not unfinished.any():
            return simple
        pending, used, faults = pending[unfinished], used[unfinished], faults[unfinished]
        rows, faulty = rows[unfinished], faulty[unfinished]

        graph, position = np.nonzero(faulty)
        rank = np.arange(len(graph)) - np.repeat(np.cumsum(faults) - faults, faults)
        word = spare[pending[graph], used[graph] + rank]
        partner = ((word >> np.uint64(32)) % np.uint64(rows.shape[1])).astype(np.int64)
        used += faults

        u, v = np.divmod(rows[graph, position], n)
        ends = np.divmod(rows[graph, partner], n)
        flipped = (word & np.uint64(1)).astype(bool)
        x, y = np.where(flipped, ends, ends[::-1])
        first = np.minimum(u, x) * n + np.maximum(u, x)
        second = np.minimum(v, y) * n + np.maximum(v, y)

        present = (rows + np.arange(len(rows))[:, None] * (n * n)).reshape(-1)
        times_chosen = np.bincount(graph * rows.shape[1] + partner, minlength=rows.size)
        valid = (u != x) & (v != y) & ~faulty[graph, partner]
        valid &= times_chosen[graph * rows.shape[1] + partner] == 1
        valid &= ~_contains(present, graph * (n * n) + first) & ~_contains(present, graph * (n * n) + second)
        rows[graph[valid], position[valid]] = first[valid]
        rows[graph[valid], partner[valid]] = second[valid]
        rows.sort(axis=1)
        edges[pending] = rows


def _contains(ascending: IntArray, values: IntArray) -> NDArray[np.bool_]:
    """Return a mask of the ``values`` that occur in the sorted array ``ascending``."""
    positions = np.minimum(np.searchsorted(ascending, values), len(ascending) - 1)
    found: NDArray[np.bool_] = ascending[positions] == values
    return found


def _edges_to_neighbors(edges: IntArray, n: int, degree: int) -> Neighbors:
    """Convert each graph's edges to neighbor lists, with the shape (graphs, n, degree).

    ``edges`` has one row per graph, in which the edge (u, v) is encoded as ``u * n + v``.
    """
    low = edges // n
    both = np.concatenate((edges, edges * n - low * (n * n - 1)), axis=1)  # adds high * n + low
    both.sort(axis=1)
    return (both % n).astype(np.int32).reshape(len(edges), n, degree)


def _complement(neighbors: Neighbors) -> Neighbors:
    """Return the complement of each regular graph, which has exactly the edges that the graph lacks.

    The graphs are given and returned as neighbor lists with the shape (graphs, n, degree).
    """
    graphs, n, degree = neighbors.shape
    absent = np.ones((graphs, n, n), dtype=bool)
    np.put_along_axis(absent, neighbors.astype(np.int64), False, axis=2)
    absent[:, np.arange(n), np.arange(n)] = False
    return np.nonzero(absent)[2].astype(np.int32).reshape(graphs, n, n - 1 - degree)


# The recipients in asynchronous algorithms. Each node draws its own, and no other node needs to know them.

SORTS_RECIPIENTS = ContextVar("sorts_recipients", default=False)
"""True while a node repeats a round from a checkpoint of version 0.6.0 or earlier, which sorted the rows."""


def draw_recipients(
    rng: np.random.Generator, peers: IntArray, *, fragments: int, count: int, weights: ArrayLike | None = None
) -> IntArray:
    """Draw ``count`` distinct recipients for each fragment (DivShare Algorithm 2).

    Args:
        rng: the random generator for this node and round.
        peers: the IDs of the possible recipients.
        fragments: F, the number of fragments.
        count: J, the number of recipients per fragment, from 1 to the number of peers.
        weights: a weight for each of ``peers``, to which its probability in each draw is proportional. Peers
            with the weight 0 are drawn last. Equal weights give the same result as None.

    Returns:
        The node IDs, with shape (F, J). The rows are independent. Each row is in the order of drawing, so
            ``row[:j]`` is a draw of j recipients.
    """
    if weights is None:  # The indices of the J smallest of independent uniform keys form a uniform subset.
        drawn = find_smallest_keys(rng, fragments, peers.size, count)
    else:
        drawn = _draw_weighted(rng, peers, fragments, weights)[:, :count]
    return peers[np.sort(drawn) if SORTS_RECIPIENTS.get() else drawn]


def _draw_weighted(rng: np.random.Generator, peers: IntArray, rows: int, weights: ArrayLike) -> IntArray:
    """Return ``rows`` random orders of the positions in ``peers``."""
    rates = np.asarray(weights, dtype=np.float64)
    if rates.shape != peers.shape or not (rates >= 0).all():
        raise RunFailed(
            f"draw_recipients needs a weight of 0 or more for each of the peers {peers}, but got {rates}"
        )
    uniform = rng.random((rows, peers.size))
    with np.errstate(divide="ignore"):  # The smallest exponential key wins with a probability of its rate.
        keys = -np.log1p(-uniform) / rates
    orders: IntArray = np.lexsort((uniform, keys))
    return orders


def check_undirected(topology: Topology, algorithm: str, *, static: bool = False) -> None:
    """Check that ``topology`` is undirected and, if ``static`` is true, that it never changes.

    Raises:
        ConfigError: the graph is directed, or it is dynamic although ``static`` is true.
    """
    fault = "" if topology.symmetric else "directed"
    fault = "redrawn every round" if static and getattr(topology, "dynamic", False) else fault
    if fault:
        needed, advice = "an undirected graph", "use ring or regular"
        if static:
            needed, advice = "a static undirected graph", "use ring, or regular with dynamic = false"
        raise ConfigError(
            f"topology = {type(topology).__name__}: {algorithm} needs {needed}, but this graph is {fault}; "
            f"{advice}"
        )


@cache_for_same_graph
def fixed_neighbors(topology: Topology, algorithm: str) -> NeighborLists:
    """Return the neighbors of each node in a static, undirected and connected topology.

    Raises:
        ConfigError: the graph is dynamic, directed or not connected.
    """
    check_undirected(topology, algorithm, static=True)
    rows = tuple(topology.targets(i, 0, 0) for i in range(topology.n))
    if (reached := len(find_reachable(rows))) < topology.n:
        raise ConfigError(
            f"topology: {algorithm} needs a connected graph, but node 0 reaches only {reached} of "
            f"{topology.n} nodes; add edges"
        )
    return rows


def check_equal_degrees(topology: Topology, algorithm: str) -> None:
    """Check that all nodes have the same number of neighbors, so that robust aggregation can be used.

    If the numbers differ, ``algorithm`` must weight each model according to the nodes' degrees. Robust
    aggregation, such as a median, cannot apply such weights because it treats all models equally.

    Raises:
        ConfigError: the nodes have different numbers of neighbors.
    """
    degrees = {len(topology.targets(i, 0, 0)) for i in range(topology.n)}
    if len(degrees) > 1:
        raise ConfigError(
            f"topology = {type(topology).__name__}: {algorithm} weights models by node degree "
            f"({min(degrees)} to {max(degrees)} in this graph), but robust aggregation gives all models the "
            "same weight; remove mix, or use the regular topology"
        )


def split_bipartite(topology: Topology, algorithm: str) -> tuple[list[int], list[int]]:
    """Return the two sides of a bipartite topology, starting with the side that has node 0.

    Raises:
        ConfigError: the graph is not bipartite, static, undirected and connected.
    """
    neighbors = fixed_neighbors(topology, algorithm)
    side, stack = {0: 0}, [0]
    while stack:
        i = stack.pop()
        for j in neighbors[i]:
            if j not in side:
                side[j] = 1 - side[i]
                stack.append(j)
            elif side[j] == side[i]:
                raise ConfigError(
                    f"topology: {algorithm} needs a bipartite graph to pair active with passive nodes, but "
                    "this graph has a cycle of odd length; use for example a ring with an even number of "
                    "nodes"
                )
    return sorted(i for i in side if not side[i]), sorted(i for i in side if side[i])


def count_peers(n: int, topology: Topology | None) -> list[int]:
    """Return each node's number of possible recipients: its neighbors, or all other nodes without a graph."""
    return [n - 1] * n if topology is None else [len(topology.targets(i, 0, 0)) for i in range(n)]


def check_recipients(count: int, n: int, topology: Topology | None = None) -> None:
    """Raise ConfigError if no node has ``count`` possible recipients."""
    most = max(count_peers(n, topology))
    if count > most:
        others = "other nodes" if topology is None else "neighbors"
        raise ConfigError(
            f"algorithm.recipients = {count}: a node has only {most} {others} to send to; use at most {most}"
        )
