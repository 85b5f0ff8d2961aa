"""The messages that nodes exchange, and their wire format: a msgpack header followed by raw values.

A *batch* is one ZeroMQ multipart message with all fragments that travel together to one destination.

Frame 0 is the header, a msgpack array of limited size. It has the fields ``[version, job_id, kind, sender,
round, time_ns, map_hash, age, batch, parts]``, optionally followed by ``label`` and ``layouts``:

* ``parts`` has for each fragment its number (4 bytes), its length in bytes (4 bytes) and its signed sequence
  number (8 bytes), all little-endian.
* ``label`` is ``[role, tag]`` on the real network and for ``keeps_rounds``, and empty otherwise.
* ``layouts`` has for each fragment its index in ``DTYPES`` (1 byte), its number of dimensions (1 byte) and
  its shape (8 bytes per dimension). It is left out if all fragments are float32 vectors.

The remaining frames hold the fragments' values in C order, either all in one frame or one frame each. Between
hosts, long frames are split. These frames are left out if the values are in shared memory.

Nothing is ever unpickled or evaluated. Input that does not match this format exactly raises ``WireError``
with a one-word reason, and has no other effect.
"""

from __future__ import annotations

import struct
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from enum import IntEnum
from math import prod
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import msgpack
import numpy as np

from decentral import AnyArray
from decentral.errors import RunFailed, WireError
from decentral.state import Stateful

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

WIRE_VERSION = 2
JOB_ID_BYTES = 8
MAP_HASH_BYTES = 8
TIME_BYTES = 8
"""The fixed width of a time in a header, so that the header size does not depend on the clock."""
MAX_HEADER_BYTES = 1 << 21
MAX_FRAGMENTS = 65_536
CONTROL_SLOTS = 1 << 32
"""The first slot of control messages, which is above all fragment numbers (see ``get_slot``)."""
_HEADER_FIELDS = 10
_OPTIONAL_FIELDS = ((), b"")
"""The default values of a header's optional fields, ``label`` and ``layouts``."""
_LABEL_FIELDS = 2
_PART = struct.Struct("<IIq")
_TYPES = ("f4", "f2", "f8", "i1", "i2", "i4", "i8", "u1", "u2", "u4", "u8", "b1", "c8", "c16")
DTYPES = tuple(dict.fromkeys(np.dtype(order + name) for order in "<>" for name in _TYPES))
"""The dtypes that a payload may have, in both byte orders."""
DTYPE_CODES = {dtype: code for code, dtype in enumerate(DTYPES)}
Layout: TypeAlias = "tuple[np.dtype[Any], tuple[int, ...]]"
"""The dtype and shape of a payload."""


class Kind(IntEnum):
    """The purpose of a message, which decides how its receiver handles it."""

    FRAGMENT = 0
    """Parameters for a neighbor to aggregate."""
    SNAPSHOT = 1
    """A full model for the observer, taken at an evaluation point."""
    FINAL = 2
    """A full model for the observer, taken at the end of the job."""
    REQUEST = 3
    """A full model that the receiver averages with its own model and replies to."""
    REPLY = 4
    """The reply to a ``REQUEST``. It has the same round as the request."""
    MERGE = 5
    """A slice of a model or of the averaged model, in the final averaging (see ``MERGE_ROUND``)."""
    MODEL_REQUEST = 6
    """A request for a neighbor's model, from a node that rejoins without one."""
    MODEL_REPLY = 7
    """The reply to a ``MODEL_REQUEST``, with the sender's current model."""
    HELLO = 8
    """An empty message on the real network. Its receipt shows that both directions are connected."""
    RECEIPT = 9
    """The acknowledgment of a message on the real network. It carries that message's sequence number."""
    SEEN = 10
    """A privacy attacker's view of another node's model, for the observer. The last value is that node's ID.
    """
    CONTROL = 11
    """The result of ``Node.control_message``. It never replaces a ``FRAGMENT``."""


