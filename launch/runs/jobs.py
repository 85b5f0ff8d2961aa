"""Schedule the jobs of a run, record their outcomes, and prepare job folders for a resume."""

from __future__ import annotations

import shutil
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from operator import attrgetter
from pathlib import Path
from statistics import fmean

from decentral.errors import ConfigError, Interrupted, PreflightError, RunFailed
from decentral.files.atomic_write import make_write_error, sync_path
from decentral.files.event_log import read_last_event
from decentral.files.integrity import check_job, sync_job
from decentral.files.names import list_files
from decentral.files.run_records import (
    JobEntry,
)
from decentral.launch.executors.executor import Executor
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.placement.requirements import check_writable
from decentral.launch.plan.advice.sample_notes import describe_unseeded_data
from decentral.launch.plan.estimates.durations import estimate_rounds
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import Progress
from decentral.launch.progress.job_length import JobLength
from decentral.launch.run_folder.checkpoints import (
    NUM_KEPT,
    Checkpoint,
    find_latest_checkpoint,
    keep_last_checkpoint,
)
from decentral.launch.run_folder.disk_space import estimate_checkpoint_space, estimate_disk_bytes
from decentral.launch.run_folder.folder import LOCK_FILE, FolderLock, JobFolder
from decentral.launch.run_folder.manifest import Job, Manifest, Outcome
from decentral.launch.runs.restarts import RestartHistory
from decentral.launch.runs.reuse import recheck_identity
from decentral.launch.user_code.late_files import find_changed_file, read_late_files
from decentral.launch.user_code.user_modules import named_modules
from decentral.launch.worker.checkpoint_guard import is_disk_short
from decentral.notes import Note
from decentral.system import retry_while_in_use

_WRITE_PAUSE_FACTOR = 20
"""The minimum pause between manifest writes, as a multiple of the CPU time that the last write took."""
_DISK_CHECK_INTERVAL_S = 5.0
_INTERRUPTED = "interrupted by the user"
_REPAIRED_VARIANCES = (
    "an update made a running variance negative, so decentral replaced it with a fallback value; in your "
    "algorithm, average the values in node.statistics plainly (docs/guides/servers.md), or keep them on the "
    "nodes (docs/guides/personalization.md)"
)


