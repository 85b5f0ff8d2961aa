"""Tests of timelines from period tables, bandwidth traces and contact lists, with hand-computed values."""

import gzip
from bisect import bisect_right
from itertools import combinations, pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from decentral.network.intervals import ActiveIntervals
from decentral.network.periods import Period
from decentral.network.timeline import Timeline
from tests.support.asynchronous_arms import star
from tests.support.harness import arm, run

N = 4


def experiment(timeline, limit_s=None, **changes):
    defaults = {
        "nodes": N,
        "algorithm": {"name": "divshare", "settings": {"recipients": 2}},
        "topology": None,
        "network": {"name": "star", "settings": {"fast_mbps": 100.0}},
        "run": {"max_rounds": 5, **({"time_limit_s": limit_s} if limit_s else {})},
    }
    return arm(timeline=timeline, **defaults | changes)


@pytest.fixture
def read(tmp_path):
    def read(text, limit_s=None, **entry):
        (tmp_path / "file").write_bytes(text if isinstance(text, bytes) else text.encode())
        return compose_job(experiment([{"path": str(tmp_path / "file"), **entry}], limit_s), 1).world.timeline

    return read


def conditions_at(timeline, time_s):
    return timeline.conditions(bisect_right(timeline.changes_ns, round(time_s * 1e9)))


def mbps(timeline, time_s, node=0):
    """Return the upload bandwidth of a node, or 0 while all its links are cut."""
    now = conditions_at(timeline, time_s)
    return 0 if np.delete(now.cut[node], node).all() else now.network.uplink_bps[node] / 1e6


def uncut_links(timeline, time_s):
    cut = conditions_at(timeline, time_s).cut
    return [pair for pair in combinations(range(N), 2) if not cut[pair]]


@pytest.mark.parametrize(
    "text",
    [
        "from_s,until_s,nodes,away\n10,60,0 1,true\n",
        "From_s,Until_s,Nodes,Away\n10,60,0 1,TRUE\n",
        'Storm\n\nFrom S,Until S,Nodes,Away,Notes\n10.0,6e1,"0,1",yes,checked\n',
        "start (min);duration (s);node;away\n0,16666666666666666;50;0-1;1\n",
        'from_s,until_s,nodes,away,rate_factor\n10,60,"[0, 1]",true,1.0\n60,70,2,false,1.0\n',
        "from_s,until_s,node,away\n10,60,0.0,true\n10,60,1.0,true\n",
        "From (s),To (s),Client,Away\n10,60,0 1,1.000e+00\n",
        "time,nodes,away\n0,0 1,false\n10,0 1,true\n60,1 0,false\n",
        gzip.compress(b"from_s,until_s,nodes,away\n10,60,0 1,true\n", mtime=0),
    ],
)
def test_table_variants_give_the_same_period(read, text):
    timeline = read(text)
    for node in (0, 1):
        assert timeline.compute_schedule(node).absences == [(10 * 10**9, 60 * 10**9, "own")]
    assert timeline.compute_schedule(2) is None
    assert timeline.compute_schedule(3) is None


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("from_s,until_s,nodes,away\n10,60,0,1,true\n", "line 2 has 5 cells"),
        ("from_s,until_s,nodes,away,cut\n10,60,0,1,true,\n", "line 2 has 6 cells"),
        ("from_s,until_s,nodes,away\n#N/A,60,0,true\n70,80,2,true\n", 'line 2, column "from_s": "#N/A"'),
        ("from_s,until_s,nodes,away\n10,60,#REF!,true\n", 'line 2, column "nodes"'),
        ("from_s,until_s,nodes,away\n10,60,0,true\n70,80,2\n", "line 3 has no value for away"),
        ("from_s;nodes;away\n10;1,0;true\n", "may be one node or two"),
        ("from_s,untill_s,away\n10,60,true\n", '"untill_s" is unknown; did you mean until_s'),
        ("from_s,until_s,noeds,away\n10,60,0,true\n", '"noeds" is unknown; did you mean nodes'),
        ("from_s,until_s,nodes\n10,60,0\n", "none of them describes a change"),
        ("from,to,away\n1,2,true\n", '"from" and "to" could hold'),
        ("zeit,rate_mbps\n0,1\n1,2\n", "has no time column"),
        ("from_s,rate_factor\n0,-1\n", 'line 2, column "rate_factor": -1.0 should be'),
        ("from_s,until_s,cut\n60,10,true\n", "line 2, column until_s = 10.0: the end is not after"),
        ("time,rate_mbps\n0,1\n,2\n", 'line 3, column "time": the cell is empty'),
        ("time,rate (MB/S)\n0,1\n", 'the unit "MB/S" is unknown'),
        ("time,rate\n1700000000000,1\n", "name the unit"),
        (
            "from_s,nodes,rate_factor\n10,0 1,0.5\n20,0,1.0\n",
            "line 3.*line 2 .* partly overlap",
        ),
        ("1.2 0\n0.4 1\n", "line 2, column 1: the time decreases"),
        ("10,60,0,true\n", "line 1 does not name known columns"),
        ("5\n7\n6\n", "line 3: the packet times"),
        ("5\n7\n8\n9.5\n", 'line 4: "9.5" is not a packet time'),
        ("10 CONN 0 1 up\n40 CONN 0 1 dwn\n", 'line 2, column 5: "dwn"'),
        ("40 CONN 0 1 down\n", "line 1, column 5: this link was never up"),
        ("a,b,start,end\n0,1,40,10\n", 'line 2, column "start": the contact starts at 40 s'),
        ("a,b,start,end\n0,7,10,40\n", "2 node IDs, but the experiment has 4"),
        ("0 1 2 3\n", "line 1 does not name known columns"),
        ("t,i,j\n20,0,1\n", "add the columns start and end"),
        ("source,target,start,end,cut\n0,1,10,20,true\n", "either a contact list or"),
        ("from_s,until_s,phone,away\n10,20,1,true\n", '"phone" is unknown; rename it if it means nodes'),
        ("time,id,rate_mbps\n0,0,5\n0,1,50\n", '"id" is unknown; rename it if it means nodes'),
        ("start,bis,nodes,cut\n10,20,1,true\n", '"bis" is unknown; rename it if it means until_s'),
        ("a,b,start_ms,duration\n0,1,10000,5000\n", "name the unit of both"),
        ("# seconds_elapsed rtt_ms\n0 20\n1 30\n", "names other columns or units"),
        ("time,nodes,rate_factor\n0,0 1,0.5\n5,1,0.2\n", "partly overlap"),
        ("1 2 10 40 1 0\n3 3 50 90 1 0\n", "line 2, column 2: node 3 meets itself"),
        ("", "is empty"),
    ],
)
def test_refusals_name_their_cause(read, text, message):
    with pytest.raises(ConfigError, match=message):
        read(text)


