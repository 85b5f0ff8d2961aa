"""Decide when a job saves a checkpoint: periodically, and before it stops at the user's request."""

from __future__ import annotations

from decentral.launch.experiment.schema import CheckpointSettings
from decentral.notes import Note

MAX_COST_FRACTION = 0.02
"""The largest fraction of a job's wall-clock time that expensive automatic checkpoints may take."""
EXPENSIVE_S = 1.0
"""A checkpoint is expensive if it pauses the job for more than this many seconds."""
WORTH_SAVING_S = 5.0
"""A job that is stopped saves a checkpoint first if it would otherwise lose more seconds of work."""
MAX_STOP_DELAY_S = 300.0
"""The longest time for which a stop waits for its checkpoint."""


class CheckpointSchedule:
    """Decides when a checkpoint is due, from the rounds of the slowest node or from wall-clock time."""

    def __init__(self, settings: CheckpointSettings, rounds: int) -> None:
        self._settings = settings
        self._every_s = settings.auto_every_s if settings.is_automatic else settings.every_s
        self._last_round = rounds
        self._last_s: float | None = None
        self._saved_s: float | None = None
        self._has_failed = False

    def due(self, rounds: int, now_s: float) -> bool:
        """Return whether a checkpoint is due now. If it is, start the next interval."""
        if self._last_s is None:
            self._last_s = self._saved_s = now_s
        every = self._settings.every
        by_rounds = every is not None and rounds // every > self._last_round // every
        by_time = self._every_s is not None and now_s - self._last_s >= self._every_s
        if by_rounds or by_time:
            self._last_round = rounds
            self._last_s = now_s
        return by_rounds or by_time

    def record_success(self, now_s: float, cost_s: float) -> None:
        """Record that a checkpoint is complete, and that it has paused the job for ``cost_s`` seconds."""
        self._saved_s = now_s
        self._has_failed = False
        if self._settings.is_automatic:
            self._last_s = now_s
            affordable_s = cost_s / MAX_COST_FRACTION if cost_s > EXPENSIVE_S else 0.0
            self._every_s = max(self._settings.auto_every_s, affordable_s)

    def record_failure(self) -> None:
        """Record that an automatic checkpoint could not be saved."""
        self._has_failed = True

    def allow_stop_delay_s(self, now_s: float) -> float:
        """Return for how many seconds a stop may wait for a checkpoint, or 0 if it should not save one.

        The wait is not much longer than the work that the checkpoint would rescue.
        """
        if self._saved_s is None or self._has_failed or now_s - self._saved_s <= WORTH_SAVING_S:
            return 0.0
        return min(MAX_STOP_DELAY_S, 2 * (now_s - self._saved_s))


def describe_saving(job: str) -> str:
    """Return the message that says that the job named ``job`` saves a checkpoint before it stops."""
    return f"{job}: saving a checkpoint before stopping; to stop at once, press Ctrl-C again or use --now"


def describe_skipped(arm: str, reason: str) -> str:
    """Return the warning that a job of ``arm`` has skipped an automatic checkpoint."""
    return str(
        Note.warning(
            f'arm "{arm}" cannot save automatic checkpoints, because {reason}. Its jobs continue, but a '
            "failure or a stop would lose their unsaved work"
        )
    )
