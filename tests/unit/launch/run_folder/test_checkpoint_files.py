"""Tests for checkpoint files: serialization, damage detection, retention and scheduling."""

from __future__ import annotations

import math
import os
import re
import shutil
from collections import Counter, defaultdict, deque
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral import INFINITE_NS
from decentral.checkpoint.file_format import decode, encode, write_checkpoint_file
from decentral.clock.timekeeper import LogicalProcess
from decentral.errors import CheckpointError, PreflightError
from decentral.launch.experiment.schema import CheckpointSettings
from decentral.launch.run_folder.checkpoint_schedule import CheckpointSchedule
from decentral.launch.run_folder.checkpoints import (
    INDEX_FILE,
    Checkpoint,
    checkpoint_file,
    checkpoint_folder,
    commit_checkpoint,
    find_latest_checkpoint,
    list_checkpoint_numbers,
    load_checkpoint,
    prune_checkpoints,
)
from decentral.launch.run_folder.folder import JobFolder
from decentral.messages import Kind, Message, MessageInfo, Role, Served, Totals
from decentral.network.bandwidth_sharing import Flow
from decentral.node.timekeeper_protocol import AdvanceGrant, AdvanceRequest, Enqueue, Saved
from decentral.state import Stateful, snapshot
from tests.support.harness import arm, run
from tests.support.scripted_nodes import MAP, make_message_info

int64s = st.integers(-(2**63), 2**63 - 1)
plain_values = st.recursive(
    st.none() | st.booleans() | int64s | st.floats(allow_nan=False) | st.text(),
    lambda inner: (
        st.lists(inner)
        | st.tuples(inner, inner)
        | st.dictionaries(int64s | st.tuples(st.integers(0, 9), st.integers(0, 9)), inner)
        | st.sets(int64s)
        | st.lists(inner).map(deque)
    ),
    max_leaves=20,
)


def round_trip(value: Any) -> Any:
    """Return ``value`` after encoding and decoding it."""
    return decode(b"".join(encode(value)))


@pytest.mark.slow
@given(plain_values)
def test_plain_values_round_trip_with_their_types(value: Any) -> None:
    decoded = round_trip(value)
    assert decoded == value
    assert type(decoded) is type(value)


def test_emulation_state_objects_round_trip() -> None:
    put = Enqueue(5, "flush", [make_message_info(1, 8, 0), make_message_info(2, 8, 1, Role.REQUEST)])
    grant = AdvanceGrant(3, 7, True, [(1, 2)], [Served(1, 2, -1, False)], [4], Totals(1, 2, 3, 4))
    process = LogicalProcess(eager=True, promise_ns=INFINITE_NS, counts={-1: 2}, receive_buffer={(1, 0): 8})
    process.advance_request = AdvanceRequest(0, 5, [put], -1, 2, INFINITE_NS, 0)
    flow = Flow(1, MessageInfo(2, 8, 0, 0, 0, 0), 3, 4, 64.0)
    flow.rate, flow.lost = 1.5e6, True
    value = {"agenda": [(5, 2, 0, 1, put)], "answer": grant, "nan": math.nan, "objects": [process, flow]}
    decoded = round_trip({**value, "ends": [(9, flow)]})
    assert decoded["agenda"] == value["agenda"]
    assert type(decoded["agenda"][0][4].items[1].role) is Role
    assert decoded["answer"] == grant
    assert math.isnan(decoded["nan"])
    for before, after in zip([process, flow], decoded["objects"], strict=True):
        for name in type(before).__slots__:
            assert getattr(after, name) == getattr(before, name), name
    assert decoded["ends"][0][1] is decoded["objects"][1], "shared references must be preserved"


def test_arrays_round_trip_bit_identically_and_are_stored_once() -> None:
    values = np.array([1.5, -0.0, np.nan, np.inf], dtype=np.float32)
    sent = [Message(0, 3, 0, values, MAP, 9, Kind.REQUEST, number, 2) for number in range(40)]
    table = np.arange(6, dtype=np.int64).reshape(2, 3)
    value = {"sent": sent, "empty": np.zeros((0, 2)), "turned": table.T, "mean": np.float32(0.5)}
    assert sum(map(len, encode(value)[2:])) == values.nbytes + table.nbytes
    decoded = round_trip(value)
    for before, after in zip(sent, decoded["sent"], strict=True):
        assert after.values.tobytes() == values.tobytes()
        assert after._replace(values=None) == before._replace(values=None)
        assert type(after.kind) is Kind
    assert decoded["empty"].shape == (0, 2)
    assert decoded["turned"].tolist() == table.T.tolist()
    decoded["turned"][0, 0] = 7  # Restored arrays must be writable.
    assert type(decoded["mean"]) is np.float32
    assert round_trip(deque([1, 2], maxlen=3)).maxlen == 3


