"""Tests of when the workers of a job save a checkpoint, and of what its index says."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from decentral.checkpoint.replay_log import ReplayLog
from decentral.errors import Interrupted, PreflightError
from decentral.launch.experiment.schema import CheckpointSettings
from decentral.launch.run_folder.checkpoints import list_checkpoint_numbers, load_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker import checkpoint_guard, checkpointing, inline_checkpoints
from decentral.launch.worker.checkpointing import CheckpointCommitter, WorkerSaver
from decentral.launch.worker.inline_checkpoints import InlineCheckpoints
from decentral.node.timekeeper_protocol import NotSaved, Saved
from tests.support.fake_jobs import FakeClock

SCHEDULED = {"every": 2}
MIB = 1 << 20


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> JobFolder:
    monkeypatch.setattr("os.fsync", lambda _: None)
    job = JobFolder(tmp_path)
    job.network.touch()
    return job


def make_workload(settings: dict[str, int], *, max_rounds: int | None = 10, server: bool = False) -> Any:
    """Return the workload of two participants. With ``server``, the second one is an evaluated server."""
    world = SimpleNamespace(
        checkpoint=CheckpointSettings.model_validate(settings),
        evaluated={1} if server else {0, 1},
        compute=SimpleNamespace(nominal_ns=42),
        server=object() if server else None,
        evaluates_server=server,
        has_asynchronous_server=False,
        has_coordinator=False,
        ends_with_server=False,
        log_header={"arm": "test", "seed": 1},
        attack=None,
        mix=None,
    )
    return Mock(n=2, world=world, run=SimpleNamespace(max_rounds=max_rounds))


def make_timekeeper(*, is_before_limit: bool = True) -> Any:
    return Mock(now_ns=2_500_000_000, is_before_limit=is_before_limit, state=dict, has_left=lambda _: False)


def report_rounds(first: int, second: int) -> list[Saved]:
    """Return the reports of the observer and of two participants in these rounds, out of order."""
    return [Saved(2, "", 0), Saved(1, "", 0, second), Saved(0, "", 0, first)]


# The index


@pytest.mark.parametrize(
    ("rounds", "max_rounds", "is_before_limit", "extendable"),
    [(8, 10, True, True), (9, 10, True, False), (8, 10, False, False), (99, None, True, True)],
)
def test_a_checkpoint_is_extendable_until_a_node_starts_its_last_round_or_nears_the_time_limit(
    rounds: int, max_rounds: int | None, is_before_limit: bool, extendable: bool, folder: JobFolder
) -> None:
    timekeeper = make_timekeeper(is_before_limit=is_before_limit)
    committer = CheckpointCommitter(folder, make_workload({}, max_rounds=max_rounds), timekeeper, None)
    committer.complete(report_rounds(1, rounds), 0)
    assert load_checkpoint(folder, 1).extendable == extendable


@pytest.mark.parametrize(
    ("settings", "server", "rounds"),
    [({}, False, 3), ({}, True, 5), (SCHEDULED, False, 2), (SCHEDULED, True, 2)],
)
def test_an_automatic_checkpoint_has_the_round_of_the_slowest_node_or_of_the_server(
    settings: dict[str, int], server: bool, rounds: int, folder: JobFolder
) -> None:
    committer = CheckpointCommitter(folder, make_workload(settings, server=server), make_timekeeper(), None)
    assert committer.complete(report_rounds(3, 5), rounds=2) is None
    checkpoint = load_checkpoint(folder, 1)
    assert (checkpoint.rounds, checkpoint.time_s, checkpoint.nominal_ns) == (rounds, 2.5, 42)
    assert checkpoint.has_server == server
    assert [saved.worker for saved in checkpoint.workers] == [0, 1, 2, 3]


def test_a_failed_checkpoint_is_deleted_and_its_number_is_not_used_again(folder: JobFolder) -> None:
    workload = make_workload({})
    committer = CheckpointCommitter(folder, workload, make_timekeeper(), None)
    (folder.checkpoints / "1").mkdir(parents=True)
    assert committer.complete([NotSaved(2, "second"), NotSaved(1, "first"), Saved(0, "", 0, 1)], 0) == "first"
    committer.complete(report_rounds(1, 1), 0)
    assert list_checkpoint_numbers(folder) == [2]
    assert CheckpointCommitter(folder, workload, make_timekeeper(), resumed=2).number == 3


@pytest.mark.parametrize("settings", [{}, SCHEDULED])
def test_an_unwritable_index_is_an_error_only_if_the_user_has_asked_for_checkpoints(
    settings: dict[str, int], folder: JobFolder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpointing, "commit_checkpoint", Mock(side_effect=PreflightError("full")))
    committer = CheckpointCommitter(folder, make_workload(settings), make_timekeeper(), None)
    with pytest.raises(PreflightError) if settings else nullcontext():
        assert "full" in str(committer.complete(report_rounds(1, 1), 0))


@pytest.mark.parametrize(("finished", "is_possible"), [({0}, True), ({0, 1}, False)])
def test_a_job_can_be_saved_until_all_evaluated_nodes_have_finished(
    finished: set[int], is_possible: bool, folder: JobFolder
) -> None:
    timekeeper = Mock(has_left=finished.__contains__)
    assert CheckpointCommitter(folder, make_workload({}), timekeeper, None).is_possible == is_possible


def test_ctrl_c_during_an_automatic_checkpoint_is_not_swallowed(folder: JobFolder) -> None:
    part = Mock(state=Mock(side_effect=Interrupted("stopped")))
    with pytest.raises(Interrupted):
        WorkerSaver(folder, 0, folder.network, None, part=part).save_if_possible(1)


def test_a_node_keeps_its_log_only_up_to_the_round_that_it_will_replay(folder: JobFolder) -> None:
    folder.network.write_bytes(b"x" * 100)
    round_start = {"state": {"node_log": {"log_bytes": 60}, "node": {"_round": 4}}}
    replay_log = Mock(ReplayLog, state=lambda: round_start, hidden_state=None)
    node = WorkerSaver(folder, 0, folder.network, None, memory=replay_log)(1)
    observer = WorkerSaver(folder, 2, folder.network, None, part=Mock(state=dict))(1)
    assert (node.log_bytes, node.rounds) == (60, 4)
    assert observer.log_bytes == 100


# Obstacles


@pytest.mark.parametrize(
    ("resumable", "model_bytes", "free_bytes", "obstacle"),
    [
        (True, 2 * MIB, 32 * MIB, None),
        (True, 2 * MIB, 32 * MIB - 1, "the machine has too little free memory"),
        (True, MIB, 0, None),
        (False, MIB, 32 * MIB, "the task's learner lacks the methods state() and restore(state)"),
    ],
)
def test_a_node_is_saved_only_with_a_resumable_learner_and_memory_for_16_large_models(
    *,
    resumable: bool,
    model_bytes: int,
    free_bytes: int,
    obstacle: str | None,
    folder: JobFolder,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checkpoint_guard, "collect_local_facts", lambda _: {"memory_available": free_bytes})
    monkeypatch.setattr(checkpoint_guard, "estimate_checkpoint_space", lambda _: 0)
    workload = make_workload({})
    workload.learning.resumable = resumable
    participant = Mock(algorithm=type("BuiltIn", (), {"__module__": "decentral.nodes.dpsgd"})())
    participant.node.whole.nbytes = model_bytes
    replay_log = Mock()
    checkpoint_guard.install_guard(replay_log, workload, participant, folder)
    assert replay_log.guard.find_obstacle() == obstacle


# Inline jobs


class InlineJob:
    """The checkpoints of an inline job with two fake nodes. No files are written."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, settings: dict[str, int], **options: Any) -> None:
        workload = make_workload(settings, server=options.get("server", False))
        self.clock = FakeClock()
        self.committer = Mock(is_automatic=not settings, is_possible=True, complete=Mock(return_value=None))
        self.participants = [Mock(node=SimpleNamespace(finished=0)) for _ in range(2)]
        self.on_checkpoint = Mock()
        monkeypatch.setattr(inline_checkpoints, "time", self.clock)
        monkeypatch.setattr(inline_checkpoints, "CheckpointCommitter", lambda *_: self.committer)
        monkeypatch.setattr(inline_checkpoints, "WorkerSaver", Mock())
        monkeypatch.setattr(inline_checkpoints, "ReplayLog", lambda *_: Mock())
        self.checkpoints = InlineCheckpoints(
            JobFolder(Path()),
            resumed=options.get("resumed"),
            workload=workload,
            timekeeper=Mock(),
            observer=Mock(),
            participants=self.participants,
            on_checkpoint=self.on_checkpoint,
            notify=Mock(),
        )
        self.replay_logs: list[Any] = [self.checkpoints.add_node(node, Mock()) for node in range(2)]
        assert not self.checkpoints.is_due()

    def is_due_after(self, *rounds: int) -> bool:
        for participant, finished in zip(self.participants, rounds, strict=True):
            participant.node.finished = finished
        return self.checkpoints.is_due()

    def start_recording(self, node: int) -> None:
        (on_ready,) = self.replay_logs[node].record.call_args.args
        on_ready()


