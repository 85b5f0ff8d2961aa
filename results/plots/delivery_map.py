"""Plot who delivered how much to whom."""

from __future__ import annotations

import math

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.image import AxesImage

from decentral.results.analysis.bottlenecks import list_participants
from decentral.results.plots.style import iterate_arms, new_figure
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, NODE, Run

MAX_CELLS = 64
"""With more nodes, a row or column of the map stands for several nodes."""
_MAX_TICKS = 17


def group_nodes(nodes: pd.DataFrame) -> pd.DataFrame:
    """Return a job's ``nodes``, fast ones first, with the number of their ``cell``. No cell mixes classes."""
    nodes = nodes.sort_values(["rate_class", "node"])
    positions = nodes.groupby("rate_class", observed=True).cumcount()
    starts_cell = positions % math.ceil(len(nodes) / MAX_CELLS) == 0
    return nodes.assign(cell=starts_cell.cumsum() - 1).set_index("node")


def average_deliveries(links: pd.DataFrame, cells: pd.Series) -> pd.DataFrame:
    """Return the delivered bytes per pair of nodes, with the senders' ``cells`` as the rows."""
    sizes = np.bincount(cells)
    sums = np.zeros((len(sizes), len(sizes)))
    np.add.at(sums, (cells[links["node"]], cells[links["to"]]), links["delivered_bytes"])
    pairs = np.outer(sizes, sizes) - np.diag(sizes)
    return pd.DataFrame(sums) / pd.DataFrame(pairs)


def plot_delivery_map(run: Run) -> Figure | None:
    """Plot the delivered payload between all senders and receivers, for the first seed of each arm."""
    links = run.network.links[[*NODE, "to", "delivered_bytes"]]
    deliveries = RowGroups(links[links["delivered_bytes"] > 0], JOB)
    panels = []
    for arm, style, nodes in iterate_arms(run, list_participants(run)):
        seed = nodes["seed"].min()
        delivered = deliveries[arm, seed]
        if len(delivered):
            panels.append((style.label, group_nodes(nodes[nodes["seed"] == seed]), delivered))
    if not panels:
        return None
    height = 3.8 if len(panels) == 1 else 2.45 * math.ceil(len(panels) / 2)
    figure, all_axes = new_figure(len(panels), height, columns=2)
    for axes, (label, nodes, delivered) in zip(all_axes, panels, strict=True):
        megabytes = average_deliveries(delivered, nodes["cell"]) / 1e6
        image = axes.imshow(megabytes, cmap="Blues", vmin=0, interpolation="none")
        _add_colorbar(figure, axes, image)
        # Without y, matplotlib measures all tick labels again whenever it places the title.
        axes.set_title(label, y=1.0, fontsize=8.5, wrap=True)
        _label_cells(axes, nodes)
    return figure


def _add_colorbar(figure: Figure, axes: Axes, image: AxesImage) -> None:
    """Add the scale of ``image`` beside ``axes``, with an image of the colors in place of the usual mesh.

    For an SVG or PDF file, matplotlib would rasterize each mesh on a canvas as large as the whole figure.
    """
    bar = figure.colorbar(image, ax=axes, shrink=0.8)
    assert bar.solids is not None
    bar.solids.remove()
    colors = image.cmap(np.arange(image.cmap.N)[:, None])
    bar.ax.imshow(
        colors, aspect="auto", interpolation="none", origin="lower", extent=(0, 1, *image.get_clim())
    )
    bar.set_label("delivered (MB)", fontsize=8)
    bar.ax.tick_params(labelsize=7)


def _label_cells(axes: Axes, nodes: pd.DataFrame) -> None:
    """Label the cells with their first nodes, and separate the classes by lines."""
    first_nodes = nodes.reset_index().groupby("cell")["node"].first()
    ticks = first_nodes[:: math.ceil(len(first_nodes) / _MAX_TICKS)]
    axes.tick_params(labelsize=7, length=2)
    axes.grid(visible=False)
    axes.set_xticks(ticks.index, map(str, ticks), rotation=90)
    axes.set_yticks(ticks.index, map(str, ticks))
    starts = nodes.groupby("rate_class", observed=True)["cell"].min()
    for start in starts.iloc[1:]:
        axes.axhline(start - 0.5, color="#D55E00", linewidth=0.8)
        axes.axvline(start - 0.5, color="#D55E00", linewidth=0.8)
    order = f" ({' | '.join(starts.index)})" if len(starts) > 1 else ""
    axes.set_xlabel(f"receiver{order}", fontsize=8)
    axes.set_ylabel("sender", fontsize=8)
