"""Centralized training is shown in the results, but it does not change the results of other arms."""

from __future__ import annotations

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest

from decentral.launch.plan.study import build_study
from decentral.results.analysis.compare import compare_arms
from decentral.results.analysis.target_times import find_target
from decentral.results.analysis.winners import find_winners, name_rivals
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.export import export_decentralizepy
from decentral.results.reporting.headline import build_headline, describe_final_results, describe_traffic
from decentral.results.reporting.paper_table import format_paper_table
from decentral.results.reporting.report import render_report
from decentral.results.reporting.tables import build_outcome_table, build_target_table
from tests.support.harness import run, write_and_load_experiment

pytestmark = pytest.mark.slow
EXPERIMENT = """
name = "baselines"
seeds = [1, 2, 3]
nodes = 3
data = { name = "quadratic", d = 16, rows = 64, correlation = "none", heterogeneity = 0.05 }
network = { name = "star", fast_mbps = 0.01 }
compute = { time_per_round = 0.1 }
run = { max_rounds = 6, test_after = 1 }
train = { local_steps = 2, batch = 4 }
arm = [
    { name = "ring", algorithm = "dpsgd", topology = "ring", train = { lr = 0.15 } },
    { name = "fed", algorithm = "fedavg", train = { lr = 0.005 } },
    { name = "cen", algorithm = "centralized", train = { lr = 0.3 } },
]
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("baselines")
    study = build_study(write_and_load_experiment(folder, EXPERIMENT))
    jobs = []
    for job in study.jobs:
        name = f"{job.arm.slug}/seed-{job.seed}"
        run(job.arm, folder / name, seed=job.seed)
        jobs.append({"arm": job.arm.name, "seed": job.seed, "folder": name, "state": "done", "lost": []})
    (folder / "resolved.json").write_text(json.dumps(study.experiment.resolved()))
    (folder / "manifest.json").write_text(json.dumps({"state": "done", "jobs": jobs}))
    return folder


def read_only_arms(folder: Path, copy: Path, *arms: str) -> Run:
    shutil.copytree(folder, copy)
    for name, key, field in (("resolved.json", "arms", "name"), ("manifest.json", "jobs", "arm")):
        content = json.loads((copy / name).read_text())
        content[key] = [entry for entry in content[key] if entry[field] in arms]
        (copy / name).write_text(json.dumps(content))
    return read_run(copy)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("target", [None, 3.5])
def test_adding_centralized_training_changes_no_other_result(
    target: float | None, folder: Path, tmp_path: Path
) -> None:
    whole, without = read_run(folder), read_only_arms(folder, tmp_path / "copy", "ring", "fed")
    whole, without = (
        replace(each, resolved={**each.resolved, "target": target}) for each in (whole, without)
    )
    table, expected = compare_arms(whole), compare_arms(without)
    assert table["node_avg"].idxmin() == table["time_to_target"].idxmin() == 2
    pd.testing.assert_frame_equal(table[:2].drop(columns="arm"), expected.drop(columns="arm"))
    winners = find_winners(whole, whole.arms)
    assert winners["node_avg"] == winners["avg_model"] == "ring"
    # A time in the headline has as many decimals as its column in the table.
    headline, plain = (re.sub(r"after [^;,]+ s", "", build_headline(each)) for each in (whole, without))
    assert headline.startswith(f"{plain} Centralized training is a reference")
    assert name_rivals(whole) == "every other arm except centralized training"
    assert name_rivals(without) == "every other arm"
    for describe in (describe_traffic, describe_final_results):
        assert describe(whole) == describe(without)
    _, _, ring, fed, cen, _, caption = format_paper_table(whole, "markdown").splitlines()
    assert ["**" in row for row in (ring, fed, cen)] == [True, False, False]
    assert "Centralized training ignores the network" in caption


def test_times_are_relative_to_the_fastest_ranked_arm(folder: Path) -> None:
    whole = read_run(folder)
    times, _ = build_target_table(replace(whole, resolved={**whole.resolved, "target": 3.5}))
    assert times is not None
    assert times.rows[0][times.headings.index("time relative to ring")].text == "not ranked"


def test_centralized_training_alone_has_a_target(folder: Path, tmp_path: Path) -> None:
    assert find_target(read_only_arms(folder, tmp_path / "copy", "cen")) is not None


def test_the_table_of_outcomes_includes_the_messages_of_a_server(folder: Path) -> None:
    table = build_outcome_table(read_run(folder))
    assert table is not None
    delivered = table.headings.index("delivered")
    counts = {row[0].text: row[delivered].text for row in table.rows if row[2].text == "messages"}
    assert (counts["ring"], counts["fed"]) == ("36", "36")  # Two models per node and round, in both arms.


def test_caption_names_a_tuned_server_link(folder: Path, tmp_path: Path) -> None:
    tuning = shutil.copytree(folder, tmp_path / "tuning")
    resolved = json.loads((tuning / "resolved.json").read_text())
    resolved["sweep"] = {"train.lr": [0.1, 0.2], "algorithm.server_upload_mbps": [1, 2]}
    (tuning / "resolved.json").write_text(json.dumps(resolved))
    table = format_paper_table(replace(read_run(folder), folder=tmp_path), "markdown")
    assert "The tuning also chose algorithm.server_upload_mbps, so" in table.replace("\\", "")


def test_recorded_fields_may_have_the_names_of_internal_columns(folder: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(folder, tmp_path / "copy")
    names = ("finished", "value", "point", "idle", "index", "nodes", "score", "final", "left_out", "recorded")
    for path in copy.glob("ring/*/nodes/*.jsonl"):
        events = [json.loads(line) for line in path.read_text().splitlines()]
        events = [each | dict.fromkeys(names, 7) if each["event"] == "round" else each for each in events]
        path.write_text("".join(json.dumps(each) + "\n" for each in events))
    exported = []
    for source, out in ((folder, tmp_path / "plain"), (copy, tmp_path / "recorded")):
        export_decentralizepy(source, out)
        exported.append(json.loads((out / "ring/seed-1/machine0/0_results.json").read_text()))
    assert exported[1] == exported[0] | {name: dict.fromkeys("123456", 7) for name in names}
    assert "finished" in render_report(read_run(copy), [])
