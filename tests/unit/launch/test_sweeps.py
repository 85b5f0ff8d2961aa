"""Tests of sweeps and tuning: the generated arms, the chosen values, and the reuse of earlier jobs."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.experiment.document import read_experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.experiment.tables import merge_tables
from decentral.results.analysis.compare import build_summary
from decentral.results.analysis.quantities import DASH
from decentral.results.analysis.sweeps import Trial, describe_boundary_optima, format_assignment
from decentral.results.notebook import Results
from decentral.results.plots.style import PALETTE, assign_run_styles
from decentral.results.reading.read import read_run
from decentral.results.reading.scenarios import is_scenario
from decentral.results.reporting.headline import build_headline
from decentral.results.reporting.report import render_report
from decentral.results.reporting.sweep_tables import (
    build_sweep_section,
    build_tuning_section,
    format_slowdown,
)
from tests.support.harness import write_and_load_experiment
from tests.support.paths import ROOT

EXPERIMENT = """
name = "tried"
nodes = 4
seeds = [1, 2]
topology = "ring"
[data]
name = "quadratic"
validation = 0.2
[train]
batch = 2
local_steps = 2
[run]
max_rounds = 4
test_after = 2
[sweep]
"train.lr" = [0.001, 0.05]
[[arm]]
name = "Mosaic"
algorithm = "mosaic"
fragments.count = 1
[[arm]]
name = "D-PSGD"
algorithm = "dpsgd"
"""
TUNE = """
[[arm]]
name = "DivShare"
algorithm = { name = "divshare", recipients = 2 }
fragments.count = 1
topology = "none"
[tune]
seeds = [11, 12]
"""
PER_SCENARIO = (
    EXPERIMENT.replace("[sweep]", '[sweep]\n"data.noise" = [0.0, 1000.0]') + "[tune]\nseeds = [11]\n"
)


def run_cli(folder: Path, text: str, *options: str, out: str = "runs") -> tuple[Path, str]:
    """Run the experiment ``text`` to completion and return its run folder and the printed output."""
    (folder / "tried.toml").write_text(text, encoding="utf-8")
    before = {*(folder / out).glob("*")}
    command = ["run", str(folder / "tried.toml"), "--out", str(folder / out), "--executor", "inline"]
    result = CliRunner().invoke(app, [*command, "--no-report", *options])
    assert result.exit_code == 0, result.output
    (run_folder,) = {*(folder / out).glob("*")} - before
    return run_folder, result.output


def read_jobs(run: Path) -> dict[tuple[str, int], Mapping[str, Any]]:
    entries = json.loads((run / "manifest.json").read_text(encoding="utf-8"))["jobs"]
    return {(entry["arm"], entry["seed"]): entry for entry in entries}


def computed_jobs(run: Path) -> set[tuple[str, int]]:
    """Return the arm and seed of every job that was computed rather than reused."""
    return {job for job, entry in read_jobs(run).items() if entry["taken_from"] is None}


def read_models(run: Path) -> dict[str, bytes]:
    """Return the contents of the run's model files by relative path.

    The ``before-*`` folders are skipped. A resume moves the files of a job that it restarts there.
    """
    paths = [path for path in sorted(run.rglob("*.npy")) if "/before-" not in str(path)]
    contents = {str(path.relative_to(run)): path.read_bytes() for path in paths}
    assert contents
    return contents


# Arms


def test_sweep_builds_a_grid_of_the_keys_that_each_arm_uses(tmp_path: Path) -> None:
    text = EXPERIMENT.replace("fragments.count = 1\n", "")
    experiment = write_and_load_experiment(tmp_path, text, "sweep.fragments.count=[2, 4]")
    names = [f"Mosaic lr={lr} count={count}" for lr in (0.001, 0.05) for count in (2, 4)]
    assert [arm.name for arm in experiment.arms] == [*names, "D-PSGD lr=0.001", "D-PSGD lr=0.05"]
    assert [(arm.train.lr, arm.fragments.count) for arm in experiment.arms[1:5]] == [
        *((0.001, 4), (0.05, 2), (0.05, 4), (0.001, 1))
    ]
    assert experiment.variants["D-PSGD lr=0.05"].values == {"train.lr": 0.05}


def test_keys_on_one_line_are_swept_together(tmp_path: Path) -> None:
    text = EXPERIMENT.replace(
        '"train.lr" = [0.001, 0.05]', '"train.lr, train.full_epochs" = [[0.1, 1], [0.2, 3]]'
    )
    experiment = write_and_load_experiment(tmp_path, text)
    trained = [(arm.train.lr, arm.train.full_epochs, arm.train.local_steps) for arm in experiment.arms]
    assert trained == [(0.1, 1, None), (0.2, 3, None)] * 2


def test_equal_mean_times_are_equal_despite_rounding_errors() -> None:
    seeds = np.array([0.56, 0.8, 1.04]), np.array([0.72, 0.72, 0.96])
    assert seeds[0].mean() != seeds[1].mean()
    assert {Trial("arm", "arm", {}, np.zeros(3), times, {}, 3, "").mean_time_s for times in seeds} == {0.8}


def test_a_run_that_is_still_tuning_has_no_report(tmp_path: Path) -> None:
    """Its table would be empty, and would name chosen values although candidates are missing."""
    (tmp_path / "resolved.json").write_text(json.dumps({"arms": [{"name": "A"}], "seeds": [1]}))
    (tmp_path / "tuning").mkdir()
    (tmp_path / "tuning/manifest.json").write_text("{}")
    result = CliRunner().invoke(app, ["report", str(tmp_path)])
    assert result.exit_code == 2
    assert "has no results yet" in " ".join(result.output.split())
    assert not (tmp_path / "report.html").exists()


def test_time_ratio_is_a_geometric_mean_with_a_confidence_interval() -> None:
    """The ratio is the geometric mean over the seeds, so ratios of 1/2 and 2 average to 1."""

    def trial(*times: float, seeds: int = 3) -> Trial:
        return Trial("arm", "arm", {}, np.zeros(len(times)), np.array(times), {}, seeds, "diverged")

    assert format_slowdown(trial(4.0, 2.0, 6.0), trial(2.0, 1.0, 3.0)) == "2.00"
    assert format_slowdown(trial(1.0, 4.0, seeds=2), trial(2.0, 2.0, seeds=2)) == "0.50 to 2.00"
    # The logarithms of 1, 2 and 4 have mean and standard deviation 0.693. The half-width of the confidence
    # interval is 4.303 / sqrt(3) standard deviations.
    assert format_slowdown(trial(1.0, 2.0, 4.0), trial(1.0, 1.0, 1.0)) == "2.00 (0.36 to 11.19)"
    assert format_slowdown(trial(1.0, np.inf, 4.0), trial(1.0, 1.0, 1.0)) == "missed by 1 of 3 seeds"
    assert format_slowdown(trial(1.0, 2.0, 4.0), trial(1.0, np.inf, 1.0)) == "baseline never reached it"
    assert format_slowdown(trial(1.0, 2.0), trial(1.0, 1.0, 1.0)) == DASH  # one seed is missing


def test_keys_swept_together_are_shown_by_their_last_segment() -> None:
    assert format_assignment("train.lr", 0.1) == "train.lr = 0.1"
    assert (
        format_assignment("network.contention, network.concurrency", ["both", 4])
        == "contention = both, concurrency = 4"
    )


def test_override_replaces_the_swept_values(tmp_path: Path) -> None:
    experiment = write_and_load_experiment(tmp_path, EXPERIMENT, "train.lr=0.3")
    assert [(arm.name, arm.train.lr) for arm in experiment.arms] == [("Mosaic", 0.3), ("D-PSGD", 0.3)]


@pytest.mark.parametrize(
    ("override", "expected"),
    [("train.lr=0.1", [(0.1, 2), (0.1, 4)]), ("train.batch=8", [(0.2, 8)])],
)
def test_override_selects_among_keys_that_vary_together(
    tmp_path: Path, override: str, expected: list
) -> None:
    text = EXPERIMENT.replace(LR_SWEEP, '"train.lr, train.batch" = [[0.1, 2], [0.1, 4], [0.2, 8]]')
    arms = write_and_load_experiment(tmp_path, text, override).arms
    assert [(arm.train.lr, arm.train.batch) for arm in arms] == expected * 2
    with pytest.raises(ConfigError, match="no row of the sweep entry"):
        write_and_load_experiment(tmp_path, text, "train.batch=3")


def test_generated_name_omits_the_keys_if_it_would_be_too_long(tmp_path: Path) -> None:
    name = "M" * 72
    arms = write_and_load_experiment(tmp_path, EXPERIMENT.replace('"Mosaic"', f'"{name}"')).arms
    assert [arm.name for arm in arms[:2]] == [f"{name} 0.001", f"{name} lr=0.05"]


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("sweep.train.lrr=[1, 2]", "train.lrr = 1: is not a known key; did you mean train.lr?"),
        ("sweep.algorithm.x=[1, 2]", "sweep.algorithm.x = [1, 2]: no arm uses this key; "),
        ("sweep.train.momentum=[]", "at least 2 values, but this list has 0; "),
        ("sweep.train.momentum=[0.5]", "at least 2 values, but this list has 1; "),
        ("sweep.train.momentum=0.5", "must be a list of values; "),
        ("sweep.train.momentum=[0.5, 0.5]", "appears twice in the sweep; "),
        ("sweep.train.momentum=[0.5, 1.5]", "train.momentum = 1.5: must be less than 1; "),
        (
            'sweep={"train.lr"=[1, 2], "train.lr, nodes"=[[1, 2], [2, 4]]}',
            "appears in two lines of [sweep]; ",
        ),
        ('sweep."train.momentum, train.batch"=[[0.1], [0.2]]', "must have one value for each of "),
        ("sweep.seeds=[1, 2]", "cannot be swept; "),
        ("data.validation=0.0", "set for example data.validation = 0.1"),
        ("evaluate.split=validation", "must use the test split; remove this key"),
        ("tune.seeds=[2, 3]", "seeds 2 are also seeds of the experiment; "),
        ("tune.criterion=time_to_target", "the experiment has no target; "),
    ],
)
def test_invalid_sweep_is_rejected(tmp_path: Path, override: str, message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        write_and_load_experiment(tmp_path, EXPERIMENT + TUNE, override)
    assert message in str(caught.value)


@pytest.mark.slow
def test_documented_sweep_examples_are_valid(tmp_path: Path) -> None:
    """The page's second TOML example extends its first one."""
    page = (ROOT / "docs/guides/sweeps.md").read_text(encoding="utf-8")
    base, added, *_ = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    (tmp_path / "rates.toml").write_text(base, encoding="utf-8")
    assert len(expand_draft(read_experiment(tmp_path / "rates.toml")).arms) == 6
    table = merge_tables(tomllib.loads(base), tomllib.loads(added))
    overrides = [f"tune.seeds={table['tune']['seeds']}"]
    for line in re.findall(r"rates\.toml --set ('[^']+'|\S+)", page):
        overrides.append(line.strip("'"))
        if "sweep" in line:
            assert len(expand_draft(read_experiment(tmp_path / "rates.toml", overrides)).arms) == 4
    command = ["validate", str(tmp_path / "rates.toml"), "--set", overrides[0]]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    assert "validation split: 18 jobs (6 arms, seeds 101, 102, 103)" in result.output
    assert "test split: 6 jobs (2 arms, seeds 1, 2, 3)" in result.output


