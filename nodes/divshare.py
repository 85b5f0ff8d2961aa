"""DivShare (WWW 2025, Algorithms 1 to 3): asynchronous training, with separate recipients per fragment."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import ClassVar

from decentral.errors import ConfigError
from decentral.messages import QueueRule
from decentral.mixing import Fragmenter, Mixer, average
from decentral.node import Node
from decentral.topology.graphs import (
    Topology,
    check_recipients,
    count_peers,
    draw_recipients,
    fixed_neighbors,
)
from decentral.topology.models_per_round import ModelsPerRound


@dataclass(frozen=True, kw_only=True)
class DivShare:
    """DivShare: nodes asynchronously send each fragment of their model to its own random recipients.

    After training, a node refills its send queue with the fragments of its new model. It then averages its
    model with the fragments that have arrived since its last round.

    Args:
        local_steps: H, the number of local SGD steps per round.
        fragmenter: C, the map from the d parameters to the F fragments. For the paper's Omega, F is
            ceil(1/Omega - 1e-9), so Omega = 0.1 gives 10 fragments.
        topology: the graph from which a node chooses its peers. It must be static, connected and undirected.
            By default, a node can choose any other node.
        recipients: J, the number of nodes that each fragment is sent to. A node with fewer peers sends to
            all of them. The default is about log2 of ``nodes``.
        flush: whether a node drops the fragments that are still in its send queue at the end of a round. A
            transfer that has already started is completed.
        resample: whether to draw a new random assignment of parameters to fragments in every round.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it and is
            applied to each fragment separately.

    Deviations from the paper (algorithms.md 2.3, 2.5):

    * As in the authors' code, a round ends with the aggregation instead of starting with it. The trained
      model replaces the node's model, which Algorithm 1 does not state. The sequence of models is the same as
      in the paper.
    * Every local step draws a new batch.
    * The fragments of round k are sent during round k + 1.
    * With ``resample``, a newer fragment still replaces a waiting older fragment with the same index,
      although the two contain different parameters.
    """

    synchronous: ClassVar[bool] = False
    models_per_round_key: ClassVar[str] = "algorithm.recipients"
    default_fragments: ClassVar[int] = 10
    static: ClassVar[bool] = True
    hints: ClassVar[Mapping[str, str]] = {
        "omega": "set fragments.count to ceil(1 / Omega) instead, for example to 10 for Omega = 0.1"
    }

    local_steps: int
    fragmenter: Fragmenter
    topology: Topology | None = None
    recipients: ModelsPerRound
    flush: bool = True
    resample: bool = False
    mix: Mixer = average

    def __post_init__(self) -> None:
        if self.resample and self.fragmenter.map not in ("per_tensor", "global"):
            raise ConfigError(
                f'fragments.map = "{self.fragmenter.map}": this map is not random, so algorithm.resample = '
                'true would not change it; use map = "per_tensor" or "global"'
            )

        if self.resample and self.mix is not average:
            raise ConfigError(
                "resample = true: robust aggregation needs fragments that contain the same parameters in "
                "every round; remove either resample or mix"
            )

    def check(self, n: int) -> None:
        """Raise ConfigError if the graph is unsuitable, or no node has as many peers as ``recipients``."""
        if self.topology is not None:
            fixed_neighbors(self.topology, "divshare")
        check_recipients(self.recipients, n, self.topology)

    def volume(self, n: int) -> float:
        """Return the mean number of models that a node enqueues per round.

        Every fragment goes to ``recipients`` nodes, so the total is ``recipients`` whole models.
        """
        return fmean(min(self.recipients, peers) for peers in count_peers(n, self.topology))

    @property
    def queue(self) -> QueueRule:
        """What happens to the unsent fragments when a node enqueues new ones."""
        return "flush" if self.flush else "backlog"

    def run(self, node: Node) -> None:
        """Run DivShare on one node: train, enqueue fragments for random recipients, and average.

        This is Algorithm 1 of the DivShare paper. Its Algorithm 2 is the random choice of recipients, and its
        Algorithm 3 is the node's send queue.
        """
        maps = (node.resampled_fragments if self.resample else node.fragments)(self.fragmenter)
        for k in node.rounds():
            node.train(steps=self.local_steps)
            fragments = maps.at(k)
            peers = node.partners(self.topology)
            recipients_by_fragment = draw_recipients(
                node.rng("recipients", k),
                peers,
                fragments=len(fragments),
                count=min(self.recipients, len(peers)),
            ).tolist()
            messages = [node.message(k, f, fragments) for f in range(len(fragments))]
            outgoing = [
                (j, messages[f])
                for f, recipients in enumerate(recipients_by_fragment)
                for j in sorted(recipients)
            ]
            node.outqueue.put(node.shuffled(outgoing, k), queue=self.queue)
            node.update(self.mix, node.inqueue.take_latest(), maps)  # eq. (1)


ALGORITHM = DivShare
