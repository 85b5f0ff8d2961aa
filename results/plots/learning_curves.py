"""Plot metrics, losses and recorded fields over time, rounds or traffic.

A curve is the mean over nodes and seeds, and its band is the 95 % confidence interval over seeds. The axis
limits depend only on the measured values, so a band may be clipped.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import LogLocator, NullFormatter

from decentral.results.analysis import link_statistics, metrics, recorded, target_times
from decentral.results.analysis.compare import compare_arms, rank_arms
from decentral.results.analysis.quantities import (
    format_metric_value,
    time_label,
)
from decentral.results.analysis.round_curves import aggregate_by_own_round
from decentral.results.analysis.scenario_curves import list_scenarios
from decentral.results.analysis.sweeps import Panel, build_panels
from decentral.results.plots.curves import select_traffic_curves
from decentral.results.plots.labels import make_label, make_unique_labels
from decentral.results.plots.scenario_grid import open_report_grid
from decentral.results.plots.style import (
    GRAY,
    ArmStyle,
    Shader,
    add_arm_legend,
    add_line_legend,
    assign_run_styles,
    assign_styles,
    draw_curve,
    evaluation_split,
    fit_y,
    label_round_axis,
    metric_label,
    metric_range,
    metric_scale,
    new_figure,
    select_complete_rows,
    select_drawn_rows,
    shade_offline_periods,
    shade_periods,
    try_log_y,
    widen_flat_y,
)
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import Run

_MAX_CURVES = 8
_LOG_AXIS_RATIO = 3.0
"""The traffic axis is logarithmic if one arm sends more than this many times as much as another."""


def assign_curve_styles(run: Run) -> dict[str, ArmStyle]:
    """Return each arm's style, with thin lines for all but the ``_MAX_CURVES`` best arms."""
    top_arms = set(rank_arms(run, compare_arms(run))["arm"].head(_MAX_CURVES))
    return {arm: replace(style, thin=arm not in top_arms) for arm, style in assign_run_styles(run).items()}


def plot_metric_over_time(run: Run) -> Figure | None:
    """Plot the mean metric over time, using the latest evaluation of each node at every point."""
    table, shaders = metrics.aggregate_by_time(run), (shade_offline_periods, shade_periods)
    figure = _plot_metric_curves(run, table, "time_s", fresh_column="fresh", shaders=shaders)
    if figure is not None:
        _draw_target(figure, run)
    return figure


def plot_metric_over_bytes(run: Run) -> Figure | None:
    """Plot the metric, averaged over nodes, against the number of payload bytes sent per node."""
    table = select_traffic_curves(run, None).table
    if not table["node_avg"].notna().any() or not (table["total_bytes"] > 0).any():
        return None
    sent = table.groupby(["arm", "point"], observed=True)["total_bytes"].transform("mean")
    totals = sent.groupby(table["arm"], observed=True).max()
    totals = totals[totals > 0]
    unit, size = ("GB", 1e9) if totals.max() >= 5e9 else ("MB", 1e6) if totals.max() >= 5e4 else ("kB", 1e3)
    is_logarithmic = totals.max() > _LOG_AXIS_RATIO * totals.min()
    if is_logarithmic:
        table = table[sent >= totals.min() / 30]
    table["total_bytes"] /= size
    options: Any = {"at": "point", "new": "fresh", "scale": metric_scale(run)}
    if list_scenarios(run):
        with open_report_grid(run) as grid:
            grid.draw_curves(table, "total_bytes", "node_avg", log_x=is_logarithmic, **options)
            grid.fit_y(metric_range(run))
            _draw_target(grid.figure, run)
            return grid.finish(f"sent ({unit}/node)", metric_label(run))
    figure, (axes,) = new_figure()
    if is_logarithmic:
        axes.set_xscale("log")
    rows_by_arm = RowGroups(select_drawn_rows(run, table), "arm")
    drawn = []
    for arm, style in assign_curve_styles(run).items():
        if len(rows := rows_by_arm[arm]):
            drawn.append(draw_curve(axes, rows, "total_bytes", "node_avg", style, **options))
    fit_y(axes, *metric_range(run))
    if axes.get_xscale() == "log":
        low, high = axes.get_xlim()
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 300 * low else (1,)))
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(NullFormatter())
    _draw_target(figure, run)
    axes.set(xlabel=f"sent ({unit}/node)", ylabel=metric_label(run))
    add_arm_legend(figure, drawn)
    return figure


def uses_squared_distance(run: Run) -> bool:
    """Return whether the plot of the distance between the nodes' models should show the squared distance.

    The squared distance is shown for the ``quadratic`` task, so that it can be compared with theoretical
    bounds.
    """
    tasks = {arm["data"]["name"] for arm in run.resolved.get("arms", [])}
    return tasks == {"quadratic"} and bool(run.averages["consensus_squared"].notna().any())


