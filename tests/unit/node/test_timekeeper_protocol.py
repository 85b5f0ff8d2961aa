"""Tests of encoding and validating the control messages between the nodes and the timekeeper."""

from __future__ import annotations

import resource
from collections.abc import Callable
from typing import Any, get_args

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.codec import encode
from decentral.errors import WireError
from decentral.messages import ANY_TAG, AnswerForm, Measurements, MessageInfo, QueueRule, Role, Served, Totals
from decentral.node.timekeeper_protocol import (
    AdvanceGrant,
    AdvanceRequest,
    DeadlockNotice,
    Enqueue,
    Leave,
    NodeFailed,
    Pause,
    Paused,
    Resume,
    Save,
    Saved,
    Stop,
    TransferUpdate,
    WorkerReady,
    decode_from_node,
    decode_from_timekeeper,
)

N = 7
TIME = st.integers(0, INFINITE_NS)
INT64 = st.integers(-(2**63), 2**63 - 1)
NODE = st.integers(0, N - 1)
TOTALS = st.builds(Totals, TIME, TIME, TIME, TIME)
DELAYS = st.tuples(NODE, TIME, TIME, INT64)
FORM = st.none() | st.builds(AnswerForm, INT64, INT64)
SERVED = st.lists(
    st.builds(Served, NODE, INT64, INT64, st.booleans(), st.none() | DELAYS, FORM, st.none() | TIME),
    max_size=4,
)
PAIRS = st.lists(st.tuples(NODE, INT64), max_size=5)
NUMBERS = st.lists(INT64, max_size=8)
MEASURED = st.builds(Measurements, st.lists(TIME, max_size=5), st.lists(st.tuples(NODE, TOTALS), max_size=3))
ITEMS = st.lists(st.builds(MessageInfo, NODE, TIME, INT64, INT64, INT64, st.sampled_from(Role)), max_size=5)
PUTS = st.lists(st.builds(Enqueue, TIME, st.sampled_from(get_args(QueueRule)), ITEMS, FORM), max_size=3)
# Give every field a strategy. For a missing field, even one with a default, Hypothesis draws any integer.
FROM_NODES = st.one_of(
    st.builds(AdvanceRequest, NODE, TIME, PUTS, INT64, TIME, TIME, TIME, TIME),
    st.builds(Leave, NODE, TIME, st.booleans()),
    st.builds(WorkerReady, NODE, st.text()),
    st.builds(Paused, NODE, PAIRS),
    st.builds(Saved, NODE, st.text(), TIME, st.none() | INT64, st.none() | st.text()),
)
FROM_TIMEKEEPER = st.one_of(
    st.builds(
        AdvanceGrant,
        NODE,
        TIME,
        st.booleans(),
        PAIRS,
        SERVED,
        NUMBERS,
        TOTALS,
        st.none() | MEASURED,
        st.none() | st.lists(DELAYS, max_size=5),
        st.booleans(),
        NUMBERS.map(tuple),
        st.lists(st.tuples(NODE, INT64, INT64), max_size=3).map(tuple),
    ),
    st.builds(TransferUpdate, NODE, SERVED, NUMBERS, NUMBERS.map(tuple)),
    st.builds(Stop, NODE, TIME, SERVED, NUMBERS, TOTALS),
    st.builds(NodeFailed, NODE, NODE, TIME),
    st.builds(DeadlockNotice, NODE, st.text(), NUMBERS),
    st.just(Pause()),
    st.builds(Save, TIME, PAIRS),
    st.just(Resume()),
)
ITEM = MessageInfo(1, 36_000, 300, 4, 0, Role.LATEST)
REQUEST = AdvanceRequest(3, 5, [Enqueue(5, "flush", [ITEM] * 60)], ANY_TAG, 0, 7, 0)
GRANT = AdvanceGrant(3, 5, True, [(1, 7)] * 30, [Served(1, 2, -1, False)], [300, -4], Totals(5, 20, 1, 4))


def from_node(data: bytes) -> Any:
    return decode_from_node(data, N)


@given(
    st.tuples(st.just(from_node), FROM_NODES) | st.tuples(st.just(decode_from_timekeeper), FROM_TIMEKEEPER)
)
def test_messages_survive_encoding_and_decoding(case: tuple[Callable[[bytes], Any], Any]) -> None:
    decode, original = case
    decoded = decode(encode(original))
    assert decoded == original
    assert type(decoded) is type(original)


def test_encoded_request_and_grant_are_small() -> None:
    assert len(encode(REQUEST)) < 60 * 12 + 100
    assert len(encode(GRANT)) < 30 * 4 + 100


@pytest.mark.parametrize(
    "control_message",
    [
        REQUEST._replace(at_ns="soon"),
        REQUEST._replace(needed=0.5),
        REQUEST._replace(puts=None),
        REQUEST._replace(puts=[7]),
        REQUEST._replace(puts=[Enqueue(5, "sideways", [])]),
        REQUEST._replace(puts=[Enqueue(5, "flush", [ITEM._replace(nbytes=None)])]),
        REQUEST._replace(puts=[Enqueue(5, "flush", [ITEM._replace(destination=-1)])]),
        REQUEST._replace(puts=[Enqueue(5, "flush", [ITEM._replace(destination=N)])]),
        REQUEST._replace(puts=[Enqueue(5, "flush", [ITEM[:-1]])]),
        REQUEST[:-2],
        REQUEST._replace(until_ns="later"),
        (*REQUEST, 1),
        GRANT,
    ],
)
def test_every_field_is_checked(control_message: Any) -> None:
    data = (
        encode(control_message)
        if isinstance(control_message, AdvanceRequest | AdvanceGrant)
        else msgpack.packb(("AdvanceRequest", *control_message))
    )
    with pytest.raises(WireError) as error:
        from_node(data)
    assert error.value.reason == "malformed"


def test_a_refusal_names_the_field() -> None:
    with pytest.raises(WireError, match=r"malformed: AdvanceGrant, field 4\.0: "):
        decode_from_timekeeper(encode(GRANT._replace(served=["x"])))


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc1",
        b"hello",
        *map(
            msgpack.packb,
            [None, 7, [], {}, [9], [None, 1], [[], 1], ["AdvanceRequest"], ["MessageInfo", *ITEM], ["open"]],
        ),
        encode(REQUEST) + b"\x00",
        encode(REQUEST)[:-1],
        b"\x91" * 100_000,
        b"\xdd\xff\xff\xff\xff",
        (b"\xdd" + (1 << 20).to_bytes(4, "big")) * 200_000,
    ],
)
def test_malformed_bytes_are_refused_without_large_allocations(data: bytes) -> None:
    """A claimed list length must not allocate memory. Trusting the last case would take gigabytes."""
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    for decode in (from_node, decode_from_timekeeper):
        with pytest.raises(WireError) as error:
            decode(data)
        assert error.value.reason == "malformed"
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 100_000
