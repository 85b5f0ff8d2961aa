"""Check indices and labels in compiled code, and report a value that is out of range.

A check writes a bad value into a record. The compiled code then returns at once, before it uses the value or
updates the model, and Python raises the error.
"""

from __future__ import annotations

import struct
from enum import IntEnum

from decentral.compiler.loops import Value
from decentral.compiler.tensors import Kernel, Size
from decentral.errors import OutOfRange

RECORD_BYTES = 24
"""The size of the record. Its three fields are the ``Kind``, the limit and the value."""


class Kind(IntEnum):
    """What a checked value means. The record holds 0 while all values are valid."""

    INDEX = 1
    LABEL = 2
    PROBABILITY = 3


def emit_check(kernel: Kernel, value: Value, kind: Kind, limit: Size) -> None:
    """Generate code that records a bad ``value`` and leaves the kernel. See ``Program.call_checked``.

    An index or a label must be from 0 to ``limit - 1``. A probability may also equal ``limit``.
    """
    end = kernel.size(limit)
    if kind == Kind.PROBABILITY:
        is_bad = (value < 0) | (value > end) | value.differs(value)
        bits = value.as_bits().to_integer()
    else:
        is_bad = (value < 0) | (value >= end)
        bits = value
    record = len(kernel.dtypes) - 1
    with kernel.when(is_bad):
        for offset, field in enumerate((kind, end, bits)):
            kernel.write(field, record, offset)
        kernel.builder.ret_void()


def read_error(record: bytes) -> OutOfRange:
    """Return the error for the ``record`` that a failed check has written."""
    kind, limit, value = struct.unpack("=qqq", record)
    if kind == Kind.PROBABILITY:
        (probability,) = struct.unpack("=f", struct.pack("=i", value))
        return OutOfRange.for_probability(probability)
    return OutOfRange.for_index(value, limit) if kind == Kind.INDEX else OutOfRange.for_label(value, limit)
