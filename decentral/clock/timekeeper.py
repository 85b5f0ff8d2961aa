"""The timekeeper, which advances a job's emulated time and decides when messages arrive.

This is a conservative parallel discrete-event simulation. Each node has its own clock and trains in parallel
with the other nodes. It sends an ``AdvanceRequest`` when it needs time to pass, and gets an ``AdvanceGrant``
once nothing can change what happens up to the granted time. No event is ever rolled back. The node's half of
the protocol is ``decentral.node.communicator``.

**Lower time bounds.** For each node, the timekeeper knows a time before which the node will enqueue nothing
that it has not already announced:

* For a node that has been granted a time, or that waits for a fixed time, the bound is that time plus the
  node's lookahead. The lookahead is normally the duration of the node's next training.
* For a node that asks for messages, the bound is its current time until the timekeeper reaches that time. If
  messages are still missing then, the node is waiting and its bound is infinite. This is safe because only an
  event of the timekeeper can wake the node, and the grant sets a finite bound again.
* For a node that has finished or failed, the bound is infinite.

**The main invariant.** An event is processed only if no node can still create an earlier one, that is, only
up to the smallest lower bound. The results therefore do not depend on how fast the processes run, or on the
order in which their requests come in. If all bounds are infinite and no event is left while nodes still wait,
the job is deadlocked.

**Simultaneous events** are ordered by their phase. The timekeeper's own events are then ordered by node.

0. Messages arrive. Then the network changes, and failed nodes are given up (``_CHANGE``).
1. Nodes get their grants (``_GRANT``).
2. Messages are enqueued (``_ENQUEUE``).
3. Transfers progress or end. These events belong to ``Links``.
4. Nodes get their grants if a message without latency woke them in phase 3 (``_LATE_GRANT``).
5. If messages can take no time, the time limit ends the synchronous rounds that still wait (``_TIMEOUT``).

At exactly the smallest lower bound, phases 0 and 1 are already safe, because a node can only add events from
phase 2 on. This guarantees progress even if all lookaheads are 0.

**Payloads** never pass through the timekeeper. It only tells each sender which payloads to push, and each
node which requests to answer, as soon as another node depends on them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from typing import Any, ClassVar, TypeAlias

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import Deadlock
from decentral.messages import ANY_TAG, LIKE_PING, AnswerForm, Delays, MessageInfo, QueueRule, Role, Served
from decentral.network.links import ARRIVAL_PHASE, Arrival, Links
from decentral.node.timekeeper_protocol import (
    BUSY,
    COMPUTING,
    AdvanceGrant,
    AdvanceRequest,
    NodeFailed,
    ScoreReport,
    Stop,
    TimekeeperMessage,
    TransferUpdate,
)
from decentral.state import Stateful

_MAX_LISTED_NODES = 20
"""The maximum number of nodes that a deadlock message lists."""


@dataclass(slots=True, eq=False)
class LogicalProcess:
    """The timekeeper's record of one node. Checkpoints store these fields, in this order.

    A *grant* is the timekeeper's reply that gives the node its new time.

    Attributes:
        eager: Whether the node sends its payloads as soon as it enqueues them.
        promise_ns: The node's lower time bound: it will enqueue nothing new before this time.
        version: A counter that increases whenever the grants scheduled for the node become obsolete. A
            scheduled grant with an older version is ignored.
        advance_request: The node's request for a new time, or None if it has been granted.
        waiting: Whether the node is blocked until messages arrive. Its lower time bound is then infinite.
        left: Whether the node has finished its rounds or has failed.
        lost: Whether the node has failed.
        aware: The number of failed nodes that the job had stopped waiting for at the node's last grant.
        replies: The number of answers to other nodes' requests that have been enqueued on the node's behalf.
        counts: The number of messages that have arrived since the last grant, by tag (usually their round).
        arrived: The (sender, sequence number) of each message that has arrived since the last grant.
        receive_buffer: The size in bytes of the newest unused message for each (sender, fragment). It is
            needed to count replaced messages.
        served: The requests from other nodes that have arrived, and that the node does not know of yet.
        queue: The ``QueueRule`` with which the node last enqueued. Its answers to pings follow this rule.
    """

    eager: bool
    promise_ns: int = 0
    version: int = 0
    advance_request: AdvanceRequest | None = None
    waiting: bool = False
    left: bool = False
    lost: bool = False
    aware: int = 0
    replies: int = 0
    counts: dict[int, int] = field(default_factory=dict)
    arrived: list[tuple[int, int]] = field(default_factory=list)
    receive_buffer: dict[tuple[int, int], int] = field(default_factory=dict)
    served: list[Served] = field(default_factory=list)
    queue: QueueRule = "newest"

    def mark_left(self) -> None:
        """Mark the node as finished or failed, and forget what it waited for and what has arrived for it."""
        self.version += 1
        self.advance_request = None
        self.waiting = False
        self.left = True
        self.arrived = []
        self.receive_buffer.clear()
        self.counts.clear()


def make_deadlock_error(nodes: Sequence[LogicalProcess]) -> Deadlock:
    """Return a ``Deadlock`` error that lists what each blocked node waits for."""
    requests = [node.advance_request for node in nodes if node.advance_request is not None]
    lines = [f"deadlock: {len(requests)} nodes wait for messages, but no message is being sent"]
    for request in requests[:_MAX_LISTED_NODES]:
        missing = request.needed - nodes[request.node].counts.get(request.tag, 0)
        if request.tag < ANY_TAG:
            description = "the answer to its request"
        elif request.tag == ANY_TAG:
            description = f"{missing} more messages"
        else:
            description = f"{missing} more messages of round {request.tag}"
        since_s = request.at_ns / NS_PER_S
        lines.append(f"  node {request.node} waits for {description} (since {since_s:.6f} s)")
    if len(requests) > _MAX_LISTED_NODES:
        lines.append(f"  and {len(requests) - _MAX_LISTED_NODES} more")
    oldest = min(requests, key=lambda request: request.at_ns)
    arrived_senders = {sender for sender, _ in nodes[oldest.node].arrived}
    return Deadlock("\n".join(lines), oldest.node, sorted(arrived_senders))


# The phases of simultaneous events. The module docstring explains them.
_CHANGE = 0
_GRANT = 1
_ENQUEUE = 2
_LATE_GRANT = 4
_TIMEOUT = 5
# The details of events. Checkpoints store these values.
CHANGE_NETWORK = True
GIVE_UP = None
DROP_QUEUE = None
ALWAYS = True
IF_READY = False
_NEVER = (INFINITE_NS, 0)
# Cache the enum members as plain integers, because looking them up would dominate this hot path.
_LATEST = int(Role.LATEST)
_REQUEST = int(Role.REQUEST)
_REPLY = int(Role.REPLY)
_PING = int(Role.PING)
_ANSWERED_ROLES = (_REQUEST, _PING)
_REPLACEABLE_ROLES = (_LATEST, _PING)

_Event: TypeAlias = tuple[Any, ...]
"""An entry of the event queue: (time, phase, node, serial, detail). The last two depend on the phase.

