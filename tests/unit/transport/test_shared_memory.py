"""Tests of the shared memory in which nodes on one host stage payloads for each other."""

from __future__ import annotations

import mmap
import random
import tempfile
from collections import deque
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from decentral.messages import Kind, Message
from decentral.transport import shared_memory
from decentral.transport.shared_memory import MAX_ENTRIES, MODELS_PER_NODE, PayloadMemory
from decentral.transport.sockets import ZmqTransport

D = 128


def _message(number: int, size: int = D, value: float = 0.0, kind: Kind = Kind.FRAGMENT) -> Message:
    values = np.full(size, value, dtype=np.float32)
    return Message(0, 7, 3, values, b"the map.", 1 << 40, kind, number, age=5)


def _try_send(memory: PayloadMemory, destination: int, message: Message) -> bool:
    """Stage and send a message from node 0, and return whether it fit into the shared memory."""
    memory.stage(0, [(destination, message)], ())
    return not memory.send(destination, [message])


def test_staged_message_is_received_unchanged() -> None:
    memory = PayloadMemory(3, 4 * D)
    staged = _message(0, value=2.5)
    assert _try_send(memory, 1, staged)
    assert memory.take(0, 1) is None, "this message was not staged"
    assert memory.take(2, 0) is None, "this sender staged no message"
    assert memory.take(0, -1) is None, "no reply was staged"
    taken = memory.take(0, 0)
    assert taken is not None
    np.testing.assert_array_equal(taken.values, staged.values)
    assert taken._replace(values=staged.values) == staged


def test_requests_replies_and_snapshots_go_by_socket() -> None:
    memory = PayloadMemory(3, 4 * D)
    request = _message(0, kind=Kind.REQUEST)
    memory.stage(0, [(1, request)], ())
    pong = _message(-1)  # the reply to a ping, which is created only when it is sent
    assert [each.sequence for each in memory.send(1, [request, pong])] == [0, -1]
    memory.stage(0, [(1, _message(0))], ())
    snapshot = _message(0, kind=Kind.SNAPSHOT)  # for the observer, so it has no sequence number
    assert memory.send(2, [snapshot]) == [snapshot]
    assert memory.stages_all.tolist() == [1, 1, 1]


def test_full_memory_falls_back_to_sockets_until_space_is_freed() -> None:
    memory = PayloadMemory(3, 4 * D)
    numbers = iter(range(100))
    staged = []
    while _try_send(memory, 1, shared := _message(next(numbers))):
        assert _try_send(memory, 2, shared._replace(sequence=next(numbers))), (
            "shared values are stored only once"
        )
        staged.append(shared.sequence)
    assert len(staged) == MODELS_PER_NODE
    assert memory.stages_all.tolist() == [0, 1, 1]
    memory.take(0, staged[0])
    assert not _try_send(memory, 1, _message(next(numbers)))
    memory.take(0, staged[0] + 1)
    assert not _try_send(memory, 1, _message(next(numbers), D + 1)), (
        "the message does not fit in the freed space"
    )
    assert _try_send(memory, 1, _message(next(numbers), D - 1))
    memory.stop_receiving(1)
    memory.stop_receiving(2)
    assert _try_send(memory, 1, _message(next(numbers)))


def test_queued_payloads_are_kept_and_dropped_ones_are_freed() -> None:
    memory, size = PayloadMemory(2, 4 * D), D * (MODELS_PER_NODE - 1)
    memory.stage(0, [(1, _message(0, size))], ())
    memory.stage(0, [(1, _message(1, size))], {0})
    assert memory.take(0, 1) is None
    memory.stage(0, [(1, _message(2, size))], ())
    assert memory.take(0, 2) is not None


def test_message_is_not_staged_if_its_index_entry_is_in_use() -> None:
    memory = PayloadMemory(2, 4 * D)
    assert _try_send(memory, 1, _message(0, 1))
    assert not _try_send(memory, 1, _message(MAX_ENTRIES, 1))
    memory.take(0, 0)
    assert _try_send(memory, 1, _message(MAX_ENTRIES, 1))