@pytest.mark.parametrize(
    "text",
    [
        "0.0\t1.2\n1.0\t0.4\n2.0\t0.0\n3.0\t3.1\n",
        "from_s,rate_mbps\n0,1.2\n1,0.4\n2,0\n3,3.1\n",
        "# Throughput time series\n0 1.2\n1 0.4\n2 0\n3 3.1\n",
        "time,kbps\n0,1200\n1,400\n2,0\n3,3100\n",
        "duration_ms,bandwidth_kbps\n1000,1200\n1000,400\n1000,0\n100000,3100\n",
        "from_s,rate_mbps\n3,3.1\n2,0\n1,0.4\n0,1.2\n",
        "from_s,until_s,rate_mbps\n0,1,1.2\n1,2,0.4\n2,3,0\n3,,3.1\n",
        "Time (ms);Throughput (kbit/s)\n0;1200\n1000;400\n2000;0\n3000;3100\n",
        "timestamp,bandwidth (MB/s)\n1700000000,0.15\n1700000001,0.05\n1700000002,0\n1700000003,0.3875\n",
        "from_s,rate_factor\n0,0.012\n1,0.004\n2,0\n3,0.031\n",
        "time,rate_factor\n0,0.012\n1,0.5\n1,0.004\n2,0\n3,0.031\n",
    ],
)
def test_a_bandwidth_trace_with_an_outage(read, text):
    timeline = read(text)
    assert [mbps(timeline, time_s) for time_s in (0.5, 1.5, 2.5, 3.5, 99)] == pytest.approx(
        [1.2, 0.4, 0, 3.1, 3.1]
    )
    assert [len(uncut_links(timeline, time_s)) for time_s in (1.5, 2.5, 3.5)] == [6, 0, 6]


def test_a_trace_for_some_nodes(read):
    timeline = read("0 1.2\n2 0\n3 3.1\n", nodes=[0, 1], time_factor=10.0)
    assert [mbps(timeline, 10, node) for node in range(N)] == [1.2, 1.2, 100, 100]
    assert uncut_links(timeline, 25) == [(2, 3)]


def test_a_factor_of_one_ends_the_factor_before_it(read):
    timeline = read("from_s,node,rate_factor\n0,0,1.0\n10,0,0.5\n15,1,0.1\n20,0,0.8\n30,0,1.0\n")
    assert [mbps(timeline, time_s) for time_s in (5, 15, 25, 35)] == [100, 50, 80, 100]
    assert mbps(timeline, 35, node=1) == 10


