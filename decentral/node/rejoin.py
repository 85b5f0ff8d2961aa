"""Handle churn: keep a node idle while it is offline, and give it a model when it rejoins."""

from __future__ import annotations

from collections.abc import Callable
from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np

from decentral import INFINITE_NS, FloatArray
from decentral.files.wait_fields import WaitCause
from decentral.messages import Kind, Message
from decentral.node.core import NodeCore
from decentral.node.evaluator import Evaluator
from decentral.node.request_handler import RequestHandler
from decentral.node.round_clock import RoundClock
from decentral.node.round_schedule import TimeIsUp
from decentral.node.send_timer import SendTimer
from decentral.training.interfaces import Learner, Resumable

if TYPE_CHECKING:
    from decentral.network.timeline import ComputeSchedule

MODEL_TIMEOUT_ROUNDS = 10
"""How long a rejoining node waits for a model from the first neighbor that it asks, in local rounds."""


class Rejoiner:
    """Keeps a node idle while it is offline, and gives it a model when it rejoins.

    The experiment's timeline says when the node is offline. Its setting ``returns_with`` says which model the
    node has afterwards: the model that it had before, an initial model, or the model of a neighbor.

    Args:
        node: The node that leaves and rejoins.
        clock: Lets the node's time pass.
        requests: The node's request handler. A node that loses its model also drops its pending request.
        evaluator: Evaluates the node's model.
        timer: Sends the node's periodic messages. It must not send while the node has no model.
        learner: Holds the optimizer state, which is reset together with the model.
        pace: Says when the node is offline. None if the job has no timeline.
        initial_model: Returns the model with which the node restarts.
        limit_ns: The job's time limit.

    Attributes:
        handled_until_ns: All offline periods that ended by this time have been handled.
    """

    def __init__(
        self,
        node: NodeCore,
        *,
        clock: RoundClock,
        requests: RequestHandler,
        evaluator: Evaluator,
        timer: SendTimer,
        learner: Learner,
        pace: ComputeSchedule | None,
        initial_model: Callable[[], FloatArray] | None,
        limit_ns: int,
    ) -> None:
        self._node = node
        self._model = node.model
        self._communicator = node.communicator
        self._now = node.communicator.now_ns
        self._clock = clock
        self._requests = requests
        self._evaluator = evaluator
        self._timer = timer
        self._learner = learner
        self._pace = pace
        self._initial_model = initial_model
        self._limit_ns = limit_ns
        self._needs_model = False
        self.handled_until_ns = 0

    def wait_until_online(self, steps: int | Fraction) -> None:
        """Wait out the node's next offline periods if they would destroy the work of its next training steps.

        ``steps`` is the number of local steps that the node is about to take. Their work is destroyed if the
        node goes offline before it finishes them, and then rejoins with a different model or never rejoins.
        If the node keeps its model while offline, this method does not wait, and the steps simply take
        longer.

        Raises:
            TimeIsUp: The node does not rejoin before the time limit. Or the job has reached its target, so
                the node must not take the steps or get a new model.
        """
        if steps and self._communicator.stopped:
            raise TimeIsUp
        while self._pace is not None:
            now_ns, work_ns = self._now(), self._clock.next_steps_ns(steps)
            absence = self._pace.first_absence(
                self.handled_until_ns, now_ns + self._pace.duration_ns(now_ns, work_ns)
            )
            if absence is None:
                self.handled_until_ns = now_ns
                return
            from_ns, until_ns, returns_with = absence
            if self._communicator.stopped:
                raise TimeIsUp
            # A node that keeps its model can average while it is offline, whatever the time limit is.
            can_continue = not steps and returns_with == "own" and until_ns < INFINITE_NS
            if until_ns >= self._limit_ns and not can_continue:
                self._idle_until_offline(from_ns, until_ns)
                raise TimeIsUp
            if returns_with != "own":
                self._clock.idle_until(until_ns)
                if self._communicator.stopped:
                    raise TimeIsUp
                self._reset_model()
            if returns_with == "neighbor":
                self._fetch_neighbor_model()
            self.handled_until_ns = until_ns

    def _idle_until_offline(self, from_ns: int, until_ns: int) -> None:
        """Idle until the start of an offline period that lasts until the time limit or longer.

        The node may still exchange models in this time. With a later limit, the curves and privacy attacks
        would include these exchanges only after the node has rejoined. They must therefore not appear before
        this limit either, unless the node never rejoins.
        """
        end_ns = min(from_ns, self._limit_ns)
        if until_ns >= INFINITE_NS:
            self._clock.idle_until(end_ns)
            return
        self._evaluator.stop_privacy_attacks()
        averagings = self._model.choice.averagings
        with self._evaluator.hide_averagings(until_ns=self._limit_ns):
            self._clock.idle_until(end_ns)
        has_new_model = (
            self._model.choice.averagings != averagings or self._model.would_undo_evaluated_model()
        )
        has_new_model |= self._evaluator.awaits_first_averaging()
        if has_new_model and self._model.choice.after_training is None and self._requests.rule is None:
            # Such a node gets its final evaluation when it stops, and the curves continue with that model.
            self._clock.idle_until(self._limit_ns)

    def accept_model(self, message: Message) -> None:
        """Adopt the model that a neighbor has sent, unless another neighbor has answered first."""
        node = self._node
        node.traffic.received += 1
        if not self._needs_model:
            node.traffic.discarded += 1
            return
        self._communicator.note_taken([message])
        node.traffic.aggregated += 1
        self._needs_model = False
        self._model.x[:], node.age = message.values, message.age
        self._model.choice.averaged_to(self._model.x)

    def _reset_model(self) -> None:
        """Reset the node's model to an initial model, and clear its optimizer state.

        If the node has asked a partner to average and has no answer yet, it forgets that request.
        """
        assert self._initial_model is not None, "a node that can lose its model needs an initial model"
        self._model.whole[:] = self._initial_model()
        self._node.age = 0
        if isinstance(self._learner, Resumable):  # Optimizer state, such as momentum, starts at zero.
            state = self._learner.state()
            self._learner.restore({name: np.zeros_like(value) for name, value in state.items()})
        self._requests.pending = None
        self._model.choice.replaced()

    def _fetch_neighbor_model(self) -> None:
        """Request the model of a random reachable node, and wait for it.

        If no answer arrives in time, this node asks another randomly drawn node and doubles the timeout. The
        emulated network assumes that an answer is as large as its request. To make the request as large as a
        model, this node includes its own model.

        Raises:
            TimeIsUp: No model arrived before the time limit, or before the job stopped at its target.
        """
        assert self._pace is not None
        node = self._node
        self._needs_model = True
        timeout_ns = MODEL_TIMEOUT_ROUNDS * self._clock.round_duration_ns()
        while self._needs_model:
            now_ns = self._now()
            if now_ns >= self._limit_ns or self._communicator.stopped:
                raise TimeIsUp
            candidates = self._pace.reachable_peers(now_ns) or node.list_peers().tolist()
            partner = int(node.rng("neighbor", now_ns).choice(candidates))
            request = node.model_message(node.finished, self._model.x)._replace(kind=Kind.MODEL_REQUEST)
            node.outqueue.count([(partner, request)])
            tag = self._communicator.request(partner, request)
            deadline_ns = min(self._limit_ns, now_ns + timeout_ns)
            cause: WaitCause = "deadline" if deadline_ns < self._limit_ns else "other"
            self._clock.wait(tag, 1, deadline_ns, lambda: "the model of another node", 0, on_timeout=cause)
            timeout_ns *= 2
        if self._timer.running:  # The node had no model to send while it waited.
            self._timer.skip_until(self._now())
