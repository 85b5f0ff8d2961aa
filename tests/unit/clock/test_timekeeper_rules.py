"""The timekeeper's rules for the time limit, simultaneous events and the stop at the target.

One byte takes one nanosecond.
"""

from __future__ import annotations

import pytest

from decentral import INFINITE_NS
from decentral.clock.target_stop import StoppingTimekeeper, TargetWatch
from decentral.messages import ANY_TAG, MERGE_ROUND, Role, Served
from decentral.network.links import Links
from decentral.node.timekeeper_protocol import (
    BUSY,
    COMPUTING,
    AdvanceGrant,
    Enqueue,
    ScoreReport,
    Stop,
    TargetReached,
    TransferUpdate,
)
from tests.support.scripted_nodes import (
    count_message_outcomes,
    make_message_info,
    make_timekeeper,
    network,
    request_until,
    request_without_timeout,
)

LIMIT_NS = 100
ANSWER_TAG = -2


def advance(timekeeper, *requests):
    """Pass on ``requests``, and return the resulting control messages."""
    for request in requests:
        timekeeper.request_advance(request)
    return timekeeper.advance()


def grant_times(timekeeper, *requests):
    """Pass on ``requests``, and return the granted time of each node that is woken."""
    messages = advance(timekeeper, *requests)
    return {each.node: each.at_ns for each in messages if isinstance(each, AdvanceGrant)}


def enqueue(at_ns, *items):
    return Enqueue(at_ns, "backlog", list(items))


# The time limit


@pytest.mark.parametrize(
    ("at_ns", "wake_ns", "tag", "count", "expected"),
    [
        pytest.param(0, 99, COMPUTING, 0, True, id="trains until just before the limit"),
        pytest.param(0, 100, COMPUTING, 0, False, id="trains until the limit"),
        pytest.param(0, 101, COMPUTING, 0, False, id="trains beyond the limit"),
        pytest.param(99, 100, 0, 1, True, id="waits for a round since before the limit"),
        pytest.param(100, 100, 0, 1, False, id="waits for a round since the limit"),
        pytest.param(0, 100, 0, 0, False, id="waits for no message"),
        pytest.param(0, 99, ANY_TAG, 1, True, id="listens until just before the limit"),
        pytest.param(0, 100, ANY_TAG, 1, False, id="listens until the limit"),
        pytest.param(0, 100, ANSWER_TAG, 1, False, id="waits for an answer until the limit"),
        pytest.param(0, INFINITE_NS, MERGE_ROUND, 1, False, id="waits for the final averaging"),
    ],
)
def test_job_is_before_the_limit_only_if_every_request_is(at_ns, wake_ns, tag, count, expected):
    for node in (0, 1):
        timekeeper, _ = make_timekeeper(network(2), limit_ns=LIMIT_NS)
        timekeeper.request_advance(request_until(node, at_ns, wake_ns, tag=tag, count=count))
        timekeeper.request_advance(request_until(1 - node, 0, 10))
        assert timekeeper.is_before_limit is expected


def test_job_is_not_before_the_limit_while_a_node_runs_or_has_left():
    timekeeper, _ = make_timekeeper(network(2), limit_ns=LIMIT_NS)
    timekeeper.request_advance(request_until(0, 0, 10))
    assert not timekeeper.is_before_limit
    assert not timekeeper.all_requested
    timekeeper.leave(1, 0, drop=False)
    assert not timekeeper.is_before_limit
    assert timekeeper.all_requested
    assert [timekeeper.has_left(node) for node in (0, 1)] == [False, True]


@pytest.mark.parametrize(("until_ns", "woken_ns"), [(100, 100), (200, 200), (INFINITE_NS, 300)])
def test_later_limit_lets_a_node_listen_until_its_own_deadline(until_ns, woken_ns):
    saved, _ = make_timekeeper(network(2), limit_ns=LIMIT_NS)
    saved.request_advance(request_until(0, 0, LIMIT_NS, tag=ANY_TAG, count=1)._replace(until_ns=until_ns))
    saved.advance()
    saved.request_advance(request_until(1, 0, 10))
    assert saved.is_before_limit
    resumed, _ = make_timekeeper(network(2), limit_ns=300)
    resumed.restore(saved.state())
    resumed.advance()
    assert grant_times(resumed, request_until(1, 10, 1000)) == {0: woken_ns}


