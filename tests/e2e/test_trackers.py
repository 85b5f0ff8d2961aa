"""Trackers receive every metric of the report exactly once, and a failing tracker is harmless."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.results.notebook import Results
from tests.lab.experiments import add_brake, endless_experiment, short_experiment
from tests.lab.launching import Run, read_json_lines, run_cli
from tests.support.paths import ROOT
from tests.support.user_programs import call_in_this_process
from tests.support.waiting import wait_for

pytestmark = pytest.mark.timeout(300)
EXAMPLE = re.findall(
    r"```python\n(.*?)```", (ROOT / "docs/guides/trackers.md").read_text(encoding="utf-8"), re.DOTALL
)[0]
CUSTOM_TRACKERS = """
import json

class Heard:
    def begin(self, job):
        self.file = job.run.parent / "heard.jsonl"
        self.name = job.name
        self.say("begin", id=job.id, resumed=job.resumed, lr=job.settings["train.lr"])

    def log(self, round, time_s, scores):
        self.say("log", time_s=time_s, score=scores["node_avg"])

    def end(self, state, summary):
        self.say("end", state=state, score=summary.get("node_avg"))

    def say(self, hook, **what):
        with self.file.open("a") as file:
            print(json.dumps({"job": self.name, "hook": hook, **what}), file=file)

class Failing(Heard):
    def log(self, round, time_s, scores):
        if time_s > 0:
            raise OSError("nobody answers")
"""
Curve = list[tuple[float, float]]


def read_curve(run: Path, arm: str) -> Curve:
    """Return the time and the mean metric over nodes of every evaluation, read from the logs."""
    rows = Results(run).logs.evaluations
    rows = rows[(rows["arm"] == arm) & ~rows["final"]]
    return [(float(at), float(part["score"].mean())) for at, part in rows.groupby("time_s")]


@pytest.mark.exhaustive(reason="its smallest case needs about 20 s of CPU time")
def test_tracker_receives_each_metric_once_across_a_resume(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(CUSTOM_TRACKERS)
    arguments = "--track", "mine:Heard", "--set=checkpoint.every=5", "--set=nodes=4", "--set=network=ideal"
    tracker_log = tmp_path / "out" / "heard.jsonl"
    with Run(tmp_path, add_brake(short_experiment(600), tmp_path / "brake"), *arguments) as run:
        wait_for(  # metrics must arrive while the run is in progress
            "it hears no scores",
            lambda: tracker_log.exists() and tracker_log.read_text().count('"log"') > 2,
            100,
        )
        assert run.process.poll() is None
        run.process.send_signal(signal.SIGINT)
        assert run.wait_for_exit() == 5, run.output
        (tmp_path / "brake").touch()
        interrupted_job = read_json_lines(tracker_log)[-1]["job"]
        resumed = run_cli("resume", run.run_folder, "--no-report", *arguments[:2], cwd=tmp_path)
        assert resumed.returncode == 0, resumed.stdout
        calls = [line for line in read_json_lines(tracker_log) if line["job"] == interrupted_job]
        begin_calls = [line for line in calls if line["hook"] == "begin"]
        assert [line["resumed"] for line in begin_calls] == [False, True]
        assert len({line["id"] for line in begin_calls}) == 1
        assert begin_calls[0]["lr"] == 0.05
        scores = [(line["time_s"], line["score"]) for line in calls if line["hook"] == "log"]
        np.testing.assert_allclose(scores, read_curve(run.run_folder, interrupted_job.split()[0]))
        assert [line["state"] for line in calls if line["hook"] == "end"] == ["interrupted", "done"]
        assert calls[-1]["score"] == pytest.approx(
            Results(run.run_folder).summary.loc[interrupted_job.split()[0], "node_avg"]
        )


@pytest.mark.slow
def test_run_continues_when_a_tracker_fails(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(CUSTOM_TRACKERS)
    experiment = add_brake(endless_experiment(nodes=4, test_after=2), tmp_path / "brake")
    with Run(tmp_path, experiment, "--set=network=ideal", "--track", "mine:Failing") as run:
        wait_for("nothing is said", lambda: "--track mine:Failing failed" in run.output, 100)
        (metrics,) = run.run_folder.glob("*/*/metrics.jsonl")
        before = metrics.stat().st_size
        wait_for("progress of the run", lambda: metrics.stat().st_size > before, 100)
        run.process.send_signal(signal.SIGINT)
        assert run.wait_for_exit() == 5
        assert run.output.count("OSError: nobody answers") == 1


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("tensorbord", "did you mean tensorboard?"),
        ("absent:Tracker", "put it next to the experiment"),
        ("json:JSONDecoder", "not a class with the methods begin, log and end"),
    ],
)
def test_invalid_tracker_is_rejected_before_the_run_starts(name: str, problem: str, tmp_path: Path) -> None:
    with Run(tmp_path, short_experiment(), "--track", name) as run:
        assert run.wait_for_exit() == 2
        assert problem in run.output
    assert not (tmp_path / "out").exists()


def read_wandb_records(path: Path) -> Iterator[Any]:
    """Yield the records of a wandb file.

    As in a LevelDB log, the records are split into fragments, which are stored in blocks of 32 KiB.
    """
    from wandb.proto.wandb_internal_pb2 import Record

    content, offset, record_bytes = path.read_bytes(), 7, b""
    while offset + 7 <= len(content):
        if (remaining := -offset % 32768) < 7 and remaining:
            offset += remaining
            continue
        _, length, kind = struct.unpack("<IHB", content[offset : offset + 7])
        record_bytes += content[offset + 7 : offset + 7 + length]
        offset += 7 + length
        if kind in (1, 4):  # a full record, or the last fragment of one
            record = Record()
            record.ParseFromString(record_bytes)
            record_bytes = b""
            yield record


@pytest.fixture(scope="module")
def often(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a finished run whose two arms are evaluated more than once per round."""
    return run_inline(tmp_path_factory.mktemp("often"), "--set", "run.test_every_s=4e-5")


