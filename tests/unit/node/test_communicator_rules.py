"""The communicator's rules for the time limit, for its buffers, and for the reports of the node's metric."""

from __future__ import annotations

import math
from unittest.mock import Mock

import pytest

from decentral import INFINITE_NS
from decentral.errors import RunFailed
from decentral.messages import Kind, Role, Totals
from decentral.node.communicator import Communicator, FailedPeers
from decentral.node.payload_buffers import ReceiveBuffer, SendBuffer
from decentral.node.send_timer import SendTimer
from decentral.node.stoppable_communicator import StoppableCommunicator
from decentral.node.timekeeper_protocol import BUSY, COMPUTING, AdvanceGrant, ScoreReport, TargetReached
from tests.support.scripted_nodes import message


def grant(at_ns):
    return AdvanceGrant(0, at_ns, True, [], [], [], Totals(0, 0, 0, 0))


def make_client(*inputs):
    return Mock(receive=Mock(side_effect=inputs))


def make_stoppable(*inputs, next_point_ns=0):
    client = make_client(*inputs)
    communicator = StoppableCommunicator(metric="acc", node=0, client=client, eager=True, limit_ns=100)
    communicator.follow_evaluations(lambda: next_point_ns)
    return communicator, client


def list_reports(client):
    return [call.args[0] for call in client.report_scores.call_args_list]


@pytest.mark.parametrize(("granted_ns", "earliest_ns"), [(40, 90), (99, 100), (100, 100), (101, 101)])
def test_node_must_train_before_it_sends_only_before_the_limit(granted_ns, earliest_ns):
    communicator = Communicator(node=0, client=make_client(grant(granted_ns)), eager=True, limit_ns=100)
    communicator.collect(lookahead_ns=50)
    with pytest.raises(RunFailed, match="must train first"):
        communicator.put([], role=Role.KEEP, at_ns=earliest_ns - 1)
    communicator.put([], role=Role.KEEP, at_ns=earliest_ns)


@pytest.mark.parametrize(
    ("tentative", "duration_ns", "tags"),
    [(False, 50, []), (True, 50, [BUSY]), (True, 51, [COMPUTING])],
)
def test_training_within_the_lookahead_needs_no_grant(tentative, duration_ns, tags):
    client = make_client(grant(0), grant(duration_ns))
    communicator = Communicator(node=0, client=client, eager=True)
    communicator.set_tentative_lookahead(tentative)
    communicator.collect(lookahead_ns=50)
    communicator.compute(lambda poll: None, duration_ns)
    first, *later = [call.args[0] for call in client.request_advance.call_args_list]
    assert first.lookahead_ns == (0 if tentative else 50)
    assert [(each.tag, each.wake_ns) for each in later] == [(tag, duration_ns) for tag in tags]
    assert communicator.now_ns() == duration_ns


def test_failed_peer_is_given_up_exactly_at_its_time():
    losses = FailedPeers(clock=iter([1.0, 2.9, 3.0]).__next__)
    losses.add(7, at_ns=100, grace_s=2.0)
    assert [losses.given_up_by(now_ns) for now_ns in (99, 100)] == [set(), {7}]
    assert [losses.is_silent(7), losses.is_silent(7)] == [False, True]


def test_send_buffer_numbers_a_shared_message_when_it_is_taken():
    shared = message(0)
    buffer = SendBuffer()
    for sequence in range(3):
        buffer.put(sequence, (sequence + 1, shared))
    buffer.discard(0)
    assert buffer.take(2) == (3, shared._replace(sequence=2))
    assert buffer.take(0) is None
    assert [sequence for sequence in range(3) if sequence in buffer] == [1]


def test_receive_buffer_keeps_what_can_still_arrive():
    request = message(1)._replace(kind=Kind.REQUEST)
    payloads = {-1: message(1), 0: message(1), 1: message(1, k=1), 2: request, 4: message(1)}
    buffer = ReceiveBuffer()
    buffer.put(payload._replace(sequence=sequence) for sequence, payload in payloads.items())
    buffer.drop_overtaken(message(1)._replace(sequence=3))
    assert [sequence for sequence in payloads if buffer.has(1, sequence)] == [-1, 1, 2, 4]
    buffer.close()
    assert [sequence for sequence in payloads if buffer.has(1, sequence)] == [2]


@pytest.mark.parametrize(("until_ns", "ticks"), [(0, 0), (5, 0), (6, 1), (25, 2), (26, 3)])
def test_timer_skips_only_the_messages_before_the_given_time(until_ns, ticks):
    timer = SendTimer(Mock(), None)
    timer.start(period_ns=10, phase_ns=5, make_message=Mock())
    timer.skip_until(until_ns)
    assert timer.ticks == ticks


def test_metrics_are_reported_once_and_without_values_that_are_not_finite():
    communicator, client = make_stoppable(grant(0), grant(0), next_point_ns=20)
    communicator.note_evaluation(0, {"acc": 0.5, "loss": 2.0}, final=False)
    communicator.note_evaluation(10, {"acc": math.nan}, final=False)
    communicator.collect(0)
    communicator.collect(0)
    assert list_reports(client) == [ScoreReport(0, 0, 20, [(0, 0.5), (10, None)], None)]


@pytest.mark.parametrize(
    ("now_ns", "evaluated_ns", "final_scores"), [(99, 98, [(99, 0.9)]), (99, 99, [None]), (100, 98, [])]
)
def test_last_report_has_the_final_metric_only_if_the_curve_needs_it(now_ns, evaluated_ns, final_scores):
    communicator, client = make_stoppable(grant(now_ns))
    communicator.collect(0)
    communicator.note_evaluation(evaluated_ns, {"acc": 0.5}, final=False)
    evaluate = Mock(side_effect=lambda: communicator.note_evaluation(now_ns, {"acc": 0.9}, final=True))
    communicator.leave(drop=False, evaluate=evaluate)
    reported = [(each.before_ns, each.final_score) for each in list_reports(client)]
    assert reported == [(INFINITE_NS, score) for score in final_scores]
    evaluate.assert_called_once()


def test_stopped_node_may_send_at_once_and_reports_nothing():
    communicator, client = make_stoppable(TargetReached(0, 0), grant(10), grant(10))
    communicator.collect(lookahead_ns=50)
    assert communicator.stopped
    communicator.put([], role=Role.KEEP)
    communicator.leave(drop=False)
    assert list_reports(client) == []
