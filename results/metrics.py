"""Compute the statistics of a run over nodes, rounds and seeds (algorithms.md section 1.6).

**Over nodes.** ``node_std`` is the population standard deviation. A statistic is NaN unless every node of the
job has an evaluation. A diverged node is counted in ``nonfinite`` and makes ``node_avg``, ``node_std`` and
``worst`` NaN, because omitting the node would favor the algorithm. A node with a finite model but an
undefined metric is counted in ``undefined`` and also makes them NaN. The exception is a node whose test
samples make the metric undefined for every algorithm. Such a node is left out.

**Over seeds.** The module ``statistics`` has the means, their confidence intervals and the tests.

**Curves over time.** Nodes and arms may be evaluated at different times, so all arms are sampled on one time
grid. At each grid point, a node contributes its latest evaluation at or before that point. The authors of
DivShare do not say which rule they use, so the figures state this one.

**Messages.** A message is *enqueued* (``made`` in the logs) when the algorithm hands it to the network. It is
*sent* when it has completely left the uplink, even if it is then lost. It is *delivered* if it arrives and no
newer message *replaces* it before it is used. Summed over all links, enqueued = delivered + replaced +
dropped + in flight.

**Time to target.** This is the first time at which an arm's mean over nodes is at least as good as the
target, and it is infinite if that never happens. If the experiment sets no target, the target lies 90 % of
the way from the initial metric to the best final metric of any arm. This rule does not depend on the speed of
any arm.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral.results.columns import COLUMNS, list_columns
from decentral.results.forward_fill import forward_fill, forward_fill_in_parts
from decentral.results.run_data import COUNTERS, JOB, LINK_COUNTERS, NODE, Run
from decentral.results.statistics import (
    MIN_SEEDS_FOR_CI,
    average_over_seeds,
    bound_ratios,
    exceeds_one,
    t_interval,
)
from decentral.target import meets_target

NODE_STATISTICS = (*(column.name for column in COLUMNS if column.over_nodes), "test_loss")
METRIC_TITLES = {"test_acc": "accuracy"}
"""The metrics whose column name in ``Results.scores`` differs from their name in the logs."""


def select_curve_rows(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of the evaluation table ``frame`` that form the learning curves.

    These are the periodic evaluations during training, all on the same dataset split. One round may have
    several of them.

    The final evaluation is included only if its round has no periodic evaluation. It uses the whole split,
    whereas periodic evaluations may use a subset, so showing both would make the curve jump at its end.
    """
    periodic = frame[~frame["final"]]
    split = _main_split(periodic if len(periodic) else frame)
    rows = frame[frame["split"] == split]
    keys = [*JOB, *(["node", "finished"] if "node" in frame else ["round"])]
    rows = rows.sort_values([*keys, "final"], kind="stable")
    return rows[~(rows["final"] & rows.duplicated(keys))]


def select_aligned_rows(run: Run) -> pd.DataFrame:
    """Return the evaluations that form the learning curves, with an added column ``point``.

    Evaluations of different nodes belong to the same point of a curve if they have the same ``point``. In
    emulated time, all nodes are evaluated at the same times, so ``point`` is the time in seconds. In real
    time, the times differ between nodes, so ``point`` is the round.

    A node's end-of-training evaluation is included only if all nodes of the job have a row at that ``point``.
    It must also use as many samples as the node's other evaluations.
    """
    rows = select_curve_rows(run.evaluations)
    rows = rows.assign(point=rows["time_s"] if rows["instant"].any() else rows["finished"])
    nodes = rows.groupby([*JOB, "point"], observed=True)["node"].transform("size")
    samples = rows.groupby(NODE, observed=True)["samples"].transform("first")
    return rows[~rows["final"] | ((nodes >= _expected_node_counts(run, rows)) & (rows["samples"] == samples))]


def append_last_round(run: Run, rows: pd.DataFrame) -> pd.DataFrame:
    """Add the final evaluation of each job that ended after its last point in ``select_aligned_rows``.

    The new rows have the time at which the job's last node ended. They must use the same samples as ``rows``.
    """
    latest = rows.groupby(NODE, observed=True).agg(shown=("finished", "max"), usual=("samples", "first"))
    finals = select_final_rows(run.evaluations).join(latest, on=NODE)
    finals = finals[(finals["samples"] == finals["usual"]) & finals["split"].isin(rows["split"])]
    jobs = finals.assign(is_later=finals["finished"] > finals["shown"]).groupby(JOB, observed=True)
    is_complete = jobs["node"].transform("size") >= _expected_node_counts(run, finals)
    finals = finals.assign(time_s=jobs["time_s"].transform("max"))
    added = finals[is_complete & jobs["is_later"].transform("any")].drop(columns=["shown", "usual"])
    return pd.concat([rows, added]) if len(added) else rows


def select_final_rows(frame: pd.DataFrame) -> pd.DataFrame:
    """Return the end-of-training evaluations in ``frame``, with one row per job and node.

    If ``frame`` has no column ``node``, there is one row per job. Only one dataset split is used, preferably
    the test split.
    """
    rows = frame[frame["final"]]
    rows = rows[rows["split"] == _main_split(rows)]
    return rows.drop_duplicates([name for name in ("arm", "seed", "node") if name in frame], keep="last")


def _main_split(rows: pd.DataFrame) -> str:
    """Return the split to report: the first of test, validation and train that occurs in ``rows``."""
    splits = sorted(
        rows["split"].unique(), key=lambda split: ("test", "validation", "train", split).index(split)
    )
    return splits[0] if splits else "test"


def find_metric_columns(run: Run) -> dict[str, str]:
    """Return each metric's column in the logs by the metric's name, with the primary metric first."""
    columns = [name for name in map(str, run.evaluations) if name.startswith("test_") and name != "test_loss"]
    columns.sort(key=lambda name: name != f"test_{run.metric.name}")
    return {METRIC_TITLES.get(name, name.removeprefix("test_")): name for name in (*columns, "test_loss")}


