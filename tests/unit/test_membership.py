"""A node counts in the metrics from its first join until an outage without an end."""

from __future__ import annotations

import pytest

from decentral.membership import find_memberships
from decentral.network.periods import Period
from decentral.network.timeline import Timeline
from tests.support.scripted_nodes import network

LIMIT_S = 10


@pytest.mark.parametrize(
    ("later_outages_s", "counted_s"),
    [
        ([(5, 7)], [3, 4, 5, 6, 7, 8, 9]),
        ([(5, 99)], [3, 4, 5, 6, 7, 8, 9]),
        ([(5, None)], [3, 4]),
        ([(5, 7), (8, None)], [3, 4, 5, 6, 7]),
    ],
    ids=["returns", "returns after the job", "leaves", "returns and leaves"],
)
def test_a_late_node_counts_from_its_first_join_despite_a_second_outage(
    later_outages_s: list[tuple[int, int | None]], counted_s: list[int]
) -> None:
    """Node 1 joins at 3 s. Node 0 is always online."""
    periods = [
        ("timeline", Period(nodes=(1,), from_s=from_s, until_s=until_s, away=True))
        for from_s, until_s in [(0, 3), *later_outages_s]
    ]
    timeline = Timeline(periods, network(2))
    away_s = {node: timeline.list_away_times_s(node) for node in (0, 1)}
    memberships = find_memberships(away_s, LIMIT_S)
    assert list(memberships) == [1]
    assert [time_s for time_s in range(LIMIT_S) if memberships[1].covers(time_s)] == counted_s
