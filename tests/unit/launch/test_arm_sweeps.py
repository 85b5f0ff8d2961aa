"""Tests of arms that have their own grid of hyperparameters."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.experiment.document import read_experiment
from decentral.launch.experiment.schema import Experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.plan.plan_text import representative_jobs
from decentral.launch.plan.study import build_study
from decentral.results.analysis import sweeps
from decentral.results.plots.sweep_figure import plot_sweep_metric
from decentral.results.reading.scenarios import describe_unequal_grids
from decentral.results.reporting import sweep_tables

EXPERIMENT = """
name = "grids"
nodes = 3
algorithm = "dpsgd"
topology = "ring"
data = { name = "quadratic", validation = 0.2 }
train = { batch = 2, local_steps = 2 }
run.max_rounds = 2
[[arm]]
name = "A"
sweep."train.lr" = [0.01, 0.02]
[[arm]]
name = "B"
sweep.train.lr = [0.001, 0.002]
"""
SHARED = '[[arm]]\nname = "C"\n[sweep]\n"train.lr" = [0.5, 0.01]\n'


def expand(text: str, *overrides: str) -> Experiment:
    return expand_draft(read_experiment(Path("grids.toml"), overrides, source=text))


@pytest.mark.parametrize(
    ("override", "rates"),
    [
        ("nodes=3", [[0.01, 0.02], [0.001, 0.002], [0.5, 0.01]]),
        ("train.lr=0.3", [[0.3]] * 3),
        ("sweep.train.lr=[0.3, 0.4]", [[0.3, 0.4]] * 3),
        ("arm.B.train.lr=0.3", [[0.01, 0.02], [0.3], [0.5, 0.01]]),
        ("arm.A.sweep.train.lr=[0.3, 0.4]", [[0.3, 0.4], [0.001, 0.002], [0.5, 0.01]]),
        ("arm.C.sweep.train.batch=[1, 2]", [[0.01, 0.02], [0.001, 0.002], [0.5, 0.5, 0.01, 0.01]]),
    ],
)
def test_each_arm_gets_its_values(override: str, rates: list[list[float]]) -> None:
    experiment = expand(EXPERIMENT + SHARED, override)
    assert [[arm.train.lr for arm in experiment.arms if arm.name[0] == name] for name in "ABC"] == rates
    assert bool(describe_unequal_grids(experiment.resolved())) == (len({*map(len, rates)}) > 1)


def test_the_plan_merges_learning_rates_and_tells_scenarios_apart() -> None:
    study = build_study(expand(EXPERIMENT, "sweep.nodes=[3, 4]"))
    assert [job.arm.name for job in representative_jobs(study)] == [
        "A nodes=3 (2 values)",
        "A nodes=4 (2 values)",
        "B nodes=3 (2 values)",
        "B nodes=4 (2 values)",
    ]


def test_an_arm_replaces_a_shared_entry_of_which_it_uses_only_some_keys() -> None:
    entry = '"train.batch, fragments.count"'
    mosaic = '[[arm]]\nname = "C"\nalgorithm = "mosaic"\ntrain.lr = 0.1\n'
    text = f"{EXPERIMENT}sweep.{entry} = [[3, 2], [4, 2]]\n{mosaic}[sweep]\n{entry} = [[1, 2], [2, 4]]\n"
    assert [arm.train.batch for arm in expand(text).arms] == [1, 1, 2, 2, 3, 3, 4, 4, 1, 2]


def test_the_resolved_sweep_is_the_sorted_union() -> None:
    assert expand(EXPERIMENT + SHARED).resolved()["sweep"] == {"train.lr": [0.001, 0.002, 0.01, 0.02, 0.5]}


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("sweep.train.batch = 3", 'arm "B".*must be a list'),
        ("sweep.nodes = [3, 4]", 'arm "B".*only hyperparameters'),
        ("sweep.fragments.count = [2, 4]", 'arm "B".*does not use this key'),
        ('[sweep]\n"train.lr, train.batch" = [[0.1, 1], [0.2, 2]]', "train.lr is also swept as"),
        ('[[arm]]\nname = "C"', 'arm "C".*train.lr'),
        ('[[arm]]\nname = "C"\nsweep = 3', 'arm "C".*must be a table'),
    ],
)
def test_an_invalid_grid_is_refused(line: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        expand(EXPERIMENT + line, "arm.A.algorithm=mosaic")


@pytest.mark.slow
def test_tuning_chooses_from_each_grid_and_shows_every_arm(tmp_path: Path) -> None:
    changes = {"tune.seeds": [11], "arm.A.sweep": {"train.local_steps": [2, 4]}}
    run = dc.run(tomllib.loads(EXPERIMENT), set=changes, out=tmp_path, executor="inline", report=False)
    # All steps are far too small, so the largest learning rate of each grid wins.
    assert run.summary["train.lr"].to_dict() == {"A": 0.02, "B": 0.002}
    section = sweep_tables.build_sweep_section(run.logs)
    assert section is not None
    assert "the largest train.lr (0.002) is best for B" in str(section.warnings)
    assert "(4 for A, 2 for B)" in str(section.warnings)
    tuning = dc.read(run.folder / "tuning").logs
    assert {arm for panel in sweeps.build_panels(tuning) for arm in panel.lines} == set(tuning.arms)
    assert sweep_tables.build_slowdown_table(tuning) is None
    figure = plot_sweep_metric(run.logs)
    assert figure is not None
    assert [axes.get_title() for axes in figure.axes[:2]] == ["A", "B"]
