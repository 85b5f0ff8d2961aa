"""The estimates of a job's number of rounds and of the time left."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.durations import estimate_rounds
from decentral.launch.progress.display import Progress
from decentral.launch.progress.job_length import JobLength
from tests.support.harness import make_algorithm_arm, run
from tests.support.manual_display import ManualClock


def start(clock: ManualClock, **lengths: JobLength) -> Progress:
    """Announce one job with two nodes for each arm in ``lengths``, and start the first."""
    display = Progress(now=clock)
    display.lengths = lengths
    display.announce_jobs([(arm, 1) for arm in lengths], 2, 0)
    display.job_started(next(iter(lengths)), 1, 2, 0, "acc")
    return display


def advance(display: Progress, clock: ManualClock, rounds: int, seconds: float) -> None:
    clock.now_s += seconds
    for node in (0, 1):
        display.progress(node, rounds, None)


def test_jobs_count_with_their_own_rounds_and_steps() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(20, 20, steps=1), b=JobLength(50, 50, steps=4))
    advance(display, clock, 10, 10.0)
    assert display.format_remaining() == "about 0:03:30 left"  # 10 + 200 steps of one second each


def test_the_run_ends_with_its_slowest_job() -> None:
    """Job a needs 1 s for a round, and job b 4 s. Job b has also taken 20 s to start."""
    clock = ManualClock()
    display = start(clock, a=JobLength(40, 40), b=JobLength(40, 40))
    display.job_started("b", 1, 2, 0)
    for second in range(1, 37):
        display.select_job("a", 1)
        advance(display, clock, second, 1.0)
        if second >= 24 and second % 4 == 0:
            display.select_job("b", 1)
            advance(display, clock, (second - 20) // 4, 0.0)
    assert display.format_remaining() == "about 0:02:24 left"  # 36 rounds of job b


def test_a_failed_job_counts_only_with_the_rounds_that_it_ran() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(100, 100), b=JobLength(100, 100))
    advance(display, clock, 2, 60.0)
    display.job_ended("a", 1, "failed", "")
    assert display.format_remaining() == "about 0:50:00 left"


def test_there_is_no_estimate_before_the_first_round_is_complete() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(100, 100))
    clock.now_s += 60.0
    display.progress(0, 1, None)
    assert display.format_remaining() == ""


def test_a_job_of_unknown_length_is_assumed_to_be_like_the_finished_ones() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(0), b=JobLength(0))
    advance(display, clock, 30, 30.0)
    assert display.format_remaining() == ""
    display.job_ended("a", 1, "done", "")
    display.job_started("b", 1, 2, 0)
    advance(display, clock, 10, 10.0)
    assert display.format_remaining() == "about 0:00:20 left"


@pytest.mark.parametrize("first_estimate", [0, 350])
def test_evaluations_correct_the_rounds_that_fit_into_a_time_limit(first_estimate: int) -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(first_estimate, time_limit_s=100.0))
    clock.now_s += 30.0
    display.evaluated(0, 10, {"acc": 0.5}, 10.0)
    display.evaluated(1, 5, {"acc": 0.5}, 10.0)
    assert display.jobs["a", 1].format_rounds() == "round 5..10 of about 100"
    assert display.format_remaining() == "about 0:04:30 left"  # A tenth of the emulated time took 30 s.


@pytest.mark.parametrize("is_finished", [False, True])
def test_a_waiting_job_is_as_long_as_another_job_of_its_arm(is_finished: bool) -> None:
    """The time limit ends each job after 100 rounds, long before its limit on rounds."""
    clock = ManualClock()
    display = Progress(now=clock)
    display.lengths = {"a": JobLength(100_000, 100_000, time_limit_s=100.0)}
    display.announce_jobs([("a", 1), ("a", 2)], 2, 100_000)
    display.job_started("a", 1, 2, 100_000, "acc")
    advance(display, clock, 100, 60.0)
    if is_finished:
        display.job_ended("a", 1, "done", "")
    else:
        for node in (0, 1):
            display.evaluated(node, 100, {"acc": 0.5}, 100.0)
    assert display.format_remaining() == "about 0:01:00 left"


def test_rounds_from_before_a_resume_do_not_count_as_new_work() -> None:
    """Node 0 had finished 80 rounds at the checkpoint, and node 1 only 16."""
    clock = ManualClock()
    display = start(clock, a=JobLength(100, 100))
    display.job_resumed("a", 1, 16, 500.0)
    clock.now_s += 10.0
    display.progress(0, 81, None)
    display.progress(1, 17, None)
    assert display.format_remaining() == "about 0:08:30 left"  # 19 + 83 rounds of 5 s each


def run_rounds(display: Progress, clock: ManualClock, rounds: range, seconds_each: float) -> str:
    """Finish ``rounds``, ask for the time left after each as a view does, and return the last answer."""
    for round_ in rounds:
        advance(display, clock, round_, seconds_each)
        left = display.format_remaining()
    return left


@pytest.mark.parametrize(
    ("before_s", "after_s", "left"),
    [(360.0, 30.0, "about 2:30:00 left"), (30.0, 360.0, "about 30:00:00 left")],
)
def test_the_estimate_follows_a_change_of_pace(before_s: float, after_s: float, left: str) -> None:
    """Another program stops or starts to use the cores after round 10, and 100 + 200 rounds remain."""
    clock = ManualClock()
    display = start(clock, a=JobLength(150, 150), waiting=JobLength(200, 200))
    run_rounds(display, clock, range(1, 11), before_s)
    assert run_rounds(display, clock, range(11, 51), after_s) == left


def test_one_slow_round_does_not_set_the_pace() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(30, 30))
    run_rounds(display, clock, range(1, 20), 1000.0)
    assert (
        run_rounds(display, clock, range(20, 21), 1800.0) == "about 3:00:00 left"
    )  # like the last 10 rounds


def test_waiting_jobs_have_the_average_pace_once_a_job_has_finished() -> None:
    clock = ManualClock()
    display = start(clock, slow=JobLength(50, 50), fast=JobLength(60, 60), waiting=JobLength(60, 60))
    run_rounds(display, clock, range(1, 51), 180.0)
    display.job_ended("slow", 1, "done", "")
    display.job_started("fast", 1, 2, 0)
    # 10 rounds of one minute, and 60 rounds of two minutes
    assert run_rounds(display, clock, range(1, 51), 60.0) == "about 2:10:00 left"


def test_the_estimate_recovers_after_a_job_restarts_on_another_host() -> None:
    clock = ManualClock()
    display = start(clock, a=JobLength(100, 100))
    run_rounds(display, clock, range(1, 41), 60.0)
    display.job_moved("a", 1, "the host was lost")
    display.job_started("a", 1, 2, 0)
    assert run_rounds(display, clock, range(1, 21), 60.0) == "about 1:20:00 left"


def test_a_round_limit_caps_the_projection() -> None:
    display = start(ManualClock(), a=JobLength(40, 40, time_limit_s=100.0))
    display.evaluated(0, 10, {"acc": 0.5}, 10.0)
    assert display.jobs["a", 1].format_rounds() == "round 0..10 of 40"


@pytest.mark.parametrize("algorithm", ["epidemic", "swift"])
def test_the_first_estimate_is_close_to_the_rounds_of_a_real_job(algorithm: str, tmp_path: Path) -> None:
    """A link needs 1.5 s for the 3 models of a round. Only the synchronous algorithm waits for it."""
    network = {"name": "star", "fast_mbps": 0.001}
    arm = make_algorithm_arm(algorithm, network=network, run={"max_rounds": None, "time_limit_s": 50.0})
    rounds = max(map(len, run(arm, tmp_path).column("round", "round")))
    assert (rounds < 25) == (algorithm == "epidemic")
    assert estimate_rounds(compose_job(arm, 1)) == pytest.approx(rounds, rel=0.2)
