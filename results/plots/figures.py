"""The figures of a report, with their titles and captions.

Each plotting function returns one figure, or None if the run has no data for it. The functions use
matplotlib's object-oriented interface, so they change no global state. A curve is the mean over nodes and
seeds, and its band is the 95 % confidence interval over seeds. The axis limits depend only on the measured
values, so a band may be clipped.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter

from decentral.network.links import MAX_RECORDED_TRANSFERS
from decentral.results.analysis import link_statistics, metrics, recorded, target_times
from decentral.results.analysis.compare import collect_final_metrics, compare_arms, rank_arms
from decentral.results.analysis.link_statistics import FAST, SLOW, UNIFORM, UNLIMITED
from decentral.results.analysis.quantities import (
    MB,
    format_metric_value,
    format_target_times,
    time_label,
    time_term,
)
from decentral.results.analysis.statistics import MIN_SEEDS_FOR_CI, estimate_cost
from decentral.results.analysis.sweeps import MAX_PLOTTED_ARMS, Panel, build_panels, find_sweep_run
from decentral.results.analysis.target_levels import tabulate_level_times
from decentral.results.plots import privacy, sweep_figure, time_use
from decentral.results.plots.distributions import (
    SAMPLED_NODES,
    count_in_bins,
    draw_row_histogram,
    sample_nodes,
)
from decentral.results.plots.labels import escape_mathtext, make_label, make_unique_labels
from decentral.results.plots.style import (
    GRAY,
    OFFLINE_BINS,
    PALETTE,
    SEEDS_DRAWN,
    ArmStyle,
    add_arm_legend,
    add_line_legend,
    add_patch_legend,
    assign_run_styles,
    assign_styles,
    compute_jitter,
    compute_limits,
    draw_curve,
    evaluation_split,
    find_shared_periods,
    fit_y,
    iterate_arms,
    label_arm_rows,
    label_round_axis,
    metric_label,
    metric_range,
    metric_scale,
    new_figure,
    select_complete_rows,
    shade_offline_periods,
    shade_periods,
    try_log_y,
    widen_flat_y,
)
from decentral.results.plots.timeline_figure import plot_timeline
from decentral.results.plots.winner_map import plot_winner_map
from decentral.results.reading.read import read_class_counts
from decentral.results.reading.run_data import JOB, MAX_DETAILED_NODES, Run

_MAX_PANELS = 6
_MAX_RECORDED_PLOTS = 12
_SWEEP_PLOTS = ("winner_map", "sweep", "sweep_time", "sweep_tops", "sweep_agreement", "time_use")
_PANEL_PLOTS = (*_SWEEP_PLOTS, "score_time", "score_rounds", "spread_rounds", "consensus_rounds")
"""The figures that are drawn for a sweep with many arms, if it needs at most ``_MAX_PANELS`` panels."""


class Plot(NamedTuple):
    """One figure of the report: its file name, title, plotting function and caption.

    ``draw`` returns None if the run has no data for the figure.
    """

    name: str
    title: str
    draw: Callable[[Run], Figure | None]
    caption: str


def plots(run: Run) -> list[Plot]:
    """Return the figures that the report of ``run`` may contain, in the order of the report."""
    interval = (
        ", with its 95 % confidence interval" if max(_count_seeds(run), default=0) >= MIN_SEEDS_FOR_CI else ""
    )
    target = target_times.find_target(run)
    origin = "" if target is None else target.origin
    is_asynchronous = bool(metrics.find_asynchronous_arms(run))
    offline_note = (
        "Gray shading marks times when nodes were offline; darker means more nodes. " if len(run.away) else ""
    )
    if offline_note and run.has_many_nodes:
        offline_note += f"Frequent changes are averaged over {OFFLINE_BINS} equal intervals. "
    histogram_note = (
        "Each shape is a histogram of all nodes with all seeds, scaled to its fullest bin. The colored ticks "
        "mark the lowest and the highest value"
    )
    periods_note = (
        "Yellow shading marks timeline periods that apply to all arms. " if find_shared_periods(run) else ""
    )
    time_axis_note = (
        f"The x axis shows time, because the nodes of asynchronous arms have no common rounds. {offline_note}"
        if is_asynchronous
        else ""
    )
    metric_title = run.metric.title[:1].upper() + run.metric.title[1:]
    all_plots = [
        Plot(
            "winner_map",
            "Ranking of the arms",
            plot_winner_map,
            "Each cell lists the arms with their times to the target, relative to the fastest (geometric "
            "means over seeds), and the mean payload that a node sent until then. “≥” marks a lower bound, "
            "because the arm missed the target with some seed. “≈” means that the evaluations are too far "
            "apart for a precise ratio. Bold arms are not significantly slower than the fastest (paired "
            "t-tests at the 5 % level, each cell on its own). “Not reached” means that no arm reached the "
            f"target with every seed. {origin}",
        ),
        Plot(
            "sweep",
            "Sweep results",
            sweep_figure.plot_sweep_metric,
            "The final metric, averaged over nodes and seeds. If one key is swept, the error bars are 95 "
            "% confidence intervals over seeds, and a dashed line is an arm that does not use the key. If "
            "two keys are swept, each arm has a heat map, and a frame marks its best hyperparameters in "
            "each scenario. With more keys, each panel varies one key and uses the best values of the "
            "other keys.",
        ),
        Plot(
            "sweep_time",
            "Time to target across the sweep",
            sweep_figure.plot_sweep_time_to_target,
            "The time until the mean over nodes first reached the target, averaged over seeds. The layout "
            "is the same as in the figure of the sweep results. “Never” means that at least one seed did "
            f"not reach the target. {origin}",
        ),
        Plot(
            "sweep_tops",
            "Best evaluation across the sweep",
            sweep_figure.plot_sweep_best_evaluation,
            "The best evaluation of each seed, averaged over seeds, with 95 % confidence intervals. The "
            "left panel shows the mean over nodes, and the right panel shows the averaged model.",
        ),
        Plot(
            "sweep_agreement",
            "Differences between nodes across the sweep",
            sweep_figure.plot_sweep_node_differences,
            "Final values, averaged over seeds, with 95 % confidence intervals. The left panel shows the "
            "mean L2 distance between a node's model and the averaged model. The right panel shows the "
            "population standard deviation of the metric over nodes.",
        ),
        Plot(
            "score_time",
            f"{metric_title} over time",
            plot_metric_over_time,
            f"The x axis shows the {time_term(run)} since the start, excluding the time spent on "
            "evaluation. Each point uses the most recent evaluation of every node. "
            f"{offline_note}{periods_note}",
        ),
        Plot(
            "time_use",
            "Where the time went",
            time_use.plot_time_use,
            "A slow node has a much slower uplink or a much longer compute time than the other nodes. The "
            "training time of an unfinished last round is estimated. Staleness is the mean age of the "
            "aggregated messages. Dropped messages were enqueued by a node, but were removed from its queue "
            "or lost. Messages that were under way at the end do not count. A dash means that the logs have "
            "no value." + " Only evenly spaced arms are shown." * (len(run.arms) > time_use.MAX_ARMS),
        ),
        Plot(
            "rows",
            "Training samples per node",
            plot_partition,
            _describe_partition(run),
        ),
        Plot(
            "time_to_target",
            "Time to target",
            plot_time_to_target,
            "The time until the mean over nodes first reached the target. A bar is the mean over "
            f"seeds{interval}. A dot is the first evaluation at which one seed met the target, and its "
            "line starts at the previous evaluation. A hatched bar shows the duration of an arm that did "
            f"not reach the target with every seed. {origin}",
        ),
        Plot(
            "time_to_each_target",
            f"Time to reach each {run.metric.title}",
            plot_time_to_each_target,
            "The lowest curve belongs to the fastest arm, so the order depends on the target where curves "
            f"cross. A curve is the mean over seeds{interval}, and its band covers the gaps between "
            "evaluations. It ends at the best value that the arm reached with every seed.",
        ),
        Plot(
            "score_bytes",
            f"{metric_title} versus traffic",
            plot_metric_over_bytes,
            "The x axis shows the payload sent so far, averaged over nodes and excluding headers. The "
            "axis is logarithmic if the arms send very different amounts.",
        ),
        Plot(
            "fates",
            "Delivered and dropped messages",
            plot_message_outcomes,
            "Each bar divides the enqueued payload bytes by outcome, over all links and averaged over "
            "seeds. The number on the right is the enqueued payload per node. A replaced message arrived, "
            "but a newer message replaced it before it was used. A message is dropped when the sender "
            "flushes its queue (flush), when a flush interrupts the transfer (abort), when the network "
            "loses it (loss), or when the run ends (end). A superseded message was still in the sender's "
            "queue when a newer message for the same receiver was enqueued.",
        ),
        Plot(
            "privacy",
            f"{metric_title} versus privacy leakage",
            privacy.plot_privacy,
            "The y axis shows the final metric, averaged over nodes. The x axis shows the success of the "
            "privacy attack, averaged over the run. Error bars are 95 % confidence intervals over seeds. "
            "The dotted line marks chance level.",
        ),
        Plot(
            "utilisation",
            "Uplink utilization",
            plot_uplink_utilization,
            "The fraction of the run during which a node's uplink was busy. "
            + (histogram_note if run.has_many_nodes else "Each marker is one node with one seed")
            + ", and the black bars are means.",
        ),
        Plot(
            "staleness_rounds",
            "Staleness",
            plot_staleness,
            "Staleness is a message's age, in rounds of a node with normal speed, or of the server. The "
            "curve averages over the messages that a node aggregated in a round, and then over the nodes "
            "that aggregated any message. Synchronous arms have no staleness and are not shown. Arms in "
            "which two nodes average their current models are not shown either.",
        ),
        Plot(
            "score_rounds",
            f"{metric_title} over local rounds",
            plot_metric_over_rounds,
            "Solid lines show the mean over nodes. Dashed lines show the averaged model. "
            f"{_describe_curve_samples(run)}{_explain_round_axis(run)}",
        ),
        Plot(
            "spread_rounds",
            "Variation between nodes",
            plot_node_std,
            f"The population standard deviation of the metric over nodes.{_explain_round_axis(run)}",
        ),
        Plot(
            "final_distribution",
            f"Final {run.metric.title} of each node",
            plot_final_distribution,
            f"{histogram_note if run.has_many_nodes else 'Each dot is one node with one seed'}. "
            "The box shows the quartiles and the median, the whiskers "
            "show the 5th and 95th percentiles, and the thick bar shows the mean. "
            f"{_describe_final_evaluation(run)}",
        ),
        Plot(
            "consensus_rounds",
            f"Consensus distance{' over time' if is_asynchronous else ''}",
            plot_consensus,
            f"The {'squared ' if _uses_squared_distance(run) else ''}L2 distance between a node's model and "
            "the averaged model, computed over all parameters and averaged over nodes. Points where the "
            f"distance is practically 0, such as the common initial model, are not shown. {time_axis_note}",
        ),
        Plot(
            "loss_rounds",
            "Loss",
            plot_loss,
            "The left panel shows the training loss in each local round. The right panel shows the loss "
            "at each evaluation. Both are averaged over nodes."
            f"{_explain_round_axis(run)}",
        ),
        Plot(
            "timeline",
            "Computation and transfers",
            plot_timeline,
            "The nodes with the fastest and the slowest uplinks, for the first seed of each arm. A node's "
            "upper bars show local training. Its lower bars show its outgoing transfers, with "
            "simultaneous transfers in separate rows. A triangle marks queued messages that the node "
            "dropped when it refilled its queue." + _describe_logged_transfers(run),
        ),
    ]
    if len(run.arms) <= MAX_PLOTTED_ARMS or find_sweep_run(run) is not run:
        return [*all_plots, *list_recorded_plots(run).values()]
    kept = _PANEL_PLOTS if len(build_panels(run)) <= _MAX_PANELS else _SWEEP_PLOTS
    return [*(plot for plot in all_plots if plot.name in kept), *list_recorded_plots(run).values()]


def list_recorded_plots(run: Run) -> dict[str, Plot]:
    """Return the figures of the first numeric fields of ``node.record``, by the name of the field."""
    names = recorded.list_numeric_fields(run)[:_MAX_RECORDED_PLOTS]
    if not names or (len(run.arms) > MAX_PLOTTED_ARMS and len(build_panels(run)) > _MAX_PANELS):
        return {}
    result, rounds = {}, recorded.join_rounds(run)
    for number, name in enumerate(names, 1):
        # Some file systems ignore case. The hyphen keeps a numbered file apart from all plain names.
        is_plain = re.fullmatch(r"[a-z0-9_]{1,60}", name)
        arms = set(rounds["arm"][run.recorded[name].index])
        over_time = bool(arms & metrics.find_asynchronous_arms(run))
        caption = (
            "Each point is the mean of the latest values of the nodes that record this field. The x axis "
            "shows time, because the nodes of asynchronous arms have no common rounds."
            if over_time
            else "Each point is the mean over the nodes that recorded this field in that round."
        )
        if name in run.server_rounds:
            caption = "Each point is the value that the server recorded."
        result[name] = Plot(
            f"recorded_{name}" if is_plain else f"recorded-{number}",
            name,
            partial(plot_recorded_field, name=name, over_time=over_time),
            f"{caption} A gap means that a value was not finite.",
        )
    return result


def plot_recorded_field(run: Run, name: str, *, over_time: bool) -> Figure | None:
    """Plot the mean over nodes of the field ``name`` of ``node.record``, over time or local rounds."""
    table = (recorded.average_by_time if over_time else recorded.average_by_round)(run, name)
    x = "time_s" if over_time else "round"
    figure = _plot_curves(run, table, x, "value", make_label(name), y_range=(-math.inf, math.inf))
    for axes in figure.axes if figure is not None else ():
        widen_flat_y(axes)
    return figure


def explain_curves(run: Run) -> str:
    """Return the report's note that explains the lines and bands in all figures."""
    counts = _count_seeds(run)
    numbered = make_unique_labels(run.arms) != [*map(make_label, run.arms)]
    names = " #N after a name is the arm's position in the experiment." if numbered else ""
    if not counts or counts == [1]:
        return f"Each curve is the mean over nodes for a single seed.{names}"
    seeds = "\u2013".join(str(count) for count in dict.fromkeys((counts[0], counts[-1])))
    thin = " Thin lines show individual seeds." if set(counts) & set(SEEDS_DRAWN) else ""
    band = (
        " The band is the 95 % confidence interval, clipped to the axes."
        if counts[-1] >= MIN_SEEDS_FOR_CI
        else ""
    )
    stopped = " If jobs of an arm were stopped at the target, its mean ends with the first of them."
    return (
        f"Each curve is the mean over nodes and {seeds} seeds.{thin}{band} A curve is dotted where some "
        f"seeds had already ended.{stopped if run.stopped_jobs else ''}{names}"
    )


