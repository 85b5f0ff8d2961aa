"""Arms that are ranked by their server's model equal plain PyTorch loops, in their models and results."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.results.analysis.compare import summarize_jobs
from decentral.results.analysis.target_times import traffic_to_target
from decentral.results.reporting.headline import summarize_for_terminal
from tests.differential import plain_methods as plain
from tests.differential import plain_servers as reference
from tests.differential.test_examples import TASK, TOLERANCE, resume_arms, run_arms
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CUSTOM = """
from dataclasses import dataclass

from decentral.mixing import adopt
from decentral.nodes.fedavg import FedAvg
from fedbuff import FedBuff


@dataclass(frozen=True, kw_only=True)
class TakeTurns(FedAvg):
    evaluates_server = True
    clients: int = 1  # A subclass's own field must not turn on the built-in sampling.

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            if t % node.n == node.id:
                node.update(adopt, node.receive(t, [(node.server, 0)]), whole)
                node.send([(node.server, node.model_message(t, node.local_update(steps=self.local_steps)))])

    def run_server(self, server):
        for t in server.rounds():
            k = t % server.n
            server.apply(server.exchange(t, [(k, server.model_message(t, server.x))], [(k, 0)])[0].values)


class Unevaluated(TakeTurns):
    evaluates_server = False


class SendsTwice(FedBuff):
    def run(self, node):
        node.train(steps=1)
        node.send([(node.server, node.model_message(0, node.x))] * 2)


def mean(models, f):
    return sum(models) / len(models)


class Crashing(FedAvg):
    def check(self, n):
        pass

    def run(self, node):
        if node.id == 0 and node.num_samples == 8:  # The trial run has no such node.
            node.listen()
            raise ValueError("crash")
        super().run(node)
"""
NORMALIZED_TASK = """
import torch
from torch import nn

from decentral import task