class JobScheduler:
    """Runs a list of jobs, several at a time if a single job would leave cores idle.

    Args:
        jobs: the jobs, in the order in which they start.
        manifest: records the outcome of each job.
        executor: runs the jobs. It is told to shut down at the end.
        display: receives progress events.
        cores: the total number of cores on all hosts.
        max_jobs: the most jobs that fit into memory at once, or None if the executor decides that.
    """

    def __init__(
        self,
        jobs: Sequence[Job],
        manifest: Manifest,
        executor: Executor,
        display: Progress,
        cores: int,
        *,
        max_jobs: int | None = None,
    ) -> None:
        self._max_jobs = max_jobs or len(jobs)
        self._jobs, self._waiting = jobs, deque(jobs)
        self._manifest, self._executor, self._display, self._cores = manifest, executor, display, cores
        specs = {job.arm.name: job.spec for job in jobs}
        self._lengths = {name: _describe_length(spec) for name, spec in specs.items()}
        self._threads = {job.number: job.spec.threads for job in jobs}
        self._start_times_s: dict[int, float] = {}
        self._restarts = defaultdict[int, RestartHistory](RestartHistory)
        self._host_returns = 0
        """The executor's ``host_returns`` when waiting jobs were last started."""
        self._space_bytes: dict[str, int] = {}
        """For each arm, the free disk space that one job needs for its results and checkpoints."""
        self._next_disk_check_s = 0.0
        self._ended: list[tuple[Job, Outcome]] = []
        self._arms_with_output: set[str] = set()
        self._arms_with_traceback: set[str] = set()
        self._unwritten: list[tuple[Job, Outcome, float]] = []
        """Ended jobs that are not in the manifest yet, each with its outcome and wall-clock duration."""
        self._next_write_s = 0.0
        self._hardware: dict[str, set[str]] = {}
        """For each task, the names of the devices that have trained it."""

    def run(self, interruption: Interruption) -> Outcome:
        """Run all jobs and return the outcome of the whole run.

        No further job starts after an interruption, or after a failure that would affect the other jobs too.
        """
        display, running = self._display, self._start_times_s
        if self._jobs:
            sizes = [job.arm.nodes for job in self._jobs]
            display.jobs_may_stop = any(job.arm.run.stop_at_target for job in self._jobs)
            display.lengths = self._lengths
            rounds = max(length.rounds for length in self._lengths.values())
            display.announce_jobs([(job.arm.name, job.seed) for job in self._jobs], sizes, rounds)
        try:
            while (self._waiting and not interruption.count) or running:
                self._start_waiting_jobs(interruption)
                if running:  # A restart may have failed before the executor got the job.
                    on_wait = partial(self._use_waiting_time, interruption)
                    ended = self._executor.wait_for_job(display, interruption, on_wait)
                    stop_cause = _describe_interruption(interruption)
                    self._finish_job(*ended, may_retry=not interruption.count, stop_cause=stop_cause)
            self._update_manifest(force=True)
        finally:
            self._executor.begin_shutdown()
            display.close()
        outcome = Outcome("done")
        if failed := [(job, ended) for job, ended in self._ended if ended.state == "failed"]:
            outcome = _combine_failures(failed, len(self._ended))
        if interrupted := [ended for _, ended in self._ended if ended.state == "interrupted"]:
            outcome = interrupted[0]
        elif interruption.count:
            outcome = Outcome("interrupted", _describe_interruption(interruption), Interrupted.exit_code)
        return replace(
            outcome, distrust=tuple(f"{job.spec.name}: {reason}" for job, reason in self._untrusted_jobs)
        )

    def _start_waiting_jobs(self, interruption: Interruption) -> None:
        """Start as many of the waiting jobs as fit on the hosts."""
        self._host_returns = self._executor.host_returns
        while self._waiting and len(self._start_times_s) < self._max_concurrent and not interruption.count:
            if self._executor.counts_threads and not self._has_cores_for(self._waiting[0]):
                return
            if (job := self._executor.select_job(self._waiting, self._display)) is None:
                return
            if not self._executor.is_nonblocking:
                self._update_manifest(force=True)
            self._free_disk_space()
            del self._waiting[[each.number for each in self._waiting].index(job.number)]
            self._start_job(job, interruption)

    def _has_cores_for(self, job: Job) -> bool:
        """Return whether the threads of ``job`` fit on the cores beside those of the running jobs."""
        threads = [self._threads[number] for number in (*self._start_times_s, job.number)]
        return len(threads) == 1 or max(threads) == 1 or sum(threads) <= self._cores

    def _use_waiting_time(self, interruption: Interruption) -> None:
        self._update_manifest()
        self._free_disk_space()
        if self._executor.host_returns > self._host_returns:
            self._start_waiting_jobs(interruption)

    def _free_disk_space(self) -> None:
        """Delete the checkpoints of the run's finished jobs if the other jobs may need the space."""
        if time.monotonic() < self._next_disk_check_s:
            return
        self._next_disk_check_s = time.monotonic() + _DISK_CHECK_INTERVAL_S
        finished = [
            folder for folder in self._manifest.list_finished_folders() if folder.checkpoints.is_dir()
        ]
        if finished and is_disk_short(finished[0], self._estimate_needed_bytes()):
            for folder in finished:
                shutil.rmtree(folder.checkpoints, ignore_errors=True)
            self._display.note_once(
                str(Note("the disk is getting full, so finished jobs keep no checkpoint"))
            )

    def _estimate_needed_bytes(self) -> int:
        """Estimate the space for the results of all unfinished jobs, and for the next checkpoints."""
        ended = {job.number for job, _ in self._ended}
        unfinished = [job.spec for job in self._jobs if job.number not in ended]
        for spec in unfinished:
            if spec.arm.name not in self._space_bytes:
                self._space_bytes[spec.arm.name] = estimate_disk_bytes(spec, spec.arm.nodes)
        results_bytes = sum(self._space_bytes[spec.arm.name] for spec in unfinished)
        checkpoint_bytes = max((estimate_checkpoint_space(spec.world) for spec in unfinished), default=0)
        return results_bytes + NUM_KEPT * checkpoint_bytes * max(1, len(self._start_times_s))

    @property
    def _max_concurrent(self) -> int:
        """The number of jobs that may run at the same time.

        The limit is 1 if the results of any job depend on wall-clock time, because other jobs would slow that
        job down. Jobs in emulated time give the same results however busy the machine is.
        """
        return (
            1
            if any(job.spec.depends_on_machine_speed for job in self._jobs)
            else min(self._max_jobs, self._executor.max_concurrent_jobs(self._jobs, self._cores))
        )

    @property
    def _untrusted_jobs(self) -> list[tuple[Job, str]]:
        """The ended jobs whose wall-clock time measurements are unreliable, as (job, reason) pairs."""
        return [(job, "; ".join(ended.distrust)) for job, ended in self._ended if ended.distrust]

    def _start_job(self, job: Job, interruption: Interruption) -> None:
        self._start_times_s[job.number] = time.monotonic()
        metric, excluded_nodes = job.spec.world.outline.metric.name, job.spec.world.adversaries
        details = job.arm.name, job.seed, job.arm.nodes, self._lengths[job.arm.name].rounds, metric
        memberships = job.spec.world.find_memberships()
        self._display.job_started(*details, excluded_nodes=excluded_nodes, memberships=memberships)
        if job.number in self._restarts:
            job = self._restarts[job.number].adapt(replace(job, resumed=None))
            try:
                job = prepare_resume(job, job.identity, self._display, is_restart=True)
            except PreflightError as error:
                self._finish_job(job, Outcome("failed", str(error), RunFailed.exit_code), may_retry=False)
                return
        if job.resumed is not None:
            before_s = job.resumed.wall_s()
            self._start_times_s[job.number] -= before_s
            self._display.job_resumed(job.arm.name, job.seed, job.resumed.rounds, before_s)
        self._executor.start_job(job, self._display, interruption)

    def _finish_job(
        self, job: Job, outcome: Outcome, *, may_retry: bool, stop_cause: str = _INTERRUPTED
    ) -> None:
        """Record how ``job`` has ended.

        If the cause of a failure lies outside the job, the job may instead be queued to run again. This
        needs ``may_retry``, which is false while the run is being stopped. ``stop_cause`` is recorded if a
        signal has interrupted the job.
        """
        display = self._display
        wall_s = time.monotonic() - self._start_times_s.pop(job.number)
        job = _add_used_hosts(job, outcome)
        if outcome.state == "failed" and may_retry:
            history = self._restarts[job.number]
            if history.record_failure(job, outcome) and not self._executor.lacks_hosts:
                self._queue_restart(job, history.last_cause, history.rounds)
                self._show_traceback(job, (outcome.cause or "").removeprefix(history.last_cause))
                return
            outcome = history.explain(outcome)
        elif outcome.restartable and job.arm.run.on_node_failure == "restart":
            # The run is being stopped, so its signal has killed the job's processes. That is not a failure.
            outcome = replace(
                outcome, state="interrupted", cause=_INTERRUPTED, exit_code=Interrupted.exit_code
            )
        if outcome.cause == _INTERRUPTED:
            outcome = replace(outcome, cause=stop_cause)
        if outcome.state == "done":
            outcome = _verify_and_sync(job, outcome)
        if outcome.state == "done":
            keep_last_checkpoint(job.folder)
        message = outcome.cause or ""
        if outcome.state == "done" and _was_stopped_at_target(job):
            message = message or "stopped at the target"
        display.job_ended(job.arm.name, job.seed, outcome.state, message)
        self._ended.append((job, outcome))
        self._warn_about_mixed_hardware(job, outcome)
        self._point_to_output(job)
        if _has_repaired_variances(job):
            display.warn_about_results(f'arm "{job.arm.name}": {_REPAIRED_VARIANCES}')
        if outcome.distrust:
            display.note(f"NOT TRUSTWORTHY: {job.spec.name}: {'; '.join(outcome.distrust)}")
        self._unwritten.append((job, outcome, wall_s))
        if self._ends_run(job, outcome):
            self._waiting.clear()

    def _ends_run(self, job: Job, outcome: Outcome) -> bool:
        """Return whether the ``outcome`` of ``job`` shows that the waiting jobs cannot run either."""
        if outcome.state == "interrupted":
            return self._executor.was_launcher_absent
        if outcome.state == "failed":
            return self._executor.lacks_hosts or not _can_run_other_jobs(outcome, job)
        return False

    def _point_to_output(self, job: Job) -> None:
        """Say where the printed lines of the user's code are, once for each arm."""
        if job.arm.name in self._arms_with_output or not named_modules([job.arm]):
            return
        for log in list_files(job.folder.log("any").parent, "*.log"):
            if log.stat().st_size and job.arm.name not in self._arms_with_output:
                self._arms_with_output.add(job.arm.name)
                self._display.note(f"what {job.spec.name} has printed is in {log}")

    def _queue_restart(self, job: Job, cause: str, rounds: int) -> None:
        """Let ``job`` run again before the jobs that have not started, and record why."""
        self._display.job_moved(job.arm.name, job.seed, f"{cause}; the job will be restarted")
        self._manifest.record_restart(job, cause, rounds)
        with suppress(PreflightError):  # The job will report a full disk.
            self._manifest.write()
        self._waiting.appendleft(job)

    def _show_traceback(self, job: Job, details: str) -> None:
        """Show the ``details`` of a restarted job's error at once, but only once for each arm."""
        if details and job.arm.name not in self._arms_with_traceback:
            self._arms_with_traceback.add(job.arm.name)
            self._display.note(details.strip())

    def _warn_about_mixed_hardware(self, job: Job, outcome: Outcome) -> None:
        """Warn if the task of ``job`` has been trained on several kinds of devices."""
        known = self._hardware.setdefault(job.arm.data.name, set())
        new = {name for setup in outcome.training.values() for name in setup["hardware"]} - known
        known |= new
        if new and len(known) > 1:
            self._display.warn_about_results(
                f"the nodes train on different devices ({', '.join(sorted(known))}), so a "
                "repetition may give slightly different results; choose GPUs of one kind "
                "(docs/guides/gpu.md)"
            )

    def _update_manifest(self, *, force: bool = False) -> None:
        """Write the outcomes of the ended jobs, and the warnings about the results, to manifest.json.

        Rewriting the file is slow if the run has many jobs. The outcomes are therefore written in batches:
        the call does nothing if the previous write was recent, unless ``force`` is set. Call this method
        after the hosts have received their next jobs, so that the hosts do not wait for the write.
        """
        notes = self._display.unstored_warnings
        if not (self._unwritten or notes) or (not force and time.monotonic() < self._next_write_s):
            return
        start_s = time.process_time()
        self._manifest.record_notes(notes)
        notes.clear()
        code_digests: dict[frozenset[str], str] = {}
        for job, outcome, wall_s in self._unwritten:
            stalls = self._display.jobs[job.arm.name, job.seed].past_stalls
            self._manifest.job_ended(job, outcome, wall_s, stalls, recheck_identity(job, code_digests))
            self._manifest.record_late_files(job, len(read_late_files(job.folder.path)))
        self._unwritten = []
        self._manifest.write()
        self._next_write_s = time.monotonic() + _WRITE_PAUSE_FACTOR * (time.process_time() - start_s)