def _count_seeds(run: Run) -> list[int]:
    """Return how many seeds the arms have data for, as a sorted list without duplicates.

    For example, three arms with 5, 3 and 5 seeds give ``[3, 5]``.
    """
    jobs = pd.concat([run.evaluations[JOB], run.rounds[JOB]])
    return sorted(set(jobs.groupby("arm", observed=True)["seed"].nunique()))


def _explain_round_axis(run: Run) -> str:
    """Return a caption sentence that says that the x axis shows the mean round over the nodes.

    The result is "" if the nodes were always in the same round when they were evaluated.
    """
    if not metrics.has_unequal_rounds(run):
        return ""
    return (
        " All nodes are evaluated at the same times. The x axis shows how many local rounds they had "
        "finished by then, averaged over nodes and seeds."
    )


def _describe_curve_samples(run: Run) -> str:
    """Return a caption sentence that names the samples on which the learning curves are evaluated."""
    rows = metrics.select_curve_rows(run.evaluations)
    samples = sorted(set(rows.loc[~rows["final"], "samples"].dropna()))
    count = f"{samples[0]:,.0f} fixed samples of the" if len(samples) == 1 else "the"
    return f"Models are evaluated after aggregation on {count} {evaluation_split(run)} split."


def _describe_logged_transfers(run: Run) -> str:
    """Return caption sentences on what the timeline leaves out, or "" unless the run has many nodes."""
    if not run.has_many_nodes:
        return ""
    limit = f" The log holds only the first {MAX_RECORDED_TRANSFERS:,} transfers of a job."
    return (
        " The nodes are chosen among those whose transfers were logged."
        f"{limit if run.network.transfers_until_s else ''}"
    )


