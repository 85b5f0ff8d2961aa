"""Tests that every algorithm in ``nodes/`` must pass. New files are discovered automatically.

An algorithm's module provides values for its required settings in ``EXAMPLE``.
"""

from __future__ import annotations

import dataclasses
import importlib
import inspect
from pathlib import Path
from typing import Any, get_type_hints

import numpy as np
import pytest
from pydantic import ValidationError

from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.launch.experiment.registry import init_fields, resolve
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.predict import predict
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.launch.plan.study import build_study, without_training
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.folder import JobFolder
from decentral.messages import Outgoing
from decentral.mixing import average
from decentral.node import Node
from decentral.node.final_average import FinalAverager
from decentral.node.queues import OutQueue
from decentral.nodes.alone import Alone
from tests.support.asynchronous_arms import (
    ROUND_S,
    UNEVEN_COMPUTE,
    assert_messages_conserved,
    initial_models,
    make_network_arm,
    star,
)
from tests.support.builtin_algorithms import ALGORITHMS, NOISE, each_algorithm
from tests.support.harness import Result, arm, make_algorithm_arm, run
from tests.support.resumed_runs import read_reproducible_output

GLOBAL_MEAN_ALGORITHMS = ("localsgd", "diloco", "fedavg")


def get_metric_values(result: Result, key: str) -> list[float]:
    """Return the value of ``key`` at every evaluation of the averaged model."""
    return [line[key] for line in result.metrics if line["event"] == "evaluation"]


@each_algorithm
def test_module_and_class_follow_the_conventions(name: str) -> None:
    module = importlib.import_module(f"decentral.nodes.{name}")
    assert module.__doc__, "add a docstring that names the paper and the algorithm"
    cls = module.ALGORITHM
    assert dataclasses.is_dataclass(cls)
    assert cls.__dataclass_params__.frozen  # type: ignore[attr-defined]
    assert all(field.kw_only for field in dataclasses.fields(cls))
    assert isinstance(cls.synchronous, bool)
    assert not cls.synchronous or getattr(cls, "volume", None) is None, (
        "synchronous algorithms must not define volume"
    )
    assert cls.synchronous or "topology" in init_fields(cls) or cls.volume.__doc__
    assert list(inspect.signature(cls.run).parameters) == ["self", "node"]
    assert get_type_hints(cls.run)["return"] is type(None)
    assert cls.__doc__
    assert cls.run.__doc__


@pytest.mark.slow_repeats
@each_algorithm
def test_run_is_reproducible_and_fully_logged(name: str, tmp_path: Path) -> None:
    """Nodes are evaluated every two nominal rounds of emulated time, unless their model has not changed."""
    config = make_algorithm_arm(name)
    result = run(config, tmp_path / "a")
    run(config, tmp_path / "b")
    assert read_reproducible_output(JobFolder(tmp_path / "a")) == read_reproducible_output(
        JobFolder(tmp_path / "b")
    )
    assert not np.array_equal(result.models, run(config, tmp_path / "c", seed=2).models)

    ends, arrived = assert_messages_conserved(tmp_path / "a")
    assert (arrived > 0) == (name != "alone")
    synchronous = resolve("algorithm", name).synchronous
    if synchronous:
        assert all(end["made"] == end["sent"] for end in ends)
        assert sum(end["received"] for end in ends) == arrived == sum(end["made"] for end in ends)

    waits_s = config.algorithm.settings.get("timeout_s", 0.0)
    for lines in result.nodes:
        assert lines[0]["event"] == "header"
        rounds = [line for line in lines if line["event"] == "round"]
        assert [line["round"] for line in rounds] == [1, 2, 3, 4, 5]
        assert not synchronous or {line["staleness"] for line in rounds} <= {None, 0}
        if name not in ("teleportation", "swarm"):  # Their rounds differ in length.
            ends_s = [k * (1.0 + waits_s) for k in range(1, 6)]
            assert [line["time_s"] for line in rounds] == pytest.approx(ends_s)
        *curve, last = [line for line in lines if line["event"] == "evaluation"]
        assert not any(line["final"] for line in curve)
        evaluation_times_s = [line["time_s"] for line in curve]
        assert evaluation_times_s[0] == 0
        assert set(evaluation_times_s) <= {2.0 * k for k in range(6)}
        assert len(set(evaluation_times_s)) == len(evaluation_times_s) > 1
        assert (last["round"], last["final"]) == (5, True)
    measured = list(
        zip(get_metric_values(result, "time_s"), get_metric_values(result, "models"), strict=True)
    )
    assert measured[:3] == [(0, 8), (2, 8), (4, 8)]
    assert measured[-1][1] == 8


