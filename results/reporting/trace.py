"""Write a job's timeline in the trace event format, which Perfetto and chrome://tracing open.

Each node is a process of the trace, and each of its tracks is a thread. The slices of a thread must not
overlap, so simultaneous transfers get tracks of their own. Times are integer microseconds.
"""

from __future__ import annotations

import json
import math
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from decentral.errors import ConfigError
from decentral.files.atomic_write import check_replaceable, write_atomically
from decentral.files.names import list_files
from decentral.results.plots.timeline_figure import assign_lanes
from decentral.results.reading.log_file import read_log
from decentral.results.reading.run_data import Job, Run

MAX_SLICES = 100_000
"""The number of slices after which a trace ends, unless the user chooses its period."""
_TRACKS = ("training", "waiting", "offline", "arrivals", "sending")
_MIN_MICROSECONDS = 2
"""The length of a slice without duration. An arrow must start and end inside a slice."""
_WAIT_NAMES = {
    "sender": "waiting for node {sender} to send",
    "queue": "waiting for the send queue of node {sender}",
    "network": "waiting for the network from node {sender}",
    "deadline": "waiting for a deadline",
    "pause": "node.wait",
    "other": "waiting",
}
_SIGNATURE = b'{"otherData": {"generator": "decentral"'


class _Slice(NamedTuple):
    """A bar on one of a node's ``_TRACKS``.

    An arrow leads from a transfer to each other slice that has its number in ``arrow``, unless that is 0.
    """

    node: int
    track: str
    name: str
    start_s: float
    end_s: float
    details: dict[Hashable, Any] = {}  # noqa: RUF012 (never changed)
    arrow: int = 0


def write_trace(run: Run, path: Path, seed: int | None, period: tuple[float, float] | None) -> str:
    """Write the timeline of the only job with a message log and this ``seed``, and describe what it shows.

    The trace has the slices that overlap ``period``, which is in seconds.

    Raises:
        ConfigError: no job or several jobs match, or nothing happened in ``period``.
        PreflightError: ``path`` cannot be written, or it holds another file than a trace of decentral.
    """
    job = _select_job(run, seed)
    name = f"{job.arm} seed {job.seed}"
    messages = replace(run, jobs=(job,)).messages.drop(columns=["arm", "seed"]).dropna(subset="started_s")
    waits = _select_waits(run, job, messages)
    activities = [each for each in _iterate_activities(run, job, waits) if each.end_s > each.start_s]
    starts = [*(each.start_s for each in activities), *messages["started_s"], *messages["arrived_s"].dropna()]
    duration_s = max([*starts, *(each.end_s for each in activities)], default=0.0)
    start_s, end_s = period or (0.0, sorted(starts)[MAX_SLICES] if len(starts) > MAX_SLICES else math.inf)
    # The log does not say when a transfer was dropped.
    until_s = messages["arrived_s"].fillna(messages["started_s"])
    until_s = until_s.mask(messages["fate"] == "in_flight", duration_s)
    is_shown = (messages["started_s"] <= end_s) & (until_s >= start_s)
    slices = [each for each in activities if each.start_s <= end_s and each.end_s >= start_s]
    slices += _iterate_transfers(messages[is_shown], until_s[is_shown])
    if not start_s <= end_s or not slices:
        raise ConfigError(
            f"{name} has no events from {start_s:g} to {end_s:g} s; it ends at {duration_s:g} s"
        )
    events = list(_iterate_events(pd.DataFrame(slices).sort_values("start_s", kind="stable"), job))
    trace = {"otherData": {"generator": "decentral", "job": name}, "traceEvents": events}
    check_replaceable(path, _SIGNATURE)
    write_atomically(path, json.dumps(trace, allow_nan=False).encode())
    advice = "; choose another part with --period START END" * (period is None and end_s < duration_s)
    return f"{name}, from {start_s:g} to {min(end_s, duration_s):g} of {duration_s:g} s{advice}"


def _select_job(run: Run, seed: int | None) -> Job:
    logged = [job for job in run.jobs if job.folder and run.settings[job.arm]["run"].get("log_messages")]
    if not logged:
        raise ConfigError("--trace needs the message log; run the job again with --set run.log_messages=true")
    jobs = [job for job in logged if seed in (None, job.seed)]
    if len(jobs) != 1:
        arms = ", ".join(dict.fromkeys(job.arm for job in logged))
        seeds = ", ".join(dict.fromkeys(str(job.seed) for job in logged))
        raise ConfigError(f"--trace shows one job; select it with --arm ({arms}) and --seed ({seeds})")
    return jobs[0]


def _select_waits(run: Run, job: Job, messages: pd.DataFrame) -> dict[int, list[_Slice]]:
    """Return the slices of each node's waits. The last slice of a wait has the arrow of its message."""
    if run.waits.empty:
        return {}
    arrows = dict(
        zip(zip(messages["sender"], messages["sequence"], strict=True), messages.index + 1, strict=True)
    )
    rows = run.waits[(run.waits["arm"] == job.arm) & (run.waits["seed"] == job.seed)]
    slices: dict[int, list[_Slice]] = {}
    for row in reversed(rows[rows["cause"] != "offline"].to_dict("records")):
        details: dict[Hashable, Any] = {"cause": row["cause"]}
        if pd.notna(row["sender"]):
            details["sender"] = int(row["sender"])
        name = _WAIT_NAMES[row["cause"]].format(sender=details.get("sender"))
        name = name.replace(f"node {job.nodes}", "the server")
        arrow = arrows.pop((row["sender"], row["sequence"]), 0)
        wait = _Slice(row["node"], "waiting", name, row["start_s"], row["end_s"], details, arrow)
        slices.setdefault(row["node"], []).append(wait)
    return slices


