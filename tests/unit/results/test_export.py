"""Tests that the export has the format that DecentralizePy's eval/plot.py reads (commit a5d46be)."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.plan.study import load_study_file
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from decentral.results.reporting.export import export_decentralizepy
from tests.support.harness import SilentDisplay
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit

UNEVEN_EXPERIMENT = """
name = "work"
nodes = 4
data = { name = "quadratic" }
train = { lr = 0.05, batch = 2, local_steps = 1 }
network = { name = "ideal", latency_ms = 1 }
compute = { time_per_round = 0.01, slow_nodes = 2, slow_factor = 3.0 }
run = { max_rounds = 7, time_limit_s = 10.0, test_after = 1 }
arm = [
    { name = "dpsgd", algorithm = "dpsgd", topology = "ring" },
    { name = "adpsgd", algorithm = "adpsgd" },
    { name = "gossip", algorithm = { name = "gossip", period_s = 0.09 } },
]
"""
MOVIELENS_EXPERIMENT = """
name = "ratings"
nodes = 4
seeds = [1]
topology = { name = "edges", path = "graph.edges", format = "edges" }
data = { name = "movielens", partition = "by_group" }
train = { lr = 1.0, batch = 64, local_steps = 10 }
run = { max_rounds = 60, test_after = 60 }
evaluate.scope = "local"
arm = [{ name = "FLAT", algorithm = "dpsgd" }]
"""
SERIES = {"train_loss", "test_loss", "test_acc", "total_bytes", "total_meta", "total_data_per_n"}


def read_job_results(out: Path, arm: int, seed: int) -> list[dict[str, Any]]:
    return read_results(out / f"arm-{arm}" / f"seed-{seed}")


def read_results(folder: Path) -> list[dict[str, Any]]:
    return [json.loads(path.read_text()) for path in sorted((folder / "machine0").glob("*_results.json"))]


def check_results(results: list[dict[str, Any]]) -> list[int]:
    """Check that plot.py can read the results of one seed, and return their iterations."""
    assert results
    iterations = {tuple(node[series]) for node in results for series in SERIES}
    assert len(iterations) == 1, "all series of all nodes must have the same iterations"
    found = [int(key) for key in iterations.pop()]
    assert found == sorted(found)
    assert found[0] > 0, "DecentralizePy counts from 1"
    sent = means(results, "total_bytes").values()
    assert len(set(sent)) == len(found), "the mean byte counts are used as keys and must be unique"
    return found


def means(results: list[dict[str, Any]], series: str) -> dict[int, float]:
    return {int(key): float(np.mean([node[series][key] for node in results])) for key in results[0][series]}


@pytest.mark.slow
def test_every_node_has_every_series(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1, 2)).write(tmp_path / "run")
    assert export_decentralizepy(folder, tmp_path / "out") == []
    assert len(list((tmp_path / "out").glob("arm-*/*/*/*_results.json"))) == 2 * 2 * 4
    results = read_job_results(tmp_path / "out", 0, 2)
    assert len(results) == 4
    assert all(set(node) == SERIES for node in results)
    assert check_results(results) == [5, 10, 15, 20]
    assert means(results, "test_acc")[20] == pytest.approx(100 * (0.7 * (1 - np.exp(-3)) + 0.01))
    last = results[3]
    assert last["total_data_per_n"]["20"] == 40_000_000
    assert last["total_meta"]["20"] == 40 * 120
    assert last["total_bytes"]["20"] == 40_000_000 + 40 * 120


@pytest.mark.slow
def test_export_handles_nodes_with_different_speeds_and_rare_sends(tmp_path: Path) -> None:
    (tmp_path / "work.toml").write_text(UNEVEN_EXPERIMENT)
    options = RunOptions(out=tmp_path / "runs", executor="inline", command=())
    folder = run_experiment(load_study_file(tmp_path / "work.toml"), options, SilentDisplay())
    export_decentralizepy(folder, tmp_path / "out")
    for arm in ("dpsgd", "adpsgd", "gossip"):
        assert len(check_results(read_results(tmp_path / "out" / arm / "seed-1"))) > 1


def test_metrics_other_than_accuracy_are_not_rescaled(tmp_path: Path) -> None:
    folder = SyntheticRun(metric="rmse", higher_is_better=False, seeds=(1,)).write(tmp_path / "run")
    notes = export_decentralizepy(folder, tmp_path / "out")
    assert means(read_job_results(tmp_path / "out", 0, 1), "test_acc")[20] == pytest.approx(
        0.7 * (1 - np.exp(-3))
    )
    assert [note.partition(":")[0] for note in notes if "test_acc" in note] == ["mosaic", "el"]


@pytest.mark.slow
def test_the_folder_of_a_seed_has_all_arms(tmp_path: Path) -> None:
    export_decentralizepy(SyntheticRun(seeds=(1, 2)).write(tmp_path / "run"), tmp_path / "out")
    arms = sorted((tmp_path / "out" / "seed-2").iterdir())
    assert [read_results(arm) for arm in arms] == [
        read_job_results(tmp_path / "out", arm, 2) for arm in (0, 1)
    ]
    assert read_results(arms[0]) != read_results(arms[1])


@pytest.mark.parametrize("released", [False, True])
def test_each_arm_has_the_units_of_its_dataset(released: bool, tmp_path: Path) -> None:
    """The releases 4ed473b and 4cd385f7 did not log the accuracy on MovieLens."""
    ratings = SyntheticArm(name="ratings", settings={"data": {"name": "movielens"}})
    folder = SyntheticRun(arms=(ratings, SyntheticArm(name="images")), seeds=(1,)).write(tmp_path / "run")

    def make_movielens(line: dict[str, Any]) -> None:
        if "metric" in line:
            line.update(metric="rmse", higher_is_better=False)
        if line.pop("test_acc", None) is not None:
            line.update(test_loss=6.25, test_rmse=2.5, **({} if released else {"test_half_star_acc": 0.06}))

    for log in (folder / "arm-0").rglob("*.jsonl"):
        edit(log, make_movielens)
    notes = export_decentralizepy(folder, tmp_path / "out")
    results = read_job_results(tmp_path / "out", 0, 1)
    assert check_results(results) == [5, 10, 15, 20]
    assert means(results, "test_loss")[20] == 2.5
    assert means(results, "test_acc")[20] == pytest.approx(np.nan if released else 6.0, nan_ok=True)
    assert [note.partition(":")[0] for note in notes] == ["ratings"] * released
    assert means(read_job_results(tmp_path / "out", 1, 1), "test_acc")[20] == pytest.approx(
        70 * (1 - np.exp(-3))
    )


@pytest.mark.slow
def test_movielens_has_the_values_of_decentralizepy(
    data_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DecentralizePy at commit a5d46be, with its own split and batches, reports 2.43 and 6.55."""
    if not (data_folder / "ml-latest-small" / "ratings.csv").is_file():
        pytest.skip("DECENTRAL_DATA does not hold ml-latest-small")
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "graph.edges").write_text("4\n0 1\n1 2\n2 3\n3 0\n0 2\n")
    (tmp_path / "ratings.toml").write_text(MOVIELENS_EXPERIMENT)
    options = RunOptions(out=tmp_path / "runs", executor="inline", command=(), report=False)
    folder = run_experiment(load_study_file(tmp_path / "ratings.toml"), options, SilentDisplay())
    assert export_decentralizepy(folder, tmp_path / "out") == []
    # plot.py would look for a server's results in a folder whose name starts with "FL".
    results = read_results(tmp_path / "out" / "seed-1" / "arm-FLAT")
    assert means(results, "test_loss")[60] == pytest.approx(2.43, abs=0.2)
    assert means(results, "test_acc")[60] == pytest.approx(6.55, abs=1.5)


