"""Compare the theorems of the DivShare and Mosaic papers with measurements on random graphs.

Nothing is trained or sent. The measurements use the mixing matrices of the graphs that the nodes would use.
``decentral theory`` prints the tables and draws the figures.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, log2, nan, sqrt
from typing import NamedTuple, TypeAlias

import numpy as np
from matplotlib.figure import Figure
from numpy.typing import NDArray
from scipy.sparse.linalg import LinearOperator, eigsh

from decentral import IntArray
from decentral.mixing import Fragmenter
from decentral.results.analysis.statistics import t_interval
from decentral.results.plots.style import add_arm_legend, assign_styles, fit_y, new_figure, try_log_y
from decentral.seeding import Seeds
from decentral.tasks.synthetic import Quadratic
from decentral.topologies.epidemic import Epidemic
from decentral.topologies.regular import Regular
from decentral.topology.graphs import Topology, draw_recipients

Matrix: TypeAlias = NDArray[np.float64]

# Closed forms


def own_weight(n: int, recipients: int) -> float:
    """Return DivShare's alpha_1, the expected weight of a node's own value in an average (Assumption 4).

    The weight is E[1 / (1 + R)], where R is the number of received values. Each of the other ``n`` - 1 nodes
    sends to this node with probability ``recipients`` / (n - 1).
    """
    return (n - 1) / (recipients * n) * (1 - (1 - recipients / (n - 1)) ** n)


def straggling_budget(n: int, recipients: int) -> float:
    """Return how many rounds of straggler delay, summed over ``n`` nodes, DivShare's analysis tolerates.

    Let T be the sum of all nodes' delays in rounds, so that T = n without stragglers. Assumption 4 of the
    paper requires ``(T - n) ((alpha n)^2 / T + alpha_1^2) < 1``. Here, ``alpha_1 = own_weight(n,
    recipients)`` and ``alpha = (1 - alpha_1) / (n - 1)``. The result is T - n for the largest such T.
    """
    own = own_weight(n, recipients)
    others = n * (1 - own) / (n - 1)
    # Multiplying the condition by T gives a quadratic inequality in T.
    middle = others**2 - n * own**2 - 1
    return (-middle + sqrt(middle**2 + 4 * own**2 * n * others**2)) / (2 * own**2) - n


def epidemic_contraction(n: int, degree: int) -> float:
    """Return beta_s, which bounds how fast the nodes' models approach each other (Mosaic, Lemma 9).

    The bound is for Epidemic Learning (EL-Local), in which each of ``n`` nodes sends its model to s =
    ``degree`` random nodes. One round of averaging multiplies the expected squared distance between two
    models by at most beta_s.
    """
    return (1 - (1 - degree / (n - 1)) ** n) / degree - 1 / (n - 1)


# Measurements on random graphs


def mixing_matrix(topology: Topology, t: int, k: int) -> Matrix:
    """Return the mixing matrix W of fragment ``k`` in round ``t``, with shape (n, n).

    Row i holds the weights with which node i averages the nodes' values.
    """
    matrix = np.eye(topology.n)
    for i in range(topology.n):
        for j in topology.sources(i, t, k):
            matrix[i, j] += 1
    matrix /= matrix.sum(axis=1, keepdims=True)
    return matrix


def measure_own_weights(n: int, recipients: int, rounds: int) -> list[float]:
    """Simulate DivShare's averaging, and return the mean weight of a node's own model in each round.

    Each of the ``n`` nodes sends to ``recipients`` random nodes. A node that receives R values gives its own
    value the weight 1 / (1 + R).
    """
    seeds, weights = Seeds(1), []
    for t in range(rounds):
        received = np.zeros(n)
        for i in range(n):
            peers = np.delete(np.arange(n), i)
            rng = seeds.rng("node/recipients", i, t)
            received[draw_recipients(rng, peers, fragments=1, count=recipients)] += 1
        weights.append(float((1 / (1 + received)).mean()))
    return weights


def measure_contractions(n: int, degree: int, rounds: int) -> list[float]:
    """Measure the factor by which each round of averaging shrinks the squared distance between models.

    The rounds follow Epidemic Learning (EL-Local), in which each of ``n`` nodes sends its model to ``degree``
    random nodes. Each factor is an expectation over models with independent random parameters.
    """
    topology, factors = Epidemic(n=n, seeds=Seeds(1), degree=degree), []
    for t in range(rounds):
        matrix = mixing_matrix(topology, t, 0)
        centered = matrix - matrix.mean(axis=0)
        factors.append(
            float((np.square(centered).sum() - np.square(centered.sum(axis=1)).sum() / n) / (n - 1))
        )
    return factors


def largest_eigenvalue(descent: Matrix, mixing: Sequence[Matrix], fragments: Sequence[IntArray]) -> float:
    """Return the worst-case factor by which a round of Mosaic scales the disagreement between models.

    The disagreement is the squared distance of the n models from their mean. For a quadratic loss with d
    parameters, a round is a linear map M on the mean-centered models. The factor is the largest eigenvalue of
    M^T M (Mosaic, Lemma 2).

    Args:
        descent: the symmetric (d, d) matrix by which local training multiplies ``model - optimum``.
        mixing: the mixing matrix W of each fragment, with shape (n, n).
        fragments: the parameter indices of each fragment.
    """
    n, d = len(mixing[0]), len(descent)

    def apply_round(x: Matrix) -> Matrix:
        y: Matrix = x.reshape(n, d) @ descent
        for matrix, indices in zip(mixing, fragments, strict=True):
            y[:, indices] = matrix @ y[:, indices]
        y -= y.mean(axis=0)
        return y

    def apply_transpose(y: Matrix) -> Matrix:
        x: Matrix = y - y.mean(axis=0)
        for matrix, indices in zip(mixing, fragments, strict=True):
            x[:, indices] = matrix.T @ x[:, indices]
        x[:] = x @ descent
        return x

    system = LinearOperator(
        (n * d, n * d), lambda x: apply_transpose(apply_round(x)).ravel(), dtype=np.float64
    )
    start = np.random.default_rng(0).standard_normal(n * d)
    return float(eigsh(system, k=1, v0=start, tol=1e-6, return_eigenvectors=False)[0])


def mosaic_eigenvalues(task: Quadratic, count: int, *, rounds: int) -> list[float]:
    """Simulate random rounds of Mosaic, and return how much each can scale the disagreement between models.

    This follows Figure 2 of the Mosaic paper, with 50 nodes. Each factor comes from
    ``largest_eigenvalue``. The paper specifies neither the loss nor the step size. The step size here is 1 /
    L, where L = 1 is the largest eigenvalue of the loss's Hessian.

    Args:
        task: the quadratic loss.
        count: the number of fragments per model.
        rounds: the number of rounds to simulate.
    """
    seeds = Seeds(1)
    topology = Regular(n=50, seeds=seeds, fragments=count, degree=2)
    cut = Fragmenter(count=count, map="global", seeds=seeds).split([task.d])
    fragments = [cut.indices(k) for k in range(count)]
    descent = np.eye(task.d) - task.load().matrix
    return [
        largest_eigenvalue(descent, [mixing_matrix(topology, t, k) for k in range(count)], fragments)
        for t in range(rounds)
    ]


# Tables and figures


class Point(NamedTuple):
    """One point in the plot of a theorem: the predicted and the measured values at position ``x``."""

    curve: str
    x: int
    predicted: float
    """The value of the theorem's closed form, or NaN if there is no closed form."""
    measured: list[float]
    """One measurement per round, averaged over the nodes. The list is empty if nothing was measured."""


