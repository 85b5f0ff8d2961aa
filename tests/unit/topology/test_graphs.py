"""Tests of the structure and distribution of random graphs, and of the errors for impossible sizes."""

from __future__ import annotations

import re
from collections import Counter
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from decentral.errors import ConfigError
from decentral.seeding import Seeds
from decentral.topology.graphs import (
    check_regular,
    draw_round,
    find_reachable,
    random_order,
    random_recipients,
    random_regular,
)

SEEDS = Seeds(11)
connected_regular = partial(random_regular, static=True)
MIN_P_VALUE = 1e-4


def adjacency(neighbors: np.ndarray) -> np.ndarray:
    matrices = np.zeros((len(neighbors), neighbors.shape[1], neighbors.shape[1]), dtype=np.int64)
    np.put_along_axis(matrices, neighbors.astype(np.int64), 1, axis=2)
    return matrices


@st.composite
def regular_sizes(draw: st.DrawFn) -> tuple[int, int]:
    n = draw(st.integers(2, 24))
    degree = draw(st.integers(1, n - 1).filter(lambda degree: n * degree % 2 == 0))
    return n, degree


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(size=regular_sizes(), seed=st.integers(0, 2**32))
def test_regular_graphs_are_simple_and_regular(size: tuple[int, int], seed: int) -> None:
    n, degree = size
    neighbors = random_regular(Seeds(seed), 3, (2, 3, n, degree))
    assert neighbors.shape == (2, 3, n, degree)
    assert (np.diff(neighbors, axis=-1) > 0).all()
    assert not (neighbors == np.arange(n)[:, None]).any()
    matrices = adjacency(neighbors.reshape(6, n, degree))
    assert (matrices == matrices.swapaxes(1, 2)).all()
    assert (matrices.sum(axis=2) == degree).all()


@pytest.mark.parametrize(("n", "degree"), [(6, 3), (7, 4), (8, 4), (9, 6)])
@pytest.mark.parametrize("draw", [random_regular, connected_regular])
def test_redrawn_dense_graphs_are_simple_and_regular(draw, n, degree):
    """Among a thousand small graphs, some use up their random numbers and have to be drawn again.

    The complement of such an unfinished graph would not be a valid graph.
    """
    matrices = adjacency(draw(Seeds(1), 0, (1024, 1, n, degree))[:, 0])
    assert (matrices == matrices.swapaxes(1, 2)).all()
    assert (matrices.sum(axis=2) == degree).all()
    assert not matrices[:, range(n), range(n)].any()


@pytest.mark.parametrize("draw", [random_regular, connected_regular, random_recipients])
def test_a_fragments_graphs_do_not_depend_on_the_number_of_fragments(draw) -> None:
    # Connected graphs of degree 2 are rare, so the fragments need different numbers of attempts.
    alone, many = draw(SEEDS, 4, (1, 2, 20, 2)), draw(SEEDS, 4, (9, 2, 20, 2))
    np.testing.assert_array_equal(alone[0], many[0])
    assert not (many[0] == many[1]).all()


@pytest.mark.parametrize(("n", "degree"), [(20, 4), (12, 3), (10, 7), (6, 2)])
def test_edges_of_regular_graphs_are_equally_frequent(n: int, degree: int) -> None:
    graphs = 4000
    counts = adjacency(random_regular(SEEDS, 0, (graphs, 1, n, degree))[:, 0]).sum(axis=0)
    seen = counts[np.triu_indices(n, 1)]
    probability = degree / (n - 1)
    # The edges of a graph are slightly negatively correlated, so this statistic is conservative.
    chi_square = ((seen - graphs * probability) ** 2 / (graphs * probability * (1 - probability))).sum()
    assert stats.chi2.sf(chi_square, len(seen) - 1) > MIN_P_VALUE
    assert seen.sum() == graphs * n * degree // 2


def test_only_static_graphs_are_forced_to_be_connected() -> None:
    """60 of the 70 labeled 2-regular graphs on 6 vertices are rings. Random draws come close to that."""
    unconstrained = random_regular(SEEDS, 0, (40, 1, 30, 2))[:, 0].tolist()
    connected = connected_regular(SEEDS, 0, (40, 1, 30, 2))[:, 0].tolist()
    assert {len(find_reachable(graph)) for graph in connected} == {30}
    assert any(len(find_reachable(graph)) < 30 for graph in unconstrained)
    small = random_regular(SEEDS, 2, (3000, 1, 6, 2))[:, 0].tolist()
    assert np.mean([len(find_reachable(graph)) == 6 for graph in small]) == pytest.approx(6 / 7, abs=0.1)


def test_a_graph_that_is_never_connected_is_refused() -> None:
    with pytest.raises(ConfigError, match=re.escape("regular(n=4, degree=1): none of 1000 random graphs")):
        connected_regular(SEEDS, 0, (1, 1, 4, 1))


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(n=st.integers(2, 20), data=st.data())
def test_recipients_are_distinct_and_exclude_the_sender(n: int, data: st.DataObject) -> None:
    degree = data.draw(st.integers(1, n - 1))
    chosen = random_recipients(Seeds(n), degree, (2, 2, n, degree))
    assert chosen.shape == (2, 2, n, degree)
    assert (np.diff(chosen, axis=-1) > 0).all()
    assert ((chosen >= 0) & (chosen < n)).all()
    assert not (chosen == np.arange(n)[:, None]).any()


def test_recipients_are_uniform_over_subsets() -> None:
    draws = random_recipients(SEEDS, 0, (6000, 1, 5, 2))[:, 0]
    for i in range(5):
        subsets = Counter(map(tuple, draws[:, i].tolist()))
        assert len(subsets) == 6
        assert stats.chisquare(list(subsets.values())).pvalue > MIN_P_VALUE


def test_orders_are_permutations_and_uniform() -> None:
    orders = Counter(tuple(random_order(Seeds(seed), 3)) for seed in range(3000))
    assert len(orders) == 6
    assert stats.chisquare(list(orders.values())).pvalue > MIN_P_VALUE


def test_dynamic_graphs_vary_across_rounds_and_static_ones_are_cached() -> None:
    rounds = [draw_round(random_regular, SEEDS, t, (1, 16, 4)).targets(0) for t in range(100)]
    assert len(set(rounds)) > 90
    static = draw_round(random_regular, SEEDS, None, (1, 16, 4))
    assert static is draw_round(random_regular, SEEDS, None, (1, 16, 4))


@pytest.mark.parametrize(
    ("sizes", "degree", "connected", "message"),
    [
        ({"n": 15}, 3, False, "x(n=15, degree=3): n * degree must be even; use n = 16 or degree = 4"),
        (
            {"n": 4},
            6,
            False,
            "x(n=4, degree=6): degree must be at least 1 and less than n; use degree = 3 or n = 7",
        ),
        (
            {"n": 9},
            0,
            False,
            "x(n=9, degree=0): degree must be at least 1 and less than n; use degree = 1 or n = 2",
        ),
        ({"n": 3, "fragments": 3}, 3, False, "n * fragments * degree must be even; use n = 4 or degree = 4"),
        ({"n": 6}, 1, True, "a static graph of degree 1 is not connected; use degree = 2 or dynamic = true"),
    ],
)
def test_impossible_regular_graphs_are_refused(sizes, degree: int, connected: bool, message: str) -> None:
    with pytest.raises(ConfigError, match=re.escape(message)):
        check_regular("x", **sizes, degree=degree, connected=connected)
