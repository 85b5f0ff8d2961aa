"""Tests of the wire format: valid messages survive a round trip, and invalid bytes are rejected."""

from __future__ import annotations

import struct
import tracemalloc
from typing import Any

import msgpack
import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from decentral.errors import WireError
from decentral.messages import (
    MAX_FRAGMENTS,
    MAX_HEADER_BYTES,
    WIRE_VERSION,
    BatchNumbers,
    Header,
    Kind,
    Message,
    decode_header,
    decode_payload,
    encode_header,
    header_bytes,
)

RUN = b"\x01runrun\xff"
MAP = b"mapmap\x00\xfe"
PARTS = struct.pack("<IIqIIq", 0, 12, 2**40, 1, 16, -3)
REASONS = {"oversized", "malformed", "version", "foreign"}
COUNT = st.integers(0, 2**63 - 1)
SEQUENCE = st.integers(-(2**63), 2**63 - 1)


@st.composite
def batches(draw: st.DrawFn) -> list[Message]:
    sender, round_, time_ns, age = draw(COUNT), draw(COUNT), draw(COUNT), draw(COUNT)
    kind = draw(st.sampled_from(Kind))
    parts = draw(
        st.lists(
            st.tuples(st.integers(0, 2**32 - 1), st.binary(max_size=40), SEQUENCE), min_size=1, max_size=6
        )
    )
    values = [np.frombuffer(raw[: len(raw) // 4 * 4], dtype="<f4") for _, raw, _ in parts]
    return [
        Message(sender, round_, k, each, MAP, time_ns, kind, sequence, age)
        for (k, _, sequence), each in zip(parts, values, strict=True)
    ]


def batch(parts: int = 2) -> list[Message]:
    return [
        Message(5, 70_000, k, np.arange(3 + k, dtype=np.float32), MAP, 123_456_789_012) for k in range(parts)
    ]


def fields(**changes: Any) -> list[Any]:
    """Return the fields of a valid header as a list, with ``changes`` applied."""
    names = ["version", "run", "kind", "sender", "round", "time_ns", "map_hash", "age", "batch", "parts"]
    values = [WIRE_VERSION, RUN, 0, 5, 70_000, bytes(8), MAP, 4, 9, PARTS]
    return [changes.get(name, value) for name, value in zip(names, values, strict=True)]


def get_rejection_reason(data: bytes) -> str:
    with pytest.raises(WireError) as error:
        decode_header(data, RUN)
    return error.value.reason


@given(batches(), COUNT)
def test_round_trip(messages: list[Message], number: int) -> None:
    first = messages[0]
    data = encode_header(RUN, number, messages)
    header = decode_header(data, RUN)
    assert header == Header(
        first.kind,
        first.sender,
        first.round,
        first.time_ns,
        MAP,
        first.age,
        number,
        tuple((m.fragment, m.values.nbytes, m.sequence) for m in messages),
    )
    assert isinstance(header.kind, Kind)
    assert decode_header(memoryview(data), RUN) == header
    decoded = decode_payload(header, [b"".join(m.values.tobytes() for m in messages)])
    assert len(decoded) == len(messages)
    for received, sent in zip(decoded, messages, strict=True):
        assert received.values.dtype == np.float32
        assert received.values.tobytes() == sent.values.tobytes()  # NaN payloads included
        assert received._replace(values=sent.values) == sent._replace(values=sent.values)


@given(st.integers(0, 2**64 - 1))
def test_header_size_does_not_depend_on_the_timestamp(time_ns: int) -> None:
    values = np.zeros(1, dtype=np.float32)
    data = encode_header(RUN, 1, [Message(1, 2, 0, values, MAP, time_ns)])
    assert len(data) == len(encode_header(RUN, 1, [Message(1, 2, 0, values, MAP, 0)]))
    assert decode_header(data, RUN).time_ns == time_ns


def test_payloads_are_views_not_copies() -> None:
    header = decode_header(encode_header(RUN, 1, batch(1)), RUN)
    buffer = bytearray(12)
    (message,) = decode_payload(header, [memoryview(buffer)])
    buffer[:4] = np.float32(2.5).tobytes()
    assert message.values[0] == 2.5
    assert message.nbytes == 12


def test_the_largest_batch_fits() -> None:
    values = np.zeros(1, dtype=np.float32)
    messages = [Message(1, 2**31, k, values, MAP, 2**62) for k in range(MAX_FRAGMENTS)]
    data = encode_header(RUN, 2**40, messages)
    assert len(data) <= MAX_HEADER_BYTES
    assert len(decode_header(data, RUN).parts) == MAX_FRAGMENTS
    more = [Message(1, 2**31, 0, values, MAP, 2**62)] * (MAX_FRAGMENTS + 1)
    assert get_rejection_reason(encode_header(RUN, 1, more)) == "malformed"


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"", "malformed"),
        (b"\xc1", "malformed"),
        (bytes(MAX_HEADER_BYTES + 1), "oversized"),
        (msgpack.packb(None), "malformed"),
        (msgpack.packb([]), "malformed"),
        (msgpack.packb([WIRE_VERSION]), "malformed"),
        (msgpack.packb([WIRE_VERSION + 1, "another layout"]), "version"),
        (msgpack.packb(fields(version=True)), "version"),
        (msgpack.packb([*fields(), 0]), "malformed"),
        (msgpack.packb(fields()[:-1]), "malformed"),
        (msgpack.packb(fields()) + b"\x00", "malformed"),
        (msgpack.packb(fields())[:-1], "malformed"),
        (msgpack.packb(fields(run=b"another!")), "foreign"),
        (msgpack.packb(fields(run=RUN + b"x")), "malformed"),
        (msgpack.packb(fields(map_hash=None)), "malformed"),
        (msgpack.packb(fields(time_ns=bytes(7))), "malformed"),
        (msgpack.packb(fields(kind=len(Kind))), "malformed"),
        (msgpack.packb(fields(parts=b"")), "malformed"),
        (msgpack.packb(fields(parts=PARTS[:-1])), "malformed"),
        (msgpack.packb(fields(parts=struct.pack("<IIq", 0, 13, 0))), "malformed"),
        (msgpack.packb(fields(parts=[[0, 12]])), "malformed"),
    ],
)
def test_invalid_header_is_rejected_with_its_reason(data: bytes, reason: str) -> None:
    assert get_rejection_reason(data) == reason


