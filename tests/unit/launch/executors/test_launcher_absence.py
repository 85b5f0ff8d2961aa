"""Tests of the decision whether a broken connection is the launcher's fault."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from decentral.launch.executors import launcher_absence
from decentral.launch.executors.launcher_absence import AbsenceDetector
from decentral.launch.process import lifecycle


class Clocks:
    """Replaces the module ``time``."""

    def __init__(self) -> None:
        self.wall_s, self.monotonic_s = 1e9, 1000.0

    def time(self) -> float:
        return self.wall_s

    def monotonic(self) -> float:
        return self.monotonic_s

    def advance(self, seconds: float, *, asleep: bool = False) -> None:
        self.wall_s += seconds
        self.monotonic_s += 0.0 if asleep else seconds


@pytest.fixture
def clocks(monkeypatch: pytest.MonkeyPatch) -> Clocks:
    fake = Clocks()
    for module in (launcher_absence, lifecycle):
        monkeypatch.setattr(module, "time", fake)
    return fake


def host(*, ended: bool = False, silent_s: float = 0.5) -> Any:
    return SimpleNamespace(ended=ended, lost=silent_s > 6.0, silent_s=silent_s)


def run_for(seconds: int, detector: AbsenceDetector, clocks: Clocks) -> None:
    for _ in range(seconds):
        clocks.advance(1.0)
        assert detector.explain([host()]) is None


@pytest.mark.parametrize("heartbeat_first", [True, False])
@pytest.mark.parametrize(
    ("seconds", "asleep", "cause"),
    [
        (12, False, "the launcher was suspended for 12 s "),
        (12, True, "this machine was asleep for 12 s, "),
        (8 * 3600, True, "this machine was asleep for 8:00:00, "),
    ],
)
def test_pause_explains_a_broken_connection(
    seconds: float, asleep: bool, cause: str, heartbeat_first: bool, clocks: Clocks
) -> None:
    detector = AbsenceDetector()
    clocks.advance(seconds, asleep=asleep)
    if heartbeat_first:
        detector.tick()
    assert (detector.explain([host(), host(ended=True)]) or "").startswith(cause)


def test_sleeps_add_up_until_a_hanging_connection_times_out(clocks: Clocks) -> None:
    detector = AbsenceDetector()
    for _ in range(3):
        clocks.advance(100, asleep=True)
        detector.tick()
        run_for(2, detector, clocks)
    run_for(5, detector, clocks)
    assert "asleep for 300 s" in (detector.explain([host(silent_s=6.5)]) or "")


def test_pause_is_remembered_while_the_launcher_is_busy_with_other_work(clocks: Clocks) -> None:
    detector = AbsenceDetector()
    clocks.advance(100, asleep=True)
    for _ in range(60):
        detector.tick()
        clocks.advance(1.0)
    assert "asleep for 100 s" in (detector.explain([host(ended=True)]) or "")


@pytest.mark.parametrize(("pause_s", "later_s"), [(3, 1), (3600, 20), (-3600, 1)])
def test_host_is_blamed_after_a_short_pause_or_long_after_a_change_of_the_clock(
    pause_s: float, later_s: int, clocks: Clocks
) -> None:
    detector = AbsenceDetector()
    clocks.advance(pause_s, asleep=True)
    run_for(later_s, detector, clocks)
    assert detector.explain([host(), host(ended=True)]) is None


def test_only_the_silence_of_all_of_several_hosts_is_blamed_on_the_launchers_network(clocks: Clocks) -> None:
    detector, first = AbsenceDetector(), host(ended=True, silent_s=4.2)
    assert (detector.explain([first, host(silent_s=3.3)]) or "").startswith("all 2 hosts fell silent at once")
    assert detector.explain([first, host(silent_s=3.3), host()]) is None
    assert detector.explain([first]) is None
    assert detector.explain([host(silent_s=4.0), host(silent_s=4.0)]) is None, "they may still recover"
    assert detector.explain([host(ended=True), host(ended=True)]) is None, "their agents were killed"


def test_suspension_of_a_whole_job_is_not_idle_time(clocks: Clocks) -> None:
    table = lifecycle.ProgressTable(1)
    table.record_busy()
    for _ in range(10):
        clocks.advance(1.0)
        table.record_check()
    assert table.idle_s() == 10.0
    clocks.advance(1000.0)
    assert table.idle_s() == 0.0, "a node has woken before its parent"
    assert table.idle_s() == 1010.0, "a parent that stays suspended does not disable the timeout"
    table.record_check()
    clocks.advance(1.0)
    assert table.idle_s() == 1.0


def test_silent_hosts_are_lost_while_a_local_host_is_in_use(clocks: Clocks) -> None:
    detector, hosts = AbsenceDetector(), [host(silent_s=6.5), host(silent_s=6.5)]
    assert detector.explain(hosts, uses_local_host=True) is None
    clocks.advance(100, asleep=True)
    assert "asleep for 100 s" in (detector.explain(hosts, uses_local_host=True) or "")
