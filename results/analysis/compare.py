"""Compare the arms of a run: final results per seed, per arm, and as paired differences.

A job's result normally comes from its final evaluation, which uses the whole evaluation dataset. If the job
ended early, the result comes from the last round in which all nodes were evaluated. The column ``basis`` says
which case applies.

The mean of an arm never mixes the two cases. If some of the arm's seeds have a final evaluation, the mean
includes only those seeds. Otherwise, the mean is taken at the last round in which all its seeds were
evaluated.

A job that was stopped at the target has no final results, because such jobs differ in length. Its arm has
none either, because a mean over the remaining seeds would include only those that missed the target.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import lru_cache
from itertools import combinations
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral.results.analysis import link_statistics, metrics, statistics, target_times
from decentral.results.analysis.columns import TARGET_COLUMNS, list_columns
from decentral.results.analysis.counted_nodes import select_counted_rows
from decentral.results.analysis.recorded import average_last_values, list_field_columns
from decentral.results.analysis.round_curves import select_first_per_round
from decentral.results.analysis.statistics import Estimate, Floats, average_over_seeds
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, NODE, Run
from decentral.results.reading.scenarios import group_arms

FINAL, LAST_ROUND, NO_EVALUATION = "final evaluation", "last common round", "no evaluation"
"""The values of the column ``basis``, which says when a job's result was measured."""
STOPPED = "stopped at target"
"""The ``basis`` of a job that ``run.stop_at_target`` ended early, and of an arm with such a job."""
# In summary.csv, node_std comes directly after node_avg.
STATISTICS = tuple(sorted(list_columns("final"), key=lambda name: not name.startswith("node_")))
CURVE_STATISTICS = list_columns("curve")
LAST_EVALUATIONS = 10
COSTS = list_columns("cost")
TARGET_ESTIMATES = tuple(f"{name}_{part}" for name in TARGET_COLUMNS for part in Estimate._fields)
"""The columns of the summary that hold the estimates and intervals that tables show for the target."""
TARGETS = ("time_to_target", "below_target_s", "slower", "slower_least", "slower_most")
_TARGET_COLUMN_NAMES = dict(zip(("time_s", "below_s", "slower", "least", "most"), TARGETS, strict=True))
"""Maps the columns of ``target_times.summarize_time_to_target`` to their names in the summary."""
END_RESULTS = list_columns("final", "extra", "leakage", "curve")
"""The results that can be compared only between jobs that ran to their end."""
_EXTRAS = list_columns("extra")
PAIRED = ("node_avg", "avg_model", "node_std")


def build_summary(run: Run) -> pd.DataFrame:
    """Return the contents of summary.csv: one row per job, followed by one row per arm.

    Returns:
        A table with these columns:

        * ``row``, which is "seed" for a job and "arm" for the mean over an arm's seeds.
        * arm, seed (empty for an arm), ``n`` (the number of seeds in the row), ``seeds`` (the configured
          number), state and complete.
        * ``basis`` and ``round``, which say when the result was measured. ``round`` is the highest round of
          any node at that time.
        * The node counts ``nodes`` (evaluated), ``expected`` and ``nonfinite`` (diverged).
        * The results named in ``STATISTICS``, ``CURVE_STATISTICS``, ``COSTS`` and ``TARGETS``. The time to
          target is infinite if the target was never reached. For arms, ``<name>_ci`` is the half-width of the
          95 % confidence interval.
        * ``target`` (the metric value to reach), and the seed counts ``reached`` and ``never``.
        * The results of any privacy attacks (``metrics.LEAKAGE``).
        * In a sweep, the value of each swept key. A key that is also the name of another column gets a
          prefix, as in ``sweep.nodes``.
        * The ``TARGET_ESTIMATES`` of each arm, and the task's other metrics, such as ``test_auc``.
        * The last values of the recorded fields, such as ``recorded.norm``.
        * ``node_avg_all``, ``trained_avg`` and ``backdoor``, if some job has them.
    """
    seeds = summarize_jobs(run).assign(row="seed", n=1).astype({"seed": "Int64"})
    arms = compare_arms(run).assign(row="arm")
    names = ["row", "arm", "seed", "n", "seeds", "state", "complete", "basis", "round", "nodes", "expected"]
    values = [
        f"{name}{suffix}"
        for name in (*STATISTICS, *CURVE_STATISTICS, *COSTS, *TARGETS)
        for suffix in ("", "_ci")
    ]
    parts = [part.astype({"arm": object}) for part in (seeds, arms)]
    columns = [*names, "nonfinite", *values, "target", "reached", "never"]
    measured = [name for name in metrics.LEAKAGE if seeds[name].notna().any()]
    columns += [f"{name}{suffix}" for name in measured for suffix in ("", "_ci")]
    rows = pd.concat(parts, ignore_index=True)
    table = rows.reindex(columns=columns)
    swept = swept_values(run, table["arm"])
    table = table.assign(**{f"sweep.{key}" if key in table else key: values for key, values in swept.items()})
    others = [name for name in _list_custom_results(run) if name != "test_loss"]
    others += [name for name in _EXTRAS if seeds[name].notna().any()]
    return table.join(rows[[*TARGET_ESTIMATES, *(name + end for name in others for end in ("", "_ci"))]])


