"""The rules for intervals, tests, corrections and winners, at the points where their results change."""

from __future__ import annotations

import math

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from decentral.results.analysis import statistics
from decentral.results.analysis.statistics import Estimate
from decentral.results.analysis.winners import advise_on_costs

INF = math.inf
NAN = math.nan


def differences_with_p_value(p_value):
    """Return three positive differences whose two-sided t-test has the given p-value."""
    return np.array([-1.0, 0.0, 1.0]) + stats.t.isf(p_value / 2, df=2) / math.sqrt(3)


def exact(*costs):
    """Return bounds without a gap, one pair per seed."""
    return np.column_stack([costs, costs]).astype(float)


@pytest.mark.parametrize("tries", [1, 2, 5])
def test_interval_holds_for_all_tries(tries):
    values = [1.0, 2.0, 4.0, 8.0]
    low, high = stats.ttest_1samp(values, 0).confidence_interval(1 - 0.05 / tries)
    assert statistics.t_interval(values, tries) == pytest.approx((3.75, (high - low) / 2))


@pytest.mark.parametrize("tries", [1, 2, 5])
@pytest.mark.parametrize(("factor", "expected"), [(0.99, True), (1.01, False)])
def test_every_test_divides_its_level_by_the_tries(tries, factor, expected):
    differences = differences_with_p_value(factor * 0.05 / tries)
    ratios = np.exp(differences)
    assert statistics.is_positive(differences, tries) == expected
    assert statistics.is_lower(np.ones(3), 1 + differences, tries) == expected
    assert statistics.exceeds_one(ratios, tries) == expected
    assert statistics.costs_less(exact(1, 1, 1), exact(*ratios), tries) == expected


@pytest.mark.parametrize(
    ("methods", "rivals", "tries"),
    [
        pytest.param(None, "bcd", 1, id="no sweep"),
        pytest.param("wxyz", "bcd", 1, id="one variant per method"),
        pytest.param("xxyy", "cd", 2, id="two variants"),
        pytest.param("xxxy", "d", 3, id="three variants"),
        pytest.param("xyyy", "bcd", 1, id="only the rival has variants"),
        pytest.param("xxxx", "bcd", 1, id="a single method"),
    ],
)
def test_leader_has_one_try_for_each_variant_of_its_method(methods, rivals, tries):
    results = {arm: np.full(3, float(rank)) for rank, arm in enumerate("abcd")}
    calls = []

    def beats(leader, rival, tries):
        assert leader is results["a"]
        calls.append(("abcd"[int(rival[0])], tries))
        return True

    assert statistics.find_winner(results, beats, methods and dict(zip("abcd", methods, strict=True))) == "a"
    assert calls == [(rival, tries) for rival in rivals]


@pytest.mark.parametrize(
    ("results", "winner"),
    [
        ({"b": [2, 2, 2], "a": [1, 1, 1], "c": [3, 3, 3]}, "a"),
        ({"a": [1, 1, 1], "b": [0, 1, 3], "c": [3, 3, 3]}, None),
        ({"a": [1, 1, 1], "b": [1, 1, 1]}, None),
        ({"a": [1, 1], "b": [9, 9]}, None),
        ({"a": [1, 1, 1]}, None),
        ({"a": [NAN, 1, 1], "b": [NAN, 2, 2]}, None),
    ],
)
def test_winner_must_beat_every_rival_with_three_seeds(results, winner):
    arrays = {arm: np.array(values, float) for arm, values in results.items()}
    assert statistics.find_winner(arrays, statistics.is_lower) == winner


@pytest.mark.parametrize(
    ("results", "leader"),
    [
        ({"rarely evaluated": [(0, 10)], "often evaluated": [(8, 9)]}, "often evaluated"),
        ({"lucky": [1, 1, 10], "steady": [3, 3, 3]}, "steady"),
        ({"diverged": [NAN, 1], "empty": [], "slow": [5, 5]}, "slow"),
        ({"never": [(1, 2), (1, INF)]}, None),
    ],
)
def test_leader_has_the_lowest_finite_mean_of_the_upper_bounds(results, leader):
    assert statistics.find_leader({arm: np.array(seeds, float) for arm, seeds in results.items()}) == leader


@pytest.mark.parametrize(("diverged", "loses"), [(5, False), (6, True)])
def test_six_diverged_seeds_decide_as_in_a_sign_test(diverged, loses):
    assert (stats.binomtest(diverged, diverged).pvalue < 0.05) == loses
    rival = np.array([NAN] * diverged + [0.5, 1.0, 1.5])
    assert statistics.is_lower(np.ones(len(rival)), rival) == loses


