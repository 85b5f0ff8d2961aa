"""Tests for axis limits, per-seed lines, time labels and the display of settings."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from matplotlib.figure import Figure

from decentral.files.run_records import flatten_settings
from decentral.results.analysis.quantities import DASH, clock_name, time_label
from decentral.results.plots import figures
from decentral.results.plots.figures import plots
from decentral.results.plots.style import compute_limits
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.setup_facts import list_facts
from decentral.results.reporting.setup_tables import list_provenance
from tests.support.synthetic_run import SyntheticArm, SyntheticRun


def make_run(tmp_path: Path, seeds: tuple[int, ...], shift: float) -> Run:
    arms = (SyntheticArm(name="a", seed_shift=shift), SyntheticArm(name="b", seed_shift=shift, level=0.6))
    return read_run(SyntheticRun(arms=arms, seeds=seeds).write(tmp_path / "run"))


def captions(run: Run) -> dict[str, str]:
    return {plot.name: plot.caption for plot in plots(run) if plot.draw(run)}


def seed_lines(figure: Figure) -> list[np.ndarray]:
    return [line.get_xydata() for line in figure.axes[0].get_lines() if line.get_linewidth() < 1]


def band_values(figure: Figure) -> np.ndarray:
    paths = [path for band in figure.axes[0].collections for path in band.get_paths()]
    points = np.concatenate([np.asarray(path.vertices)[:, 1] for path in paths])
    return points[np.isfinite(points)]


@pytest.mark.slow
def test_axis_limits_follow_the_values_not_wide_confidence_bands(tmp_path: Path) -> None:
    run = make_run(tmp_path, (1, 2, 3), 0.1)
    for draw in (
        figures.plot_metric_over_rounds,
        figures.plot_metric_over_time,
        figures.plot_metric_over_bytes,
    ):
        figure = draw(run)
        assert figure is not None
        figure.draw_without_rendering()
        values = np.concatenate([np.asarray(line.get_ydata()) for line in figure.axes[0].get_lines()])
        bottom, top = figure.axes[0].get_ylim()
        # The confidence band spans about -15 to 100 %, which is much wider than the values.
        assert band_values(figure).min() < -10
        assert band_values(figure).max() > values.max() + 10
        assert 0 <= bottom <= values.min() + 1e-9
        assert values.max() <= top <= 100
        assert top - bottom <= 1.1001 * np.ptp(values)


@pytest.mark.parametrize(
    ("values", "lowest", "highest", "log", "expected"),
    [
        ([20.0, 60.0], 0.0, 100.0, False, (18.0, 62.0)),
        ([1.0, 99.0], 0.0, 100.0, False, (0.0, 100.0)),
        ([-1.0, 9.0], 0.0, 9.5, False, (-1.5, 9.5)),
        ([5.0, 5.0], 0.0, 100.0, False, (4.75, 5.25)),
        ([0.0, 0.0], 0.0, 100.0, False, (0.0, 0.05)),
        ([-1e-16, 100.00000000000001], 0.0, 100.0, False, (0.0, 100.0)),
        ([1.0, 1e20], 0.0, np.inf, True, (0.1, 1e21)),
    ],
)
def test_limits_add_a_margin_within_the_valid_range(
    values: list[float], lowest: float, highest: float, log: bool, expected: tuple[float, float]
) -> None:
    assert compute_limits(np.array(values), lowest, highest, log=log) == pytest.approx(expected)


@pytest.mark.slow
def test_axis_labels_are_not_clipped_by_long_arm_names(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a name that goes on and on for ever"),)
    run = read_run(SyntheticRun(arms=arms, seeds=(1,), network=True, slow=2).write(tmp_path / "run"))
    for draw in (
        figures.plot_message_outcomes,
        figures.plot_utilization,
        figures.plot_final_distribution,
    ):
        figure = draw(run)
        assert figure is not None
        figure.draw_without_rendering()
        label = figure.axes[0].xaxis.label.get_window_extent()
        assert 0 <= label.x0 < label.x1 <= figure.bbox.x1


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("seed_count", [1, 2, 5, 6])
def test_two_to_five_seeds_are_drawn_individually(tmp_path: Path, seed_count: int) -> None:
    run = make_run(tmp_path, tuple(range(1, seed_count + 1)), 0.01)
    figure = figures.plot_metric_over_rounds(run)
    assert figure is not None
    lines = seed_lines(figure)
    assert ("Thin lines" in figures.explain_curves(run)) == (seed_count in (2, 5))
    if seed_count in (1, 6):
        assert lines == []
        return
    assert len(lines) == 2 * seed_count
    rounds = np.array([0, 5, 10, 15, 20])
    expected = 100 * (0.7 * (1 - np.exp(-3 * rounds / 20)) + 0.01)
    np.testing.assert_allclose(lines[1], np.column_stack([rounds, expected]))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("clock", "label"),
    [
        ("wall", "time (wall clock, s)"),
        ("virtual (inline)", "emulated time (s)"),
        (None, "time (s)"),
    ],
)
def test_time_label_follows_the_clock_in_the_manifest(tmp_path: Path, clock: str | None, label: str) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    manifest = json.loads((folder / "manifest.json").read_text())
    (folder / "manifest.json").write_text(json.dumps({**manifest, "clock": clock}))
    run = read_run(folder)
    assert (clock_name(run), time_label(run)) == (clock or "", label)
    figure = figures.plot_metric_over_time(run)
    assert figure is not None
    assert figure.axes[0].get_xlabel() == label
    assert dict(list_facts(run))["clock"] == dict(list_provenance(run))["clock"] == (clock or DASH)


def test_settings_are_flattened_to_experiment_keys() -> None:
    settings = {
        "algorithm": {"name": "mosaic", "settings": {}},
        "data": {"name": "digits", "partition": {"name": "dirichlet", "settings": {"alpha": 0.1}}},
        "evaluate": {"samples": None, "split": "test"},
    }
    assert flatten_settings(settings) == {
        "algorithm.name": "mosaic",
        "data.name": "digits",
        "data.partition.name": "dirichlet",
        "data.partition.alpha": 0.1,
        "evaluate.samples": None,
        "evaluate.split": "test",
    }


def test_each_distinct_placement_is_listed_once(tmp_path: Path) -> None:
    run = read_run(SyntheticRun(seeds=(1,)).write(tmp_path / "run"))
    jobs = [
        {"placement": {"h1": "0-1", "h2": "2"}},
        {"placement": {"h1": "0-1", "h2": "2"}},
        {"placement": {"h1": "0", "h2": "1-2", "h3": ""}},
        {"placement": {"localhost": "0-2"}},
        {"placement": None},
    ]
    placements = [
        text for key, text in list_provenance(replace(run, manifest={"jobs": jobs})) if key == "placement"
    ]
    assert placements == ["h1: nodes 0-1; h2: nodes 2", "h1: nodes 0; h2: nodes 1-2; h3: nodes none"]