def test_factors_of_periods_without_an_end_multiply_with_a_note(read):
    timeline = read("from_s,rate_factor,loss\n10,0.5,0\n20,0.5,0\n")
    assert [mbps(timeline, time_s) for time_s in (5, 15, 25)] == [100, 50, 25]
    assert any("still applies after line 3" in note for note in timeline.notes)
    assert any('ignored columns: "loss"' in note for note in timeline.notes)


def test_default_values_in_a_row_do_not_end_earlier_periods(read):
    timeline = read("from_s,nodes,rate_factor,compute_factor,cut\n10,0,0.5,1.0,false\n30,0,1.0,2.0,false\n")
    assert mbps(timeline, 35) == 50
    assert any("still applies after line 3" in note for note in timeline.notes)


def test_a_header_alone_changes_nothing(read):
    timeline = read("from_s,until_s,nodes,away\n")
    assert timeline.changes_ns == []
    assert "no data" in timeline.notes[0]


def test_an_empty_cell_keeps_the_earlier_value(read):
    timeline = read("time,rate_mbps,latency_ms\n0,5,\n10,,50\n20,7,\n")
    assert [mbps(timeline, time_s) for time_s in (5, 15, 25)] == [5, 5, 7]
    assert conditions_at(timeline, 25).network.latency_ns[0, 1] == 50_000_000


def test_experiment_file_accepts_zero_bandwidth_and_a_factor_of_one():
    periods = [{"from_s": 2.0, "rate_mbps": 0}, {"from_s": 3.0, "rate_mbps": 3.1}, {"rate_factor": 1.0}]
    timeline = compose_job(experiment(periods), 1).world.timeline
    assert [mbps(timeline, time_s) for time_s in (1, 2.5, 4)] == [100, 0, 3.1]


def test_an_outage_gives_the_results_of_a_cut(tmp_path):
    models = []
    for name, effect in (("cut", {"cut": True}), ("zero", {"rate_mbps": 0.0}), ("none", {"cut": False})):
        timeline = [{"from_s": 0.5, "until_s": 3.0, "nodes": [1], **effect}]
        models.append(run(experiment(timeline, compute={"time_per_round": 1.0}), tmp_path / name).models)
    assert np.array_equal(models[0], models[1])
    assert not np.array_equal(models[0], models[2])


def test_short_mahimahi_trace_gives_its_mean_bandwidth(read):
    """The trace has eight packets of 1,500 bytes in 20 ms."""
    assert mbps(read("# uplink\n0\n0\n3\n7\n7\n12\n15\n20\n"), 1000) == pytest.approx(4.8)


def test_a_mahimahi_trace_carries_its_packets_and_repeats(read):
    """The trace has one packet per ms for a second, a pause of a second, then one packet every 10 ms."""
    packets = [*range(1, 1001), *range(2010, 3001, 10)]
    text = "\n".join(map(str, packets))
    timeline = read(text, limit_s=9.0)
    assert [mbps(timeline, time_s) for time_s in (0.5, 2.5, 3.5, 8.5)] == pytest.approx([12, 1.2, 12, 1.2])
    assert 0 < mbps(timeline, 1.5) < 0.02
    times_s = [0, *(at_ns / 1e9 for at_ns in timeline.changes_ns)]
    megabits = sum(mbps(timeline, begin) * (end - begin) for begin, end in pairwise(times_s))
    assert megabits == pytest.approx(3 * len(packets) * 0.012)
    unlimited = read(text)
    assert mbps(unlimited, 100) == pytest.approx(len(packets) * 0.012 / 3)
    assert "run.time_limit_s" in unlimited.notes[0]


@pytest.mark.parametrize(
    "text",
    [
        "10 CONN 0 1 up\n40 CONN 0 1 down\n50 CONN 2 3 up\n90 CONN 2 3 down\n",
        "10.0 CONN p1 p0 up\n12 C M1 p0 p1 50\n40 CONN p0 p1 down\n90 CONN p2 p3 down\n50 CONN p2 p3 up\n",
        "node_a,node_b,start,end\n0,1,10,40\n2,3,50,90\n",
        "From;To;Start (s);Duration (s)\n2;1;10;30\n3;4;50;40\n",
        "from,to,node1,node2\n10,40,ann,bob\n20,30,ann,bob\n50,90,cy,dee\n",
        "1 2 10 40 1 0\n3 4 50 90 1 0\n1 3 60 60 1 0\n",
        "0 1 10 40\n2 3 50 90\n",
        "10 40 0 1\n50 90 2 3\n",
    ],
)
def test_a_contact_list_gives_links_only_during_contacts(read, text):
    timeline = read(text)
    expected = {9.9: [], 10: [(0, 1)], 39.9: [(0, 1)], 40: [], 50: [(2, 3)], 60: [(2, 3)], 90: [], 1e4: []}
    assert {time_s: uncut_links(timeline, time_s) for time_s in expected} == expected


