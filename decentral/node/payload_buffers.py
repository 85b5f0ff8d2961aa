"""The buffers that hold payloads at the two ends of an emulated link, only for as long as they are needed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain, takewhile
from typing import Any, ClassVar

from decentral.messages import Kind, Message, Outgoing
from decentral.state import Stateful

REQUEST_KINDS = (Kind.REQUEST, Kind.MODEL_REQUEST)


class SendBuffer(Stateful):
    """The payloads that a sender keeps until their transfers start, or until the network drops them."""

    NO_LONGER_SAVED: ClassVar[str] = "_order"

    def __init__(self) -> None:
        self._entries: dict[int, Outgoing] = {}

    def __contains__(self, sequence: object) -> bool:
        """Return whether the buffer still holds the payload of the message number ``sequence``."""
        return sequence in self._entries

    def put(self, sequence: int, entry: Outgoing) -> None:
        """Store the message number ``sequence``. It needs no number yet, so its receivers can share it."""
        self._entries[sequence] = entry

    def take(self, sequence: int) -> Outgoing | None:
        """Remove the message number ``sequence``, and return it with that number, or return None."""
        entry = self._entries.pop(sequence, None)
        if entry is None:
            return None
        destination, message = entry
        return destination, message.numbered(sequence)

    def discard(self, sequence: int) -> None:
        """Delete the message number ``sequence``, if it is still here."""
        self._entries.pop(sequence, None)


class ReceiveBuffer(Stateful):
    """The payloads that a node has physically received, held until their messages arrive in emulated time.

    The payloads of one sender come in about the order of their arrival, so a search ends near the start.
    """

    def __init__(self) -> None:
        self._held: dict[int, list[Message]] = {}
        self._closed = False

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint, which has the payloads by sender and sequence number."""
        held = {sender: {each.sequence: each for each in messages} for sender, messages in self._held.items()}
        return {"_held": held, "_closed": self._closed}

    def restore(self, state: Mapping[str, Any]) -> None:
        held = {sender: [*messages.values()] for sender, messages in state["_held"].items()}
        super().restore({**state, "_held": held})

    def put(self, messages: Iterable[Message]) -> None:
        """Store received ``messages`` until they arrive in emulated time.

        Once the node has finished its rounds and called ``close``, only requests from other nodes are stored.
        """
        for message in messages:
            if self._closed and message.kind not in REQUEST_KINDS:
                continue
            if message.sender in self._held:
                self._held[message.sender].append(message)
            else:
                self._held[message.sender] = [message]

    def has(self, sender: int, sequence: int) -> bool:
        """Return whether the payload of the message ``sequence`` from ``sender`` is in the buffer."""
        return any(message.sequence == sequence for message in self._held.get(sender, ()))

    def take(self, sender: int, sequence: int) -> Message | None:
        """Remove and return the payload of a message, or return None if it has not been received yet."""
        held = self._held.get(sender, [])
        for position, message in enumerate(held):
            if message.sequence == sequence:
                del held[position]
                if not held:
                    del self._held[sender]
                return message
        return None

    def drop_overtaken(self, arrived: Message) -> None:
        """Delete the older payloads that have the same sender, fragment and kind as ``arrived``.

        Their messages will never arrive. A link failure interrupted their transfers, and newer messages
        replaced them in the send queue.
        """
        if arrived.sender not in self._held:
            return
        older = [*takewhile(lambda message: message.sequence < arrived.sequence, self._held[arrived.sender])]
        for message in older:
            if message.sequence >= 0 and (message.fragment, message.kind) == (arrived.fragment, arrived.kind):
                self.take(arrived.sender, message.sequence)

    def close(self) -> None:
        """Drop all stored and future payloads, except for requests from other nodes.

        Call this when the node has finished its rounds. From then on, the node only answers requests.
        """
        self._closed = True
        held, self._held = self._held, {}
        self.put(chain(*held.values()))
