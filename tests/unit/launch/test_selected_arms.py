"""Tests of ``--arm``, of ``--dry-run --reuse``, and of repeating a run without its models."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from typer.testing import CliRunner

import decentral as dc
from decentral.errors import ConfigError
from decentral.files.event_log import read_json
from decentral.launch.cli import app
from decentral.launch.plan.study import Study, build_study, load_study_file
from decentral.launch.run_folder.comparison import compare_runs

ARMS = """
name = "arms"
nodes = 4
seeds = [1, 2]
topology = "ring"
network = "star"
data = { name = "quadratic", validation = 0.2 }
train = { lr = 0.1, batch = 2, local_steps = 1 }
run = { max_rounds = 4, test_after = 2 }
compute = { time_per_round = "match_comm", recipients = 2 }
[[arm]]
name = "D-PSGD"
algorithm = "dpsgd"
run.test_after = 1
[[arm]]
name = "FedAvg"
algorithm = "fedavg"
[[arm]]
name = "SWIFT"
algorithm = "swift"
"""
SWEPT = ARMS + 'sweep."train.lr" = [0.001, 0.05]\n'
TUNED = SWEPT + "[tune]\nseeds = [11]\n"
INLINE = ("--executor", "inline", "--out", "runs")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def load(text: str) -> Study:
    Path("my.toml").write_text(text, encoding="utf-8")
    return load_study_file(Path("my.toml"))


def call(*words: str | Path, exit_code: int = 0) -> str:
    result = CliRunner().invoke(app, [*map(str, words)])
    assert result.exit_code == exit_code, result.output
    return result.output


@pytest.mark.parametrize("name", ["D-PSGD", "FedAvg", "SWIFT"])
def test_an_arm_keeps_what_it_takes_from_other_arms_even_after_a_resume(name: str) -> None:
    whole = load(ARMS)
    resumed = build_study(whole.select_arms([name]).experiment)
    expected = [
        (job.arm, job.seed, job.world.compute.nominal_ns) for job in whole.jobs if job.arm.name == name
    ]
    assert [(job.arm, job.seed, job.world.compute.nominal_ns) for job in resumed.jobs] == expected


@pytest.mark.parametrize(
    ("text", "names", "arms", "tuned"),
    [
        (SWEPT, ["SWIFT", "FedAvg", "SWIFT"], ["FedAvg", "SWIFT lr=0.001", "SWIFT lr=0.05"], None),
        (SWEPT, ["SWIFT lr=0.05"], ["SWIFT lr=0.05"], None),
        (TUNED, ["SWIFT"], ["SWIFT lr=0.001", "SWIFT lr=0.05"], 2),
        (TUNED, ["FedAvg"], ["FedAvg"], None),
    ],
    ids=["arms", "variant", "tuned", "nothing to tune"],
)
def test_names_select_variants_and_tuning(
    text: str, names: list[str], arms: list[str], tuned: int | None
) -> None:
    study = load(text).select_arms(names)
    assert [arm.name for arm in study.experiment.arms] == [*study.experiment.variants] == arms
    assert len(study.jobs) == 2 * len(arms)
    assert (study.tuning and len(study.tuning.jobs)) == tuned


def test_a_swept_key_of_other_arms_is_left_out() -> None:
    """The report cannot plot the results over a key that no arm has."""
    study = load(SWEPT + '[[arm]]\nname = "Mosaic"\nalgorithm = "mosaic"\nsweep."fragments.count" = [2, 4]')
    assert study.select_arms(["SWIFT"]).experiment.sweep == {"train.lr": [0.001, 0.05]}


@pytest.mark.parametrize(
    ("names", "message"),
    [(["swift"], "did you mean SWIFT"), ([], "use one of D-PSGD"), (["SWIFT lr=0.05"], "needs all variants")],
)
def test_a_wrong_name_is_refused(names: list[str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(TUNED).select_arms(names)


@pytest.mark.slow
def test_arms_are_tuned_and_run_as_in_the_whole_experiment() -> None:
    load(TUNED)
    parts = [
        dc.run("my.toml", arms=name, out="runs", executor="inline", report=False)
        for name in ("FedAvg", "SWIFT")
    ]
    whole = dc.run("my.toml", reuse=False, out="runs", executor="inline", report=False).folder
    assert not any(job["taken_from"] for job in read_json(whole / "manifest.json")["jobs"])
    for part in parts:
        assert part.logs.complete
        verdicts = [each.verdict for each in compare_runs(whole, part.folder, same_version=True)]
        assert verdicts.count("identical") == 2
    assert "is complete" in call("resume", parts[1].folder, "--no-report")
    assert "tuning: 0 of 2 jobs would run" in call("run", "my.toml", *INLINE, "--dry-run")


@pytest.mark.slow
def test_dry_run_lists_the_jobs_that_then_run_and_repeat_needs_no_models() -> None:
    load(ARMS)
    call("run", "my.toml", *INLINE, "--no-report", "--arm", "FedAvg")
    (first,) = Path("runs").iterdir()
    shutil.rmtree(first / "FedAvg" / "seed-2" / "models")
    files = sorted(Path("runs").rglob("*"))
    plan = call("run", "my.toml", *INLINE, "--dry-run", "--reuse")
    assert plan.count("5 of 6 jobs would run\n  D-PSGD: seed 1, 2\n  FedAvg: seed 2\n  SWIFT: seed 1, 2\n")
    assert sorted(Path("runs").rglob("*")) == files
    second = dc.run("my.toml", reuse=True, out="runs", executor="inline", report=False).folder
    jobs = read_json(second / "manifest.json")["jobs"]
    assert [(job["arm"], job["seed"]) for job in jobs if job["taken_from"]] == [("FedAvg", 1)]
    assert "identical: 2 of 2 jobs" in call("repeat", first, "--no-report", "--out", "runs")
    (first / "FedAvg" / "seed-1" / "models" / "000.npy").unlink()
    assert "damaged" in call("repeat", first, "--compare", second, exit_code=8)
