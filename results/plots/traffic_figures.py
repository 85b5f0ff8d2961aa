"""Plot what became of the messages, and how busy the uplinks were."""

from __future__ import annotations

import numpy as np
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from decentral.results.analysis import link_statistics
from decentral.results.analysis.link_statistics import FAST, SLOW, UNIFORM, UNLIMITED
from decentral.results.analysis.quantities import (
    MB,
)
from decentral.results.plots.distributions import (
    draw_row_histogram,
)
from decentral.results.plots.style import (
    GRAY,
    add_patch_legend,
    assign_row_styles,
    compute_jitter,
    iterate_arms,
    label_arm_rows,
    new_figure,
)
from decentral.results.reading.run_data import Run

# Colors from the Okabe-Ito palette. Gray marks the outcomes that are due only to the end of the job.
_OUTCOME_STYLES = {
    "delivered": ("delivered", "#0072B2"),
    "replaced": ("replaced", "#56B4E9"),
    "dropped_flush": ("dropped: flush", "#E69F00"),
    "dropped_superseded": ("dropped: superseded", "#F0E442"),
    "dropped_abort": ("dropped: abort", "#D55E00"),
    "dropped_loss": ("dropped: loss", "#CC79A7"),
    "dropped_end": ("dropped: end", "#777777"),
    "dropped_lost_node": ("dropped: lost node", "#009E73"),
    "in_flight": ("in flight at the end", "#C8C8C8"),
}
_MARKERS = {UNLIMITED: "D", FAST: "o", UNIFORM: "o", SLOW: "v"}
_SHIFTS = {UNLIMITED: 0.18, FAST: 0.18, UNIFORM: 0.0, SLOW: -0.18}


def plot_message_outcomes(run: Run) -> Figure | None:
    """Plot what happened to the bytes that each arm's nodes handed to the network.

    The figure shows the fractions that were delivered, replaced by a newer message, dropped or still in
    flight at the end.
    """
    table = link_statistics.average_link_counters(run)
    table = table[table["made_bytes"] > 0].set_index("arm")
    if table.empty or table["made_bytes"].equals(table["delivered_bytes"]):
        return None
    styles = {arm: style for arm, style in assign_row_styles(run).items() if arm in table.index}
    present = {
        name: appearance for name, appearance in _OUTCOME_STYLES.items() if (table[f"{name}_bytes"] > 0).any()
    }
    totals = dict(zip(table.index, MB.format_each(table["made_bytes"] / table["nodes"]), strict=True))
    figure, (axes,) = new_figure(height=1.2 + 0.36 * len(styles))
    for position, arm in enumerate(reversed(styles)):
        row = table.loc[[arm]].iloc[0]
        left = 0.0
        for name, (_, color) in present.items():
            percentage = 100.0 * float(row[f"{name}_bytes"] / row["made_bytes"])
            axes.barh(
                position, percentage, left=left, height=0.6, color=color, edgecolor="white", linewidth=0.6
            )
            left += percentage
        axes.annotate(f"{totals[arm]} MB", (101.5, position), va="center", fontsize=8)
    label_arm_rows(axes, list(styles.values()), "fraction of enqueued payload (%)   |   enqueued per node")
    axes.set_xlim(0.0, 117.0)
    axes.set_xticks(range(0, 101, 20))
    handles = [Patch(facecolor=color, label=label) for label, color in present.values()]
    add_patch_legend(figure, handles, min(4, len(handles)))
    return figure


def plot_uplink_utilization(run: Run) -> Figure | None:
    """Plot the utilization of every uplink, one row per arm, with fast and slow uplinks separated.

    With many nodes, histograms replace the markers.
    """
    table = link_statistics.classify_uplinks(run).dropna(subset=["utilisation"])
    if table["rate_bps"].isna().all():
        return None
    rows = list(iterate_arms(run, table, ranked=True))
    classes = [name for name in _MARKERS if (table["rate_class"] == name).any()]
    figure, (axes,) = new_figure(height=1.05 + (0.7 if run.has_many_nodes else 0.45) * len(rows))
    for position, (_, style, part) in enumerate(reversed(rows)):
        for name in classes:
            busy = 100.0 * part.loc[part["rate_class"] == name, "utilisation"].to_numpy(dtype=np.float64)
            if not len(busy):
                continue
            middle = position + _SHIFTS[name]
            if run.has_many_nodes:
                height = 0.7 if name == UNIFORM else 0.32
                draw_row_histogram(axes, busy, middle, height, style.color)
                if classes != [UNIFORM]:
                    axes.text(102.0, middle, name, va="center", fontsize=8)
            else:
                axes.plot(
                    busy,
                    middle + compute_jitter(len(busy), 0.22),
                    _MARKERS[name],
                    color=style.color,
                    markerfacecolor="white" if name == SLOW else style.color,
                    markersize=3.6,
                    markeredgewidth=0.8,
                    alpha=0.7,
                    clip_on=False,
                )
            axes.plot(
                [busy.mean()] * 2, [middle - 0.17, middle + 0.17], color="#111111", linewidth=2.0, zorder=4
            )
    label_arm_rows(axes, [style for _, style, _ in rows], "utilization of a node's uplink (% of the run)")
    axes.set_xlim(0.0, 100.0)
    if classes != [UNIFORM] and not run.has_many_nodes:
        handles = [
            Line2D(
                [],
                [],
                color=GRAY,
                linestyle="",
                marker=_MARKERS[name],
                markerfacecolor="white" if name == SLOW else GRAY,
                markersize=4.5,
                label=f"{name} uplinks",
            )
            for name in classes
        ]
        add_patch_legend(figure, handles)
    return figure
