"""Estimate results over seeds, and decide which differences between arms are significant.

Every table, figure and sentence takes its intervals and tests from here. The functions work on arrays with
one row per seed. Tests are paired, so the arrays of two arms must list the same seeds in the same order.

**Bounds.** An arm reaches its target between two evaluations. The time and the traffic until then, its
*costs*, are therefore given as a lower and an upper bound, with shape (seeds, 2). The upper bound is infinite
if the target was not reached. Intervals cover both bounds, and tests use the less favorable one.

**Winners.** The arm with the best mean wins if a two-sided paired t-test at the 5 % level separates it from
every other arm. All these tests must succeed, so they need no correction for the number of arms: with more
equal arms, a false winner becomes less likely. In a sweep, a method has one try for each of its variants, so
the level is divided by the number of these ``tries`` (Bonferroni). Costs are compared by the logarithms of
their ratios, so that "twice as long" and "half as long" count equally.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd

Floats: TypeAlias = npt.NDArray[np.float64]

CONFIDENCE_LEVEL = 0.95
# With two seeds, the interval extends 12.7 standard errors to each side, or has no width if the seeds happen
# to agree, so the two values themselves say more. The factor is 4.3 with three seeds and 2.8 with five.
MIN_SEEDS_FOR_CI = 3
ROUNDING_TOLERANCE = 1e-6
"""Relative tolerance within which two results count as equal, because models have single precision."""
_SIGN_TEST_SEEDS = 6
"""The fewest seeds whose agreement is significant in a two-sided sign test, because 2 / 2**6 < 5 %."""


def t_interval(values: Sequence[float] | Floats, tries: int = 1) -> tuple[float, float]:
    """Return the mean of independent values and the half-width of its 95 % confidence interval.

    The half-width is ``t_{0.975, n-1} * s / sqrt(n)``. It is NaN if there are fewer than ``MIN_SEEDS_FOR_CI``
    values or if a value is not finite. With several ``tries``, the interval is widened to hold for all.
    """
    sample = np.asarray(values, dtype=np.float64)
    n = len(sample)
    mean = float(sample.mean()) if n else math.nan
    if n < MIN_SEEDS_FOR_CI or not np.isfinite(sample).all():
        return mean, math.nan
    return mean, float(_t_quantiles(np.array(n), tries) * sample.std(ddof=1) / math.sqrt(n))


def _t_quantiles(seeds: npt.NDArray[Any], tries: int = 1) -> npt.NDArray[np.float64]:
    """Return the quantile ``t_{0.975, n-1}`` for each seed count n, or NaN if n is too small."""
    if not (seeds >= MIN_SEEDS_FOR_CI).any():
        return np.full(seeds.shape, np.nan)
    from scipy.special import stdtrit  # The import takes 0.1 s, which runs with few seeds can skip.

    tail = (1 - CONFIDENCE_LEVEL) / 2 / tries
    return np.where(seeds >= MIN_SEEDS_FOR_CI, stdtrit(seeds - 1.0, 1 - tail), np.nan)


def average_over_seeds(frame: pd.DataFrame, by: list[str], values: list[str]) -> pd.DataFrame:
    """Return the mean over seeds and its 95 % confidence interval for each group and column.

    Args:
        frame: a table with one row per group and seed.
        by: the columns that define the groups.
        values: the columns to average.

    Returns:
        A table with the columns ``by``, ``n`` (the number of rows in the group), each mean under the name of
            its column, and each half-width as ``<name>_ci`` (NaN with fewer than ``MIN_SEEDS_FOR_CI`` seeds).
            A value that is NaN for one seed is NaN for the whole group.
    """
    groups = frame.groupby(by, observed=True, sort=True)[values]
    sizes = groups.size()
    n = sizes.to_numpy()[:, None]
    has_all_seeds = groups.count().to_numpy() == n
    means = groups.mean().to_numpy(np.float64)
    half_widths = groups.std(ddof=1).to_numpy(np.float64) * _t_quantiles(n) / np.sqrt(n)
    columns = {"n": n[:, 0]}
    for suffix, results in (("", means), ("_ci", half_widths)):
        for name, column in zip(values, np.where(has_all_seeds, results, np.nan).T, strict=True):
            columns[name + suffix] = column
    return pd.DataFrame(columns, sizes.index).reset_index()


def confidence_interval(seeds: Floats) -> tuple[float, float]:
    """Return the center and half-width of the 95 % confidence interval of a mean over seeds.

    ``seeds`` holds one value per seed, with shape (seeds, 1), or bounds. With bounds, the result covers the
    confidence intervals of both. Both numbers are NaN if there is no interval. The half-width is 0 if all
    seeds are equal.
    """
    half_width = float(np.max([t_interval(bounds)[1] for bounds in seeds.T]))
    if math.isnan(half_width):
        return math.nan, half_width
    low, high = seeds.mean(axis=0)[[0, -1]].tolist()
    if (seeds == seeds[0]).all():
        return (low + high) / 2, 0.0
    return (low + high) / 2, half_width + (high - low) / 2


class Estimate(NamedTuple):
    """A mean over seeds and the ends of its 95 % confidence interval. Unknown numbers are NaN."""

    mid: float = math.nan
    low: float = math.nan
    high: float = math.nan


def estimate_cost(bounds: Floats) -> Estimate:
    """Estimate a mean cost. If all seeds have the same bounds, these replace the confidence interval."""
    if not len(bounds):
        return Estimate()
    middle, half_width = confidence_interval(bounds)
    if math.isnan(half_width):
        return Estimate(float(bounds.mean()))
    if half_width == 0:
        return Estimate(middle, bounds[0, 0], bounds[0, -1])
    return Estimate(middle, max(0.0, middle - half_width), middle + half_width)


def bound_ratios(bounds: Floats, baseline: Floats) -> Floats:
    """Return bounds on each seed's ratio of two costs. An unknown ratio lies between 0 and infinity."""
    with np.errstate(divide="ignore", invalid="ignore"):
        ratios = bounds / baseline[:, ::-1]
    return np.where(np.isnan(ratios), [0.0, math.inf], ratios)


