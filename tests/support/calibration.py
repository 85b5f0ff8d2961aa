"""Simulate experiments whose true results are known, and count how often the statistics are right.

A job's time to the target is log-normal. One factor belongs to the seed and is shared by all arms, and one
belongs to the job. Final accuracies are normal in the same way, and are rounded to whole test samples.
"""

from __future__ import annotations

import math
from collections import Counter
from itertools import product

import numpy as np

from decentral.results.analysis import statistics
from decentral.results.analysis.target_levels import find_later_leader

SPREAD = 0.15
"""The standard deviation of the logarithm of each factor."""
MEAN_TIME = math.exp(SPREAD**2)
GAPS = {"coarse": 0.5, "fine": 0.02}
"""The typical time between two evaluations, relative to the time to the target."""
DESIGNS = list(product((2, 6), (3, 5, 10), GAPS))
CLAIMS = ("first", "least traffic", "best metric", "best despite divergence", "best tuned", "later leader")
INTERVALS = ("time", "ratio", "metric", "difference")


def observe(times, gap):
    """Return each arm's bounds on ``times``, which has a row per arm, if evaluations are ``gap`` apart."""
    below = np.floor(times / gap) * gap
    return name_rows(np.stack([below, below + gap], axis=-1))


def name_rows(rows):
    return {str(arm): row for arm, row in enumerate(rows)}


def run_trial(rng, arms, seeds, gap):
    """Return which claims one experiment makes about equal arms, and which intervals cover the truth."""

    def draw(rows=arms):
        return rng.normal(size=seeds) + rng.normal(size=(rows, seeds))

    times = np.exp(SPREAD * draw())
    bounds = observe(times, gap)
    traffic = {arm: row * rng.lognormal(0, 0.05, (seeds, 1)) for arm, row in bounds.items()}
    errors = np.round(0.2 + 0.02 * draw(), 3)
    diverged = np.where(rng.random(errors.shape) < 0.2, np.nan, errors)
    variants = name_rows(draw(12 + arms - 1))  # One method has twelve variants, and the others have one.
    methods = {name: str(max(11, int(name))) for name in variants}
    first = statistics.find_winner(bounds, statistics.costs_less)
    best = statistics.find_winner(name_rows(errors), statistics.is_lower)
    later = None
    if first or best:
        steps = np.exp(SPREAD * rng.normal(size=(10, arms, seeds))) * errors
        harder = {level: observe(times + extra, gap) for level, extra in enumerate(steps.cumsum(axis=0))}
        later = find_later_leader(harder, statistics.find_leader(bounds))
    slowed = observe(2 * times, gap) | {"0": bounds["0"]}
    time = statistics.estimate_cost(bounds["0"])
    ratio = statistics.estimate_ratio(statistics.bound_ratios(slowed["1"], slowed["0"]))
    metric, metric_margin = statistics.t_interval(errors[0])
    difference, difference_margin = statistics.t_interval(statistics.subtract(errors[0], errors[1]))
    return {
        "first": first,
        "least traffic": statistics.find_winner(traffic, statistics.costs_less),
        "best metric": best,
        "best despite divergence": statistics.find_winner(name_rows(diverged), statistics.is_lower),
        "best tuned": statistics.find_winner(variants, statistics.is_lower, methods),
        "later leader": later and (first or best == later[0]),
        "time": time.low <= MEAN_TIME <= time.high,
        "ratio": ratio.low <= 2 <= ratio.high,
        "metric": abs(metric - 0.2) <= metric_margin,
        "difference": abs(difference) <= difference_margin,
        "power": statistics.find_winner(slowed, statistics.costs_less) == "0",
    }


def measure_rates(arms, seeds, evaluation, trials):
    """Return how often each of the ``CLAIMS`` and ``INTERVALS`` holds, and the ``power``."""
    rng = np.random.default_rng(DESIGNS.index((arms, seeds, evaluation)))
    counts = Counter()
    for _ in range(trials):
        outcomes = run_trial(rng, arms, seeds, GAPS[evaluation] * rng.uniform(0.7, 1.3))
        counts.update({name: int(bool(outcome)) for name, outcome in outcomes.items()})
    return {name: count / trials for name, count in counts.items()}
