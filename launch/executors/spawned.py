"""Run inline jobs in parallel where the launcher cannot fork them, as on macOS or in a notebook.

Each job runs in a worker, a new Python process that imports torch and the user's modules for itself. If a
worker cannot rebuild the job that the launcher has checked, the launcher runs the remaining jobs itself.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, NamedTuple

from decentral import notes
from decentral.debugging.breakpoints import as_trial
from decentral.errors import DecentralError, Interrupted, RunFailed
from decentral.installed import is_users_module, module_variables
from decentral.launch.executors.executor import outcome_from_error
from decentral.launch.executors.inline import POLL_INTERVAL_S, InlineExecutor
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.pickling import deserialize, serialize
from decentral.launch.experiment.registry import IMPORT_FAILURES, custom_module_name
from decentral.launch.hosts.remote import ENVIRONMENT
from decentral.launch.process.failure import summarize_error
from decentral.launch.process.lifecycle import ProgressTable
from decentral.launch.process.signals import Interruption
from decentral.launch.process.spawning import Exited, Parent, Printed, SpawnedChild
from decentral.launch.progress.display import Progress
from decentral.launch.protocol import Evaluated, Note
from decentral.launch.run_folder.manifest import Job, Outcome
from decentral.launch.trainers.devices import choose_device, limit_inline_jobs
from decentral.launch.trainers.fingerprint import warm_up
from decentral.launch.trainers.local import load_learning, load_task
from decentral.launch.user_code.imports import add_folders
from decentral.launch.user_code.needed_code import is_provided
from decentral.launch.user_code.opened_files import list_opened_files, watch_opened_files
from decentral.launch.user_code.pinned_sources import Sources, add_pins, pinned
from decentral.launch.user_code.script_module import (
    ScriptObjects,
    install_script_objects,
    load_script_objects,
)
from decentral.launch.user_code.script_objects import dump_script_objects
from decentral.launch.user_code.user_modules import find_user_modules, import_user_modules
from decentral.launch.worker.agent_channel import ProgressReporter
from decentral.system import INTERRUPT_SIGNALS, read_change_time_ns
from decentral.training.devices.usable_gpus import list_gpus

_WORKER_ENVIRONMENT = ENVIRONMENT | {
    "VECLIB_MAXIMUM_THREADS": "1",  # Apple's Accelerate ignores the other thread limits
    "FOR_DISABLE_CONSOLE_CTRL_HANDLER": "1",  # without it, Intel's Fortran library aborts at Ctrl-C
}


class _Setup(NamedTuple):
    """The first message to a worker. It describes the user's code, and is the same for all workers.

    Attributes:
        sources: the file and the modification time of each module that is not pinned, such as decentral's.
        files: the change time of each file that the user's modules have read in the launcher.
        created_ns: the time at which the launcher has created this message.
    """

    folders: list[str]
    imports: tuple[str, ...]
    script_objects: ScriptObjects
    sources: dict[str, tuple[str, int]]
    files: dict[str, int | None]
    created_ns: int
    pinned: Sources


class _StartJob(NamedTuple):
    """A pickled job for a worker.

    Attributes:
        digest: the digest of the launcher's trial training, if the worker must check its task.
        nominal_ns: the compute time per round that the launcher has measured, or 0.
    """

    job: bytes
    digest: str | None
    device: str
    nominal_ns: int


class _Rounds(NamedTuple):
    """The nodes that have finished a round, each with its number of rounds and its training loss."""

    updates: list[tuple[int, int, float | None]]


class _Refused(NamedTuple):
    """A worker's answer if it cannot rebuild a job. The worker has not written to the job's folder."""

    cause: str


@dataclass
class _Worker:
    """The launcher's record of a worker: its device, its current job, and the tasks that it has checked."""

    device: str
    job: Job | None = None
    checked_tasks: set[str] = field(default_factory=set)


