"""Measure how fast a run has advanced recently, for the estimate of the time left."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

WINDOW_S = 900.0
"""The recent pace is measured over at least this many seconds, so that it includes evaluations."""
WINDOW_ROUNDS = 10
"""The recent pace is also measured over at least this many rounds, because one round can take very long."""
SAMPLE_EVERY_S = 10.0


class Work(NamedTuple):
    """The work that a run has done in the ``elapsed_s`` seconds since it was started or resumed."""

    elapsed_s: float = 0.0
    rounds: float = 0.0  # averaged over the nodes of a job, and summed over the jobs
    steps: float = 0.0  # the local steps of all nodes


class RecentPace:
    """Tracks the recent pace of a run, which changes when other programs start or stop using the cores."""

    def __init__(self) -> None:
        self._samples = deque([Work()])

    def measure_seconds_per_step(self, work: Work) -> float:
        """Record ``work``, which must include at least one step, and return the recent seconds per step."""
        samples = self._samples
        if work.steps < samples[-1].steps or work.elapsed_s < samples[-1].elapsed_s:
            # A job has lost its progress together with its host, or the system clock was set back.
            samples = self._samples = deque([Work()])
        if work.elapsed_s - samples[-1].elapsed_s >= SAMPLE_EVERY_S:
            samples.append(work)
        while (
            len(samples) > 1
            and work.elapsed_s - samples[1].elapsed_s >= WINDOW_S
            and work.rounds - samples[1].rounds >= WINDOW_ROUNDS
        ):
            samples.popleft()
        return (work.elapsed_s - samples[0].elapsed_s) / (work.steps - samples[0].steps)


class JobPace:
    """Tracks the pace of one job from the end of its first round, so that its start-up does not count."""

    def __init__(self) -> None:
        self.has_started = False
        self._start = Work()
        self._recent = RecentPace()

    def start(self, now_s: float, rounds: float) -> None:
        self.has_started = True
        self._start = Work(now_s, rounds)

    def measure_round_s(self, now_s: float, rounds: float) -> float:
        """Return the recent seconds per round, or 0 until the job has finished a further round."""
        new_rounds = rounds - self._start.rounds
        if not self.has_started or new_rounds < 1:
            return 0.0
        return self._recent.measure_seconds_per_step(
            Work(now_s - self._start.elapsed_s, new_rounds, new_rounds)
        )
