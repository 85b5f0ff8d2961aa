"""Analyze a sweep: the result of each combination of values, and the best values for each arm.

A *base arm* is an arm as written in the experiment file. The sweep expands it into one *variant* per
combination of values. An *entry* is one item of ``[sweep]``, with one key or several comma-separated keys.

The best values are those with the best final metric. If any job was stopped at the target, the jobs differ in
length, so the best values are those with the shortest time to the target.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from decentral.errors import ConfigError, RunFailed, format_problem, join_with_and
from decentral.results.analysis.advantages import may_beat
from decentral.results.analysis.compare import FINAL, STOPPED, summarize_jobs
from decentral.results.analysis.mean_rank import Merit, choose_by_mean_rank
from decentral.results.analysis.metrics import aggregate_by_round
from decentral.results.analysis.quantities import (
    DASH,
    build_quantities,
)
from decentral.results.analysis.setting_words import format_setting
from decentral.results.analysis.target_times import list_cut_off_arms
from decentral.results.analysis.winners import find_winners
from decentral.results.reading.read import read_run
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, TUNING_FOLDER, Run
from decentral.results.reading.scenarios import (
    CONCURRENCY_KEY,
    describe_unequal_grids,
    group_arms,
    is_scenario,
    is_sweep,
    list_covered_values,
    map_base_arms,
    read_swept_values,
)

MAX_PLOTTED_ARMS = 12
"""The most arms whose curves are legible in one figure. Larger sweeps get only selected figures."""


@dataclass(frozen=True, eq=False)
class Trial:
    """The results of one arm with one combination of swept values.

    Attributes:
        arm: the name of the arm in the experiment file.
        name: the name that the sweep gave to this combination of the arm and the values.
        values: the value of each setting in ``[sweep]``, or None if the setting does not apply to this arm.
        scores: the final metric, averaged over the nodes, for each finished seed. It may be NaN.
        times: for each finished seed, the time in seconds of the first evaluation that met the target, or
            infinity if the target was not reached.
        extra_metrics: more results for each finished seed, by their column names in the run's results. These
            are the final ``node_std`` and ``consensus``, and the best evaluations ``node_avg_best`` and
            ``avg_model_best``.
        seeds: the configured number of seeds.
        nan_reason: the reason for any NaN in ``scores``: ``"diverged"`` or ``"undefined"``.
        below_times: the time of the evaluation before each of the ``times``, or None if these are exact.
    """

    arm: str
    name: str
    values: Mapping[str, Any]
    scores: npt.NDArray[np.float64]
    times: npt.NDArray[np.float64]
    extra_metrics: Mapping[str, npt.NDArray[np.float64]]
    seeds: int
    nan_reason: str
    below_times: npt.NDArray[np.float64] | None = None

    @property
    def time_bounds(self) -> npt.NDArray[np.float64]:
        """The two times between which each finished seed reached the target, with shape (seeds, 2)."""
        return np.column_stack([self.times if self.below_times is None else self.below_times, self.times])

    @property
    def mean(self) -> float:
        """The final metric averaged over all seeds, or NaN if any seed has no final metric."""
        return float(self.scores.mean()) if len(self.scores) == self.seeds else math.nan

    @property
    def mean_time_s(self) -> float:
        """The mean of ``times``, by which trials are ordered, or NaN if any seed missed the target."""
        known = len(self.times) == self.seeds and np.isfinite(self.times).all()
        if not known:
            return math.nan
        return round(float(self.times.mean()), 9)  # A rounding error must not decide a tie.

    @property
    def scenario(self) -> dict[str, Any]:
        """The swept settings that define the problem, such as the number of nodes, with their values.

        Hyperparameters, such as the learning rate, are omitted. So are settings that do not apply to this
        arm.
        """
        return {entry: value for entry, value in self._applicable_values.items() if is_scenario(entry)}

    @property
    def hyperparameters(self) -> dict[str, Any]:
        """The swept settings that tune the training method, such as the learning rate, with their values.

        Swept settings that define the problem, such as the number of nodes, are omitted. So are settings that
        do not apply to this arm.
        """
        return {entry: value for entry, value in self._applicable_values.items() if not is_scenario(entry)}

    @property
    def _applicable_values(self) -> dict[str, Any]:
        return {entry: value for entry, value in self.values.items() if value is not None}


def find_sweep_run(run: Run) -> Run | None:
    """Return the run that holds the results of the sweep, or None if nothing was swept.

    This is either ``run`` itself or the earlier run that tuned the hyperparameters for ``run``.
    """
    return run if is_sweep(run.resolved) else find_tuning_run(run)


def find_tuning_run(run: Run) -> Run | None:
    """Return the earlier run that tuned the hyperparameters for ``run``, or None if there is none."""
    if run.tuning is not None:
        return run.tuning
    if not run.sources and (run.folder / TUNING_FOLDER / "manifest.json").is_file():
        return _read_tuning_run(run)
    return None


def is_tuned_per_scenario(run: Run) -> bool:
    """Return whether ``run`` was tuned in several scenarios, so that it sweeps only these scenarios."""
    if not run.resolved.get("sweep") or has_hyperparameters(run):
        return False
    tuning = find_tuning_run(run)
    return "tuned" in run.resolved if tuning is None else has_hyperparameters(tuning)


def is_search(run: Run) -> bool:
    """Return whether ``run`` is a stage of a tuning that has sampled its candidates, as ``--tune`` does."""
    return "candidates" in run.resolved.get("tuned", {})


@lru_cache(maxsize=1)
def _read_tuning_run(run: Run) -> Run:
    return read_run(run.folder / TUNING_FOLDER)


@lru_cache(maxsize=2)  # a run and its tuning
def list_trials(run: Run) -> tuple[Trial, ...]:
    """Return the results of each arm with each combination of swept values, in the experiment's order."""
    curves = aggregate_by_round(run)
    groups = curves[curves["complete"]].groupby(JOB, observed=True)["avg_model"]
    best_averages = groups.min() if run.metric.higher_is_better is False else groups.max()
    table = summarize_jobs(run).merge(
        best_averages.rename("avg_model_best").reset_index(), on=JOB, how="left"
    )
    pick_best = np.fmin if run.metric.higher_is_better is False else np.fmax
    table["avg_model_best"] = pick_best(table["avg_model_best"], table["avg_model"])  # the final evaluation
    jobs = RowGroups(table, "arm")
    result = []
    for name, arm in map_base_arms(run.resolved).items():
        if name not in run.arms:
            continue
        values = read_swept_values(run.resolved, name)
        variant_jobs = jobs[name]
        ended = variant_jobs[variant_jobs["basis"].isin([FINAL, STOPPED])]
        names = ("node_avg", "time_to_target", "node_std", "consensus", "node_avg_best", "avg_model_best")
        seeds = {column: ended[column].to_numpy(dtype=np.float64) for column in names}
        scores, times = seeds.pop("node_avg"), seeds.pop("time_to_target")
        nan_reason = "diverged" if ended["nonfinite"].any() else "undefined"
        below = ended["below_target_s"].to_numpy(dtype=np.float64)
        result.append(Trial(arm, name, values, scores, times, seeds, len(variant_jobs), nan_reason, below))
    return tuple(result)


