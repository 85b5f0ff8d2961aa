"""A node's interface to time and the network.

In emulated time, the two cannot be separated: which messages have arrived depends on what time it is. This
module is the node's half of the protocol with the timekeeper. The other half is
``decentral.clock.timekeeper``.

**A message and its payload take different routes.** The timekeeper gets only the metadata of a message, such
as its size, and computes when the message arrives in emulated time. The sender *pushes* the payload (the
values) directly to the receiver. A payload is identified by its sender and sequence number. The receiver
holds the payload back until the timekeeper reports the arrival. If the report comes first, the receiver waits
for the payload, which takes no emulated time. Real delays therefore cannot change the results.

**Payloads are pushed as late as possible.** An asynchronous node keeps a payload until the timekeeper reports
that its transfer has started. A message that is dropped from the send queue therefore costs no real traffic.
A synchronous node pushes at once, because all of its messages are needed. If nodes share memory, payloads are
*staged*: they are written to shared memory as soon as they are enqueued. A node that trains after it has
announced its messages does both after that training (``decentral.node.postponed``).

**A node never acts before its lower time bound.** This bound is the earliest time at which the node can act
again, and the timekeeper lets other nodes advance to it. Acting earlier would change their past, so it raises
``RunFailed``. After a node has received, its bound includes the *lookahead*, the duration of its next
training. A custom algorithm may send before it trains, so its lookahead is *tentative*: the timekeeper learns
of the lookahead only when the training starts. Both kinds of lookahead give the same results.

**Waits cannot form a cycle.** A node waits only for payloads and answers that lie before its current emulated
time. While it waits, it keeps pushing the payloads and answering the requests that other nodes need.

**A failed node blocks nobody.** Other nodes wait for its payloads only for a limited wall-clock time, the
*grace period*. After that, they treat its messages as if they had not arrived.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from math import inf
from operator import attrgetter, index
from typing import ClassVar, Protocol, TypeAlias, TypeVar

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import RunFailed
from decentral.files.event_log import Value
from decentral.messages import (
    ANY_TAG,
    LIKE_PING,
    AnswerForm,
    Message,
    MessageInfo,
    Outgoing,
    QueueRule,
    Role,
    Served,
    Totals,
    get_slot,
)
from decentral.node.message_ages import MessageAges
from decentral.node.payload_buffers import ReceiveBuffer, SendBuffer
from decentral.node.postponed import PostponedWork, create_placeholder
from decentral.node.timekeeper_protocol import (
    BUSY,
    COMPUTING,
    AdvanceGrant,
    AdvanceRequest,
    Enqueue,
    NodeFailed,
    NodesFinished,
    ScoreReport,
    Stop,
    TargetReached,
    TimekeeperMessage,
    TransferUpdate,
)
from decentral.state import Stateful
from decentral.training.interfaces import Poll, Scores

Server: TypeAlias = Callable[[int, Message | None], Message]
"""A function that returns the answer to a request. It gets the requester, and the request or None for a ping.
"""
Incoming: TypeAlias = TimekeeperMessage | list[Message]
"""One input for a node: a control message from the timekeeper, or a batch of payloads from another node."""


class TimekeeperClient(Protocol):
    """The interface through which a node talks to the rest of its job, whichever process the node runs in.

    It connects the node to the other nodes, to the timekeeper (which advances emulated time) and to the
    observer (which evaluates the average of all nodes' models).
    """

    @property
    def meta_bytes(self) -> int:
        """The total size in bytes of the message headers that the node has sent so far."""

    @property
    def refused(self) -> Counter[str]:
        """The number of invalid messages that the node has received and rejected so far, by reason."""

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        """Ask the timekeeper to advance the node's time. This call never blocks."""

    def leave(self, node: int, at_ns: int, drop: bool) -> None:
        """Notify the timekeeper that the node has finished its rounds. This call never blocks."""

    def report_scores(self, report: ScoreReport) -> None:
        """Send the node's evaluations to the timekeeper (``run.stop_at_target``). This call never blocks."""

    def push(self, outgoing: Sequence[Outgoing]) -> None:
        """Send the payloads of ``outgoing`` to their receivers. This call never blocks."""

    def stage(self, outgoing: Sequence[Outgoing], queued: Container[int]) -> None:
        """Let receivers read the payloads of newly enqueued messages early, for example in shared memory.

        A receiver reads such a *staged* payload with ``take_staged``. A client that cannot stage does nothing
        here, and sends the payloads later in ``push``.

        Args:
            outgoing: The new (destination, message) pairs. The timekeeper does not know these messages yet.
            queued: The sequence numbers of the earlier messages whose payloads may still be needed.
        """

    def take_staged(self, sender: int, sequence: int) -> Message | None:
        """Return a payload that ``sender`` has left for this node to fetch, for example in shared memory.

        Return None if the payload of message number ``sequence`` is not there. It then comes through
        ``receive``, or ``receive`` returns None once it has been staged.
        """

    def observe(self, message: Message) -> None:
        """Send a copy of the node's model to the observer, which evaluates the average of all models.

        This call never blocks.
        """

    def disconnect(self, peer: int) -> float:
        """Stop sending to the failed node ``peer``, and drop everything that was still to be sent to it.

        Returns:
            The grace period: for how many wall-clock seconds payloads from ``peer`` may still arrive.
        """

    def receive(
        self,
        block: bool,
        describe: Callable[[], str],
        *,
        patient: bool = False,
        within_s: float | None = None,
        payloads: bool = True,
    ) -> Incoming | None:
        """Return the node's next input: a message from the timekeeper, or payloads from another node.

        Messages from the timekeeper take priority.

        Args:
            block: Whether to wait for input. If false, return None when there is no input.
            describe: Returns a description of what the node waits for, for error messages.
            patient: Whether to turn off the liveness timeout, which treats a long silence as an error.
            within_s: The longest time to wait, in wall-clock seconds. After that, return None.
            payloads: Whether the node needs payloads now. If false, a payload does not have to end the wait.
        """

    def wait_readable(self, fd: int, *, payloads: bool = True) -> bool:
        """Block until the file descriptor ``fd`` is readable or this client has input.

        Return whether ``fd`` is readable. With ``payloads=False``, a payload from another node does not have
        to end the wait.
        """


class FailedPeers(dict[int, int]):
    """Maps each failed peer to the emulated time at which this node gives up waiting for its messages.

    The class also tracks each peer's grace period, in wall-clock time, during which payloads that the peer
    has already sent may still arrive. The grace periods are not saved, because no checkpoint is made after a
    failure.

    Args:
        clock: Returns the wall-clock time in seconds.
    """

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._grace_end_s: dict[int, float] = {}
        self._last_call_s = -inf

    def add(self, peer: int, at_ns: int, grace_s: float) -> None:
        """Record that the node ``peer`` has failed.

        Args:
            peer: The ID of the failed node.
            at_ns: The emulated time at which this node stops waiting for messages from ``peer``.
            grace_s: For how many wall-clock seconds payloads that ``peer`` has already sent may still arrive.
        """
        self[peer] = at_ns
        self._grace_end_s[peer] = self._clock() + grace_s

    def given_up_by(self, now_ns: int) -> frozenset[int]:
        """Return the failed peers that this node no longer waits for at the emulated time ``now_ns``."""
        return frozenset(peer for peer, at_ns in self.items() if at_ns <= now_ns)

    def is_silent(self, peer: int) -> bool:
        """Return whether ``peer`` failed so long ago that no more payloads from it can arrive."""
        return peer in self._grace_end_s and self._clock() >= self._grace_end_s[peer]

    def next_timeout_s(self) -> float | None:
        """Return a timeout, in wall-clock seconds, for a node that waits for payloads.

        Payloads from a failed peer can still arrive for a short time, the grace period. The timeout is the
        time until the next grace period ends. It is 0 if a period has ended since the previous call, so that
        the caller cannot miss that end. It is None if all periods were already over at the previous call.
        """
        now_s = self._clock()
        unreported_ends_s = [end_s for end_s in self._grace_end_s.values() if end_s > self._last_call_s]
        self._last_call_s = now_s
        if not unreported_ends_s:
            return None
        return max(0.0, min(unreported_ends_s) - now_s)


T = TypeVar("T")

_FIRST_REQUEST_TAG = -2
"""The tags of requests count down from this number, so they differ from all rounds and from ``ANY_TAG``."""


class Communicator(Stateful):
    """A node's clock and network in emulated time.

    The node's time advances only in ``compute`` and ``wait``. ``put`` merely collects messages. The
    communicator reports them to the timekeeper with its next ``AdvanceRequest``. The timekeeper replies with
    an ``AdvanceGrant`` that contains the new time and the arrived messages. At most one ``AdvanceRequest`` is
    outstanding at a time. Payloads between two nodes stay in order.

    Args:
        node: The ID of the node.
        client: The connection to the timekeeper and the other nodes.
        eager: Whether to send a payload to its receiver as soon as it is enqueued, and not only when its
            emulated transfer starts. This suits synchronous algorithms, which need all of their messages.
        limit_ns: The job's time limit. It must equal the timekeeper's limit.
        payload_bytes: Returns the size of a message on the emulated network.

    Attributes:
        totals: The messages and bytes that this node has sent and dropped up to its current time.
        losses: The peers that have failed.
        missed: The number of messages that arrived in emulated time, but whose sender failed before it
            delivered the payload.
        interrupted: Whether the last ``wait`` ended early because the node stopped waiting for a failed peer.
            The caller should then wait again for the remaining peers.
        was_complete: Whether the last ``wait`` ended because its messages had arrived.
        was_in_vain: Whether the last ``wait`` ended because no message could arrive.
        answers_read_model: Whether an answer to a ping may read the model, so that it must not be made while
            another process trains that model.
        flush_log: Runs the node's postponed evaluations (see ``NodeLog``). The communicator calls it after it
            has announced that the node computes or waits.
        postponed: A training that runs after the node's next request, and the work that needs its result.
    """

    SAVED_AS: ClassVar[Mapping[str, str]] = {"_pending_answers": "_owed"}
    NOT_SAVED: ClassVar[str] = (
        "_node _client _eager _pushes_at_once _limit_ns payload_bytes flush_log _server _tentative "
        "was_complete was_in_vain answers_read_model _dropped postponed "
        "_bound_before_looks_ns _totals_before_looks"
    )
    NO_LONGER_SAVED: ClassVar[str] = "_flush"
    OPTIONAL: ClassVar[str] = "ages"

    ages: MessageAges | None = None
    """The ages of the node's messages. Assign this attribute if the network records the delays."""
    target_reached_ns: int | None = None
    """The time of the evaluation that met the target, once the timekeeper has reported it.

    It is ``INFINITE_NS`` if the job stops because its asynchronous server or all its nodes have finished.
    """
    finished_peers: set[int] | None = None
    """The nodes that have finished their rounds. Assign a set if the node is a coordinator."""
    peer_totals: dict[int, Totals] | None = None
    """The traffic to each peer. Assign a dictionary if the node measures its links."""

    def __init__(
        self,
        *,
        node: int,
        client: TimekeeperClient,
        eager: bool,
        limit_ns: int = INFINITE_NS,
        payload_bytes: Callable[[Message], int] = attrgetter("nbytes"),
    ) -> None:
        self.totals = Totals(0, 0, 0, 0)
        self.losses = FailedPeers()
        self.missed = 0
        self.interrupted = False
        self.was_complete = False
        self.was_in_vain = False
        self.answers_read_model = False
        self.flush_log: Callable[[], None] = lambda: None
        self.postponed = PostponedWork()
        self._node = node
        self._client = client
        self._eager = eager
        self._pushes_at_once = eager
        self._limit_ns = limit_ns
        self.payload_bytes = payload_bytes
        self._now_ns = 0
        self._promised_ns = 0  # The node's lower time bound, as of its last grant.
        self._lookahead_ns = 0  # The lookahead of the latest request.
        self._wake_ns = 0  # The deadline of the latest request.
        self._puts: list[Enqueue] = []  # The enqueues that the timekeeper does not know yet.
        self._sequence = 0  # The sequence number of the next message.
        self._last_put_ns = 0
        self._send_buffer = SendBuffer()
        self._replies = SendBuffer()  # Computed answers whose transfers have not started.
        self._pending_answers: set[int] = set()  # Their transfers started before they were computed.
        self._dropped: list[int] = []  # The dropped messages that may still be in a send buffer.
        self._receive_buffer = ReceiveBuffer()
        self._unserved: deque[Served] = deque()  # Requests that have been announced but not answered.
        self._server: Server | None = None
        self._tentative = False
        self._answer: AdvanceGrant | None = None  # A grant that has been received but not applied.
        self._stopped: Stop | None = None
        # A "look" is a call of ``collect``. The bound is None unless the latest looks have found nothing.
        self._bound_before_looks_ns: int | None = None
        self._totals_before_looks = self.totals

    @property
    def meta_bytes(self) -> int:
        """The total size in bytes of the message headers that the node has sent so far."""
        return self._client.meta_bytes

    @property
    def refused(self) -> Counter[str]:
        """The number of invalid messages that the node has received and rejected so far, by reason."""
        return self._client.refused

    @property
    def knows_delays(self) -> bool:
        """Whether the network is emulated, so that it can say where each message has waited."""
        return True

    @property
    def has_just_enqueued(self) -> bool:
        """Whether the node has enqueued messages at its current time."""
        return self._last_put_ns >= self._now_ns

    @property
    def stopped(self) -> bool:
        """Whether the node must end its rounds, because the target is met or the server has finished."""
        return self.target_reached_ns is not None

    def follow_evaluations(self, get_next_point_ns: Callable[[], int]) -> None:
        """Do nothing. The subclass for jobs that stop at the target tracks the node's evaluation times."""

    def note_evaluation(self, at_ns: int, metrics: Scores, *, final: bool) -> None:
        """Do nothing. The subclass for jobs that stop at the target reports the metrics to the timekeeper."""

    def start(self) -> None:
        """Start the node's clock, once all nodes are ready.

        Only subclasses for wall-clock time do something here. Emulated time starts by itself, once every node
        has contacted the timekeeper.
        """

    def timing_report(self) -> dict[str, Value]:
        """Return log fields that measure timing errors. There are none, because emulated time is exact."""
        return {}

    def known_duration_ns(self, duration_ns: int) -> int:
        """Return how long a computation that is planned to take ``duration_ns`` is certain to take.

        In emulated time, this is exactly ``duration_ns``. The subclass for wall-clock time returns 0.
        """
        return duration_ns

    def now_ns(self) -> int:
        """Return the node's current time, in emulated nanoseconds since the start of the job."""
        return self._now_ns

    def paused(self) -> AbstractContextManager[None]:
        """Return a context manager in which the node's clock is paused.

        Emulated time passes only in ``compute`` and ``wait``, so this one does nothing.
        """
        return nullcontext()

    def serve(self, server: Server) -> None:
        """Set ``server`` as the function that answers the requests of other nodes.

        Each request is answered when it arrives, even during training.
        """
        self._server = server

    def declare_answer(self, example: Message | None, *, reads_model: bool) -> None:
        """Announce that the node answers pings with messages like ``example``, or like the ping if None."""
        self.answers_read_model = reads_model
        form = LIKE_PING if example is None else self._find_form(example)
        self._check_lower_bound("declares its answers", self.now_ns())
        self._puts.append(Enqueue(self.now_ns(), "backlog", [], form))

    def _find_form(self, answer: Message) -> AnswerForm:
        return AnswerForm(self.payload_bytes(answer), get_slot(answer))

    def set_tentative_lookahead(self, tentative: bool) -> None:
        """Set whether the node may act during the period without sends that it announces when it receives.

        If ``tentative`` is true, acting early is allowed. Other nodes can then advance through that period
        only once the node has started to train, which makes the emulation a little slower.
        """
        self._tentative = tentative

    def compute(
        self, work: Callable[[Poll | None], T], duration_ns: int, *, patient: bool = False
    ) -> tuple[T, list[Message]]:
        """Run ``work``, such as local training, and advance the node's time by ``duration_ns``.

        The node normally contacts the timekeeper, which advances emulated time. The node skips this contact
        if it has already announced that it sends nothing in this period, and its algorithm neither answers
        requests nor measures its links.

        Args:
            work: The computation. Its argument is a callback that it should call between local steps, so that
                other nodes get the messages that they wait for. The argument is None if no node can be
                waiting.
            duration_ns: The emulated duration, which is independent of how long ``work`` really takes.
            patient: Whether to turn off the liveness timeout, which treats a long silence as an error. Use
                this if other nodes may run for a long time first.

        Returns:
            The result of ``work``, and the newly arrived messages if the timekeeper was contacted.
        """
        end_ns = self._now_ns + duration_ns
        self._bound_before_looks_ns = None
        exceeds_bound = self._promised_ns < end_ns
        if exceeds_bound:
            # Raise the lower time bound first, so that other nodes can advance during the work.
            self._request_advance(wake_ns=end_ns, tag=COMPUTING)
        else:
            self._confirm_lookahead(end_ns)
        # An evaluation does not poll. If other nodes may still need payloads, it therefore follows the work.
        if self._eager:
            self.flush_log()
        others_may_wait = not self._eager or self._server is not None
        result = work(self._poll if others_may_wait else None)
        self.flush_log()
        self._now_ns = end_ns
        if not exceeds_bound:
            needs_grant = self._server is not None or self.peer_totals is not None
            if not needs_grant:
                return result, []
            self._request_advance(wake_ns=end_ns, tag=COMPUTING)
        arrived = self._wait_for_grant(lambda: "the end of its local training", patient=patient)
        return result, arrived

    def can_postpone(self, duration_ns: int) -> bool:
        """Return whether a training needs no grant. A node must not wait for one while it could train."""
        return self._now_ns + duration_ns <= self._promised_ns and self._server is None

    def postpone(self, training: Callable[[Poll | None], object], duration_ns: int) -> None:
        """Like ``compute``, but run ``training`` after the node's next request to the timekeeper."""
        end_ns = self._now_ns + duration_ns
        self._bound_before_looks_ns = None
        self._confirm_lookahead(end_ns)
        self.postponed.add(self.flush_log)
        self.postponed.add(partial(training, None))
        self._now_ns = end_ns

    def _confirm_lookahead(self, end_ns: int) -> None:
        """Tell the timekeeper that the node sends nothing before ``end_ns``, if that was only tentative."""
        if self._tentative:
            notice = AdvanceRequest(
                self._node, self._now_ns, puts=[], tag=BUSY, needed=0, wake_ns=end_ns, lookahead_ns=0
            )
            self._client.request_advance(notice)

    def put(
        self,
        outgoing: Sequence[Outgoing],
        *,
        role: Role,
        queue: QueueRule = "backlog",
        at_ns: int | None = None,
    ) -> None:
        """Enqueue messages without blocking. The timekeeper learns of them when the node next contacts it.

        Args:
            outgoing: The (destination, message) pairs.
            role: How the receiver treats the messages: ``LATEST``, ``KEEP``, ``PING`` or ``REQUEST``.
            queue: What happens to the messages that are already waiting in the send queue.
            at_ns: The time at which to enqueue, if it is in the future. It must not be later than the end of
                the next ``compute`` or ``wait``.

        Raises:
            RunFailed: The time is in the past or before an earlier ``put``, or the node has announced to the
                timekeeper that it enqueues nothing until later.
        """
        when_ns = self.now_ns() if at_ns is None else at_ns
        self._check_lower_bound("enqueues messages", when_ns)
        latest_ns = max(self._now_ns, self._last_put_ns)
        if when_ns < latest_ns:
            raise RunFailed(
                f"node {self._node} enqueues messages for the time {when_ns / NS_PER_S:.6f} s, but it has "
                f"already reached {latest_ns / NS_PER_S:.6f} s; enqueue messages in order of time"
            )
        self._last_put_ns = when_ns
        if self._bound_before_looks_ns is not None:
            # Without the looks, this call would have withdrawn the bound.
            self._bound_before_looks_ns = self._now_ns
        is_request = role is Role.REQUEST
        items: list[MessageInfo] = []  # for the timekeeper
        numbered: list[Outgoing] = []  # for the receivers
        sizes: dict[int, int] = {}  # Messages of the same size share one integer in memory.
        for destination, message in outgoing:
            sequence = self._sequence
            self._sequence += 1
            tag = message.round
            if is_request:
                tag = _FIRST_REQUEST_TAG - sequence
            nbytes = self.payload_bytes(message)
            nbytes = sizes.setdefault(nbytes, nbytes)
            receiver = index(destination)  # Logs and msgpack reject the NumPy integers of random choices.
            items.append(MessageInfo(receiver, nbytes, sequence, tag, get_slot(message), role))
            numbered.append((receiver, message.numbered(sequence)))
        self._puts.append(Enqueue(when_ns, queue, items))
        if self.postponed.is_pending:  # ``push`` stages these payloads, and wakes their receivers.
            self.postponed.add(partial(self._push, numbered))
            return
        self._client.stage(numbered, self._send_buffer)
        if self._pushes_at_once:
            self._push(numbered)
        else:
            for item, (_, message) in zip(items, outgoing, strict=True):
                self._send_buffer.put(item.sequence, (item.destination, message))

    def request(self, destination: int, message: Message) -> int:
        """Enqueue ``message`` as a request that ``destination`` must answer.

        Returns:
            The tag to pass to ``wait`` in order to wait for the answer. The tag is -2 or less, so it differs
                from the tags of other messages, which are round numbers, and from ``ANY_TAG``.
        """
        tag = _FIRST_REQUEST_TAG - self._sequence
        self.put([(destination, message)], role=Role.REQUEST)
        return tag

    def collect(self, lookahead_ns: int) -> list[Message]:
        """Return all messages that have arrived by now and have not been returned before.

        Args:
            lookahead_ns: For how long the node guarantees to send no new message, so that other nodes can run
                ahead. This is the duration of the node's next training, or 0.
        """
        return self.wait(
            tag=ANY_TAG,
            count=0,
            until_ns=0,
            lookahead_ns=lookahead_ns,
            describe=lambda: "the messages that have arrived so far",
        )

    def forget_empty_looks(self) -> None:
        """Continue as if the node had not looked for messages since it last computed, waited or took any.

        A look changes when the node next contacts the timekeeper, and with that the traffic in its log.
        """
        if self._bound_before_looks_ns is not None and self._tentative:
            self._promised_ns = self._bound_before_looks_ns
            self.totals = self._totals_before_looks

    def wait(
        self,
        *,
        tag: int,
        count: int,
        until_ns: int,
        lookahead_ns: int,
        describe: Callable[[], str],
        patient: bool = False,
    ) -> list[Message]:
        """Block until ``count`` new messages with ``tag`` have arrived, or until the time ``until_ns``.

        The wait also ends when the node stops waiting for a failed peer. ``interrupted`` is then true.

        Args:
            tag: Selects the messages to count: a round number, ``ANY_TAG``, or the result of ``request``.
            count: The number of messages to wait for. Messages that were returned before do not count.
            until_ns: The time at which to stop waiting.
            lookahead_ns: For how long after the wait the caller will enqueue nothing.
            describe: Returns a description of the missing messages, for error messages.
            patient: Whether to turn off the liveness timeout, which treats a long silence as an error.

        Returns:
            All messages that have arrived and have not been returned before, with any tag.

        Raises:
            StalledError: The node received nothing within the liveness timeout.
            Deadlock: All nodes are waiting, and no message is in transit.
        """
        if count:
            self._bound_before_looks_ns = None
        elif self._bound_before_looks_ns is None:
            self._bound_before_looks_ns = self._promised_ns
            self._totals_before_looks = self.totals
        until_ns = max(until_ns, self.now_ns())
        self._request_advance(wake_ns=until_ns, tag=tag, count=count, lookahead_ns=lookahead_ns)
        if count:  # Otherwise no time passes, and other nodes still wait for this node's next action.
            self.flush_log()
        return self._wait_for_grant(describe, patient=patient)

    def fetch_payload(self, placeholder: Message) -> Message:
        """Wait for the payload of an early message, and return the complete message."""
        message = self._wait_for_payload(placeholder.sender, placeholder.sequence)
        if message is None:
            raise RunFailed(f"node {placeholder.sender} failed before it sent a message to node {self._node}")
        if placeholder.delays is None:
            return message
        return message.with_delays(placeholder.delays)

    def note_taken(self, messages: Sequence[Message]) -> None:
        """Record that the algorithm takes the arrived ``messages`` now."""
        if messages:
            self._bound_before_looks_ns = None
        if self.ages is not None:
            self.ages.take(messages, self.now_ns())

    def observe(self, message: Message) -> None:
        """Send a copy of the node's model to the observer, which evaluates the average of all models."""
        self._client.observe(message)

    def leave(self, *, drop: bool, evaluate: Callable[[], None] | None = None) -> None:
        """Notify the timekeeper that this node has finished its rounds.

        If ``drop`` is true, the messages in the send queue are dropped. Otherwise they are still sent.
        ``evaluate`` runs the node's final evaluation. It is called last, so that no other node waits for it.
        """
        self._announce_enqueued()
        self._client.leave(self._node, self.now_ns(), drop)
        self._receive_buffer.close()
        self.flush_log()
        if evaluate is not None:
            evaluate()

    def _announce_enqueued(self) -> None:
        """Report the messages that the timekeeper does not know yet, without letting time pass."""
        if self._puts:
            self._request_advance(wake_ns=self.now_ns())
            self._wait_for_grant(lambda: "the last answer")

    def serve_until_end(self) -> None:
        """Keep sending queued payloads and answering requests until all nodes have finished their rounds."""
        while self._stopped is None:
            # Other nodes may be many rounds behind, so there is no timeout. The supervisor detects failures.
            self._receive_input(
                lambda: "the other nodes to finish", patient=True, payloads=bool(self._unserved)
            )
            self._answer_requests(wait=False)
        self._answer_requests(wait=True)
        if self._server is not None:
            self._now_ns = self._stopped.at_ns
        self.totals = self._stopped.totals

    def _check_lower_bound(self, action: str, at_ns: int) -> None:
        """Raise ``RunFailed`` if the node acts earlier than it has announced.

        A node tells the timekeeper the earliest emulated time at which it will next send or receive. Other
        nodes may already have advanced to that time, so ``at_ns`` must not be earlier. ``action`` says what
        the node is doing, for the error message. A tentative announcement is withdrawn instead, because the
        timekeeper does not know it.
        """
        if at_ns >= self._promised_ns:
            return
        if not self._tentative:
            raise RunFailed(
                f"node {self._node} {action} at {at_ns / NS_PER_S:.6f} s, but it announced local steps "
                "when it received messages and must train first; pass then_steps=0 when you receive"
            )
        self._promised_ns = self._now_ns

    def _request_advance(
        self, *, wake_ns: int, tag: int = ANY_TAG, count: int = 0, lookahead_ns: int = 0
    ) -> None:
        """Ask the timekeeper to advance this node's emulated time.

        The request also reports the messages that the node has enqueued since its previous request.
        """
        self._check_lower_bound("receives messages or trains", self._now_ns)
        firm_lookahead_ns = 0 if self._tentative else lookahead_ns
        request = AdvanceRequest(self._node, self._now_ns, self._puts, tag, count, wake_ns, firm_lookahead_ns)
        self._puts = []
        if count and request.listens:
            # The time limit ends the wait. A run that is extended later still needs the node's own deadline.
            own_deadline_ns = wake_ns
            limit_ns = max(self._limit_ns, self._now_ns)
            wake_ns = min(own_deadline_ns, limit_ns)
            request = request._replace(wake_ns=wake_ns, until_ns=own_deadline_ns)
        self._lookahead_ns = lookahead_ns
        self._wake_ns = wake_ns
        self._client.request_advance(request)
        self.postponed.finish()

    def _wait_for_grant(self, describe: Callable[[], str], *, patient: bool = False) -> list[Message]:
        """Wait for the timekeeper's permission to advance the node's time, and return the new messages.

        The node's clock is set to the permitted time. Requests from other nodes that arrived before that time
        are answered first, so the algorithm sees their effect on the model. See ``wait`` for the arguments.

        The method also updates the earliest time at which the node may act again. This calculation must match
        the one in the timekeeper.
        """
        self._answer_requests(wait=False)
        while self._answer is None:
            self._receive_input(describe, patient=patient, payloads=bool(self._unserved))
            self._answer_requests(wait=False)
        grant = self._answer
        self._answer = None
        self._answer_requests(wait=True)
        self._now_ns = grant.at_ns
        self.was_complete = grant.complete
        self.was_in_vain = grant.in_vain
        self.interrupted = not grant.complete and grant.at_ns < self._wake_ns
        lookahead_ns = 0 if self.interrupted else self._lookahead_ns
        lookahead_end_ns = min(grant.at_ns + lookahead_ns, self._limit_ns)
        self._promised_ns = max(grant.at_ns, lookahead_end_ns)
        self.totals = grant.totals
        ages_ns = None
        if grant.measured is not None and self.peer_totals is not None:
            self.peer_totals.update(grant.measured.totals)
            ages_ns = grant.measured.ages_ns
        return self._collect_messages(grant, ages_ns)

    def _collect_messages(self, grant: AdvanceGrant, ages_ns: Sequence[int] | None) -> list[Message]:
        """Wait for the payloads of the messages that ``grant`` reports, and return these messages.

        An early message is returned as a placeholder. If the node measures its links, ``ages_ns`` says how
        long before the grant each message has arrived.
        """
        placeholders = {}
        for position, round_, slot in grant.early:
            sender, sequence = grant.arrived[position]
            placeholders[position] = create_placeholder(sender, sequence, round_, slot)
        delays = grant.delays
        assert not delays or len(delays) == len(grant.arrived)
        assert ages_ns is None or len(ages_ns) == len(grant.arrived)
        messages = []
        for position, (sender, sequence) in enumerate(grant.arrived):
            message = placeholders.get(position)
            if message is None:
                message = self._wait_for_payload(sender, sequence)
            if message is None:  # The sender has failed.
                continue
            if delays:
                message = message.with_delays(delays[position])
            if ages_ns is not None:
                message = message._replace(stamp_ns=grant.at_ns - ages_ns[position])
            messages.append(message)
        return messages

    def _poll(self, until: int | None = None) -> None:
        """Handle pending input from the timekeeper and from other nodes while this node is training.

        Other nodes would otherwise have to wait until the training ends. If ``until`` is a file descriptor,
        another process computes, and the node keeps handling input until that descriptor is readable.
        """
        may_answer = until is None or not self.answers_read_model
        while True:
            # This call does not block, so an empty description of the wait is enough.
            incoming = self._client.receive(False, str, payloads=bool(self._unserved))
            if incoming is not None:
                self._handle_input(incoming)
                continue
            if may_answer:
                self._answer_requests(wait=False)
            if until is None:
                return
            has_computed = self._client.wait_readable(until, payloads=bool(self._unserved))
            if has_computed:
                return

    def _handle_input(self, incoming: Incoming) -> None:
        """Handle one input: a message from the timekeeper, or a batch of payloads from another node."""
        if isinstance(incoming, list):
            self._receive_buffer.put(incoming)
        elif isinstance(incoming, AdvanceGrant):
            self._answer = incoming
            self._unserved.extend(incoming.served)
            self._push_started(incoming.started)
            self._dropped += incoming.dropped
        elif isinstance(incoming, TransferUpdate):
            self._unserved.extend(incoming.served)
            self._push_started(incoming.started)
            self._dropped += incoming.dropped
        elif isinstance(incoming, Stop):
            self._stopped = incoming
            self._unserved.extend(incoming.served)
            self._push_started(incoming.started)
        elif isinstance(incoming, NodeFailed):
            grace_s = self._client.disconnect(incoming.peer)
            self.losses.add(incoming.peer, incoming.at_ns, grace_s)
        elif isinstance(incoming, TargetReached):
            self.target_reached_ns = incoming.at_ns
        else:
            assert isinstance(incoming, NodesFinished)
            assert self.finished_peers is not None
            self.finished_peers.update(incoming.peers)

    def _push_started(self, started: Sequence[int]) -> None:
        """Send the payloads of the messages whose transfers have started on the emulated network.

        ``started`` has their sequence numbers. One of them may be the answer to a request that this node has
        not processed yet. That answer is sent as soon as the node has computed it.
        """
        ready = []
        for sequence in started:
            buffer = self._send_buffer if sequence >= 0 else self._replies
            entry = buffer.take(sequence)
            if entry is None:
                self._pending_answers.add(sequence)
            else:
                ready.append(entry)
        if ready:
            self._push(ready)

    def _push(self, outgoing: Sequence[Outgoing]) -> None:
        """Send payloads to their receivers, except to failed peers."""
        if self.losses:
            outgoing = [(receiver, message) for receiver, message in outgoing if receiver not in self.losses]
        self._client.push(outgoing)

    def _answer_requests(self, *, wait: bool) -> None:
        """Answer the requests that other nodes have sent to this node, in the order of their arrival.

        A request comes in two pieces: the timekeeper announces it, and the other node sends its payload. If a
        payload is still missing, wait for it if ``wait`` is true, and otherwise stop at that request.

        Requests that are announced during this call are left for a later call, because they arrive after the
        node's current emulated time.
        """
        for _ in range(len(self._unserved)):
            served = self._unserved[0]
            if served.ping:  # The answer to a ping needs no payload.
                self._unserved.popleft()
                self._answer_request(served, None)
                continue
            has_payload = self._receive_buffer.has(served.requester, served.request)
            if not has_payload and not wait and not self.losses.is_silent(served.requester):
                return
            message = self._wait_for_payload(served.requester, served.request)
            self._unserved.popleft()
            if message is None:  # The requester has failed, so it needs no answer.
                self._pending_answers.discard(served.reply)
            else:
                self._answer_request(served, message)
        if self._dropped and not self._unserved:  # A dropped answer must first have been computed.
            for sequence in self._dropped:
                buffer = self._send_buffer if sequence >= 0 else self._replies
                buffer.discard(sequence)
            self._dropped.clear()

    def _answer_request(self, served: Served, message: Message | None) -> None:
        """Compute the answer to ``message``, which is None for a ping. Push it if its transfer has begun."""
        requester = served.requester
        reply = served.reply
        if self._server is None:
            method = "answer_pings" if served.ping else "serve"
            raise RunFailed(
                f"node {self._node} received a request from node {requester}, but does not answer "
                f"requests; call node.{method} before the first round"
            )
        if served.delays is not None and self.ages is not None:
            self.ages.add(served.delays, buffer_ns=0)
        with self._shown_time(served.arrived_ns):
            answer = self._server(requester, message)
        answer = answer._replace(sequence=reply)
        if served.form is not None:
            self._check_answer(answer, served.form)
        self._replies.put(reply, (requester, answer))
        if reply in self._pending_answers:
            self._pending_answers.remove(reply)
            self._push_started([reply])

    @contextmanager
    def _shown_time(self, at_ns: int | None) -> Iterator[None]:
        """Let the node's clock show ``at_ns`` inside the ``with`` block, unless that is None."""
        own_ns = self._now_ns
        if at_ns is not None:
            self._now_ns = at_ns
        try:
            yield
        finally:
            self._now_ns = own_ns

    def _check_answer(self, answer: Message, expected: AnswerForm) -> None:
        """Raise ``RunFailed`` unless ``answer`` is the message that the network has been told of."""
        form = self._find_form(answer)
        if form != expected:
            raise RunFailed(
                f"node {self._node} answers a ping with {form.describe()}, but the network expects "
                f"{expected.describe()}; every answer must be like the example that you declare with "
                "node.answer_pings(make, like=make()), or like its ping if there is no example"
            )

    def _wait_for_payload(self, sender: int, sequence: int) -> Message | None:
        """Wait for the payload of a message that has arrived in emulated time, and return it.

        Return None if the sender failed before it delivered the payload.
        """
        while True:
            message = self._client.take_staged(sender, sequence)
            if message is None:
                message = self._receive_buffer.take(sender, sequence)
            if message is not None:
                break
            is_silent = self.losses.is_silent(sender)  # Even then, its payload may be among the unread input.
            had_input = self._receive_input(partial(_describe_payload, sender, sequence), block=not is_silent)
            if is_silent and not had_input:
                self.missed += 1
                return None
        if not self._eager:
            self._receive_buffer.drop_overtaken(message)
        return message

    def _receive_input(
        self, describe: Callable[[], str], *, block: bool = True, patient: bool = False, payloads: bool = True
    ) -> bool:
        """Receive and handle one input from the timekeeper or a node, and return whether there was one.

        If ``block`` is true, wait for input. After a peer has failed, the wait also ends when no more
        payloads from that peer can arrive. See ``TimekeeperClient.receive`` for the other arguments.
        """
        within_s = None
        if self.losses:
            within_s = self.losses.next_timeout_s()
        incoming = self._client.receive(
            block, describe, patient=patient, within_s=within_s, payloads=payloads
        )
        if incoming is None:
            return False
        self._handle_input(incoming)
        return True


def _describe_payload(sender: int, sequence: int) -> str:
    return f"the payload of message {sequence} from node {sender}"
