"""A random regular graph of virtual nodes, as in the Shatter algorithm (algorithms.md 3.3, 8.3).

Each real node is split into virtual nodes, one for each fragment of its model.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge

from decentral.errors import ConfigError
from decentral.seeding import Seeds
from decentral.topology import graphs
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class VnRegular:
    """Shatter's random regular graph of virtual nodes, with one virtual node per node and fragment.

    Each real node is split into virtual nodes, one for each fragment of its model. The graph connects the
    virtual nodes. A virtual node sends its fragment to each neighbor, and the real node behind that neighbor
    receives it.

    Args:
        degree: the number of neighbors per virtual node. There are ``nodes`` times ``fragments.count``
            virtual nodes. ``degree`` must be less than the number of virtual nodes, and the product of the
            two numbers must be even. The default is the same as for ``regular``.
        dynamic: whether to draw a new graph in every round. If false, all rounds use one connected graph.
            Algorithms that are designed for a fixed graph, such as ``dpsgd``, change the default to false.
        drop_self_edges: whether to ignore edges between two virtual nodes that belong to the same node. Only
            ``true`` is supported.
    """

    n: int
    seeds: Seeds
    fragments: Annotated[int, Ge(1)]
    degree: ModelsPerRound
    dynamic: bool = True
    drop_self_edges: bool = True

    def __post_init__(self) -> None:
        sizes = {"n": self.n, "fragments": self.fragments}
        if not self.drop_self_edges:
            expectation = "a node cannot send fragments to itself; set drop_self_edges = true"
            raise graphs.topology_error("vn_regular", expectation, drop_self_edges=self.drop_self_edges)
        graphs.check_regular("vn_regular", **sizes, degree=self.degree, connected=not self.dynamic)

    @property
    def symmetric(self) -> bool:
        """Whether each node receives every fragment from the same nodes to which it sends that fragment.

        This is guaranteed only if the model has one fragment, or if the graph has all possible edges.
        """
        return self.fragments == 1 or self.degree == self.n * self.fragments - 1

    def _round_graphs(self, draw: graphs.GraphSampler, t: int, k: int) -> graphs.RoundGraphs:
        if k >= self.fragments:
            raise ConfigError(
                f"vn_regular has no virtual node for fragment {k}; raise fragments.count, or use regular"
            )
        shape = (self.fragments, self.n, self.degree)
        return graphs.draw_round(draw, self.seeds, t if self.dynamic else None, shape)

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes to which node ``i`` sends fragment ``k`` in round ``t``.

        In this topology, each node is split into several virtual nodes, and the graph connects the virtual
        nodes. If two virtual nodes of the same node receive the fragment, that node is listed twice.
        """
        return self._round_graphs(graphs.random_virtual_owners, t, k).targets(i)[k]

    def sources(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes that send fragment ``k`` to node ``i`` in round ``t``.

        In this topology, each node is split into several virtual nodes, and the graph connects the virtual
        nodes. If a node sends the fragment to two virtual nodes of node ``i``, the sender is listed twice.
        """
        return self._round_graphs(graphs.random_virtual_owners, t, k).sources(i)[k]

    def virtual_neighbors(self, v: int, t: int) -> tuple[int, ...]:
        """Return the neighbors of the virtual node ``v`` in round ``t``.

        Each real node i is split into the virtual nodes ``k * n + i``, one for each fragment k. Neighbors
        that belong to the same real node as ``v`` are omitted.
        """
        k, i = divmod(v, self.n)
        drawn = self._round_graphs(graphs.virtual_neighbors, t, k)
        return tuple(u for u in drawn.targets(i)[k] if u % self.n != i)


TOPOLOGY = VnRegular
EXAMPLES: list[dict[str, object]] = [{"n": n, "fragments": 4, "degree": 3, "dynamic": n > 5} for n in (5, 8)]
EXAMPLES += [{"n": 8, "fragments": 1, "degree": 3}, {"n": 5, "fragments": 2, "degree": 9, "dynamic": False}]
