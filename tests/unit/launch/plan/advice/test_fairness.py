"""The plan and the run folder both say how the conditions of ranked arms differ."""

from __future__ import annotations

import sys
from html import unescape
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.launch.experiment.document import built_in_experiments, read_experiment
from decentral.launch.plan.advice.fairness import describe_unequal_jobs
from decentral.launch.plan.compose import SharedCache, compose_job
from decentral.launch.plan.processors import fill_in_compute_times
from decentral.launch.plan.study import build_study
from decentral.results.analysis.fairness import list_reasons, list_warnings
from decentral.results.notebook import Results
from decentral.results.reading.read import read_run
from decentral.results.reporting.report import render_report
from tests.support.harness import expand_with_graphs, write_and_load_experiment
from tests.support.paths import ROOT

EXPERIMENT = """
name = "fair"
nodes = 4
algorithm = "dpsgd"
topology = "ring"
network = { name = "star", fast_mbps = 0.1 }
data = { name = "quadratic", d = 100, rows = 160, correlation = "none", validation = 0.2 }
train = { lr = 0.01, batch = 4, local_steps = 2 }
run.time_limit_s = 4.0
"""
ARMS = '[[arm]]\nname = "A"\n[[arm]]\nname = "B"\n'
STEP = "compute.time_per_step = 0.01\n"
STEPS = 'sweep."train.local_steps" = [2, 8]\n'
ROUNDS = STEP + "run.max_rounds = 8\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ARMS + "train.local_steps = 8", 'one sample takes 0.125 s in "A" and 0.0312 s in "B".'),
        (STEPS, '0.125 s in "dpsgd local_steps=2" and 0.0312 s in "dpsgd local_steps=8"'),
        (ARMS + "train.batch = 8", "give all arms compute.time_per_sample = 0.125 in place of"),
        (ARMS + "compute.time_per_round = 'measured'", '0.125 s in "A" and its measured time in "B"'),
        (
            "compute.time_per_round = 'measured'\n" + ARMS + "train.threads = 2",
            'processor speed: train.threads is 1 in "A" and 2 in "B".',
        ),
        (
            "compute.time_per_round = 'measured'\n" + ARMS + "compute.slow_nodes = 1",
            'processor speed: compute.slow_nodes is 0 in "A" and 1 in "B".',
        ),
        # Sending 100 values of 32 bits takes 0.032 s. A node has 2 or 3 neighbors, and trains on 8 samples.
        (
            "compute.time_per_round = 'match_comm'\n" + ARMS + "topology = 'complete'",
            '0.008 s in "A" and 0.012 s',
        ),
        (ARMS + "compute.slow_nodes = 1", 'speed: compute.slow_nodes is 0 in "A" and 1 in "B".'),
        (ARMS + "compute.jitter = 0.1", "Give all arms the same compute.jitter."),
        (ARMS + "adversaries = {count = 1, attack = 'noise'}", 'count is not set in "A" and 1 in "B"'),
        (ARMS + "network.stragglers = 1", 'network: network.stragglers is 0 in "A" and 1 in "B".'),
        (ARMS + "timeline = [{from_s = 1.0, latency_ms = 9.0}]", 'change in other ways in "A" than in "B"'),
        (ARMS + "data.public_samples = 8", 'data: data.public_samples is 0 in "A" and 8 in "B".'),
        (ARMS + "nodes = 5", 'data: nodes is 4 in "A" and 5 in "B".'),
        ("sweep.nodes = [4, 5]\n" + ARMS + "data.rows = 80", '160 in "A nodes=4" and 80 in "B nodes=4".'),
        (ARMS + "run.time_limit_s = 8.0", 'duration: a job takes 8 s in "B" and 4 s in "A".'),
    ],
)
def test_a_difference_gets_one_warning(tmp_path: Path, text: str, expected: str) -> None:
    study = build_study(write_and_load_experiment(tmp_path, EXPERIMENT + text))
    (warning,) = describe_unequal_jobs(study.jobs, study.experiment)
    assert expected in warning


def test_threads_are_no_condition_if_compute_times_are_not_measured(tmp_path: Path) -> None:
    study = build_study(write_and_load_experiment(tmp_path, EXPERIMENT + ARMS + "train.threads = 2"))
    assert not describe_unequal_jobs(study.jobs, study.experiment)


