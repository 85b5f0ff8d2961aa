"""The inline executor, which runs all nodes of a job in one process on this machine, in emulated time.

A job runs in a fork of the launcher, or else in the launcher's own process. The second case applies in a
notebook, whose threads a fork would lose, and if the user's code has a breakpoint, because the debugger needs
the terminal. ``spawned.py`` has the executor for systems that cannot fork.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager, ExitStack, suppress
from dataclasses import replace
from typing import NamedTuple, TypeAlias

from threadpoolctl import threadpool_limits

from decentral import notes
from decentral.codec import Codec
from decentral.debugging.breakpoints import (
    as_trial,
    find_breakpoint,
    refuse_breakpoints,
    stop_at_breakpoints,
    uses_other_debugger,
)
from decentral.errors import ConfigError, Interrupted, ProcessKilled, RunFailed
from decentral.launch.executors.executor import Executor, outcome_from_error, wait_readable
from decentral.launch.process.exit_diagnosis import ExitDiagnosis, was_killed
from decentral.launch.process.forking import Child, fork
from decentral.launch.process.lifecycle import ProgressTable, flush_output
from decentral.launch.process.signals import Interruption
from decentral.launch.process.spawning import Printed, forward_output, is_above_display
from decentral.launch.process.torch_children import can_fork_torch
from decentral.launch.progress.display import Progress
from decentral.launch.protocol import Evaluated, Note
from decentral.launch.run_folder.manifest import Job, Outcome
from decentral.launch.trainers.devices import choose_device, list_gpu_warnings
from decentral.launch.trainers.fingerprint import LARGE_MODEL_VALUES, check_compiled, compute_fingerprint
from decentral.launch.trainers.local import load_learning, load_task
from decentral.launch.user_code.late_files import ReadRecorder
from decentral.launch.worker.agent_channel import ProgressReporter
from decentral.launch.worker.inline_job import JobListener, create_inline_job
from decentral.launch.worker.workload import build_workload
from decentral.network.links import preload_code
from decentral.system import gc_disabled, raise_open_file_limit
from decentral.training.devices import determinism
from decentral.training.interfaces import LoadedTask
from decentral.transport.channels import Channel


class InlineExecutor(Executor):
    """Runs each job with all its nodes in one process.

    Results are deterministic, but Ctrl-C may take a while.

    Args:
        parallel: whether to fork one process per job, so that several jobs run at once and share the loaded
            data. Otherwise the jobs run in this process, one after another, as in a notebook. They also do so
            if the user's code has a breakpoint, because the debugger needs the terminal for itself.
    """

    nodes_per_core = 64
    counts_threads = True

    def __init__(self, *, parallel: bool = False) -> None:
        with gc_disabled():
            import torch

        super().__init__()
        self._breakpoint = find_breakpoint() if parallel or uses_other_debugger() else None
        """The location of a breakpoint in the user's code, or None if none was found."""
        self._has_started = False
        self._parallel = self.is_nonblocking = parallel and self._breakpoint is None
        self._running: list[tuple[Job, _Child, ProgressTable]] = []
        self._diagnosis = ExitDiagnosis()
        self._reads = ReadRecorder()
        self.tasks: dict[str, LoadedTask] = {}
        """The tasks that this process has loaded, by their key."""
        # Use one thread, as node processes do, because more threads would sum in another order. Only the
        # training steps switch to ``train.threads``.
        self._previous_threads = torch.get_num_threads()
        torch.set_num_threads(1)
        self._thread_limit = threadpool_limits(1)
        self._restore_file_limit = raise_open_file_limit()  # every node has an open log file

    def max_concurrent_jobs(self, jobs: Sequence[Job], cores: int) -> int:
        """Return how many jobs to run at once: one per core, or fewer if the jobs have many nodes."""
        return min(cores, super().max_concurrent_jobs(jobs, cores)) if self._parallel else 1

    def start_job(self, job: Job, display: Progress, interruption: Interruption) -> None:
        """Start ``job`` in a forked process.

        With ``parallel=False``, or if a fork could not run torch, run the job to its end in this process.
        """
        if not (self._parallel and can_fork_torch()):
            self._ended_jobs.append(self._run_with_debugger(job, display, interruption))
            return
        # Load and warm up the task before forking, so that all jobs share this work. If the user's task
        # raises an exception, the job's process will raise it again and report it.
        with suppress(Exception), as_trial():
            learning = load_learning(job.spec.training, self.tasks)
            if learning.common.size > LARGE_MODEL_VALUES:  # Trial steps would cost more than they save.
                learning.learner(0)
            else:
                compute_fingerprint(learning)
            learning.measured_ns()
        preload_code(job.spec.world.network)
        display.tick()

        table = ProgressTable(job.arm.nodes)

        def body(channel: Channel[_JobMessage, _JobMessage]) -> None:
            for name in ("stdout", "stderr"):
                if is_above_display(getattr(sys, name)):  # Only the launcher may draw there.
                    forward_output(name, channel.send)
            with Interruption(counts_once=True).installed() as signals:
                signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
                outcome = self.run_as_child(job, ProgressReporter(channel.send, table), signals)
            channel.send(_JobEnded(outcome))

        # Block the signals until the child has installed its handlers.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT, signal.SIGTERM})
        try:
            private_fds = [child.channel.fileno() for _, child, _ in self._running]
            self._running.append((job, fork(body, _JOB_CODEC, _JOB_CODEC, private_fds), table))
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

    def close(self) -> None:
        """Kill the running jobs, and restore this process's thread counts and open-file limit."""
        import torch

        for _, child, _ in self._running:
            child.kill_and_wait()
        self._running = []
        self._thread_limit.unregister()
        torch.set_num_threads(self._previous_threads)
        self._restore_file_limit()

    def run_as_child(
        self,
        job: Job,
        listener: JobListener,
        interruption: Interruption,
        *,
        device: str | None = None,
        nominal_ns: int = 0,
    ) -> Outcome:
        """Run ``job`` to its end in the current process, which has no terminal, and return its outcome."""
        breakpoints = refuse_breakpoints(_HIDDEN_BREAKPOINT_ADVICE)
        try:
            return self._run(job, listener, interruption, breakpoints, device=device, nominal_ns=nominal_ns)
        finally:
            flush_output()  # The parent may kill this process as soon as it has the outcome.

    def _run_with_debugger(
        self, job: Job, display: Progress, interruption: Interruption
    ) -> tuple[Job, Outcome]:
        """Run ``job`` in the current process, stop at its breakpoints, and return it with its outcome.

        A debugged job loses its identity and is never reused, because the user may have changed its values.
        """
        is_debugged = self._breakpoint is not None and uses_other_debugger()

        def on_stop() -> None:
            nonlocal is_debugged
            if not is_debugged:
                is_debugged = True
                display.use_plain_lines()
                display.note(f"{job.spec.name}: stopped at a breakpoint; {_DEBUGGER_HINT}")

        if self._breakpoint is not None and not self._has_started:
            display.use_plain_lines()
            display.show(notes.Note(f"jobs run one at a time, because of a breakpoint ({self._breakpoint})"))
        self._has_started = True
        outcome = self._run(job, display, interruption, stop_at_breakpoints(on_stop))
        if outcome.state == "interrupted" and not interruption.count:  # the user has quit the debugger
            interruption.request()
        return replace(job, identity=None) if is_debugged else job, outcome

    def _run(
        self,
        job: Job,
        listener: JobListener,
        interruption: Interruption,
        breakpoints: AbstractContextManager[None],
        *,
        device: str | None = None,
        nominal_ns: int = 0,
    ) -> Outcome:
        """Run ``job`` to its end in the current process and return its outcome.

        The logs and models are the same as with one process per node, except for wall-clock times.
        The context ``breakpoints`` handles the breakpoints that are reached once the nodes have started.
        Without a ``device``, the job trains on the first device that ``train.device`` allows.
        ``nominal_ns`` is the compute time per round, if another process has measured it.
        """
        with ExitStack() as logs, ExitStack() as setup_scope, self._reads.record([job.folder.path]):
            setup_scope.enter_context(as_trial())
            try:
                training = job.spec.training
                resumed = job.resumed
                check_compiled(training)
                device = device or choose_device(training, load_task(training, self.tasks))
                learning = load_learning(training, self.tasks, device=device)
                if resumed is not None:
                    nominal_ns = resumed.nominal_ns
                nominal_ns = nominal_ns or learning.measured_ns()
                setup = learning.describe_setup()
                for warning in list_gpu_warnings(training, learning.loaded):
                    listener.warn_about_results(warning)
                learning = learning.on_device(self.tasks)
                workload = build_workload(job.spec.world, learning, nominal_ns)
                inline_job = create_inline_job(
                    workload, learning, job.folder, listener=listener, logs=logs, resumed=resumed
                )
            except Exception as error:
                return outcome_from_error(error)
            setup_scope.close()
            try:
                with breakpoints:
                    inline_job.run(interruption)
            except (ConfigError, Interrupted) as error:
                outcome = outcome_from_error(error)
            # As with the process executor, an error after the start counts as a node failure.
            except Exception as error:
                outcome = replace(outcome_from_error(error), exit_code=RunFailed.exit_code)
            else:
                outcome = Outcome("done", lost=tuple(inline_job.lost))
        if setup is None:
            return outcome
        determinism.report(listener.warn_about_results)
        return replace(outcome, devices={"localhost": device}, training={"localhost": setup})

    def _poll(self, display: Progress, interruption: Interruption) -> None:
        """Wait briefly for messages from the jobs' processes and handle them.

        Also pass on signals such as Ctrl-C.
        """
        ready = wait_readable(
            [interruption, *(child.channel for _, child, _ in self._running)], POLL_INTERVAL_S
        )
        if interruption in ready:
            interruption.drain()
            # The first interrupt stops the jobs gracefully, and the second kills them.
            signum = signal.SIGTERM if interruption.count == 1 else signal.SIGKILL
            for _, child, _ in self._running:
                child.kill(signum)
        for job, child, table in list(self._running):
            display.select_job(job.arm.name, job.seed)
            for update in table.updates():
                display.progress(*update)
            if child.channel in ready and (outcome := self._receive(child, display, interruption)):
                self._running.remove((job, child, table))
                self._ended_jobs.append((job, outcome))
        display.tick()

    def _receive(self, child: _Child, display: Progress, interruption: Interruption) -> Outcome | None:
        """Handle one message from a job's process. Return the job's outcome if it has ended, else None."""
        try:
            message = child.channel.receive()
        except EOFError:
            return self._outcome_from_exit(child.kill_and_wait(), interruption)
        match message:
            case Evaluated():
                display.evaluated(*message)
            case Note(text, is_about_hosts=True):
                display.warn_about_results(text)
            case Note(text):
                display.note_once(text)
            case Printed():
                message.show()
            case _JobEnded(outcome):
                child.kill_and_wait()
                return outcome
        return None

    def _outcome_from_exit(self, status: int, interruption: Interruption) -> Outcome:
        """Return the outcome of a job whose process has exited with ``status`` before the job's end."""
        description = self._diagnosis.describe(status)
        if interruption.count:
            return outcome_from_error(Interrupted("interrupted by the user"))
        error_type = ProcessKilled if was_killed(status) else RunFailed
        return outcome_from_error(error_type(f"the process of this job {description}"))


POLL_INTERVAL_S = 0.2
_DEBUGGER_HINT = "type continue to go to the next one, detach to finish the job, or quit to end the run"
_HIDDEN_BREAKPOINT_ADVICE = (
    "--executor inline finds only the breakpoints in your own modules that are imported before the run; "
    "import the module at the top of your file, or add a breakpoint() to your algorithm or model"
)


class _JobEnded(NamedTuple):
    """The last message from a job's process, which says how the job ended."""

    outcome: Outcome


_JobMessage: TypeAlias = Evaluated | Note | Printed | _JobEnded
_Child: TypeAlias = Child[_JobMessage, _JobMessage]
_JOB_CODEC = Codec[_JobMessage](_JobMessage)
