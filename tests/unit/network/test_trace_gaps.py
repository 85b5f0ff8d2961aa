"""A bandwidth trace leaves no time and no node unlimited. The expected values are computed by hand."""

import json
from bisect import bisect_right
from pathlib import Path

import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.files.old_settings import Change
from decentral.launch.plan import study
from decentral.launch.plan.study import load_study_file
from decentral.launch.runs.outdated_arms import find_corrections
from decentral.toml_text import format_toml
from tests.support.user_programs import call_in_this_process

EXPERIMENT = """
name = "gaps"
nodes = 3
data = "quadratic"
algorithm = "dpsgd"
topology = "complete"
train = { lr = 0.05, batch = 2, local_steps = 1 }
compute.time_per_round = 0.5
run = { time_limit_s = 8, log_messages = true }
"""
DURATIONS = "duration_ms,bandwidth_kbps\n1000,400\n1000,250\n1000,500\n"
FROM_ONE = "time,rate_mbps\n1,0.4\n2,0.25\n3,0.5\n"
HOLE = "duration_ms,bandwidth_kbps,latency_ms\n2000,400,0\n2000,,0\n2000,500,0\n"
ENDS_IN_OUTAGE = "duration,rate_mbps\n1,4\n2,0\n"
STAR = 'network = { name = "star", fast_mbps = 100 }'
INF = float("inf")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(entries, lines=""):
    """Write an experiment with the timeline ``entries``. A text, or the key ``text``, becomes a file."""
    timeline = [{"text": entry} if isinstance(entry, str) else dict(entry) for entry in entries]
    for number, entry in enumerate(timeline):
        if "text" in entry:
            entry["path"] = f"{number}.csv"
            Path(entry["path"]).write_text(entry.pop("text"), encoding="utf-8")
    Path("e.toml").write_text(f"{EXPERIMENT}timeline = {format_toml(timeline)}\n{lines}", encoding="utf-8")
    return Path("e.toml")


def list_mbps(entries, lines="", sender=0, receiver=1):
    """Return the sender's bandwidth to the receiver at 0.5, 1.5, 2.5, 3.5 and 7 s."""
    timeline = load_study_file(write(entries, lines)).jobs[0].world.timeline
    rates = []
    for time_s in (0.5, 1.5, 2.5, 3.5, 7):
        now = timeline.conditions(bisect_right(timeline.changes_ns, time_s * 1e9))
        pair_bps = INF if now.network.pair_bps is None else now.network.pair_bps[sender, receiver]
        rates.append(0 if now.cut[sender, receiver] else min(now.network.uplink_bps[sender], pair_bps) / 1e6)
    return rates


@pytest.mark.parametrize(
    ("entries", "lines", "expected"),
    [
        ([DURATIONS], "", [0.4, 0.25, 0.5, 0.5, 0.5]),
        ([DURATIONS], STAR, [0.4, 0.25, 0.5, 0.5, 0.5]),
        ([{"text": DURATIONS, "time_factor": 2.0}], "", [0.4, 0.4, 0.25, 0.25, 0.5]),
        ([FROM_ONE], "", [0.4, 0.4, 0.25, 0.5, 0.5]),
        ([FROM_ONE], STAR, [100, 0.4, 0.25, 0.5, 0.5]),
        ([FROM_ONE], 'network = { name = "file", pair_mbps = 9 }', [9, 0.4, 0.25, 0.5, 0.5]),
        (["2 5\n3 6\n"], "", [5, 5, 5, 6, 6]),
        ([HOLE], "", [0.4, 0.4, 0.4, 0.4, 0.5]),
        (["duration,rate_mbps\n1,\n1,4\n1,\n1,6\n1,\n"], "", [4, 4, 4, 6, 6]),
        (["time,rate_mbps\n0,4\n1,\n2,0\n3,6\n"], "", [4, 4, 0, 6, 6]),
        (["time,nodes,rate_mbps\n0,1 2,9\n3,0,6\n2,0,5\n"], "", [5, 5, 5, 6, 6]),
        (["time,nodes,rate_mbps\n1,,9\n2,0,0\n3,0,5\n"], "", [9, 9, 0, 5, 5]),
        (["time,nodes,to,rate_mbps\n2,1,0,5\n0,1,2,9\n"], "", [5, 5, 5, 5, 5]),
        (
            [{"text": FROM_ONE, "nodes": [0]}, {"text": "0 9", "nodes": [1, 2]}],
            "",
            [0.4, 0.4, 0.25, 0.5, 0.5],
        ),
        (["3 7", "1 5\n2 6"], "", [5, 5, 6, 6, 6]),
        # A stated bandwidth takes precedence over a gap, wherever its entry is.
        ([{"rate_mbps": 9}, {"text": FROM_ONE, "nodes": [0]}], "", [9, 0.4, 0.25, 0.5, 0.5]),
        ([{"from_s": 5, "rate_mbps": 9}, DURATIONS], "", [0.4, 0.25, 0.5, 0.5, 9]),
        ([ENDS_IN_OUTAGE, {"from_s": 3, "rate_mbps": 9}], "", [4, 0, 0, 9, 9]),
        # These outages need not become longer.
        (["duration,rate_mbps\n1,4\n7,0\n"], "", [4, 0, 0, 0, 0]),
        (["time,rate_mbps\n1,0\n2,5\n"], STAR, [100, 0, 5, 5, 5]),
        # These are no bandwidth traces.
        (["start,end,rate_mbps\n1,2,5\n"], "", [INF, 5, INF, INF, INF]),
        (["start,duration,nodes,rate_mbps\n1,1,0,5\n"], "", [INF, 5, INF, INF, INF]),
        (["from_s,rate_mbps\n1,5\n"], "", [INF, 5, 5, 5, 5]),
        ([{"from_s": 1, "nodes": [0], "rate_mbps": 5}], "", [INF, 5, 5, 5, 5]),
        (["duration,rate_factor\n1,0.5\n"], STAR, [50, 100, 100, 100, 100]),
    ],
)
def test_the_bandwidth_in_a_gap(entries, lines, expected):
    assert list_mbps(entries, lines) == pytest.approx(expected)


