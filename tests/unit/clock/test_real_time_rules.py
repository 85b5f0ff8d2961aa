"""How nodes and timekeepers follow the wall clock, on the emulated and on the real network."""

from __future__ import annotations

import time
from unittest.mock import Mock

import pytest

from decentral.clock import wall_clock
from decentral.clock.real_network_links import GatheredLinks, RealNetworkCommunicator, RealNetworkTimekeeper
from decentral.clock.wall_clock import (
    TRUSTWORTHY,
    CpuTimes,
    RealTimeCommunicator,
    RealTimekeeper,
    assess_fidelity,
    measure_cpu_contention,
)
from decentral.messages import ANY_TAG, AnswerForm, MessageInfo, Role, Totals
from decentral.network.links import Links
from decentral.network.presets import Real
from decentral.node.timekeeper_protocol import AdvanceGrant, AdvanceRequest, Enqueue, Stop, TrafficReport
from decentral.seeding import Seeds
from tests.support.scripted_nodes import count_message_outcomes, message, network, request_until

MS = 1_000_000
NO_TRAFFIC = Totals(0, 0, 0, 0)


class Wall:
    """A wall clock that starts at 1000 ms and advances only when a test says so."""

    now_ns = 1000 * MS

    def pass_ms(self, duration_ms):
        self.now_ns += duration_ms * MS


@pytest.fixture
def wall(monkeypatch):
    clock = Wall()
    monkeypatch.setattr(time, "monotonic_ns", lambda: clock.now_ns)
    monkeypatch.setattr(wall_clock, "read_cpu_times", lambda: CpuTimes(0.0, 0.0, None, 0, 0))
    return clock


def start_node(wall, cls=RealTimeCommunicator, late_ms=()):
    """Return a communicator and the list of its requests. Its first grants come ``late_ms`` too late.

    The node is created 3 ms before it starts. On the real network, the job has begun 10 ms before the node.
    """
    requests = []
    delays_ms = iter(late_ms)

    def grant(*_, **__):
        wake_ns = requests[-1].wake_ns
        wall.now_ns += wake_ns - node.now_ns()
        wall.pass_ms(next(delays_ms, 0))
        return AdvanceGrant(0, wake_ns, True, [], [], [], NO_TRAFFIC)

    client = Mock(request_advance=requests.append, begin=lambda: wall.now_ns - 10 * MS)
    client.receive = grant
    node = cls(node=0, client=client, eager=False)
    wall.pass_ms(3)
    node.start()
    return node, requests


def test_messages_leave_before_the_training_which_takes_its_real_time(wall):
    node, requests = start_node(wall)
    wall.pass_ms(5)
    node.put([(1, message(0))], role=Role.LATEST, queue="flush", at_ns=99 * MS)
    assert node._client.push.called
    node.compute(lambda poll: wall.pass_ms(7), 100 * MS)
    assert [request.wake_ns for request in requests] == [5 * MS, 12 * MS]
    assert [(put.at_ns, put.queue) for put in requests[0].puts] == [(5 * MS, "flush")]
    assert node.known_duration_ns(100 * MS) == 0


def test_node_in_real_time_announces_no_lookahead_and_pauses_for_evaluations(wall):
    node, requests = start_node(wall)
    with node.paused():
        wall.pass_ms(50)
    node.wait(tag=4, count=2, until_ns=8 * MS, lookahead_ns=100 * MS, describe=str)
    assert requests == [AdvanceRequest(0, 0, [], tag=4, needed=2, wake_ns=8 * MS, lookahead_ns=0)]


@pytest.mark.parametrize(("serves", "end_ms"), [(False, 5), (True, 12)])
def test_clock_stops_with_the_job_unless_the_node_answers_requests(wall, serves, end_ms):
    node, _ = start_node(wall)
    if serves:
        node.serve(Mock())
    wall.pass_ms(5)
    node.leave(drop=False)
    node._client.receive = Mock(return_value=Stop(0, 5 * MS, [], [], NO_TRAFFIC))
    node.serve_until_end()
    wall.pass_ms(7)
    assert node.now_ns() == end_ms * MS


def test_report_has_the_median_and_the_99th_percentile_of_the_lateness(wall):
    node, _ = start_node(wall, late_ms=[1, 102, 2])
    for _ in range(3):
        node.wait(tag=ANY_TAG, count=0, until_ns=0, lookahead_ns=0, describe=str)
    report = node.timing_report()
    assert report["late_ms"] == 2
    assert report["late_ms_p99"] == pytest.approx(100)


