"""Tests of which hosts get a job, and of what happens when hosts are lost and return.

The agents, the reconnections and the clock are fakes, so no test starts a process or opens a connection.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decentral.launch.executors import cluster, recovering_cluster
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.recovering_cluster import RecoveringExecutor, find_outage_timeout_s
from decentral.launch.experiment.run import Footprint
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.hosts.placement import Placement
from decentral.launch.run_folder.manifest import Job, Outcome
from tests.support.fake_jobs import FakeClock, make_interruption, make_job
from tests.support.harness import SilentDisplay

TIMEOUT_S = 2.0
AMPLE_MEMORY = 1 << 40


class FakeAgent:
    """A connection to an agent whose state the test sets."""

    remote = True
    ended = lost = is_silent = has_given_up = pending = is_closed = False
    exit_reason = "has died"

    def __init__(self, host: Host) -> None:
        self.host = host
        self.name = host.name
        self.facts = {"cores": host.cores or 1, "memory_available": AMPLE_MEMORY}
        self.written: list[Any] = []
        self.write = self.written.append
        self.close_input = lambda: None
        self.send_more = lambda timeout_s: timeout_s

    def describe_silence(self) -> str:
        return "has timed out"

    def describe_exit(self) -> str:
        return self.exit_reason

    def abort(self, reason: str) -> None:
        self.ended = True
        self.exit_reason = reason

    def close(self, deadline_s: float) -> None:
        self.is_closed = True


class FakeLoop:
    """A running job that fails as soon as one of its agents is lost."""

    starting = False

    def __init__(self, job: Job, placement: Placement) -> None:
        self.job = job
        self.hosts = sorted(set(placement.host_of.values()))
        self.offered_hosts = placement.cores
        self.returned_hosts: list[str] = []
        self.is_over = False
        self.start = self.poll = lambda **_: None
        self.interrupt = Mock()

    def end(self, state: Any, cause: str | None = None, exit_code: int = 0) -> None:
        self.is_over = True
        self.finish = lambda: Outcome(state, cause, exit_code, placement=dict.fromkeys(self.hosts, ""))

    def lose_agent(self, connection: FakeAgent, reason: str) -> None:
        if connection.name in self.hosts and not self.is_over:
            self.end("failed", reason, 4)

    def abandon(self, cause: str) -> None:
        self.end("interrupted", cause, 5)


class Fleet:
    """An executor with fake hosts. Each of its polls takes one second.

    Attributes:
        events: what happens after each number of seconds.
        absence: why the launcher itself has lost contact with the hosts, or None.
    """

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder = folder
        self.clock = FakeClock(0)
        self.display = SilentDisplay()
        self.interruption = make_interruption()
        self.agents: dict[str, FakeAgent] = {}
        self.reconnections: dict[str, Mock] = {}
        self.loops: list[FakeLoop] = []
        self.events: dict[float, Callable[[], object]] = {}
        self.absence: str | None = None
        detector = SimpleNamespace(explain=lambda *_, **__: self.absence)
        monkeypatch.setattr(cluster, "AbsenceDetector", lambda: detector)
        monkeypatch.setattr(cluster, "AgentConnection", self._connect)
        monkeypatch.setattr(cluster, "JobLoop", self._create_loop)
        monkeypatch.setattr(cluster, "wait_readable", self._wait)
        monkeypatch.setattr(cluster, "send_heartbeats", nullcontext)
        monkeypatch.setattr(recovering_cluster, "Reconnection", self._reconnect)
        monkeypatch.setattr(recovering_cluster, "CodeSnapshot", lambda _: None)
        monkeypatch.setattr(recovering_cluster, "time", self.clock)

    def _connect(self, host: Host, starter: object = None) -> FakeAgent:
        self.agents[host.name] = FakeAgent(host)
        return self.agents[host.name]

    def _reconnect(self, host: Host, *_: object) -> Mock:
        self.reconnections[host.name] = Mock(
            has_tried=True, problem="no route", refusal="", take=lambda: None
        )
        return self.reconnections[host.name]

    def _create_loop(self, number: int, job: Job, agents: object, placement: Placement, **_: Any) -> FakeLoop:
        self.loops.append(FakeLoop(job, placement))
        return self.loops[-1]

    def _wait(self, sources: object, timeout_s: float) -> list[Any]:
        self.clock.now_s += 1
        assert self.clock.now_s < 100, "the executor waits for ever"
        self.events.get(self.clock.now_s, lambda: None)()
        return [self.interruption] if self.interruption.count else []

    def start(self, *hosts: Host, whole_jobs: str = "", recovers: bool = True) -> None:
        """Connect to ``hosts``, by default a and b. ``whole_jobs`` names those that run whole jobs."""
        listing = Hosts(hosts=hosts or (Host(name="a"), Host(name="b")), source="hosts.toml")
        starter: Any = SimpleNamespace(prepare=lambda *_: nullcontext(), cancel=None)
        self.executor = ClusterExecutor(listing, starter)
        if recovers:
            self.executor = RecoveringExecutor(listing, starter, timeout_s=TIMEOUT_S)
        self.executor.wait_for_hosts()
        if whole_jobs:
            self.executor.use_one_host_per_job(list(whole_jobs))

    def start_job(self, **tables: Any) -> list[str]:
        """Start a job, and return its hosts. The list is empty if the job could not start."""
        before = len(self.loops)
        self.executor.start_job(make_job(self.folder, **tables), self.display, self.interruption)
        return self.loops[-1].hosts if len(self.loops) > before else []

    def wait_for_outcome(self) -> Outcome:
        return self.executor.wait_for_job(self.display, self.interruption)[1]

    def poll(self) -> None:
        self.executor._poll(self.display, self.interruption)

    def lose(self, names: str) -> None:
        def end_agents() -> None:
            for name in names:
                self.agents[name].ended = True

        self.events[self.clock.now_s + 1] = end_agents
        self.poll()

    def bring_back(self, name: str) -> None:
        self.reconnections[name].take = Mock(side_effect=[self._connect(self.agents[name].host)])

    def press_ctrl_c(self) -> None:
        self.interruption.count += 1


@pytest.fixture
def fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Fleet:
    return Fleet(tmp_path, monkeypatch)


# Hosts that stay connected


def test_eligible_hosts_get_whole_jobs_in_proportion_to_their_cores(fleet: Fleet) -> None:
    """A core has room for two small jobs, so a has room for 2 and b for 4. The larger host wins a tie."""
    fleet.start(Host(name="a", cores=1), Host(name="b", cores=2), Host(name="c", cores=8), whole_jobs="ab")
    assert fleet.executor.max_concurrent_jobs([make_job(fleet.folder)], cores=11) == 6
    assert [fleet.start_job() for _ in range(6)] == [["b"], ["b"], ["a"], ["b"], ["b"], ["a"]]


def test_a_large_host_leaves_jobs_for_the_others(fleet: Fleet) -> None:
    fleet.start(Host(name="a", cores=16), Host(name="b", cores=8), Host(name="c", cores=8), whole_jobs="abc")
    assert sorted(name for _ in range(4) for name in fleet.start_job(nodes=16)) == ["a", "a", "b", "c"]


def test_a_host_without_free_memory_gets_no_second_job(fleet: Fleet) -> None:
    fleet.start(Host(name="a", cores=64), Host(name="b", cores=1), whole_jobs="ab")
    fleet.agents["a"].facts["memory_available"] = 0
    assert [fleet.start_job() for _ in range(2)] == [["a"], ["b"]]


def test_jobs_that_mostly_train_wait_for_a_free_host(fleet: Fleet) -> None:
    """Four nodes per core are enough, so 16 cores run four jobs of 16 nodes."""
    fleet.start(Host(name="a", cores=16), Host(name="b", cores=16), whole_jobs="ab")
    job = make_job(fleet.folder, nodes=16)
    spec = replace(job.spec, footprint=Footprint(samples_per_round=1000))
    assert fleet.executor.max_concurrent_jobs([replace(job, spec=spec)], cores=32) == 4 + 4


def test_small_split_jobs_start_on_different_hosts(fleet: Fleet) -> None:
    fleet.start(*(Host(name=name) for name in "abcdef"))
    assert {name for seed in (1, 2, 3) for name in fleet.start_job(seed=seed)} == set("abcdef")


def test_the_hosts_of_a_split_job_do_not_depend_on_the_other_jobs(fleet: Fleet) -> None:
    """Otherwise its results would change on hosts that round differently."""
    fleet.start(*(Host(name=name) for name in "abcdef"))
    assert fleet.start_job() == fleet.start_job()


def test_each_host_learns_its_limits(fleet: Fleet) -> None:
    fleet.start(Host(name="a", cores=3, memory="2GB"), Host(name="b"))
    limits = [(agent.written[0].cores, agent.written[0].memory_bytes) for agent in fleet.agents.values()]
    assert limits == [(3, 2_000_000_000), (None, None)]


def test_the_largest_arm_and_the_free_memory_limit_the_jobs_of_a_host(fleet: Fleet) -> None:
    """A core keeps 32 nodes busy, so four cores have room for two jobs of 64 nodes."""
    fleet.start(Host(name="a", cores=4), Host(name="b", cores=4), whole_jobs="ab")
    fleet.agents["b"].facts["memory_available"] = 0
    jobs = [make_job(fleet.folder), make_job(fleet.folder, name="large", nodes=64)]
    assert fleet.executor.max_concurrent_jobs(jobs, cores=8) == 2 + 1


@pytest.mark.parametrize(("cores", "count"), [(1, 1), (4, 2), (5, 2), (6, 3)])
def test_split_jobs_fill_each_core_with_32_nodes(cores: int, count: int, fleet: Fleet) -> None:
    fleet.start()
    jobs = [make_job(fleet.folder), make_job(fleet.folder, name="large", nodes=64)]
    assert fleet.executor.max_concurrent_jobs(jobs, cores) == count


def test_only_the_second_ctrl_c_stops_jobs_immediately(fleet: Fleet) -> None:
    fleet.start()
    fleet.start_job()
    for immediately in (False, True):
        fleet.press_ctrl_c()
        fleet.poll()
        fleet.loops[0].interrupt.assert_called_with(immediately=immediately)
    assert fleet.start_job() == []


def test_a_host_that_fails_the_checks_of_a_job_gets_no_more_jobs(fleet: Fleet) -> None:
    fleet.start(whole_jobs="ab")
    for host, can_move in (("a", True), ("b", False)):
        assert fleet.start_job() == [host]
        fleet.loops[-1].end("failed", "no data", 3)
        assert fleet.wait_for_outcome().host_lost == can_move
    assert fleet.start_job() == []


def test_a_crash_is_not_blamed_on_the_host(fleet: Fleet) -> None:
    fleet.start(whole_jobs="ab")
    fleet.start_job()
    fleet.loops[0].end("failed", "crashed", 4)
    assert not fleet.wait_for_outcome().host_lost
    assert fleet.start_job() == ["a"]


# Lost hosts


@pytest.mark.parametrize("recovers", [True, False])
def test_a_lost_host_affects_only_its_own_whole_jobs(recovers: bool, fleet: Fleet) -> None:
    fleet.start(whole_jobs="ab", recovers=recovers)
    assert [fleet.start_job(), fleet.start_job()] == [["a"], ["b"]]
    fleet.lose("a")
    assert fleet.wait_for_outcome().host_lost
    assert not fleet.loops[1].is_over
    assert fleet.agents["a"].is_closed
    assert fleet.start_job() == ["b"]


def test_without_recovery_the_absence_of_the_launcher_interrupts_all_jobs(fleet: Fleet) -> None:
    fleet.start(recovers=False)
    fleet.start_job()
    assert not fleet.executor.was_launcher_absent
    fleet.absence = "this machine was asleep"
    assert fleet.wait_for_outcome().state == "interrupted"
    assert fleet.executor.was_launcher_absent
    assert fleet.start_job() == []


@pytest.mark.parametrize(("policy", "next_hosts"), [("continue", ["b"]), ("stop", ["a", "b"])])
def test_later_jobs_avoid_a_host_only_if_a_job_has_continued_without_it(
    policy: str, next_hosts: list[str], fleet: Fleet
) -> None:
    fleet.start(recovers=False)
    fleet.start_job(run={"on_node_failure": policy})
    fleet.loops[0].end("done")
    fleet.lose("a")
    assert fleet.start_job() == next_hosts


@pytest.mark.parametrize(
    ("settings", "timeout_s"),
    [
        ([], None),
        ([{}], 60),
        ([{"outage_timeout_s": 30.0}, {"outage_timeout_s": 90.0}], 90),
        ([{}, {"on_node_failure": "stop"}], None),
    ],
)
def test_a_run_recovers_only_if_all_its_jobs_can_restart(
    settings: list[dict[str, Any]], timeout_s: float | None, tmp_path: Path
) -> None:
    assert find_outage_timeout_s([make_job(tmp_path, run=run).spec for run in settings]) == timeout_s


def test_an_agent_learns_the_outage_timeout(fleet: Fleet) -> None:
    fleet.start()
    assert [message.timeout_s for message in fleet.agents["a"].written] == [TIMEOUT_S]


def test_a_silent_host_keeps_its_job_and_is_reported_once(fleet: Fleet) -> None:
    fleet.start()
    fleet.start_job()
    for is_silent in (True, True, False, False):
        fleet.agents["a"].is_silent = is_silent
        fleet.poll()
        assert fleet.display.silent_hosts == ({"a"} if is_silent else set())
    assert fleet.display.notes == ["host a is silent; waiting up to 2 s for it", "host a answers again"]
    assert not fleet.loops[0].is_over


@pytest.mark.parametrize(
    ("state", "cause"),
    [
        ({"ended": True}, "has died"),
        ({"lost": True}, "has timed out"),
        ({"ended": True, "has_given_up": True}, "has lost contact with the launcher"),
    ],
)
def test_a_split_job_restarts_on_the_remaining_hosts(
    state: dict[str, bool], cause: str, fleet: Fleet
) -> None:
    fleet.start()
    assert fleet.start_job() == ["a", "b"]
    fleet.agents["a"].is_silent = True
    fleet.events[2] = lambda: vars(fleet.agents["a"]).update(state)
    assert fleet.wait_for_outcome().cause == cause
    assert not fleet.display.silent_hosts
    assert fleet.start_job() == ["b"]


@pytest.mark.parametrize(("whole_jobs", "hosts"), [("", ["a", "b"]), ("ab", ["b"])])
def test_only_a_split_job_waits_for_the_first_attempt_to_reach_a_lost_host(
    whole_jobs: str, hosts: list[str], fleet: Fleet
) -> None:
    fleet.start(Host(name="a"), Host(name="b"), Host(name="c"), whole_jobs=whole_jobs)
    fleet.lose("ac")
    fleet.reconnections["a"].has_tried = False
    fleet.events[5] = lambda: fleet.bring_back("a")
    assert fleet.start_job() == hosts


@pytest.mark.parametrize(
    ("first_host", "lost", "whole_jobs", "reason"),
    [
        (Host(name="a"), "ab", "", "all hosts are lost"),
        (Host(name="a"), "a", "a", "all hosts are lost"),
        (Host(name="a", nodes=(0,)), "a", "", "hosts.toml assigns nodes to the lost host a"),
        (Host(name="a", regions=("x",)), "a", "", "hosts.toml assigns nodes to the lost host a"),
        (Host(name="a", nodes=(0,)), "b", "", "the remaining hosts cannot run all nodes"),
    ],
)
def test_a_run_with_too_few_hosts_fails_after_ten_timeouts(
    first_host: Host, lost: str, whole_jobs: str, reason: str, fleet: Fleet
) -> None:
    fleet.start(first_host, Host(name="b"), whole_jobs=whole_jobs)
    fleet.lose(lost)
    assert not fleet.executor.lacks_hosts
    start_s = fleet.clock.now_s
    assert fleet.start_job() == []
    assert fleet.clock.now_s - start_s == 10 * TIMEOUT_S + 1
    assert fleet.executor.lacks_hosts
    cause = str(fleet.wait_for_outcome().cause)
    assert cause.startswith(reason)
    assert f"no host has returned within 0:00:20\nhost {lost[0]}: no route" in cause
    (note,) = fleet.display.notes
    assert note.endswith("waiting up to 0:00:20 for lost hosts")


def test_a_job_waits_if_the_remaining_host_lacks_memory(fleet: Fleet) -> None:
    fleet.start()
    fleet.agents["b"].facts["memory_available"] = 1
    fleet.lose("a")
    fleet.events[5] = lambda: fleet.bring_back("a")
    assert fleet.start_job() == ["a", "b"]


def test_ctrl_c_ends_the_wait_for_lost_hosts(fleet: Fleet) -> None:
    fleet.start()
    fleet.lose("ab")
    fleet.events[5] = fleet.press_ctrl_c
    assert fleet.start_job() == []
    assert fleet.wait_for_outcome().state == "interrupted"
    assert not fleet.executor.lacks_hosts


def test_a_host_that_ends_after_ctrl_c_is_not_reconnected(fleet: Fleet) -> None:
    fleet.start()
    fleet.press_ctrl_c()
    fleet.lose("a")
    assert not fleet.reconnections


# Hosts that return


@pytest.mark.parametrize(("whole_jobs", "hosts"), [("ab", ["a"]), ("b", ["b"])])
def test_a_returned_host_gets_whole_jobs_if_it_got_them_before(
    whole_jobs: str, hosts: list[str], fleet: Fleet
) -> None:
    fleet.start(whole_jobs=whole_jobs)
    fleet.lose("a")
    assert fleet.start_job() == ["b"]
    fleet.bring_back("a")
    fleet.poll()
    assert fleet.executor.host_returns == 1
    assert fleet.loops[0].returned_hosts == []
    assert fleet.start_job() == hosts


def test_a_split_job_learns_which_hosts_it_could_use_again(fleet: Fleet) -> None:
    fleet.start()
    fleet.lose("a")
    fleet.start_job()
    fleet.bring_back("a")
    fleet.poll()
    assert fleet.loops[0].returned_hosts == ["a"]
    fleet.lose("a")
    fleet.poll()
    assert fleet.loops[0].returned_hosts == []


def test_every_reconnection_is_closed(fleet: Fleet) -> None:
    fleet.start()
    fleet.lose("a")
    first = fleet.reconnections["a"]
    fleet.bring_back("a")
    fleet.poll()
    first.close.assert_not_called()
    fleet.lose("a")
    first.close.assert_called_once()
    fleet.executor.close()
    fleet.reconnections["a"].close.assert_called_once()
    assert fleet.agents["b"].is_closed


@pytest.mark.parametrize(
    ("clock", "exit_code", "is_checked"),
    [("wall", 0, True), ("wall", 4, True), ("wall", 5, True), ("wall", 3, False), ("virtual", 0, False)],
)
def test_timing_is_checked_for_every_real_time_job_that_has_run(
    clock: str, exit_code: int, is_checked: bool, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "check_wall_clock_fidelity", lambda job, lost: ["too slow"])
    fleet.start(recovers=False)
    fleet.start_job(run={"clock": clock})
    fleet.loops[-1].end("failed" if exit_code else "done", exit_code=exit_code)
    assert fleet.wait_for_outcome().distrust == (("too slow",) if is_checked else ())


def test_a_refused_login_is_reported_once_and_shown_until_the_host_returns(fleet: Fleet) -> None:
    reason = "Permission denied (publickey)"
    fleet.start()
    fleet.lose("b")
    fleet.reconnections["b"].refusal = reason
    fleet.poll()
    fleet.poll()
    (note,) = fleet.display.notes
    assert note.startswith(f"the login to host b is refused: {reason}; ")
    assert fleet.display.refused_logins == {"b": reason}
    fleet.bring_back("b")
    fleet.poll()
    assert fleet.display.refused_logins == {}