def plot_consensus(run: Run) -> Figure | None:
    """Plot the consensus distance, the mean distance between a node's model and the averaged model.

    The x axis shows local rounds, or time if any arm is asynchronous. The y axis is logarithmic if the values
    span more than a factor of 30.
    """
    y, label = (
        ("consensus_squared", "squared consensus distance")
        if uses_squared_distance(run)
        else ("consensus", "consensus distance (L2)")
    )
    is_asynchronous = bool(metrics.find_asynchronous_arms(run))
    table = metrics.aggregate_by_time(run) if is_asynchronous else aggregate_by_own_round(run)
    # All nodes start with the same model. That distance of almost 0 must not determine the axis limits.
    table = table[table["consensus"] > 1e-6 * table["consensus"].median()]
    x, fresh_column = ("time_s", "fresh_average") if is_asynchronous else ("round", None)
    shaders = [shade_offline_periods] if is_asynchronous else []
    return plot_curves(run, table, x, y, label, fresh_column=fresh_column, log=True, shaders=shaders)


def plot_staleness(run: Run) -> Figure | None:
    """Plot how many rounds old the messages were that nodes aggregated, for the asynchronous arms.

    The curves show the mean of this staleness over local rounds.
    """
    table = link_statistics.average_staleness(run)
    stale = table.loc[table["staleness"] > 0, "arm"].unique()
    table = table[table["arm"].isin(stale)]
    return plot_curves(run, table, "round", "staleness", "staleness (rounds)", height=2.7)


def _draw_target(figure: Figure, run: Run) -> None:
    """Draw the target as a dotted line in each panel. Of several scenarios, only the first gets its label."""
    target = target_times.find_target(run)
    if target is None:
        return
    value = target.value * metric_scale(run)
    for axes in figure.axes:
        low, high = axes.get_ylim()
        if not low <= value <= high:
            continue
        axes.axhline(value, color=GRAY, linewidth=0.9, linestyle=(0, (1, 1.5)), zorder=1)
        if list_scenarios(run) and axes is not figure.axes[0]:
            continue
        label = axes.annotate(
            f"target {format_metric_value(run, target.value)}",
            (0.0, value),  # At the left edge, the curves are still far from the target.
            xycoords=("axes fraction", "data"),
            xytext=(2, 2),
            textcoords="offset points",
            fontsize=7.5,
            color=GRAY,
            bbox={"facecolor": "white", "edgecolor": "none", "pad": 1.0},
        )
        if list_scenarios(run):
            label.set_zorder(1.5)  # In a small panel, the label would hide the curves.


def plot_metric_over_rounds(run: Run) -> Figure | None:
    """Plot the mean metric of the nodes (solid) and of the averaged model (dashed) over local rounds."""
    return _plot_metric_curves(run, aggregate_by_own_round(run), "round", dashed="avg_model")


def plot_node_std(run: Run) -> Figure | None:
    """Plot the standard deviation of the metric across nodes, over local rounds."""
    if not any(job.nodes > 1 for job in run.jobs):
        return None
    table, label = select_complete_rows(aggregate_by_own_round(run)), "std over nodes"
    label += " (percentage points)" if run.metric.percent else ""
    low, high = metric_range(run)
    # The standard deviation is largest if half of the nodes are at each end of the metric's range.
    within = (0.0, (high - low) / 2)
    return plot_curves(run, table, "round", "node_std", label, scale=metric_scale(run), y_range=within)


def plot_training_loss(run: Run) -> Figure | None:
    """Plot the training loss over local rounds."""
    table = metrics.average_training_loss(run).dropna(subset=["train_loss"])
    return plot_curves(run, table, "round", "train_loss", "training loss", log=True)


def plot_evaluation_loss(run: Run) -> Figure | None:
    """Plot the loss at each evaluation over local rounds."""
    table = select_complete_rows(aggregate_by_own_round(run)).dropna(subset=["test_loss"])
    return plot_curves(run, table, "round", "test_loss", f"{evaluation_split(run)} loss", log=True)


def plot_loss(run: Run) -> Figure | None:
    """Plot the training loss and the evaluation loss over local rounds, side by side."""
    training = metrics.average_training_loss(run).dropna(subset=["train_loss"])
    evaluated = select_complete_rows(aggregate_by_own_round(run)).dropna(subset=["test_loss"])
    panels = [
        (table, name, label)
        for table, name, label in (
            (training, "train_loss", "training loss"),
            (evaluated, "test_loss", f"{evaluation_split(run)} loss"),
        )
        if len(table)
    ]
    if not panels:
        return None
    figure, all_axes = new_figure(len(panels))
    drawn: dict[str, ArmStyle] = {}
    for axes, (table, name, label) in zip(all_axes, panels, strict=True):
        rows_by_arm = RowGroups(select_drawn_rows(run, table), "arm")
        for arm, style in assign_curve_styles(run).items():
            if len(rows := rows_by_arm[arm]):
                drawn[arm] = draw_curve(axes, rows, "round", name, style)
        try_log_y(axes)
        fit_y(axes, lowest=0.0)
        label_round_axis(axes)
        axes.set_ylabel(label)
    add_arm_legend(figure, list(drawn.values()))
    return figure