@pytest.mark.parametrize(("gap", "expected"), [(0.0, False), (0.9e-6, False), (1.1e-6, True)])
def test_relative_differences_up_to_a_millionth_are_ties(gap, expected):
    for scale in (1e-3, 1e3, -1e3):
        values = np.full(3, scale)
        assert statistics.is_lower(values, values + gap * abs(scale)) == expected
    assert statistics.exceeds_one(np.full(3, 1 + gap)) == expected


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        ([(2.1, 3)] * 3, True),
        ([(2, 30)] * 3, False),
        ([(2.1, INF)] * 3, True),
        ([(1.9, INF)] * 3, False),
        ([(INF, INF)] * 3, True),
        ([(INF, INF)] * 2, False),
        ([(INF, INF), (3, 4), (3, 4)], False),
    ],
)
def test_cost_is_lower_only_wherever_the_true_costs_lie(rival, expected):
    assert statistics.costs_less(np.array([(1.0, 2.0)] * len(rival)), np.array(rival, float)) == expected


def test_ratio_bounds_divide_by_the_opposite_bound():
    bounds = np.array([(4, 6), (0, 0), (4, INF)])
    baseline = np.array([(1, 2), (0, 0), (2, INF)])
    assert statistics.bound_ratios(bounds, baseline).tolist() == [[2, 6], [0, INF], [0, INF]]


MARGIN = stats.t.ppf(0.975, df=2) / math.sqrt(3)
"""The half-width of the interval for three seeds with a standard deviation of 1."""


@pytest.mark.parametrize(
    ("bounds", "expected"),
    [
        ([], Estimate()),
        ([(1, 2), (3, 6)], Estimate(3)),
        ([(1, 2)] * 3, Estimate(1.5, 1, 2)),
        ([(9, 9), (10, 10), (11, 11)], Estimate(10, 10 - MARGIN, 10 + MARGIN)),
        ([(9, 12), (10, 14), (11, 16)], Estimate(12, 10 - 2 * MARGIN, 14 + 2 * MARGIN)),
        ([(0, 0), (1, 1), (2, 2)], Estimate(1, 0, 1 + MARGIN)),
        ([(1, 2), (1, 2), (1, INF)], Estimate(INF)),
    ],
)
def test_interval_of_a_cost_covers_both_bounds_and_is_not_negative(bounds, expected):
    np.testing.assert_allclose(statistics.estimate_cost(np.array(bounds, float)), expected)


@pytest.mark.parametrize(
    ("logarithms", "expected"),
    [
        ([(0, 1), (1, 2)], Estimate(1)),
        ([(0, 2), (1, 4), (2, 6)], Estimate(2.5, 1 - MARGIN, 4 + 2 * MARGIN)),
        ([(0, INF), (1, 4), (2, 6)], Estimate(NAN, 1 - MARGIN, INF)),
        ([(-INF, 2), (1, 4), (2, 6)], Estimate(NAN, -INF, 4 + 2 * MARGIN)),
    ],
)
def test_interval_of_a_ratio_is_open_where_a_bound_is_missing(logarithms, expected):
    np.testing.assert_allclose(statistics.estimate_ratio(np.exp(logarithms)), np.exp(expected))


def test_each_group_gets_the_interval_for_its_own_number_of_seeds():
    frame = pd.DataFrame({"arm": list("aabbb"), "value": [1.0, 2.0, 4.0, 5.0, 6.0]})
    table = statistics.average_over_seeds(frame, ["arm"], ["value"])
    np.testing.assert_allclose(table[["n", "value", "value_ci"]], [[2, 1.5, NAN], [3, 5, MARGIN]])


@pytest.mark.parametrize(
    ("rival", "expected"),
    [
        ([(3, 4)] * 3, set()),
        ([(3, 4)] * 2, {"seeds"}),
        ([(2, 3)] * 2, {"seeds", "evaluations"}),
        ([(2, 3)] * 3, {"evaluations"}),
        ([(2, 3), (3, 4), (9, INF)], {"seeds", "longer run"}),
        ([(1, INF)] * 3, {"longer run"}),
        ([(INF, INF)] * 2, {"seeds"}),
    ],
)
def test_advice_names_only_what_could_decide_the_comparison(rival, expected):
    costs = {"rival": np.array(rival, float), "leader": np.array([(1.0, 2.0)] * len(rival))}
    advice = advise_on_costs([costs])
    assert {remedy for remedy in ("seeds", "evaluations", "longer run") if remedy in advice} == expected
    assert bool(advice) == bool(expected)
