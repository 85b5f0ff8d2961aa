"""Channels that carry control messages between a process and the processes that it has started.

``Channel`` connects two processes on one host. ``Connection`` connects the launcher to an agent, the process
that runs the nodes of one host. The messages are encoded by ``decentral.codec``.

Both ends belong to the same user. So incoming messages are checked for corruption, but not for attacks.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import wait
from typing import Any, Generic, TypeVar

import msgpack

from decentral.codec import Codec, encode
from decentral.errors import RunFailed, WireError

IncomingT = TypeVar("IncomingT")
OutgoingT = TypeVar("OutgoingT", bound=tuple[Any, ...])
MAX_PACKET_BYTES = 1 << 18
"""The size of the receive buffer. It is larger than any packet that the kernel lets through."""
_FD_BYTES = 4
"""The size of a file descriptor in a socket's ancillary data."""


class Channel(Generic[IncomingT, OutgoingT]):
    """One end of a channel between two local processes. Messages arrive complete and in order.

    A message can pass an open file to the other process. To do so, put the file descriptor in the message's
    field ``file``. The receiver finds its own descriptor for the same file in that field.

    Args:
        sock: a socket that preserves message boundaries (``SOCK_SEQPACKET``).
        codec: decodes the messages that the other end may send.
    """

    def __init__(self, sock: socket.socket, codec: Codec[IncomingT]) -> None:
        self._socket, self._codec = sock, codec

    def fileno(self) -> int:
        """Return a file descriptor that is readable when a message is waiting or the other end is closed."""
        return self._socket.fileno()

    def send(self, message: OutgoingT) -> None:
        """Send ``message``, blocking while the socket's buffer is full.

        The message is silently dropped if either end is closed.
        """
        if self._socket.fileno() < 0:
            return
        with suppress(BrokenPipeError, ConnectionResetError):
            if hasattr(message, "file"):
                socket.send_fds(self._socket, [encode(message)], [message.file])
            else:
                self._socket.send(encode(message))

    def receive(self, flags: int = 0) -> IncomingT:
        """Wait for the next message and return it.

        Raises:
            EOFError: the other end is closed.
        """
        try:
            data, files, _, _ = self._socket.recvmsg(MAX_PACKET_BYTES, socket.CMSG_SPACE(_FD_BYTES), flags)
        # The peer exited with unread input. This is raised once, before its remaining messages.
        except ConnectionResetError:
            return self.receive(flags)
        if not data:
            raise EOFError
        decoded: Any = self._codec.decode(data)
        for _, _, file in files:
            decoded = decoded._replace(file=int.from_bytes(file, sys.byteorder))
        message: IncomingT = decoded
        return message

    def receive_now(self) -> IncomingT | None:
        """Return the next message, or None if no message is waiting. See ``receive``."""
        with suppress(BlockingIOError):
            return self.receive(socket.MSG_DONTWAIT)
        return None

    def finish(self) -> None:
        """Close the sending direction only, so that this end can still receive.

        The other end receives the remaining messages, and then ``EOFError``.
        """
        self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        """Close the channel. The other end receives the remaining messages, and then ``EOFError``."""
        self._socket.close()


_TERMINATOR = b"\n"
"""The byte that follows every message, because srun forwards its input only up to the last line break."""
MAX_MESSAGE_BYTES = 1 << 30
PREAMBLE = b"\x00decentral agent\n"
"""The first bytes that an agent writes. They separate its messages from any output of a login shell."""
_MAX_NOISE_BYTES = 1 << 20
_READ_BYTES = 1 << 16
HEARTBEAT_INTERVAL_S = 1.0
"""The interval at which both ends of a connection to another host send a heartbeat."""
HEARTBEAT_TIMEOUT_S = 6.0
"""By default, the other end of a connection counts as lost if nothing has arrived from it for this long."""