def list_base_arms(run: Run) -> list[str]:
    """Return the names that the arms of a sweep have in the experiment file."""
    return list(dict.fromkeys(trial.arm for trial in list_trials(run)))


def list_tried_values(run: Run, arm: str | None, entry: str) -> list[Any]:
    """Return the values of the swept setting ``entry`` that were tried, in the experiment file's order.

    Only the values for ``arm`` are returned, or the values for all arms if ``arm`` is None.
    """
    own = [trial.values[entry] for trial in list_trials(run) if arm in (None, trial.arm)]
    tried = [value for each in own for value in list_covered_values(run.resolved, entry, each)]
    return [value for value in run.resolved["sweep"][entry] if value in tried]


def find_entry(run: Run, key: str, option: str, *, scenario: bool = False) -> str:
    """Return the entry of the sweep of ``run`` that varies ``key``, which the user gave as ``option``.

    Raises:
        ConfigError: the run does not sweep ``key``, or ``scenario`` is true and ``key`` is a hyperparameter.
    """
    entries = map_swept_keys(run)
    if scenario:
        entries = {name: entry for name, entry in entries.items() if is_scenario(entry)}
    if key not in entries:
        kind = "scenario key" if scenario else "key"
        advice = f"use one of {', '.join(entries)}" if entries else f"the run sweeps no {kind}"
        raise ConfigError(format_problem(option, key, f"is not a swept {kind}", advice))
    return entries[key]


def map_swept_keys(run: Run) -> dict[str, str]:
    """Map each key that ``run`` sweeps to its entry in the sweep."""
    entries = run.resolved["sweep"] if is_sweep(run.resolved) else {}
    return {key.strip(): entry for entry in entries for key in entry.split(",")}


