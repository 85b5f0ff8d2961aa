"""Rank the arms of a sweep over two keys by their times to the target, in each cell and over all cells."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from decentral.errors import join_with_and
from decentral.results.analysis import statistics
from decentral.results.analysis.advantages import may_beat
from decentral.results.analysis.statistics import Floats
from decentral.results.analysis.sweeps import (
    Trial,
    find_best_trials,
    find_sweep_run,
    find_ties,
    format_assignments,
    format_choice,
    has_hyperparameters,
    list_trials,
    list_tried_values,
)
from decentral.results.analysis.target_times import find_target, list_cut_off_arms
from decentral.results.analysis.winners import collect_costs, is_trustworthy
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import covers, is_scenario

MAX_PANELS = 12
_MAX_GAP = 1.5
"""A time is rough if the evaluations before and after it differ by more than this factor."""


class Standing(NamedTuple):
    """The result of one arm in one cell, with its best hyperparameters.

    Attributes:
        arm: the name of the arm in the experiment file.
        variant: the name that the sweep gave to the arm with these values.
        ratio: its time to the target over that of the fastest arm, as a geometric mean over seeds.
        is_bound: whether ``ratio`` is a lower bound, because the arm missed the target with some seed.
        is_unbeaten: whether the arm is not significantly slower than the fastest one, or had a disadvantage.
        is_rough: whether the evaluations of either arm are too far apart for a precise ratio.
    """

    arm: str
    variant: str
    ratio: float
    is_bound: bool
    is_unbeaten: bool
    is_rough: bool


def find_map_entries(run: Run) -> dict[str, list[Any]]:
    """Return the entries of the sweep that span the map, with their values, or {} if there is no map.

    These are the scenario entries. With fewer than two of them, the sweep must vary exactly two entries.
    """
    if find_sweep_run(run) is not run or find_target(run) is None or not is_trustworthy(run):
        return {}
    tried = {entry: list_tried_values(run, None, entry) for entry in run.resolved["sweep"]}
    varied = [entry for entry, values in tried.items() if len(values) > 1]
    entries = varied if len(varied) == 2 else [entry for entry in varied if is_scenario(entry)]
    if len(entries) < 2 or len({trial.arm for trial in select_trials(run, {})}) < 2:
        return {}
    if math.prod(len(tried[entry]) for entry in entries[:-2]) > MAX_PANELS:
        return {}
    return {entry: tried[entry] for entry in entries}


def list_cells(entries: Mapping[str, Sequence[Any]]) -> list[dict[str, Any]]:
    """Return each combination of the values of ``entries``."""
    return [dict(zip(entries, values, strict=True)) for values in product(*entries.values())]


def select_trials(run: Run, cell: Mapping[str, Any]) -> list[Trial]:
    """Return the ranked trials of ``cell``. An arm that ignores a swept key competes at all its values."""
    return [
        trial
        for trial in list_trials(run)
        if trial.name not in run.references
        and all(covers(trial.values[entry], value) for entry, value in cell.items())
    ]


def collect_times(run: Run, cell: Mapping[str, Any]) -> tuple[dict[str, Floats], dict[str, str]] | str:
    """Return the bounds on the time and the arm of each variant in ``cell``, or why they cannot be ranked."""
    methods = {trial.name: trial.arm for trial in select_trials(run, cell)}
    if len(set(methods.values())) < 2:
        return "no comparison"
    times = collect_costs(run, methods)
    if not times or methods.keys() & set(list_cut_off_arms(run)):
        return "unknown"
    if not all(bounds[:, 1].all() for bounds in times.values()):
        return "reached at the start"
    if statistics.find_leader(times) is None:
        return "not reached"
    return times, methods


def rank_cell(run: Run, cell: Mapping[str, Any]) -> list[Standing] | str:
    """Return the standings of the arms in ``cell``, fastest first, or why they cannot be ranked."""
    found = collect_times(run, cell)
    if isinstance(found, str):
        return found
    return _spare_disadvantaged_arms(run, rank_times(*found), found[1])


def _spare_disadvantaged_arms(
    run: Run, standings: list[Standing], methods: Mapping[str, str]
) -> list[Standing]:
    """Return ``standings`` in which an arm stays beaten only if every unbeaten arm may beat it."""
    unbeaten = [each for each in standings if each.is_unbeaten]
    for leader in unbeaten:  # The list grows during the loop.
        for rival in standings:
            variants = [name for name, arm in methods.items() if arm == rival.arm]
            if rival not in unbeaten and not may_beat(run, leader.variant, variants, "time_to_target"):
                unbeaten.append(rival)
    return [each._replace(is_unbeaten=each in unbeaten) for each in standings]


def rank_times(times: Mapping[str, Floats], methods: Mapping[str, str]) -> list[Standing]:
    """Rank the arms by the bounds on their variants' ``times``. Some variant must have finite bounds.

    Variants that missed the target with some seed come last, because their jobs may have ended early.
    """
    means = {name: _average_time(bounds) for name, bounds in times.items()}
    missed = {name for name, bounds in times.items() if np.isinf(bounds).any()}
    fastest = min((name for name in times if name not in missed), key=means.__getitem__)
    rivals = statistics.list_unbeaten_rivals(times, fastest, statistics.costs_less, methods)
    unbeaten = {methods[name] for name in (fastest, *rivals)}
    standings: dict[str, Standing] = {}
    for name in sorted(times, key=lambda name: (name in missed, means[name])):
        arm = methods[name]
        ratio = means[name] / means[fastest]
        is_rough = name != fastest and (_is_rough(times[name]) or _is_rough(times[fastest]))
        standings.setdefault(arm, Standing(arm, name, ratio, name in missed, arm in unbeaten, is_rough))
    return list(standings.values())


def _is_rough(bounds: Floats) -> bool:
    reached = bounds[np.isfinite(bounds[:, 1])]
    return bool(reached[:, 1].sum() > _MAX_GAP * reached[:, 0].sum())


def _average_time(bounds: Floats) -> float:
    """Return the geometric mean of both bounds over seeds. A missed target counts at the time limit."""
    low = bounds[:, 0]
    high = np.where(np.isinf(bounds[:, 1]), low, bounds[:, 1])
    middles = np.where(low > 0, np.sqrt(low) * np.sqrt(high), high / 2)
    return math.exp(np.log(middles).mean())


def format_ratio(ratio: float, *, is_bound: bool) -> str:
    """Format a ratio of times with two decimals. A lower bound is rounded down."""
    if math.isinf(ratio):
        return "diverged"
    return f"≥ {math.floor(100 * ratio) / 100:.2f}" if is_bound else f"{ratio:.2f}"


def describe_ranking(run: Run, goal: str) -> str:
    """Return the verdict that ranks all arms by their times to ``goal``, or "" without a map.

    In each scenario, an arm has its best hyperparameters, even if they are an axis of the map.
    """
    if not (axes := find_map_entries(run)):
        return ""
    entries = {entry: values for entry, values in axes.items() if is_scenario(entry)}
    arms = dict.fromkeys(trial.arm for trial in select_trials(run, {}))
    cells = [rank_cell(run, cell) for cell in list_cells(entries)]
    ranked = [cell for cell in cells if not isinstance(cell, str) and len(cell) == len(arms)]
    if not ranked:
        return ""
    standings = {arm: [each for cell in ranked for each in cell if each.arm == arm] for arm in arms}
    means = {arm: math.exp(fmean(math.log(each.ratio) for each in standings[arm])) for arm in arms}
    misses = {arm: sum(each.is_bound for each in standings[arm]) for arm in arms}
    order = sorted(arms, key=lambda arm: (misses[arm] > 0, means[arm]))
    bounded = [arm for arm in order if not misses[arm] or 1 <= means[arm] < math.inf]
    ratios = [f"{_format_mean(means[arm], is_bound=misses[arm] > 0)} for {arm}" for arm in bounded]
    sentences = [f"Relative to the fastest arm, the time to {goal} is {join_with_and(ratios)}."] * bool(
        ratios
    )
    if entries and ratios:
        scope = "the" if len(ranked) == len(cells) else f"{len(ranked)} of the"
        sentences.append(f"These ratios are geometric means over {scope} {len(cells)} scenarios.")
    sentences += _describe_misses({arm: misses[arm] for arm in order}, has_scenarios=bool(entries))
    verdict = " ".join([*sentences, _describe_wins(run, ranked, has_scenarios=bool(entries))])
    if has_hyperparameters(run):
        verdict += (
            f" Each arm has its best hyperparameters{' in each scenario' if entries else ''}. They were "
            "chosen on the same seeds, so use [tune] for an unbiased comparison."
        )
        verdict += _describe_other_values(run, entries)
    if rough := sum(any(each.is_rough for each in cell) for cell in ranked):
        where = f" in {rough} of the scenarios" if entries else ""
        verdict += (
            f" These ratios are only rough, because the evaluations are far apart{where}; set a smaller "
            "run.test_every_s."
        )
    return verdict


def _describe_other_values(run: Run, entries: Mapping[str, Sequence[Any]]) -> str:
    """Return a sentence with the hyperparameters behind the ratios, where the table stars other ones."""
    choices: dict[str, list[str]] = {}
    cells = list_cells(entries)
    for cell in cells:
        if isinstance(standings := rank_cell(run, cell), str):
            continue
        trials = {trial.name: trial for trial in select_trials(run, cell)}
        starred = find_best_trials(run, list(trials.values()))
        for standing in standings:
            trial = trials[standing.variant]
            best = starred.get(trial.arm, trial)
            if trial is not best and trial not in find_ties(run, list(trials.values()), best):
                choice = f"{trial.arm} with {format_choice(run, trial, trial.hyperparameters)}"
                choices.setdefault(choice, []).append(format_assignments(cell))
    clauses = []
    for choice, scenarios in choices.items():
        where = f" at {scenarios[0]}" if len(scenarios) == 1 else f" in {len(scenarios)} scenarios"
        clauses.append(choice if len(scenarios) == len(cells) else choice + where)
    return f" The ratios use other values than the table stars: {'; '.join(clauses)}." if clauses else ""


def _format_mean(ratio: float, *, is_bound: bool) -> str:
    return format_ratio(ratio, is_bound=is_bound).replace("≥", "at least")


def _describe_misses(misses: Mapping[str, int], *, has_scenarios: bool) -> list[str]:
    """Return a sentence on the arms that missed the target with some seed, given in how many scenarios."""
    counts = [(arm, count) for arm, count in misses.items() if count]
    if not counts:
        return []
    if not has_scenarios:
        return [f"{join_with_and([arm for arm, _ in counts])} missed the target."]
    (first, count), *others = counts
    clauses = [f"{first} missed the target in {count} {'scenario' if count == 1 else 'scenarios'}"]
    clauses += [f"{arm} in {count}" for arm, count in others]
    return [f"{join_with_and(clauses)}."]


def _describe_wins(run: Run, cells: Sequence[Sequence[Standing]], *, has_scenarios: bool) -> str:
    if len({job.seed for job in run.jobs}) < statistics.MIN_SEEDS_FOR_CI:
        return "A test of significance needs at least three seeds."
    wins = Counter(first.arm for first, *others in cells if not any(each.is_unbeaten for each in others))
    leads = ((first.variant, [each.variant for each in others]) for first, *others in cells)
    if not wins and not all(may_beat(run, *lead, "time_to_target") for lead in leads):
        return "No arm is named the winner."
    if not has_scenarios:
        return f"{next(iter(wins), 'No arm')} is significantly faster than all others."
    if not wins:
        return "In no scenario is one arm significantly faster than all others."
    (first, count), *others = wins.most_common()
    clauses = [f"{first} is significantly faster than all others in {count} of the scenarios"]
    clauses += [f"{arm} in {count}" for arm, count in others]
    return f"{join_with_and(clauses)}."