@pytest.mark.parametrize(
    "value", [object(), lambda: None, Path("x"), {"a": [print]}, 1j, 2**70, Counter("a"), defaultdict(int)]
)
def test_unsupported_values_are_rejected(value: Any) -> None:
    with pytest.raises(CheckpointError, match="cannot store"):
        encode(value)


def test_unknown_class_is_not_instantiated() -> None:
    data = b"".join(encode(make_message_info(1, 8, 0))).replace(b"MessageInfo", b"MessageIron")
    with pytest.raises(KeyError):
        decode(data)


class Pile(Stateful):
    """A stateful object with several kinds of containers."""

    NOT_SAVED = "name"

    def __init__(self, name: str) -> None:
        self.name = name
        self.numbers = [1, [2]]
        self.counts: Counter[str] = Counter()
        self.queue = deque([make_message_info(1, 8, 0)])
        self.vector = np.zeros(2)
        self.seen = {1}


def test_a_state_is_a_copy_and_is_restored_in_place() -> None:
    pile = Pile("first")
    pile.counts["a"] += 1
    state = pile.state()
    assert "name" not in state
    pile.vector += 1
    pile.numbers[1].append(3)  # type: ignore[attr-defined]
    pile.counts["a"] += 1
    pile.seen.add(2)
    other = Pile("second")
    counts = other.counts
    other.restore(snapshot(state))
    assert other.name == "second"
    assert (other.numbers, other.seen, other.vector.tolist()) == ([1, [2]], {1}, [0, 0])
    assert other.counts is counts
    assert counts == {"a": 1}


def test_a_state_of_another_version_is_refused() -> None:
    state = Pile("old").state()
    del state["seen"]
    state["heard"] = []
    with pytest.raises(CheckpointError, match="Pile differs in heard, seen"):
        Pile("new").restore(state)


# The checkpoints of a job

N = 2


def write_checkpoint(job: JobFolder, number: int) -> Checkpoint:
    """Write and commit a checkpoint of two nodes, the observer and the timekeeper."""
    workers = [
        Saved(
            worker, write_checkpoint_file(checkpoint_file(job, number, worker), {"of": worker}), 10 * worker
        )
        for worker in range(N + 2)
    ]
    checkpoint = Checkpoint(job, number, number / 2, number, 5, tuple(workers))
    for worker in range(N + 2):
        checkpoint.log(worker).parent.mkdir(parents=True, exist_ok=True)
        checkpoint.log(worker).write_bytes(b"x" * 35)
    commit_checkpoint(checkpoint, {"still_s": 0.5})
    return checkpoint


def test_rollback_to_the_newest_complete_checkpoint_removes_later_data(tmp_path: Path) -> None:
    """Later checkpoints must be deleted.

    Otherwise they would look valid once the logs have grown again, although they belong to different log
    contents.
    """
    job = JobFolder(tmp_path)
    assert find_latest_checkpoint(job) == (None, [])
    write_checkpoint(job, 1)
    second = write_checkpoint(job, 2)
    (checkpoint_folder(write_checkpoint(job, 3).job, 3) / INDEX_FILE).unlink()
    assert find_latest_checkpoint(job) == (second, []), "an unfinished checkpoint is not a problem"
    second.roll_back()
    assert list_checkpoint_numbers(job) == [1, 2]
    logs = {name: (tmp_path / name).stat().st_size for name in ("nodes/001.jsonl", "metrics.jsonl")}
    assert logs == {"nodes/001.jsonl": 10, "metrics.jsonl": 20}