def _describe_final_evaluation(run: Run) -> str:
    """Return a caption sentence that says which evaluation the final values come from."""
    finals = metrics.select_final_rows(run.evaluations)
    return (
        f"The final evaluation uses the whole {finals['split'].iloc[0]} split."
        if len(finals)
        else "The values come from the last round in which all nodes were evaluated."
    )


_MAX_CURVES = 8
_LOG_AXIS_RATIO = 3.0
"""The traffic axis is logarithmic if one arm sends more than this many times as much as another."""


def _curve_styles(run: Run) -> dict[str, ArmStyle]:
    """Return each arm's style, with thin lines for all but the ``_MAX_CURVES`` best arms."""
    top_arms = set(rank_arms(run, compare_arms(run))["arm"].head(_MAX_CURVES))
    return {arm: replace(style, thin=arm not in top_arms) for arm, style in assign_run_styles(run).items()}


def plot_metric_over_time(run: Run) -> Figure | None:
    """Plot the mean metric over time, using the latest evaluation of each node at every point."""
    figure = _plot_metric_curves(run, metrics.aggregate_by_time(run), "time_s", fresh_column="fresh")
    if figure is None:
        return None
    target = target_times.find_target(run)
    for axes in figure.axes:
        shade_offline_periods(axes, run)
        shade_periods(axes, run)
        if target is not None:
            _draw_target(axes, target.value * metric_scale(run), format_metric_value(run, target.value))
    return figure


