"""The fields of a node's log, with a different value for every counter."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from decentral import INFINITE_NS, NS_PER_S
from decentral.files.event_log import MemoryRecorder
from decentral.messages import Kind, Totals
from decentral.node import log as log_module
from decentral.node.communicator import Communicator
from decentral.node.log import NodeLog
from decentral.node.queues import Counters

MODEL = np.full(1, 3, np.float32)


class LoggedNode:
    """Node 1 at the emulated time 8 s. An evaluation takes 10 s on the wall clock and returns the model."""

    def __init__(self, monkeypatch):
        self.wall_s = 100
        clock = SimpleNamespace(perf_counter_ns=lambda: self.wall_s * NS_PER_S)
        monkeypatch.setattr(log_module, "time", clock)
        self.client = Mock(meta_bytes=11, refused={"sender": 2})
        self.communicator = Communicator(node=1, client=self.client, eager=True)
        self.communicator.now_ns = lambda: 8 * NS_PER_S
        self.communicator.totals = Totals(sent=7, sent_bytes=8, dropped=9, dropped_bytes=10)
        self.listener = Mock()
        recorder = MemoryRecorder()
        self.events = recorder.events
        self.log = NodeLog(
            node=1,
            communicator=self.communicator,
            traffic=Counters(made=1, made_bytes=2, received=3, aggregated=4, replaced=5, discarded=6),
            recorder=recorder,
            evaluation=self,
            listener=self.listener,
        )

    def evaluate(self, x, *, final):
        self.wall_s += 10
        return {"loss": x.item()}, {}

    def log_round(self, finished):
        times = {"train_ns": 3 * NS_PER_S, "wait_ns": 5 * NS_PER_S}
        self.log.log_round(finished, **times, train_loss=0.5, staleness=1.5, extra={})


@pytest.fixture
def node(monkeypatch):
    return LoggedNode(monkeypatch)


def test_round_has_each_time_and_counter_under_its_own_name(node):
    node.log_round(4)
    position = {"event": "round", "node": 1, "round": 4, "train_loss": 0.5, "staleness": 1.5}
    times = {"time_s": 8, "wall_s": 0, "train_s": 3, "wait_s": 5}
    counters = {"made": 1, "made_bytes": 2, "received": 3, "aggregated": 4, "replaced": 5, "discarded": 6}
    totals = {"sent": 7, "total_bytes": 8, "dropped": 9, "dropped_bytes": 10, "total_meta": 11}
    assert node.events == [position | times | counters | totals]


@pytest.mark.parametrize(
    ("final", "at_ns", "time_s", "occasion", "kind"),
    [
        (False, None, 8, "round", Kind.SNAPSHOT),
        (False, 0, 0, "instant", Kind.SNAPSHOT),
        (True, None, 8, "final", Kind.FINAL),
    ],
)
def test_log_listener_and_observer_get_the_same_evaluation(node, *, final, at_ns, time_s, occasion, kind):
    node.log.evaluate(4, MODEL, MODEL + 2, final=final, at_ns=at_ns)
    expected = {"time_s": time_s, "instant": occasion == "instant", "test_loss": 3, "trained_loss": 5}
    assert node.events[0].items() >= (expected | {"total_bytes": 8, "made_bytes": 2}).items()
    node.listener.evaluated.assert_called_once_with(1, 4, {"loss": 3}, time_s, occasion)
    (snapshot,) = node.client.observe.call_args.args
    assert (snapshot.kind, snapshot.time_ns, snapshot.values.item()) == (kind, time_s * NS_PER_S, 3)
    assert snapshot.values is not MODEL


def test_wall_time_leaves_out_evaluations_and_continues_after_a_resume(node, monkeypatch):
    node.wall_s += 50
    node.log.start()
    node.wall_s += 2
    for _ in range(2):
        node.log.evaluate(0, MODEL, None, final=False)
    node.log_round(1)
    assert [event["wall_s"] for event in node.events] == [2, 2, 2]
    resumed = LoggedNode(monkeypatch)
    resumed.wall_s = node.wall_s
    resumed.log.restore(node.log.state())
    resumed.wall_s += 1
    resumed.log_round(2)
    assert resumed.events[0]["wall_s"] == 3


def test_each_lost_peer_is_logged_once_even_after_the_last_round(node):
    node.communicator.losses.add(2, 6 * NS_PER_S, 0.0)
    node.log_round(4)
    node.communicator.losses.add(0, 7 * NS_PER_S, 0.0)
    node.communicator.missed = 3
    node.log.finish(5, MODEL, "done", {})
    lost = [(each["peer"], each["time_s"], each["round"]) for each in node.events if each["event"] == "lost"]
    assert lost == [(2, 6, 4), (0, 7, 5)]
    assert node.events[-1].items() >= {"missed": 3, "refused_sender": 2}.items()


@pytest.mark.parametrize(("reached_ns", "logged"), [(0, 0), (2 * NS_PER_S, 2), (INFINITE_NS, None)])
def test_end_of_an_asynchronous_server_is_not_logged_as_reaching_the_target(node, reached_ns, logged):
    node.communicator.target_reached_ns = reached_ns
    node.log.finish(5, MODEL, "done", {})
    assert node.events[0].get("target_reached_s") == logged


@pytest.mark.parametrize(("is_flushed", "expected"), [(True, ["evaluation", "round"]), (False, ["round"])])
def test_interrupted_node_skips_postponed_evaluations_but_logs_its_rounds(node, is_flushed, expected):
    node.log.evaluate(3, MODEL, None, final=False, at_ns=NS_PER_S, postpone=True)
    node.log_round(4)
    assert node.events == []
    if is_flushed:
        node.log.flush()
    node.log.finish(4, MODEL, "interrupted", {})
    assert [line["event"] for line in node.events] == [*expected, "end"]
