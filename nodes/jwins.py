"""JWINS (Dhasade et al., ICDCS 2023): top-K sparsification of wavelet coefficients, with a random K."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, ClassVar

import numpy as np
import pywt
from annotated_types import Gt, Le, MinLen

from decentral import FloatArray, IntArray
from decentral.mixing import Mixer, Part, weighted
from decentral.node import Node
from decentral.sparse import completed
from decentral.topology.graphs import Topology
from decentral.topology.weights import MatrixKind

WAVELET = "sym2"
LEVELS = 4


@dataclass(frozen=True, kw_only=True)
class Jwins:
    """JWINS: nodes send only the wavelet coefficients of their model that have changed the most.

    The changes from training and from averaging accumulate until a coefficient is sent, as in the authors'
    experiments. When a neighbor does not send a coefficient, the receiver uses its own value in the average.
    The parameters are transformed in state-dict order.

    Args:
        local_steps: H, the number of local SGD steps per round.
        topology: any graph. On a directed graph, the mixing weights use the in-degrees of the nodes.
        shares: the possible fractions of the model to send, as a list. In each round, a node picks one value
            from the list at random. The node then sends at most that fraction of its model's wavelet
            coefficients.

    Deviations from the authors' code:

    * The transform is periodic, so there are as many coefficients as parameters. Their code uses padding.
    * Values are not compressed, whereas their code uses fpzip.
    * Indices are encoded more compactly (see ``decentral.sparse``).
    """

    kept_models: ClassVar[int] = 6
    synchronous: ClassVar[bool] = True
    models_per_round_key: ClassVar[str] = "topology.degree"
    needs_matrix: ClassVar[MatrixKind] = "doubly stochastic"
    no_mix: ClassVar[str] = (
        "sends only a part of each model and fills in the rest with the receiver's own values"
    )
    volume: ClassVar[None] = None
    sparsifies: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    shares: Annotated[tuple[Annotated[float, Gt(0), Le(1)], ...], MinLen(1)] = (
        *(0.1, 0.15, 0.2, 0.25, 0.3, 0.4),
        1.0,
    )

    def run(self, node: Node) -> None:
        """Run JWINS on one node. With ``shares = [1]``, it equals D-PSGD up to rounding in the transform."""
        full_model = node.fragments()
        kept = node.keep(unsent=np.zeros(node.d, dtype=np.float32), reordered=True)
        # Checkpoints of 4ed473b and 4cd385f7 hold coefficients and messages in storage order, so a job that
        # resumes from one of them must keep that order.
        node.set_checkpoint_defaults(reordered=False)
        for t in node.rounds():
            order = node.state_dict_order() if kept.reordered else slice(None)
            before = coefficients(node.x[order])
            node.train(steps=self.local_steps)
            own = coefficients(node.x[order])
            top = node.most_changed(kept.unsent + own - before, node.rng("share", t).choice(self.shares))
            message = node.sparse_message(t, own, top)
            outgoing = [(j, message) for j in self.topology.targets(node.id, t, 0)]
            neighbors = self.topology.sources(node.id, t, 0)
            received = node.exchange(t, outgoing, [(j, 0) for j in neighbors])
            mix = weighted(node.mixing_weights(self.topology, t))
            received = [completed(each, own) for each in received]
            node.update(in_wavelets(mix, order), received, full_model)
            # Other coefficients differ only by the rounding error of the transform, which must not
            # accumulate.
            changed = np.any(
                [own != other for other in (before, *(each.values for each in received))], axis=0
            )
            kept.unsent[top] = 0
            kept.unsent += np.where(changed, coefficients(node.x[order]) - before, 0)


def coefficients(x: FloatArray) -> FloatArray:
    """Return the orthonormal wavelet transform of the vector ``x``, which has the same length as ``x``.

    A transform with L levels needs a multiple of 2 ** L values. Any remaining values are copied unchanged.
    """
    length, levels = _transform_size(x.size)
    writable = x[:length].copy()  # pywt rejects read-only arrays
    return np.concatenate([*pywt.wavedec(writable, WAVELET, "periodization", levels), x[length:]])


def in_wavelets(mix: Mixer, order: IntArray | slice = slice(None)) -> Mixer:
    """Wrap the aggregation rule ``mix`` so that it averages wavelet coefficients instead of parameters.

    The new rule computes the wavelet coefficients of ``x[order]``, where ``x`` is the node's parameter
    vector. It calls ``mix`` to average them with the coefficients from other nodes. It then transforms the
    average back into parameters.
    """

    def wavelet_mixer(x: FloatArray, received: Sequence[Part]) -> FloatArray:
        mean = mix(coefficients(x[order]), received)
        length, levels = _transform_size(x.size)
        bands = np.split(mean[:length], [length >> level for level in range(levels, 0, -1)])
        x[order] = np.concatenate([pywt.waverec(bands, WAVELET, "periodization"), mean[length:]])
        return x

    return wavelet_mixer


def _transform_size(d: int) -> tuple[int, int]:
    """Return the input length and the number of levels of the wavelet transform for ``d`` parameters.

    The input length is ``d`` rounded down to a multiple of 2 ** levels.
    """
    levels = min(LEVELS, pywt.dwt_max_level(d, WAVELET))
    return d >> levels << levels, levels


ALGORITHM = Jwins
