"""Decide when a node is evaluated."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from math import ceil
from typing import TYPE_CHECKING

from decentral import FloatArray
from decentral.fragments import FragmentMap
from decentral.messages import Message
from decentral.node.core import NodeCore
from decentral.node.log import NodeLog
from decentral.node.round_schedule import Schedule

if TYPE_CHECKING:
    from decentral.privacy.curious_node import CuriousNode


class Evaluator:
    """Evaluates a node's model at the scheduled times. ``ModelChoice`` says which version of it counts.

    The node's initial model counts instead of a model that has only been trained, during the first round and
    while the node waits for its first averaging.

    Args:
        node: The node to evaluate.
        schedule: Says when to evaluate.
        node_log: Computes and logs the metrics.
        curious: Runs privacy attacks on the received models, or None if there are no such attacks.
        exchanges_in_background: Returns whether the node exchanges models independently of its rounds.
        averages_with_partners: Returns whether the node answers requests to average, or awaits an answer.

    Attributes:
        next_point_ns: The time of the next scheduled evaluation, a multiple of ``Schedule.test_every_ns``.
        evaluated_averagings: The number from ``ModelChoice.get_version`` at the last such evaluation.
    """

    def __init__(
        self,
        node: NodeCore,
        *,
        schedule: Schedule,
        node_log: NodeLog,
        curious: CuriousNode | None,
        exchanges_in_background: Callable[[], bool],
        averages_with_partners: Callable[[], bool],
    ) -> None:
        self._node = node
        self._model = node.model
        self._choice = node.model.choice
        self._communicator = node.communicator
        self._now = node.communicator.now_ns
        self._schedule = schedule
        self._node_log = node_log
        self._curious = curious
        self._exchanges_in_background = exchanges_in_background
        self._averages_with_partners = averages_with_partners
        self.next_point_ns = schedule.test_every_ns or 0
        self.evaluated_averagings = 0

    # Evaluation

    def evaluate(self, *, final: bool = False, at_ns: int | None = None) -> None:
        """Evaluate the model that counts now.

        Args:
            final: Whether this is the node's last evaluation. If the node has trained since its latest
                averaging, the trained model is then evaluated too.
            at_ns: The scheduled evaluation time under which to log the result. None logs the current time.
        """
        x, _ = self._choice.get_version()
        self._node_log.evaluate(
            self._node.finished,
            x,
            self._choice.get_trained() if final else None,
            final=final,
            at_ns=at_ns,
            is_constant=x is not self._model.whole,
            predictor=self._choice.predictor,
            chosen=self._choice.chosen,
        )

    def evaluate_before(self, before_ns: int) -> None:
        """Evaluate the node's model if an evaluation is scheduled for a time before ``before_ns``.

        Evaluation uses the model as it was after the node last averaged with other nodes. The caller
        guarantees that the node does not average again before ``before_ns``. All evaluations until then would
        therefore see the same model, so only the first takes place. That one is skipped too if the node has
        not averaged since the previous scheduled evaluation, unless the node has never averaged.

        This call only fixes the model. ``NodeLog`` computes the metrics once other nodes can advance.
        """
        if self.next_point_ns < before_ns:
            self._evaluate_version(
                *self._choice.get_version(), before_ns, skips=self.awaits_first_averaging()
            )

    def evaluate_before_averaging(self) -> None:
        """Like ``evaluate_before``, for a node that averages now.

        If this is its first averaging, the node has waited for it, so its locally trained model is skipped.
        """
        self._evaluate_before_averaging_at(self._now())

    def _evaluate_before_averaging_at(self, at_ns: int) -> None:
        if self.next_point_ns < at_ns:
            self._evaluate_version(*self._choice.get_version(), at_ns, skips=self._choice.is_only_trained)

    def evaluate_before_update(self) -> None:
        """Like ``evaluate_before``, for a node that calls ``Node.apply`` now."""
        if self._choice.would_apply_average:
            self.evaluate_before_averaging()
        else:
            self.evaluate_before(self._now())

    @contextmanager
    def hide_averagings(self, until_ns: int = 0) -> Iterator[None]:
        """Keep the averagings inside the ``with`` block out of the evaluations for earlier times.

        A node can average with a partner while it waits. As during training, such an averaging counts from
        the end of the block, or from ``until_ns`` if that is later.
        """
        x, averagings = self._choice.get_version()
        if x is self._model.whole:  # Averaging changes this vector in place.
            x = x.copy()
        skips = self.awaits_first_averaging()
        yield
        before_ns = max(self._now(), until_ns)
        _, averagings_now = self._choice.get_version()
        if averagings_now != averagings and self.next_point_ns < before_ns:
            self._evaluate_version(x, averagings, before_ns, skips=skips)

    def awaits_first_averaging(self) -> bool:
        """Return whether the node's initial model still counts, although the node has trained."""
        return self._choice.is_only_trained and (not self._node.finished or self._averages_with_partners())

    def _evaluate_version(self, x: FloatArray, averagings: int, before_ns: int, *, skips: bool) -> None:
        """Evaluate ``x`` for the next scheduled time, and skip the other times before ``before_ns``.

        With ``skips``, all these times are skipped, so the node's latest evaluation still counts.
        """
        step_ns = self._schedule.test_every_ns
        if step_ns is None:
            return
        at_ns = self.next_point_ns
        self.next_point_ns = ceil(before_ns / step_ns) * step_ns
        if not skips and (averagings != self.evaluated_averagings or not averagings):
            self.evaluated_averagings = averagings
            self._node_log.evaluate(
                self._node.finished,
                x,
                None,
                final=False,
                at_ns=at_ns,
                is_constant=x is not self._model.whole,
                postpone=True,
                predictor=self._choice.predictor,
                chosen=self._choice.chosen,
            )

    def evaluate_next_point(self) -> None:
        """Evaluate the last model of a node that has finished its rounds, for the next scheduled time.

        Other nodes may still be training at that time. The metrics over all nodes must then include this
        node's last model.
        """
        if self.next_point_ns < self._schedule.limit_ns:
            self.evaluate_before(self.next_point_ns + 1)

    def attack_privacy(self, received: Sequence[Message], fragments: FragmentMap, at_ns: int) -> None:
        """Run the job's privacy attacks, if any, on the ``received`` messages.

        The node's clock is paused meanwhile, so that the attacks do not delay the node.
        """
        if self._curious is not None:
            of_nodes = [message for message in received if message.sender < self._node.n]
            with self._communicator.paused():
                self._curious.inspect_messages(
                    self._node.finished, of_nodes, fragments, self._choice.after_averaging, at_ns
                )

    def stop_privacy_attacks(self) -> None:
        """Turn the privacy attacks off for the rest of the job."""
        self._curious = None

    # Events that may change the model that counts

    def begin_training(self) -> None:
        """Record that the node starts to train, or to compute a gradient."""
        if self._choice.has_stepped:
            self._communicator.forget_empty_looks()
        self._choice.starts_training(self._evaluate_until_now, in_background=self._exchanges_in_background())

    def defer_empty_update(self) -> None:
        """Record an update without messages, which counts from now unless a local step follows it."""
        self._choice.defer_empty_update(partial(self._evaluate_before_averaging_at, self._now()))

    def note_applied(self) -> None:
        """Record that the algorithm has called ``Node.apply``."""
        self._choice.applied(partial(self._evaluate_before_averaging_at, self._now()))

    def end_round(self, averagings_before: int) -> None:
        """Record the end of a round, at whose start the node had averaged ``averagings_before`` times."""
        if self.awaits_first_averaging():
            self._evaluate_until_now()
        self._choice.round_ended(
            self._node.finished,
            averagings_before,
            self._evaluate_until_now,
            in_background=self._exchanges_in_background(),
            is_in_time=self._now() <= self._schedule.limit_ns,
        )

    def _evaluate_until_now(self) -> None:
        self.evaluate_before(self._now())
