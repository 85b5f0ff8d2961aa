"""Tests of the attempts to start a new agent on a lost host. The thread and the agent are fakes."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decentral.errors import PreflightError
from decentral.launch.executors import reconnection
from decentral.launch.executors.reconnection import CodeSnapshot, Reconnection
from decentral.launch.hosts.hosts import Host
from tests.support.fake_jobs import FakeClock

UNREACHABLE = PreflightError("host a: no route")


class Attempts:
    """Runs the thread of a ``Reconnection`` to its end, and records its pauses instead of waiting."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.pauses_s: list[float] = []
        self.code = Mock()
        self.initialize = Mock()
        self.starter = Mock(prepare=lambda *_: nullcontext({}))
        self.starter.copy.return_value = self.starter
        self._results: list[Any] = []
        self._clock = FakeClock()
        closed = SimpleNamespace(wait=self._pause, is_set=lambda: False, set=lambda: None)
        threading = SimpleNamespace(Event=lambda: closed, Thread=self._create_thread)
        monkeypatch.setattr(reconnection, "threading", threading)
        monkeypatch.setattr(reconnection, "time", self._clock)
        monkeypatch.setattr(reconnection, "wait_readable", self._wait_for_agent)
        monkeypatch.setattr(reconnection, "AgentConnection", self._connect)

    def _create_thread(self, target: Callable[[], None], **_: object) -> Mock:
        return Mock(start=target)

    def _pause(self, seconds: float) -> bool:
        self.pauses_s.append(seconds)
        return len(self.pauses_s) > len(self._results) - 1

    def _wait_for_agent(self, *_: object) -> list[Any]:
        self._clock.now_s += 1
        assert self._clock.now_s < 2000, "the wait for the agent never ends"
        return []

    def _connect(self, *_: object) -> Any:
        result = self._results[len(self.pauses_s)]
        if isinstance(result, Exception):
            raise result
        return result

    def run(self, *results: Any) -> Reconnection:
        """Make one attempt for each of the ``results``, which are errors or connections."""
        self._results = list(results)
        return Reconnection(Host(name="a"), self.starter, self.initialize, self.code, timeout_s=30)


@pytest.fixture
def attempts(monkeypatch: pytest.MonkeyPatch) -> Attempts:
    return Attempts(monkeypatch)


def test_the_pause_between_attempts_doubles_up_to_20_seconds(attempts: Attempts) -> None:
    failing = attempts.run(*[UNREACHABLE] * 7)
    assert attempts.pauses_s == [1, 2, 4, 8, 16, 20, 20]
    assert failing.has_tried
    assert failing.problem == "no route"
    assert failing.take() is None


@pytest.mark.parametrize(
    "reason",
    [
        "Permission denied (publickey,gssapi-with-mic)",
        "Too many authentication failures",
        "Host key verification failed",
    ],
)
def test_a_refused_login_is_rarely_repeated(reason: str, attempts: Attempts) -> None:
    refused = PreflightError(f"host a: it ended with exit code 255: ann@a: {reason}.; ssh a true must work")
    assert attempts.run(UNREACHABLE, *[refused] * 6).refusal == reason
    assert attempts.pauses_s == [1, 300, 600, 1200, 2400, 3600, 3600]


def test_an_unwritable_folder_is_not_a_refused_login(attempts: Attempts) -> None:
    refused = PreflightError("host a: Permission denied (publickey).")
    unwritable = PreflightError("host a: cannot write in /x: Permission denied; set folder for this host")
    assert attempts.run(refused, unwritable).refusal == ""
    assert attempts.pauses_s == [300, 2]


def test_a_new_agent_is_initialized_and_handed_over_once(attempts: Attempts) -> None:
    agent = Mock()
    succeeding = attempts.run(OSError(), agent)
    attempts.initialize.assert_called_once_with(agent)
    assert [succeeding.take(), succeeding.take()] == [agent, None]
    succeeding.close()
    agent.close.assert_not_called()


def test_an_agent_that_nobody_has_taken_is_closed(attempts: Attempts) -> None:
    agent = Mock()
    attempts.run(agent).close()
    agent.close.assert_called_once()
    attempts.starter.cancel.assert_called_once()


@pytest.mark.parametrize(
    ("ended", "problem"), [(True, "its agent has died"), (False, "its agent has not answered for 30 s")]
)
def test_an_agent_that_does_not_describe_its_host_is_closed(
    ended: bool, problem: str, attempts: Attempts
) -> None:
    agent = Mock(facts={}, setup_sent_s=0.0, ended=ended, describe_exit=lambda: "has died")
    assert attempts.run(agent).problem == problem
    agent.close.assert_called_once()


@pytest.mark.parametrize("has_own_copy", [True, False])
def test_edited_code_keeps_a_host_out_unless_it_has_its_own_copy(
    has_own_copy: bool, attempts: Attempts
) -> None:
    attempts.code.check.side_effect = PreflightError("the code has changed")
    attempts.starter.prepare = lambda *_: nullcontext({"a": SimpleNamespace(code_is_copied=has_own_copy)})
    assert (attempts.run(Mock()).take() is not None) == has_own_copy


@pytest.mark.parametrize("change", [Path.unlink, lambda path: os.utime(path, (1, 1))], ids=["delete", "edit"])
def test_a_changed_source_file_is_named(
    change: Callable[[Path], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconnection, "list_agent_files", lambda _: [])
    path = tmp_path / "mine.py"
    path.touch()
    snapshot = CodeSnapshot(Mock(files={str(tmp_path): [path.name]}, file_sets=()))
    snapshot.check()
    change(path)
    with pytest.raises(PreflightError, match=r"mine\.py has changed"):
        snapshot.check()
