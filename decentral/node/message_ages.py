"""Measure where the messages that an algorithm takes have spent their time.

``decentral.network.tracker`` holds a message's times until its arrival, and the timekeeper passes them to the
receiver. This module adds the time in the receive buffer. With ``run.log_messages``, both write their own
records, and ``results/reading/message_log.py`` joins them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar

from decentral import NS_PER_S
from decentral.files.event_log import Value
from decentral.messages import Delays, Message
from decentral.state import Stateful


class MessageAges(Stateful):
    """Sums the times that one node's messages have spent in the send queue, the network and the buffer.

    Control messages have sums of their own, because they are far smaller than models.

    Args:
        groups: For each sender, the node that represents all senders of its speed. Each group has its sums.
        logs_messages: Whether ``pop_records`` returns each message.
    """

    NOT_SAVED: ClassVar[str] = "_groups logs_messages"

    def __init__(self, groups: Sequence[int], *, logs_messages: bool = False) -> None:
        self._groups = groups
        self.logs_messages = logs_messages
        self._sums: dict[int, list[int]] = {}
        self._control_sums: dict[int, list[int]] = {}
        self._records: list[tuple[int, int, int]] = []

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore({"_control_sums": {}, **state})

    def take(self, messages: Iterable[Message], now_ns: int) -> None:
        """Count the ``messages`` that the algorithm takes now."""
        for message in messages:
            if (delays := message.delays) is None:
                continue
            buffer_ns = now_ns - delays[3]
            self.add(delays, buffer_ns, is_control=message.is_control)
            if self.logs_messages:
                self._records.append((delays[0], message.sequence, buffer_ns))

    def add(self, delays: Delays, buffer_ns: int, *, is_control: bool = False) -> None:
        """Count one message that has waited for ``buffer_ns`` after its arrival."""
        sender, queue_ns, network_ns, _ = delays
        group = self._groups[sender]
        sums_by_group = self._control_sums if is_control else self._sums
        if (sums := sums_by_group.get(group)) is None:
            sums = sums_by_group[group] = [0, 0, 0, 0]
        sums[0] += 1
        sums[1] += queue_ns
        sums[2] += network_ns
        sums[3] += buffer_ns

    def pop_records(self) -> dict[str, Value]:
        """Return the log fields for the messages that were taken since the previous call, if any."""
        records, self._records = self._records, []
        columns: Iterable[Value] = map(list, zip(*records, strict=True))
        return dict(zip(("sender", "sequence", "buffer_ns"), columns, strict=False))

    def describe(self) -> dict[str, Value]:
        """Return the sums as log fields, which are lists with one value per kind and group of senders."""
        rows = [*sorted(self._sums.items()), *sorted(self._control_sums.items())]
        fields: dict[str, Value] = {"ages_from": [group for group, _ in rows]}
        fields["ages_control"] = [0] * len(self._sums) + [1] * len(self._control_sums)
        fields["ages_messages"] = [sums[0] for _, sums in rows]
        for index, name in enumerate(("ages_queue_s", "ages_network_s", "ages_buffer_s"), 1):
            fields[name] = [sums[index] / NS_PER_S for _, sums in rows]
        return fields
