"""SwarmSGD (Nadiradze et al., NeurIPS 2021): random pairs average every H steps while training continues."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, Literal

from annotated_types import Gt

from decentral.errors import ConfigError
from decentral.mixing import pair_average
from decentral.node import Node
from decentral.topology.graphs import Topology, fixed_neighbors


@dataclass(frozen=True, kw_only=True)
class SwarmSgd:
    """SwarmSGD: after every H local steps, a node averages with a random node while it keeps training.

    A node answers the requests of other nodes at any time. Nodes average their newest full models, as in an
    early version of the SwarmSGD authors' code. Each SGD step applies to the node's current model, so updates
    are not collected and added after an exchange (algorithms.md 5.5).

    Args:
        local_steps: H, the number of local SGD steps between two exchanges. With
            ``steps_dist = "geometric"``, it is the mean number.
        topology: the graph from which a node chooses its peers. It must be static, connected and undirected.
            By default, a node can choose any other node.
        steps_dist: how the number of local steps varies between rounds. With ``geometric``, the number is
            drawn from a geometric distribution whose mean is ``train.local_steps``, as in the analysis of the
            SwarmSGD paper. A round with more steps takes longer. With ``fixed``, equally fast nodes all
            exchange at the same moment, and overlapping exchanges overshoot the average.
        request_timeout_s: how many seconds a node waits for the answer to a model exchange that it has
            started. After this time, the node gives up and starts a new exchange. Set a timeout if messages
            can be lost. By default, there is no timeout.

    Deviations from the paper:

    * Nodes start exchanges at their own pace. There is no global clock that activates random edges.
    * In the paper's non-blocking version, nodes average copies of their models from before the round. This
      implementation keeps no such copies.
    * Models are not quantized.
    """

    synchronous: ClassVar[bool] = False
    no_mix: ClassVar[str] = (
        "averages only two models at a time, so there is no majority to outvote an attacker"
    )
    static: ClassVar[bool] = True
    overlaps_exchanges: ClassVar[bool] = True

    local_steps: int
    topology: Topology | None = None
    steps_dist: Literal["fixed", "geometric"] = "geometric"
    request_timeout_s: Annotated[float, Gt(0)] | None = None

    def check(self, n: int) -> None:
        """Raise ConfigError if the graph is unsuitable or there are only two nodes.

        Two nodes would contact each other at the same time and merely swap their models.
        """
        if self.topology is not None:
            fixed_neighbors(self.topology, "swarm")
        if n < 3:
            raise ConfigError(
                f"nodes = {n}: swarm needs at least 3 nodes, because two nodes that contact each other at "
                "the same time only swap their models; use adpsgd, or set nodes = 3"
            )

    def volume(self, n: int) -> float:
        """Return how many models a node sends per round on average, which is 2.

        The node sends its model once to start an exchange, and on average once to answer another node.
        """
        return 2.0

    def run(self, node: Node) -> None:
        """Run SwarmSGD on one node: train, start an exchange, and answer requests in the background."""
        node.serve(pair_average)
        for k in node.rounds():
            node.train(steps=self.steps(node, k))
            if not node.awaits_answer(self.request_timeout_s):
                node.ask(int(node.rng("partner", k).choice(node.partners(self.topology))))

    def steps(self, node: Node, k: int) -> int:
        """Return the number of SGD steps that the node takes in round ``k``."""
        if self.steps_dist == "fixed":
            return self.local_steps
        return int(node.rng("steps", k).geometric(1 / self.local_steps))


ALGORITHM = SwarmSgd
