"""List the figures of a report, with their titles and captions.

The plotting functions are in the other modules of this package. Each returns one figure, or None if the run
has no data for it. They use matplotlib's object-oriented interface, so they change no global state.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pandas as pd
from matplotlib.figure import Figure

from decentral.network.links import MAX_RECORDED_TRANSFERS
from decentral.results.analysis import metrics, recorded, target_times
from decentral.results.analysis.quantities import (
    time_term,
)
from decentral.results.analysis.scenario_curves import choose_curves, list_scenarios
from decentral.results.analysis.statistics import MIN_SEEDS_FOR_CI
from decentral.results.analysis.sweeps import MAX_PLOTTED_ARMS, build_panels, find_sweep_run
from decentral.results.plots import privacy, sweep_figure, time_use
from decentral.results.plots.delivery_map import MAX_CELLS, plot_delivery_map
from decentral.results.plots.labels import make_label, make_unique_labels
from decentral.results.plots.learning_curves import (
    plot_consensus,
    plot_evaluation_loss,
    plot_loss,
    plot_metric_over_bytes,
    plot_metric_over_rounds,
    plot_metric_over_time,
    plot_node_std,
    plot_recorded_field,
    plot_staleness,
    plot_training_loss,
    uses_squared_distance,
)
from decentral.results.plots.node_figures import describe_partition, plot_final_distribution, plot_partition
from decentral.results.plots.scenario_grid import select_variants
from decentral.results.plots.style import (
    OFFLINE_BINS,
    SEEDS_DRAWN,
    evaluation_split,
    find_shared_periods,
)
from decentral.results.plots.target_figures import plot_time_to_each_target, plot_time_to_target
from decentral.results.plots.timeline_figure import plot_timeline
from decentral.results.plots.traffic_figures import plot_message_outcomes, plot_utilization
from decentral.results.plots.winner_map import plot_winner_map
from decentral.results.reading.run_data import JOB, Run

_MAX_PANELS = 6
_MAX_RECORDED_PLOTS = 12
_WAIT_CAUSES = (
    "A wait for messages is split by where the message that ended it was: not yet enqueued by its sender, in "
    "the send queue, or on the network. "
)
_SWEEP_PLOTS = ("winner_map", "sweep", "sweep_time", "sweep_tops", "sweep_agreement", "time_use")
_PANEL_PLOTS = (*_SWEEP_PLOTS, "score_time", "score_rounds", "spread_rounds", "consensus_rounds")
"""The figures that are drawn for a sweep with many arms, if it needs at most ``_MAX_PANELS`` panels."""
_MAX_SCENARIOS = 12
_SCENARIO_PLOTS = ("score_time", "score_bytes")
"""The curves that are drawn for every sweep with at most ``_MAX_SCENARIOS`` scenarios."""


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
    shaded = [select_variants(run, scenario.arms) for scenario in list_scenarios(run)] or [run]
    has_periods = any(map(find_shared_periods, shaded))
    periods_note = "Yellow shading marks timeline periods that apply to all arms. " if has_periods else ""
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
            "t-tests at the 5 % level, each cell on its own), or had a disadvantage. “Not reached” means "
            f"that no arm reached the target with every seed. {origin}",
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
            "A slow node has a much slower uplink or a much longer compute time than the other nodes. "
            + _WAIT_CAUSES * (not run.waits.empty)
            + "The training time of an unfinished last round is estimated. Staleness is the mean age of the "
            "aggregated messages. Dropped messages were enqueued by a node, but were removed from its queue "
            "or lost. Messages that were under way at the end do not count. A dash means that the logs have "
            "no value." + " Only evenly spaced arms are shown." * (len(run.arms) > time_use.MAX_ARMS),
        ),
        Plot(
            "rows",
            "Training samples per node",
            plot_partition,
            describe_partition(run),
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
            "Link utilization",
            plot_utilization,
            "The used fraction of each node's bandwidth, and the fraction of the time for which its "
            "transfers were blocked. "
            + (histogram_note if run.has_many_nodes else "Each marker is one node with one seed")
            + ", and the black bars are means.",
        ),
        Plot(
            "deliveries",
            "Who delivered to whom",
            plot_delivery_map,
            "The payload that each sender delivered to each receiver, for the first seed of each arm. "
            "Replaced messages do not count. Lines separate fast nodes, slow nodes and a server. Above "
            f"{MAX_CELLS} nodes, a cell is the mean over two groups of nodes, which are labeled with "
            "their first node. Each panel has its own scale.",
        ),
        Plot(
            "staleness_rounds",
            "Staleness",
            plot_staleness,
            "Staleness is the time since a message was created, in rounds of a node with normal speed. A "
            "server counts its own rounds. The "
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
            f"The {'squared ' if uses_squared_distance(run) else ''}L2 distance between a node's model and "
            "the averaged model, computed over all parameters and averaged over nodes. Points where the "
            f"distance is practically 0, such as the common initial model, are not shown. {time_axis_note}",
        ),
        *_list_loss_plots(run),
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
    kept = set(_PANEL_PLOTS if _count_panels(run) <= _MAX_PANELS else _SWEEP_PLOTS)
    if 0 < len(list_scenarios(run)) <= _MAX_SCENARIOS:
        kept.update(_SCENARIO_PLOTS)
    return [*(plot for plot in all_plots if plot.name in kept), *list_recorded_plots(run).values()]


def _count_panels(run: Run) -> int:
    """Return the number of combinations of swept values whose curves would need their own panels."""
    return max(len(build_panels(run)), len(list_scenarios(run)))


def _list_loss_plots(run: Run) -> list[Plot]:
    """Return the figure of both losses, or a figure for each loss if the scenarios need the panels."""
    round_note = _explain_round_axis(run)
    if not list_scenarios(run):
        caption = (
            "The left panel shows the training loss in each local round. The right panel shows the loss "
            f"at each evaluation. Both are averaged over nodes.{round_note}"
        )
        return [Plot("loss_rounds", "Loss", plot_loss, caption)]
    training = "The training loss in each local round, averaged over nodes."
    evaluation = f"The loss at each evaluation, averaged over nodes.{round_note}"
    return [
        Plot("loss_rounds", "Training loss", plot_training_loss, training),
        Plot(
            "test_loss_rounds", f"{evaluation_split(run).capitalize()} loss", plot_evaluation_loss, evaluation
        ),
    ]


def list_recorded_plots(run: Run) -> dict[str, Plot]:
    """Return the figures of the first numeric fields of ``node.record``, by the name of the field."""
    names = recorded.list_numeric_fields(run)[:_MAX_RECORDED_PLOTS]
    if not names or (len(run.arms) > MAX_PLOTTED_ARMS and _count_panels(run) > _MAX_PANELS):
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


def explain_curves(run: Run) -> str:
    """Return the report's note that explains the lines and bands in all figures."""
    counts = _count_seeds(run)
    numbered = make_unique_labels(run.arms) != [*map(make_label, run.arms)]
    names = " #N after a name is the arm's position in the experiment." if numbered else ""
    if not counts or counts == [1]:
        return f"Each curve is the mean over nodes for a single seed.{names}"
    seeds = "\u2013".join(str(count) for count in dict.fromkeys((counts[0], counts[-1])))
    thin = " Thin lines show individual seeds." if set(counts) & set(SEEDS_DRAWN) else ""
    if not run.complete:
        thin += " An arm with finished jobs is drawn without its unfinished jobs."
    band = (
        " The band is the 95 % confidence interval, clipped to the axes."
        if counts[-1] >= MIN_SEEDS_FOR_CI
        else ""
    )
    return (
        f"Each curve is the mean over nodes and {seeds} seeds, until the first seed ends.{thin}{band}{names}"
    )


