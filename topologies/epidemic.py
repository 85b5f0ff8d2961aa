"""Epidemic graph: each node independently sends to ``degree`` random nodes (algorithms.md 6).

The Epidemic Learning algorithm EL-Local uses this graph. The Mosaic algorithm uses one such graph per
fragment (algorithms.md 3.3). All random choices follow from the job's seed, so each node can compute which
nodes will send to it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from annotated_types import Ge

from decentral.seeding import Seeds
from decentral.topology.graphs import RoundGraphs, check_degree, count_graphs, draw_round, random_recipients
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class Epidemic:
    """A random directed graph in which each node picks its own recipients, as in EL-Local.

    Every node has the same out-degree, but the in-degrees vary.

    Args:
        degree: the number of different nodes that a node sends each fragment to. It must be less than
            ``nodes``. The default is about log2 of ``nodes``.
        dynamic: whether each node draws new recipients in every round. If false, the recipients never change,
            so some nodes may never receive a model.
            Algorithms that are designed for a fixed graph, such as ``dpsgd``, change the default to false.
        per_fragment: whether a node draws separate recipients for each fragment of its model. If false, the
            node sends all fragments to the same recipients.
    """

    n: int
    seeds: Seeds
    fragments: Annotated[int, Ge(1)] = 1
    degree: ModelsPerRound
    dynamic: bool = True
    per_fragment: bool = True

    def __post_init__(self) -> None:
        check_degree("epidemic", n=self.n, degree=self.degree)

    @property
    def symmetric(self) -> bool:
        """Whether the graph is always undirected. This holds only if every node sends to all other nodes."""
        return self.degree == self.n - 1

    def _round_graphs(self, t: int, k: int) -> RoundGraphs:
        shape = (count_graphs(self.fragments, k) if self.per_fragment else 1, self.n, self.degree)
        return draw_round(random_recipients, self.seeds, t if self.dynamic else None, shape)

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the recipients that node ``i`` draws in round ``t`` for fragment ``k``."""
        return self._round_graphs(t, k).targets(i)[k if self.per_fragment else 0]

    def sources(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return the nodes that draw node ``i`` as a recipient in round ``t`` for fragment ``k``."""
        return self._round_graphs(t, k).sources(i)[k if self.per_fragment else 0]


TOPOLOGY = Epidemic
EXAMPLES: list[dict[str, object]] = [{"n": n, "degree": 3, "dynamic": n > 4} for n in (4, 9)]
EXAMPLES += [{"n": 16, "degree": 4, "fragments": 3}, {"n": 9, "degree": 2, "dynamic": False}]
EXAMPLES += [{"n": 9, "degree": 2, "fragments": 2, "per_fragment": False}]
