"""Show why an arm is slow: how its nodes spent their time, and what happened to their messages."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from decentral.results.analysis import link_statistics, metrics
from decentral.results.analysis.quantities import DASH
from decentral.results.analysis.statistics import Floats
from decentral.results.plots.style import add_patch_legend, assign_row_styles, new_figure
from decentral.results.reading.run_data import DROPS, JOB, NODE, Job, Run

MAX_ARMS = 60
_CAUSES = ["sender", "queue", "network", "deadline", "pause"]
_PARTS = {
    "training": ("training", "#56B4E9"),
    "sender": ("waiting: sender", "#E69F00"),
    "queue": ("waiting: send queue", "#F0E442"),
    "network": ("waiting: network", "#E8743B"),
    "deadline": ("waiting: deadline", "#CC79A7"),
    "pause": ("node.wait", "#4DBB9D"),
    "other": ("waiting: other", "#C9B08F"),
    "waiting": ("waiting", "#F5C871"),
    "offline": ("offline", "#C8C8C8"),
}
"""The label and the color of each part of the time. ``waiting`` has no known cause."""


def divide_time(run: Run) -> pd.DataFrame:
    """Return the fractions of time spent training, waiting and offline, indexed by arm and node speed.

    If the logs have the causes of waits, each cause has a column, and ``waiting`` covers the other jobs.
    """
    seconds = _divide_node_time(run, _tabulate_nodes(run))
    if not run.waits.empty:
        seconds = _split_waiting(seconds, run.waits)
    sums = seconds.reset_index().astype({"arm": str}).groupby(["arm", "is_slow"]).sum()
    sums = sums[[name for name in _PARTS if name in sums]]
    return sums.div(sums.sum(axis=1), axis=0).dropna()


def _tabulate_nodes(run: Run) -> pd.DataFrame:
    """Return the counters, logged times and settings of the nodes that were not lost, indexed by node."""
    logged = run.rounds.groupby(NODE, observed=True).agg(
        train_s=("train_s", "sum"),
        last_train_s=("train_s", "last"),
        logged_s=("time_s", "max"),
        used=("aggregated", "max"),
    )
    nodes = metrics.select_last_counters(run).join(logged, on=NODE)
    nodes = nodes.join(link_statistics.classify_links(run).set_index(NODE)["rate_class"], on=NODE)
    nodes = nodes.fillna({"train_s": 0.0, "logged_s": 0.0, "used": 0.0})
    jobs = pd.DataFrame([_describe_job(run, job) for job in run.jobs])
    jobs = jobs.astype({"arm": nodes["arm"].dtype, "asked_rounds": float})
    nodes = nodes.merge(jobs, on=JOB).set_index(NODE)
    nodes["end_s"] = nodes.groupby(JOB, observed=True)["time_s"].transform("max").clip(upper=nodes["limit_s"])
    compute_s = {
        (job.arm, job.seed, node): seconds
        for job in run.jobs
        for node, seconds in enumerate(_read_compute_times(run, job))
    }
    nodes["compute_s"] = [compute_s.get(node, math.nan) for node in nodes.index]
    lost = [(job.arm, job.seed, node) for job in run.jobs for node in job.lost]
    return nodes[~nodes.index.isin(lost)]


def _read_compute_times(run: Run, job: Job) -> Floats:
    """Return the configured seconds per round of each node of ``job``, if the network log has them."""
    header = run.network.headers.get((job.arm, job.seed), {})
    return np.array(header.get("compute_s") or [], dtype=np.float64)


def _describe_job(run: Run, job: Job) -> dict[str, Any]:
    """Return the columns of ``_tabulate_nodes`` that are the same for all nodes of ``job``."""
    limit_s = job.stopped_s or run.settings.get(job.arm, {}).get("run", {}).get("time_limit_s") or math.inf
    return {
        "arm": job.arm,
        "seed": job.seed,
        "limit_s": limit_s if job.complete else 0.0,
        "asked_rounds": job.asked_rounds,
        "slow_s": link_statistics.find_bandwidth_threshold(np.unique(_read_compute_times(run, job))),
        "is_centralized": job.arm in run.centralized_arms,
        "is_client": job.evaluates_server,
    }


def _divide_node_time(run: Run, nodes: pd.DataFrame) -> pd.DataFrame:
    """Return the seconds that each of the ``nodes`` spent training, waiting and offline."""

    def sum_offline(until_s: pd.Series) -> pd.Series:
        if run.away.empty:
            return pd.Series(0.0, nodes.index)
        away = run.away.join(until_s.rename("limit_s"), on=NODE).set_index(NODE)
        lengths_s = np.fmin(away["until_s"], away["limit_s"]) - away["from_s"]
        sums_s: pd.Series = lengths_s.clip(lower=0).groupby(NODE, observed=True).sum()
        return sums_s.reindex(nodes.index, fill_value=0.0)

    is_slow = (nodes["compute_s"] >= nodes["slow_s"]) | (nodes["rate_class"] == link_statistics.SLOW)
    # The logs lack a node's unfinished last round, which lasts until the job ends and may be very long.
    is_done = (nodes["round"] == nodes["asked_rounds"]) & (nodes["last_train_s"] > 0) & ~nodes["is_client"]
    total_s = nodes["logged_s"].where(is_done, nodes["logged_s"].clip(lower=nodes["end_s"]))
    offline_s = sum_offline(total_s)
    unlogged_s = total_s - offline_s - (nodes["logged_s"] - sum_offline(nodes["logged_s"]))
    # A client trains only after it has received a model.
    unlogged_s = unlogged_s.where(~nodes["is_client"] | (nodes["aggregated"] > nodes["used"]), 0.0)
    round_s = nodes["last_train_s"].fillna(nodes["compute_s"]).fillna(0.0)
    train_s = nodes["train_s"] + unlogged_s.clip(upper=round_s)
    seconds = {"training": train_s, "waiting": total_s - train_s - offline_s, "offline": offline_s}
    return pd.DataFrame(seconds).clip(lower=0).assign(is_slow=is_slow & ~nodes["is_centralized"])


def _split_waiting(seconds: pd.DataFrame, waits: pd.DataFrame) -> pd.DataFrame:
    """Return the nodes' ``seconds`` with a column for each cause, in the jobs that have logged ``waits``."""
    total_s = seconds[["training", "waiting", "offline"]].sum(axis=1)
    waits = waits.join(total_s.rename("total_s"), on=NODE)
    lengths_s = waits["end_s"].clip(upper=waits["total_s"]) - waits["start_s"]
    groups = waits.assign(length_s=lengths_s.clip(lower=0)).groupby([*NODE, "cause"], observed=True)
    by_cause = groups["length_s"].sum().unstack(fill_value=0)
    causes = by_cause.reindex(index=seconds.index, columns=_CAUSES, fill_value=0.0)
    has_causes = seconds.droplevel("node").index.isin(by_cause.droplevel("node").index)
    other_s = seconds["waiting"] - causes.sum(axis=1)
    # A negative rest means that the estimated training of an unfinished round was too long.
    training_s = seconds["training"] + other_s.clip(upper=0)
    split = seconds.drop(columns="waiting").join(causes)
    split = split.assign(training=training_s.clip(lower=0), other=other_s.clip(lower=0))
    return pd.concat([table for table in (seconds[~has_causes], split[has_causes]) if len(table)] or [split])