data = torch.linspace(-1, 1, 192).reshape(48, 1, 4), torch.arange(48) % 2
TASK = task(
    model=lambda: nn.Sequential(nn.BatchNorm1d(1), nn.Flatten(), nn.Linear(4, 2)), train=data, test=data
)
"""
SPEEDS = [{"from_s": 0, "nodes": [k], "compute_factor": s} for k, s in enumerate(reference.DURATIONS_S) if k]
OFFLINE = {"from_s": 0, "until_s": 4.0, "nodes": [0, 1], "away": True}
SAMPLED = {"name": "fedavg", "clients": 3}
FEDBUFF: dict[str, Any] = {"concurrency": 4, "buffer": 2, "server_lr": 0.8}
ARMS: list[dict[str, Any]] = [
    {"name": "sampled", "algorithm": SAMPLED, "timeline": SPEEDS},
    {"name": "deadline", "algorithm": SAMPLED | {"deadline_s": 1.5}, "timeline": [*SPEEDS, OFFLINE]},
    {"name": "fedbuff", "algorithm": {"name": "fedbuff:FedBuff", **FEDBUFF}, "timeline": SPEEDS},
    {"name": "turns", "algorithm": "custom_server:TakeTurns", "timeline": SPEEDS},
]
REFERENCES = {
    "sampled": partial(reference.fedavg, 3),
    "deadline": partial(reference.fedavg, 3, 1.5, 4.0),
    "fedbuff": partial(reference.fedbuff, **FEDBUFF),
    "turns": partial(reference.take_turns),
}
TARGET = 0.42
RUN = {"max_rounds": plain.ROUNDS, "test_every_s": 0.97}
BYTES_PER_MESSAGE_AND_NODE = plain.INITIAL.nbytes / plain.NODES
run_servers = partial(run_arms, run=RUN, target=TARGET)


def select(table: Any, arm: str) -> Any:
    return table[table["arm"] == arm]


def read_results(run: Any) -> Any:
    models = {arm: {k: x.tobytes() for k, x in run.models(arm, plain.SEED).items()} for arm in REFERENCES}
    return models, run.scores[["arm", "node", "round", "time_s", "loss", "sent_bytes"]].values.tolist()


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("servers")
    (folder / "small_task.py").write_text(TASK, encoding="utf-8")
    (folder / "custom_server.py").write_text(CUSTOM, encoding="utf-8")
    np.savez(folder / "arrays.npz", inputs=plain.INPUTS, labels=plain.LABELS, initial=plain.INITIAL)
    (folder / "shards.json").write_text(json.dumps([shard.tolist() for shard in plain.SHARDS]))
    shutil.copy(ROOT / "examples/fedbuff/fedbuff.py", folder)
    return folder


@pytest.fixture(scope="module")
def inline(folder: Path) -> Any:
    return run_servers(folder, ARMS, "inline")


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("arm", REFERENCES)
def test_final_model_and_table_equal_the_reference(inline: Any, arm: str) -> None:
    last = REFERENCES[arm]()[-1]
    np.testing.assert_allclose(inline.models(arm, plain.SEED)[plain.NODES], last.x, atol=TOLERANCE)
    row = select(summarize_jobs(inline.logs), arm).iloc[0]
    assert row["node_avg"] == row["avg_model"] == pytest.approx(reference.evaluate(last.x)[1])
    assert [row["rounds"], row["time_s"]] == pytest.approx([plain.ROUNDS, last.time_s])


def test_fedbuff_differs_from_a_reference_that_ignores_staleness(inline: Any) -> None:
    unweighted = reference.fedbuff(**FEDBUFF, exponent=0)[-1].x
    assert np.abs(inline.models("fedbuff", plain.SEED)[plain.NODES] - unweighted).max() > 100 * TOLERANCE


@pytest.mark.parametrize("arm", REFERENCES)
def test_curves_and_costs_to_the_target_equal_the_reference(inline: Any, arm: str) -> None:
    history = REFERENCES[arm]()
    reached = []
    for row in select(inline.logs.evaluations, arm).query("instant").sort_values("time_s").itertuples():
        t = sum(each.time_s <= row.time_s for each in history) - 1
        loss, accuracy = reference.evaluate(history[t].x)
        sent = (history[t].uploads + history[t].downloads) * BYTES_PER_MESSAGE_AND_NODE
        assert [row.round, row.test_loss, row.total_bytes] == pytest.approx([t, loss, sent], abs=TOLERANCE)
        if accuracy >= TARGET:
            reached.append([row.time_s, sent])
    costs = select(traffic_to_target(inline.logs, TARGET), arm).iloc[0]
    assert [costs["time_s"], costs["bytes"]] == pytest.approx(reached[0])


def test_only_sampled_clients_compute_and_communicate(inline: Any) -> None:
    logs = inline.logs
    assert select(logs.rounds, "sampled").groupby("round").size().to_dict() == dict.fromkeys(range(1, 9), 3)
    total = 3 * plain.ROUNDS * plain.INITIAL.nbytes
    assert select(logs.ends, "sampled")["total_bytes"].sum() == pytest.approx(2 * total)
    assert select(logs.network.servers, "sampled")["sent_bytes"].sum() == total
    assert select(logs.server_rounds, "deadline")["server.late"].sum() > 0


def test_table_names_the_servers_model(inline: Any) -> None:
    _, rows, text = summarize_for_terminal(inline.logs)
    assert {row[-1] for row in rows} == {"yes; server's model"}
    assert "describe the server's model" in text
    assert "outdated" not in text
    assert not inline.logs.problems


def test_an_algorithm_can_choose_its_outdated_clients(folder: Path) -> None:
    run = run_servers(folder, [{"name": "stale", "algorithm": "custom_server:Unevaluated"}], "inline")
    assert "server's model" not in summarize_for_terminal(run.logs)[2]
    assert sorted(run.models("stale", plain.SEED)) == [*range(plain.NODES)]


def test_failed_client_is_neither_awaited_nor_sampled_again(folder: Path) -> None:
    arm = {"name": "crash", "algorithm": {"name": "custom_server:Crashing", "clients": 6}}
    run = run_servers(folder, [arm], "inline", run={"max_rounds": 2, "on_node_failure": "continue"})
    assert run.logs.server_rounds[["server.sampled", "server.late"]].values.tolist() == [[6, 1], [5, 0]]


def test_jobs_stop_when_the_servers_model_meets_the_target(folder: Path, inline: Any) -> None:
    run = run_servers(folder, ARMS, "inline", run=RUN | {"max_rounds": 99, "stop_at_target": True})
    expected = traffic_to_target(inline.logs, TARGET)
    assert [job.stopped_s for job in run.logs.jobs] == expected["time_s"].tolist()
    assert traffic_to_target(run.logs, TARGET)["bytes"].tolist() == expected["bytes"].tolist()
    assert not inline.logs.stopped_jobs


def test_server_continues_without_offline_clients_and_waits_if_all_are_offline(folder: Path) -> None:
    timeline = [{"from_s": 0.5, "nodes": [0], "away": True}, {"from_s": 3.0, "until_s": 7.0, "away": True}]
    algorithm = {"name": "fedavg", "deadline_s": 1.5}
    arm = {"name": "churn", "algorithm": algorithm, "timeline": timeline}
    rounds = run_servers(folder, [arm], "inline", run={"time_limit_s": 9}).logs.server_rounds
    expected = [[1.5, 6, 1], [2.5, 5, 0], [4.0, 5, 5], [8.5, 5, 0]]
    assert rounds[["time_s", "server.sampled", "server.late"]].values.tolist() == expected


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"algorithm": SAMPLED | {"clients": 7}}, "only 6 nodes"),
        ({"algorithm": {"name": "custom_server:TakeTurns", "deadline_s": 2.0}}, "replaces run"),
        ({"algorithm": {"name": "custom_server:SendsTwice", **FEDBUFF}}, "second would replace the first"),
        ({"mix": {"name": "custom_server:mean", "f": 2}}, "3 models to aggregate"),
        ({"evaluate.scope": "local"}, "no local test set"),
        ({"evaluate.after": "training"}, "does not train"),
        ({"run.merge_at_end": True}, "does not change that model"),
        ({"network": {"name": "star", "fast_mbps": 1.0, "message_loss": 0.1}}, "does not resend"),
        ({"timeline": [OFFLINE | {"returns_with": "fresh"}]}, "always trains the model"),
        ({"timeline": [{"from_s": 1, "nodes": [0], "away": True}]}, "wait forever"),
    ],
)
def test_unsupported_settings_are_refused(folder: Path, tables: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        run_servers(folder, [{"name": "refused", "algorithm": SAMPLED, **tables}], "inline")


def test_counter_of_batch_norm_is_no_personal_layer(folder: Path) -> None:
    (folder / "normalized_task.py").write_text(NORMALIZED_TASK, encoding="utf-8")
    arm = {"name": "normalized", "algorithm": SAMPLED}
    run = run_servers(folder, [arm], "inline", data={"name": "normalized_task:TASK"})
    assert run.logs.complete


@pytest.mark.linux
def test_processes_give_the_same_bits(folder: Path, inline: Any) -> None:
    assert read_results(run_servers(folder, ARMS, "processes")) == read_results(inline)


def test_resumed_jobs_give_the_same_bits(folder: Path, inline: Any) -> None:
    run = run_servers(folder, ARMS, "inline", checkpoint={"every": 3})
    assert read_results(resume_arms(run.folder, REFERENCES)) == read_results(inline)