OBSERVER_KINDS = frozenset({Kind.SNAPSHOT, Kind.FINAL, Kind.SEEN})
"""The message kinds that are sent to the observer."""


_FLOAT32 = np.dtype("<f4")
_CONTROL = Kind.CONTROL
_KINDS = {int(kind): kind for kind in Kind}


NEVER_SENT = -1
"""The ``time_ns`` of a placeholder message, which stands in for a node that has not sent anything yet."""
DECLARE_MEASURING = "the algorithm's class has the line measures_links: ClassVar[bool] = True"

Delays: TypeAlias = tuple[int, int, int, int]
"""A message's sender, its nanoseconds in the send queue and on the network, and its time of arrival."""


class Message(NamedTuple):
    """A copy of one fragment of a node's model, with the metadata that travels with it.

    Attributes:
        sender: the ID of the sending node.
        round: the sender's local round t.
        fragment: the fragment number k.
        values: the payload. It is a copy and never a view of a live model, and it arrives with its dtype and
            shape. For a model fragment, it is a float32 vector of the fragment's parameters.
        map_hash: the sender's ``Fragments.map_hash``, which identifies how the model is split.
        time_ns: the time on the job's clock at which the message was created.
        kind: the purpose of the message.
        sequence: the sender's number for this message, by which the emulated network identifies it. Replies
            to requests have negative numbers, which the timekeeper assigns.
        age: how much the model has been trained, as in Gossip Learning. An algorithm can also send another
            integer here, such as FedAvg's weight. The default is 0.
        control_words: how many entries at the end of ``values`` are not model parameters, such as the indices
            of a sparse model (see ``decentral.sparse``). Only the sender needs this number, to compute the
            message size, so it is not transmitted.
        label: tells the receiver how to handle the message, on the real network and for ``keeps_rounds``.
            It holds the fields ``role`` and ``tag`` of the message's ``MessageInfo``.
        stamp_ns: the value of ``arrived_ns``, or None. The receiver sets it.
        delays: where a received message has waited, for decentral's logs. Algorithms must not use it.
    """

    sender: int
    round: int
    fragment: int
    values: AnyArray
    map_hash: bytes
    time_ns: int = 0
    kind: Kind = Kind.FRAGMENT
    sequence: int = 0
    age: int = 0
    control_words: int = 0
    label: tuple[int, ...] = ()
    stamp_ns: int | None = None
    delays: Delays | None = None

    @property
    def arrived_ns(self) -> int:
        """The time at which the message arrived. The algorithm must declare ``measures_links``.

        ``arrived_ns - time_ns`` is the time in the send queue and in the network.
        """
        if self.stamp_ns is None:
            raise RunFailed(f"only a received message has arrived_ns, and only if {DECLARE_MEASURING}")
        return self.stamp_ns

    @property
    def is_control(self) -> bool:
        """Whether the message comes from ``node.control_message``, and so carries no parameters."""
        return self.kind is _CONTROL

    def with_values(self, values: ArrayLike) -> Message:
        """Return this message with other values, such as its decompressed values for ``node.update``."""
        return self._replace(values=np.asarray(values))

    def numbered(self, sequence: int) -> Message:
        """Return a copy of this message with the sequence number ``sequence``.

        This is three times as fast as ``_replace``.
        """
        return tuple.__new__(Message, (*self[:7], sequence, *self[8:]))

    def with_delays(self, delays: Delays) -> Message:
        """Return a copy of this message with ``delays``, faster than ``_replace``."""
        return tuple.__new__(Message, (*self[:-1], delays))

    def copied(self, *, writable: bool) -> Message:
        """Return this message with a copy of its values."""
        values = self.values.copy()
        values.flags.writeable = writable
        return self._replace(values=values)

    @property
    def nbytes(self) -> int:
        """The size of the payload in bytes."""
        return int(self.values.nbytes)

    def weight(self, value_bytes: int) -> int:
        """Return this message's size in bytes on the emulated network.

        Nodes store every model as float32, even if it stands for a model of another precision. So each
        float32 value counts as one parameter of ``value_bytes`` bytes, such as 2 for a half-precision model.

        Values that are not parameters count with their actual size. These are the values of any other dtype,
        and the last ``control_words`` entries of the payload (such as the indices of a sparse model).
        """
        values = self.values
        if value_bytes == 4 or values.dtype != _FLOAT32:
            return values.nbytes
        return (values.size - self.control_words) * value_bytes + 4 * self.control_words


