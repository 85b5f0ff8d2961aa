"""Random regular graph: undirected, with ``degree`` neighbors per node (algorithms.md 3.3, 6, 7).

D-PSGD uses a static graph. EL-Oracle draws a new graph in every round, and Mosaic draws one per round and
fragment.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge

from decentral.topology.graphs import (
    UndirectedGraph,
    check_regular,
    count_graphs,
    draw_round,
    random_regular,
)
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class Regular(UndirectedGraph):
    """A random undirected graph in which all nodes have the same number of neighbors.

    A static graph is redrawn until it is connected. The graphs of a dynamic topology may be disconnected.

    Args:
        fragments: K, the number of fragments.
        degree: the number of neighbors per node. It must be less than ``nodes``, and ``nodes`` times
            ``degree`` must be even. The default is about log2 of ``nodes``.
        dynamic: whether to draw a new graph in every round.
            Algorithms that are designed for a fixed graph, such as ``dpsgd``, change the default to false.
        per_fragment: whether to draw a separate graph for each fragment of the model. If false, all fragments
            use the same graph.
    """

    fragments: Annotated[int, Ge(1)] = 1
    degree: ModelsPerRound
    dynamic: bool = True
    per_fragment: bool = True

    def __post_init__(self) -> None:
        check_regular("regular", n=self.n, degree=self.degree, connected=not self.dynamic)

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the neighbors of node ``i`` in the graph of round ``t`` and fragment ``k``."""
        graph_count, graph_index = (count_graphs(self.fragments, k), k) if self.per_fragment else (1, 0)
        shape = (graph_count, self.n, self.degree)
        return draw_round(random_regular, self.seeds, t if self.dynamic else None, shape).targets(i)[
            graph_index
        ]


TOPOLOGY = Regular
EXAMPLES: list[dict[str, object]] = [
    {"n": 16, "degree": 4, "fragments": 3},
    {"n": 9, "degree": 6, "fragments": 2, "per_fragment": False},
    {"n": 10, "degree": 3, "fragments": 2, "dynamic": False},
    {"n": 8, "degree": 1},
]
