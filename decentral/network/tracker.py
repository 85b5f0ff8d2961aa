"""Record when each message is enqueued, leaves its send queue and arrives."""

from __future__ import annotations

from collections.abc import Iterable
from typing import ClassVar

from decentral.files.event_log import Recorder, Value
from decentral.messages import Delays, Fate, MessageInfo
from decentral.state import Stateful

_FIELDS = (
    "sender",
    "receiver",
    "bytes",
    "sequence",
    "tag",
    "slot",
    "role",
    "fate",
    "enqueued_ns",
    "started_ns",
    "arrived_ns",
    "replaces",
)
"""The log's name for each value of a row. Checkpoints store the rows as plain tuples in this order."""
_BLOCK_MESSAGES = 1000
"""The number of messages in one line of the log."""


class MessageTracker(Stateful):
    """Holds the times of the messages that are under way, until their receivers get them.

    Args:
        n: the number of nodes.
    """

    def __init__(self, n: int) -> None:
        # For each sender, the times by sequence number.
        self._enqueued_ns: list[dict[int, int]] = [{} for _ in range(n)]
        self._started_ns: list[dict[int, int]] = [{} for _ in range(n)]
        self._undelivered: list[list[Delays]] = [[] for _ in range(n)]

    def enqueue(self, now_ns: int, sender: int, items: Iterable[MessageInfo]) -> None:
        """Record that ``items`` enter the send queue."""
        enqueued_ns = self._enqueued_ns[sender]
        for item in items:
            enqueued_ns[item.sequence] = now_ns

    def start(self, now_ns: int, sender: int, item: MessageInfo) -> None:
        """Record that ``item`` leaves the send queue. If it returns there, the first time counts."""
        self._started_ns[sender].setdefault(item.sequence, now_ns)

    def drop(self, fate: Fate, sender: int, item: MessageInfo) -> None:
        """Forget a message that will reach no node."""
        del self._enqueued_ns[sender][item.sequence]
        self._started_ns[sender].pop(item.sequence, None)

    def arrive(self, now_ns: int, sender: int, item: MessageInfo, is_read: bool, replaces: bool) -> Delays:
        """Record that ``item`` has arrived, and return its delays.

        Args:
            now_ns: the time of the arrival.
            sender: the sending node.
            item: the message.
            is_read: whether the receiver gets the message with its next grant.
            replaces: whether it replaces an unused message of the same sender and fragment.
        """
        enqueued_ns = self._enqueued_ns[sender].pop(item.sequence)
        started_ns = self._started_ns[sender].pop(item.sequence)
        delays = sender, started_ns - enqueued_ns, now_ns - started_ns, now_ns
        if is_read:
            self._undelivered[item.destination].append(delays)
        return delays

    def take(self, receiver: int) -> list[Delays]:
        """Return the delays of the messages that have arrived for ``receiver`` since the previous call."""
        delays = self._undelivered[receiver]
        self._undelivered[receiver] = []
        return delays

    def finish(self, in_flight: Iterable[tuple[int, MessageInfo]]) -> None:
        """Do nothing. A subclass logs the (sender, message) pairs that are under way when the job ends."""


class LoggingTracker(MessageTracker):
    """A tracker that also writes each message to ``recorder``, once the network is done with the message."""

    NOT_SAVED: ClassVar[str] = "_recorder"

    def __init__(self, n: int, recorder: Recorder) -> None:
        super().__init__(n)
        self._recorder = recorder
        self._rows: list[tuple[int | str | None, ...]] = []

    def drop(self, fate: Fate, sender: int, item: MessageInfo) -> None:
        self._log(fate, sender, item)
        super().drop(fate, sender, item)

    def arrive(self, now_ns: int, sender: int, item: MessageInfo, is_read: bool, replaces: bool) -> Delays:
        self._log("delivered", sender, item, now_ns, replaces=replaces)
        return super().arrive(now_ns, sender, item, is_read, replaces)

    def finish(self, in_flight: Iterable[tuple[int, MessageInfo]]) -> None:
        for sender, item in in_flight:
            self._log("in_flight", sender, item)
        self._flush()

    def _log(
        self,
        fate: str,
        sender: int,
        item: MessageInfo,
        arrived_ns: int | None = None,
        *,
        replaces: bool = False,
    ) -> None:
        """Add a row with the values of ``_FIELDS``, and write the rows once they fill a block."""
        receiver, nbytes, sequence, tag, slot, role = item
        enqueued_ns = self._enqueued_ns[sender][sequence]
        started_ns = self._started_ns[sender].get(sequence)
        row = (
            sender,
            receiver,
            nbytes,
            sequence,
            tag,
            slot,
            role,
            fate,
            enqueued_ns,
            started_ns,
            arrived_ns,
            int(replaces),
        )
        self._rows.append(row)
        if len(self._rows) == _BLOCK_MESSAGES:
            self._flush()

    def _flush(self) -> None:
        """Write the rows as one line of the log, which has a list for each field."""
        if not self._rows:
            return
        columns = zip(*self._rows, strict=True)
        fields: dict[str, Value] = {name: list(column) for name, column in zip(_FIELDS, columns, strict=True)}
        self._recorder.write("messages", **fields)
        self._rows = []