def swept_values(run: Run, arms: Iterable[str]) -> dict[str, list[Any]]:
    """Return a mapping from each swept key to its value in each of ``arms``."""
    variants = run.resolved.get("variants") or {}
    values = {name: variant["values"] for name, variant in variants.items()}
    keys = dict.fromkeys(key for arm_settings in values.values() for key in arm_settings)
    return {key: [values.get(arm, {}).get(key) for arm in arms] for key in keys}


@lru_cache(maxsize=1)
def summarize_jobs(run: Run) -> pd.DataFrame:
    """Return a table with one row per job, which holds the job's last results and its costs.

    Most other tables are built from this table, so it is cached. Copy it before you modify it.
    """
    jobs = _tabulate_jobs(run)
    measured = pd.concat([_summarize_final_evaluations(run), _summarize_last_round(run)]).drop_duplicates(
        JOB, keep="first"
    )
    table = jobs.merge(measured, on=JOB, how="left").merge(_summarize_costs(run), on=JOB, how="left")
    for extra_columns in (summarize_curves(run), metrics.average_leakage(run)):
        table = table.merge(extra_columns, on=JOB, how="left")
    table["basis"] = table["basis"].fillna(NO_EVALUATION)
    fields = average_last_values(run)[list_field_columns(run)]
    table = table.join(fields.where(table["basis"] == FINAL, axis=0) if fields.size else fields)
    stopped = np.array([job.stopped_s is not None for job in run.jobs], dtype=bool)
    table = _mark_stopped(run, table, stopped)
    manifest_wall_s = pd.Series([job.wall_s for job in run.jobs], dtype=np.float64)
    table["wall_s"] = manifest_wall_s.fillna(table["wall_s"])
    target = target_times.find_target(run)
    table["target"] = math.nan if target is None else target.value
    if target is None:
        return table.assign(time_to_target=math.nan, below_target_s=math.nan)
    times = target_times.find_crossings(run, target.value).rename(columns=_TARGET_COLUMN_NAMES)
    return table.merge(times, on=JOB, how="left")


def _mark_stopped(run: Run, table: pd.DataFrame, rows: npt.NDArray[np.bool_]) -> pd.DataFrame:
    """Return ``table`` with the basis ``STOPPED`` and without final results in the selected ``rows``."""
    results = {name: table[name].mask(rows) for name in (*END_RESULTS, *_list_custom_results(run))}
    return table.assign(basis=table["basis"].mask(rows, STOPPED), **results) if rows.any() else table


def summarize_curves(run: Run) -> pd.DataFrame:
    """Return each job's best evaluation and the mean of its last ten evaluations.

    Papers often report these values instead of the final result. Both use the mean over nodes and exclude the
    evaluation of the initial model. The best evaluation may be the final one, even if the final evaluation is
    not a point of the learning curve. The last ten are each node's own rounds if all arms have common rounds,
    and else points in time. Two rules in one table would compare the arms over different periods.

    Returns:
        A table with arm, seed, ``node_avg_best`` (the lowest value if lower is better) and
            ``node_avg_last10``, which is NaN if there are fewer than ten evaluations or a node diverged in
            one of them.
    """
    rows = metrics.select_aligned_rows(run)
    table = metrics.aggregate_nodes(run, rows[rows["point"] > 0], [*JOB, "point"])
    points = _aggregate_last_rounds(run) if _has_common_rounds(run) else _fill_pauses(table, rows)
    jobs = points[points["complete"]].groupby(JOB, observed=True)
    finals = metrics.aggregate_nodes(run, metrics.select_final_rows(run.evaluations), JOB)
    values = pd.concat([rows[[*JOB, "node_avg"]] for rows in (table, finals)]).set_index(JOB)["node_avg"]
    best = values.groupby(JOB, observed=True).agg("min" if run.metric.higher_is_better is False else "max")
    last = jobs.tail(LAST_EVALUATIONS).groupby(JOB, observed=True)["node_avg"]
    return pd.DataFrame(
        dict(zip(CURVE_STATISTICS, (best, last.mean().where(last.count() == LAST_EVALUATIONS)), strict=True))
    ).reset_index()


