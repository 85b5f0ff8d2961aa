"""A column of labels in a partition table is compared with the classes of the dataset."""

from pathlib import Path

import numpy as np
import pytest

import decentral as dc
from decentral.data.partition import File
from decentral.errors import ConfigError
from decentral.launch.plan.checks import data_checks
from tests.support.user_programs import call_in_this_process

CLASSES = np.arange(40) % 4
NAMES = np.array(["ant", "bee", "cat", "dog"])
SORTED = np.arange(40) // 10


def check(path, labels, name="class", order=range(40), first=0):
    lines = [f"{sample + first},{sample // 10},{labels[sample]}" for sample in order]
    path.write_text("\n".join([f"sample,node,{name}", *lines]), encoding="utf-8")
    File(path=str(path)).check_labels(CLASSES, 4)


def with_label(labels, sample, label):
    return [*labels[:sample], label, *labels[sample + 1 :]]


@pytest.mark.parametrize(
    "labels",
    [
        CLASSES,
        CLASSES + 1,
        3 - CLASSES,
        NAMES[CLASSES],
        CLASSES // 2,
        np.arange(40) % 8,
        np.array([0, 0, 1, 2, 0, 0, 1, 3])[np.arange(40) % 8],
        ["", "", "NaN", "NaN", *CLASSES[4:]],
    ],
)
def test_labels_may_rename_merge_or_split_the_classes(labels, tmp_path):
    check(tmp_path / "split.csv", labels)
    check(tmp_path / "split.csv", labels, order=range(39, -1, -1), first=1)


@pytest.mark.parametrize(
    ("name", "labels", "count", "line"),
    [
        ("class", SORTED, np.sum(SORTED != CLASSES), 3),
        ("Label", SORTED.astype(float), 30, 3),
        ("class_id", with_label(CLASSES, 7, 0), 1, 9),
        ("target", with_label(NAMES[CLASSES], 7, "ant"), 1, 9),
        ("y", with_label(3 - CLASSES, 7, 3), 1, 9),
        ("y", with_label(CLASSES // 2, 7, 0), 1, 9),
        ("y", with_label(np.arange(40) % 8, 7, 0), 1, 9),
    ],
)
def test_contradicting_labels_are_refused(name, labels, count, line, tmp_path):
    with pytest.raises(ConfigError) as refusal:
        check(tmp_path / "split.csv", labels, name)
    (problem,) = refusal.value.problems
    assert problem.key == "data.partition.path"
    assert f"{count} of 40" in problem.cause
    assert f"line {line}," in problem.cause
    assert "remove the column" in problem.advice


def test_other_columns_are_not_compared(tmp_path):
    check(tmp_path / "split.csv", SORTED, "noisy_label")


@pytest.mark.slow
def test_only_a_new_run_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    lines = "".join(f"{sample % 2},{sample // 144}\n" for sample in range(1438))
    Path("split.csv").write_text(f"node,label\n{lines}", encoding="utf-8")
    experiment = {
        "name": "labels",
        "nodes": 2,
        "algorithm": "fedavg",
        "data": {"name": "digits", "partition": {"name": "file", "path": "split.csv"}},
        "train": {"lr": 0.1, "batch": 2, "local_steps": 1},
        "run": {"max_rounds": 2},
    }
    with pytest.raises(ConfigError) as refusal:
        dc.run(experiment, out="runs", executor="inline", report=False)
    assert [(each.key, each.value) for each in refusal.value.problems] == [
        ("data.partition.path", '"split.csv"')
    ]
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(data_checks, "check_partition_labels", lambda training, loaded: None)
        run = dc.run(experiment, out="runs", executor="inline", report=False)
    call_in_this_process(tmp_path, "validate", run.folder / "experiment.toml", code=2)
    call_in_this_process(tmp_path, "repeat", run.folder, "--out", "again", "--no-report")
    call_in_this_process(tmp_path, "resume", run.folder, "--set", "run.max_rounds=3", "--no-report")