def test_a_contact_that_never_ends(read):
    assert uncut_links(read("10 CONN 1 3 up\n", time_factor=2.0), 1e6) == [(1, 3)]


def test_only_nodes_in_contact_exchange_models(tmp_path):
    (tmp_path / "contacts").write_text("a,b,start,end\n0,1,0,100\n")
    settings = {"algorithm": {"name": "gossip", "settings": {"period_s": 0.2}}, "fragments": {"count": 1}}
    with_contacts = experiment(
        [{"path": str(tmp_path / "contacts")}], compute={"time_per_round": 1.0}, **settings
    )
    alone = experiment([{"cut": True}], compute={"time_per_round": 1.0}, **settings)
    same = run(with_contacts, tmp_path / "met").models == run(alone, tmp_path / "alone").models
    assert same.all(axis=1).tolist() == [False, False, True, True]


SPANS = st.lists(st.tuples(st.integers(0, 9), st.integers(1, 9)), max_size=8)
VISITS = st.lists(st.integers(0, 20), max_size=10)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(SPANS, VISITS)
def test_active_intervals_equal_a_scan(spans, visits):
    intervals = ActiveIntervals([(start, start + length) for start, length in spans])
    for now in visits:
        before = list(intervals.active)
        unchanged = intervals.move_to(now)
        assert intervals.active == [i for i, (start, size) in enumerate(spans) if start <= now < start + size]
        assert intervals.active[:unchanged] == before[:unchanged]


@pytest.mark.slow
@settings(max_examples=200, derandomize=True, deadline=None)
@given(SPANS, VISITS, st.data())
def test_conditions_in_any_order_equal_a_scan(spans, visits, data):
    network = compose_job(experiment([], network=star()), 1).world.network
    effects = st.sampled_from([{"rate_mbps": 3.0}, {"rate_mbps": 7.0}, {"rate_factor": 0.3}, {"away": True}])
    periods = [
        Period(
            from_s=start,
            until_s=None if length > 6 else start + length,
            nodes=(index % 2,),
            **data.draw(effects),
        )
        for index, (start, length) in enumerate(spans)
    ]
    timeline = Timeline([("timeline", period) for period in periods], network)
    for now in visits:
        bps, away = network.uplink_bps.copy(), set()
        for period in periods:
            if period.from_s <= now < (period.until_s or np.inf):
                (node,) = period.nodes
                bps[node] = (period.rate_mbps * 1e6 if period.rate_mbps else bps[node]) * period.rate_factor
                away |= {node} if period.away else set()
        assert conditions_at(timeline, now).network.uplink_bps.tolist() == bps.tolist()
        assert uncut_links(timeline, now) == [
            pair for pair in combinations(range(N), 2) if away.isdisjoint(pair)
        ]
        pace = timeline.compute_schedule(0)
        assert (0 if pace is None else pace.away_ns(now * 10**9, (now + 1) * 10**9)) == (0 in away) * 10**9


def test_time_factor_scales_contacts_before_the_time_limit_applies(read):
    timeline = read("a,b,start,end\n1,2,10,20\n2,4,30,30\n1,4,38,50\n2,4,40,50\n", 20.0, time_factor=0.5)
    assert [uncut_links(timeline, time_s) for time_s in (4, 5, 10, 20)] == [[], [(0, 1)], [], [(0, 3)]]


def test_contact_lasts_while_any_interface_is_up(read):
    timeline = read("1 CONN 0 1 up wifi\n2 CONN 1 0 up radio\n3 CONN 1 0 down wifi\n4 CONN 0 1 down radio\n")
    assert [uncut_links(timeline, time_s) for time_s in (1, 3, 4)] == [[(0, 1)], [(0, 1)], []]


def test_nodes_of_the_entry_apply_only_to_the_rows_without_nodes(read):
    timeline = read("from_s,until_s,nodes,rate_mbps\n1,2,0,5\n1,2,,7\n", nodes=[2], time_factor=3.0)
    assert [mbps(timeline, 5, node) for node in range(3)] == [5, 100, 7]
    assert timeline.changes_ns == [3 * 10**9, 6 * 10**9]


def test_faster_mahimahi_trace_repeats_until_the_time_limit(read):
    """The trace has 2 packets in its first 100 ms and 1 in the next 200 ms. A packet has 12,000 bits."""
    timeline = read("50\n100\n300\n", 3.0, time_factor=0.5)
    rates = [mbps(timeline, time_s) for time_s in (0, 0.05, 2.85, 2.99, 3)]
    assert rates == pytest.approx([0.24, 0.06, 0.24, 0.06, 0.12])