def find_chosen_trial(run: Run, candidates: Sequence[Trial]) -> Trial | None:
    """Return the variant that stands for its arm among ``candidates``, which differ only in hyperparameters.

    This is the variant that a tuning would choose. The result is None if no variant can be chosen.
    """
    if len(candidates) == 1:
        return candidates[0]
    if run.resolved.get("by_mean_rank"):
        for chosen in choose_in_scenarios(run).values():
            for trial in set(chosen.values()).intersection(candidates):
                return trial
    return next(iter(choose_trials(run, candidates).values()), None)


def group_by_scenario(run: Run) -> dict[str, list[Trial]]:
    """Group a sweep's results by scenario, which is a combination of swept values that define the problem.

    The keys are descriptions such as ``nodes = 16``. If the sweep varies only hyperparameters, there is one
    group with the key "". If a swept setting does not apply to an arm, the arm's results appear in the group
    of every value of that setting.
    """
    trials = {trial.name: trial for trial in list_trials(run)}
    return {
        format_assignments(scenario): [trials[arm] for arm in arms]
        for scenario, arms in group_arms(run.resolved, list(trials))
    }


def name_criterion(run: Run) -> str:
    """Return the result column by which the trials of a sweep are compared."""
    return "time_to_target" if run.stopped_jobs else "node_avg"


def may_be_best(run: Run, trial: Trial, candidates: Sequence[Trial], column: str) -> bool:
    """Return whether ``trial`` may beat the other ``candidates`` of its arm in the result ``column``.

    A tuning only chooses values, so each of its trials may be the best.
    """
    rivals = [other.name for other in candidates if other.arm == trial.arm]
    return _is_tuning(run) or may_beat(run, trial.name, rivals, column)


def find_best_trials(run: Run, candidates: Sequence[Trial]) -> dict[str, Trial]:
    """Return the ``find_leading_trials`` that may beat the other ``candidates`` of their arm."""
    column = name_criterion(run)
    leaders = find_leading_trials(run, candidates)
    return {arm: leader for arm, leader in leaders.items() if may_be_best(run, leader, candidates, column)}


def find_leading_trials(run: Run, candidates: Sequence[Trial]) -> dict[str, Trial]:
    """Return, for each arm, the combination of swept values in ``candidates`` with the best final metric.

    If jobs were stopped at the target, the shortest time to the target decides instead. An arm is omitted if
    none of its candidates has a result for all seeds.
    """
    sign = -1.0 if run.metric.higher_is_better is False else 1.0
    by_time = bool(run.stopped_jobs)
    if by_time and {trial.name for trial in candidates} & set(list_cut_off_arms(run)):
        return {}
    merits = {trial: -trial.mean_time_s if by_time else sign * trial.mean for trial in candidates}
    best_by_arm: dict[str, Trial] = {}
    for trial in candidates:
        if not math.isnan(merits[trial]):
            best_so_far = best_by_arm.setdefault(trial.arm, trial)
            if merits[trial] > merits[best_so_far]:
                best_by_arm[trial.arm] = trial
    return best_by_arm


def find_ties(run: Run, candidates: Sequence[Trial], best: Trial) -> list[Trial]:
    """Return the other ``candidates`` of the same arm that reached the target as early as ``best``.

    Times are known only at evaluations, so ties are common. The result is empty unless jobs were stopped at
    the target, because the time then decides which values are best.
    """
    rivals = [trial for trial in candidates if trial.arm == best.arm and trial is not best]
    return [
        trial for trial in rivals if run.stopped_jobs and math.isclose(trial.mean_time_s, best.mean_time_s)
    ]


def has_hyperparameters(run: Run) -> bool:
    """Return whether the sweep varies a hyperparameter, rather than only the problem (data, network, ...)."""
    return not all(map(is_scenario, run.resolved["sweep"]))


def find_significant_winner(run: Run, candidates: Sequence[Trial]) -> Trial | None:
    """Return the one sweep result in ``candidates`` that is significantly better than its rivals.

    Return None if no candidate wins with statistical significance. If jobs were stopped at the target, the
    candidates are compared by their time to the target. Centralized training is ignored.
    """
    winners = find_winners(run, [trial.name for trial in candidates])
    name = winners.get(name_criterion(run))
    return next((trial for trial in candidates if trial.name == name), None)


class Panel(NamedTuple):
    """One panel of a sweep's figure, which shows the curves that share a combination of swept values.

    Attributes:
        title: the shared values, as text.
        lines: maps the name of each arm that the sweep generated for this panel to its legend label. The
            label is the name of the original arm, or a swept value.
    """

    title: str
    lines: dict[str, str]