@pytest.mark.parametrize(
    ("damage", "pattern"),
    [
        ("flip", r"2\.ckpt: is damaged"),
        ("cut", r"2\.ckpt: is damaged"),
        ("another's", r"2\.ckpt: is damaged"),
        ("removed", r"2\.ckpt: cannot be read: No such file"),
        ("log", r"001\.jsonl: has 9 bytes.*part of the log is lost"),
        ("list", r"checkpoint\.json: is damaged: its checksum"),
        ("half a list", r"checkpoint\.json: is damaged"),
        ("no list", r"checkpoint\.json: is damaged"),
        (
            "version",
            r"checkpoint\.json: has format version 3, but this version of decentral reads 4",
        ),
    ],
)
def test_damage_is_reported_and_the_previous_checkpoint_is_used(
    damage: str, pattern: str, tmp_path: Path
) -> None:
    job = JobFolder(tmp_path)
    first, second = write_checkpoint(job, 1), write_checkpoint(job, 2)
    path, index_path = second.file(N), checkpoint_folder(job, 2) / INDEX_FILE
    content, text = path.read_bytes(), index_path.read_text()
    match damage:
        case "flip":
            path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        case "cut":
            path.write_bytes(content[:-5])
        case "another's":
            shutil.copy(second.file(0), path)
        case "removed":
            path.unlink()
        case "log":
            os.truncate(second.log(1), 9)
            commit_checkpoint(
                replace(first, workers=tuple(each._replace(log_bytes=0) for each in first.workers)), {}
            )
        case "list":
            index_path.write_text(text.replace('"log_bytes": 30', '"log_bytes": 31'))
        case "half a list":
            index_path.write_text(text[: len(text) // 2])
        case "no list":
            index_path.write_text("[]")
        case "version":
            index_path.write_text(text.replace('"v": 4', '"v": 3'))
    found, (problem,) = find_latest_checkpoint(job)
    assert found is not None
    assert found.number == 1
    assert re.search(pattern, problem), problem


def test_unwritable_checkpoint_index_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(PreflightError, match=INDEX_FILE):
        commit_checkpoint(Checkpoint(JobFolder(tmp_path / "file"), 1, 0.0, 0, 1, ()), {})


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Record the paths that are fsynced, in order, and ``-`` for each removed checkpoint."""
    events: list[str] = []
    fsync, rmtree = os.fsync, shutil.rmtree

    def record_fsync(fd: int) -> None:
        events.append(os.readlink(f"/proc/self/fd/{fd}"))
        fsync(fd)

    def remove(path: Path, **settings: Any) -> None:
        events.append("-")
        rmtree(path, **settings)

    monkeypatch.setattr(os, "fsync", record_fsync)
    monkeypatch.setattr(shutil, "rmtree", remove)
    return events


@pytest.mark.linux
def test_last_two_complete_checkpoints_are_kept(tmp_path: Path, synced: list[str]) -> None:
    """Files from other hosts are synced before old checkpoints are removed.

    Otherwise a power failure could destroy all checkpoints.
    """
    job = JobFolder(tmp_path)
    for number in range(1, 5):
        checkpoint = write_checkpoint(job, number)
        if number == 2:
            checkpoint.file(0).unlink()  # Simulate a file that has not arrived from its host yet.
        if number == 4:
            synced.clear()
        prune_checkpoints(job, N, transferred=number == 4)
        assert list_checkpoint_numbers(job) == {1: [1], 2: [1, 2], 3: [1, 2, 3], 4: [3, 4]}[number]
    third = load_checkpoint(job, 3)
    needed = {str(path(worker)) for worker in range(N + 2) for path in (third.file, third.log)}
    assert needed <= set(synced[: synced.index("-")])


@pytest.mark.linux
def test_logs_are_synced_before_their_checkpoint_files(tmp_path: Path, synced: list[str]) -> None:
    folder = JobFolder(tmp_path / "job")
    run(arm(nodes=4, checkpoint={"every": 2}, network={"name": "star", "settings": {}}), folder.path)
    for number in list_checkpoint_numbers(folder):
        checkpoint = load_checkpoint(folder, number)
        assert checkpoint.workers[0].log_bytes > 0
        for worker in range(4 + 2):
            (saved,) = (at for at, path in enumerate(synced) if f"/{number}/.{worker}.ckpt" in path)
            assert str(checkpoint.log(worker)) in synced[:saved]
            assert str(checkpoint_folder(folder, number)) in synced[saved:], "the folder must be synced too"


def test_checkpoint_is_due_by_slowest_round_or_elapsed_seconds() -> None:
    def schedule(rounds: int, **settings: float) -> CheckpointSchedule:
        return CheckpointSchedule(CheckpointSettings.model_validate(settings), rounds)

    due = schedule(7, every=5)
    assert [due.due(rounds, 1e9) for rounds in (7, 9, 11, 11, 14, 26, 26)] == [0, 0, 1, 0, 0, 1, 0]
    due = schedule(0, every=10, every_s=60.0)
    assert [due.due(0, at) for at in (100.0, 159.0, 160.0, 219.0, 220.0)] == [0, 0, 1, 0, 1]
    assert [due.due(10, at) for at in (221.0, 280.0, 281.0)] == [1, 0, 1]
