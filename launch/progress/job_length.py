"""The expected length of a job, from which the progress display estimates the time left."""

from __future__ import annotations

from math import inf
from typing import NamedTuple

MIN_ROUNDS_FOR_PROJECTION = 5
"""A node must finish this many rounds before its speed is used to predict its final number of rounds."""


class JobLength(NamedTuple):
    """What is known about the length of a job before it starts.

    Attributes:
        rounds: the number of rounds that the fastest node is expected to finish, or 0 if that is unknown.
        max_rounds: the job's ``run.max_rounds``.
        time_limit_s: the job's ``run.time_limit_s``.
        steps: the mean number of local steps per round, which is a measure of a round's cost.
    """

    rounds: int = 0
    max_rounds: int | None = None
    time_limit_s: float | None = None
    steps: float = 1.0

    @property
    def is_estimate(self) -> bool:
        """Whether ``rounds`` comes from the time limit instead of from a limit on rounds."""
        return self.time_limit_s is not None and self.rounds != self.max_rounds

    def project_rounds(self, rounds: int, time_s: float) -> int | None:
        """Return the final number of rounds of a node that has finished ``rounds`` rounds at ``time_s``.

        The result is None if the job has no time limit, or if it is too early to tell.
        """
        if self.time_limit_s is None or rounds < MIN_ROUNDS_FOR_PROJECTION or time_s <= 0:
            return None
        return round(min(self.max_rounds or inf, rounds * self.time_limit_s / time_s))