@pytest.mark.parametrize(("work_ms", "end_ms"), [(7, 10 + 20), (25, 10 + 25)])
def test_training_on_the_real_network_lasts_at_least_its_compute_time(wall, work_ms, end_ms):
    node, _ = start_node(wall, RealNetworkCommunicator)
    node.compute(lambda poll: wall.pass_ms(work_ms), 20 * MS)
    assert node.now_ns() == end_ms * MS
    assert node.timing_report().keys() == {"waited_share", "stolen_share"}


def test_job_ends_at_the_same_moment_on_clocks_with_different_pauses(wall):
    """The job's clock starts with the first request. Node 1 has paused for 20 ms."""
    timekeeper = RealTimekeeper(Links(network(2)), eager=[True, True])
    wall.pass_ms(500)
    timekeeper.leave(0, 0, drop=False)
    wall.pass_ms(50)
    timekeeper.leave(1, 30 * MS, drop=False)
    assert [(each.node, each.at_ns) for each in timekeeper.advance()] == [(0, 50 * MS), (1, 30 * MS)]


def test_timekeeper_sleeps_whole_milliseconds_and_not_at_all_if_it_is_late(wall):
    timekeeper = RealTimekeeper(Links(network(2)), eager=[True, True])
    timekeeper.request_advance(request_until(0, 0, 2 * MS + 1))
    assert not timekeeper.advance()
    assert timekeeper.wait_ms() == 3
    wall.pass_ms(9)
    assert timekeeper.wait_ms() == 0


def test_job_on_the_real_network_starts_once_and_waits_for_the_reports_of_the_survivors(wall):
    """Node 1 reports that it has replaced a message of the lost node 2, whose own counts are missing."""
    links = GatheredLinks(Real().build(3, Seeds(1)))
    timekeeper = RealNetworkTimekeeper(links, eager=[True] * 3)
    assert timekeeper.begin(500 * MS) == [(node, 1500 * MS) for node in range(3)]
    wall.pass_ms(520)
    assert timekeeper.begin(500 * MS) == []
    assert timekeeper.lose(2) == 20 * MS
    wall.pass_ms(10)
    for node in (0, 1):
        timekeeper.leave(node, 30 * MS, drop=False)
    timekeeper.advance()
    wall.pass_ms(10)
    timekeeper.add_report(TrafficReport(0, 12, 7, [("delivered", 0, 1, 3, 12)], [], []))
    assert not timekeeper.complete
    timekeeper.add_report(TrafficReport(1, 0, 0, [("replaced", 2, 1, 1, 4)], [], []))
    assert timekeeper.complete
    assert timekeeper.now_ns == 30 * MS
    links.close(timekeeper.now_ns)
    assert +count_message_outcomes(links) == {"made": 3, "delivered": 3}
    assert (links.sent_bytes[0], links.busy_ns[0]) == (12, 7)


@pytest.mark.parametrize(
    ("name", "limit"),
    [("late_ms", 2.0), ("late_ms_p99", 10.0), ("waited_share", 0.1), ("stolen_share", 0.05)],
)
def test_timing_is_trustworthy_up_to_each_limit(name, limit):
    assert assess_fidelity([{name: limit}], 1)["verdict"] == TRUSTWORTHY
    assert assess_fidelity([{name: 1.01 * limit}], 1)["verdict"] != TRUSTWORTHY


def test_cpu_contention_counts_only_what_happened_between_the_readings():
    before = CpuTimes(at_s=100.0, ran_s=20.0, waited_s=7.0, stolen=30, total=1000)
    busy = CpuTimes(at_s=110.0, ran_s=26.0, waited_s=9.0, stolen=50, total=1200)
    assert measure_cpu_contention(before, busy) == {"waited_share": 2 / 8, "stolen_share": 0.1}
    assert measure_cpu_contention(before, busy._replace(at_s=140.0))["waited_share"] == 2 / 20


def test_a_ping_that_precedes_the_declaration_gets_the_declared_answer(wall):
    timekeeper = RealTimekeeper(Links(network(2)), eager=[True, True])
    ping = Enqueue(0, "newest", [MessageInfo(1, 1, 0, 0, 0, Role.PING)])
    timekeeper.request_advance(request_until(0, 0, 50 * MS)._replace(puts=[ping]))
    wall.pass_ms(1)
    assert not [each for each in timekeeper.advance() if each.served]
    declaration = Enqueue(0, "backlog", [], AnswerForm(400, 0))
    timekeeper.request_advance(request_until(1, 0, 50 * MS)._replace(puts=[declaration]))
    assert [served.form for each in timekeeper.advance() for served in each.served] == [(400, 0)]