def plot_metric_over_bytes(run: Run) -> Figure | None:
    """Plot the metric, averaged over nodes, against the number of payload bytes sent per node."""
    table = select_complete_rows(metrics.aggregate_by_time(run))
    if not table["node_avg"].notna().any() or not (table["total_bytes"] > 0).any():
        return None
    sent = table.groupby(["arm", "time_s"], observed=True)["total_bytes"].transform("mean")
    totals = sent.groupby(table["arm"], observed=True).max()
    totals = totals[totals > 0]
    unit, size = ("GB", 1e9) if totals.max() >= 5e9 else ("MB", 1e6) if totals.max() >= 5e4 else ("kB", 1e3)
    figure, (axes,) = new_figure()
    if totals.max() > _LOG_AXIS_RATIO * totals.min():
        axes.set_xscale("log")
        table = table[sent >= totals.min() / 30]
    table["total_bytes"] /= size
    drawn = []
    for arm, style in _curve_styles(run).items():
        if len(rows := table[table["arm"] == arm]):
            options: Any = {"at": "time_s", "new": "fresh", "scale": metric_scale(run)}
            drawn.append(draw_curve(axes, rows, "total_bytes", "node_avg", style, **options))
    fit_y(axes, *metric_range(run))
    if axes.get_xscale() == "log":
        low, high = axes.get_xlim()
        axes.xaxis.set_major_locator(LogLocator(subs=(1, 2, 5) if high < 300 * low else (1,)))
        axes.xaxis.set_major_formatter("{x:g}")
        axes.xaxis.set_minor_formatter(NullFormatter())
    target = target_times.find_target(run)
    if target is not None:
        _draw_target(axes, target.value * metric_scale(run), format_metric_value(run, target.value))
    axes.set(xlabel=f"sent ({unit}/node)", ylabel=metric_label(run))
    add_arm_legend(figure, drawn)
    return figure