def test_iterations_that_a_node_lacks_are_left_out_and_reported(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    log = folder / "arm-0" / "seed-1" / "nodes" / "001.jsonl"
    lines = log.read_text().splitlines(keepends=True)
    log.write_text("".join(lines[: len(lines) // 2]))
    exported = export_decentralizepy(folder, tmp_path / "out")
    assert check_results(read_job_results(tmp_path / "out", 0, 1)) == [5, 10]
    assert any("2 iteration(s) were left out" in note for note in exported)


def test_ranks_start_at_0_even_if_node_0_is_missing(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    (folder / "arm-0" / "seed-1" / "nodes" / "000.jsonl").unlink()
    export_decentralizepy(folder, tmp_path / "out")
    written = sorted((tmp_path / "out" / "arm-0" / "seed-1" / "machine0").iterdir())
    assert [path.name for path in written] == [
        ".decentral-owned",
        *(f"{rank}_results.json" for rank in range(3)),
    ]


def test_diverged_nodes_keep_their_iterations(tmp_path: Path) -> None:
    spec = SyntheticRun(arms=(SyntheticArm(name="a", diverged=(2,)),), seeds=(1,), absent=())
    export_decentralizepy(spec.write(tmp_path / "run"), tmp_path / "out")
    results = read_job_results(tmp_path / "out", 0, 1)
    assert check_results(results) == [5, 10, 15, 20]
    assert "null" not in json.dumps(results)
    assert [np.isnan(node["test_acc"]["20"]) for node in results] == [False, False, True, False]


def test_jobs_without_logs_are_reported(tmp_path: Path) -> None:
    spec = SyntheticRun(seeds=(1,), absent=(("el", 1),), state="failed")
    notes = export_decentralizepy(spec.write(tmp_path / "run"), tmp_path / "out")
    assert notes == ["el, seed 1: there is nothing to export, because no iteration was logged by all nodes"]
    assert {path.parts[-4:-2] for path in (tmp_path / "out").rglob("*_results.json")} == {
        ("arm-0", "seed-1"),
        ("seed-1", "arm-0"),
    }
