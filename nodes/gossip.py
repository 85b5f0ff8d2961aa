"""Gossip Learning (Ormandi et al. 2013; Hegedus et al. 2021): periodic pushes, merged by model age."""

from __future__ import annotations

from dataclasses import dataclass
from operator import attrgetter
from typing import Annotated, ClassVar, Literal

from annotated_types import Ge, Gt, Le

from decentral.messages import Outgoing, QueueRule
from decentral.mixing import age_weight, limited_age_weight, weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, fixed_neighbors


@dataclass(frozen=True, kw_only=True)
class GossipLearning:
    """Gossip Learning: nodes train continuously and periodically send their model to a random node.

    At the start of each local round, a node merges the models that arrived during the previous round, in the
    order in which they were created. It then trains. When a send is due, the node sends the result of its
    last completed training.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph from which a node chooses its peers. It must be static, connected and undirected.
            By default, a node can choose any other node.
        period_s: Delta_g, how often a node sends its model, as an interval in seconds. Each node sends for
            the first time at a random moment within the first interval.
        merge: how a node averages a received model with its own model. ``plain`` gives both models the same
            weight. ``age`` weights each model in proportion to its age, which is the number of SGD steps that
            the model has been trained for. ``limited`` works like ``age``, with one exception: if the ages
            differ by more than ``limit``, the node keeps only the model with the higher age.
        limit: the largest difference in age at which ``merge = "limited"`` still averages two models.

    Deviations:

    * Ages count SGD steps, as in the gossipy simulator. The async-dl simulator counts samples, which gives
      the same weights.
    * A node may send a model to a node that has already received it.
    * If two models from the same sender arrive in one round, only the newer one is merged.
    * Nodes keep training even if no model arrives.
    """

    synchronous: ClassVar[bool] = False
    queue: ClassVar[QueueRule] = "newest"  # as with every message of ``node.every``
    no_mix: ClassVar[str] = "merges one model at a time, so there is no majority to outvote an attacker"
    static: ClassVar[bool] = True
    volume_every: ClassVar[str] = "period_s"

    local_steps: int
    topology: Topology | None = None
    period_s: Annotated[float, Gt(0), Le(1e9)]
    merge: Literal["age", "plain", "limited"] = "age"
    limit: Annotated[int, Ge(0)] = 1

    def check(self, n: int) -> None:
        """Raise ConfigError if the graph is directed, dynamic or not connected."""
        if self.topology is not None:
            fixed_neighbors(self.topology, "gossip")

    def volume(self, n: int) -> float:
        """Return how many models a node sends in each sending period (``period_s``), which is always 1."""
        return 1.0

    def weight(self, own_age: int, received_age: int) -> float:
        """Return the weight of a received model in a merge, given the ages of both models."""
        if self.merge == "plain":
            return 0.5
        if self.merge == "age":
            return age_weight(own_age, received_age)
        return limited_age_weight(own_age, received_age, self.limit)

    def run(self, node: Node) -> None:
        """Run Gossip Learning on one node, while a timer sends its model in the background."""
        full_model = node.fragments()
        kept = node.keep(latest=node.message(0, 0, full_model))

        def push(tick: int) -> Outgoing:
            return int(node.rng("peer", tick).choice(node.partners(self.topology))), kept.latest

        node.every(self.period_s, node.rng("phase").uniform(0, self.period_s), push)
        for k in node.rounds():
            for message in sorted(node.inqueue.take_latest(), key=attrgetter("time_ns")):
                node.update(
                    weighted({message.sender: self.weight(node.age, message.age)}), [message], full_model
                )
                node.age = max(node.age, message.age)
            node.train(steps=self.local_steps)
            kept.latest = node.message(k, 0, full_model, age=node.age)
            node.record(age=node.age)


ALGORITHM = GossipLearning
EXAMPLE = {"period_s": 1.0}
