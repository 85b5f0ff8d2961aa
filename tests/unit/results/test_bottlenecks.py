"""The utilization, the parts of the age and the map of deliveries equal calculations on paper."""

from dataclasses import dataclass
from math import nan
from typing import ClassVar

import numpy as np
import pandas as pd
import pytest

import decentral as dc
from decentral.results.analysis.bottlenecks import UTILIZATION, measure_utilization
from decentral.results.plots.delivery_map import plot_delivery_map
from decentral.results.plots.traffic_figures import plot_utilization
from decentral.results.reading.read import read_run
from decentral.results.reporting.tables import build_age_table, build_utilization_table
from tests.support.hand_made_runs import list_texts, make_network, make_run, make_table
from tests.support.synthetic_run import edit

NEW_FIELDS = ("ages_", "mean_upload", "mean_download", "unfinished_")
SLOW_AND_FAST = {"name": "star", "fast_mbps": 0.008, "stragglers": 1, "straggler_factor": 2.0}
SLOW_AND_FAST |= {"sd_mbps": 0.0, "which": "first", "latency_ms": 0.0, "tcp": False}
LARGE = {"algorithm.size": 10**7, "network.fast_mbps": 8.0, "network.tcp": True, "network.latency_ms": 1.0}
ARMS = {
    "uplinks": {},
    "both": {"network.contention": "both"},
    "headers": {"network.overhead_bytes": 20},
    "setup": {"network.overhead_ms": 20.0},
    "halved": {"timeline": [{"from_s": 2.0, "rate_factor": 0.5}]},
    "aborted": {"network.abort_on_flush": True},
    "unlimited": {"network": {"name": "ideal"}},
    "packets": LARGE,
    "window": {**LARGE, "network.tcp_window_bytes": 14480, "network.latency_ms": 25.0},
}


@dataclass(frozen=True, kw_only=True)
class ThreeMessages:
    """After each training, a node takes its messages and replaces its send queue by three new ones."""

    synchronous: ClassVar[bool] = False
    size: int = 300

    def run(self, node):
        for t in node.rounds():
            node.train(2)
            node.inqueue.take_latest()
            values = np.zeros(self.size, np.uint8)
            messages = [node.control_message(t, values, slot=slot) for slot in (0, 1, 0)]
            node.outqueue.replace([(1 - node.id, message) for message in messages])


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """Run three rounds of 1 s. By default, a message takes 0.6 s from node 0 and 0.3 s from node 1."""
    experiment = {
        "name": "paper",
        "nodes": 2,
        "algorithm": {"name": f"{__name__}:ThreeMessages"},
        "data": {"name": "quadratic"},
        "train": {"lr": 0.05, "batch": 2, "local_steps": 2},
        "network": SLOW_AND_FAST,
        "compute": {"time_per_round": 1.0},
        "run": {"max_rounds": 3},
        "arm": [{"name": name, **settings} for name, settings in ARMS.items()],
    }
    out = tmp_path_factory.mktemp("paper")
    return dc.run(experiment, seeds=[1], out=out, executor="inline", report=False).logs


@pytest.fixture(scope="module")
def stored_run(run):
    """Return the same run without the log fields that version 0.6.0 lacks."""

    def remove_new_fields(event):
        for name in [name for name in event if name.startswith(NEW_FIELDS)]:
            del event[name]

    for log in run.folder.rglob("*.jsonl"):
        edit(log, remove_new_fields)
    return read_run(run.folder)


def list_utilization(run, arm):
    """Return the upload, the download and the blocked time of the first node, and then of the others."""
    table = measure_utilization(run)
    return table.loc[table["arm"] == arm, UTILIZATION].to_numpy().ravel().tolist()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arm", "expected"),
    [
        ("uplinks", [2 / 3, nan, 0, 1.8 / 3, nan, 0]),
        ("both", [2 / 3, 2 / 3, 0, 1 / 3, 1 / 3, 1 / 3]),  # Node 1 can send at half of its bandwidth.
        ("headers", [2 / 3, nan, 0, 6 * 0.32 / 3, nan, 0]),
        ("setup", [(2 - 4 * 0.02) / 3, nan, 4 * 0.02 / 3, 1.8 / 3, nan, 6 * 0.02 / 3]),
        ("halved", [1.5 / 2.5, nan, nan, (0.9 + 0.5) / 2.5, nan, nan]),
        ("aborted", [2 / 3, nan, 0, 1.8 / 3, nan, 0]),
        ("unlimited", []),
    ],
)
def test_utilization_of_flows(run, arm, expected):
    assert list_utilization(run, arm) == pytest.approx(expected, nan_ok=True, abs=1e-6)


@pytest.mark.slow
def test_utilization_of_packets(run):
    """No message is complete. The slow links are full for 2 s, or carry 10 packets per 0.1 s."""
    assert list_utilization(run, "packets") == pytest.approx([2 / 3, 2 / 3, 0, 1 / 3, 1 / 3, 1 / 3], abs=0.03)
    slow = 10 * 1500 * 8 / 0.1 / 4e6 * 2 / 3
    expected = [slow, slow, 2 / 3 - slow, slow / 2, slow / 2, 2 / 3 - slow / 2]
    assert list_utilization(run, "window") == pytest.approx(expected, abs=0.02)