@pytest.mark.parametrize("name", ["kind", "sender", "round", "age", "batch"])
@pytest.mark.parametrize("value", [-1, -(2**63), 2**63, 2**64 - 1, True, False, 1.0, None, b"1", [], [[[]]]])
def test_counts_are_integers_of_63_bits(name: str, value: object) -> None:
    assert decode_header(msgpack.packb(fields()), RUN)[5:7] == (4, 9)
    assert get_rejection_reason(msgpack.packb(fields(**{name: value}))) == "malformed"


def decode_or_reason(data: bytes) -> Header | str:
    """Return the decoded header or the reason for rejecting ``data``. Fail on any undocumented error."""
    try:
        header = decode_header(data, RUN)
    except WireError as error:
        if error.reason not in REASONS:
            raise
        return error.reason
    parts = [
        Message(header.sender, header.round, k, np.zeros(0, np.float32), MAP) for k, _, _ in header.parts
    ]
    assert all(0 <= part.fragment < 2**32 for part in parts)
    canonical = (WIRE_VERSION, RUN, int(header.kind), header.sender, header.round)
    time_ns = header.time_ns.to_bytes(8, "little")
    packed = b"".join(struct.pack("<IIq", *part) for part in header.parts)
    again = msgpack.packb((*canonical, time_ns, header.map_hash, header.age, header.batch, packed))
    assert decode_header(again, RUN) == header
    return header


@pytest.mark.slow
@given(st.integers(0, 100), st.integers(0, 9) | st.just(1000), st.binary(max_size=400))
@example(0, 1000, b"")
@settings(max_examples=1000)
def test_any_bytes_are_valid_or_refused(at: int, removed: int, put: bytes) -> None:
    """Replace a range of a valid header with random bytes. The range may cover the whole header."""
    data = encode_header(RUN, 300, batch())
    decode_or_reason(data[:at] + put + data[at + removed :])


