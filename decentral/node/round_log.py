"""Collect the values for the log line that a node writes after each round."""

from __future__ import annotations

from collections.abc import Sequence

from decentral.files.event_log import Value
from decentral.messages import Kind, Message
from decentral.node.log import NodeLog
from decentral.node.round_clock import RoundClock

_REPLY = Kind.REPLY  # Looking up an enum member would dominate the handling of most messages.


class RoundLog:
    """Collects the staleness of the messages that a node aggregates in a round, and its further log fields.

    Args:
        node_log: Writes the node's log.
        clock: Provides the node's round and its times.
        has_staleness: Whether the rounds of received messages can be compared with the node's own round.
        counts_bytes: Whether the node is an evaluated server, which logs the bytes that it has received.

    Attributes:
        fields: The fields that the algorithm has recorded in the current round.
        received_bytes: The bytes that an evaluated server has received, for the traffic to the target.
        unused_count: The number of messages that the algorithm has taken since it last aggregated.
        unused_round_sum: The sum of the rounds of these messages.
    """

    def __init__(
        self, node_log: NodeLog, clock: RoundClock, *, has_staleness: bool, counts_bytes: bool
    ) -> None:
        self._node_log = node_log
        self._clock = clock
        self._has_staleness = has_staleness
        self.counts_bytes = counts_bytes
        self.received_bytes = 0
        self.unused_count = self.unused_round_sum = 0
        self.start_round()

    def start_round(self) -> None:
        """Forget the values of the previous round."""
        self.fields: dict[str, Value] = {}
        self._staleness: list[float] = []
        self._applied_staleness: list[float] = []  # It counts only if no update has reported a staleness.

    def note_taken(self, messages: Sequence[Message]) -> None:
        """Record that the algorithm has taken ``messages`` from its receive queue."""
        self.unused_count += len(messages)
        self.unused_round_sum += sum(message.round for message in messages)

    def note_aggregated(self, received: Sequence[Message]) -> None:
        """Record that the algorithm has passed ``received`` to ``Node.update``."""
        self.unused_count = self.unused_round_sum = 0
        # Answers to requests have no staleness: their round field holds the request's number.
        self._staleness += self._list_staleness([each.round for each in received if each.kind is not _REPLY])

    def note_applied(self) -> None:
        """Record that the algorithm has used the messages that it has taken, in a call of ``Node.apply``."""
        if count := self.unused_count:
            self._applied_staleness += self._list_staleness([self.unused_round_sum / count]) * count
            self.unused_count = self.unused_round_sum = 0

    def _list_staleness(self, rounds: Sequence[float]) -> list[float]:
        """Return the current staleness of messages that were created in the given ``rounds``."""
        if not self._has_staleness:
            return [0] * len(rounds)
        return [self._clock.round - round_ for round_ in rounds]

    def write(self, train_loss: float | None) -> None:
        """Write the log line of the round that the node has just completed."""
        if self.counts_bytes:
            self.fields["received_bytes"] = self.received_bytes
        staleness = self._staleness or self._applied_staleness
        self._node_log.log_round(
            self._clock.round,
            train_ns=self._clock.train_ns,
            wait_ns=self._clock.wait_ns,
            train_loss=train_loss,
            staleness=sum(staleness) / len(staleness) if staleness else None,
            extra=self.fields,
        )
