"""Morph (Cox, Ioannou, Decouchant, arXiv 2602.03383): nodes prefer senders with dissimilar models."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Ge

from decentral import AnyArray
from decentral.mixing import Mixer, average, cosine_similarity
from decentral.node import Node
from decentral.topology.graphs import Topology


@dataclass(frozen=True, kw_only=True)
class Morph:
    """Morph: nodes adapt the topology to receive the models that differ most from their own.

    In each round, a node trains and then averages with the models of its senders. The number of senders stays
    constant, but the node periodically replaces one of them. It tends to drop a sender with a similar model
    and to add a node with a dissimilar model. The probabilities are a softmax of beta times the cosine
    similarity, averaged over the model's tensors. If node i has never received a model from node z, it
    estimates their similarity from the report of a sender y: sim(i, z) = sim(i, y) * sim(y, z).

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: the initial graph, which determines the first senders of each node.
        every: how often a node replaces one of the nodes that it receives models from, as a number of rounds.
        beta: how strongly a node prefers to receive from nodes whose models differ from its own model.
            ``beta`` is the inverse temperature of a softmax over the model similarities.
        mix: the aggregation rule. The default is the mean; a robust aggregation rule can replace it.

    This implementation is based on the authors' code and on the paper's abstract. Deviations:

    * All nodes know each other from the start. At every change, a node tells all others whether it wants
      their models. In the authors' code, nodes discover each other by gossip and send this information to the
      nodes they know in every round.
    * The similarity to a node is the value from the last time its model arrived.
    * Similarity reports are sent only just before a change, and are used only for that change.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    static: ClassVar[bool] = True
    volume: ClassVar[None] = None

    local_steps: int
    topology: Topology
    every: Annotated[int, Ge(1)] = 5
    beta: Annotated[float, Ge(0)] = 500.0
    mix: Mixer = average

    def run(self, node: Node) -> None:
        """Run Morph on one node: train, periodically replace a sender, and average with equal weights."""
        full_model = node.fragments()
        kept = node.keep(
            senders=self.topology.sources(node.id, 0, 0),
            receivers=self.topology.targets(node.id, 0, 0),
            similar=np.full(node.n, np.nan, dtype=np.float32),  # similarity to each node's last model
            estimated=np.full(node.n, np.nan, dtype=np.float32),
        )
        for t in node.rounds():
            node.train(steps=self.local_steps)
            if t and t % self.every == 0:
                similarities = np.where(np.isnan(kept.similar), kept.estimated, kept.similar)
                kept.senders = self.changed(node, t, kept.senders, similarities)
                is_sender = np.isin(np.arange(node.n), kept.senders).astype(np.float32)
                node.send(
                    [(j, node.control_message(2 * t, is_sender[j : j + 1])) for j in node.peers.tolist()]
                )
                requests = node.receive(2 * t, [(j, 0) for j in node.peers.tolist()], then_steps=0)
                kept.receivers = tuple(each.sender for each in requests if each.values[0])
            messages = [node.message(2 * t + 1, 0, full_model)]
            if (t + 1) % self.every == 0:
                messages.append(node.control_message(2 * t + 1, kept.similar)._replace(fragment=1))
            expected = [(j, message.fragment) for j in kept.senders for message in messages]
            received = node.exchange(2 * t + 1, [(j, m) for j in kept.receivers for m in messages], expected)
            models = [each for each in received if each.fragment == 0]
            for each in models:
                kept.similar[each.sender] = cosine_similarity(node.x, each.values, node.sizes)
            reports = [kept.similar[each.sender] * each.values for each in received if each.fragment == 1]
            if reports:
                kept.estimated = np.ma.masked_invalid(reports).mean(axis=0).filled(np.nan)
            node.update(self.mix, models, full_model)

    def changed(
        self, node: Node, t: int, senders: tuple[int, ...], similarities: AnyArray
    ) -> tuple[int, ...]:
        """Return ``senders``, the nodes that ``node`` receives models from, with one of them replaced.

        The random choice tends to drop a sender with a similar model and to add a node with a dissimilar one.
        ``similarities`` holds the similarity to each node's model, or NaN where it is unknown.
        """
        candidates = np.setdiff1d(node.peers, [*senders, *node.lost])
        if not senders or not candidates.size:
            return senders
        known_values = similarities[~np.isnan(similarities)]
        weights = self.beta * np.where(
            np.isnan(similarities), known_values.mean() if known_values.size else 0, similarities
        )
        rng = node.rng("change", t)
        added = int(rng.choice(candidates, p=softmax(-weights[candidates])))
        dropped = int(rng.choice(senders, p=softmax(weights[list(senders)])))
        return tuple(sorted({*senders, added} - {dropped}))


def softmax(x: AnyArray) -> AnyArray:
    """Return ``exp(x)``, normalized to sum to 1."""
    exponentials = np.exp(x - x.max())
    probabilities: AnyArray = exponentials / exponentials.sum()
    return probabilities


ALGORITHM = Morph