@pytest.mark.slow_repeats
@each_algorithm
def test_equal_models_stay_equal_without_training(name: str, tmp_path: Path) -> None:
    """Equal models stay equal, because each row of a mixing matrix sums to 1.

    An adversary corrupts only the models that it sends. Its own model is unaffected after one round, except
    if it gets the mean of all models back.
    """
    config = make_algorithm_arm(name, train={"lr": 0.0})
    expected = initial_models(config)
    np.testing.assert_allclose(run(config, tmp_path / "honest").models, expected, rtol=1e-5)
    if name in GLOBAL_MEAN_ALGORITHMS:
        return
    attack = {"nodes": [3], "attack": "sign_flip"}
    attacked = make_algorithm_arm(
        name, train={"lr": 0.0}, run={"max_rounds": 1, "test_after": 1}, adversaries=attack
    )
    np.testing.assert_allclose(run(attacked, tmp_path / "flip").models[3], expected[3], rtol=1e-5)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", [name for name in ALGORITHMS if name not in ("topk", "alone")])
def test_models_reach_consensus_without_training(name: str, tmp_path: Path) -> None:
    """The two algorithms that are left out send nothing without training."""
    rounds = {"max_rounds": 30, "test_after": 10, "init": "independent"}
    distances = get_metric_values(
        run(make_algorithm_arm(name, train={"lr": 0.0}, run=rounds), tmp_path), "consensus"
    )
    assert distances[0] > 1e-2
    assert distances[-1] < 1e-2 * distances[0]


@pytest.mark.slow_repeats
@each_algorithm
def test_training_approaches_the_optimum(name: str, tmp_path: Path) -> None:
    config = make_algorithm_arm(name, run={"max_rounds": 60, "test_after": 20}, train={"lr": 0.1})
    distances = get_metric_values(run(config, tmp_path), "test_distance")
    assert distances[-1] < 0.4 * distances[0]


@pytest.mark.exhaustive_repeats
@each_algorithm
def test_only_honest_nodes_are_evaluated_and_traffic_is_unchanged(name: str, tmp_path: Path) -> None:
    """Two nodes send noise. They are not evaluated, and timing and traffic stay the same."""
    baseline = run(make_algorithm_arm(name), tmp_path / "usual")
    run(make_algorithm_arm(name, adversaries={**NOISE, "count": 0}), tmp_path / "none")
    assert read_reproducible_output(JobFolder(tmp_path / "none")) == read_reproducible_output(
        JobFolder(tmp_path / "usual")
    )
    config = make_algorithm_arm(name, adversaries=NOISE)
    if name == "centralized":  # this reference ignores adversaries
        assert run(config, tmp_path / "noise").models.tobytes() == baseline.models.tobytes()
        return
    disturbed, attacked = run(config, tmp_path / "noise"), compose_job(config, 1).world.adversaries
    assert len(attacked) == 2
    for node, lines in enumerate(disturbed.nodes):
        assert lines[0].get("adversary", False) == (node in attacked)
        assert any(line["event"] == "evaluation" for line in lines) == (node not in attacked)
    assert set(get_metric_values(disturbed, "models")) == {6}
    assert (disturbed.models != baseline.models).any() == (name != "alone")
    if name not in ("yoga", "morph"):  # their traffic depends on the models
        for key in ("time_s", "made_bytes", "aggregated"):
            assert disturbed.column("round", key) == baseline.column("round", key)


