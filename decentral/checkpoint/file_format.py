"""Encode and decode the checkpoint file of one worker.

A file stores one Python value, in three sections::

    length    the size of the next section, 8 bytes, little-endian
    value     the value as msgpack
    arrays    the raw bytes of the NumPy arrays in the value

An object that is not a plain msgpack type is stored as its class name and its fields. If the object occurs
again, only a reference is stored. Only the classes that this module lists can be written or read, and reading
never evaluates code.

The file has no checksum or version of its own. These are in the checkpoint's index (see
``decentral.launch.run_folder.checkpoints``).
"""

from __future__ import annotations

import hashlib
import struct
from collections import deque
from collections.abc import Iterable
from io import BufferedIOBase, BytesIO
from pathlib import Path
from typing import Any

import msgpack
import numpy as np

from decentral import AnyArray
from decentral.clock.timekeeper import LogicalProcess
from decentral.errors import CheckpointError
from decentral.files.atomic_write import write_atomically
from decentral.messages import (
    AnswerForm,
    Kind,
    Measurements,
    Message,
    MessageInfo,
    Role,
    Served,
    Totals,
    raw_bytes,
)
from decentral.network.bandwidth_sharing import Flow
from decentral.network.links import Arrival, Transfer
from decentral.network.stored_packets import Burst, Congestion, Connection, Parcel
from decentral.node.local_steps import Batch
from decentral.node.timekeeper_protocol import (
    AdvanceGrant,
    AdvanceRequest,
    Enqueue,
    Leave,
    NodesFinished,
    ScoreReport,
    Stop,
    TargetReached,
    TransferUpdate,
)

DISABLE_CHECKPOINTS_HINT = ", or remove the checkpoint table"
"""The alternative advice that is appended to the error when a checkpoint cannot be written."""
_LENGTH = struct.Struct("<Q")
_NEW_OBJECT, _REFERENCE = range(2)
_READ_ONLY = "read-only"
"""Marks an array, such as a model fragment, that its receivers can share."""
_ENUMS = (Kind, Role)
_SLOTTED_CLASSES = (Batch, Burst, Congestion, Connection, Flow, LogicalProcess, Parcel)
"""The classes whose ``__slots__`` are stored as their fields."""
_CLASSES: dict[str, Any] = {
    cls.__name__: cls
    for cls in (
        *(tuple, set, deque, *_ENUMS, *_SLOTTED_CLASSES),
        *(AdvanceGrant, AdvanceRequest, Arrival, Enqueue, Leave, Measurements, Message, MessageInfo),
        *(
            AnswerForm,
            NodesFinished,
            ScoreReport,
            Served,
            Stop,
            TargetReached,
            Totals,
            Transfer,
            TransferUpdate,
        ),
    )
}


def write_checkpoint_file(path: Path, value: Any) -> str:
    """Write ``value`` to a checkpoint file, and sync it so that it survives a power failure.

    Returns:
        The file's BLAKE2b checksum in hexadecimal, as ``hashlib.file_digest`` computes it.

    Raises:
        PreflightError: The file cannot be written.
        CheckpointError: ``value`` contains an object of a type that checkpoints do not support.
    """
    pieces = encode(value)
    digest = hashlib.blake2b()
    for piece in pieces:
        digest.update(piece)
    write_atomically(path, *pieces, synced=True, extra_hint=DISABLE_CHECKPOINTS_HINT)
    return digest.hexdigest()


def encode(value: Any) -> list[bytes | memoryview]:
    """Serialize ``value`` in the checkpoint format, as a list of buffers that avoids copying arrays.

    Raises:
        CheckpointError: ``value`` contains an object of a type that checkpoints do not support.
    """
    packer = _Packer()
    packed = packer.pack(value)
    return [_LENGTH.pack(len(packed)), packed, *(array.data for array in packer.arrays)]


def decode(data: bytes) -> Any:
    """Deserialize a value from the joined buffers of ``encode``. Arrays are copied out of ``data``.

    Raises:
        KeyError: The data contains an object of an unknown class.
    """
    return _Unpacker(BytesIO(data)).value


