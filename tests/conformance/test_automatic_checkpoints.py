"""Automatic checkpoints resume correctly, cost short jobs nothing, and never make a job fail."""

from __future__ import annotations

import errno
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from decentral.checkpoint import file_format
from decentral.files.atomic_write import make_write_error
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.executor import Executor
from decentral.launch.executors.job_checkpoints import JobCheckpoints
from decentral.launch.experiment.schema import Arm, CheckpointSettings
from decentral.launch.plan.compose import compose_job
from decentral.launch.run_folder.checkpoint_schedule import CheckpointSchedule
from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job, Outcome
from decentral.launch.runs.jobs import prepare_resume
from decentral.launch.runs.restarts import RestartHistory
from decentral.launch.worker.checkpointing import WorkerSaver
from decentral.node.node_state import NodeState
from decentral.node.timekeeper_protocol import NotSaved, Saved
from decentral.tasks.synthetic import QuadraticLearner
from tests.support.builtin_algorithms import each_algorithm
from tests.support.harness import SilentDisplay, arm, make_algorithm_arm, run
from tests.support.resumed_runs import read_reproducible_output, run_or_resume
from tests.support.slow_task import make_slow_data

OFF = {"auto_every_s": 0.0}


def make_momentum_arm(state: str, rounds: int = 12, **tables: Any) -> Arm:
    algorithm = {"name": "tests.support.stateful_algorithms:Momentum", "settings": {"state": state}}
    return arm(algorithm=algorithm, fragments={"count": 1}, run={"max_rounds": rounds}, **tables)


def read_sorted(folder: Path) -> list[str]:
    return sorted(map(str, read_reproducible_output(JobFolder(folder))))


