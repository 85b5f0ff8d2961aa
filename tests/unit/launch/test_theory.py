"""Tests of the papers' theorems against sampled graphs and against an emulated job."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from decentral.launch import theory
from decentral.launch.plan.compose import compose_job
from decentral.mixing import Fragmenter
from decentral.results.analysis.statistics import t_interval
from decentral.seeding import Seeds
from decentral.tasks.synthetic import Quadratic
from decentral.topologies.regular import Regular
from tests.support.harness import arm, run


def test_closed_forms_have_the_published_values() -> None:
    assert theory.own_weight(60, 6) == pytest.approx(0.16363, abs=5e-6)
    assert theory.straggling_budget(60, 6) == pytest.approx(28.62, abs=5e-3)
    assert theory.straggling_budget(60, 59) == pytest.approx(435.73, abs=5e-3)
    for n, recipients in ((60, 6), (500, 9)):  # the largest sum of delays that Assumption 4 allows
        total = n + theory.straggling_budget(n, recipients)
        self_weight = theory.own_weight(n, recipients)
        others = n * (1 - self_weight) / (n - 1)
        assert (total - n) * (others**2 / total + self_weight**2) == pytest.approx(1)


@pytest.mark.slow
def test_sampled_graphs_agree_with_the_theorems() -> None:
    """The references are the closed forms (docs/results/theory.md) and Fig. 2 of the Mosaic paper."""
    theorems = theory.evaluate_theorems(rounds=25)
    compared = [
        point for theorem in theorems for point in theorem.points if point.measured and point.predicted > 0
    ]
    assert len(compared) == 13
    for point in compared:
        mean, half_width = t_interval(point.measured)
        assert mean == pytest.approx(point.predicted, abs=3 * half_width)
    eigenvalues = {(point.curve, point.x): np.mean(point.measured) for point in theorems[0].points}
    for correlation in ("all", "neighbors"):
        falling = [eigenvalues[f"correlation: {correlation}", count] for count in (1, 2, 4, 8, 16)]
        assert (np.diff(falling) < -0.005).all()
    for theorem in theorems:
        assert theory.plot_theorem(theorem).axes
        assert len(theory.format_theorem_rows(theorem)) == len(theorem.points)


@pytest.mark.parametrize("count", [1, 3])
def test_largest_eigenvalue_matches_the_full_matrix(count: int) -> None:
    n, d, seeds = 8, 6, Seeds(4)
    topology = Regular(n=n, seeds=seeds, fragments=count, degree=3)
    mixing = [theory.mixing_matrix(topology, 0, k) for k in range(count)]
    fragment_map = Fragmenter(count=count, map="global", seeds=seeds).split([d])
    fragments = [fragment_map.indices(k) for k in range(count)]
    values, vectors = np.linalg.eigh(Quadratic(d=d).load().matrix)
    descent = (vectors * (1 - 0.7 * values)) @ vectors.T
    gossip = sum(
        np.kron(matrix, np.diag(np.isin(np.arange(d), indices)))
        for matrix, indices in zip(mixing, fragments, strict=True)
    )
    full_matrix = np.kron(np.eye(n) - 1 / n, np.eye(d)) @ gossip @ np.kron(np.eye(n), descent)
    eigenvalue = theory.largest_eigenvalue(descent, mixing, fragments)
    assert eigenvalue == pytest.approx(np.linalg.norm(full_matrix, 2) ** 2, rel=1e-5)
    if count == 1:
        second = np.sort(np.abs(np.linalg.eigvalsh(mixing[0])))[-2]
        assert eigenvalue == pytest.approx(second**2 * (1 - 0.7 * values[0]) ** 2, rel=1e-5)


def test_emulated_consensus_follows_the_mixing_matrices(tmp_path: Path) -> None:
    """In each round, the matrix M of Lemma 2 maps the nodes' models to the next models of the emulation."""
    task = {"name": "quadratic", "settings": {"heterogeneity": 0.0, "correlation": "neighbors"}}
    settings = [
        arm(data=task, train={"lr": 1.0, "local_steps": 1}, run={"max_rounds": t, "init": "independent"})
        for t in (1, 2, 3)
    ]
    models = [run(each, tmp_path / str(t)).models.astype(np.float64) for t, each in enumerate(settings)]
    composition, matrix = compose_job(settings[0], 1), Quadratic(correlation="neighbors").load().matrix
    fragment_map = composition.world.fragmenter.split([8, 8])
    fragments = [fragment_map.indices(k) for k in range(len(fragment_map))]
    for t in (1, 2):
        mixing = [theory.mixing_matrix(composition.world.topology, t, k) for k in range(len(fragment_map))]
        before, after = (x - x.mean(axis=0) for x in models[t - 1 : t + 1])
        expected = before @ (np.eye(16) - matrix)
        for weights, indices in zip(mixing, fragments, strict=True):
            expected[:, indices] = weights @ expected[:, indices]
        np.testing.assert_allclose(after, expected, atol=1e-5)
        worst = theory.largest_eigenvalue(np.eye(16) - matrix, mixing, fragments)
        assert np.square(after).sum() <= worst * np.square(before).sum()