def list_other_metrics(run: Run) -> list[str]:
    """Return the columns of the loss and of the task's metrics besides the primary one, as in the logs."""
    shown = (f"test_{run.metric.name}", "test_backdoor")
    return [name for name in map(str, run.evaluations) if name.startswith("test_") and name not in shown]


def aggregate_nodes(run: Run, rows: pd.DataFrame, by: list[str]) -> pd.DataFrame:
    """Compute statistics over the nodes for each group of evaluations.

    Args:
        run: the run that the evaluations belong to.
        rows: the evaluations, with one row per node and group.
        by: the columns that define the groups, starting with arm and seed.

    Returns:
        A table with the columns ``by`` and these columns:

        * ``nodes`` and ``expected``: how many nodes have a row, and how many should have one. ``complete``
          says whether no node is missing.
        * ``nonfinite`` and ``undefined``: how many nodes have diverged, and how many have an undefined
          metric.
        * ``node_avg``, ``node_std``, ``best`` and ``worst``: statistics of the primary metric.
        * ``trained_avg``: the mean metric of the nodes' current models, including their latest local
          training. It is NaN if no node has trained since it last averaged.
        * ``backdoor``: the mean success rate of the backdoor attack, or NaN without such an attack.
        * ``test_loss``, ``time_s``, ``total_bytes`` (sent) and ``made_bytes`` (enqueued): means over the
          nodes. So are the task's other metrics, such as ``test_auc``.
    """
    rows = rows.assign(present=rows["trained_score"].fillna(rows["score"]))
    groups = rows.groupby(by, observed=True, sort=True)
    table = groups.size().rename("nodes").to_frame()
    table["undefined"], missing = groups["undefined"].sum(), table["nodes"] - groups["score"].count()
    table["nonfinite"] = missing - table["undefined"]
    table["incomparable"] = missing > groups["left_out"].sum()
    low, high = groups["score"].min(), groups["score"].max()
    # If the metric's direction is unknown, ``best`` holds the largest value, but no table highlights it.
    higher_is_better = run.metric.higher_is_better is not False
    table["node_avg"] = groups["score"].mean()
    table["trained_avg"] = groups["present"].mean().where(groups["trained_score"].count() > 0)
    table["backdoor"] = groups["test_backdoor"].mean() if "test_backdoor" in rows else np.nan
    table["node_std"] = groups["score"].std(ddof=0)
    table["best"], table["worst"] = (high, low) if higher_is_better else (low, high)
    others = [name for name in dict.fromkeys(["test_loss", *list_other_metrics(run)]) if name in rows]
    for name in (*others, "time_s", "total_bytes", "made_bytes"):
        table[name] = groups[name].mean().where(groups[name].count() == table["nodes"])
    table = table.reset_index()
    table["expected"] = _expected_node_counts(run, table)
    table["complete"] = table["nodes"] >= table["expected"]
    biased_columns = [column.name for column in COLUMNS if column.over_nodes and not column.allows_divergence]
    table.loc[table.pop("incomparable"), biased_columns] = np.nan
    table.loc[table["nonfinite"] > 0, others] = np.nan
    # A single model has no spread over nodes.
    table.loc[table["arm"].isin(run.server_model_arms), ["node_std", "best", "worst"]] = np.nan
    table.loc[~table["complete"], list({*NODE_STATISTICS, *others})] = np.nan
    return table


def _expected_node_counts(run: Run, table: pd.DataFrame) -> list[int]:
    """Return, for each row of ``table``, how many nodes of that row's job count toward the metrics.

    Byzantine nodes and nodes that died do not count.
    """
    sizes = {(job.arm, job.seed): job.scored for job in run.jobs}
    return [sizes[arm, seed] for arm, seed in zip(table["arm"], table["seed"], strict=True)]


def join_averaged_model(run: Run, table: pd.DataFrame, averages: pd.DataFrame, by: list[str]) -> pd.DataFrame:
    """Return ``table`` with the results of the averaged model (the mean of all nodes' models) added.

    The results come from ``averages`` and are joined on the columns ``by``. The new columns are:

    * ``avg_model`` and ``avg_model_loss``: the metric and the loss of the averaged model.
    * ``consensus``: the mean L2 distance between a node's model and the averaged model.
    * ``consensus_squared``: the mean squared distance.
    * ``models``: the number of models that were averaged. If some are missing, the results are NaN.
    """
    distances = ["consensus", "consensus_squared"]
    names = {"score": "avg_model", "test_loss": "avg_model_loss"}
    observed = averages[[*by, "models", *distances, "score", "test_loss"]].rename(columns=names)
    joined = table.merge(observed, on=by, how="left")
    partial = ~(joined["models"] >= joined["expected"])
    joined.loc[partial, ["avg_model", "avg_model_loss", *distances]] = np.nan
    return joined


@lru_cache(maxsize=1)
def aggregate_by_round(run: Run) -> pd.DataFrame:
    """Return the statistics over nodes for each arm, seed and evaluated round.

    The columns are those of ``aggregate_nodes`` and ``join_averaged_model``. The result is cached, so copy it
    before you modify it.
    """
    keys = [*JOB, "round"]
    rows = select_last_per_round(select_curve_rows(run.evaluations), [*NODE, "round"])
    return join_averaged_model(
        run,
        aggregate_nodes(run, rows, keys),
        select_last_per_round(select_curve_rows(run.averages), keys),
        keys,
    )


def select_last_per_round(rows: pd.DataFrame, keys: list[str]) -> pd.DataFrame:
    """Group the evaluations in ``rows`` by the columns ``keys``, and return the latest one of each group.

    An end-of-training evaluation is chosen only if the group has no evaluation from during training. Round 0
    is represented by its earliest evaluation instead, because its later ones show trained models.
    """
    order = rows.assign(rank=rows["time_s"].mask(rows["round"] == 0, -rows["time_s"]))
    order = order.sort_values(["final", "rank"], ascending=[False, True], kind="stable").drop(columns="rank")
    return order.drop_duplicates(keys, keep="last").sort_values(keys, kind="stable")