@pytest.mark.exhaustive_repeats
@each_algorithm
def test_merge_at_end_gives_every_node_the_mean_model(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The merge changes nothing before the end, and costs each node about two models of traffic."""
    limited = {"init": "independent", "max_rounds": None, "time_limit_s": 9 * ROUND_S}
    tables: dict[str, Any] = {"network": star(stragglers=3, latency_ms=0.005), "compute": UNEVEN_COMPUTE}
    last: dict[int, FloatArray] = {}
    merge = FinalAverager.average

    def spy(averager: FinalAverager, *, drop: bool) -> None:
        last[averager._node.id] = averager._model.x.copy()
        merge(averager, drop=drop)

    monkeypatch.setattr(FinalAverager, "average", spy)
    without = run(make_network_arm(name, **tables, run=limited), tmp_path / "a")
    assert not last
    merged = run(make_network_arm(name, **tables, run={**limited, "merge_at_end": True}), tmp_path / "b")
    if name == "centralized":  # there is only one model
        assert (last, merged.models.tobytes()) == ({}, without.models.tobytes())
        return
    before = np.stack([last[node] for node in range(8)])
    mean = before.mean(axis=0, dtype=np.float64).astype(np.float32)
    assert before.std(axis=0).max() > 1e-3 or name == "fedavg"  # its nodes usually have the same model
    assert merged.models.tobytes() == np.tile(mean, (8, 1)).tobytes()
    assert get_metric_values(merged, "consensus")[-1] == 0
    ends, _ = assert_messages_conserved(tmp_path / "b")
    if name in ("adpsgd", "swarm"):  # without the merge, these keep averaging until the job ends
        return
    assert before.tobytes() == without.models.tobytes()
    for end, other in zip(ends[:8], [lines[-1] for lines in without.nodes], strict=True):
        more = end["made_bytes"] - other["made_bytes"]
        assert more == 2 * 4 * mean.size * 7 / 8 or name == "adpsgd_pingpong"  # more pongs
        assert end["time_s"] > other["time_s"]


@pytest.mark.slow_repeats
@each_algorithm
def test_messages_fit_the_receive_buffers(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Batches and shared memory are sized for messages of at most one model plus one weight."""
    sizes, count = {0}, OutQueue.count

    def spy(queue: OutQueue, outgoing: list[Outgoing]) -> None:
        sizes.update(message.values.size for _, message in outgoing)
        count(queue, outgoing)

    monkeypatch.setattr(OutQueue, "count", spy)
    models = run(make_algorithm_arm(name), tmp_path).models
    assert max(sizes) <= models.shape[1] + 1


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("ends", [{"max_rounds": 40}, {"max_rounds": None, "time_limit_s": 81.0}])
@each_algorithm
def test_planned_traffic_matches_emulation_with_uneven_compute(name: str, ends: dict[str, Any]) -> None:
    """Compare the planned number of models enqueued per node and round with an emulation.

    The time limit may cut off the last round of a synchronous algorithm. It is a multiple of the rounds of
    ``epidemic_timeout`` (3 and 9 s), which would otherwise send in a round that it does not finish.
    Superseded pings get no answer, so this test uses a backlog, which sends all pings.
    """
    algorithm_settings = {"queue": "backlog"} if name == "adpsgd_pingpong" else {}
    uneven = {"time_per_round": 2.0, "slow_nodes": 4, "slow_factor": 4.0}
    config = make_algorithm_arm(name, algorithm_settings, compute=uneven, run={"test_after": 20, **ends})
    planned = estimate_traffic(compose_job(config, 1))
    (found,) = predict(
        build_study(without_training(Experiment(name="test", arms=(config,)))).jobs, 40, Progress()
    )
    assert planned is not None
    cut = 1 / found.rounds[0] if resolve("algorithm", name).synchronous and ends["max_rounds"] is None else 0
    queued = found.per_round["made"].bytes / found.job.world.outline.model_bytes
    assert queued == pytest.approx(planned.models + planned.server_models, rel=0.05 + cut)


def test_periodic_traffic_is_unknown_with_measured_compute_time() -> None:
    assert (
        estimate_traffic(compose_job(make_algorithm_arm("gossip", compute={"time_per_round": "measured"}), 1))
        is None
    )


def test_node_that_never_averages_is_evaluated_on_its_current_model(tmp_path: Path) -> None:
    """Local training without communication is a baseline, so it must produce a learning curve too."""
    config = arm(algorithm={"name": "alone"}, topology=None, fragments={"count": 1})
    for lines in run(config, tmp_path).nodes:
        distances = [line["test_distance"] for line in lines if line["event"] == "evaluation"]
        assert distances == sorted(distances, reverse=True)
        assert len(set(distances)) == 4  # at 0, 2 and 4 s, and the final model, which also counts at 6 s


@dataclasses.dataclass(frozen=True, kw_only=True)
class Drawn(Alone):
    """An algorithm that passes numpy scalars to the node, and checks that ``node.x`` is read-only."""

    def run(self, node: Node) -> None:
        """Run the rounds of one node."""
        whole = node.fragments()
        for k in node.rounds():
            node.train(steps=self.local_steps)
            node.outqueue.put([(node.rng("to", k).choice(node.peers), node.message(k, 0, whole))])
            node.update(average, node.inqueue.take_latest(), whole)
            node.record(first=node.x[0], largest=node.x.argmax())
            with pytest.raises(ValueError, match="read-only"):
                node.x[:] = 0
            with pytest.raises(AttributeError):
                node.x = np.zeros(node.d)  # type: ignore[misc]


def test_numpy_scalars_are_accepted_and_the_model_is_read_only(
    tmp_path: Path,
) -> None:
    config = arm(algorithm={"name": f"{__name__}:Drawn"}, topology=None, fragments={"count": 1})
    largest = run(config, tmp_path).column("round", "largest")
    assert {type(value) for values in largest for value in values} == {int}


@pytest.mark.parametrize(("name", "algorithm_settings"), [("sgp", {}), ("dpsgd", {"overlap": True})])
def test_time_limit_rolls_back_only_the_unfinished_round(
    name: str, algorithm_settings: dict[str, Any], tmp_path: Path
) -> None:
    """Four rounds fit into 4.5 s. The algorithms here do further work after their exchange."""
    links = {"name": "ideal", "settings": {"latency_ms": 1.0}}
    limited = make_algorithm_arm(
        name, algorithm_settings, network=links, run={"max_rounds": None, "time_limit_s": 4.5}
    )
    whole = run(
        make_algorithm_arm(name, algorithm_settings, network=links, run={"max_rounds": 4}), tmp_path / "whole"
    )
    assert run(limited, tmp_path / "limited").models.tobytes() == whole.models.tobytes()


def test_the_training_loss_is_the_mean_over_all_steps_of_a_round(tmp_path: Path) -> None:
    """With ``overlap``, the last step is trained separately and must still be included."""
    losses = []
    for overlap in (False, True):
        config = make_algorithm_arm("dpsgd", {"overlap": overlap}, train={"lr": 0.0, "local_steps": 5})
        losses.append(run(config, tmp_path / str(overlap)).column("round", "train_loss"))
    np.testing.assert_allclose(losses[0], losses[1], rtol=1e-5)


def test_epidemic_learning_averages_the_attacked_model(tmp_path: Path) -> None:
    """On a complete graph, seven honest models x and one flipped model -3x average to x / 2."""
    config = make_algorithm_arm(
        "epidemic",
        topology={"name": "complete"},
        train={"lr": 0.0},
        run={"max_rounds": 1, "test_after": 1},
        adversaries={"nodes": [3], "attack": "sign_flip", "scale": 3.0},
    )
    models = np.delete(run(config, tmp_path).models, 3, axis=0)
    np.testing.assert_allclose(models, initial_models(config)[:7] / 2, rtol=1e-5)


def test_adversaries_change_no_prediction_and_are_drawn_by_seed() -> None:
    arms = [arm(name=str(count), adversaries={**NOISE, "count": count}) for count in (0, 2, 3)]
    few, more = (compose_job(each, 1).world.adversaries for each in arms[1:])
    assert few < more != compose_job(arms[2], 2).world.adversaries
    none, *others = predict(
        build_study(without_training(Experiment(name="test", arms=tuple(arms)))).jobs, 5, Progress()
    )
    assert all((each.time_s, each.outcomes) == (none.time_s, none.outcomes) for each in others)


def test_merge_at_end_rejects_settings_that_can_lose_messages() -> None:
    run = {"merge_at_end": True}
    with pytest.raises(ConfigError, match=r"message_loss = 0\.1: run\.merge_at_end = true waits for every"):
        compose_job(make_network_arm("divshare", network=star(message_loss=0.1), run=run), 1)
    with pytest.raises(ConfigError, match=r"timeline\[0\].*run\.merge_at_end = true waits for every"):
        compose_job(
            make_network_arm("divshare", timeline=[{"from_s": 0.1, "nodes": [1], "away": True}], run=run), 1
        )
    with pytest.raises(ValidationError) as refused:
        make_network_arm("divshare", run={**run, "on_node_failure": "continue"})
    assert refused.value.errors()[0]["ctx"]["key"] == "merge_at_end"
