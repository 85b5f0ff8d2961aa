"""Block an algorithm until its messages have arrived, or until a pause has ended."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from decentral import INFINITE_NS
from decentral.files.wait_fields import WaitCause
from decentral.messages import ANY_TAG, Message
from decentral.node.availability import Availability
from decentral.node.core import NodeCore
from decentral.node.queues import InQueue, Key
from decentral.node.rejoin import Rejoiner
from decentral.node.round_clock import RoundClock
from decentral.node.round_schedule import TimeIsUp


class Waiter:
    """Implements the methods of ``node`` that wait: ``receive``, ``listen`` and ``wait``.

    Args:
        node: The node that waits.
        inqueue: The node's receive queue.
        clock: Lets the node's time pass.
        rejoiner: Handles the offline periods that begin during a wait.
        limit_ns: The job's time limit.
        availability: Says which nodes are online. Only the server has this information.
        accept: Handles the messages that have arrived.
        follows_server: Whether the node is a client of an evaluated server, which ends the job.
        may_stay_idle: Whether the node can be idle for the whole job, so that its silence is no error.

    Attributes:
        traffic_when_in_vain: The numbers of enqueued and of received messages when the node last listened in
            vain. It is None if the node has not done so since it last computed.
    """

    def __init__(
        self,
        node: NodeCore,
        inqueue: InQueue,
        clock: RoundClock,
        rejoiner: Rejoiner,
        *,
        limit_ns: int,
        availability: Availability | None,
        accept: Callable[[Iterable[Message]], None],
        follows_server: bool,
        may_stay_idle: bool,
    ) -> None:
        self._node = node
        self._inqueue = inqueue
        self._communicator = node.communicator
        self._now = node.communicator.now_ns
        self._clock = clock
        self._rejoiner = rejoiner
        self._limit_ns = limit_ns
        self._availability = availability
        self._accept = accept
        self._follows_server = follows_server
        self._may_stay_idle = may_stay_idle
        self._drained_lost_nodes: frozenset[int] = frozenset()
        self.traffic_when_in_vain: tuple[int, int] | None = None

    def receive(self, t: int, expected: Iterable[Key], then_steps: int | None) -> list[Message]:
        """Wait for the ``expected`` messages of round ``t``, and return them. See ``Node.receive``."""
        expected_keys = sorted(expected)
        while True:
            expected_keys = self._inqueue.due(t, expected_keys, self._drain_lost_nodes())
            missing = self._inqueue.count_missing(t, expected_keys)
            until_ns = self._limit_ns if missing else self._now()
            describe = partial(self._describe_missing, t, expected_keys)
            self._clock.wait(t, missing, until_ns, describe, self._clock.lookahead_ns(then_steps))
            if self._communicator.interrupted:
                continue
            time_is_left = self._now() < self._limit_ns
            # Stop expecting the messages whose senders failed before they delivered the payloads.
            due = self._inqueue.due(t, expected_keys, self._communicator.losses if time_is_left else ())
            missing = self._inqueue.count_missing(t, due)
            # Messages of a later exchange in the same round can end the wait too early.
            if not (missing and time_is_left):
                break
        if missing or self._now() > self._limit_ns:
            raise TimeIsUp
        received = self._inqueue.take_expected(t, due)
        self._rejoiner.wait_until_online(0)  # The node may have lost its model while it waited.
        return received

    def listen(self, deadline_ns: int) -> list[Message]:
        """Wait for messages from any sender, and return the newest. See ``Node.listen``."""
        until_ns = deadline_ns
        if self._availability is not None:
            until_ns = min(until_ns, self._availability.find_next_change_ns(self._now()))
        cause: WaitCause = "deadline" if deadline_ns <= min(until_ns, self._limit_ns) else "other"
        received = self._node.traffic.received
        while not self._inqueue.has_news(received) and self._now() < until_ns:
            if self._now() >= self._limit_ns:
                raise TimeIsUp
            self._clock.wait(
                ANY_TAG, 1, until_ns, lambda: "any message", 0, patient=self._may_stay_idle, on_timeout=cause
            )
            if self._follows_server or self._communicator.stopped:
                continue
            if self._communicator.was_in_vain:
                self._note_vain_wait()
            if self._communicator.interrupted:
                break
        return self._inqueue.take_latest(then_steps=0)

    def _note_vain_wait(self) -> None:
        """Raise ``TimeIsUp`` if the node has done nothing since it last listened in vain."""
        traffic = self._node.traffic.made, self._node.traffic.received
        if traffic == self.traffic_when_in_vain:
            raise TimeIsUp
        self.traffic_when_in_vain = traffic

    def pause(self, duration_ns: int, *, past_limit: bool) -> None:
        """Let ``duration_ns`` pass while messages arrive. See ``Node.wait``."""
        end_ns = self._now() + duration_ns
        until_ns = end_ns if past_limit else min(end_ns, self._limit_ns)
        while self._now() < until_ns:  # The wait ends early when a lost node is given up.
            self._clock.wait(
                ANY_TAG, INFINITE_NS, until_ns, lambda: "the end of a pause", 0, on_timeout="pause"
            )
        if until_ns < end_ns:
            self._clock.was_cut_short = True
            raise TimeIsUp
        self._rejoiner.wait_until_online(0)

    def _drain_lost_nodes(self) -> frozenset[int]:
        """Handle all messages that have arrived, then return the failed nodes that are no longer awaited.

        The order matters: once the caller stops expecting messages from a failed node, no such message may
        turn up later.
        """
        while (lost := self._node.lost) != self._drained_lost_nodes:
            self._accept(self._communicator.collect(0))
            self._drained_lost_nodes = lost
        return lost

    def _describe_missing(self, t: int, expected: Sequence[Key]) -> str:
        """Describe, for an error message, which expected messages of round ``t`` have not arrived."""
        missing = self._inqueue.missing(t, expected)
        senders = sorted({sender for sender, _ in missing})
        return f"{missing.total()} messages of round {t} from nodes {', '.join(map(str, senders))}"
