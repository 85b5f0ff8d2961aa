"""Decide when a node is evaluated, and with which version of its model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil
from typing import TYPE_CHECKING

from decentral import FloatArray
from decentral.fragments import Fragments, ResampledFragments
from decentral.messages import Message
from decentral.node.communicator import Communicator
from decentral.node.live_model import LiveModel
from decentral.node.log import NodeLog
from decentral.node.round_schedule import Schedule

if TYPE_CHECKING:
    from decentral.node.node import Node
    from decentral.privacy.curious_node import CuriousNode


class Evaluator:
    """Tracks when a node averages, and evaluates its model at the scheduled times.

    With every algorithm, a node is evaluated with its model as it was after its latest averaging. Local steps
    undo much of the gain from averaging, so an algorithm that was evaluated after them would look worse.

    These events count as averaging:

    * The algorithm calls ``Node.update``, or calls ``Node.apply`` after it has received messages.
    * The node averages with a partner (``Node.ask`` or ``Node.serve``).
    * The algorithm calls ``Node.predict_with`` in its loop.
    * The algorithm looks into the receive queue and finds no messages.
    * A round ends, and none of the above has happened for ``Schedule.test_after`` rounds.

    With ``Schedule.evaluates_after_training``, a node is instead evaluated with its model as it was after the
    last local step of its latest finished round. That model changes only at the end of a round, so an
    algorithm gains no time by training before it communicates. A round that ends after the time limit does
    not count. A node that has no such model yet is evaluated as described above.

    Args:
        node: The node to evaluate.
        model: The node's model.
        communicator: Provides the node's clock.
        schedule: Says when to evaluate.
        node_log: Computes and logs the metrics.
        curious: Runs privacy attacks on the received models, or None if there are no such attacks.
        exchanges_in_background: Returns whether the node exchanges models independently of its rounds.

    Attributes:
        next_point_ns: The time of the next scheduled evaluation, a multiple of ``Schedule.test_every_ns``.
        evaluated_averagings: The value of ``LiveModel.averagings`` at the last evaluation at such a time. If
            that evaluation used the model after the training of round t, the value is -1 - t.
        has_unused_messages: Whether the algorithm has taken messages, and has not called ``Node.update`` or
            ``Node.apply`` since.
        idle_rounds: The number of rounds with local steps since the last round with an averaging.
    """

    def __init__(
        self,
        node: Node,
        model: LiveModel,
        communicator: Communicator,
        *,
        schedule: Schedule,
        node_log: NodeLog,
        curious: CuriousNode | None,
        exchanges_in_background: Callable[[], bool],
    ) -> None:
        self._node = node
        self._model = model
        self._communicator = communicator
        self._now = communicator.now_ns
        self._schedule = schedule
        self._node_log = node_log
        self._curious = curious
        self._exchanges_in_background = exchanges_in_background
        self.next_point_ns = schedule.test_every_ns or 0
        self.evaluated_averagings = 0
        self.has_unused_messages = False
        self.idle_rounds = 0
        self._averaging = False  # The node has averaged, or found no messages, since it last trained.
        self._applied_locally = False  # Node.apply has made a local step since the last averaging.
        model.copies_after_training = schedule.evaluates_after_training

    # Evaluation

    def evaluate(self, *, final: bool = False, at_ns: int | None = None) -> None:
        """Evaluate the model as it was after its latest averaging, or after training if the job says so.

        Args:
            final: Whether this is the node's last evaluation. If the node has trained since its latest
                averaging, the trained model is then evaluated too.
            at_ns: The scheduled evaluation time under which to log the result. None logs the current time.
        """
        model = self._model
        if model.after_training is None:
            x = model.for_evaluation
            trained = model.whole if final and model.trained and model.averaged is not None else None
        else:
            x, trained = model.after_training[1], None
        self._node_log.evaluate(
            self._node.finished,
            x,
            trained,
            final=final,
            at_ns=at_ns,
            is_constant=x is not model.whole,
            predictor=model.predictor,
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
            self._evaluate_version(*self._get_version(), before_ns)

    @contextmanager
    def hide_averagings(self, until_ns: int = 0) -> Iterator[None]:
        """Keep the averagings inside the ``with`` block out of the evaluations for earlier times.

        A node can average with a partner while it waits. As during training, such an averaging counts from
        the end of the block, or from ``until_ns`` if that is later.
        """
        x, averagings = self._get_version()
        if x is self._model.whole:  # Averaging changes this vector in place.
            x = x.copy()
        yield
        before_ns = max(self._now(), until_ns)
        _, averagings_now = self._get_version()
        if averagings_now != averagings and self.next_point_ns < before_ns:
            self._evaluate_version(x, averagings, before_ns)

    def _get_version(self) -> tuple[FloatArray, int]:
        """Return the model to evaluate, and its number as described for ``evaluated_averagings``."""
        if self._model.after_training is None:
            return self._model.for_evaluation, self._model.averagings
        round_, x = self._model.after_training  # This model changes with rounds, not with averagings.
        return x, -1 - round_

    def _evaluate_version(self, x: FloatArray, averagings: int, before_ns: int) -> None:
        """Evaluate ``x`` for the next scheduled time, and skip the other times before ``before_ns``."""
        step_ns = self._schedule.test_every_ns
        if step_ns is None:
            return
        at_ns = self.next_point_ns
        self.next_point_ns = ceil(before_ns / step_ns) * step_ns
        if averagings != self.evaluated_averagings or not averagings:
            self.evaluated_averagings = averagings
            self._node_log.evaluate(
                self._node.finished,
                x,
                None,
                final=False,
                at_ns=at_ns,
                is_constant=x is not self._model.whole,
                postpone=True,
                predictor=self._model.predictor,
            )

    def evaluate_next_point(self) -> None:
        """Evaluate the last model of a node that has finished its rounds, for the next scheduled time.

        Other nodes may still be training at that time. The metrics over all nodes must then include this
        node's last model.
        """
        if self.next_point_ns < self._schedule.limit_ns:
            self.evaluate_before(self.next_point_ns + 1)

    def attack_privacy(
        self, received: Sequence[Message], fragments: Fragments | ResampledFragments, at_ns: int
    ) -> None:
        """Run the job's privacy attacks, if any, on the ``received`` messages.

        The node's clock is paused meanwhile, so that the attacks do not delay the node.
        """
        if self._curious is not None:
            with self._communicator.paused():
                self._curious.inspect_messages(
                    self._node.finished, received, fragments, self._model.for_evaluation, at_ns
                )

    def stop_privacy_attacks(self) -> None:
        """Turn the privacy attacks off for the rest of the job."""
        self._curious = None

    # Tracking which changes of the model count as averaging

    def note_taken(self, count: int) -> None:
        """Record that the algorithm has taken ``count`` messages from its receive queue."""
        if count:
            self.has_unused_messages = True
        else:
            self._averaging = True

    def note_average(self) -> None:
        """Record that the algorithm has averaged, so that the current model is the one to evaluate."""
        self._model.note_average(self._model.x)
        self.has_unused_messages = self._applied_locally = False
        self._averaging = True

    def note_prediction(self) -> None:
        """Record that the algorithm has chosen the current model for its predictions."""
        model = self._model
        model.after_training = model.after_latest_step = None  # This choice replaces ``evaluate.after``.
        model.is_chosen = True
        model.note_average(model.x)
        self._applied_locally = False

    def note_applied_update(self) -> None:
        """Record that the algorithm has changed the model with ``Node.apply``.

        The change counts as averaging if the algorithm has just read its received messages. Otherwise, it
        counts as a local training step. An averaging also includes training if it is the first change after
        ``Node.gradient`` or ``Node.local_update``.
        """
        # If only the server is evaluated, its current model always counts.
        is_averaging = self.has_unused_messages or self._averaging or self._schedule.evaluates_server
        if self._model.awaits_update or not is_averaging:
            self._model.note_training()
        if is_averaging:
            self.note_average()
        else:
            self._applied_locally = True
            self._model.clear_cache()

    def end_averaging(self) -> None:
        """Record that the node has stopped averaging for now, because it starts to train or its round ends.

        Evaluation uses the model as it was after the latest averaging. If the node checked for messages and
        found none, this counts as an averaging, so the current model becomes the model to evaluate.
        """
        if self._averaging and self._has_local_steps():
            self.evaluate_before(self._now())
            self.note_average()
        self._averaging = False

    def end_round(self, averagings_before: int) -> None:
        """Record the end of a round.

        Normally, evaluation uses the model as it was after its latest averaging. If the node has trained for
        ``Schedule.test_after`` rounds without averaging, evaluation uses the current model instead.

        Args:
            averagings_before: How often the node had averaged when the round started.
        """
        self.end_averaging()
        model = self._model
        if model.after_latest_step is not None and self._now() <= self._schedule.limit_ns:
            self.evaluate_before(self._now())
            model.after_training = self._node.finished, model.after_latest_step
        model.after_latest_step, model.awaits_update = None, False
        model.trained |= self._applied_locally
        self._applied_locally = False
        if model.averagings != averagings_before:
            self.idle_rounds = 0
        elif model.averagings and self._has_local_steps():
            self.idle_rounds += 1
            if self.idle_rounds >= self._schedule.test_after:
                self.evaluate_before(self._now())
                model.note_average(model.x)

    def _has_local_steps(self) -> bool:
        """Return whether the node has trained since it last averaged.

        The result is always False for a node that exchanges models in the background. Such a node keeps
        averaging independently of its rounds, so its averaged model does not become outdated.
        """
        return (self._model.trained or self._applied_locally) and not self._exchanges_in_background()
