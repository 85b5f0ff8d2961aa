"""Decide whether a failed job is restarted, and limit the attempts that make no progress.

A restart is a resume. Old processes may survive on a lost host with a shared disk. A restart therefore
replaces the files that they have open, and a worker checks that the job folder is still its own before it
opens another file.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.manifest import Job, Outcome

MAX_RESTARTS = 5
"""How often a job is restarted without reaching a newer checkpoint."""
_INTERVAL_DIVISOR = 4
"""After each restart that has saved nothing, automatic checkpoints become this many times as frequent."""


@dataclass
class RestartHistory:
    """The failures of one job since it has last reached a newer checkpoint.

    Attributes:
        causes: the cause of each of these failures.
        rounds: the rounds that the job's latest checkpoint contains.
        time_s: the emulated time of that checkpoint.
        has_moved: whether the job has had its single retry after the loss of its host.
        last_cause: why the latest attempt has failed.
    """

    causes: list[str] = field(default_factory=list)
    rounds: int = 0
    time_s: float = 0.0
    has_moved: bool = False
    last_cause: str = ""

    def record_failure(self, job: Job, outcome: Outcome) -> bool:
        """Record that ``job`` has failed with ``outcome``, and return whether it should run again."""
        is_restartable = outcome.restartable and job.arm.run.on_node_failure == "restart"
        # The executor limits the moves away from hosts that are still connected, but cannot run the job.
        is_host_unfit = outcome.host_lost and not outcome.restartable
        if not (is_restartable or is_host_unfit):
            # Move a job only once otherwise, so that a job that crashes its host does not crash them all.
            if self.has_moved or not outcome.host_lost:
                self.causes.clear()
                return False
            self.has_moved = True
        checkpoint, _ = find_latest_checkpoint(job.folder)
        if checkpoint is not None and checkpoint.hidden_state is not None:
            checkpoint = None  # The job will start from round 0.
        self.rounds = 0 if checkpoint is None else checkpoint.rounds
        if checkpoint is not None and checkpoint.time_s > self.time_s:
            self.time_s = checkpoint.time_s
            self.causes.clear()
        self.last_cause = outcome.cause or "the cause is unknown"
        if is_host_unfit:
            self.last_cause = self.last_cause.splitlines()[0]  # Every host may repeat the same traceback.
        else:
            self.causes.append(self.last_cause)
        return len(self.causes) <= MAX_RESTARTS

    def explain(self, outcome: Outcome) -> Outcome:
        """Return the final ``outcome`` of a job, with the first cause of its failed attempts in front."""
        if len(self.causes) < 2:
            return outcome
        first, *later = self.causes
        if len(later) < MAX_RESTARTS:
            return replace(outcome, cause=f"{first}\nThe job could not be restarted: {later[-1]}")
        summary = f"The job was restarted {len(later)} times without reaching a new checkpoint"
        return replace(outcome, cause=f"{first}\n{summary}. The last failure was: {later[-1]}")

    def adapt(self, job: Job) -> Job:
        """Return ``job`` with earlier checkpoints, so that it progresses even if failures are frequent."""
        settings = job.arm.checkpoint
        interval_s = settings.auto_every_s / _INTERVAL_DIVISOR ** max(0, len(self.causes) - 1)
        settings = settings.model_copy(update={"auto_every_s": interval_s})
        return replace(job, spec=replace(job.spec, world=replace(job.spec.world, checkpoint=settings)))
