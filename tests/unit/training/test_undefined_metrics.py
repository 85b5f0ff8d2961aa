"""Tests of metrics that are undefined because of a node's test samples, not because its model diverged."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from decentral.launch.python_api import FinishedRun
from decentral.results.analysis.metrics import aggregate_nodes, select_curve_rows
from decentral.results.reading.evaluations import mark_undefined
from decentral.results.reading.run_data import JOB
from decentral.results.reporting.tables import build_terminal_table

MODULE = """
import numpy as np
import torch
from torch import nn

from decentral import task

draw = np.random.default_rng(0)
x = draw.normal(size=(400, 4)).astype("float32")
y = (x[:, 0] > x[:, 1]).astype(int)
owner = np.arange(400) % 4
owner[(owner == 3) & (y == 1)] = 2  # all rows of owner 3 have class 0


def recall(outputs, targets):
    right = outputs.argmax(1) == targets
    return torch.stack([right[targets == c].float().mean() for c in (0, 1)]).mean()


def strict(outputs, targets):
    if len(targets.unique()) < 2:
        raise ValueError("only one class")
    return recall(outputs, targets)


def precision(outputs, targets):
    return (targets[outputs.argmax(1) == 1] == 1).float().mean()  # undefined if nothing is found


def made(metric):
    return task(
        model=lambda: nn.Linear(4, 2),
        train=(x[:300], y[:300]),
        test=(x[300:], y[300:]),
        owners=(owner[:300], owner[300:]),
        metrics={"score": metric},
        higher_is_better=True,
    )


RECALL, STRICT, PRECISION = made(recall), made(strict), made(precision)
"""


@pytest.fixture(scope="module", autouse=True)
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("own")
    folder.chmod(0o700)
    (folder / "undefined_scores.py").write_text(MODULE)
    path = [*sys.path]
    sys.path.append(str(folder))
    yield folder
    sys.path[:] = path


def run_task(folder: Path, name: str = "RECALL", **more: Any) -> FinishedRun:
    experiment = {
        "name": "undefined",
        "nodes": 4,
        "topology": "ring",
        "algorithm": "dpsgd",
        "data": {"name": f"undefined_scores:{name}", "partition": "by_group"},
        "evaluate": {"scope": "local"},
        "train": {"lr": 0.3, "batch": 8, "local_steps": 4},
        "run": {"max_rounds": 6, "test_after": 2},
        "target": 0.7,
    }
    return decentral.run(experiment | more, out=folder, executor="inline", report=False)


@pytest.mark.slow
def test_node_with_single_class_test_set_is_not_reported_as_diverged(folder: Path) -> None:
    run = run_task(folder)
    final_metrics = run.logs.evaluations.query("final").set_index("node")["test_score"]
    assert final_metrics.isna().tolist().count(True) == 1
    (undefined_node,) = final_metrics.index[final_metrics.isna()]
    assert run.summary["node_avg"]["dpsgd"] == pytest.approx(
        np.mean([final_metrics[n] for n in range(4) if n != undefined_node])
    )
    scores = run.scores.groupby("time_s")["score"].mean()
    assert run.summary["time_to_target"]["dpsgd"] == scores.index[scores >= 0.7][0]
    header, rows = build_terminal_table(run.logs)
    assert rows[0][header.index("complete")] == "yes; score undefined on 1 of 4 nodes"
    note_prefix = f"score is undefined on node {undefined_node}: it is evaluated on "
    assert [
        note for note in run.logs.manifest["notes"] if note.startswith(note_prefix) and "of one class" in note
    ]
    assert [each for each in run.logs.problems if f"1 of 4 nodes ({undefined_node})" in each.what]


@pytest.mark.parametrize(
    ("name", "evaluate", "message"),
    [
        (
            "STRICT",
            {"scope": "local"},
            r"undefined on node \d: .* of one class; .*only one class \(undefined_",
        ),
        ("RECALL", {"scope": "local", "samples": 1}, "undefined on nodes 0-3: .* raise evaluate.samples"),
        (
            "RECALL",
            {"samples": 1},
            "undefined on the test split: it is evaluated on 1 row of one class, so no",
        ),
    ],
)
def test_metric_that_raises_or_is_undefined_everywhere_is_refused(
    folder: Path, name: str, evaluate: dict[str, Any], message: str
) -> None:
    before = len([*folder.glob("undefined-*")])
    with pytest.raises(ConfigError, match=message):
        run_task(folder, name, evaluate=evaluate)
    assert len([*folder.glob("undefined-*")]) == before


@pytest.mark.slow
def test_tuning_works_when_the_metric_is_undefined_on_one_node(folder: Path) -> None:
    data = {"name": "undefined_scores:RECALL", "partition": "by_group", "validation": 0.2}
    run = run_task(folder, data=data, sweep={"train.lr": [1e-6, 0.3]}, tune={"seeds": [5]})
    assert run.settings["dpsgd"]["train"]["lr"] == 0.3


@pytest.mark.slow
def test_node_is_not_skipped_when_its_model_makes_the_metric_undefined(folder: Path) -> None:
    """Precision is undefined if a model predicts no positives. Skipping that node would inflate the mean."""
    run = run_task(folder, "PRECISION", evaluate={"scope": "global"}).logs
    rows = run.evaluations.drop(columns=["undefined", "left_out"])
    rows.loc[(rows["node"] == 2) & (rows["time_s"] == 0), "score"] = np.nan
    table = aggregate_nodes(run, select_curve_rows(mark_undefined(rows)), [*JOB, "round"]).set_index("round")
    assert np.isnan(table["node_avg"][0])
    assert np.isfinite(table["node_avg"].iloc[1:]).all()
    assert table["undefined"].tolist() == [1, *[0] * (len(table) - 1)]
    assert not table["nonfinite"].any()
