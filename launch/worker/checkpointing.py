"""Save the state of a job's processes in checkpoints, and save the nodes' final models."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from io import BytesIO
from math import inf
from pathlib import Path

import numpy as np

from decentral import NS_PER_S, FloatArray
from decentral.checkpoint.file_format import read_checkpoint_file, write_checkpoint_file
from decentral.checkpoint.replay_log import Checkpointable, ReplayLog
from decentral.clock.timekeeper import Timekeeper
from decentral.errors import Interrupted, PreflightError
from decentral.files.atomic_write import make_write_error, sync_path, write_atomically
from decentral.files.names import list_files
from decentral.launch.process.failure import summarize_error
from decentral.launch.run_folder.checkpoints import (
    Checkpoint,
    checkpoint_file,
    checkpoint_folder,
    commit_checkpoint,
    delete_checkpoint,
)
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker.workload import Workload
from decentral.messages import raw_bytes
from decentral.node.timekeeper_protocol import NotSaved, Saved


class WorkerSaver:
    """Saves the state of one worker in checkpoints, and restores that state when a job is resumed.

    A worker is a node, the observer (which evaluates the averaged model) or the timekeeper (which runs the
    emulated clock and network). The constructor does the restoring.

    Args:
        job: the job folder on this host.
        worker: whose state is saved. In a job with n nodes, this is a node's ID, n for the observer, or n + 1
            for the timekeeper.
        log: the path of the worker's event log, which must exist before the first save.
        resumed: the number of the checkpoint to restore, or None if the job starts from the beginning.
        parts: the objects that hold the state, by their key in the checkpoint. A node's ``ReplayLog`` must
            have the key ``memory``.
    """

    def __init__(
        self, job: JobFolder, worker: int, log: Path, resumed: int | None, **parts: Checkpointable
    ) -> None:
        self._job = job
        self._worker = worker
        self._log = log
        self._parts = parts
        if resumed is not None:
            saved = read_checkpoint_file(checkpoint_file(job, resumed, worker))
            for name, part in parts.items():
                part.restore(saved[name])

    def __call__(self, number: int) -> Saved:
        """Write the worker's file for checkpoint ``number``.

        The event log is synced to disk first, because a checkpoint cannot be resumed without its logs.

        Raises:
            PreflightError: the checkpoint file or the log cannot be written.
            CheckpointError: the worker's state contains a value that cannot be stored.
        """
        try:
            sync_path(self._log)
            sync_path(self._log.parent)
            log_bytes = self._log.stat().st_size
        except OSError as error:
            raise make_write_error(self._log, error) from error
        states = {name: part.state() for name, part in self._parts.items()}
        rounds = hidden_state = None
        if isinstance(replay_log := self._parts.get("memory"), ReplayLog):
            hidden_state = replay_log.hidden_state
            # a resumed node replays its current round and logs that round's events again
            log_bytes = states["memory"]["state"]["node_log"]["log_bytes"]
            rounds = states["memory"]["state"]["node"]["_round"]
        digest = write_checkpoint_file(checkpoint_file(self._job, number, self._worker), states)
        return Saved(self._worker, digest, log_bytes, rounds, hidden_state)

    def save_if_possible(self, number: int) -> Saved | NotSaved:
        """Write the worker's file for the automatic checkpoint ``number``, or return why that has failed."""
        try:
            return self(number)
        except Interrupted:
            raise
        except Exception as error:  # The state may hold any value of the user's.
            # Free the disk space, but keep the folder, because other workers may still be writing to it.
            with suppress(OSError):
                for path in list_files(checkpoint_folder(self._job, number), "*.ckpt"):
                    path.unlink(missing_ok=True)
            return NotSaved(self._worker, describe_save_error(error))


def describe_save_error(error: Exception) -> str:
    """Return why an automatic checkpoint has failed, without paths, so that all jobs give the same text."""
    if isinstance(error.__cause__, OSError):
        return f"they cannot be written ({error.__cause__.strerror})"
    return summarize_error(error)


