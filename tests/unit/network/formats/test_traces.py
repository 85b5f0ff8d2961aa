"""Tests of timelines that are read from published trace formats, such as FedScale and Kollaps."""

from __future__ import annotations

import json
import pickle
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.job_spec import WorldSpec
from decentral.launch.plan.compose import compose_job
from decentral.network.formats.kollaps import Kollaps
from decentral.network.periods import Stage
from decentral.network.timeline import Timeline
from decentral.seeding import Seeds
from tests.support.asynchronous_arms import star
from tests.support.harness import arm

N = 4


def read_timeline(path: Path, limit_s: float | None = None, **options: Any) -> Timeline:
    run = {"time_limit_s": limit_s} if limit_s else {}
    timeline = compose_job(
        arm(
            nodes=N,
            algorithm={"name": "divshare", "settings": {"recipients": 2}},
            topology=None,
            network=star(),
            run={"max_rounds": 5, **run},
            timeline=[{"path": str(path), **options}],
        ),
        1,
    ).world.timeline
    assert timeline is not None
    return timeline


def test_csv_table_of_periods_is_read(tmp_path: Path) -> None:
    path = tmp_path / "storm.csv"
    path.write_text(
        "from_s,until_s,nodes,to,cut,away,rate_mbps\n10,20,0 1,,true,,\n# calm\n15,,3,,,true,\n0,,0,2,,,5.5\n"
    )
    timeline = read_timeline(path, time_factor=0.1)
    assert timeline.changes_ns == [10**9, 15 * 10**8, 2 * 10**9]
    reached = [timeline.reachable_peers(1, at_ns) for at_ns in (0, *timeline.changes_ns)]
    assert reached == [[0, 2, 3], [0], [0], [0, 2]]
    pair_bps = timeline.conditions(3).network.pair_bps
    assert pair_bps is not None
    assert pair_bps[0, 2] == pair_bps[2, 0] == 5.5e6
    path.write_text("from_s,nodes,away\n1,0,true\n2,0,maybe\n")
    with pytest.raises(
        ConfigError, match=r"timeline\[0\].path = .*storm.csv.*line 3, column .away.: .maybe."
    ):
        read_timeline(path)
    path.write_text("from_s,nodes,away\n1,9,true\n")
    with pytest.raises(
        ConfigError, match=r"timeline\[0\], line 2, column nodes = 9: .* no such node among the 4"
    ):
        read_timeline(path)


