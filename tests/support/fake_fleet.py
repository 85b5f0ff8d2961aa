"""An executor whose agents, reconnections and clock are fakes, so that it starts no process."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decentral.launch.executors import cluster, recovering_cluster
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.recovering_cluster import RecoveringExecutor
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.placement.assignment import Placement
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
        self.send_setup = self.written.extend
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
    has_failed = False
    launcher_error: Exception | None = None

    def __init__(self, job: Job, placement: Placement) -> None:
        self.job = job
        self.hosts = sorted(set(placement.host_of.values()))
        self.offered_hosts = placement.cores
        self.returned_hosts: list[str] = []
        self.is_over = False
        self.start = self.poll = lambda **_: None
        self.interrupt = Mock()
        self.handle_message = self.record_contact = lambda *_: None

    def end(self, state: Any, cause: str | None = None, exit_code: int = 0, **fields: Any) -> None:
        self.is_over = True
        placement = dict.fromkeys(self.hosts, "")
        self.finish = lambda: Outcome(state, cause, exit_code, placement=placement, **fields)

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

    def start(
        self, *hosts: Host, whole_jobs: str = "", recovers: bool = True, absent: dict[str, str] | None = None
    ) -> None:
        """Connect to ``hosts``, by default a and b. ``whole_jobs`` names those that run whole jobs."""
        listing = Hosts(hosts=hosts or (Host(name="a"), Host(name="b")), source="hosts.toml")
        starter: Any = SimpleNamespace(
            prepare=lambda *_: nullcontext(), cancel=None, absent=absent or {}, warnings=[]
        )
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

    def send(self, name: str, job_number: int, messages: list[Any]) -> None:
        """Let the host ``name`` send ``messages`` about a job. The jobs are numbered from 1."""
        agent: Any = self.agents[name]
        agent.read = lambda: [(job_number, message) for message in messages]
        self.executor._read_messages(agent)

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
