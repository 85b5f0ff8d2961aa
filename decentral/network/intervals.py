"""Find the intervals that contain a given time, without scanning all intervals."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence


class ActiveIntervals:
    """Tracks which of a list of time intervals contain the current time.

    ``move_to`` sets the current time, which may go forward or backward. A call takes time in proportion to
    the number of intervals that start or end between the old and the new time.

    Args:
        intervals: the start and the end of each interval. An interval includes its start but not its end.

    Attributes:
        active: the indices of the intervals that contain the current time, in ascending order.
        changed: the intervals that the last move has added to ``active`` (1) or removed from it (-1).
    """

    def __init__(self, intervals: Sequence[tuple[int, int]]) -> None:
        events = sorted((at, index) for index, ends in enumerate(intervals) for at in ends)
        self._times = [at for at, _ in events]
        self._indices = [index for _, index in events]
        self._passed = 0
        self.active: list[int] = []
        self.changed: dict[int, int] = {}

    def move_to(self, at: int) -> int:
        """Update ``active``, the sorted list of intervals that contain the current time, to the time ``at``.

        Return the number of entries at the start of ``active`` that did not change. A caller can reuse any
        results that it has computed for those entries.
        """
        passed = bisect_right(self._times, at)
        unchanged = len(self.active)
        self.changed = {}
        for index in self._indices[min(passed, self._passed) : max(passed, self._passed)]:
            position = bisect_left(self.active, index)
            if position < len(self.active) and self.active[position] == index:
                del self.active[position]
                step = -1
            else:
                self.active.insert(position, index)
                step = 1
            if self.changed.pop(index, None) is None:  # Otherwise, the move has passed both of its ends.
                self.changed[index] = step
            unchanged = min(unchanged, position)
        self._passed = passed
        return unchanged
