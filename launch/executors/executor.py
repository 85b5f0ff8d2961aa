"""The base class of executors, which start jobs concurrently and wait for them to end."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any

from decentral.errors import Interrupted
from decentral.launch.process.failure import error_report
from decentral.launch.process.lifecycle import measure_cpu_s
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.manifest import Job, JobState, Outcome
from decentral.system import COUNTS_CPU_TIME_OF_CHILDREN

if TYPE_CHECKING:
    from decentral.launch.progress.display import Progress


def outcome_from_error(error: Exception) -> Outcome:
    """Return the final status of a job that raised ``error``: interrupted or failed, with the error text."""
    state: JobState = "interrupted" if isinstance(error, Interrupted) else "failed"
    report = error_report(error)
    return Outcome(state, report.message, report.exit_code, restartable=report.killed)


def wait_readable(sources: Sequence[Any], timeout_s: float) -> list[Any]:
    """Wait up to ``timeout_s`` until one of ``sources`` is readable, and return the readable ones.

    Each source must have a ``fileno`` method. The result is empty after a timeout.
    """
    try:
        return wait(sources, timeout_s)
    except InterruptedError:  # On Windows, Ctrl-C ends the wait. Its handler has already run.
        return wait(sources, 0)


MAX_JOBS_PER_CORE = 2
"""The maximum number of concurrent jobs per core. More would only slow each job and delay the first results.
"""


class Executor:
    """The base class of objects that run jobs.

    If a node fails, the executor raises no exception. It reports the failure in the job's ``Outcome``
    instead.

    Attributes:
        nodes_per_core: the number of nodes that keep one core busy. With 0, jobs run one after another.
        is_nonblocking: whether ``start_job`` returns immediately instead of after the job has ended.
        spawns_jobs: whether each job runs in a new interpreter, which shares no memory with the others.
        counts_threads: whether each job keeps exactly ``train.threads`` cores of this machine busy.
        host_returns: how often a lost host has returned so far. More jobs may fit after each return.
        start_s: the monotonic time at which the hosts began to work for this executor.
    """

    nodes_per_core = 0
    is_nonblocking = True
    spawns_jobs = False
    counts_threads = False
    host_returns = 0

    def __init__(self) -> None:
        self._ended_jobs: deque[tuple[Job, Outcome]] = deque()
        self._start_cpu_s = measure_cpu_s()
        self.start_s = time.monotonic()

    def measure_cpu_s(self) -> Mapping[str, float]:
        """Return the CPU time that each host has used since ``start_s``. Only ended jobs are included."""
        return {"localhost": measure_cpu_s() - self._start_cpu_s} if COUNTS_CPU_TIME_OF_CHILDREN else {}

    @property
    def was_launcher_absent(self) -> bool:
        """Whether the hosts have given up after losing contact with the launcher, so no job can start."""
        return False

    @property
    def lacks_hosts(self) -> bool:
        """Whether too few hosts remain, and the others have not returned in time, so no job can start."""
        return False

    def select_job(self, waiting: Sequence[Job], display: Progress) -> Job | None:
        """Return which of the ``waiting`` jobs should start now, or None to wait for a running job."""
        return waiting[0]

    def start_job(self, job: Job, display: Progress, interruption: Interruption) -> None:
        """Start ``job``. Executors that run only one job at a time return only after the job has ended."""
        raise NotImplementedError

    def wait_for_job(
        self, display: Progress, interruption: Interruption, on_wait: Callable[[], object] = lambda: None
    ) -> tuple[Job, Outcome]:
        """Wait until a started job has ended completely, and return the job with its outcome.

        ``on_wait`` is called before the wait and periodically during it.
        """
        while not self._ended_jobs:
            on_wait()
            self._poll(display, interruption)
        return self._ended_jobs.popleft()

    def _poll(self, display: Progress, interruption: Interruption) -> None:
        """Wait for the next events of the running jobs, and handle them."""

    def max_concurrent_jobs(self, jobs: Sequence[Job], cores: int) -> int:
        """Return how many of the jobs should run at the same time, given the number of CPU cores."""
        return self._jobs_to_fill_cores(cores, max((job.arm.nodes for job in jobs), default=1))

    def _jobs_to_fill_cores(self, cores: int, nodes: int) -> int:
        """Return how many jobs must run at the same time to keep all CPU cores busy.

        ``cores`` is the number of cores, and ``nodes`` is the number of nodes per job.
        """
        return max(1, min(MAX_JOBS_PER_CORE * cores, self.nodes_per_core * cores // nodes))

    def run(self, job: Job, display: Progress, interruption: Interruption) -> Outcome:
        """Run a single job to its end and return its outcome."""
        self.start_job(job, display, interruption)
        return self.wait_for_job(display, interruption)[1]

    def begin_shutdown(self) -> None:
        """Tell this executor's processes to exit, because no more jobs follow. ``close`` waits for them."""
        self.close()

    def close(self) -> None:
        """Stop all processes that this executor started."""
