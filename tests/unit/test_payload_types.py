"""Tests of payloads of any numeric dtype and shape: wire format, size, errors, sparsity and attacks."""

from __future__ import annotations

import struct
from types import SimpleNamespace
from typing import Any, cast

import msgpack
import numpy as np
import pytest

from decentral import AnyArray
from decentral.checkpoint.replay_log import ReplayLog
from decentral.errors import RunFailed, WireError
from decentral.messages import (
    Message,
    MessageInfo,
    copy_payload,
    decode_header,
    decode_payload,
    encode_header,
    header_bytes,
)
from decentral.node.byzantine import Attack, TamperingCommunicator, noise, sign_flip
from decentral.node.communicator import Communicator
from decentral.node.queues import Counters, OutQueue
from decentral.node.timekeeper_protocol import AdvanceRequest, Enqueue
from decentral.seeding import Seeds
from decentral.sparse import completed, encode
from decentral.transport.shared_memory import PayloadMemory
from tests.support.payloads import PAYLOADS, describe

RUN = b"runrunru"
ARRAYS = [np.asarray(values) for values, _ in PAYLOADS]


def message(values: Any, **fields: Any) -> Message:
    return Message(0, 1, 0, values, b"mapmapma", **fields)


@pytest.mark.parametrize("joined", [False, True])
@pytest.mark.parametrize("label", [(), (1, -5)])
def test_a_batch_may_mix_dtypes_and_shapes(joined: bool, label: tuple[int, ...]) -> None:
    header = encode_header(RUN, 1, [message(each, label=label) for each in ARRAYS])
    buffers = [each.tobytes() for each in ARRAYS]
    received = decode_payload(decode_header(header, RUN), [b"".join(buffers)] if joined else buffers)
    assert [describe(each.values) for each in received] == [describe(each) for each in ARRAYS]
    assert all(each.values.flags.aligned and each.label == label for each in received)


def test_computed_header_size_equals_encoded_size() -> None:
    for values in ARRAYS:
        assert header_bytes(1, [message(values)]) == len(encode_header(RUN, 1, [message(values)]))


@pytest.mark.parametrize(
    "layouts",
    [
        b"\x00",
        struct.pack("<BBQ", 200, 1, 0),
        struct.pack("<BBQ", 0, 1, 1),
        struct.pack("<BBQ", 0, 2, 0),
        struct.pack("<BBQ", 0, 1, 0) * 2,
        struct.pack("<BBQQ", 0, 2, 0, 2**64 - 1),
        struct.pack("<BB", 0, 100) + bytes(800),
        7,
    ],
)
def test_a_wrong_layout_is_refused(layouts: object) -> None:
    fields = msgpack.unpackb(encode_header(RUN, 1, [message(np.empty(0, np.int8))]))
    with pytest.raises(WireError) as refused:
        decode_payload(decode_header(msgpack.packb([*fields[:-1], layouts]), RUN), [b""])
    assert refused.value.reason == "malformed"


def test_shared_memory_takes_vectors_of_any_dtype() -> None:
    memory = PayloadMemory(2, 1 << 16)
    sent = [message(values, sequence=number) for number, values in enumerate(ARRAYS)]
    memory.stage(0, [(1, each) for each in sent], ())
    by_socket = memory.send(1, sent)
    assert [each.sequence for each in by_socket] == [each.sequence for each in sent if each.values.ndim != 1]
    for each in sent:
        taken = memory.take(0, each.sequence)
        assert each.values.ndim != 1 if taken is None else describe(taken.values) == describe(each.values)


@pytest.mark.parametrize(
    ("dtype", "nbytes"), [("f4", 200), ("f2", 200), ("i1", 100), ("i4", 400), ("f8", 800)]
)
def test_only_float32_values_count_as_16_bit_parameters(dtype: str, nbytes: int) -> None:
    assert message(np.zeros((10, 10), dtype)).weight(2) == nbytes


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        (b"bytes", r"dtype \|S5"),
        ({"scale": 1.0}, "dtype object"),
        (np.zeros(2, [("a", "i1")]), r"dtype \[\('a'"),
        ([np.zeros(2), np.zeros(3)], "do not form one array"),
        (np.ma.masked_invalid([1.0, np.nan]), "mask would be lost"),
        (np.broadcast_to(np.uint8(0), 2**26 + 1), "67108865 bytes, but the limit is 67108864"),
    ],
)
def test_invalid_payload_is_rejected_with_the_cause(values: Any, cause: str) -> None:
    queue = OutQueue(Communicator(node=0, client=cast(Any, None), eager=False), Counters(), node=0, n=2, d=16)
    with pytest.raises(RunFailed, match=cause):
        queue.put([(1, message(copy_payload(values)))])


@pytest.mark.parametrize("dtype", ["?", "i1", "f2", "f4", ">f4", "f8"])
def test_sparse_messages_keep_their_dtype(dtype: str) -> None:
    rng = np.random.default_rng(1)
    vector = rng.integers(1, 100, 200).astype(dtype)
    for count in range(1, 185):
        where = np.sort(rng.permutation(200)[:count])
        payload = encode(vector, where)
        expected = np.zeros(200, np.float32)
        expected[where] = vector[where]
        assert payload.dtype == vector.dtype
        assert completed(message(payload), np.zeros(200, np.float32)).values.tolist() == expected.tolist()
    # The positions of 20 of 200 values take 20 * 3 + 20 + 25 = 105 bits, which are four 32-bit words.
    assert encode(vector, np.arange(20)).nbytes == 20 * vector.itemsize + 16


def apply_attack(sent: Message, attack: Attack) -> AnyArray:
    queued: list[tuple[int, Message]] = []
    TamperingCommunicator(cast(Any, SimpleNamespace(put=queued.extend)), attack).put([(1, sent)])
    return queued[0][1].values


def test_attacked_integers_are_rounded_and_clipped() -> None:
    sent = message(np.array([[1, -100], [100, 7]], np.int8), control_words=1)
    assert apply_attack(sent, sign_flip(2.6)).tolist() == [[-3, 127], [-128, 7]]
    assert apply_attack(message(np.array([-(2**62)])), sign_flip(4.0)).tolist() == [2**63 - 1024]


def test_attacks_keep_dtype_and_shape() -> None:
    for values in ARRAYS:
        for attack in (sign_flip(3.0), noise(1.0, Seeds(1))):
            changed = apply_attack(message(values), attack)
            assert (changed.dtype, changed.shape) == (values.dtype, values.shape)
            assert describe(apply_attack(message(values, control_words=values.size), attack)) == describe(
                values
            )


def test_a_checkpoint_that_counted_four_bytes_per_value_resumes() -> None:
    def request(nbytes: int, destination: int = 1) -> AdvanceRequest:
        items = [MessageInfo(destination, nbytes, 0, 0, 0, 0)]
        return AdvanceRequest(0, 0, [Enqueue(0, "backlog", items)], 0, 0, 0, 0)

    memory = ReplayLog(0, cast(Any, None))
    memory.restore({"state": {}, "lingers": False, "words": [request(400)] * 2, "heard": [], "pushed": set()})
    memory.resume()
    memory.request_advance(request(100))
    with pytest.raises(RunFailed, match=r"is not reproducible.*kept sets with sorted"):
        memory.request_advance(request(100, destination=2))