def _describe_interruption(interruption: Interruption) -> str:
    return "interrupted by SIGTERM" if interruption.is_by_sigterm else _INTERRUPTED


def _describe_length(job: JobSpec) -> JobLength:
    """Return what is known about the length of ``job`` before it starts."""
    train, run = job.arm.train, job.arm.run
    steps = fmean(train.local_steps_of(node) or 1 for node in range(job.arm.nodes))
    return JobLength(estimate_rounds(job), run.max_rounds, run.time_limit_s, steps)


def _was_stopped_at_target(job: Job) -> bool:
    """Return whether ``run.stop_at_target`` has ended the finished ``job``, according to its nodes' logs."""
    logs = map(job.folder.node_log, range(job.arm.nodes) if job.arm.run.stop_at_target else ())
    last_lines = (log.read_bytes().rstrip().rpartition(b"\n")[2] for log in logs if log.is_file())
    return any(b'"target_reached_s":' in line for line in last_lines)


def _has_repaired_variances(job: Job) -> bool:
    """Return whether a node or the server of ``job`` has logged that it replaced a negative variance."""
    if job.spec.training.untrained or not job.spec.world.outline.statistics:
        return False
    logs = [*map(job.folder.node_log, range(job.arm.nodes)), job.folder.server_log]
    return any("repaired_variances" in read_last_event(log) for log in logs)


