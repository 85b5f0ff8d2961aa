"""Let a node's time pass while it computes, waits or idles, and measure these times for each round."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from fractions import Fraction
from typing import TYPE_CHECKING, TypeVar, cast

from decentral import INFINITE_NS
from decentral.files.wait_fields import WaitCause
from decentral.messages import ANY_TAG, Message
from decentral.node.core import NodeCore
from decentral.node.evaluator import Evaluator
from decentral.node.request_handler import RequestHandler
from decentral.node.round_schedule import Schedule, TimeIsUp
from decentral.node.send_timer import SendTimer
from decentral.node.wait_causes import WaitCauses
from decentral.training.interfaces import Poll

if TYPE_CHECKING:
    from decentral.network.timeline import ComputeSchedule

T = TypeVar("T")

_OFFLINE_MARGIN_ROUNDS = 4
"""A round can take longer than its training, so a node looks this many rounds ahead for offline periods."""


class RoundClock:
    """Converts a node's local steps into time.

    Before time passes, the clock runs the evaluations and enqueues the periodic messages that become due.

    Args:
        node: The node whose time passes.
        schedule: The number of rounds and the time limit.
        durations: Returns the emulated nanoseconds that ``local_steps`` steps take in a given round.
        local_steps: The number of local steps per round in the experiment.
        pace: How the node's compute speed changes over time, or None if it is constant.
        evaluator: Evaluates the node's model.
        timer: Enqueues the node's periodic messages.
        requests: The node's request handler.
        accept: Handles the messages that have arrived.
        log_training: Logs a computation that has just ended, given the completed rounds and its start.

    Attributes:
        train_ns: The time that the node has computed in the current round.
        wait_ns: The time that the node has waited or been offline in the current round.
        waits: The causes of the waiting time since the node last logged a round.
        was_cut_short: Whether the time limit has ended a computation or a pause of the node.
    """

    def __init__(
        self,
        node: NodeCore,
        *,
        schedule: Schedule,
        durations: Callable[[int], int],
        local_steps: int,
        pace: ComputeSchedule | None,
        evaluator: Evaluator,
        timer: SendTimer,
        requests: RequestHandler,
        accept: Callable[[Iterable[Message]], None],
        log_training: Callable[[int, int], None],
    ) -> None:
        self._node = node
        self._communicator = node.communicator
        self._now = node.communicator.now_ns
        self._schedule = schedule
        self._durations = durations
        self._local_steps = local_steps
        self._pace = pace
        self._evaluator = evaluator
        self._timer = timer
        self._requests = requests
        self._accept = accept
        self._log_training = log_training
        self.waits = WaitCauses(pace, is_known=node.communicator.knows_delays)
        self.was_cut_short = False
        self.start_round()

    def start_round(self) -> None:
        """Start to measure the times of a new round."""
        self.train_ns = self.wait_ns = 0
        self.waits.clear()
        self._steps_done: int | Fraction = 0  # The compute time so far, in local steps.

    # Durations

    def round_duration_ns(self) -> int:
        """Return how long the experiment's local steps take in the current round, at normal speed."""
        return self._durations(self._node.finished)

    def next_steps_ns(self, steps: int | Fraction) -> int:
        """Return how long the next ``steps`` local steps of the current round take at normal speed."""
        return self._steps_duration_ns(self._node.finished, self._steps_done, steps)

    def lookahead_ns(self, steps: int | None = None) -> int:
        """Return for how many nanoseconds the node is sure to send nothing after it has received messages.

        The node trains during this time, so the emulation can advance other nodes without waiting for it. The
        result is the duration of the next round's first local steps. ``steps`` is their number, by default as
        many as in the current round. The result is 0 if the node may act earlier, or if its speed can change.
        """
        is_last_round = self._node.finished + 1 == self._schedule.max_rounds
        if is_last_round or self._timer.running or self._pace is not None or self._requests.serves_model:
            return 0
        return self._steps_duration_ns(
            self._node.finished + 1, 0, self._steps_done if steps is None else int(steps)
        )

    def _steps_duration_ns(self, round_: int, done: int | Fraction, steps: int | Fraction) -> int:
        """Return the emulated duration of some consecutive local steps, in nanoseconds.

        ``steps`` is the number of steps to time. ``done`` is the number of steps that the node has already
        run in the round ``round_``.
        """
        round_ns = self._durations(round_)
        return round_ns * (done + steps) // self._local_steps - round_ns * done // self._local_steps

    def may_wait_long(self) -> bool:
        """Return whether the node will soon go offline, or wait for its server or for the final merge."""
        if self._schedule.evaluates_server or self._schedule.has_coordinator:
            return True
        if self._schedule.merge_at_end and self._node.finished == self._schedule.max_rounds:
            return True
        if self._pace is None:
            return False
        now_ns = self._now()
        duration_ns = self._pace.duration_ns(now_ns, _OFFLINE_MARGIN_ROUNDS * self.round_duration_ns())
        return self._pace.away_ns(now_ns, now_ns + duration_ns) > 0

    # Letting time pass

    def check_time_left(self, steps: int | Fraction) -> None:
        """End the node at the time limit if its next ``steps`` local steps would end after that limit.

        The node skips these steps, but sends, receives and answers until the limit. In real time, the
        duration of the steps is unknown, so the node always takes them.

        Raises:
            TimeIsUp: The steps would end after the time limit.
        """
        limit_ns = self._schedule.limit_ns
        if limit_ns == INFINITE_NS or self._schedule.is_real_time:
            return
        if self._now() + self._predict_duration_ns(steps) <= limit_ns:
            return
        self.was_cut_short = True
        self.idle_until(limit_ns)
        self._accept(self._communicator.collect(0))
        self._evaluator.evaluate_before(limit_ns + 1)
        raise TimeIsUp

    def _predict_duration_ns(self, steps: int | Fraction) -> int:
        """Return how long the next ``steps`` local steps take, with slow and offline periods."""
        duration_ns = max(1, self.next_steps_ns(steps))
        return duration_ns if self._pace is None else self._pace.duration_ns(self._now(), duration_ns)

    def compute(
        self, work: Callable[[Poll | None], T], steps: int | Fraction, *, may_postpone: bool = False
    ) -> tuple[T, list[Message]]:
        """Run ``work`` for the time of ``steps`` local steps. Return its result and the arrived messages.

        With ``may_postpone``, the result of ``work`` must be None, because the work may run later.
        """
        duration_ns = self._predict_duration_ns(steps)
        self._steps_done += steps
        start_ns = self._now()
        away_ns = 0 if self._pace is None else self._pace.away_ns(start_ns, start_ns + duration_ns)
        end_ns = start_ns + self._communicator.known_duration_ns(duration_ns)
        self._evaluator.evaluate_before(end_ns)
        self._timer.enqueue_until(end_ns)
        if may_postpone and self._communicator.can_postpone(duration_ns):
            self._communicator.postpone(work, duration_ns)
            result, arrived = cast(T, None), list[Message]()
        else:
            result, arrived = self._communicator.compute(work, duration_ns, patient=away_ns > 0)
        self.train_ns += self._now() - start_ns - away_ns
        self.wait_ns += away_ns
        if away_ns:
            self.waits.add_offline(start_ns, self._now())
        self._log_training(self._node.finished, start_ns)
        return result, arrived

    def idle_until(self, until_ns: int) -> None:
        """Let time pass until ``until_ns`` without training. The time counts as waiting time."""
        now_ns = self._now()
        self._evaluator.evaluate_before(max(now_ns, until_ns))  # The node may lose its model next.
        if until_ns > now_ns:
            self._timer.enqueue_until(until_ns)
            _, arrived = self._communicator.compute(lambda poll: None, until_ns - now_ns, patient=True)
            self.wait_ns += until_ns - now_ns
            self.waits.add("other", now_ns, until_ns)
            self._accept(arrived)

    def wait(
        self,
        tag: int,
        count: int,
        until_ns: int,
        describe: Callable[[], str],
        lookahead_ns: int,
        *,
        patient: bool = False,
        on_timeout: WaitCause = "other",
    ) -> None:
        """Wait until ``count`` more messages have arrived, or until the time ``until_ns``.

        Only messages that are marked with the number ``tag`` are counted. The node handles all messages that
        arrive, and logs the duration as waiting time. ``on_timeout`` is the cause of a wait that ends without
        its messages. ``Communicator.wait`` describes the other arguments.

        Raises:
            TimeIsUp: The job stops because it has reached its target, so the messages may never come.
        """
        if self._communicator.stopped:
            raise TimeIsUp
        start_ns = self._now()
        is_listening = tag == ANY_TAG and count == 1
        goes_on = is_listening and not self._communicator.has_just_enqueued
        since_ns = self.waits.continue_wait(start_ns) if goes_on else start_ns
        with self._evaluator.hide_averagings() if self._requests.rule is not None else nullcontext():
            arrived = self._communicator.wait(
                tag=tag,
                count=count,
                until_ns=until_ns,
                lookahead_ns=lookahead_ns,
                describe=describe,
                patient=patient,
            )
        self._accept(arrived)
        end_ns = self._now()
        self.wait_ns += end_ns - start_ns
        if self._communicator.was_complete:
            self.waits.add_ended_by_message(since_ns, end_ns, arrived, tag)
        elif self._communicator.interrupted and on_timeout != "pause":
            self.waits.add("other", since_ns, end_ns)
        else:
            self.waits.add(on_timeout, since_ns, end_ns)
