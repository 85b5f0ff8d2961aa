"""The values that a search considers around an arm's own, and a fixed, evenly spread sample of them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from math import floor
from typing import Any, Literal, TypeAlias

import numpy as np

Indices: TypeAlias = tuple[int, ...]
"""A point of a grid, with one index per axis."""

OCTAVES = 2
"""A search covers the values from a quarter of the center to four times the center."""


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


def spread_indices(
    sizes: Sequence[int], start: Indices, accept: Callable[[Indices], bool]
) -> Iterator[Indices]:
    """Yield the points of a grid that follow ``start``, so that every beginning of them is evenly spread.

    Each point is as far as possible from the earlier ones along every axis. This is a greedy maximum
    projection design (Joseph, Gul and Ba, 2015), so every pair of axes is covered well too. Distances wrap
    around, because the ends of the axes would otherwise get most points.

    Args:
        sizes: the number of values on each axis.
        start: the first point, which is not yielded.
        accept: returns whether a point is valid. Another one takes the place of an invalid point.
    """
    crowding = np.zeros(sizes)

    def occupy(point: Indices) -> None:
        closeness = np.ones(())
        for size, index in zip(sizes, point, strict=True):
            offsets = np.abs(np.arange(size) - index)
            distances = np.minimum(offsets, size - offsets)
            closeness = np.multiply.outer(closeness, 1 / (distances + 0.5) ** 2)
        crowding[...] += closeness
        crowding[point] = np.inf

    occupy(start)
    for _ in range(crowding.size - 1):
        # Rounding lets the order of the points break ties, whatever the order of the additions was.
        point = tuple(map(int, np.unravel_index(np.argmin(crowding.round(9)), sizes)))
        crowding[point] = np.inf
        if accept(point):
            occupy(point)
            yield point
