"""Decide which trainer handles which request, so that no core is idle while a request is ready.

Most requests can go to any trainer. Some nodes must always train in the same process, which is their *home*:

* A node that trains several times per round, because the trainer holds the round's random numbers.
* A node whose learner cannot export its state.
* A node on a GPU, because the GPU holds its optimizer state.

Quick evaluations that wait together go to a trainer at once, because one costs less than its round trip.

Other requests avoid the homes. A host may therefore have more trainers than cores, but only one trainer per
core computes at a time.
"""

from __future__ import annotations

import socket
from collections import Counter
from collections.abc import Callable, Container, Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from math import ceil
from typing import NamedTuple

from decentral.launch import protocol
from decentral.launch.process.forking import Child
from decentral.launch.protocol import AddJob, ErrorReport, FetchState, RunBatch, Train, TrainerReply
from decentral.launch.trainers.job_requests import Trainer
from decentral.training.evaluation_cache import EvaluationCache
from decentral.transport.channels import Channel

MIN_BATCHED_IF_BUSY = 12
"""The smallest batch of models that a trainer starts while another trainer is busy, if nodes are plentiful.

A smaller batch would cost almost as much time, so it is better to wait for more requests.
"""
MAX_QUICK_EVALUATIONS = 32
"""The most quick evaluations that a trainer gets at once. In a row, they find their code in the cache."""


@dataclass(eq=False)
class PoolJob:
    """What the trainer pool knows about one job.

    Args:
        announcement: the message that tells already running trainers about the job.
        trainer: the object that handles the job's requests. Every trainer that is forked later inherits a
            copy.
        batch_key: the models of different jobs may be trained together if their jobs have the same key.
        devices: the devices on which the nodes are trained.
        survives_crash: whether the job continues if a trainer dies while working for this job.
        evaluations: the replies to recent evaluation requests, or None if the pool does not reuse replies.
        threads: the number of cores that a training step uses.
        listener: the socket on which the job's nodes connect.
        error: if set, all further requests of the job fail with this error.
        homes: the home of each node that has one.
        last_trainers: the trainer that has trained each node most recently.
    """

    announcement: AddJob
    trainer: Trainer
    batch_key: str
    devices: list[str]
    survives_crash: bool
    evaluations: EvaluationCache[TrainerReply] | None
    threads: int = 1
    listener: socket.socket | None = None
    error: ErrorReport | None = None
    homes: dict[int, TrainerProcess] = field(default_factory=dict)
    last_trainers: dict[int, TrainerProcess] = field(default_factory=dict)


class PendingRequest(NamedTuple):
    """A node's training or evaluation request that has not been answered yet.

    Requests with the same ``batch_key`` may be trained together, unless the key is None. Requests of one job
    with the same ``evaluation_key`` get the same reply, unless the key is None. ``is_quick`` marks an
    evaluation that takes about as long as its round trip to a trainer.

    ``is_retry`` means that a training process died while handling this request. The request is then tried
    once more, without other requests. A second crash thus shows which node causes the crashes.
    """

    channel: Channel[protocol.Request, protocol.FromTrainer]
    request: protocol.Request
    job: PoolJob
    batch_key: tuple[str, int] | None
    evaluation_key: Hashable = None
    is_quick: bool = False
    is_retry: bool = False

    @property
    def cores(self) -> int:
        """The number of cores that the request occupies on a CPU trainer."""
        return self.job.threads if isinstance(self.request, Train | RunBatch | protocol.CallFunction) else 1

    def may_be_joined_after(self, other: PendingRequest) -> bool:
        """Return whether more requests for this request's batch may arrive when ``other`` is answered."""
        return other.job is self.job or other.batch_key == self.batch_key

    def repeats(self, evaluations: Container[tuple[PoolJob, Hashable]]) -> bool:
        """Return whether one of ``evaluations``, each a job and a key, can also answer this request."""
        if self.evaluation_key is None or self.job.evaluations is None:
            return False
        return (self.job, self.evaluation_key) in evaluations


@dataclass(eq=False)
class TrainerProcess:
    """A trainer, with the requests that it is handling, and the number of nodes whose home it is.

    An *outdated* trainer was forked before the pool loaded its newest task, and would have to load its own
    copy of that task's data. Only the nodes that need this trainer still use it.
    """

    child: Child[protocol.FromTrainer, protocol.ToTrainer]
    device: str
    work: list[PendingRequest] = field(default_factory=list)
    residents: int = 0
    is_outdated: bool = False