def test_other_columns_end_with_their_duration():
    job = load_study_file(write(["duration,rate_mbps,latency_ms\n1,4,30\n"])).jobs[0]
    networks = [job.world.timeline.conditions(changes).network for changes in (0, 1)]
    assert [(each.uplink_bps[0], each.latency_ns[0, 1]) for each in networks] == [(4e6, 30e6), (4e6, 0)]


@pytest.mark.parametrize(
    ("text", "line", "time"),
    [
        (ENDS_IN_OUTAGE, 3, "after 3 s"),
        ("duration,rate_mbps\n1,0\n2,\n1,\n1,5\n", 2, "from 1 to 4 s"),
        ("time,rate_mbps\n0,5\n1,0\n2,\n4,5\n", 3, "from 2 to 4 s"),
        ("time,rate_mbps\n1,0\n2,5\n", 2, "from 0 to 1 s"),
    ],
)
def test_a_gap_that_would_lengthen_an_outage_is_refused(text, line, time):
    with pytest.raises(ConfigError) as refusal:
        load_study_file(write([text]))
    (problem,) = refusal.value.problems
    assert (problem.key, problem.value) == (f"timeline[0], line {line}, column rate_mbps", "0")
    assert time in problem.cause


@pytest.mark.parametrize(
    ("entries", "nodes"),
    [
        ([{"text": DURATIONS, "nodes": [0]}], "[1, 2]"),
        ([{"text": DURATIONS, "nodes": [0]}, {"text": FROM_ONE, "nodes": [2]}], "[1]"),
        (["time,nodes,rate_mbps\n0,1,5\n0,2,5\n"], "[0]"),
        ([{"text": "1\n2\n3\n", "nodes": [0, 1]}], "[2]"),
        ([{"text": DURATIONS, "nodes": [0, 1]}, {"until_s": 2, "rate_mbps": 5}], "[2]"),
    ],
)
def test_a_node_that_stays_unlimited_is_refused(entries, nodes):
    with pytest.raises(ConfigError) as refusal:
        load_study_file(write(entries))
    assert [(each.key, each.value) for each in refusal.value.problems] == [("timeline.nodes", nodes)]
    load_study_file(write(entries, STAR))


@pytest.mark.parametrize(
    ("entries", "lines", "is_affected"),
    [
        ([DURATIONS], "", True),
        ([FROM_ONE], "", True),
        ([FROM_ONE], STAR, False),
        ([{"rate_mbps": 9}, FROM_ONE], "", False),
        (["time,rate_mbps,latency_ms\n0,5,\n1,,9\n"], "", False),
        (["duration,rate_mbps\n8,5\n"], "", False),
    ],
)
def test_only_stored_arms_with_a_gap_start_again(entries, lines, is_affected):
    planned = load_study_file(write(entries, lines))
    Path("resolved.json").write_text(json.dumps(planned.experiment.resolved() | {"rules": 7}))
    assert [*find_corrections(Path(), planned.jobs).values()] == [[Change.TRACE_GAPS]] * is_affected


@pytest.mark.slow
def test_a_trace_with_gaps_gives_the_run_of_the_complete_trace():
    runs = [
        dc.run(write([text]), out="runs", executor="inline", report=False)
        for text in ("duration,rate_kbps\n1,\n1,40\n1,\n1,20\n", "time,rate_kbps\n0,40\n3,20\n")
    ]
    assert runs[0].logs.messages.equals(runs[1].logs.messages)


@pytest.mark.slow
@pytest.mark.parametrize("entry", [ENDS_IN_OUTAGE, {"text": "0 5", "nodes": [0]}])
def test_a_stored_run_with_a_refused_trace_repeats(entry, tmp_path, monkeypatch):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(study, "check_misleading_settings", lambda arms, jobs: None)
        run = dc.run(write([entry]), out="runs", executor="inline", report=False)
    call_in_this_process(tmp_path, "repeat", run.folder, "--out", "again", "--no-report")
