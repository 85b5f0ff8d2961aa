"""AD-PSGD (Lian et al., ICML 2018): asynchronous pairwise averaging between active and passive nodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Annotated, ClassVar, Literal

import numpy as np
from annotated_types import Gt

from decentral import IntArray
from decentral.errors import ConfigError
from decentral.mixing import pair_average
from decentral.node.node import Node, split_steps
from decentral.topology.graphs import Topology, cache_for_same_graph, split_bipartite
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class AdPsgd:
    """AD-PSGD: nodes train continuously, and each active node averages with a random passive node.

    Half of the nodes are active and start exchanges. The other half are passive and only answer, which
    prevents deadlocks. An exchange takes the difference between the model that the active node sent and the
    model that the passive node had when the request arrived. Both nodes move by half of this difference, so
    the sum of their models is preserved. Updates that a node computes during an exchange are added
    afterwards, so gradients may be stale (algorithms.md 4.2).

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the graph from which an active node chooses its partner. It must be static, connected and
            bipartite, such as a ring with an even number of nodes. The side that contains node 0 is passive,
            and the other side is active. By default, an active node can choose any passive node.
        exchanges: the number of times per round that an active node averages its model with a passive node.
            The exchanges are evenly spaced over the local steps. A node starts no new exchange while it waits
            for an answer. To exchange after every local step, as in the AD-PSGD paper, set ``exchanges`` to
            the value of ``train.local_steps``. The default is about log2 of ``nodes``, and at most the local
            steps.
        roles: how the active nodes are chosen if ``topology`` is not set. Active nodes start model exchanges,
            and the remaining nodes only answer. ``random_half`` makes a random half of the nodes active,
            rounded down. ``parity`` makes the nodes with odd IDs active.
        request_timeout_s: how many seconds a node waits for the answer to a model exchange that it has
            started. After this time, the node gives up and starts a new exchange. Set a timeout if messages
            can be lost. By default, there is no timeout.

    Deviation: passive nodes train at their own pace. In dasklearn, another simulator, they have a training
    budget that is proportional to the number of requests they receive.
    """

    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "algorithm.exchanges"
    no_mix: ClassVar[str] = (
        "averages only two models at a time, so there is no majority to outvote an attacker"
    )
    static: ClassVar[bool] = True
    hints: ClassVar[Mapping[str, str]] = {
        "overlap": "remove it, because adpsgd always overlaps communication with training"
    }

    local_steps: int
    topology: Topology | None = None
    exchanges: ModelsPerRound
    roles: Literal["random_half", "parity"] = "random_half"
    request_timeout_s: Annotated[float, Gt(0)] | None = None

    def check(self, n: int) -> None:
        """Raise ConfigError if AD-PSGD cannot run on ``n`` nodes with these settings.

        The nodes must split into two sides: active nodes, which start model exchanges, and passive nodes,
        which answer. Also, a round must not have more exchanges than local steps.
        """
        if self.topology is not None:
            split_bipartite(self.topology, "adpsgd")
        if self.exchanges > self.local_steps:
            raise ConfigError(
                f"exchanges = {self.exchanges}: a round has {self.local_steps} SGD steps, and a node "
                f"exchanges at most once per step; use at most {self.local_steps} exchanges, or raise "
                "train.local_steps"
            )

    def volume(self, n: int) -> float:
        """Return the mean number of models that a node enqueues per round.

        Each exchange between two nodes counts as two models: the request and the answer.
        """
        active = n // 2 if self.topology is None else len(split_bipartite(self.topology, "adpsgd")[1])
        return self.exchanges * 2 * active / n

    def run(self, node: Node) -> None:
        """Run AD-PSGD on one node. An active node starts model exchanges, and a passive node answers them."""
        passive = self.passive(node)
        active = node.id not in passive
        partners = passive if self.topology is None else node.partners(self.topology)
        if not active:
            node.serve(pair_average)
        for k in node.rounds():
            for exchange, steps in enumerate(split_steps(self.local_steps, self.exchanges)):
                node.train(steps=steps)
                if active and not node.awaits_answer(self.request_timeout_s):
                    node.ask(int(node.rng("partner", k, exchange).choice(partners)))

    def passive(self, node: Node) -> IntArray:
        """Return the sorted IDs of the passive nodes, which answer model exchanges but never start one.

        Every node computes the same result.
        """
        if self.topology is not None:
            return _first_side(self.topology)
        if self.roles == "parity":
            passive = np.arange(0, node.n, 2, dtype=np.int64)
        else:
            passive = np.sort(node.shared_rng("roles").permutation(node.n)[node.n // 2 :])
        return _share(passive.tobytes())


@cache_for_same_graph
def _first_side(topology: Topology) -> IntArray:
    """Return the side of a bipartite graph that has node 0."""
    return _share(np.array(split_bipartite(topology, "adpsgd")[0], dtype=np.int64).tobytes())


@lru_cache(maxsize=1)
def _share(ids: bytes) -> IntArray:
    """Return the node IDs in ``ids`` as a read-only array that all nodes of this process share."""
    return np.frombuffer(ids, dtype=np.int64)


ALGORITHM = AdPsgd
