"""``TargetWatch`` finds the first evaluation time at which the mean over nodes meets the target."""

from __future__ import annotations

import pytest

from decentral import INFINITE_NS
from decentral.clock.target_stop import TargetWatch
from decentral.membership import Membership
from decentral.node.timekeeper_protocol import ScoreReport, TimedScore


def report(
    node: int, before_ns: int, scores: dict[int, float | None], final: TimedScore | None = None
) -> ScoreReport:
    return ScoreReport(node, 0, before_ns, list(scores.items()), final)


@pytest.mark.parametrize(("higher_is_better", "expected_ns"), [(True, 20), (False, 0)])
def test_mean_is_compared_in_the_direction_of_the_metric(higher_is_better: bool, expected_ns: int) -> None:
    watch = TargetWatch([0, 1], 0.6, higher_is_better=higher_is_better)
    assert watch.add(report(0, 40, {0: 0.1, 10: 0.9, 20: 0.9, 30: 0.9})) is None
    assert watch.add(report(1, 40, {0: 0.1, 10: 0.2, 20: 0.4, 30: 0.9})) == expected_ns


def test_mean_that_equals_the_target_meets_it_despite_rounding() -> None:
    watch = TargetWatch([0, 1], 0.4, higher_is_better=True)
    assert (0.1 + 0.7) / 2 < 0.4
    assert watch.add(report(0, 10, {0: 0.1})) is None
    assert watch.add(report(1, 10, {0: 0.7})) == 0


def test_time_is_checked_only_once_every_node_has_passed_it() -> None:
    watch = TargetWatch([0, 1], 0.5, higher_is_better=True)
    assert watch.add(report(0, 30, {0: 0.0, 10: 0.9, 20: 0.9})) is None
    assert watch.add(report(1, 10, {0: 0.2})) is None, "the node may still be worse at time 10"
    assert watch.add(report(1, 20, {})) == 10, "an unchanged model keeps its metric"


def test_there_is_no_mean_while_a_metric_is_not_finite() -> None:
    watch = TargetWatch([0, 1], 0.4, higher_is_better=True)
    assert watch.add(report(0, 30, {0: 1.0})) is None
    assert watch.add(report(1, 30, {0: None, 10: None, 20: 0.0})) == 20


def test_final_evaluation_of_a_finished_node_counts_from_the_next_evaluation_time() -> None:
    watch = TargetWatch([0, 1], 0.5, higher_is_better=True)
    assert watch.add(report(0, INFINITE_NS, {0: 0.1}, final=(13, 0.9))) is None
    assert watch.add(report(1, 30, {0: 0.1, 10: 0.2, 20: 0.2})) == 20


def test_nodes_outside_the_mean_are_ignored() -> None:
    watch = TargetWatch([0], 0.5, higher_is_better=True)
    assert watch.add(report(1, 10, {0: 1.0})) is None
    assert watch.add(report(0, 20, {0: 0.0, 10: 0.5})) == 10


def test_lost_node_is_also_left_out_of_earlier_means() -> None:
    watch = TargetWatch([0, 1], 0.5, higher_is_better=True)
    assert watch.add(report(0, 20, {0: 0.1, 10: 0.6})) is None
    assert watch.add(report(1, 20, {0: 0.1, 10: 0.1})) is None
    watch.lose(1)
    assert watch.add(report(0, 30, {20: 0.3})) == 10


def test_departure_can_meet_the_target_although_no_model_changes() -> None:
    memberships = {0: Membership(0, 15e-9)}
    watch = TargetWatch([0, 1], 0.5, higher_is_better=True, memberships=memberships, change_points_ns=[20])
    assert watch.add(report(0, 40, {0: 0.1})) is None
    assert watch.add(report(1, 40, {0: 0.1, 10: 0.6})) == 20
