"""Tests of emulated time against hand-computed values, with the whole stack in one process."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.errors import Deadlock, RunFailed
from decentral.messages import ANY_TAG, Kind, Message, Role
from decentral.node.communicator import Communicator
from decentral.node.payload_buffers import SendBuffer
from tests.support.scripted_nodes import (
    InlineEmulation,
    count_message_outcomes,
    make_outgoing,
    message,
    network,
    train,
)

SHUFFLE_SEEDS = [None, 1, 2, 3]
in_shuffled_orders = pytest.mark.parametrize("shuffle_seed", SHUFFLE_SEEDS)


def content(messages: list[Message]) -> list[tuple[int, int, float]]:
    return [(one.sender, one.round, float(one.values[0])) for one in messages]


def describe_wait() -> str:
    return "whatever the test waits for"


def compute_only(duration_ns: int) -> Callable[[Communicator], None]:
    """Return a node function that computes for ``duration_ns`` and does nothing else."""

    def body(communicator: Communicator) -> None:
        communicator.compute(train, duration_ns)

    return body


# Time


def test_compute_advances_the_clock_and_evaluation_does_not() -> None:
    job = InlineEmulation(network(1))
    times: list[int] = []

    def body(communicator: Communicator) -> None:
        result, messages = communicator.compute(lambda poll: "result", 700)
        assert (result, messages) == ("result", [])
        times.append(communicator.now_ns())
        with communicator.paused():
            communicator.observe(message(0))
        times.append(communicator.now_ns())
        communicator.compute(train, 300)
        times.append(communicator.now_ns())

    job.run(body)
    assert times == [700, 700, 1000]
    assert len(job.observed) == 1


@in_shuffled_orders
def test_flush_every_round_gives_hand_computed_arrival_times(shuffle_seed: int | None) -> None:
    """As in DivShare, each round of 100 ns enqueues 4 fragments of 40 ns each. The latency is 5 ns.

    The first two fragments of round 1 are sent by 140 and 180. The third is in progress during the flush at
    200 and is sent by 220, and the fourth is dropped. Two fragments of round 2 are sent by 260 and 300. The
    flush at 300 comes before the second transfer ends, and drops the rest. All fragments of round 3 are sent,
    by 340, 380, 420 and 460.
    """
    job = InlineEmulation(network(2, latency_ns=5), shuffle_seed=shuffle_seed)
    seen: dict[int, list[float]] = {}

    def sender(communicator: Communicator) -> None:
        for t in range(1, 4):
            communicator.compute(train, 100)
            fragments = [make_outgoing(1, 40, sender=0, round_=t, k=k, value=10 * t + k) for k in range(4)]
            communicator.put(fragments, role=Role.LATEST, queue="flush")
            communicator.collect(100 if t < 3 else 0)
        communicator.compute(train, 100)
        assert communicator.totals == (7, 280, 3, 120)
        communicator.compute(train, 100)

    def receiver(communicator: Communicator) -> None:
        for at_ns in (144, 145, 224, 225, 305, 344, 345, 465, 500):
            _, received = communicator.compute(train, at_ns - communicator.now_ns())
            seen[at_ns] = [value for _, _, value in content(received)]

    job.run(sender, receiver)
    assert seen == {
        144: [],
        145: [10],
        224: [11],
        225: [12],
        305: [20, 21],
        344: [],
        345: [30],
        465: [31, 32, 33],
        500: [],
    }
    assert job.communicators[0].totals == (9, 360, 3, 120)
    assert job.links.busy_ns[0] == 360
    assert count_message_outcomes(job.links)["dropped_flush"] == 3


@pytest.mark.parametrize(
    ("latency_ns", "until_ns", "count", "expected_result"),
    [
        # A waiting node is woken by the message or by its deadline.
        (0, INFINITE_NS, 1, (110, 1)),
        (5, INFINITE_NS, 1, (115, 1)),
        (5, 114, 1, (114, 0)),
        (5, 115, 1, (115, 1)),
        (5, 200, 1, (115, 1)),
        # A node that polls at time t gets the transfers with end < t and end + latency <= t.
        (0, 110, 0, (110, 0)),
        (0, 111, 0, (111, 1)),
        (5, 114, 0, (114, 0)),
        (5, 115, 0, (115, 1)),
    ],
)
def test_wait_ends_at_the_arrival_or_the_deadline(
    latency_ns: int, until_ns: int, count: int, expected_result: tuple[int, int]
) -> None:
    """The transfer of 100 bytes starts at 10 and ends at 110."""
    job = InlineEmulation(network(2, latency_ns=latency_ns))

    def sender(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 100, sender=0)], role=Role.LATEST, at_ns=10)
        communicator.compute(train, 500)

    def receiver(communicator: Communicator) -> None:
        received = communicator.wait(
            tag=ANY_TAG, count=count, until_ns=until_ns, lookahead_ns=0, describe=describe_wait
        )
        assert (communicator.now_ns(), len(received)) == expected_result

    job.run(sender, receiver)
    assert job.timekeeper.now_ns == 500


@given(
    st.integers(2, 5).flatmap(
        lambda n: st.tuples(
            st.just(n),
            st.integers(1, n - 1),
            st.lists(st.lists(st.integers(1, 300), min_size=n, max_size=n), min_size=1, max_size=5),
            st.integers(1, 15),
            st.sampled_from([0, 7, 100]),
        )
    ),
    st.integers(0, 1000),
)
def test_synchronous_round_times_match_their_recurrence(
    case: tuple[int, int, list[list[int]], int, int], shuffle_seed: int
) -> None:
    """A node ends a round when it has computed and the messages of all its sources have arrived.

    Each node sends ``degree`` messages of ``4 * size`` bytes. The m-th transfer ends ``4 * m * size`` ns
    after the send queue becomes free.
    """
    n, degree, computes, size, latency = case
    ends, free = [[0] * n], [0] * n
    for compute in computes:
        ready = [ends[-1][i] + compute[i] for i in range(n)]
        arrived = list(ready)
        for i in range(n):
            free[i] = max(free[i], ready[i])
            for m in range(1, degree + 1):
                free[i] += 4 * size
                j = (i + m) % n
                arrived[j] = max(arrived[j], free[i] + latency)
        ends.append(arrived)
    job = InlineEmulation(network(n, latency_ns=latency), eager=True, shuffle_seed=shuffle_seed)
    actual_ends: list[list[int]] = [[0] for _ in range(n)]

    def node(i: int) -> Callable[[Communicator], None]:
        def body(communicator: Communicator) -> None:
            received_per_round: Counter[int] = Counter()
            for t, compute in enumerate(computes):
                received_per_round.update(one.round for one in communicator.compute(train, compute[i])[1])
                outgoing = [
                    make_outgoing((i + m) % n, 4 * size, sender=i, round_=t, k=m)
                    for m in range(1, degree + 1)
                ]
                communicator.put(outgoing, role=Role.KEEP)
                until_ns = INFINITE_NS if received_per_round[t] < degree else 0
                next_compute_ns = computes[t + 1][i] if t + 1 < len(computes) else 0
                received = communicator.wait(
                    tag=t,
                    count=degree - received_per_round[t],
                    until_ns=until_ns,
                    lookahead_ns=next_compute_ns,
                    describe=describe_wait,
                )
                received_per_round.update(one.round for one in received)
                actual_ends[i].append(communicator.now_ns())

        return body

    job.run(*map(node, range(n)), drop=False)
    assert actual_ends == [list(times) for times in zip(*ends, strict=True)]
    assert count_message_outcomes(job.links)["delivered"] == n * degree * len(computes)


def test_newer_messages_replace_older_ones_until_they_are_taken() -> None:
    """Two of five messages arrive by 30. Fragments alternate, so the fifth message replaces the third."""
    job = InlineEmulation(network(2))

    def sender(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 12, sender=0, k=k % 2) for k in range(5)], role=Role.LATEST)
        communicator.compute(train, 100)

    def receiver(communicator: Communicator) -> None:
        for until_ns, count in ((30, 2), (100, 3)):
            received = communicator.wait(
                tag=ANY_TAG, count=0, until_ns=until_ns, lookahead_ns=0, describe=describe_wait
            )
            assert len(received) == count

    job.run(sender, receiver)
    assert (
        count_message_outcomes(job.links)["replaced"],
        count_message_outcomes(job.links)["delivered"],
    ) == (1, 4)


def test_wait_without_messages_ends_at_its_deadline() -> None:
    job = InlineEmulation(network(2))

    def impatient(communicator: Communicator) -> None:
        assert (
            communicator.wait(tag=ANY_TAG, count=1, until_ns=50, lookahead_ns=0, describe=describe_wait) == []
        )
        assert communicator.now_ns() == 50
        assert (
            communicator.wait(tag=ANY_TAG, count=1, until_ns=20, lookahead_ns=0, describe=describe_wait) == []
        )
        assert communicator.now_ns() == 50, "a wait with a past deadline ends immediately"

    job.run(impatient, compute_only(10))


# Requests


@in_shuffled_orders
def test_request_during_training_is_served_from_the_current_model(shuffle_seed: int | None) -> None:
    """The request is sent at 100 and arrives at 150, and the reply arrives at 200.

    Both have 40 bytes, and the latency is 10. The passive node computes from 60 to 1000.
    """
    job = InlineEmulation(network(2, latency_ns=10), shuffle_seed=shuffle_seed)
    model = [1.0]
    replies: list[tuple[int, float]] = []

    def serve(requester: int, request: Message | None) -> Message:
        assert request is not None
        assert (requester, request.sender, request.kind) == (0, 0, Kind.REQUEST)
        model[0] += float(request.values[0])
        return message(1, size=10, value=model[0])._replace(kind=Kind.REPLY)

    def passive(communicator: Communicator) -> None:
        communicator.serve(serve)
        communicator.compute(train, 60)
        model[0] *= 10
        communicator.compute(train, 940)
        model[0] *= 100

    def active(communicator: Communicator) -> None:
        communicator.compute(train, 100)
        request = message(0, size=10, value=5.0)._replace(kind=Kind.REQUEST)
        tag = communicator.request(1, request)
        (reply,) = communicator.wait(
            tag=tag, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait
        )
        replies.append((communicator.now_ns(), float(reply.values[0])))
        assert reply.kind is Kind.REPLY

    job.run(active, passive)
    assert replies == [(200, 15.0)]
    assert model == [1500.0]
    assert job.communicators[1].now_ns() == 1000


@pytest.mark.parametrize(("latency_ns", "queued", "answered_ns"), [(0, 0, 180), (10, 300, 350)])
def test_reply_queues_behind_earlier_messages(latency_ns: int, queued: int, answered_ns: int) -> None:
    """A 40-byte request is sent at 100. The reply has to wait for the ``queued`` bytes ahead of it."""
    job = InlineEmulation(network(3, latency_ns=latency_ns))

    def passive(communicator: Communicator) -> None:
        communicator.serve(lambda requester, request: message(1, size=10)._replace(kind=Kind.REPLY))
        communicator.put([make_outgoing(2, queued, sender=1)], role=Role.LATEST)
        communicator.compute(train, 1000)

    def active(communicator: Communicator) -> None:
        communicator.compute(train, 100)
        tag = communicator.request(1, message(0, size=10)._replace(kind=Kind.REQUEST))
        communicator.wait(tag=tag, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait)
        assert communicator.now_ns() == answered_ns

    job.run(active, passive, compute_only(10))


@in_shuffled_orders
def test_requests_are_served_in_order_also_after_leaving(shuffle_seed: int | None) -> None:
    job = InlineEmulation(network(3, latency_ns=10), shuffle_seed=shuffle_seed)
    order: list[tuple[int, float]] = []

    def serve(requester: int, request: Message | None) -> Message:
        assert request is not None
        order.append((requester, float(request.values[0])))
        return message(2)._replace(kind=Kind.REPLY)

    def passive(communicator: Communicator) -> None:
        communicator.serve(serve)
        communicator.compute(train, 5)

    def active(me: int, step: int) -> Callable[[Communicator], None]:
        def body(communicator: Communicator) -> None:
            for t in range(4):
                communicator.compute(train, step)
                tag = communicator.request(2, message(me, t, value=t)._replace(kind=Kind.REQUEST))
                assert communicator.wait(
                    tag=tag, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait
                )

        return body

    job.run(active(0, 100), active(1, 235), passive)
    # A round lasts 100 + 4 + 10 + 4 + 10 = 128 on node 0, and 263 on node 1. Each request arrives 14 before
    # the end of its round.
    arrivals = sorted([(128 * t + 114, 0, t) for t in range(4)] + [(263 * t + 249, 1, t) for t in range(4)])
    assert order == [(node, float(t)) for _, node, t in arrivals]
    assert job.communicators[2].now_ns() == job.timekeeper.now_ns == 263 * 4


@pytest.mark.parametrize("abort", [False, True])
@in_shuffled_orders
def test_flush_keeps_requests_and_replies(abort: bool, shuffle_seed: int | None) -> None:
    """A node waits for each request and reply, and each takes longer than the time between two flushes."""
    replies: list[Message] = []

    def node(me: int) -> Callable[[Communicator], None]:
        def body(communicator: Communicator) -> None:
            communicator.serve(lambda requester, request: message(me, size=8)._replace(kind=Kind.REPLY))
            communicator.put([make_outgoing(1 - me, 32, sender=me)], role=Role.LATEST)
            communicator.request(1 - me, message(me, size=8)._replace(kind=Kind.REQUEST))
            for t in range(12):
                _, arrived = communicator.compute(train, 100)
                replies.extend(each for each in arrived if each.kind is Kind.REPLY)
                new = [make_outgoing(1 - me, 32, sender=me, round_=t, k=k) for k in range(4)]
                communicator.put(new, role=Role.LATEST, queue="flush")

        return body

    InlineEmulation(network(2, up=0.2, abort_on_flush=abort), shuffle_seed=shuffle_seed).run(node(0), node(1))
    assert sorted(each.sender for each in replies) == [0, 1]


def test_request_to_a_node_without_a_handler_is_an_error() -> None:
    job = InlineEmulation(network(2))

    def requesting(communicator: Communicator) -> None:
        tag = communicator.request(1, message(0)._replace(kind=Kind.REQUEST))
        communicator.wait(tag=tag, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait)

    with pytest.raises(RunFailed, match="node 1 received a request from node 0, but"):
        job.run(requesting, compute_only(50))


@in_shuffled_orders
def test_serving_a_request_keeps_earlier_messages(shuffle_seed: int | None) -> None:
    """Serving consumes only the request. The earlier message stays until the node receives it."""
    job = InlineEmulation(network(2, latency_ns=10), shuffle_seed=shuffle_seed)
    received: list[tuple[int, int, float]] = []

    def passive(communicator: Communicator) -> None:
        communicator.serve(lambda requester, request: message(1)._replace(kind=Kind.REPLY))
        _, arrived = communicator.compute(train, 1000)
        received.extend(content(arrived))

    def active(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 40, sender=0, value=7.0)], role=Role.LATEST)
        tag = communicator.request(1, message(0)._replace(kind=Kind.REQUEST))
        communicator.wait(tag=tag, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait)

    job.run(active, passive)
    assert received == [(0, 0, 7.0)]


@in_shuffled_orders
def test_ping_is_delivered_and_gets_a_reply(shuffle_seed: int | None) -> None:
    job = InlineEmulation(network(2), shuffle_seed=shuffle_seed)
    received: list[tuple[int, int, float]] = []

    def pinged(communicator: Communicator) -> None:
        communicator.serve(lambda requester, request: message(1, size=10, value=9.0))
        _, arrived = communicator.compute(train, 100)
        assert content(arrived) == [(0, 0, 3.0)]

    def pinging(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 40, sender=0, value=3.0)], role=Role.PING)
        received.extend(
            content(
                communicator.wait(tag=ANY_TAG, count=1, until_ns=500, lookahead_ns=0, describe=describe_wait)
            )
        )
        assert communicator.now_ns() == 40 + 40

    job.run(pinging, pinged)
    assert received == [(1, 0, 9.0)]


# Invalid use


def assert_run_fails(body: Callable[[Communicator], None], text: str) -> None:
    with pytest.raises(RunFailed, match=text):
        InlineEmulation(network(2)).run(body, compute_only(1000))


def test_sending_after_receiving_without_training_is_an_error() -> None:
    def body(communicator: Communicator) -> None:
        communicator.compute(train, 10)
        communicator.collect(90)
        communicator.put([make_outgoing(1, 40, sender=0)], role=Role.LATEST)

    assert_run_fails(body, r"node 0 enqueues messages at 0.000000 s, .* must train first")


def test_receiving_twice_without_training_is_an_error() -> None:
    def body(communicator: Communicator) -> None:
        communicator.compute(train, 10)
        communicator.collect(90)
        communicator.collect(90)

    assert_run_fails(body, r"node 0 receives messages or trains at .* must train first")


def test_enqueuing_out_of_time_order_is_an_error() -> None:
    def body(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 40, sender=0)], role=Role.LATEST, at_ns=50)
        communicator.put([make_outgoing(1, 40, sender=0)], role=Role.LATEST)

    assert_run_fails(body, "in order of time")
    assert_run_fails(lambda communicator: communicator.put([], role=Role.LATEST, at_ns=-1), "node 0 enqueues")


@in_shuffled_orders
def test_messages_scheduled_during_training_are_sent_on_time(shuffle_seed: int | None) -> None:
    job = InlineEmulation(network(2), shuffle_seed=shuffle_seed)

    def ticking(communicator: Communicator) -> None:
        for at_ns in (30, 60):
            communicator.put([make_outgoing(1, 20, sender=0, value=at_ns)], role=Role.LATEST, at_ns=at_ns)
        communicator.compute(train, 100)

    def receiver(communicator: Communicator) -> None:
        for at_ns in (50, 80):
            received = communicator.wait(
                tag=ANY_TAG, count=1, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait
            )
            assert (communicator.now_ns(), content(received)) == (at_ns, [(0, 0, at_ns - 20.0)])

    job.run(ticking, receiver)


def test_deadlock_error_lists_what_each_node_waits_for() -> None:
    """A long list of nodes is truncated. The links can still be closed at the time of the last event."""
    job = InlineEmulation(network(24))

    def waits(tag: int, count: int, since_ns: int = 0) -> Callable[[Communicator], None]:
        def body(communicator: Communicator) -> None:
            if since_ns:
                communicator.compute(train, since_ns)
            communicator.wait(
                tag=tag, count=count, until_ns=INFINITE_NS, lookahead_ns=0, describe=describe_wait
            )

        return body

    def sends(communicator: Communicator) -> None:
        communicator.put([make_outgoing(0, 4, sender=23, round_=4)], role=Role.KEEP)
        waits(ANY_TAG, 1, 9)(communicator)

    with pytest.raises(Deadlock) as deadlock:
        job.run(waits(4, 3), waits(ANY_TAG, 1), waits(-7, 1, 1_500_000_000), *[waits(ANY_TAG, 1)] * 20, sends)
    lines = str(deadlock.value).splitlines()
    assert lines[:4] == [
        "deadlock: 24 nodes wait for messages, but no message is being sent",
        "  node 0 waits for 2 more messages of round 4 (since 0.000000 s)",
        "  node 1 waits for 1 more messages (since 0.000000 s)",
        "  node 2 waits for the answer to its request (since 1.500000 s)",
    ]
    assert lines[21] == "  and 4 more"
    assert job.timekeeper.now_ns == 1_500_000_000
    job.links.close(job.timekeeper.now_ns)


@pytest.mark.parametrize("drop", [False, True])
@pytest.mark.parametrize("latency_ns", [0, 1, 30])
@pytest.mark.parametrize("end_ns", [99, 100, 101, 129, 130, 131])
def test_job_ends_when_the_last_node_leaves(end_ns: int, latency_ns: int, drop: bool) -> None:
    """Transfers that end or arrive at exactly that time count. Those a nanosecond later do not.

    The second of two 100-byte messages is dropped if its transfer has not started when the sender leaves.
    """
    job = InlineEmulation(network(2, latency_ns=latency_ns))

    def sender(communicator: Communicator) -> None:
        communicator.put([make_outgoing(1, 100, sender=0)] * 2, role=Role.LATEST)
        communicator.compute(train, end_ns)

    job.run(sender, compute_only(1), drop=drop)
    assert job.timekeeper.now_ns == end_ns
    assert job.links.sent[0] == job.communicators[0].totals.sent == (end_ns >= 100)
    total = count_message_outcomes(job.links)
    assert total["delivered"] == (100 + latency_ns <= end_ns)
    assert total["dropped_end"] == (end_ns < 100 + drop)
    assert total["in_flight"] == 2 - total["delivered"] - total["dropped_end"]


def test_no_lower_time_bound_is_set_at_the_time_limit() -> None:
    """The node and the timekeeper both ignore the lookahead, so the node may still enqueue messages."""
    job = InlineEmulation(network(2), limit_ns=10)

    def body(communicator: Communicator) -> None:
        communicator.compute(train, 10)
        communicator.collect(90)
        communicator.put([make_outgoing(1, 4, sender=0)], role=Role.LATEST)

    job.run(body, compute_only(50), drop=False)
    assert count_message_outcomes(job.links)["delivered"] == 1


# Memory use


def count_unsent(payloads: SendBuffer) -> int:
    return len(payloads._entries)


def count_buffered(communicator: Communicator) -> int:
    return sum(map(len, communicator._receive_buffer._held.values()))


BUFFER_CASES = {
    "backlog": (network(3, latency_ns=30, message_loss=0.3), "backlog", 3),
    "newest": (network(3, up=[0.01, 1.0, 1.0], concurrency="all"), "newest", 2),
    "flush": (network(3, latency_ns=30), "flush", 6),
    "flush-all": (network(3, latency_ns=30, concurrency="all", message_loss=0.3), "flush", 6),
    "cut": (network(3, up=[0.1, 1.0, 1.0], abort_on_flush=True, latency_ns=3), "flush", 6),
    "cut-all": (network(3, up=[0.1, 1.0, 1.0], abort_on_flush=True, concurrency="all"), "flush", 6),
}
"""For each case: the network, the queue rule and the number of messages that are enqueued per round.

