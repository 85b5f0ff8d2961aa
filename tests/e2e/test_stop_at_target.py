"""A sweep with ``run.stop_at_target`` gives the same times to the target, and compares nothing else."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.plan.study import Study, load_study_file
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.runs.reuse import assign_identities
from decentral.results.analysis import sweeps
from decentral.results.analysis.compare import STOPPED, build_summary, compare_pairs
from decentral.results.analysis.target_times import time_to_target, traffic_to_target
from decentral.results.plots import figures
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting import sweep_tables
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.paper_table import format_paper_table
from decentral.results.reporting.report import render_report

TARGET = 2.5
EXPERIMENT = f"""
name = "stop"
nodes = 4
seeds = [1, 2, 3]
target = {TARGET}
algorithm = "dpsgd"
topology = "ring"
data = {{ name = "quadratic" }}
train = {{ batch = 2, local_steps = 2 }}
run = {{ max_rounds = 24, test_after = 1, stop_at_target = true }}
sweep."train.lr" = [0.001, 0.1, 0.2]
"""


def load(folder: Path, *overrides: str, text: str = EXPERIMENT, **options: Any) -> Study:
    (folder / "stop.toml").write_text(text, encoding="utf-8")
    return load_study_file(folder / "stop.toml", overrides, **options)


@pytest.mark.parametrize(
    ("overrides", "text", "cause"),
    [
        ((), EXPERIMENT.replace(f"target = {TARGET}\n", ""), "the experiment has no target"),
        (('run.clock="wall"',), EXPERIMENT, "only in emulated time"),
        (('network="real"',), EXPERIMENT, "only in emulated time"),
        (('train.mode="none"',), EXPERIMENT, "nothing is trained"),
    ],
    ids=["no target", "real time", "real network", "no training"],
)
def test_impossible_stop_is_refused(
    overrides: tuple[str, ...], text: str, cause: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=f"run.stop_at_target = true: .*{cause}"):
        load(tmp_path, *overrides, text=text)


def test_predictions_and_tuning_jobs_run_to_their_end(tmp_path: Path) -> None:
    assert {job.world.stop_target for job in load(tmp_path, trained=False).jobs} == {None}
    study = load(tmp_path, "data.validation=0.1", "tune.criterion=final_metric")
    assert study.tuning is not None
    assert {job.world.stop_target for job in study.tuning.jobs} == {None}
    best = study.with_best_variants({"dpsgd": study.jobs[0].arm.name})
    assert {job.world.stop_target for job in best.jobs} == {TARGET}


def test_tuning_jobs_stop_if_the_time_to_the_target_decides(tmp_path: Path) -> None:
    overrides = ("data.validation=0.1", "run.stop_at_target=false", "tune.criterion=time_to_target")
    study = load(tmp_path, *overrides)
    assert {job.world.stop_target for job in study.tuning.jobs} == {TARGET}
    assert {job.world.stop_target for job in study.jobs} == {None}


def test_target_affects_the_reuse_of_only_those_jobs_that_stop(tmp_path: Path) -> None:
    def identify(target: float, stop: str) -> str | None:
        spec = load(tmp_path, f"target={target}", f"run.stop_at_target={stop}").jobs[0]
        return assign_identities([Job(spec, JobFolder(tmp_path))], {"here": {"cpu": "any"}})[0].identity

    assert identify(2.0, "false") == identify(3.0, "false")
    assert identify(2.0, "true") == identify(2.0, "true")
    assert len({identify(2.0, "false"), identify(2.0, "true"), identify(3.0, "true")}) == 3


def test_time_estimate_assumes_that_the_remaining_jobs_run_all_rounds() -> None:
    now_s = 0.0
    progress = Progress(now=lambda: now_s)
    progress.jobs_may_stop = True
    progress.announce_jobs([("a", 1), ("a", 2)], 1, 100)
    progress.job_started("a", 1, 1, 100)
    progress.progress(0, 25, None)
    now_s = 10.0
    progress.job_ended("a", 1, "done", "")
    assert progress.format_remaining() == "at most about 0:00:40 left"


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> tuple[Run, Run]:
    """Return the sweep without and with stopping."""
    folder = tmp_path_factory.mktemp("stop")
    (folder / "stop.toml").write_text(EXPERIMENT, encoding="utf-8")
    full, stopped = (
        dc.run(
            folder / "stop.toml",
            set={"run.stop_at_target": stop},
            out=folder,
            executor="inline",
            report=False,
        ).logs
        for stop in (False, True)
    )
    return full, stopped


@pytest.mark.slow
def test_time_and_traffic_to_the_target_are_the_same(runs: tuple[Run, Run]) -> None:
    full, stopped = (traffic_to_target(run, TARGET) for run in runs)
    pd.testing.assert_frame_equal(stopped, full, check_exact=True)
    assert np.isinf(full["time_s"]).tolist() == [True] * 3 + [False] * 6
    assert [job.stopped_s for job in runs[1].jobs] == [None] * 3 + full["time_s"].tolist()[3:]
    assert len(runs[1].rounds) < 0.8 * len(runs[0].rounds)


@pytest.mark.slow
def test_round_axis_keeps_its_pace_after_a_seed_has_stopped(runs: tuple[Run, Run]) -> None:
    assert len({job.stopped_s for job in runs[1].jobs[3:6]}) > 1
    rows = runs[1].evaluations
    assert rows["round"].tolist() == rows["time_s"].tolist(), "each round takes one second"


@pytest.mark.slow
def test_stopped_jobs_have_no_final_results(runs: tuple[Run, Run]) -> None:
    full, stopped = map(build_summary, runs)
    is_stopped = stopped["arm"] != runs[1].arms[0]
    assert (stopped["basis"] == STOPPED).tolist() == is_stopped.tolist()
    finals = ["node_avg", "avg_model", "node_std", "consensus", "node_avg_best", "node_avg_last10"]
    assert stopped.loc[is_stopped, finals].isna().all(axis=None)
    pd.testing.assert_frame_equal(stopped.loc[~is_stopped, finals], full.loc[~is_stopped, finals])
    assert compare_pairs(runs[1]).empty


def copy_without_checksums(run: Run, folder: Path) -> Path:
    shutil.copytree(run.folder, folder)
    manifest = {**run.manifest, "jobs": [{**job, "checksum": None} for job in run.manifest["jobs"]]}
    (folder / "manifest.json").write_text(json.dumps(manifest), encoding="utf-8")
    return folder


@pytest.mark.slow
def test_arm_has_no_mean_over_the_seeds_that_ran_to_their_end(runs: tuple[Run, Run], tmp_path: Path) -> None:
    folder, job = copy_without_checksums(runs[1], tmp_path / "run"), str(runs[1].jobs[3].folder)
    shutil.copytree(runs[0].folder / job, folder / job, dirs_exist_ok=True)
    summary = build_summary(read_run(folder))
    rows = summary[summary["arm"] == runs[1].arms[1]]
    assert rows["node_avg"].notna().tolist() == [True, False, False, False]
    assert rows.iloc[-1][["row", "n", "basis"]].tolist() == ["arm", 3, STOPPED]


@pytest.mark.slow
def test_stopped_job_never_counts_as_having_missed_a_target(runs: tuple[Run, Run]) -> None:
    times = time_to_target(runs[1], 1e-6)["time_s"]
    assert np.isinf(times[:3]).all()
    assert times[3:].isna().all()


@pytest.mark.slow
def test_sweep_selects_by_time_and_says_which_jobs_were_stopped(runs: tuple[Run, Run]) -> None:
    run = runs[1]
    _, rows, text = summarize_for_terminal(run)
    assert "he time to the target is shortest with train.lr = 0.2 for dpsgd." in text
    note = f"stopped 6 of 9 jobs at the target: {run.arms[1]} (seeds 1, 2, 3); {run.arms[2]} (seeds 1, 2, 3)."
    assert note in text
    mean_s = time_to_target(runs[0], TARGET)[["below_s", "time_s"]][6:].mean(axis=None)
    assert rows[0][1] == "never"
    assert float(rows[0][3].split()[0]) == pytest.approx(mean_s, abs=0.05)
    assert note in render_report(run, [])
    assert "stopped at the target have no final results" in format_paper_table(run, "markdown")
    section = sweep_tables.build_sweep_section(run)
    assert section is not None
    assert "time in seconds" in section.text


@pytest.mark.slow
def test_sweep_names_no_winner_among_equally_fast_values(runs: tuple[Run, Run], tmp_path: Path) -> None:
    folder, jobs = copy_without_checksums(runs[1], tmp_path / "run"), runs[1].jobs
    for slow, fast in zip(jobs[3:6], jobs[6:], strict=True):
        shutil.copytree(folder / str(fast.folder), folder / str(slow.folder), dirs_exist_ok=True)
    run = read_run(folder)
    _, rows, text = summarize_for_terminal(run)
    assert [cell.endswith("*") for cell in rows[0][1:]] == [False, True, True]
    assert "For dpsgd, several values are equally fast to the target" in text
    assert not sweeps.describe_boundary_optima(run)


@pytest.mark.slow
def test_figures_show_no_final_results_and_no_mean_beyond_the_first_stop(runs: tuple[Run, Run]) -> None:
    run = runs[1]
    drawn = {plot.name: plot.draw(run) for plot in figures.plots(run)}
    assert [name for name, figure in drawn.items() if name.startswith("sweep") and figure] == ["sweep_time"]
    assert drawn["score_time"] is not None
    lines = drawn["score_time"].axes[0].lines
    ends_s = [np.max(line.get_xdata()) for line in lines if line.get_zorder() > 2.5]
    assert ends_s == [24.0, *(min(job.stopped_s or 0 for job in run.jobs[i : i + 3]) for i in (3, 6))]
    assert not any(line.get_linestyle() == ":" for line in lines)
