"""Start a new Python interpreter that exchanges messages with its parent and exits with it.

This works on every operating system, and also if the parent has threads. Unlike ``multiprocessing``, it does
not execute the parent's main script again, so that script needs no ``if __name__ == "__main__"`` guard.

The messages are pickles on the child's standard input and output. On both sides, a thread reads them into a
queue, because Windows cannot wait for several pipes at once.
"""

from __future__ import annotations

import io
import os
import pickle
import pkgutil
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue
from typing import IO, Any, NamedTuple

import decentral
from decentral.launch.process.signals import Interruption

_START = """
import signal; signal.signal(signal.SIGINT, signal.SIG_IGN)
import sys; sys.path.insert(0, sys.argv[1]); import decentral; del sys.path[0]
from decentral.launch.process.spawning import run_child; run_child()
"""
"""The child's program. It imports the parent's copy of decentral, and ignores Ctrl-C until it is ready."""
_PREAMBLE = b"\x00decentral child\n"
"""The line that separates the child's messages from anything that Python prints while it starts."""
_MAX_PRINTED_BYTES = 1 << 16
_EXIT_WAIT_S = 2.0


class Printed(NamedTuple):
    """UTF-8 text that the child has written to ``sys.stdout`` or ``sys.stderr``, which ``stream`` names."""

    stream: str
    data: bytes

    def show(self) -> None:
        """Write the text to the same stream of this process, which may be a notebook's cell."""
        with suppress(OSError):  # the terminal or pipe is closed
            if (stream := getattr(sys, self.stream)) is not None:
                encoding = getattr(stream, "encoding", None) or "utf-8"
                text = self.data.decode(errors="replace")
                stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
                if not is_above_display(stream):  # There, a flush would end an unfinished line.
                    stream.flush()


def is_above_display(stream: object) -> bool:
    """Return whether ``stream`` prints its lines above the live progress table."""
    return hasattr(stream, "rich_proxied_file")


class Exited(NamedTuple):
    """The last message from every child. ``status`` is its exit code, or the negated signal number."""

    status: int


class SpawnedChild:
    """A child process that calls the function ``target`` with a ``Parent``.

    Args:
        target: the function's name, as ``module:function``.
        inbox: receives a pair of this object and a message, for each message of the child. This includes
            ``Printed`` and ``Exited``.
        variables: additional environment variables for the child.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(
        self, target: str, inbox: SimpleQueue[tuple[SpawnedChild, Any]], variables: Mapping[str, str]
    ) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-c", _START.strip().replace("\n", "; "), _find_import_root()],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, **variables},
        )
        assert self._process.stdin is not None
        self._pipe = self._process.stdin
        self._reader = threading.Thread(target=self._read, args=(inbox,), name="child", daemon=True)
        self._reader.start()
        self.send((target, [*map(str, sys.path)], sys.argv))

    def send(self, message: object) -> None:
        """Send ``message`` to the child. The message is dropped if the child has exited."""
        with suppress(OSError):
            _write(self._pipe, message)

    def interrupt(self) -> None:
        """Ask the child to stop its work, as Ctrl-C does. Windows has no signal for this."""
        self.send(None)

    def kill(self) -> None:
        """Kill the child, without waiting for it."""
        self._process.kill()

    def close(self) -> None:
        """Kill the child if it is still running, and wait for it."""
        self.kill()
        with suppress(OSError):
            self._pipe.close()
        self._process.wait()
        self._reader.join(_EXIT_WAIT_S)  # a process that the user's code has forked may hold the pipe open

    def _read(self, inbox: SimpleQueue[tuple[SpawnedChild, Any]]) -> None:
        assert self._process.stdout is not None
        try:
            with self._process.stdout as pipe, suppress(EOFError, OSError, pickle.UnpicklingError):
                while (line := pipe.readline()) and not line.endswith(_PREAMBLE):
                    inbox.put((self, Printed("stdout", line)))
                while True:
                    inbox.put((self, pickle.load(pipe)))
        finally:
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_WAIT_S)
            self.kill()
            inbox.put((self, Exited(self._process.wait())))


def _find_import_root() -> str:
    """Return the folder from which this process has imported decentral."""
    return str(Path(decentral.__file__).parents[1])


def _write(pipe: IO[bytes], message: object) -> None:
    pipe.write(pickle.dumps(message, pickle.HIGHEST_PROTOCOL))
    pipe.flush()


class Parent:
    """The child's connection to its parent. The child exits at once when the parent closes it or dies.

    Attributes:
        interruption: records the child's own signals, and the parent's calls of ``SpawnedChild.interrupt``.
    """

    def __init__(self) -> None:
        self.interruption = Interruption(counts_once=True)
        self._inbox, self._lock = SimpleQueue[Any](), threading.RLock()
        # Move the pipes to private descriptors, so that the user's code and native libraries cannot use them.
        self._incoming, self._outgoing = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
        sys.stdout.flush()
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, 0)
        os.dup2(null if sys.stderr is None else 2, 1)
        os.close(null)
        self._outgoing.write(_PREAMBLE)
        threading.Thread(target=self._read, name="parent", daemon=True).start()

    def send(self, message: object) -> None:
        """Send ``message`` to the parent. Any thread may call this method."""
        with self._lock, suppress(OSError):
            _write(self._outgoing, message)

    def receive(self) -> Any:
        """Wait for the next message from the parent, and return it."""
        return self._inbox.get()

    def _read(self) -> None:
        try:
            while True:
                if (message := pickle.load(self._incoming)) is None:
                    self.interruption.request()
                else:
                    self._inbox.put(message)
        finally:
            os._exit(1)


class _ForwardedOutput(io.RawIOBase):
    """A file that sends what is written to it to the parent's ``stream``, ``stdout`` or ``stderr``."""

    def __init__(self, stream: str, send: Callable[[Printed], None]) -> None:
        self._stream, self._send = stream, send

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 1

    def write(self, data: Any) -> int:
        for start in range(0, len(data), _MAX_PRINTED_BYTES):
            self._send(Printed(self._stream, bytes(data[start : start + _MAX_PRINTED_BYTES])))
        return len(data)


def forward_output(name: str, send: Callable[[Printed], None]) -> None:
    """Send everything that this process writes to the stream ``name`` of ``sys`` to its parent."""
    output: Any = _ForwardedOutput(name, send)
    setattr(sys, name, io.TextIOWrapper(output, "utf-8", "backslashreplace", "\n", line_buffering=True))


def run_child() -> None:
    """Run the function that the parent has named, in a process that ``SpawnedChild`` has started."""
    parent = Parent()
    for name in ("stdout", "stderr"):
        forward_output(name, parent.send)
    try:
        target, sys.path[:], sys.argv[:] = parent.receive()
        with parent.interruption.installed():
            pkgutil.resolve_name(target)(parent)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)  # a normal exit would wait for the threads of the user's code