HUGE_DECLARED_LENGTHS = {
    "arrays": b"\xdd\x00\x00\xff\xff" * 5000,
    "array of 2^32": b"\xdd\xff\xff\xff\xff",
    "pairs": b"\x92" * MAX_HEADER_BYTES,
    "headers": b"\x9a\x02" * (MAX_HEADER_BYTES // 2),
    "bytes of 2^32": b"\x9a\x02\xc6\xff\xff\xff\xff",
    "text of 2^32": b"\x9a\x02\xdb\xff\xff\xff\xff",
    "table of 2^32": b"\x9a\x02\xdf\xff\xff\xff\xff",
    "extension of 2^32": b"\x9a\x02\xc9\xff\xff\xff\xff\x05",
    "parts of 2^32": msgpack.packb(fields(parts=b""))[:-2] + b"\xdd\xff\xff\xff\xff",
    "parts nested": msgpack.packb(fields(parts=b""))[:-2] + b"\xdc\xff\xff" + b"\x92" * 100_000,
}


@pytest.mark.parametrize("name", HUGE_DECLARED_LENGTHS)
def test_huge_declared_lengths_do_not_allocate_memory(name: str) -> None:
    data = HUGE_DECLARED_LENGTHS[name]
    tracemalloc.start()
    try:
        assert get_rejection_reason(data) == "malformed"
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 8 * len(data) + 1_000_000


@pytest.mark.parametrize(
    "lengths",
    [[], [0], [12], [16], [27], [29], [32], [56], [12, 15], [12, 20], [16, 12], [0, 28], [12, 16, 0]],
)
def test_the_payload_must_match_the_header(lengths: list[int]) -> None:
    header = decode_header(msgpack.packb(fields()), RUN)
    assert [m.values.size for m in decode_payload(header, [bytes(28)])] == [3, 4]
    assert [m.values.size for m in decode_payload(header, [bytes(12), bytes(16)])] == [3, 4]
    with pytest.raises(WireError) as error:
        decode_payload(header, [bytes(length) for length in lengths])
    assert error.value.reason == "malformed"


def try_accept(numbers: BatchNumbers, batch: int) -> bool:
    try:
        numbers.record_arrival(7, batch)
    except WireError:
        return False
    return True


@pytest.mark.slow
@given(st.integers(0, 60).flatmap(lambda n: st.permutations(range(1, n + 1))), st.data())
def test_each_batch_is_accepted_once_in_any_order(order: list[int], data: st.DataObject) -> None:
    numbers = BatchNumbers()
    assert not try_accept(numbers, 0)
    for count, batch in enumerate(order, start=1):
        assert try_accept(numbers, batch)
        assert not try_accept(numbers, data.draw(st.sampled_from(order[:count])))
    assert numbers.has_received([(7, len(order)), (8, 0)])
    assert not numbers.has_received([(7, len(order) + 1)])
    assert try_accept(numbers, len(order) + 1)


@pytest.mark.slow
def test_gaps_in_batch_numbers_use_bounded_memory() -> None:
    numbers = BatchNumbers()
    batches = range(2, 40_000, 2)
    assert all(try_accept(numbers, batch) for batch in batches)
    assert len(numbers._above[7]) <= BatchNumbers.WINDOW
    assert not any(try_accept(numbers, batch) for batch in batches)
    assert try_accept(numbers, 39_997), "a late batch within the window is accepted"
    assert not try_accept(numbers, 3), "a batch outside the window is rejected"
    assert try_accept(numbers, 1 << 62)
    assert try_accept(numbers, 40_000)


def test_batch_numbers_continue_after_restore() -> None:
    numbers = BatchNumbers()
    assert [numbers.next(3), numbers.next(3), numbers.next(5)] == [1, 2, 1]
    assert numbers.sent == [(3, 2), (5, 1)]
    assert try_accept(numbers, 1)
    again = BatchNumbers()
    again.restore(numbers.state())
    assert again.next(3) == 3
    assert (try_accept(again, 1), try_accept(again, 2)) == (False, True)


INTEGER_BOUNDARIES = st.sampled_from(
    [0, *(2**bits + step for bits in (7, 8, 16, 32, 62) for step in (-1, 0))]
)


@pytest.mark.slow
@given(
    st.tuples(INTEGER_BOUNDARIES, INTEGER_BOUNDARIES, INTEGER_BOUNDARIES, INTEGER_BOUNDARIES),
    st.sampled_from([1, 15, 16, 4095, 4096]),
    st.sampled_from(Kind),
)
@settings(max_examples=200)
def test_computed_header_size_equals_encoded_size(numbers: tuple[int, ...], parts: int, kind: Kind) -> None:
    sender, round_, age, batch = numbers
    messages = [Message(sender, round_, 0, np.zeros(1, np.float32), MAP, 5, kind, 3, age)] * parts
    assert header_bytes(batch, messages) == len(encode_header(RUN, batch, messages))
