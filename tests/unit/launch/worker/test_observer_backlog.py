"""When the models that wait for the observer pause emulated time."""

from __future__ import annotations

from decentral.launch.worker.observer_backlog import MAX_UNREAD, ObserverBacklog
from decentral.messages import Kind
from decentral.node.timekeeper_protocol import BacklogChange
from tests.support.scripted_nodes import make_timekeeper, network

OBSERVER = 2


def test_time_pauses_until_the_observer_reads_a_model_or_its_sender_fails():
    timekeeper, _ = make_timekeeper(network(2))
    backlog = ObserverBacklog()
    for _ in range(MAX_UNREAD - 1):
        backlog.add(BacklogChange(0, 0, Kind.SNAPSHOT, 1))
        backlog.add(BacklogChange(1, 1, Kind.SNAPSHOT, 1))
        backlog.add(BacklogChange(1, 1, Kind.SEEN, 1))
    assert not backlog.is_full(timekeeper)
    backlog.add(BacklogChange(1, 1, Kind.SEEN, 1))
    assert backlog.is_full(timekeeper)
    backlog.add(BacklogChange(OBSERVER, 1, Kind.SEEN, -1))
    assert not backlog.is_full(timekeeper)
    backlog.add(BacklogChange(0, 0, Kind.SNAPSHOT, 1))
    assert backlog.is_full(timekeeper)
    timekeeper.lose(0)
    assert not backlog.is_full(timekeeper)
