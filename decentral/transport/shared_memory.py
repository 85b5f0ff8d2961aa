"""Shared memory through which the nodes of one host pass message payloads to each other."""

from __future__ import annotations

import mmap
import struct
from collections import deque
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

import numpy as np

from decentral import AnyArray
from decentral.messages import DTYPE_CODES, DTYPES, Kind, Message
from decentral.node.communicator import Outgoing

STAGED_KINDS = frozenset({Kind.FRAGMENT, Kind.MERGE})
"""The message kinds that can be staged in shared memory.

All other kinds need an answer or go to the observer, so their receiver must be woken up by a socket.
"""
MODELS_PER_NODE, MAX_TOTAL_BYTES = 8, 1 << 29
"""Each node has room for this many full models. Shared memory is not used if the total exceeds the limit."""
MAX_ENTRIES = 4096
"""The maximum number of messages that one node can have in shared memory at a time."""
_ENTRY = struct.Struct("<9q8s")
"""The table entry of one staged message.

Its fields are: sequence number + 1, byte offset, number of values, dtype code, round, fragment, time, kind,
age and map hash.
"""


@dataclass(slots=True, eq=False)
class _Block:
    """One array of values in a sender's shared-memory buffer. Several messages may carry the same array.

    Attributes:
        values: the original array, which was copied into the buffer.
        start: the offset of the copy's first byte in the buffer.
        end: the offset after its last byte.
        sequences: the sequence numbers of the messages that carry this array.
        sent: maps the sequence number of each message that has already been sent to its receiver.
    """

    values: AnyArray
    start: int
    end: int
    sequences: list[int] = field(default_factory=list)
    sent: dict[int, int] = field(default_factory=dict)


def _entry_offset(sender: int, sequence: int) -> int:
    """Return the byte offset of a message's metadata in shared memory.

    The message is identified by its ``sender`` and its ``sequence`` number.
    """
    return (sender * MAX_ENTRIES + sequence % MAX_ENTRIES) * _ENTRY.size


def fits_shared_memory(workers: int, batch_bytes: int) -> bool:
    """Return whether shared-memory buffers for ``workers`` processes would fit into ``MAX_TOTAL_BYTES``.

    ``batch_bytes`` is the size of a full model. Each buffer holds ``MODELS_PER_NODE`` models.
    """
    return MODELS_PER_NODE * batch_bytes * workers <= MAX_TOTAL_BYTES