@pytest.mark.parametrize(
    ("options", "too_early", "due"),
    [
        ({}, (5, 1), (5, 2)),
        ({}, (1, 5), (2, 5)),
        ({"server": True}, (5, 1), (0, 2)),
        ({"resumed": SimpleNamespace(number=1, rounds=4)}, (5, 5), (6, 6)),
    ],
)
def test_an_inline_job_counts_the_rounds_of_its_slowest_node_or_of_its_server(
    options: dict[str, Any], too_early: tuple[int, int], due: tuple[int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    job = InlineJob(monkeypatch, SCHEDULED, **options)
    assert not job.is_due_after(*too_early)
    assert job.is_due_after(*due)
    assert job.is_due_after(*due), "the checkpoint stays due until it is saved"
    job.checkpoints.save()
    assert not job.is_due_after(*due)


def test_an_automatic_checkpoint_waits_until_all_nodes_record(monkeypatch: pytest.MonkeyPatch) -> None:
    job = InlineJob(monkeypatch, {})
    job.clock.now_s += 600
    for node in (0, 1):
        assert not job.checkpoints.is_due()
        job.start_recording(node)
    assert job.checkpoints.is_due()
    job.committer.is_possible = False
    assert not job.checkpoints.is_due()


@pytest.mark.parametrize("reason", [None, "the disk is full"])
def test_nodes_stop_recording_after_a_checkpoint_and_a_failure_spares_the_next_stop(
    reason: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = InlineJob(monkeypatch, {})
    job.committer.complete.return_value = reason
    job.checkpoints.save()
    assert all(replay_log.release.called for replay_log in job.replay_logs)
    assert job.on_checkpoint.called == (reason is None)
    job.clock.now_s += 10
    assert job.checkpoints.delays_stop() == (reason is None)


@pytest.mark.parametrize("is_saved", [True, False])
def test_a_stop_waits_until_the_checkpoint_is_saved_or_late(
    is_saved: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = InlineJob(monkeypatch, SCHEDULED)
    for seconds in (10, 19):  # The stop may wait twice as long as the 10 s of unsaved work.
        job.clock.now_s += seconds
        assert job.checkpoints.delays_stop()
    if is_saved:
        job.checkpoints.save()
    else:
        job.clock.now_s += 1
    assert job.is_due_after(2, 2)
    assert not job.checkpoints.delays_stop()


def test_a_stop_does_not_wait_again_right_after_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    job = InlineJob(monkeypatch, {})
    job.clock.now_s += 100
    job.checkpoints.save()
    assert not job.checkpoints.delays_stop()