def average_training_loss(run: Run) -> pd.DataFrame:
    """Return the mean training loss over nodes for each arm, seed and round.

    Nodes that sat out the round are left out. The mean is NaN unless all other nodes logged a loss.
    """
    idle = run.rounds["train_s"] == 0
    losses = run.rounds["train_loss"].mask(idle)  # An idle node logs its previous loss again.
    rows = run.rounds[[*JOB, "round"]].assign(train_loss=losses, nodes=idle | losses.notna())
    table = rows.groupby([*JOB, "round"], observed=True).agg({"train_loss": "mean", "nodes": "sum"})
    table = table.reset_index()
    table.loc[table["nodes"] < _expected_node_counts(run, table), "train_loss"] = np.nan
    return table


@lru_cache(maxsize=1)
def select_last_counters(run: Run) -> pd.DataFrame:
    """Return each node's latest logged round, times, and message and byte counts.

    The values come from the summary that a node logs when it ends, or else from its last logged round. The
    result is cached, so copy it before you modify it.
    """
    names = [*NODE, "round", "time_s", "wall_s", *COUNTERS]
    ends = run.ends[names].dropna(subset=["total_bytes"])
    combined = pd.concat([frame for frame in (run.rounds[names], ends) if len(frame)] or [run.rounds[names]])
    combined = combined.sort_values(NODE, kind="stable")
    return combined.drop_duplicates(NODE, keep="last").reset_index(drop=True)


def sum_traffic(run: Run) -> pd.DataFrame:
    """Return one row per job with its number of nodes and the sums of their message and byte counts."""
    groups = select_last_counters(run).groupby(JOB, observed=True, sort=True)
    table = groups[list(COUNTERS)].sum(min_count=1)
    table.insert(0, "nodes", groups.size())
    return table.reset_index()


def find_round_ranges(run: Run) -> dict[str, tuple[int, int]]:
    """Return, for each arm, the smallest and the largest number of rounds that any node completed.

    Only jobs that have ended are included.
    """
    ended_jobs = {(job.arm, job.seed) for job in run.jobs if 0 < job.living <= job.ended}
    last = select_last_counters(run).set_index(JOB)["round"]
    arms = last[last.index.isin(ended_jobs)].groupby("arm", observed=True)
    return {str(arm): (rounds.min(), rounds.max()) for arm, rounds in arms}


def has_unequal_rounds(run: Run) -> bool:
    """Return whether nodes that were evaluated together had finished different numbers of rounds."""
    return bool((run.evaluations["finished"] != run.evaluations["round"]).any())


@lru_cache(maxsize=1)
def find_asynchronous_arms(run: Run) -> frozenset[str]:
    """Return the names of the arms whose logs show that the nodes do not wait for each other.

    The test uses the logged staleness, which is the age in rounds of the messages that a node aggregates.
    Synchronous algorithms always log 0. An arm is asynchronous if it logs a positive staleness. An arm that
    aggregates messages but logs no staleness is asynchronous too: its nodes average their current models in
    pairs.
    """
    arms = set()
    for arm, rows in run.rounds.groupby("arm", observed=True, sort=True):
        staleness = rows["staleness"]
        is_pairwise = staleness.isna().all() and (rows["aggregated"] > 0).any()
        if is_pairwise or (staleness > 0).any():
            arms.add(str(arm))
    return frozenset(arms)


Grid: TypeAlias = npt.NDArray[np.float64]

_GRID_POINTS = 400


def build_time_grid(run: Run) -> Grid:
    """Return the ascending times at which the learning curves of all arms are sampled.

    In emulated time, these are the times at which the nodes were evaluated. In real time, each node is
    evaluated at its own times. The k-th time of an arm is then the moment when its last node, over all seeds,
    finished its k-th evaluation.

    If this gives more than 400 times, 400 evenly spaced times are used instead. The start and the end of
    every long pause between evaluations are added to them.
    """
    rows = select_curve_rows(run.evaluations)
    evaluation_key = (
        rows.groupby([*NODE, "instant"], observed=True).cumcount().where(~rows["instant"], rows["time_s"])
    )
    ends = rows.groupby(["arm", "instant", evaluation_key], observed=True)["time_s"].max()
    grid = np.unique(ends.to_numpy(dtype=np.float64))
    if len(grid) <= _GRID_POINTS:
        return grid
    uniform_grid, step_s = np.linspace(grid[0], grid[-1], _GRID_POINTS, retstep=True)
    instants = ends[ends.index.get_level_values("instant")].groupby("arm", observed=True)
    pauses = [ends_s[ends_s.diff().ge(step_s) | ends_s.diff(-1).le(-step_s)] for _, ends_s in instants]
    return np.unique(np.concatenate([uniform_grid, *pauses]))


def aggregate_on_grid(run: Run, grid: Grid) -> pd.DataFrame:
    """Return statistics of the nodes' metrics at each time in ``grid``.

    At each time, every node contributes its latest evaluation so far. A job's rows end with the first time in
    ``grid`` that is at or after the job's last evaluation.

    Args:
        run: the run.
        grid: ascending times, in seconds on the run's clock.

    Returns:
        A table with the columns of ``aggregate_nodes``, such as the mean ``node_avg``. ``time_s`` is the time
            from ``grid``. The extra column ``fresh`` is true if any node of the job was evaluated since the
            previous time in ``grid``.
    """
    needed = [*NODE, "score", "trained_score", "undefined", "left_out", "test_loss"]
    needed += ["time_s", "total_bytes", "made_bytes"]
    rows = select_curve_rows(run.evaluations)[needed]
    ends: Any = rows.groupby(JOB, observed=True)["time_s"].max()
    points = {job: grid[: np.searchsorted(grid, end_s) + 1] for job, end_s in ends.items()}
    keys, parts = [*JOB, "point"], []
    for filled in forward_fill_in_parts(rows, NODE, points):
        fresh = filled.groupby(keys, observed=True)["fresh"].any().reset_index()
        parts.append(aggregate_nodes(run, filled, keys).merge(fresh, on=keys, how="left"))
    table = concat_parts(parts, keys)
    return table.drop(columns="time_s").rename(columns={"point": "time_s"})


