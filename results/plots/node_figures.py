"""Plot how the nodes differ in their data and in their final metric."""

from __future__ import annotations

import numpy as np
import numpy.typing as npt
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator

from decentral.results.analysis.compare import collect_final_metrics
from decentral.results.plots.distributions import (
    SAMPLED_NODES,
    count_in_bins,
    draw_row_histogram,
    sample_nodes,
)
from decentral.results.plots.style import (
    GRAY,
    PALETTE,
    add_patch_legend,
    compute_jitter,
    compute_limits,
    iterate_arms,
    label_arm_rows,
    metric_label,
    metric_range,
    metric_scale,
    new_figure,
)
from decentral.results.reading.read import read_class_counts
from decentral.results.reading.run_data import MAX_DETAILED_NODES, Run


def _read_partition(run: Run) -> npt.NDArray[np.int64] | None:
    """Return the training samples per node and class, with one column if the classes are unknown."""
    if (counts := read_class_counts(run)) is not None:
        return counts
    return next((np.array(job.rows)[:, None] for job in run.jobs if len(job.rows) == job.nodes > 1), None)


def describe_partition(run: Run) -> str:
    """Return the caption of the figure that ``plot_partition`` draws."""
    caption, counts = "The partition of the first arm and first seed.", _read_partition(run)
    if counts is None or len(counts) <= MAX_DETAILED_NODES:
        return caption if read_class_counts(run) is None else f"{caption} Each color is one class."
    sizes = counts.sum(axis=1)
    each = f"{sizes.min():,}" if sizes.min() == sizes.max() else f"{sizes.min():,} to {sizes.max():,}"
    caption += f" The histogram counts all {len(sizes):,} nodes, which have {each} samples each."
    if counts.shape[1] > 1:
        caption += f" The right panel shows {SAMPLED_NODES} randomly chosen nodes. Each color is one class."
    return caption


def plot_partition(run: Run) -> Figure | None:
    """Plot the number of training samples of each node, split by class if the classes are known.

    With many nodes, the figure shows a histogram of these numbers, and the classes of a sample of the nodes.
    """
    if (counts := _read_partition(run)) is None:
        return None
    if len(counts) <= MAX_DETAILED_NODES:
        figure, (axes,) = new_figure()
        _draw_classes(figure, axes, counts)
        return figure
    figure, (histogram, *others) = new_figure(1 + (counts.shape[1] > 1))
    edges, nodes = count_in_bins(counts.sum(axis=1, dtype=np.float64))
    if edges[0] == edges[-1]:
        edges += (-0.5, 0.5)
    histogram.stairs(nodes, edges, fill=True, color=GRAY)
    histogram.set(xlabel="training samples", ylabel="nodes", xlim=(edges[0] - 1, edges[-1] + 1))
    histogram.xaxis.set_major_locator(MaxNLocator(5, integer=True))
    for axes in others:
        _draw_classes(figure, axes, counts[sample_nodes(len(counts))])
        axes.set(xlabel=f"{SAMPLED_NODES} of {len(counts):,} nodes", xticks=[])
        axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    return figure


def _draw_classes(figure: Figure, axes: Axes, counts: npt.NDArray[np.int64]) -> None:
    """Draw a bar for each node that stacks its samples by class. ``counts`` has shape (nodes, classes)."""
    nodes, classes = counts.shape
    bar_edges = np.arange(nodes + 1) - 0.5
    tops = np.pad(np.cumsum(counts, axis=1), ((0, 1), (1, 0)), mode="edge")
    tops[:, 0] = 0
    colormap = colormaps["tab10" if classes <= 10 else "turbo"]
    colors = [PALETTE[0]] if classes == 1 else colormap(np.arange(classes) / max(1, classes - 1))
    for number, color in enumerate(colors):
        between = tops[:, number], tops[:, number + 1]
        axes.fill_between(bar_edges, *between, step="post", color=color, linewidth=0, label=str(number))
    axes.vlines(bar_edges, 0, np.maximum(tops[:, -1], np.roll(tops[:, -1], 1)), color="white", linewidth=0.6)
    axes.set(xlabel="node", ylabel="training samples", xlim=(bar_edges[0], bar_edges[-1]), ylim=(0, None))
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    if 1 < classes <= 10:
        add_patch_legend(figure, axes.get_legend_handles_labels()[0])


def plot_final_distribution(run: Run) -> Figure | None:
    """Plot the final metric of every node and seed as dots with a box plot, one row per arm.

    With many nodes, a histogram replaces the dots.
    """
    scores = collect_final_metrics(run).dropna(subset=["score"])
    rows = [
        (style, part["score"].to_numpy(dtype=np.float64) * metric_scale(run))
        for _, style, part in iterate_arms(run, scores, ranked=True)
    ]
    if not rows:
        return None
    figure, (axes,) = new_figure(height=1.1 + (0.6 if run.has_many_nodes else 0.42) * len(rows))
    for index, (style, values) in enumerate(rows):
        height = len(rows) - 1 - index
        if run.has_many_nodes:
            draw_row_histogram(axes, values, height, 0.86, style.color)
        else:
            axes.plot(
                values,
                height + compute_jitter(len(values), 0.46),
                ".",
                color=style.color,
                markersize=3.5,
                alpha=0.55,
                markeredgewidth=0,
                clip_on=False,
            )
        box_color = "#222222" if run.has_many_nodes else style.color
        axes.boxplot(
            [values],
            positions=[height],
            orientation="horizontal",
            widths=0.3 if run.has_many_nodes else 0.56,
            whis=(5, 95),
            showfliers=False,
            showmeans=True,
            meanline=True,
            manage_ticks=False,
            boxprops={"color": box_color},
            whiskerprops={"color": box_color},
            capprops={"color": box_color},
            medianprops={"color": box_color, "linewidth": 1.0},
            meanprops={"color": GRAY, "linewidth": 2.0, "linestyle": "-"},
        )
    label = f"final {metric_label(run, direction=False)} per node"
    label_arm_rows(axes, [style for style, _ in rows], label, margin=0.1)
    axes.set_xlim(compute_limits(np.concatenate([values for _, values in rows]), *metric_range(run)))
    return figure
