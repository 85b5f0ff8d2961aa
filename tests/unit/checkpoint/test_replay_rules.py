"""Tests of which rounds a node records, and of how a replay that differs from the record is detected."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from decentral.checkpoint.file_format import decode, encode
from decentral.checkpoint.replay_log import ReplayLog
from decentral.errors import CheckpointError, Interrupted, RunFailed
from decentral.node.timekeeper_protocol import Enqueue, ScoreReport
from tests.support.scripted_nodes import make_message_info, message, request_until

WAIT = request_until(0, 0, 5)


class RecordedNode:
    """A replay log with a fake client, and one fake part whose state is copied."""

    def __init__(self, *, is_automatic: bool = False) -> None:
        self.client = Mock()
        self.read_state = Mock(return_value={})
        self.log = ReplayLog(0, self.client)
        self.log.is_automatic = is_automatic
        self.log.register(node=Mock(state=self.read_state))
        self.log.start_round()

    def load_checkpoint(self) -> RecordedNode:
        """Return a new node that has loaded a checkpoint of this node, but has not resumed yet."""
        loaded = RecordedNode()
        loaded.log.restore(decode(b"".join(encode(self.log.state()))))
        return loaded

    def resume(self) -> RecordedNode:
        resumed = self.load_checkpoint()
        resumed.log.resume()
        return resumed


@pytest.mark.parametrize(
    ("method", "arguments"),
    [
        ("request_advance", (WAIT,)),
        ("leave", (0, 5, False)),
        ("report_scores", (ScoreReport(0, 5, 5, [], None),)),
        ("observe", (message(0),)),
    ],
)
def test_a_control_message_is_not_sent_again_after_a_resume(method: str, arguments: tuple[Any, ...]) -> None:
    node = RecordedNode()
    getattr(node.log, method)(*arguments)
    getattr(node.client, method).assert_called_once_with(*arguments)
    resumed = node.resume()
    getattr(resumed.log, method)(*arguments)
    assert not resumed.client.mock_calls
    resumed.log.start_round()


@pytest.mark.parametrize(
    ("act", "difference"),
    [
        (lambda log: log.request_advance(request_until(0, 0, 6)), "communicated differently"),
        (lambda log: log.receive(True, lambda: "a model"), "unexpectedly waits for a model"),
        (lambda log: log.start_round(), "finished a round"),
    ],
)
def test_a_replay_that_differs_is_an_error(act: Callable[[ReplayLog], object], difference: str) -> None:
    node = RecordedNode()
    node.log.request_advance(WAIT)
    with pytest.raises(RunFailed, match=difference):
        act(node.resume().log)


def test_a_replay_may_differ_in_the_time_limit_and_in_message_sizes() -> None:
    def wait_for_round(limit_ns: int, nbytes: int) -> Any:
        put = Enqueue(0, "flush", [make_message_info(1, nbytes, 0)])
        return request_until(0, 0, limit_ns, put, tag=3, count=1)

    node = RecordedNode()
    node.log.request_advance(wait_for_round(100, 8))
    resumed = node.resume()
    resumed.log.request_advance(wait_for_round(200, 9))
    assert not resumed.client.mock_calls


def test_a_staged_payload_is_replayed_from_the_record() -> None:
    node = RecordedNode()
    node.client.take_staged.return_value = message(1, value=3.0)
    node.log.take_staged(1, 0)
    resumed = node.resume()
    resumed.log.stage([], ())
    assert resumed.log.take_staged(1, 0) is None
    received: Any = resumed.log.receive(True, str)
    assert received[0].values.tolist() == [3.0]
    assert not resumed.client.mock_calls


def test_a_node_can_be_saved_again_before_its_replay_starts() -> None:
    node = RecordedNode()
    node.log.request_advance(WAIT)
    assert node.load_checkpoint().log.state() == node.log.state()


def test_a_finished_node_is_saved_as_it_is_and_replays_nothing() -> None:
    node = RecordedNode()
    node.log.request_advance(WAIT)
    node.log.receive(True, str)
    node.log.finish_rounds()
    node.log.receive(True, str)
    node.read_state.return_value = {"round": 9}
    assert node.log.state()["state"] == {"node": {"round": 9}}
    resumed = node.load_checkpoint()
    assert resumed.log.resume()
    assert resumed.log.receive(True, str) is resumed.client.receive.return_value


def test_automatic_checkpoints_record_only_requested_and_long_rounds() -> None:
    node = RecordedNode(is_automatic=True)
    on_ready = Mock()
    node.log.record(on_ready)
    assert (node.read_state.call_count, on_ready.call_count) == (0, 0)
    node.log.start_round()
    node.log.start_round()
    assert (node.read_state.call_count, on_ready.call_count) == (2, 1)
    node.log.release()
    node.log.start_round()
    assert node.read_state.call_count == 2
    node.log.start_round(is_long=True)
    node.log.record(on_ready)
    assert (node.read_state.call_count, on_ready.call_count) == (3, 2)


def test_a_checkpoint_does_not_wait_for_another_round_of_a_finished_node() -> None:
    node = RecordedNode(is_automatic=True)
    on_ready = Mock()
    node.log.record(on_ready)
    node.log.finish_rounds()
    assert on_ready.call_count == 1
    node.log.record(on_ready)
    assert on_ready.call_count == 2


def test_an_obstacle_prevents_only_the_checkpoints_that_are_made_while_it_lasts() -> None:
    node = RecordedNode(is_automatic=True)
    node.log.guard = Mock(find_obstacle=Mock(side_effect=["no memory", None]))
    node.log.start_round(is_long=True)
    node.read_state.assert_not_called()
    with pytest.raises(CheckpointError, match="no memory"):
        node.log.state()
    node.log.start_round(is_long=True)
    assert node.log.state()["state"] == {"node": {}}


def test_scheduled_checkpoints_remember_hidden_state() -> None:
    node = RecordedNode()
    node.log.guard = Mock(find_hidden_state=Mock(side_effect=["a variable", None]))
    node.log.start_round()
    node.log.start_round()
    assert node.log.hidden_state == "a variable"


@pytest.mark.parametrize(("is_automatic", "error"), [(False, ValueError), (True, Interrupted)])
def test_an_error_while_copying_the_state_ends_the_node(is_automatic: bool, error: type[Exception]) -> None:
    node = RecordedNode(is_automatic=is_automatic)
    node.read_state.side_effect = error("stop")
    with pytest.raises(error):
        node.log.start_round(is_long=True)


def test_a_read_only_array_stays_read_only_and_a_cut_array_is_refused() -> None:
    array = np.arange(3)
    array.flags.writeable = False
    data = b"".join(encode(array))
    assert not decode(data).flags.writeable
    with pytest.raises(ValueError, match="ends within an array"):
        decode(data[:-1])