class CheckpointCommitter:
    """Completes each checkpoint after all nodes have saved their state.

    It saves the state of the timekeeper, which runs the emulated clock and network. It then marks the
    checkpoint as complete.

    Args:
        job: the job folder on the timekeeper's host.
        workload: the job's settings and data.
        timekeeper: the job's timekeeper. In a resumed job, the constructor restores its state.
        resumed: the number of the checkpoint to restore, or None if the job starts from the beginning.

    Attributes:
        number: the number of the next checkpoint.
        is_automatic: whether the job continues if a checkpoint fails.
    """

    def __init__(
        self, job: JobFolder, workload: Workload, timekeeper: Timekeeper, resumed: int | None
    ) -> None:
        self.number = 1 + (resumed or 0)
        self.is_automatic = workload.world.checkpoint.is_automatic
        self._job = job
        self._timekeeper = timekeeper
        self._max_rounds = workload.run.max_rounds or inf
        self._evaluated = workload.world.evaluated
        self._nominal_ns = workload.world.compute.nominal_ns  # stored, because a new measurement would differ
        self._has_server = workload.world.server is not None
        self._evaluates_server = workload.world.evaluates_server
        self._limits_only_server = workload.world.ends_with_server
        self._has_coordinator = workload.world.has_coordinator
        self._save = WorkerSaver(job, workload.n + 1, job.network, resumed, timekeeper=timekeeper)

    @property
    def is_possible(self) -> bool:
        """Whether the job can still be saved. The observer ends once all evaluated nodes have finished."""
        return not all(map(self._timekeeper.has_left, self._evaluated))

    def complete(self, others: Sequence[Saved | NotSaved], rounds: int, **cost: float) -> str | None:
        """Save the state of the emulated clock and network, and mark the checkpoint as complete.

        Args:
            others: describes the checkpoint's other files, such as those of the nodes. These files must
                already be written.
            rounds: the number of rounds that all nodes had finished when the checkpoint was requested.
            cost: the wall-clock seconds that each phase of the checkpoint took.

        Returns:
            The reason why an automatic checkpoint was given up, or None if the checkpoint is complete.
        """
        number = self.number
        self.number += 1  # Hosts may have copied parts of a failed checkpoint, so its number is used up.
        reason = next((each.reason for each in sorted(others) if isinstance(each, NotSaved)), None)
        if reason is None:
            try:
                self._commit(number, [each for each in others if isinstance(each, Saved)], rounds, cost)
            except PreflightError as error:
                if not self.is_automatic:
                    raise
                reason = describe_save_error(error)
        if reason is not None:
            delete_checkpoint(self._job, number)
        return reason

    def _commit(self, number: int, others: Sequence[Saved], rounds: int, cost: Mapping[str, float]) -> None:
        node_rounds = [saved.rounds for saved in sorted(others) if saved.rounds is not None]
        if self._has_coordinator:
            node_rounds.pop()
        limited_rounds = node_rounds[-1] if self._limits_only_server else max(node_rounds)
        if self.is_automatic and self._evaluates_server:
            rounds = node_rounds[-1]
        elif self.is_automatic:
            rounds = min(node_rounds)
        checkpoint = Checkpoint(
            self._job,
            number,
            time_s=self._timekeeper.now_ns / NS_PER_S,
            rounds=rounds,
            nominal_ns=self._nominal_ns,
            workers=(*sorted(others), self._save(number)),
            has_server=self._has_server,
            # In its last round, a node already acts differently.
            extendable=limited_rounds + 1 < self._max_rounds and self._timekeeper.is_before_limit,
            hidden_state=next((saved.hidden_state for saved in sorted(others) if saved.hidden_state), None),
        )
        commit_checkpoint(checkpoint, cost)


def save_model(path: Path, x: FloatArray) -> None:
    """Write a node's final parameter vector ``x`` to ``path`` atomically.

    Raises:
        PreflightError: the file cannot be written.
    """
    header = BytesIO()
    x = np.ascontiguousarray(x)
    np.lib.format.write_array_header_1_0(header, np.lib.format.header_data_from_array_1_0(x))
    write_atomically(path, header.getbuffer(), raw_bytes(x).data)