def _fill_pauses(curves: pd.DataFrame, rows: pd.DataFrame) -> pd.DataFrame:
    """Repeat each point of ``curves`` for the following evaluation times at which no model had changed.

    The evaluations in ``rows`` omit these times, so an arm with long rounds would get a longer period.
    """
    periodic = rows[rows["instant"] & (rows["point"] > 0)]
    intervals_s = periodic.groupby("arm", observed=True)["point"].min()
    pauses_s = -curves.groupby(JOB, observed=True)["point"].diff(-1)
    counts = np.ceil((pauses_s / intervals_s.reindex(curves["arm"]).to_numpy()).round(6))
    repeats = counts.fillna(1).clip(1, LAST_EVALUATIONS).astype(int)
    return curves.loc[curves.index.repeat(repeats)]


def _has_common_rounds(run: Run) -> bool:
    """Return whether all arms are synchronous, have no time limit, and keep their nodes."""
    has_time_limit = any(tables.get("run", {}).get("time_limit_s") for tables in run.settings.values())
    has_absent_nodes = any(job.presences for job in run.jobs)
    return not (has_time_limit or has_absent_nodes or metrics.find_asynchronous_arms(run))


def _aggregate_last_rounds(run: Run) -> pd.DataFrame:
    """Return the statistics over nodes of each node's last ten evaluated rounds."""
    rows = select_first_per_round(run)
    usual_samples = rows.groupby(NODE, observed=True)["samples"].transform("first")
    has_usual_samples = ~rows["final"] | (rows["samples"] == usual_samples)
    rows = rows[(rows["round"] > 0) & has_usual_samples]
    rows = rows.assign(point=-rows.groupby(NODE, observed=True).cumcount(ascending=False))
    return metrics.aggregate_nodes(run, rows[rows["point"] > -LAST_EVALUATIONS], [*JOB, "point"])


@lru_cache(maxsize=1)
def compare_arms(run: Run) -> pd.DataFrame:
    """Return one row per arm with its results averaged over seeds, in the order of the experiment.

    The result is cached, so copy it before you modify it.

    Returns:
        A table with these columns:

        * arm, ``n`` (the number of seeds that count), ``counted`` (these seeds, as text), ``seeds`` (the
          configured number of seeds), complete, basis and round.
        * The ``STATISTICS``, ``CURVE_STATISTICS``, ``COSTS`` and ``metrics.LEAKAGE`` as means over the n
          seeds. ``<name>_ci`` is the half-width of the 95 % confidence interval, or NaN if there is no
          interval.
        * ``nodes``, ``nonfinite`` (diverged nodes) and ``undefined`` (nodes without a metric), summed over
          the n seeds.
        * ``target``, the ``TARGETS`` and the seed counts ``reached``, ``never`` and ``unfinished``. These use
          all seeds whose outcome is known (see ``target_times.summarize_time_to_target``).
        * The ``TARGET_ESTIMATES``, which take the gaps between evaluations into account.
    """
    seeds = summarize_jobs(run)
    values = [*STATISTICS, *CURVE_STATISTICS, *COSTS, *metrics.LEAKAGE, *_EXTRAS]
    values += _list_custom_results(run)
    counted = select_counted_jobs(run)
    table = average_over_seeds(counted, ["arm"], values)
    groups = counted.groupby("arm", observed=True, sort=True)
    extra = groups[["nodes", "undefined", "nonfinite"]].sum().assign(round=groups["round"].max())
    table = table.merge(extra.reset_index(), on="arm", how="left")
    configured = seeds.groupby("arm", observed=True, sort=True).agg(
        seeds=("seed", "size"), complete=("complete", "all")
    )
    table = configured.reset_index().merge(table, on="arm", how="left")
    table["n"] = table["n"].fillna(0).astype(np.int64)
    counts = ["undefined", "nonfinite"]
    table[counts] = table[counts].fillna(0).astype(np.int64)
    bases = dict(zip(counted["arm"], counted["basis"], strict=True))
    table["basis"] = [bases.get(arm, NO_EVALUATION) for arm in table["arm"]]
    numbers = RowGroups(counted[JOB], "arm")
    table["counted"] = [", ".join(map(str, numbers[arm]["seed"])) for arm in table["arm"]]
    times = seeds[[*JOB, "below_target_s", "time_to_target"]].set_axis([*JOB, "below_s", "time_s"], axis=1)
    times["time_s"] = times["time_s"].mask(times["arm"].isin(target_times.list_cut_off_arms(run)))
    reached = target_times.summarize_time_to_target(
        times.loc[seeds["target"].notna() & (seeds["basis"] != NO_EVALUATION)], run.references
    )
    reached = reached.rename(
        columns=_TARGET_COLUMN_NAMES
        | {f"{source}_ci": f"{name}_ci" for source, name in _TARGET_COLUMN_NAMES.items()}
    )
    table = table.merge(reached.drop(columns="n"), on="arm", how="left")
    table[list(TARGET_ESTIMATES)] = _estimate_target_costs(run).reindex(list(table["arm"])).to_numpy()
    return table.assign(target=seeds["target"].max() if len(seeds) else math.nan)


