"""Check the fields that an algorithm adds to its node's log with ``node.record``."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from decentral.errors import RunFailed, format_problem
from decentral.files.wait_fields import WAIT_FIELDS

ROUND_FIELDS = frozenset(
    (
        *("event", "node", "round", "time_s", "wall_s", "train_s", "wait_s", "train_loss", "staleness"),
        *("total_bytes", "total_meta", "made", "made_bytes", "sent", "received", "aggregated", "replaced"),
        *("discarded", "dropped", "dropped_bytes", "wait_periods", *WAIT_FIELDS.values()),
    )
)
"""The fields that decentral itself logs for each round. All other fields come from ``node.record``."""
_RESERVED = ROUND_FIELDS | {"self"}  # self is an argument of Recorder.write.


def convert_recorded_fields(fields: Mapping[str, object]) -> dict[str, Any]:
    """Return a copy of ``fields`` that contains only JSON values. NaN and infinity become None.

    Raises:
        RunFailed: a name is reserved or cannot be printed, or a value cannot be written to a log.
    """
    converted = {}
    for name, value in fields.items():
        if name in _RESERVED:
            problem = "decentral already uses this name in the logs"
            raise _make_error(name, problem, f"choose another name, such as my_{name}")
        if not name.strip() or not name.isprintable():
            raise _make_error(
                name, "is empty or has characters that cannot be printed", "choose another name"
            )
        converted[name] = _convert(name, value)
    return converted


def _convert(name: str, value: object) -> Any:
    """Return the JSON value for ``value``, which is the value of the field ``name`` or a part of it."""
    if isinstance(value, float | np.floating):
        return float(value) if math.isfinite(value) else None
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, list | tuple):
        return [_convert(name, item) for item in value]
    if isinstance(value, Mapping):
        return {str(key): _convert(name, item) for key, item in value.items()}
    if hasattr(value, "tolist") and type(plain := value.tolist()) is not type(value):  # an array or a scalar
        return _convert(name, plain)
    problem = f"a value of type {type(value).__name__} cannot be logged"
    raise _make_error(name, problem, "record a number, a Boolean, a string or a list of these")


def _make_error(name: str, problem: str, hint: str) -> RunFailed:
    return RunFailed(format_problem("node.record: field", name, problem, hint))