@pytest.mark.parametrize(
    "text",
    [
        STEP + STEPS,
        STEP + ARMS + "train.full_epochs = 1",
        STEP + ARMS + "train.local_steps = [1, 2, 3, 9]",
        "compute.time_per_round = 'measured'\n" + STEPS,
        ROUNDS + ARMS + "train.local_steps = 8\nrun.max_rounds = 2",
        ARMS + "run.max_rounds = 1000",
        ARMS + "run.time_limit_s = 4.4",
        "compute.time_per_sample = 0.01\n" + ARMS + "train.batch = 8",
        ARMS + "train = {batch = 8, local_steps = 1}",
        ARMS + "compute.slow_factor = 9.0",
        ARMS + "algorithm = 'centralized'\ntrain.local_steps = 8",
        ARMS + "algorithm = 'fedavg'",
        'sweep."compute.time_per_step" = [0.1, 0.2]\n' + ARMS,
        'compute.time_per_round = "match_comm"\nsweep."network.fast_mbps" = [1, 2]\n' + ARMS,
    ],
)
def test_equal_conditions_get_no_warning(tmp_path: Path, text: str) -> None:
    study = build_study(write_and_load_experiment(tmp_path, EXPERIMENT + text))
    assert describe_unequal_jobs(study.jobs, study.experiment) == []


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("text", "subject", "names"),
    [
        (ARMS + "train.full_epochs = 1", "The arms", ["A", "B"]),  # A node has 32 samples, or 8 batches.
        (
            STEPS + "tune.seeds = [9]",
            "The candidates of the tuning",
            ["dpsgd local_steps=2", "dpsgd local_steps=8"],
        ),
    ],
)
def test_the_commands_and_the_run_folder_agree(
    tmp_path: Path, text: str, subject: str, names: list[str]
) -> None:
    path = tmp_path / "fair.toml"
    path.write_text(EXPERIMENT + "compute.time_per_round = 1.0\n" + text)
    expected = f'one sample takes 0.125 s in "{names[0]}" and 0.0312 s in "{names[1]}".'
    start = "differ in processor speed: training on"
    for command in (["validate"], ["run", "--no-report", "--out", str(tmp_path)]):
        result = CliRunner().invoke(app, [*command, str(path), "--executor", "inline"])
        assert result.exit_code == 0, result.output
        assert result.output.count(f"WARNING: The arms {start} {expected} No arm beats") == 1
    run = read_run(next(tmp_path.glob("fair-*")))
    (sentence,) = [text for text in list_reasons(run) + list_warnings(run) if expected in text]
    assert sentence.startswith(f"{subject} {start} {expected}")
    assert result.output.count(expected) == 1 + (subject == "The arms")  # The verdict repeats its reasons.
    results = Results(run.folder)
    for shown in (
        unescape(render_report(run, ())),
        results.table("markdown").replace("\\", ""),
        repr(results),
    ):
        assert shown.count(expected) == 1
    assert not any(expected in note for note in run.manifest["notes"])


UNEQUAL_ON_PURPOSE = {
    "churn": ["timeline", "duration"],  # It has shorter controls without churn.
    "divshare/fig6b": ["network"],  # Each arm is one network.
    "divshare/fig6b_digits": ["network"],
}


@pytest.mark.slow
def test_shipped_experiments_are_unequal_only_on_purpose(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The fine-tuning experiments use the digits here, so that no pretrained model is needed."""
    monkeypatch.chdir(tmp_path)
    Path("phones.txt").write_text("of/churn 1 1402358400000 2 40000000 20000000\n")
    examples = {path.parent.name: path for path in ROOT.glob("examples/*/experiment.toml")}
    for path in examples.values():
        monkeypatch.syspath_prepend(path.parent)
    found: dict[str, list[str]] = {}
    for name, path in (built_in_experiments() | examples).items():
        overrides = ["data.name=digits"] if name.startswith("finetune/") else []
        cache = SharedCache()
        draft = read_experiment(path, overrides, [1])
        experiment = fill_in_compute_times(expand_with_graphs(draft), draft.top_level)
        jobs = [compose_job(arm, 1, cache) for arm in experiment.arms]
        for warning in describe_unequal_jobs(jobs, experiment):
            found.setdefault(name, []).append(warning.partition(":")[0].removeprefix("The arms differ in "))
    for name in examples:  # Other tests import modules with these names from other folders.
        sys.modules.pop(name, None)
    assert found == UNEQUAL_ON_PURPOSE
