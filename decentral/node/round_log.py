"""Collect the values for the log line that a node writes after each round."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from decentral.files.event_log import Value
from decentral.messages import Kind, Message
from decentral.node.core import NodeCore
from decentral.node.log import NodeLog
from decentral.node.round_clock import RoundClock

_REPLY = Kind.REPLY  # Looking up an enum member would dominate the handling of most messages.


class RoundLog:
    """Collects the staleness of the messages that a node aggregates in a round, and its further log fields.

    Args:
        node: The node whose rounds are logged.
        node_log: Writes the node's log.
        clock: Provides the times of the round.
        has_staleness: Whether received messages can be stale.
        round_ns: The training time per round of a node with normal speed. Together with the round's pauses,
            it is the unit of staleness. It is None on a server, which counts its own rounds.
        is_real_time: Whether the unit of staleness is instead the measured duration of the current round.
        now: Returns the node's time in nanoseconds.
        counts_bytes: Whether the node is an evaluated server, which logs the bytes that it has received.

    Attributes:
        fields: The fields that the algorithm has recorded in the current round.
        paused_ns: The time that the algorithm has asked to wait in the current round.
        received_bytes: The bytes that an evaluated server has received, for the traffic to the target.
        unused_count: The number of messages that the algorithm has taken since it last aggregated.
        unused_round_sum: The sum of the rounds in which these messages were created.
    """

    def __init__(
        self,
        node: NodeCore,
        node_log: NodeLog,
        clock: RoundClock,
        *,
        has_staleness: bool,
        round_ns: int | None,
        is_real_time: bool = False,
        now: Callable[[], int],
        counts_bytes: bool,
    ) -> None:
        self._node = node
        self._node_log = node_log
        self._clock = clock
        self._has_staleness = has_staleness
        self._round_ns = round_ns
        self._is_real_time = is_real_time
        self._now = now
        self.counts_bytes = counts_bytes
        self.received_bytes = 0
        self.unused_count = 0
        self.unused_round_sum: float = 0
        self.start_round()

    def start_round(self, start_ns: int = 0) -> None:
        """Forget the values of the previous round, and note when the new round starts."""
        self.fields: dict[str, Value] = {}
        self.paused_ns = 0
        self._start_ns = start_ns
        self._staleness: list[float] = []
        self._applied_staleness: list[float] = []  # It counts only if no update has reported a staleness.

    def note_taken(self, messages: Sequence[Message]) -> None:
        """Record that the algorithm has taken ``messages`` from its receive queue."""
        self.unused_count += len(messages)
        self.unused_round_sum += sum(self._list_creation_rounds(messages))

    def note_aggregated(self, received: Sequence[Message]) -> None:
        """Record that the algorithm has passed ``received`` to ``Node.update``."""
        self.unused_count = self.unused_round_sum = 0
        # Answers to requests are averaged when they arrive, so they have no staleness.
        messages = [each for each in received if each.kind is not _REPLY]
        self._staleness += self._list_staleness(self._list_creation_rounds(messages))

    def note_applied(self) -> None:
        """Record that the algorithm has used the messages that it has taken, in a call of ``Node.apply``."""
        if count := self.unused_count:
            self._applied_staleness += self._list_staleness([self.unused_round_sum / count]) * count
            self.unused_count = self.unused_round_sum = 0

    def _list_creation_rounds(self, messages: Sequence[Message]) -> list[float]:
        """Return when ``messages`` were created, in the unit of staleness."""
        if not self._has_staleness or not self._round_ns:
            return [message.round for message in messages]
        return [max(message.time_ns, 0) / self._round_ns for message in messages]

    def _list_staleness(self, rounds: Sequence[float]) -> list[float]:
        """Return the current staleness of messages that were created in the given ``rounds``."""
        if not self._has_staleness:
            return [0] * len(rounds)
        now = self._now() / self._round_ns if self._round_ns else self._node.finished
        return [now - round_ for round_ in rounds]

    def write(self, train_loss: float | None) -> None:
        """Write the log line of the round that the node has just completed."""
        if self.counts_bytes:
            self.fields["received_bytes"] = self.received_bytes
        staleness = self._staleness or self._applied_staleness
        if self._round_ns and (self.paused_ns or self._is_real_time):
            unit_ns = self._now() - self._start_ns if self._is_real_time else self._round_ns + self.paused_ns
            staleness = [age * self._round_ns / max(1, unit_ns) for age in staleness]
        self._node_log.log_round(
            self._node.finished,
            train_ns=self._clock.train_ns,
            wait_ns=self._clock.wait_ns,
            train_loss=train_loss,
            staleness=sum(staleness) / len(staleness) if staleness else None,
            causes=self._clock.waits.describe(),
            extra=self.fields,
        )
        self._clock.waits.clear()
