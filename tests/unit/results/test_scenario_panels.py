"""Figures with a panel per scenario, and the setup of each scenario."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import combinations, pairwise, product

import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.figure import Figure

from decentral.results.notebook import Results
from decentral.results.plots.figures import explain_panels, plots
from decentral.results.reading.run_data import Metric
from decentral.results.reporting.report import render_report
from decentral.results.reporting.setup_facts import build_scenario_table, list_facts
from decentral.results.reporting.setup_tables import build_emulation_table
from tests.support.hand_made_runs import list_texts
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

pytestmark = pytest.mark.slow
KEY = "network.stragglers"
FINAL = 100 * (1 - np.exp(-3))
"""The last accuracy in percent of a synthetic arm with the level 1."""


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


def write_sweep(folder, sweep, describe=lambda arm, *values: {}, arms="AB", **options):
    """Return a sweep whose variants have names such as "A 0". ``describe`` returns a variant's fields."""
    variants, specs = {}, []
    for arm, (number, values) in product(arms, enumerate(product(*sweep.values()))):
        variants[f"{arm} {number}"] = {"arm": arm, "values": dict(zip(sweep, values, strict=True))}
        specs.append(SyntheticArm(name=f"{arm} {number}", **describe(arm, *values)))
    SyntheticRun(arms=tuple(specs), seeds=(1,), **options).write(folder)
    path = folder / "resolved.json"
    resolved = json.loads(path.read_text(encoding="utf-8")) | {"sweep": sweep, "variants": variants}
    path.write_text(json.dumps(resolved), encoding="utf-8")
    return Results(folder)


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    def describe(arm, stragglers):
        level = {"A": 0.8, "B": 0.6}[arm] - stragglers / 80
        return {"level": level, "period_s": 0.25 + stragglers / 32, "asynchronous": True}

    return write_sweep(tmp_path_factory.mktemp("two"), {KEY: [0, 8]}, describe, network=True)


def list_levels(figure):
    """Return the level at which each labeled curve ends, by panel."""
    return [
        {
            line.get_label(): round(line.get_ydata()[-1] / FINAL, 3)
            for line in axes.get_legend_handles_labels()[0]
        }
        for axes in figure.axes
    ]


def list_legend(figure):
    (legend,) = figure.legends
    return [text.get_text() for text in legend.get_texts()]


def check_panels(figure):
    first, second = figure.axes
    assert [first.get_title(), second.get_title()] == ["stragglers = 0", "stragglers = 8"]
    assert first.get_shared_x_axes().joined(first, second)
    assert first.get_shared_y_axes().joined(first, second)
    assert list_legend(figure) == ["A", "B"]
    legend = [(line.get_color(), line.get_marker()) for line in figure.legends[0].get_lines()]
    for axes in figure.axes:
        marked = [line for line in axes.lines if line.get_marker() != "None"]
        assert [(line.get_color(), line.get_marker()) for line in marked] == legend


def test_all_curves_of_the_report_have_a_panel_per_scenario(two):
    draw = {plot.name: plot.draw for plot in plots(two.logs)}
    names = [name for name in draw if name.endswith("_rounds")]
    assert len(names) == 6
    for name in (*names, "score_time", "score_bytes", "time_to_each_target"):
        check_panels(draw[name](two.logs))


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("over", "width"), [("bytes", "column"), ("time", "default"), ("rounds", "column")])
def test_plot_draws_each_curve_in_its_scenario(two, over, width):
    axes = two.plot(over=over, width=width)
    check_panels(axes.figure)
    assert axes is axes.figure.axes[0]
    assert list_levels(axes.figure) == [{"A": 0.8, "B": 0.6}, {"A": 0.7, "B": 0.5}]
    assert axes.get_ylim()[1] > 0.8 * FINAL


def test_own_axes_and_a_single_scenario_get_no_panels(two):
    assert len(two.plot(axes=Figure().subplots()).lines) == 4
    assert list_levels(two.view(scenario={KEY: 8}).plot().figure) == [{"A": 0.7, "B": 0.5}]


def test_each_arm_has_its_best_hyperparameters_unless_it_is_alone(tmp_path):
    levels = {(0, 1): 0.5, (0, 2): 0.7, (8, 1): 0.4, (8, 2): 0.3}

    def describe(arm, *values):
        return {"level": levels[values] if arm == "A" else 1 - levels[values]}

    results = write_sweep(tmp_path, {KEY: [0, 8], "train.lr": [1, 2]}, describe)
    figure = results.plot().figure
    assert list_levels(figure) == [{"A": 0.7, "B": 0.5}, {"A": 0.4, "B": 0.7}]
    assert "best hyperparameters" in figure.legends[0].get_title().get_text()
    assert "optimistic" in explain_panels(results.logs)
    alone = results.view(arms="A").plot().figure
    assert list_levels(alone) == [{"lr = 1": 0.5, "lr = 2": 0.7}, {"lr = 1": 0.4, "lr = 2": 0.3}]


def test_panels_name_the_arms_without_results(tmp_path):
    def describe(arm, stragglers):
        return {"diverged": (0,) * ((arm, stragglers) == ("B", 1))}

    absent = (("A 0", 1), ("A 3", 1), ("B 3", 1))
    options = {"absent": absent, "stop": {("A 2", 1): 6}, "state": "failed", "cause": "a bug"}
    results = write_sweep(tmp_path, {KEY: [0, 1, 2, 3]}, describe, **options)
    figure = results.plot().figure
    notes = [axes.get_title().partition("\n")[2] for axes in figure.axes]
    assert notes == ["(unfinished: A)", "(not finite: B)", "(failed: A)", "(unfinished)"]
    assert list_legend(figure) == ["A", "B"]
    assert figure.axes[0].lines[0].get_color() == figure.legends[0].get_lines()[1].get_color()
    assert build_scenario_table(results.logs).headings == [KEY]