def estimate_ratio(ratios: Floats) -> Estimate:
    """Estimate the geometric mean of ratios from their bounds.

    The interval runs from the lower end for the lower bounds to the upper end for the upper bounds. If some
    ratio is unbounded, so is that side of the interval, and the mean is unknown.
    """
    is_bounded = len(ratios) and (ratios > 0).all() and np.isfinite(ratios).all()
    middle = math.exp(np.log(ratios).mean()) if is_bounded else math.nan
    if len(ratios) < MIN_SEEDS_FOR_CI:
        return Estimate(middle)
    return Estimate(middle, _geometric_interval(ratios[:, 0])[0], _geometric_interval(ratios[:, 1])[1])


def _geometric_interval(ratios: Floats, tries: int = 1) -> tuple[float, float]:
    """Return the ends of the confidence interval of a geometric mean, or 0 and infinity if it has none."""
    with np.errstate(all="ignore"):
        mean, half_width = t_interval(np.log(ratios), tries)
        if math.isnan(half_width):
            return 0.0, math.inf
        return float(np.exp(mean - half_width)), float(np.exp(mean + half_width))


def exceeds_one(ratios: Floats, tries: int = 1) -> bool:
    """Return whether the geometric mean of ``ratios``, one per seed, is significantly above 1."""
    if len(ratios) >= MIN_SEEDS_FOR_CI and np.isinf(ratios).all():  # An arm sent nothing, or diverged.
        return True
    return _geometric_interval(ratios, tries)[0] > 1 + ROUNDING_TOLERANCE


def costs_less(bounds: Floats, rival: Floats, tries: int = 1) -> bool:
    """Return whether the cost ``bounds`` is significantly below ``rival``, wherever the true costs lie."""
    return exceeds_one(bound_ratios(rival, bounds)[:, 0], tries)


def subtract(first: Floats, second: Floats) -> Floats:
    """Return ``first - second`` for the seeds that have both values, without rounding errors."""
    differences = first - second
    differences[np.abs(differences) <= ROUNDING_TOLERANCE * np.abs(first)] = 0.0
    return differences[~np.isnan(differences)]


