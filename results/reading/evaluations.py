"""Align the logged evaluations in time, and mark the metrics that are undefined or have diverged."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral import NS_PER_S
from decentral.results.reading.forward_fill import Points, forward_fill
from decentral.results.reading.idle_rounds import delay_idle_rounds, recount_rounds
from decentral.results.reading.run_data import JOB, NODE, Metric

_BYTES = ["total_bytes", "made_bytes"]


def align_evaluations(
    frames: dict[str, pd.DataFrame],
    stopped_s: Mapping[tuple[str, int], float] = MappingProxyType({}),
    intervals_s: Mapping[Any, Collection[float]] = MappingProxyType({}),
) -> dict[str, pd.DataFrame]:
    """Fill in the evaluation tables, so that every node has a row at each evaluation time.

    In emulated time, all nodes are evaluated at the same times. These rows have ``instant`` set to true. A
    node logs nothing if its model has not changed since its previous evaluation, so this function repeats the
    node's previous row. Logs in real time already have a line for each node and round, and need no extra
    rows.

    Sometimes no node of an arm logs anything for a while, for example because a round waits for offline
    nodes. Rows are then added at the last evaluation time of the pause, so that the curve stays flat until
    then.

    If nodes sit out rounds, their round counters are corrected as ``idle_rounds`` describes. This also
    applies to their final evaluations and end events.

    Args:
        frames: the logged events as one table per kind, with the columns of ``FIELDS``.
        stopped_s: for each job that was stopped at the target, the time at which it met the target. Its later
            evaluations and its final evaluations are removed, because they depend on when each node stopped.
        intervals_s: the time between the evaluations of each arm. The first evaluation is due after this
            time, even if no node has logged it. Up to version 0.3.0, every node logged it. The collection
            also has the evaluation times that follow a join or a departure.

    Returns:
        A copy of ``frames`` with new ``evaluation`` and ``average`` tables. The evaluations during
            training have these columns, among others:

        * ``finished``: the number of rounds that the node had finished.
        * ``round``: the rounded mean of that number over the arm's nodes and seeds.
        * ``score`` (``test_<metric>`` in the logs): the metric of the node's model after its latest averaging
          step, or after its local training with ``evaluate.after = "training"``.
        * ``trained_score``: the metric of the current model if the node has trained since that step, or else
          NaN.
        * The byte counters at the end of the node's last finished round.
    """
    round_ends = delay_idle_rounds(frames["round"], frames["evaluation"])
    reached_rounds = round_ends[np.isfinite(round_ends["time_s"])]
    completed_rounds = reached_rounds.merge(frames["end"].query("reason == 'done'")[NODE], on=NODE)
    averages = frames["average"].copy()
    evaluations = frames["evaluation"].assign(finished=frames["evaluation"]["round"])
    # In real time, the initial models are evaluated just after the start.
    if not evaluations["instant"].any():
        for evaluated in (evaluations, averages):
            evaluated.loc[(evaluated["round"] == 0) & ~evaluated["final"], "time_s"] = 0.0
    # A node logs an evaluation only when it next averages. The bytes that it sent in the meantime did not
    # contribute to the evaluated model, so use the counters of its last finished round.
    sent = frames["round"].rename(columns={"round": "finished"})[[*NODE, "finished", *_BYTES]]
    sent = evaluations[[*NODE, "finished"]].merge(sent, on=[*NODE, "finished"], how="left")
    evaluations[_BYTES] = evaluations[_BYTES].mask(evaluations["instant"], sent[_BYTES].fillna(0.0))
    evaluated, finals = evaluations[evaluations["instant"]], evaluations[evaluations["final"]]
    times_by_arm = {
        arm: _fill_evaluation_times(np.append(times, [*intervals_s.get(arm, ())]))
        for arm, times in evaluated.groupby("arm", observed=True)["time_s"]
    }
    # The model of a node that did not finish is known only until its last logged evaluation. A node that
    # finished also logs the first evaluation time after its end, but times after the end of the last node do
    # not count.
    last_logged_s = (
        evaluated[~_has_match(evaluated, finals, NODE)].groupby(NODE, observed=True)["time_s"].max()
    )
    known_until_s: dict[Any, float] = dict(finals.groupby(JOB, observed=True)["time_s"].max())
    known_until_s |= dict(last_logged_s.groupby(JOB, observed=True).min())
    known_until_s |= stopped_s
    jobs: Any = evaluated.groupby(JOB, observed=True).indices
    instants = {
        (arm, seed): times_by_arm[arm][times_by_arm[arm] <= known_until_s[arm, seed]] for arm, seed in jobs
    }
    finished = {
        arm: _RoundEndTimes.from_rounds(
            rounds, {job[1]: at_s for job, at_s in stopped_s.items() if job[0] == arm}
        )
        for arm, rounds in completed_rounds.groupby("arm", observed=True)
    }
    # No node of this arm has finished yet, so use the seed that got furthest.
    for arm in times_by_arm.keys() - finished.keys():
        rounds = reached_rounds[reached_rounds["arm"] == arm].sort_values("time_s")
        finished[arm] = _RoundEndTimes.from_rounds(rounds[rounds["seed"].isin(rounds["seed"].tail(1))], {})

    def fill_to(rows: pd.DataFrame, points: Mapping[tuple[str, int], Points]) -> pd.DataFrame:
        """Return each node's latest row at each of the times in ``points``, which are given per job.

        Two columns are overwritten in the result. ``time_s`` becomes the requested time. ``round`` becomes
        the mean number of rounds that the arm's nodes had finished by then.
        """
        last = forward_fill(rows, NODE if "node" in rows else JOB, points)
        rounds = np.empty(len(last), np.int64)
        arms: Any = last.groupby("arm", observed=True).indices
        for arm, positions in arms.items():
            rounds[positions] = finished[arm].mean_rounds_at(last["point"].iloc[positions])
        return last.assign(time_s=last["point"], round=rounds).drop(columns=["point", "fresh"])

    # If a node ended after the last evaluation time before the time limit, its last model has only a final
    # evaluation.
    last = finals[_has_match(finals, evaluated, NODE)].assign(final=False, instant=True)
    known = pd.concat([last, evaluated])
    filled = _add_later_traffic(fill_to(known, instants), frames["round"])
    evaluations = pd.concat([evaluations[~evaluations["instant"]], filled])
    needs_alignment = _has_match(averages, evaluated, JOB)
    last_s: dict[Any, float] = dict(averages[needs_alignment].groupby(JOB, observed=True)["time_s"].max())
    needs_alignment &= ~averages["final"]
    observer_times: Any = averages[needs_alignment].groupby(JOB, observed=True)["time_s"]
    # The observer's log may lag behind the logs of the nodes.
    observer_times = {
        job: np.union1d(instants[job][instants[job] < last_s[job]], times) for job, times in observer_times
    }
    averages = pd.concat([averages[~needs_alignment], fill_to(averages[needs_alignment], observer_times)])
    averages = averages.sort_values([*JOB, "round"], kind="stable", ignore_index=True)
    evaluations = evaluations.sort_values([*NODE, "round"], kind="stable", ignore_index=True)
    if stopped_s:
        evaluations, averages = (_cut_stopped_jobs(rows, stopped_s) for rows in (evaluations, averages))
    return recount_rounds({**frames, "evaluation": evaluations, "average": averages}, round_ends)


def _add_later_traffic(evaluations: pd.DataFrame, rounds: pd.DataFrame) -> pd.DataFrame:
    """Return ``evaluations`` with the byte counters of the last round that each node had finished by then.

    A node can send for many rounds without averaging. Its repeated evaluation then has outdated counters.
    """
    if evaluations.empty or rounds.empty:
        return evaluations
    times = evaluations[[*NODE, "time_s"]].reset_index(drop=True).sort_values("time_s")
    counters = rounds[[*NODE, "time_s", *_BYTES]].astype(times.dtypes).sort_values("time_s", kind="stable")
    latest = pd.merge_asof(times, counters, on="time_s", by=NODE).set_index(times.index).sort_index()
    return evaluations.assign(
        **{name: np.fmax(evaluations[name], latest[name].to_numpy()) for name in _BYTES}
    )


def _cut_stopped_jobs(rows: pd.DataFrame, stopped_s: Mapping[tuple[str, int], float]) -> pd.DataFrame:
    """Remove the final evaluations of the jobs in ``stopped_s``, and their rows after the given times."""
    ends_s = np.array([stopped_s.get(job, np.inf) for job in zip(rows["arm"], rows["seed"], strict=True)])
    kept: pd.DataFrame = rows[(rows["time_s"] <= ends_s) & ~(rows["final"] & np.isfinite(ends_s))]
    return kept.reset_index(drop=True)


def _fill_evaluation_times(times: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
    """Return the distinct evaluation ``times``, plus the last skipped time of each gap between them.

    Evaluations are due at a regular interval, which is inferred as the greatest common divisor of ``times``.
    For example, the times 1, 2 and 6 have the interval 1 and skip 3, 4 and 5. The result is 1, 2, 5 and 6.
    """
    times_ns = np.unique(np.rint(times * NS_PER_S).astype(np.int64))
    return np.union1d(times_ns, times_ns[1:] - np.gcd.reduce(times_ns)) / NS_PER_S


class _RoundEndTimes(NamedTuple):
    """The times at which the nodes of one arm finished their rounds, for converting times to rounds.

    ``times_s`` is sorted and combines all seeds. ``means[k]`` is the mean number of finished rounds per node
    after the first k of these times.
    """

    times_s: npt.NDArray[np.float64]
    means: npt.NDArray[np.float64]

    @classmethod
    def from_rounds(cls, rounds: pd.DataFrame, stopped_s: Mapping[int, float]) -> _RoundEndTimes:
        """Collect the end times of all rounds from a table with one row per node and round.

        ``stopped_s`` has the time at which each stopped seed met the target. After that time, the mean grows
        at the pace of the remaining seeds.
        """
        ends_s = rounds["seed"].map(dict(stopped_s)).fillna(np.inf).to_numpy(dtype=np.float64)
        times_s = np.sort(rounds["time_s"][rounds["time_s"] <= ends_s].to_numpy())
        node_ends_s = np.sort(ends_s[~rounds.duplicated(["seed", "node"])])
        running = len(node_ends_s) - np.searchsorted(node_ends_s, times_s)
        means, counts = np.zeros(len(times_s) + 1), np.arange(len(times_s) + 1)
        # Divide once for each number of running nodes. A running sum would not round halves reliably.
        for nodes, first, count in zip(
            *np.unique(running, return_index=True, return_counts=True), strict=True
        ):
            means += np.clip(counts - first, 0, count) / nodes
        return cls(times_s, means)

    def mean_rounds_at(self, times_s: pd.Series) -> npt.NDArray[np.int64]:
        """Return how many rounds a node had finished at each time, as a rounded mean over nodes and seeds."""
        counts = self.means[np.searchsorted(self.times_s, times_s, side="right")]
        return np.floor(counts + 0.5).astype(np.int64)


def mark_undefined(evaluations: pd.DataFrame) -> pd.DataFrame:
    """Mark the evaluations whose metric is NaN although the model has not diverged.

    Returns:
        ``evaluations`` with two more Boolean columns:

        * ``undefined``: the evaluation has a valid loss, but its metric is NaN.
        * ``left_out``: the metric is undefined here and in every evaluation of this node during training. The
          cause is then probably the node's test samples, not its model. Such a node can be left out of the
          mean over nodes without favoring any algorithm.
    """
    undefined = evaluations["score"].isna() & evaluations["test_loss"].notna()
    curve = evaluations[~evaluations["final"] & ~undefined]
    return evaluations.assign(undefined=undefined, left_out=undefined & ~_has_match(evaluations, curve, NODE))


def hide_diverged(metric: Metric, evaluations: pd.DataFrame, averages: pd.DataFrame) -> None:
    """Replace the huge but finite metrics of diverging models with NaN, so that tables stay readable."""
    if metric.higher_is_better is False:
        limit = 1000 * np.maximum(1.0, evaluations.query("time_s == 0")["score"].mean())
        evaluations.loc[evaluations["score"] > limit, "score"] = np.nan
        averages.loc[averages["score"] > limit, ["score", "consensus", "consensus_squared"]] = np.nan


def _has_match(rows: pd.DataFrame, others: pd.DataFrame, by: list[str]) -> npt.NDArray[np.bool_]:
    """Return a mask of the ``rows`` whose values in the columns ``by`` also occur in ``others``."""
    return pd.MultiIndex.from_frame(rows[by]).isin(pd.MultiIndex.from_frame(others[by]))
