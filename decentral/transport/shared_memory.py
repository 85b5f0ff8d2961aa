"""Shared memory through which the nodes of one host pass message payloads to each other."""

from __future__ import annotations

import mmap
import struct
import weakref
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from decentral import AnyArray, FloatArray
from decentral.buffers import allocate_vector
from decentral.messages import DTYPE_CODES, DTYPES, Kind, Message, Outgoing, Role
from decentral.system import is_address_space_limited

STAGED_KINDS = frozenset({Kind.FRAGMENT, Kind.CONTROL, Kind.MERGE})
"""The message kinds that can be staged in shared memory.

All other kinds need an answer or go to the observer, so their receiver must be woken up by a socket.
"""
MODELS_PER_NODE = 16
"""Each node has addresses for this many full models. Only the addresses that it has used take memory."""
MAX_TOTAL_BYTES = 1 << 29
"""The largest size of the shared memory on a host that limits the address space, as ``ulimit -v`` does."""
MAX_ENTRIES = 4096
"""The maximum number of messages that one node can have in shared memory at a time."""
_ENTRY = struct.Struct("<11q8s")
"""The table entry of one staged message.

Its fields are: marker, byte offset, number of values, dtype code, whether the values are writable, round,
fragment, time, kind, age, whether the label says ``Role.KEEP``, and map hash. The marker is the sequence
number + 1 until the receiver takes the message, then ``_IN_USE``, and finally ``_FREE``.
"""
_IN_USE = -1
_FREE = 0
_ALIGNMENT = 64
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)  # Python defines this constant since version 3.13.


@dataclass(slots=True, eq=False)
class _Block:
    """A range of the shared memory that holds one array. Many messages may carry the array or its slices.

    Attributes:
        start: the offset of the block's first byte.
        size: the number of bytes, which is a power of two.
        array: the sender's array.
        is_copy: whether the block holds a copy of ``array``. Otherwise it is the memory of ``array``.
        sequences: the sequence numbers of the messages that may still need the block.
    """

    start: int
    size: int
    array: weakref.ref[AnyArray]
    is_copy: bool
    sequences: list[int] = field(default_factory=list)


def _entry_offset(sender: int, sequence: int) -> int:
    """Return the byte offset of the table entry for the message number ``sequence`` of ``sender``."""
    return (sender * MAX_ENTRIES + sequence % MAX_ENTRIES) * _ENTRY.size


def _round_up(nbytes: int) -> int:
    """Return the size of a block for ``nbytes`` bytes. With few distinct sizes, blocks are easy to reuse."""
    return max(_ALIGNMENT, 1 << (nbytes - 1).bit_length())


def fits_shared_memory(workers: int, batch_bytes: int) -> bool:
    """Return whether this host can map the shared memory for ``workers`` models of ``batch_bytes`` bytes."""
    total_bytes = MODELS_PER_NODE * _round_up(batch_bytes) * workers
    return total_bytes <= MAX_TOTAL_BYTES or not is_address_space_limited()


