"""Lay out a figure with a panel per scenario, shared axes and one legend."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FixedLocator, Locator, LogLocator, MaxNLocator, NullLocator

from decentral.results.analysis.scenario_curves import Scenario, choose_curves, list_scenarios, shorten_keys
from decentral.results.plots.labels import fits_line, make_label, make_unique_labels, measure_text, wrap_text
from decentral.results.plots.style import (
    REPORT_WIDTH_INCHES,
    ArmStyle,
    Shader,
    add_arm_legend,
    assign_styles,
    draw_curve,
    fit_shared_y,
    measure_legend_height,
    select_drawn_rows,
    try_log_y,
    use_style,
    widen_flat_y,
)
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import Metric, Run

_AXIS_INCHES = 0.5
"""The room for the label and the ticks of an axis."""
_GAP_INCHES = 0.1
_MIN_PANEL_INCHES = 0.75
_MAX_ROW_INCHES, _MAX_SINGLE_ROW_INCHES = 1.6, 2.2
_MIN_GRID_HEIGHT_INCHES = 1.55
_SMALL_PANEL_INCHES = 1.7
"""Narrower panels get thinner lines and smaller markers."""
_LINE_HEIGHT = 1.25
"""The height of a line of text, relative to the font size."""
_MAX_TITLE_LINES = 3
_MAX_VALUE_LENGTH = 200
_LOG_AXIS_RATIO = 5.0
"""The x axis is logarithmic if one panel's curves are more than this many times as long as another's."""


class ScenarioPanel(NamedTuple):
    """The ``axes`` of one ``scenario``, and the name in the legend of each variant that they show."""

    axes: Axes
    scenario: Scenario
    lines: dict[str, str]


class _Titles(NamedTuple):
    """The lines of each panel's title, and a heading that names the keys if the titles have only values."""

    lines: list[list[str]]
    heading: str = ""