def _uses_squared_distance(run: Run) -> bool:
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
        if _uses_squared_distance(run)
        else ("consensus", "consensus distance (L2)")
    )
    is_asynchronous = bool(metrics.find_asynchronous_arms(run))
    table = metrics.aggregate_by_time(run) if is_asynchronous else metrics.aggregate_by_round(run)
    # All nodes start with the same model. That distance of almost 0 must not determine the axis limits.
    table = table[table["consensus"] > 1e-6 * table["consensus"].median()]
    x, fresh_column = ("time_s", "fresh_average") if is_asynchronous else ("round", None)
    figure = _plot_curves(run, table, x, y, label, fresh_column=fresh_column, log=True)
    for axes in figure.axes if figure is not None and is_asynchronous else ():
        shade_offline_periods(axes, run)
    return figure


def _read_partition(run: Run) -> npt.NDArray[np.int64] | None:
    """Return the training samples per node and class, with one column if the classes are unknown."""
    if (counts := read_class_counts(run)) is not None:
        return counts
    return next((np.array(job.rows)[:, None] for job in run.jobs if len(job.rows) == job.nodes > 1), None)


def _describe_partition(run: Run) -> str:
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


def plot_staleness(run: Run) -> Figure | None:
    """Plot how many rounds old the messages were that nodes aggregated, for the asynchronous arms.

    The curves show the mean of this staleness over local rounds.
    """
    table = link_statistics.average_staleness(run)
    stale = table.loc[table["staleness"] > 0, "arm"].unique()
    table = table[table["arm"].isin(stale)]
    return _plot_curves(run, table, "round", "staleness", "staleness (rounds)", height=2.7)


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
    styles = {arm: style for arm, style in assign_run_styles(run).items() if arm in arms.index}
    figure, (axes,) = new_figure(height=0.95 + 0.36 * len(styles))
    for position, (arm, style) in enumerate(reversed(styles.items())):
        row: pd.Series = arms.loc[[arm]].iloc[0]
        reached = times.loc[(times["arm"] == arm) & np.isfinite(times["time_s"]), ["below_s", "time_s"]]
        if row["never"] or not row["n"]:
            end, known, mean_dot_s = float(ends[arm]), int(row["n"]), reached["time_s"].mean()
            axes.barh(
                position, end, height=0.56, facecolor="none", edgecolor=style.color, hatch="////", alpha=0.6
            )
            seeds = "" if row["never"] == known else f" in {row['never']:.0f} of {known} seeds"
            # Place the label away from the dots of the seeds that reached the target.
            middle = 0.5 if math.isnan(mean_dot_s) else 0.25 if mean_dot_s > 0.5 * end else 0.75
            _draw_boxed_text(
                axes, f"never{seeds}" if known else "unknown: unfinished", (middle * end, position)
            )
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
    figure, (axes,) = new_figure()
    styles = {arm: style for arm, style in _curve_styles(run).items() if arm in set(table["arm"])}
    for arm, style in styles.items():
        rows = table[table["arm"] == arm]
        levels = rows["level"] * metric_scale(run)
        if style.thin:
            axes.plot(levels, rows["mid"], color=style.color, alpha=0.45, linewidth=0.7)
            continue
        axes.plot(levels, rows["mid"], color=style.color, marker=style.marker, markevery=6, markersize=4)
        axes.fill_between(levels, rows["low"], rows["high"], color=style.color, alpha=0.09, linewidth=0)
    axes.set(xlabel=f"target for the {metric_label(run)}", ylabel=time_label(run))
    axes.set_ylim(0.0, 1.05 * table["mid"].max())
    axes.axvline(target.value * metric_scale(run), color=GRAY, linewidth=0.9, linestyle=(0, (1, 1.5)))
    if not run.metric.higher_is_better:
        axes.invert_xaxis()
    add_arm_legend(figure, list(styles.values()))
    return figure