Outgoing: TypeAlias = tuple[int, Message]
"""A (destination, message) pair."""


def get_slot(message: Message) -> int:
    """Return the number that ``message`` shares with the older messages that it may replace in a queue."""
    return message.fragment + CONTROL_SLOTS if message.kind is _CONTROL else message.fragment


def copy_payload(values: ArrayLike) -> AnyArray:
    """Return a contiguous copy of ``values`` with the same dtype and shape.

    Raises:
        RunFailed: ``values`` cannot be represented as a plain array.
    """
    if type(values) is not np.ndarray and np.ma.is_masked(values):
        raise RunFailed("A masked array cannot be sent because its mask would be lost. Send values.filled().")
    try:
        return np.asarray(values).copy()
    except ValueError as error:
        raise RunFailed(
            f"The values of a message do not form one array: {error} Flatten and concatenate them, or send "
            f"several messages."
        ) from error


def payload_limit(model_bytes: int) -> int:
    """Return the maximum payload size in bytes for a job whose model has ``model_bytes`` bytes.

    The limit is 8 times the model size, but at least 64 MiB. It is always below 4 GiB, because a message
    header stores the payload size in 4 bytes.
    """
    return min(max(8 * model_bytes, 64 << 20), (1 << 32) - 1)


def raw_bytes(values: AnyArray) -> AnyArray:
    """Return the bytes of ``values`` in C order as a uint8 vector, without a copy if possible."""
    return values.ravel().view(np.uint8)


def _needs_layouts(messages: Sequence[Message]) -> bool:
    """Return whether the header for ``messages`` must state the dtype and shape of each payload.

    This is necessary unless all payloads are float32 vectors.
    """
    for message in messages:  # any() with a generator is twice as slow on this hot path
        values = message.values
        if values.dtype != _FLOAT32 or values.ndim != 1:
            return True
    return False


def _encode_layout(values: AnyArray) -> bytes:
    return struct.pack(f"<BB{values.ndim}Q", DTYPE_CODES[values.dtype], values.ndim, *values.shape)


def _decode_layouts(data: bytes, lengths: Sequence[int]) -> tuple[Layout, ...]:
    """Decode each payload's dtype and shape from ``data``, and check them against its byte length.

    Raises:
        WireError: with the reason ``malformed``, if the layouts are invalid or do not match ``lengths``.
    """
    layouts, offset = [], 0
    try:
        for nbytes in lengths:
            dtype, ndim = DTYPES[data[offset]], data[offset + 1]
            shape = struct.unpack_from(f"<{ndim}Q", data, offset + 2)
            if prod(shape) * dtype.itemsize != nbytes:
                raise WireError("malformed", f"{nbytes} bytes are not an array of {dtype} with shape {shape}")
            layouts.append((dtype, shape))
            offset += 2 + 8 * ndim
    except (IndexError, struct.error) as error:
        raise WireError("malformed", "a fragment has no valid dtype and shape") from error
    if offset != len(data):
        raise WireError("malformed", "the header has more layouts than fragments")
    return tuple(layouts)


