"""Shared styles and drawing helpers for figures.

Each arm has its own color and marker, so figures stay legible in grayscale and for color-blind readers.
"""

from __future__ import annotations

import io
import math
import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Literal, TypeAlias

import matplotlib as mpl
import matplotlib.style
import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.colors import to_hex, to_rgb
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator

from decentral.results.analysis.compare import order_arms
from decentral.results.analysis.metrics import select_curve_rows
from decentral.results.analysis.periods import describe_changes
from decentral.results.analysis.statistics import average_over_seeds
from decentral.results.plots.labels import (
    FONT,
    choose_fonts,
    display_width,
    escape_mathtext,
    make_unique_labels,
)
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, Run

Format: TypeAlias = Literal["png", "pdf", "svg"]
Shader: TypeAlias = Callable[[Axes, Run], None]
"""A function that marks periods on a time axis, such as ``shade_periods``."""

# Okabe and Ito's palette without its yellow, which is too faint for lines on white.
PALETTE = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
MARKERS = ("o", "s", "^", "D", "v", "P", "X", "<", ">")
_SPARE_COLORS = ("#882255", "#332288", "#999933", "#44AA99", "#AA4499", "#117733", "#661100", "#888888")
GRAY = "#555555"
# The seed counts for which each seed gets its own line. More lines would clutter the figure, and the
# confidence band is then narrow enough to read.
SEEDS_DRAWN = range(2, 6)
REPORT_WIDTH_INCHES = 5.6
COLUMN_INCHES = (3.15, 2.5)
"""The size of a figure for one column. Common styles have columns of at least this width."""
_MIN_PLOT_INCHES = 2.0
_LEGEND_ROW_WIDTH = 86
_MAX_TINT = 0.55
"""The fraction of white in the palest shade of an arm's color, which its first swept value gets."""
# Annotated as Any, because matplotlib types the keys of rc_context as a fixed set of literals.
_RC: Any = {
    "font.family": FONT,
    "font.size": 9,
    "axes.labelsize": 9,
    "axes.linewidth": 0.8,
    "axes.edgecolor": "#333333",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.formatter.useoffset": False,
    "grid.color": "#e4e4e4",
    "grid.linewidth": 0.6,
    "xtick.labelsize": 8,
    "ytick.labelsize": 8,
    "legend.fontsize": 8.5,
    "legend.frameon": False,
    "lines.linewidth": 1.7,
    "lines.markersize": 4.2,
    "text.usetex": False,
    "pdf.fonttype": 42,
    # Without a salt the ids in an SVG are random, and the same run would never give the same report twice.
    "svg.hashsalt": "decentral",
    "svg.fonttype": "path",
}
_MISSING_GLYPH_WARNING = "Glyph .* missing from|Matplotlib currently does not support"
_NO_FONT_NOTE = (
    "No installed font has some of these characters. #N is the position of a name in the experiment.\n"
    "Use the SVG figure, or install a font such as Noto Sans CJK or Symbola and write the report again."
)