class PayloadMemory:
    """Shared memory in which a payload is stored once for all its receivers on a host.

    A sender *stages* a message here before the emulated transfer begins. The receiver takes the message when
    it arrives in emulated time. Unlike with a socket, the receiver does not have to wake up before then.

    Model fragments are never copied: the sender creates them in a vector from ``allocate``, and receivers get
    read-only views. The memory is reused once all of these arrays are gone. Other payloads are copied in, and
    writable ones are also copied out. A payload goes through a socket if it does not fit or is not a vector.

    Create this object before the processes that use it are forked.

    Args:
        workers: the number of processes that use the memory. Each writes to its own part.
        batch_bytes: the size of a full model.
    """

    def __init__(self, workers: int, batch_bytes: int) -> None:
        self.workers = workers
        self._size = MODELS_PER_NODE * _round_up(batch_bytes)
        self._values = mmap.mmap(-1, workers * self._size, mmap.MAP_SHARED | _MAP_NORESERVE)
        self._address = np.frombuffer(self._values, np.uint8).ctypes.data
        self._entries = mmap.mmap(-1, workers * MAX_ENTRIES * _ENTRY.size)
        self._entry_ints = memoryview(self._entries).cast("q")
        self._stopped = mmap.mmap(-1, workers)
        """One flag per worker, which is 1 once the worker has stopped receiving."""
        self.stages_all = memoryview(mmap.mmap(-1, workers))
        """One flag per worker, which is 1 until a payload of the worker does not fit."""
        self.stages_all[:] = b"\x01" * workers
        # The remaining attributes are private to the node in this process.
        self._used_bytes = 0
        self._blocks: list[_Block] = []
        self._free_starts: defaultdict[int, list[int]] = defaultdict(list)
        """The offsets of the free blocks, by their size."""
        self._block_by_array: dict[int, _Block] = {}
        self._used_entries: set[int] = set()
        self._queued: Container[int] = ()
        self._unsent: set[int] = set()
        """The sequence numbers of the staged messages that have not been sent."""
        self._receivers: dict[int, int] = {}
        """The receiver of each staged message that has been sent."""
        self._views: dict[int, weakref.ref[AnyArray]] = {}
        """The payloads that this node has taken and still uses, by the offset of their entries."""

    # Sending

    def allocate(self, sender: int, sizes: Sequence[int]) -> list[FloatArray]:
        """Return uninitialized float32 vectors that ``sender`` can stage without a copy, also in slices.

        If the shared memory is full, a vector is in private memory.
        """
        self._free_blocks(sender)
        return [self._allocate_vector(sender, size) for size in sizes]

    def _allocate_vector(self, sender: int, size: int) -> FloatArray:
        start = self._reserve(sender, 4 * size)
        if start is None:
            return allocate_vector(size)
        vector: FloatArray = np.ndarray(size, np.float32, self._values, start)
        self._add_block(start, vector, is_copy=False)
        return vector

    def stage(self, sender: int, outgoing: Iterable[Outgoing], queued: Container[int]) -> None:
        """Make the payloads of newly enqueued messages available to their receivers.

        A payload that does not fit stays with its sender until it is sent, so that its receivers share it.

        Args:
            sender: the node of this process.
            outgoing: the (destination, message) pairs.
            queued: the sequence numbers of the messages in the send queue, whose memory must not be reused.
                The caller keeps this container up to date.
        """
        self._queued = queued
        self._free_blocks(sender)
        for _, message in outgoing:
            if message.kind not in STAGED_KINDS:
                continue
            if self._write_entry(sender, message):
                self._unsent.add(message.sequence)
            else:
                self.stages_all[sender] = 0

    def send(self, destination: int, messages: Iterable[Message]) -> list[Message]:
        """Mark ``messages`` as sent to ``destination``, and return those that are not staged."""
        unhandled = []
        for message in messages:
            if message.kind not in STAGED_KINDS or message.sequence not in self._unsent:
                unhandled.append(message)
            else:
                self._unsent.remove(message.sequence)
                self._receivers[message.sequence] = destination
        return unhandled

    def stage_late(self, sender: int, destination: int, message: Message) -> bool:
        """Stage and send a message that ``stage`` has not handled, and return whether this succeeded.

        The caller must then wake the receiver, which may already be waiting for the message.
        """
        if message.kind not in STAGED_KINDS or message.sequence < 0 or not self._write_entry(sender, message):
            return False
        self._receivers[message.sequence] = destination
        return True

    def list_unread(self, sender: int) -> list[Outgoing]:
        """Return the sent messages that their receivers have not taken yet."""
        return [
            (receiver, message)
            for sequence, receiver in self._receivers.items()
            if not self._stopped[receiver] and (message := self._read_entry(sender, sequence)) is not None
        ]

    def _write_entry(self, sender: int, message: Message) -> bool:
        """Stage ``message``. Return False if it is not a vector, or if its entry or the memory is full."""
        _, round_, fragment, values, map_hash, time_ns, kind, sequence, age, _, label, _, _ = message
        offset = _entry_offset(sender, sequence)
        if values.ndim != 1 or offset in self._used_entries:
            return False
        # The values may be a vector from ``allocate``, or a slice of one.
        block = self._find_block(values.base) or self._find_block(values)
        is_in_shared_memory = block is not None and not block.is_copy and values.flags.c_contiguous
        if not is_in_shared_memory:
            block = self._find_block(values)  # An earlier message may have the same values.
        if block is None:
            block = self._copy_in(sender, values)
        if block is None:
            return False
        start = block.start
        if is_in_shared_memory:
            start = values.ctypes.data - self._address
        layout = start, values.size, DTYPE_CODES[values.dtype], values.flags.writeable
        _ENTRY.pack_into(
            self._entries, offset, _FREE, *layout, round_, fragment, time_ns, kind, age, bool(label), map_hash
        )
        # The marker is written last, so that a receiver never sees half an entry. Zero would mean _FREE.
        self._entry_ints[offset // 8] = sequence + 1
        self._used_entries.add(offset)
        block.sequences.append(sequence)
        return True

    def _find_block(self, array: object) -> _Block | None:
        block = self._block_by_array.get(id(array))
        return block if block is not None and block.array() is array else None

    def _copy_in(self, sender: int, values: AnyArray) -> _Block | None:
        start = self._reserve(sender, values.nbytes)
        if start is None:
            return None
        self._values[start : start + values.nbytes] = values.ravel().data
        return self._add_block(start, values, is_copy=True)

    def _reserve(self, sender: int, nbytes: int) -> int | None:
        """Return the offset of a free block for ``nbytes`` bytes, or None if the sender's part is full."""
        size = _round_up(nbytes)
        if self._free_starts[size]:
            return self._free_starts[size].pop()
        if self._used_bytes + size > self._size:
            return None
        start = sender * self._size + self._used_bytes
        self._used_bytes += size
        return start

    def _add_block(self, start: int, array: AnyArray, *, is_copy: bool) -> _Block:
        block = _Block(start, _round_up(array.nbytes), weakref.ref(array), is_copy)
        self._blocks.append(block)
        self._block_by_array[id(array)] = block
        return block

    def _free_blocks(self, sender: int) -> None:
        """Free the entries and blocks that neither the sender nor a receiver needs any longer."""
        needed = []
        for block in self._blocks:
            while block.sequences and self._try_free_entry(sender, block.sequences[-1]):
                block.sequences.pop()
            if block.sequences or not (block.is_copy or block.array() is None):
                needed.append(block)
            else:
                self._free_starts[block.size].append(block.start)
        if len(needed) < len(self._blocks):
            self._blocks = needed
            self._block_by_array = {
                id(each): block for block in needed if (each := block.array()) is not None
            }

    def _try_free_entry(self, sender: int, sequence: int) -> bool:
        """Free the entry of a message and return True, unless the message is queued, unread or in use."""
        offset = _entry_offset(sender, sequence)
        receiver = self._receivers.get(sequence)
        # Read the flag first: after a receiver has stopped, it can no longer take the message.
        is_awaited = receiver is not None and not self._stopped[receiver]
        marker = self._entry_ints[offset // 8]
        if marker == _IN_USE or (is_awaited and marker != _FREE) or sequence in self._queued:
            return False
        self._entry_ints[offset // 8] = _FREE
        self._used_entries.remove(offset)
        self._unsent.discard(sequence)
        self._receivers.pop(sequence, None)
        return True

    # Receiving

    def take(self, sender: int, sequence: int) -> Message | None:
        """Return the message number ``sequence`` of ``sender``, or None if it is not or no longer staged."""
        message = self._read_entry(sender, sequence)
        if message is None:
            return None
        offset = _entry_offset(sender, sequence)
        if message.values.flags.writeable:
            message = message._replace(values=message.values.copy())
            self._entry_ints[offset // 8] = _FREE
        else:
            self._entry_ints[offset // 8] = _IN_USE
            self._views[offset] = weakref.ref(message.values, partial(self._release, offset))
        return message

    def stop_receiving(self, receiver: int) -> None:
        """Record that ``receiver`` will take no more messages, so that senders can reuse their space."""
        self._stopped[receiver] = 1

    def is_receiving(self, receiver: int) -> bool:
        """Return whether ``receiver`` may still take messages."""
        return receiver < self.workers and not self._stopped[receiver]

    def _read_entry(self, sender: int, sequence: int) -> Message | None:
        """Return a staged message with a view of its values, or None."""
        entry = _ENTRY.unpack_from(self._entries, _entry_offset(sender, sequence))
        marker, start, size, code, is_writable, round_, fragment, time_ns, kind, age, is_kept, map_hash = (
            entry
        )
        if sequence < 0 or marker != sequence + 1:
            return None
        values: AnyArray = np.ndarray(size, DTYPES[code], self._values, start)
        values.setflags(write=bool(is_writable))
        label = (int(Role.KEEP), round_) if is_kept else ()
        return Message(
            sender, round_, fragment, values, map_hash, time_ns, Kind(kind), sequence, age, 0, label
        )

    def _release(self, offset: int, _: object) -> None:
        """Let the sender reuse a payload's memory, because the payload and all its views are gone."""
        del self._views[offset]
        self._entry_ints[offset // 8] = _FREE
