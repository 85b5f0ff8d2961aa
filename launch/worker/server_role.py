"""The parts in which a job's server differs from a node: its data, its evaluation and its progress."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from hashlib import sha256

import numpy as np

from decentral import AnyArray, FloatArray, aligned_zeros
from decentral.errors import RunFailed
from decentral.files.event_log import Value
from decentral.node.log import Listener
from decentral.nodes.fedavg import FedAvg
from decentral.training.interfaces import Learner, Poll, Scores


class ModelWithoutData:
    """A learner that only holds a model of ``size`` values, for a participant that has no samples."""

    def __init__(self, size: int) -> None:
        self._x = aligned_zeros(size)

    @property
    def x(self) -> FloatArray:
        """The parameter vector."""
        return self._x

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Raise ``RunFailed``, because there are no samples to train on."""
        raise RunFailed("the server has no samples, so it cannot train; train in the method run instead")

    def state(self) -> dict[str, AnyArray]:
        """Return the optimizer state, which is empty."""
        return {}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Do nothing, because there is no optimizer state."""


def watch_server_model(algorithm: object, learner: Learner) -> Callable[[], bool]:
    """Return a function that says whether an evaluated server still has its initial model by mistake.

    This is no mistake if the algorithm states ``evaluates_server``, or if it has the server of FedAvg.
    """
    if hasattr(algorithm, "evaluates_server") or getattr(type(algorithm), "run_server") is FedAvg.run_server:  # noqa: B009
        return lambda: False
    initial = sha256(learner.x.data).digest()
    return lambda: sha256(learner.x.data).digest() == initial


class SilentListener:
    """A progress listener that ignores all reports, for participants that the display does not count."""

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        """Ignore a finished round."""

    def evaluated(self, node: int, round_: int, scores: Scores, time_s: float, kind: str) -> None:
        """Ignore an evaluation."""


class ServerListener:
    """Reports the rounds and metrics of an evaluated server to ``listener`` as those of all ``n`` nodes."""

    def __init__(self, listener: Listener, n: int) -> None:
        self._listener = listener
        self._n = n

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        """Report that the server has finished a round."""
        for client in range(self._n):
            self._listener.progress(client, round_, train_loss)

    def evaluated(self, node: int, round_: int, scores: Scores, time_s: float, kind: str) -> None:
        """Report the metrics of the server's model."""
        for client in range(self._n):
            self._listener.evaluated(client, round_, scores, time_s, kind)


class SkippedEvaluation:
    """The observer's evaluation in a job whose server evaluates the global model itself."""

    def evaluate(
        self, x: FloatArray, *, final: bool, predictor: bytes | None = None
    ) -> tuple[Scores, dict[str, Value]]:
        """Return no metrics and no log fields."""
        return {}, {}
