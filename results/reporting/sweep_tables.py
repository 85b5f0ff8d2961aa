"""Build the report's tables and section on a sweep or a tuning."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from decentral.files.run_records import (
    ResolvedRecord,
)
from decentral.results.analysis.quantities import (
    DASH,
    SECONDS,
    build_quantities,
    format_metric_value,
    format_misses,
    format_ratio,
)
from decentral.results.analysis.setting_words import format_setting
from decentral.results.analysis.statistics import bound_ratios
from decentral.results.analysis.sweeps import (
    Trial,
    choose_trials,
    describe_boundary_optima,
    find_best_trials,
    find_significant_winner,
    find_sweep_run,
    find_ties,
    find_tuning_run,
    format_assignment,
    format_choice,
    format_swept_value,
    group_by_scenario,
    has_hyperparameters,
    is_search,
    is_tuned_per_scenario,
    list_trials,
    may_be_best,
    name_criterion,
)
from decentral.results.analysis.target_times import find_target
from decentral.results.analysis.tuning import describe_edges, describe_sources, find_criterion
from decentral.results.analysis.winners import name_rivals
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import (
    covers,
    describe_unequal_grids,
    is_scenario,
    list_covered_values,
    read_swept_values,
)
from decentral.results.reporting.tables import Cell, Table, name_target_columns
from decentral.results.reporting.tuning_tables import (
    build_chosen_table,
    describe_budget,
    describe_choices,
    describe_recorded_criterion,
    format_chosen_values,
    shares_values,
)


def _find_highlighted_trials(run: Run) -> set[Trial]:
    """Return the results that the sweep table shows in bold.

    The results are compared separately for each scenario (problem setting, such as ``nodes = 16``). If
    hyperparameters are swept, each arm's best result is bold. Otherwise, a result is bold if it is
    significantly better than the results of all other arms.
    """
    groups = group_by_scenario(run).values()
    if has_hyperparameters(run):
        return {
            trial
            for candidates in groups
            for best in find_best_trials(run, candidates).values()
            for trial in (best, *find_ties(run, candidates, best))
            if trial.hyperparameters and may_be_best(run, trial, candidates, name_criterion(run))
        }
    winners = set(list_trials(run))
    for candidates in groups:  # A result that belongs to several scenarios must win in all of them.
        winners -= set(candidates) - {find_significant_winner(run, candidates)}
    return winners


def _explain_highlights(run: Run) -> str:
    """Return the note that explains the bold cells in the sweep table."""
    scope = " in each scenario" if any(map(is_scenario, run.resolved["sweep"])) else ""
    if has_hyperparameters(run):
        advice = " Use [tune] to select them on validation samples and with separate seeds."
        return (
            f"The best result of each arm{scope} is bold. This result is optimistic, because the "
            f"hyperparameters were selected on the same data.{'' if run.stopped_jobs else advice}"
        )
    rivals = name_rivals(run) + (" in the same scenario" if scope else "")
    return f"Bold marks an arm that is significantly better than {rivals}."


def build_sweep_table(run: Run) -> Table:
    """Return the table of a sweep's final metrics, with the best results highlighted.

    If jobs were stopped at the target, the table shows the times to the target instead. The columns are the
    values of the last swept setting. The rows are the combinations of an arm and the other swept values.
    """
    return _tabulate_trials(run, _find_highlighted_trials(run), by_time=bool(run.stopped_jobs))


def add_time_rows(run: Run, finals: Table) -> Table:
    """Return the table of a sweep's final metrics with the times to ``run.target`` below each row."""
    assert run.target is not None
    times = _tabulate_trials(run, set(), by_time=True)
    labels = [f"final {run.metric.title}", name_target_columns(run, run.target)[0]]
    words = finals.words
    rows = [
        [*row[:words], Cell(label), *row[words:]]
        for pair in zip(finals.rows, times.rows, strict=True)
        for label, row in zip(labels, pair, strict=True)
    ]
    return Table([*finals.headings[:words], "result", *finals.headings[words:]], rows, words + 1)


def _tabulate_trials(run: Run, highlighted: set[Trial], *, by_time: bool) -> Table:
    return arrange_cells(run, _format_trials(run, highlighted, by_time=by_time))