def build_panels(run: Run) -> list[Panel]:
    """Divide a sweep's curves into figure panels, or return [] if the run has no sweep.

    Each combination of swept values gets one panel, with one line per arm. If the experiment has only one
    arm, the lines show the values of the first swept setting instead. If a swept setting does not apply to an
    arm, the arm appears in the panel of every value of that setting.
    """
    if find_sweep_run(run) is not run:
        return []
    arms = {name: arm for name, arm in map_base_arms(run.resolved).items() if name in run.arms}
    has_one_arm = len({*arms.values()}) == 1
    first_keys = [key.strip() for key in next(iter(run.resolved["sweep"])).split(",")]
    swept_keys = {key.strip() for entry in run.resolved["sweep"] for key in entry.split(",")}

    def select_values(name: str, *, for_panel: bool) -> dict[str, Any]:
        """Return some of the swept values of the arm ``name``, by setting.

        If ``for_panel`` is true, return the values that decide in which panel the arm is drawn. Otherwise,
        return the values that distinguish the lines within a panel.
        """
        values = run.resolved["variants"][name]["values"]
        return {
            key: value
            for key, value in values.items()
            if key in swept_keys and for_panel != (has_one_arm and key in first_keys)
        }

    combinations = [select_values(name, for_panel=True) for name in arms]
    result = []
    for number, values in enumerate(combinations):
        is_partial = any(values.items() < other.items() for other in combinations)
        if not is_partial and values not in combinations[:number]:
            matching = [
                name for name in arms if select_values(name, for_panel=True).items() <= values.items()
            ]
            lines = {
                name: _format_short_assignments(select_values(name, for_panel=False))
                if has_one_arm
                else arms[name]
                for name in matching
            }
            result.append(Panel(_format_short_assignments(values), lines))
    return result


def _format_short_assignments(values: Mapping[str, Any]) -> str:
    """Format values with only the last part of each key, as in ``stragglers = 30, straggler_factor = 5``."""
    return ", ".join(f"{key.rpartition('.')[2]} = {format_setting(value)}" for key, value in values.items())


class Selection(NamedTuple):
    """The hyperparameters that a tuning run selected for each arm.

    The tuning run tries several variants of each arm, one per combination of hyperparameters.

    Attributes:
        arms: maps each arm's name in the experiment file to the name of its best variant. If each scenario
            is tuned separately, a description of the scenario follows the arm's name.
        lines: the lines of text that describe the selection to the user.
    """

    arms: dict[str, str]
    lines: list[str]


def select_hyperparameters(run: Run) -> Selection:
    """Select the best hyperparameters of each arm in each scenario of the tuning ``run``.

    Raises:
        RunFailed: an arm diverged or has an undefined metric with every value that was tried.
    """
    groups = group_by_scenario(run)
    chosen = choose_in_scenarios(run)
    arms: dict[str, str] = {}
    for scenario, candidates in groups.items():
        if failed := [trial for trial in candidates if trial.arm not in chosen[scenario]]:
            raise RunFailed(_explain_failed_tuning(run, failed, scenario))
        arms |= {f"{arm} {scenario}".strip(): trial.name for arm, trial in chosen[scenario].items()}
    if "" in chosen:
        choices = [_describe_choice(run, trial) for trial in chosen[""].values()]
    else:
        choices = [f"hyperparameters for {len(groups)} scenarios (see the report)"]
    lines = [f"chosen on the validation split: {choice}" for choice in choices]
    return Selection(arms, lines)


def _describe_choice(run: Run, trial: Trial) -> str:
    quantity = build_quantities(run.metric)["node_avg"]
    result = f"{quantity.title} {quantity.format_value(trial.mean)}"
    if run.stopped_jobs:
        result = f"target reached with {np.isfinite(trial.times).sum()} of {trial.seeds} seeds"
    return f"{trial.arm} with {format_choice(run, trial, trial.values)} ({result})"


def choose_in_scenarios(run: Run) -> dict[str, dict[str, Trial]]:
    """Return the candidate that the tuning ``run`` chooses, by scenario and arm."""
    groups = group_by_scenario(run)
    if not run.resolved.get("by_mean_rank"):
        return {scenario: choose_trials(run, candidates) for scenario, candidates in groups.items()}
    merits: dict[str, dict[str, list[Merit | None]]] = {}
    for candidates in groups.values():
        for trial in candidates:
            by_values = merits.setdefault(trial.arm, {})
            by_values.setdefault(repr(trial.hyperparameters), []).append(_rate_trial(run, trial))
    best = {arm: choose_by_mean_rank(by_values) for arm, by_values in merits.items()}
    return {
        scenario: {trial.arm: trial for trial in candidates if repr(trial.hyperparameters) == best[trial.arm]}
        for scenario, candidates in groups.items()
    }


