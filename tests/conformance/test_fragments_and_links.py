"""Custom fragment maps and what a node knows about its links, against calculations on paper."""

import gc
import tracemalloc
from dataclasses import dataclass
from math import inf
from typing import ClassVar

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.study import build_study
from decentral.mixing import Fragmenter, adopt, average, make_aggregating_mixer
from decentral.nodes.fedavg import FedAvg
from decentral.results.analysis.fairness import list_warnings
from decentral.seeding import Seeds
from decentral.topologies.epidemic import Epidemic
from decentral.topologies.regular import Regular
from decentral.topology.graphs import draw_recipients
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import arm, run, run_for_outcome, write_and_load_experiment

MS = 1_000_000
D = 16
LINKS = {"fast_mbps": 0.008, "stragglers": 1, "which": "first", "straggler_factor": 4.0, "sd_mbps": 0.0}
"""Node 0 sends 250 bytes per second, and the other nodes 1000. The latency is 2 ms."""


def broadcast(node, t, fragments, **options):
    ks = range(len(fragments.at(t)))
    node.outqueue.put([(j, node.message(t, k, fragments, **options)) for j in node.peers for k in ks])


def measure(node, self):
    """In each round, enqueue 100 bytes for the next node, then 200 for the other, then 100 for the next."""
    fragments = node.fragments(np.arange(D) % 3)
    for t in node.rounds():
        node.train(1)
        sizes = [(1, 100), (2, 200), (1, 100)]
        node.record(traffic=[[*node.traffic_to(j)] for j in node.peers])
        node.outqueue.replace(
            ((node.id + step) % 3, node.message(t, k, fragments, values=np.zeros(size, np.uint8)))
            for k, (step, size) in enumerate(sizes)
        )
        node.record(arrived=[[m.sender, m.fragment, m.arrived_ns] for m in node.inqueue.take_latest()])


def read_links(node, self):
    for _ in node.rounds():
        node.train(1)
        node.record(link=[str(value) for value in node.link(node.peers[0])])


