"""Save the checkpoints of a job whose nodes all run in one process."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial

from decentral.checkpoint.replay_log import ReplayLog
from decentral.clock.inline_scheduler import InlineClient
from decentral.clock.timekeeper import Timekeeper
from decentral.launch.run_folder.checkpoint_schedule import (
    CheckpointSchedule,
    describe_saving,
    describe_skipped,
)
from decentral.launch.run_folder.checkpoints import Checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker.checkpointing import CheckpointCommitter, WorkerSaver
from decentral.launch.worker.workload import Participant, Workload
from decentral.node.observer import Observer
from decentral.node.timekeeper_protocol import NotSaved, Saved


class InlineCheckpoints:
    """Writes the checkpoints of a job whose nodes all run in one process.

    Args:
        resumed: the checkpoint to resume from, or None. The constructor restores the next two objects from
            it.
        timekeeper: advances the emulated time and network.
        observer: evaluates the average of the nodes' models.
        participants: the job's list of nodes. The caller may fill the list later.
        on_checkpoint: called after each complete checkpoint.
        notify: shows a message to the user.
    """

    def __init__(
        self,
        folder: JobFolder,
        *,
        resumed: Checkpoint | None,
        workload: Workload,
        timekeeper: Timekeeper,
        observer: Observer,
        participants: Sequence[Participant],
        on_checkpoint: Callable[[], None],
        notify: Callable[[str], None],
    ) -> None:
        self._folder = folder
        self._participants = participants
        self._on_checkpoint = on_checkpoint
        self._notify = notify
        self._world = workload.world
        self._log_path = partial(workload.log_path, folder)
        self._resumed = None if resumed is None else resumed.number
        self._rounds = 0 if resumed is None else resumed.rounds
        self._counts_rounds = workload.world.checkpoint.enabled
        self._schedule = CheckpointSchedule(workload.world.checkpoint, self._rounds)
        self._committer = CheckpointCommitter(folder, workload, timekeeper, self._resumed)
        self._savers = [WorkerSaver(folder, workload.n, folder.metrics, self._resumed, observer=observer)]
        self._replay_logs: list[ReplayLog] = []
        self._is_requested = False
        self._unrecorded: set[int] = set()
        self._stop_deadline_s: float | None = None
        self._ahead = 0  # The nodes with lower numbers have finished more than ``_rounds`` rounds.

    def add_node(self, node: int, client: InlineClient) -> ReplayLog:
        """Include ``node`` in future checkpoints, and return a wrapper of ``client`` for the node to use.

        ``client`` is the node's connection to the emulated network. The wrapper records what the node
        receives, so that the node can replay its unfinished round after a resume. In a resumed job, this
        method also restores ``client`` and the recorded messages from the checkpoint.
        """
        replay_log = ReplayLog(node, client)
        self._replay_logs.append(replay_log)
        log = self._log_path(node)
        self._savers.append(
            WorkerSaver(self._folder, node, log, self._resumed, client=client, memory=replay_log)
        )
        return replay_log

    def is_due(self) -> bool:
        """Return whether a checkpoint is due and all nodes are ready for it, until ``save`` is called."""
        if self._counts_rounds:
            self._count_rounds()
        if not self._is_requested:
            if not self._schedule.due(self._rounds, time.monotonic()):
                return False
            self._request()
        return not self._unrecorded and self._committer.is_possible

    def _count_rounds(self) -> None:
        # A resumed node does not know its round until it has started to run, so never lower the count.
        participants = self._participants
        if self._world.evaluates_server:
            participants = participants[-1:]
        elif self._world.has_coordinator:
            participants = participants[:-1]
        while participants[self._ahead].node.finished > self._rounds:
            self._ahead += 1
            if self._ahead == len(participants):
                self._ahead = 0
                self._rounds = min(participant.node.finished for participant in participants)

    def _request(self) -> None:
        self._is_requested = True
        if self._committer.is_automatic:
            self._unrecorded = set(range(len(self._replay_logs)))
            for node, replay_log in enumerate(self._replay_logs):
                replay_log.record(partial(self._unrecorded.discard, node))

    def delays_stop(self) -> bool:
        """Return whether an interrupted job should keep running. The first call may request a checkpoint."""
        now_s = time.monotonic()
        if self._stop_deadline_s is None:
            delay_s = self._schedule.allow_stop_delay_s(now_s)
            self._stop_deadline_s = now_s + delay_s
            if delay_s:
                header = self._world.log_header
                self._notify(describe_saving(f"{header['arm']} seed {header['seed']}"))
                self._request()
        return self._is_requested and now_s < self._stop_deadline_s

    def save(self) -> None:
        """Save a checkpoint of the job: its nodes, its emulated time and network, and its evaluation state.

        Raises:
            PreflightError: a checkpoint that is not automatic cannot be written.
        """
        start_s = time.monotonic()
        self._is_requested = False
        if self._stop_deadline_s is not None:
            self._stop_deadline_s = start_s
        reason = self._committer.complete(self._save_workers(), self._rounds)
        for replay_log in self._replay_logs:
            replay_log.release()
        if reason is None:
            self._schedule.record_success(time.monotonic(), cost_s=time.monotonic() - start_s)
            self._on_checkpoint()
        else:
            self._schedule.record_failure()
            self._notify(describe_skipped(str(self._world.log_header["arm"]), reason))

    def _save_workers(self) -> list[Saved | NotSaved]:
        number = self._committer.number
        if self._committer.is_automatic:
            return [saver.save_if_possible(number) for saver in self._savers]
        return [saver(number) for saver in self._savers]