def test_each_metric_has_its_own_axis_and_its_own_best_values(tmp_path):
    sweep = {"data.name": ["digits", "movielens"], "train.lr": [1, 2]}
    run = write_sweep(tmp_path, sweep, lambda arm, data, lr: {"level": lr / 4}).logs
    assert {job.metric for job in run.jobs} == {Metric("acc", True)}
    jobs = [replace(job, metric=Metric("rmse", False)) if job.arm[-1] in "23" else job for job in run.jobs]
    figure = Results(replace(run, jobs=tuple(jobs), metric=Metric("acc / rmse", None))).plot().figure
    first, second = figure.axes
    assert [first.get_title(), second.get_title()] == [
        "data = digits\n(accuracy)",
        "data = movielens\n(RMSE)",
    ]
    assert not first.get_shared_y_axes().joined(first, second)
    ends = [axes.lines[0].get_ydata()[-1] for axes in figure.axes]
    assert ends == pytest.approx([0.5 * FINAL / 100, 0.25 * FINAL / 100])


def test_short_scenarios_get_a_logarithmic_axis_and_their_own_shading(tmp_path):
    timeline = [{"from_s": 2, "until_s": 3, "rate_factor": 0.5}]

    def describe(arm, limit_s):
        return {"period_s": limit_s / 20, "settings": {"timeline": timeline * (limit_s == 5)}}

    run = write_sweep(tmp_path, {"run.time_limit_s": [5, 500]}, describe).logs
    (plot,) = [plot for plot in plots(run) if plot.name == "score_time"]
    panels = plot.draw(run).axes
    assert [(axes.get_xscale(), len(axes.patches)) for axes in panels] == [("log", 1), ("log", 0)]
    assert "Yellow shading" in plot.caption


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "sweep",
    [
        {"compute.slow_factor": [1, 2, 4], "network.straggler_factor": [1, 3, 10]},
        {"network.path": [f"traces/of/a/long/campaign/{name}/$uplinks$/in/2024.csv" for name in "abc"]},
    ],
)
def test_no_text_overlaps_at_the_width_of_a_column(tmp_path, sweep):
    figure = write_sweep(tmp_path, sweep, lambda *_: {"period_s": 1000}).plot(width="column").figure
    figure.draw_without_rendering()
    assert figure.get_figwidth() == 3.15
    assert figure.get_figheight() < 5
    titles = [axes.title for axes in figure.axes]
    assert len({title.get_text() for title in titles}) == len(list(product(*sweep.values())))
    assert {title.get_fontsize() for title in titles} == {8}
    boxes = [artist.get_window_extent() for artist in (*titles, *figure.legends, *figure.texts)]
    assert not any(first.overlaps(second) for first, second in combinations(boxes, 2))
    assert all(box.x0 >= 0 and box.x1 <= figure.bbox.x1 for box in boxes)
    last = figure.axes[-1]
    ticks = [tick for tick in last.get_xticklabels() if 0 <= tick.get_position()[0] <= last.get_xlim()[1]]
    assert len(ticks) > 1
    assert all(left.get_window_extent().x1 < right.get_window_extent().x0 for left, right in pairwise(ticks))


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("count", "curves"), [(12, {"score_time", "score_bytes"}), (13, set())])
def test_large_reports_keep_the_main_curves_or_say_how_to_get_them(tmp_path, count, curves):
    run = write_sweep(tmp_path, {KEY: list(range(count))}, nodes=2).logs
    assert {plot.name for plot in plots(run) if plot.name.startswith("score")} == curves
    assert ("--scenario" in explain_panels(run)) == (not curves)


def test_long_titles_are_split_and_keep_the_keys_that_fit(tmp_path):
    sweep = {"nodes": [4, 6], "data.partition": ["iid", {"name": "dirichlet", "alpha": 0.3}]}
    results = write_sweep(tmp_path, sweep, arms="A")
    assert results.plot().figure.axes[1].get_title() == "nodes = 4\npartition = dirichlet, alpha 0.3"
    narrow = results.plot(width="column").figure
    assert narrow.axes[1].get_title() == "nodes = 4\ndirichlet, alpha 0.3"
    assert narrow.legends[0].get_title().get_text() == "Panels: partition"


def test_the_setup_gives_the_values_of_each_scenario(two):
    table = build_scenario_table(two.logs)
    assert table.headings == [KEY, "compute"]
    assert list_texts(table) == [["0", "0.25 s per local round"], ["8", "0.5 s per local round"]]
    facts = dict(list_facts(two.logs))
    assert (facts["arms"], facts["scenarios"], facts["network"]) == ("2", "2", "star")
    assert "compute" not in facts
    assert build_emulation_table(two.logs)[0] == ["setting", "stragglers = 0", "stragglers = 8"]
    page = render_report(two.logs, [])
    assert "Setup of each scenario" in page
    assert "differs between arms" not in page


def test_the_setup_names_the_scenario_in_which_arms_differ(tmp_path):
    def describe(arm, stragglers):
        return {"period_s": 0.5 if (arm, stragglers) == ("B", 8) else 0.25}

    run = write_sweep(tmp_path, {KEY: [0, 8]}, describe).logs
    assert list_texts(build_scenario_table(run)) == [
        ["0", "0.25 s per local round"],
        ["8", "differs between arms"],
    ]
    assert build_emulation_table(run)[0] == ["setting", "stragglers = 0", "A 1", "B 1"]
