"""FedAvg (McMahan et al., AISTATS 2017): a server averages the models of its clients."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Ge, Gt, Le

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import ConfigError
from decentral.messages import Message
from decentral.mixing import Mixer, adopt, weighted
from decentral.network.server_link import ServerLink
from decentral.node import Node


@dataclass(frozen=True, kw_only=True)
class FedAvg(ServerLink):
    """FedAvg: a server averages the models of the nodes, weighted by their numbers of samples.

    The server is not one of the n nodes. It holds no data and has an emulated link of its own. Aggregation
    takes no emulated time.

    With ``clients`` or ``deadline_s``, a round includes only nodes that are online and have returned their
    previous model. The results then describe the server's model.

    Args:
        local_steps: H, the number of local SGD steps per round.
        weights: the weight of each node in the average. With ``"samples"``, the weight is proportional to the
            node's number of training samples. With ``"equal"``, all nodes have the same weight.
        mix: a robust aggregation rule that replaces the weighted mean on the server. The rule gets the
            models of the nodes, without weights.
        clients: the number of available nodes that the server samples in each round. The default is all.
        deadline_s: how many seconds after the sampling the server continues without the late clients, whose
            models are then ignored. By default, the server waits for all sampled clients.

    Deviation: without ``clients`` and ``deadline_s``, a round starts with training and ends with the server's
    broadcast, so the nodes are evaluated with the new global model.
    """

    synchronous: ClassVar[bool] = True
    volume: ClassVar[None] = None
    handles_statistics: ClassVar[bool] = False
    """Whether a custom ``update_server`` also sets the running statistics. If not, they are averaged."""

    local_steps: int
    weights: Literal["samples", "equal"] = "samples"
    mix: Mixer | None = None
    clients: Annotated[int, Ge(1)] | None = None
    deadline_s: Annotated[float, Gt(0), Le(1e9)] | None = None

    def __post_init__(self) -> None:
        """Make the algorithm asynchronous if it samples, because the nodes then wait to be called."""
        if self._samples_clients:
            object.__setattr__(self, "synchronous", False)

    @property
    def _samples_clients(self) -> bool:
        """Whether ``clients`` or ``deadline_s`` is set. A subclass with its own loops may redefine them."""
        return any(
            getattr(self, name) is not None
            and (self._keeps_loops or self.__dataclass_fields__[name] is FedAvg.__dataclass_fields__[name])
            for name in ("clients", "deadline_s")
        )

    @property
    def _keeps_loops(self) -> bool:
        return type(self).run is FedAvg.run and type(self).run_server is FedAvg.run_server

    def check(self, n: int) -> None:
        """Raise ConfigError if the server cannot sample its clients from ``n`` nodes."""
        if not self._samples_clients:
            return
        if self.clients is not None and self.clients > n:
            raise ConfigError(f"clients = {self.clients}: the experiment has only {n} nodes; use at most {n}")
        if self.synchronous or not self._keeps_loops:
            key = "deadline_s" if self.clients is None else "clients"
            raise ConfigError(
                f"{key} = {getattr(self, key)}: {type(self).__name__} replaces run, run_server or "
                "__post_init__, which implement this key; remove the key, or override only train_client and "
                "update_server (docs/guides/servers.md)"
            )

    def init_client(self, node: Node) -> dict[str, Any]:
        """Return the initial values of the state that ``train_client`` gets as ``kept``."""
        return {}

    def train_client(self, node: Node, kept: SimpleNamespace) -> None:
        """Take the local steps of one round. The node starts with the global model."""
        node.train(steps=self.local_steps)

    def init_server(self, server: Node) -> dict[str, Any]:
        """Return the initial values of the state that ``update_server`` gets as ``kept``."""
        return {}

    def update_server(self, server: Node, received: list[Message], kept: SimpleNamespace) -> None:
        """Replace the global model with the aggregate of the ``received`` models, at least one."""
        server.update(self._choose_mixer(received), received, server.fragments())

    def _choose_mixer(self, received: list[Message]) -> Mixer:
        total = sum(message.age for message in received)
        return self.mix or weighted({message.sender: message.age / total for message in received})

    def run(self, node: Node) -> None:
        """Run FedAvg on one node (ClientUpdate in Algorithm 1): train, upload, and adopt the global model."""
        full_model = node.fragments()
        weight = node.num_samples if self.weights == "samples" else 1
        kept = node.keep(**self.init_client(node))
        for t in node.rounds():
            if self._samples_clients:
                while not (arrived := node.listen()):
                    continue
                (model,) = arrived
                node.update(adopt, [model], full_model)
                self.train_client(node, kept)
                node.send([(node.server, node.message(model.round, 0, full_model, age=weight))])
                continue
            self.train_client(node, kept)
            node.send([(node.server, node.message(t, 0, full_model, age=weight))])  # age carries the weight
            node.update(adopt, node.receive(t, [(node.server, 0)]), full_model)

    def run_server(self, server: Node) -> None:
        """Run the server of Algorithm 1: set x = sum over nodes k of (n_k / n) * x_k, and broadcast x."""
        if self._samples_clients:
            self._run_sampling_server(server)
            return
        full_model = server.fragments()
        kept = server.keep(**self.init_server(server))
        for t in server.rounds():
            self._end_round(server, server.receive(t, [(k, 0) for k in range(server.n)]), kept)
            server.send([(k, server.message(t, 0, full_model)) for k in range(server.n)])

    def _run_sampling_server(self, server: Node) -> None:
        full_model = server.fragments()
        kept = server.keep(busy=set(), **self.init_server(server))  # Busy clients have not replied yet.
        for t in server.rounds():
            while not (idle := [k for k in server.list_available() if k not in kept.busy]):
                kept.busy -= {message.sender for message in server.listen()}
            chosen = server.rng("clients", t).permutation(idle)[: self.clients].tolist()
            server.send([(k, server.message(t, 0, full_model)) for k in chosen])
            kept.busy.update(chosen)
            until_ns = INFINITE_NS
            if self.deadline_s is not None:
                until_ns = server.now_ns + round(self.deadline_s * NS_PER_S)
            received: list[Message] = []
            while kept.busy.intersection(chosen) - server.lost and server.now_ns < until_ns:
                arrived = server.listen(until_ns=until_ns)
                kept.busy -= {message.sender for message in arrived}
                received += [message for message in arrived if message.round == t]
            self._end_round(server, sorted(received, key=lambda message: message.sender), kept)
            server.record(sampled=len(chosen), late=len(chosen) - len(received))

    def _end_round(self, server: Node, received: list[Message], kept: SimpleNamespace) -> None:
        if received:
            self.update_server(server, received, kept)
            has_own_update = self._keeps_loops and type(self).update_server is not FedAvg.update_server
            if has_own_update and not self.handles_statistics:
                server.average_statistics(self._choose_mixer(received), received)
        else:  # The model stays the same, and counts as the result of this round.
            server.update(adopt, [], server.fragments())


ALGORITHM = FedAvg
