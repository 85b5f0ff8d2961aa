"""Select the curve that ``run.plot`` draws for a name: a metric, a recorded field or a logged quantity."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pandas as pd

from decentral.errors import ConfigError, format_problem, suggest_choice
from decentral.files.wait_fields import WAIT_FIELDS
from decentral.results.analysis import link_statistics, metrics, recorded
from decentral.results.analysis.round_curves import aggregate_by_own_round
from decentral.results.plots.labels import make_label
from decentral.results.plots.style import metric_label, metric_range, metric_scale, select_complete_rows
from decentral.results.reading.evaluations import mark_undefined
from decentral.results.reading.run_data import JOB, NODE, RECORDED_PREFIX, Metric, Run

_LOGGED_PREFIX = "logged."
"""The prefix of a built-in quantity whose name is taken by a metric or a recorded field."""
_ALIASES = {"acc": "accuracy", "test_loss": "loss", "sent_bytes": "total_bytes"}
_NODE_STATISTICS = ("node_avg", "node_std", "best", "worst")
_OBSERVER_STATISTICS = ("avg_model", "avg_model_loss", "consensus", "consensus_squared")
_METRIC_SUFFIXES = {
    "node_avg": "",
    "node_avg_all": ", all nodes",
    "best": ", best node",
    "worst": ", worst node",
    "avg_model": ", averaged model",
}
"""The statistics that are values of the primary metric, with the end of their axis label."""
_OBSERVER_LABELS = {
    "avg_model_loss": "loss of the averaged model",
    "consensus": "consensus distance (L2)",
    "consensus_squared": "squared consensus distance",
}
_ROUND_LABELS = {
    "train_loss": "training loss",
    "staleness": "staleness (rounds)",
    "train_s": "training time per round (s)",
    "wait_s": "waiting time per round (s)",
    **{field: f"waiting time per round, {cause} (s)" for cause, field in WAIT_FIELDS.items()},
    "time_s": "time (s)",
    "wall_s": "wall-clock time (s)",
    "made": "enqueued (messages/node)",
    "sent": "sent (messages/node)",
    "received": "received (messages/node)",
    "aggregated": "aggregated (messages/node)",
    "replaced": "replaced (messages/node)",
    "discarded": "discarded (messages/node)",
    "dropped": "dropped (messages/node)",
    "made_bytes": "enqueued (bytes/node)",
    "total_bytes": "sent (bytes/node)",
    "dropped_bytes": "dropped (bytes/node)",
    "total_meta": "headers (bytes/node)",
}
_LEAKAGE_AXES = {
    "membership": ("membership inference (AUC)", 1.0),
    "membership_sure": ("true positives at 1 % false positives (%)", 100.0),
    "linked": ("linkability (%)", 100.0),
}
"""The axis label and the scale of each measure of a privacy attack."""


@dataclass(frozen=True, eq=False)
class Curves:
    """The curves of one quantity for all jobs of a run.

    Attributes:
        table: one row per job and point, with either ``round``, or ``time_s`` and ``total_bytes``.
        column: the column of ``table`` that holds the quantity.
        label: the label of the y axis.
        scale: the factor by which the values are multiplied for display.
        limits: the lowest and highest possible values, after scaling.
        fresh_column: a Boolean column that is false where a row only repeats an earlier measurement.
    """

    table: pd.DataFrame
    column: str
    label: str
    scale: float = 1.0
    limits: tuple[float, float] = (-math.inf, math.inf)
    fresh_column: str | None = None


def select_curves(run: Run, name: str | None, *, by_round: bool) -> Curves:
    """Return the curves of the quantity ``name``, over rounds or time. None selects the primary metric.

    Raises:
        ConfigError: the run has no numeric quantity with this name.
    """
    if name is None:
        return _build_statistic(run, "node_avg", by_round)
    builders = _list_builders(run)
    for candidate in (name, _ALIASES.get(name)):
        if candidate in builders:
            return builders[candidate](by_round)
    for field in (name, str(name).removeprefix(RECORDED_PREFIX)):
        if field in run.recorded:
            return _build_recorded_field(run, field, by_round)
    advice = f"use one of {', '.join(sorted(builders))}"
    if (guess := suggest_choice(name, builders)).startswith("did"):
        advice = f"{guess} Otherwise, {advice}"
    raise ConfigError(format_problem("score", name, "was not measured", advice))


def select_traffic_curves(run: Run, name: str | None) -> Curves:
    """Return the curves of ``name`` over traffic, in which the seeds of an arm share the column ``point``.

    A point is a round of a synchronous arm, so that it does not mix rounds. Otherwise it is a time.
    """
    timed = select_curves(run, name, by_round=False)
    per_round = select_curves(run, name, by_round=True)
    by_round = per_round.table.rename(columns={per_round.column: timed.column})
    if "total_bytes" not in by_round:
        rounds = run.rounds[~run.rounds["arm"].isin(run.server_model_arms)]  # Clients count other rounds.
        sent = rounds.groupby([*JOB, "round"], observed=True)["total_bytes"].mean().reset_index()
        by_round = by_round.merge(sent, on=[*JOB, "round"])
    by_round = by_round[~by_round["arm"].isin(metrics.find_asynchronous_arms(run))]
    by_time = timed.table[~timed.table["arm"].isin(by_round["arm"])]
    fresh = True if timed.fresh_column is None else by_time[timed.fresh_column]
    parts = (
        by_round.assign(point=by_round["round"], fresh=True),
        by_time.assign(point=by_time["time_s"], fresh=fresh),
    )
    table = pd.concat([part for part in parts if len(part)] or parts[:1], ignore_index=True)
    return replace(timed, table=table, fresh_column="fresh")


def _list_builders(run: Run) -> dict[str, Callable[[bool], Curves]]:
    """Return a function that builds the curves of each quantity of ``run``, by the quantity's name."""
    columns = metrics.find_metric_columns(run)
    builders: dict[str, Callable[[bool], Curves]] = {
        name: partial(_build_metric, run, column) for name, column in columns.items()
    }
    for name in recorded.list_numeric_fields(run):
        prefix = RECORDED_PREFIX if metrics.METRIC_TITLES.get(f"test_{name}", name) in columns else ""
        builders[prefix + name] = partial(_build_recorded_field, run, name)
    for build, names in (
        (_build_statistic, _NODE_STATISTICS if len(run.evaluations) else ()),
        (_build_statistic, ["node_avg_all"] if any(job.presences for job in run.jobs) else ()),
        (_build_statistic, _OBSERVER_STATISTICS if len(run.averages) else ()),
        (_build_round_field, [name for name in _ROUND_LABELS if run.rounds[name].notna().any()]),
        (_build_leakage, [name for name in _LEAKAGE_AXES if run.leakage[name].notna().any()]),
    ):
        for name in names:
            prefix = _LOGGED_PREFIX if name in builders else ""
            builders[prefix + name] = partial(build, run, name)
    return builders


