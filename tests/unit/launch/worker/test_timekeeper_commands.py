"""How the timekeeper's server handles lost nodes, the real network and automatic checkpoints."""

from __future__ import annotations

from unittest.mock import Mock, call

import pytest

from decentral import NS_PER_S
from decentral.clock.real_network_links import RealNetworkTimekeeper
from decentral.launch.protocol import CheckpointMessage, CheckpointSkipped, NodeLostAt, NodesLost
from decentral.launch.worker.timekeeper_server import TimekeeperServer
from decentral.messages import Kind
from decentral.node.timekeeper_protocol import (
    BacklogChange,
    JobStart,
    Leave,
    NodeFailed,
    NotSaved,
    Paused,
    Recording,
    Saved,
    ScoreReport,
    TrafficReport,
    WorkerReady,
)

OBSERVER = 2


@pytest.fixture
def server(sockets):
    """Return the server of a job with two nodes. It records its messages instead of sending them."""
    new_server = TimekeeperServer(sockets, None, 2)
    new_server._send = Mock()
    yield new_server
    new_server.close()


def list_sent(server):
    return [(each.args[0], type(each.args[1]).__name__) for each in server._send.call_args_list]


def test_messages_of_the_nodes_reach_the_timekeeper(server):
    timekeeper = Mock(RealNetworkTimekeeper, hosts={})
    scores = ScoreReport(1, 5, 6, [], None)
    traffic = TrafficReport(1, 0, 0, [], [], [])
    for message in (WorkerReady(1, "b"), scores, Leave(1, 7, drop=True), traffic):
        server._handle_message(message, timekeeper)
    expected = [call.report_scores(scores), call.leave(1, 7, drop=True), call.add_report(traffic)]
    assert timekeeper.method_calls == expected
    assert timekeeper.hosts == {1: "b"}


def test_loss_is_reported_cancels_the_checkpoint_and_does_not_delay_the_start(server):
    timekeeper = Mock(RealNetworkTimekeeper, hosts={}, over=False)
    timekeeper.lose.return_value = 3 * NS_PER_S
    timekeeper.begin.return_value = [JobStart(0, 9)]
    agent = Mock()
    server._handle_message(WorkerReady(0), timekeeper)
    server._handle_messages(timekeeper)
    server.handle_command(CheckpointMessage(5), timekeeper, agent)
    server.handle_command(NodesLost([1]), timekeeper, agent)
    agent.send.assert_called_once_with(NodeLostAt(1, 3.0))
    expected = [call(OBSERVER, NodeFailed(OBSERVER, 1, 3 * NS_PER_S)), call(0, JobStart(0, 9))]
    assert server._send.call_args_list == expected
    assert not server._prepare_checkpoint(Mock(is_automatic=False))


def test_nodes_learn_of_a_loss_even_after_the_end(server):
    timekeeper = Mock(over=True, lose=lambda node: 0, advance=lambda: [NodeFailed(0, 1, 0)])
    server.handle_command(NodesLost([1]), timekeeper, Mock())
    assert list_sent(server) == [(OBSERVER, "NodeFailed"), (0, "NodeFailed")]


def test_reports_on_the_observers_backlog_count_during_a_checkpoint(server):
    report = BacklogChange(OBSERVER, 0, Kind.SNAPSHOT, -1)
    server._backlog = Mock()
    server._receive = Mock(side_effect=[report, Paused(OBSERVER, [])])
    server._collect_replies({OBSERVER: Mock()}, Paused, Mock(poll=lambda: [(server._socket, 1)]))
    server._backlog.add.assert_called_once_with(report)


@pytest.mark.parametrize("reason", [None, "a node cannot be saved"])
def test_each_automatic_checkpoint_waits_until_all_nodes_record(server, reason):
    checkpoints = Mock(is_automatic=True, number=4, complete=lambda *_, **__: reason)
    agent = Mock()
    server.handle_command(CheckpointMessage(5), Mock(), agent)
    for node in (0, 1):
        assert not server._prepare_checkpoint(checkpoints)
        server._handle_message(Recording(node), Mock())
    assert server._prepare_checkpoint(checkpoints)
    assert list_sent(server) == [(0, "Record"), (1, "Record")]

    last = Saved(2, "", 0, hidden_state="a counter") if reason is None else NotSaved(2, reason)
    replies = [*(Paused(worker, []) for worker in range(3)), Saved(0, "", 0), Saved(1, "", 0), last]
    server._receive = Mock(side_effect=replies)
    server._save_all(checkpoints, Mock(poll=lambda: [(server._socket, 1)]), agent)
    (report,) = agent.send.call_args.args
    if reason is None:
        assert report.lacks_state
    else:
        assert report == CheckpointSkipped(4, reason)

    server.handle_command(CheckpointMessage(9), Mock(), agent)
    assert not server._prepare_checkpoint(checkpoints)
