"""Decide when a node is evaluated, and with which version of its model."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from math import ceil
from typing import TYPE_CHECKING, Literal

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

    A node that has never averaged is evaluated with its current model. However, its initial model counts
    during its first round, and while it waits for its first averaging.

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
        averages_with_partners: Returns whether the node answers requests to average, or awaits an answer.

    Attributes:
        next_point_ns: The time of the next scheduled evaluation, a multiple of ``Schedule.test_every_ns``.
        evaluated_averagings: The value of ``LiveModel.averagings`` at the last evaluation at such a time. If
            that evaluation used the model after the training of round t, the value is -1 - t.
        has_unused_messages: Whether the algorithm has taken messages, and has not called ``Node.update`` or
            ``Node.apply`` since. Messages of an earlier round no longer count once the node trains.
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
        averages_with_partners: Callable[[], bool],
    ) -> None:
        self._node = node
        self._model = model
        self._communicator = communicator
        self._now = communicator.now_ns
        self._schedule = schedule
        self._node_log = node_log
        self._curious = curious
        self._exchanges_in_background = exchanges_in_background
        self._averages_with_partners = averages_with_partners
        self.next_point_ns = schedule.test_every_ns or 0
        self.evaluated_averagings = 0
        self.has_unused_messages = False
        self.idle_rounds = 0
        self._averaging = False  # The node has averaged, or found no messages, since it last trained.
        self._habits: set[Literal["receives", "averages", "ends_with_apply"]] = set()
        self._has_new_messages = False  # The algorithm has taken messages in the current round.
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
            self._evaluate_version(*self._get_version(), before_ns, skips=self.awaits_first_averaging())

    def evaluate_before_averaging(self) -> None:
        """Like ``evaluate_before``, for a node that averages now.

        If this is its first averaging, the node has waited for it, so its locally trained model is skipped.
        """
        if self.next_point_ns < self._now():
            self._evaluate_version(*self._get_version(), self._now(), skips=self._is_only_trained())

    def evaluate_before_update(self) -> None:
        """Like ``evaluate_before``, for a node that calls ``Node.apply`` now."""
        if self._is_averaging():
            self.evaluate_before_averaging()
        else:
            self.evaluate_before(self._now())

    @contextmanager
    def hide_averagings(self, until_ns: int = 0) -> Iterator[None]:
        """Keep the averagings inside the ``with`` block out of the evaluations for earlier times.

        A node can average with a partner while it waits. As during training, such an averaging counts from
        the end of the block, or from ``until_ns`` if that is later.
        """
        x, averagings = self._get_version()
        if x is self._model.whole:  # Averaging changes this vector in place.
            x = x.copy()
        skips = self.awaits_first_averaging()
        yield
        before_ns = max(self._now(), until_ns)
        _, averagings_now = self._get_version()
        if averagings_now != averagings and self.next_point_ns < before_ns:
            self._evaluate_version(x, averagings, before_ns, skips=skips)

    def _is_only_trained(self) -> bool:
        """Return whether the model to evaluate has local steps, but has never been averaged."""
        _, averagings = self._get_version()
        return not averagings and (self._model.trained or self._applied_locally)

    def awaits_first_averaging(self) -> bool:
        """Return whether the node's initial model still counts, although the node has trained."""
        return self._is_only_trained() and (not self._node.finished or self._averages_with_partners())

    def _get_version(self) -> tuple[FloatArray, int]:
        """Return the model to evaluate, and its number as described for ``evaluated_averagings``."""
        if self._model.after_training is None:
            return self._model.for_evaluation, self._model.averagings
        round_, x = self._model.after_training  # This model changes with rounds, not with averagings.
        return x, -1 - round_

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

    @property
    def has_unclear_averaging(self) -> bool:
        """Whether some of the algorithm's steps with ``Node.apply`` may or may not include an average."""
        if self._schedule.evaluates_after_training or self._schedule.evaluates_server:
            return False
        return self._habits == {"receives", "ends_with_apply"}

    def note_taken(self, count: int) -> None:
        """Record that the algorithm has taken ``count`` messages from its receive queue."""
        if count:
            self.has_unused_messages = self._has_new_messages = True
            self._habits.add("receives")
        else:
            self._averaging = True

    def note_average(self, *, is_certain: bool = True) -> None:
        """Record that the algorithm has averaged, so that the current model is the one to evaluate."""
        if is_certain:
            self._habits.add("averages")
        self._model.note_average(self._model.x)
        self.has_unused_messages = self._applied_locally = False
        self._averaging = True

    def note_prediction(self) -> None:
        """Record that the algorithm has chosen the current model for its predictions."""
        model = self._model
        model.after_training = model.after_latest_step = None  # This choice replaces ``evaluate.after``.
        model.is_chosen = True
        self._habits.add("averages")
        model.note_average(model.x)
        self._applied_locally = False

    def note_applied_update(self) -> None:
        """Record that the algorithm has changed the model with ``Node.apply``.

        The change counts as averaging if the algorithm has just read its received messages. Otherwise, it
        counts as a local training step. An averaging also includes training if it is the first change after
        ``Node.gradient`` or ``Node.local_update``.
        """
        is_averaging = self._is_averaging()
        has_gradients = self._model.awaits_update
        if has_gradients or not is_averaging:
            self._model.note_training()
        if is_averaging:
            self.note_average(is_certain=not has_gradients)
        else:
            self._applied_locally = True
            self._model.clear_cache()

    def _is_averaging(self) -> bool:
        """Return whether a call of ``Node.apply`` counts as averaging now."""
        # If only the server is evaluated, its current model always counts.
        return self.has_unused_messages or self._averaging or self._schedule.evaluates_server

    def begin_training(self) -> None:
        """Record that the node starts to train, or to compute a gradient."""
        self._end_averaging()
        self.has_unused_messages &= self._has_new_messages

    def _end_averaging(self) -> None:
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
        self._end_averaging()
        self._has_new_messages = False
        model = self._model
        if self.awaits_first_averaging():
            self.evaluate_before(self._now())
        if model.after_latest_step is not None and self._now() <= self._schedule.limit_ns:
            self.evaluate_before(self._now())
            model.after_training = self._node.finished, model.after_latest_step
        model.after_latest_step, model.awaits_update = None, False
        if self._applied_locally:
            self._habits.add("ends_with_apply")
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