def _format_trials(run: Run, highlighted: set[Trial], *, by_time: bool) -> dict[Trial, Cell]:
    quantity = SECONDS if by_time else build_quantities(run.metric)["node_avg"]
    results = {trial: trial.time_bounds if by_time else trial.scores for trial in list_trials(run)}
    texts = dict(zip(results, quantity.format_column(results.values()), strict=True))
    cells = {}
    for trial, text in texts.items():
        missing = trial.seeds - len(trial.scores)
        if np.isnan(results[trial]).any():
            cell = Cell("unknown" if by_time else trial.nan_reason, "warn")
        elif missing:
            cell = Cell(f"{text} ({missing} of {trial.seeds} seeds missing)", "warn")
        else:
            cell = Cell(text, "best" if trial in highlighted else "")
        cells[trial] = cell
    return cells


def arrange_cells(run: Run, cells: Mapping[Trial, Cell], shown: Sequence[str] = ()) -> Table:
    """Arrange ``cells`` in a table, with one column per value of the last entry in ``shown`` or in the sweep.

    There is one cell for each arm and combination of swept values.
    """
    *entries, last = shown or run.resolved["sweep"]
    rows: dict[tuple[str, ...], dict[str, Cell]] = {}
    for trial, cell in cells.items():
        key = (trial.arm, *(format_swept_value(trial.values[entry]) for entry in entries))
        for value in list_covered_values(run.resolved, last, trial.values[last]):
            rows.setdefault(key, {})[format_swept_value(value)] = cell
    headings = {
        format_setting(value): format_assignment(last, value) for value in run.resolved["sweep"][last]
    }
    headings |= {DASH: f"without {last}"} if any(trial.values[last] is None for trial in cells) else {}
    body = [[*map(Cell, key), *(row.get(value, Cell("")) for value in headings)] for key, row in rows.items()]
    return Table(["arm", *entries, *headings.values()], body, 1 + len(entries))


def build_slowdown_table(run: Run) -> Table | None:
    """Return a table of how many times longer each arm took to reach the target than the first arm.

    Each ratio compares jobs with the same seed and the same swept values, as in Figure 6a of the DivShare
    paper. The result is None if there is no target metric or no such pair of jobs.
    """
    baseline_arm = list_trials(run)[0].arm if list_trials(run) else None
    others = [trial for trial in list_trials(run) if trial.arm != baseline_arm]
    if find_target(run) is None or not others:
        return None
    cells = {}
    baselines = [trial for trial in list_trials(run) if trial.arm == baseline_arm]
    for trial, baseline in product(others, baselines):
        shared = [_list_shared_values(run, entry, trial, baseline) for entry in trial.values]
        for row in product(*shared):
            values = dict(zip(trial.values, row, strict=True))
            cells[replace(trial, values=values)] = Cell(format_slowdown(trial, baseline))
    return arrange_cells(run, cells) if cells else None


def _list_shared_values(run: Run, entry: str, trial: Trial, other: Trial) -> list[Any]:
    """Return the values of ``entry`` for which both trials stand, or [None] if it applies to neither."""
    own = other.values[entry] if trial.values[entry] is None else trial.values[entry]
    values = list_covered_values(run.resolved, entry, own)
    return [value for value in values if covers(other.values[entry], value)]


def format_slowdown(trial: Trial, baseline: Trial) -> str:
    """Format how many times longer ``trial`` took than ``baseline`` to reach the target metric.

    An example is ``1.84 (1.62 to 2.09)``. See ``quantities.format_ratio``.
    """
    if not len(trial.times) == len(baseline.times) == trial.seeds == baseline.seeds:
        return DASH
    if np.isinf(baseline.times).any():
        return "baseline never reached it" if np.isfinite(trial.times).all() else DASH
    if np.isinf(trial.times).any():
        return format_misses(int(np.isinf(trial.times).sum()), trial.seeds)
    if not (np.all(trial.times > 0) and np.all(baseline.times > 0)):
        return DASH
    return format_ratio(bound_ratios(trial.time_bounds, baseline.time_bounds))


def _build_slowdown_section(run: Run) -> tuple[str, Table] | None:
    """Return the report's table of how much slower each arm reached the target metric than the first arm.

    The result is a pair of an introductory paragraph and the table. It is None if there is no target metric
    or only one arm.
    """
    slowdowns, target = build_slowdown_table(run), find_target(run)
    if slowdowns is None or target is None:
        return None
    heading = (
        f"The next table shows each arm's time to {format_metric_value(run, target.value)}, "
        f"divided by the time of the baseline {list_trials(run)[0].arm}. Each cell is the geometric mean "
        "over seeds, with its 95 % confidence interval, which also covers the gaps between evaluations. "
        f"{target.origin}"
    )
    return heading, slowdowns