def concat_parts(parts: Sequence[pd.DataFrame], keys: list[str]) -> pd.DataFrame:
    """Join the tables that were computed from the parts of ``forward_fill_in_parts``, sorted by ``keys``."""
    filled = [part for part in parts if len(part)] or parts[:1]
    return pd.concat(filled).sort_values(keys, kind="stable", ignore_index=True)


@lru_cache(maxsize=1)
def aggregate_by_time(run: Run) -> pd.DataFrame:
    """Return the learning curves of all jobs over time, sampled at the same times (``build_time_grid``).

    Several figures use the result, so it is cached. Copy it before you modify it.

    Returns:
        A table with the statistics over nodes (see ``aggregate_on_grid``) and the results of the averaged
            model (see ``join_averaged_model``). ``fresh_average`` is true if the averaged model was evaluated
            since the previous sampled time. The byte counts are those at each node's latest evaluation.
    """
    grid = build_time_grid(run)
    averages = forward_fill(select_curve_rows(run.averages), JOB, grid)
    averages = averages.assign(time_s=averages["point"], fresh_average=averages["fresh"])
    keys = [*JOB, "time_s"]
    table = join_averaged_model(run, aggregate_on_grid(run, grid), averages, keys)
    table = table.merge(averages[[*keys, "fresh_average"]], on=keys, how="left")
    return table.assign(fresh_average=table["fresh_average"].eq(True))


def aggregate_evaluations(run: Run) -> pd.DataFrame:
    """Return one row of statistics for each evaluation that all nodes of a job have logged so far.

    In emulated time, there is one row per evaluation time. In real time, the nodes are evaluated at different
    times, so there is one row per round, with the mean time over the nodes. If the job is still running,
    later calls add rows but do not change the existing ones.

    Returns:
        A table with arm, seed, ``time_s``, ``round`` (the mean number of finished rounds), the
            ``NODE_STATISTICS``, ``total_bytes``, ``made_bytes``, ``avg_model`` (the metric of the averaged
            model), ``consensus`` (the mean distance from that model), and ``train_loss`` (the mean over nodes
            of the loss in their latest round).
    """
    rows = select_curve_rows(run.evaluations)
    rows = rows[~rows["final"]]
    rows = rows.assign(point=rows["time_s"].where(rows["instant"], rows["finished"]))
    keys = [*JOB, "point"]
    table = aggregate_nodes(run, rows, keys)
    details = rows.groupby(keys, observed=True).agg(round=("finished", "mean"), instant=("instant", "all"))
    table = table.merge(details.reset_index(), on=keys)
    # Use the exact time, because the mean of equal floats can have a rounding error.
    table["time_s"] = table["point"].where(table["instant"], table["time_s"])
    table = table[table["complete"]].drop(columns="point")
    times = np.unique(table["time_s"].to_numpy(dtype=np.float64))
    keys = [*JOB, "time_s"]
    observed = forward_fill(select_curve_rows(run.averages), JOB, times)
    # The observer logs a row at each of these times, unless it was stopped earlier.
    if table["instant"].all():
        observed = observed[observed["time_s"] == observed["point"]]
    table = join_averaged_model(run, table, observed.assign(time_s=observed["point"]), keys)
    losses = forward_fill(run.rounds[[*NODE, "time_s", "train_loss"]], NODE, times).assign(
        time_s=lambda x: x["point"]
    )
    losses = losses.groupby(keys, observed=True)["train_loss"].mean().reset_index()
    return table.merge(losses, on=keys, how="left").sort_values(keys, kind="stable", ignore_index=True)


# Bandwidths within one class differ by a few percent, whereas stragglers are several times slower.
_CLASS_RATIO = 1.5
FAST, SLOW, UNIFORM, UNLIMITED = "fast", "slow", "all", "unlimited"


WITHIN_HOST_COUNTERS = ("within", "within_bytes")


@lru_cache(maxsize=1)
def sum_link_counters(run: Run) -> pd.DataFrame:
    """Return the message and byte counts of each job that has a network log, summed over its links.

    Only the nodes in the network log are included. The log lacks nodes that were killed in a real-time job,
    because the outcome of their messages is unknown.

    Returns:
        A table with arm, seed and these columns:

        * ``nodes``: the number of included nodes.
        * The ``LINK_COUNTERS``: the messages and bytes that were enqueued, delivered, dropped and so on.
        * ``sent`` and ``sent_bytes``: the messages and bytes that were sent. ``sent`` is NaN if the nodes'
          own logs do not count messages.
        * ``within`` and ``within_bytes``: the deliveries between nodes on the same host. They are NaN if the
          log does not say which host each node ran on.
    """
    uplinks = run.network.uplinks.groupby(JOB, observed=True, sort=True)
    counters = select_last_counters(run).merge(run.network.uplinks[NODE], on=NODE)
    messages = counters.groupby(JOB, observed=True, sort=True)["sent"].sum(min_count=1)
    table = _sum_links_by_job(run).join(uplinks.size().rename("nodes")).join(messages)
    return table.join(uplinks["sent_bytes"].sum(min_count=1)).reset_index()


def average_link_counters(run: Run) -> pd.DataFrame:
    """Return each arm's message and byte counts on the network, averaged over the arm's jobs.

    The column ``n`` holds the number of jobs.
    """
    return average_over_seeds(
        sum_link_counters(run),
        ["arm"],
        [*LINK_COUNTERS, *WITHIN_HOST_COUNTERS, "sent", "sent_bytes", "nodes"],
    )


