"""Coordinated pulls: a server tells each node whose models to pull, and never sees a model.

The server names the nodes that it has not named for the longest time, so all uplinks carry the same load.
This example shows a mechanism, and follows no paper.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.messages import Message, Role
from decentral.mixing import average
from decentral.network.server_link import ServerLink
from decentral.node import Node


@dataclass(frozen=True, kw_only=True)
class CoordinatedPulls(ServerLink):
    """Train, ask the server for ``sources`` nodes, pull their models, and average."""

    synchronous: ClassVar[bool] = False
    evaluates_server: ClassVar[bool] = False

    local_steps: int
    sources: int = 2
    timeout_s: float = 1.0  # A source may be slow or offline.

    def run(self, node: Node) -> None:
        whole = node.fragments()

        def answer() -> Message:
            return node.message(node.finished, 0, whole)

        node.answer_pings(answer, like=answer())
        for t in node.rounds():
            node.train(self.local_steps)
            request = node.control_message(t, np.zeros(1, np.int8))
            node.send([(node.server, request)])
            deadline_ns = node.now_ns + round(self.timeout_s * 1e9)
            models = {}
            expected = self.sources
            while len(models) < expected and node.now_ns < deadline_ns:
                for message in node.listen(until_ns=deadline_ns):
                    if message.sender == node.server:
                        node.outqueue.put([(j, request) for j in message.values], role=Role.PING)
                        expected = len(message.values)  # Fewer nodes may be available.
                    elif not message.is_control:  # The pings of other nodes arrive here too.
                        models[message.sender] = message
            node.update(average, [models[j] for j in sorted(models)], whole)

    def run_server(self, server: Node) -> None:
        kept = server.keep(order=list(range(server.n)))  # The node that was named last comes last.
        for t in server.rounds():
            for request in server.listen():
                candidates = set(server.list_available()) - {request.sender}
                chosen = [j for j in kept.order if j in candidates][: self.sources]
                kept.order = [j for j in kept.order if j not in chosen] + chosen
                server.send([(request.sender, server.control_message(t, np.array(chosen, np.int32)))])