@dataclass(frozen=True)
class ArmStyle:
    """The label, color and marker of one arm, which are the same in all figures of a run.

    If a figure has too many arms, the worse arms have ``thin`` set. They are drawn as thin lines in the
    background. ``position`` is the arm's place among the ``count`` arms, starting at 0.
    """

    label: str
    color: str
    marker: str
    position: int = 0
    count: int = 1
    thin: bool = False

    @property
    def zorder(self) -> float:
        """The layer of the arm's line. The first arm is on top, and all arms are above the axes' frame."""
        return 3 - 0.5 * self.position / self.count

    def space_markers(self, points: int) -> tuple[int, int]:
        """Return ``markevery`` for a curve with this many ``points``, so that the arms take turns."""
        step = max(1, points // 8, min(self.count, points))
        return self.position * step // self.count, step


def assign_styles(arms: Sequence[str], colors: Mapping[str, str] | None = None) -> dict[str, ArmStyle]:
    """Assign a style to each arm in order. Unless ``colors`` has them, the colors repeat after seven arms."""
    styles = {}
    for position, (arm, label) in enumerate(zip(arms, make_unique_labels(arms), strict=True)):
        color = (colors or {}).get(arm, PALETTE[position % len(PALETTE)])
        styles[arm] = ArmStyle(label, color, MARKERS[position % len(MARKERS)], position, len(arms))
    return styles


def assign_run_styles(run: Run) -> dict[str, ArmStyle]:
    """Return the plot style (label, color and marker) of each arm of ``run``.

    A sweep repeats each arm with different settings. If it has several arms, the repetitions of one arm get
    different shades of the same color.
    """
    variants = run.resolved.get("variants") or {}
    families: dict[str, list[str]] = {}
    for arm in run.arms:
        families.setdefault(variants[arm]["arm"] if arm in variants else arm, []).append(arm)
    is_shaded = len(families) != 1 or families.keys() & run.colors.keys()
    styles = _shade_families(run, families) if is_shaded else assign_styles(run.arms, run.colors)
    return {arm: styles[arm] for arm in run.arms}


def assign_row_styles(run: Run) -> dict[str, ArmStyle]:
    """Return each arm's style in the order of the report's table, for a figure with one row per arm."""
    styles = assign_run_styles(run)
    return {arm: styles[arm] for arm in (*order_arms(run)["arm"], *run.arms)}


def _shade_families(run: Run, families: dict[str, list[str]]) -> dict[str, ArmStyle]:
    """Return styles that give each family of arms one color, and each arm of a family its own shade."""
    styles = assign_styles(run.arms)
    for number, (family, style) in enumerate(assign_styles(list(families), run.colors).items()):
        arms = families[family]
        for index, (arm, tint) in enumerate(
            zip(arms, np.linspace(0, _MAX_TINT, len(arms))[::-1], strict=True)
        ):
            color = to_hex(tint + (1 - tint) * np.array(to_rgb(style.color))) if tint else style.color
            marker = MARKERS[(number + index) % len(MARKERS)]
            styles[arm] = replace(styles[arm], color=run.colors.get(arm, color), marker=marker)
    return styles


def avoid_used_color(style: ArmStyle, axes: Axes) -> ArmStyle:
    """Return ``style`` with a color that no line in ``axes`` has, as long as such a color is left."""
    used = {to_hex(line.get_color()) for line in axes.lines}
    free = (color for color in (style.color, *PALETTE, *_SPARE_COLORS) if to_hex(color) not in used)
    return replace(style, color=next(free, style.color))


def ignore_user_settings() -> AbstractContextManager[None]:
    """Return a context with matplotlib's own defaults, in which to draw and encode a figure for a file."""
    return matplotlib.style.context("default")


class PaperFigure(Figure):
    """A figure that is saved with TrueType fonts, because publishers refuse matplotlib's Type 3 fonts."""

    def savefig(self, fname: Any, **options: Any) -> None:
        """Save the figure as ``Figure.savefig`` does. The global settings of matplotlib stay unchanged."""
        from matplotlib.backends.backend_pdf import PdfPages  # Only saving needs this slow import.

        # PdfPages embeds its fonts later, with the global settings. Its pages must use the same font type.
        settings: Any = {} if isinstance(fname, PdfPages) else {"pdf.fonttype": 42, "ps.fonttype": 42}
        with mpl.rc_context(settings):
            super().savefig(fname, **options)


def new_figure(
    panels: int = 1, height: float = 3.15, *, columns: int | None = None, stacked: bool = False
) -> tuple[Figure, list[Axes]]:
    """Create an empty figure that is 5.6 inches wide, and return it with its ``panels`` axes.

    The axes are arranged in ``columns`` columns, or in one row by default. If ``stacked`` is true, they form
    one column and share the x axis.
    """
    columns = 1 if stacked else min(panels, columns or panels)
    with mpl.rc_context(_RC):
        figure = Figure(figsize=(REPORT_WIDTH_INCHES, height), layout="constrained")
        axes = figure.subplots(math.ceil(panels / columns), columns, squeeze=False, sharex=stacked)
    for spare in axes.flat[panels:]:
        spare.remove()
    return figure, list(axes.flat[:panels])


def use_style(*, column: bool = False) -> AbstractContextManager[None]:
    """Return a context with the style of the report's figures, or that for one ``column`` of a paper."""
    return mpl.rc_context(_RC | {"font.size": 8, "axes.labelsize": 8} if column else _RC)


def new_column_axes() -> Axes:
    """Create the axes of a pyplot figure that fills one column of a paper, with text of 8 points."""
    from matplotlib import pyplot

    with use_style(column=True):
        _, axes = pyplot.subplots(FigureClass=PaperFigure, figsize=COLUMN_INCHES, layout="constrained")
    axes.tick_params(labelsize=8)
    return axes


def draw_curve(
    axes: Axes,
    rows: pd.DataFrame,
    x: str,
    y: str,
    style: ArmStyle,
    *,
    at: str | None = None,
    new: str | None = None,
    scale: float = 1.0,
    dashed: bool = False,
    seed_lines: bool = True,
) -> ArmStyle:
    """Draw one arm's mean over seeds, with its 95 % confidence band.

    The mean ends with the first seed that ends, because the remaining seeds are not a fair sample. With 2 to
    5 seeds, each seed is also drawn as a thin line, because the values say more than such a wide interval.

    Args:
        axes: the axes to draw on.
        rows: one row per seed and point of the curve, in ascending order of ``x``.
        x: the column for the x axis.
        y: the column for the y axis.
        style: the arm's style.
        at: the column to group by when averaging over seeds. The default is ``x``.
        new: a Boolean column that is false where a row only repeats an earlier measurement. The lines skip
            such repetitions.
        scale: the factor by which ``y`` is multiplied.
        dashed: whether to draw only the mean as a dashed line, for a secondary curve.
        seed_lines: whether to draw the lines of single seeds.

    Returns:
        The style for the arm's legend entry. If the arm has no finite point, the label says so.
    """
    if dashed and style.thin:
        return style
    point, seeds = at or x, rows if new is None else rows[rows[new]]
    table = average_over_seeds(rows, [point], list({y, x} - {point}))
    is_measured = table[point].isin(seeds[point])
    table = table[is_measured & (table["n"] == table["n"][is_measured].max())]
    if not table[y].notna().any():
        if dashed:
            return style
        style = replace(style, label=f"{style.label} (not finite)")
    x_values = table[x].to_numpy(dtype=np.float64)
    mean = table[y].to_numpy(dtype=np.float64) * scale
    half_width = table[f"{y}_ci"].to_numpy(dtype=np.float64) * scale
    if style.thin:
        axes.plot(x_values, mean, color=style.color, alpha=0.45, linewidth=0.7, zorder=2)
        return style
    # No clipping is needed: fit_y keeps all values inside the axes, and markers at 0 or 100 % should stay
    # whole.
    line_options: dict[str, Any] = {"color": style.color, "solid_capstyle": "round", "clip_on": False}
    if dashed:
        line_options |= {"linestyle": (0, (4, 2)), "linewidth": 1.2}
    else:
        line_options |= {
            "label": style.label,
            "marker": style.marker,
            "markevery": style.space_markers(len(x_values)),
            "markeredgecolor": "white",
            "markeredgewidth": 0.5,
        }
    axes.plot(x_values, mean, zorder=style.zorder, **line_options)
    if dashed:
        return style
    low, high = mean - half_width, mean + half_width
    axes.fill_between(x_values, low, high, color=style.color, alpha=0.09, linewidth=0, zorder=1)
    if seed_lines and seeds["seed"].nunique() in SEEDS_DRAWN:
        for _, seed in seeds.groupby("seed"):
            axes.plot(seed[x], seed[y] * scale, color=style.color, alpha=0.5, linewidth=0.7, zorder=2)
    return style


OFFLINE_BINS = 200


def shade_offline_periods(axes: Axes, run: Run) -> None:
    """Shade the periods in which nodes were offline, darker for more nodes, keeping the axis limits.

    If many nodes leave and rejoin at different times, the shading shows the mean number of offline nodes in
    each of ``OFFLINE_BINS`` equal intervals.
    """
    left, right = axes.get_xlim()
    begins, ends = (np.sort(run.away[name].fillna(right).clip(left, right)) for name in ("from_s", "until_s"))
    times = np.union1d(begins, ends)
    if len(times) < 2:
        return
    offline = np.searchsorted(begins, times[:-1], "right") - np.searchsorted(ends, times[:-1], "right")
    if run.has_many_nodes and len(offline) > OFFLINE_BINS:
        offline_s = np.concatenate([[0.0], np.cumsum(offline * np.diff(times))])
        edges = np.linspace(times[0], times[-1], OFFLINE_BINS + 1)
        times, offline = edges, np.diff(np.interp(edges, times, offline_s)) / np.diff(edges)
    fraction = offline[None] / sum(job.found for job in run.jobs)
    limits = axes.get_ylim()
    options: dict[str, Any] = {"transform": axes.get_xaxis_transform(), "zorder": 0}
    axes.pcolormesh(times, [0.0, 1.0], fraction, cmap="Greys", vmin=0.0, vmax=4.0, **options)
    axes.set_xlim(left, right, auto=None)  # A longer curve that is added later must still fit.
    axes.set_ylim(limits)


_MAX_SHADED_PERIODS = 50
"""A longer timeline is a trace, and shading its periods would hide the curves."""


def find_shared_periods(run: Run) -> list[tuple[float, float, str]]:
    """Return the periods of scheduled changes (the experiment's timeline) that all arms have in common.

    Each period is (start, end, description of the changes), with times in seconds. The end is infinite if the
    period lasts until the job ends.
    """
    timelines = [arm.get("timeline") or [] for arm in run.settings.values()]
    if not timelines or len(timelines[0]) > _MAX_SHADED_PERIODS:
        return []
    periods = []
    for period in timelines[0]:
        changes = describe_changes(period)
        if changes and all(period in others for others in timelines):
            periods.append(
                (period.get("from_s") or 0.0, period.get("until_s") or math.inf, ", ".join(changes))
            )
    return periods


def shade_periods(axes: Axes, run: Run) -> None:
    """Shade and label the periods of scheduled changes (the timeline) that all arms have in common.

    The axis limits do not change.
    """
    left, right = axes.get_xlim()
    visible = [period for period in find_shared_periods(run) if period[0] < right]
    for index, (begin, end, text) in enumerate(visible):
        axes.axvspan(max(begin, left), min(end, right), color="#F0E442", alpha=0.22, linewidth=0, zorder=0)
        options: Any = {"xycoords": ("data", "axes fraction"), "textcoords": "offset points"}
        axes.annotate(
            text, (max(begin, left), 1.0), (3, -9 - 9 * (index % 3)), fontsize=6.5, color=GRAY, **options
        )
    axes.set_xlim(left, right)


def fit_y(axes: Axes, lowest: float = -math.inf, highest: float = math.inf) -> None:
    """Fit the y axis to the plotted lines, including those of single seeds but ignoring confidence bands.

    Args:
        axes: axes with a linear or logarithmic y axis.
        lowest: the smallest possible value. The axis does not extend below it, unless a line does.
        highest: the largest possible value. The axis does not extend above it, unless a line does.
    """
    fit_shared_y([axes], lowest, highest)


def fit_shared_y(panels: Sequence[Axes], lowest: float, highest: float) -> None:
    """Fit the y axis that the ``panels`` share to all their lines, as ``fit_y`` does."""
    values = _plotted_values(panels)
    if len(values):
        panels[0].set_ylim(compute_limits(values, lowest, highest, log=panels[0].get_yscale() == "log"))


def widen_flat_y(axes: Axes) -> None:
    """Widen the y axis if it is so narrow that it would magnify the rounding errors of float32 values."""
    low, high = axes.get_ylim()
    if high - low < 1e-5 * abs(high):
        axes.set_ylim(compute_limits(np.array([high])))


def compute_limits(
    values: npt.NDArray[np.float64],
    lowest: float = -math.inf,
    highest: float = math.inf,
    *,
    log: bool = False,
) -> tuple[float, float]:
    """Return axis limits that include all ``values``, with a margin of 5 % on each side.

    ``values`` must be finite. On a linear axis, the margin stops at ``lowest`` and ``highest``, which are the
    smallest and largest possible values, such as 0 and 100 for a percentage.
    """
    low, high = float(values.min()), float(values.max())
    if log:
        margin = (high / low if high > low else 10) ** 0.05
        return low / margin, high * margin
    span = high - low
    if span <= 1e-9 * max(abs(low), abs(high)):
        # The curve is flat. Do not magnify its rounding errors.
        span = abs(high) or 1.0
    bottom, top = low - 0.05 * span, high + 0.05 * span
    # Allow for rounding errors: the mean of values that are all 1 may be 1 + 2e-16.
    slack = 1e-9 * max(abs(low), abs(high))
    return (
        max(bottom, lowest) if low >= lowest - slack else bottom,
        min(top, highest) if high <= highest + slack else top,
    )


def try_log_y(axes: Axes, *sharing: Axes) -> bool:
    """Make the y axis logarithmic if all values are positive and span a factor of 30 or more.

    ``sharing`` are further panels that share this axis.

    Returns:
        Whether the axis was changed.
    """
    values = _plotted_values([axes, *sharing])
    if not len(values) or values.min() <= 0 or values.max() < 30 * values.min():
        return False
    axes.set_yscale("log")
    return True


def _plotted_values(panels: Sequence[Axes]) -> npt.NDArray[np.float64]:
    """Return all finite y values of the lines in the ``panels``, which excludes the confidence bands."""
    values = [np.asarray(line.get_ydata(), dtype=np.float64) for axes in panels for line in axes.get_lines()]
    all_values: npt.NDArray[np.float64] = np.concatenate([np.empty(0), *values])
    return all_values[np.isfinite(all_values)]


def label_round_axis(axes: Axes) -> None:
    """Label the x axis as local rounds and restrict its ticks to integers."""
    axes.set_xlabel("local rounds")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True, nbins=7, steps=[1, 2, 5, 10]))


