"""Compare ``fedavg``, ``centralized`` and weighted ``localsgd`` with closed forms and with plain numpy."""

from __future__ import annotations

import json
import re
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.study import build_study
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.worker.workload import load_workload
from decentral.mixing import adopt
from decentral.node import Node
from decentral.nodes.fedavg import FedAvg
from decentral.results.analysis.compare import summarize_jobs
from decentral.results.reading.read import read_run
from decentral.results.reporting.report import render_report
from decentral.results.reporting.setup_facts import list_facts
from tests.support.asynchronous_arms import initial_models, star
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import (
    SilentDisplay,
    events,
    make_algorithm_arm,
    run,
    run_for_outcome,
    write_and_load_experiment,
)
from tests.support.resumed_runs import read_reproducible_output

SIZES = (5, 15, 30, 70)
"""The number of samples of each of the four unequal nodes."""
MODEL_BITS = 16 * 32


def make_unequal_arm(name: str, folder: Path, settings: dict[str, Any] | None = None, **tables: Any) -> Arm:
    """Return an arm with four unequal nodes, each of which takes one full-batch step per round."""
    shards = np.split(np.arange(sum(SIZES)), np.cumsum(SIZES)[:-1])
    path = folder / "shards.json"
    path.write_text(json.dumps([shard.tolist() for shard in shards]), encoding="utf-8")
    defaults = {
        "nodes": len(SIZES),
        "data": {"name": "quadratic", "rows": sum(SIZES), "partition": {"name": "file", "path": str(path)}},
        "train": {"lr": 0.3, "batch": max(SIZES), "local_steps": 1},
    }
    return make_algorithm_arm(name, settings, **{**defaults, **tables})


def descend(config: Arm, optimum: FloatArray | None = None, momentum: float = 0.0) -> FloatArray:
    """Return the model after five steps of gradient descent on the mean loss of all samples, in float64."""
    problem = compose_job(config, 1).training.task.load()
    optimum = problem.optima.mean(axis=0) if optimum is None else optimum
    x, velocity = initial_models(config)[0].astype(np.float64), 0.0
    for _ in range(5):
        velocity = momentum * velocity + 0.3 * problem.matrix @ (x - optimum)
        x = x - velocity
    return np.tile(x, (config.nodes, 1))


@pytest.mark.parametrize(
    ("name", "settings"), [("fedavg", {}), ("centralized", {}), ("localsgd", {"weights": "samples"})]
)
def test_full_batch_steps_on_unequal_nodes_equal_gradient_descent(
    name: str, settings: dict[str, Any], tmp_path: Path
) -> None:
    config = make_unequal_arm(name, tmp_path, settings)
    np.testing.assert_allclose(run(config, tmp_path / "job").models, descend(config), atol=1e-6)


@pytest.mark.parametrize("name", ["fedavg", "localsgd"])
def test_equal_weights_descend_on_the_mean_of_the_nodes_losses(name: str, tmp_path: Path) -> None:
    config = make_unequal_arm(name, tmp_path, {"weights": "equal"})
    shards = np.split(compose_job(config, 1).training.task.load().optima, np.cumsum(SIZES)[:-1])
    expected = descend(config, np.mean([shard.mean(axis=0) for shard in shards], axis=0))
    np.testing.assert_allclose(run(config, tmp_path / "job").models, expected, atol=1e-6)
    assert np.abs(expected - descend(config)).max() > 0.01


@dataclass(frozen=True, kw_only=True)
class FedAvgM(FedAvg):
    """FedAvg with momentum on the server, as a user would write it."""

    def run_server(self, server: Node) -> None:
        """Apply the mean update of the nodes with momentum."""
        full_model, kept = server.fragments(), server.keep(velocity=np.zeros(server.d, np.float32))
        for t in server.rounds():
            received = server.receive(t, [(k, 0) for k in range(server.n)])
            mean = np.average([m.values for m in received], axis=0, weights=[m.age for m in received])
            kept.velocity = 0.5 * kept.velocity + (mean - server.x).astype(np.float32)
            server.apply(kept.velocity)
            server.send([(k, server.message(t, 0, full_model)) for k in range(server.n)])