@pytest.mark.parametrize("has_started_to_wait", [False, True])
@pytest.mark.parametrize(("tag", "woken_ns"), [(0, 300), (ANY_TAG, 100), (ANSWER_TAG, 100)])
def test_later_limit_extends_only_the_waits_for_a_round(tag, woken_ns, has_started_to_wait):
    saved, _ = make_timekeeper(network(2), limit_ns=LIMIT_NS)
    saved.request_advance(request_until(0, 0, LIMIT_NS, tag=tag, count=1))
    if has_started_to_wait:
        saved.advance()
    resumed, _ = make_timekeeper(network(2), limit_ns=300)
    resumed.restore(saved.state())
    assert grant_times(resumed, request_until(1, 0, 1000)) == {0: woken_ns}


@pytest.mark.parametrize(
    ("granted_ns", "other_ns", "is_woken"),
    [
        (40, 90, True),
        (40, 91, False),
        (99, 100, True),
        (99, 101, False),
        (100, 101, False),
        (101, 102, False),
    ],
)
def test_lookahead_lets_other_nodes_advance_only_before_the_limit(granted_ns, other_ns, is_woken):
    timekeeper, _ = make_timekeeper(network(2), limit_ns=LIMIT_NS)
    requests = request_until(0, 0, granted_ns, lookahead_ns=50), request_until(1, 0, other_ns)
    assert (1 in grant_times(timekeeper, *requests)) is is_woken


# The order of events


def test_busy_node_lets_other_nodes_advance_and_gets_no_grant():
    timekeeper, _ = make_timekeeper(network(2))
    assert grant_times(timekeeper, request_until(1, 0, 50)) == {}
    assert grant_times(timekeeper, request_until(0, 0, 50, tag=BUSY)) == {1: 50}


@pytest.mark.parametrize(("deadline_ns", "arrived"), [(14, []), (15, [(0, 0)])])
def test_message_that_arrives_at_the_deadline_counts(deadline_ns, arrived):
    timekeeper, _ = make_timekeeper(network(2, latency_ns=5))
    sends = request_until(0, 0, 1000, enqueue(0, make_message_info(1, 10, 0)))
    grant = advance(timekeeper, sends, request_until(1, 0, deadline_ns, count=1))[0]
    assert (grant.node, grant.at_ns, grant.arrived) == (1, deadline_ns, arrived)
    assert grant.complete is bool(arrived)


def test_wait_for_a_round_counts_only_the_messages_of_that_round():
    timekeeper, _ = make_timekeeper(network(2))
    items = [make_message_info(1, 10, number, Role.KEEP, tag=tag) for number, tag in enumerate([3, 4, 3, 3])]
    sends = request_until(0, 0, 1000, enqueue(0, *items))
    assert grant_times(timekeeper, sends, request_without_timeout(1, 0, tag=3, count=2)) == {1: 30}
    assert grant_times(timekeeper, request_without_timeout(1, 30, tag=3, count=1)) == {1: 40}


@pytest.mark.parametrize(("tag", "replaced"), [(COMPUTING, 1), (ANY_TAG, 0)])
def test_message_can_be_replaced_after_training_but_not_after_it_was_taken(tag, replaced):
    timekeeper, links = make_timekeeper(network(2))
    sends = request_until(0, 0, 1000, enqueue(0, make_message_info(1, 10, 0), make_message_info(1, 10, 1)))
    advance(timekeeper, sends, request_until(1, 0, 15, tag=tag))
    advance(timekeeper, request_until(1, 15, 50))
    assert count_message_outcomes(links)["replaced"] == replaced


@pytest.mark.parametrize(
    ("eager", "staged", "pushed"), [(False, False, True), (False, True, False), (True, False, False)]
)
def test_sender_is_asked_for_a_payload_only_if_the_receiver_lacks_it(eager, staged, pushed):
    timekeeper, _ = make_timekeeper(network(2), eager=eager)
    timekeeper.stages_all = [staged] * len(timekeeper.stages_all)
    sends = request_until(0, 0, 1000, enqueue(0, make_message_info(1, 10, 0)))
    _, *updates = advance(timekeeper, sends, request_without_timeout(1, 0))
    assert updates == ([TransferUpdate(0, [], [0])] if pushed else [])