def label_arm_rows(axes: Axes, styles: Sequence[ArmStyle], label: str, margin: float = 0.0) -> None:
    """Set up the axes of a plot that has one row per arm, such as a horizontal bar chart.

    The y axis shows the arms' names, from the first arm at the top to the last arm at y = 0. The x axis gets
    the text ``label``. This text is right-aligned, because centered text would be cut off if the arms have
    long names.
    """
    axes.set_xlabel(label, loc="right")
    axes.set_yticks(range(len(styles)), [style.label for style in reversed(styles)])
    axes.set_ylim(-0.5 - margin, len(styles) - 0.5 + margin)
    axes.grid(visible=False, axis="y")


def compute_jitter(count: int, width: float) -> npt.NDArray[np.float64]:
    """Return ``count`` offsets that spread overlapping dots evenly over a band of the given ``width``.

    The offsets look random but are deterministic, because they advance in steps of the golden ratio.
    """
    return ((np.arange(count, dtype=np.float64) * 0.6180339887) % 1.0 - 0.5) * width


def add_arm_legend(figure: Figure, styles: Sequence[ArmStyle], title: str = "", settings: Any = _RC) -> None:
    """Add a legend of the arms above the axes, in one row if it fits.

    The arms that are drawn as thin background lines share one entry, such as ``5 other arms``.
    ``settings`` are matplotlib's settings for the legend.
    """
    thin = sum(style.thin for style in styles)
    styles = [style for style in styles if not style.thin]
    with mpl.rc_context(settings):
        handles = [
            Line2D([], [], color=style.color, marker=style.marker, markeredgecolor="white", label=style.label)
            for style in styles
        ]
        if thin:
            handles.append(Line2D([], [], color=GRAY, linewidth=0.7, label=f"{thin} other arms"))
        lengths = [display_width(str(handle.get_label())) + 8 for handle in handles]
        columns = (
            len(handles) if sum(lengths) <= _LEGEND_ROW_WIDTH else max(1, _LEGEND_ROW_WIDTH // max(lengths))
        )
        # The count of characters is only a first guess, because letters such as M and W are wide.
        while True:
            legend = figure.legend(
                handles=handles, loc="outside upper left", ncols=columns, columnspacing=1.4, handlelength=2.2
            )
            if title:
                legend.set_title(title)
                legend.get_title().set_fontsize(mpl.rcParams["legend.fontsize"])
                legend.set_alignment("left")
            if columns <= 1 or _fits_width(legend, figure):
                return
            legend.remove()
            columns -= 1


def add_column_legend(figure: Figure, styles: Sequence[ArmStyle]) -> None:
    """Add a legend of the arms to a figure for one column, which grows if the legend has many rows."""
    add_arm_legend(figure, styles)
    figure.set_figheight(max(COLUMN_INCHES[1], _MIN_PLOT_INCHES + measure_legend_height(figure)))


def measure_legend_height(figure: Figure) -> float:
    """Return the height of the figure's legend in inches, or 0 if it has none."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", _MISSING_GLYPH_WARNING)
        return float(sum(legend.get_window_extent().height for legend in figure.legends) / figure.dpi)


def _fits_width(legend: Legend, figure: Figure) -> bool:
    """Return whether ``legend`` ends before the right edge of ``figure``."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", _MISSING_GLYPH_WARNING)  # encode_figure chooses the fonts later.
        return bool(legend.get_window_extent().x1 <= figure.bbox.x1)