# Runs


@pytest.mark.slow
def test_tuning_uses_the_validation_split_and_separate_seeds(tmp_path: Path) -> None:
    run_folder, output = run_cli(tmp_path, EXPERIMENT + TUNE)
    arms = ("Mosaic", "D-PSGD", "DivShare")
    names = [f"{arm} lr={lr}" for arm in arms for lr in (0.001, 0.05)]
    assert [*read_jobs(run_folder / "tuning")] == [(name, seed) for name in names for seed in (11, 12)]
    assert [*read_jobs(run_folder)] == [(name, seed) for name in arms for seed in (1, 2)]
    splits = {
        json.loads(line)["split"]
        for log in (run_folder / "tuning").rglob("nodes/*.jsonl")
        for line in log.read_text(encoding="utf-8").splitlines()
        if '"evaluation"' in line
    }
    assert splits <= {"validation"}
    resolved = json.loads((run_folder / "resolved.json").read_text(encoding="utf-8"))
    # Far from the optimum, the larger learning rate is better. The metric is a distance to be minimized.
    assert [(arm["train"]["lr"], arm["evaluate"]["split"]) for arm in resolved["arms"]] == [
        (0.05, "test")
    ] * 3
    assert "the largest train.lr (0.05) is best for Mosaic" in output


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("train.lr", False),
        ("train.lr, train.batch", False),
        ("topology", False),
        ("data.exchange", False),
        ("data.partition.alpha", True),
        ("data.partition", True),
        ("network.stragglers, network.straggler_factor", True),
        ("nodes, topology.degree", True),
        ("run.max_rounds", True),
    ],
)
def test_keys_are_classified_as_scenarios_or_hyperparameters(line: str, expected: bool) -> None:
    assert is_scenario(line) == expected