@pytest.mark.slow
def test_utilization_table_shows_the_blocked_time_apart(run):
    rows = [row[1:] for row in list_texts(build_utilization_table(run)) if row[0] == "both"]
    assert rows == [
        ["fast", "0.008 Mbit/s", "1", "33.3", "33.3", "33.3"],
        ["slow", "0.004 Mbit/s", "1", "66.7", "66.7", "0.0"],
    ]


@pytest.mark.slow
def test_age_table_splits_the_mean_age(run):
    """Node 0 takes messages after 0.3 and 0.6 s in the queue, twice. Node 1 after 0, 0.6 and 0.2 s."""
    rows = [row[1:] for row in list_texts(build_age_table(run)) if row[0] == "uplinks"]
    assert rows == [
        ["control", "fast", "slow", "57.1", "1000.0", "450.0", "300.0", "250.0"],
        ["control", "slow", "fast", "42.9", "1333.3", "266.7", "600.0", "466.7"],
    ]


@pytest.mark.slow
def test_stored_runs_leave_out_what_their_logs_lack(stored_run):
    """Each node has three complete messages, which take 1.8 s on the slow links."""
    assert list_utilization(stored_run, "both") == pytest.approx([0.6, 0.6, 0.2 / 3, 0.3, 0.3, 1.1 / 3])
    assert list_utilization(stored_run, "halved") == []
    assert list_utilization(stored_run, "aborted") == pytest.approx([0.6, nan, 0], nan_ok=True, abs=1e-6)
    assert build_age_table(stored_run) is None


def test_nodes_of_one_host_share_its_links():
    """Nodes 0 and 1 share a host. What they send to each other passes no link."""
    rows = [(0, 1, 500), (0, 2, 100), (1, 2, 200), (2, 0, 400)]
    links = make_table(
        "links", "node to made_bytes delivered_bytes", *[(*row, row[2]) for row in rows], made=1
    )
    constants = {"rate_bps": 8000, "downlink_bps": 16000, "time_s": 1, "utilisation": 0.5}
    uplinks = make_table("uplink", "node sent_bytes", (0, 600), (1, 200), (2, 400), **constants)
    headers = {("a", 1): {"contention": "both", "hosts": ["x", "x", "y"]}}
    shared = make_run(network=make_network(headers=headers, uplinks=uplinks, links=links))
    expected = [0.3, 0.2, nan, 0.3, 0.2, nan, 0.4, 0.15, 0.1]
    assert list_utilization(shared, "a") == pytest.approx(expected, nan_ok=True)


def test_a_run_without_network_logs_has_no_figures():
    assert plot_utilization(make_run()) is None
    assert plot_delivery_map(make_run()) is None


def draw_map(bandwidths, deliveries):
    """Return the axes of the map for ``deliveries``, which are (sender, receiver, bytes)."""
    uplinks = make_table("uplink", "node rate_bps", *enumerate(bandwidths))
    links = make_table("links", "node to delivered_bytes", *deliveries)
    return plot_delivery_map(make_run(network=make_network(uplinks=uplinks, links=links))).axes[0]


@pytest.mark.slow
def test_map_has_a_row_per_sender_with_fast_nodes_first():
    axes = draw_map([1e6, 5e6, 5e6], [(0, 1, 1e6), (1, 0, 2e6), (2, 1, 3e6)])
    assert [label.get_text() for label in axes.get_yticklabels()] == ["1", "2", "0"]
    expected = [[nan, 0, 2], [3, nan, 0], [1, 0, nan]]
    np.testing.assert_array_equal(axes.images[0].get_array().filled(nan), expected)


@pytest.mark.slow
def test_color_scale_of_the_map_equals_that_of_matplotlib():
    axes = draw_map([1e6, 5e6, 5e6], [(0, 1, 1e6), (1, 0, 2e6), (2, 1, 3e6)])
    (image,) = axes.images
    (scale,) = image.colorbar.ax.images
    assert not axes.figure.findobj(lambda artist: artist.get_rasterized())
    assert scale.origin == "lower"
    assert tuple(scale.get_extent()) == (0, 1, 0, 3)
    plain = axes.figure.colorbar(image, ax=axes)
    assert scale.axes.get_ylim() == plain.ax.get_ylim()
    np.testing.assert_array_equal(scale.get_array(), plain.solids.to_rgba(plain.solids.get_array()))


@pytest.mark.slow
def test_map_groups_many_nodes_within_their_class():
    """Each fast node delivers 2 MB to every node, and each slow node 1 MB."""
    is_slow = pd.Series(range(130)) % 13 == 0
    deliveries = [(i, j, 1e6 if is_slow[i] else 2e6) for i in range(130) for j in range(130) if i != j]
    cells = draw_map(np.where(is_slow, 1e6, 5e6), deliveries).images[0].get_array()
    assert cells.shape == (40 + 4, 40 + 4)
    assert set(cells[:40].compressed()) == {2}
    assert set(cells[40:].compressed()) == {1}
