"""A baseline without decentralization: one model is trained on the samples of all nodes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from annotated_types import Ge

from decentral.mixing import adopt
from decentral.node import Node


@dataclass(frozen=True, kw_only=True)
class Centralized:
    """A baseline without decentralization: one model is trained on the samples of all nodes.

    It is a reference and is not ranked. A decentralized algorithm can beat it. A round takes the nominal
    compute time, and uses as many samples as a round of all nodes together. The baseline has no traffic. It
    ignores the network, slow nodes, churn, adversaries, ``mix`` and ``[privacy]``.

    Args:
        local_steps: H, the number of SGD steps per round.
        batch: the batch size of the central model. The default is n times ``train.batch``.
    """

    synchronous: ClassVar[bool] = True
    centralized: ClassVar[bool] = True
    volume: ClassVar[None] = None
    no_mix: ClassVar[str] = "does not aggregate any models"

    local_steps: int
    batch: Annotated[int, Ge(1)] | None = None

    def run(self, node: Node) -> None:
        """Copy the central model, so that it is evaluated on this node's test samples like any other."""
        full_model = node.fragments()
        for t in node.rounds():
            node.update(adopt, node.receive(t, [(node.server, 0)]), full_model)

    def run_server(self, server: Node) -> None:
        """Train the central model, and pass it to the nodes. The messages take no time and have no size."""
        full_model = server.fragments()
        for t in server.rounds():
            server.train(steps=self.local_steps)
            server.send([(k, server.message(t, 0, full_model)) for k in range(server.n)])


ALGORITHM = Centralized
