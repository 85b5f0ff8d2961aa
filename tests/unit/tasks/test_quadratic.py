"""Tests of the quadratic task against closed-form solutions."""

from __future__ import annotations

import tracemalloc

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.seeding import Seeds
from decentral.tasks.synthetic import TASKS, LoadedQuadratic, Quadratic
from decentral.training.interfaces import Learner, LoadedTask, Sgd, Task, size_of


def test_quadratic_implements_the_task_protocols() -> None:
    task = Quadratic(d=7)
    task.check()
    loaded = task.load()
    assert list(TASKS.values()) == [Quadratic]
    assert isinstance(task, Task)
    assert isinstance(loaded, LoadedTask)
    assert isinstance(loaded.learner(np.arange(3), Sgd(lr=0.1, batch=1)), Learner)
    assert size_of(task.shapes()) == 7
    assert len(task.shapes()) == 2
    assert loaded.examples.count == loaded.rows("train") == loaded.rows("test") == 1024
    assert task.metric.name in loaded.evaluate(loaded.initial(0), "test")
    with pytest.raises(ConfigError, match="need client IDs"):
        loaded.local_rows("test", np.arange(3))


def test_only_dense_matrices_have_a_size_limit() -> None:
    with pytest.raises(ConfigError, match=r"data\.d = 100001: .*100,000"):
        Quadratic(d=100_001, rows=1).check()
    Quadratic(d=100_001, rows=1, correlation="none").check()


@pytest.mark.parametrize(("d", "rows"), [(2, 2), (16, 300), (300, 16)])
def test_a_diagonal_problem_is_bit_identical_to_its_dense_form(d: int, rows: int) -> None:
    # Released versions generated the problem in this way.
    rng = Seeds(3).rng("quadratic")
    rng.standard_normal((d, d))
    optima = rng.standard_normal(d) + rng.standard_normal((rows, d))
    dense = LoadedQuadratic(np.diag(np.geomspace(0.1, 1, d)), optima, 0.1)
    task = Quadratic(d=d, rows=rows, correlation="none", noise=0.1, data_seed=3)
    results = []
    for loaded in (dense, task.load(), task.load()):
        learner = loaded.learner(np.arange(rows), Sgd(lr=0.05, batch=2, momentum=0.5, weight_decay=0.1))
        learner.x[:] = loaded.initial(1)
        loss = learner.train(7, np.random.default_rng(1))
        scores = loaded.evaluate(learner.x, "test")
        results.append((loss, scores, learner.x.tobytes(), loaded.matrix.tobytes()))
    assert results[0] == results[1] == results[2]


@pytest.mark.parametrize("d", [2_000, 200_000])
def test_a_diagonal_problem_takes_memory_in_proportion_to_d(d: int) -> None:
    tracemalloc.start()
    try:
        loaded = Quadratic(d=d, rows=2, correlation="none").load()
        learner = loaded.learner(np.arange(2), Sgd(lr=0.5, batch=2))
        learner.x[:] = 0
        learner.train(3, np.random.default_rng(0))
        loaded.evaluate(learner.x, "test")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2_000_000 + 400 * d
    expected = loaded.optimum * (1 - (1 - 0.5 * np.geomspace(0.1, 1, d)) ** 3)
    np.testing.assert_allclose(learner.x, expected, atol=1e-5)


def test_matrix_has_the_configured_condition_number() -> None:
    loaded = Quadratic(condition=50.0).load()
    values = np.linalg.eigvalsh(loaded.matrix)
    np.testing.assert_allclose([values[0], values[-1]], [1 / 50, 1], rtol=1e-9)
    np.testing.assert_allclose(loaded.matrix, loaded.matrix.T, atol=1e-15)


def test_heterogeneity_scatters_the_optima() -> None:
    assert np.ptp(Quadratic(heterogeneity=0.0).load().optima, axis=0).max() == 0
    spread = Quadratic(heterogeneity=3.0, rows=20_000).load().optima.std()
    assert spread == pytest.approx(3.0, rel=0.2)
    first, same, other = (Quadratic(data_seed=seed).load().optima for seed in (0, 0, 1))
    np.testing.assert_array_equal(first, same)
    assert not np.array_equal(first, other)


def test_full_batch_descent_follows_the_closed_form() -> None:
    loaded = Quadratic(rows=40).load()
    shard = np.arange(5, 25)
    learner = loaded.learner(shard, Sgd(lr=0.3, batch=20))
    learner.x[:] = start = loaded.initial(2)
    mean = learner.train(15, np.random.default_rng(0))
    optimum = loaded.optima[shard].mean(axis=0)
    contraction = np.eye(16) - 0.3 * loaded.matrix
    visited = [optimum + np.linalg.matrix_power(contraction, k) @ (start - optimum) for k in range(16)]
    np.testing.assert_allclose(learner.x, visited[15], rtol=1e-5, atol=1e-5)
    losses = [loaded.evaluate(x.astype(np.float32), "train", shard)["loss"] for x in visited[:15]]
    assert mean == pytest.approx(np.mean(losses), rel=1e-5)


def test_steps_follow_the_batches_with_momentum_and_weight_decay() -> None:
    loaded = Quadratic(rows=10).load()
    learner = loaded.learner(np.arange(10), Sgd(lr=0.2, batch=4, momentum=0.8, weight_decay=0.1))
    learner.x[:] = x = loaded.initial(2)
    velocity, rng = np.zeros(16), np.random.default_rng(3)
    for seed in (3, 4):
        rng = np.random.default_rng(seed)
        epochs = [rng.permutation(10) for _ in range(2)]
        for rows in (part for order in epochs for part in np.split(order, [4, 8])):
            gradient = loaded.matrix @ (x - loaded.optima[rows].mean(axis=0)) + 0.1 * x
            velocity = 0.8 * velocity + gradient
            x = x - 0.2 * velocity
        learner.train(6, np.random.default_rng(seed))
    np.testing.assert_allclose(learner.x, x, rtol=1e-4, atol=1e-5)


@pytest.mark.slow
def test_gradient_noise_has_the_configured_variance() -> None:
    # With one optimum the stationary covariance solves C = (I - lr A) C (I - lr A) + lr^2 noise^2 I.
    loaded = Quadratic(d=4, heterogeneity=0.0, condition=2.0, noise=0.5).load()
    learner = loaded.learner(np.arange(10), Sgd(lr=0.5, batch=2))
    learner.x[:] = loaded.optimum
    rng = np.random.default_rng(1)
    squares = []
    for _ in range(4000):
        learner.train(2, rng)
        squares.append(np.square(learner.x - loaded.optimum).sum())
    values = np.linalg.eigvalsh(loaded.matrix)
    expected = (0.5**2 * 0.5**2 / (1 - (1 - 0.5 * values) ** 2)).sum()
    assert np.mean(squares) == pytest.approx(expected, rel=0.1)


def test_loss_and_distance_at_the_optimum() -> None:
    loaded = Quadratic(heterogeneity=0.5).load()
    best = loaded.evaluate(loaded.optimum.astype(np.float32), "test")
    assert best["distance"] < 1e-5
    moved = loaded.optimum.copy()
    moved[0] += 3
    away = loaded.evaluate(moved.astype(np.float32), "test")
    assert away["distance"] == pytest.approx(3, rel=1e-5)
    assert away["loss"] - best["loss"] == pytest.approx(0.5 * 9 * loaded.matrix[0, 0], rel=1e-4)