LR_SWEEP = '"train.lr" = [0.001, 0.05]'


@pytest.mark.slow
def test_best_hyperparameter_is_reported_per_scenario(tmp_path: Path) -> None:
    """With noisy gradients, the smaller learning rate is better."""
    sweep = '"train.lr" = [0.05, 0.5]\n"data.noise" = [0.1, 2.0]'
    run_folder, _ = run_cli(tmp_path, EXPERIMENT.replace(LR_SWEEP, sweep))
    results = read_run(run_folder)
    assert build_headline(results) == (
        "At data.noise = 0.1, the final distance is best with train.lr = 0.5 for every arm. "
        "At data.noise = 2.0, the final distance is best with train.lr = 0.05 for every arm."
    )
    sweep_section = build_sweep_section(results)
    assert sweep_section is not None
    marked = {
        (row[0].text, row[1].text, at) for row in sweep_section.table.rows for at in (2, 3) if row[at].look
    }
    assert marked >= {(arm, lr, at) for arm in ("Mosaic", "D-PSGD") for lr, at in (("0.5", 2), ("0.05", 3))}
    assert "the largest train.lr (0.5) is best for Mosaic at data.noise = 0.1" in (
        " ".join(describe_boundary_optima(results))
    )
    assert not any("data.noise that was tried" in note for note in describe_boundary_optima(results))