def send_late(node, self):
    """Node 0 sends its first half in round 0, and its even values in round 1. Both arrive in round 3."""
    fragments = node.fragments(lambda t: np.arange(D) // 8 if t == 0 else (np.arange(D) + 1) % 2)
    for t in node.rounds():
        if node.id == 0 and t < 2:
            node.outqueue.extend([(1, node.message(t, t, fragments, values=np.full(8, t + 1, np.float32)))])
        node.wait(1.0)
        if t == 3:
            node.apply(-node.x)
            node.update(adopt, node.inqueue.take_latest(), fragments)
            node.record(x=node.x.tolist())


def send_twice(node, self):
    fragments = node.fragments(np.arange(D) % 2)
    for t in node.rounds():
        first = node.message(t, 0, fragments)
        node.train(1)
        node.outqueue.put([(j, m) for j in node.peers for m in (first, node.message(t, 1, fragments))])
        node.record(times=[m.time_ns for m in node.inqueue.take_latest()])


def keep_head(node, self):
    fragments = node.fragments(self.fragmenter)

    def mix(x, received):
        head = x[:4].copy()
        x = average(x, received)
        x[:4] = head
        return x

    for t in node.rounds():
        node.train(1)
        broadcast(node, t, fragments)
        before = node.x.copy()
        node.update(mix, node.inqueue.take_latest(), fragments, model_order=self.model_order)
        node.record(changed=np.flatnonzero(node.x != before).tolist())


def watch_memory(node, self):
    fragments = node.fragments(lambda t: node.shared_rng("map", t).permutation(D) % 4)
    for t in node.rounds():
        node.train(1)
        broadcast(node, t, fragments)
        node.update(average, node.inqueue.take_latest(), fragments)
        node.traffic_to(node.peers[0])
        node.link(node.peers[0])
        if node.id == 0 and t in (100, 399):
            gc.collect()
            node.record(memory=tracemalloc.get_traced_memory()[0])


def make_mistake(node, self):
    maps = {
        "length": np.zeros(D - 1, int),
        "floats": np.zeros(D),
        "gap": 2 * (np.arange(D) % 2),
        "disagree": np.roll(np.arange(D) // 8, node.id),
        "robust": lambda t: np.roll(np.arange(D) // 8, t),
        "late size": lambda t: np.arange(D) % 2,
    }
    fragments = node.fragments(maps.get(self.mistake, np.arange(D) % 2))
    mixers = {
        "robust": make_aggregating_mixer(lambda models: models.mean(axis=0)),
        "own size": lambda x, received: 2 * average(x, received),
    }
    for t in node.rounds():
        node.train(1 + node.id)
        broadcast(node, t, fragments, **({"values": np.zeros(3)} if "size" in self.mistake else {}))
        node.update(mixers.get(self.mistake, average), node.inqueue.take_latest(), fragments)
        node.message(t, 2 if self.mistake == "fragment" else 0, fragments)
        node.link({"peer": 3, "self": node.id, "negative": -1}.get(self.mistake, node.peers[0]))
        node.traffic_to(7 if self.mistake == "traffic" else node.peers[0])


@dataclass(frozen=True, kw_only=True)
class Undeclared:
    synchronous: ClassVar[bool] = False
    fragmenter: Fragmenter
    loop: str
    mistake: str = ""
    model_order: bool | None = None

    def run(self, node):
        globals()[self.loop](node, self)


@dataclass(frozen=True, kw_only=True)
class Scripted(Undeclared):
    measures_links: ClassVar[bool] = True


@dataclass(frozen=True, kw_only=True)
class KnowingServer(FedAvg):
    def update_server(self, server, received, kept):
        server.record(mbps=server.link(1).bandwidth_bps / 1e6)
        super().update_server(server, received, kept)


def make_arm(loop, settings=(), links=(), name="Scripted", **tables):
    defaults = {
        "nodes": 3,
        "algorithm": {"name": f"{__name__}:{name}", "settings": {"loop": loop, **dict(settings)}},
        "topology": None,
        "network": {"name": "star", "settings": LINKS | dict(links)},
        "train": {"local_steps": 1},
        "compute": {"time_per_round": 1.0},
        "run": {"max_rounds": 4},
    }
    return arm(**defaults | tables)


def read_recorded(result, node, key):
    return [line[key] for line in result.nodes[node] if key in line]


def test_arrival_times_and_traffic(tmp_path):
    """Node 0 needs 0.4 s and 0.8 s for its first two messages. The next round drops its third message."""
    result = run(make_arm("measure"), tmp_path)
    assert read_recorded(result, 1, "arrived") == [
        [],
        [[0, 0, 1402 * MS], [2, 1, 1302 * MS]],
        [[0, 0, 2602 * MS], [2, 1, 2302 * MS]],
        [[0, 0, 3802 * MS], [2, 1, 3302 * MS]],
    ]
    assert read_recorded(result, 0, "traffic") == [
        [[0, 0, 0, 0], [0, 0, 0, 0]],
        [[1, 100, 0, 0], [0, 0, 0, 0]],
        [[2, 200, 1, 100], [1, 200, 0, 0]],
        [[3, 300, 2, 200], [2, 400, 0, 0]],
    ]
    assert read_recorded(result, 2, "traffic")[-1] == [[6, 600, 0, 0], [3, 600, 0, 0]]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("network", ["star", "real"])
def test_nodes_measure_in_real_time(network, tmp_path):
    settings = make_arm("measure", network={"name": network}, run={"max_rounds": 30, "clock": "wall"})
    settings = settings.model_copy(update={"compute": arm(compute={"time_per_round": 0.02}).compute})
    executor = ClusterExecutor()
    try:
        result = run(settings, tmp_path, executor=executor)
    finally:
        executor.close()
    rounds = [line for node in result.nodes for line in node if line["event"] == "round"]
    assert any(line["arrived"] for line in rounds)
    for line in rounds:
        assert all(at_ns <= line["time_s"] * 1e9 + 1 for _, _, at_ns in line["arrived"])
        assert sum(peer[0] for peer in line["traffic"]) <= line["sent"]
    assert any(peer[0] for line in rounds for peer in line["traffic"])


def test_a_link_follows_the_timeline_up_to_the_current_time(tmp_path):
    timeline = [
        {"from_s": 1.5, "until_s": 2.5, "nodes": [1], "rate_factor": 0.5, "latency_ms": 7.0},
        {"from_s": 3.0, "until_s": 3.5, "nodes": [0], "to": [1], "cut": True},
    ]
    result = run(make_arm("read_links", timeline=timeline), tmp_path)
    links = [[*map(float, link)] for link in read_recorded(result, 1, "link")]
    assert links == [[8000, 2000, 0.002], [4000, 2000, 0.007], [0, 0, 0.002], [8000, 2000, 0.002]]


def test_a_link_follows_moving_nodes(tmp_path):
    """Node 0 moves away from the others at 10 m/s, and leaves their range after 2.5 s."""
    path = tmp_path / "positions.csv"
    path.write_text("time_s,node,x,y\n0,0,0,0\n10,0,100,0\n0,1,0,0\n10,1,0,0\n0,2,0,0\n10,2,0,0\n")
    mobility = {"name": "trace", "settings": {"path": str(path), "range_m": 25.0}}
    settings = make_arm("read_links", mobility=mobility, run={"max_rounds": 4, "time_limit_s": 9.0})
    result = run(settings, tmp_path / "job")
    assert [float(link[0]) for link in read_recorded(result, 1, "link")] == [8000, 8000, 0, 0]


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({"links": {"contention": "both"}}, [2000, 2000, 0.002]),
        ({"network": {"name": "ideal"}}, [inf, inf, 0]),
    ],
)
def test_a_link_has_the_lowest_limit(tables, expected, tmp_path):
    result = run(make_arm("read_links", name="Undeclared", **tables), tmp_path)
    assert [*map(float, read_recorded(result, 1, "link")[0])] == expected


def test_a_late_fragment_has_the_map_of_its_round(tmp_path):
    result = run(make_arm("send_late"), tmp_path)
    assert read_recorded(result, 1, "x") == [[2, 1] * 4 + [2, 0] * 4]


@pytest.mark.slow
@pytest.mark.linux
def test_messages_keep_their_times_between_hosts(tmp_path):
    executor = ClusterExecutor(make_loopback_hosts(3), LocalStarter())
    try:
        result = run(make_arm("send_twice"), tmp_path, executor=executor)
    finally:
        executor.close()
    assert read_recorded(result, 1, "times")[1] == [0, 1000 * MS] * 2


@pytest.mark.parametrize("model_order", [True, None, False])
def test_a_custom_function_gets_the_order_of_the_model_unless_it_declines(model_order, tmp_path):
    result = run(make_arm("keep_head", {"model_order": model_order}), tmp_path)
    assert (read_recorded(result, 1, "changed")[1] == [*range(4, D)]) == (model_order is not False)


EXPERIMENT = f"""
name = "trial"
nodes = 3
seeds = [1]
data = "quadratic"
algorithm = {{ name = "{__name__}:Undeclared", loop = "keep_head" }}
fragments.count = 4
train = {{ lr = 0.05, batch = 2, local_steps = 1 }}
run.max_rounds = 3
"""


def test_the_real_network_refuses_link_before_the_run(tmp_path):
    overrides = "algorithm.loop=read_links", "network=real"
    with pytest.raises(ConfigError, match=r'node\.link is not available with network = "real"'):
        check_with_data(build_study(write_and_load_experiment(tmp_path, EXPERIMENT, *overrides)))


@pytest.mark.slow
def test_the_report_names_the_arms_that_read_their_links(tmp_path):
    experiment = {
        "name": "knowledge",
        "nodes": 3,
        "seeds": [1],
        "data": "quadratic",
        "network": {"name": "star", "fast_mbps": 5},
        "train": {"lr": 0.05, "batch": 2, "local_steps": 1},
        "run": {"max_rounds": 3},
        "arm": [
            {"name": "nodes", "algorithm": {"name": f"{__name__}:Undeclared", "loop": "read_links"}},
            {"name": "server", "algorithm": f"{__name__}:KnowingServer"},
            {"name": "honest", "algorithm": {"name": f"{__name__}:Scripted", "loop": "measure"}},
        ],
    }
    logs = decentral.run(experiment, executor="inline", out=tmp_path, report=False).logs
    assert any(text.startswith('"nodes" and "server" used node.link') for text in list_warnings(logs))
    assert logs.server_rounds["server.mbps"].tolist() == [5] * 3


@pytest.mark.parametrize(
    ("mistake", "cause"),
    [
        ("length", "the fragment map has the shape (15,), but node.x has 16 values"),
        ("floats", "the fragment map has float64 values"),
        ("gap", "number the fragments from 0 to 1"),
        ("disagree", "uses a different fragment map for round 0"),
        ("robust", "got fragments of different maps"),
        ("size", "got 3 values from node"),
        ("own size", "which has 8 parameters"),
        ("late size", "which has 8 parameters"),
        ("fragment", "got fragment 2, but round 0 has fragments 0 to 1"),
        ("peer", "node.link(3), but the peer must be another node from 0 to 2"),
        ("self", "the peer must be another node"),
        ("negative", "node.link(-1)"),
        ("traffic", "node.traffic_to(7)"),
    ],
)
def test_a_mistake_gets_its_cause(mistake, cause, tmp_path):
    assert cause in run_for_outcome(make_arm("make_mistake", {"mistake": mistake}), tmp_path).cause


def test_measuring_needs_the_declaration(tmp_path):
    outcome = run_for_outcome(make_arm("measure", name="Undeclared"), tmp_path)
    assert "measures_links: ClassVar[bool] = True" in outcome.cause


def test_memory_does_not_grow_with_the_rounds(tmp_path):
    """The traffic counters are merged in batches, so the limit is not 0. One map per round would be 1 MB."""
    tracemalloc.start()
    try:
        result = run(make_arm("watch_memory", run={"max_rounds": 400, "test_after": 1000}), tmp_path)
    finally:
        tracemalloc.stop()
    early, late = read_recorded(result, 0, "memory")
    assert late - early < 100_000


def test_recipients_are_drawn_in_proportion_to_their_weights():
    rng = np.random.default_rng(0)
    chosen = draw_recipients(rng, np.array([3, 5, 7, 9]), fragments=20_000, count=1, weights=[1, 0, 3, 4])
    assert [(chosen == j).mean() for j in (3, 5, 7, 9)] == pytest.approx([1 / 8, 0, 3 / 8, 1 / 2], abs=0.01)
    (row,) = draw_recipients(rng, np.arange(3), fragments=1, count=2, weights=[inf, 1, inf])
    assert sorted(row) == [0, 2]


@pytest.mark.parametrize("weights", [None, [1, 1, 1, 1], [1, 0, 3, 4]])
def test_the_first_recipients_of_a_row_are_a_smaller_draw(weights):
    def draw(count):
        rng = np.random.default_rng(0)
        return draw_recipients(
            rng, np.arange(4), fragments=20_000, count=count, weights=weights
        ), rng.random()

    (three, after_three), (two, after_two) = draw(3), draw(2)
    expected = np.array(weights or [1, 1, 1, 1]) / sum(weights or [4])
    assert np.bincount(three[:, 0]) / 20_000 == pytest.approx(expected, abs=0.01)
    assert (three[:, :2] == two).all()
    assert after_three == after_two


@pytest.mark.parametrize("graph", [Regular, Epidemic])
@pytest.mark.parametrize("dynamic", [True, False])
def test_a_graph_has_further_fragments_for_a_custom_map(graph, dynamic):
    one, many = (graph(n=8, seeds=Seeds(1), degree=2, dynamic=dynamic, fragments=count) for count in (1, 40))
    for k in range(40):
        assert one.targets(3, 5, k) == many.targets(3, 5, k)
        assert one.sources(3, 5, k) == many.sources(3, 5, k)
