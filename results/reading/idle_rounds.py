"""Count the rounds of nodes that sit out some rounds, as in Teleportation or with client sampling.

A node is *idle* in a round in which it does not train. Such a round may take no emulated time, so the round
counter in the node's log runs ahead of the job. The results therefore count an idle round only when a node
that trains in this round has finished it.
"""

from __future__ import annotations

import numpy as np
import pandas as pd

_JOB = ["arm", "seed"]
_NODE = [*_JOB, "node"]


def delay_idle_rounds(rounds: pd.DataFrame, evaluations: pd.DataFrame) -> pd.DataFrame:
    """Return the time from which each logged round counts as finished.

    Args:
        rounds: the logged rounds, sorted by job, node and round.
        evaluations: the logged evaluations.

    Returns:
        A table with arm, seed, node, round, ``time_s`` and ``delayed``, which says whether this time is later
            than the logged one. The time is infinite if the job has not reached the round.
    """
    table = rounds[[*_NODE, "round", "time_s"]]
    idle = rounds["train_s"] == 0
    if not idle.any():
        return table.assign(delayed=False)
    rows = table.assign(trained_s=table["time_s"].mask(idle), trained_round=table["round"].mask(idle, 0))
    jobs = evaluations.groupby(_JOB, observed=True).agg(
        nodes=("node", "nunique"), emulated=("instant", "any")
    )
    rows = rows.join(jobs, on=_JOB)
    same_round = rows.groupby([*_JOB, "round"], observed=True)["trained_s"]
    last_trained_round = rows.groupby(_JOB, observed=True)["trained_round"].transform("max")
    # If all nodes have logged a round without training, the algorithm only communicates in that round.
    unreached = (rows["round"] > last_trained_round) & (same_round.transform("size") < rows["nodes"])
    rows["end_s"] = np.fmax(rows["time_s"], same_round.transform("min").mask(unreached, np.inf))
    # A node's rounds must stay in order, and the rounds in which it trained keep their times.
    same_node = rows.groupby(_NODE, observed=True)
    end_s = same_node["end_s"].cummax().clip(upper=same_node["trained_s"].bfill())
    # In real time, nodes are evaluated after common rounds, so their counters need no correction.
    delayed = (end_s > rows["time_s"]) & rows["emulated"].eq(True)
    return table.assign(time_s=end_s.where(delayed, rows["time_s"]), delayed=delayed)


def recount_rounds(frames: dict[str, pd.DataFrame], round_ends: pd.DataFrame) -> dict[str, pd.DataFrame]:
    """Return ``frames`` with corrected round counters in the jobs whose idle nodes ran ahead.

    Args:
        frames: the events as one table per kind, in which the evaluations are already aligned.
        round_ends: the result of ``delay_idle_rounds``.
    """
    jobs = round_ends.loc[round_ends["delayed"], _JOB].drop_duplicates()
    if jobs.empty:
        return frames
    reached = round_ends[np.isfinite(round_ends["time_s"])].sort_values(["time_s", "round"])
    reached = reached.assign(end_s=reached["time_s"])

    def find_latest_round(rows: pd.DataFrame, by: list[str]) -> pd.DataFrame:
        """Return the latest ``round`` and its ``end_s`` at the time of each row of an affected job."""
        rows = rows[[*by, "time_s"]].reset_index().merge(jobs, on=_JOB).sort_values("time_s")
        latest = pd.merge_asof(rows, reached, on="time_s", by=by).set_index("index")
        return latest[["round", "end_s"]].fillna(0).astype({"round": np.int64})

    evaluations = frames["evaluation"].copy()
    latest = find_latest_round(evaluations[evaluations["instant"]], _NODE)
    evaluations.loc[latest.index, "finished"] = latest["round"]
    last = find_latest_round(evaluations[evaluations["final"]].assign(time_s=np.inf), _NODE)
    evaluations.loc[last.index, "finished"] = last["round"]
    evaluations.loc[last.index, "round"] = last["round"]
    evaluations.loc[last.index, "time_s"] = last["end_s"].clip(lower=evaluations.loc[last.index, "time_s"])

    ends = frames["end"].copy()
    last = find_latest_round(ends.assign(time_s=np.inf), _NODE)
    ends.loc[last.index, "round"] = last["round"]

    averages = frames["average"].copy()
    last = find_latest_round(averages[averages["final"]].assign(time_s=np.inf), _JOB)
    averages.loc[last.index, "round"] = last["round"]
    return {**frames, "evaluation": evaluations, "end": ends, "average": averages}