def encode_header(job_id: bytes, batch: int, messages: Sequence[Message]) -> bytes:
    """Encode the header for a batch, which is a group of ``messages`` that travel to one destination.

    ``batch`` is the batch's serial number, which is counted separately for each destination. All messages
    must have the same metadata, except for their fragment and sequence numbers.
    """
    first = messages[0]
    parts = b"".join(
        [_PART.pack(message.fragment, message.values.nbytes, message.sequence) for message in messages]
    )
    optional: tuple[object, ...] = (first.label,) if first.label else ()
    if _needs_layouts(messages):
        optional = first.label, b"".join([_encode_layout(message.values) for message in messages])
    packed: bytes = msgpack.packb(
        (
            WIRE_VERSION,
            job_id,
            int(first.kind),
            first.sender,
            first.round,
            first.time_ns.to_bytes(TIME_BYTES, "little"),
            first.map_hash,
            first.age,
            batch,
            parts,
            *optional,
        )
    )
    return packed


_MSGPACK_INT_BYTES = (1,) * 8 + (2,) + (3,) * 8 + (5,) * 16 + (9,) * 32
"""The size of a non-negative integer in msgpack, indexed by the integer's bit length."""
_FIXED_HEADER_BYTES = 3 + (2 + JOB_ID_BYTES) + (2 + TIME_BYTES) + (2 + MAP_HASH_BYTES)
"""The constant part of a header's size: the array marker, version, kind, and three fields of fixed length."""


def header_bytes(batch: int, messages: Sequence[Message]) -> int:
    """Return the size of the header that ``encode_header`` would create for a batch of ``messages``.

    The size is usually computed without encoding the header.
    """
    if messages[0].label or _needs_layouts(messages):
        return len(encode_header(bytes(JOB_ID_BYTES), batch, messages))
    first, parts = messages[0], _PART.size * len(messages)
    return (
        _FIXED_HEADER_BYTES
        + _MSGPACK_INT_BYTES[first.sender.bit_length()]
        + _MSGPACK_INT_BYTES[first.round.bit_length()]
        + _MSGPACK_INT_BYTES[first.age.bit_length()]
        + _MSGPACK_INT_BYTES[batch.bit_length()]
        + (2 if parts < 1 << 8 else 3 if parts < 1 << 16 else 5)
        + parts
    )


class Header(NamedTuple):
    """The decoded and validated header of a batch of messages.

    ``parts`` has the fragment number, the length in bytes and the sequence number of each message.
    ``layouts`` is empty if all payloads are float32 vectors.
    """

    kind: Kind
    sender: int
    round: int
    time_ns: int
    map_hash: bytes
    age: int
    batch: int
    parts: tuple[tuple[int, int, int], ...]
    label: tuple[int, ...] = ()
    layouts: tuple[Layout, ...] = ()


def decode_header(data: bytes | memoryview, job_id: bytes) -> Header:
    """Decode and validate the header of a batch, which must belong to the job ``job_id``.

    Raises:
        WireError: with the reason ``oversized``, ``malformed``, ``version`` or ``foreign`` (another job).
    """
    if len(data) > MAX_HEADER_BYTES:
        raise WireError(
            "oversized", f"the message header has {len(data)} bytes, but the limit is {MAX_HEADER_BYTES}"
        )
    (
        header_job_id,
        kind,
        sender,
        round_,
        time_ns,
        map_hash,
        age,
        batch,
        packed_parts,
        label,
        packed_layouts,
    ) = fields = _unpack_header(data)
    lengths = ((header_job_id, JOB_ID_BYTES), (time_ns, TIME_BYTES), (map_hash, MAP_HASH_BYTES))
    valid = (
        all(isinstance(value, bytes) and len(value) == length for value, length in lengths)
        and all(type(value) is int and 0 <= value < 1 << 63 for value in (kind, sender, round_, age, batch))
        and kind in _KINDS
        and isinstance(packed_parts, bytes)
        and packed_parts
        and len(packed_parts) % _PART.size == 0
        and isinstance(label, tuple)
        and len(label) in (0, _LABEL_FIELDS)
        and all(type(value) is int for value in label)
        and isinstance(packed_layouts, bytes)
    )
    if not valid:
        raise WireError("malformed", f"the message header has invalid fields: {fields!r:.200}")
    if header_job_id != job_id:
        raise WireError(
            "foreign", f"the message belongs to job {header_job_id.hex()}, but this is job {job_id.hex()}"
        )
    parts = tuple(_PART.iter_unpack(packed_parts))
    layouts = _decode_layouts(packed_layouts, [nbytes for _, nbytes, _ in parts]) if packed_layouts else ()
    if not layouts and any(nbytes % 4 for _, nbytes, _ in parts):
        raise WireError("malformed", "the length of a float32 fragment is not a multiple of 4 bytes")
    return Header(
        _KINDS[kind],
        sender,
        round_,
        int.from_bytes(time_ns, "little"),
        map_hash,
        age,
        batch,
        parts,
        label,
        layouts,
    )


