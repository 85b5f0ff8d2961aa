"""The timer behind ``Node.every``, which enqueues messages at regular times."""

from __future__ import annotations

from collections.abc import Callable
from math import ceil
from typing import TYPE_CHECKING

from decentral.messages import Outgoing, Role
from decentral.node.queues import OutQueue

if TYPE_CHECKING:
    from decentral.network.timeline import ComputeSchedule


class SendTimer:
    """Enqueues one message at regular intervals, independently of the node's rounds.

    Args:
        outqueue: The node's send queue.
        pace: The schedule that says when the node is offline and therefore sends nothing. None if the node is
            always online.

    Attributes:
        make_message: Creates the periodic messages. None until ``start`` is called.
        running: Whether ``start`` has been called.
        ticks: The number of periodic messages that have been enqueued or skipped so far.
    """

    def __init__(self, outqueue: OutQueue, pace: ComputeSchedule | None) -> None:
        self._outqueue = outqueue
        self._pace = pace
        self._period_ns = self._phase_ns = 0
        self.make_message: Callable[[int], Outgoing] | None = None
        self.running = False
        self.ticks = 0

    def start(self, period_ns: int, phase_ns: int, make_message: Callable[[int], Outgoing]) -> None:
        """Schedule the message ``make_message(i)`` for the time ``phase_ns + i * period_ns``, for all i."""
        self._period_ns = period_ns
        self._phase_ns = phase_ns
        self.make_message = make_message
        self.running = True

    def enqueue_until(self, until_ns: int) -> None:
        """Enqueue all periodic messages that are due up to ``until_ns``, created from the current model."""
        if self.make_message is None:
            return
        while (at_ns := self._phase_ns + self.ticks * self._period_ns) <= until_ns:
            if self._pace is None or not self._pace.away_ns(at_ns, at_ns + 1):
                self._outqueue.put([self.make_message(self.ticks)], role=Role.LATEST, at_ns=at_ns)
            self.ticks += 1

    def skip_until(self, until_ns: int) -> None:
        """Skip the periodic messages that are due before ``until_ns``, without sending them."""
        self.ticks = max(self.ticks, ceil((until_ns - self._phase_ns) / self._period_ns))