def _verify_and_sync(job: Job, outcome: Outcome) -> Outcome:
    """Verify the files of a finished job, flush them to disk, and return the updated outcome.

    The outcome becomes a failure if either step fails. The manifest is written only afterwards, so it never
    lists a job as done whose files a power cut could lose.
    """
    folder = job.folder.path
    damage, checksum = check_job(folder, job.arm.model_dump(), [loss.node for loss in outcome.lost])
    if damage is not None:
        cause = f"the results in {folder} are damaged: {damage}"
        return replace(outcome, state="failed", cause=cause, exit_code=RunFailed.exit_code)
    try:
        sync_job(folder)
    except OSError as error:
        cause = str(make_write_error(folder, error))
        return replace(outcome, state="failed", cause=cause, exit_code=PreflightError.exit_code)
    return replace(outcome, checksum=checksum)


def _add_used_hosts(job: Job, outcome: Outcome) -> Job:
    """Return ``job`` with the hosts of this attempt added to those of its earlier attempts."""
    if outcome.placement:
        used_hosts = outcome.ran_on
    else:  # A local inline job is not placed. Its only available host is this machine.
        used_hosts = job.available_hosts
    new_hosts = [host for host in used_hosts if host not in job.ran_on]
    return replace(job, ran_on=(*job.ran_on, *new_hosts))