def explain_panels(run: Run) -> str:
    """Return the report's note on the curves of several scenarios, or "" if the run has only one."""
    count = len(list_scenarios(run))
    if not count:
        return ""
    if count > _MAX_SCENARIOS:
        return (
            f"The report has no curves for {count} scenarios. Select scenarios with decentral report RUN "
            "--scenario KEY=VALUE, or draw them all with run.plot() in Python."
        )
    if not choose_curves(run).shows_best:
        return "Each panel shows one scenario."
    return (
        "Each panel shows one scenario, and each arm has its best hyperparameters there, which is "
        "optimistic. To see the curves of the other values, add --scenario or --arm to decentral report RUN."
    )


def _count_seeds(run: Run) -> list[int]:
    """Return how many seeds the arms have data for, as a sorted list without duplicates.

    For example, three arms with 5, 3 and 5 seeds give ``[3, 5]``.
    """
    jobs = pd.concat([run.evaluations[JOB], run.rounds[JOB]])
    return sorted(set(jobs.groupby("arm", observed=True)["seed"].nunique()))


def _explain_round_axis(run: Run) -> str:
    """Return a caption sentence that says how nodes in different rounds form a curve.

    The result is "" if the nodes were always in the same round when they were evaluated.
    """
    if not metrics.has_unequal_rounds(run):
        return ""
    return (
        " Each node counts with its model after that round, which is interpolated if the node was not "
        "evaluated then. A curve ends with the last round of the slowest node that is never offline."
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