class Connection(Generic[IncomingT, OutgoingT]):
    """Sends and receives control messages over a pair of byte streams, such as the pipes of ssh.

    Writing never blocks, because data that cannot be written yet is buffered. Several threads may write. An
    empty line serves as a heartbeat, which shows that the other end is alive.

    Args:
        incoming: the file descriptor to read from. Call ``read`` when it is readable.
        outgoing: the file descriptor to write to, which is made non-blocking. Call ``stop_writing`` before
            closing it.
        codec: decodes the incoming messages.
        source: the name of the other end, for error messages.
        preamble: whether to skip all input up to the marker ``PREAMBLE``. This discards anything that a
            remote login shell prints first.

    Attributes:
        ended: whether the other end has closed its stream.
        pending: the number of bytes that wait to be written. Call ``flush`` when ``outgoing`` is writable.
        timeout_s: after how many seconds of silence the other end counts as lost.
    """

    def __init__(
        self, incoming: int, outgoing: int, codec: Codec[IncomingT], source: str, *, preamble: bool = False
    ) -> None:
        os.set_blocking(outgoing, False)
        self._incoming, self._outgoing = incoming, outgoing
        self._codec, self._source = codec, source
        self._unpacker = msgpack.Unpacker(
            strict_map_key=False, max_buffer_size=MAX_MESSAGE_BYTES + _READ_BYTES
        )
        self._noise: bytes | None = b"" if preamble else None
        self._last_read_s = time.monotonic()
        self._lock = threading.Lock()
        self._queue: deque[memoryview] = deque()
        self.ended = False
        self.pending = 0
        self.timeout_s = HEARTBEAT_TIMEOUT_S

    def fileno(self) -> int:
        """Return a file descriptor that is readable when data has arrived or the stream has ended."""
        return self._incoming

    def write(self, message: OutgoingT, job: int = 0) -> None:
        """Send ``message`` for the job with the number ``job``, without blocking.

        Nothing is sent after ``stop_writing``.

        Raises:
            RunFailed: the message is longer than the other end accepts.
            BrokenPipeError: the other end has stopped reading.
        """
        self._write(encode(message, job))

    def send_heartbeat(self) -> None:
        """Send a heartbeat, which tells the other end that this process is alive.

        Raises:
            BrokenPipeError: the other end has stopped reading.
        """
        self._write(b"")

    def _write(self, body: bytes) -> None:
        if len(body) > MAX_MESSAGE_BYTES:
            raise RunFailed(f"a control message has {len(body)} bytes, but the limit is {MAX_MESSAGE_BYTES}")
        data = memoryview(body + _TERMINATOR)
        with self._lock:
            if self._outgoing < 0:
                return
            self._queue.append(data)
            self.pending += len(data)
        self.flush()

    def flush(self) -> None:
        """Write as much of the buffered data as is possible without blocking.

        Raises:
            BrokenPipeError: the other end has stopped reading.
        """
        with self._lock:
            while self._queue:
                try:
                    written = os.write(self._outgoing, self._queue[0])
                except BlockingIOError:
                    return
                self.pending -= written
                self._queue[0] = self._queue[0][written:]
                if not self._queue[0]:
                    self._queue.popleft()

    def stop_writing(self) -> None:
        """Drop the buffered data and ignore all further writes. This may be called more than once.

        Call this method before closing the outgoing file descriptor. The operating system reuses the number
        of a closed descriptor, so another thread could otherwise write into an unrelated file.
        """
        with self._lock:
            self._outgoing = -1
            self._queue.clear()
            self.pending = 0

    @property
    def silent_s(self) -> float:
        """The seconds since the last data or heartbeat was read from the other end."""
        return time.monotonic() - self._last_read_s

    @property
    def timed_out(self) -> bool:
        """Whether the other end has sent nothing, not even a heartbeat, for ``timeout_s``."""
        if self.silent_s <= self.timeout_s:
            return False
        # This process may have been too busy to read, so check for unread data.
        return not wait([self.fileno()], 0)

    def read(self) -> list[tuple[int, IncomingT]]:
        """Read the available data, and return the complete messages as (job number, message) pairs.

        This blocks only if no data is available.

        Raises:
            RunFailed: the stream contains something other than valid control messages.
        """
        chunk = os.read(self._incoming, _READ_BYTES)
        if not chunk:
            self.ended = True
            return []
        self._last_read_s = time.monotonic()
        if self._noise is not None:
            chunk = self._skip_to_preamble(self._noise + chunk)
        try:
            self._unpacker.feed(chunk)
            messages = [message for message in self._unpacker if message != _TERMINATOR[0]]
            return [(int(job), self._codec.parse(fields)) for job, *fields in messages]
        except (ValueError, TypeError, msgpack.UnpackException, WireError) as error:
            raise RunFailed(
                f"{self._source} sent an invalid control message ({error}); check that no other program "
                "writes to its output, and that it runs the same version of decentral"
            ) from error

    def _skip_to_preamble(self, data: bytes) -> bytes:
        noise, found, rest = data.partition(PREAMBLE)
        if found:
            self._noise = None
            return rest
        if len(noise) > _MAX_NOISE_BYTES:
            raise RunFailed(
                f"{self._source} did not answer like a decentral agent: it printed {len(noise)} bytes of "
                f"other output, starting with {noise[:80]!r}"
            )
        self._noise = noise
        return b""


@contextmanager
def send_heartbeats(beat: Callable[[], None]) -> Iterator[None]:
    """Call ``beat`` every ``HEARTBEAT_INTERVAL_S`` seconds from a thread, until the ``with`` block ends."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(HEARTBEAT_INTERVAL_S):
            beat()

    thread = threading.Thread(target=run, name="heartbeat", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()  # a process that forks must have no other thread
