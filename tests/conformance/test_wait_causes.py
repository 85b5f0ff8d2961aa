"""Each wait is split by its causes, and the report finds the node that has held up the others."""

import json
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

import decentral as dc
from decentral.files.wait_fields import WAIT_FIELDS
from decentral.results.analysis.bottlenecks import split_ages
from decentral.results.analysis.holdups import find_holdups, list_waiting_jobs
from decentral.results.plots.time_use import divide_time
from decentral.results.reading.read import read_run
from decentral.results.reporting.report import render_report
from decentral.results.reporting.tables import build_holdup_table
from tests.support.asynchronous_arms import star
from tests.support.dynamic_conditions import ARMS, make_dynamic_arm
from tests.support.harness import arm, run

BYTE_PER_MS = {"fast_mbps": 0.008, "latency_ms": 5.0, "tcp": False}
"""The latency between two nodes is 10 ms. The model has 64 bytes."""


@dataclass(frozen=True, kw_only=True)
class AllCauses:
    """Node 1 trains for 1 s, and sends 200 bytes to node 2 before it sends 100 bytes to node 0.

    Meanwhile, a control message of node 2 interrupts the wait of node 0.
    """

    synchronous: ClassVar[bool] = False

    def run(self, node):
        for t in node.rounds():
            if node.id == 0:
                node.wait(0.1)
                node.listen(until_ns=300_000_000)
                while not any(message.sender == 1 for message in node.listen()):
                    continue
            elif node.id == 2:
                node.wait(0.8)
                node.outqueue.put([(0, node.control_message(t, np.zeros(1, np.int8)))])
                node.train(2)
            else:
                node.train(2)
            if node.id == 1:
                for receiver, size in ((2, 200), (0, 100)):
                    node.outqueue.extend([(receiver, node.control_message(t, np.zeros(size, np.int8)))])
                node.wait(0.5)


@dataclass(frozen=True, kw_only=True)
class Ring:
    """A node exchanges models with two neighbors. Before that, ``chatty`` sends 900 bytes to a far node."""

    synchronous: ClassVar[bool] = True
    chatty: int = -1

    def run(self, node):
        whole = node.fragments()
        neighbors = [(node.id - 1) % node.n, (node.id + 1) % node.n]
        for t in node.rounds():
            node.train(2)
            if node.id == self.chatty:
                node.send([(0, node.control_message(t + 100, np.zeros(900, np.int8)))])
            node.exchange(t, [(j, node.message(t, 0, whole)) for j in neighbors], [(j, 0) for j in neighbors])


def run_experiment(folder, algorithm, **tables):
    experiment = {
        "name": "waits",
        "nodes": 6,
        "seeds": [1],
        "algorithm": algorithm,
        "data": "quadratic",
        "train": {"lr": 0.1, "batch": 2, "local_steps": 2},
        "compute": {"time_per_round": 0.1},
        "network": {"name": "star", **BYTE_PER_MS, "fast_mbps": 0.8, "concurrency": 1},
        "run": {"max_rounds": 30},
    }
    return dc.run(experiment | tables, out=folder, executor="inline", report=False).logs


