"""Small world: a ring lattice with rewired edges (Watts and Strogatz 1998; algorithms.md 7)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Annotated

import networkx as nx
from annotated_types import Ge, Le

from decentral.topology.graphs import NeighborLists, UndirectedGraph, build_neighbor_lists, topology_error
from decentral.topology.models_per_round import SetsModelsPerRound


@dataclass(frozen=True, kw_only=True)
class SmallWorld(UndirectedGraph):
    """A static, undirected Watts-Strogatz graph: a ring lattice with randomly rewired edges.

    The graph is redrawn until it is connected. Nodes can have different degrees.

    Args:
        degree: the mean number of neighbors per node. It must be even. The default is about log2 of
            ``nodes``.
        rewiring: the probability that an edge of the initial ring lattice is reconnected to a random node.
    """

    degree: Annotated[int, Ge(2), SetsModelsPerRound()]
    rewiring: Annotated[float, Ge(0), Le(1)] = 0.1

    def __post_init__(self) -> None:
        if self.degree % 2 or not 2 <= self.degree < self.n:
            even = max(2, min(self.degree, self.n - 1) // 2 * 2)
            expectation = (
                f"degree must be even and less than the number of nodes; use degree = {even} with more than "
                f"{even} nodes"
            )
            raise topology_error("small_world", expectation, n=self.n, degree=self.degree)

    @cached_property
    def _neighbors(self) -> NeighborLists:
        parameters = (self.n, self.degree, self.rewiring, 1000, self.seeds.integer("topology", 0))
        try:
            graph = nx.connected_watts_strogatz_graph(*parameters)
        except nx.NetworkXError as error:
            expectation = "none of 1000 random graphs was connected; use a larger degree or less rewiring"
            raise topology_error("small_world", expectation, n=self.n, degree=self.degree) from error
        return build_neighbor_lists(self.n, graph.edges)

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the neighbors of node ``i``. The result is the same in every round."""
        return self._neighbors[i]


TOPOLOGY = SmallWorld
EXAMPLES: list[dict[str, object]] = [{"n": 20, "degree": 4}, {"n": 15, "degree": 2, "rewiring": 0.5}]
