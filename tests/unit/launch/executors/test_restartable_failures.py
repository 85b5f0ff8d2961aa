"""Tests of which failures of a job count as caused from outside, so that the job may restart."""

from __future__ import annotations

import signal
from collections.abc import Callable

import pytest

from decentral.errors import Interrupted, PreflightError, ProcessKilled, RunFailed
from decentral.launch.executors.executor import outcome_from_error
from decentral.launch.executors.supervisor import Supervisor

FAILURES: dict[str, tuple[Callable[[Supervisor], object], bool]] = {
    "a node is killed": (lambda job: job.exited(0, -signal.SIGKILL), True),
    "a node handles SIGTERM": (lambda job: job.exited(0, Interrupted.exit_code), True),
    "a node crashes": (lambda job: job.exited(0, -signal.SIGSEGV), False),
    "a node exits": (lambda job: job.exited(0, 1), False),
    "a node raises an error": (lambda job: job.failed(0, "error"), False),
    "a trainer is killed": (lambda job: job.failed(0, "error", killed=True), True),
    "the nodes are in a deadlock": (lambda job: job.failed(0, "deadlock", shared=True), False),
    "a node times out": (lambda job: job.failed(0, "timeout", waited=True), True),
    "a host is lost": (lambda job: job.host_lost("b", "has died"), True),
    "a host refuses the job": (lambda job: job.refused("no data"), False),
    "the disk is full": (lambda job: job.incomplete("full"), False),
}


def start_job(hosts: str = "abaa") -> Supervisor:
    """Return a running job. ``hosts`` has one letter for the host of each worker."""
    job = Supervisor(dict(enumerate(hosts)), max_rounds=5)
    for worker in job.workers:
        job.ready(worker)
    return job


@pytest.mark.parametrize("failure", FAILURES)
def test_the_first_failure_decides_whether_a_job_may_restart(failure: str) -> None:
    fail, restartable = FAILURES[failure]
    job = start_job()
    fail(job)
    job.refused("a consequence", restartable=not restartable)
    assert (job.state, job.restartable) == ("failed", restartable)


@pytest.mark.parametrize(("hosts", "stall"), [("aaaa", None), ("abaa", "is stopped")])
def test_a_timeout_allows_no_restart_if_the_network_is_not_to_blame(hosts: str, stall: str | None) -> None:
    job = start_job(hosts)
    job.stalled(1, stall)
    job.failed(0, "timeout", waited=True)
    assert (job.state, job.restartable) == ("failed", False)


def test_a_finished_job_may_restart_if_its_results_are_lost_with_a_host() -> None:
    job = start_job()
    for worker in job.workers:
        job.done(worker)
    for worker in job.workers:
        job.exited(worker, 0)
    job.host_lost("b", "has died", unsent=True)
    assert (job.state, job.restartable) == ("failed", True)


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (ProcessKilled("killed"), ("failed", 4, True)),
        (RunFailed("crashed"), ("failed", 4, False)),
        (PreflightError("full"), ("failed", 3, False)),
        (Interrupted("stopped"), ("interrupted", 5, False)),
    ],
)
def test_the_kind_of_an_error_decides_the_outcome(error: Exception, expected: tuple[str, int, bool]) -> None:
    outcome = outcome_from_error(error)
    assert (outcome.state, outcome.exit_code, outcome.restartable) == expected
