"""Complete bipartite graph between active and passive nodes (AD-PSGD; algorithms.md 4.2).

In the AD-PSGD algorithm, an active node starts each model exchange, and a passive node responds. The
algorithm picks a partner for each exchange, so this graph just lists all possible partners and never changes.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Literal

from decentral.topology.graphs import UndirectedGraph, random_order, topology_error


@dataclass(frozen=True, kw_only=True)
class Bipartite(UndirectedGraph):
    """A static, undirected graph that connects every active node to every passive node.

    Args:
        roles: how the nodes are divided into the two sides of the graph, which are called active and passive.
            ``random_half`` makes a random half of the nodes active. ``parity`` makes the nodes with odd IDs
            active.
    """

    roles: Literal["random_half", "parity"] = "random_half"

    def __post_init__(self) -> None:
        if self.n % 2:
            raise topology_error(
                "bipartite", f"the number of nodes must be even; use {self.n + 1} nodes", n=self.n
            )

    @cached_property
    def _active(self) -> frozenset[int]:
        order = random_order(self.seeds, self.n) if self.roles == "random_half" else range(self.n)
        return frozenset(order[: self.n // 2] if self.roles == "random_half" else order[1::2])

    def role(self, i: int) -> Literal["active", "passive"]:
        """Return whether node ``i`` starts exchanges (active) or responds to them (passive)."""
        return "active" if i in self._active else "passive"

    def find_opposite(self, i: int) -> int:
        """Return the node that has the same rank on the other side as node ``i`` has on its own side."""
        return self._opposites[i]

    def find_first_receiver(self, i: int) -> int:
        """Start with the opposite node, so that the nodes of a side do not all send to the same neighbor."""
        return self.find_opposite(i)

    @cached_property
    def _opposites(self) -> dict[int, int]:
        active = sorted(self._active)
        passive = [i for i in range(self.n) if i not in self._active]
        return dict(zip(active + passive, passive + active, strict=True))

    def targets(self, i: int, t: int, k: int) -> tuple[int, ...]:
        """Return all passive nodes if node ``i`` is active, and all active nodes if it is passive.

        The result is the same in every round.
        """
        is_passive = i not in self._active
        return tuple(j for j in range(self.n) if (j in self._active) == is_passive)


TOPOLOGY = Bipartite
EXAMPLES: list[dict[str, object]] = [{"n": 2}, {"n": 10}, {"n": 10, "roles": "parity"}]