def _estimate_target_costs(run: Run) -> pd.DataFrame:
    """Return the ``TARGET_ESTIMATES`` of each arm that has evaluations, indexed by arm."""
    rows = {}
    if (target := target_times.find_target(run)) is not None:
        costs = target_times.traffic_to_target(run, target.value)
        traffic = target_times.collect_bounds(costs, "bytes_to_target")
        rounds = target_times.collect_bounds(costs, "rounds_to_target")
        baselines = find_baselines(run, target.value)
        seed_times = target_times.collect_seed_times(costs)
        for arm, times in target_times.collect_bounds(costs).items():
            ratio = Estimate()
            if arm in baselines:
                ratios = target_times.bound_time_ratios(seed_times, arm, baselines[arm])
                ratio = statistics.estimate_ratio(ratios)
            rows[arm] = [*statistics.estimate_cost(times), *statistics.estimate_cost(traffic[arm]), *ratio]
            rows[arm] += statistics.estimate_cost(rounds[arm])
    return pd.DataFrame(list(rows.values()), list(rows), list(TARGET_ESTIMATES), dtype=np.float64)


def find_baselines(run: Run, target: float) -> dict[str, str]:
    """Map each ranked arm to the fastest arm of its scenario, unless there is none or more than one."""
    times = target_times.collect_bounds(drop_references(run, target_times.time_to_target(run, target)))
    leaders: dict[str, set[str | None]] = {}
    for _, arms in group_arms(run.resolved, list(times)):
        leader = statistics.find_leader({arm: times[arm] for arm in arms})
        if set(arms) & set(target_times.list_cut_off_arms(run)):
            leader = None
        for arm in arms:
            leaders.setdefault(arm, set()).add(leader)
    return {arm: leader for arm, (leader, *others) in leaders.items() if leader is not None and not others}


def find_fastest_arm(run: Run, target: float) -> str | None:
    """Return the ranked arm with the shortest mean time to ``target``. Its lead need not be significant."""
    times = drop_references(run, target_times.time_to_target(run, target))
    return statistics.find_leader(target_times.collect_bounds(times))


