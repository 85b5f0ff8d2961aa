"""The timeline for Perfetto equals a calculation on paper, and follows the trace event format."""

import json
from collections import defaultdict
from dataclasses import dataclass
from itertools import pairwise
from typing import ClassVar

import numpy as np
import pytest
from typer.testing import CliRunner

import decentral as dc
from decentral.launch.cli import app
from decentral.results.reporting import trace

pytestmark = pytest.mark.slow

BASE = {
    "name": "trace",
    "data": {"name": "quadratic"},
    "train": {"lr": 0.1, "batch": 1, "local_steps": 1},
    "compute": {"time_per_round": 1.0},
}


@dataclass(frozen=True, kw_only=True)
class WaitTrainSend:
    """A node waits for 0.5 s, trains for 1 s, and sends 300 bytes, which take 0.3 s and 10 ms of latency."""

    synchronous: ClassVar[bool] = False

    def run(self, node):
        for t in node.rounds():
            node.wait(0.5)
            node.train(1)
            node.inqueue.take_latest()
            node.outqueue.replace([(1 - node.id, node.control_message(t, np.zeros(300, np.uint8)))])


def run(folder, **settings):
    return dc.run(BASE | settings, out=folder, executor="inline", report=False).folder


@pytest.fixture(scope="module")
def paper_run(tmp_path_factory):
    return run(
        tmp_path_factory.mktemp("runs"),
        nodes=2,
        seeds=[1, 2],
        algorithm=f"{__name__}:WaitTrainSend",
        network={"name": "star", "fast_mbps": 0.008, "latency_ms": 5.0, "tcp": False},
        run={"max_rounds": 2, "log_messages": True},
    )


def report(folder, *options):
    return CliRunner().invoke(app, ["report", str(folder), *map(str, options)])


def read_trace(folder, path, *options, category="message"):
    """Write a trace, and check its format. Return the slices by (process, thread), and some arrows."""
    result = report(folder, "--trace", path, *options)
    assert result.exit_code == 0, result.output
    events = json.loads(path.read_bytes())["traceEvents"]
    names = {(e["pid"], e.get("tid")): e["args"]["name"] for e in events if e["name"].endswith("_name")}
    threads, tracks, arrows = defaultdict(list), defaultdict(list), defaultdict(dict)
    for event in (event for event in events if event["ph"] == "X"):
        bar = event["name"], event["ts"], event["ts"] + event["dur"]
        threads[event["pid"], event["tid"]].append(bar)
        tracks[names[event["pid"], None], names[event["pid"], event["tid"]]].append(bar)
    order = {e["args"]["sort_index"]: e["pid"] for e in events if e["name"] == "process_sort_index"}
    assert [names[order[index], None] for index in sorted(order)] == sorted({node for node, _ in tracks})
    for bars in threads.values():
        assert all(first[2] <= second[1] for first, second in pairwise(bars))
    for event in (event for event in events if event["ph"] not in "XM"):
        assert (event["ph"], event.get("bp")) in (("s", None), ("f", "e"))
        (enclosing,) = (bar for bar in threads[event["pid"], event["tid"]] if bar[1] < event["ts"] < bar[2])
        arrows[event["cat"], event["id"]][event["ph"]] = (
            names[event["pid"], None],
            *enclosing[:2],
            event["ts"],
        )
    assert all(ends["s"][3] <= ends["f"][3] for ends in arrows.values())
    pairs = [(ends["s"][:3], ends["f"][:3]) for (kind, _), ends in arrows.items() if kind == category]
    return dict(tracks), sorted(pairs)


def test_the_trace_equals_a_calculation_on_paper(paper_run, tmp_path):
    tracks, arrows = read_trace(paper_run, tmp_path / "trace.json", "--seed", 2)
    assert {track: bars for (node, track), bars in tracks.items() if node == "node 0"} == {
        "waiting": [("node.wait", 0, 500_000), ("node.wait", 1_500_000, 2_000_000)],
        "training": [("round 0", 500_000, 1_500_000), ("round 1", 2_000_000, 3_000_000)],
        "sending": [("to 1", 1_500_000, 1_810_000), ("to 1, in_flight", 3_000_000, 3_000_002)],
        "arrivals": [("from 1", 1_810_000, 1_810_002)],
    }
    assert arrows == [
        (("node 0", "to 1", 1_500_000), ("node 1", "from 0", 1_810_000)),
        (("node 1", "to 0", 1_500_000), ("node 0", "from 1", 1_810_000)),
    ]


