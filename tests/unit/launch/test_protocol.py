"""Tests of the control messages between the launcher and an agent: framing, buffering and corrupt input."""

from __future__ import annotations

import fcntl
import os
import resource
from collections.abc import Iterator
from typing import Any

import msgpack
import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from decentral.codec import encode
from decentral.errors import RunFailed
from decentral.launch import protocol
from decentral.launch.protocol import FROM_AGENT, CloseJob, Failed, FileChunk, HostInfo, Ready
from decentral.transport import channels as module
from decentral.transport.channels import PREAMBLE, Connection
from decentral.transport.encryption import Endpoint

TEXT, NUMBER = st.text(max_size=20), st.integers(0, 2**63 - 1)
CONTROL_MESSAGES = st.one_of(
    st.builds(FileChunk, TEXT, NUMBER, st.binary()),
    st.builds(HostInfo, st.dictionaries(TEXT, st.none() | st.booleans() | TEXT | st.lists(NUMBER))),
    st.builds(Ready, NUMBER, st.none() | st.builds(Endpoint, TEXT, st.binary())),
    st.builds(Failed, NUMBER, TEXT, st.booleans(), st.booleans()),
    st.just(CloseJob()),
)


class Pipe:
    """An OS pipe with one connection that writes to the pipe and reads from it."""

    def __init__(self, *, preamble: bool = False) -> None:
        self.read_fd, self.write_fd = os.pipe()
        self.connection = Connection(
            self.read_fd, self.write_fd, FROM_AGENT, "the agent on host h", preamble=preamble
        )

    def close(self) -> None:
        os.close(self.read_fd)
        self.close_write_end()

    def close_write_end(self) -> None:
        if self.write_fd >= 0:
            os.close(self.write_fd)
            self.write_fd = -1


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    new_pipe = Pipe()
    yield new_pipe
    new_pipe.close()


@pytest.mark.slow
@given(st.lists(st.tuples(NUMBER, CONTROL_MESSAGES), max_size=5), st.binary(max_size=50), st.data())
def test_messages_are_decoded_from_arbitrary_chunks(
    messages: list[tuple[int, Any]], noise: bytes, data: st.DataObject
) -> None:
    """Any output of a login shell before the agent's preamble is skipped."""
    assume((noise + PREAMBLE).index(PREAMBLE) == len(noise))
    pipe = Pipe(preamble=True)
    try:
        stream = noise + PREAMBLE + b"".join(encode(message, job) + b"\n\n" for job, message in messages)
        cuts = data.draw(st.lists(st.integers(0, len(stream)), max_size=10).map(sorted))
        received: list[tuple[int, Any]] = []
        for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            if start < end:
                os.write(pipe.write_fd, stream[start:end])
                received += pipe.connection.read()
        assert received == messages
        assert [type(message) for _, message in received] == [type(message) for _, message in messages]
        assert not pipe.connection.ended
        pipe.close_write_end()
        assert pipe.connection.read() == []
        assert pipe.connection.ended
    finally:
        pipe.close()


def test_message_larger_than_the_pipe_is_buffered_without_blocking(pipe: Pipe) -> None:
    message = Failed(1, "x" * 3_000_000)
    pipe.connection.write(message, 7)
    pipe.connection.write(CloseJob(), 7)
    assert pipe.connection.pending > 2_000_000
    received: list[tuple[int, Any]] = []
    while len(received) < 2:
        received += pipe.connection.read()
        pipe.connection.flush()
    assert received == [(7, message), (7, CloseJob())]
    assert pipe.connection.pending == 0


def test_write_without_a_reader_raises_broken_pipe(pipe: Pipe) -> None:
    os.close(pipe.read_fd)
    with pytest.raises(BrokenPipeError):
        pipe.connection.write(CloseJob())
    pipe.read_fd = os.open(os.devnull, os.O_RDONLY)


def test_closed_connection_does_not_write_to_a_reused_descriptor(pipe: Pipe) -> None:
    pipe.connection.write(FileChunk("a", 0, bytes(1 << 20)))
    assert pipe.connection.pending
    pipe.connection.stop_writing()
    old_fd = pipe.write_fd
    pipe.close_write_end()
    reused_fd = os.eventfd(0, os.EFD_NONBLOCK)
    try:
        assert reused_fd == old_fd
        pipe.connection.send_heartbeat()
        pipe.connection.flush()
        with pytest.raises(BlockingIOError):
            os.eventfd_read(reused_fd)
        assert pipe.connection.pending == 0
    finally:
        os.close(reused_fd)


def test_silence_is_detected_with_high_descriptor_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A launcher with hundreds of hosts has file descriptors above 1023, the limit of ``select``."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 < limits[1] <= 1024:
        pytest.skip("the hard limit on open files allows no descriptor above 1023")
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    low_read_fd, write_fd = os.pipe()
    high_read_fd = fcntl.fcntl(low_read_fd, fcntl.F_DUPFD_CLOEXEC, 1024)
    try:
        monkeypatch.setattr(module, "HEARTBEAT_TIMEOUT_S", -1.0)
        connection = Connection(high_read_fd, write_fd, FROM_AGENT, "nobody")
        assert connection.timed_out
        os.write(write_fd, b"x")
        assert not connection.timed_out
    finally:
        for fd in (low_read_fd, write_fd, high_read_fd):
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_every_message_ends_with_a_newline(pipe: Pipe) -> None:
    """``srun`` buffers its output until a newline, so a message without a newline would never arrive."""
    pipe.connection.write(CloseJob())
    assert os.read(pipe.read_fd, 1000).endswith(b"\n")


@pytest.mark.parametrize(
    "stream",
    [
        b"Traceback (most recent call last):\n",
        b"warning: ...\n",
        b"\xc1",
        b"\xa1\xff",
        b"\x93\x01\x02\x03",
        b"\xc0",
    ],
)
def test_stray_output_between_messages_fails_the_run(pipe: Pipe, stream: bytes) -> None:
    os.write(pipe.write_fd, encode(CloseJob(), 1) + b"\n" + stream)
    with pytest.raises(RunFailed, match=r"the agent on host h sent .*other program writes to its output"):
        pipe.connection.read()


@pytest.mark.parametrize(
    ("fields", "pattern"),
    [
        (["Greetings"], "malformed: .* control message .'Greetings'"),
        (["Stop", 100], "'Stop'"),
        (["Failed", 3], "malformed: Failed, field 1: Field required"),
        (["CloseJob", 1], "malformed: CloseJob, field "),
        (["Done", "soon"], "malformed: Done, field 0: "),
    ],
)
def test_messages_of_other_versions_are_rejected_with_a_clear_error(
    pipe: Pipe, fields: list[Any], pattern: str
) -> None:
    """The cases are unknown messages, messages for the opposite direction, and messages with wrong fields."""
    os.write(pipe.write_fd, msgpack.packb([1, *fields]))
    with pytest.raises(RunFailed, match=rf"the agent on host h sent .*{pattern}.* same version of decentral"):
        pipe.connection.read()


@given(st.binary(max_size=200))
def test_arbitrary_bytes_give_messages_or_a_corruption_error(stream: bytes) -> None:
    pipe = Pipe()
    try:
        os.write(pipe.write_fd, stream)
        pipe.close_write_end()
        while not pipe.connection.ended:
            try:
                assert all(type(message).__name__ in dir(protocol) for _, message in pipe.connection.read())
            except RunFailed as error:
                if "the agent on host h" not in str(error):
                    raise
                return
    finally:
        pipe.close()
