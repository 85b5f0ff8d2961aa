"""Plot the results of a sweep: curves over one swept key, or heat maps over two keys."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle
from matplotlib.transforms import ScaledTranslation

from decentral.errors import format_number
from decentral.results.analysis.columns import TARGET_COLUMNS
from decentral.results.analysis.compare import compare_arms
from decentral.results.analysis.quantities import (
    MB,
    Quantity,
    build_run_quantities,
    format_metric_value,
    time_label,
)
from decentral.results.analysis.setting_words import name_setting
from decentral.results.analysis.statistics import Estimate, Floats, estimate_cost, find_leader, t_interval
from decentral.results.analysis.sweeps import (
    Trial,
    find_chosen_trial,
    find_sweep_run,
    format_assignment,
    format_swept_value,
    has_hyperparameters,
    is_number,
    is_search,
    list_base_arms,
    list_trials,
    list_tried_values,
    may_be_best,
)
from decentral.results.analysis.target_times import list_cut_off_arms
from decentral.results.plots.labels import make_label, make_unique_labels
from decentral.results.plots.style import (
    ArmStyle,
    add_arm_legend,
    assign_styles,
    avoid_used_color,
    fit_y,
    metric_label,
    metric_scale,
    new_figure,
)
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import covers

_LOG_AXIS_RATIO = 8.0
"""An axis is logarithmic if its largest value is at least this many times its smallest value."""
_SHIFT_POINTS = 4.5
"""The distance by which neighboring arms are shifted, unless all arms together exceed the next limit."""
_MAX_SHIFT_POINTS = 27.0


class _Measure(NamedTuple):
    """A result that a sweep figure can show, such as the final metric or the time to target.

    A trial is one arm with one combination of swept values.

    Attributes:
        label: the axis label.
        seed_values: a function that returns a trial's value or bounds for each seed, in display units.
        sign: 1 if larger values are better, and -1 if smaller values are better.
        missing_text: the text to show for a trial that has no finite result.
    """

    label: str
    seed_values: Callable[[Trial], npt.NDArray[np.float64]]
    sign: float
    missing_text: str

    def mean(self, trial: Trial) -> float:
        """Return this measure's mean over the seeds of ``trial``, or NaN if a seed has no finite value.

        A trial is one arm with one combination of swept values.
        """
        values = self.seed_values(trial)
        is_complete = len(values) == trial.seeds and np.isfinite(values).all()
        return float(values.mean()) if is_complete else math.nan

    def estimate_best(self, candidates: Sequence[Trial]) -> Estimate:
        """Return the mean and the confidence interval of the best of the ``candidates``."""
        if (trial := self.find_best(candidates)) is None:
            return Estimate()
        values = self.seed_values(trial)
        if values.ndim > 1:
            return estimate_cost(values)
        mean, half_width = t_interval(values)
        return Estimate(mean, mean - half_width, mean + half_width)

    def find_best(self, candidates: Sequence[Trial]) -> Trial | None:
        """Return the candidate for which this measure has the best mean over seeds.

        Each candidate is one arm with one combination of swept values. Candidates that lack a finite value
        for some seed are skipped. The result is None if all are skipped.
        """
        known = {trial.name: trial for trial in candidates if not math.isnan(self.mean(trial))}
        leader = find_leader({name: -self.sign * self.seed_values(trial) for name, trial in known.items()})
        return None if leader is None else known[leader]

    def is_winner(self, run: Run, trial: Trial, candidates: Sequence[Trial]) -> bool:
        """Return whether ``trial`` is the best of an arm's ``candidates``, and may beat the others."""
        is_cost = self.seed_values(trial).ndim > 1
        column = "time_to_target" if is_cost else "node_avg"
        return trial is self.find_best(candidates) and may_be_best(run, trial, candidates, column)


def _sign(run: Run) -> float:
    """Return -1 if lower values of the metric are better, and 1 otherwise."""
    return -1.0 if run.metric.higher_is_better is False else 1.0


def _find_plotted_sweep(run: Run) -> Run | None:
    """Return the run that holds the sweep. The candidates of a search are too sparse to form curves."""
    sweep_run = find_sweep_run(run)
    if sweep_run is not None and is_search(sweep_run) and has_hyperparameters(sweep_run):
        return None
    return sweep_run