def _sum_links_by_job(run: Run) -> pd.DataFrame:
    """Return the sums of the ``LINK_COUNTERS`` and the ``WITHIN_HOST_COUNTERS``, indexed by job.

    The links are sorted by job. Summing slices of their columns avoids a copy of millions of rows.
    """
    links = run.network.links
    arms, seeds = links["arm"].cat.codes.to_numpy(), links["seed"].to_numpy()
    is_first = np.ones(len(links), np.bool_)
    is_first[1:] = (arms[1:] != arms[:-1]) | (seeds[1:] != seeds[:-1])
    starts = np.flatnonzero(is_first)
    jobs = pd.MultiIndex.from_frame(pd.DataFrame({name: links[name].iloc[starts] for name in JOB}))
    sums = {name: np.add.reduceat(links[name].to_numpy(), starts) for name in LINK_COUNTERS}
    sums |= {name: np.full(len(jobs), np.nan) for name in WITHIN_HOST_COUNTERS}
    for index, (job, (start, stop)) in enumerate(zip(jobs, pairwise([*starts, len(links)]), strict=True)):
        if hosts := run.network.headers[job].get("hosts"):
            host_by_node, rows = np.array(hosts), links.iloc[start:stop]
            same_host = host_by_node[rows["node"]] == host_by_node[rows["to"]]
            for name in WITHIN_HOST_COUNTERS:
                sums[name][index] = rows[name.replace("within", "delivered")].to_numpy()[same_host].sum()
    return pd.DataFrame(sums, jobs)


def classify_uplinks(run: Run) -> pd.DataFrame:
    """Return the table of the nodes' uplinks, with a column ``rate_class`` that marks them as fast or slow.

    Each arm's bandwidths are sorted and split at the largest jump between neighboring values. For example, 10
    and 12 Mbit/s are ``SLOW`` if the other uplinks have 60 Mbit/s, which is ``FAST``. If no jump reaches a
    factor of 1.5, the uplinks are ``UNIFORM``. An uplink without a limit is ``UNLIMITED``.
    """
    table = run.network.uplinks.copy()
    table["rate_class"] = UNLIMITED
    for _, rows in table.groupby("arm", observed=True, sort=True):
        bandwidths = rows["rate_bps"].dropna()
        threshold = find_bandwidth_threshold(np.unique(bandwidths.to_numpy(dtype=np.float64)))
        names = np.where(bandwidths >= threshold, FAST, SLOW) if math.isfinite(threshold) else UNIFORM
        table.loc[bandwidths.index, "rate_class"] = names
    return table


def find_bandwidth_threshold(bandwidths: npt.NDArray[np.float64]) -> float:
    """Return the bandwidth from which a link counts as fast rather than slow.

    The threshold is the value after the largest relative jump in the sorted ``bandwidths``. It is infinite if
    no jump reaches a factor of 1.5.
    """
    if len(bandwidths) < 2 or bandwidths[0] <= 0:
        return math.inf
    ratios = bandwidths[1:] / bandwidths[:-1]
    widest = int(ratios.argmax())
    return float(bandwidths[widest + 1]) if ratios[widest] >= _CLASS_RATIO else math.inf


@lru_cache(maxsize=1)
def summarize_utilization(run: Run) -> pd.DataFrame:
    """Return how busy the nodes' uplinks were in each arm, separately for fast and slow uplinks.

    The utilization of an uplink is the fraction of the job during which the uplink was sending.

    Returns:
        A table with one row per arm and bandwidth class (``rate_class``), faster classes first. ``nodes`` is
            the number of uplinks, summed over seeds. ``slowest_bps`` and ``fastest_bps`` give the range of
            their bandwidths. ``mean``, ``low`` and ``high`` are the mean, minimum and maximum of their
            utilization.
    """
    table = classify_uplinks(run)
    order = pd.CategoricalDtype([UNLIMITED, FAST, UNIFORM, SLOW], ordered=True)
    table["rate_class"] = table["rate_class"].astype(order)
    groups = table.groupby(["arm", "rate_class"], observed=True, sort=True)
    bandwidths = groups["rate_bps"].agg(slowest_bps="min", fastest_bps="max")
    busy = groups["utilisation"].agg(nodes="size", mean="mean", low="min", high="max")
    return pd.concat([bandwidths, busy], axis=1).reset_index()


def average_staleness(run: Run) -> pd.DataFrame:
    """Return the mean staleness (age in rounds) of the aggregated messages, per arm, seed and round.

    The column ``nodes`` counts the nodes that logged a staleness in that round.
    """
    groups = run.rounds.groupby([*JOB, "round"], observed=True, sort=True)["staleness"]
    table = groups.mean().to_frame()
    table["nodes"] = groups.count()
    return table.dropna(subset=["staleness"]).reset_index()


def summarize_staleness(run: Run) -> pd.DataFrame:
    """Return each job's statistics of staleness, the age in rounds of the messages that nodes aggregate.

    Returns:
        A table with arm, seed and these columns, computed over all nodes and rounds:

        * ``mean``, ``p95`` and ``largest``. They are NaN if the job logs no staleness.
        * ``idle``: the fraction of rounds in which a node aggregated no message. It is NaN if the logs do not
          count aggregated messages.
    """
    rounds = run.rounds.sort_values([*NODE, "round"], kind="stable")
    aggregated = rounds["aggregated"]
    before = rounds.groupby(NODE, observed=True)["aggregated"].shift(fill_value=0.0)
    idle = (aggregated <= before).astype(np.float64).where(aggregated.notna() & before.notna())
    groups = rounds.assign(idle=idle).groupby(JOB, observed=True, sort=True)
    staleness = groups["staleness"]
    statistics = {"mean": staleness.mean(), "p95": staleness.quantile(0.95), "largest": staleness.max()}
    return pd.DataFrame({**statistics, "idle": groups["idle"].mean()}).reset_index()