def _iterate_activities(run: Run, job: Job, waits: Mapping[int, list[_Slice]]) -> Iterator[_Slice]:
    """Yield the periods in which the nodes of ``job`` trained, waited and were offline."""
    folder = run.folder / str(job.folder)
    away = run.away[(run.away["arm"] == job.arm) & (run.away["seed"] == job.seed)]
    for path in [*list_files(folder / "nodes", "*.jsonl"), *folder.glob("server.jsonl")]:
        node = job.nodes if path.stem == "server" else int(path.stem)
        events = [each for each in read_log(path).events if each["event"] in ("training", "round", "end")]
        trainings = [
            _Slice(node, "training", f"round {event['round']}", event["start_s"], event["time_s"])
            for event in events
            if event["event"] == "training"
        ]
        free_s = 0.0
        for known in sorted([*trainings, *waits.get(node, ())], key=attrgetter("start_s")):
            yield _Slice(node, "waiting", "waiting", free_s, known.start_s)
            yield known
            free_s = known.end_s
        last_s = events[-1]["time_s"] if events else 0.0
        yield _Slice(node, "waiting", "waiting", free_s, last_s)
        for from_s, until_s in away.loc[away["node"] == node, ["from_s", "until_s"]].to_numpy():
            yield _Slice(node, "offline", "offline", from_s, np.fmin(until_s, last_s))


def _iterate_transfers(messages: pd.DataFrame, ends_s: pd.Series) -> Iterator[_Slice]:
    """Yield a slice for the transfer of each of the ``messages``, and another slice for its arrival."""
    for arrow, message, end_s in zip(messages.index + 1, messages.to_dict("records"), ends_s, strict=True):
        details = {key: value for key, value in message.items() if pd.notna(value)}
        sender, receiver, start_s = message["sender"], message["receiver"], message["started_s"]
        if "arrived_s" in details:
            yield _Slice(sender, "sending", f"to {receiver}", start_s, end_s, details, arrow)
            yield _Slice(receiver, "arrivals", f"from {sender}", end_s, end_s, details, arrow)
        else:
            yield _Slice(sender, "sending", f"to {receiver}, {message['fate']}", start_s, end_s, details)


def _iterate_events(slices: pd.DataFrame, job: Job) -> Iterator[dict[str, Any]]:
    """Yield the events that name the nodes and tracks, and then those of the slices and their arrows."""
    starts = (slices["start_s"] * 1e6).round().astype(np.int64)
    ends = (slices["end_s"] * 1e6).round().astype(np.int64).clip(lower=starts + _MIN_MICROSECONDS)
    # The arrow to a wait must point forward, so a transfer without duration starts a little earlier.
    is_transfer = (slices["track"] == "sending") & (slices["arrow"] > 0)
    is_waited_for = (slices["track"] == "waiting") & slices["arrow"].isin(slices["arrow"][is_transfer])
    wait_ends = ends[is_waited_for].set_axis(slices["arrow"][is_waited_for])
    ends_wait = is_transfer & slices["arrow"].isin(wait_ends.index)
    latest_starts = slices["arrow"][ends_wait].map(wait_ends) - _MIN_MICROSECONDS
    starts[ends_wait] = starts[ends_wait].clip(upper=latest_starts)
    slices = slices.assign(has_wait_arrow=ends_wait | is_waited_for)
    slices = slices.assign(ts=starts, end=ends, rank=slices["track"].map(_TRACKS.index), lane=0)
    for _, track in slices.groupby(["node", "track"]):
        slices.loc[track.index, "lane"] = assign_lanes(track[["ts", "end"]].to_numpy())
    slices["pid"] = slices["node"] + 1  # Viewers reserve the ID 0.
    slices["tid"] = slices.groupby(["node", "rank", "lane"]).ngroup() + job.nodes + 2
    for row in slices.drop_duplicates("node").to_dict("records"):
        name = "server" if row["node"] == job.nodes else f"node {row['node']:0{len(str(job.nodes - 1))}}"
        yield {"ph": "M", "name": "process_name", "pid": row["pid"], "args": {"name": name}}
        yield {"ph": "M", "name": "process_sort_index", "pid": row["pid"], "args": {"sort_index": row["pid"]}}
    for row in slices.drop_duplicates("tid").to_dict("records"):
        place = {"pid": row["pid"], "tid": row["tid"]}
        yield {"ph": "M", "name": "thread_name", **place, "args": {"name": row["track"]}}
        yield {"ph": "M", "name": "thread_sort_index", **place, "args": {"sort_index": row["tid"]}}
    for row in slices.to_dict("records"):
        place = {"pid": row["pid"], "tid": row["tid"]}
        times = {"ts": row["ts"], "dur": row["end"] - row["ts"]}
        yield {"ph": "X", "name": row["name"], "cat": row["track"], **place, **times, "args": row["details"]}
        phase = {"ph": "s"} if row["track"] == "sending" else {"ph": "f", "bp": "e"}
        if row["arrow"] and row["track"] != "waiting":
            arrow = {"name": "message", "cat": "message", "id": 2 * row["arrow"]}
            yield {**phase, **arrow, **place, "ts": row["ts"] + 1}
        if row["has_wait_arrow"]:
            arrow = {"name": "ends the wait", "cat": "wait", "id": 2 * row["arrow"] + 1}
            at = row["ts"] + 1 if row["track"] == "sending" else row["end"] - 1
            yield {**phase, **arrow, **place, "ts": at}