class ScenarioGrid:
    """A figure with a panel for each scenario of ``run``. First draw the curves, and then call ``finish``.

    The panels share both axes, except that each metric has its own y axis. The grid keeps the width of the
    empty ``figure`` and sets its height. It follows matplotlib's current settings.
    """

    def __init__(self, run: Run, figure: Figure) -> None:
        self.figure = figure
        self._run = run
        self._font_size = float(mpl.rcParams["font.size"])
        self._title_size = max(8.0, 0.9 * self._font_size)
        scenarios = list_scenarios(run)
        curves = choose_curves(run)
        self._columns = self._count_columns(scenarios)
        self._titles = _fit_titles(scenarios, self._measure_panel_width(self._columns), self._title_size)
        grid = figure.add_gridspec(math.ceil(len(scenarios) / self._columns), self._columns)
        self.panels: list[ScenarioPanel] = []
        self._axes_by_metric: dict[Metric, list[Axes]] = {}
        for index, (scenario, lines) in enumerate(zip(scenarios, curves.lines, strict=True)):
            same_metric = self._axes_by_metric.setdefault(scenario.metric, [])
            first = next(iter(figure.axes), None)
            axes = figure.add_subplot(grid[index], sharex=first, sharey=next(iter(same_metric), None))
            same_metric.append(axes)
            self.panels.append(ScenarioPanel(axes, scenario, lines))
        names = {arm: name for lines in curves.lines for arm, name in lines.items()}
        colors = {name: run.colors[arm] for arm, name in names.items() if arm in run.colors}
        ordered = dict.fromkeys(names[arm] for arm in run.arms if arm in names)
        self._styles = assign_styles(list(ordered), {**run.colors, **colors})
        self._finished = {job.arm for job in run.jobs if job.complete}
        self._drawn: set[str] = set()
        self._not_finite: set[tuple[Axes, str]] = set()

    def _count_columns(self, scenarios: Sequence[Scenario]) -> int:
        """Return the number of columns. If possible, each value of the last swept key gets one."""
        count = len(scenarios)
        fitting = [n for n in range(2, 7) if self._measure_panel_width(n) >= _MIN_PANEL_INCHES]
        most = min(max(fitting, default=1), max(4, math.isqrt(count)))
        values = [tuple(scenario.values.values()) for scenario in scenarios]
        row_length = sum(each[:-1] == values[0][:-1] for each in values)
        if 1 < row_length < count and row_length <= most and count <= 4 * row_length:
            columns = row_length
        elif count <= 3:
            columns = min(count, most)
        else:
            columns = min(math.ceil(math.sqrt(count)), most)
        while columns > 2:
            titles = _fit_titles(scenarios, self._measure_panel_width(columns), self._title_size)
            if max(map(len, titles.lines)) <= max(_MAX_TITLE_LINES, len(values[0])):
                break
            columns -= 1
        return columns

    def _measure_panel_width(self, columns: int) -> float:
        """Return the approximate width of a panel in inches."""
        return (self.figure.get_figwidth() - _AXIS_INCHES) / columns - _GAP_INCHES

    def iterate_curves(self, table: pd.DataFrame) -> Iterator[tuple[Axes, ArmStyle, pd.DataFrame]]:
        """Yield the axes, the style and the rows of each curve in ``table``, and note it for the legend."""
        rows_by_arm = RowGroups(table, "arm")
        for panel in self.panels:
            for arm, name in panel.lines.items():
                if len(rows := rows_by_arm[arm]):
                    self._drawn.add(name)
                    yield panel.axes, self._styles[name], rows

    def draw_curves(
        self,
        table: pd.DataFrame,
        x: str,
        y: str,
        *,
        dashed: str | None = None,
        log_x: bool = False,
        **options: Any,
    ) -> None:
        """Draw the column ``y`` of ``table`` over ``x``, and the column ``dashed`` as dashed lines.

        The x axis is logarithmic with ``log_x``, and if the curves of some scenario would be too short to
        read. The ``options`` go to ``draw_curve``.
        """
        shown = [arm for panel in self.panels for arm in panel.lines]
        table = select_drawn_rows(self._run, table[table["arm"].isin(shown)])
        finished_rows = table[table["arm"].isin(self._finished)]
        ends = finished_rows.groupby("arm", observed=True)[x].max().to_dict()
        lengths = [max(ends.get(arm, 0) for arm in panel.lines) for panel in self.panels]
        lengths = [length for length in lengths if length > 0]
        if lengths and (log_x or max(lengths) > _LOG_AXIS_RATIO * min(lengths)):
            self.panels[0].axes.set_xscale("log")
            table = table[table[x] > 0]
        for axes, style, rows in self.iterate_curves(table):
            if draw_curve(axes, rows, x, y, style, **options) != style:
                self._not_finite.add((axes, style.label))
            if dashed:
                draw_curve(axes, rows, x, dashed, style, dashed=True, **options)

    def fit_y(self, limits: tuple[float, float], *, log: bool = False) -> None:
        """Fit the y axes to the curves, within the possible ``limits``. ``log`` allows a logarithmic axis."""
        for shared in self._axes_by_metric.values():
            if log:
                try_log_y(*shared)
            fit_shared_y(shared, *limits)
            widen_flat_y(shared[0])

    def shade(self, *shaders: Shader) -> None:
        """Call functions such as ``shade_periods`` for each panel, with only the jobs that it shows."""
        for panel in self.panels:
            for shade in shaders:
                shade(panel.axes, select_variants(self._run, list(panel.lines)))
            for text in panel.axes.texts:
                text.set_clip_on(True)  # A label that is wider than its panel would shrink all panels.

    def finish(self, x_label: str, y_label: str, *, integer_x: bool = False) -> Figure:
        """Add the titles, the labels and the legend, set the figure's height, and return the figure."""
        width = self._measure_panel_width(self._columns)
        titles = [
            [*lines, *self._list_notes(panel, width)]
            for panel, lines in zip(self.panels, self._titles.lines, strict=True)
        ]
        for index, (panel, lines) in enumerate(zip(self.panels, titles, strict=True)):
            # A fixed y saves matplotlib from measuring the ticks again for each title.
            panel.axes.set_title("\n".join(lines), fontsize=self._title_size, pad=3, y=1.0)
            panel.axes.tick_params(
                labelbottom=index + self._columns >= len(self.panels),
                labelleft=index % self._columns == 0 or len(self._axes_by_metric) > 1,
            )
            if width < _SMALL_PANEL_INCHES:
                _shrink_lines(panel.axes)
        _set_x_ticks(self.panels[0].axes, width, self._title_size, integer=integer_x)
        for first, *_ in self._axes_by_metric.values():
            if first.get_yscale() == "linear":
                first.yaxis.set_major_locator(MaxNLocator(5, steps=[1, 2, 2.5, 5, 10]))
        self._add_legend()
        rows = [titles[start : start + self._columns] for start in range(0, len(titles), self._columns)]
        title_inches = sum(max(map(len, row)) for row in rows) * _LINE_HEIGHT * self._title_size / 72
        tallest = _MAX_ROW_INCHES if rows[1:] else _MAX_SINGLE_ROW_INCHES
        grid_inches = len(rows) * (min(width, tallest) + _GAP_INCHES)
        height = max(grid_inches, _MIN_GRID_HEIGHT_INCHES) + title_inches + _AXIS_INCHES
        self.figure.set_figheight(height + measure_legend_height(self.figure))
        self.figure.supxlabel(x_label, fontsize=self._font_size)
        wrapped = "\n".join(wrap_text(y_label, height - title_inches - _GAP_INCHES, self._font_size))
        if len(rows) == 1:
            self.panels[0].axes.set_ylabel(wrapped)
        else:
            middle = height / 2 / self.figure.get_figheight()
            self.figure.supylabel(wrapped, fontsize=self._font_size, y=middle)
        return self.figure

    def _list_notes(self, panel: ScenarioPanel, inches: float) -> list[str]:
        """Return further lines for a panel's title, with its own metric and the arms that lack results."""
        notes = []
        if len(self._axes_by_metric) > 1 and panel.scenario.metric != self._run.metric:
            notes.append(make_label(panel.scenario.metric.title))
        failed = {job.arm for job in self._run.jobs if job.state == "failed"}
        labels_by_state: dict[str, list[str]] = {}
        for arm, name in panel.lines.items():
            label = self._styles[name].label
            if arm not in self._finished:
                labels_by_state.setdefault("failed" if arm in failed else "unfinished", []).append(label)
            elif (panel.axes, label) in self._not_finite:
                labels_by_state.setdefault("not finite", []).append(label)
        for state, labels in labels_by_state.items():
            is_all = len(labels) == len(panel.lines)
            notes.append(state if is_all else f"{state}: {', '.join(labels)}")
        return [line for note in notes for line in wrap_text(f"({note})", inches, self._title_size)]

    def _add_legend(self) -> None:
        """Add the legend, with a title that says how to read the panels if that is not obvious."""
        sentences = [self._titles.heading]
        if choose_curves(self._run).shows_best:
            sentences.append("Each arm has its best hyperparameters.")
        inches = self.figure.get_figwidth() - 2 * _GAP_INCHES
        title = "\n".join(line for each in sentences for line in wrap_text(each, inches, self._title_size))
        styles = [style for name, style in self._styles.items() if name in self._drawn]
        settings = {"legend.fontsize": self._title_size, "legend.frameon": False}
        if styles:
            add_arm_legend(self.figure, styles, title, settings)