def _find_full_length_sweep(run: Run) -> Run | None:
    """Return the run that holds the sweep, or None if there is none or if its jobs have no final metric."""
    sweep_run = _find_plotted_sweep(run)
    return None if sweep_run is None or sweep_run.stopped_jobs or run.is_untrained else sweep_run


def plot_sweep_metric(run: Run) -> Figure | None:
    """Plot a sweep's final metric: a heat map per arm if two keys are swept, or else a curve per arm."""
    if (sweep_run := _find_full_length_sweep(run)) is None:
        return None
    scale, sign = metric_scale(sweep_run), _sign(sweep_run)
    missing_text = " or ".join(
        sorted({trial.nan_reason for trial in list_trials(sweep_run) if np.isnan(trial.scores).any()})
    )
    return _plot_measure(
        sweep_run, _Measure(metric_label(sweep_run), lambda trial: trial.scores * scale, sign, missing_text)
    )


def plot_sweep_time_to_target(run: Run) -> Figure | None:
    """Plot the time to reach the target metric for each swept value. Return None if there is no target."""
    sweep_run = _find_plotted_sweep(run)
    if sweep_run is None or sweep_run.target is None or list_cut_off_arms(sweep_run):
        return None
    label = time_label(sweep_run).replace(
        "time", f"time to {format_metric_value(sweep_run, sweep_run.target)}", 1
    )
    return _plot_measure(sweep_run, _Measure(label, lambda trial: trial.time_bounds, -1.0, "never"))


def plot_sweep_best_evaluation(run: Run) -> Figure | None:
    """Plot the best metric reached during training against the swept setting (Mosaic, Fig. 6).

    One panel shows the mean over the nodes, and one shows the averaged model.
    """
    if (sweep_run := _find_full_length_sweep(run)) is None:
        return None
    scale, sign, label = metric_scale(sweep_run), _sign(sweep_run), metric_label(sweep_run)
    return _plot_side_by_side(
        sweep_run,
        [
            _Measure(
                f"best node_avg: {label}",
                lambda trial: trial.extra_metrics["node_avg_best"] * scale,
                sign,
                "",
            ),
            _Measure(
                f"best avg_model: {label}",
                lambda trial: trial.extra_metrics["avg_model_best"] * scale,
                sign,
                "",
            ),
        ],
    )


def plot_sweep_node_differences(run: Run) -> Figure | None:
    """Plot how much the nodes differ at the end of training against the swept setting (Mosaic, Fig. 7).

    One panel shows the consensus distance between the models, and one shows the standard deviation of the
    metric over the nodes.
    """
    if (sweep_run := _find_full_length_sweep(run)) is None:
        return None
    scale, unit = metric_scale(sweep_run), " (percentage points)" if sweep_run.metric.percent else ""
    return _plot_side_by_side(
        sweep_run,
        [
            _Measure("consensus distance (L2)", lambda trial: trial.extra_metrics["consensus"], -1.0, ""),
            _Measure(
                f"std over nodes{unit}", lambda trial: trial.extra_metrics["node_std"] * scale, -1.0, ""
            ),
        ],
    )


def _plot_side_by_side(run: Run, measures: Sequence[_Measure]) -> Figure | None:
    """Plot each result in ``measures`` against the swept setting, in panels side by side.

    Return None if the sweep varies more than one setting.
    """
    entries = list(run.resolved["sweep"])
    if len(entries) > 1 or any(measure.find_best(list_trials(run)) is None for measure in measures):
        return None
    return _plot_curves(run, [(measure, entries[0]) for measure in measures])


def _plot_measure(run: Run, measure: _Measure) -> Figure | None:
    if measure.find_best(list_trials(run)) is None:
        return None
    entries = list(run.resolved["sweep"])
    if len(entries) == 2:
        arms = list_base_arms(run)
        if any(all(list_tried_values(run, arm, entry) for entry in entries) for arm in arms):
            return _plot_heat_maps(run, measure, arms, entries)
    return _plot_curves(run, [(measure, entry) for entry in entries])


def _plot_curves(run: Run, panel_specs: Sequence[tuple[_Measure, str]]) -> Figure:
    """Plot results against swept settings, with one curve per arm.

    Each item of ``panel_specs`` defines one panel: the result for the y axis and the setting for the x axis.
    If the sweep also varies other settings, each point shows the best result over those settings.
    """
    figure, panels = new_figure(len(panel_specs), 3.15)
    for axes, (measure, entry) in zip(panels, panel_specs, strict=True):
        styles = _draw_lines(axes, run, entry, measure.estimate_best)
        if axes is panels[0] or measure is not panel_specs[0][0]:
            axes.set_ylabel(measure.label)
    add_arm_legend(figure, styles)
    return figure