def read_checkpoint_file(path: Path) -> Any:
    """Return the value in a checkpoint file, without holding its arrays in memory twice."""
    with path.open("rb") as file:
        return _Unpacker(file).value


class _Packer:
    """Serializes a value, and stores each object only once, because a message can be in several queues."""

    def __init__(self) -> None:
        self.arrays: list[AnyArray] = []
        """The raw bytes of the arrays that have been packed so far, in order."""
        self._indices: dict[int, int] = {}

    def pack(self, value: Any) -> bytes:
        packed: bytes = msgpack.packb(value, default=self._pack_object, strict_types=True)
        return packed

    def _pack_object(self, value: Any) -> msgpack.ExtType:
        """Encode an object that msgpack does not support. An object that occurs again becomes a reference."""
        index = self._indices.get(id(value))
        if index is not None:
            return msgpack.ExtType(_REFERENCE, self.pack(index))
        self._indices[id(value)] = len(self._indices)
        return msgpack.ExtType(_NEW_OBJECT, self.pack([*self._to_fields(value)]))

    def _to_fields(self, value: Any) -> Iterable[Any]:
        """Return the type name of ``value``, followed by the fields from which it can be rebuilt."""
        cls = type(value)
        if isinstance(value, np.generic):
            return "number", value.dtype.str, value.tobytes()
        if cls is np.ndarray:
            self.arrays.append(np.ascontiguousarray(value).reshape(-1).view(np.uint8))
            flags = () if value.flags.writeable else (_READ_ONLY,)
            return "array", value.dtype.str, [*value.shape], *flags
        if cls in _ENUMS:
            return cls.__name__, int(value)
        if cls in _SLOTTED_CLASSES:
            return cls.__name__, *(getattr(value, name) for name in cls.__slots__)
        if cls is deque:
            return "deque", value.maxlen, *value
        if _CLASSES.get(cls.__name__) is cls:
            return cls.__name__, *(sorted(value) if cls is set else value)
        raise CheckpointError(
            f"a checkpoint cannot store {value!r} of type {cls.__qualname__}; give node.keep only numbers, "
            "strings, arrays, messages, and lists, tuples, sets, deques or dicts of them"
        )


class _Unpacker:
    """Deserializes the output of ``_Packer`` into the attribute ``value``."""

    def __init__(self, file: BufferedIOBase) -> None:
        (length,) = _LENGTH.unpack(file.read(_LENGTH.size))
        self._file = file
        self._objects: list[Any] = []
        self.value = self._unpack(file.read(length))

    def _unpack(self, data: bytes | memoryview) -> Any:
        return msgpack.unpackb(data, ext_hook=self._unpack_object, strict_map_key=False)

    def _unpack_object(self, code: int, data: bytes) -> Any:
        if code == _REFERENCE:
            return self._objects[self._unpack(data)]
        index = len(self._objects)
        self._objects.append(None)
        self._objects[index] = self._from_fields(*self._unpack(data))
        return self._objects[index]

    def _from_fields(self, name: str, *fields: Any) -> Any:
        """Rebuild an object from its type name and its stored fields."""
        if name == "number":
            return np.frombuffer(fields[1], fields[0])[0]
        if name == "array":
            dtype, shape, *flags = fields
            if np.dtype(dtype).hasobject:
                raise ValueError("a checkpoint cannot contain an array of objects")
            array = np.empty(shape, dtype)
            if self._file.readinto(raw_bytes(array).data) < array.nbytes:
                raise ValueError("the checkpoint file ends within an array")
            array.flags.writeable = _READ_ONLY not in flags
            return array
        if name == "deque":
            return deque(fields[1:], maxlen=fields[0])
        cls = _CLASSES[name]
        if cls in _SLOTTED_CLASSES:
            instance = cls.__new__(cls)
            for slot, field in zip(cls.__slots__, fields, strict=True):
                setattr(instance, slot, field)
            return instance
        return cls(fields) if cls in (tuple, set) else cls(*fields)
