"""Tests for reading complete and damaged run folders. All intact data must be kept."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from matplotlib.figure import Figure

from decentral.errors import ConfigError
from decentral.results.analysis.compare import summarize_jobs
from decentral.results.analysis.metrics import aggregate_evaluations
from decentral.results.notebook import Results
from decentral.results.reading.log_file import read_log
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import FIELDS, Run
from decentral.results.reporting.report import write_report
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit

TWO_ARMS = SyntheticRun(
    arms=(SyntheticArm(name="a/b <c>", asynchronous=True), SyntheticArm(name="el")),
    seeds=(1, 2),
    network=True,
)
JOB = "arm-0/seed-1"
LOG, NETWORK_LOG = f"{JOB}/nodes/000.jsonl", f"{JOB}/network.jsonl"
FULL_COUNTS = {
    "rounds": 2 * 2 * 4 * 20,
    "evaluations": 2 * 2 * 4 * 6,
    "averages": 2 * 2 * 6,
    "ends": 2 * 2 * 4,
}
FULL_COUNTS |= {"uplinks": 2 * 2 * 4, "links": 2 * 2 * 4 * 3}


def counts(run: Run) -> dict[str, int]:
    """Return the number of rows in each table of ``run``."""
    return {name: len(getattr(run, name, getattr(run.network, name, ()))) for name in FULL_COUNTS}


def format_problems(run: Run) -> str:
    return "\n".join(f"{problem.where}: {problem.what}" for problem in run.problems)


def test_complete_run_is_read_without_problems(tmp_path: Path) -> None:
    run = read_run(TWO_ARMS.write(tmp_path / "run"))
    assert run.problems == ()
    assert run.complete
    assert run.arms == ("a/b <c>", "el"), "arm names come from the manifest, not from folder names"
    assert (run.metric.name, run.metric.higher_is_better) == ("acc", True)
    assert counts(run) == FULL_COUNTS
    assert set(FIELDS["round"]) <= set(run.rounds)
    assert run.rounds["node"].dtype == np.int64
    first = run.evaluations.iloc[0]
    assert (first["score"], first["test_loss"]) == pytest.approx((-0.05, 1.05))
    assert (run.jobs[0].rounds, run.jobs[0].asked_rounds) == ((20, 20), 20)
    assert run.network.headers["el", 2]["compute_s"] == [0.25] * 4
    assert run.network.transfers["start_s"].max() < 5 * 0.25


def truncate_to(size: int) -> Callable[[Path], object]:
    return lambda path: path.write_bytes(path.read_bytes()[:size])


def replace_once(old: str, new: str) -> Callable[[Path], object]:
    return lambda path: path.write_text(path.read_text().replace(old, new, 1))


def corrupt_lines(path: Path) -> None:
    lines = path.read_bytes().splitlines(keepends=True)
    lines[3:6] = [b'{"event":"round","rou\n', b"\x00\xff\xfe\n", b'["event"]\n']
    path.write_bytes(b"".join(lines))


DAMAGES: list[tuple[str, Callable[[Path], object], str, dict[str, int]]] = [
    (LOG, truncate_to(-30), "its last line is cut off", {"ends": -1}),
    (LOG, truncate_to(-30), "the log has no end event for 1 of 4 nodes (0)", {"ends": -1}),
    (LOG, corrupt_lines, "3 damaged line(s) were skipped; the first is line 4", {"rounds": -3}),
    (LOG, replace_once('"v":1', '"v":2'), "schema version 2 is unknown", {}),
    (LOG, replace_once('"metric":"acc"', '"metric":"rmse"'), "the logs use different metrics", {}),
    (
        LOG,
        Path.unlink,
        "there is no log for 1 of 4 nodes (0)",
        {"rounds": -20, "evaluations": -6, "ends": -1},
    ),
    (f"{JOB}/metrics.jsonl", Path.unlink, f"{JOB}/metrics.jsonl: the file is missing", {"averages": -6}),
    (NETWORK_LOG, Path.unlink, "network.jsonl: the file is missing", {"uplinks": -4, "links": -12}),
    (NETWORK_LOG, truncate_to(-30), "its last line is cut off", {}),
]


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("name", "damage", "message", "lost"), DAMAGES)
def test_damage_is_reported_and_the_rest_is_kept(
    name: str, damage: Callable[[Path], object], message: str, lost: dict[str, int], tmp_path: Path
) -> None:
    folder = TWO_ARMS.write(tmp_path / "run")
    damage(folder / name)
    run = read_run(folder)
    assert message in format_problems(run)
    assert counts(run) == {table: count + lost.get(table, 0) for table, count in FULL_COUNTS.items()}
    assert run.complete == (not lost.get("ends"))


def test_algorithm_that_never_aggregates_is_reported(tmp_path: Path) -> None:
    folder = TWO_ARMS.write(tmp_path / "run")
    for log in (folder / JOB / "nodes").iterdir():
        log.write_text(re.sub(r'"aggregated":\d+', '"aggregated":0', log.read_text()))
    (problem,) = read_run(folder).problems
    assert problem.where == JOB
    assert "no node aggregated any of them" in problem.what


@settings(deadline=None)
@given(st.integers(min_value=0))
def test_truncated_log_keeps_all_complete_lines(tmp_path_factory: pytest.TempPathFactory, cut: int) -> None:
    lines = [{"event": "header", "v": 1, "node": 3}]
    lines += [{"event": "round", "round": r, "train_loss": r / 7, "note": "é"} for r in range(1, 6)]
    content = "".join(json.dumps(line, ensure_ascii=False) + "\n" for line in lines).encode()
    cut %= len(content) + 1
    path = tmp_path_factory.getbasetemp() / "003.jsonl"
    path.write_bytes(content[:cut])
    log = read_log(path)
    complete_lines = content[:cut].count(b"\n")
    cut_at_line_end = cut < len(content) and content[cut : cut + 1] == b"\n"
    assert len(log.events_of("round")) + bool(log.header) == complete_lines + cut_at_line_end
    if not cut_at_line_end and cut and content[cut - 1 : cut] != b"\n":
        assert any("cut off" in problem for problem in log.problems)


def test_jobs_that_did_not_start_are_listed_as_incomplete(tmp_path: Path) -> None:
    """One job is pending in the manifest. The other job appears only in the experiment's settings."""
    spec = SyntheticRun(arms=TWO_ARMS.arms, seeds=(1, 2), absent=(("el", 1),), state="failed")
    folder = spec.write(tmp_path / "run")
    manifest = json.loads((folder / "manifest.json").read_text())
    manifest["jobs"].pop()
    (folder / "manifest.json").write_text(json.dumps(manifest))
    shutil.rmtree(folder / "arm-1" / "seed-2")
    run = read_run(folder)
    assert [job.state for job in run.jobs] == ["done", "done", "pending", "not started"]
    assert [job.complete for job in run.jobs] == [True, True, False, False]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("kept_events", "arms"), [((), "*"), (("header",), "*"), (("header", "round"), "arm-0")], ids=str
)
def test_jobs_without_evaluations_are_reported(
    kept_events: tuple[str, ...], arms: str, tmp_path: Path
) -> None:
    """This happens if a run with a target is stopped before its initial models are evaluated."""
    spec = SyntheticRun(seeds=(1,), target=0.5, state="interrupted", network=True)
    folder = spec.write(tmp_path / "run")
    for log in (*folder.glob(f"{arms}/*/nodes/*.jsonl"), *folder.glob(f"{arms}/*/*.jsonl")):
        edit(log, lambda line: line["event"] in kept_events) if kept_events else log.unlink()
    results = Results(write_report(folder).folder)
    assert results.summary["time_to_target"].isna().tolist() == [True, arms == "*"]
    assert set(results.scores["arm"]) == (set() if arms == "*" else {"el"})
    job = read_run(folder, only=("mosaic", 1))
    assert aggregate_evaluations(job).empty
    assert len(summarize_jobs(job)) == 1
    results.plot(axes=Figure().subplots())


def test_a_manifest_cannot_point_outside_its_run(tmp_path: Path) -> None:
    folder = TWO_ARMS.write(tmp_path / "run")
    manifest = json.loads((folder / "manifest.json").read_text())
    for outside in (f"../other/{JOB}", str(tmp_path / "other")):
        manifest["jobs"][0]["folder"] = outside
        (folder / "manifest.json").write_text(json.dumps(manifest))
        with pytest.raises(ConfigError, match="outside the run"):
            read_run(folder)


def test_error_names_a_path_that_is_not_a_run_folder(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "nowhere"):
        with pytest.raises(ConfigError, match=rf"{path}.*not a run folder|nowhere"):
            read_run(path)
