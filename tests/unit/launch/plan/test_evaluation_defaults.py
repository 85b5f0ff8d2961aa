"""The default evaluation interval, and the nodes that count by default."""

from __future__ import annotations

import json

import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.plan.study import build_study, load_study_file
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.runs.earlier_run import load_experiment

BASE = """
name = "defaults"
nodes = 8
algorithm = { name = "divshare", recipients = 3 }
fragments.count = 4
data = "digits"
train = { lr = 0.1, batch = 8, local_steps = 8 }
"""
TARGET = "target = 0.8\n"
SMALL_BATCH = "run.max_rounds = 20\ncompute.time_per_round = 1.0\narm = [{ train.batch = 1 }]"
PHONES = {
    str(node): {"active": [0 if node < 2 else 30], "inactive": [100], "finish_time": 100} for node in range(8)
}
TRACE = 'timeline = [{ path = "phones.json" }]\n'


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_experiment(folder, lines):
    (folder / "phones.json").write_text(json.dumps(PHONES))
    (folder / "links.csv").write_text("from_s,until_s,nodes,away\n0,5,1,true\n")
    (path := folder / "e.toml").write_text(BASE + lines)
    return path


@pytest.mark.parametrize(
    ("lines", "interval_s"),
    [
        (TARGET + "run.max_rounds = 8", 1),
        (TARGET + "run.max_rounds = 60", 3),
        (TARGET + "run.max_rounds = 79", 3),
        (TARGET + "run.max_rounds = 5000", 10),
        (TARGET + "run = { max_rounds = 5000, time_limit_s = 100 }", 5),
        (TARGET + "run.time_limit_s = 6\ncompute.time_per_round = 0.1", 0.3),
        (TARGET + "run.max_rounds = 60\n[sweep]\n'train.lr' = [0.1, 0.2]", 3),
        (TARGET + "run.max_rounds = 60\n[sweep]\n'compute.time_per_round' = [1.0, 2.0]", 3),
        (TARGET + "run = { max_rounds = 60, test_after = 10 }", 10),
        (TARGET + "run = { max_rounds = 60, test_every_s = 7 }", 7),
        ("run.max_rounds = 60", 3),  # A node trains on 192 samples between evaluations of 359 samples.
        (SMALL_BATCH, 10),
        ("evaluate.samples = 80\n" + SMALL_BATCH, 1),
    ],
)
def test_a_job_is_evaluated_about_twenty_times_with_a_target_or_if_that_is_cheap(tmp_path, lines, interval_s):
    jobs = load_study_file(write_experiment(tmp_path, lines)).jobs
    assert {job.arm.run.test_every_s for job in jobs} == {interval_s}
    assert {job.arm.run.test_after for job in jobs} == {10}  # The rule for nodes that do not average uses it.


@pytest.mark.parametrize(
    ("lines", "nodes"),
    [
        (TRACE, "all"),
        (TRACE + 'evaluate.nodes = "present"', "present"),
        ('timeline = [{ path = "links.csv" }]', None),
        ("timeline = [{ nodes = [1], until_s = 5, away = true }]", None),
        ("timeline = [{ nodes = [0, 1, 2], until_s = 5, away = true }]", None),
        ("timeline = [{ nodes = [0, 1, 2, 3], until_s = 5, away = true }]", "all"),
    ],
)
def test_all_nodes_count_with_an_availability_trace_or_if_few_start(tmp_path, lines, nodes):
    (job,) = load_study_file(write_experiment(tmp_path, f"run.time_limit_s = 60\n{lines}")).jobs
    assert job.arm.evaluate.nodes == nodes


@pytest.mark.slow
def test_the_first_devices_of_a_trace_cannot_meet_the_target_alone(tmp_path):
    lines = TARGET + TRACE + "run = { time_limit_s = 60, test_after = 1, stop_at_target = true }"
    results = dc.run(write_experiment(tmp_path, lines), out=tmp_path, executor="inline", report=False)
    scores = {}
    for path in results.folder.glob("**/nodes/*.jsonl"):
        events = [json.loads(line) for line in path.read_text().splitlines()]
        scores[path] = [(each["time_s"], each["test_acc"]) for each in events if each.get("instant")]
    assert len(scores) == 8

    def sum_scores(now_s):
        return sum([score for time_s, score in own if time_s <= now_s][-1] for own in scores.values())

    expected_s = next(time_s for time_s in range(60) if sum_scores(time_s) >= 8 * 0.8)
    assert results.summary["time_to_target"].item() == expected_s > 30


@pytest.mark.slow
def test_a_longer_run_keeps_its_interval(tmp_path):
    path = write_experiment(tmp_path, TARGET + "run.max_rounds = 6")
    short = dc.run(path, out=tmp_path, executor="inline", report=False)
    stored = load_experiment(RunFolder(short.folder))
    arms = [
        arm.model_copy(update={"run": arm.run.model_copy(update={"max_rounds": 600})}) for arm in stored.arms
    ]
    (job,) = build_study(stored.model_copy(update={"arms": tuple(arms)})).jobs
    assert job.arm.run.test_every_s == 1


@pytest.mark.slow
def test_the_file_of_an_older_run_is_refused_with_the_lines_that_restore_its_jobs(tmp_path):
    old_defaults = 'evaluate.nodes = "present"\nrun.test_every_s = 10.0\n'
    path = write_experiment(tmp_path, TARGET + TRACE + "run.time_limit_s = 4\n" + old_defaults)
    folder = dc.run(path, out=tmp_path, executor="inline", report=False).folder
    resolved = json.loads((folder / "resolved.json").read_text())
    resolved["rules"] = 1
    resolved["arms"][0]["evaluate"]["nodes"] = None
    (folder / "resolved.json").write_text(json.dumps(resolved))
    (job,) = build_study(load_experiment(RunFolder(folder))).jobs
    assert not job.world.counts_all_nodes
    stored_file = write_experiment(folder, TARGET + TRACE + "run.time_limit_s = 4\n").replace(
        folder / "experiment.toml"
    )
    with pytest.raises(ConfigError) as refusal:
        dc.run(stored_file, out=tmp_path, executor="inline", report=False)
    assert refusal.value.problems[1:] == ("write run.test_every_s = 10.0", 'write evaluate.nodes = "present"')
    stored_file.write_text(stored_file.read_text() + old_defaults)
    again = dc.run(stored_file, out=tmp_path, executor="inline", report=False)
    assert again.logs.jobs[0].memberships