class Theorem(NamedTuple):
    """The data for one theorem's table and figure.

    ``name`` is used in the figure's file name. ``x`` and ``y`` are the axis labels.
    """

    name: str
    title: str
    x: str
    y: str
    points: list[Point]


def evaluate_theorems(rounds: int = 100) -> list[Theorem]:
    """Compute the values that each theorem predicts, and measure the same quantities in a simulation.

    ``rounds`` is the number of random communication rounds to simulate.
    """
    eigenvalues = [
        Point(f"correlation: {correlation}", count, nan, measured)
        for correlation in ("all", "neighbors", "none")
        for count in (1, 2, 4, 8, 16)
        for measured in [mosaic_eigenvalues(Quadratic(correlation=correlation), count, rounds=rounds)]
    ]
    contractions = [
        Point("EL-Local, n = 50", s, epidemic_contraction(50, s), measure_contractions(50, s, rounds))
        for s in (1, 2, 4, 8, 16, 32)
    ]
    weights = [
        Point("DivShare, n = 60", j, own_weight(60, j), measure_own_weights(60, j, rounds))
        for j in (1, 2, 4, 6, 12, 24, 59)
    ]
    budgets = [
        Point(curve, n, straggling_budget(n, recipients) / n, [])
        for curve in ("J = log n", "J = n - 1")
        for n in (8, 16, 32, 64, 128, 256, 512, 1024)
        for recipients in [ceil(log2(n)) if curve == "J = log n" else n - 1]
    ]
    distance = "squared distance left"
    return [
        Theorem("eigenvalue", "Mosaic, Fig. 2: largest eigenvalue of M'M", "K", distance, eigenvalues),
        Theorem("contraction", "Mosaic, Lemma 9: beta_s", "s", distance, contractions),
        Theorem("own_weight", "DivShare, Assumption 4: alpha_1", "J", "weight of the own value", weights),
        Theorem("straggling", "DivShare, Assumption 4", "n", "delay allowed per node (rounds)", budgets),
    ]


def format_theorem_rows(theorem: Theorem) -> list[list[str]]:
    """Return one table row per point: curve, x, predicted value, and measured mean with its 95 % interval."""
    lines = []
    for point in theorem.points:
        mean, half_width = t_interval(point.measured)
        predicted = "" if np.isnan(point.predicted) else f"{point.predicted:.4f}"
        measured = f"{mean:.4f} ± {half_width:.4f}" if point.measured else ""
        lines.append([point.curve, str(point.x), predicted, measured])
    return lines


def plot_theorem(theorem: Theorem) -> Figure:
    """Plot a theorem's predicted values as lines and its measurements as dots with 95 % intervals.

    If the theorem has no formula for the predicted values, the line connects the measured means instead.
    """
    figure, (axes,) = new_figure(1, 2.8)
    styles = assign_styles(list(dict.fromkeys(point.curve for point in theorem.points)))
    for curve, style in styles.items():
        points = [point for point in theorem.points if point.curve == curve]
        x = [point.x for point in points]
        intervals = [t_interval(point.measured) if point.measured else (nan, nan) for point in points]
        mean, half_width = np.array(intervals).T
        predicted = np.array([point.predicted for point in points])
        axes.plot(x, np.where(np.isnan(predicted), mean, predicted), color=style.color)
        axes.errorbar(x, mean, half_width, color=style.color, marker=style.marker, linestyle="", capsize=2.5)
    axes.set_xscale("log", base=2)
    axes.set_xticks(x, list(map(str, x)))
    axes.minorticks_off()
    axes.set(xlabel=theorem.x, ylabel=theorem.y)
    axes.set_title(theorem.title, fontsize=8.5)
    try_log_y(axes)
    fit_y(axes)
    add_arm_legend(figure, list(styles.values()))
    return figure
