"""Top-K, CHOCO-SGD and JWINS do not send values whose change is zero."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_trial, make_trial_job
from decentral.tasks.synthetic import LoadedQuadratic, QuadraticLearner
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import Result, arm, make_algorithm_arm, run
from tests.support.resumed_runs import assert_resume_is_identical

D, TRAINED = 256, 32
DATA = {"name": "quadratic", "settings": {"d": D}, "partition": {"name": "iid"}}
SHARES = {"topk": {"share": 0.5}, "choco": {"share": 0.5}, "jwins": {"shares": [0.5]}}
HALF_BYTES = 4 * (D // 2 + 12)
"""The size of a message with half of the values. Their positions take 3 bits each, or 12 words."""


def make_arm(name: str, rounds: int, **tables: Any) -> Arm:
    limits = {"max_rounds": rounds, "init": "independent"}
    return make_algorithm_arm(name, SHARES[name], nodes=4, data=DATA, run=limits, **tables)


def get_initial_models(settings: Arm) -> np.ndarray:
    seeds, task = compose_job(settings, 1).training.seeds, compose_job(settings, 1).training.task.load()
    return np.stack([task.initial(seeds.integer("model", node)) for node in range(settings.nodes)])


def get_message_sizes(result: Result) -> set[float]:
    return {lines[-1]["made_bytes"] / lines[-1]["made"] for lines in result.nodes}


@pytest.fixture
def frozen_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let training change only the last ``TRAINED`` parameters."""
    original = QuadraticLearner.train

    def train(self: QuadraticLearner, *arguments: Any) -> float:
        frozen = self.x[:-TRAINED].copy()
        loss = original(self, *arguments)
        self.x[:-TRAINED] = frozen
        return loss

    monkeypatch.setattr(QuadraticLearner, "train", train)


@pytest.mark.usefixtures("frozen_start")
@pytest.mark.parametrize(
    ("name", "rounds", "untouched"), [("topk", 5, slice(-TRAINED)), ("jwins", 5, slice(64, 128))]
)
def test_frozen_parameters_are_not_averaged(name: str, rounds: int, untouched: slice, tmp_path: Path) -> None:
    """Wavelets reach up to 46 values beyond a change, and wrap around the end of the vector."""
    settings = make_arm(name, rounds)
    result, initial = run(settings, tmp_path), get_initial_models(settings)
    np.testing.assert_allclose(result.models[:, untouched], initial[:, untouched], atol=1e-5)
    assert result.models[:, -TRAINED:].std(axis=0).mean() < 0.2 * initial.std(axis=0).mean()
    assert max(get_message_sizes(result)) < HALF_BYTES / 2


@pytest.mark.usefixtures("frozen_start")
def test_choco_sends_no_zero_differences(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The positions of 32 of 256 values take 5 bits each, or 5 words."""
    monkeypatch.setattr(LoadedQuadratic, "initial", lambda self, seed: np.zeros(D, np.float32))
    assert get_message_sizes(run(make_arm("choco", 5), tmp_path)) == {4 * (TRAINED + 5)}


def test_a_share_of_one_sends_unchanged_values_as_dpsgd_does(tmp_path: Path) -> None:
    tables: dict[str, Any] = {
        "train": {"lr": 0.0},
        "run": {"init": "independent"},
        "topology": {"name": "ring"},
    }
    found = run(make_algorithm_arm("topk", {"share": 1.0}, **tables), tmp_path / "topk")
    np.testing.assert_array_equal(
        found.models, run(make_algorithm_arm("dpsgd", **tables), tmp_path / "dpsgd").models
    )


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("hosts", "tables"),
    [
        (0, {}),
        (0, {"network": {"name": "star", "settings": {"tcp": True, "latency_ms": 1.0}}}),
        (1, {}),
        pytest.param(2, {}, marks=pytest.mark.exhaustive),
        pytest.param(2, {"network": {"name": "real"}, "round_s": 0.002}, marks=pytest.mark.exhaustive),
    ],
    ids=["inline", "tcp", "shared memory", "two hosts", "real network"],
)
def test_empty_messages_arrive_and_change_nothing(hosts: int, tables: dict[str, Any], tmp_path: Path) -> None:
    settings = make_arm("topk", 3, train={"lr": 0.0}, **tables)
    if hosts:
        with closing(ClusterExecutor(make_loopback_hosts(hosts), LocalStarter())) as executor:
            result = run(settings, tmp_path, executor=executor)
    else:
        result = run(settings, tmp_path)
    np.testing.assert_allclose(result.models, get_initial_models(settings), rtol=1e-5)
    assert get_message_sizes(result) == {0}
    assert result.column("end", "aggregated") == [[3 * 3]] * 4


def test_empty_messages_survive_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_resume_is_identical(make_arm("topk", 3, train={"lr": 0.0}), tmp_path, monkeypatch)


@pytest.mark.parametrize("name", SHARES)
def test_predictions_assume_full_messages(name: str) -> None:
    enqueued = emulate_trial(make_trial_job(compose_job(make_arm(name, 3), 1), 3)).per_round["made"]
    assert enqueued.bytes / enqueued.messages == HALF_BYTES


@pytest.mark.slow
def test_topk_reaches_the_rmse_of_decentralizepy_on_movielens(
    data_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The ranges are those of DecentralizePy's ``PartialModel`` at commit a5d46be, with seeds 1 to 3.

    A round changes about 13,000 of 206,680 values. Filling up the message with the first unchanged ones,
    which are stale vectors of other nodes' users, gives an RMSE of 3.4 and 1.8 instead.
    """
    if not (data_folder / "ml-latest-small" / "ratings.csv").is_file():
        pytest.skip("DECENTRAL_DATA does not hold ml-latest-small")
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    graph = tmp_path / "graph.edges"
    graph.write_text("4\n0 1\n1 2\n2 3\n3 0\n0 2\n")
    settings = arm(
        nodes=4,
        algorithm={"name": "topk", "settings": {"share": 0.3, "accumulate": False}},
        fragments={"count": 1},
        topology={"name": "edges", "settings": {"path": str(graph), "format": "edges"}},
        data={"name": "movielens", "partition": {"name": "by_group"}},
        train={"lr": 1.0, "batch": 64, "local_steps": 10},
        run={"max_rounds": 80, "test_after": 40},
        evaluate={"scope": "local"},
    )
    rmse = np.mean(run(settings, tmp_path / "run").column("evaluation", "test_rmse"), axis=0)
    assert 1.83 <= rmse[1] <= 1.90
    assert 1.35 <= rmse[2] <= 1.39
