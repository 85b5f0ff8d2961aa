"""Tests that the built-in experiments from papers run and produce the figures they are meant for."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.experiment.document import built_in_experiments, read_experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.plan.compose import compose_job
from decentral.results.figures import plots
from decentral.results.metrics import aggregate_by_time
from decentral.results.read import read_run
from decentral.results.sweeps import build_panels, build_sweep_section, find_sweep_run, list_trials
from tests.support.tiers import mark_exhaustive

FIGURES = {
    "divshare/table1": [],
    "divshare/fig3": ["timeline"],
    **{
        f"divshare/{name}": ["score_time"]
        for name in ("fig1", "fig4", "fig7", "baselines_digits", "queue_digits", "authors_network")
    },
    **{f"divshare/{name}_movielens": ["score_time"] for name in ("fig4", "fig7")},
    **{
        f"divshare/{name}": ["sweep", "sweep_time"]
        for name in (
            "fig5",
            "fig6a",
            "fig6a_digits",
            "fig6b",
            "fig6b_digits",
            "fig6d",
            "fig8",
            "receivers",
            "appendix_e_digits",
            "authors_network_digits",
        )
    },
    "mosaic/fig3": ["consensus_rounds"],
    **{f"mosaic/fig{number}": ["score_rounds"] for number in (4, 8, 9, 11)},
    "mosaic/fig8_non_iid": ["score_rounds"],
    **{f"mosaic/fig{number}": ["consensus_rounds", "spread_rounds"] for number in (5, 10, 12, 13)},
    **{f"mosaic/{name}": ["score_rounds"] for name in ("fig4_movielens", "fig8_digits")},
    **{
        f"mosaic/{name}": ["sweep_tops", "sweep_agreement"]
        for name in ("fig6", "fig7", "fig6_movielens", "fig6_digits")
    },
}
"""For each experiment, the report figures that correspond to the paper's figure."""
PAPER_EXPERIMENTS = [name for name in built_in_experiments() if name.startswith(("divshare/", "mosaic/"))]
IN_CI = ("divshare/fig3", "divshare/fig6a_digits", "mosaic/fig5")


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(PAPER_EXPERIMENTS, except_for=IN_CI, one_in=2))
def test_paper_experiment_produces_its_figures(name: str, tmp_path: Path) -> None:
    """Run two rounds of six steps on a small task, with the first two values of every swept key."""
    small = read_experiment(Path(name), small=True)
    overrides: dict[str, Any] = {
        f"sweep.{json.dumps(line)}": values[:2] for line, values in small.sweep.items()
    }
    if small.arms[0].train.mode == "sgd":
        overrides |= {"nodes": 32, "train.local_steps": 6, "run.max_rounds": 2, "run.test_after": 1}
        # Non-IID partitions need class labels.
        if any(line.startswith("data.partition") for line in small.sweep):
            overrides |= {"data.name": "digits", "target": 0.001}
        else:
            overrides |= {"data.name": "quadratic", "data.d": 64, "data.partition": "iid", "target": 1000.0}
            overrides |= {"evaluate.scope": "global"}
    args = [word for key, value in overrides.items() for word in ("--set", f"{key}={json.dumps(value)}")]
    command = ["run", name, "--scale", "small", "--seeds", "1", "--out", str(tmp_path)]
    result = CliRunner().invoke(app, [*command, "--executor", "inline", "--no-report", *args])
    assert result.exit_code == 0, result.output
    run = read_run(next(tmp_path.iterdir()))
    assert run.complete
    draw_functions = {plot.name: plot.draw for plot in plots(run)}
    assert all(draw_functions[figure](run) is not None for figure in FIGURES[name])
    if name == "mosaic/fig3":  # The paper plots the squared distance.
        shown = draw_functions["consensus_rounds"](run)
        assert shown is not None
        assert shown.axes[0].get_ylabel() == "squared consensus distance"
    if name.startswith("divshare/fig6a"):  # The paper's figure shows this ratio.
        sweep_section = build_sweep_section(run)
        assert sweep_section is not None
        assert sweep_section.slower is not None
        assert {row[0].text for row in sweep_section.slower[1].rows} == {"Omega = 1"}
    if "target" not in overrides:
        return
    curves = aggregate_by_time(run).groupby("arm", observed=True)["node_avg"]
    if "compute.slow_factor" not in small.sweep:  # Slow nodes would finish later than the others.
        assert list(curves.count()) == [3] * len(run.arms)
    if find_sweep_run(run) is run:
        assert all(np.isfinite([trial.mean, *trial.times]).all() for trial in list_trials(run))
        assert {arm for panel in build_panels(run) for arm in panel.lines} == {*run.arms}


# Churn needs an external trace.
@pytest.mark.parametrize("name", [name for name in built_in_experiments() if name != "churn"])
def test_no_round_starts_just_before_the_time_limit(name: str) -> None:
    """A time limit that was meant for N rounds but rounded up would let one more round start."""
    for small in (False, True):
        try:
            arms = expand_draft(read_experiment(Path(name), small=small)).arms
        except ConfigError:  # The experiment has no [small] table.
            continue
        for arm in {arm.algorithm.name: arm for arm in arms if arm.run.time_limit_s is not None}.values():
            job = compose_job(arm, 1)
            assert arm.run.time_limit_s is not None
            last_round_fraction = 1e9 * arm.run.time_limit_s / job.world.compute.nominal_ns - (
                job.round_bound - 1
            )
            assert last_round_fraction > 0.1, (
                f"{name}, small = {small}: round {job.round_bound} has {last_round_fraction:.3f} of its time"
            )


@pytest.mark.parametrize("name", built_in_experiments())
def test_the_first_comment_gives_the_cost_and_the_right_number_of_jobs(name: str) -> None:
    comment = built_in_experiments()[name].read_text(encoding="utf-8").partition("\n\n")[0]
    assert "# Cost: " in comment
    for pattern, small in ((r"CPU time for (\d+) jobs", False), (r"small, .* for (\d+) jobs", True)):
        if found := re.search(pattern, comment):
            experiment = expand_draft(read_experiment(Path(name), small=small))
            if experiment.tune is None:  # Tuning adds jobs.
                assert int(found[1]) == len(experiment.arms) * len(experiment.seeds)


def test_table_1_has_the_settings_of_the_paper() -> None:
    """The expected values are from section 10.1 of algorithms.md."""
    arms = read_experiment(Path("divshare/table1")).arms
    found = [(arm.train.lr, arm.train.batch, arm.train.local_steps, arm.run.max_rounds) for arm in arms]
    assert found == [(0.05, 8, 128, 350), (0.05, 2, 400, 650)]


def test_both_ad_psgd_variants_are_included() -> None:
    """One AD-PSGD arm exchanges once per local round, as in section 5.1 of the DivShare paper.

    The other arm uses the setting that is best for AD-PSGD.
    """
    for name in ("fig1", "fig4", "fig4_movielens", "fig6d", "fig7", "fig7_movielens"):
        algorithms = [arm.algorithm for arm in read_experiment(Path(f"divshare/{name}")).arms]
        exchanges = [each.settings["exchanges"] for each in algorithms if each.name == "adpsgd"]
        assert len(exchanges) == 2
        assert min(exchanges) == 1


@pytest.mark.parametrize("name", [name for name in built_in_experiments() if name.startswith("mosaic/")])
def test_mosaic_uses_independent_initial_models(name: str) -> None:
    """The initial models are independent, as in section 2.1."""
    assert {arm.run.init for arm in read_experiment(Path(name)).arms} == {"independent"}
