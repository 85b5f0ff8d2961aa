"""Observe how a custom algorithm fills its send queues in a trial run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from decentral.messages import Message, Outgoing, QueueRule, get_slot
from decentral.node.node import Node


class SendingWatch:
    """Sums up what the watched nodes enqueue.

    Attributes:
        bytes_by_rule: the enqueued payload bytes for each queue rule.
        repeated_bytes: the enqueued bytes that take no memory, because recipients share a payload.
        slots: the slots of the enqueued messages.
        has_listened: whether a node has waited for a message.
    """

    def __init__(self) -> None:
        self.bytes_by_rule: Counter[QueueRule] = Counter()
        self.repeated_bytes = 0
        self.slots: set[int] = set()
        self.has_listened = False

    def watch(self, node: Node) -> None:
        """Count what ``node`` enqueues from now on."""
        vars(node.outqueue)["put"] = partial(self._put, node.outqueue.put)
        vars(node)["listen"] = partial(self._listen, node.listen)

    def _put(
        self,
        put: Callable[..., None],
        /,
        items: Iterable[Outgoing],
        *,
        queue: QueueRule = "newest",
        **more: Any,
    ) -> None:
        items = list(items)
        put(items, queue=queue, **more)
        messages = [message for _, message in items]
        nbytes = sum(message.nbytes for message in messages)
        distinct = {id(message.values): message.nbytes for message in messages}
        self.bytes_by_rule[queue] += nbytes
        self.repeated_bytes += nbytes - sum(distinct.values())
        self.slots.update(map(get_slot, messages))

    def _listen(self, listen: Callable[..., list[Message]], /, *args: Any, **kwargs: Any) -> list[Message]:
        self.has_listened = True
        return listen(*args, **kwargs)
