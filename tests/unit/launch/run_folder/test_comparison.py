"""Tests of the comparison of a run with its repetition."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.run_folder.comparison import JobComparison, compare_runs
from decentral.launch.run_folder.setup_differences import is_same_version, list_setup_differences
from decentral.launch.user_code.content_digest import checksum_arrays


def write_run(folder: Path, *events: dict[str, Any], clock: str = "virtual", **header: Any) -> Path:
    """Write a run with one job and one node, whose logs all have the same ``events``."""
    lines = [{"event": "header", **header}, *events, {"event": "end", "reason": "done"}]
    (folder / "job" / "nodes").mkdir(parents=True)
    for name in ("nodes/000.jsonl", "metrics.jsonl", "network.jsonl"):
        (folder / "job" / name).write_text("".join(json.dumps(line) + "\n" for line in lines))
    arm = {"name": "A", "nodes": 1, "train": {}, "compute": {"time_per_round": 1}}
    arm["run"] = {"clock": clock, "save_models": False}
    job = {"arm": "A", "seed": 1, "folder": "job", "state": "done"}
    (folder / "resolved.json").write_text(json.dumps({"arms": [arm]}))
    (folder / "manifest.json").write_text(json.dumps({"jobs": [job]}))
    return folder


def compare(folder: Path, *, same_version: bool = True) -> JobComparison:
    (result,) = compare_runs(folder / "old", folder / "new", same_version=same_version)
    return result


def test_wall_clock_fields_and_the_name_of_a_reused_arm_are_ignored(tmp_path: Path) -> None:
    write_run(tmp_path / "old", {"event": "round", "wall_s": 1.0}, pid=1, arm="Earlier name")
    write_run(tmp_path / "new", {"event": "round", "wall_s": 2.0}, pid=2, arm="A")
    assert compare(tmp_path) == JobComparison("A seed 1", "identical")


@pytest.mark.parametrize("side", ["old", "new"])
@pytest.mark.parametrize("field", ["refused_unauthenticated", "refused_key", "refused_malformed"])
def test_refused_traffic_is_not_a_difference(tmp_path: Path, side: str, field: str) -> None:
    """An outage can interrupt a handshake, and a port scan can reach a node, without changing any result."""
    write_run(tmp_path / "old")
    write_run(tmp_path / "new")
    log = tmp_path / side / "job" / "metrics.jsonl"
    log.write_text(log.read_text().replace('"reason": "done"', f'"reason": "done", "{field}": 2'))
    assert field in log.read_text()
    assert compare(tmp_path) == JobComparison("A seed 1", "identical")


@pytest.mark.parametrize(("clock", "verdict"), [("virtual", "different"), ("wall", "not comparable")])
def test_different_logs_count_only_in_emulated_time(tmp_path: Path, clock: str, verdict: str) -> None:
    write_run(tmp_path / "old", {"event": "round", "train_loss": 1.0}, clock=clock)
    write_run(tmp_path / "new", {"event": "round", "train_loss": 1.5}, {"event": "round"}, clock=clock)
    result = compare(tmp_path)
    assert result.verdict == verdict
    assert result.details[-2:] == (
        "metrics.jsonl has 2 round events instead of 1, and 2 more counts differ",
        "the logs differ in train_loss (by up to 0.5)",
    )


def test_a_new_field_is_a_difference_only_within_one_version(tmp_path: Path) -> None:
    write_run(tmp_path / "old", {"event": "round"})
    write_run(tmp_path / "new", {"event": "round", "added": 1})
    assert compare(tmp_path, same_version=False).verdict == "identical"
    assert compare(tmp_path).details == ("the logs differ in added",)
    (backward,) = compare_runs(tmp_path / "new", tmp_path / "old", same_version=False)
    assert backward.verdict == "identical"


@pytest.mark.parametrize(("old_fields", "verdict"), [({}, "identical"), ({"ages_control": [0]}, "different")])
def test_ages_are_compared_only_if_both_logs_separate_control_messages(tmp_path, old_fields, verdict) -> None:
    write_run(tmp_path / "old", {"event": "round", "ages_messages": [5], **old_fields})
    write_run(tmp_path / "new", {"event": "round", "ages_messages": [2, 3], "ages_control": [0, 1]})
    assert compare(tmp_path, same_version=False).verdict == verdict


def test_a_run_that_another_commit_has_resumed_is_not_of_one_version() -> None:
    old = {"git": {"commit": "a"}}
    assert is_same_version(old, old | {"resumed": [old]})
    assert not is_same_version(old, old | {"resumed": [{"git": {"commit": "b"}}]})
    assert not is_same_version({}, {})


def test_an_evaluation_before_the_first_averaging_counts_only_within_one_version(tmp_path: Path) -> None:
    start, early, later = ({"event": "evaluation", "time_s": t, "test_acc": t / 10} for t in (0, 1, 5))
    write_run(tmp_path / "old", start, early, later)
    write_run(tmp_path / "new", start, later)
    assert compare(tmp_path, same_version=False).verdict == "identical"
    assert compare(tmp_path).verdict == "different"


def test_a_damaged_job_is_never_identical(tmp_path: Path) -> None:
    for name in ("old", "new"):
        (write_run(tmp_path / name) / "job" / "metrics.jsonl").write_text("")
    result = compare(tmp_path)
    assert result.verdict == "not comparable"
    assert result.details[0] == "the original is damaged: metrics.jsonl is empty"


def test_the_setup_includes_the_sessions_of_a_resumed_run() -> None:
    new = {"versions": {"torch": "2", "numpy": "2"}, "git": {"commit": "b"}, "data": {"digits": ["02"]}}
    old = {
        **new,
        "data": {"digits": ["01"]},
        "resumed": [{"versions": {"torch": "3"}, "git": {"commit": "a"}}],
    }
    assert [*list_setup_differences(old, new)] == [
        "commit of decentral: a and b before, b now",
        "version of torch: 2 and 3 before, 2 now",
        "checksum of the data of digits: 01 before, 02 now",
    ]


@pytest.mark.parametrize(
    "session",
    [
        {"warnings": ["module a has changed", "torch is 3"]},
        {
            "warnings": ["module a has changed", "module b"],
            "module_changes": ["module a has changed"],
        },
    ],
    ids=["before 0.6.0", "current"],
)
def test_the_setup_includes_the_modules_that_had_changed_at_a_resume(session) -> None:
    assert [*list_setup_differences({"resumed": [session]}, {})] == [
        "when the original was resumed: module a has changed"
    ]


def test_the_data_checksum_depends_on_samples_but_not_on_paths() -> None:
    samples = np.arange(1000.0)
    checksum = checksum_arrays({"train": samples, "folder": Path("here")})
    assert checksum == checksum_arrays({"train": samples.copy(), "folder": Path("there")})
    samples[500] += 1
    assert checksum != checksum_arrays({"train": samples, "folder": Path("here")})
