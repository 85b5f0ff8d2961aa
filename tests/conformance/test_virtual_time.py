"""Results in emulated time do not depend on the order in which nodes run or messages really arrive."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.errors import Deadlock
from decentral.messages import ANY_TAG, Kind, Message, QueueRule, Role
from decentral.network.model import NetworkModel
from decentral.node.communicator import Communicator
from tests.support.scripted_nodes import (
    InlineEmulation,
    message,
    network,
    train,
)


@dataclass(frozen=True)
class Round:
    """The script for one local round of a node.

    Attributes:
        compute_ns: the emulated compute time.
        out: the messages to enqueue after computing, as (offset of the receiver's ID, bytes, is a ping).
        queue: the rule for messages that are still queued.
        then: the next action: ``collect`` messages, wait for ``any`` message, or ``ask`` the next node.
        patience_ns: the timeout of that wait, or None to wait indefinitely.
    """

    compute_ns: int
    out: tuple[tuple[int, int, bool], ...]
    queue: QueueRule
    then: str
    patience_ns: int | None


@dataclass(frozen=True)
class Case:
    """A network and a script of rounds for each node."""

    model: NetworkModel
    rounds: tuple[tuple[Round, ...], ...]
    drop: bool
    limit_ns: int


def rounds(n: int) -> st.SearchStrategy[Round]:
    return st.builds(
        Round,
        compute_ns=st.integers(1, 120),
        out=st.lists(st.tuples(st.integers(1, n - 1), st.integers(0, 25), st.booleans()), max_size=4).map(
            lambda out: tuple((to, 4 * size, ping) for to, size, ping in out)
        ),
        queue=st.sampled_from(get_args(QueueRule)),
        then=st.sampled_from(["collect", "collect", "any", "ask"]),
        patience_ns=st.one_of(st.none(), st.integers(0, 400), st.integers(100, 400)),
    )


@st.composite
def cases(draw: st.DrawFn) -> Case:
    n = draw(st.integers(2, 4))
    model = network(
        n,
        latency_ns=draw(st.sampled_from([0, 1, 30])),
        up=draw(st.lists(st.sampled_from([1.0, 0.4]), min_size=n, max_size=n)),
        jitter_ms=draw(st.sampled_from([0, 0, 2e-5])),
        message_loss=draw(st.sampled_from([0.0, 0.0, 0.3])),
        concurrency=draw(st.sampled_from([1, 1, 2, "all"])),
        contention=draw(st.sampled_from(["uplink", "both"])),
        abort_on_flush=draw(st.booleans()),
        overhead_ms=draw(st.sampled_from([0, 3e-6])),
        tcp=draw(st.sampled_from([False, False, True])),
    )
    plans = st.lists(rounds(n), min_size=1, max_size=5).map(tuple)
    plan = draw(st.tuples(*[plans] * n))
    return Case(model, plan, draw(st.booleans()), draw(st.sampled_from([INFINITE_NS, 250])))


class HashingNode:
    """A scripted node whose state is an order-sensitive hash of all its events.

    It also checks that each payload belongs to the message that it arrives with.
    """

    def __init__(self, case: Case, node: int) -> None:
        self.case = case
        self.node = node
        self.state = node
        self.log: list[tuple[Any, ...]] = []
        self.sequence = 0
        self.taken: set[tuple[int, int]] = set()

    def update_hash(self, *by: int) -> None:
        for each in by:
            self.state = (31 * self.state + each + 1) % 100_003

    def make_message(self, k: int, size: int, kind: Kind = Kind.FRAGMENT) -> Message:
        one = message(self.node, 0, k, size, float(self.sequence))
        self.sequence += 1
        return one._replace(kind=kind, age=self.state)

    def serve(self, requester: int, request: Message | None) -> Message:
        if request is not None:
            assert (request.sender, request.kind) == (requester, Kind.REQUEST)
            self.update_hash(requester, request.age)
        reply = message(self.node, 0, 0, 6)
        return reply._replace(kind=Kind.FRAGMENT if request is None else Kind.REPLY, age=self.state)

    def take(self, messages: list[Message]) -> None:
        for one in messages:
            assert one.sequence < 0 or (one.values == one.sequence).all()
            assert (one.sender, one.sequence) not in self.taken
            self.taken.add((one.sender, one.sequence))
            self.update_hash(one.sender, one.sequence % 1000, one.age)

    def __call__(self, communicator: Communicator) -> None:
        n, plan = self.case.model.n, self.case.rounds[self.node]
        communicator.serve(self.serve)
        communicator.declare_answer(message(self.node, 0, 0, 6), reads_model=False)
        for t, each in enumerate(plan):
            if communicator.now_ns() >= self.case.limit_ns:
                break
            left_ns = self.case.limit_ns - communicator.now_ns()  # No node computes beyond the limit.
            self.take(communicator.compute(train, min(each.compute_ns, left_ns))[1])
            for queue, role in ((each.queue, Role.LATEST), ("backlog", Role.PING)):
                out = [
                    ((self.node + on) % n, self.make_message(k, size // 4))
                    for k, (on, size, ping) in enumerate(each.out)
                    if ping == (role is Role.PING)
                ]
                communicator.put(out, role=role, queue=queue)
            then = plan[t + 1].compute_ns if t + 1 < len(plan) else 0
            if each.then == "collect":
                self.take(communicator.collect(then))
            else:
                tag = ANY_TAG
                if each.then == "ask":
                    tag = communicator.request((self.node + 1) % n, self.make_message(0, 6, Kind.REQUEST))
                until_ns = (
                    INFINITE_NS if each.patience_ns is None else communicator.now_ns() + each.patience_ns
                )
                self.take(
                    communicator.wait(
                        tag=tag, count=1, until_ns=until_ns, lookahead_ns=then, describe=lambda: "anything"
                    )
                )
            self.update_hash(t)
            self.log.append((communicator.now_ns(), self.state, communicator.totals))


def run_case(case: Case, shuffle_seed: int | None) -> tuple[list[Any], str | None, Any]:
    """Run ``case`` in one scheduling order, and return the node histories, any deadlock, and the totals."""
    emulation = InlineEmulation(case.model, limit_ns=case.limit_ns, shuffle_seed=shuffle_seed)
    nodes = [HashingNode(case, node) for node in range(case.model.n)]
    deadlock = None
    try:
        emulation.run(*nodes, drop=case.drop)
    except Deadlock as error:
        deadlock = str(error)
    emulation.links.close(emulation.timekeeper.now_ns)
    states = [(node.log, None if deadlock else node.state) for node in nodes]
    totals = None if deadlock else [communicator.totals for communicator in emulation.communicators]
    return (
        states,
        deadlock,
        (
            totals,
            emulation.timekeeper.now_ns,
            list(emulation.links.ledger.log_events(emulation.links.messages_in_flight())),
        ),
    )


@pytest.mark.slow
@given(cases(), st.integers(0, 1000))
@settings(max_examples=100)
def test_node_histories_do_not_depend_on_scheduling_order(case: Case, seed: int) -> None:
    expected = run_case(case, None)
    for shuffle_seed in (seed, seed + 1):
        assert run_case(case, shuffle_seed) == expected