def assert_resumes_correctly(settings: Arm, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    run(settings.model_copy(update={"checkpoint": CheckpointSettings(**OFF)}), folder / "plain")
    opportunities = run_or_resume(settings, JobFolder(folder / "counted"), monkeypatch)
    assert opportunities is not None
    resumed = JobFolder(folder / "resumed")
    assert run_or_resume(settings, resumed, monkeypatch, kill_at=opportunities // 3) is None
    assert find_latest_checkpoint(resumed)[0] is not None
    run_or_resume(settings, resumed, monkeypatch)
    assert read_sorted(resumed.path) == read_sorted(folder / "plain")


@pytest.mark.slow_repeats
@each_algorithm
def test_every_algorithm_resumes(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_resumes_correctly(make_algorithm_arm(name, run={"max_rounds": 9}), tmp_path, monkeypatch)


def test_a_custom_algorithm_that_uses_keep_resumes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_resumes_correctly(make_momentum_arm("kept"), tmp_path, monkeypatch)


def test_a_short_job_never_copies_its_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(NodeState, "state")
    run(arm(), tmp_path)
    assert not JobFolder(tmp_path).checkpoints.exists()


def test_an_offline_node_does_not_delay_a_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    timeline = [{"nodes": [2], "away": True, "from_s": 3.5, "until_s": 60.0}]
    limits = {"max_rounds": None, "time_limit_s": 70.0}
    settings = make_algorithm_arm("divshare", timeline=timeline, run=limits)
    assert_resumes_correctly(settings, tmp_path, monkeypatch)
    checkpoint, _ = find_latest_checkpoint(JobFolder(tmp_path / "resumed"))
    assert checkpoint is not None
    assert 3.5 < checkpoint.time_s < 30


def assert_warns_once(settings: Arm, folder: Path, reason: str, executor: Executor | None = None) -> None:
    """Assert that a job that keeps trying to save warns once, has no checkpoint, and keeps its bits."""
    display = SilentDisplay()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CheckpointSchedule, "due", lambda _, rounds, now_s: True)
        run(settings, folder / "job", executor=executor, display=display)
    (warning,) = display.notes
    assert warning.startswith('WARNING: arm "test" cannot save automatic checkpoints, because')
    assert reason in warning
    run(settings.model_copy(update={"checkpoint": CheckpointSettings(**OFF)}), folder / "plain")
    assert read_sorted(folder / "job") == read_sorted(folder / "plain")
    checkpoint, _ = find_latest_checkpoint(JobFolder(folder / "job"))
    # No state is hidden before the first round or after the last one.
    assert checkpoint is None or checkpoint.rounds in (0, settings.run.max_rounds)


@pytest.mark.parametrize(
    ("state", "reason"),
    [
        ("local", "state that is not in node.keep: the variable local_updates"),
        ("huge_number", "cannot store 1000000000000000000000000000000"),
        ("early_training", "trains or communicates before its loop"),
    ],
)
def test_an_algorithm_that_cannot_be_saved_goes_on(state: str, reason: str, tmp_path: Path) -> None:
    assert_warns_once(make_momentum_arm(state, rounds=4), tmp_path, reason)


@pytest.mark.slow
def test_processes_go_on_if_they_cannot_be_saved(tmp_path: Path) -> None:
    """The job is slow, so that the launcher's request for a checkpoint arrives in time."""
    data = make_slow_data(tmp_path / "never")
    settings = make_momentum_arm("local", rounds=30, nodes=4, data=data)
    with closing(ClusterExecutor()) as executor:
        assert_warns_once(settings, tmp_path, "the variable local_updates", executor)


def test_a_failing_worker_does_not_disturb_one_that_is_writing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the warning could blame the disk instead of the real cause."""
    log = tmp_path / "log"
    log.touch()
    writing = WorkerSaver(JobFolder(tmp_path), 0, log, None)
    failing = WorkerSaver(JobFolder(tmp_path), 1, log, None, part=object())
    rename = Path.replace

    def rename_after_the_failure(source: Path, destination: Path) -> Path:
        assert isinstance(failing.save_if_possible(1), NotSaved)
        return rename(source, destination)

    monkeypatch.setattr(Path, "replace", rename_after_the_failure)
    assert isinstance(writing.save_if_possible(1), Saved)


def test_a_learner_that_fails_to_return_its_state_goes_on(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(learner: QuadraticLearner) -> None:
        raise ValueError("the state is elsewhere")

    monkeypatch.setattr(QuadraticLearner, "state", fail)
    assert_warns_once(arm(), tmp_path, "the state of a node cannot be read (the state is elsewhere)")


def test_nodes_that_wait_for_the_final_merge_can_be_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute = {"time_per_round": 1.0, "slow_nodes": 7, "slow_factor": 10.0}
    settings = make_algorithm_arm("swift", compute=compute, run={"max_rounds": 9, "merge_at_end": True})
    assert_resumes_correctly(settings, tmp_path, monkeypatch)
    checkpoint, _ = find_latest_checkpoint(JobFolder(tmp_path / "resumed"))
    assert checkpoint is not None
    assert checkpoint.time_s > 10, "the fast node has finished after 9 s"


@pytest.mark.parametrize(("state", "is_restart"), [("kept", True), ("local", True), ("local", False)])
def test_no_job_continues_from_a_scheduled_checkpoint_that_lacks_state(
    state: str, is_restart: bool, tmp_path: Path
) -> None:
    settings = make_momentum_arm(state, checkpoint={"every": 5})
    run(settings, tmp_path)
    display = SilentDisplay()
    job = prepare_resume(
        Job(compose_job(settings, 1), JobFolder(tmp_path)), None, display, is_restart=is_restart
    )
    assert (job.resumed is None) == (state == "local")
    assert bool([*tmp_path.glob("before-*/checkpoints/*/0.ckpt")]) == (state == "local")
    warnings = [note for note in display.notes if note.startswith("WARNING")]
    assert ["the variable local_updates" in note for note in warnings] == [True] * (state == "local")


def test_checkpoints_become_more_frequent_while_restarts_save_nothing(tmp_path: Path) -> None:
    job = Job(compose_job(arm(), 1), JobFolder(tmp_path))
    history = RestartHistory()
    for _ in range(3):
        assert history.record_failure(job, Outcome("failed", "a host was lost", 4, restartable=True))
    schedule = JobCheckpoints(history.adapt(job), SilentDisplay()).schedule
    assert [schedule.due(0, now_s) for now_s in (0, 37, 38)] == [False, False, True]


def test_a_short_disk_is_left_to_the_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert_warns_once(arm(), tmp_path, "the disk has too little free space")
    assert not list(tmp_path.rglob("*.ckpt"))


def test_an_exceeded_quota_leaves_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write = file_format.write_atomically

    def write_within_quota(path: Path, *pieces: bytes, **options: Any) -> None:
        if path.name == "5.ckpt":
            error = OSError(errno.EDQUOT, "Disk quota exceeded")
            raise make_write_error(path, error) from error
        write(path, *pieces, **options)

    monkeypatch.setattr(file_format, "write_atomically", write_within_quota)
    assert_warns_once(arm(), tmp_path, "they cannot be written (Disk quota exceeded)")
    assert not list(tmp_path.rglob("*.ckpt"))


def test_expensive_checkpoints_are_saved_less_often() -> None:
    schedule = CheckpointSchedule(CheckpointSettings(), rounds=0)
    assert [schedule.due(0, now_s) for now_s in (0, 599, 600)] == [False, False, True]
    schedule.record_success(now_s=630, cost_s=30)  # 30 s are 2 % of 1,500 s.
    assert [schedule.due(0, now_s) for now_s in (2129, 2130)] == [False, True]
    schedule.record_success(now_s=2132, cost_s=2)
    assert [schedule.due(0, now_s) for now_s in (2731, 2732)] == [False, True]


def test_a_stop_waits_only_if_that_rescues_work() -> None:
    schedule = CheckpointSchedule(CheckpointSettings(), rounds=0)
    schedule.due(0, now_s=100)
    assert [schedule.allow_stop_delay_s(now_s) for now_s in (104, 120, 600)] == [0, 40, 300]
    schedule.record_success(now_s=700, cost_s=0)
    assert schedule.allow_stop_delay_s(703) == 0
    schedule.record_failure()
    assert schedule.allow_stop_delay_s(900) == 0