def _draw_boxed_text(axes: Axes, text: str, position: tuple[float, float]) -> None:
    """Draw ``text`` on a white background, centered at ``position``."""
    box = {"facecolor": "white", "edgecolor": "none", "pad": 1.5}
    axes.annotate(text, position, ha="center", va="center", fontsize=8, color="#222222", bbox=box)


def _draw_target(axes: Axes, value: float, label: str) -> None:
    low, high = axes.get_ylim()
    if low <= value <= high:
        axes.axhline(value, color=GRAY, linewidth=0.9, linestyle=(0, (1, 1.5)), zorder=1)
        axes.annotate(
            f"target {label}",
            (0.0, value),  # At the left edge, the curves are still far from the target.
            xycoords=("axes fraction", "data"),
            xytext=(2, 2),
            textcoords="offset points",
            fontsize=7.5,
            color=GRAY,
            bbox={"facecolor": "white", "edgecolor": "none", "pad": 1.0},
        )


def plot_metric_over_rounds(run: Run) -> Figure | None:
    """Plot the mean metric of the nodes (solid) and of the averaged model (dashed) over local rounds."""
    return _plot_metric_curves(run, metrics.aggregate_by_round(run), "round", dashed="avg_model")


def plot_node_std(run: Run) -> Figure | None:
    """Plot the standard deviation of the metric across nodes, over local rounds."""
    if not any(job.nodes > 1 for job in run.jobs):
        return None
    table, label = select_complete_rows(metrics.aggregate_by_round(run)), "std over nodes"
    label += " (percentage points)" if run.metric.percent else ""
    low, high = metric_range(run)
    # The standard deviation is largest if half of the nodes are at each end of the metric's range.
    within = (0.0, (high - low) / 2)
    return _plot_curves(run, table, "round", "node_std", label, scale=metric_scale(run), y_range=within)