LEAKAGE = list_columns("leakage")
"""The log fields in which the observer records the success of privacy attacks."""


def average_leakage(run: Run) -> pd.DataFrame:
    """Return the mean success of the privacy attacks in each job, omitting jobs without such attacks."""
    table = run.leakage.groupby(JOB, observed=True, sort=True)[list(LEAKAGE)].mean().reset_index()
    return table.dropna(subset=list(LEAKAGE), how="all")


DEFAULT_TARGET_FRACTION = 0.9
TIME_BOUNDS = ["below_s", "time_s"]
TARGET_BOUNDS = {"time_to_target": TIME_BOUNDS, "bytes_to_target": ["below_bytes", "bytes"]}
"""For each cost of reaching the target, the columns of ``traffic_to_target`` between which it lies."""


@dataclass(frozen=True)
class Target:
    """A metric value that the mean over nodes should reach, and a sentence on how it was chosen."""

    value: float
    origin: str


@lru_cache(maxsize=1)
def find_target(run: Run) -> Target | None:
    """Return the metric value that the arms should reach, which is used to measure their time to target.

    If the experiment sets no target, the default lies 90 % of the way from the initial metric to the best
    final metric of any arm, apart from ``run.upper_bounds``. An arm's final metric is the last point of each
    node's learning curve, averaged over nodes and seeds. The default is rounded to three significant digits,
    or to more if the improvement is small.

    There is no default, and the result is None, in three cases: it is unknown whether higher values are
    better, the initial model was not evaluated, or no arm improved.
    """
    if run.metric.higher_is_better is None:
        return None
    subset_note = _describe_evaluation_subset(run)
    if run.target is not None:
        origin = "by the user" if run.view else "in the experiment"
        return Target(run.target, f"The target is set {origin}.{subset_note}")
    rows = select_curve_rows(run.evaluations)
    rows = rows[~rows["left_out"] & ~rows["arm"].isin(run.upper_bounds)]
    initial = rows.loc[rows["time_s"] == 0, "score"].mean()
    final_values = []
    for arm in run.arms:
        last = (
            rows[rows["arm"] == arm].sort_values("time_s", kind="stable").drop_duplicates(NODE, keep="last")
        )
        if len(last) and last["score"].notna().all():
            final_values.append(float(last["score"].mean()))
    if not final_values or math.isnan(initial):
        return None
    best = max(final_values) if run.metric.higher_is_better else min(final_values)
    exact = initial + DEFAULT_TARGET_FRACTION * (best - initial)
    rounded = (float(f"{exact:.{digits}g}") for digits in range(3, 18))
    value = next(candidate for candidate in rounded if abs(candidate - exact) <= 0.05 * abs(best - initial))
    improved = best > initial if run.metric.higher_is_better else best < initial
    if not improved:
        return None
    exception = " except centralized training" if run.upper_bounds else ""
    rule = (
        "The experiment sets no target, so the report places the target 90 % of the way from the initial "
        f"value of node_avg to the best final value of any arm{exception} (mean over seeds)."
    )
    return Target(value, rule + subset_note)


def find_evaluation_subset(run: Run) -> tuple[int, int] | None:
    """Return the number of samples of the curves and of the whole split, or None if the curves use them all.

    If the arms differ, the result describes the smallest subset.
    """
    rows = run.evaluations
    subsets = rows[~rows["final"]].groupby(NODE, observed=True)["samples"].min()
    splits = rows[rows["final"]].groupby(NODE, observed=True)["samples"].max()
    sizes = pd.DataFrame({"subset": subsets, "split": splits}).query("subset < split").astype(int)
    return min(zip(sizes["subset"], sizes["split"], strict=True), default=None)


def _describe_evaluation_subset(run: Run) -> str:
    """Return a note if the learning curves use fewer samples than the final evaluation, or else ""."""
    if (sizes := find_evaluation_subset(run)) is None:
        return ""
    return (
        f" The curves and the time to target are measured on {sizes[0]:,} of the {sizes[1]:,} samples. "
        "The final evaluation uses all samples."
    )


@lru_cache(maxsize=1)
def list_cut_off_arms(run: Run) -> tuple[str, ...]:
    """Return the arms with a job that ``run.stop_at_target`` ended before it met the current target."""
    if not run.stopped_jobs or (target := find_target(run)) is None:
        return ()
    times = find_crossings(run, target.value).set_index(JOB)["time_s"]
    unknown = set(times.index[times.isna()])
    return tuple(dict.fromkeys(job.arm for job in run.stopped_jobs if (job.arm, job.seed) in unknown))


@lru_cache(maxsize=1)
def time_to_target(run: Run, target: float) -> pd.DataFrame:
    """Return the result of ``find_crossings`` for comparisons, without the times of cut-off arms.

    The seeds of such an arm that have a known time are not a fair sample of its seeds.
    """
    times = find_crossings(run, target)
    return times.assign(time_s=times["time_s"].mask(times["arm"].isin(list_cut_off_arms(run))))


def find_crossings(run: Run, target: float) -> pd.DataFrame:
    """Return, for each job, the two evaluation times between which the mean metric reached ``target``.

    The mean over nodes is checked whenever any node is evaluated, using the latest evaluation of every node.

    Returns:
        One row per job that has evaluations, with arm, seed, ``below_s`` and ``time_s``, in seconds on the
            run's clock. ``below_s`` is the last evaluation time before the target was met, or 0 if there is
            none. ``time_s`` is the first time at which the target was met. It is infinite if the target was
            never reached. It is NaN if the outcome is unknown, because the job did not run to its end or the
            mean is sometimes undefined.

    Raises:
        ValueError: the direction of the metric is unknown.
    """
    if run.metric.higher_is_better is None:
        raise ValueError(
            f"{run.metric.name}: the time to target cannot be computed, because the logs do not contain "
            "higher_is_better"
        )
    curves = trace_mean_curves(run)
    rows = [(*job, *curve.find_crossing(target)) for job, curve in curves.items()]
    types = {"arm": run.evaluations["arm"].dtype, "seed": np.int64, "below_s": float, "time_s": float}
    return pd.DataFrame(rows, columns=list(types)).astype(types)