@contextmanager
def open_report_grid(run: Run) -> Iterator[ScenarioGrid]:
    """Yield the grid for a figure of the report, and apply the report's style while it is drawn."""
    with use_style():
        yield ScenarioGrid(run, Figure(figsize=(REPORT_WIDTH_INCHES, 1.0), layout="constrained"))


def select_variants(run: Run, arms: Sequence[str]) -> Run:
    """Return ``run`` with only the jobs, settings and offline periods of ``arms``, which shading needs."""
    return replace(
        run,
        jobs=tuple(job for job in run.jobs if job.arm in arms),
        resolved={**run.resolved, "arms": [dict(run.settings[arm]) for arm in arms if arm in run.settings]},
        away=run.away[run.away["arm"].isin(arms)],
    )


def _fit_titles(scenarios: Sequence[Scenario], inches: float, size: float) -> _Titles:
    """Return the most explicit titles that fit into a width of ``inches``, in a font of ``size`` points."""

    def fit(texts: Iterable[str]) -> bool:
        return all(fits_line(text, inches, size) for text in texts)

    assignments = [scenario.assignments for scenario in scenarios]
    one_line = [", ".join(each) for each in assignments]
    if fit(one_line):
        return _label_titles(one_line, "")
    keys = shorten_keys(list(scenarios[0].values))
    # Each key gets a line in every title. If its name has no room there, it moves to the heading.
    unnamed = [index for index in range(len(keys)) if not fit(each[index] for each in assignments)]
    values = [list(scenario.values.values()) for scenario in scenarios]
    names = ", ".join(make_label(keys[index]) for index in unnamed)
    tuples = [f"({', '.join(each)})" for each in values]
    if len(unnamed) == len(keys) > 1 and fit(tuples):
        return _label_titles(tuples, f"Panels: ({names})")
    for lines, own_values in zip(assignments, values, strict=True):
        for index in unnamed:
            lines[index] = _wrap_value(own_values[index], inches, size)
    heading = f"Panels: {names}" if unnamed else ""
    return _label_titles(["\n".join(lines) for lines in assignments], heading)


