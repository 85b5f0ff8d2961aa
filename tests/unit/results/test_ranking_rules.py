"""Headlines and comparisons of arms that differ in speed, traffic, spread and final result."""

from __future__ import annotations

from dataclasses import replace

import pandas as pd
import pytest

from decentral.results.analysis import compare, fairness, target_levels, target_times, winners
from decentral.results.reading.run_data import Metric
from decentral.results.reporting import headline, tables
from tests.support.hand_made_runs import (
    INF,
    NAN,
    RMSE,
    assert_columns,
    list_arms,
    list_texts,
    make_curve_run,
    make_job,
    make_network,
    make_run,
)

TWO_SEEDS = {"a": [[0.1, 0.6, 0.8], [0.3, 0.4, 0.6]], "b": [[0.1, 0.2, 0.3, 0.4], [0.1, 0.2, 0.2, 0.2, 0.2]]}
"""Arm a reaches 0.5 within the first second with seed 1, and within the next second with seed 2."""


@pytest.fixture(scope="module")
def three_arms():
    """Return a run in which arm a never learns, b is slow but cheap, and c is fast but ends badly."""
    curves = {
        "a": [[0.1] * 8] * 3,
        "b": [[0.1, 0.1, 0.1, 0.1, 0.2, 0.3, 0.4, final] for final in (0.79, 0.8, 0.81)],
        "c": [[0.1, 0.2, 0.3, 0.6, 0.6, 0.6, 0.6, final] for final in (0.42, 0.4, 0.38)],
    }
    return make_curve_run(curves, megabytes={"a": 5, "b": 1, "c": 10})


def test_headline_compares_the_first_arm_with_the_next_one(three_arms):
    assert headline.build_headline(three_arms) == (
        "c reached 50 % accuracy first, after 2.00 to 3.00 s; the next arm, b, "
        "needed 2.00 to 3.50 times as long."
    )
    assert headline.describe_final_results(three_arms) == (
        "However, the final result of c (40 %) is worse than the target, "
        "and b has the best final result (80 %), with a significant lead."
    )


def test_traffic_names_the_cheapest_arm_only_if_it_wins_significantly(three_arms, monkeypatch):
    first = "c sent 20.00 to 30.00 MB per node until the target."
    assert (
        headline.describe_traffic(three_arms)
        == f"{first} b needed the least traffic, 6.00 to 7.00 MB per node."
    )
    monkeypatch.setattr(headline, "find_winners", lambda run, arms: {"time_to_target": "c"})
    assert headline.describe_traffic(three_arms).startswith(f"{first} No arm needed significantly less")


def test_comparison_marks_the_winner_of_each_column(three_arms):
    """Arm a has the smallest spread, but it does not win ``node_std``, because it has learned nothing."""
    table = tables.build_comparison_table(
        three_arms, compare.compare_arms(three_arms), ["node_avg", "node_std"]
    )
    bold = [[cell.text for cell in row if cell.look == "best"] for row in table.rows]
    assert bold == [[], ["6.00 to 7.00", "80.00 ± 2.48"], ["2.00 to 3.00"]]


def test_the_smallest_spread_wins_although_a_higher_metric_is_better(three_arms):
    assert winners.find_winners(three_arms, "bc")["node_std"] == "b"


def test_summary_estimates_time_traffic_and_ratio_from_both_bounds(three_arms):
    table = compare.compare_arms(three_arms)
    assert_columns(table, reached=[0, 3, 3], never=[3, 0, 0], nodes=[6, 6, 6], target=[0.5] * 3)
    slow_and_fast = table.iloc[1:]
    assert_columns(slow_and_fast, time_to_target_low=[6, 2], time_to_target_high=[7, 3])
    assert_columns(
        slow_and_fast, bytes_to_target_mid=[6.5e6, 25e6], time_ratio_low=[2, 1], time_ratio_high=[3.5, 1]
    )


def test_target_table_starts_with_the_fastest_arm(three_arms):
    table, _ = tables.build_target_table(three_arms)
    assert [row[:4] for row in list_texts(table)] == [
        ["c", "2.00 to 3.00", "3 of 3", "1.00"],
        ["b", "6.00 to 7.00", "3 of 3", "2.00 to 3.50"],
        ["a", "never", "0 of 3", "at least 2.33"],
    ]
    assert [row[1].look for row in table.rows] == ["", "", "warn"]


def test_centralized_arm_has_no_ratio_and_is_not_the_baseline(three_arms):
    run = replace(three_arms, network=make_network(headers={("c", 1): {"server": "centralized"}}))
    heading, ratios = tables._format_target_column(run, "time_ratio")
    assert heading == "time relative to b"
    assert ratios["c"] == "not ranked"


def test_centralized_arms_are_ranked_if_there_are_no_others():
    network = make_network(headers={("a", 1): {"server": "centralized"}, ("b", 1): {"server": "aggregating"}})
    assert make_run(make_job("a"), network=network).references == ()
    assert make_run(make_job("a"), make_job("b"), network=network).references == ("a",)


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (0.3, "The initial models already reach 30 % accuracy."),
        (0.7, "No arm reached 70 % accuracy with every seed. It was reached by a with 1 of 2 seeds."),
        (0.9, "No arm reached 90 % accuracy within 2 s."),
    ],
)
def test_headline_says_if_the_target_is_too_easy_or_too_hard(target, expected):
    assert headline.build_headline(make_curve_run(TWO_SEEDS, target=target)).startswith(expected)