def test_custom_server_with_momentum_equals_the_heavy_ball_method(tmp_path: Path) -> None:
    config = make_unequal_arm(f"{__name__}:FedAvgM", tmp_path)
    np.testing.assert_allclose(run(config, tmp_path / "job").models, descend(config, momentum=0.5), atol=1e-6)


# The server's link


@pytest.mark.parametrize(
    ("settings", "network", "rates_bps", "latency_s"),
    [
        ({}, {}, (1000, 1000 / 8), 0.2),  # 8 models share the server's uplink
        ({}, {"contention": "both"}, (1000 / 8, 1000 / 8), 0.2),
        ({"server_upload_mbps": 0.004, "server_latency_ms": 30.0}, {}, (1000, 4000 / 8), 0.03),
        (
            {"server_upload_mbps": 1.0, "server_download_mbps": 0.002},
            {"contention": "both"},
            (250, 1000),
            0.2,
        ),
    ],
)
def test_round_time_matches_the_closed_form(
    settings: dict[str, Any],
    network: dict[str, Any],
    rates_bps: tuple[float, float],
    latency_s: float,
    tmp_path: Path,
) -> None:
    """A round is training, an upload and a download. The rates are those that each single transfer gets."""
    links = star(fast_mbps=0.001, latency_ms=100.0, concurrency="all", **network)
    result = run(make_algorithm_arm("fedavg", settings, network=links), tmp_path)
    round_s = 1.0 + sum(MODEL_BITS / bps for bps in rates_bps) + 2 * latency_s
    np.testing.assert_allclose(result.column("round", "time_s"), [round_s * np.arange(1, 6)] * 8, rtol=1e-7)


def test_server_sends_one_model_after_another_by_default(tmp_path: Path) -> None:
    result = run(make_algorithm_arm("fedavg", network=star(fast_mbps=0.001)), tmp_path)
    transfer_s = MODEL_BITS / 1000
    round_s = 1.0 + 9 * transfer_s
    expected = [[t * round_s + 1.0 + (2 + node) * transfer_s for t in range(5)] for node in range(8)]
    np.testing.assert_allclose(result.column("round", "time_s"), expected, rtol=1e-7)


def test_server_is_no_straggler_and_the_nodes_keep_their_conditions(tmp_path: Path) -> None:
    tables: dict[str, Any] = {
        "network": star(stragglers=7, latency_ms=1.0),
        "compute": {"slow_nodes": 3, "jitter": 0.2},
        "adversaries": {"count": 2, "attack": "noise"},
        "timeline": [{"nodes": [1], "from_s": 0.5, "until_s": 2.0, "away": True}],
        "run": {"init": "independent"},
        "train": {"lr": 0.0},
    }
    seen = []
    for name in ("fedavg", "localsgd"):
        result = run(make_algorithm_arm(name, **tables), tmp_path / name)
        log = events(tmp_path / name / "network.jsonl")
        seen.append(
            (
                [(line["node"], line["rate_bps"]) for line in log if line["event"] == "uplink"],
                [[lines[0].get(key) for key in ("shard", "adversary", "away_s")] for lines in result.nodes],
                result.column("round", "train_s"),
                [losses[0] for losses in result.column("round", "train_loss")],
                result.metrics[1]["consensus"],
            )
        )
    assert seen[0] == seen[1]
    log = events(tmp_path / "fedavg" / "network.jsonl")
    assert [line["rate_bps"] for line in log if line["event"] == "server_uplink"] == [60e6]
    assert len([*(tmp_path / "fedavg" / "models").iterdir()]) == 8


def test_server_link_follows_from_a_matrix() -> None:
    world = compose_job(make_algorithm_arm("fedavg", network={"name": "aws10"}), 1).world
    nodes, extended = world.network, world.network_with_server
    for name in ("latency_ns", "pair_bps"):
        matrix, with_server = getattr(nodes, name), getattr(extended, name)
        assert (with_server[:8, :8] == matrix).all()
        assert with_server[:8, 8].tolist() == [np.median(np.delete(matrix[i], i)) for i in range(8)]
        assert with_server[8, :8].tolist() == [np.median(np.delete(matrix[:, i], i)) for i in range(8)]


