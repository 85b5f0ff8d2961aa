"""Equal models are evaluated only once on equal samples, and the logs are the same as without this saving.

The model itself records its evaluations in a file (``tests/support/counted_task.py``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.local import load_learning
from decentral.training import evaluation_cache
from decentral.training.evaluation_cache import EvaluationCache
from decentral.training.torch_task import LoadedTorchTask
from tests.support import counted_task
from tests.support.harness import Result, make_algorithm_arm, run

pytestmark = pytest.mark.slow

NODES = 4


def make_arm(algorithm: str = "localsgd", task: str = "PLAIN", data: Any = None, **tables: Any) -> Any:
    """Return an arm with four rounds, in which the nodes of Local SGD have equal models after each round."""
    name = f"{counted_task.__name__}:{task}"
    return make_algorithm_arm(
        algorithm,
        nodes=NODES,
        data={"name": name, "partition": {"name": "iid"}, "settings": data or {}},
        train={"batch": 5, "compile": False, "together": 1},
        **{"run": {"max_rounds": 4}, **tables},
    )


CASES = {
    "all-reduce": make_arm(),
    "server": make_arm("fedavg"),
    "complete graph": make_arm("dpsgd", topology={"name": "complete"}),
    "different models": make_arm("dpsgd", topology={"name": "ring"}),
    "slow links": make_arm(network={"name": "star", "settings": {"latency_ms": 3000.0}}),
    "subset": make_arm(evaluate={"samples": 90}),
    "local test sets": make_arm(evaluate={"scope": "local"}),
    "local parameters": make_arm(data={"exchange": ["body.*"]}),
    "local buffers": make_arm(task="NORMALIZED", data={"buffers": "local"}),
    "recomputed buffers": make_arm(task="NORMALIZED", data={"buffers": "recompute"}),
    "random numbers": make_arm(task="RANDOM"),
    "backdoor": make_arm(
        "dpsgd", topology={"name": "complete"}, adversaries={"nodes": [3], "attack": "backdoor"}
    ),
}


@contextmanager
def recording(file: Path, *, cached: bool = True) -> Iterator[list[str]]:
    """Yield a list that afterwards has a hash of the model and the samples of each evaluation."""
    passes: list[str] = []
    file.unlink(missing_ok=True)
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv(counted_task.FILE_VARIABLE, str(file))
        if not cached:
            monkeypatch.setattr(LoadedTorchTask, "get_evaluation_cache", lambda _: None)
        yield passes
    passes += file.read_text(encoding="ascii").split()


def read_evaluations(result: Result) -> list[list[dict[str, Any]]]:
    """Return the logged evaluations of each node and of the averaged model, without wall-clock times."""
    return [
        [
            {key: value for key, value in line.items() if key not in ("wall_s", "cpu_s")}
            for line in log
            if line["event"] == "evaluation"
        ]
        for log in (*result.nodes, result.metrics)
    ]


def run_without_cache(arm: Any, folder: Path, seed: int = 1) -> tuple[Result, list[str]]:
    """Run an arm inline without the cache, and return the result and the hashes of its evaluations."""
    folder.mkdir(exist_ok=True)
    with recording(folder / "all.txt", cached=False) as passes:
        result = run(arm, folder / "plain", seed=seed)
    assert len(passes) > len(set(passes))
    return result, passes


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("case", CASES)
def test_inline_jobs_evaluate_equal_models_once(case: str, tmp_path: Path) -> None:
    expected, all_passes = run_without_cache(CASES[case], tmp_path)
    with recording(tmp_path / "once.txt") as passes:
        result = run(CASES[case], tmp_path / "cached")
    assert sorted(passes) == sorted(set(all_passes))
    assert read_evaluations(result) == read_evaluations(expected)
    assert result.models.tobytes() == expected.models.tobytes()


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "cases",
    [
        pytest.param(["all-reduce", "subset", "recomputed buffers"], id="some"),
        pytest.param([*CASES], id="all"),
    ],
)
def test_trainers_evaluate_equal_models_once(
    cases: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each evaluation lasts so long that the requests of other nodes arrive before it has ended.

    The jobs share an executor, which is slow to start. They have different seeds, so they share no models.
    """
    file = tmp_path / "once.txt"
    expected = [run_without_cache(CASES[case], tmp_path / case, seed) for seed, case in enumerate(cases)]
    monkeypatch.setenv(counted_task.PAUSE_VARIABLE, "0.05")
    monkeypatch.setenv(counted_task.FILE_VARIABLE, str(file))
    with closing(ClusterExecutor()) as processes:
        for seed, (case, (plain, all_passes)) in enumerate(zip(cases, expected, strict=True)):
            with recording(file) as passes:
                result = run(CASES[case], tmp_path / case / "cached", seed=seed, executor=processes)
            assert sorted(passes) == sorted(set(all_passes)), case
            assert read_evaluations(result) == read_evaluations(plain), case

        # The results of a metric with state are not shared.
        with recording(file) as passes:
            run(make_arm(task="LIST"), tmp_path / "stateful", executor=processes)
        # The nodes and the averaged model have equal models in the final evaluation.
        assert passes.count(passes[-1]) >= NODES + 1


@pytest.mark.parametrize("task", ["LIST", "ITERATOR", "GENERATOR"])
def test_a_metric_with_state_is_called_every_time(task: str) -> None:
    learning = load_learning(compose_job(make_arm(task=task), 1).training, {})
    evaluation = learning.evaluation(0)
    assert len({evaluation.evaluate(learning.common, final=True)[0]["state"] for _ in range(3)}) == 3


@pytest.mark.parametrize("trains_first", [False, True])
def test_a_model_is_evaluated_again_after_a_variable_has_changed(
    monkeypatch: pytest.MonkeyPatch, *, trains_first: bool
) -> None:
    learning = load_learning(compose_job(make_arm(), 1).training, {})
    evaluation = learning.evaluation(0)
    before = evaluation.evaluate(learning.common, final=True)[0]["loss"]
    monkeypatch.setitem(counted_task.SETTINGS, "scale", 0.0)
    if trains_first:
        learning.learner(0).train(1, learning.training.seeds.rng("test"))
    after = evaluation.evaluate(learning.common, final=True)[0]["loss"]
    assert after == pytest.approx(0.693147, abs=1e-6) != before  # Both classes have the probability 1/2.


def test_jobs_share_only_the_evaluations_with_equal_settings(tmp_path: Path) -> None:
    attack = {"nodes": [3], "attack": "backdoor"}
    arms = [make_arm(), make_arm("alone"), make_arm(evaluate={"samples": 90})]
    arms.append(make_arm("dpsgd", topology={"name": "ring"}, adversaries=attack))
    tasks: dict[str, Any] = {}
    with recording(tmp_path / "passes.txt") as passes:
        shared = [load_learning(compose_job(arm, 1).training, tasks).common_metrics for arm in arms]
    assert len(passes) == 1 + 0 + 1 + 2  # The backdoor needs a second pass, with the trigger.
    assert shared == [load_learning(compose_job(arm, 1).training, {}).common_metrics for arm in arms]


def test_a_full_cache_drops_the_least_recently_used_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(evaluation_cache, "MAX_RESULTS", 2)
    cache = EvaluationCache[int]()
    cache.put("a", 1)
    cache.put("b", 2)
    assert cache.get("a") == 1
    cache.put("c", 3)
    assert [cache.get(key) for key in "abc"] == [1, None, 3]