@lru_cache(maxsize=1)
def select_counted_jobs(run: Run) -> pd.DataFrame:
    """Return the results of the jobs over which each arm's mean is computed, with one row per job.

    If some of an arm's jobs reached their final evaluation, only those jobs are returned. Otherwise, the
    arm's results are taken from the last round in which all its started jobs were evaluated. If some jobs
    were stopped at the target, all jobs that ended are returned, but only with their costs.
    """
    seeds = summarize_jobs(run)
    rounds = metrics.aggregate_by_round(run)
    rounds_by_arm = RowGroups(rounds[rounds["complete"]], "arm")
    parts = []
    for arm, group in seeds.groupby("arm", observed=True, sort=True):
        finished = group[group["basis"] == FINAL]
        started = group[group["basis"] == LAST_ROUND]
        if (group["basis"] == STOPPED).any():
            ended = group[group["basis"].isin([FINAL, STOPPED])]
            parts.append(_mark_stopped(run, ended, np.ones(len(ended), dtype=bool)))
        elif len(finished):
            parts.append(finished)
        elif len(started):
            curves = rounds_by_arm[arm]
            seeds_per_round = curves.groupby("round")["seed"].nunique()
            common = seeds_per_round.index[seeds_per_round == len(started)]
            if len(common):
                at_last_round = curves[curves["round"] == common.max()]
                # Use the costs up to that round. Wall-clock time is known only for whole jobs.
                cost = {
                    "bytes_per_node": at_last_round["total_bytes"],
                    "rounds": at_last_round["round"].astype(np.float64),
                }
                cost |= {"made_per_node": at_last_round["made_bytes"], "delivered_per_node": np.nan}
                cost |= {"between_hosts_per_node": np.nan, "dropped_per_node": np.nan}
                cost |= dict.fromkeys((*CURVE_STATISTICS, *metrics.LEAKAGE, *list_field_columns(run)), np.nan)
                parts.append(at_last_round.assign(basis=LAST_ROUND, wall_s=np.nan, **cost))
        else:
            parts.append(group[group["bytes_per_node"].notna()])
    table = pd.concat(parts) if parts else seeds.iloc[:0]
    names = [*JOB, "basis", "round", "nodes", "expected", "undefined", "nonfinite"]
    return table[[*names, *END_RESULTS, *COSTS, *_list_custom_results(run)]]


def _list_custom_results(run: Run) -> list[str]:
    """Return the names of the task's other metrics and of the algorithms' recorded fields."""
    return [*metrics.list_other_metrics(run), *list_field_columns(run)]


def is_comparable(table: pd.DataFrame) -> bool:
    """Return whether the arms in ``table`` can be compared fairly.

    The arms must have results for the same seeds. The results must all come from the final evaluation, or all
    from the same round. Arms that were stopped at the target have no such results.
    """
    if table["counted"].nunique() != 1 or table["basis"].nunique() != 1 or (table["basis"] == STOPPED).any():
        return False
    return bool((table["basis"] == FINAL).all() or table["round"].nunique() == 1)


def drop_references(run: Run, table: pd.DataFrame) -> pd.DataFrame:
    """Return ``table`` without the rows of centralized training, which does not compete with other arms."""
    return table[~table["arm"].isin(run.references)]


def rank_arms(run: Run, table: pd.DataFrame) -> pd.DataFrame:
    """Sort the table of ``compare_arms`` by time to target, and then by final metric, best first.

    The order is unchanged if the arms are not comparable or the direction of the metric is unknown. If
    jobs were stopped at the target, only the time to target counts.
    """
    if run.stopped_jobs and run.complete:
        return table.sort_values("time_to_target", kind="stable")
    if run.metric.higher_is_better is None or not is_comparable(table):
        return table
    lower_is_better = not run.metric.higher_is_better
    return table.sort_values(["time_to_target", "node_avg"], ascending=[True, lower_is_better], kind="stable")


def order_arms(run: Run) -> pd.DataFrame:
    """Return the table of ``compare_arms`` in the order that the user has chosen, or else best first."""
    return compare_arms(run) if run.keeps_order or run.is_untrained else rank_arms(run, compare_arms(run))


def _subtract_by_seed(first: pd.DataFrame, second: pd.DataFrame) -> dict[str, Floats]:
    """Return ``first - second`` for each ``PAIRED`` statistic, over the seeds in both tables' index."""
    first, second = first.align(second, join="inner", axis=0)
    return {
        name: statistics.subtract(first[name].to_numpy(np.float64), second[name].to_numpy(np.float64))
        for name in PAIRED
    }