def decode_payload(header: Header, buffers: Sequence[bytes | memoryview]) -> list[Message]:
    """Build the messages of a batch from its header and its payload frames.

    The messages' values are views of ``buffers`` if their alignment allows it.

    Args:
        header: the decoded header of the batch.
        buffers: one buffer with all fragments back to back, or one buffer per fragment.

    Raises:
        WireError: with the reason ``malformed``, if the buffers do not match the header.
    """
    kind, sender, round_, time_ns, map_hash, age, _, parts, label, layouts = header
    lengths = [nbytes for _, nbytes, _ in parts]
    if len(buffers) == 1:
        lengths = [sum(lengths)]
    if [len(buffer) for buffer in buffers] != lengths:
        raise WireError(
            "malformed", f"the payload has {[len(b) for b in buffers]} bytes, but the header lists {lengths}"
        )
    unit = np.dtype(np.uint8) if layouts else _FLOAT32
    values = [np.frombuffer(buffer, dtype=unit) for buffer in buffers]
    if len(values) < len(parts):
        values = np.split(values[0], np.cumsum([nbytes // unit.itemsize for _, nbytes, _ in parts[:-1]]))
    if layouts:
        try:
            values = [
                np.require(raw.view(dtype).reshape(shape), requirements="A")
                for raw, (dtype, shape) in zip(values, layouts, strict=True)
            ]
        except ValueError as error:
            raise WireError("malformed", f"the header contains an invalid array shape: {error}") from error
    return [
        Message(sender, round_, fragment, array, map_hash, time_ns, kind, sequence, age, 0, label)
        for (fragment, _, sequence), array in zip(parts, values, strict=True)
    ]


class BatchNumbers(Stateful):
    """Numbers the batches of messages that a worker sends, and detects duplicates among those it receives.

    The batches to each destination are numbered 1, 2, and so on. They can arrive out of order if a sender
    closes a connection and opens a new one.

    For each sender, this class remembers the number up to which all batches have arrived, and at most
    ``WINDOW`` higher numbers. If a batch is still missing after that many later ones, it is no longer
    accepted. In that case, a broken connection has lost the batch, or the numbers are forged.
    """

    WINDOW = 4096

    def __init__(self) -> None:
        self._sent: Counter[int] = Counter()
        self._floor: Counter[int] = Counter()
        self._above: defaultdict[int, set[int]] = defaultdict(set)

    def next(self, destination: int) -> int:
        """Return the serial number for the next batch of messages to ``destination``, starting at 1."""
        self._sent[destination] += 1
        return self._sent[destination]

    def record_arrival(self, sender: int, batch: int) -> None:
        """Record that batch number ``batch`` from ``sender`` has arrived.

        Raises:
            WireError: with the reason ``replayed``, if that batch has arrived before.
        """
        floor, above = self._floor[sender], self._above[sender]
        if batch <= floor or batch in above:
            raise WireError("replayed", f"batch {batch} from node {sender} was already received")
        above.add(batch)
        if len(above) > self.WINDOW:
            floor = min(above) - 1
        while floor + 1 in above:
            floor += 1
            above.remove(floor)
        self._floor[sender] = floor
        if not above:
            del self._above[sender]

    @property
    def sent(self) -> list[tuple[int, int]]:
        """The number of batches sent to each destination so far, as sorted (destination, count) pairs."""
        return sorted(self._sent.items())

    def has_received(self, expected: Iterable[tuple[int, int]]) -> bool:
        """Return whether all expected batches (groups of messages) have arrived.

        ``expected`` has (sender, count) pairs. For example, (3, 5) expects the first five batches from sender
        3.
        """
        return all(self._floor[sender] >= batches for sender, batches in expected)


Batch: TypeAlias = tuple[int, Sequence[Message]]
"""A destination and the messages that travel there together. They share sender, round, kind, map and time."""


def group_into_batches(
    outgoing: Iterable[tuple[int, Message]], batch_bytes: int, *, keeps_times: bool = False
) -> list[tuple[int, list[Message]]]:
    """Group (destination, message) pairs into batches, in the order of their first appearance.

    Messages travel in one batch if they have the same destination and the same ``round``, ``kind``, ``age``
    and ``label``. A batch has at most ``batch_bytes`` of payload, because receivers limit its size. A single
    message that is larger forms a batch of its own. A batch has the ``time_ns`` of its first message, so
    ``keeps_times`` also separates messages with different times.
    """
    batches: defaultdict[tuple[Any, ...], list[Message]] = defaultdict(list)
    for destination, message in outgoing:
        time_ns = message.time_ns if keeps_times else 0
        batches[destination, message.round, message.kind, message.age, time_ns, message.label].append(message)
    return [
        (key[0], piece)
        for key, batch in batches.items()
        for piece in (_split_batch(batch, batch_bytes) if len(batch) > 1 else (batch,))
    ]


def _split_batch(batch: list[Message], batch_bytes: int) -> list[list[Message]]:
    if sum(message.values.nbytes for message in batch) <= batch_bytes:
        return [batch]
    length = max(1, batch_bytes // max(message.values.nbytes for message in batch))
    return [batch[start : start + length] for start in range(0, len(batch), length)]


def _unpack_header(data: bytes | memoryview) -> tuple[Any, ...]:
    """Unpack a message header, check its protocol version, and return its other fields unvalidated.

    Missing optional fields get their empty default values.
    """
    try:
        # msgpack allocates memory for a declared length before it notices that the data is shorter. These
        # limits keep a forged header from declaring a huge length, at any depth of nesting.
        fields = msgpack.unpackb(
            data,
            use_list=False,
            max_array_len=_HEADER_FIELDS + len(_OPTIONAL_FIELDS),
            max_bin_len=_PART.size * MAX_FRAGMENTS,
            max_str_len=len(data),
            max_map_len=0,
            max_ext_len=0,
        )
    except (ValueError, msgpack.UnpackException, RecursionError) as error:
        raise WireError("malformed", f"the message header is not valid msgpack: {error}") from error
    if isinstance(fields, tuple) and fields and (type(fields[0]) is not int or fields[0] != WIRE_VERSION):
        raise WireError(
            "version",
            f"the message has protocol version {fields[0]!r}, but this node uses version {WIRE_VERSION}",
        )
    if not isinstance(fields, tuple) or len(fields) < _HEADER_FIELDS:
        raise WireError("malformed", f"the message header is not an array of {_HEADER_FIELDS} fields")
    return fields[1:] + _OPTIONAL_FIELDS[len(fields) - _HEADER_FIELDS :]


QueueRule: TypeAlias = Literal["backlog", "newest", "flush"]


MERGE_ROUND = 1 << 62
"""The round number of the messages in the final averaging of all models.

Its second step uses the next number.
"""
ANY_TAG = -1
"""The tag with which asynchronous algorithms wait for messages of any round."""


class Role(IntEnum):
    """How the timekeeper handles a message when it arrives. It is stored in ``MessageInfo.role``."""

    LATEST = 0
    """The message waits in the receive buffer. A newer one of the same sender and fragment replaces it."""
    KEEP = 1
    """The message is kept for the round in its tag, and is never replaced."""
    REQUEST = 2
    """The receiver serves the message at once, with a reply of the same size."""
    REPLY = 3
    """The reply to a request. It has the same tag as the request."""
    PING = 4
    """Like ``LATEST``, but the receiver also sends an answer to the sender's receive buffer."""


class Totals(NamedTuple):
    """The number of messages and payload bytes that one node has sent and dropped so far."""

    sent: int
    sent_bytes: int
    dropped: int
    dropped_bytes: int


class Measurements(NamedTuple):
    """What has happened on a node's links since the timekeeper last advanced the node's time.

    Attributes:
        ages_ns: for each message that has arrived, how long ago it arrived.
        totals: the new totals of each peer for which a message was sent or dropped.
    """

    ages_ns: list[int]
    totals: list[tuple[int, Totals]]


class MessageInfo(NamedTuple):
    """The metadata of one message in a send queue, without its payload.

    Attributes:
        destination: the receiving node, in ``0 .. n - 1``. It differs from the sender.
        nbytes: the payload size. The network model adds its ``overhead_bytes`` for the transfer only.
        sequence: an integer that identifies the message among its sender's messages.
        tag: the sender's local round. It is negative for requests and replies, which have no round.
        fragment: the message's slot (see ``get_slot``). For a model fragment, this is its number.
        role: a ``Role``. Only the timekeeper interprets it.
    """

    destination: int
    nbytes: int
    sequence: int
    tag: int
    fragment: int
    role: int


class AnswerForm(NamedTuple):
    """The size in bytes and the slot (see ``get_slot``) of an answer to a ping."""

    nbytes: int
    slot: int

    def describe(self) -> str:
        """Return a phrase such as ``fragment 0 with 400 bytes``."""
        size = "1 byte" if self.nbytes == 1 else f"{self.nbytes:,} bytes"
        if self.slot >= CONTROL_SLOTS:
            return f"a control message with {size} in slot {self.slot - CONTROL_SLOTS}"
        return f"fragment {self.slot} with {size}"


LIKE_PING = AnswerForm(-1, -1)
"""Declares that each answer has the size and the slot of its ping."""


class Served(NamedTuple):
    """A record that a node has received a message that it must answer.

    ``request`` is the sequence number of the received message, and ``reply`` is the sequence number of the
    answer. ``ping`` is true if the received message has the role ``Role.PING`` instead of ``Role.REQUEST``.
    ``delays`` belongs to a request on an emulated network. ``form`` is how the answer to a ping travels, and
    ``arrived_ns`` is when that ping arrived.
    """

    requester: int
    request: int
    reply: int
    ping: bool
    delays: Delays | None = None
    form: AnswerForm | None = None
    arrived_ns: int | None = None


Fate: TypeAlias = Literal[
    "delivered",
    "replaced",
    "dropped_superseded",
    "dropped_flush",
    "dropped_abort",
    "dropped_loss",
    "dropped_end",
    "dropped_lost_node",
]
"""What finally happened to a message.

* ``delivered``: it arrived.
* ``replaced``: it arrived, but a newer message replaced it before the receiver used it.
* ``dropped_superseded``: it was still unsent when a newer message for its receiver was enqueued.
* ``dropped_flush``: it was still unsent when the send queue was flushed.
* ``dropped_abort``: a flush aborted its transfer.
* ``dropped_loss``: the link lost it.
* ``dropped_end``: it was still unsent when the job ended.
* ``dropped_lost_node``: its sender was lost before it arrived, or it arrived at a lost node.
"""

Outcome: TypeAlias = Literal["delivered", "aborted", "lost"]
"""How a transfer ended."""
