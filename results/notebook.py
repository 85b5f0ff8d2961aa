"""Read the results of a run in a notebook or script, as data frames and plots."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from html import escape
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias, cast, get_args
from urllib.parse import quote

import numpy as np
import numpy.typing as npt
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.text import Text

from decentral.errors import ConfigError, format_problem
from decentral.files.atomic_write import write_atomically
from decentral.files.names import list_files
from decentral.results.analysis import metrics
from decentral.results.analysis.compare import (
    CURVE_STATISTICS,
    TARGET_ESTIMATES,
    TARGETS,
    compare_arms,
    swept_values,
)
from decentral.results.analysis.counted_nodes import mark_counted_rows
from decentral.results.analysis.fairness import list_reasons, list_warnings
from decentral.results.analysis.local_evaluation import describe_local_evaluation
from decentral.results.analysis.own_evaluation import describe_own_evaluation
from decentral.results.analysis.quantities import time_label
from decentral.results.analysis.recorded import list_field_columns
from decentral.results.analysis.scenario_curves import list_scenarios
from decentral.results.analysis.servers import describe_server_model
from decentral.results.analysis.view import View
from decentral.results.plots.curves import Curves, select_curves, select_traffic_curves
from decentral.results.plots.labels import choose_fonts
from decentral.results.plots.scenario_grid import ScenarioGrid
from decentral.results.plots.style import (
    COLUMN_INCHES,
    ArmStyle,
    Format,
    PaperFigure,
    add_column_legend,
    avoid_used_color,
    draw_curve,
    encode_figure,
    fit_y,
    ignore_user_settings,
    iterate_arms,
    new_column_axes,
    select_drawn_rows,
    shade_offline_periods,
    use_style,
    widen_flat_y,
)
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import DAMAGED, Run
from decentral.results.reporting.paper_table import ErrorKind, TableFormat, format_paper_table
from decentral.results.reporting.result_figure import select_result
from decentral.results.reporting.result_names import find_main_result
from decentral.results.reporting.tables import build_terminal_table, list_result_columns
from decentral.training.interfaces import FinalModel

Over: TypeAlias = Literal["time", "rounds", "bytes"]
Width: TypeAlias = Literal["default", "column"]
_MB = 1e6


class _XAxis(NamedTuple):
    """The ``column`` on the x axis, the column ``point`` by which seeds are averaged, and the ``label``."""

    column: str
    point: str
    label: str


def _add_x_axis(run: Run, table: pd.DataFrame, over: str) -> _XAxis:
    """Return the x axis for curves over time, rounds or bytes, and add its column to ``table`` if needed."""
    if over == "time":
        return _XAxis("time_s", "time_s", time_label(run))
    if over == "rounds":
        return _XAxis("round", "round", "local rounds")
    table["sent_mb"] = table["total_bytes"] / _MB
    return _XAxis("sent_mb", "point", "sent (MB/node)")


class Results:
    """The results of a run: metrics per node, a summary per arm, plots and the final models.

    Args:
        folder: the run folder, or a run that has been read already.

    Attributes:
        folder: the run folder.
        logs: the contents of the run's logs as data frames, such as ``logs.rounds``, ``logs.evaluations``
            and ``logs.network.links``.

    Raises:
        ConfigError: ``folder`` is not a run folder.
    """

    def __init__(self, folder: Path | Run) -> None:
        self.logs = folder if isinstance(folder, Run) else read_run(folder)
        self.folder = self.logs.folder

    def __repr__(self) -> str:
        table = self._terminal_table().to_string(index=False)
        return f"{self.folder}\n{table}\n{self._describe_caveats()}".rstrip("\n")

    def _repr_html_(self) -> str:
        # Without these classes, Jupyter typesets a name between dollar signs as a formula.
        classes = "tex2jax_ignore mathjax_ignore"
        table = str(self._terminal_table().to_html(index=False, classes=classes))
        note = self._describe_caveats()
        return f'{table}\n<p class="{classes}">{escape(note)}</p>' if note else table

    def _describe_caveats(self) -> str:
        describers = (
            describe_local_evaluation,
            describe_own_evaluation,
            describe_server_model,
        )
        notes = [describe(self.logs) for describe in describers]
        return " ".join([*list_reasons(self.logs), *filter(None, notes), *list_warnings(self.logs)])

    def _terminal_table(self) -> pd.DataFrame:
        """Return the table that ``decentral run`` prints, as a data frame."""
        header, rows = build_terminal_table(self.logs)
        return pd.DataFrame(rows, columns=header)

    @property
    def settings(self) -> Mapping[str, Mapping[str, Any]]:
        """The settings of each arm, by the arm's name. Default values are included."""
        return self.logs.settings

    @property
    def scores(self) -> pd.DataFrame:
        """A data frame with one row for each node and evaluation.

        In emulated time, all nodes are evaluated at the same times. The last rows of a job have its final
        evaluation, unless that uses more test samples than the others.

        Returns:
            A data frame with these columns:

            * ``arm``, ``seed`` and ``node``.
            * ``round``: the number of local rounds that the node had finished.
            * ``time_s``: the time of the evaluation, in seconds since the start of the job.
            * One column for each metric, and ``loss``. ``accuracy`` is a fraction between 0 and 1.
            * ``sent_bytes``: the payload that the node had sent by the end of that round.
            * In a sweep, one column for each swept key, such as ``train.lr``.
            * ``counted``: false if the node has not joined yet or has left for good.
        """
        rows = metrics.append_last_round(self.logs, metrics.select_aligned_rows(self.logs))
        rows = rows.sort_values(["arm", "seed", "node", "time_s"], kind="stable")
        keys = rows[["arm", "seed", "node"]].assign(round=rows["finished"], time_s=rows["time_s"])
        scores = {name: rows[column] for name, column in metrics.find_metric_columns(self.logs).items()}
        table = keys.assign(**scores, sent_bytes=rows["total_bytes"], **swept_values(self.logs, rows["arm"]))
        table["counted"] = mark_counted_rows(self.logs, rows, ["arm", "seed", "time_s"])
        return table.reset_index(drop=True)

    @property
    def summary(self) -> pd.DataFrame:
        """A data frame with the final results of each arm, averaged over seeds and indexed by arm name.

        Fractions lie between 0 and 1, sizes are in bytes, and times are in seconds.

        Returns:
            A data frame with these columns:

            * In a sweep, one column for each swept key, such as ``train.lr``.
            * ``seeds``: the number of seeds that the means include.
            * ``node_avg`` (the primary metric, averaged over nodes), ``avg_model`` (the primary metric of
              the averaged model), the traffic, the duration and the other results in ``summary.csv``.
            * ``<name>_ci`` for each result: the half-width of its 95 % confidence interval (Student's t)
              over seeds. It is NaN with fewer than three seeds.
            * ``target``, which the arm reached between ``below_target_s`` and ``time_to_target``.
              ``time_to_target`` is infinite if the arm never reached the target.
            * ``time_to_target_mid``, ``bytes_to_target_mid`` and ``time_ratio_mid``: the estimates that the
              tables show. The columns that end in ``_low`` and ``_high`` hold their confidence intervals.
        """
        table = compare_arms(self.logs).astype({"arm": str}).set_index("arm")
        fields = list_field_columns(self.logs)
        names = dict.fromkeys((*list_result_columns(self.logs), *CURVE_STATISTICS, *TARGETS, *fields))
        columns = [name for value in names for name in (value, f"{value}_ci") if name in table]
        swept = swept_values(self.logs, table.index)
        table = table.assign(seeds=table["n"], **swept)
        return table[[*swept, "seeds", *columns, "target", *TARGET_ESTIMATES]]

    def view(
        self,
        *,
        arms: str | Sequence[str] = (),
        names: Mapping[str, str] | None = None,
        colors: Mapping[str, Any] | None = None,
        target: float | None = None,
        metric: str | None = None,
        higher_is_better: bool | None = None,
        nodes: Literal["present", "all"] | None = None,
        scenario: Mapping[str, Any] | None = None,
    ) -> Results:
        """Return these results with other options for ``summary``, ``table``, ``plot`` and ``report``.

        Args:
            arms: the arms to show, in this order.
            names: new names, by original name.
            colors: Matplotlib colors, by original name.
            target: another target.
            metric: the metric that ranks the arms.
            higher_is_better: the direction of ``metric``.
            nodes: which nodes count, in place of the key ``evaluate.nodes``.
            scenario: values of swept scenario keys, such as ``{"network.stragglers": 8}``. Only the jobs
                with these values are shown.
        """
        chosen = (arms,) if isinstance(arms, str) else tuple(arms)
        view = View(
            chosen, names or {}, colors or {}, target, metric, higher_is_better, nodes, scenario or {}
        )
        return Results(view.apply(self.logs))

    def report(self) -> Path:
        """Write the report, and return its path."""
        from decentral.results.reporting.report import save_report

        return save_report(self.logs) / "report.html"

    def save_curves(
        self, folder: Path, kind: Format, key: str | None, results: Sequence[str], **options: Any
    ) -> None:
        """Save plots of ``results`` over a swept ``key``, or else the curves. ``options`` go to ``plot``."""
        from matplotlib import pyplot

        plots: list[tuple[str | None, str]] = [(None, over) for over in get_args(Over)]
        if key is not None:
            plots = [(name, key) for name in results or [find_main_result(self.logs)]]
        for score, over in plots:
            name = f"score_{over}" if score is None else quote(f"{score}_over_{over}", safe="")
            with ignore_user_settings():
                figure = cast(PaperFigure, self.plot(score, over, **options).figure)
                write_atomically(folder / f"{name}.{kind}", encode_figure(figure, kind))
            pyplot.close(figure)

    def table(
        self,
        format: TableFormat = "latex",
        columns: str | list[str] | None = None,
        *,
        error: ErrorKind = "ci",
        over: str | None = None,
    ) -> str:
        """Return the main table for a paper, as ``decentral report RUN --table`` prints it.

        The table has means with confidence intervals, significant winners in bold, and a caption.

        Args:
            format: ``"latex"`` or ``"markdown"``.
            columns: the results to show, such as ``["node_avg", "node_std", "time_to_target"]``. The default
                is the columns of the report's main table. ``"chosen"`` adds the tuned values.
            error: ``"sd"`` shows the standard deviation over seeds instead of the confidence interval.
            over: a swept scenario key. The table then has a column for each of its values, and shows each
                arm with its chosen hyperparameters. The default of ``columns`` is then the primary metric.

        Raises:
            ConfigError: ``format`` is not one of the two choices, or the run has no such column or key.
        """
        return format_paper_table(self.logs, format, columns, error, over)

    def plot(
        self,
        score: str | None = None,
        over: str = "time",
        axes: Axes | None = None,
        *,
        width: Width = "default",
        seed_lines: bool = True,
    ) -> Axes:
        """Plot a metric or any other logged quantity, with one curve for each arm.

        A curve is the mean over nodes and seeds. Its band is the 95 % confidence interval over seeds.
        A new figure has a panel for each scenario. Over a swept key, each point is a final result with that
        interval. In both cases, each arm has its chosen hyperparameters.

        Args:
            score: the quantity to plot. The default is the primary metric. It may be a metric in ``scores``,
                a logged quantity such as ``"consensus"``, ``"avg_model"`` or ``"train_loss"``, or a field of
                ``node.record``. The error for an unknown name lists all choices. Over a swept key, it may be
                any column of ``table``, such as ``"time_to_target"``.
            over: the x axis: ``"time"``, ``"rounds"`` (local rounds), ``"bytes"`` (payload sent per node) or
                a swept key, such as ``"network.stragglers"``.
            axes: the matplotlib axes to draw on. The default is a new pyplot figure, which a notebook shows.
            width: ``"column"`` makes the new figure as wide as one column of a paper, with text of 8 points.
            seed_lines: whether to draw a thin line for each of 2 to 5 seeds.

        Returns:
            The axes, or those of the first panel. ``axes.figure.savefig("name.pdf")`` saves the figure.

        Raises:
            ConfigError: the run did not measure ``score``, ``over`` is unknown, or the run sweeps a
                scenario key besides ``over``. In the last case, select one of its values with ``view``.
        """
        if width not in get_args(Width) or (width == "column" and axes is not None):
            raise ConfigError(format_problem("width", width, "does not apply", 'use "column", without axes'))
        if over in get_args(Over):
            curves = (
                select_traffic_curves(self.logs, score)
                if over == "bytes"
                else select_curves(self.logs, score, by_round=over == "rounds")
            )
            if axes is None and list_scenarios(self.logs):
                return self._plot_scenarios(curves, over, width, seed_lines=seed_lines)
            draw = partial(self._draw_curves, curves=curves, over=over, seed_lines=seed_lines)
        else:
            draw = partial(select_result(self.logs, score, over).draw)
        is_new_figure = axes is None
        if width == "column":
            axes = new_column_axes()
        elif axes is None:
            from matplotlib import pyplot

            _, axes = pyplot.subplots(FigureClass=PaperFigure)
        drawn = draw(axes)
        if width == "column":  # A legend inside such small axes would hide the curves.
            add_column_legend(cast(PaperFigure, axes.figure), drawn)
        else:
            axes.legend(handles=axes.get_legend_handles_labels()[0])
        choose_fonts(axes)
        for text in axes.findobj(Text) if is_new_figure else ():
            text.set_usetex(False)  # The labels are not LaTeX, in which % starts a comment.
        return axes

    def _plot_scenarios(self, curves: Curves, over: str, width: Width, *, seed_lines: bool) -> Axes:
        """Draw ``curves`` in a new figure with a panel for each scenario, and return the first panel."""
        from matplotlib import pyplot

        x_axis = _add_x_axis(self.logs, curves.table, over)
        style = use_style(column=True) if width == "column" else nullcontext()
        with style, pyplot.rc_context({"text.usetex": False}):
            figure = pyplot.figure(FigureClass=PaperFigure, layout="constrained")
            if width == "column":
                figure.set_figwidth(COLUMN_INCHES[0])
            grid = ScenarioGrid(self.logs, figure)
            options: Any = {"at": x_axis.point, "new": curves.fresh_column, "scale": curves.scale}
            grid.draw_curves(curves.table, x_axis.column, curves.column, seed_lines=seed_lines, **options)
            grid.fit_y(curves.limits)
            if over == "time":
                grid.shade(shade_offline_periods)
            grid.finish(x_axis.label, curves.label, integer_x=over == "rounds")
            choose_fonts(figure)
        return figure.axes[0]

    def _draw_curves(self, axes: Axes, curves: Curves, over: str, *, seed_lines: bool) -> list[ArmStyle]:
        """Draw ``curves`` over time, rounds or bytes, and return the styles for the legend."""
        run = self.logs
        table = curves.table
        x, point_column, label = _add_x_axis(run, table, over)
        options: dict[str, Any] = {"at": point_column, "new": curves.fresh_column, "scale": curves.scale}
        has_earlier_curves = bool(axes.lines)
        drawn = []
        for arm, style, rows in iterate_arms(run, select_drawn_rows(run, table)):
            may_change_color = has_earlier_curves and arm not in run.colors
            new_style = avoid_used_color(style, axes) if may_change_color else style
            drawn.append(
                draw_curve(axes, rows, x, curves.column, new_style, seed_lines=seed_lines, **options)
            )
        fit_y(axes, *curves.limits)
        widen_flat_y(axes)
        axes.set(xlabel=label, ylabel=curves.label)
        if over == "time":
            shade_offline_periods(axes, run)
        return drawn

    def models(self, arm: str, seed: int) -> dict[int, npt.NDArray[np.float32]]:
        """Return the final models of one job, as a dictionary from node number to a flat vector.

        If the arm is ranked by its server's model, that model has the number n, after the n nodes.

        Args:
            arm: the name of the arm.
            seed: the seed of the job.

        Raises:
            ConfigError: the job does not exist, did not save its models, or has damaged files.
        """
        folders = {(job.arm, job.seed): job.folder for job in self.logs.jobs}
        if (arm, seed) not in folders:
            advice = f"use one of {', '.join(f'{arm_name!r}, {job_seed}' for arm_name, job_seed in folders)}"
            raise ConfigError(f"models({arm!r}, {seed}): the run has no job with this arm and seed; {advice}")
        for job in self.logs.jobs:
            if (job.arm, job.seed, job.state) == (arm, seed, DAMAGED):
                raise ConfigError(f"{arm} seed {seed} is damaged: {job.cause}")
        files = list_files(self.folder / (folders[arm, seed] or "") / "models", "*.npy")
        if not files:
            raise ConfigError(
                f"{arm} seed {seed} has no saved models: either the job did not finish, or run.save_models "
                "is false; run it again with run.save_models = true"
            )
        models_by_node = {
            int(file.stem): np.load(file, allow_pickle=False).view(FinalModel) for file in files
        }
        for model in models_by_node.values():
            model.settings = self.settings.get(arm, {}).get("data", {}).get("settings")
        return models_by_node