@dataclass(frozen=True)
class MeanCurve:
    """The mean metric over the nodes of one job, at each time at which any node was evaluated.

    Attributes:
        previous_s: for each time, when the nodes that are evaluated then had last been evaluated. They may
            have been this good at any time since.
        is_conclusive: whether the job ran to its end with a defined metric.
    """

    times_s: Grid
    previous_s: Grid
    means: npt.NDArray[np.float64]
    higher_is_better: bool
    is_conclusive: bool

    def find_crossing(self, target: float) -> tuple[float, float]:
        """Return ``below_s`` and ``time_s`` as ``time_to_target`` describes them."""
        met = meets_target(self.means, target, higher_is_better=self.higher_is_better)
        if met.any():
            return self.previous_s[met.argmax()], self.times_s[met.argmax()]
        return self.times_s.max(initial=0.0), math.inf if self.is_conclusive else math.nan


@lru_cache(maxsize=1)
def trace_mean_curves(run: Run) -> dict[tuple[str, int], MeanCurve]:
    """Return the curve of each job that has evaluations, by arm and seed."""
    all_rows = select_curve_rows(run.evaluations)
    jobs = all_rows.groupby(JOB, observed=True, sort=True)["undefined"].any().to_frame()
    # Group all rows, because pandas cannot align the result of an empty selection with more than 127 arms.
    marked = all_rows[JOB].assign(node=all_rows["node"].where(all_rows["left_out"]))
    left_out = marked.groupby(JOB, observed=True, sort=True)["node"].nunique()
    jobs["nodes"] = _expected_node_counts(run, jobs.reset_index()) - left_out
    rows = all_rows[~all_rows["left_out"]]
    rows = rows.sort_values([*JOB, "time_s", "node"], kind="stable", ignore_index=True)
    rows["mean"] = _running_means(rows, rows[JOB].join(jobs, on=JOB)["nodes"])
    rows["previous_s"] = rows.groupby(NODE, observed=True)["time_s"].shift(fill_value=0.0)
    points = rows.groupby([*JOB, "time_s"], observed=True)[["previous_s", "mean"]].max().reset_index()
    values = points[["time_s", "previous_s", "mean"]].to_numpy(dtype=np.float64)
    positions: Any = points.groupby(JOB, observed=True).indices
    ended = {(job.arm, job.seed) for job in run.jobs if job.complete and job.stopped_s is None}
    curves = {}
    for job, is_undefined in zip(jobs.index, jobs["undefined"], strict=True):
        times_s, previous_s, means = values[positions.get(job, [])].T
        is_conclusive = job in ended and not is_undefined
        curves[job] = MeanCurve(times_s, previous_s, means, bool(run.metric.higher_is_better), is_conclusive)
    return curves


@lru_cache(maxsize=1)
def traffic_to_target(run: Run, target: float) -> pd.DataFrame:
    """Return, for each job, the mean payload bytes that a node sent until the metric reached ``target``.

    The result is cached, so copy it before you modify it.

    Returns:
        The table of ``time_to_target`` with two more columns. ``below_bytes`` counts up to the last
            evaluation before the target was met. ``bytes`` counts up to the first evaluation that met the
            target. A node that was not evaluated at that time counts until the end of its current round.
            ``bytes`` is infinite if the target was never reached, and NaN if the outcome is unknown.
    """
    times = time_to_target(run, target)
    result = times.copy()
    for name, time_column in (("below_bytes", "below_s"), ("bytes", "time_s")):
        points = {(row["arm"], row["seed"]): np.array([row[time_column]]) for _, row in times.iterrows()}
        rows = forward_fill(select_curve_rows(run.evaluations), NODE, points)
        if name == "bytes":
            rows = rows.assign(total_bytes=_bound_sent_bytes(run, rows))
        means = rows.groupby(JOB, observed=True)["total_bytes"].mean().rename(name)
        result = result.merge(means.reset_index(), on=JOB, how="left")
    result["bytes"] = result["bytes"].where(
        np.isfinite(times["time_s"].to_numpy()), times["time_s"].to_numpy()
    )
    return result


def _bound_sent_bytes(run: Run, latest: pd.DataFrame) -> pd.Series[float]:
    """Return an upper bound on the bytes that each node had sent at the time in the column ``point``.

    ``latest`` has each node's latest evaluation at that time. If this evaluation is older, the node may have
    sent more since. The bound is then the node's next logged counter, or its last one if it had finished.
    """
    names = [*NODE, "time_s", "total_bytes"]
    logged = pd.concat([frame[names] for frame in (run.rounds, run.ends, latest) if len(frame)] or [latest])
    logged = logged[names].merge(latest[[*NODE, "point"]], on=NODE)
    following = logged[logged["time_s"] >= logged["point"]].groupby(NODE, observed=True)["total_bytes"].min()
    bounds = following.combine_first(logged.groupby(NODE, observed=True)["total_bytes"].max())
    outdated = latest["time_s"] < latest["point"]
    return latest["total_bytes"].mask(outdated, latest[NODE].join(bounds, on=NODE)["total_bytes"])


