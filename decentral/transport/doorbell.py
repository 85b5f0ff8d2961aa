"""Wake a process on the same host, without a connection to it."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

_PIPE_BYTES = 1 << 16


class Doorbell:
    """A named pipe that becomes readable when another worker of the job calls ``ring``.

    Args:
        folder: the folder of the job's Unix sockets.
        worker: the number of the worker that owns the bell.
    """

    def __init__(self, folder: Path, worker: int) -> None:
        self._folder = folder
        os.mkfifo(self._locate(worker), 0o600)
        self._pipe = open(self._open(worker), "rb", buffering=0)  # noqa: SIM115 - ``close`` closes it

    def _locate(self, worker: int) -> str:
        return f"{self._folder}/{worker}.bell"

    def _open(self, worker: int) -> int:
        # With both directions, the pipe never lacks a reader or a writer.
        return os.open(self._locate(worker), os.O_RDWR | os.O_NONBLOCK)

    def fileno(self) -> int:
        """Return the file descriptor to poll."""
        return self._pipe.fileno()

    def ring(self, worker: int) -> None:
        """Ring the bell of ``worker``, without blocking."""
        pipe = self._open(worker)
        try:
            with suppress(BlockingIOError):  # A full pipe is readable already.
                os.write(pipe, b"\0")
        finally:
            os.close(pipe)

    def silence(self) -> None:
        """Forget that this worker's bell has rung."""
        self._pipe.read(_PIPE_BYTES)

    def close(self) -> None:
        """Close this worker's bell. This may be called more than once."""
        self._pipe.close()