class Section(NamedTuple):
    """The contents of the report's section on a sweep.

    Attributes:
        chosen: whether the run uses hyperparameters that a separate tuning run selected.
        slower: a table of how much slower each arm reached the target metric than the first arm, with its
            introductory paragraph. It is None if there is no such table.
        values: a table of the values that a tuning has chosen.
    """

    chosen: bool
    text: str
    warnings: list[str]
    table: Table | None
    slower: tuple[str, Table] | None = None
    values: Table | None = None


def build_sweep_section(run: Run) -> Section | None:
    """Return the report's section on the sweep or tuning of ``run``, or None if nothing was swept."""
    if find_sweep_run(run) is not run:
        return build_tuning_section(run)
    text = f"For each combination of values, the table shows the {_describe_criterion(run)}. "
    if run.stopped_jobs:
        text += "Jobs were stopped at the target, so their final results cannot be compared. "
    warnings = describe_boundary_optima(run) + describe_unequal_grids(run.resolved)
    table = build_sweep_table(run)
    return Section(False, text + _explain_highlights(run), warnings, table, _build_slowdown_section(run))


def build_tuning_section(run: Run) -> Section | None:
    """Return the report's section on the tuning that preceded ``run``, or None if there was none."""
    if find_criterion(run) is None:
        return None
    tuning = find_tuning_run(run)
    criterion = describe_recorded_criterion(run) if tuning is None else _describe_criterion(tuning)
    if shares_values(run, tuning):
        choices = "Each arm has the values with the best mean rank over the scenarios."
    else:
        choices = describe_choices(run) or "The values were chosen for each scenario."
    seeds = ", ".join(map(str, run.resolved["seeds"]))
    sentences = [
        f"The hyperparameters of each arm were chosen on the validation split, by the best {criterion}.",
        describe_budget(run),
        choices,
        describe_sources(run),
        f"The rest of this report uses these values, separate seeds ({seeds}) and the test split.",
    ]
    warnings = describe_edges(run)
    table = None
    if tuning is not None:
        warnings += describe_boundary_optima(tuning) + describe_unequal_grids(tuning.resolved)
        table = _tabulate_tuning(run, tuning)
    text = " ".join(filter(None, sentences))
    return Section(True, text, warnings, table, values=build_chosen_table(run))


def _tabulate_tuning(run: Run, tuning: Run) -> Table | None:
    """Return the results of the candidates, or the choices of a grid in several scenarios."""
    if is_tuned_per_scenario(run):
        return None if is_search(run) or describe_sources(run) else _build_choice_table(run, tuning)
    if not is_search(run):
        return build_sweep_table(tuning)
    chosen = set(choose_trials(tuning, list_trials(tuning)).values())
    by_time = bool(tuning.stopped_jobs)
    rows = [
        [Cell(trial.arm), Cell(format_chosen_values(tuning, trial.name)), cell]
        for trial, cell in _format_trials(tuning, chosen, by_time=by_time).items()
    ]
    result = "time to the target (s)" if by_time else f"final {tuning.metric.title}"
    return Table(["arm", "candidate", f"{result} on the validation split"], rows, 2)


def _describe_criterion(run: Run) -> str:
    """Return the name of the result by which the values of the sweep in ``run`` are compared."""
    seeds = ", ".join(map(str, run.resolved["seeds"]))
    if run.stopped_jobs and run.target is not None:
        target = format_metric_value(run, run.target)
        return f"time in seconds to the target {run.metric.title} of {target}, averaged over seeds {seeds}"
    return f"final {run.metric.title}, averaged over the nodes and over seeds {seeds}"


def _build_choice_table(run: Run, tuning: Run) -> Table:
    """Return the table of the hyperparameters that ``tuning`` chose for each arm and scenario of ``run``."""
    with_all_entries: ResolvedRecord = {**run.resolved, "sweep": tuning.resolved["sweep"]}
    cells = {}
    for trial in list_trials(run):
        chosen = replace(trial, values=read_swept_values(with_all_entries, trial.name))
        cells[trial] = Cell(format_choice(run, trial, chosen.hyperparameters) or DASH)
    return arrange_cells(run, cells)
