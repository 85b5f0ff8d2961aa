"""Draw the distribution of a value over the nodes, for runs that have too many nodes to show each of them."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes

BINS = 60
SAMPLED_NODES = 50
"""The number of nodes whose classes the figure of the partition shows."""


def count_in_bins(values: npt.NDArray[np.float64]) -> tuple[npt.NDArray[np.float64], npt.NDArray[np.int64]]:
    """Return the edges and the counts of a histogram of the finite ``values``, with at most ``BINS`` bins.

    Values such as sample counts and accuracies are multiples of a common step. Each bin then spans the same
    number of steps, because other bins would give the histogram false peaks and gaps. If all values are
    equal, there is one bin without a width.
    """
    distinct = np.unique(values)
    low, high = distinct[0], distinct[-1]
    gaps = np.diff(distinct)
    gaps = gaps[gaps > 1e-6 * max(abs(low), abs(high))]  # Smaller gaps are rounding errors.
    if not len(gaps):
        return np.array([low, high]), np.array([len(values)])
    steps = round((high - low) / gaps.min())
    step = (high - low) / steps
    positions = (distinct - low) / step
    # A few distinct values, such as two, do not show that there is a step.
    if len(distinct) > 3 and np.abs(positions - positions.round()).max() < 0.01:
        steps_per_bin = steps // BINS + 1
        edges = low + step * (steps_per_bin * np.arange(steps // steps_per_bin + 2) - 0.5)
    else:
        edges = np.linspace(low, high, BINS + 1)
    return edges, np.histogram(values, edges)[0]


def draw_row_histogram(
    axes: Axes, values: npt.NDArray[np.float64], middle: float, height: float, color: str
) -> None:
    """Draw a histogram of ``values`` along the x axis, mirrored around the horizontal line at ``middle``.

    The fullest bin is ``height`` high. A bin with a single node may be too flat to see, so two ticks mark the
    lowest and the highest value.
    """
    edges, counts = count_in_bins(values)
    half = 0.5 * height * counts / counts.max()
    face = (color, 0.35)
    axes.stairs(
        middle + half,
        edges,
        baseline=middle - half,
        fill=True,
        facecolor=face,
        edgecolor=color,
        linewidth=0.6,
    )
    axes.plot([values.min(), values.max()], [middle] * 2, "|", color=color, markersize=7, clip_on=False)


def sample_nodes(nodes: int) -> npt.NDArray[np.int64]:
    """Return ``SAMPLED_NODES`` of the numbers below ``nodes``, in ascending order and always the same.

    The nodes are drawn at random, because evenly spaced nodes could all have the same classes if the
    partition repeats a pattern.
    """
    return np.sort(np.random.default_rng(0).choice(nodes, SAMPLED_NODES, replace=False))
