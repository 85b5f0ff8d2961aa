"""Tests that a job without training needs no data, yet has the timing and traffic of the trained job."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.registry import resolve
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.study import build_study
from decentral.launch.worker.workload import load_workload
from decentral.tasks.images import Cifar10
from decentral.tasks.synthetic import MIN_VECTOR_LENGTH
from tests.support.asynchronous_arms import make_network_arm
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.harness import Result, arm, events, make_algorithm_arm, run

D = 203
"""The number of parameters. It is odd, so that the fragments differ in size."""
QUADRATIC = {"name": "quadratic", "settings": {"d": D}, "partition": {"name": "iid"}}
SLOW = {
    "network": {"name": "star", "settings": {"stragglers": 4, "latency_ms": 0.01}},
    "compute": {"time_per_round": 2e-4, "jitter": 0.2},
    "data": QUADRATIC,
}
GOSSIP = {"run": {"time_limit_s": 1.6e-3}}


def _cases() -> dict[str, Arm]:
    cases: dict[str, Arm] = {}
    for name in ALGORITHMS:
        if resolve("algorithm", name).synchronous:
            cases[name] = make_algorithm_arm(name, **SLOW)
        else:
            cases[name] = make_network_arm(name, **SLOW, **(GOSSIP if name == "gossip" else {}))
    del cases["yoga"], cases["morph"]  # their traffic depends on the trained models
    resampled = {"recipients": 3, "resample": True}
    cases["divshare, a map per round"] = make_network_arm(
        "divshare", resampled, **SLOW, fragments={"count": 4, "map": "per_tensor"}
    )
    cases["mosaic, whole tensors"] = arm(**{**SLOW, "fragments": {"count": 2, "map": "per_layer"}})
    rejoin_event = {"nodes": [0], "until_s": 3e-4, "away": True, "returns_with": "neighbor"}
    cases["divshare, a node that is given a whole model"] = make_network_arm(
        "divshare", **SLOW, timeline=[rejoin_event]
    )
    return cases


def without_training(trained: Arm) -> Arm:
    """Return a copy of the arm with training disabled."""
    return trained.model_copy(update={"train": trained.train.model_copy(update={"mode": "none"})})


def _read_network_log(folder: Path) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in line.items() if key not in ("run", "cpu_s")}
        for line in events(folder / "network.jsonl")
    ]


VARIABLE_FIELDS = (
    *("wall_s", "train_loss", "test_loss", "test_distance", "trained_loss", "trained_distance"),
    *("samples", "model_sha256"),
)
"""Log fields that depend on training or on the machine."""
HEADER_BYTES_FIELD = "total_meta"
"""The log field for header bytes.

For asynchronous nodes, this field depends on how messages are batched, and so on the real timing of training.
"""


def _comparable_logs(result: Result) -> list[list[dict[str, Any]]]:
    synchronous = result.nodes[0][0]["algorithm"] in ("mosaic", "epidemic", "dpsgd")
    ignored_fields = VARIABLE_FIELDS if synchronous else (*VARIABLE_FIELDS, HEADER_BYTES_FIELD)
    return [
        [{key: value for key, value in line.items() if key not in ignored_fields} for line in log[1:]]
        for log in result.nodes
    ]


class TestAgainstTrainedJobs:
    @pytest.mark.exhaustive_repeats
    @pytest.mark.slow
    @pytest.mark.parametrize("name", _cases())
    def test_network_log_and_counters_match_the_trained_job(self, name: str, tmp_path: Path) -> None:
        settings = _cases()[name]
        trained = run(settings, tmp_path / "trained")
        untrained = run(without_training(settings), tmp_path / "bare")
        network = _read_network_log(tmp_path / "trained")
        assert _read_network_log(tmp_path / "bare") == network
        assert _comparable_logs(untrained) == _comparable_logs(trained)
        enqueued = sum(sum(line["made"]) for line in network if line["event"] == "links")
        assert (enqueued > 0) == (name not in ("alone", "centralized"))

    def test_logs_report_distance_and_consensus(self, tmp_path: Path) -> None:
        result = run(without_training(arm(**SLOW)), tmp_path)
        header = result.nodes[3][0]
        assert (header["metric"], header["higher_is_better"]) == ("distance", False)
        assert (header["d"], header["shard"]) == (D, 0)
        assert {loss for losses in result.column("round", "train_loss") for loss in losses} == {None}
        evaluations = [line for line in result.metrics if line["event"] == "evaluation"]
        assert all(line["test_loss"] == line["test_distance"] for line in evaluations)
        consensus = [line["consensus"] for line in evaluations]
        assert consensus[0] == pytest.approx(math.sqrt(MIN_VECTOR_LENGTH * 7 / 8), rel=0.1)
        assert consensus == sorted(consensus, reverse=True)
        assert consensus[-1] < 0.1 * consensus[0]
        # Averaging over a regular graph preserves the mean of the models.
        assert evaluations[-1]["test_distance"] < 1e-5


class TestComposition:
    def test_no_data_is_needed(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        absent = {"name": "cifar10", "settings": {"folder": str(tmp_path / "absent")}}
        partition = {"name": "shards", "settings": {"shards": 5}}
        settings = arm(data={**absent, "partition": partition, "validation": 0.1}, nodes=4)
        settings = settings.model_copy(
            update={
                "evaluate": settings.evaluate.model_copy(update={"split": "validation", "scope": "local"})
            }
        )
        monkeypatch.setattr(Cifar10, "load", None)
        job = compose_job(without_training(settings), 1)
        workload = load_workload(job, {})
        job.training.task.check()
        assert job.world.outline.parameters == 89_834
        assert [shard.size for shard in workload.learning.shards] == [0] * 4
        evaluation = workload.learning.evaluation(2)
        metrics, details = evaluation.evaluate(workload.learning.initial(2), final=True)
        assert details["samples"] == 0
        assert metrics["distance"] > 0

    def test_epoch_without_samples_counts_as_one_step(self) -> None:
        settings = arm(train={"local_steps": None, "full_epochs": 3})
        assert compose_job(without_training(settings), 1).training.local_steps_for(0) == 3

    @pytest.mark.parametrize(
        ("tables", "problem"),
        [
            ({"compute": {"time_per_round": "measured"}}, "compute.time_per_round"),
            ({"run": {"max_rounds": 5, "clock": "wall"}}, "run.clock"),
        ],
    )
    def test_settings_that_need_real_training_are_rejected(
        self, tables: dict[str, Any], problem: str
    ) -> None:
        compose_job(arm(**tables), 1)
        with pytest.raises(ConfigError, match=rf"^{problem} = .*train\.mode"):
            compose_job(without_training(arm(**tables)), 1)

    def test_target_is_ignored_without_training(self) -> None:
        trained = Experiment(name="test", arms=(arm(),), target=0.9)
        untrained = Experiment(name="test", arms=(without_training(arm()),), target=0.9)
        assert [build_study(each).experiment.target for each in (trained, untrained)] == [0.9, None]