def compare_pairs(run: Run, *, only_first: bool = False) -> pd.DataFrame:
    """Return the paired differences between all pairs of arms, over the seeds that both arms have.

    With the same seed, all arms have the same data, initial model and random topology. The difference
    therefore varies less between seeds than the arms' own results do. With ``only_first``, the result has
    only the pairs of the first arm that can be compared with another arm.

    Returns:
        One row per pair and ``PAIRED`` statistic, with ``arm_a``, ``arm_b``, ``statistic``, ``n`` (shared
            seeds), ``difference`` (the mean of arm_a minus arm_b), ``ci`` (the half-width of the 95 %
            confidence interval, or NaN), ``separated`` (whether the interval excludes 0, or None without an
            interval) and ``differences`` (a tuple with one value per seed). Pairs that were not measured at
            the same point are omitted.
    """
    values = select_counted_jobs(run)
    values = values[~values["basis"].isin([NO_EVALUATION, STOPPED])]
    bases = {
        arm: (group["basis"].iloc[0], None if (group["basis"] == FINAL).all() else group["round"].max())
        for arm, group in values.groupby("arm", observed=True, sort=True)
    }
    pairs = [(arm_a, arm_b) for arm_a, arm_b in combinations(bases, 2) if bases[arm_a] == bases[arm_b]]
    if only_first:
        pairs = [(arm_a, arm_b) for arm_a, arm_b in pairs if arm_a == pairs[0][0]]
    results = RowGroups(values.set_index("seed")[["arm", *PAIRED]], "arm")
    rows = []
    for arm_a, arm_b in pairs:
        for name, difference in _subtract_by_seed(results[arm_a], results[arm_b]).items():
            mean, half_width = statistics.t_interval(difference)
            separated = statistics.is_positive(difference) or statistics.is_positive(-difference)
            rows.append(
                {
                    "arm_a": str(arm_a),
                    "arm_b": str(arm_b),
                    "statistic": name,
                    "n": len(difference),
                    "difference": mean,
                    "ci": half_width,
                    "separated": None if math.isnan(half_width) else separated,
                    "differences": tuple(difference),
                }
            )
    names = ["arm_a", "arm_b", "statistic", "n", "difference", "ci", "separated", "differences"]
    return pd.DataFrame(rows, columns=names)


def collect_final_metrics(run: Run) -> pd.DataFrame:
    """Return each counted node's final metric, as a table with the columns arm, seed, node and score.

    The table covers the same jobs as the arms' means (see ``select_counted_jobs``).
    """
    values = select_counted_jobs(run)
    finals = metrics.select_final_rows(run.evaluations).merge(
        values.loc[values["basis"] == FINAL, JOB], on=JOB
    )
    at_round = values.loc[values["basis"] == LAST_ROUND, [*JOB, "round"]].astype({"round": np.int64})
    others = run.evaluations.merge(at_round, on=[*JOB, "round"]).drop_duplicates([*JOB, "node"], keep="first")
    parts = [part for part in (finals, others) if len(part)]
    rows = select_counted_rows(run, pd.concat(parts) if parts else finals, JOB)
    return rows[[*JOB, "node", "score"]].reset_index(drop=True)


def _tabulate_jobs(run: Run) -> pd.DataFrame:
    names = ["arm", "seed", "state", "complete"]
    table = pd.DataFrame([[getattr(job, name) for name in names] for job in run.jobs], columns=names)
    table["arm"] = table["arm"].astype(run.evaluations["arm"].dtype)
    return table.astype({"seed": np.int64, "complete": bool})


def _summarize_final_evaluations(run: Run) -> pd.DataFrame:
    """Return the statistics of the final evaluation, for each job in which all nodes have one."""
    rows = metrics.select_final_rows(run.evaluations)
    table = metrics.aggregate_nodes(run, rows, JOB)
    last = rows.groupby(JOB, observed=True, sort=True)["round"].max().rename("round").reset_index()
    table = metrics.join_averaged_model(
        run, table.merge(last, on=JOB), metrics.select_final_rows(run.averages), JOB
    )
    return table[table["complete"]].assign(basis=FINAL).drop(columns=["complete", "time_s"])


def _summarize_last_round(run: Run) -> pd.DataFrame:
    """Return each job's statistics at the last round in which all its nodes were evaluated."""
    table = metrics.aggregate_by_round(run)
    last = table[table["complete"]].drop_duplicates(JOB, keep="last")
    return last.assign(basis=LAST_ROUND).drop(columns=["complete", "time_s"])


def _summarize_costs(run: Run) -> pd.DataFrame:
    """Return each job's mean traffic and rounds per node, and the duration of its slowest node."""
    groups = metrics.select_last_counters(run).groupby(JOB, observed=True, sort=True)
    table = groups.agg(
        bytes_per_node=("total_bytes", "mean"),
        made_per_node=("made_bytes", "mean"),
        dropped_per_node=("dropped", "mean"),
        rounds=("round", "mean"),
        time_s=("time_s", "max"),
        wall_s=("wall_s", "max"),
    )
    links = link_statistics.sum_link_counters(run).set_index(JOB)
    between = links["delivered_bytes"] - links["within_bytes"]
    delivered = {"delivered_per_node": links["delivered_bytes"], "between_hosts_per_node": between}
    return table.join(pd.DataFrame(delivered).div(links["nodes"], axis=0)).reset_index()