def choose_trials(run: Run, candidates: Sequence[Trial]) -> dict[str, Trial]:
    """Return the best of the ``candidates`` of each arm in the tuning ``run``."""
    merits = {trial: merit for trial in candidates if (merit := _rate_trial(run, trial)) is not None}
    best_by_arm: dict[str, Trial] = {}
    for trial, merit in merits.items():
        if merit > merits[best_by_arm.setdefault(trial.arm, trial)]:
            best_by_arm[trial.arm] = trial
    return best_by_arm


def _rate_trial(run: Run, trial: Trial) -> Merit | None:
    """Return how good a candidate of the tuning ``run`` is, or None if it lacks a result for some seed.

    If the time to the target decides, an arm may miss the target with all its values. It then gets the values
    that reach the target with the most seeds, and among these the values with the best final metric.
    """
    sign = -1.0 if run.metric.higher_is_better is False else 1.0
    if not run.stopped_jobs:
        return None if math.isnan(trial.mean) else (0, sign * trial.mean)
    if not math.isnan(trial.mean_time_s):
        return 0, -trial.mean_time_s
    missed = np.isinf(trial.times)
    if len(missed) == trial.seeds and missed.any() and np.isfinite(trial.scores[missed]).all():
        return -int(missed.sum()), sign * float(trial.scores[missed].mean())
    return None


def _explain_failed_tuning(run: Run, failed: Sequence[Trial], scenario: str) -> str:
    """Return the error message for the arms of the ``failed`` trials, none of which has a result."""
    where = ", ".join(sorted({trial.arm for trial in failed}))
    if run.resolved.get("by_mean_rank"):
        return (
            f"{where}: every value that was tried diverged or had an undefined metric in some scenario; "
            "sweep other values, such as a smaller train.lr, or set tune.per_scenario = true"
        )
    where += f" with {scenario}" if scenario else ""
    if all(trial.nan_reason == "undefined" for trial in failed):
        return (
            f"{where}: {run.metric.name} is undefined with every value that was tried, although the models "
            "did not diverge; use another metric, or more validation samples (data.validation)"
        )
    return (
        f"{where}: the models diverged with every value that was tried; sweep other values, such as a "
        "smaller train.lr"
    )


def format_assignments(values: Mapping[str, Any]) -> str:
    """Format the values of several sweep entries, as in ``train.lr = 0.1, nodes = 16``."""
    return ", ".join(format_assignment(entry, value) for entry, value in values.items() if value is not None)


def format_choice(run: Run, trial: Trial, values: Mapping[str, Any]) -> str:
    """Format some swept ``values`` of ``trial``, without the keys of an entry that its arm does not use."""
    used = run.resolved["variants"][trial.name]["values"]
    choice = {}
    for entry in values:
        if keys := [key for key in map(str.strip, entry.split(",")) if key in used]:
            choice[", ".join(keys)] = [used[key] for key in keys] if keys[1:] else used[keys[0]]
    return format_assignments(choice)


def format_assignment(entry: str, value: Any) -> str:
    """Format the value of one sweep entry, as in ``train.lr = 0.1``.

    An entry with several keys gives a text such as ``stragglers = 30, straggler_factor = 5``.
    """
    keys = [key.strip() for key in entry.split(",")]
    several = len(keys) > 1 and isinstance(value, list) and len(value) == len(keys)
    return (
        _format_short_assignments(dict(zip(keys, value, strict=True)))
        if several
        else f"{entry} = {format_setting(value)}"
    )


def _is_tuning(run: Run) -> bool:
    return run.folder.name == TUNING_FOLDER


def describe_missed_targets(run: Run) -> list[str]:
    """Return a warning for each arm that never reached the target in a tuning by the time to the target."""
    if not _is_tuning(run) or not any(arm["run"].get("stop_at_target") for arm in run.settings.values()):
        return []
    missed: dict[str, list[str]] = {}
    groups = choose_in_scenarios(run)
    for scenario, chosen in groups.items():
        for arm, trial in chosen.items():
            if np.isinf(trial.times).all():
                missed.setdefault(arm, []).append(scenario)
    return [
        f"{arm} never reached the target in the tuning{_count_scenarios(scenarios, len(groups))}, so the "
        "final metric has chosen its values"
        for arm, scenarios in missed.items()
    ]