@pytest.mark.slow
def test_common_best_value_is_reported_once_and_summary_has_swept_keys(tmp_path: Path) -> None:
    run_folder, _ = run_cli(tmp_path, EXPERIMENT.replace(LR_SWEEP, f'{LR_SWEEP}\n"nodes" = [4, 6]'))
    results = read_run(run_folder)
    expected = "In each of the 2 scenarios, the final distance is best with train.lr = 0.05 for every arm."
    assert build_headline(results) == expected
    table = build_summary(results)
    assert [*table.loc[:, "never":]][1:3] == ["train.lr", "sweep.nodes"]
    arms = table[table["row"] == "arm"].set_index("arm")
    for key, column in (("train.lr", "train.lr"), ("nodes", "sweep.nodes")):
        assert arms[column].to_dict() == Results(run_folder).summary[key].to_dict()
    assert list(table["nodes"][table["row"] == "seed"]) == list(table["sweep.nodes"][table["row"] == "seed"])


@pytest.mark.slow
def test_sweep_of_scenarios_only_compares_the_arms(tmp_path: Path) -> None:
    """Isolated nodes are worse on non-IID data, and not significantly different on IID data."""
    text = EXPERIMENT.replace(LR_SWEEP, '"data.heterogeneity" = [0.0, 5.0]')
    text = text.replace("[1, 2]", "[1, 2, 3, 4]").replace('"mosaic"', '"alone"').replace("Mosaic", "Alone")
    run_folder, _ = run_cli(tmp_path, text, "--set", "train.lr=0.05", "--set", "run.max_rounds=20")
    assert "At data.heterogeneity = 5.0, D-PSGD has the best final distance" in build_headline(
        read_run(run_folder)
    )
    assert describe_boundary_optima(read_run(run_folder)) == []
    alone = text[: text.index('[[arm]]\nname = "Alone"')] + text[text.index('[[arm]]\nname = "D-PSGD"') :]
    run_folder, _ = run_cli(tmp_path, alone, "--set", "train.lr=0.05")
    assert (
        build_headline(read_run(run_folder)) == "One arm was run in 2 scenarios. The table shows its results."
    )


@pytest.mark.slow
def test_extended_sweep_reuses_existing_jobs(tmp_path: Path) -> None:
    first, _ = run_cli(tmp_path, EXPERIMENT)
    extended = EXPERIMENT.replace("[0.001, 0.05]", "[0.001, 0.02, 0.05]").replace(
        "seeds = [1, 2]", "seeds = [1, 2, 3]"
    )
    extended = (
        extended.replace('name = "D-PSGD"', 'name = "Ring"')
        + '[[arm]]\nname = "EL"\nalgorithm = "epidemic"\n'
    )
    second, output = run_cli(tmp_path, extended)
    assert "8 of 27 jobs are reused from " in output
    old = {(f"{arm} lr={lr}", seed) for arm in ("Mosaic", "Ring") for lr in (0.001, 0.05) for seed in (1, 2)}
    assert computed_jobs(second) == read_jobs(second).keys() - old
    for path in first.rglob("*"):  # the second run must not depend on the first run's files
        path.unlink() if path.is_file() else None
    recomputed, _ = run_cli(tmp_path, extended, "--no-reuse")
    assert computed_jobs(recomputed) == read_jobs(recomputed).keys()
    assert read_models(second) == read_models(recomputed)