class Dispatcher:
    """Queues the requests of all jobs on a host, and assigns them to trainers.

    Args:
        start_trainer: starts a trainer on the given device.

    Attributes:
        trainers: the running trainers.
        waiting: the requests that no trainer has yet, oldest first.
        cores: the number of cores that the CPU trainers may occupy at once.
        workers: the number of workers that the running jobs have on this host.
    """

    def __init__(self, start_trainer: Callable[[str], TrainerProcess]) -> None:
        self._start_trainer = start_trainer
        self._jobs: dict[PoolJob, protocol.ServeJob] = {}
        self.trainers: list[TrainerProcess] = []
        self.waiting: list[PendingRequest] = []
        self.cores = self.workers = 0

    def add_job(self, job: PoolJob, command: protocol.ServeJob) -> None:
        """Adopt the limits in ``command``, and start the trainers that ``job`` needs from the beginning."""
        self._jobs[job] = command
        self._update_limits()
        for device in job.devices:
            for _ in range(self._count_trainers(device), command.trainers if device == "cpu" else 1):
                self._add_trainer(device)

    def remove_job(self, job: PoolJob) -> None:
        """Drop the waiting requests and the homes of ``job``."""
        self.drop_requests(lambda pending: pending.job is job)
        while job.homes:
            job.homes.popitem()[1].residents -= 1
        self._jobs.pop(job, None)
        self._update_limits()

    def replace_trainer(self, dead: TrainerProcess) -> None:
        """Start a trainer in place of one that has died. Its nodes get new homes with their next requests."""
        self._remove_trainer(dead)
        self._add_trainer(dead.device)

    def remove_outdated_trainers(self) -> list[TrainerProcess]:
        """Remove and return the outdated trainers that can exit now. New trainers start when they are needed.

        A trainer must stay while it is busy, or while it is the home of a node that cannot export its state.
        """
        idle = [trainer for trainer in self.trainers if trainer.is_outdated and not trainer.work]
        if not idle:
            return []
        needed = {home for job in self._jobs if not job.trainer.resumable for home in job.homes.values()}
        removed = [trainer for trainer in idle if trainer not in needed]
        for trainer in removed:
            self._remove_trainer(trainer)
        return removed

    def add_request(self, pending: PendingRequest) -> None:
        """Queue a request. If its node needs a home, give it the trainer with the fewest such nodes."""
        self.waiting.append(pending)
        job = pending.job
        if pending.request.node in job.homes or not _needs_home(pending):
            return
        usable = self._list_usable_trainers(job)
        home = min(usable, key=lambda trainer: (trainer.residents, bool(trainer.work)), default=None)
        if home is None or (home.residents and self._can_grow(job)):
            home = self._add_trainer("cpu")
        home.residents += 1
        job.homes[pending.request.node] = home

    def drop_requests(self, condition: Callable[[PendingRequest], bool]) -> list[PendingRequest]:
        """Remove and return the waiting requests that meet ``condition``."""
        dropped = [pending for pending in self.waiting if condition(pending)]
        if dropped:
            self.waiting = [pending for pending in self.waiting if not condition(pending)]
        return dropped

    def assign(self) -> Iterator[TrainerProcess]:
        """Give waiting requests to trainers while cores are free, and yield each trainer that gets work."""
        while self.waiting and (trainer := self._assign_next()) is not None:
            yield trainer

    def _assign_next(self) -> TrainerProcess | None:
        """Start the oldest ready request of the job that has the fewest trainers, and return its trainer.

        A job with many short requests thus does not wait behind the long requests of other jobs.
        """
        busy = [trainer for trainer in self.trainers if trainer.work]
        running = [trainer.work[0] for trainer in busy]
        busy_cores = sum(trainer.work[0].cores for trainer in busy if trainer.device == "cpu")
        evaluations = {(each.job, each.evaluation_key) for trainer in busy for each in trainer.work}
        candidates = self.waiting
        if busy_cores >= self.cores:
            candidates = [pending for pending in candidates if pending.job.devices != ["cpu"]]
        candidates = [pending for pending in candidates if not pending.repeats(evaluations)]
        trainers_by_job = Counter(pending.job for pending in running)
        for pending in sorted(candidates, key=lambda pending: trainers_by_job[pending.job]):
            trainer = self._get_required_trainer(pending) or self._find_idle_trainer(pending)
            if trainer is None or trainer.work:
                continue
            if pending.is_quick:  # The free cores share the job's quick evaluations.
                quick = [each for each in candidates if each.is_quick and each.job is pending.job]
                share = ceil(len(quick) / max(1, self.cores - busy_cores))
                work = quick[: min(share, MAX_QUICK_EVALUATIONS)]
            else:
                work = self._form_batch(trainer, pending, running)
            if work:
                self._give(trainer, work)
                return trainer
        return None

    def _give(self, trainer: TrainerProcess, work: list[PendingRequest]) -> None:
        trainer.work = work
        given = set(map(id, work))
        self.waiting = [pending for pending in self.waiting if id(pending) not in given]
        for pending in work:
            if isinstance(pending.request, Train):
                pending.job.last_trainers[pending.request.node] = trainer

    def _get_required_trainer(self, pending: PendingRequest) -> TrainerProcess | None:
        """Return the only trainer that may handle ``pending``, or None if any trainer may."""
        request = pending.request
        job = pending.job
        if isinstance(request, Train | FetchState) and (holder := job.trainer.slots.holders[request.node]):
            return next((trainer for trainer in self.trainers if trainer.child.pid == holder), None)
        if not isinstance(request, Train):
            return None
        if request.steps_done and request.node in job.last_trainers:
            return job.last_trainers[request.node]
        return job.homes.get(request.node)

    def _find_idle_trainer(self, pending: PendingRequest) -> TrainerProcess | None:
        """Return an idle trainer for ``pending``, preferably one that no other node needs."""
        job = pending.job
        own_home = job.homes.get(pending.request.node)

        def count_other_residents(trainer: TrainerProcess) -> int:
            return trainer.residents - (trainer is own_home)

        idle = [trainer for trainer in self._list_usable_trainers(job) if not trainer.work]
        best = min(idle, key=count_other_residents, default=None)
        if (best is None or count_other_residents(best)) and self._can_grow(job):
            return self._add_trainer("cpu")
        return best

    def _form_batch(
        self, trainer: TrainerProcess, first: PendingRequest, running: Sequence[PendingRequest]
    ) -> list[PendingRequest]:
        """Return ``first`` and the requests to train with it, or nothing to wait for a fuller batch."""
        limit = 1 if first.batch_key is None else first.job.trainer.max_batched
        on_cpu = trainer.device == "cpu"
        if on_cpu:  # Leave models for the other cores.
            cores = min(self.cores, self._get_max_trainers(first.job))
            limit = min(limit, _round_down_to_power_of_two(max(1, self.workers // cores)))
        work = [first]
        for pending in self.waiting:
            if len(work) == limit:
                break
            fits = pending.batch_key == first.batch_key and trainer.device in pending.job.devices
            if fits and pending is not first and self._get_required_trainer(pending) in (None, trainer):
                work.append(pending)
        if not on_cpu:
            return work
        if len(work) < MIN_BATCHED_IF_BUSY <= limit and any(map(first.may_be_joined_after, running)):
            return []
        # On a CPU, batches are padded to a power of two, and padding costs as much time as real models.
        power_of_two = _round_down_to_power_of_two(len(work))
        return work[:power_of_two] if len(work) < 1.5 * power_of_two else work

    def _update_limits(self) -> None:
        commands = self._jobs.values()
        self.cores = max((command.cores or command.trainers for command in commands), default=0)
        self.workers = sum(command.workers for command in commands)

    def _can_grow(self, job: PoolJob) -> bool:
        return job.devices == ["cpu"] and self._count_trainers("cpu") < self._get_max_trainers(job)

    def _get_max_trainers(self, job: PoolJob) -> int:
        command = self._jobs[job]
        return max(command.trainers, command.max_trainers)

    def _list_usable_trainers(self, job: PoolJob) -> list[TrainerProcess]:
        """Return the trainers for ``job``. If its steps need much memory, it may use only the first few."""
        trainers = [each for each in self.trainers if each.device in job.devices and not each.is_outdated]
        return trainers[: self._get_max_trainers(job)] if job.devices == ["cpu"] else trainers

    def _count_trainers(self, device: str) -> int:
        return sum(trainer.device == device and not trainer.is_outdated for trainer in self.trainers)

    def _add_trainer(self, device: str) -> TrainerProcess:
        trainer = self._start_trainer(device)
        self.trainers.append(trainer)
        return trainer

    def _remove_trainer(self, gone: TrainerProcess) -> None:
        self.trainers.remove(gone)
        for job in self._jobs:
            job.homes = {node: home for node, home in job.homes.items() if home is not gone}
            job.last_trainers = {node: last for node, last in job.last_trainers.items() if last is not gone}


def _needs_home(pending: PendingRequest) -> bool:
    """Return whether the request shows that its node must always train in the same process."""
    request = pending.request
    trainer = pending.job.trainer
    if not isinstance(request, Train):
        return False
    if pending.job.devices != ["cpu"] or not trainer.resumable:
        return True
    splits_round = request.steps_done > 0 or request.steps < trainer.learning.steps[request.node]
    return splits_round and trainer.max_batched == 1  # Homes would break up the batches.


def _round_down_to_power_of_two(number: int) -> int:
    return 1 << (number.bit_length() - 1)
