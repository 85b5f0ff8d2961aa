"""Inline jobs in spawned workers give the same results as in one process, and report kills and interrupts."""

from __future__ import annotations

import signal
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from importlib import import_module
from pathlib import Path
from typing import TypeAlias

import psutil
import pytest

from decentral.launch.executors import spawned
from decentral.launch.executors.spawned import SpawningExecutor
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.user_code import opened_files
from decentral.launch.user_code.opened_files import watch_opened_files
from tests.support.harness import SilentDisplay, arm, header, run
from tests.support.slow_task import make_slow_data

pytestmark = pytest.mark.slow
Create: TypeAlias = Callable[..., SpawningExecutor]


@pytest.fixture
def create(monkeypatch: pytest.MonkeyPatch) -> Iterator[Create]:
    """A function that creates the executor for some arms."""
    # Tests count as the user's code. Workers would refuse a job if a file that an earlier test read changes.
    monkeypatch.setattr(opened_files, "_opened", defaultdict(set))
    with ExitStack() as stack:
        yield lambda *arms: stack.enter_context(closing(SpawningExecutor([compose_job(a, 1) for a in arms])))


def read_pid(folder: Path) -> int:
    return int(header(JobFolder(folder).node_log(0))["pid"])


def test_workers_are_reused_until_a_users_class_may_have_left_state(create: Create, tmp_path: Path) -> None:
    counting = arm(
        algorithm={"name": "tests.support.spawned_targets:Counting"}, topology=None, fragments={"count": 1}
    )
    arms = [arm(), arm(algorithm={"name": "dpsgd"}, fragments={"count": 1}), counting, counting]
    executor = create(*arms)
    for number, settings in enumerate(arms):
        display = SilentDisplay()
        result = run(settings, tmp_path / str(number), executor=executor, display=display)
        # Other tests reload the user's modules, so a class from the top of this file could be outdated.
        import_module("tests.support.spawned_targets").Counting.started.clear()
        assert result.models.tobytes() == run(settings, tmp_path / f"{number}-here").models.tobytes()
        assert display.rounds == dict.fromkeys(range(settings.nodes), settings.run.max_rounds)
        assert display.notes == []
    pids = [read_pid(tmp_path / str(number)) for number in range(len(arms))]
    assert pids[0] == pids[1] == pids[2] != pids[3]
    assert psutil.Process().pid not in pids


READING_MODULE = """
from dataclasses import dataclass
from pathlib import Path

STEPS = int(Path(__file__).with_name("steps.txt").read_text())

@dataclass(frozen=True)
class Reading:
    synchronous = False

    def run(self, node):
        for _ in node.rounds():
            node.train(steps=STEPS)
"""


@pytest.mark.parametrize("is_recorded", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_edited_file_of_a_users_module_does_not_reach_later_jobs(
    is_recorded: bool, create: Create, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (code := tmp_path / "code").mkdir()
    (code / "reads_steps.py").write_text(READING_MODULE)
    (code / "steps.txt").write_text("1")
    monkeypatch.syspath_prepend(code)
    watch_opened_files()
    if not is_recorded:  # as if a script had imported the module before the run
        monkeypatch.setattr(spawned, "list_opened_files", lambda _: [])
    try:
        settings = arm(algorithm={"name": "reads_steps:Reading"}, topology=None, fragments={"count": 1})
        executor, display = create(settings, settings), SilentDisplay()
        before = run(settings, tmp_path / "before", executor=executor, display=display)
        assert display.notes == []
        (code / "steps.txt").write_text("2")
        after = run(settings, tmp_path / "after", executor=executor, display=display)
    finally:
        sys.modules.pop("reads_steps", None)
    assert after.models.tobytes() == before.models.tobytes()
    assert "steps.txt has changed since the run started" in display.notes[0]


def test_job_in_the_launcher_waits_for_the_workers_and_stops_at_the_second_signal(
    create: Create, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def press_twice(node: int, round_: int) -> None:
        signal.raise_signal(signal.SIGINT)
        signal.raise_signal(signal.SIGINT)
        pytest.fail("the second signal must stop the job at once")

    first = Job(compose_job(arm(), 1), JobFolder(tmp_path / "first"))
    job = Job(compose_job(arm(), 1), JobFolder(tmp_path / "second"), identity="kept")
    executor, display = create(arm()), SilentDisplay(press_twice)
    with Interruption().installed() as interruption:
        executor.start_job(first, display, interruption)
        monkeypatch.setattr(spawned, "serialize", lambda _: 1 / 0)  # no worker can get the second job
        executor.start_job(job, display, interruption)
        ended, outcome = executor.wait_for_job(SilentDisplay(), interruption)
        assert (ended, outcome.state) == (first, "done")
        ended, outcome = executor.wait_for_job(display, interruption)
    assert (ended, outcome.state, outcome.cause) == (job, "interrupted", "interrupted by the user")
    assert read_pid(tmp_path / "first") != read_pid(tmp_path / "second") == psutil.Process().pid


@pytest.mark.parametrize(
    "event", ["one signal", *(pytest.param(each, marks=pytest.mark.exhaustive) for each in ("two", "kill"))]
)
def test_interrupted_or_killed_worker_is_reported(event: str, create: Create, tmp_path: Path) -> None:
    brake, folder = tmp_path / "brake", tmp_path / "job"
    # Every round is slow. With "two", the job hangs in its second round, so only a kill can end it.
    settings = arm(data=make_slow_data(brake, 2 if event == "two" else None), run={"max_rounds": 10_000})
    executor = create(settings, settings)

    def act(node: int, round_: int) -> None:
        if node == 0 and not interruption.count:
            if event == "kill":
                psutil.Process(read_pid(folder)).kill()
            for _ in range({"one signal": 1, "two": 2, "kill": 0}[event]):
                interruption.request()

    with Interruption().installed() as interruption:
        outcome = executor.run(
            Job(compose_job(settings, 1), JobFolder(folder)), SilentDisplay(act), interruption
        )
    assert not psutil.pid_exists(read_pid(folder))
    has_ended_log = b'"interrupted"' in JobFolder(folder).node_log(0).read_bytes()
    expected = ("failed" if event == "kill" else "interrupted", event == "one signal")
    assert (outcome.state, has_ended_log) == expected
    assert ("the process of this job" in str(outcome.cause)) == (event == "kill")
