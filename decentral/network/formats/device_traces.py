"""Read traces of real devices, which record when each device was online or how fast it is.

The supported formats are those of the FedScale benchmark and the Gossip Learning Framework.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from math import ceil
from statistics import median
from typing import Any, TypeAlias

import numpy as np

from decentral.data.safe_pickle import read_pickle
from decentral.errors import ConfigError
from decentral.installed import docs_page_path
from decentral.network.model import MAX_MBPS, MIN_MBPS
from decentral.network.periods import MAX_PERIODS, Period
from decentral.seeding import Seeds

DeviceTraces: TypeAlias = Mapping[Any, Any]
"""The trace of every client, in FedScale's layout."""

_PHONE_LINE = re.compile(r"\S+ [01] \d{13} -?\d+ \d+")


def unpickle_device_traces(content: bytes) -> DeviceTraces | None:
    """Return the device traces in a pickle file of the FedScale benchmark, or None if it is no pickle."""
    if not content.startswith((b"\x80", b"(d", b"}q")):
        return None
    try:
        return _validate_traces(read_pickle(content))
    except ValueError as error:
        raise ConfigError(
            f"the file is not a FedScale trace ({error}); see {docs_page_path('reference/traces.md')}"
        ) from error


def parse_device_traces(text: str) -> DeviceTraces | None:
    """Parse device traces from JSON or from the Gossip Learning Framework's text format.

    Return None if ``text`` has neither format.
    """
    if _PHONE_LINE.match(text):
        return _parse_phone_traces(text)
    if not text.lstrip().startswith(("{", "[")):
        return None
    try:
        return _validate_traces(json.loads(text))
    except (ValueError, RecursionError) as error:
        raise ConfigError(
            f"the file is not valid JSON ({error}); see {docs_page_path('reference/traces.md')}"
        ) from error


def _validate_traces(traces: object) -> DeviceTraces:
    if not isinstance(traces, dict) or not traces:
        raise ConfigError(
            f"the file does not map client IDs to traces; see {docs_page_path('reference/traces.md')}"
        )
    return traces


def _parse_phone_traces(text: str) -> DeviceTraces:
    """Parse the Gossip Learning Framework's records of when phones were online.

    Each line covers a few days of one phone. A line has a name, whether the phone starts online, the start
    time and the time zone. The rest of the line has the lengths of the alternating online and offline
    sessions, in milliseconds.

    The result has the same structure as the availability traces of the FedScale benchmark.
    """
    traces = {}
    for number, line in enumerate(text.splitlines(), start=1):
        if not line.strip():
            continue
        cells = line.split()
        if not _PHONE_LINE.match(line) or not all(map(str.isdecimal, cells[4:])):
            expected = "a name, 0 or 1, a start time, a time zone and session lengths"
            raise ConfigError(f"line {number} does not have {expected}; correct it or remove it")
        ends_s = np.cumsum([0, *map(int, cells[4:])]) / 1e3
        first = int(cells[1] == "0")
        traces[number] = {
            "active": ends_s[first:-1:2].tolist(),
            "inactive": ends_s[first + 1 :: 2].tolist(),
            "finish_time": float(ends_s[-1]),
        }
    return traces


def draw_device_periods(
    traces: DeviceTraces, nodes: Sequence[int], seeds: Seeds, limit_s: float | None
) -> Iterator[tuple[str, Period]]:
    """Assign a random recorded device to each node, and yield the changes that make the node behave like it.

    Each change is a ``Period``, which applies to the node during an interval of time. It comes with a label
    for error messages, such as ``", client 7"``. ``traces`` holds one of the FedScale benchmark's two kinds
    of records:

    * ``client_device_capacity`` has a device's compute time (ms per sample) and bandwidth (kbit/s). It
      becomes one period that sets the node's speed and bandwidth.
    * ``client_behave_trace`` has the times in seconds at which a device goes online and offline. Each offline
      interval becomes a period. The trace repeats until the job's time limit ``limit_s``.
    """
    clients = list(traces)
    drawn = seeds.rng("traces").choice(len(clients), len(nodes), replace=len(clients) < len(nodes))
    try:
        median_computation = median(traces[client].get("computation", 1.0) for client in clients)
        if sum(_max_period_count(traces[clients[number]], limit_s) for number in drawn) > MAX_PERIODS:
            advice = "use a shorter run.time_limit_s or a larger time_factor"
            raise ConfigError(
                f"repeating the traces until the time limit gives more than {MAX_PERIODS:,} periods; {advice}"
            )
        for node, number in zip(nodes, drawn.tolist(), strict=True):
            client, trace = clients[number], traces[clients[number]]
            if "active" not in trace:
                kbps = min(max(float(trace["communication"]), 1e3 * MIN_MBPS), 1e3 * MAX_MBPS)
                compute_factor = float(trace["computation"]) / median_computation
                yield (
                    f", client {client}",
                    Period(nodes=(node,), rate_mbps=kbps / 1e3, compute_factor=compute_factor),
                )
                continue
            for from_s, until_s in _offline_intervals(trace, limit_s):
                yield f", client {client}", Period(from_s=from_s, until_s=until_s, nodes=(node,), away=True)
    except (ArithmeticError, AttributeError, KeyError, TypeError, ValueError) as error:
        keys = "the keys computation and communication, or the keys active, inactive and finish_time"
        problem = f"the file is not a FedScale trace, in which each client has {keys} ({error!r})"
        raise ConfigError(f"{problem}; see {docs_page_path('reference/traces.md')}") from error


def _max_period_count(trace: Mapping[str, Any], limit_s: float | None) -> int:
    """Return an upper bound on how many changes (such as going offline) a device's trace causes.

    The trace is repeated until the job's time limit ``limit_s``.
    """
    if "active" not in trace:
        return 1
    if not trace["finish_time"] > 0:
        raise ValueError(f"finish_time is {trace['finish_time']}")
    repeats: int = 1 if limit_s is None else ceil(limit_s / trace["finish_time"])
    return repeats * (len(trace["active"]) + 1)


def _offline_intervals(trace: Mapping[str, Any], limit_s: float | None) -> Iterator[tuple[float, float]]:
    """Yield the intervals in which a client is offline, repeating its trace until ``limit_s``."""
    length_s, begin_s = float(trace["finish_time"]), 0.0
    while begin_s < (length_s if limit_s is None else limit_s):
        offline_since_s = begin_s
        for active, inactive in zip(trace["active"], trace["inactive"], strict=False):
            if begin_s + active > offline_since_s:
                yield offline_since_s, begin_s + active
            offline_since_s = max(offline_since_s, begin_s + inactive)
        begin_s += length_s
        if offline_since_s < begin_s:
            yield offline_since_s, begin_s