def add_patch_legend(figure: Figure, handles: Sequence[Any], columns: int | None = None) -> None:
    """Add a legend of ``handles`` above the axes, with ``columns`` columns or else in one row."""
    with mpl.rc_context(_RC):
        count = len(handles) if columns is None else columns
        figure.legend(
            handles=handles,
            loc="outside upper left",
            ncols=count,
            columnspacing=1.2,
            handlelength=1.3,
            fontsize=7.8,
        )


def add_line_legend(axes: Axes) -> None:
    """Add a legend for the solid lines (mean over nodes) and the dashed lines (averaged model).

    The legend goes into the emptiest part of the axes.
    """
    lines: Any = (("-", "mean over nodes (node_avg)"), ((0, (4, 2)), "averaged model (avg_model)"))
    with mpl.rc_context(_RC):
        handles = [
            Line2D([], [], color=GRAY, linestyle=linestyle, linewidth=1.3, label=label)
            for linestyle, label in lines
        ]
        legend = axes.legend(handles=handles, loc="best", fontsize=7.5, handlelength=2.6)
        legend.set_frame_on(True)
        legend.get_frame().set(facecolor="white", edgecolor="none", alpha=0.8)


def encode_figure(figure: Figure, kind: Format) -> bytes:
    """Return the figure as the bytes of a PNG, PDF or SVG file. The same figure gives the same bytes.

    A label may contain a character that no installed font can draw. An SVG file then stores the labels as
    text, for the browser to draw. A PDF or PNG file gets a footnote about the missing font.
    """
    metadata = {"png": {"Software": None}, "pdf": {"CreationDate": None}, "svg": {"Date": None}}[kind]
    buffer, lacks_glyphs = io.BytesIO(), not choose_fonts(figure)
    with mpl.rc_context(_RC), warnings.catch_warnings():
        if lacks_glyphs:
            mpl.rcParams["svg.fonttype"] = "none"
            warnings.filterwarnings("ignore", _MISSING_GLYPH_WARNING)
        layout = figure.get_layout_engine()
        if layout is not None:
            # Compute the layout here. Otherwise, savefig would draw everything twice, once only for the
            # layout.
            layout.execute(figure)
            figure.set_layout_engine(None)
        if lacks_glyphs and kind != "svg":
            note = figure.text(0.01, -0.01, _NO_FONT_NOTE, va="top", fontsize=6.5, color=GRAY)
            figure.savefig(buffer, format=kind, dpi=200, metadata=metadata, bbox_inches="tight")
            note.remove()
        else:
            figure.savefig(buffer, format=kind, dpi=200, metadata=metadata)
    return buffer.getvalue()


