"""Plot the results of a sweep: curves over one swept key, or heat maps over two keys."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import product
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle

from decentral.results.analysis.quantities import format_metric_value, time_label
from decentral.results.analysis.setting_words import format_setting
from decentral.results.analysis.statistics import estimate_cost, find_leader, t_interval
from decentral.results.analysis.sweeps import (
    Trial,
    find_sweep_run,
    format_swept_value,
    is_number,
    list_trials,
    list_tried_values,
)
from decentral.results.analysis.target_times import list_cut_off_arms
from decentral.results.plots.labels import make_label, make_unique_labels
from decentral.results.plots.style import (
    add_arm_legend,
    assign_styles,
    fit_y,
    metric_label,
    metric_scale,
    new_figure,
)
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import covers

_LOG_AXIS_RATIO = 8.0
"""An axis is logarithmic if its largest value is at least this many times its smallest value."""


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

    def half_width(self, trial: Trial) -> float:
        """Return the half-width of the confidence interval around ``mean``, or NaN if there is none."""
        values = self.seed_values(trial)
        if values.ndim == 1:
            return t_interval(values)[1]
        estimate = estimate_cost(values)
        return estimate.high - estimate.mid

    def find_best(self, candidates: Sequence[Trial]) -> Trial | None:
        """Return the candidate for which this measure has the best mean over seeds.

        Each candidate is one arm with one combination of swept values. Candidates that lack a finite value
        for some seed are skipped. The result is None if all are skipped.
        """
        known = {trial.name: trial for trial in candidates if not math.isnan(self.mean(trial))}
        leader = find_leader({name: -self.sign * self.seed_values(trial) for name, trial in known.items()})
        return None if leader is None else known[leader]


def _sign(run: Run) -> float:
    """Return -1 if lower values of the metric are better, and 1 otherwise."""
    return -1.0 if run.metric.higher_is_better is False else 1.0


def _find_full_length_sweep(run: Run) -> Run | None:
    """Return the run that holds the sweep, or None if there is none or if its jobs have no final metric."""
    sweep_run = find_sweep_run(run)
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
    sweep_run = find_sweep_run(run)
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
        arms = list(dict.fromkeys(trial.arm for trial in list_trials(run)))
        if any(all(list_tried_values(run, arm, entry) for entry in entries) for arm in arms):
            return _plot_heat_maps(run, measure, arms, entries)
    return _plot_curves(run, [(measure, entry) for entry in entries])


def _plot_curves(run: Run, panel_specs: Sequence[tuple[_Measure, str]]) -> Figure:
    """Plot results against swept settings, with one curve per arm.

    Each item of ``panel_specs`` defines one panel: the result for the y axis and the setting for the x axis.
    If the sweep also varies other settings, each point shows the best result over those settings.
    """
    figure, panels = new_figure(len(panel_specs), 3.15)
    styles = assign_styles(list(dict.fromkeys(trial.arm for trial in list_trials(run))), run.colors)
    for axes, (measure, entry) in zip(panels, panel_specs, strict=True):
        values = list_tried_values(run, None, entry)
        positions = _set_up_x_axis(axes, entry, values)
        for arm, style in styles.items():
            arm_trials = [trial for trial in list_trials(run) if trial.arm == arm]
            if not list_tried_values(
                run, arm, entry
            ):  # The key does not apply to this arm, so its result is constant.
                if (constant_trial := measure.find_best(arm_trials)) is not None:
                    line_options: dict[str, Any] = {"linestyle": (0, (4, 2)), "linewidth": 1.2}
                    axes.axhline(measure.mean(constant_trial), color=style.color, **line_options)
                continue
            points = []
            for position, value in zip(positions, values, strict=True):
                if (
                    best_trial := measure.find_best(
                        [trial for trial in arm_trials if covers(trial.values[entry], value)]
                    )
                ) is not None:
                    points.append((position, measure.mean(best_trial), measure.half_width(best_trial)))
            if points:
                x, mean, half_width = np.array(sorted(points)).T
                line_options = {"marker": style.marker, "capsize": 2.5, "elinewidth": 0.9}
                axes.errorbar(x, mean, np.nan_to_num(half_width), color=style.color, **line_options)
        fit_y(axes)
        if axes is panels[0] or measure is not panel_specs[0][0]:
            axes.set_ylabel(measure.label)
    add_arm_legend(figure, list(styles.values()))
    return figure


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
    return make_unique_labels(["\n".join(map(format_swept_value, row)) for row in rows])


def _set_up_x_axis(axes: Axes, entry: str, values: Sequence[Any]) -> list[float]:
    """Set up the x axis for the swept ``values`` and return their positions.

    Numbers get a linear axis, or a logarithmic axis if their range is wide. Other values are evenly spaced.
    """
    axes.set_xlabel(format_entry_label(entry))
    if not all(map(is_number, values)):
        axes.set_xticks(range(len(values)), format_ticks(values))
        return list(map(float, range(len(values))))
    if min(values) > 0 and max(values) >= _LOG_AXIS_RATIO * min(values):
        axes.set_xscale("log")
    axes.set_xticks(values, [format_setting(value) for value in values])
    axes.minorticks_off()
    return list(map(float, values))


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
            if len(same_scenario) > 1 and trial is measure.find_best(same_scenario):
                axes.add_patch(Rectangle((cell[1] - 0.48, cell[0] - 0.48), 0.96, 0.96, fill=False, lw=1.4))
        image = axes.imshow(cells, cmap=colormap, vmin=low, vmax=high, aspect="auto")
        for (row, column), value in np.ndenumerate(cells):
            fraction = (value - low) / ((high - low) or 1.0)
            dark = (fraction if measure.sign > 0 else 1 - fraction) < 0.6
            text = measure.missing_text if math.isnan(value) else f"{value:.3g}"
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
