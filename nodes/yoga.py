"""YOGA (Liu et al., IEEE/ACM ToN 2024): nodes ask their neighbors for the layers that matter most."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
from annotated_types import Gt, Le

from decentral import AnyArray, FloatArray, IntArray
from decentral.mixing import Fragmenter, weighted
from decentral.node import Node
from decentral.topology.graphs import Topology, check_undirected
from decentral.topology.weights import MatrixKind


@dataclass(frozen=True, kw_only=True)
class Yoga:
    """YOGA: each node ranks its neighbors' layers and requests only the most useful ones.

    With ``share = 1``, the models are bit-identical to those of ``dpsgd``.

    Only the paper's abstract is public. It says that layers are ranked "according to the learning speed and
    layer-wise divergence". A "max-match algorithm" combines this ranking with the peers' data and links to
    decide which node gets which layer from which peer. The rest is this project's interpretation:

    * A node keeps a score for each layer of each neighbor. The score estimates how much the neighbor's layer
      differs from the node's own layer. Differences are root mean squares over the layer's parameters.
    * When a neighbor's layer arrives, its score is set to the actual difference (the paper's divergence).
    * In every round, the score grows by how much the node's own layer has changed since the last round (the
      paper's learning speed).
    * A node requests the layers with the highest scores, starting with layers that have never arrived. It
      stops when the requests reach the fraction ``share`` of the total size of its neighbors' models.
    * Nodes know nothing about the data and links of other nodes.
    * Averaging uses Metropolis-Hastings weights.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: an undirected graph. It is static unless you set ``topology.dynamic = true``.
        fragmenter: defines the layers. By default, each tensor of the model is one layer.
        share: how much of its neighbors' models a node requests per round, as a fraction of the total size of
            these models. With 1, a node requests every layer from every neighbor.
    """

    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "doubly stochastic"
    no_mix: ClassVar[str] = "requests different layers from each neighbor"
    static: ClassVar[bool] = True
    default_fragments: ClassVar[str] = "layers"
    volume: ClassVar[None] = None

    local_steps: int
    topology: Topology
    fragmenter: Fragmenter
    share: Annotated[float, Gt(0), Le(1)] = 0.55

    def __post_init__(self) -> None:
        check_undirected(self.topology, "yoga")

    def run(self, node: Node) -> None:
        """Run YOGA on one node: train, request some layers from the neighbors, and average them.

        For a layer that a neighbor does not send, the average uses the node's own layer instead.
        """
        layers = node.fragments(self.fragmenter)
        slices = [layers.slice(k) for k in range(len(layers))]
        sizes = np.array([each.stop - each.start for each in slices])
        kept = node.keep(before=layers.gather(node.x), distance=np.full((node.n, len(layers)), np.inf))
        for t in node.rounds():
            node.train(steps=self.local_steps)
            own = layers.gather(node.x)
            kept.distance += [root_mean_square(own[layer] - kept.before[layer]) for layer in slices]
            kept.before = own
            neighbors = self.topology.targets(node.id, t, 0)
            selection = self.wanted(kept.distance[list(neighbors)], sizes)
            node.send(
                [(j, node.control_message(2 * t, row)) for j, row in zip(neighbors, selection, strict=True)]
            )
            requests = node.receive(2 * t, [(j, 0) for j in neighbors], then_steps=0)
            requested_layers = [
                (each.sender, k) for each in requests for k in np.flatnonzero(each.values).tolist()
            ]
            node.send([(j, node.message(2 * t + 1, k, layers)) for j, k in requested_layers])
            expected = [(neighbors[row], k) for row, k in np.argwhere(selection).tolist()]
            received = node.receive(2 * t + 1, expected)
            for each in received:
                distance = root_mean_square(each.values - own[slices[each.fragment]])
                kept.distance[each.sender, each.fragment] = distance
            node.update(weighted(node.mixing_weights(self.topology, t)), received, layers)

    def wanted(self, distance: AnyArray, sizes: IntArray) -> FloatArray:
        """Choose which layers to request from which neighbors.

        The layers with the largest distance are chosen until their total size reaches the fraction
        ``self.share`` of the neighbors' models. The last chosen layer may exceed this limit.

        Args:
            distance: how much each neighbor's layer is estimated to differ from this node's layer, shape
                (neighbors, layers).
            sizes: the number of parameters in each layer.

        Returns:
            A matrix like ``distance``, with 1 for each layer to request and 0 elsewhere.
        """
        ranking = np.argsort(-distance, axis=None, kind="stable")
        size = np.broadcast_to(sizes, distance.shape).reshape(-1)[ranking]
        selection = np.zeros(distance.size, dtype=np.float32)
        selection[ranking[np.cumsum(size) - size < self.share * size.sum()]] = 1
        return selection.reshape(distance.shape)


def root_mean_square(difference: FloatArray) -> float:
    """Return the root mean square of all entries of ``difference``."""
    return float(np.sqrt(np.square(difference).mean()))


ALGORITHM = Yoga