def iterate_arms(
    run: Run, table: pd.DataFrame, *, ranked: bool = False
) -> Iterator[tuple[str, ArmStyle, pd.DataFrame]]:
    """Yield the name, style and rows of each arm in ``table``.

    The arms have the order of the experiment, or with ``ranked`` the order of the report's table.
    """
    styles = assign_row_styles(run) if ranked else assign_run_styles(run)
    rows_by_arm = RowGroups(table, "arm")
    for arm, style in styles.items():
        if len(rows := rows_by_arm[arm]):
            yield arm, style, rows


def select_drawn_rows(run: Run, table: pd.DataFrame) -> pd.DataFrame:
    """Return the rows for the arms' curves. Unfinished jobs count only if their arm has no finished job."""
    finished_jobs = [(job.arm, job.seed) for job in run.jobs if job.complete]
    is_finished = pd.MultiIndex.from_frame(table[JOB]).isin(finished_jobs)
    has_finished_job = table["arm"].isin(table.loc[is_finished, "arm"].unique())
    return table[is_finished | ~has_finished_job]


def select_complete_rows(table: pd.DataFrame) -> pd.DataFrame:
    """Return a copy of the rows of ``table`` whose statistics were computed over all nodes of their job."""
    return table[table["complete"]].copy()


def metric_scale(run: Run) -> float:
    """Return the factor by which the metric is multiplied for display: 100 for a percentage, or else 1."""
    return 100.0 if run.metric.percent else 1.0


def metric_range(run: Run) -> tuple[float, float]:
    """Return the metric's lowest and highest possible values as plotted, such as 0 and 100 for accuracy."""
    low, high = run.metric.range
    return low * metric_scale(run), high * metric_scale(run)


def evaluation_split(run: Run) -> str:
    """Return the name of the dataset split on which the learning curves are evaluated."""
    splits = select_curve_rows(run.evaluations)["split"]
    return str(splits.iloc[0]) if len(splits) else "test"


def metric_label(run: Run, *, direction: bool = True) -> str:
    """Return the axis label for the run's primary metric.

    If ``direction`` is true and lower values are better, the label says so.
    """
    direction_note = " (lower is better)" if direction and run.metric.higher_is_better is False else ""
    return (
        f"{evaluation_split(run)} "
        f"{escape_mathtext(run.metric.title)}{' (%)' if run.metric.percent else direction_note}"
    )