def run_inline(folder: Path, *options: str) -> Path:
    """Run an experiment with two arms and no tracker, and return its run folder."""
    (folder / "e.toml").write_text(short_experiment().replace("nodes = 12", "nodes = 4"))
    call_in_this_process(
        folder, "run", "e.toml", "--executor", "inline", "--no-report", "--out", "out", *options
    )
    return next(folder.glob("out/*"))


def replay_in_two_sessions(complete: Path, folder: Path, tracker: str, **variables: str) -> Path:
    """Replay a copy of a run to ``tracker`` in two sessions, and return the copy.

    The first session sees the run as Ctrl-C leaves it, with the observer one evaluation behind the nodes. The
    second session sees the finished run.
    """
    run = shutil.copytree(complete, folder / complete.name)
    for averages in run.glob("*/*/metrics.jsonl"):
        end_s = read_json_lines(averages)[9]["time_s"]
        for log in (averages, *averages.parent.glob("nodes/*.jsonl")):
            kept = [
                line
                for line in read_json_lines(log)
                if line.get("time_s", 0.0) <= end_s - (log == averages) * 1e-9
            ]
            log.write_text("".join(json.dumps(line) + "\n" for line in kept))
    manifest = (run / "manifest.json").read_text()
    (run / "manifest.json").write_text(manifest.replace('"done"', '"interrupted"'))
    for _ in range(2):
        command = [
            sys.executable,
            "-P",
            "-m",
            "decentral.launch.runs.tracking",
            str(run),
            tracker,
            str(folder),
        ]
        environment = {**os.environ, "PYTHONPATH": str(ROOT), **variables}
        result = subprocess.run(command, input=b"over", capture_output=True, env=environment, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        shutil.copytree(complete, run, dirs_exist_ok=True)
    return run


CURVES = ("node_avg", "avg_model", "consensus")


def assert_curves_complete(run: Path, arm: str, points: Sequence[Sequence[float]]) -> None:
    """Assert that ``points`` covers every evaluation, with the metrics that held at that time.

    Each point is a time followed by the values of ``CURVES``.
    """
    folder, evaluations = run / arm / "seed-1", []
    for log in (*folder.glob("nodes/*.jsonl"), folder / "metrics.jsonl"):
        lines = [line for line in read_json_lines(log) if line["event"] == "evaluation" and not line["final"]]
        evaluations.append({line["time_s"]: line for line in lines})
    times = [row[0] for row in points]
    assert times == sorted(set(times))
    (last_s,) = (line["time_s"] for line in read_json_lines(folder / "metrics.jsonl") if line.get("final"))
    assert {at for log in evaluations for at in log if at <= last_s} <= set(times)
    for at, *scores in points:
        *nodes, mean = ([line for then, line in log.items() if then <= at][-1] for log in evaluations)
        expected = [
            np.mean([node["test_distance"] for node in nodes]),
            mean["test_distance"],
            mean["consensus"],
        ]
        np.testing.assert_allclose(scores, expected, rtol=1e-6)


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
def test_tensorboard_shows_every_point(often: Path, tmp_path: Path) -> None:
    """TensorBoard shows one point per step, and discards points when the step does not increase."""
    reader = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run = replay_in_two_sessions(often, tmp_path, "tensorboard")
    for arm in ("synchronous", "asynchronous"):
        events = reader.EventAccumulator(str(run / "tensorboard" / f"{arm} seed 1")).Reload()
        shown = [{event.step: event for event in events.Scalars(name)} for name in CURVES]
        assert list(shown[0]) == sorted(shown[0])
        rows = [[curve[step] for curve in shown] for step in shown[0]]
        assert_curves_complete(
            run, arm, [(row[0].wall_time, *(event.value for event in row)) for row in rows]
        )
        assert min(shown[0]) == 0
        assert 20 <= events.Scalars("round")[-1].value <= 25
        final = events.Scalars("final/node_avg")[-1]
        assert final.value == pytest.approx(Results(run).summary.loc[arm, "node_avg"], rel=1e-6)
        settings = events.Tensors("settings/text_summary")[-1]
        assert b"train.lr = 0.05" in settings.tensor_proto.string_val[0]


@pytest.mark.exhaustive(reason="its smallest case needs about 10 s of CPU time")
def test_wandb_loses_nothing_offline(often: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If two folders have the same run ID, the one that is synced last replaces the other."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    pytest.importorskip("wandb")
    run = replay_in_two_sessions(often, tmp_path, "wandb", WANDB_MODE="offline")
    files = list(run.glob("wandb/offline-run-*/run-*.wandb"))
    unsynced = [file for file in files if not file.with_suffix(".wandb.synced").exists()]
    assert (len(files), len(unsynced)) == (4, 2)
    for path in unsynced:
        records = list(read_wandb_records(path))
        (described,) = [record.run for record in records if record.HasField("run")]
        config = {item.key: json.loads(item.value_json) for item in described.config.update}
        assert (described.project, config["train.lr"]) == ("lab", 0.05)
        history = [
            {item.key or item.nested_key[0]: json.loads(item.value_json) for item in record.history.item}
            for record in records
            if record.HasField("history")
        ]
        assert_curves_complete(
            run,
            described.display_name.split()[0],
            [[row[key] for key in ("time_s", *CURVES)] for row in history],
        )


MLFLOW = """
import json
from types import SimpleNamespace

class MlflowClient:
    get_experiment_by_name = search_runs = log_param = lambda *_: None
    create_experiment = lambda self, name: name

    def create_run(self, group, run_name, tags):
        return SimpleNamespace(info=SimpleNamespace(run_id=f"{group} {run_name}"))

    def log_metric(self, run, name, value, **when):
        with open("heard.jsonl", "a") as file:
            print(json.dumps([run, name, value]), file=file)

    def set_terminated(self, run, status):
        self.log_metric(run, "status", status)
"""
"""A stub of the parts of mlflow that the documented example uses."""


@pytest.mark.slow
def test_documented_mlflow_tracker_works(tmp_path: Path) -> None:
    (tmp_path / "mlflow.py").write_text(MLFLOW)
    (tmp_path / "my_tracker.py").write_text(EXAMPLE)
    run = run_inline(tmp_path)
    replayed = run_cli("resume", run, "--no-report", "--track", "my_tracker:MLflow", cwd=tmp_path)
    assert (replayed.returncode, "failed" in replayed.stdout) == (0, False), replayed.stdout
    tracker_log = [json.loads(line) for line in (tmp_path / "heard.jsonl").read_text().splitlines()]
    for arm in ("synchronous", "asynchronous"):
        found = {name: [] for _, name, _ in tracker_log}
        for job, name, value in tracker_log:
            if job == f"lab {arm} seed 1":
                found[name].append(value)
        assert found["status"] == ["FINISHED"]
        assert found["node_avg"] == pytest.approx([score for _, score in read_curve(run, arm)])
