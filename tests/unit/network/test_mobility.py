"""Tests of mobility: hand-computed contacts, random waypoint statistics and position files."""

from __future__ import annotations

import re
from dataclasses import dataclass
from math import pi, sqrt
from pathlib import Path as FilePath
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from decentral import INFINITE_NS
from decentral.errors import ConfigError, DataError
from decentral.launch.plan.compose import compose_job
from decentral.messages import QueueRule
from decentral.network import contacts as limits
from decentral.network.changing_links import create_changing_links
from decentral.network.contacts import Contacts, Path, find_contacts
from decentral.network.mobility import Waypoint
from decentral.network.periods import Period
from decentral.network.timeline import Timeline
from decentral.seeding import Seeds
from tests.support.asynchronous_arms import star
from tests.support.harness import arm

S = 10**9


def make_path(*points: tuple[float, float, float]) -> Path:
    return Path(np.array(points, dtype=np.float64))


def contact_changes_ns(all_contacts: Contacts, i: int, j: int) -> list[int]:
    """Return the times in ns at which a contact of two nodes begins or ends. A contact may begin at 0."""
    changes_ns, before = [], False
    for at_ns in sorted({0, *all_contacts.changes_ns} - {INFINITE_NS}):
        apart = all_contacts.out_of_range(at_ns)
        assert (apart == apart.T).all()
        if (near := not apart[i, j]) != before:
            changes_ns.append(at_ns)
        before = near
    return changes_ns


def test_contacts_match_hand_computed_times() -> None:
    """Node 0 stays at the origin, and the range is 5 m."""
    all_contacts = find_contacts(
        [
            make_path((0, 0, 0)),
            make_path((0, -13, 3), (26, 13, 3)),  # passes at 1 m/s, in range from x = -4 to x = 4
            make_path((0, 3, 0), (10, 13, 0), (20, 3, 0)),  # leaves the range at x = 5 and returns at 18 s
            make_path((0, 0, 5), (10, 10, 5)),  # only touches the range, which is not a contact
            make_path((10, 6, 0), (20, 6, 0), (22, 4, 0)),  # is stationary before and after its trip
        ],
        5.0,
        100.0,
    )
    assert contact_changes_ns(all_contacts, 0, 1) == [9 * S, 17 * S]
    assert contact_changes_ns(all_contacts, 0, 2) == [0, 2 * S, 18 * S]
    assert contact_changes_ns(all_contacts, 0, 3) == []
    assert contact_changes_ns(all_contacts, 0, 4) == [21 * S]
    assert not all_contacts.out_of_range(10**6 * S)[0, 4], (
        "nodes that are in contact at the end stay in contact"
    )


@pytest.mark.slow
def test_contacts_match_sampled_positions() -> None:
    mobility = Waypoint(range_m=30.0, area_m=(200.0, 100.0), speed_mps=(1.0, 20.0), pause_s=3.0)
    paths = mobility.paths(12, Seeds(1), 300.0)
    all_contacts = find_contacts(paths, 30.0, 300.0)
    for at_s in np.random.default_rng(1).uniform(0, 300, 500):
        x, y = (
            np.array([np.interp(at_s, each.points[:, 0], each.points[:, axis]) for each in paths])
            for axis in (1, 2)
        )
        apart = np.hypot(x[:, None] - x, y[:, None] - y) > 30.0
        actual = all_contacts.out_of_range(round(at_s * S))
        np.fill_diagonal(actual, False)
        assert (actual == apart).all()


def test_contact_probability_of_stationary_nodes_matches_theory() -> None:
    """P(distance <= r) in a unit square is pi r^2 - 8/3 r^3 + r^4/2 for r <= 1."""
    n, r = 120, 0.5
    places = np.random.default_rng(1).random((n, 2))
    near = ~find_contacts([make_path((0, *place)) for place in places], r, 1.0).out_of_range(0)
    expected = pi * r**2 - 8 / 3 * r**3 + r**4 / 2
    assert near.sum() / n / (n - 1) == pytest.approx(expected, rel=0.1)