def draw_result(axes: Axes, run: Run, name: str, entry: str) -> list[ArmStyle]:
    """Draw the result column ``name`` over a swept ``entry``, and return the styles for the legend.

    The points are the numbers of the run's tables. Each arm has its chosen hyperparameters at each point.
    """
    rows = compare_arms(run).astype({"arm": str}).set_index("arm")
    quantity = build_run_quantities(run).get(name, MB if name == "bytes_to_target" else Quantity(""))

    def estimate(candidates: Sequence[Trial]) -> Estimate:
        trial = find_chosen_trial(run, candidates)
        if trial is None or not rows["complete"][trial.name]:
            return Estimate()
        row: Any = rows.loc[trial.name]
        if name not in TARGET_COLUMNS:
            mean = quantity.scale * row[name]
            half_width = quantity.scale * row[f"{name}_ci"]
            return Estimate(mean, mean - half_width, mean + half_width)
        if row["reached"] < row["seeds"]:  # A mean over only the other seeds would favor the arm.
            return Estimate()
        return Estimate(*(quantity.scale * row[f"{name}_{part}"] for part in Estimate._fields))

    styles = _draw_lines(axes, run, entry, estimate, lowest=0.0 if quantity.nonnegative else -math.inf)
    axes.set_xlabel(", ".join(make_label(name_setting(key.strip())) for key in entry.split(",")))
    return styles


def _draw_lines(
    axes: Axes,
    run: Run,
    entry: str,
    estimate: Callable[[Sequence[Trial]], Estimate],
    lowest: float = -math.inf,
) -> list[ArmStyle]:
    """Draw a line with error bars for each arm over a swept ``entry``, and return the styles for the legend.

    ``estimate`` returns the result of one arm at one value, given all trials of the arm with this value.
    A point without a finite result leaves a gap. The error bars end at ``lowest``.
    """
    values = list_tried_values(run, None, entry)
    positions = _set_up_x_axis(axes, entry, values)
    has_earlier_curves = bool(axes.lines)
    drawn = []
    for arm, style in assign_styles(list_base_arms(run), run.colors).items():
        trials = [trial for trial in list_trials(run) if trial.arm == arm]
        points = []
        for position, value in zip(positions, values, strict=True):
            if candidates := [trial for trial in trials if covers(trial.values[entry], value)]:
                points.append((position, *estimate(candidates)))
        table = np.array(sorted(points)).reshape(-1, 4)
        table[~np.isfinite(table)] = np.nan
        table[:, 2] = table[:, 2].clip(min=lowest)
        if has_earlier_curves and arm not in run.colors:
            style = avoid_used_color(style, axes)  # noqa: PLW2901
        if np.isnan(table[:, 1]).all():
            style = replace(style, label=f"{style.label} (no value)")  # noqa: PLW2901
        _draw_points(axes, table, style, is_constant=not list_tried_values(run, arm, entry))
        drawn.append(style)
    axes.autoscale_view(scaley=False)
    fit_y(axes, lowest)
    return drawn


def _draw_points(axes: Axes, table: Floats, style: ArmStyle, *, is_constant: bool) -> None:
    """Draw the rows of ``table``, each with a position on the x axis and an ``Estimate``.

    Each arm is shifted sideways by a few points, so that equal results do not hide each other. An arm that
    does not use the swept key ``is_constant``, and gets a dashed line.
    """
    x, mean, low, high = table.T
    step = min(_SHIFT_POINTS, _MAX_SHIFT_POINTS / style.count)
    shift_inches = (style.position - (style.count - 1) / 2) * step / 72
    options: dict[str, Any] = {
        "transform": axes.transData + ScaledTranslation(shift_inches, 0, axes.figure.dpi_scale_trans),
        "linestyle": (0, (4, 2)) if is_constant else "-",
        "linewidth": 1.2 if is_constant else 1.5,
        "marker": style.marker,
        "markersize": 4.2,
        "color": style.color,
        "zorder": style.zorder,
    }
    errors = np.nan_to_num([mean - low, high - mean]).clip(min=0)
    axes.errorbar(x, mean, errors, label=style.label, capsize=1.5, elinewidth=0.8, **options)


