"""The intervals and tests keep their promises, and agree with SciPy."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy import stats

from decentral.results.analysis import statistics
from decentral.results.analysis.quantities import format_ratio
from tests.support.calibration import CLAIMS, DESIGNS, INTERVALS, measure_rates

TRIALS = 1000


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(("arms", "seeds", "evaluation"), DESIGNS)
def test_calibration(arms, seeds, evaluation):
    rates = measure_rates(arms, seeds, evaluation, TRIALS)
    simulation_error = 3 * math.sqrt(0.05 * 0.95 / TRIALS)
    assert max(rates[claim] for claim in CLAIMS) <= 0.05 + simulation_error, rates
    assert min(rates[interval] for interval in INTERVALS) >= 0.92, rates
    if seeds >= 5 and evaluation == "fine":
        assert rates["power"] > 0.95


def test_ratios_are_tested_on_logarithms():
    """The interval of these ratios themselves is 1.71 ± 0.72, which includes 1."""
    ratios = np.array([1.42, 2.0, 1.7])
    expected = np.exp(stats.ttest_1samp(np.log(ratios), 0).confidence_interval())
    exact = np.column_stack([ratios, ratios])
    assert statistics.estimate_ratio(exact) == pytest.approx((stats.gmean(ratios), *expected))
    assert format_ratio(exact) == "1.69 (1.10 to 2.59)"
    assert statistics.costs_less(np.ones((3, 2)), exact)


def test_two_arms_are_compared_as_in_a_paired_t_test():
    samples = np.random.default_rng(0).normal([[0], [2]], size=(40, 2, 4))
    winners = [statistics.find_winner({"a": a, "b": b}, statistics.is_lower) for a, b in samples]
    p_values = stats.ttest_rel(samples[:, 0], samples[:, 1], axis=1).pvalue
    assert winners == ["a" if p < 0.05 else None for p in p_values]
    assert set(winners) == {"a", None}


@pytest.mark.parametrize(
    ("rival", "loses"),
    [
        ([np.nan, 1.1, 0.9], False),
        ([np.nan] * 3, True),
        ([np.nan, 2.0, 2.1, 2.2], True),
        ([np.nan] * 2, False),
    ],
)
def test_one_diverged_seed_does_not_decide(rival, loses):
    assert statistics.is_lower(np.ones(len(rival)), np.array(rival)) == loses


def test_an_arm_that_sends_nothing_needs_the_least_traffic():
    assert statistics.costs_less(np.zeros((3, 2)), np.ones((3, 2)))
    assert not statistics.costs_less(np.zeros((3, 2)), np.zeros((3, 2)))


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        ([(1.0, 1.1)] * 3, {"evaluations"}),
        ([(0.9, 1.0), (1.5, 1.6), (2.5, 2.6)], {"seeds"}),
        ([(0.9, 1.0), (1.0, 1.1), (1.2, 1.3)], {"seeds", "evaluations"}),
        ([(1.05, math.inf)] * 3, {"longer_run"}),
    ],
)
def test_remedies_fit_the_source_of_the_uncertainty(rival, expected):
    remedies = statistics.find_remedies(np.array([(1.0, 1.1)] * 3), np.array(rival))
    assert {name for name, helps in remedies._asdict().items() if helps} == expected


def test_the_sampling_error_is_that_of_drawing_without_replacement():
    deviation = stats.hypergeom(10_000, 6_000, 1_000).std() / 1_000
    error = statistics.estimate_sampling_error(math.sqrt(0.6 * 0.4), 1_000, 10_000)
    assert error == pytest.approx(1.96 * deviation)