class SpawningExecutor(InlineExecutor):
    """Runs each job with all its nodes in one process, and several jobs at once without forking.

    Even a single job runs in a worker, because only a new process can limit all libraries to one thread.

    Args:
        specs: all jobs of the run.
        script_objects: the objects that the jobs take from a script. With None, they are pickled for the
            first job, and the launcher runs the jobs itself if that fails.
    """

    spawns_jobs = True

    def __init__(self, specs: Sequence[JobSpec], script_objects: ScriptObjects | None = None) -> None:
        super().__init__(parallel=True)
        self._script_objects = script_objects
        self._arms = [spec.arm for spec in specs]
        self._use_gpus = any(arm.train.device != "cpu" for arm in self._arms)
        gpu_count = len(list_gpus()) if self._use_gpus else 0
        limits = [limit_inline_jobs(spec.training, gpu_count) for spec in specs]
        self._max_gpu_jobs = min(filter(None, limits), default=None)
        self._setup: _Setup | None = None
        self._workers: dict[SpawnedChild, _Worker] = {}
        self._inbox = SimpleQueue[tuple[SpawnedChild, Any]]()
        self._forwarded_signals = 0
        self._launcher_jobs = deque[Job]()
        """The jobs that this process will run itself. They wait until no worker needs its attention."""

    def max_concurrent_jobs(self, jobs: Sequence[Job], cores: int) -> int:
        """Return how many jobs to run at once. Each GPU runs one job at a time."""
        if self._parallel and self._max_gpu_jobs is not None:
            return self._max_gpu_jobs
        return super().max_concurrent_jobs(jobs, cores)

    def start_job(self, job: Job, display: Progress, interruption: Interruption) -> None:
        """Send ``job`` to an idle or new worker, or else leave it for ``wait_for_job`` to run here."""
        if self._parallel:
            try:
                device = self._choose_device(job)
            except DecentralError as error:
                self._ended_jobs.append((job, outcome_from_error(error)))
                return
            try:
                self._send_to_worker(job, device)
            except Exception as error:  # pickling the user's objects can raise any exception
                self._stop_using_workers(summarize_error(error.__cause__ or error), display)
            else:
                display.tick()
                return
        self._launcher_jobs.append(job)

    def close(self) -> None:
        """Kill the workers, and restore this process's thread counts and open-file limit."""
        for child in self._workers:
            child.kill()
        while self._workers:
            self._workers.popitem()[0].close()
        super().close()

    def _choose_device(self, job: Job) -> str:
        if job.arm.train.device == "cpu":
            return "cpu"
        in_use = [worker.device for worker in self._workers.values() if worker.job is not None]
        return choose_device(job.spec.training, load_task(job.spec.training, self.tasks), in_use)

    def _send_to_worker(self, job: Job, device: str) -> None:
        if self._setup is None:
            modules = find_user_modules(self._arms)
            imports = tuple(name for name in modules.imports if name != "__main__")
            objects = self._script_objects or dump_script_objects(self._arms)
            sources = {name: source for name, source in _list_sources().items() if name not in pinned}
            self._setup = _Setup(
                modules.folders, imports, objects, sources, _list_read_files(), time.time_ns(), pinned
            )
        pickled = serialize(job)
        idle = {worker.device: child for child, worker in self._workers.items() if worker.job is None}
        child = idle.get(device)
        if child is None:
            hidden_gpus = {} if self._use_gpus else {"CUDA_VISIBLE_DEVICES": ""}
            child = SpawnedChild(f"{__name__}:serve_jobs", self._inbox, _WORKER_ENVIRONMENT | hidden_gpus)
            self._workers[child] = _Worker(device)
            child.send(tuple(self._setup))  # a plain tuple can be read before this module is imported
        worker, training, digest = self._workers[child], job.spec.training, None
        is_custom = job.arm.data.has_custom_model and not training.untrained
        if is_custom and training.task_key not in worker.checked_tasks:
            # If the user's task raises an exception, the job will raise it again and report it.
            with suppress(Exception):
                digest = _digest_task(self, job)
                worker.checked_tasks.add(training.task_key)
        nominal_ns = 0
        if training.measured:  # All jobs must get the same time, whichever worker runs them.
            with as_trial():
                nominal_ns = load_learning(training, self.tasks, device=device).measured_ns()
        child.send(tuple(_StartJob(pickled, digest, device, nominal_ns)))
        worker.job = job

    def _stop_using_workers(self, cause: str, display: Progress) -> None:
        if self._parallel:
            display.show(
                notes.Note(f"jobs now run one at a time, because other processes cannot run them: {cause}")
            )
        self._parallel = self.is_nonblocking = False

    def _run_in_launcher(self, job: Job, display: Progress, interruption: Interruption) -> None:
        """Run ``job`` to its end in this process. The second Ctrl-C stops it even in the middle of a step."""
        display.select_job(job.arm.name, job.seed)
        if self._breakpoint is not None:  # the debugger handles Ctrl-C itself
            self._ended_jobs.append(self._run_with_debugger(job, display, interruption))
            return
        try:
            with _raise_at_second_signal(interruption):
                ended = self._run_with_debugger(job, display, interruption)
        except KeyboardInterrupt:
            ended = None
        if ended is None or (interruption.count > 1 and ended[1].state == "interrupted"):
            ended = job, outcome_from_error(Interrupted("interrupted by the user"))
        self._ended_jobs.append(ended)

    def _poll(self, display: Progress, interruption: Interruption) -> None:
        """Pass on signals such as Ctrl-C, then wait briefly for a message from a worker and handle it.

        If no worker has a job, run a job that is left for this process instead.
        """
        if self._launcher_jobs and all(worker.job is None for worker in self._workers.values()):
            self._run_in_launcher(self._launcher_jobs.popleft(), display, interruption)
            return
        if self._forwarded_signals != (count := interruption.count):
            self._forwarded_signals = count
            # The first interrupt stops the jobs gracefully, and the second kills them.
            for child in self._workers:
                if count == 1:
                    child.interrupt()
                else:
                    child.kill()
        try:
            child, message = self._inbox.get(timeout=POLL_INTERVAL_S)
        except Empty:
            display.tick()
            return
        if isinstance(message, Printed):
            message.show()
        elif (worker := self._workers.get(child)) is not None:
            if worker.job is not None:
                self._handle(child, worker.job, message, display, interruption)
            elif isinstance(message, Exited):
                self._retire(child)
        display.tick()

    def _handle(
        self, child: SpawnedChild, job: Job, message: object, display: Progress, interruption: Interruption
    ) -> None:
        """Handle a message from the worker ``child``, which runs ``job``."""
        display.select_job(job.arm.name, job.seed)
        match message:
            case _Rounds(updates):
                for update in updates:
                    display.progress(*update)
            case Evaluated():
                display.evaluated(*message)
            case Note(text, is_about_hosts=True):
                display.warn_about_results(text)
            case Note(text):
                display.note_once(text)
            case Outcome():
                self._workers[child].job = None
                if not _leaves_no_state(job, message):
                    self._retire(child)
                self._ended_jobs.append((job, message))
            case Exited(status):
                self._retire(child)
                self._ended_jobs.append((job, self._outcome_from_exit(status, interruption)))
            case _Refused(cause):
                self._retire(child)
                self._stop_using_workers(cause, display)
                self._launcher_jobs.append(job)

    def _retire(self, child: SpawnedChild) -> None:
        del self._workers[child]
        child.close()