class PayloadMemory:
    """Ring buffers in shared memory through which the nodes of a host exchange message payloads.

    A sender copies ("stages") a payload here before the emulated transfer begins. The receiver copies the
    payload out when the message arrives in emulated time. Unlike with a socket, the receiving process does
    not have to wake up before then.

    The space is reused once all receivers have read the payload. A payload goes through a socket instead if
    it does not fit or is not a one-dimensional array.

    Create this object before the processes that use it are forked.

    Args:
        workers: the number of processes that use the buffers. Each has its own buffer.
        batch_bytes: the size of a full model.
    """

    def __init__(self, workers: int, batch_bytes: int) -> None:
        self._size = MODELS_PER_NODE * batch_bytes
        self._values = mmap.mmap(-1, workers * self._size)
        self._entries = mmap.mmap(-1, workers * MAX_ENTRIES * _ENTRY.size)
        self._entry_ints = memoryview(self._entries).cast("q")
        """The entry table as 64-bit integers.

        A receiver zeroes an entry's first one when it takes the message.
        """
        self._stopped = mmap.mmap(-1, workers)
        """One flag per worker, which is 1 once the worker has stopped receiving."""
        # The remaining attributes are private to the node in this process.
        self._blocks: deque[_Block] = deque()
        self._block_by_array: dict[int, _Block] = {}
        self._unsent: dict[int, _Block | None] = {}
        """The block of each unsent message, by sequence number. None means that it went by socket early."""

    def stage(self, sender: int, outgoing: Iterable[Outgoing], queued: Container[int]) -> list[Outgoing]:
        """Copy the payloads of newly enqueued messages into shared memory, where their receivers find them.

        Args:
            sender: the node of this process.
            outgoing: the (destination, message) pairs, in the order of their sequence numbers.
            queued: the sequence numbers of the messages that are still in the send queue. Their space in
                shared memory must not be reused yet.

        Returns:
            The pairs whose payloads could not be copied, for example for lack of space. The caller must send
                them through a socket at once.
        """
        self._free_blocks(sender, queued)
        by_socket = []
        for destination, message in outgoing:
            _, round_, fragment, values, map_hash, time_ns, kind, sequence, age, _, _ = message
            if kind not in STAGED_KINDS:
                continue
            block = self._block_by_array.get(id(values))
            if self._blocks and sequence - self._blocks[0].sequences[0] >= MAX_ENTRIES:
                block = None
            elif block is None and values.ndim == 1:
                block = self._allocate(sender, values)
            self._unsent[sequence] = block
            if block is None:
                by_socket.append((destination, message))
            else:
                offset = _entry_offset(sender, sequence)
                entry = sequence + 1, block.start, values.size, DTYPE_CODES[values.dtype]
                _ENTRY.pack_into(
                    self._entries, offset, *entry, round_, fragment, time_ns, kind, age, map_hash
                )
                block.sequences.append(sequence)
        return by_socket

    def send(self, destination: int, messages: Iterable[Message]) -> list[Message]:
        """Mark ``messages`` as sent to ``destination``, and return those that must still go through a socket.

        The other messages were handled earlier by ``stage``, which normally copies their payloads into shared
        memory for the receiver to read.
        """
        by_socket = []
        for message in messages:
            if message.kind not in STAGED_KINDS or message.sequence not in self._unsent:
                by_socket.append(message)
            elif (block := self._unsent.pop(message.sequence)) is not None:
                block.sent[message.sequence] = destination
        return by_socket

    def take(self, sender: int, sequence: int) -> Message | None:
        """Copy a message out of shared memory and return it, or return None if it is not there.

        The message is identified by its ``sender`` and its ``sequence`` number. Call this method once, when
        the message has arrived in emulated time. The sender can then reuse the space.
        """
        offset = _entry_offset(sender, sequence)
        marker, start, size, code, round_, fragment, time_ns, kind, age, map_hash = _ENTRY.unpack_from(
            self._entries, offset
        )
        if sequence < 0 or marker != sequence + 1:
            return None
        values = np.ndarray(size, DTYPES[code], self._values, sender * self._size + start).copy()
        self._entry_ints[offset // 8] = 0
        return Message(sender, round_, fragment, values, map_hash, time_ns, Kind(kind), sequence, age)

    def withdraw(self, sender: int) -> list[Outgoing]:
        """Remove and return the sent messages that their receivers have not read, to send them by socket.

        Call this method only while no receiver reads, as in a checkpoint.
        """
        withdrawn = []
        for block in self._blocks:
            for sequence, receiver in block.sent.items():
                if not self._stopped[receiver] and (message := self.take(sender, sequence)) is not None:
                    withdrawn.append((receiver, message))
        return withdrawn

    def stop_receiving(self, receiver: int) -> None:
        """Record that ``receiver`` will read no more messages, so that senders can reuse their space."""
        self._stopped[receiver] = 1

    def _free_blocks(self, sender: int, queued: Container[int]) -> None:
        """Free space in the sender's ring buffer, starting with the oldest payload.

        Stop at the first payload that is still needed, because its message is in the send queue or a receiver
        has not read it yet. ``queued`` holds the sequence numbers of the messages in the send queue.
        """
        blocks = self._blocks
        if len(self._unsent) > MAX_ENTRIES:
            self._unsent = {sequence: block for sequence, block in self._unsent.items() if sequence in queued}
        while blocks:
            block = blocks[0]
            for sequence, receiver in block.sent.items():
                if self._entry_ints[_entry_offset(sender, sequence) // 8] and not self._stopped[receiver]:
                    return
            for sequence in block.sequences:
                if sequence in queued:
                    return
            for sequence in block.sequences:
                self._unsent.pop(sequence, None)
            blocks.popleft()
            del self._block_by_array[id(block.values)]

    def _allocate(self, sender: int, values: AnyArray) -> _Block | None:
        """Copy ``values`` into the sender's ring buffer, and return the copy's location.

        Return None if there is no room. The copy normally goes directly after the previous one. If there is
        plenty of room at the start of the buffer, the copy goes there instead, so that fewer memory pages are
        used.
        """
        size, blocks = values.nbytes, self._blocks
        start, until = 0, self._size
        if blocks:
            oldest, newest = blocks[0], blocks[-1]
            if newest.start < oldest.start:
                start, until = newest.end, oldest.start
            elif 2 * (newest.end - oldest.start) + size < oldest.start:
                until = oldest.start
            else:
                start = newest.end
                if start + size >= until:
                    start, until = 0, oldest.start
        if start + size >= until:  # keep one byte free, so that no two blocks start at the same offset
            return None
        block = _Block(values, start, start + size)
        offset = sender * self._size
        self._values[offset + start : offset + block.end] = values.ravel().data
        blocks.append(block)
        self._block_by_array[id(values)] = block
        return block