* ``_CHANGE``: ``detail`` is ``CHANGE_NETWORK``, or ``GIVE_UP`` to stop waiting for a failed node.
* ``_ENQUEUE``: ``serial`` keeps a node's enqueues in order. ``detail`` is the ``Enqueue``, or
  ``DROP_QUEUE``. Subclasses add actions of their own, such as a ``ScoreReport``.
* The other phases: ``serial`` is the node's ``version``. ``detail`` is ``ALWAYS`` if the request is granted
  even if messages are missing, and otherwise ``IF_READY``.
"""


class Timekeeper(Stateful):
    """Advances the emulated time and network of one job. The module docstring explains the rules.

    The class does no I/O. Pass it the nodes' messages with ``request_advance``, ``leave`` and ``lose``. Then
    call ``advance``, and deliver the control messages that it returns. Time does not start to pass until
    every node has sent its first ``AdvanceRequest``.

    Args:
        links: The emulated network.
        eager: For each node, whether it sends a payload as soon as it enqueues it, rather than when the
            emulated transfer starts. Synchronous algorithms do so, because they drop no messages.
        limit_ns: The job's time limit. A node does not train after this time, so it may act again at once.
        patience_ns: For how long the other nodes wait for a failed node before they continue without it.

    Attributes:
        over: True once every node has finished or failed, and the ``Stop`` messages have been created.
        staying: The number of nodes that have neither finished nor failed.
        stages_all: For each node, 1 if receivers can read all its payloads from shared memory as soon as
            they are enqueued, except for requests and answers. Any other node is notified as soon as a
            receiver needs a payload.
        announces_first: Whether nodes may announce messages before they have computed their payloads.
    """

    SAVED_AS: ClassVar[Mapping[str, str]] = {"_lower_bounds": "_promises"}
    NOT_SAVED: ClassVar[str] = "_limit_ns _patience_ns stages_all announces_first _round_arrivals"

    def __init__(
        self,
        links: Links,
        *,
        eager: Sequence[bool],
        limit_ns: int = INFINITE_NS,
        patience_ns: int = 0,
    ) -> None:
        self._links = links
        self._limit_ns = limit_ns
        self._patience_ns = patience_ns
        self._given_up = 0  # The number of failed nodes that have been given up.
        self._nodes = [LogicalProcess(each) for each in eager]
        # A heap of (lower time bound, node). An entry is obsolete if the node has another bound by now.
        self._lower_bounds = [(0, number) for number in range(len(eager))]
        # Network changes share the first phase with giving up on a node, so one test separates both from the
        # frequent events.
        self._event_queue: list[_Event] = [
            (at_ns, _CHANGE, -1, number, CHANGE_NETWORK) for number, at_ns in enumerate(links.changes_ns)
        ]
        self._order = 0  # The serial number of the latest enqueue event.
        self._now_ns = 0
        self._end_ns = 0  # The latest time at which a node has left.
        self.staying = len(eager)
        self.over = False
        self.stages_all: Sequence[int] = bytes(len(eager))
        self.announces_first = False
        # For each node, the (index in ``arrived``, round, slot) of the messages that a grant may call early.
        # Without these entries, a resumed node only waits for more payloads than it needs.
        self._round_arrivals: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
        self._messages: list[TimekeeperMessage] = []  # The control messages that advance() returns next.
        self._needed: set[int] = set()  # The nodes whose payloads or answers another node needs.
        self._answer_forms: dict[int, AnswerForm] = {}  # What each node has declared that it answers.

    @property
    def complete(self) -> bool:
        """Whether the job is over and the timekeeper has nothing left to do."""
        return self.over

    @property
    def next_ns(self) -> int:
        """The time of the next scheduled event, or ``INFINITE_NS`` if there is none."""
        own_event_ns = INFINITE_NS
        if self._event_queue:
            own_event_ns = self._event_queue[0][0]
        network_event_ns, _ = self._links.next_event()
        return min(own_event_ns, network_event_ns)

    def wait_ms(self) -> int | None:
        """Return how many milliseconds the caller should wait for the nodes before calling ``advance`` again.

        None means to wait until a node sends something. In emulated time, the result is always None.
        """
        return None

    @property
    def all_requested(self) -> bool:
        """Whether every node that is still running is waiting for the timekeeper to advance its time."""
        return all(node.left or node.advance_request is not None for node in self._nodes)

    @property
    def now_ns(self) -> int:
        """The current emulated time: the time of the last processed event, or the end time of the job."""
        return self._end_ns if self.over else self._now_ns

    def has_left(self, node_id: int) -> bool:
        """Return whether node ``node_id`` has finished its rounds or has failed."""
        return self._nodes[node_id].left

    @property
    def is_before_limit(self) -> bool:
        """Whether all nodes wait for a grant, and none has acted in a way that a later time limit changes."""
        for node in self._nodes:
            request = node.advance_request
            if request is None:
                return False
            can_wait_longer = request.waits_for_round or request.until_ns >= self._limit_ns
            committed_until_ns = request.at_ns if can_wait_longer else request.wake_ns
            if committed_until_ns >= self._limit_ns:
                return False
        return True

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved ``state``. If the time limit is now later, the nodes wait until the new limit."""
        super().restore({"_answer_forms": {}, **state})
        moved_timeouts: dict[_Event, _Event] = {}
        for node_id, node in enumerate(self._nodes):
            request = node.advance_request
            if request is None:
                continue
            deadline_ns = self._limit_ns
            if not request.waits_for_round:
                deadline_ns = min(request.until_ns, self._limit_ns)
            wake_ns = max(request.wake_ns, deadline_ns)
            node.advance_request = request._replace(wake_ns=wake_ns)
            if node.waiting:
                old_timeout = (request.wake_ns, _GRANT, node_id, node.version, ALWAYS)
                moved_timeouts[old_timeout] = (wake_ns, _GRANT, node_id, node.version, ALWAYS)
        for index, event in enumerate(self._event_queue):
            _, phase, _, _, _ = event
            if phase == _GRANT and event in moved_timeouts:  # Other events may not be hashable.
                self._event_queue[index] = moved_timeouts[event]
        heapify(self._event_queue)

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        """Accept a node's request to move its emulated clock forward. ``advance`` returns the reply later.

        The request also lists the messages that the node wants to send. This method schedules these messages,
        and updates the earliest time at which the node can send again.
        """
        node_id, at_ns, puts, tag, count, wake_ns, lookahead_ns, _ = advance_request
        node = self._nodes[node_id]
        if node.lost:
            return
        if tag == BUSY:
            self._set_lower_bound(node_id, node, wake_ns)
            return
        for put in puts:
            self._order += 1
            heappush(self._event_queue, (put.at_ns, _ENQUEUE, node_id, self._order, put))
        node.version += 1
        node.advance_request = advance_request
        if count:
            self._set_lower_bound(node_id, node, at_ns)
            heappush(self._event_queue, (at_ns, _GRANT, node_id, node.version, IF_READY))
        else:
            heappush(self._event_queue, (wake_ns, _GRANT, node_id, node.version, ALWAYS))
            self._set_lower_bound(node_id, node, self._bound_after_grant(wake_ns, lookahead_ns))

    def leave(self, node_id: int, at_ns: int, *, drop: bool) -> None:
        """Record that node ``node_id`` has finished its last round at the time ``at_ns``.

        The node still answers requests from other nodes. If ``drop`` is true, the messages that still wait in
        its send queue at that time are dropped.
        """
        node = self._nodes[node_id]
        if node.lost:
            return
        node.mark_left()
        self.staying -= 1
        self._end_ns = max(self._end_ns, at_ns)
        if drop:
            self._schedule_action(at_ns, node_id, DROP_QUEUE)
        self._set_lower_bound(node_id, node, INFINITE_NS)

    def report_scores(self, report: ScoreReport) -> None:
        """Accept a node's evaluations. Only the subclass for jobs that stop at the target uses them."""

    def _schedule_action(self, at_ns: int, node_id: int, detail: object) -> None:
        """Schedule an action of a node, in order with the messages that the node enqueues."""
        self._order += 1
        heappush(self._event_queue, (at_ns, _ENQUEUE, node_id, self._order, detail))

    def lose(self, node_id: int) -> int:
        """Record that node ``node_id`` has failed, and return the emulated time of the failure.

        The node's scheduled events and its messages that have not arrived are discarded. Messages to the node
        still use bandwidth, but are dropped on arrival. Nodes that wait for messages are woken
        ``patience_ns`` later, so that they can continue without the failed node.
        """
        node = self._nodes[node_id]
        now_ns = self.now_ns
        if node.lost:
            return now_ns
        if not node.left:
            self.staying -= 1
        node.lost = True
        node.mark_left()
        node.served = []
        kept_events = []
        for event in self._event_queue:
            _, phase, event_node_id, _, _ = event
            if event_node_id != node_id or phase == _CHANGE:
                kept_events.append(event)
        self._event_queue[:] = kept_events
        heapify(self._event_queue)
        self._set_lower_bound(node_id, node, INFINITE_NS)
        until_ns = now_ns + self._patience_ns
        for other_id, other in enumerate(self._nodes):
            if not other.lost:
                self._messages.append(NodeFailed(other_id, node_id, until_ns))
        if not self.over:
            self._end_ns = max(self._end_ns, now_ns)
            self._links.lose_node(now_ns, node_id)
            heappush(self._event_queue, (until_ns, _CHANGE, node_id, 0, GIVE_UP))
        return now_ns

    def wall_clock_ns(self) -> int | None:
        """Return the current wall-clock time of the job, or None if the job runs in emulated time.

        This class always returns None. The subclass for wall-clock jobs overrides the method, so that
        ``advance`` processes all events up to the current time.
        """
        return None

    def advance(self) -> list[TimekeeperMessage]:
        """Advance time as far as is safe, and return the control messages for the nodes.

        An event is safe to process if no node can still create an earlier one. The messages must be delivered
        in the order of the list.

        Raises:
            Deadlock: Every node waits for messages, and no message is in transit.
        """
        if self.over:
            return self._take_messages()
        links = self._links
        event_queue = self._event_queue
        until_ns = self.wall_clock_ns()
        horizon = self._safe_horizon(until_ns)
        while True:
            # The network's events, the timekeeper's own events and the horizon all start with (time, phase).
            network_event = links.next_event()
            if event_queue and event_queue[0] < network_event and event_queue[0] < horizon:
                at_ns, phase, node_id, serial, detail = heappop(event_queue)
                self._now_ns = at_ns
                self._process_event(at_ns, phase, node_id, serial, detail)
                horizon = self._safe_horizon(until_ns)
            elif network_event < horizon:
                _, phase = network_event
                undisturbed_until_ns, _ = horizon
                if event_queue:
                    next_own_event_ns = event_queue[0][0]
                    undisturbed_until_ns = min(undisturbed_until_ns, next_own_event_ns)
                arrivals = links.step(network_event, undisturbed_until_ns)
                self._now_ns = links.now_ns
                for arrival in arrivals:
                    self._handle_arrival(arrival, phase)
            else:
                break
        if not self.staying:
            self.over = True
            links.close(self._end_ns)
            self._stop_nodes()
        elif horizon is _NEVER:
            self._wake_listeners(until_ns)
        elif until_ns is not None:
            # In wall-clock time, notify senders at once, so that answers and payloads are not late.
            self._now_ns = until_ns
            self._needed.update(links.started)
            self._needed.update(node_id for node_id, node in enumerate(self._nodes) if node.served)
        return self._take_messages()

    def _wake_listeners(self, wall_clock_ns: int | None) -> None:
        """Wake the nodes that wait for any message, although none can arrive because senders have finished.

        Raises:
            Deadlock: No node has finished its rounds, or no node waits for just any message.
        """
        requests = [node.advance_request for node in self._nodes if node.advance_request is not None]
        listening = [request for request in requests if request.tag == ANY_TAG]
        any_is_merging = any(request.tag > BUSY for request in requests)
        any_has_left = any(node.left and not node.lost for node in self._nodes)
        any_has_finished = any_is_merging or any_has_left
        if not listening or not any_has_finished:
            raise make_deadlock_error(self._nodes)
        at_ns = max(self._now_ns, self._end_ns)
        if wall_clock_ns is not None:
            at_ns = max(at_ns, wall_clock_ns)
        for request in listening:
            self._grant(request.node, self._nodes[request.node], request, at_ns, in_vain=True)

    def _safe_horizon(self, until_ns: int | None) -> tuple[int, int]:
        """Return how far the emulation can advance without the risk that a node still adds an earlier event.

        The result is a (time, phase) pair, and all events before it can be processed. The phase is a number
        that orders events with the same time.

        Args:
            until_ns: The current time if the job follows the wall clock. All events up to this time can be
                processed. None if the job runs in emulated time.
        """
        if not self.staying:
            return self._end_ns + 1, 0
        lower_bounds = self._lower_bounds
        while lower_bounds:
            bound_ns, node_id = lower_bounds[0]
            if bound_ns != self._nodes[node_id].promise_ns:  # The entry is obsolete.
                heappop(lower_bounds)
            elif until_ns is None:
                # The node can still enqueue exactly at its bound, so only the earlier phases are safe then.
                return bound_ns, _ENQUEUE
            else:
                return until_ns + 1, 0
        # All nodes wait for messages.
        if until_ns is not None and self.next_ns < INFINITE_NS:
            return until_ns + 1, 0
        return _NEVER

    def _process_event(self, at_ns: int, phase: int, node_id: int, serial: int, detail: Any) -> None:
        """Process one scheduled event: enqueue a node's messages, change the network, or wake a node.

        An event can also end the wait for a failed node. ``_Event`` describes the arguments.
        """
        if phase == _ENQUEUE:
            if detail is DROP_QUEUE:
                self._links.stop(at_ns, node_id)
            elif detail.answer is not None:
                self._answer_forms[node_id] = detail.answer
            else:
                self._nodes[node_id].queue = detail.queue
                self._links.put(at_ns, node_id, detail.items, queue=detail.queue)
            return
        if phase == _CHANGE:
            if detail is CHANGE_NETWORK:
                self._links.change(at_ns, [node.queue for node in self._nodes])
            else:
                self._give_up(at_ns)
            return
        node = self._nodes[node_id]
        advance_request = node.advance_request
        if serial != node.version or advance_request is None:
            return
        enough = node.counts.get(advance_request.tag, 0) >= advance_request.needed
        # A round that ends exactly at the time limit counts, so wait for the messages of this instant.
        is_deferred = (
            at_ns == self._limit_ns
            and phase == _GRANT
            and not enough
            and advance_request.waits_for_round
            and self._links.model.may_deliver_instantly
        )
        must_wake = detail is ALWAYS or at_ns >= advance_request.wake_ns
        is_due = enough or must_wake or node.aware < self._given_up
        if is_due and not is_deferred:
            self._grant(node_id, node, advance_request, at_ns)
            return
        node.waiting = True
        self._set_lower_bound(node_id, node, INFINITE_NS)
        if advance_request.wake_ns < INFINITE_NS:
            wake_phase = _TIMEOUT if is_deferred else _GRANT
            heappush(self._event_queue, (advance_request.wake_ns, wake_phase, node_id, serial, ALWAYS))

    def _give_up(self, at_ns: int) -> None:
        """Wake all nodes that wait for messages, so that they can continue without a node that has failed."""
        self._given_up += 1
        self._wake_waiting(at_ns)

    def _wake_waiting(self, at_ns: int) -> None:
        """End the wait of every node that waits for messages, although messages are still missing."""
        for node_id, node in enumerate(self._nodes):
            if node.waiting and node.advance_request is not None:
                self._grant(node_id, node, node.advance_request, at_ns)

    def _handle_arrival(self, arrival: Arrival, phase: int) -> None:
        """Record that a message has arrived, and wake the receiver if it now has all that it waits for.

        Events with the same time are processed in numbered phases. ``phase`` is the phase in which the
        message arrived, and the receiver is woken in a later one.
        """
        at_ns, sender, item = arrival
        node_id, nbytes, sequence, tag, fragment, role = item
        node = self._nodes[node_id]
        tracker = self._links.tracker
        if node.lost:
            self._links.ledger.reclassify("dropped_lost_node", sender, node_id, nbytes)
            if tracker is not None:
                tracker.drop("dropped_lost_node", sender, item)
            return
        is_read = role != _REQUEST and not node.left
        key = (sender, fragment)
        replaces = role in _REPLACEABLE_ROLES and key in node.receive_buffer
        delays = None
        if tracker is not None:
            delays = tracker.arrive(at_ns, sender, item, is_read, replaces)
        if role in _ANSWERED_ROLES:
            self._enqueue_answer(at_ns, sender, item, delays)
        if not is_read:
            return
        node.arrived.append((sender, sequence))
        if self._links.meter is not None:
            self._links.meter.note_arrival(node_id, at_ns)
        if role in _REPLACEABLE_ROLES:
            tag = ANY_TAG
            receive_buffer = node.receive_buffer
            if replaces:
                self._links.ledger.reclassify("replaced", sender, node_id, receive_buffer[key])
            receive_buffer[key] = nbytes
        counts = node.counts
        counts[tag] = counts.get(tag, 0) + 1
        if ANY_TAG < tag < BUSY:  # A message from ``Node.send`` also ends ``Node.listen``.
            counts[ANY_TAG] = counts.get(ANY_TAG, 0) + 1
            if self.announces_first:
                self._round_arrivals[node_id].append((len(node.arrived) - 1, tag, fragment))
        if not node.waiting:
            return
        advance_request = node.advance_request
        assert advance_request is not None
        if counts.get(advance_request.tag, 0) >= advance_request.needed:
            # The lower bound can stay infinite until the grant, because the grant precedes any later time.
            node.waiting = False
            node.version += 1
            wake_phase = _GRANT if phase == ARRIVAL_PHASE else _LATE_GRANT
            heappush(self._event_queue, (at_ns, wake_phase, node_id, node.version, ALWAYS))

    def _enqueue_answer(self, at_ns: int, requester: int, item: MessageInfo, delays: Delays | None) -> None:
        """Start the emulated transfer of a node's answer to the message ``item`` from the node ``requester``.

        ``item`` is a message that demands an answer: a request or a ping. The answer has the size and the
        slot of ``item``, unless the node has declared its answers to pings. The emulation can therefore
        continue before the node has computed the answer. Answers get negative sequence numbers, to
        distinguish them from the messages that the node enqueues itself.
        """
        server = self._nodes[item.destination]
        server.replies += 1
        reply = -server.replies
        if item.role == _REQUEST:
            server.served.append(Served(requester, item.sequence, reply, ping=False, delays=delays))
            answer = MessageInfo(requester, item.nbytes, reply, item.tag, item.fragment, _REPLY)
            self._links.put(at_ns, item.destination, [answer], queue="backlog")
            return
        form = self._answer_forms.get(item.destination, LIKE_PING)
        if form == LIKE_PING:
            form = AnswerForm(item.nbytes, item.fragment)
        server.served.append(Served(requester, item.sequence, reply, ping=True, form=form, arrived_ns=at_ns))
        answer = MessageInfo(requester, form.nbytes, reply, item.tag, form.slot, _LATEST)
        queue: QueueRule = "backlog" if server.queue == "backlog" else "newest"
        self._links.put(at_ns, item.destination, [answer], queue=queue)

    def _grant(
        self,
        node_id: int,
        node: LogicalProcess,
        advance_request: AdvanceRequest,
        at_ns: int,
        *,
        in_vain: bool = False,
    ) -> None:
        """Tell a waiting node that its clock is now at ``at_ns``, and which messages have arrived for it.

        This is the reply to the node's ``advance_request``. The method also updates the earliest time at
        which the node can send again. It remembers the senders of the arrived messages, so that they can be
        asked to deliver the payloads.
        """
        complete = node.counts.get(advance_request.tag, 0) >= advance_request.needed
        node.counts.clear()
        node.waiting = False
        node.version += 1
        node.advance_request = None
        node.aware = self._given_up
        interrupted = not complete and at_ns < advance_request.wake_ns
        bound_ns = at_ns
        if not interrupted:
            bound_ns = self._bound_after_grant(at_ns, advance_request.lookahead_ns)
        self._set_lower_bound(node_id, node, bound_ns)
        arrived = node.arrived
        node.arrived = []
        if advance_request.tag != COMPUTING:
            node.receive_buffer.clear()
        served, started = self._take_updates(node_id)
        links = self._links
        totals = links.totals(node_id)
        measured = None
        if links.meter is not None:
            measured = links.meter.take(node_id, at_ns)
        delays = None
        if links.tracker is not None:
            delays = links.tracker.take(node_id)
        dropped = tuple(links.abandoned.pop(node_id, ()))
        early: tuple[tuple[int, int, int], ...] = ()
        if self.announces_first:
            early = self._take_early(node_id, advance_request.tag)
        grant = AdvanceGrant(
            node_id,
            at_ns,
            complete,
            arrived,
            served,
            started,
            totals,
            measured,
            delays,
            in_vain,
            dropped,
            early,
        )
        self._messages.append(grant)
        for request in served:
            self._needed.add(request.requester)
        # Answers have negative sequence numbers, and are never staged.
        must_push = [sender for sender, sequence in arrived if sequence < 0 or not self.stages_all[sender]]
        self._needed.update(must_push)

    def _take_early(self, node_id: int, awaited_tag: int) -> tuple[tuple[int, int, int], ...]:
        """Return ``AdvanceGrant.early``: the arrived messages of rounds that the node has not asked for."""
        arrivals = self._round_arrivals.pop(node_id, ())
        return tuple([(index, tag, slot) for index, tag, slot in arrivals if tag != awaited_tag])

    def _bound_after_grant(self, at_ns: int, lookahead_ns: int) -> int:
        """Return the earliest time at which a node can send again after its clock is set to ``at_ns``.

        The node has announced that it will send nothing for ``lookahead_ns``, normally because it trains for
        that long. The job's time limit ends the training, so the node can act again from then on.
        """
        lookahead_end_ns = min(at_ns + lookahead_ns, self._limit_ns)
        return max(at_ns, lookahead_end_ns)

    def _set_lower_bound(self, node_id: int, node: LogicalProcess, bound_ns: int) -> None:
        """Record that the node will enqueue no new message before the time ``bound_ns``.

        The times of all nodes are kept in a heap, to find the earliest one quickly. The node's previous entry
        stays in the heap until ``_safe_horizon`` discards it.
        """
        node.promise_ns = bound_ns
        if bound_ns < INFINITE_NS:
            heappush(self._lower_bounds, (bound_ns, node_id))

    # Control messages for the nodes

    def _take_messages(self) -> list[TimekeeperMessage]:
        """Remove and return the control messages that are ready to be sent to the nodes.

        If a node needs a message's payload or an answer from node A, this method adds a ``TransferUpdate``,
        which asks node A to send it. One such update can cause another. For example, node A can answer a
        request from node B only after node B has sent the payload of that request.
        """
        while self._needed:
            needed = sorted(self._needed)
            self._needed = set()
            for node_id in needed:
                if not self._nodes[node_id].served and node_id not in self._links.started:
                    continue
                served, started = self._take_updates(node_id)
                if not served and not started:
                    continue
                dropped = tuple(self._links.abandoned.pop(node_id, ()))
                self._messages.append(TransferUpdate(node_id, served, started, dropped))
                for request in served:
                    self._needed.add(request.requester)
        messages = self._messages
        self._messages = []
        return messages

    def _stop_nodes(self) -> None:
        """Create a ``Stop`` message for every node that has not failed, once no node runs any more.

        A node may still have to answer a request from another node, and needs the request's payload to do so.
        The ``Stop`` message therefore asks the senders of such requests to deliver their payloads. Other
        nodes need not send their remaining payloads.
        """
        updates = [self._take_updates(node_id) for node_id in range(len(self._nodes))]
        requesters: set[int] = set()
        for served, _ in updates:
            requesters.update(request.requester for request in served)
        for node_id, (served, started) in enumerate(updates):
            if self._nodes[node_id].lost:
                continue
            to_push = started if node_id in requesters else []
            totals = self._links.totals(node_id)
            self._messages.append(Stop(node_id, self._end_ns, served, to_push, totals))
        self._needed.clear()

    def _take_updates(self, node_id: int) -> tuple[list[Served], list[int]]:
        """Remove and return what a node has to send to other nodes, but has not been asked for yet.

        Returns:
            Two lists. The first holds the requests from other nodes that the node must answer. The second
                holds the sequence numbers of the node's messages whose payloads it must now send.
        """
        node = self._nodes[node_id]
        served = node.served
        node.served = []  # Replace even an empty list: inline, the node receives this very object.
        started = self._links.started.pop(node_id, None)
        if not started:
            return served, []
        if node.eager:
            # The node has already pushed its own messages. Only its answers, with negative numbers, are left.
            started = [sequence for sequence in started if sequence < 0]
        return served, started