def format_entry_label(entry: str) -> str:
    """Return the axis label for ``entry``, the name of a swept setting such as ``train.lr``.

    If ``entry`` lists several comma-separated settings, each name is shortened to its last part, such as
    ``lr``.
    """
    keys = entry.split(",")
    return make_label(entry if len(keys) == 1 else ", ".join(key.rpartition(".")[2] for key in keys))


def format_ticks(values: Sequence[Any]) -> list[str]:
    """Return an axis tick label for each swept value.

    If several settings are swept together, the label shows each setting's value on its own line.
    """
    rows = [value if isinstance(value, list) else [value] for value in values]
    return make_unique_labels(["\n".join(map(_format_tick, row)) for row in rows])


def _format_tick(value: Any) -> str:
    """Format one swept value. A table, such as a partition, gets a line for each of its keys."""
    if not isinstance(value, dict):
        return format_swept_value(value)
    return "\n".join(
        str(item) if key == "name" else format_assignment(key, item) for key, item in value.items()
    )


def _set_up_x_axis(axes: Axes, entry: str, values: Sequence[Any]) -> list[float]:
    """Set up the x axis for the swept ``values`` and return their positions.

    Numbers get a linear axis, or a logarithmic axis if their range is wide. Other values are evenly spaced.
    """
    is_numeric = all(map(is_number, values))
    positions = list(map(float, values if is_numeric else range(len(values))))
    if min(positions) > 0 and max(positions) >= _LOG_AXIS_RATIO * min(positions):
        axes.set_xscale("log")
    axes.set_xlabel(format_entry_label(entry))
    axes.set_xticks(positions, format_ticks(values))
    axes.minorticks_off()
    axes.update_datalim([(position, 0) for position in positions], updatey=False)  # Shifted lines do not.
    axes.set_xmargin(0.1)
    return positions


def _plot_heat_maps(run: Run, measure: _Measure, arms: Sequence[str], entries: Sequence[str]) -> Figure:
    """Draw one heat map per arm, with the two swept settings in ``entries`` as its axes.

    Each cell shows the mean of ``measure`` over seeds, and a black frame marks the best cell. If one setting
    changes the problem (such as the number of nodes) rather than a hyperparameter, the best cell is marked
    for each value of that setting.
    """
    y_entry, x_entry = entries
    figure, panels = new_figure(len(arms), 0.9 + math.ceil(len(arms) / 3) * 2.3, columns=3)
    means = [measure.mean(trial) for trial in list_trials(run) if trial.arm in arms]
    low, high = np.nanmin(means), np.nanmax(means)
    colormap = "viridis" if measure.sign > 0 else "viridis_r"
    for axes, arm, title in zip(panels, arms, make_unique_labels(arms), strict=True):
        arm_trials = [trial for trial in list_trials(run) if trial.arm == arm]
        y = list_tried_values(run, arm, y_entry) or [None]
        x = list_tried_values(run, arm, x_entry) or [None]
        cells = np.full((len(y), len(x)), np.nan)
        for trial, cell in product(arm_trials, np.ndindex(cells.shape)):
            if not (covers(trial.values[y_entry], y[cell[0]]) and covers(trial.values[x_entry], x[cell[1]])):
                continue
            cells[cell] = measure.mean(trial)
            same_scenario = [other for other in arm_trials if other.scenario == trial.scenario]
            if len(same_scenario) > 1 and measure.is_winner(run, trial, same_scenario):
                axes.add_patch(Rectangle((cell[1] - 0.48, cell[0] - 0.48), 0.96, 0.96, fill=False, lw=1.4))
        image = axes.imshow(cells, cmap=colormap, vmin=low, vmax=high, aspect="auto")
        for (row, column), value in np.ndenumerate(cells):
            fraction = (value - low) / ((high - low) or 1.0)
            dark = (fraction if measure.sign > 0 else 1 - fraction) < 0.6
            text = measure.missing_text if math.isnan(value) else format_number(value)
            color = "black" if math.isnan(value) or not dark else "white"
            axes.text(column, row, text, ha="center", va="center", fontsize=7, color=color)
        axes.grid(visible=False)
        axes.set_title(title, fontsize=9)
        axes.set_xticks(range(len(x)), format_ticks(x))
        axes.set_yticks(range(len(y)), format_ticks(y))
        axes.set_xlabel(format_entry_label(x_entry))
        axes.set_ylabel(format_entry_label(y_entry))
    figure.colorbar(image, ax=panels, label=measure.label)
    return figure