def test_answer_is_requested_even_from_an_eager_node_with_staged_payloads():
    timekeeper, _ = make_timekeeper(network(2), eager=True)
    timekeeper.stages_all = [True] * len(timekeeper.stages_all)
    asks = request_without_timeout(0, 0, enqueue(0, make_message_info(1, 10, 0, Role.REQUEST)), tag=-2)
    grant, update = advance(timekeeper, asks, request_until(1, 0, 1000))
    assert (grant.node, grant.at_ns, grant.arrived) == (0, 20, [(1, -1)])
    assert update == TransferUpdate(1, [Served(0, 0, -1, False)], [-1])


@pytest.mark.parametrize(("drop", "end_ns", "delivered"), [(False, 30, 3), (False, 29, 2), (True, 30, 1)])
def test_queue_of_a_finished_node_is_sent_until_the_job_ends(drop, end_ns, delivered):
    timekeeper, links = make_timekeeper(network(2))
    items = [make_message_info(1, 10, number, Role.KEEP) for number in range(3)]
    advance(timekeeper, request_until(0, 0, 5, enqueue(0, *items)), request_until(1, 0, 5))
    timekeeper.leave(1, end_ns, drop=False)
    timekeeper.leave(0, 5, drop=drop)
    assert [(type(each), each.at_ns) for each in timekeeper.advance()] == [(Stop, end_ns)] * 2
    assert count_message_outcomes(links)["delivered"] == delivered
    assert timekeeper.complete


# The stop at the target


def make_stopping_timekeeper(nodes, server=None):
    watch = TargetWatch([0], 0.5, higher_is_better=True)
    return StoppingTimekeeper(Links(network(nodes)), watch, server=server, eager=[True] * nodes)


def summarize(messages):
    return [(type(each), each.node, each.at_ns) for each in messages]


def test_each_node_learns_of_the_stop_once_and_does_not_wait_for_messages():
    """Node 0 reports at 30 that it met the target at 20. Node 1 already waits, and node 2 waits from 40."""
    timekeeper = make_stopping_timekeeper(3)
    timekeeper.report_scores(ScoreReport(0, 30, 30, [(0, 0.1), (20, 0.5)], None))
    requests = request_until(0, 0, 50), request_without_timeout(1, 0), request_without_timeout(2, 40)
    assert summarize(advance(timekeeper, *requests)) == [(TargetReached, 1, 20), (AdvanceGrant, 1, 30)]
    assert summarize(advance(timekeeper, request_until(1, 30, 30))) == [(AdvanceGrant, 1, 30)]
    timekeeper.leave(1, 30, drop=False)
    assert summarize(timekeeper.advance()) == [(TargetReached, 2, 20), (AdvanceGrant, 2, 40)]


def test_lookahead_does_not_apply_after_the_stop():
    timekeeper = make_stopping_timekeeper(2)
    timekeeper.report_scores(ScoreReport(0, 10, 10, [(0, 0.9)], None))
    requests = request_until(0, 0, 20, lookahead_ns=100), request_until(1, 0, 21)
    assert grant_times(timekeeper, *requests) == {0: 20}


@pytest.mark.parametrize(("leaving", "expected"), [(2, [(TargetReached, 0, INFINITE_NS)]), (1, [])])
def test_job_stops_when_its_server_has_finished(leaving, expected):
    timekeeper = make_stopping_timekeeper(3, server=2)
    timekeeper.leave(leaving, 30, drop=leaving == 1)
    messages = advance(timekeeper, request_until(0, 0, 40), request_until(3 - leaving, 0, 50))
    assert summarize(messages) == [*expected, (AdvanceGrant, 0, 40)]


def test_lost_node_does_not_keep_the_others_from_stopping():
    watch = TargetWatch([0, 1], 0.5, higher_is_better=True)
    timekeeper = StoppingTimekeeper(Links(network(2)), watch, eager=[True] * 2)
    timekeeper.lose(1)
    timekeeper.report_scores(ScoreReport(0, 10, 10, [(0, 0.9)], None))
    assert TargetReached(0, 0) in advance(timekeeper, request_until(0, 0, 20))


def test_target_is_not_reported_once_all_nodes_have_finished():
    watch = TargetWatch([0], 0.5, higher_is_better=True)
    assert watch.add(ScoreReport(0, 0, INFINITE_NS, [(0, 0.9)], None)) is None
