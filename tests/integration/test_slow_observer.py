"""A slow observer pauses its job, so that only a few snapshots wait for it."""

from __future__ import annotations

import time

import psutil
import pytest

from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker.observer_backlog import MAX_UNREAD
from tests.support.harness import SilentDisplay, arm, run
from tests.support.resumed_runs import read_reproducible_output
from tests.support.slow_task import make_slow_data
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def find_writer(path):
    """Return the descendant of this process that has the file ``path`` open."""
    children = psutil.Process().children(recursive=True)
    return next(child for child in children if str(path) in [file.path for file in child.open_files()])


def test_few_snapshots_wait_for_a_stopped_observer(processes, tmp_path):
    folder = JobFolder(tmp_path / "processes")
    brake = tmp_path / "brake"
    settings = arm(nodes=4, data=make_slow_data(brake, hold_at=2), run={"max_rounds": 30, "test_after": 1})
    waiting = []

    def count_snapshots():
        logs = [folder.node_log(node).read_text(encoding="utf-8") for node in range(settings.nodes)]
        return max(log.count('"evaluation"') for log in logs)

    def stop_observer(node, round_):
        if brake.exists():
            return
        observer = find_writer(folder.metrics)
        observer.suspend()
        try:
            before = count_snapshots()
            brake.touch()
            wait_for("the nodes continue", lambda: count_snapshots() >= MAX_UNREAD, 60)
            time.sleep(0.5)  # Without a limit, the nodes would now run all their rounds.
            waiting.append(count_snapshots() - before)
        finally:
            observer.resume()

    run(settings, folder.path, executor=processes, display=SilentDisplay(stop_observer))
    assert waiting[0] <= MAX_UNREAD + 1
    run(settings, tmp_path / "inline")
    assert read_reproducible_output(folder) == read_reproducible_output(JobFolder(tmp_path / "inline"))