@pytest.mark.parametrize("pickled", [True, False])
def test_fedscale_availability_gives_absences(pickled: bool, tmp_path: Path) -> None:
    """In ``client_behave_trace``, the client is active at 10-20 s and 30-50 s of a 60 s cycle."""
    client = {"duration": 30, "inactive": [20, 50], "finish_time": 60, "active": [10, 30], "model": "CPH1801"}
    clients = {number if pickled else str(number): client for number in range(1, 4)}
    path = tmp_path / "client_behave_trace"
    path.write_bytes(pickle.dumps(clients) if pickled else json.dumps(clients).encode())
    timeline = read_timeline(path, limit_s=100.0, nodes=[1, 3])
    pace = timeline.compute_schedule(1)
    assert pace is not None
    assert timeline.compute_schedule(0) is None
    spans = [(each.from_ns // 10**9, each.until_ns // 10**9) for each in pace.absences]
    assert spans == [(0, 10), (20, 30), (50, 70), (80, 90), (110, 120)]
    assert read_timeline(path, limit_s=1.0, time_factor=0.01, nodes=[1]).changes_ns[:2] == [10**8, 2 * 10**8]


def test_gossip_learning_framework_trace_gives_absences(tmp_path: Path) -> None:
    """The phone is online at 0-10 s and 30-60 s of a 60 s cycle, or offline at these times."""
    for online, absences in ((1, [(10, 30), (70, 90)]), (0, [(0, 10), (30, 70), (90, 120)])):
        path = tmp_path / f"phones{online}.txt"
        path.write_text(f"some/phone {online} 1402358400000 -6 10000 20000 30000\n")
        pace = read_timeline(path, limit_s=100.0, nodes=[1]).compute_schedule(1)
        assert pace is not None
        assert [(each.from_ns // 10**9, each.until_ns // 10**9) for each in pace.absences] == absences


def test_fedscale_capacities_give_bandwidth_and_compute_speed(tmp_path: Path) -> None:
    """``client_device_capacity`` gives milliseconds per sample and kbit/s."""
    clients = {k: {"computation": 50.0 * k, "communication": 1000.0 * k} for k in range(1, N + 1)}
    path = tmp_path / "client_device_capacity"
    path.write_bytes(pickle.dumps(clients))
    timeline = read_timeline(path)
    rates = timeline.conditions(0).network.uplink_bps
    assert sorted(rates) == [1e6, 2e6, 3e6, 4e6]
    for node in range(N):
        pace = timeline.compute_schedule(node)
        slowdown = rates[node] / 1e6 / 2.5  # relative to the median client
        assert pace is not None
        assert pace.duration_ns(0, 1000) == pytest.approx(1000 * slowdown, abs=1)


@pytest.mark.parametrize("content", [b"\x80\x04nonsense", b'{"1": 3}', b"{}", b'{"1": {"active": [1]}}'])
def test_invalid_trace_is_refused(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "trace").write_bytes(content)
    with pytest.raises(ConfigError, match=r"timeline\[0\].path = .*docs/reference/traces.md"):
        read_timeline(tmp_path / "trace")


STAR = """<?xml version="1.0" encoding="UTF-8" ?>
<experiment boot="kollaps:2.0">
  <services>
    <service name="dashboard" image="kollaps/dashboard:1.0" supervisor="true" port="8088"/>
    <service name="fast" image="dl:1.0" share="false"/>
    <service name="slow" image="dl:1.0" share="false"/>
  </services>
  <bridges><bridge name="s1"/></bridges>
  <links>
    <link origin="fast" dest="s1" latency="1" upload="60Mbps" download="60Mbps" network="net"/>
    <link origin="slow" dest="s1" latency="2" upload="12Mbps" download="24Mbps" network="net"/>
  </links>
  <dynamic>
    <schedule name="fast" time="0.0" action="join" amount="3"/>
    <schedule name="slow" time="5.0" action="join"/>
    <schedule origin="slow" dest="s1" time="7.0" upload="6Mbps"/>
    <schedule name="fast" time="9.0" action="crash"/>
    <schedule origin="slow" dest="s1" time="11.0" action="leave"/>
  </dynamic>
</experiment>
"""


def compose_kollaps_world(path: Path, text: str) -> WorldSpec:
    path.write_text(text)
    network = {"name": "kollaps", "settings": {"path": str(path)}}
    algorithm = {"name": "divshare", "settings": {"recipients": 2}}
    return compose_job(arm(nodes=N, algorithm=algorithm, topology=None, network=network), 1).world


def test_kollaps_star_and_its_schedule_are_read(tmp_path: Path) -> None:
    world = compose_kollaps_world(tmp_path / "star.xml", STAR)
    assert world.network.uplink_bps.tolist() == [60e6, 60e6, 60e6, 12e6]
    assert world.network.downlink_bps.tolist() == [60e6, 60e6, 60e6, 24e6]
    assert world.network.pair_bps is None
    assert [world.network.latency_ns[0, j] for j in (1, 3)] == [2_000_000, 3_000_000]
    timeline = world.timeline
    assert timeline is not None
    assert [at_ns // 10**9 for at_ns in timeline.changes_ns] == [5, 7, 9, 11]
    now = [timeline.conditions(k) for k in range(5)]
    away = [np.flatnonzero(each.cut.sum(axis=0) == N).tolist() for each in now]
    assert away == [[3], [], [], [2], [2]]
    assert [each.network.uplink_bps[3] for each in now[:4]] == [12e6, 12e6, 6e6, 6e6]
    assert [each.network.downlink_bps[3] for each in now[:4]] == [24e6] * 4
    assert [each.cut[0, 3] for each in now] == [True, False, False, False, False]
    assert [each.cut[3, 0] for each in now] == [True, False, False, False, True]


def test_kollaps_direct_links_give_pairwise_bandwidths(tmp_path: Path) -> None:
    """Like the file of ten AWS regions, this topology has no bridges and no links within a region."""
    text = """<experiment boot="kollaps:2.0"><services>
      <service name="tokyo" image="dl" replicas="2"/><service name="ohio" image="dl"/>
      <service name="milan" image="dl"/></services>
      <links><link origin="tokyo" dest="ohio" latency="1" upload="95Mbps" download="80Mbps" network="net"/>
      <link origin="tokyo" dest="milan" latency="1" upload="50Mbps" download="50Mbps" network="net"/>
      <link origin="ohio" dest="milan" latency="1" upload="40Mbps" download="40Mbps" network="net"/>
      </links></experiment>"""
    world = compose_kollaps_world(tmp_path / "aws.xml", text)
    assert world.timeline is None
    assert world.network.pair_bps is not None
    expected = [[1000, 95, 50], [1000, 95, 50], [80, 80, 40], [50, 50, 40]]
    actual = [[world.network.pair_bps[i, j] / 1e6 for j in range(N) if j != i] for i in range(N)]
    assert actual == expected
    with pytest.raises(ConfigError, match=r"network.path = .*no route from ohio to milan"):
        compose_kollaps_world(tmp_path / "cut.xml", re.sub('<link origin="ohio".*', "", text))
    with pytest.raises(ConfigError, match="has 5 nodes, but the experiment has 4; set nodes = 5"):
        compose_kollaps_world(tmp_path / "five.xml", text.replace('replicas="2"', 'replicas="3"'))
    with pytest.raises(ConfigError, match="not a valid Kollaps topology"):
        compose_kollaps_world(tmp_path / "no.xml", "<graphml/>")


def read_stages(
    path: Path, links: str, schedule: str = "", head: str = "", services: str = ""
) -> list[Stage]:
    """Return the stages of a Kollaps topology with services a to d and bridges s1 to s4."""
    services = services or "".join(f'<service name="{name}"/>' for name in "abcd")
    bridges = "".join(f'<bridge name="s{k}"/>' for k in range(1, 5))
    path.write_text(
        f'<experiment boot="kollaps:2.0">{head}<services>{services}</services><bridges>{bridges}</bridges>'
        f"<links>{links}</links><dynamic>{schedule}</dynamic></experiment>"
    )
    return Kollaps(path=str(path)).stages(N, Seeds(1))


def link(ends: str, ms: float, up: int, down: int) -> str:
    origin, dest = ends.split()
    return f'<link origin="{origin}" dest="{dest}" latency="{ms}" upload="{up}Mbps" download="{down}Mbps"/>'


ACCESS_LINKS = (
    "".join(link(f"{name} s1", 1, 10, 20) for name in "ab")
    + link("c s2", 2, 30, 40)
    + link("d s2", 2, 50, 60)
)
"""The access links of two stars, which are not yet connected to each other."""


def route_properties(stage: Stage, i: int, j: int) -> tuple[float, float, float, float] | None:
    """Return the latency and the bandwidths from node ``i`` to node ``j``, or None if the link is cut.

    The latency is in ms. The uplink, pairwise and downlink bandwidths follow in Mbit/s.
    """
    if stage.cut[i, j]:
        return None
    model = stage.network
    pair = np.inf if model.pair_bps is None else model.pair_bps[i, j]
    rates = model.uplink_bps[i], pair, model.downlink_bps[j]
    return model.latency_ns[i, j] / 1e6, *(float(rate) / 1e6 for rate in rates)  # type: ignore[return-value]


def test_kollaps_link_rejoins_with_its_old_properties(tmp_path: Path) -> None:
    """In Kollaps, ``schedule_link_leave`` removes one direction and ``schedule_link_join`` restores it."""
    actual = read_stages(
        tmp_path / "flap.xml",
        ACCESS_LINKS + link("s1 s2", 5, 7, 8),
        """<schedule origin="s1" dest="s2" time="1" action="leave"/>
        <schedule origin="s1" dest="s2" time="2" action="join"/>""",
    )
    assert [route_properties(stage, 0, 2) for stage in actual] == [(8, 10, 7, 40), None, (8, 10, 7, 40)]
    assert [route_properties(stage, 2, 0) for stage in actual] == [(8, 30, 8, 20)] * 3


def test_kollaps_link_change_applies_per_direction(tmp_path: Path) -> None:
    """As in Kollaps's ``schedule_link_change``, ``download`` applies to the reverse direction.

    A new latency applies to the reverse direction only if the event also sets ``download``.
    """
    actual = read_stages(
        tmp_path / "rates.xml",
        ACCESS_LINKS + link("s1 s2", 5, 7, 8),
        """<schedule origin="s1" dest="s2" time="1" upload="3Mbps"/>
        <schedule origin="s1" dest="s2" time="2" latency="9"/>
        <schedule origin="s1" dest="s2" time="3" download="4Mbps" latency="6"/>""",
    )
    assert [route_properties(stage, 0, 2) for stage in actual] == [
        (8, 10, 7, 40),
        (8, 10, 3, 40),
        (12, 10, 3, 40),
        (9, 10, 3, 40),
    ]
    assert [route_properties(stage, 2, 0) for stage in actual] == [(8, 30, 8, 20)] * 3 + [(9, 30, 4, 20)]


def test_kollaps_bridge_leaves_and_rejoins(tmp_path: Path) -> None:
    """While the bridge is away, messages take another route. Nodes without another route are cut off."""
    links = (
        ACCESS_LINKS
        + link("s1 s2", 5, 7, 8)
        + link("s1 s3", 1, 9, 9)
        + link("s3 s4", 1, 9, 9)
        + link("s4 s2", 1, 9, 9)
    )
    for gone, to_c in (("s2", None), ("s3", (8, 10, 7, 40))):
        schedule = f'''<schedule name="{gone}" time="1" action="leave"/>
            <schedule name="{gone}" time="2" action="join"/>'''
        actual = read_stages(tmp_path / "bridge.xml", links, schedule)
        assert [route_properties(stage, 0, 2) for stage in actual] == [(8, 10, 7, 40), to_c, (8, 10, 7, 40)]
        assert route_properties(actual[1], 0, 1) == (2, 10, np.inf, 20)


def test_kollaps_routes_minimize_hops_by_default_or_latency_if_set(tmp_path: Path) -> None:
    links = ACCESS_LINKS + link("s1 s2", 50, 7, 8) + link("s1 s3", 1, 9, 9) + link("s3 s2", 1, 9, 9)
    assert route_properties(read_stages(tmp_path / "hop.xml", links)[0], 0, 2) == (53, 10, 7, 40)
    by_latency = '<config><path shortest_path="latency"/></config>'
    assert route_properties(read_stages(tmp_path / "latency.xml", links, head=by_latency)[0], 0, 2) == (
        5,
        10,
        9,
        40,
    )


def test_kollaps_join_does_not_pick_a_disconnected_replica(tmp_path: Path) -> None:
    """As in Kollaps's ``calculate_required_replicas``, a disconnected replica still counts as joined."""
    services = '<service name="a"/><service name="b" reuse="{}"/>'
    schedule = """<schedule name="b" time="0" action="join" amount="2"/>
        <schedule name="b" time="1" action="disconnect"/><schedule name="b" time="2" action="{}"/>
        <schedule name="b" time="3" action="join"/><schedule name="b" time="4" action="reconnect"/>"""
    links = link("a s1", 1, 10, 20) + link("b s1", 1, 10, 20)
    for reuse, between in (("true", "change"), ("false", "leave")):
        path = tmp_path / f"{between}.xml"
        steps = schedule.format(between).replace('<schedule name="b" time="2" action="change"/>', "")
        read_stages(path, links, steps, services=services.format(reuse))
        away = Kollaps(path=str(path)).absences(N)
        gone = [] if between == "change" else [(1, 2.0, None)]
        assert sorted(away) == sorted([(2, 1.0, 4.0), (3, 0.0, 3.0), *gone])


def test_kollaps_replicas_lose_their_link_when_their_bridge_leaves(tmp_path: Path) -> None:
    """The default bandwidth within a region applies only to replicas that no route ever connects."""
    actual = read_stages(
        tmp_path / "region.xml",
        link("a s1", 1, 10, 20) + link("b s1", 1, 10, 20),
        '<schedule name="s1" time="1" action="leave"/>',
        services='<service name="a" replicas="2"/><service name="b" replicas="2"/>',
    )
    assert [route_properties(stage, 0, 1) for stage in actual] == [(2, 10, np.inf, 20), None]


BRIDGED = ACCESS_LINKS + link("s1 s2", 5, 7, 8)


@pytest.mark.parametrize(
    ("links", "schedule", "expected_error"),
    [
        (
            BRIDGED,
            '<schedule origin="s1" dest="s2" time="1" action="crash"/>',
            "the crash event of s1 - s2 at 1 s",
        ),
        (
            BRIDGED,
            '<schedule origin="s1" dest="s2" time="1" action="join"/>',
            "the link s1 - s2 has no latency",
        ),
        (
            BRIDGED,
            '<schedule origin="s1" dest="s3" time="1" latency="3"/>',
            "the change event of s1 - s3 at 1 s",
        ),
        (BRIDGED, '<schedule name="s1" time="1" action="join"/>', "the join event of s1 at 1 s"),
        (BRIDGED, '<schedule name="s1" time="1" action="crash"/>', "the crash event of s1 at 1 s"),
        (BRIDGED, '<schedule name="s9" time="1" action="leave"/>', "s9 is neither a service nor a bridge"),
        (BRIDGED, '<schedule name="a" time="1" action="reconnect"/>', "reconnect event of a at 1 s"),
        (
            BRIDGED,
            '<schedule name="s1" time="3" action="leave"/>'
            '<schedule origin="s1" dest="s2" time="1" latency="3"/>',
            "1 s after one at 3 s",
        ),
        (BRIDGED + link("s2 s1", 5, 7, 8), "", "two links lead from s2 to s1"),
        (BRIDGED.replace(' download="8Mbps"', ""), "", "no route from c to a; add links, or add a download"),
    ],
)
def test_invalid_kollaps_events_and_links_are_refused(
    links: str, schedule: str, expected_error: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        read_stages(tmp_path / "no.xml", links, schedule)


@pytest.mark.parametrize(
    "text",
    ['{"1": {"active": [0], "inactive": [10], "finish_time": 60}}', "phone 1 1402358400000 -6 10000 50000\n"],
)
def test_an_availability_trace_needs_a_time_limit(text: str, tmp_path: Path) -> None:
    path = tmp_path / "phones"
    path.write_text(text)
    with pytest.raises(ConfigError, match=r"repeats until run\.time_limit_s, which is not set"):
        read_timeline(path)


def test_tables_may_name_senders_and_receivers(tmp_path: Path) -> None:
    path = tmp_path / "links.csv"
    path.write_text("from_s,receiver,sender,cut\n0,1,0,true\n")
    assert read_timeline(path).reachable_peers(0, 0) == [2, 3]
    path.write_text("receiver,sender,start,end\n1,0,0,10\n")
    assert read_timeline(path).reachable_peers(0, 0) == [1]