@pytest.mark.slow
def test_changed_or_damaged_jobs_are_not_reused(tmp_path: Path) -> None:
    first, _ = run_cli(tmp_path, EXPERIMENT)
    changed, _ = run_cli(tmp_path, EXPERIMENT, "--set", "train.batch=3")
    assert computed_jobs(changed) == read_jobs(changed).keys()
    entries = json.loads((first / "manifest.json").read_text(encoding="utf-8"))
    entries["jobs"][0]["state"] = "failed"
    entries["jobs"][1]["lost"] = [{"node": 1, "host": "h", "cause": "ended", "round": 2}]
    (first / "manifest.json").write_text(json.dumps(entries), encoding="utf-8")
    (first / entries["jobs"][2]["folder"] / "nodes" / "002.jsonl").unlink()
    (first / entries["jobs"][3]["folder"] / "models" / "000.npy").unlink()
    second, _ = run_cli(tmp_path, EXPERIMENT)
    assert computed_jobs(second) == {*list(read_jobs(second))[:4]}
    measured, _ = run_cli(tmp_path, EXPERIMENT, "--set", "compute.time_per_round=measured")
    again, _ = run_cli(tmp_path, EXPERIMENT, "--set", "compute.time_per_round=measured")
    assert computed_jobs(measured) == computed_jobs(again) == read_jobs(again).keys()


CUSTOM_ALGORITHM = """
import numpy as np
from decentral.nodes.dpsgd import ALGORITHM
from own_helper import FACTOR

weights = np.load({path!r})


class Own(ALGORITHM):
    pass
"""


@pytest.mark.slow
def test_changed_custom_code_or_data_prevents_reuse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    weights, helper = tmp_path / "weights.npy", tmp_path / "own_helper.py"
    np.save(weights, np.ones(3))
    helper.write_text("FACTOR = 1\n")
    (tmp_path / "own_algorithm.py").write_text(CUSTOM_ALGORITHM.format(path=str(weights)))
    text = EXPERIMENT.replace('algorithm = "dpsgd"', 'algorithm = "own_algorithm:Own"')

    def reused_arms(*options: str) -> set[str]:
        """Import the custom modules again, run the experiment and return the arms that were reused."""
        for name in ("own_algorithm", "own_helper"):
            sys.modules.pop(name, None)
        run_folder, _ = run_cli(tmp_path, text, *options)
        return {arm.partition(" ")[0] for arm, _ in read_jobs(run_folder).keys() - computed_jobs(run_folder)}

    assert reused_arms() == set()
    assert reused_arms("--reuse") == {"Mosaic", "D-PSGD"}
    helper.write_text("FACTOR = 20\n")
    assert reused_arms("--reuse") == {"Mosaic"}
    np.save(weights, np.zeros(3))
    assert reused_arms("--reuse") == {"Mosaic"}


@pytest.mark.slow
def test_each_scenario_gets_its_own_hyperparameters(tmp_path: Path) -> None:
    """Large steps approach the optimum faster, but with very noisy gradients they lead away from it."""
    run_folder, _ = run_cli(tmp_path, PER_SCENARIO)
    resolved = json.loads((run_folder / "resolved.json").read_text(encoding="utf-8"))
    assert {arm["name"]: arm["train"]["lr"] for arm in resolved["arms"]} == {
        f"{arm} noise={noise}": lr
        for arm in ("Mosaic", "D-PSGD")
        for noise, lr in ((0.0, 0.05), (1000.0, 0.001))
    }
    assert {seed for _, seed in read_jobs(run_folder)} == {1, 2}
    run = read_run(run_folder)
    assert build_sweep_section(run).table.headings == ["arm", "data.noise = 0.0", "data.noise = 1000.0"]
    chosen = [[cell.text for cell in row] for row in build_tuning_section(run).table.rows]
    assert chosen == [[arm, "train.lr = 0.05", "train.lr = 0.001"] for arm in ("Mosaic", "D-PSGD")]
    assert "chosen for each scenario" in render_report(run, [])
    assert "also chose" not in Results(run).table("markdown")


