"""Create the parts of a node, and pass messages and computations between them.

* ``NodeCore`` has what all parts share, and ``LiveModel`` holds the model.
* ``LocalSteps`` counts the local steps, and computes gradients and losses.
* ``RoundClock`` lets time pass.
* ``RoundLog`` collects the values for each round's log line.
* ``Waiter`` waits for messages.
* ``UserFunctions`` passes the algorithm's PyTorch functions to the process that trains the model.
* ``RequestHandler`` sends and answers requests.
* ``SendTimer`` enqueues periodic messages.
* ``Rejoiner`` handles the periods in which the node is offline.
* ``LinkView`` says what the node knows about its links.
* ``Evaluator`` decides when the node is evaluated, and ``ModelChoice`` with which model.
* ``LoopGuard`` stops endless loops.
* ``FinalAverager`` averages the models of all nodes after the last round.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from fractions import Fraction
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from decentral import FloatArray, IntArray
from decentral.errors import WireError
from decentral.messages import Kind, Message
from decentral.node import postponed
from decentral.node.availability import Availability
from decentral.node.communicator import Communicator
from decentral.node.core import NodeCore
from decentral.node.evaluator import Evaluator
from decentral.node.final_average import FinalAverager
from decentral.node.link_view import LinkView
from decentral.node.live_model import LiveModel
from decentral.node.local_steps import PLACEHOLDER_SAMPLES, LocalSteps
from decentral.node.log import NodeLog
from decentral.node.loop_guard import POLL_COST, LoopGuard
from decentral.node.model_choice import ChoiceRules
from decentral.node.postponed import is_placeholder
from decentral.node.queues import Counters, InQueue, OutQueue
from decentral.node.rejoin import Rejoiner
from decentral.node.request_handler import RequestHandler
from decentral.node.round_clock import RoundClock
from decentral.node.round_log import RoundLog
from decentral.node.round_schedule import Schedule
from decentral.node.send_timer import SendTimer
from decentral.node.settings import ModelLayout, SendRules
from decentral.node.user_functions import UserFunctions
from decentral.node.waiting import Waiter
from decentral.seeding import Seeds
from decentral.training.function_calls import FunctionHost
from decentral.training.gradients import StepSettings
from decentral.training.interfaces import Learner, Poll, Shapes

# The layering forbids importing these packages at run time. Nodes only receive their objects.
if TYPE_CHECKING:
    from decentral.checkpoint.replay_log import ReplayLog
    from decentral.network.timeline import ComputeSchedule
    from decentral.privacy.curious_node import CuriousNode

T = TypeVar("T")

# Cache the enum members, because looking them up would dominate the handling of most messages.
_REPLY = Kind.REPLY
_MODEL_REPLY = Kind.MODEL_REPLY
_MERGE = Kind.MERGE


class NodeParts:
    """The objects that do the work of one ``Node``.

    Args:
        id: The number of the node, from 0 to n - 1.
        n: The number of nodes.
        has_server: Whether the algorithm has a server. The server is a ``Node`` too, with the number n.
        is_adversary: Whether the node is one of the job's adversaries.
        availability: Says which nodes are online. Only the server has this information.
        learner: Trains the vector ``learner.x``, whose first entries are the model ``x``.
        seeds: The random streams of the job.
        communicator: Provides the clock and the network.
        durations: Returns the emulated nanoseconds that ``local_steps`` steps take in a given round.
        local_steps: H, the number of local steps per round in the experiment.
        schedule: The number of rounds, the time limit and the evaluation points.
        synchronous: If true, received messages are stored by round. Otherwise only the newest are kept.
        traffic: The message counters of this node.
        node_log: Writes the node's log.
        step_settings: The node's learning rate and batch size.
        sample_count: The number of the node's training samples.
        pace: How the node's compute speed changes over time, or None if it is constant.
        fresh: Returns the model with which the node rejoins after it has lost its own.
        replay_log: Records the node for checkpoints, or None if checkpoints are off.
        curious: Runs privacy attacks on the received models, or None if there are no such attacks.
        count_labels: Returns the node's number of samples of each class. It is None for a server.
        functions: Runs the algorithm's PyTorch functions, if the algorithm declares ``uses_torch``.
        public_count: The number of public samples.
        has_adversaries: Whether any node of the job is an adversary.
        has_unchanged_model: Returns whether the node is a server that was evaluated only by default, and
            that still has its initial model.
        layout: What the model's vector contains.
        sending: How the node sends its messages.
    """

    def __init__(
        self,
        *,
        id: int,
        n: int,
        learner: Learner,
        seeds: Seeds,
        communicator: Communicator,
        durations: Callable[[int], int],
        local_steps: int,
        schedule: Schedule,
        synchronous: bool,
        traffic: Counters,
        node_log: NodeLog,
        step_settings: StepSettings | None = None,
        sample_count: int = 0,
        pace: ComputeSchedule | None = None,
        fresh: Callable[[], FloatArray] | None = None,
        replay_log: ReplayLog | None = None,
        curious: CuriousNode | None = None,
        count_labels: Callable[[], IntArray] | None = None,
        has_server: bool = False,
        is_adversary: bool = False,
        availability: Availability | None = None,
        functions: FunctionHost | None = None,
        public_count: int = 0,
        has_adversaries: bool = False,
        has_unchanged_model: Callable[[], bool] = lambda: False,
        layout: ModelLayout,
        sending: SendRules,
    ) -> None:
        d = sum(layout.sizes)
        participants = n + 1 if has_server else n
        is_server = id == n
        self.layout = layout
        self.sending = sending
        self.learner = learner
        self.local_steps = local_steps
        self.schedule = schedule
        self.synchronous = synchronous
        self.availability = availability
        self.node_log = node_log
        self.replay_log = replay_log
        self.count_labels = count_labels
        self.is_adversary = is_adversary
        self.has_adversaries = has_adversaries
        self.has_unchanged_model = has_unchanged_model
        self.has_asynchronous_server = has_server and not synchronous
        counts_server_rounds = has_server and not schedule.has_coordinator
        self.follows_server = counts_server_rounds and not synchronous and not is_server
        self.has_torch_order = layout.torch_shapes is not None and functions is not None
        self.shapes = _choose_shapes(layout)
        self.sends_any_time = sending.sends_any_time  # A checkpoint may change this rule.
        self._now = communicator.now_ns
        self._training_s = 0.0  # The wall-clock duration of the latest training.
        communicator.set_tentative_lookahead(sending.sends_any_time)
        rules = ChoiceRules(
            after_training=schedule.evaluates_after_training,
            idle_rounds=schedule.test_after,
            every_change=schedule.evaluates_server,
        )
        self.model = LiveModel(
            id,
            learner,
            d,
            layout.statistics,
            sending.allocate,
            copies_messages=sending.copies_messages,
            separates_fragments=not synchronous and not sending.copies_messages,
            rules=rules,
            postponed=communicator.postponed,
        )
        outqueue = OutQueue(
            communicator,
            traffic,
            node=id,
            n=participants,
            d=d,
            copies_messages=sending.copies_messages,
            staggers_receivers=sending.staggers_receivers,
            first_receiver=sending.first_receiver,
            labels_roles=sending.keeps_rounds,
        )
        core = NodeCore(
            id=id,
            n=n,
            d=d,
            seeds=seeds,
            model=self.model,
            communicator=communicator,
            outqueue=outqueue,
            traffic=traffic,
        )
        self.core = core
        self.loop_guard = LoopGuard(id, self._now, schedule, n, local_steps)
        self.timer = SendTimer(outqueue, pace)
        self.evaluator = Evaluator(
            core,
            schedule=schedule,
            node_log=node_log,
            curious=curious,
            exchanges_in_background=self._exchanges_in_background,
            averages_with_partners=self._averages_with_partners,
        )
        communicator.follow_evaluations(lambda: self.evaluator.next_point_ns)
        has_placeholder_samples = layout.untrained and functions is None
        self.steps = LocalSteps(
            core,
            learner,
            self.evaluator,
            settings=step_settings or StepSettings(lr=0.0, batch=1),
            sample_count=PLACEHOLDER_SAMPLES if has_placeholder_samples else sample_count,
            now=self._now,
            compute=self._compute_online,
        )
        counts = {"own": sample_count, "public": public_count}
        self.functions = UserFunctions(core, learner, functions, counts, self._compute_online)
        self.requests = RequestHandler(core, self.evaluator)
        self.clock = RoundClock(
            core,
            schedule=schedule,
            durations=durations,
            local_steps=local_steps,
            pace=pace,
            evaluator=self.evaluator,
            timer=self.timer,
            requests=self.requests,
            accept=self.accept,
            log_training=node_log.log_training,
        )
        self.round_log = RoundLog(
            core,
            node_log,
            self.clock,
            # A synchronous algorithm may give each exchange of a round its own number, and a client counts
            # other rounds than its server.
            has_staleness=not synchronous and not self.follows_server,
            round_ns=None if counts_server_rounds else schedule.round_ns,
            is_real_time=schedule.is_real_time,
            now=self._now,
            counts_bytes=schedule.evaluates_server and is_server,
        )
        initial_model = None
        if fresh is not None:
            initial_model = partial(self.steps.restart, fresh)
        self.rejoiner = Rejoiner(
            core,
            clock=self.clock,
            requests=self.requests,
            evaluator=self.evaluator,
            timer=self.timer,
            learner=learner,
            pace=pace,
            initial_model=initial_model,
            limit_ns=schedule.limit_ns,
        )
        self.final_averager = FinalAverager(
            core,
            requests=self.requests,
            evaluator=self.evaluator,
            accept=self.accept,
        )
        self.inqueue = InQueue(
            traffic,
            keep_rounds=synchronous,
            reads_roles=sending.keeps_rounds,
            fetch=self._collect,
            on_take=self._note_taken,
            copies_messages=sending.copies_messages,
            on_read=self.loop_guard.count,
            fill=self._fill_placeholder,
        )
        self.waiter = Waiter(
            core,
            self.inqueue,
            self.clock,
            self.rejoiner,
            limit_ns=schedule.limit_ns,
            availability=availability,
            accept=self.accept,
            follows_server=self.follows_server,
            may_stay_idle=self.follows_server or schedule.has_coordinator,
        )
        self.links = LinkView(id, participants, communicator, sending.find_link)

    # Computing

    def _exchanges_in_background(self) -> bool:
        """Return whether the node answers requests, awaits an answer or sends messages on a timer."""
        return self._averages_with_partners() or self.timer.running

    def _averages_with_partners(self) -> bool:
        return self.requests.rule is not None or self.requests.pending is not None

    def prepare_to_compute(self, steps: int | Fraction) -> None:
        """Wait until the node can take ``steps`` local steps, or raise ``TimeIsUp`` if it never can."""
        self.waiter.traffic_when_in_vain = None
        self.rejoiner.wait_until_online(steps)
        self.clock.check_time_left(steps)

    def train(self, steps: int, step_cost: int | Fraction, *, may_postpone: bool = False) -> list[Message]:
        """Train the model for ``steps`` local steps, and return the messages that arrive meanwhile.

        With ``may_postpone``, only their time may have passed on return (``decentral.node.postponed``).
        """
        work = partial(self._take_steps, steps, start_ns=self._now())
        is_worthwhile = self.sending.announces_first and self._training_s >= postponed.MIN_TRAINING_S
        _, arrived = self.clock.compute(work, steps * step_cost, may_postpone=may_postpone and is_worthwhile)
        self.core.age += steps
        self.core.communicator.postponed.then(partial(self.steps.count_trained, steps))
        self.timer.enqueue_until(self._now())
        return arrived

    def _take_steps(self, steps: int, poll: Poll | None, *, start_ns: int) -> None:
        start_s = time.perf_counter()
        self.steps.train(steps, poll, start_ns=start_ns)
        self._training_s = time.perf_counter() - start_s

    def _compute_online(self, work: Callable[[Poll | None], T], steps: int | Fraction) -> T:
        """Return the result of ``work``, which leaves the model unchanged and lasts ``steps`` local steps."""
        self.prepare_to_compute(steps)
        result, arrived = self.clock.compute(work, steps)
        self.timer.enqueue_until(self._now())
        self.accept(arrived)
        return result

    # Arriving messages

    def _collect(self, then_steps: int | None) -> None:
        """Handle all messages that have arrived so far, without waiting for more.

        ``then_steps`` is the number of local steps that the node will train before it sends again.
        """
        self.loop_guard.count(POLL_COST)
        lookahead_ns = self.clock.lookahead_ns(then_steps)
        arrived = self.core.communicator.collect(lookahead_ns)
        self.accept(arrived)

    def accept(self, messages: Iterable[Message]) -> None:
        """Put each arrived message into the receive queue, unless it needs special handling.

        Two kinds of messages go to their own handlers: answers to this node's requests, and the messages with
        which all nodes average their models after the last round.

        Raises:
            WireError: The sender of a message splits its model into fragments differently.
        """
        fragment_map = self.model.fragment_map
        counts_bytes = self.round_log.counts_bytes
        for message in messages:
            kind = message.kind
            if kind is _MODEL_REPLY:
                self.evaluator.evaluate_before(self._now())
                self.rejoiner.accept_model(message)
            elif kind is _MERGE:
                self.final_averager.accept_part(message)
            elif message.map_hash != fragment_map.at(message.round).map_hash and not is_placeholder(message):
                raise self._create_map_error(message)
            elif kind is _REPLY:
                self.evaluator.evaluate_before(self._now())
                self.requests.accept_answer(message)
            else:
                self.inqueue.put(message)
                if counts_bytes:
                    self.round_log.received_bytes += self.core.communicator.payload_bytes(message)

    def _fill_placeholder(self, placeholder: Message) -> Message:
        """Return the early message for which ``placeholder`` stands, and check it as ``accept`` would."""
        message = self.core.communicator.fetch_payload(placeholder)
        if message.map_hash != self.model.fragment_map.at(message.round).map_hash:
            raise self._create_map_error(message)
        return message

    def _create_map_error(self, message: Message) -> WireError:
        return WireError(
            "map",
            f"node {message.sender} uses a different fragment map for round {message.round} than "
            f"node {self.core.id}; call node.fragments once, before the loop, with the same map on "
            "all nodes. To change the map later, pass a function that depends only on the round",
        )

    def _note_taken(self, messages: Sequence[Message]) -> None:
        """Record that the algorithm has taken ``messages`` from its receive queue."""
        self.model.choice.took_messages(len(messages))
        self.round_log.note_taken(messages)
        self.core.communicator.note_taken(messages)


def _choose_shapes(layout: ModelLayout) -> Shapes:
    """Return the names and shapes of the model's tensors. Without any, the model is the one tensor ``x``."""
    if layout.shapes:
        return layout.shapes
    if layout.torch_shapes:
        return layout.torch_shapes
    d = sum(layout.sizes)
    return (("x", (d,)),)