def _can_run_other_jobs(outcome: Outcome, job: Job) -> bool:
    """Return whether the remaining jobs can still run after ``job`` has failed.

    The result is False if the cause would make them fail too: a host failed its checks, or the run folder is
    no longer writable.
    """
    if outcome.exit_code == PreflightError.exit_code:
        return False
    try:
        check_writable(job.folder.path.parent)
    except PreflightError:
        return False
    return True


def _combine_failures(failed: Sequence[tuple[Job, Outcome]], started: int) -> Outcome:
    """Merge the outcomes of the ``failed`` jobs into one outcome for the whole run.

    The result is the outcome of the first failure. Its error message gets an extra line such as ``2 of 6 jobs
    failed: ...``, where 6 is the number of ``started`` jobs. The line is omitted if only one job was started.
    """
    first = failed[0][1]
    if started == 1:
        return first
    in_order = sorted((job for job, _ in failed), key=attrgetter("number"))
    names = ", ".join(job.spec.name for job in in_order)
    return replace(
        first,
        cause=f"{first.cause or 'the cause is unknown'}\n{len(failed)} of {started} jobs failed: {names}",
    )


def check_same_data(jobs: Sequence[Job], entries: Sequence[JobEntry], display: Progress) -> None:
    """Raise ``ConfigError`` if a resume would keep results that ``jobs`` have computed on other data.

    ``entries`` lists the jobs in the run's manifest. Earlier releases stored no fingerprint there, so their
    runs only get a warning if the data is unseeded.
    """
    unknown: dict[str, JobSpec] = {}
    for job in jobs:
        entry = entries[job.number]
        if "data_fingerprint" not in entry:
            unknown[job.arm.data.name] = job.spec
        elif entry["data_fingerprint"] != job.data_fingerprint and (
            entry["state"] == "done" or find_latest_checkpoint(job.folder)[0] is not None
        ):
            raise ConfigError(
                f"the run cannot be resumed, because the data of {job.arm.data.name} has changed since "
                f"{job.spec.name} started; restore the data, or start a new run. If your code creates, "
                "splits or partitions the data at random, seed its random numbers first"
            )
    for spec in unknown.values():
        for warning in describe_unseeded_data(spec):
            display.warn_about_results(warning)


