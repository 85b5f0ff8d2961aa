"""Split the time that a node waits by its causes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from decentral import NS_PER_S
from decentral.files.event_log import Value
from decentral.files.wait_fields import WAIT_FIELDS, WaitCause, WaitPeriod
from decentral.messages import ANY_TAG, Message

if TYPE_CHECKING:
    from decentral.network.timeline import ComputeSchedule


class _Interruption(NamedTuple):
    """A wait that a control message has ended, with all that is needed to take it back.

    Attributes:
        start_ns: The start of the wait.
        end_ns: The end of the wait.
        first_changed: The index of the first period that recording the wait may have changed.
        periods_before: The periods from that index on, as they were before the wait.
    """

    start_ns: int
    end_ns: int
    first_changed: int
    periods_before: list[WaitPeriod]


class WaitCauses:
    """Collects the periods in which one node waits. While the node is offline, that is the only cause.

    A control message, such as a ping, ends ``Node.listen`` even if the node waits for something else. If the
    node then listens again without sending or training, both calls are one wait.

    Args:
        pace: Says when the node is offline. None if it is always online.
        is_known: Whether the network reports the delays of messages. Otherwise, nothing is logged.
    """

    def __init__(self, pace: ComputeSchedule | None, *, is_known: bool) -> None:
        self._pace = pace
        self._is_known = is_known
        self._periods: list[WaitPeriod] = []
        self._interruption: _Interruption | None = None

    def continue_wait(self, at_ns: int) -> int:
        """Take back a wait that a control message has ended at ``at_ns``, and return when the wait began."""
        interruption, self._interruption = self._interruption, None
        if interruption is None or interruption.end_ns != at_ns:
            return at_ns
        self._periods[interruption.first_changed :] = interruption.periods_before
        return interruption.start_ns

    def add_ended_by_message(self, start_ns: int, end_ns: int, arrived: Sequence[Message], tag: int) -> None:
        """Record a wait for messages with ``tag``, which the last of them in ``arrived`` has ended."""
        if end_ns <= start_ns:
            return
        message = next((each for each in reversed(arrived) if _has_tag(each, tag)), None)
        if message is None or message.delays is None:
            self.add("other", start_ns, end_ns)
            return
        may_listen_again = tag == ANY_TAG and all(each.is_control for each in arrived)
        if may_listen_again:
            first_changed = max(0, len(self._periods) - 1)  # The wait may extend the last period.
            self._interruption = _Interruption(start_ns, end_ns, first_changed, self._periods[first_changed:])
        sender, queue_ns, network_ns, arrived_ns = message.delays
        started_ns = arrived_ns - network_ns
        stages: dict[WaitCause, int] = {
            "sender": started_ns - queue_ns,
            "queue": started_ns,
            "network": arrived_ns,
        }
        from_ns = start_ns
        for cause, stage_end_ns in stages.items():
            until_ns = min(stage_end_ns, end_ns)
            if from_ns < until_ns:
                self._add_period(WaitPeriod(cause, from_ns, until_ns, sender, message.sequence))
                from_ns = until_ns
        self.add("other", from_ns, end_ns)  # In real time, a node wakes up after the arrival.

    def add(self, cause: WaitCause, start_ns: int, end_ns: int) -> None:
        """Record a wait that no message has ended."""
        if start_ns < end_ns:
            self._add_period(WaitPeriod(cause, start_ns, end_ns))

    def add_offline(self, start_ns: int, end_ns: int) -> None:
        """Record the offline periods that have interrupted a computation."""
        for from_ns, until_ns in self._list_absences(start_ns, end_ns):
            self._append(WaitPeriod("offline", from_ns, until_ns))

    def _add_period(self, period: WaitPeriod) -> None:
        for from_ns, until_ns in self._list_absences(period.start_ns, period.end_ns):
            self._append(period._replace(end_ns=from_ns))
            self._append(WaitPeriod("offline", from_ns, until_ns))
            period = period._replace(start_ns=until_ns)
        self._append(period)

    def _list_absences(self, start_ns: int, end_ns: int) -> list[tuple[int, int]]:
        if self._pace is None:
            return []
        absences = self._pace.list_absences(start_ns, end_ns)
        return [(max(start_ns, each.from_ns), min(end_ns, each.until_ns)) for each in absences]

    def _append(self, period: WaitPeriod) -> None:
        """Store ``period`` unless it is empty. A node that polls continues its previous period."""
        if period.start_ns == period.end_ns:
            return
        if period.sender is None and self._periods:
            last = self._periods[-1]
            if last.cause == period.cause and last.end_ns == period.start_ns:
                self._periods[-1] = last._replace(end_ns=period.end_ns)
                return
        self._periods.append(period)

    def describe(self) -> dict[str, Value]:
        """Return the log fields for the waits since ``clear``."""
        if not self._periods or not self._is_known:
            return {}
        totals_ns: dict[str, int] = {}
        for cause, start_ns, end_ns, _, _ in self._periods:
            totals_ns[cause] = totals_ns.get(cause, 0) + end_ns - start_ns
        fields: dict[str, Value] = {WAIT_FIELDS[cause]: ns / NS_PER_S for cause, ns in totals_ns.items()}
        fields["wait_periods"] = self._periods
        return fields

    @property
    def saved_periods(self) -> list[tuple[Any, ...]]:
        """The periods as plain tuples, for the checkpoint of a node that has finished."""
        return [tuple(period) for period in self._periods]

    @saved_periods.setter
    def saved_periods(self, periods: Sequence[tuple[Any, ...]]) -> None:
        self._periods = [WaitPeriod(*fields) for fields in periods]

    def clear(self) -> None:
        """Forget the waits that have been logged."""
        self._periods = []
        self._interruption = None


def _has_tag(message: Message, tag: int) -> bool:
    """Return whether ``message`` can end a wait for ``tag``. See ``Communicator.wait``."""
    if tag < ANY_TAG:
        return message.sequence < 0
    return tag in (ANY_TAG, message.round)