def test_the_split_equals_a_calculation_on_paper(tmp_path):
    settings = arm(
        nodes=3,
        algorithm={"name": f"{__name__}:AllCauses"},
        topology=None,
        fragments={"count": 1},
        network=star(**BYTE_PER_MS, concurrency=1),
        compute={"time_per_round": 1.0},
        timeline=[{"from_s": 0.5, "until_s": 0.75, "nodes": [0], "away": True}],
        run={"max_rounds": 1},
    )
    (event,) = (event for event in run(settings, tmp_path).nodes[0] if event["event"] == "round")
    assert [
        (cause, start // 10**6, end // 10**6, sender)
        for cause, start, end, sender, _ in event["wait_periods"]
    ] == [
        ("pause", 0, 100, None),
        ("deadline", 100, 300, None),
        ("sender", 300, 500, 1),
        ("offline", 500, 750, None),
        ("sender", 750, 1000, 1),
        ("queue", 1000, 1200, 1),
        ("network", 1200, 1310, 1),
    ]
    parts = {cause: event.get(field, 0) for cause, field in WAIT_FIELDS.items()}
    assert parts == {
        "pause": 0.1,
        "deadline": 0.2,
        "sender": 0.45,
        "offline": 0.25,
        "queue": 0.2,
        "network": 0.11,
        "other": 0,
    }


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", ARMS)
def test_the_parts_add_up_under_changing_conditions(name, tmp_path):
    for log in run(make_dynamic_arm(name), tmp_path).nodes:
        for event in (event for event in log if event["event"] == "round"):
            assert sum(event.get(field, 0) for field in WAIT_FIELDS.values()) == pytest.approx(
                event["wait_s"]
            )


SLOW_PROCESSOR = {"timeline": [{"from_s": 0, "nodes": [3], "compute_factor": 5.0}]}
SLOW_LINK = {"timeline": [{"from_s": 0, "nodes": [3], "rate_factor": 0.002}]}
RING = f"{__name__}:Ring"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "tables", "cause"),
    [
        ("fedavg", SLOW_PROCESSOR, "computing"),
        ("fedavg", SLOW_LINK, "network"),
        ({"name": "fedavg", "clients": 6}, SLOW_PROCESSOR, "computing"),
        ("dpsgd", SLOW_PROCESSOR | {"topology": "ring"}, "computing"),
        ("dpsgd", SLOW_LINK | {"topology": "ring"}, "network"),
        (
            {"name": RING, "chatty": 3},
            {"network": {"name": "star", **BYTE_PER_MS, "concurrency": 1}},
            "queue",
        ),
    ],
)
def test_the_report_finds_the_slow_node_and_its_cause(algorithm, tables, cause, tmp_path):
    logs = run_experiment(tmp_path, algorithm, **tables)
    ((_, (worst, *others)),) = find_holdups(logs, list_waiting_jobs(logs))
    assert (worst.node, worst.cause) == (3, cause)
    assert all(worst.fraction > 2 * other.fraction for other in others)
    assert build_holdup_table(logs).rows[0][2].text.startswith("node 3: ")


@pytest.mark.slow
def test_the_fractions_of_fedavg_equal_a_calculation_on_paper(tmp_path):
    """The network takes no time. Five nodes wait for 0.4 s of each round, and the server for 0.5 s."""
    compute = {"time_per_round": 0.1, "slow_nodes": 1, "slow_factor": 5.0}
    logs = run_experiment(tmp_path, "fedavg", network="ideal", compute=compute)
    ((_, holdups),) = find_holdups(logs, list_waiting_jobs(logs))
    assert [(each.fraction, each.cause) for each in holdups] == [(1.0, "computing")]
    fractions = divide_time(logs)[["training", "sender"]].to_numpy()
    np.testing.assert_allclose(fractions, [[0.2, 0.8], [1, 0]], atol=1e-9)
    assert logs.rounds["wait_network_s"].tolist() == [0] * 6 * 30


@pytest.mark.slow
def test_a_report_of_older_logs_leaves_the_causes_out(tmp_path):
    logs = run_experiment(tmp_path, "fedavg", **SLOW_PROCESSOR)
    assert "Who held up the others" in render_report(logs, [])
    for path in logs.folder.rglob("*.jsonl"):
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        new_fields = {"wait_periods", "ages_control", *WAIT_FIELDS.values()}
        lines = [{key: line[key] for key in line if key not in new_fields} for line in lines]
        path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    older = read_run(logs.folder)
    assert "Who held up the others" not in render_report(older, [])
    assert list(divide_time(older)) == ["training", "waiting", "offline"]
    assert older.rounds["wait_sender_s"].isna().all()


@pytest.mark.slow
def test_models_and_control_messages_have_their_own_ages(tmp_path):
    """Each node of the built-in ``morph`` sends one byte to all others, before it sends its model."""
    network = {"name": "star", **BYTE_PER_MS, "concurrency": 1, "contention": "uplink"}
    logs = run_experiment(tmp_path, "morph", network=network, run={"max_rounds": 12})
    ages = split_ages(logs).set_index("kind")
    assert ages.loc["model", "network_s"] == pytest.approx(0.064 + 0.010)
    assert ages.loc["control", "network_s"] < 0.024 + 0.010