def test_waypoints_keep_to_their_area_speeds_and_pauses() -> None:
    mobility = Waypoint(range_m=1.0, area_m=(300.0, 50.0), speed_mps=(2.0, 4.0), pause_s=7.0)
    for each in mobility.paths(50, Seeds(3), 1000.0):
        times, x, y = each.points.T
        assert times[0] <= 0
        assert times[-1] >= 1000
        assert ((x >= 0) & (x <= 300) & (y >= 0) & (y <= 50)).all()
        durations, distances = np.diff(times), np.hypot(np.diff(x), np.diff(y))
        assert np.allclose(durations[1::2], 7.0)
        assert (distances[1::2] == 0).all()
        assert (distances[::2] / durations[::2]).min() >= 2.0 - 1e-9
        assert (distances[::2] / durations[::2]).max() <= 4.0 + 1e-9


@pytest.mark.slow
def test_waypoints_start_in_the_stationary_distribution() -> None:
    """The fraction of paused nodes and the mean speed of moving nodes start at their long-run values.

    In a square of side a, trips have a mean length of 0.5214 a. With speeds from v to w, the mean trip time
    is 0.5214 a ln(w / v) / (w - v), and the time-averaged speed is (w - v) / ln(w / v).
    """
    slowest, fastest, pause_s = 1.0, 9.0, 20.0
    mobility = Waypoint(range_m=1.0, area_m=(100.0, 100.0), speed_mps=(slowest, fastest), pause_s=pause_s)
    trip_s = 52.14 * np.log(fastest / slowest) / (fastest - slowest)
    for at_s in (0.0, 100.0):
        speeds, middle = [], 0
        for each in (mobility.paths(1, Seeds(k), 101.0)[0] for k in range(4000)):
            leg = np.searchsorted(each.points[:, 0], at_s, side="right") - 1
            (from_s, *start), (until_s, *end) = each.points[leg], each.points[leg + 1]
            speeds.append(np.hypot(end[0] - start[0], end[1] - start[1]) / (until_s - from_s))
            share = (at_s - from_s) / (until_s - from_s)
            middle += all(25 < a + share * (b - a) < 75 for a, b in zip(start, end, strict=True))
        moving = [speed for speed in speeds if speed > 0]
        assert 1 - len(moving) / 4000 == pytest.approx(pause_s / (pause_s + trip_s), abs=0.03)
        assert np.mean(moving) == pytest.approx((fastest - slowest) / np.log(fastest / slowest), rel=0.05)
        assert middle / 4000 > 0.3, "nodes that move are in the middle more often than a quarter of the time"


def test_adding_nodes_does_not_change_existing_paths() -> None:
    mobility = Waypoint(range_m=1.0, area_m=(10.0, 10.0))
    few, many = (mobility.paths(n, Seeds(1), 60.0) for n in (2, 5))
    assert all((a.points == b.points).all() for a, b in zip(few, many, strict=False))


@dataclass(frozen=True, kw_only=True)
class InLine:
    """A custom mobility model whose nodes stand in a line, 1 m apart."""

    range_m: float

    def paths(self, n: int, seeds: Seeds, until_s: float) -> list[Path]:
        return [make_path((0, node, 0)) for node in range(n)]


def test_custom_mobility_model_determines_contacts() -> None:
    timeline = compose_timeline({"name": f"{__name__}:InLine", "settings": {"range_m": 1.0}})
    assert [timeline.reachable_peers(node, 0) for node in range(4)] == [[1], [0, 2], [1, 3], [2]]


WAYPOINT_MOBILITY = {"name": "waypoint", "settings": {"range_m": 50.0, "area_m": [100.0, 100.0]}}


def compose_timeline(
    mobility: dict[str, Any] = WAYPOINT_MOBILITY, algorithm: str = "divshare", **tables: Any
) -> Timeline:
    """Return the timeline of a job with 4 nodes and a time limit of 100 s."""
    settings = {"recipients": 1} if algorithm == "divshare" else {}
    timeline = compose_job(
        arm(
            **{
                "nodes": 4,
                "algorithm": {"name": algorithm, "settings": settings},
                "topology": None,
                "network": star(),
                "compute": {"time_per_round": 1.0},
                "run": {"max_rounds": None, "time_limit_s": 100.0},
                "mobility": mobility,
                **tables,
            }
        ),
        1,
    ).world.timeline
    assert timeline is not None
    return timeline