Three transfers of 32 ns fit into a round of 100 ns, but six do not.
"""


@pytest.mark.slow_repeats
@pytest.mark.parametrize("case", BUFFER_CASES)
@in_shuffled_orders
def test_payloads_are_held_no_longer_than_they_are_needed(case: str, shuffle_seed: int | None) -> None:
    """Node 1 leaves early but is still sent to. In the "cut" cases, node 0 never finishes a transfer."""
    model, queue, count = BUFFER_CASES[case]
    job = InlineEmulation(model, shuffle_seed=shuffle_seed)
    sizes: list[int] = []

    def node(me: int, rounds: int) -> Callable[[Communicator], None]:
        def body(communicator: Communicator) -> None:
            for t in range(rounds):
                communicator.compute(train, 100)
                outgoing = [
                    make_outgoing((me + 1 + k % 2) % 3, 32, sender=me, round_=t, k=k) for k in range(count)
                ]
                communicator.put(outgoing, role=Role.LATEST, queue=queue)
                communicator.collect(100 if t + 1 < rounds else 0)
                kept = (
                    job.timekeeper._event_queue,
                    job.timekeeper._lower_bounds,
                    communicator._send_buffer._entries,
                )
                sizes.append(sum(map(len, kept)) + sum(map(count_buffered, job.communicators)))

        return body

    job.run(node(0, 120), node(1, 3), node(2, 120))
    assert max(sizes) <= 40
    assert count_buffered(job.communicators[1]) == 0, "a node that has left must not buffer payloads"
    assert not any(communicator._pending_answers for communicator in job.communicators)
    assert (count_message_outcomes(job.links)["dropped_abort"] >= 119) == case.startswith("cut")


def test_lost_requests_and_replies_are_released() -> None:
    job = InlineEmulation(network(2, message_loss=0.4))

    def requesting(communicator: Communicator) -> None:
        for t in range(200):
            communicator.compute(train, 10)
            tag = communicator.request(1, message(0, t)._replace(kind=Kind.REQUEST))
            communicator.wait(
                tag=tag, count=1, until_ns=communicator.now_ns() + 20, lookahead_ns=0, describe=describe_wait
            )
            assert count_unsent(communicator._send_buffer) <= 3 + 20
            assert count_unsent(job.communicators[1]._replies) <= 20

    def passive(communicator: Communicator) -> None:
        communicator.serve(lambda requester, request: message(1)._replace(kind=Kind.REPLY))

    job.run(requesting, passive)
    assert count_message_outcomes(job.links)["dropped_loss"] > 50