def _plot_metric_curves(
    run: Run,
    table: pd.DataFrame,
    x: str,
    *,
    fresh_column: str | None = None,
    dashed: str | None = None,
    shaders: Sequence[Shader] = (),
) -> Figure | None:
    """Plot each arm's metric, averaged over nodes, against the column ``x`` of ``table``.

    The y axis stays within the metric's possible range, such as 0 to 100 % for accuracy.
    """
    return plot_curves(
        run,
        select_complete_rows(table),
        x,
        "node_avg",
        metric_label(run),
        fresh_column=fresh_column,
        dashed=dashed,
        scale=metric_scale(run),
        y_range=metric_range(run),
        shaders=shaders,
    )


def plot_curves(
    run: Run,
    table: pd.DataFrame,
    x: str,
    y: str,
    label: str,
    *,
    fresh_column: str | None = None,
    dashed: str | None = None,
    scale: float = 1.0,
    log: bool = False,
    y_range: tuple[float, float] = (0.0, math.inf),
    height: float = 3.15,
    shaders: Sequence[Shader] = (),
) -> Figure | None:
    """Plot the column ``y`` against the column ``x`` (rounds or time), with one curve per arm.

    ``dashed`` names a second column, which is drawn as a dashed line. A sweep gets one panel per scenario,
    or else per combination of hyperparameters, and all panels have the same axis limits. The ``shaders`` mark
    periods in each panel. The result is None if there are no values to plot.
    """
    has_dashed = dashed is not None and bool(table[dashed].notna().any())
    if not has_dashed and not table[y].notna().any():
        return None
    x_label = "local rounds" if x == "round" else time_label(run)
    if list_scenarios(run):
        with open_report_grid(run) as grid:
            grid.draw_curves(table, x, y, dashed=dashed, new=fresh_column, scale=scale)
            grid.fit_y(y_range, log=log)
            grid.shade(*shaders)
            return grid.finish(x_label, label, integer_x=x == "round")
    layout = build_panels(run) or [Panel("", {arm: arm for arm in run.arms})]
    columns = min(len(layout), 2 if len(layout) in (2, 4) else 3)
    height = height if len(layout) == 1 else 0.6 + 2.2 * math.ceil(len(layout) / columns)
    figure, all_axes = new_figure(len(layout), height, columns=columns)
    names = list(dict.fromkeys(name for panel in layout for name in panel.lines.values()))
    colors = {
        name: run.colors[arm] for each in layout for arm, name in each.lines.items() if arm in run.colors
    }
    styles = assign_styles(names, {**run.colors, **colors}) if build_panels(run) else assign_curve_styles(run)
    drawn: dict[str, ArmStyle] = {}
    titles = make_unique_labels(
        [panel.title if columns < 3 else panel.title.replace(", ", "\n") for panel in layout]
    )
    rows_by_arm = RowGroups(select_drawn_rows(run, table), "arm")
    for axes, panel, title in zip(all_axes, layout, titles, strict=True):
        for arm, name in panel.lines.items():
            if len(rows := rows_by_arm[arm]):
                style = styles[name]
                drawn[name] = draw_curve(axes, rows, x, y, style, new=fresh_column, scale=scale)
                if dashed:
                    draw_curve(axes, rows, x, dashed, style, new=fresh_column, scale=scale, dashed=True)
        axes.set_title(title, fontsize=8.5)
    _equalize_limits(all_axes, y_range, log=log)
    for index, axes in enumerate(all_axes):
        axes.set_xlabel(x_label)
        if x == "round":
            label_round_axis(axes)
        if index < len(all_axes) - columns:
            axes.set_xlabel("")
        axes.set_ylabel(label if index % columns == 0 else "")
        for shade in shaders:
            shade(axes, run)
    if has_dashed and len(layout) == 1:  # Small panels have no room, and the caption explains the lines too.
        add_line_legend(all_axes[0])
    add_arm_legend(figure, list(drawn.values()))
    return figure


def _equalize_limits(all_axes: Sequence[Axes], y_range: tuple[float, float], *, log: bool) -> None:
    """Give all panels the limits that fit all their curves. ``log`` allows a logarithmic y axis."""
    if log and any([try_log_y(axes) for axes in all_axes]):
        for axes in all_axes:
            axes.set_yscale("log")
    for axes in all_axes:
        fit_y(axes, *y_range)
    axis_limits = np.array([(*axes.get_xlim(), *axes.get_ylim()) for axes in all_axes if axes.has_data()])
    lowest, highest = axis_limits.min(axis=0), axis_limits.max(axis=0)
    for axes in all_axes:
        axes.set(xlim=(lowest[0], highest[1]), ylim=(lowest[2], highest[3]))


def plot_recorded_field(run: Run, name: str, *, over_time: bool) -> Figure | None:
    """Plot the mean over nodes of the field ``name`` of ``node.record``, over time or local rounds."""
    table = (recorded.average_by_time if over_time else recorded.average_by_round)(run, name)
    x = "time_s" if over_time else "round"
    figure = plot_curves(run, table, x, "value", make_label(name), y_range=(-math.inf, math.inf))
    for axes in figure.axes if figure is not None else ():
        widen_flat_y(axes)
    return figure