def _label_titles(texts: Sequence[str], heading: str) -> _Titles:
    """Return ``texts`` as distinct titles that matplotlib draws literally."""
    return _Titles([title.split("\n") for title in make_unique_labels(texts)], heading)


def _wrap_value(value: str, inches: float, size: float) -> str:
    """Return a swept value in several lines. A very long value keeps only its start and its end."""
    lines = wrap_text(value[:_MAX_VALUE_LENGTH], inches, size)
    if len(lines) > _MAX_TITLE_LINES or len(value) > _MAX_VALUE_LENGTH:
        tail_length = max(map(len, lines)) - 3  # There must be room for the ellipsis.
        lines = [*lines[: _MAX_TITLE_LINES - 1], f"…{value[-tail_length:]}"]
    return "\n".join(lines)


def _shrink_lines(axes: Axes) -> None:
    """Make the curves in a small panel thinner, and their markers smaller, so that they hide less."""
    for line in axes.lines:
        line.set(linewidth=0.75 * line.get_linewidth(), markersize=3.6, markeredgewidth=0.3)


def _set_x_ticks(axes: Axes, inches: float, size: float, *, integer: bool) -> None:
    """Give an x axis of this width only as many ticks as have room for labels of ``size`` points."""
    locators: list[Locator] = [
        MaxNLocator(count, steps=[1, 2, 5, 10] if count > 3 else [1, 2, 3, 4, 5, 10], integer=integer)
        for count in range(max(3, round(inches / 0.35)), 0, -1)
    ]
    low, high = sorted(axes.get_xlim())
    if axes.get_xscale() == "log":
        axes.xaxis.set_minor_locator(NullLocator())
        locators = _list_log_locators(low, high) + locators
    scale = axes.xaxis.get_transform()
    start, end = scale.transform(np.array([low, high]))
    for locator in locators:
        axes.xaxis.set_major_locator(locator)
        ticks = np.array([tick for tick in axes.xaxis.get_majorticklocs() if low <= tick <= high])
        if len(ticks) < 2:
            continue
        distance = inches * np.diff(scale.transform(ticks)).min() / (end - start)
        if max(measure_text(f"{tick:g}", size) for tick in ticks) + _GAP_INCHES / 2 <= distance:
            break
    axes.xaxis.set_major_formatter("{x:g}")


def _list_log_locators(low: float, high: float) -> list[Locator]:
    """Return choices for the ticks of a logarithmic axis from ``low`` to ``high``, the densest first."""
    powers = range(math.ceil(math.log10(low)), math.floor(math.log10(high)) + 1)
    sparse = [FixedLocator([10.0**power for power in powers[::step]]) for step in range(1, len(powers))]
    return [LogLocator(subs=(1, 2, 5), numticks=99), LogLocator(subs=(1, 3), numticks=99), *sparse]
