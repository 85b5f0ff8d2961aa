"""The values that a search considers around an arm's own, and a fixed, evenly spread sample of them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import count, product
from math import floor, prod
from typing import Any, Literal

OCTAVES = 2
"""A search covers the values from a quarter of the center to four times the center."""
_POINTS_PER_COMBINATION = 8


@dataclass(frozen=True)
class Axis:
    """The values of one key, in ascending order.

    Attributes:
        values: the values.
        center: the value of the arm as written.
        limits: the values beyond which the key cannot go.
    """

    values: Sequence[Any]
    center: Any
    limits: Sequence[Any] = ()

    def find_edge(self, value: Any) -> Literal["smallest", "largest"] | None:
        """Return at which end ``value`` lies, if there are possible values beyond it."""
        if value in self.limits or len(self.values) < 2:
            return None
        if value == self.values[0]:
            return "smallest"
        return "largest" if value == self.values[-1] else None


def spread_amounts(center: float | list[float], division: int = 1) -> Axis:
    """Return an axis for a real number, or for a list of them, such as the learning rate.

    The axis has ``division`` values per factor of two.
    """

    def scale(amount: float, step: int) -> float:
        if step % division == 0:
            return amount * 2.0 ** (step // division)
        return float(f"{amount * 2 ** (step / division):.3g}")

    values: list[Any] = []
    for step in range(-OCTAVES * division, OCTAVES * division + 1):
        value = [scale(each, step) for each in center] if isinstance(center, list) else scale(center, step)
        if value not in values:
            values.append(value)
    return Axis(values, center)


def spread_counts(center: int | list[int], most: int | None = None) -> Axis:
    """Return an axis for an integer from 1 to ``most``. A list is scaled only if its ratios stay the same."""
    factors = [2.0**step for step in range(-OCTAVES, OCTAVES + 1)]
    if isinstance(center, list):
        exact = [factor for factor in factors if all((each * factor).is_integer() for each in center)]
        return Axis([[int(each * factor) for each in center] for factor in exact], center)
    counts = {max(1, floor(center * factor + 0.5)) for factor in factors}
    if most is None:
        return Axis(sorted(counts), center, [1])
    largest = max(most, center)
    return Axis(sorted({min(each, largest) for each in counts}), center, [1, largest])


def spread_indices(sizes: Sequence[int]) -> Iterator[tuple[int, ...]]:
    """Yield every combination of indices below ``sizes`` once, so that every beginning is evenly spread.

    The points come from an additive recurrence with the generalized golden ratio, a low-discrepancy sequence.
    Each coordinate is rounded to the nearest index, so the two ends of an axis are drawn half as often.
    """
    ratio = 2.0
    for _ in range(50):  # This converges to the solution of x ** (d + 1) = x + 1.
        ratio = (1 + ratio) ** (1 / (len(sizes) + 1))
    increments = [ratio**-axis for axis in range(1, len(sizes) + 1)]
    seen = set[tuple[int, ...]]()
    for number in count(1):
        if number > _POINTS_PER_COMBINATION * prod(sizes):
            break
        point = [(0.5 + number * increment) % 1 for increment in increments]
        indices = tuple(round(position * (size - 1)) for position, size in zip(point, sizes, strict=True))
        if indices not in seen:
            seen.add(indices)
            yield indices
    yield from (indices for indices in product(*map(range, sizes)) if indices not in seen)