@pytest.mark.parametrize(
    ("period", "round_s"),
    [
        ({"nodes": [2], "latency_ms": 500.0}, 2.0),
        ({"latency_ms": 250.0}, 1.5),
        ({"nodes": [2], "to": [3], "latency_ms": 500.0}, 1.0),
        ({"nodes": [2], "cut": True, "until_s": 3.0}, 3.0),
        ({"cut": True, "until_s": 3.0}, 3.0),
        ({"rate_mbps": 0.001}, 1.512),  # only the nodes' uplinks change
    ],
)
def test_timeline_changes_the_links_to_the_server(
    period: dict[str, Any], round_s: float, tmp_path: Path
) -> None:
    result = run(make_algorithm_arm("fedavg", timeline=[period], run={"max_rounds": 1}), tmp_path)
    assert result.column("round", "time_s")[2] == [pytest.approx(round_s)]


# Robust aggregation and failures


def median(models: FloatArray) -> FloatArray:
    """Return the coordinate-wise median."""
    return np.median(models, axis=0)


def test_robust_rule_gets_exactly_the_models_of_the_nodes(tmp_path: Path) -> None:
    config = make_algorithm_arm(
        "fedavg",
        mix={"name": f"{__name__}:median"},
        train={"lr": 0.0},
        run={"max_rounds": 1, "init": "independent"},
        adversaries={"nodes": [0], "attack": "sign_flip", "scale": 9.0},
    )
    sent = initial_models(config) * np.array([-9.0, *[1.0] * 7])[:, None]
    np.testing.assert_allclose(run(config, tmp_path).models, [np.median(sent, axis=0)] * 8, atol=1e-6)


@dataclass(frozen=True, kw_only=True)
class Crashing(FedAvg):
    """FedAvg in which the participant ``victim`` fails at the start."""

    victim: int

    def run(self, node: Node) -> None:
        """Run FedAvg, or fail."""
        assert node.id != self.victim, "crash"
        super().run(node)

    def run_server(self, server: Node) -> None:
        """Run the server, or fail."""
        assert server.id != self.victim, "crash"
        super().run_server(server)


def test_job_continues_without_a_node_but_not_without_the_server(tmp_path: Path) -> None:
    name, tolerant = f"{__name__}:Crashing", {"on_node_failure": "continue"}
    config = make_unequal_arm(name, tmp_path, {"victim": 3}, run=tolerant)
    assert [loss.node for loss in run_for_outcome(config, tmp_path / "node").lost] == [3]
    optimum = compose_job(config, 1).training.task.load().optima[: sum(SIZES[:3])].mean(axis=0)
    model = np.load(JobFolder(tmp_path / "node").model(0))
    np.testing.assert_allclose(model, descend(config, optimum)[0], atol=1e-6)
    outcome = run_for_outcome(
        make_unequal_arm(name, tmp_path, {"victim": 4}, run=tolerant), tmp_path / "server"
    )
    assert (outcome.state, outcome.lost) == ("failed", ())


@dataclass(frozen=True, kw_only=True)
class Asynchronous(FedAvg):
    """An algorithm with a server that is not synchronous."""

    synchronous: ClassVar[bool] = False

    def run(self, node: Node) -> None:
        """Adopt the newest model."""
        node.update(adopt, node.inqueue.take_latest(), node.fragments())


NOISE = {"measures": [], "noise": 1.0, "clip_norm": 1.0, "delta": 1e-5}
ADAPTIVE = {"count": 1, "attack": "tests.support.custom_rules:against"}