def _build_metric(run: Run, column: str, by_round: bool) -> Curves:
    """Return the mean over nodes of the metric in the ``column`` of the evaluations."""
    if column != f"test_{run.metric.name}":
        evaluations = run.evaluations.assign(score=run.evaluations[column], trained_score=np.nan)
        metric = Metric(column.removeprefix("test_"), None)
        run = replace(run, metric=metric, evaluations=mark_undefined(evaluations))
    return _build_statistic(run, "node_avg", by_round)


def _build_statistic(run: Run, name: str, by_round: bool) -> Curves:
    """Return a statistic of the evaluations of the nodes or of the averaged model."""
    if by_round:
        table = select_complete_rows(aggregate_by_own_round(run))
        fresh_column = None
    else:
        table = select_complete_rows(metrics.aggregate_by_time(run))
        fresh_column = "fresh_average" if name in _OBSERVER_STATISTICS else "fresh"
    if name in _METRIC_SUFFIXES:
        label = metric_label(run) + _METRIC_SUFFIXES[name]
        return Curves(table, name, label, metric_scale(run), metric_range(run), fresh_column)
    if name == "node_std":
        label = "std over nodes (percentage points)" if run.metric.percent else "std over nodes"
        return Curves(table, name, label, metric_scale(run), (0.0, math.inf), fresh_column)
    return Curves(table, name, _OBSERVER_LABELS[name], fresh_column=fresh_column)


def _build_round_field(run: Run, name: str, by_round: bool) -> Curves:
    """Return the mean over nodes of a field that the nodes log after each round."""
    label = _ROUND_LABELS[name]
    values = run.rounds[name]
    if name == "train_loss":
        if by_round:
            return Curves(metrics.average_training_loss(run).dropna(subset=[name]), name, label)
        values = values[run.rounds["train_s"] != 0]
    elif name == "staleness":
        if by_round:
            return Curves(link_statistics.average_staleness(run), name, label)
        values = values.dropna()  # A round without messages has no staleness.
    average = recorded.average_by_round if by_round else recorded.average_by_time
    return Curves(average(replace(run, recorded={name: values}), name), "value", label)


def _build_leakage(run: Run, name: str, by_round: bool) -> Curves:
    """Return the mean success of the privacy attacks of each round, or of each attacker's latest round."""
    trials = run.leakage.dropna(subset=[name])
    groups = trials.groupby([*(JOB if by_round else NODE), "round"], observed=True)
    table = groups.agg(value=(name, "mean"), time_s=("time_s", "max")).reset_index()
    if not by_round:
        table = recorded.average_latest_values(run, table)
    label, scale = _LEAKAGE_AXES[name]
    return Curves(table, "value", label, scale, (0.0, scale))


def _build_recorded_field(run: Run, name: str, by_round: bool) -> Curves:
    """Return the mean over nodes of a field of ``node.record``.

    Raises:
        ConfigError: the field is not numeric, or has no mean.
    """
    advice = f"read its values in run.logs.{'server_' * (name in run.server_rounds)}rounds"
    if name not in recorded.list_numeric_fields(run):
        raise ConfigError(format_problem("score", name, "has values that are not numbers", advice))
    table = (recorded.average_by_round if by_round else recorded.average_by_time)(run, name)
    if table["value"].isna().all():
        problem = "never has a finite mean over the nodes that are neither Byzantine nor lost"
        raise ConfigError(format_problem("score", name, problem, advice))
    return Curves(table, "value", make_label(name))