@pytest.mark.slow
def test_without_per_scenario_the_best_mean_rank_runs_in_every_scenario(tmp_path: Path) -> None:
    """Large steps win narrowly in two scenarios. They lose the third by far, and so have the worse mean."""
    options = ["--set", "tune.per_scenario=false", "--set", "sweep.data.noise=[0.0, 0.1, 1000.0]"]
    run_folder, output = run_cli(tmp_path, PER_SCENARIO, *options, "--seeds", "1", "--arm", "D-PSGD")
    run = read_run(run_folder)
    rates = {name: arm["train"]["lr"] for name, arm in run.settings.items()}
    assert rates == {f"D-PSGD noise={noise}": 0.05 for noise in (0.0, 0.1, 1000.0)}
    assert "best mean rank" in build_tuning_section(run).text
    assert "smallest train.lr" not in output


def test_tuning_is_skipped_if_an_option_fixes_the_hyperparameter(tmp_path: Path) -> None:
    experiment = write_and_load_experiment(tmp_path, PER_SCENARIO, "train.lr=0.1")
    assert (experiment.tune, [arm.train.lr for arm in experiment.arms]) == (None, [0.1] * 4)


@pytest.mark.exhaustive(reason="its smallest case needs about 13 s of CPU time")
@pytest.mark.parametrize("text", [EXPERIMENT + TUNE, PER_SCENARIO], ids=["overall", "per scenario"])
def test_killed_tuning_can_be_resumed(tmp_path: Path, text: str) -> None:
    """The launcher is killed during tuning. The resumed run gives the models of an uninterrupted run."""
    uninterrupted, _ = run_cli(tmp_path, text, out="whole")
    (tmp_path / "tried.toml").write_text(text, encoding="utf-8")
    command = [sys.executable, "-m", "decentral"]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    options = ["--out", "runs", "--executor", "inline", "--no-report"]
    launcher = subprocess.Popen(
        [*command, "run", "tried.toml", *options], cwd=tmp_path, env=environment, stderr=subprocess.DEVNULL
    )
    deadline_s = time.monotonic() + 60
    while not any('"done"' in path.read_text() for path in tmp_path.glob("runs/*/tuning/manifest.json")):
        assert launcher.poll() is None
        assert time.monotonic() < deadline_s
    launcher.send_signal(signal.SIGKILL)
    launcher.wait()
    (folder,) = (tmp_path / "runs").iterdir()
    assert not (folder / "manifest.json").exists()
    result = CliRunner().invoke(app, ["resume", folder.name, "--out", str(tmp_path / "runs"), "--no-report"])
    assert result.exit_code == 0, result.output
    assert read_models(folder) == read_models(uninterrupted)


@pytest.mark.slow
def test_an_arm_without_the_key_is_compared_with_every_value(tmp_path: Path) -> None:
    text = EXPERIMENT.replace(LR_SWEEP, '"fragments.count" = [1, 4]').replace("[1, 2]", "[1, 2, 3]")
    text = text.replace("fragments.count = 1\n", "")
    run_folder, output = run_cli(
        tmp_path, f"target = 3.0{text}", "--set", "train.lr=0.05", "--set", "run.max_rounds=100"
    )
    results = read_run(run_folder)
    assert re.fullmatch(
        r"The final distance is best with fragments.count = \d for Mosaic\.", build_headline(results)
    )
    # On the same ring, both algorithms compute the same averages.
    assert "With these values, no arm has a significant lead in the final distance." in output
    assert "* best result of its arm" in output
    sweep_section = build_sweep_section(results)
    assert sweep_section is not None
    assert sweep_section.table.headings[-1] == "without fragments.count"
    assert [sum(cell.look == "best" for cell in row) for row in sweep_section.table.rows] == [1, 0]
    assert sweep_section.slower is not None
    assert [cell.text.split()[0] for cell in sweep_section.slower[1].rows[0]] == ["D-PSGD", "1.00", "1.00"]
    colors = {arm: style.color for arm, style in assign_run_styles(results).items()}
    assert (colors["Mosaic count=4"], colors["D-PSGD"]) == PALETTE[:2]
    assert colors["Mosaic count=1"] not in PALETTE
