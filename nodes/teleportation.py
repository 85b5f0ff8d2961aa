"""Teleportation (Takezawa and Stich, ICLR 2025): a few active nodes per round train and hand on models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge

from decentral.errors import ConfigError
from decentral.mixing import metropolis_hastings, weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, check_undirected


@dataclass(frozen=True, kw_only=True)
class Teleportation:
    """Teleportation: in each round, only k random nodes train and average over a small graph.

    The k active nodes first receive the k models of the previous round. With k = n, the models are
    bit-identical to those of ``dpsgd`` on the same graph.

    Args:
        local_steps: H, the number of local SGD steps per round. The paper uses one.
        active: k, the number of nodes that train and average in each round. These nodes are drawn at random
            in every round.
        topology: an undirected graph of k nodes. It is static unless you set ``topology.dynamic = true``.

    Deviations from the paper:

    * A node that is active in two consecutive rounds keeps its model, which saves a transfer. The paper
      reassigns all models.
    * Averaging uses Metropolis-Hastings weights.
    * An inactive node does nothing, so its round takes no time. It is evaluated with the last model that it
      held.
    * You set k yourself. The paper's search for k (Algorithm 2) is not implemented.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    no_mix: ClassVar[str] = (
        "passes each model on through a single node, so there is no majority to outvote an attacker"
    )
    static: ClassVar[bool] = True
    volume: ClassVar[None] = None

    local_steps: int
    active: Annotated[int, Ge(1)]
    topology: Topology

    def __post_init__(self) -> None:
        check_undirected(self.topology, "teleportation")

    def check(self, n: int) -> None:
        """Raise ConfigError if more nodes should train per round (the setting ``active``) than exist."""
        if self.active > n:
            raise ConfigError(f"active = {self.active}: the experiment has only {n} nodes; use at most {n}")

    def run(self, node: Node) -> None:
        """Run Teleportation on one node (Algorithm 1 of Takezawa and Stich).

        The node trains and averages only in the rounds in which it is drawn as one of the active nodes.
        """
        full_model = node.fragments()
        kept = node.keep(holders=[])
        for t in node.rounds():
            previous, kept.holders = kept.holders, self.holders(node, t, kept.holders)
            current = kept.holders
            if node.id in previous and node.id not in current:
                node.send([(current[previous.index(node.id)], node.message(2 * t, 0, full_model))])
            if node.id not in current:
                continue
            position = current.index(node.id)
            if previous and node.id not in previous:
                fetched = node.receive(2 * t, [(previous[position], 0)], then_steps=0)
                node.update(weighted({previous[position]: 1.0}), fetched, full_model)
            node.train(steps=self.local_steps)
            neighbors = {current[j]: j for j in self.topology.targets(position, t, 0)}
            node.send([(i, node.message(2 * t + 1, 0, full_model)) for i in neighbors])
            received = node.receive(2 * t + 1, [(i, 0) for i in neighbors], then_steps=0)
            degrees = {i: len(self.topology.targets(j, t, 0)) for i, j in neighbors.items()}
            node.update(weighted(metropolis_hastings(len(neighbors), degrees)), received, full_model)

    def holders(self, node: Node, t: int, previous: Sequence[int]) -> list[int]:
        """Draw the nodes that train in round ``t``, and return which of them holds which model.

        There is one model per active node. Entry i of the result is the node that holds model i. ``previous``
        is the result of the previous round. Every node computes the same result.
        """
        active_nodes = node.shared_rng("active", t).permutation(node.n)[: self.active].tolist()
        newcomers = iter([i for i in active_nodes if i not in previous])
        return [i if i in active_nodes else next(newcomers) for i in previous] or sorted(active_nodes)


ALGORITHM = Teleportation
EXAMPLE = {"active": 4}
