"""Compute learning curves over rounds.

Nodes are evaluated at common times, when they may be in different rounds. Each evaluation is therefore placed
at its node's own round. The point at round r describes the nodes' models after round r. A node that was not
evaluated after that round contributes the linear interpolation between its two nearest evaluations.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import pandas as pd

from decentral.results.analysis import metrics
from decentral.results.reading.idle_rounds import delay_idle_rounds
from decentral.results.reading.run_data import JOB, NODE, Run

_MAX_POINTS = 400
"""The most points of a curve, unless a single node has more evaluations."""
_OBSERVED = ["score", "test_loss", "consensus", "consensus_squared"]


def count_own_rounds(run: Run, rows: pd.DataFrame) -> pd.Series[int]:
    """Return the rounds that the node of each evaluation in ``rows`` had finished at the row's ``time_s``.

    This exceeds the column ``finished`` if a node's model has not changed since an earlier evaluation.
    """
    if rows.empty or run.rounds.empty:
        return rows["finished"]
    ends = _list_round_ends(run)
    times = rows[[*NODE, "time_s"]].reset_index(drop=True).fillna({"time_s": 0.0})
    times = times.astype({"time_s": np.float64}).sort_values("time_s")
    latest = pd.merge_asof(times, ends, on="time_s", by=NODE).set_index(times.index).sort_index()
    rounds = np.fmax(rows["finished"], latest["round"].to_numpy()).astype(np.int64)
    own: pd.Series[int] = rows["finished"].mask(rows["instant"], rounds)
    return own


@lru_cache(maxsize=1)
def _list_round_ends(run: Run) -> pd.DataFrame:
    return delay_idle_rounds(run.rounds, run.evaluations).sort_values(["time_s", "round"])


@lru_cache(maxsize=1)
def _place_evaluations(run: Run) -> pd.DataFrame:
    rows = metrics.select_curve_rows(run.evaluations)
    return rows.assign(round=count_own_rounds(run, rows))


def select_first_per_round(run: Run) -> pd.DataFrame:
    """Return each node's first evaluation after each of its rounds. Later ones may show the next round."""
    rows = _place_evaluations(run).sort_values([*NODE, "round", "final", "time_s"], kind="stable")
    return rows.drop_duplicates([*NODE, "round"])


@lru_cache(maxsize=1)
def aggregate_by_own_round(run: Run) -> pd.DataFrame:
    """Return the statistics of ``aggregate_nodes`` and ``join_averaged_model`` for each job and round.

    All seeds of an arm have the same rounds. A job's rows end with the last round of its slowest node that is
    never offline, or else of its median node. The result is cached, so copy it before you modify it.
    """
    keys = [*JOB, "round"]
    rows = select_first_per_round(run)
    points = _list_points(run, rows)
    values = ["score", "time_s", "total_bytes", "made_bytes", *metrics.list_other_metrics(run)]
    wanted = rows[NODE].drop_duplicates().merge(points, on=JOB)
    table = metrics.aggregate_nodes(run, _interpolate(rows, wanted, NODE, values), keys)
    averages = _place_averages(run)
    points = points.merge(averages.groupby(JOB, observed=True)["round"].max().rename("last"), on=JOB)
    points = points.loc[points["round"] <= points["last"], keys]
    return metrics.join_averaged_model(run, table, _interpolate(averages, points, JOB, _OBSERVED), keys)


def find_last_rounds(run: Run, rows: pd.DataFrame) -> pd.Series[float]:
    """Return each job's last round in ``rows``: of its slowest node that is never offline, or the median."""
    last = rows.groupby(NODE, observed=True)["round"].max()
    leaving = [
        (job.arm, job.seed, node)
        for job in run.jobs
        for node, period in job.presences
        if period.leave_s < np.inf or period.join_s == np.inf
    ]
    is_absent = last.index.isin([*leaving, *run.away[NODE].itertuples(index=False, name=None)])
    ends = last.mask(is_absent).groupby(JOB, observed=True).min()
    return ends.fillna(last.groupby(JOB, observed=True).median()).rename("end")


def _list_points(run: Run, rows: pd.DataFrame) -> pd.DataFrame:
    """Return the rounds of each job's curve: those at which any node of its arm was evaluated."""
    parts = [rows[["arm", "round"]].iloc[:0]]
    for _, arm_rows in rows.groupby("arm", observed=True):
        rounds = arm_rows[["arm", "round"]].drop_duplicates().sort_values("round")
        count = max(_MAX_POINTS, arm_rows.groupby(["seed", "node"]).size().max())
        parts.append(rounds.iloc[np.unique(np.linspace(0, len(rounds) - 1, count).round().astype(np.int64))])
    points = find_last_rounds(run, rows).reset_index().merge(pd.concat(parts), on="arm")
    return points.loc[points["round"] <= points["end"], [*JOB, "round"]]


def _place_averages(run: Run) -> pd.DataFrame:
    """Return the evaluations of the averaged model, each at the mean round of its own job's nodes."""
    rows = _place_evaluations(run)
    splits = metrics.select_curve_rows(run.averages)["split"]
    averages = run.averages[run.averages["split"].isin(splits)]
    means = rows[rows["instant"]].groupby([*JOB, "time_s"], observed=True)["round"].mean().rename("mean")
    finals = metrics.select_final_rows(run.evaluations).groupby(JOB, observed=True)["finished"].mean()
    averages = averages.join(means, on=[*JOB, "time_s"]).join(finals, on=JOB)
    is_emulated = averages["arm"].isin(rows.loc[rows["instant"], "arm"])
    rounds = (
        averages["mean"].where(is_emulated, averages["round"]).mask(averages["final"], averages["finished"])
    )
    averages = averages.assign(round=rounds.astype(np.float64)).dropna(subset=["round"])
    return averages.sort_values([*JOB, "round", "final", "time_s"]).drop_duplicates([*JOB, "round"])


def _interpolate(rows: pd.DataFrame, points: pd.DataFrame, by: list[str], values: list[str]) -> pd.DataFrame:
    """Return a row for each of the ``points``, with the ``values`` interpolated within the groups ``by``.

    The other columns come from the previous row. After the last row of a group, its values stay.
    """
    known = rows.assign(position=rows["round"].astype(np.float64)).rename(columns={"round": "known"})
    known = known.sort_values("position")
    points = points.assign(position=points["round"].astype(np.float64)).sort_values("position")
    before = pd.merge_asof(points, known, on="position", by=by)
    after = pd.merge_asof(
        points, known[[*by, "position", "known", *values]], on="position", by=by, direction="forward"
    )
    weight = (before["position"] - before["known"]) / (after["known"] - before["known"])
    for name in values:
        before[name] = before[name].mask(weight > 0, before[name] + weight * (after[name] - before[name]))
    return before[before["known"].notna()].astype(rows.dtypes.drop("round").to_dict())