def describe_boundary_optima(run: Run) -> list[str]:
    """Return one warning that lists all best hyperparameter values at the edge of the swept range, or none.

    An even better value may lie outside the range. A search knows its own edges, so it gets no warning here.
    """
    if is_search(run):
        return []
    edges: dict[str, dict[str, list[str]]] = {}
    groups = group_by_scenario(run)
    if _is_tuning(run):
        chosen = choose_in_scenarios(run)
    else:
        chosen = {scenario: find_best_trials(run, candidates) for scenario, candidates in groups.items()}
    for scenario, candidates in groups.items():
        for arm, trial in chosen[scenario].items():
            equally_good = [trial, *find_ties(run, candidates, trial)]
            equally_good += [other for other in candidates if other.arm == arm and other.mean == trial.mean]
            for key in (key.strip() for entry in trial.hyperparameters for key in entry.split(",")):
                tried = [_read_value(run, other, key) for other in candidates if other.arm == arm]
                value = _read_value(run, trial, key)
                if not all(map(is_number, tried)) or len({*tried}) < 2 or min(tried) < value < max(tried):
                    continue
                is_tied = any(_read_value(run, other, key) != value for other in equally_good)
                if is_tied or value in _list_limits(key, run.settings.get(trial.name, {}), tried):
                    continue
                extreme = "largest" if value == max(tried) else "smallest"
                edge = f"the {extreme} {key} ({format_setting(value)})"
                edges.setdefault(edge, {}).setdefault(arm, []).append(scenario)
    clauses = []
    for edge, scenarios_by_arm in edges.items():
        names = [f"{arm}{_count_scenarios(each, len(groups))}" for arm, each in scenarios_by_arm.items()]
        clauses.append(f"{edge} is best for {join_with_and(names)}")
    return [f"Extend the grid, because {', and '.join(clauses)}"] if clauses else []


def _count_scenarios(scenarios: Sequence[str], total: int) -> str:
    """Return a phrase such as " in 2 of 3 scenarios", or "" if ``scenarios`` are all ``total`` scenarios."""
    if len(scenarios) == total:
        return ""
    return f" at {scenarios[0]}" if len(scenarios) == 1 else f" in {len(scenarios)} of {total} scenarios"


def list_grid_warnings(run: Run, *, for_paper: bool = False) -> list[str]:
    """Return the sentences on what may bias the best values of a sweep. A paper gets no advice."""
    edges = describe_boundary_optima(run)
    if edges and for_paper:
        edges = ["Some of the best hyperparameters are at the edge of their grid"]
    return [
        f"{line}." for line in (*describe_unequal_grids(run.resolved), *describe_missed_targets(run), *edges)
    ]


def _read_value(run: Run, trial: Trial, key: str) -> Any:
    """Return the value of one swept key, which may share its entry with others, or None if it is unused."""
    return run.resolved["variants"][trial.name]["values"].get(key)


def _list_limits(entry: str, settings: Mapping[str, Any], tried: Sequence[float]) -> list[float]:
    """Return the values of the swept key ``entry`` beyond which a sweep cannot go."""
    if entry in ("topology.degree", "algorithm.recipients"):
        graph = settings.get("topology") or {}
        is_regular = entry == "topology.degree" and graph.get("name") == "regular"
        # A regular graph of degree 1 consists of pairs, which must cover all nodes and change over time.
        is_dynamic = graph.get("settings", {}).get("dynamic", True)
        needs_two = is_regular and (settings["nodes"] % 2 or not is_dynamic)
        return [2 if needs_two else 1, settings["nodes"] - 1]
    if entry == "algorithm.exchanges":
        return [1, settings["train"]["local_steps"]]
    if entry in ("fragments.count", "train.batch", "train.local_steps", CONCURRENCY_KEY):
        return [1]
    return [0] if min(tried) == 0 else []  # A momentum or a weight decay cannot be negative.


def is_number(value: object) -> bool:
    """Return whether ``value`` is an int or a float, but not a bool."""
    return isinstance(value, int | float) and not isinstance(value, bool)


def format_swept_value(value: Any) -> str:
    """Format the value of a swept setting, or return a dash if the setting does not apply to the arm."""
    if isinstance(value, list) and None in value:
        return f"[{', '.join(map(format_swept_value, value))}]"
    return DASH if value is None else format_setting(value)