def is_positive(differences: Floats, tries: int = 1) -> bool:
    """Return whether the mean of ``differences`` is significantly above 0."""
    mean, half_width = t_interval(differences, tries)
    return mean > half_width


def is_lower(values: Floats, rival: Floats, tries: int = 1) -> bool:
    """Return whether the finite ``values`` are significantly below ``rival``, which is NaN where it diverged.

    One diverged seed may be bad luck. The other seeds decide, unless all seeds or many seeds diverged.
    """
    if len(values) < MIN_SEEDS_FOR_CI:
        return False
    if np.isnan(rival).sum() >= min(len(rival), _SIGN_TEST_SEEDS):
        return True
    return is_positive(subtract(rival, values), tries)


def find_leader(results: Mapping[str, Floats]) -> str | None:
    """Return the arm with the lowest mean, or None if no arm has a finite result with every seed.

    Of two bounds, the upper one counts, so that an arm gains nothing from being evaluated rarely.
    """
    highest = {arm: seeds.reshape(len(seeds), -1)[:, -1] for arm, seeds in results.items() if len(seeds)}
    means = {arm: seeds.mean() for arm, seeds in highest.items() if np.isfinite(seeds).all()}
    return min(means, key=means.__getitem__, default=None)


def find_winner(
    results: Mapping[str, Floats],
    beats: Callable[[Floats, Floats, int], bool],
    methods: Mapping[str, str] | None = None,
) -> str | None:
    """Return the arm whose results are significantly lower than those of all its rivals, or None.

    Args:
        results: each arm's values or bounds. Lower must be better.
        beats: the test, which is ``is_lower`` for values and ``costs_less`` for bounds.
        methods: the method of each arm of a sweep. An arm need not beat the other variants of its own method,
            unless there is no other method.
    """
    leader = find_leader(results)
    if leader is None or len(results) < 2:
        return None
    return None if list_unbeaten_rivals(results, leader, beats, methods) else leader


def list_rivals(arms: Iterable[str], leader: str, methods: Mapping[str, str] | None = None) -> list[str]:
    """Return the ``arms`` that ``leader`` must beat to win. See ``find_winner``."""
    others = [arm for arm in arms if arm != leader]
    return [arm for arm in others if methods and methods[arm] != methods[leader]] or others


def list_unbeaten_rivals(
    results: Mapping[str, Floats],
    leader: str,
    beats: Callable[[Floats, Floats, int], bool],
    methods: Mapping[str, str] | None = None,
) -> list[str]:
    """Return the rivals that are not significantly worse than ``leader``. See ``find_winner``."""
    rivals = list_rivals(results, leader, methods)
    tries = len(results) - len(rivals)
    return [arm for arm in rivals if not beats(results[leader], results[arm], tries)]


class Remedies(NamedTuple):
    """What could decide a comparison of costs that is not significant."""

    seeds: bool
    evaluations: bool
    longer_run: bool


def find_remedies(bounds: Floats, rival: Floats) -> Remedies:
    """Return what could show that the finite cost ``bounds`` is below ``rival``.

    If the bounds overlap on average, no number of seeds can decide without more frequent evaluations. These
    also help if the middles of the bounds would decide. Otherwise, more seeds are needed.
    """
    least = bound_ratios(rival, bounds)[:, 0]
    overlaps = not least.all() or bool(np.log(least).mean() <= ROUNDING_TOLERANCE)
    if np.isinf(rival).any():
        return Remedies(seeds=not overlaps, evaluations=False, longer_run=bool(np.isfinite(rival).any()))
    if len(bounds) < MIN_SEEDS_FOR_CI:
        return Remedies(seeds=True, evaluations=overlaps, longer_run=False)
    middles = bound_ratios(rival.mean(axis=1, keepdims=True), bounds.mean(axis=1, keepdims=True))[:, 0]
    varies = bool((middles != middles[0]).any()) and not exceeds_one(middles)
    return Remedies(seeds=varies or not overlaps, evaluations=overlaps or not varies, longer_run=False)


def estimate_sampling_error(deviation: float, subset: int, total: int) -> float:
    """Return the 95 % margin of a mean over ``subset`` of ``total`` values, given their ``deviation``."""
    return 1.96 * deviation * math.sqrt((total - subset) / (total - 1) / subset)