@pytest.mark.parametrize("network", [{"name": "star", "fast_mbps": 0.008, "tcp": False}, "ideal"], ids=str)
def test_a_wait_names_its_cause_and_has_an_arrow_from_its_message(network, tmp_path):
    """Node 1 trains for 2 s. On the star, its model of 64 bytes then needs 64 ms, plus 2 ms of latency."""
    timeline = [{"from_s": 0, "nodes": [1], "compute_factor": 2.0}]
    limits = {"max_rounds": 1, "log_messages": True}
    folder = run(
        tmp_path,
        nodes=2,
        algorithm="dpsgd",
        topology="complete",
        network=network,
        timeline=timeline,
        run=limits,
    )
    tracks, arrows = read_trace(folder, tmp_path / "trace.json", category="wait")
    waits = [("waiting for node 1 to send", 1_000_000, 2_000_000)]
    if network != "ideal":
        waits.append(("waiting for the network from node 1", 2_000_000, 2_066_000))
    assert tracks["node 0", "waiting"] == waits
    assert [(start[:2], end) for start, end in arrows] == [(("node 1", "to 0"), ("node 0", *waits[-1][:2]))]


def test_a_period_keeps_the_slices_that_overlap_it_and_whole_arrows(paper_run, tmp_path, monkeypatch):
    path = tmp_path / "trace.json"
    tracks, arrows = read_trace(paper_run, path, "--seed", 1, "--period", 1.6, 1.7)
    assert {track for _, track in tracks} == {"waiting", "sending", "arrivals"}
    assert len(arrows) == 2
    monkeypatch.setattr(trace, "MAX_SLICES", 3)
    assert "from 0 to 0.5 of 3 s; choose another" in report(paper_run, "--trace", path, "--seed", 1).output
    assert (
        max(start for bars in read_trace(paper_run, path, "--seed", 1)[0].values() for _, start, _ in bars)
        == 500_000
    )


def test_a_message_in_flight_lasts_until_the_job_ends(tmp_path):
    network = {"name": "star", "fast_mbps": 0.001, "tcp": False}  # The message needs 2.4 s.
    limits = {"time_limit_s": 2.0, "log_messages": True}
    folder = run(tmp_path, nodes=2, algorithm=f"{__name__}:WaitTrainSend", network=network, run=limits)
    tracks, arrows = read_trace(folder, tmp_path / "trace.json", "--period", 1.8, 1.9)
    assert tracks["node 0", "sending"] == [("to 1, in_flight", 1_500_000, 2_000_000)]
    assert not arrows


@pytest.mark.parametrize("network", ["ideal", "star"])
def test_simultaneous_transfers_a_server_and_an_offline_node(network, tmp_path):
    folder = run(
        tmp_path,
        nodes=4,
        network=network,
        arm=[
            {"name": "FedAvg", "algorithm": "fedavg"},
            {"name": "DivShare", "algorithm": {"name": "divshare", "recipients": 3}, "fragments.count": 4},
        ],
        timeline=[{"from_s": 1.5, "until_s": 2.0, "nodes": [1], "away": True}],
        run={"time_limit_s": 4.0, "log_messages": True},
    )
    messages = dc.read(folder).logs.messages
    for arm in ("DivShare", "FedAvg"):
        tracks, arrows = read_trace(folder, tmp_path / "trace.json", "--arm", arm)
        assert len(arrows) == messages["arrived_s"][messages["arm"] == arm].count() > 10
        assert tracks["node 1", "offline"] == [("offline", 1_500_000, 2_000_000)]
    assert {track for node, track in tracks if node == "server"} == {"waiting", "sending", "arrivals"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "and --seed (1, 2)"),
        (["--seed", 3], "shows one job"),
        (["--seed", 1, "--period", 8, 9], "no events from 8 to 9 s; it ends at 3 s"),
        (["--seed", 1, "--period", 1.2, 1.1], "no events"),
        (["--seed", 1, "--table", "latex"], "writes only the trace"),
        (["--seed", 1], "may be your own file"),
    ],
)
def test_refusals_leave_the_file_unchanged(paper_run, options, message, tmp_path):
    path = tmp_path / "notes.json"
    path.write_text("mine")
    assert message in " ".join(report(paper_run, "--trace", path, *options).output.split())
    assert path.read_text() == "mine"


def test_a_run_without_the_log_is_refused(tmp_path):
    folder = run(tmp_path, nodes=3, algorithm="dpsgd", topology="ring", run={"max_rounds": 1})
    assert "run.log_messages=true" in report(folder, "--trace", tmp_path / "trace.json").output
