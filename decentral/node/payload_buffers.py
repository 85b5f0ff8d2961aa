"""The buffers that hold payloads at the two ends of an emulated link, only for as long as they are needed."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain, takewhile
from typing import Any, ClassVar

from decentral.messages import Kind, Message, Outgoing
from decentral.state import Stateful

REQUEST_KINDS = (Kind.REQUEST, Kind.MODEL_REQUEST)


class SendBuffer(Stateful):
    """The payloads that a sender keeps until their transfers start on the emulated network.

    Some transfers never start, because the message is replaced in the send queue or lost. The timekeeper does
    not report this, so the buffer must find such payloads itself. Messages with the same destination,
    fragment and kind always start in the order of their sequence numbers. When one of them starts, the buffer
    can therefore delete all earlier ones.
    """

    NOT_SAVED: ClassVar[str] = "_last _previous _flushed_before"
    NO_LONGER_SAVED: ClassVar[str] = "_order"

    def __init__(self) -> None:
        self._entries: dict[int, Outgoing] = {}
        # The messages with the same destination, fragment and kind form a chain, which starts at the newest.
        self._last: dict[tuple[int, int, Kind], int] = {}
        self._previous: dict[int, int] = {}
        self._flushed_before = 0

    def __contains__(self, sequence: object) -> bool:
        """Return whether the buffer still holds the payload of the message number ``sequence``."""
        return sequence in self._entries

    def restore(self, state: Mapping[str, Any]) -> None:
        super().restore(state)
        for sequence, entry in [*self._entries.items()]:
            self.put(sequence, entry)

    def put(self, sequence: int, entry: Outgoing, *, until_flush: bool = False) -> None:
        """Store the message number ``sequence`` until its transfer starts.

        The message itself needs no number yet, so the entries for all its receivers can share it. With
        ``until_flush``, a message that never starts stays until the next flush, and needs no chain.
        """
        self._entries[sequence] = entry
        if until_flush:
            return
        key = _ordering_key(entry)
        if key in self._last:
            self._previous[sequence] = self._last[key]
        self._last[key] = sequence

    def take(self, sequence: int) -> Outgoing | None:
        """Remove the message number ``sequence`` and return it with that number, or None if it is not here.

        Earlier messages with the same destination, fragment and kind are deleted, because they will never be
        sent.
        """
        entry = self._entries.pop(sequence, None)
        if entry is None:
            return None
        key = _ordering_key(entry)
        if self._last.get(key) == sequence:
            del self._last[key]
        earlier = sequence
        while earlier in self._previous:
            earlier = self._previous.pop(earlier)
            self._entries.pop(earlier, None)
        destination, message = entry
        return destination, message.numbered(sequence)

    def drop_flushed(self, before: int) -> None:
        """Delete the messages with a sequence number below ``before``, because the send queue was flushed.

        Requests to other nodes are kept, because a flush does not drop them.
        """
        if before <= self._flushed_before:
            return
        self._flushed_before = before
        if next(iter(self._entries), before) < before:
            kept = self._entries = {
                sequence: entry
                for sequence, entry in self._entries.items()
                if sequence >= before or entry[1].kind in REQUEST_KINDS
            }
            self._last = {key: sequence for key, sequence in self._last.items() if sequence in kept}
            self._previous = {later: earlier for later, earlier in self._previous.items() if later in kept}


def _ordering_key(entry: Outgoing) -> tuple[int, int, Kind]:
    """Return the (destination, fragment, kind) of a message.

    Messages with the same key are always sent in the order of their sequence numbers.
    """
    return entry[0], entry[1].fragment, entry[1].kind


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