@pytest.mark.parametrize(
    ("parts", "expected"),
    [
        ({"resolved": list_arms(a={"train": {"mode": "none"}})}, "No model was trained"),
        ({"resolved": list_arms(a={"train": {"mode": "none"}}, b={})}, "No arm improved"),
        ({"evaluations": make_run().evaluations}, "No model was evaluated"),
        ({"metric": Metric("score", None)}, "The arms cannot be ranked"),
        ({"manifest": {"state": "running"}}, "So far: No arm improved"),
    ],
)
def test_headline_says_why_there_is_no_ranking(parts, expected):
    assert headline.build_headline(make_curve_run({"a": [[0.5, 0.25]]}, target=None, **parts)).startswith(
        expected
    )


@pytest.mark.parametrize(
    ("bounds", "diverged", "expected"),
    [
        ([(7, INF), (5, INF)], 0, "did not reach it within 5 s"),
        ([(7, INF), (5, INF)], 2, "diverged"),
        ([(7, INF), (5, INF)], 1, "diverged with 1 of 2 seeds"),
        ([(4, 5), (6, 8)], 1, "needed 2.00 to 5.00 times as long"),
        ([(0, 5), (6, 8)], 0, "needed up to 8.00 s"),
    ],
)
def test_rival_is_described_by_what_is_known_about_its_time(bounds, diverged, expected, monkeypatch):
    monkeypatch.setattr(headline, "count_diverged_seeds", lambda run, arm: diverged)
    rows = [("a", 1, 1, 2), ("a", 2, 2, 3), ("b", 1, *bounds[0]), ("b", 2, *bounds[1])]
    times = pd.DataFrame(rows, columns=["arm", "seed", "below_s", "time_s"])
    bounds_by_arm = target_times.collect_bounds(times)
    seed_times = target_times.collect_seed_times(times)
    assert headline._describe_rival(make_run(), bounds_by_arm, seed_times, "b", "a") == expected


def test_warning_about_little_learning_names_the_arm_with_the_largest_mean_gain():
    curves = {"a": [[0.6, 0.5]] * 2, "b": [[0.1, 0.11], [0.3, 0.33]]}
    run = make_curve_run(curves, resolved=list_arms(a={}, b={}))
    assert "went from 20 % to 22 %" in fairness.describe_lack_of_learning(run)


def test_levels_run_from_the_best_initial_value_to_the_best_value_of_any_seed():
    run = make_curve_run(TWO_SEEDS)
    levels = list(target_levels.collect_level_times(run))
    assert [levels[0], levels[-1]] == pytest.approx([0.3, 0.8], abs=0.021)
    table = target_levels.tabulate_level_times(run)
    assert_columns(table[table["level"] == 0.5], mid=[1], low=[0], high=[2])
    assert table["level"].max() == pytest.approx(0.6, abs=0.021)


def test_arm_that_misses_the_target_without_traffic_is_no_rival_for_the_least_traffic(monkeypatch):
    monkeypatch.setattr(winners, "count_diverged_seeds", lambda run, arm: 0)
    run = make_curve_run({"a": [[0.1, 0.9]], "b": [[0.1, 0.2]], "c": [[0.1, 0.3]]}, megabytes={"b": 0})
    assert list(winners.collect_costs(run, "abc", "bytes_to_target")) == ["a", "c"]
    assert list(winners.collect_costs(run, "abc", "time_to_target")) == ["a", "b", "c"]


def test_costs_are_not_compared_if_an_arm_lacks_a_seed():
    run = make_curve_run({"a": [[0.1, 0.9]] * 2, "b": [[0.1, 0.9]]})
    assert winners.collect_costs(run, "ab") == {}


def test_one_stopped_seed_removes_the_final_results_of_its_whole_arm():
    run = make_curve_run(TWO_SEEDS)
    run = replace(run, jobs=(make_job(stopped_s=1.0), *run.jobs[1:]))
    assert_columns(compare.summarize_jobs(run), node_avg=[NAN, 0.6, 0.4, 0.2])
    table = compare.compare_arms(run)
    assert_columns(
        table, n=[2, 2], node_avg=[NAN, 0.3], node_avg_best=[NAN, 0.3], bytes_per_node=[2e6, 3.5e6]
    )
    assert compare.compare_pairs(run).empty
    _, cells = tables.build_columns(run, table, [])["basis"]
    assert [cell.text for cell in cells.values()] == ["stopped at target (1 of 2 seeds)", "end"]
    assert "stopped 1 of 4 jobs at the target: a (seed 1)." in tables.describe_stopped_jobs(run)
    assert "bytes_per_node" not in tables.list_main_columns(run)


@pytest.mark.parametrize(
    ("run", "basis", "order"),
    [
        (make_run(), compare.FINAL, "dbca"),
        (make_run(metric=RMSE), compare.FINAL, "dcba"),
        (make_run(), compare.STOPPED, "abcd"),
        (make_run(make_job(stopped_s=1.0), metric=RMSE), compare.STOPPED, "dbca"),
    ],
)
def test_arms_are_ranked_by_time_and_then_by_their_final_result(run, basis, order):
    table = pd.DataFrame({"arm": list("abcd"), "time_to_target": [INF, 2, 2, 1], "node_avg": [9, 7, 6, 1]})
    assert "".join(compare.rank_arms(run, table.assign(counted="1", basis=basis, round=5))["arm"]) == order
