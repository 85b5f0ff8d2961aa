"""Find and draw the arm that reaches the target first in each cell of a sweep over two keys."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import to_rgba
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle

from decentral.results import statistics
from decentral.results.assumptions import find_durations
from decentral.results.labels import make_label
from decentral.results.metrics import find_target, list_cut_off_arms
from decentral.results.run_data import Run
from decentral.results.scenarios import is_scenario
from decentral.results.style import ArmStyle, assign_styles, new_figure
from decentral.results.sweep_figure import format_entry_label, format_ticks, list_tried_values
from decentral.results.sweeps import Trial, find_sweep_run, format_assignments, list_trials
from decentral.results.winners import collect_costs, is_trustworthy

MAX_PANELS = 12
_MAX_NAMES_IN_TIE = 3
_TIMES = "\N{MULTIPLICATION SIGN}"
_TINT = 0.45
_NEUTRAL_COLOR = "#eeeeee"


class Outcome(NamedTuple):
    """The result of comparing the times to the target in one cell of the map.

    Attributes:
        arms: the arm with the shortest mean time, followed by the arms that are not significantly slower. It
            is empty if the arms cannot be ranked.
        text: the lead of a single arm, such as a factor of 1.7, or else what happened, such as ``tie``.
    """

    arms: tuple[str, ...]
    text: str


def compare_in_cell(run: Run, cell: Mapping[str, Any]) -> Outcome:
    """Compare the arms that ran with the swept values in ``cell``, each with its best other values."""
    trials = _select_trials(run, cell)
    methods = {trial.name: trial.arm for trial in trials}
    if len(set(methods.values())) < 2:
        return Outcome((), "no comparison")
    costs = collect_costs(run, methods)
    if not costs or methods.keys() & set(list_cut_off_arms(run)):
        return Outcome((), "unknown")
    if not all(bounds[:, 1].all() for bounds in costs.values()):
        return Outcome((), "reached at the start")
    leader = statistics.find_leader(costs)
    if leader is None:
        return Outcome((), "not reached")
    is_tested = len(costs[leader]) >= statistics.MIN_SEEDS_FOR_CI
    unbeaten = statistics.list_unbeaten_rivals(costs, leader, statistics.costs_less, methods)
    if is_tested and unbeaten:
        unbeaten.sort(key=lambda name: costs[name][:, 1].mean())
        return Outcome(tuple(dict.fromkeys(methods[name] for name in (leader, *unbeaten))), "tie")
    rivals = [bounds for name, bounds in costs.items() if methods[name] != methods[leader]]
    lead = _format_lead(costs[leader], rivals)
    return Outcome((methods[leader],), lead if is_tested else f"{lead}\n(not tested)")


def _select_trials(run: Run, cell: Mapping[str, Any]) -> list[Trial]:
    """Return the ranked trials of ``cell``. An arm that ignores a swept key competes at all its values."""
    return [
        trial
        for trial in list_trials(run)
        if trial.name not in run.upper_bounds
        and all(trial.values[entry] in (None, value) for entry, value in cell.items())
    ]


def _format_lead(leader: statistics.Floats, rivals: Sequence[statistics.Floats]) -> str:
    """Format how many times as long the closest rival needs, or a lower bound if that is unknown."""
    leads = []
    for rival in rivals:
        ratios = statistics.bound_ratios(rival, leader)
        lead = statistics.estimate_ratio(ratios).mid
        if math.isnan(lead):
            with np.errstate(divide="ignore"):
                leads.append((math.exp(np.log(ratios[:, 0]).mean()), True))
        else:
            leads.append((lead, False))
    lead, is_bound = min(leads)
    if math.isinf(lead):
        return "others diverged"
    return f"≥ {math.floor(100 * lead) / 100:.2f}{_TIMES}" if is_bound else f"{lead:.2f}{_TIMES}"


def plot_winner_map(run: Run) -> Figure | None:
    """Plot the fastest arm for each pair of values of two swept keys, or return None without such keys.

    The axes are the last two scenario keys, and each combination of further scenario keys gets a panel. If
    there are fewer than two scenario keys, the sweep must have exactly two keys.
    """
    if find_sweep_run(run) is not run or find_target(run) is None or not is_trustworthy(run):
        return None
    tried = {entry: list_tried_values(run, None, entry) for entry in run.resolved["sweep"]}
    varied = [entry for entry, values in tried.items() if len(values) > 1]
    entries = varied if len(varied) == 2 else [entry for entry in varied if is_scenario(entry)]
    arms = list(dict.fromkeys(trial.arm for trial in list_trials(run)))
    if len(entries) < 2 or len({trial.arm for trial in _select_trials(run, {})}) < 2:
        return None
    *panel_entries, y_entry, x_entry = entries
    panels = [
        dict(zip(panel_entries, values, strict=True))
        for values in product(*map(tried.__getitem__, panel_entries))
    ]
    if len(panels) > MAX_PANELS:
        return None
    height = 0.6 + len(panels) * (0.3 + 0.6 * len(tried[y_entry]))
    figure, all_axes = new_figure(len(panels), height, stacked=True)
    styles = assign_styles(arms, run.colors)
    x_label, x_ticks = _label_axis(run, x_entry, tried[x_entry])
    y_label, y_ticks = _label_axis(run, y_entry, tried[y_entry])
    for axes, panel in zip(all_axes, panels, strict=True):
        for (row, y), (column, x) in product(enumerate(tried[y_entry]), enumerate(tried[x_entry])):
            _draw_cell(axes, column, row, compare_in_cell(run, {**panel, y_entry: y, x_entry: x}), styles)
        axes.set_title(", ".join(map(make_label, format_assignments(panel).split(", "))), fontsize=9)
        axes.set_xticks(range(len(x_ticks)), x_ticks)
        axes.set_yticks(range(len(y_ticks)), y_ticks)
        axes.set(xlim=(-0.5, len(x_ticks) - 0.5), ylim=(-0.5, len(y_ticks) - 0.5), ylabel=y_label)
        axes.grid(visible=False)
    all_axes[-1].set_xlabel(x_label)
    return figure


def _label_axis(run: Run, entry: str, values: Sequence[Any]) -> tuple[str, list[str]]:
    """Return an axis label and its tick labels, with the ratio of compute to transfer time if they set it."""
    label = format_entry_label(entry)
    ticks = format_ticks(values)
    ratios = [_format_compute_ratio(run, _select_trials(run, {entry: value})) for value in values]
    if None in ratios or len(set(ratios)) == 1:
        return label, ticks
    explanation = "ratio = a round's training time / a model's transfer time on a fast link"
    return f"{label}\n{explanation}", [
        f"{tick}\nratio {ratio}" for tick, ratio in zip(ticks, ratios, strict=True)
    ]


def _format_compute_ratio(run: Run, trials: Sequence[Trial]) -> str | None:
    """Format the ratio of training time to transfer time on fast nodes, if all ``trials`` share it."""
    ratios = set()
    for trial in trials:
        durations = find_durations(run, [trial.name])
        if durations is None or not durations.transfer_s[0]:
            return None
        ratios.add(float(f"{durations.training_s[0] / durations.transfer_s[0]:.2g}"))
    return f"{ratios.pop():g}" if len(ratios) == 1 else None


def _draw_cell(axes: Axes, x: int, y: int, outcome: Outcome, styles: Mapping[str, ArmStyle]) -> None:
    names = [styles[arm].label for arm in outcome.arms]
    lines = [*names, outcome.text]
    color = to_rgba(_NEUTRAL_COLOR)
    if len(names) == 1:
        color = to_rgba(styles[outcome.arms[0]].color, _TINT)
    elif len(names) > _MAX_NAMES_IN_TIE:
        lines = [f"tie of {len(names)} arms"]
    elif names:
        lines = ["tie:", *names]
    axes.add_patch(Rectangle((x - 0.5, y - 0.5), 1, 1, facecolor=color, edgecolor="white", linewidth=2))
    size = 8.5 if len(names) == 1 else 7
    axes.text(x, y, "\n".join(lines), ha="center", va="center", fontsize=size, in_layout=False)