def _leaves_no_state(job: Job, outcome: Outcome) -> bool:
    """Return whether the worker that has run ``job`` can run another job with the results of a new process.

    A user's class may keep state in its module. Tasks and optimizers must not do so in any case, because with
    a process per node, the same trainer processes also serve all jobs of a run.
    """
    arm = job.arm
    names = [component.name for kind, component in arm.components.items() if kind != "task"]
    names += [] if arm.adversaries is None else [arm.adversaries.code_name]
    return outcome.state == "done" and not outcome.lost and not any(map(custom_module_name, names))


@contextmanager
def _raise_at_second_signal(interruption: Interruption) -> Iterator[None]:
    """Raise ``KeyboardInterrupt`` in the block when ``interruption`` records a second signal."""
    handlers = {signum: signal.getsignal(signum) for signum in INTERRUPT_SIGNALS}

    def handle(signum: int, frame: FrameType | None) -> None:
        if callable(handler := handlers[signal.Signals(signum)]):
            handler(signum, frame)
        if interruption.count > 1:
            raise KeyboardInterrupt

    try:
        for signum in handlers:
            signal.signal(signum, handle)
        yield
    finally:
        for signum, previous in handlers.items():
            signal.signal(signum, previous)


def _list_sources() -> dict[str, tuple[str, int]]:
    """Return the file and its modification time for each imported module that the user may edit."""
    sources = {}
    for name, module in list(sys.modules.items()):
        file = module_variables(module).get("__file__")
        if not isinstance(file, str) or "site-packages" in file or name == "__main__":
            continue
        if name.startswith("decentral.") or is_users_module(module):
            with suppress(OSError):
                sources[name] = os.path.realpath(file), os.stat(file).st_mtime_ns
    return sources