def test_payloads_stay_intact_under_random_operations() -> None:
    rng = random.Random(1)
    memory, number = PayloadMemory(4, 4 * D), 0
    queued: dict[int, tuple[int, Message]] = {}
    by_socket: set[int] = set()
    sent: dict[int, deque[Message]] = {receiver: deque() for receiver in (1, 2, 3)}
    for _ in range(20_000):
        receiver = rng.choice([1, 2, 3])
        action = rng.random()
        if action < 0.3:
            template = _message(number, rng.randrange(D), number)
            outgoing = [(to, template._replace(sequence=number + to)) for to in (0, 1, 2) if to]
            number += 3
            memory.stage(0, outgoing, queued)
            queued |= {message.sequence: (to, message) for to, message in outgoing}
        elif action < 0.35:
            queued.clear()
        elif action < 0.7 and queued:
            to, message = queued.pop(rng.choice(list(queued)))  # messages may be sent out of order
            by_socket |= {each.sequence for each in memory.send(to, [message])}
            sent[to].append(message)
        elif sent[receiver]:
            sent[receiver].rotate(rng.randrange(3))
            message = sent[receiver].popleft()
            taken = memory.take(0, message.sequence)
            assert (taken is None) == (message.sequence in by_socket)
            assert taken is None or taken.values.tolist() == message.values.tolist()
    assert by_socket


def _stage_fragment(memory, number, receivers):
    """Send the second half of a new model whose values are ``number``, and return the model's address."""
    (model,) = memory.allocate(0, [D])
    model[:] = number
    model.flags.writeable = False
    for offset, receiver in enumerate(receivers):
        assert _try_send(memory, receiver, _message(number + offset)._replace(values=model[D // 2 :]))
    return model.ctypes.data


def test_receivers_share_a_fragment_until_its_last_view_is_gone() -> None:
    memory = PayloadMemory(3, 4 * D)
    address = _stage_fragment(memory, 10, [1, 2])
    first = memory.take(0, 10).values
    view = memory.take(0, 11).values[:4].reshape(2, 2)
    assert first.ctypes.data == view.ctypes.data == address + 2 * D
    assert not view.flags.writeable
    assert memory.take(0, 10) is None
    del first
    memory.stop_receiving(2)
    assert _stage_fragment(memory, 20, [1]) != address
    assert view.tolist() == [[10, 10], [10, 10]]
    del view
    assert _stage_fragment(memory, 30, [1]) == address


def test_model_that_the_sender_keeps_is_not_overwritten() -> None:
    memory = PayloadMemory(2, 4 * D)
    kept = []
    for number in range(2 * MODELS_PER_NODE):
        kept.append(memory.allocate(0, [D])[0][:1])
        kept[-1][:] = number
    assert np.concatenate(kept).tolist() == list(range(2 * MODELS_PER_NODE))


def test_one_kept_message_does_not_block_later_ones() -> None:
    memory = PayloadMemory(2, 4 * D)
    _stage_fragment(memory, 0, [1])
    kept = memory.take(0, 0)
    addresses = set()
    for number in range(1, 100):
        addresses.add(_stage_fragment(memory, number, [1]))
        assert set(memory.take(0, number).values) == {number}
    assert len(addresses) == 1
    assert not kept.values.any()


@pytest.mark.parametrize("is_limited", [False, True])
def test_large_models_use_shared_memory_unless_addresses_are_limited(monkeypatch, is_limited) -> None:
    monkeypatch.setattr(shared_memory, "is_address_space_limited", lambda: is_limited)
    assert shared_memory.fits_shared_memory(100, 45_000_000) != is_limited
    assert shared_memory.fits_shared_memory(60, 360_000)


@pytest.mark.parametrize("occasion", ["checkpoint", "resume"])
def test_announced_payload_reaches_the_socket_without_a_copy(occasion) -> None:
    memory = PayloadMemory(2, 4 * D)
    with tempfile.TemporaryDirectory() as folder:
        settings = {"job_id": bytes(8), "folder": Path(folder), "max_payload_bytes": 4 * D, "timeout_s": 1}
        with (
            closing(ZmqTransport(node=0, memory=memory, **settings)) as sender,
            closing(ZmqTransport(node=1, memory=memory, **settings)) as receiver,
        ):
            message = _message(0, value=2.5)
            message.values.flags.writeable = False
            if occasion == "checkpoint":
                sender.stage([(1, message)], ())
            sender.send([(1, [message])])
            sender.unstage()
            received = []
            while not receiver.batch_numbers.has_received([(0, sender.batch_numbers.sent[0][1])]):
                assert receiver.inbox.poll(30_000)
                received += receiver.receive_now()
    assert [each.values.tolist() for each in received] == [[2.5] * D]
    assert isinstance(received[0].values.base, mmap.mmap)
