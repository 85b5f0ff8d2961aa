"""The report's table and figure on privacy attacks and differential privacy."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
from matplotlib.figure import Figure

from decentral.results.compare import select_counted_jobs
from decentral.results.metrics import LEAKAGE, average_leakage
from decentral.results.privacy_accountant import describe_guarantees
from decentral.results.quantities import PERCENT, build_quantities
from decentral.results.run_data import JOB, Run
from decentral.results.statistics import t_interval
from decentral.results.style import GRAY, add_arm_legend, iterate_arms, metric_label, metric_scale, new_figure
from decentral.results.tables import Table, table_from_columns


def build_privacy_table(run: Run) -> Table | None:
    """Return a table of each arm's privacy leakage and differential-privacy guarantee.

    The result is None if the run has neither privacy attacks nor privacy noise.
    """
    leakage, guarantee_by_arm = average_leakage(run), describe_guarantees(run)
    arms = [arm for arm in run.arms if arm in guarantee_by_arm or (leakage["arm"] == arm).any()]
    if not arms:
        return None
    columns, formats = {"arm": arms}, build_quantities(run.metric)
    for name in LEAKAGE:
        if leakage[name].notna().any():
            rows = [leakage.loc[leakage["arm"] == arm, name].dropna().to_numpy(np.float64) for arm in arms]
            columns[formats[name].title] = formats[name].format_column(rows)
    if leakage["linked"].notna().any():
        nodes = {job.arm: job.nodes for job in run.jobs}
        chance = replace(PERCENT, digits=1)  # With thousands of nodes, one decimal would show 0.0.
        columns["linkability at chance level (%)"] = chance.format_each(1 / (nodes[arm] - 1) for arm in arms)
    if guarantee_by_arm:
        columns["differential privacy"] = [guarantee_by_arm.get(arm, "none") for arm in arms]
    return table_from_columns(columns)


def plot_privacy(run: Run) -> Figure | None:
    """Plot each arm's final metric against its privacy leakage, with 95 % confidence intervals."""
    leakage = average_leakage(run).merge(select_counted_jobs(run)[[*JOB, "node_avg"]], on=JOB)
    panels = [name for name in ("membership", "linked") if leakage[name].notna().any()]
    if leakage["node_avg"].isna().all() or not panels:
        return None
    figure, all_axes = new_figure(len(panels))
    for axes, name in zip(all_axes, panels, strict=True):
        scales = 100.0 if name == "linked" else 1.0, metric_scale(run)
        for _, style, rows in iterate_arms(run, leakage):
            values = rows[[name, "node_avg"]].to_numpy(dtype=np.float64) * scales
            (x, dx), (y, dy) = map(t_interval, values.T)
            axes.errorbar(
                x, y, np.nan_to_num(dy), np.nan_to_num(dx), style.marker, color=style.color, markersize=5
            )
        nodes = [job.nodes for job in run.jobs]
        chance = 0.5 if name == "membership" else 100 / (max(nodes) - 1)
        axes.axvline(chance, color=GRAY, linewidth=0.9, linestyle=(0, (1, 1.5)), zorder=1)
        axes.set(xlabel=build_quantities(run.metric)[name].title, ylabel=metric_label(run))
    add_arm_legend(figure, [style for _, style, _ in iterate_arms(run, leakage)])
    return figure
