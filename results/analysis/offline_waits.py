"""Estimate how long the arms waited for nodes that were offline.

The logs do not say for whom a node waits if no message ends its wait. A wait therefore counts while another
node is offline, and only if it lasts until such a node returns or the job ends. The waits for a slow link end
earlier.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

from decentral.results.analysis.metrics import select_last_counters
from decentral.results.analysis.statistics import Floats
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, Job, Run


def measure_offline_waits(run: Run) -> dict[str, float]:
    """Return the fraction of their online time that the nodes of each arm with outages waited for others.

    If an arm is ranked by its server's model, only the server counts, because its clients are often idle.
    """
    if run.away.empty:
        return {}
    outages: Any = dict(iter(run.away.groupby(JOB, observed=True)))
    ends_s: Any = select_last_counters(run).groupby(JOB, observed=True)["time_s"].max()
    rounds = RowGroups(run.rounds, JOB)
    server_rounds = RowGroups(run.server_rounds, JOB)
    seconds: dict[str, Floats] = {}
    for job in run.jobs:
        key = job.arm, job.seed
        if job.complete and key in outages and key in ends_s and job.arm not in run.centralized_arms:
            logged = server_rounds[key] if job.evaluates_server else rounds[key]
            waits_s = _sum_job_waits(run, job, logged, outages[key], ends_s[key])
            seconds[job.arm] = seconds.get(job.arm, 0) + waits_s
    return {arm: waited_s / online_s for arm, (waited_s, online_s) in seconds.items() if online_s > 0}


def _sum_job_waits(run: Run, job: Job, logged: pd.DataFrame, away: pd.DataFrame, end_s: float) -> Floats:
    """Return the seconds that the nodes of ``job`` waited for offline nodes, and that they were online."""
    away = away[away["from_s"] < end_s]
    periods = np.column_stack([away["from_s"], away["until_s"].fillna(end_s).clip(upper=end_s)])
    returns_s = np.append(0.0, np.sort(periods[:, 1]))
    all_periods = _merge_periods(periods)
    positions: Any = logged.groupby("node").indices
    times = logged[["time_s", "train_s"]].to_numpy(dtype=np.float64)
    compute_s = run.network.headers.get((job.arm, job.seed), {}).get("compute_s") or [0.0] * job.nodes
    total = np.zeros(2)
    for node in [job.nodes] if job.evaluates_server else set(range(job.nodes)) - set(job.lost):
        ends_s, train_s = times[positions.get(node, [])].T
        if len(ends_s) != job.asked_rounds:  # The logs lack the round that the end of the job interrupted.
            ends_s = np.append(ends_s, end_s)
            train_s = np.append(train_s, 0.0 if job.evaluates_server else compute_s[node])
        starts_s = np.append(0.0, ends_s[:-1]) + train_s
        stops_s = np.maximum(starts_s, returns_s[np.searchsorted(returns_s, ends_s, side="right") - 1])
        own_periods = _merge_periods(periods[away["node"].to_numpy() == node])
        waited_s = _sum_overlap(all_periods, starts_s, stops_s) - _sum_overlap(own_periods, starts_s, stops_s)
        total += waited_s, ends_s[-1] - _sum_overlap(own_periods, np.zeros(1), ends_s[-1:])
    return total


def _merge_periods(periods: Floats) -> Floats:
    """Return sorted periods that cover the same times as ``periods``, but do not overlap."""
    starts_s, ends_s = periods[np.argsort(periods[:, 0])].T
    ends_s = np.maximum.accumulate(ends_s)
    return np.column_stack([np.maximum(starts_s, np.append(0.0, ends_s)[:-1]), ends_s])


def _sum_overlap(periods: Floats, starts_s: Floats, stops_s: Floats) -> float:
    """Return how much of the intervals from ``starts_s`` to ``stops_s`` lies in the merged ``periods``."""
    if not len(periods):
        return 0.0
    lengths_s = periods[:, 1] - periods[:, 0]
    totals_s = np.column_stack([lengths_s.cumsum() - lengths_s, lengths_s.cumsum()])
    before_s, after_s = np.interp([starts_s, stops_s], periods.ravel(), totals_s.ravel())
    return float((after_s - before_s).sum())