def test_contacts_and_timeline_cuts_both_apply() -> None:
    """A link that the timeline cuts stays cut even if its nodes are in range."""
    timeline = compose_timeline(timeline=[{"from_s": 50.0, "nodes": [0], "cut": True}])
    assert timeline.contacts is not None
    for number, at_ns in enumerate([0, *timeline.changes_ns]):
        cut = timeline.conditions(number).cut
        apart = timeline.contacts.out_of_range(at_ns)
        np.fill_diagonal(apart, False)
        if at_ns >= 50 * S:
            apart[0, 1:] = apart[1:, 0] = True
        assert (cut | np.eye(4, dtype=bool) == apart | np.eye(4, dtype=bool)).all()


@pytest.mark.parametrize(
    ("tables", "expected_error"),
    [
        ({"run": {"max_rounds": 5}}, "run.time_limit_s = .not set.: mobility"),
        (
            {"run": {"time_limit_s": 9.0, "merge_at_end": True}},
            "run.merge_at_end = true",
        ),
        ({"run": {"time_limit_s": 9.0, "clock": "wall"}}, 'run.clock = "wall": the network cannot change'),
        ({"algorithm": "adpsgd"}, "algorithm.request_timeout_s = "),
        ({"mobility": {"name": "waypoint"}}, "mobility.range_m = .not set.: is required"),
        ({"mobility": {"name": "fly"}}, 'mobility.name = "fly": is not a known mobility'),
        (
            {
                "mobility": {
                    **WAYPOINT_MOBILITY,
                    "settings": {**WAYPOINT_MOBILITY["settings"], "speed_mps": [2.0, 1.0]},
                }
            },
            "mobility.speed_mps = .* first speed is higher",
        ),
        (
            {
                "mobility": {
                    **WAYPOINT_MOBILITY,
                    "settings": {**WAYPOINT_MOBILITY["settings"], "rates_mbps": [[40.0, 5.0]]},
                }
            },
            r"mobility.rates_mbps = \[\[40.0, 5.0\]\]: .* range_m = 50; write",
        ),
        (
            {
                "mobility": {
                    **WAYPOINT_MOBILITY,
                    "settings": {**WAYPOINT_MOBILITY["settings"], "rates_mbps": []},
                }
            },
            r"mobility.rates_mbps = \[\]: the distances must",
        ),
    ],
)
def test_invalid_mobility_settings_are_refused(tables: dict[str, Any], expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        compose_timeline(**tables)


def test_too_many_contacts_or_points_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CONTACTS", 3)
    with pytest.raises(ConfigError, match=r"mobility: .* more than 3 contacts in 100 s.* use fewer nodes"):
        compose_timeline()
    monkeypatch.setattr(limits, "MAX_POINTS", 20)
    with pytest.raises(ConfigError, match=r"mobility: .* 4 nodes have .* points"):
        compose_timeline()


ROWS = ["0,n1,0,0", "0,n2,100.5,0", "100,n2,0.5,0", "100,n10,0,4", "0,n10,0,4", "100,n1,0,0"]
"""Positions of two stationary nodes that are 4 m apart, and of a node that approaches at 1 m/s."""


def read_trace(tmp_path: FilePath, text: str | bytes, n: int = 3, **overrides: Any) -> Timeline:
    file = tmp_path / "positions.csv"
    file.write_bytes(text.encode() if isinstance(text, str) else text)
    settings = {"range_m": 10.5, "path": str(file), **overrides}
    return compose_timeline({"name": "trace", "settings": settings}, nodes=n)


def _with_semicolons() -> str:
    return "\ufeff" + "\r\n".join(["Time (s);Node;X (m);Y (m)", *ROWS]).replace(",", ";").replace(".5", ",5")


@pytest.mark.parametrize(
    "text",
    [
        "\n".join(ROWS),
        "time,node,x,y\n" + "\n".join(ROWS),
        "Walkers in a park\n\ntime,node,x,y\ns,,m,m\n" + "\n".join(ROWS),
        _with_semicolons(),
        "\n".join(ROWS).replace(",", " "),
        "\n".join(ROWS).replace(",", "\t").encode("utf-16"),
        "node_id,y,x,speed,t\n"
        + "\n".join(f"{n},{y},{x},1,{t}" for t, n, x, y in (row.split(",") for row in ROWS)),
    ],
    ids=["plain", "names", "titles", "semicolons", "blanks", "tabs", "other-order"],
)
def test_common_table_variants_give_the_same_contacts(text: str | bytes, tmp_path: FilePath) -> None:
    timeline = read_trace(tmp_path, text)
    at_ns = round((100.5 - sqrt(10.5**2 - 4**2)) * S)
    assert timeline.changes_ns == [90 * S, at_ns]
    assert [timeline.reachable_peers(0, each) for each in (0, 90 * S, at_ns)] == [[2], [1, 2], [1, 2]]
    assert [timeline.reachable_peers(1, each) for each in (0, 90 * S, at_ns)] == [[], [0], [0, 2]]


def test_links_are_slower_over_a_longer_distance(tmp_path: FilePath) -> None:
    """Node 1 approaches node 0 at 1 m/s, and node 2 stays 4 m from node 0."""
    steps = [[5.0, 54.0], [50.0, 6.0], [100.5, 1.0]]
    timeline = read_trace(
        tmp_path, "\n".join(ROWS), rates_mbps=steps, range_m=100.5, from_s=0.5, outside="still"
    )
    networks = [timeline.conditions(number).network for number in range(1 + len(timeline.changes_ns))]
    starts = [0, *(at_ns / S for at_ns in timeline.changes_ns)]
    first_two = dict(zip(starts, [each.uncontended_bps[0, 1] / 1e6 for each in networks], strict=True))
    assert [first_two[at_s] for at_s in (0, 50.0, 95.0)] == [1.0, 6.0, 54.0]
    assert {each.uncontended_bps[0, 2] / 1e6 for each in networks} == {54.0}


def test_distance_rates_do_not_speed_up_slow_access_links(tmp_path: FilePath) -> None:
    settings = {**WAYPOINT_MOBILITY["settings"], "rates_mbps": [[50.0, 1000.0]]}
    timeline = compose_timeline({"name": "waypoint", "settings": settings})
    assert (timeline.conditions(0).network.uncontended_bps == timeline.network.uncontended_bps).all()


def test_the_run_may_begin_later_in_the_file(tmp_path: FilePath) -> None:
    timeline = read_trace(tmp_path, "\n".join(ROWS), from_s=50.0, outside="still")
    assert timeline.changes_ns[0] == 40 * S


def test_outside_setting_applies_to_times_without_positions(tmp_path: FilePath) -> None:
    text = "0,0,0,0\n100,0,0,0\n20,1,5,0\n60,1,5,0"
    with pytest.raises(
        ConfigError, match=r'mobility.outside = .* where node "1" is before 20 s; set "still"'
    ):
        read_trace(tmp_path, text, 2)
    assert read_trace(tmp_path, text, 2, outside="still").changes_ns == []
    timeline = read_trace(tmp_path, text, 2, outside="away")
    assert [timeline.reachable_peers(0, at_s * S) for at_s in (0, 20, 60)] == [[], [1], []]
    pace = timeline.compute_schedule(1)
    assert pace is not None
    assert [each[:2] for each in pace.absences] == [(0, 20 * S), (60 * S, 100 * S)]


def test_sumo_floating_car_data_is_read(tmp_path: FilePath) -> None:
    """A vehicle is away during the time steps that do not list it."""
    steps = "".join(
        f'<timestep time="{at}.00"><vehicle id="a" x="0.00" y="0.00" angle="0.0" speed="0.0"/>'
        + (f'<vehicle id="b" x="{at}.00" y="0.00" type="car"/>' if 3 <= at <= 50 else "")
        + "</timestep>"
        for at in range(101)
    )
    timeline = read_trace(
        tmp_path, f'<?xml version="1.0" encoding="UTF-8"?>\n<fcd-export>{steps}</fcd-export>', 2
    )
    assert [timeline.reachable_peers(0, round(at_s * S)) for at_s in (2.9, 3.0, 10.4, 10.6)] == [
        [],
        [1],
        [1],
        [],
    ]
    pace = timeline.compute_schedule(1)
    assert pace is not None
    assert [each[:2] for each in pace.absences] == [(0, 3 * S), (50 * S, 100 * S)]
    with pytest.raises(ConfigError, match="begins with <routes>"):
        read_trace(tmp_path, "<routes/>", 2)


def test_ns2_movements_are_read(tmp_path: FilePath) -> None:
    """Node 1 reaches x = 10 at 8 s, heads back for x = 90 at 50 s and turns around again at 60 s."""
    text = """
# nodes: 2, max time: 100
$node_(0) set X_ 0.0
$node_(0) set Y_ 0.0
$node_(0) set Z_ 0.0
$node_(1) set X_ 90.0
$node_(1) set Y_ 0.0
$god_ set-dist 0 1 1
$ns_ at 0.0 "$node_(1) setdest 10.0 0.0 10.0"
$ns_ at 50.0 "$node_(1) setdest 90.0 0.0 1.0"
$ns_ at 60.0 "$node_(1) setdest 10.0 0.0 2.0"
"""
    timeline = read_trace(tmp_path, text, 2)
    assert timeline.changes_ns == [7_950_000_000, 50_500_000_000, 64_750_000_000]
    assert [timeline.reachable_peers(0, at_ns) for at_ns in timeline.changes_ns] == [[1], [], [1]]
    with pytest.raises(ConfigError, match=r"line 1: .* not a known ns-2 movement"):
        read_trace(tmp_path, '$ns_ at 1.0 "$node_(0) reset"\n$node_(0) set X_ 0.0', 2)


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        ("", "has no data"),
        ("0,1,2\n", "line 1 has 3 cells"),
        ("0,a,0,0\n1,b,zero,0\n", 'line 2, column 3: "zero"'),
        ("0,a,0,0\n0,a,1,0\n0,b,1,0", 'node "a" at two places at 0 s'),
        ("0,a,0,0\n1,a,1,0", '1 nodes instead of 2 ("a"); use nodes = 1'),
        ("frame,node,x,y\n0,a,0,0\n0,b,0,0", "line 1 has no column for time"),
    ],
)
def test_invalid_position_file_is_refused(text: str, expected_error: str, tmp_path: FilePath) -> None:
    with pytest.raises(ConfigError, match=rf"mobility.path = .*{re.escape(expected_error)}"):
        read_trace(tmp_path, text, 2)