def _list_read_files() -> dict[str, int | None]:
    """Return the change time of each of the user's files and folders that the user's modules have read.

    Pinned modules are left out, because their edits do not reach the workers.
    """
    modules = {os.path.realpath(path) for path, _ in pinned.values()}
    paths = {file.path for source, _ in _list_sources().values() for file in list_opened_files(source)}
    paths = {path for path in paths if os.path.realpath(path) not in modules}
    return {path: _find_change_time_ns(path) for path in paths if not is_provided(Path(path))}


def _find_change_time_ns(path: str) -> int | None:
    """Return the time at which ``path`` has last changed, or None if it does not exist."""
    try:
        return read_change_time_ns(path)
    except OSError:
        return None


def _digest_task(executor: InlineExecutor, job: Job) -> str:
    """Return a hash of a short trial training with the task of ``job``, as ``executor`` has loaded it."""
    with as_trial():
        return warm_up(load_task(job.spec.training, executor.tasks), job.spec.training.trial_sgd)[1]


# In a worker


def serve_jobs(parent: Parent) -> None:
    """Run the jobs that the launcher sends to this worker, one after another."""
    executor, setup = InlineExecutor(), _Setup(*parent.receive())
    is_first = True
    while True:
        command = _StartJob(*parent.receive())
        try:
            with as_trial():
                if is_first:
                    _load_user_code(setup)
                job = _rebuild_job(command, setup, executor)
        except IMPORT_FAILURES as error:
            parent.send(_Refused(summarize_error(error.__cause__ or error)))
            return
        is_first, table = False, ProgressTable(job.arm.nodes)
        with _send_rounds(table, parent):
            reporter = ProgressReporter(parent.send, table)
            outcome = executor.run_as_child(
                job, reporter, parent.interruption, device=command.device, nominal_ns=command.nominal_ns
            )
        parent.send(outcome)


def _load_user_code(setup: _Setup) -> None:
    """Import the user's modules, and define the objects of the user's script.

    Raises:
        RunFailed: a module has read a file that has changed since the run started.
    """
    watch_opened_files()
    add_folders(setup.folders)
    add_pins(setup.pinned)
    import_user_modules(setup.imports)
    install_script_objects(setup.script_objects)
    load_script_objects()
    # The launcher does not know the files of a module that a script has imported before the run.
    for path, changed_ns in _list_read_files().items():
        if path not in setup.files and (changed_ns or 0) > setup.created_ns:
            raise RunFailed(f"{path} has changed since the run started")


def _rebuild_job(command: _StartJob, setup: _Setup, executor: InlineExecutor) -> Job:
    """Unpickle a job, and check that it has the same code, files and task as in the launcher.

    Raises:
        RunFailed: the code, a file that it has read, or the task differs.
    """
    job: Job = deserialize(command.job)
    for name, source in _list_sources().items():
        if setup.sources.get(name, source) != source:
            raise RunFailed(f"{setup.sources[name][0]} has changed since the run started")
    for path, changed_ns in setup.files.items():
        if _find_change_time_ns(path) != changed_ns:
            raise RunFailed(f"{path} has changed since the run started")
    if command.digest is not None and command.digest != _digest_task(executor, job):
        raise RunFailed(
            f"the task {job.arm.data.name} gives other results in a new process; seed the random numbers "
            "that create its data, and change torch's settings only in the task's own code; if you already "
            "do, set OMP_NUM_THREADS=1 and VECLIB_MAXIMUM_THREADS=1 before you start Python"
        )
    return job


@contextmanager
def _send_rounds(table: ProgressTable, parent: Parent) -> Iterator[None]:
    """Send the progress in ``table`` to the launcher a few times per second, and when the block ends."""
    ended = threading.Event()

    def send() -> None:
        is_last = False
        while not is_last:
            is_last = ended.wait(POLL_INTERVAL_S)
            if updates := list(table.updates()):
                parent.send(_Rounds(updates))

    thread = threading.Thread(target=send, name="progress", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
