"""Jobs whose asynchronous server is not evaluated, and nodes that listen although no message can arrive."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from decentral.launch.run_folder.folder import JobFolder
from decentral.mixing import average
from decentral.nodes.fedavg import FedAvg
from decentral.results.analysis.fairness import list_warnings
from tests.support.harness import arm, events, run
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output
from tests.support.shared_executor import processes  # noqa: F401

UNEQUAL = {"time_per_round": 1.0, "slow_nodes": 1, "slow_factor": 3.0}


@dataclass(frozen=True, kw_only=True)
class Undeclared:
    """A node asks the server before it trains. The server only answers."""

    synchronous: ClassVar[bool] = False
    local_steps: int
    crashes: bool = False

    def run(self, node):
        for t in node.rounds():
            if self.crashes and (node.id, t) == (0, 2):
                raise RuntimeError("planted")
            node.send([(node.server, node.control_message(t, np.zeros(1, np.int8)))])
            node.listen()
            node.record(my_lr=node.lr)
            node.train(self.local_steps)

    def run_server(self, server):
        for t in server.rounds():
            for message in server.listen():
                server.send([(message.sender, server.control_message(t, np.zeros(10, np.int8)))])


class Asking(Undeclared):
    evaluates_server: ClassVar[bool] = False


class Evaluated(Undeclared):
    evaluates_server: ClassVar[bool] = True


class Ticking(Asking):
    """The server sends to all nodes twice per second, and never listens."""

    def run_server(self, server):
        for t in server.rounds():
            server.wait(0.5)
            server.send([(j, server.control_message(t, np.zeros(1, np.int8))) for j in range(server.n)])


class Personal(FedAvg):
    evaluates_server: ClassVar[bool] = False


@dataclass(frozen=True, kw_only=True)
class Leader:
    """Node 0 sends in its second round. The others wait for a model, or with ``insists`` only listen once."""

    synchronous: ClassVar[bool] = False
    insists: bool = True

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(2)
            if node.id == 0:
                node.outqueue.put([(j, node.message(t, 0, whole)) for j in node.peers if t == 1])
                continue
            while not (arrived := node.listen()) and self.insists:
                continue
            node.update(average, arrived, whole)


def make_arm(name, settings=None, **tables):
    defaults = {"nodes": 4, "topology": None, "fragments": {"count": 1}, "compute": UNEQUAL}
    return arm(algorithm={"name": f"{__name__}:{name}", "settings": settings or {}}, **defaults | tables)


def run_experiment(name, folder, **tables):
    experiment = {
        "name": "coordinator",
        "nodes": 4,
        "seeds": [1],
        "algorithm": f"{__name__}:{name}",
        "data": "quadratic",
        "train": {"lr": 0.1, "batch": 2, "local_steps": 2},
        "compute": {"time_per_round": 1.0},
        "run": {"max_rounds": 5, "test_after": 1},
    }
    return dc.run(experiment | tables, out=folder, executor="inline", report=False)


@pytest.mark.parametrize(("name", "end_s"), [("Asking", 15.0), ("Ticking", 15.5)])
def test_the_nodes_set_the_rounds_and_the_server_ends_with_them(name, end_s, tmp_path):
    result = run(make_arm(name), tmp_path)
    assert result.column("end", "round") == [[5]] * 4
    assert all(result.column("evaluation", "test_loss"))
    server = events(tmp_path / "server.jsonl")
    assert server[-1]["time_s"] == max(result.column("end", "time_s"))[0] == end_s
    assert not [event for event in server if event["event"] == "evaluation"]


def test_the_server_ends_although_a_node_has_failed(tmp_path):
    settings = make_arm("Ticking", {"crashes": True}, run={"on_node_failure": "continue"})
    with pytest.raises(FileNotFoundError):  # The failed node has no final model.
        run(settings, tmp_path)
    assert [events(JobFolder(tmp_path).node_log(node))[-1]["round"] for node in range(4)] == [2, 5, 5, 5]
    assert events(tmp_path / "server.jsonl")[-1]["reason"] == "done"


def test_a_sampling_server_skips_the_clients_that_have_finished(tmp_path):
    assert run(make_arm("Personal", {"clients": 2}), tmp_path).column("end", "round") == [[5]] * 4


@pytest.mark.slow
def test_the_learning_rate_and_the_traffic_follow_the_nodes(tmp_path):
    train = {"lr": 0.1, "batch": 8, "local_steps": 2, "schedule": {"name": "ExponentialLR", "gamma": 0.9}}
    compute = {"time_per_round": 1.0, "jitter": 0.2}
    logs = run_experiment("Asking", tmp_path, data="digits", train=train, compute=compute).logs
    rounds = logs.rounds
    assert rounds["my_lr"].tolist() == pytest.approx([0.1 * 0.9 ** (2 * t) for t in range(5)] * 4)
    asked_s = (rounds["time_s"] - rounds["train_s"]).to_numpy().round(9)
    for row in rounds.itertuples():  # A request has 1 byte, and the four nodes share answers of 10 bytes.
        assert row.made_bytes == row.round + 10 * (asked_s <= row.time_s).sum() / 4
    assert not logs.server_model_arms


@pytest.mark.slow
@pytest.mark.parametrize(("name", "has_score"), [("Undeclared", False), ("Evaluated", True)])
def test_an_unchanged_server_has_a_score_only_if_the_class_asks_for_it(name, has_score, tmp_path):
    logs = run_experiment(name, tmp_path).logs
    assert logs.complete
    assert len(logs.rounds)
    assert logs.evaluations["score"].notna().any() == has_score
    assert (
        any("evaluates_server: ClassVar[bool] = False" in text for text in list_warnings(logs)) != has_score
    )


def test_a_coordinator_needs_emulated_time():
    with pytest.raises(ConfigError, match=r"run\.clock"):
        compose_job(make_arm("Asking", run={"clock": "wall"}), 1)


@pytest.mark.parametrize(("insists", "rounds"), [(True, 1), (False, 5)])
def test_a_node_ends_only_if_it_listens_in_vain_twice_in_a_row(insists, rounds, tmp_path):
    result = run(make_arm("Leader", {"insists": insists}, compute={"time_per_round": 1.0}), tmp_path)
    assert result.column("end", "round") == [[5], [rounds], [rounds], [rounds]]


@pytest.mark.parametrize("name", ["Asking", "Ticking", "Leader"])
def test_a_resumed_job_gives_the_same_bits(name, tmp_path, monkeypatch):
    assert_resume_is_identical(make_arm(name), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(("name", "settings"), [("Personal", {"clients": 2}), ("Leader", {})])
def test_both_executors_give_the_same_bits(name, settings, processes, tmp_path):  # noqa: F811
    run(make_arm(name, settings), tmp_path / "inline")
    run(make_arm(name, settings), tmp_path / "processes", executor=processes)
    outputs = [read_reproducible_output(JobFolder(tmp_path / name)) for name in ("inline", "processes")]
    assert sorted(map(str, outputs[0])) == sorted(map(str, outputs[1]))