def test_missing_position_file_is_refused() -> None:
    with pytest.raises(DataError, match=r"mobility.path = .*nowhere.*cannot be read"):
        compose_timeline({"name": "trace", "settings": {"range_m": 1.0, "path": "nowhere.csv"}})


def test_absent_nodes_have_no_contacts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three nodes stand at one place. The last is present only while both others are away."""
    monkeypatch.setattr(limits, "MAX_CONTACTS", 2)
    origin = np.zeros((1, 3))
    absences = [
        [(20.0, 60.0)],
        [(90.0, 200.0), (30.0, 70.0), (0.0, 10.0), (35.0, 40.0)],
        [(0, 30), (60, 100)],
    ]
    all_contacts = find_contacts([Path(origin, each) for each in absences], 1.0, 100.0)
    assert contact_changes_ns(all_contacts, 0, 1) == [10 * S, 20 * S, 70 * S, 90 * S]
    assert contact_changes_ns(all_contacts, 0, 2) == contact_changes_ns(all_contacts, 1, 2) == []
    # Two nodes are in contact for 30 s, and the three nodes are present for 60 s, 40 s and 30 s.
    assert re.findall(r"[\d.]+", all_contacts.summary) == [f"{2 * 30 / 130:.2g}", "2", "15"]


def test_contacts_with_absences_match_sampled_positions() -> None:
    rng = np.random.default_rng(2)
    mobility = Waypoint(range_m=40.0, area_m=(100.0, 100.0), speed_mps=(1.0, 10.0))
    paths = [
        Path(each.points, [(at_s, at_s + rng.uniform(1, 40)) for at_s in rng.uniform(0, 200, node)])
        for node, each in enumerate(mobility.paths(8, Seeds(1), 200.0))
    ]
    all_contacts = find_contacts(paths, 40.0, 200.0)
    for at_s in rng.uniform(0, 200, 300):
        x, y = (np.array([np.interp(at_s, *each.points.T[[0, axis]]) for each in paths]) for axis in (1, 2))
        away = np.array([any(a <= at_s < b for a, b in each.absences) for each in paths])
        apart = (np.hypot(x[:, None] - x, y[:, None] - y) > 40.0) | away | away[:, None]
        assert (all_contacts.out_of_range(round(at_s * S)) == apart | np.eye(8, dtype=bool)).all()


def test_a_checkpoint_that_counted_contacts_of_absent_nodes_resumes() -> None:
    """Node 1 passes node 0 from 9 s to 11 s while it is away, and is in range again from 29 s to 31 s."""
    points = np.array([[0, -10, 0], [20, 10, 0], [40, -10, 0]], dtype=np.float64)
    periods = [("mobility", Period(until_s=20.0, nodes=(1,), away=True))]
    network = compose_timeline(nodes=2).network
    old, new = (
        create_changing_links(
            Timeline(periods, network, contacts=find_contacts([make_path((0, 0, 0)), moving], 1.0, 40.0))
        )
        for moving in (Path(points), Path(points, [(0.0, 20.0)]))
    )
    rules: list[QueueRule] = ["backlog"] * 2
    for at_ns in old.changes_ns[:2]:
        old.change(at_ns, rules)
    new.restore(old.state())
    cut = [new._now.cut[0, 1]]
    for at_ns in old.changes_ns[2:]:  # the timekeeper's checkpoint holds these instants
        new.change(at_ns, rules)
        cut.append(new._now.cut[0, 1])
    assert cut == [True, True, False, True]


def test_absurd_waypoints_are_refused_before_they_are_drawn() -> None:
    with pytest.raises(ConfigError, match="area_m"):
        Waypoint(range_m=1.0, area_m=(1e-300, 1e-300))
    with pytest.raises(ConfigError, match="too many"):
        Waypoint(range_m=1.0, area_m=(10.0, 10.0)).paths(4, Seeds(1), 1e9)


def test_first_trip_is_accepted_in_proportion_to_its_duration() -> None:
    """With its pause, the longest trip takes 55 s. The two candidates take 7.5 s and 17.5 s at 2 m/s."""
    rejected = [0, 0, 0.1, 0.1, 7.6 / 55]
    accepted = [0, 0, 0.5, 0.5, 17.4 / 55]
    elapsed_fraction = 0.4
    rng = Mock(uniform=lambda low, high: 2.0)
    rng.random.side_effect = [*rejected, *accepted, elapsed_fraction, 0.5, 1.0]
    model = Waypoint(range_m=1.0, area_m=(30.0, 40.0), speed_mps=(1.0, 5.0), pause_s=5.0)
    (path,) = model.paths(1, Mock(rng=lambda *_: rng), 11.0)
    expected = [(-7, 0, 0), (5.5, 15, 20), (10.5, 15, 20), (20.5, 15, 40), (25.5, 15, 40)]
    np.testing.assert_allclose(path.points, expected)


@pytest.mark.parametrize(("until_s", "is_mentioned"), [(50.0, False), (100.0, True)])
def test_the_summary_says_that_departed_nodes_still_count(until_s: float, is_mentioned: bool) -> None:
    paths = [Path(np.zeros((1, 3))), Path(np.zeros((1, 3)), [(10.0, until_s)])]
    assert ("still count" in find_contacts(paths, 1.0, 100.0).summary) == is_mentioned
