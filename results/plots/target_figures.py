"""Plot how long the arms need to reach a target."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from decentral.results.analysis import target_times
from decentral.results.analysis.quantities import (
    NEVER,
    format_metric_value,
    format_misses,
    format_target_times,
    time_label,
)
from decentral.results.analysis.scenario_curves import list_scenarios
from decentral.results.analysis.statistics import estimate_cost
from decentral.results.analysis.target_levels import tabulate_level_times
from decentral.results.plots.labels import escape_mathtext
from decentral.results.plots.learning_curves import (
    assign_curve_styles,
)
from decentral.results.plots.scenario_grid import open_report_grid
from decentral.results.plots.style import (
    GRAY,
    ArmStyle,
    add_arm_legend,
    assign_row_styles,
    evaluation_split,
    label_arm_rows,
    metric_label,
    metric_scale,
    new_figure,
)
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import Run


def plot_time_to_target(run: Run) -> Figure | None:
    """Plot a bar for the time that each arm needed to reach the target value of the metric.

    The bar is hatched if the arm missed the target with at least one seed.
    """
    target = target_times.find_target(run)
    if target is None:
        return None
    times = target_times.time_to_target(run, target.value)
    if not len(times):
        return None
    ends = run.evaluations.groupby("arm", observed=True)["time_s"].max()
    longest = float(ends.max())
    if not longest > 0:
        return None
    arms = target_times.summarize_time_to_target(times).set_index("arm")
    time_labels = format_target_times(times)
    styles = {arm: style for arm, style in assign_row_styles(run).items() if arm in arms.index}
    figure, (axes,) = new_figure(height=0.95 + 0.36 * len(styles))
    reached_by_arm = RowGroups(times[np.isfinite(times["time_s"])], "arm")
    for position, (arm, style) in enumerate(reversed(styles.items())):
        row: pd.Series = arms.loc[[arm]].iloc[0]
        reached = reached_by_arm[arm][["below_s", "time_s"]]
        if row["never"] or not row["n"]:
            end, known, mean_dot_s = float(ends[arm]), int(row["n"]), reached["time_s"].mean()
            axes.barh(
                position, end, height=0.56, facecolor="none", edgecolor=style.color, hatch="////", alpha=0.6
            )
            text = NEVER if row["never"] == known else format_misses(int(row["never"]), known)
            # Place the label away from the dots of the seeds that reached the target.
            middle = 0.5 if math.isnan(mean_dot_s) else 0.25 if mean_dot_s > 0.5 * end else 0.75
            _draw_boxed_text(axes, text if known else "unknown: unfinished", (middle * end, position))
        else:
            middle, _, high = estimate_cost(reached.to_numpy(dtype=np.float64))
            half_width = high - middle
            axes.barh(position, middle, height=0.56, color=style.color, alpha=0.85)
            if half_width > 0:
                error_bar = [[min(half_width, middle)], [half_width]]
                axes.errorbar(middle, position, xerr=error_bar, color="#222222", capsize=3, linewidth=1.0)
            axes.annotate(
                time_labels[arm],
                (max(middle + (half_width if half_width > 0 else 0.0), reached["time_s"].max()), position),
                xytext=(5, 0),
                textcoords="offset points",
                va="center",
                fontsize=8,
            )
        heights = position + np.linspace(0.2, -0.2, len(reached) + 2)[1:-1]
        axes.hlines(heights, reached["below_s"], reached["time_s"], color="#222222", linewidth=0.8)
        axes.plot(reached["time_s"], heights, "o", color="white", markeredgecolor="#222222", ms=3.5)
    goal = (
        f"{evaluation_split(run)} {escape_mathtext(run.metric.title)} of "
        f"{format_metric_value(run, target.value)}"
    )
    label = time_label(run).replace("time", f"time to {goal}", 1)
    label_arm_rows(axes, list(styles.values()), label, margin=0.05)
    axes.set_xlim(0.0, 1.18 * longest)
    return figure


def plot_time_to_each_target(run: Run) -> Figure | None:
    """Plot the time that each arm needed to reach each value of the metric."""
    table = tabulate_level_times(run)
    target = target_times.find_target(run)
    if target is None or table["level"].nunique() < 2 or not table["mid"].any():
        return None
    x_label = f"target for the {metric_label(run)}"
    if list_scenarios(run):
        with open_report_grid(run) as grid:
            longest = 0.0
            for axes, style, rows in grid.iterate_curves(table):
                _draw_level_times(axes, run, rows, style)
                longest = max(longest, rows["mid"].max())
            _set_up_level_axes(grid.figure, run, target.value, longest or table["mid"].max())
            return grid.finish(x_label, time_label(run))
    figure, (axes,) = new_figure()
    arms = set(table["arm"])
    styles = {arm: style for arm, style in assign_curve_styles(run).items() if arm in arms}
    rows_by_arm = RowGroups(table, "arm")
    for arm, style in styles.items():
        _draw_level_times(axes, run, rows_by_arm[arm], style)
    axes.set(xlabel=x_label, ylabel=time_label(run))
    _set_up_level_axes(figure, run, target.value, table["mid"].max())
    add_arm_legend(figure, list(styles.values()))
    return figure


def _draw_level_times(axes: Axes, run: Run, rows: pd.DataFrame, style: ArmStyle) -> None:
    """Draw one arm's ``rows`` of ``tabulate_level_times``."""
    levels = rows["level"] * metric_scale(run)
    if style.thin:
        axes.plot(levels, rows["mid"], color=style.color, alpha=0.45, linewidth=0.7)
        return
    markers: Any = {"marker": style.marker, "markevery": style.space_markers(len(rows)), "markersize": 4}
    axes.plot(levels, rows["mid"], color=style.color, zorder=style.zorder, **markers)
    axes.fill_between(levels, rows["low"], rows["high"], color=style.color, alpha=0.09, linewidth=0)


def _set_up_level_axes(figure: Figure, run: Run, target: float, longest_s: float) -> None:
    """Mark the ``target`` in each panel, and set the shared axes so that harder targets are to the right."""
    for axes in figure.axes:
        axes.axvline(target * metric_scale(run), color=GRAY, linewidth=0.9, linestyle=(0, (1, 1.5)))
    figure.axes[0].set_ylim(0.0, 1.05 * longest_s)
    if not run.metric.higher_is_better:
        figure.axes[0].invert_xaxis()


def _draw_boxed_text(axes: Axes, text: str, position: tuple[float, float]) -> None:
    """Draw ``text`` on a white background, centered at ``position``."""
    box = {"facecolor": "white", "edgecolor": "none", "pad": 1.5}
    axes.annotate(text, position, ha="center", va="center", fontsize=8, color="#222222", bbox=box)