def prepare_resume(
    job: Job,
    original_identity: str | None,
    display: Progress,
    mismatch: Callable[[JobSpec, Checkpoint], str | None] = lambda run, checkpoint: None,
    *,
    is_restart: bool = False,
) -> Job:
    """Prepare the folder of an unfinished job for a resume, and return the updated job.

    The job continues from its newest valid checkpoint. If there is none, or if it lacks some of the
    algorithm's state, the job restarts, and its old files are moved to a subfolder.

    Args:
        job: the unfinished job. It keeps its ``ran_on`` only if it continues from a checkpoint.
        original_identity: the hash of the job's code, settings and data when the job first started. If the
            job continues from a checkpoint and the hash has changed, later runs cannot reuse the job's
            results.
        display: shows messages to the user.
        mismatch: returns the reason why a checkpoint does not fit the job, or None if it fits.
        is_restart: whether this launcher has just given up the job's earlier processes. Some may still exist
            on a lost host, so the files that they have open are replaced.

    Raises:
        PreflightError: other processes still write to the job folder, or the folder cannot be changed.
    """
    if not job.folder.path.is_dir():
        return replace(job, ran_on=())
    if is_restart:
        with suppress(OSError):
            (job.folder.path / LOCK_FILE).unlink()
    FolderLock(job.folder.path, exclusive=True).release()
    name = job.spec.name
    latest, problems = find_latest_checkpoint(job.folder)
    for problem in problems:
        display.note(f"{name}: skipping a damaged checkpoint: {problem}")
    reason = "there is no checkpoint"
    if latest is not None and (fault := latest.describe_hidden_state() or mismatch(job.spec, latest)):
        reason = f"checkpoint {latest.number} does not fit"
        display.show(Note.warning(f"{name} restarts, because {reason}: {fault}"))
    elif latest is not None:
        if (changed := find_changed_file(read_late_files(job.folder.path))) is not None:
            display.warn_about_results(f"{changed} has changed since {name} read it")
        latest.roll_back(replace_logs=is_restart)
        display.note(
            f"{name}: resuming from checkpoint {latest.number}, round {latest.rounds}, at {latest.time_s:g} s"
        )
        return replace(
            job, resumed=latest, identity=job.identity if job.identity == original_identity else None
        )
    backup = _move_files_aside(job.folder)
    if backup is not None:
        display.note(f"{name}: restarting, because {reason}; the old files are in {backup}")
    return replace(job, ran_on=())


def restart_job(job: Job, display: Progress) -> Job:
    """Prepare a ``job`` with damaged or outdated files to run again from the start, and return the job.

    The old files, including the checkpoints, are moved to a subfolder rather than overwritten, because other
    run folders may have hard links to them.

    Raises:
        PreflightError: other processes still write to the job folder, or the folder cannot be changed.
    """
    if job.folder.path.is_dir():
        FolderLock(job.folder.path, exclusive=True).release()
        if (backup := _move_files_aside(job.folder)) is not None:
            display.note(f"{job.spec.name} restarts. Its old files are in {backup}")
    return job


def _move_files_aside(folder: JobFolder) -> Path | None:
    """Move a job's files into a new ``before-*`` subfolder and return it, or None if there are no files."""
    written = [each for each in folder.path.iterdir() if not each.name.startswith(("before-", LOCK_FILE))]
    if not written:
        return None
    backup = folder.path / f"before-{datetime.now(UTC):%Y%m%d-%H%M%S-%f}"
    try:
        backup.mkdir()
        for path in written:
            retry_while_in_use(partial(path.rename, backup / path.name))
        sync_path(folder.path)
    except OSError as error:
        raise make_write_error(backup, error) from error
    return backup
