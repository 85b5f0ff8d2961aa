"""Views that watch a run's progress and react to it, for example with advice for the user."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from math import inf

from decentral.launch.progress.display import Progress, View, format_duration
from decentral.notes import Note


class AfterFirstRound(View):
    """A progress listener that calls ``callback`` once training is under way.

    The first call happens when any node has finished its first round. The call is repeated at every later
    progress update, so ``callback`` must be safe to call many times.
    """

    every_s = 0.0

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback

    def draw(self, progress: Progress) -> None:
        if any(rounds for job in progress.jobs.values() for rounds in job.rounds.values()):
            with suppress(OSError):  # no process can be started now; writing the report retries
                self._callback()


LONG_JOB_S = 1800.0
"""A job that takes at least this many seconds is long enough to suggest checkpoints."""


class CheckpointHint(View):
    """Watches a run's progress, and advises the user once to enable checkpoints if a job will take long."""

    every_s = 60.0
    redraws_on_event = False

    def draw(self, progress: Progress) -> None:
        for job in progress.running_jobs():
            elapsed_s, fraction = progress.now() - job.started_s, job.fraction_done()
            if elapsed_s < CheckpointHint.every_s or not fraction or elapsed_s / fraction < LONG_JOB_S:
                continue
            self.every_s = inf
            message = (
                f"takes about {format_duration(elapsed_s / fraction)}, and would restart from the beginning "
                "if it were interrupted"
            )
            advice = "remove checkpoint.auto_every_s = 0 to save checkpoints"
            progress.show(Note(f"{job.arm} seed {job.seed} {message}; {advice}"))
            return


class SlowEvaluationHint(View):
    """Watches a run's progress, and tells the user once if a job seems to hang because evaluation is slow."""

    every_s = 15.0
    redraws_on_event = False

    def __init__(self) -> None:
        self._previous_counts: dict[tuple[str, int], tuple[int, int]] = {}

    def draw(self, progress: Progress) -> None:
        previous, self._previous_counts = self._previous_counts, {}
        for job in progress.running_jobs():
            self._previous_counts[job.arm, job.seed] = job.rounds.total(), job.evaluations
            rounds, evaluations = previous.get((job.arm, job.seed), (-1, 0))
            if job.rounds.total() == rounds and job.evaluations > evaluations + 1:
                message = (
                    f"{job.evaluations - evaluations} models were evaluated in {self.every_s:g} s, "
                    "and no round finished"
                )
                advice = "evaluate.samples = 1000 speeds up all evaluations except the last"
                self.every_s = inf
                progress.show(Note(f"{job.arm} seed {job.seed}: {message}; {advice}"))
                return
