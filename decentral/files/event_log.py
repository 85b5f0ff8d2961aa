"""Write and read logs in JSON Lines format, with one event per line."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Literal, Protocol, TypeAlias

import numpy as np

from decentral.files.atomic_write import make_write_error
from decentral.files.wait_fields import WaitPeriod
from decentral.system import retry_while_in_use


@contextmanager
def _report_write_errors(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise make_write_error(path, error) from error


SCHEMA_VERSION = 1

Value: TypeAlias = str | int | float | bool | list[int] | list[float] | list[str] | list[WaitPeriod] | None
EventName: TypeAlias = Literal[
    "header",
    "round",
    "evaluation",
    "lost",
    "end",
    "uplink",
    "links",
    "transfer",
    "leakage",
    "server_uplink",
    "server_links",
    "server_transfer",
    "messages",
    "training",
]


class Recorder(Protocol):
    """The interface of an event log, to which a process such as a node appends its events."""

    @property
    def nbytes(self) -> int:
        """The current length of the log in bytes."""

    def write(self, event: EventName, **fields: Value) -> None:
        """Append one event. A file is flushed before this returns, but not synced to disk."""


def refusal_fields(counts: Mapping[str, int]) -> dict[str, Value]:
    """Return log fields that say how many incoming messages a process rejected for each reason.

    For example, the counts ``{"sender": 2}`` become ``{"refused_sender": 2}``. The fields belong to the
    ``end`` event, which is the last line of a log.
    """
    return {f"refused_{reason}": count for reason, count in counts.items()}


def _to_json_value(value: Value) -> Value:
    """Make ``value`` valid JSON: a NumPy scalar becomes a Python number, and NaN or infinity None."""
    value = value.item() if isinstance(value, np.generic) else value
    return None if isinstance(value, float) and not math.isfinite(value) else value


_encode = json.JSONEncoder(
    separators=(",", ":"), allow_nan=False, check_circular=False, default=_to_json_value
).encode


def _encode_line(event: Mapping[str, Value]) -> str:
    """Encode ``event`` as one line of JSON."""
    try:
        return _encode(event) + "\n"
    except ValueError:  # a value is not finite; this is too rare to check every value in advance
        return _encode({key: _to_json_value(value) for key, value in event.items()}) + "\n"


class FileRecorder:
    """Writes events to a JSON Lines file, which it creates together with its folder.

    Args:
        path: the log file. It must not exist yet unless ``resumed`` is true, so that two writers never share
            a log.
        resumed: append to the log of a resumed job, which has been truncated to its length at the checkpoint.
        keep_open: whether the file stays open between events. Otherwise, it is opened for each event, so that
            a process can write more logs than it can have open files.

    Raises:
        PreflightError: the file cannot be created or written, for example on a full disk. The message names
            the path.
    """

    def __init__(self, path: Path, *, resumed: bool = False, keep_open: bool = True) -> None:
        self._path, self._keep_open = path, keep_open
        with _report_write_errors(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file: IO[bytes] = path.open("ab" if resumed else "xb")
            self._nbytes = self._file.tell()
            if not keep_open:
                self._file.close()

    def write(self, event: EventName, **fields: Value) -> None:
        """Append one event and flush it."""
        line: dict[str, Value] = {"event": event, **fields}
        if event == "header":
            line = {"v": SCHEMA_VERSION, **line}
        try:  # ``_report_write_errors`` is inlined here, because it would cost a tenth of the time.
            content = _encode_line(line).encode()
            if self._keep_open:
                self._file.write(content)
                self._file.flush()
            else:
                with self._path.open("r+b") as file:  # Unlike "ab", this does not replace a deleted log.
                    file.seek(self._nbytes)
                    file.write(content)
            self._nbytes += len(content)
        except OSError as error:
            raise make_write_error(self._path, error) from error

    @property
    def nbytes(self) -> int:
        """The current length of the log in bytes."""
        return self._nbytes

    def close(self) -> None:
        """Close the file; writing afterwards is an error."""
        self._keep_open = True  # Later events go to the closed file, which refuses them.
        with _report_write_errors(self._path):
            self._file.close()


class MemoryRecorder:
    """Keeps events in a list, for tests."""

    def __init__(self) -> None:
        self.events: list[dict[str, Value]] = []

    @property
    def nbytes(self) -> int:
        """The number of events. This recorder has no file, so it reports this number as its size."""
        return len(self.events)

    def write(self, event: EventName, **fields: Value) -> None:
        """Append one event."""
        self.events.append({"event": event, **{key: _to_json_value(value) for key, value in fields.items()}})


def read_json(path: Path) -> dict[str, Any]:
    """Return the JSON object in the file ``path``, or an empty dict if it is missing or damaged."""
    try:
        content = json.loads(retry_while_in_use(path.read_bytes, timeout_s=1.0))
    except (OSError, ValueError, RecursionError):
        return {}
    return content if isinstance(content, dict) else {}


_TAIL_BYTES = 1 << 16
"""How many bytes at the end of a log are searched for its last line."""


def read_last_event(log: Path) -> dict[str, Any]:
    """Return the last complete event in the file ``log``, or an empty dict if there is none."""
    with suppress(OSError, ValueError, IndexError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
        complete_lines = [line for line in file if line.endswith(b"}\n")]  # a killed node leaves half a line
        return dict(json.loads(complete_lines[-1]))
    return {}