def plot_time_use(run: Run) -> Figure | None:
    """Plot the result of ``divide_time`` as bars, with each arm's staleness and dropped messages."""
    if run.rounds.empty or (fractions := divide_time(run)).empty:
        return None
    fractions = fractions.loc[:, fractions.max() >= 0.001]
    labels, colors = zip(*(_PARTS[name] for name in fractions.columns), strict=True)
    staleness = (
        link_statistics.summarize_staleness(run).groupby("arm", observed=True)["mean"].mean().to_dict()
    )
    links = link_statistics.average_link_counters(run).set_index("arm")
    settled = links["made"] - links["dropped_end"] - links["in_flight"]  # The rest were under way at the end.
    drops = links[[name for name in DROPS if name != "dropped_end"]].sum(axis=1)
    dropped = (100 * drops / settled.replace(0, np.nan)).to_dict()
    styles = assign_row_styles(run)
    arms = [arm for arm in styles if arm in fractions.index][:: math.ceil(len(run.arms) / MAX_ARMS)]
    figure, (axes,) = new_figure(height=1.1 + 0.2 * (len(arms) + len(fractions.loc[arms])))
    names: list[str] = []  # Each arm has a row for its name, followed by its bars.
    for arm in arms:
        axes.text(0, len(names) + 0.1, styles[arm].label, va="center", fontsize=8.5)
        rows = 100 * fractions.loc[[arm]].droplevel("arm")
        for x, value in ((113, staleness.get(arm, math.nan)), (137, dropped.get(arm, math.nan))):
            text = DASH if math.isnan(value) else f"{value:.1f}"
            axes.text(x, len(names) + (1 + len(rows)) / 2, text, ha="center", va="center", fontsize=8.5)
        names.append("")
        for is_slow, row in rows.iterrows():
            bars = axes.barh(len(names), row, 0.85, row.cumsum() - row, color=colors)
            texts = [f"{x:.0f}" if x >= 4 else "" for x in row]
            # The labels lie inside the axes, and measuring them for the layout would take long.
            axes.bar_label(bars, texts, label_type="center", fontsize=8, in_layout=False)
            names.append(("fast", "slow")[bool(is_slow)] if rows.index.any() else "all")
    for x, heading in ((113, "staleness\n(rounds)"), (137, "dropped\nmessages (%)")):
        axes.text(x, 0.3, heading, ha="center", va="bottom", fontsize=8)
    axes.set_yticks(range(len(names)), [name and f"{name} nodes" for name in names])
    axes.set(xlim=(0, 150), xticks=range(0, 101, 25), ylim=(len(names) - 0.4, -0.6))
    axes.set_xlabel("fraction of the nodes' time (%)", x=1 / 3)
    axes.tick_params(axis="y", length=0)
    axes.grid(visible=False)
    axes.spines["left"].set_visible(False)
    axes.spines["bottom"].set_bounds(0, 100)
    patches = [Patch(facecolor=color, label=label) for label, color in zip(labels, colors, strict=True)]
    add_patch_legend(figure, patches, min(len(patches), 4))
    return figure