@pytest.mark.parametrize(
    ("name", "settings", "tables", "message"),
    [
        ("fedavg", {"server_download_mbps": 1.0}, {}, 'set network.contention = "both"'),
        ("fedavg", {"server_latency_ms": 1.0}, {"network": {"name": "real"}}, "has no emulated links"),
        ("fedavg", {}, {"privacy": {}}, "only the server receives these models"),
        ("fedavg", {}, {"privacy": NOISE}, "the weights reveal how many samples"),
        ("localsgd", {"weights": "samples"}, {"privacy": NOISE}, "the weights reveal how many samples"),
        ("fedavg", {}, {"adversaries": ADAPTIVE}, "needs the models of honest nodes"),
        ("centralized", {}, {"run": {"clock": "wall"}}, "needs emulated time"),
        (f"{__name__}:Asynchronous", {}, {"run": {"clock": "wall"}}, "only in emulated time"),
    ],
)
def test_unsupported_settings_are_refused(
    name: str, settings: dict[str, Any], tables: dict[str, Any], message: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        compose_job(make_algorithm_arm(name, settings, **tables), 1)


# Centralized training


@pytest.mark.parametrize(
    ("settings", "train", "batch", "steps"),
    [
        ({}, {}, 16, 2),
        ({"batch": 5}, {}, 5, 2),
        ({}, {"local_steps": None, "full_epochs": 1.0}, 16, 1024 // 16),
        ({"batch": 512}, {"local_steps": None, "full_epochs": 1.0}, 512, 2),
    ],
)
def test_centralized_equals_minibatch_sgd_on_all_samples(
    settings: dict[str, Any], train: dict[str, Any], batch: int, steps: int, tmp_path: Path
) -> None:
    config = make_algorithm_arm("centralized", settings, train=train)
    job = compose_job(config, 1)
    problem, x = job.training.task.load(), initial_models(config)[0].astype(np.float64)
    for t in range(5):
        order = job.world.seeds.rng("node/batch", 8, t).permutation(1024)
        for samples in order[: steps * batch].reshape(steps, batch):
            x -= 0.05 * problem.matrix @ (x - problem.optima[samples].mean(axis=0))
    result = run(config, tmp_path)
    np.testing.assert_allclose(result.models, [x] * 8, atol=1e-5)
    assert result.column("round", "time_s") == [[1.0, 2.0, 3.0, 4.0, 5.0]] * 8


def test_centralized_ignores_the_conditions_of_the_other_arms(tmp_path: Path) -> None:
    conditions: dict[str, Any] = {
        "network": star(fast_mbps=0.001, stragglers=3, message_loss=0.5),
        "compute": {"slow_nodes": 8, "jitter": 0.5},
        "timeline": [{"nodes": [0], "away": True}],
        "adversaries": {"nodes": [1], "attack": "noise"},
        "mix": {"name": f"{__name__}:median"},
        "privacy": NOISE,
    }
    config = make_algorithm_arm("centralized", **conditions)
    run(config, tmp_path / "hard")
    run(make_algorithm_arm("centralized"), tmp_path / "plain")
    hard, plain = (read_reproducible_output(JobFolder(tmp_path / name)) for name in ("hard", "plain"))
    assert hard == plain
    assert compose_job(config, 1).arm.privacy is None, "the report must not claim an epsilon"


@pytest.mark.slow
def test_centralized_model_is_whole_and_evaluated_on_local_test_sets(tmp_path: Path) -> None:
    data = {"name": "digits", "partition": {"name": "dirichlet", "alpha": 0.3}}
    tables: dict[str, Any] = {"nodes": 4, "evaluate": {"scope": "local"}}
    whole = run(make_algorithm_arm("centralized", data=data, **tables), tmp_path / "whole")
    config = make_algorithm_arm("centralized", data={**data, "exchange": "!*bias"}, **tables)
    personal = run(config, tmp_path / "personal")
    np.testing.assert_allclose(np.sort(personal.models), np.sort(whole.models), atol=1e-6)
    learning = load_workload(compose_job(make_algorithm_arm("alone", data=data, **tables), 1), {}).learning
    expected = [learning.evaluation(i).evaluate(whole.models[0], final=True)[0]["loss"] for i in range(4)]
    assert [losses[-1] for losses in whole.column("evaluation", "test_loss")] == pytest.approx(expected)
    assert len(set(expected)) == 4


# Beside other arms

EXPERIMENT = """
name = "baselines"
nodes = 8
seeds = [1, 2]
data = "quadratic"
topology = { name = "regular", degree = 3 }
fragments = { count = 4 }
network = { name = "star", fast_mbps = 0.01, stragglers = 2, sd_mbps = 0.0 }
compute = { time_per_round = "match_comm", recipients = 3 }
train = { lr = 0.05, batch = 2, local_steps = 2 }
run = { max_rounds = 5, test_after = 1 }
[[arm]]
algorithm = "fedavg"
name = "FedAvg"
[[arm]]
algorithm = "centralized"
name = "Centralized"
[[arm]]
algorithm = "mosaic"
name = "Mosaic"
"""


@pytest.mark.parametrize("overrides", [(), ('network={name="aws10"}',)])
def test_with_recipients_baselines_have_the_compute_time_of_the_other_arms(overrides, tmp_path):
    study = build_study(write_and_load_experiment(tmp_path, EXPERIMENT, *overrides))
    times_ns = [job.world.compute.nominal_ns for job in study.jobs]
    assert times_ns == times_ns[-2:] * 3
    assert overrides or times_ns[0] == round(3 * MODEL_BITS / 10_000 * 1e9)
    assert [job.world.compute.nominal_ns for job in build_study(study.experiment).jobs] == times_ns


@pytest.mark.parametrize("name", ["fedavg", "centralized"])
def test_job_with_a_server_stops_at_the_target(name: str, tmp_path: Path) -> None:
    limits = {"max_rounds": 200, "test_after": 2, "stop_at_target": True}
    config = make_algorithm_arm(name, network=star(stragglers=2), run=limits)
    (job,) = build_study(Experiment(name="test", arms=(config,), target=2.0)).jobs
    with closing(InlineExecutor()) as executor, Interruption().installed() as interruption:
        outcome = executor.run(Job(job, JobFolder(tmp_path)), SilentDisplay(), interruption)
    assert outcome.state == "done", outcome.cause
    curve = [line for line in events(tmp_path / "metrics.jsonl") if line["event"] == "evaluation"]
    reached_s = next(line["time_s"] for line in curve if line["test_distance"] <= 2.0)
    assert 0 < reached_s <= curve[-1]["time_s"] < reached_s + 10 < 200
    assert events(tmp_path / "server.jsonl")[-1]["reason"] == "done"


@pytest.mark.slow
def test_report_evaluates_only_the_nodes_and_adds_the_traffic_of_the_server(tmp_path: Path) -> None:
    study = build_study(write_and_load_experiment(tmp_path, EXPERIMENT, "seeds=[1]"))
    entries = []
    for arm in study.experiment.arms:
        run(arm, tmp_path / arm.slug / "seed-1")
        entries.append(
            {"arm": arm.name, "seed": 1, "folder": f"{arm.slug}/seed-1", "state": "done", "lost": []}
        )
    (tmp_path / "resolved.json").write_text(json.dumps(study.experiment.resolved()), encoding="utf-8")
    (tmp_path / "manifest.json").write_text(json.dumps({"state": "done", "jobs": entries}), encoding="utf-8")
    found = read_run(tmp_path)
    assert (found.complete, found.problems) == (True, ())
    for table in (found.rounds, found.evaluations, found.network.uplinks):
        assert table["node"].max() == 7
    assert found.rounds["train_loss"].notna().all()
    summary = summarize_jobs(found)
    assert summary["nodes"].tolist() == [8, 8, 8]
    assert summary["bytes_per_node"].tolist() == [5 * 2 * 64, 0, 5 * 3 * 64]
    assert "differs between arms" not in dict(list_facts(found))["uplinks"]
    page = render_report(found, [])
    assert "the server of FedAvg, which sent 0.00256 MB and received 0.00256 MB per job" in page
    assert "the server of Centralized" not in page


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("name", ["fedavg", "centralized"])
def test_processes_on_two_hosts_and_a_resume_give_the_inline_results(name: str, tmp_path: Path) -> None:
    config = make_algorithm_arm(
        name,
        nodes=3,
        network=star(stragglers=1),
        checkpoint={"every": 5},
        run={"max_rounds": 300, "test_after": 50},
    )
    run(config, tmp_path / "inline")
    folder = JobFolder(tmp_path / "processes")

    def read(job: JobFolder) -> list[str]:
        return sorted(map(str, read_reproducible_output(job)))

    with closing(ClusterExecutor(make_loopback_hosts(2), LocalStarter())) as executor:
        result = run(config, folder.path, executor=executor)
        assert events(folder.server_log)[0]["pid"] not in {lines[0]["pid"] for lines in result.nodes}
        assert read(folder) == read(JobFolder(tmp_path / "inline"))
        checkpoint, problems = find_latest_checkpoint(folder)
        assert checkpoint is not None
        assert not problems
        checkpoint.roll_back()
        assert events(folder.server_log)[-1]["event"] != "end"
        with Interruption().installed() as interruption:
            outcome = executor.run(
                Job(compose_job(config, 1), folder, checkpoint), SilentDisplay(), interruption
            )
    assert outcome.state == "done", outcome.cause
    assert read(folder) == read(JobFolder(tmp_path / "inline"))
