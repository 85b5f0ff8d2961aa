"""Tests of which checkpoints are kept and chosen, and of when the next checkpoint is due."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

import pytest

from decentral.errors import CheckpointError
from decentral.launch.experiment.schema import CheckpointSettings
from decentral.launch.run_folder.checkpoint_schedule import CheckpointSchedule
from decentral.launch.run_folder.checkpoints import (
    INDEX_FILE,
    checkpoint_folder,
    find_latest_checkpoint,
    keep_last_checkpoint,
    list_checkpoint_numbers,
    load_checkpoint,
    prune_checkpoints,
)
from decentral.launch.run_folder.folder import JobFolder
from tests.support.fake_jobs import LOG_LINE, NODES, store_checkpoint


@pytest.fixture
def folder(tmp_path: Path) -> JobFolder:
    return JobFolder(tmp_path)


@pytest.mark.parametrize(
    ("kinds", "kept_while_running", "kept_at_the_end"),
    [
        ({1: "plain"}, [1], [1]),
        ({1: "unfinished"}, [1], []),
        ({8: "plain", 9: "plain", 10: "plain"}, [9, 10], [10]),
        ({1: "unfinished", 2: "plain", 3: "plain", 4: "unfinished"}, [2, 3, 4], [3]),
        ({1: "extendable", 2: "extendable", 3: "plain", 4: "plain", 5: "plain"}, [2, 4, 5], [2]),
        ({1: "extendable", 2: "extendable", 3: "plain"}, [2, 3], [2]),
    ],
)
def test_a_running_job_keeps_two_checkpoints_and_every_job_keeps_its_last_extendable_one(
    kinds: dict[int, str], kept_while_running: list[int], kept_at_the_end: list[int], folder: JobFolder
) -> None:
    for number, kind in kinds.items():
        store_checkpoint(folder, number, extendable=kind == "extendable")
        if kind == "unfinished":
            (checkpoint_folder(folder, number) / INDEX_FILE).unlink()
    prune_checkpoints(folder, NODES)
    assert list_checkpoint_numbers(folder) == kept_while_running
    keep_last_checkpoint(folder)
    assert list_checkpoint_numbers(folder) == kept_at_the_end


def test_only_a_longer_run_skips_checkpoints_that_are_not_extendable(folder: JobFolder) -> None:
    extendable = store_checkpoint(folder, 9, extendable=True)
    newest = store_checkpoint(folder, 10)
    (folder.checkpoints / "11 copy").mkdir()
    assert find_latest_checkpoint(folder) == (newest, [])
    assert find_latest_checkpoint(folder, extendable=True) == (extendable, [])


def test_the_index_stores_every_field(folder: JobFolder) -> None:
    stored = store_checkpoint(folder, 3, has_server=True, extendable=True, hidden_state="a variable")
    assert load_checkpoint(folder, 3) == stored


def test_the_log_of_the_server_comes_between_the_nodes_and_the_observer(folder: JobFolder) -> None:
    plain = store_checkpoint(folder, 1)
    helpers = [folder.metrics, folder.network]
    assert [*map(plain.log, range(4))] == [folder.node_log(0), folder.node_log(1), *helpers]
    with_server = replace(plain, has_server=True)
    assert [*map(with_server.log, range(4))] == [folder.node_log(0), folder.server_log, *helpers]


def test_zeros_in_a_log_matter_only_before_the_checkpoint(folder: JobFolder) -> None:
    checkpoint = store_checkpoint(folder, 1)
    checkpoint.log(1).write_bytes(LOG_LINE + bytes(5))
    checkpoint.check()
    checkpoint.log(1).write_bytes(bytes(5) + LOG_LINE)
    with pytest.raises(CheckpointError, match="contains zeros"):
        checkpoint.check()


def test_a_rollback_does_not_change_another_run_that_links_to_a_log(folder: JobFolder) -> None:
    checkpoint = store_checkpoint(folder, 1)
    checkpoint.log(0).write_bytes(2 * LOG_LINE)
    link = folder.path / "link"
    os.link(checkpoint.log(0), link)
    checkpoint.roll_back()
    assert checkpoint.log(0).read_bytes() == LOG_LINE
    assert link.read_bytes() == 2 * LOG_LINE


@pytest.mark.parametrize(
    ("settings", "cost_s", "due_s"),
    [
        ({"auto_every_s": 10.0}, 1.0, 15),
        ({"auto_every_s": 10.0}, 2.0, 105),
        ({"every_s": 10.0}, 2.0, 10),
    ],
)
def test_only_automatic_checkpoints_are_postponed_by_their_cost(
    settings: dict[str, float], cost_s: float, due_s: float
) -> None:
    schedule = CheckpointSchedule(CheckpointSettings.model_validate(settings), rounds=0)
    schedule.due(0, now_s=0)
    schedule.record_success(now_s=5, cost_s=cost_s)
    assert [schedule.due(0, now_s) for now_s in (due_s - 0.5, due_s)] == [False, True]


@pytest.mark.parametrize("settings", [{"auto_every_s": 0.0}, {"every": 5}])
def test_time_makes_no_checkpoint_due_if_automatic_checkpoints_are_off(settings: dict[str, float]) -> None:
    schedule = CheckpointSchedule(CheckpointSettings.model_validate(settings), rounds=0)
    assert [schedule.due(4, now_s) for now_s in (0, 1e6)] == [False, False]


def test_a_stop_waits_for_a_checkpoint_again_after_a_later_success() -> None:
    schedule = CheckpointSchedule(CheckpointSettings(), rounds=0)
    assert schedule.allow_stop_delay_s(50) == 0, "the job has not started"
    schedule.record_failure()
    schedule.record_success(now_s=100, cost_s=0)
    assert [schedule.allow_stop_delay_s(now_s) for now_s in (105, 106)] == [0, 12]
