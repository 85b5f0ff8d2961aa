"""Tests that the send and receive queues account for every message under any order of operations."""

from __future__ import annotations

from collections import Counter

import numpy as np
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from decentral.errors import RunFailed
from decentral.messages import Message, Role
from decentral.node.communicator import Communicator
from decentral.node.queues import Counters, InQueue, Key, OutQueue
from tests.support.scripted_nodes import InlineEmulation, network

SENDERS = st.integers(0, 1)
FRAGMENTS = st.integers(0, 1)
ROUNDS = st.integers(0, 4)


def message(sender: int = 0, round_: int = 0, fragment: int = 0, size: int = 1) -> Message:
    return Message(sender, round_, fragment, np.zeros(size, dtype=np.float32), b"mapmapma")


def test_out_queue_counts_enqueued_messages_and_bytes() -> None:
    traffic = Counters()
    communicator = InlineEmulation(network(2)).communicators[0]
    queue = OutQueue(communicator, traffic, node=0, n=100)
    queue.put([(1, message(0, size=3)), (1, message(0, size=2))], role=Role.KEEP)
    queue.count([(1, message(0, size=5))])
    assert (traffic.made, traffic.made_bytes) == (3, 40)


class InQueueMachine(RuleBasedStateMachine):
    """Compares ``InQueue`` with a reference list and checks that every received message is counted."""

    keep_rounds: bool

    def __init__(self) -> None:
        super().__init__()
        self.traffic = Counters()
        self.queue = InQueue(self.traffic, keep_rounds=self.keep_rounds)
        self.model: list[Message] = []
        self.expected = Counters()

    def take(self, taken: list[Message], expected: list[Message]) -> None:
        """Assert that ``taken`` is ``expected`` sorted by sender and fragment, and update the reference."""
        assert list(map(id, taken)) == list(map(id, sorted(expected, key=key_of)))
        self.expected.aggregated += len(expected)
        self.model = [item for item in self.model if all(item is not each for each in expected)]

    @rule()
    def discard(self) -> None:
        self.queue.discard()
        self.expected.discarded += len(self.model)
        self.model = []

    @invariant()
    def every_received_message_is_counted(self) -> None:
        traffic = self.traffic
        assert traffic == self.expected
        assert self.queue.held == len(self.model)
        used = traffic.aggregated + traffic.replaced + traffic.discarded
        assert traffic.received == used + self.queue.held


def key_of(item: Message) -> Key:
    return item.sender, item.fragment


class RoundsMachine(InQueueMachine):
    """The queue of a synchronous algorithm, which keeps rounds apart and replaces no message."""

    keep_rounds = True

    def of_round(self, round_: int) -> list[Message]:
        return [item for item in self.model if item.round == round_]

    @rule(sender=SENDERS, round_=ROUNDS, fragment=FRAGMENTS)
    def put(self, sender: int, round_: int, fragment: int) -> None:
        item = message(sender, round_, fragment)
        self.queue.put(item)
        self.model.append(item)
        self.expected.received += 1

    @rule(round_=ROUNDS)
    def take_round(self, round_: int) -> None:
        assert self.queue.arrived(round_) == len(self.of_round(round_))
        self.take(self.queue.take_round(round_), self.of_round(round_))

    @rule(round_=ROUNDS, keys=st.lists(st.tuples(SENDERS, FRAGMENTS), max_size=8))
    def look_for_missing(self, round_: int, keys: list[Key]) -> None:
        present = Counter(map(key_of, self.of_round(round_)))
        assert self.queue.missing(round_, Counter(keys)) == Counter(keys) - present

    @rule()
    def newest_is_refused(self) -> None:
        with pytest.raises(RunFailed, match="synchronous = True"):
            self.queue.take_latest()


class LatestMachine(InQueueMachine):
    """The queue of an asynchronous algorithm, which keeps the newest message per (sender, fragment)."""

    keep_rounds = False

    @rule(sender=SENDERS, round_=ROUNDS, fragment=FRAGMENTS)
    def put(self, sender: int, round_: int, fragment: int) -> None:
        item = message(sender, round_, fragment)
        self.queue.put(item)
        self.expected.received += 1
        # Of two messages from the same round, the later arrival counts as newer.
        old = [each for each in self.model if key_of(each) == key_of(item)]
        self.expected.replaced += len(old)
        if not old or old[0].round <= round_:
            self.model = [each for each in self.model if key_of(each) != key_of(item)] + [item]

    @rule()
    def take_all(self) -> None:
        with pytest.raises(RunFailed, match="keeps_rounds"):
            self.queue.take_round(0)
        self.take(self.queue.take_latest(), self.model)


QUICK = settings(max_examples=40, stateful_step_count=30)
TestRounds = RoundsMachine.TestCase
TestRounds.settings = QUICK
TestLatest = LatestMachine.TestCase
TestLatest.settings = QUICK


def test_take_latest_fetches_arrived_messages_first() -> None:
    """An asynchronous node fetches messages when it reads its queue, and not earlier."""
    arrived = [message(1, 0), message(1, 1), message(2, 0)]
    fetched: list[int] = []

    def fetch(then_steps: int | None) -> None:
        fetched.append(len(arrived))
        while arrived:
            queue.put(arrived.pop(0))

    queue = InQueue(Counters(), keep_rounds=False, fetch=fetch)
    assert queue.held == 0
    assert [(item.sender, item.round) for item in queue.take_latest()] == [(1, 1), (2, 0)]
    arrived.append(message(3, 4))
    assert [item.sender for item in queue.take_latest()] == [3]
    assert fetched == [3, 1]


@pytest.mark.parametrize("destination", [-1, 2, 99])
def test_invalid_destination_is_refused(destination: int) -> None:
    """The destination is out of range or the sender itself. The emulated network never sees the message."""
    queue = OutQueue(Communicator(node=2, client=InlineEmulation, eager=False), Counters(), node=2, n=8)  # type: ignore[arg-type]
    with pytest.raises(RunFailed, match=f"node 2 sends to node {destination}, .* from 0 to 7"):
        queue.extend([(destination, message())])


def test_a_forwarded_message_is_refused():
    queue = OutQueue(Communicator(node=2, client=None, eager=False), Counters(), node=2, n=8)
    received = Message(5, 0, 0, np.zeros(4, np.float32), bytes(8))
    with pytest.raises(RunFailed, match=r"Node 2 forwards a message of node 5.*node\.model_message"):
        queue.put([(1, received)])