def plot_loss(run: Run) -> Figure | None:
    """Plot the training loss and the evaluation loss over local rounds, side by side."""
    training = metrics.average_training_loss(run).dropna(subset=["train_loss"])
    evaluated = select_complete_rows(metrics.aggregate_by_round(run)).dropna(subset=["test_loss"])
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
        for arm, style in _curve_styles(run).items():
            if len(rows := table[table["arm"] == arm]):
                drawn[arm] = draw_curve(axes, rows, "round", name, style)
        try_log_y(axes)
        fit_y(axes, lowest=0.0)
        label_round_axis(axes)
        axes.set_ylabel(label)
    add_arm_legend(figure, list(drawn.values()))
    return figure


def plot_final_distribution(run: Run) -> Figure | None:
    """Plot the final metric of every node and seed as dots with a box plot, one row per arm.

    With many nodes, a histogram replaces the dots.
    """
    scores = collect_final_metrics(run).dropna(subset=["score"])
    rows = [
        (style, part["score"].to_numpy(dtype=np.float64) * metric_scale(run))
        for _, style, part in iterate_arms(run, scores)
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


def _plot_metric_curves(
    run: Run, table: pd.DataFrame, x: str, *, fresh_column: str | None = None, dashed: str | None = None
) -> Figure | None:
    """Plot each arm's metric, averaged over nodes, against the column ``x`` of ``table``.

    The y axis stays within the metric's possible range, such as 0 to 100 % for accuracy.
    """
    return _plot_curves(
        run,
        select_complete_rows(table),
        x,
        "node_avg",
        metric_label(run),
        fresh_column=fresh_column,
        dashed=dashed,
        scale=metric_scale(run),
        y_range=metric_range(run),
    )


def _plot_curves(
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
) -> Figure | None:
    """Plot the column ``y`` against the column ``x`` (rounds or time), with one curve per arm.

    ``dashed`` names a second column, which is drawn as a dashed line. A sweep gets one panel per combination
    of values, and all panels have the same axis limits. The result is None if there are no values to plot.
    """
    has_dashed = dashed is not None and bool(table[dashed].notna().any())
    if not has_dashed and not table[y].notna().any():
        return None
    layout = build_panels(run) or [Panel("", {arm: arm for arm in run.arms})]
    columns = min(len(layout), 2 if len(layout) in (2, 4) else 3)
    height = height if len(layout) == 1 else 0.6 + 2.2 * math.ceil(len(layout) / columns)
    figure, all_axes = new_figure(len(layout), height, columns=columns)
    names = list(dict.fromkeys(name for panel in layout for name in panel.lines.values()))
    colors = {
        name: run.colors[arm] for each in layout for arm, name in each.lines.items() if arm in run.colors
    }
    styles = assign_styles(names, {**run.colors, **colors}) if build_panels(run) else _curve_styles(run)
    drawn: dict[str, ArmStyle] = {}
    titles = make_unique_labels(
        [panel.title if columns < 3 else panel.title.replace(", ", "\n") for panel in layout]
    )
    for axes, panel, title in zip(all_axes, layout, titles, strict=True):
        for arm, name in panel.lines.items():
            if len(rows := table[table["arm"] == arm]):
                style = replace(styles[name], stopped=any(job.arm == arm for job in run.stopped_jobs))
                drawn[name] = draw_curve(axes, rows, x, y, style, new=fresh_column, scale=scale)
                if dashed:
                    draw_curve(axes, rows, x, dashed, style, new=fresh_column, scale=scale, dashed=True)
        axes.set_title(title, fontsize=8.5)
    if log and any([try_log_y(axes) for axes in all_axes]):
        for axes in all_axes:
            axes.set_yscale("log")
    for axes in all_axes:
        fit_y(axes, *y_range)
    axis_limits = np.array([(*axes.get_xlim(), *axes.get_ylim()) for axes in all_axes if axes.has_data()])
    lowest, highest = axis_limits.min(axis=0), axis_limits.max(axis=0)
    for index, axes in enumerate(all_axes):
        axes.set_xlabel(time_label(run))
        if x == "round":
            label_round_axis(axes)
        axes.set(xlim=(lowest[0], highest[1]), ylim=(lowest[2], highest[3]))
        if index < len(all_axes) - columns:
            axes.set_xlabel("")
        axes.set_ylabel(label if index % columns == 0 else "")
    if has_dashed and len(layout) == 1:  # Small panels have no room, and the caption explains the lines too.
        add_line_legend(all_axes[0])
    add_arm_legend(figure, list(drawn.values()))
    return figure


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
    styles = {arm: style for arm, style in assign_run_styles(run).items() if arm in table.index}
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
    rows = list(iterate_arms(run, table))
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