def _running_means(rows: pd.DataFrame, nodes: pd.Series[int]) -> pd.Series[float]:
    """Return the mean metric over a job's nodes as it stands after each evaluation in ``rows``.

    Each row is one evaluation of one node, and every node contributes its latest value to the mean. ``rows``
    must be sorted by job and time. ``nodes`` gives the job's number of nodes for each row.

    The mean is NaN while any node has no value. Among rows with the same time, it is NaN for all but the
    last.
    """
    node_state = rows[NODE].assign(
        sum=rows["score"].fillna(0.0), lost=rows["score"].isna().astype(int), seen=1
    )
    counts = ["sum", "lost", "seen"]
    changes = node_state[counts] - node_state.groupby(NODE, observed=True)[counts].shift(fill_value=0)
    totals = changes.groupby([rows[name] for name in JOB], observed=True).cumsum()
    known = (totals["seen"] >= nodes) & (totals["lost"] == 0)
    return (totals["sum"] / nodes).where(known & ~rows.duplicated([*JOB, "time_s"], keep="last"))


def collect_bounds(times: pd.DataFrame, name: str = "time_to_target") -> dict[str, npt.NDArray[np.float64]]:
    """Return each arm's bounds on one of the ``TARGET_BOUNDS``, for the seeds whose outcome is known."""
    groups = times.groupby("arm", observed=True, sort=True)[TARGET_BOUNDS[name]]
    return {str(arm): seeds.dropna().to_numpy(dtype=np.float64) for arm, seeds in groups}


def bound_time_ratios(times: pd.DataFrame, arm: str, other: str) -> npt.NDArray[np.float64]:
    """Return the bounds of ``compute_time_ratios`` for the seeds whose outcome is known for both arms."""
    ratios = compute_time_ratios(times, arm, other).dropna(subset=["slower"])
    return ratios[["least", "most"]].to_numpy(dtype=np.float64)


def compute_time_ratios(times: pd.DataFrame, arm: str, other: str) -> pd.DataFrame:
    """Return how many times longer ``arm`` took than the arm ``other`` to reach the target metric.

    Returns:
        A table with one row for each seed that both arms have, and three ratios:

        * ``slower`` is the time of ``arm`` divided by the time of ``other``. Each time is that of the first
          evaluation that met the target. The ratio is infinite if ``arm`` never reached the target, and NaN
          if a job ended too early to tell.
        * ``least`` and ``most`` are a lower and an upper bound on the true ratio, which is unknown because
          the target is reached between two evaluations. ``other`` was first if ``least`` is at least 1.
          ``arm`` was first if ``most`` is at most 1.
    """
    arm_times, other_times = (times[times["arm"] == name].set_index("seed") for name in (arm, other))
    arm_times, other_times = arm_times.align(other_times, join="inner", axis=0)
    slower = arm_times["time_s"] / other_times["time_s"].where(other_times["time_s"] > 0)
    if arm == other:
        return pd.DataFrame({"slower": slower, "least": slower, "most": slower})
    least, most = bound_ratios(*(side[TIME_BOUNDS].to_numpy() for side in (arm_times, other_times))).T
    return pd.DataFrame({"slower": slower, "least": least, "most": most})


def count_slower_seeds(times: pd.DataFrame, arm: str, other: str) -> int | None:
    """Return how strong the evidence is that ``arm`` reached the target metric later than the arm ``other``.

    Returns:
        One of three results:

        * The special value 0 if ``arm`` is significantly slower (see ``statistics.costs_less``).
        * Otherwise, the number of seeds that could be compared, if ``arm`` was slower with every one of them.
          With ``MIN_SEEDS_FOR_CI`` or more seeds, this is never the result, because the test decides.
        * None if the results do not show that ``arm`` was slower.
    """
    ratios = compute_time_ratios(times, arm, other)
    ratios = ratios[ratios["slower"].notna() | (ratios["least"] >= 1) | (ratios["most"] <= 1)]
    if len(ratios) >= MIN_SEEDS_FOR_CI:
        return 0 if exceeds_one(ratios["least"].to_numpy(dtype=np.float64)) else None
    return len(ratios) if len(ratios) and (ratios["least"] >= 1).all() else None


def summarize_time_to_target(times: pd.DataFrame, unranked: Sequence[str] = ()) -> pd.DataFrame:
    """Return each arm's mean time to reach the target metric, with one row per arm in experiment order.

    ``times`` is the result of ``time_to_target``. If one seed never reaches the target, the arm's means are
    infinite and have no confidence interval. A mean over only the other seeds would favor the arm.

    Returns:
        A table with these columns:

        * arm, and ``n``, the number of seeds whose outcome is known.
        * ``reached``, ``never`` and ``unfinished``: the number of seeds with each outcome.
        * ``below_s`` and ``time_s``: the mean times of the evaluations just before and just after the target
          was reached.
        * ``slower``: the mean ratio of the arm's time to the fastest arm's time with the same seed. ``least``
          and ``most`` are the means of its lower and upper bound (see ``compute_time_ratios``).
        * ``<name>_ci``: the half-width of the 95 % confidence interval of each mean.
        * ``fastest``: the name of the arm with the smallest mean time, or None if no arm reached the target
          with every seed. It is never one of the ``unranked`` arms.
    """
    means = times[~times["arm"].isin(unranked)].groupby("arm", observed=True, sort=True)["time_s"].mean()
    fastest = means.idxmin() if np.isfinite(means).any() else None
    rows = []
    for arm, group in times.groupby("arm", observed=True, sort=True):
        known = group.dropna(subset=["time_s"])
        never = int(np.isinf(known["time_s"]).sum())
        counts = {"n": len(known), "reached": len(known) - never, "never": never}
        row = {"arm": arm, **counts, "unfinished": len(group) - len(known), "fastest": fastest}
        ratios = compute_time_ratios(times, str(arm), str(fastest)).dropna(subset=["slower"])
        for name, values in (*known[["below_s", "time_s"]].items(), *ratios.items()):
            row[str(name)], row[f"{name}_ci"] = t_interval(values.to_numpy(dtype=np.float64))
        rows.append(row)
    names = [
        f"{name}{suffix}"
        for name in ("below_s", "time_s", "slower", "least", "most")
        for suffix in ("", "_ci")
    ]
    return pd.DataFrame(rows, columns=["arm", "n", "reached", "never", "unfinished", *names, "fastest"])
