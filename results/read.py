"""Read a run folder into data frames, whether the run finished, failed or is still in progress.

Each job can have these files:

* One log per node.
* The log of the observer, which evaluates the average of the nodes' models.
* ``server.jsonl``, the log of the server, if the algorithm has one.
* ``network.jsonl``, with the traffic on the emulated network.
* ``fidelity.json``, with the timing accuracy of a job that ran in real time.

If a killed run lacks a file, only the data frames that come from that file are empty.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise, zip_longest
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple, TypeAlias

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_ranges
from decentral.files.event_log import SCHEMA_VERSION, read_json
from decentral.files.integrity import find_damage
from decentral.files.names import list_files
from decentral.files.recorded_fields import ROUND_FIELDS
from decentral.network.links import MAX_RECORDED_TRANSFERS
from decentral.results.idle_rounds import delay_idle_rounds, recount_rounds
from decentral.results.link_table import LinkTable
from decentral.results.server_model import add_node_traffic, copy_traffic, renumber_rounds

Event: TypeAlias = dict[str, Any]
Points: TypeAlias = npt.NDArray[np.float64]

DAMAGED = "damaged"
"""The state of a job that is done according to the manifest, but whose files are not intact."""
JOB = ["arm", "seed"]
"""The columns that identify a job."""
NODE = [*JOB, "node"]
"""The columns that identify a node of a job."""
DROPS = (
    *("dropped_flush", "dropped_abort", "dropped_loss"),
    *("dropped_end", "dropped_superseded", "dropped_lost_node"),
)
OUTCOMES = ("delivered", "replaced", *DROPS, "in_flight")
LINK_COUNTERS = tuple(f"{name}{unit}" for unit in ("", "_bytes") for name in ("made", *OUTCOMES))
COUNTERS = (
    *("total_bytes", "total_meta", "made", "sent", "received", "replaced", "dropped"),
    *("made_bytes", "dropped_bytes", "aggregated"),
)
_TIMES = ("round", "time_s", "wall_s")
_BYTES = ["total_bytes", "made_bytes"]
_EVALUATION_FIELDS = ("split", "samples", "final", "test_loss", "score")
FIELDS: Mapping[str, tuple[str, ...]] = {
    "round": ("node", *_TIMES, "train_s", "wait_s", "train_loss", *COUNTERS, "staleness", "discarded"),
    "evaluation": (
        *("node", *_TIMES, *_EVALUATION_FIELDS, "total_bytes", "made_bytes"),
        *("trained_loss", "trained_score", "instant"),
    ),
    "end": ("node", *_TIMES, "reason", "model_sha256", *COUNTERS, "noisy_updates"),
    "average": ("round", "time_s", *_EVALUATION_FIELDS, "models", "consensus", "consensus_squared"),
    "uplink": ("node", "rate_bps", "downlink_bps", "busy_s", "sent_bytes", "time_s", "utilisation"),
    "server_uplink": ("node", "rate_bps", "downlink_bps", "busy_s", "sent_bytes", "time_s", "utilisation"),
    "links": ("node", "to", *LINK_COUNTERS),
    "transfer": ("node", "to", "fragment", "tag", "start_s", "end_s", "bytes", "outcome"),
    "away": ("node", "from_s", "until_s"),
    "leakage": ("node", "owner", "round", "time_s", "membership", "membership_sure", "linked"),
}
"""The columns of the table for each kind of event, in addition to ``arm`` and ``seed``.

``average`` holds the observer's evaluations of the averaged model. ``away`` comes from the header of a node's
log, which lists alternately the times at which the node leaves and rejoins.
"""
_RECORDED = "recorded"
"""While the logs are read, this column of the rounds holds the fields of ``node.record`` as a dictionary."""
_DTYPES: Mapping[str, Any] = {
    **dict.fromkeys(("seed", "node", "round"), np.int64),
    **dict.fromkeys(("split", "reason", "model_sha256", "outcome"), object),
    **dict.fromkeys(("final", "instant"), bool),
}
"""The dtypes of the columns that are not float64."""
RECORDED_PREFIX = "recorded."
"""The prefix that tells a field of ``node.record`` apart from a metric or a column with the same name."""
SERVER_PREFIX = "server."
"""The prefix of the fields that a job's server has recorded."""
MAX_DETAILED_NODES = 500
"""The most nodes per job for which the report shows each node. Larger runs get distributions instead."""
_BLOCK_BYTES, _BLOCK_ROWS, _PART_ROWS = 1 << 20, 100_000, 500_000
"""Limits on temporary memory: the text that is parsed at once, the table rows that are kept as Python
objects, and the rows in one part of ``forward_fill_in_parts``."""


@dataclass(frozen=True)
class Problem:
    """A problem in a run's files: the affected file or job (``where``) and a description (``what``)."""

    where: str
    what: str


@dataclass(frozen=True)
class Log:
    """The readable contents of one log file.

    Attributes:
        header: the header event, or an empty dictionary if the file has no header.
        events: all other events, in file order.
        problems: one sentence for each problem that was found while reading.
    """

    header: Event
    events: Sequence[Event]
    problems: tuple[str, ...]

    def events_of(self, kind: str) -> list[Event]:
        """Return the events of the given kind."""
        return [event for event in self.events if event["event"] == kind]


def read_log(path: Path, consume: Callable[[list[Event]], None] | None = None) -> Log:
    """Read a JSON Lines log, keeping all intact lines and reporting any damage in ``problems``.

    If the writer was killed in the middle of the last line, only that line is lost. If the schema version is
    unknown, the known fields are read and a problem is reported.

    Args:
        path: the log file.
        consume: a function that receives the events after the header, block by block. The result then has no
            events, so a large log is never in memory as a whole.
    """
    header: Event | None = None
    events: list[Event] = []
    problems: list[str] = []
    for block in _parse_blocks(path, problems):
        if header is None and block:
            header = block.pop(0) if block[0].get("event") == "header" else {}
        (consume or events.extend)(block)
    if not header:
        problems.append(
            "the file has no header; either the process was stopped before it wrote one, or the file is "
            "damaged"
        )
    elif header["v"] != SCHEMA_VERSION:
        problems.append(
            f"schema version {header['v']!r} is unknown (this version reads {SCHEMA_VERSION}): "
            "only the known fields were read; for reliable results, use the version of decentral that "
            "wrote the file"
        )
    return Log(header or {}, events, tuple(problems))


def _parse_blocks(path: Path, problems: list[str]) -> Iterator[list[Event]]:
    """Yield the intact lines of a log as blocks of events, and describe any damage in ``problems``."""
    damaged: list[int] = []
    first_line, tail = 1, b""
    with path.open("rb") as file:
        while text := file.read(_BLOCK_BYTES):
            *lines, tail = (tail + text).split(b"\n")
            # Parsing many lines in one call is three times as fast as parsing each line separately.
            events = _parse_json(b"[" + b",".join(lines) + b"]")
            if not isinstance(events, list) or len(events) != len(lines):
                events = [_parse_json(line) for line in lines]
            damaged += [line for line, event in enumerate(events, first_line) if not isinstance(event, dict)]
            first_line += len(lines)
            yield [event for event in events if isinstance(event, dict)]
    if damaged:
        problems.append(f"{len(damaged)} damaged line(s) were skipped; the first is line {damaged[0]}")
    if not tail:
        return
    if isinstance(last := _parse_json(tail), dict):
        yield [last]
    else:
        problems.append(
            f"its last line is cut off after {len(tail)} bytes because the process was stopped; all "
            "earlier lines were read"
        )


def _parse_json(line: bytes) -> object:
    """Return the parsed JSON value, or None if ``line`` is not valid JSON."""
    try:
        return json.loads(line)
    except ValueError:
        return None


@dataclass(frozen=True)
class Job:
    """The state and progress of one job, which is one arm with one seed.

    Attributes:
        folder: the job's folder, relative to the run folder. None if the folder does not exist.
        state: the state in the manifest, ``"not started"`` if the manifest lacks the job, or ``DAMAGED``.
        cause: the first cause of a failure, from the manifest.
        wall_s: the wall-clock duration in seconds, from the manifest.
        nodes: the configured number of nodes, or 0 if it is unknown.
        found: the number of nodes that have a log.
        ended: the number of nodes that were not lost and whose log has an end event.
        rounds: the fewest and the most local rounds that a node finished. None if no node has a log.
        asked_rounds: the arm's ``run.max_rounds``, or None if the number of rounds is not limited.
        lost: the nodes that died during the job, while the other nodes continued.
        losses: a description of each lost node, from the manifest.
        adversaries: the Byzantine nodes, which are excluded from the metrics.
        parameters: the number of model parameters, or 0 if no log records it.
        model_bytes: the size of a message with the whole model, or 0 if no log records it.
        rows: the number of training samples of each node that has a log, in the order of the nodes.
        stopped_s: if ``run.stop_at_target`` ended the job, the time of the evaluation that met the target.
            The job's evaluations end there, and it has no final evaluation.
        evaluates_server: whether only the job's server is evaluated. The server has the number ``nodes``.
        origin: in a combined run, the job's run folder and the name of its arm there. ``folder`` is absolute.
    """

    arm: str
    seed: int
    folder: str | None
    state: str
    cause: str | None = None
    wall_s: float | None = None
    nodes: int = 0
    found: int = 0
    ended: int = 0
    rounds: tuple[int, int] | None = None
    asked_rounds: int | None = None
    lost: tuple[int, ...] = ()
    losses: tuple[str, ...] = ()
    adversaries: tuple[int, ...] = ()
    parameters: int = 0
    rows: tuple[int, ...] = ()
    stopped_s: float | None = None
    evaluates_server: bool = False
    origin: tuple[Path, str] | None = None
    model_bytes: int = 0

    @property
    def living(self) -> int:
        """The number of nodes that did not die during the job."""
        return self.nodes - len(self.lost)

    @property
    def scored(self) -> int:
        """The number of nodes that the metrics include. Byzantine nodes and nodes that died are left out."""
        if self.evaluates_server:
            return 1
        return self.living - len(set(self.adversaries) - set(self.lost))

    @property
    def complete(self) -> bool:
        """Whether the manifest says that the job is done and every surviving node logged its end event."""
        return self.state == "done" and 0 < self.living <= self.ended


def _list_jobs(folder: Path, manifest: Mapping[str, Any], resolved: Mapping[str, Any]) -> list[Job]:
    """Return all jobs of the experiment, sorted by the order of the arms and then by seed.

    Raises:
        ConfigError: the manifest names a job folder outside the run folder.
    """
    jobs = {
        (arm["name"], seed): Job(arm["name"], seed, None, "not started")
        for arm in resolved.get("arms", [])
        for seed in resolved["seeds"]
    }
    for entry in manifest.get("jobs", []):
        job_folder, lost = entry["folder"], entry.get("lost") or []
        if not (folder / job_folder).resolve().is_relative_to(folder.resolve()):
            # A manifest may be untrusted, so it must not make the report read files outside the run folder.
            raise ConfigError(f"{folder}: manifest.json names a job folder outside the run: {job_folder}")
        jobs[entry["arm"], entry["seed"]] = Job(
            entry["arm"],
            entry["seed"],
            job_folder if (folder / job_folder).is_dir() else None,
            entry["state"],
            cause=entry.get("cause"),
            wall_s=entry.get("wall_s"),
            lost=tuple(loss["node"] for loss in lost),
            losses=tuple(f"node {loss['node']} on host {loss['host']} {loss['cause']}" for loss in lost),
        )
    order = list(dict.fromkeys(arm for arm, _ in jobs))
    return sorted(jobs.values(), key=lambda job: (order.index(job.arm), job.seed))


def _check_files(job: Job, folder: Path, entry: Mapping[str, Any], settings: Mapping[str, Any]) -> Job:
    """Check the files of a finished ``job``, and return the job with the state ``DAMAGED`` if any is bad.

    An intact or unfinished job is returned unchanged.
    """
    if job.state != "done" or "lost" not in entry or "save_models" not in settings.get("run", {}):
        return job  # Without the arm's settings and the list of lost nodes, the expected files are unknown.
    job_folder = folder / entry["folder"]
    if settings["run"]["save_models"] and not list_files(job_folder / "models", "*.npy"):
        # People delete all models to save space. The curves and tables need only the logs.
        settings, entry = {**settings, "run": {"save_models": False}}, {**entry, "checksum": None}
    damage = find_damage(job_folder, settings, entry)
    if damage is None:
        return job
    return replace(job, state=DAMAGED, cause=f"{damage}; use decentral resume to run the job again")


def read_class_counts(run: Run) -> npt.NDArray[np.int64] | None:
    """Return the number of training samples per node and class, with shape (nodes, classes).

    The counts come from the first undamaged job that saved them. The result is None if there is no such job.
    """
    for job in run.jobs:
        path = run.folder / f"{job.folder}/classes.npz"
        if job.folder is not None and job.state != DAMAGED and path.is_file():
            with np.load(path, allow_pickle=False) as archive:
                return np.asarray(archive["arr_0"], dtype=np.int64)
    return None


def describe_node_count(nodes: Sequence[int], total: int) -> str:
    """Return a text such as ``3 of 60 nodes (0-1, 7)``."""
    return f"{len(nodes)} of {total} nodes ({format_ranges(nodes)})"


NOT_TRUSTWORTHY, NOT_CHECKED = "not trustworthy", "not checked"
_FIDELITY_FIELDS = (
    ("late_ms", "messages late by", 1.0, " ms"),
    ("late_ms_p99", "99th percentile", 1.0, " ms"),
    ("waited_share", "time spent waiting for a CPU core", 100.0, " %"),
    ("stolen_share", "CPU steal time", 100.0, " %"),
)
"""The measurements in ``fidelity.json``, as (key, label, scale, unit)."""


@dataclass(frozen=True)
class Fidelity:
    """How accurately a job that ran in real time kept up with wall-clock time.

    Attributes:
        verdict: ``"trustworthy"``, ``NOT_TRUSTWORTHY`` or ``NOT_CHECKED``.
        reasons: the reasons for the verdict, one sentence each.
        measured: descriptions of the measured timing errors.
    """

    arm: str
    seed: int
    verdict: str
    reasons: tuple[str, ...]
    measured: tuple[str, ...]


def _read_fidelity(folder: Path, jobs: Sequence[Job]) -> Iterator[Fidelity]:
    """Yield, for each job that ran in real time, whether its timing was accurate enough to be trusted.

    The verdict comes from the job's ``fidelity.json``. Jobs without this file are skipped.
    """
    for job in jobs:
        if record := read_json(folder / f"{job.folder}/fidelity.json"):
            measured = [
                f"{name} {record[key] * scale:.3g}{unit}"
                for key, name, scale, unit in _FIDELITY_FIELDS
                if record.get(key) is not None
            ]
            yield Fidelity(job.arm, job.seed, record["verdict"], tuple(record["reasons"]), tuple(measured))


@dataclass(frozen=True, eq=False)
class Network:
    """The network logs of all jobs of a run, as data frames.

    ``arm`` is a categorical column, as in ``Run``. The rows are in file order. The bandwidth of an unlimited
    link is NaN.

    Attributes:
        headers: the header of each network log, by (arm, seed). A header holds settings such as contention,
            concurrency, overhead and the nominal compute time of each node.
        uplinks: one row per node, with arm, seed and ``FIELDS["uplink"]``. ``utilisation`` is the fraction of
            the job during which the uplink was busy.
        links: one row per directed link that was used, with arm, seed and ``FIELDS["links"]`` as int64.
            ``node`` is the sender.
        transfers: one row per transfer in the first emulated seconds, with arm, seed and
            ``FIELDS["transfer"]``. ``tag`` is the round of the message.
        servers: one row per job that has a server, with the columns of ``uplinks``. With n nodes, the server
            has the number n. The other tables contain only what the nodes have sent.
        transfers_until_s: for each job whose log reached ``MAX_RECORDED_TRANSFERS``, when it did.
            ``transfers`` lacks the transfers that ended later.
    """

    headers: Mapping[tuple[str, int], Event]
    uplinks: pd.DataFrame
    links: pd.DataFrame
    transfers: pd.DataFrame
    servers: pd.DataFrame
    transfers_until_s: Mapping[tuple[str, int], float] = field(default_factory=dict)


def align_evaluations(
    frames: dict[str, pd.DataFrame], stopped_s: Mapping[tuple[str, int], float] = MappingProxyType({})
) -> dict[str, pd.DataFrame]:
    """Fill in the evaluation tables, so that every node has a row at each evaluation time.

    In emulated time, all nodes are evaluated at the same times. These rows have ``instant`` set to true. A
    node logs nothing if its model has not changed since its previous evaluation, so this function repeats the
    node's previous row. Logs in real time already have a line for each node and round, and need no extra
    rows.

    Sometimes no node of an arm logs anything for a while, for example because a round waits for offline
    nodes. Rows are then added at the last evaluation time of the pause, so that the curve stays flat until
    then.

    If nodes sit out rounds, their round counters are corrected as ``idle_rounds`` describes. This also
    applies to their final evaluations and end events.

    Args:
        frames: the logged events as one table per kind, with the columns of ``FIELDS``.
        stopped_s: for each job that was stopped at the target, the time at which it met the target. Its later
            evaluations and its final evaluations are removed, because they depend on when each node stopped.

    Returns:
        A copy of ``frames`` with new ``evaluation`` and ``average`` tables. The evaluations during
            training have these columns, among others:

        * ``finished``: the number of rounds that the node had finished.
        * ``round``: the rounded mean of that number over the arm's nodes and seeds.
        * ``score`` (``test_<metric>`` in the logs): the metric of the node's model after its latest averaging
          step, or after its local training with ``evaluate.after = "training"``.
        * ``trained_score``: the metric of the current model if the node has trained since that step, or else
          NaN.
        * The byte counters at the end of the node's last finished round.
    """
    round_ends = delay_idle_rounds(frames["round"], frames["evaluation"])
    reached_rounds = round_ends[np.isfinite(round_ends["time_s"])]
    completed_rounds = reached_rounds.merge(frames["end"].query("reason == 'done'")[NODE], on=NODE)
    averages = frames["average"].copy()
    evaluations = frames["evaluation"].assign(finished=frames["evaluation"]["round"])
    # In real time, the initial models are evaluated just after the start.
    if not evaluations["instant"].any():
        for evaluated in (evaluations, averages):
            evaluated.loc[(evaluated["round"] == 0) & ~evaluated["final"], "time_s"] = 0.0
    # A node logs an evaluation only when it next averages. The bytes that it sent in the meantime did not
    # contribute to the evaluated model, so use the counters of its last finished round.
    sent = frames["round"].rename(columns={"round": "finished"})[[*NODE, "finished", *_BYTES]]
    sent = evaluations[[*NODE, "finished"]].merge(sent, on=[*NODE, "finished"], how="left")
    evaluations[_BYTES] = evaluations[_BYTES].mask(evaluations["instant"], sent[_BYTES].fillna(0.0))
    evaluated, finals = evaluations[evaluations["instant"]], evaluations[evaluations["final"]]
    times_by_arm = {
        arm: _fill_evaluation_times(times) for arm, times in evaluated.groupby("arm", observed=True)["time_s"]
    }
    # The model of a node that did not finish is known only until its last logged evaluation. A node that
    # finished also logs the first evaluation time after its end, but times after the end of the last node do
    # not count.
    last_logged_s = (
        evaluated[~_has_match(evaluated, finals, NODE)].groupby(NODE, observed=True)["time_s"].max()
    )
    known_until_s: dict[Any, float] = dict(finals.groupby(JOB, observed=True)["time_s"].max())
    known_until_s |= dict(last_logged_s.groupby(JOB, observed=True).min())
    known_until_s |= stopped_s
    jobs: Any = evaluated.groupby(JOB, observed=True).indices
    instants = {
        (arm, seed): times_by_arm[arm][times_by_arm[arm] <= known_until_s[arm, seed]] for arm, seed in jobs
    }
    finished = {
        arm: _RoundEndTimes.from_rounds(
            rounds, {job[1]: at_s for job, at_s in stopped_s.items() if job[0] == arm}
        )
        for arm, rounds in completed_rounds.groupby("arm", observed=True)
    }
    # No node of this arm has finished yet, so use the seed that got furthest.
    for arm in times_by_arm.keys() - finished.keys():
        rounds = reached_rounds[reached_rounds["arm"] == arm].sort_values("time_s")
        finished[arm] = _RoundEndTimes.from_rounds(rounds[rounds["seed"].isin(rounds["seed"].tail(1))], {})

    def fill_to(rows: pd.DataFrame, points: Mapping[tuple[str, int], Points]) -> pd.DataFrame:
        """Return each node's latest row at each of the times in ``points``, which are given per job.

        Two columns are overwritten in the result. ``time_s`` becomes the requested time. ``round`` becomes
        the mean number of rounds that the arm's nodes had finished by then.
        """
        last = forward_fill(rows, NODE if "node" in rows else JOB, points)
        rounds = np.empty(len(last), np.int64)
        arms: Any = last.groupby("arm", observed=True).indices
        for arm, positions in arms.items():
            rounds[positions] = finished[arm].mean_rounds_at(last["point"].iloc[positions])
        return last.assign(time_s=last["point"], round=rounds).drop(columns=["point", "fresh"])

    # If a node ended after the last evaluation time before the time limit, its last model has only a final
    # evaluation.
    last = finals[_has_match(finals, evaluated, NODE)].assign(final=False, instant=True)
    known = pd.concat([last, evaluated])
    evaluations = pd.concat([evaluations[~evaluations["instant"]], fill_to(known, instants)])
    needs_alignment = _has_match(averages, evaluated, JOB)
    last_s: dict[Any, float] = dict(averages[needs_alignment].groupby(JOB, observed=True)["time_s"].max())
    needs_alignment &= ~averages["final"]
    observer_times: Any = averages[needs_alignment].groupby(JOB, observed=True)["time_s"]
    # The observer's log may lag behind the logs of the nodes.
    observer_times = {
        job: np.union1d(instants[job][instants[job] < last_s[job]], times) for job, times in observer_times
    }
    averages = pd.concat([averages[~needs_alignment], fill_to(averages[needs_alignment], observer_times)])
    averages = averages.sort_values([*JOB, "round"], kind="stable", ignore_index=True)
    evaluations = evaluations.sort_values([*NODE, "round"], kind="stable", ignore_index=True)
    if stopped_s:
        evaluations, averages = (_cut_stopped_jobs(rows, stopped_s) for rows in (evaluations, averages))
    return recount_rounds({**frames, "evaluation": evaluations, "average": averages}, round_ends)


def _cut_stopped_jobs(rows: pd.DataFrame, stopped_s: Mapping[tuple[str, int], float]) -> pd.DataFrame:
    """Remove the final evaluations of the jobs in ``stopped_s``, and their rows after the given times."""
    ends_s = np.array([stopped_s.get(job, np.inf) for job in zip(rows["arm"], rows["seed"], strict=True)])
    kept: pd.DataFrame = rows[(rows["time_s"] <= ends_s) & ~(rows["final"] & np.isfinite(ends_s))]
    return kept.reset_index(drop=True)


def mark_undefined(evaluations: pd.DataFrame) -> pd.DataFrame:
    """Mark the evaluations whose metric is NaN although the model has not diverged.

    Returns:
        ``evaluations`` with two more Boolean columns:

        * ``undefined``: the evaluation has a valid loss, but its metric is NaN.
        * ``left_out``: the metric is undefined here and in every evaluation of this node during training. The
          cause is then probably the node's test samples, not its model. Such a node can be left out of the
          mean over nodes without favoring any algorithm.
    """
    undefined = evaluations["score"].isna() & evaluations["test_loss"].notna()
    curve = evaluations[~evaluations["final"] & ~undefined]
    return evaluations.assign(undefined=undefined, left_out=undefined & ~_has_match(evaluations, curve, NODE))


def _has_match(rows: pd.DataFrame, others: pd.DataFrame, by: list[str]) -> npt.NDArray[np.bool_]:
    """Return a mask of the ``rows`` whose values in the columns ``by`` also occur in ``others``."""
    return pd.MultiIndex.from_frame(rows[by]).isin(pd.MultiIndex.from_frame(others[by]))


def forward_fill(
    rows: pd.DataFrame, by: list[str], points: Points | Mapping[tuple[str, int], Points]
) -> pd.DataFrame:
    """Return, for each group and each time in ``points``, the latest row at or before that time.

    Args:
        rows: rows with a ``time_s`` column. They may belong to several jobs.
        by: the columns that define the groups, starting with arm and seed.
        points: ascending times in seconds, as one array for all jobs or as an array per (arm, seed).

    Returns:
        The selected rows with two more columns: the time ``point``, and ``fresh``, which is true if the row
            differs from the row that was selected at the previous time.
    """
    return next(forward_fill_in_parts(rows, by, points, max_rows=None))


def forward_fill_in_parts(
    rows: pd.DataFrame,
    by: list[str],
    points: Points | Mapping[tuple[str, int], Points],
    max_rows: int | None = _PART_ROWS,
) -> Iterator[pd.DataFrame]:
    """Yield the result of ``forward_fill`` in one or more parts of about ``max_rows`` rows.

    The whole result has a row for each group and time, which may be too many to hold in memory. All rows with
    the same job and time are in the same part, so statistics over nodes can be computed part by part.
    """
    rows = rows.sort_values([*by, "time_s"], kind="stable")
    row_times = rows["time_s"].to_numpy(dtype=np.float64)
    # Put the times of all jobs into one array. A row is selected at the positions from begin up to stop.
    all_points, offset = [np.empty(0)], 0
    begin, stop = np.empty((2, len(rows)), np.int64)
    jobs: Any = rows.groupby(JOB, observed=True).indices
    for job, positions in jobs.items():
        all_points.append(points if isinstance(points, np.ndarray) else points[job])
        begin[positions] = offset + np.searchsorted(all_points[-1], row_times[positions])
        stop[positions] = offset = offset + len(all_points[-1])
    has_next = np.flatnonzero(np.diff(rows.groupby(by, observed=True).ngroup().to_numpy()) == 0)
    stop[has_next] = begin[has_next + 1]
    times, cuts = np.concatenate(all_points), []
    if max_rows is not None:
        changes = np.bincount(begin, minlength=offset + 1) - np.bincount(stop, minlength=offset + 1)
        rows_until_point = changes[:-1].cumsum().cumsum()
        cuts = (np.flatnonzero(np.diff(rows_until_point // max_rows)) + 1).tolist()
    for low, high in pairwise([0, *cuts, offset]):
        first = begin.clip(low, high)
        counts = stop.clip(low, high) - first
        selected = np.repeat(np.arange(len(rows)), counts)
        point = np.arange(len(selected)) + (first + counts - counts.cumsum())[selected]
        yield rows.iloc[selected].assign(point=times[point], fresh=point == begin[selected])


def _fill_evaluation_times(times: pd.Series) -> npt.NDArray[np.float64]:
    """Return the distinct evaluation ``times``, plus the last skipped time of each gap between them.

    Evaluations are due at a regular interval, which is inferred as the greatest common divisor of ``times``.
    For example, the times 1, 2 and 6 have the interval 1 and skip 3, 4 and 5. The result is 1, 2, 5 and 6.
    """
    times_ns = np.unique(np.rint(times * NS_PER_S).astype(np.int64))
    return np.union1d(times_ns, times_ns[1:] - np.gcd.reduce(times_ns)) / NS_PER_S


class _RoundEndTimes(NamedTuple):
    """The times at which the nodes of one arm finished their rounds, for converting times to rounds.

    ``times_s`` is sorted and combines all seeds. ``means[k]`` is the mean number of finished rounds per node
    after the first k of these times.
    """

    times_s: npt.NDArray[np.float64]
    means: npt.NDArray[np.float64]

    @classmethod
    def from_rounds(cls, rounds: pd.DataFrame, stopped_s: Mapping[int, float]) -> _RoundEndTimes:
        """Collect the end times of all rounds from a table with one row per node and round.

        ``stopped_s`` has the time at which each stopped seed met the target. After that time, the mean grows
        at the pace of the remaining seeds.
        """
        ends_s = rounds["seed"].map(dict(stopped_s)).fillna(np.inf).to_numpy(dtype=np.float64)
        times_s = np.sort(rounds["time_s"][rounds["time_s"] <= ends_s].to_numpy())
        node_ends_s = np.sort(ends_s[~rounds.duplicated(["seed", "node"])])
        running = len(node_ends_s) - np.searchsorted(node_ends_s, times_s)
        means, counts = np.zeros(len(times_s) + 1), np.arange(len(times_s) + 1)
        # Divide once for each number of running nodes. A running sum would not round halves reliably.
        for nodes, first, count in zip(
            *np.unique(running, return_index=True, return_counts=True), strict=True
        ):
            means += np.clip(counts - first, 0, count) / nodes
        return cls(times_s, means)

    def mean_rounds_at(self, times_s: pd.Series) -> npt.NDArray[np.int64]:
        """Return how many rounds a node had finished at each time, as a rounded mean over nodes and seeds."""
        counts = self.means[np.searchsorted(self.times_s, times_s, side="right")]
        return np.floor(counts + 0.5).astype(np.int64)


@dataclass(frozen=True)
class Metric:
    """The primary metric of a run.

    Attributes:
        name: the name in the log headers. If the arms use different metrics, their names are joined. If no
            header names a metric, the name is ``"score"``.
        higher_is_better: whether higher values are better. None if this is unknown or the arms disagree. No
            result is then marked as the best.
    """

    name: str
    higher_is_better: bool | None

    @property
    def percent(self) -> bool:
        """Whether the metric is a fraction that is displayed as a percentage."""
        return self.name in ("acc", "accuracy")

    @property
    def range(self) -> tuple[float, float]:
        """The lowest and highest possible values of the metric. An unknown or missing bound is infinite."""
        lowest = 0.0 if self.percent or self.name in ("rmse", "mse", "mae", "distance") else -math.inf
        return lowest, 1.0 if self.percent else math.inf

    @property
    def title(self) -> str:
        """The metric's name for display, such as ``accuracy`` or ``RMSE``."""
        return {"acc": "accuracy", "rmse": "RMSE", "mse": "MSE"}.get(self.name, self.name)


@dataclass(frozen=True)
class StoredRun:
    """A run folder with its manifest.json, its resolved.json and its jobs, before the logs are read."""

    folder: Path
    manifest: Mapping[str, Any]
    resolved: Mapping[str, Any]
    jobs: Sequence[Job]


@dataclass(frozen=True, eq=False)
class Run:
    """The contents of a run folder, loaded into memory.

    Every data frame has the columns ``arm`` and ``seed``. ``arm`` is categorical and sorts in the order of
    the experiment. ``seed``, ``node`` and ``round`` are int64. All other numbers are float64, with NaN for
    null or missing values.

    Attributes:
        manifest: the contents of manifest.json. Empty if the file is missing or damaged.
        resolved: the contents of resolved.json. Empty if the file is missing or damaged.
        jobs: every job that the experiment defines or the manifest lists.
        rounds: one row per node and round, with ``FIELDS["round"]`` and one column for each field in
            ``recorded``.
        evaluations: one row per node and evaluation, with ``FIELDS["evaluation"]``, the columns that
            ``align_evaluations`` and ``mark_undefined`` add, and each metric under its name in the logs, such
            as ``test_acc``. ``score`` is the primary metric. If lower is better, values above a thousand
            times the initial value count as diverged and are NaN.
        averages: one row per evaluation of the averaged model, with ``FIELDS["average"]``.
        ends: one row per node that ended, with ``FIELDS["end"]``.
        away: one row per period in which the timeline kept a node offline, with ``FIELDS["away"]``.
            ``until_s`` is NaN if the node did not rejoin.
        leakage: one row per privacy attack by ``node`` on a model of the node ``owner``, with
            ``FIELDS["leakage"]``. A measure that was not requested is NaN.
        network: the logs of the emulated networks. Its tables are empty if there are no such logs.
        fidelity: the timing verdict of each job that ran in real time.
        problems: all problems that were found in the run's files.
        recorded: the values of each field of ``node.record``, indexed by the rows of ``rounds`` in which the
            field was recorded. A field of numbers or Booleans is float64, with NaN for a value that was not
            finite. Any other field holds Python objects. A field of the server is called ``server.NAME``, and
            is indexed by the rows of ``server_rounds``.
        server_rounds: one row per round of a job's server, with ``FIELDS["round"]`` and one column for each
            field that a server recorded. Its index continues the index of ``rounds``.
        sources: the runs that this run combines, if any.
        view: the options of the views that were applied to the run, as text. Views set the next attributes.
        colors: the colors that the user has chosen, by arm.
        keeps_order: whether tables keep the order of the arms, instead of starting with the best arm.
        warnings: sentences that belong beside every ranking.
        tuning: the tuning run, if it differs from the one in ``folder``.
    """

    folder: Path
    manifest: Mapping[str, Any]
    resolved: Mapping[str, Any]
    metric: Metric
    jobs: tuple[Job, ...]
    rounds: pd.DataFrame
    evaluations: pd.DataFrame
    averages: pd.DataFrame
    ends: pd.DataFrame
    away: pd.DataFrame
    leakage: pd.DataFrame
    network: Network
    fidelity: tuple[Fidelity, ...]
    problems: tuple[Problem, ...]
    recorded: Mapping[str, pd.Series] = field(default_factory=dict)
    server_rounds: pd.DataFrame = field(default_factory=pd.DataFrame)
    sources: tuple[StoredRun, ...] = ()
    view: tuple[str, ...] = ()
    colors: Mapping[str, str] = field(default_factory=dict)
    keeps_order: bool = False
    warnings: tuple[str, ...] = ()
    tuning: Run | None = None

    @property
    def name(self) -> str:
        """The name of the experiment, or the name of the run folder if the experiment has none."""
        return str(self.manifest.get("name") or self.resolved.get("name") or self.folder.name)

    @property
    def state(self) -> str:
        """The state of the run according to the manifest, or ``"unknown"`` if there is no manifest."""
        return str(self.manifest.get("state", "unknown"))

    @property
    def complete(self) -> bool:
        """Whether the manifest says that the run is done and every job is complete."""
        return self.state == "done" and bool(self.jobs) and all(job.complete for job in self.jobs)

    @property
    def has_many_nodes(self) -> bool:
        """Whether any job has more than ``MAX_DETAILED_NODES`` nodes."""
        return any(job.nodes > MAX_DETAILED_NODES for job in self.jobs)

    @property
    def arms(self) -> tuple[str, ...]:
        """The names of the arms, in the order of the experiment."""
        return tuple(dict.fromkeys(job.arm for job in self.jobs))

    @property
    def centralized_arms(self) -> tuple[str, ...]:
        """The names of the arms that train one model on the samples of all nodes."""
        headers = self.network.headers.items()
        found = {arm for (arm, _), header in headers if header.get("server") == "centralized"}
        return tuple(arm for arm in self.arms if arm in found)

    @property
    def server_model_arms(self) -> tuple[str, ...]:
        """The names of the arms that are ranked by their server's model."""
        return tuple(dict.fromkeys(job.arm for job in self.jobs if job.evaluates_server))

    @property
    def upper_bounds(self) -> tuple[str, ...]:
        """The arms that are shown but not ranked: the centralized arms, unless there are no other arms."""
        arms = self.centralized_arms
        return () if arms == self.arms else arms

    @property
    def stopped_jobs(self) -> tuple[Job, ...]:
        """The jobs that ``run.stop_at_target`` ended early."""
        return tuple(job for job in self.jobs if job.stopped_s is not None)

    @property
    def target(self) -> float | None:
        """The target value of the primary metric, or None if the experiment does not set one."""
        value = self.resolved.get("target")
        if isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e300:
            return float(value)
        return None

    @property
    def settings(self) -> Mapping[str, Mapping[str, Any]]:
        """The settings of each arm, with all defaults filled in, by the arm's name."""
        return {arm["name"]: arm for arm in self.resolved.get("arms", [])}


def _describes_run(manifest: Mapping[str, Any], resolved: Mapping[str, Any]) -> bool:
    """Return whether decentral wrote either file. A report must not replace another program's files."""
    match manifest:
        case {"v": _, "jobs": []} | {"jobs": [{"arm": _, "seed": _}, *_]}:
            return True
    return {"arms", "seeds"} <= resolved.keys()


def read_run(folder: Path, only: tuple[str, int] | None = None) -> Run:
    """Read a run folder into a ``Run``.

    All intact lines are read, even if the run was killed. Truncated lines, missing nodes and missing end
    events are reported in ``problems``.

    Args:
        folder: the run folder.
        only: the arm and seed of a single job to read. By default, all jobs are read.

    Raises:
        ConfigError: ``folder`` is not a run folder.
    """
    return read_logs(open_run(Path(folder), only))


def open_run(folder: Path, only: tuple[str, int] | None = None) -> StoredRun:
    """List the jobs of a run folder and check their files. This is the first step of ``read_run``."""
    manifest, resolved = (read_json(folder / name) for name in ("manifest.json", "resolved.json"))
    if not _describes_run(manifest, resolved):
        raise ConfigError(
            f"{folder} is not a run folder: it contains neither manifest.json nor resolved.json of a run; "
            "list your runs with decentral runs, and add --out DIR if they are in another folder"
        )
    settings = {arm["name"]: arm for arm in resolved.get("arms", [])}
    entries = {(entry["arm"], entry["seed"]): entry for entry in manifest.get("jobs", [])}
    checked = (
        _check_files(job, folder, entries.get((job.arm, job.seed), {}), settings.get(job.arm, {}))
        for job in _list_jobs(folder, manifest, resolved)
        if only in (None, (job.arm, job.seed))
    )
    return StoredRun(folder, manifest, resolved, list(checked))


def read_logs(stored: StoredRun) -> Run:
    """Read the logs of the jobs in ``stored``. This is the second step of ``read_run``."""
    reader = _Reader(stored.folder)
    settings = {arm["name"]: arm for arm in stored.resolved.get("arms", [])}
    jobs = tuple(reader.read_job(job, settings.get(job.arm, {})) for job in stored.jobs)
    arms = pd.CategoricalDtype(list(dict.fromkeys(job.arm for job in jobs)), ordered=True)
    for name, consequence in (
        ("metrics.jsonl", "avg_model and the consensus distance are unknown"),
        ("network.jsonl", "the traffic per link is unknown"),
        ("fidelity.json", "the timing of this job was not checked"),
    ):
        reader.report_missing(jobs, name, consequence)
    tables = {kind: reader.build_table(kind, arms) for kind in FIELDS}
    server_rounds = reader.server_rounds.to_frame().astype({"arm": arms})
    server_rounds.index += len(tables["round"])
    server_recorded = _collect_recorded_fields(server_rounds.pop(_RECORDED), prefix=SERVER_PREFIX)
    recorded = _collect_recorded_fields(tables["round"].pop(_RECORDED), taken=server_recorded)
    stopped_s = {(job.arm, job.seed): job.stopped_s for job in jobs if job.stopped_s is not None}
    tables = reader.align(tables, stopped_s)
    metric = reader.resolve_metric()
    tables["evaluation"] = mark_undefined(tables["evaluation"])
    reader.report_undefined(tables["evaluation"], metric)
    hide_diverged(metric, tables["evaluation"], tables["average"])
    return Run(
        folder=stored.folder,
        manifest=stored.manifest,
        resolved=stored.resolved,
        metric=metric,
        jobs=jobs,
        rounds=tables["round"].join(pd.DataFrame(recorded)) if recorded else tables["round"],
        evaluations=tables["evaluation"],
        averages=tables["average"],
        ends=tables["end"],
        away=tables["away"],
        leakage=tables["leakage"],
        network=Network(
            reader.networks,
            tables["uplink"],
            tables["links"],
            tables["transfer"],
            tables["server_uplink"],
            reader.transfers_until_s,
        ),
        fidelity=tuple(_read_fidelity(stored.folder, jobs)),
        problems=tuple(reader.problems),
        recorded=recorded | server_recorded,
        server_rounds=server_rounds.join(pd.DataFrame(server_recorded)) if server_recorded else server_rounds,
    )


def hide_diverged(metric: Metric, evaluations: pd.DataFrame, averages: pd.DataFrame) -> None:
    """Replace the huge but finite metrics of diverging models with NaN, so that tables stay readable."""
    if metric.higher_is_better is False:
        limit = 1000 * np.maximum(1.0, evaluations.query("time_s == 0")["score"].mean())
        evaluations.loc[evaluations["score"] > limit, "score"] = np.nan
        averages.loc[averages["score"] > limit, ["score", "consensus", "consensus_squared"]] = np.nan


def _collect_recorded_fields(
    events: pd.Series, prefix: str = "", taken: Collection[str] = ()
) -> dict[str, pd.Series]:
    """Return the values of each field that algorithms added to the log ``events`` with ``node.record``.

    All names start with ``prefix``. A name that is in ``taken`` also gets ``RECORDED_PREFIX``.
    """
    values_by_name: dict[str, dict[Any, Any]] = {}
    for row, fields in events.dropna().items():
        for name, value in fields.items():
            values_by_name.setdefault(prefix + name, {})[row] = value
    recorded = {}
    for name, values in values_by_name.items():
        column = pd.Series(values, dtype=object)
        if all(value is None or isinstance(value, int | float) for value in values.values()):
            with suppress(OverflowError):  # An integer may be too large for a float.
                column = column.astype(np.float64)
        # Released versions allowed the names "arm" and "seed".
        recorded[RECORDED_PREFIX + name if name in JOB or name in taken else name] = column
    return recorded


def _select_recorded_fields(event: Event) -> Event | None:
    """Return the fields of a round's ``event`` that come from ``node.record``, or None if there are none."""
    if ROUND_FIELDS.issuperset(event):
        return None
    return {name: value for name, value in event.items() if name not in ROUND_FIELDS}


def _with_central_training(rounds: Sequence[Event], server: Log) -> list[Event]:
    """Return a node's ``rounds`` with the training loss and time of the server that has trained for it.

    In centralized training, the nodes only hold copies of the server's model.
    """
    trained = {
        event["round"]: {name: event[name] for name in ("train_loss", "train_s", "wait_s")}
        for event in server.events_of("round")
    }
    return [event | trained.get(event["round"], {}) for event in rounds]


class _Reader:
    """A reader that goes through the logs job by job and collects their events by kind.

    Attributes:
        problems: the problems that were found so far.
        networks: the header of each network log, by (arm, seed).
        transfers_until_s: the times for ``Network.transfers_until_s``.
        server_rounds: the rounds of the servers, which are kept apart from the rounds of the nodes.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._metrics: dict[Metric, None] = {}
        self._tables = {kind: _EventTable(kind) for kind in FIELDS if kind != "links"}
        self._links = LinkTable(LINK_COUNTERS)
        self.problems: list[Problem] = []
        self.networks: dict[tuple[str, int], Event] = {}
        self._transfer_counts = Counter[tuple[str, int]]()
        self.transfers_until_s: dict[tuple[str, int], float] = {}
        self.server_rounds = _EventTable("round")
        self._evaluated_servers = {kind: _EventTable(kind) for kind in ("round", "end")}
        self._server_model_arms: set[str] = set()

    def read_job(self, job: Job, settings: Mapping[str, Any]) -> Job:
        """Read the logs of ``job`` and return a copy of ``job`` with its progress filled in."""
        nodes = settings.get("nodes", 0)
        job = replace(job, nodes=nodes, asked_rounds=settings.get("run", {}).get("max_rounds"))
        if job.folder is None:
            return job
        job_folder = self._folder / job.folder
        # Sort by number, because the name 1000.jsonl comes before 101.jsonl.
        paths = sorted((int(path.stem), path) for path in list_files(job_folder / "nodes", "*.jsonl"))
        logs = {node: self._read(path) for node, path in paths}
        nodes = nodes or len(logs)
        ends = {node: end for node, log in logs.items() for end in log.events_of("end")}
        # A node whose process died after it finished its work does not count as lost.
        finished = {node for node, end in ends.items() if end["reason"] == "done"}
        lost = {
            *job.lost,
            *(event["peer"] for log in logs.values() for event in log.events_of("lost")),
        } - finished
        adversaries = {node for node, log in logs.items() if log.header.get("adversary")}
        rounds = {node: log.events_of("round") for node, log in logs.items()}
        for node in adversaries & rounds.keys():
            rounds[node] = [{**event, "train_loss": None} for event in rounds[node]]
        server_ends = []
        for log in map(self._read, job_folder.glob("server.jsonl")):
            if log.header.get("evaluated"):
                job = replace(job, evaluates_server=True)
                rounds = self._add_evaluated_server(job, log, rounds)
                server_ends = log.events_of("end")
                # The job ends with its server, even if a late client still trains.
                position = {name: end[name] for end in server_ends for name in ("round", "time_s")}
                ends = {node: end | position for node, end in ends.items()}
            self.server_rounds.add(job, log.events_of("round"))
            if log.header.get("centralized"):
                rounds = {node: _with_central_training(events, log) for node, events in rounds.items()}
        self._add(job, "round", [event for node in rounds for event in rounds[node]])
        self._add(job, "end", list(ends.values()))
        away = [
            {"node": node, "from_s": left_s, "until_s": rejoined_s}
            for node, log in logs.items()
            if (times := log.header.get("away_s"))
            for left_s, rejoined_s in zip_longest(times[::2], times[1::2])
        ]
        self._add(job, "away", away)
        # Lost nodes are excluded from all evaluations, including those before the loss.
        surviving_logs = [log for node, log in logs.items() if node not in lost]
        self._add_evaluations(job, "evaluation", surviving_logs)
        for log in map(self._read, job_folder.glob("metrics.jsonl")):
            if not job.evaluates_server:
                self._add_evaluations(job, "average", [log])
            self._add(job, "leakage", log.events_of("leakage"))
        for path in job_folder.glob("network.jsonl"):
            self.networks[job.arm, job.seed] = self._read(path, partial(self._add_network, job)).header
        assert job.folder is not None
        if missing := sorted(set(range(nodes)) - logs.keys() - lost):
            self.problems.append(
                Problem(job.folder, f"there is no log for {describe_node_count(missing, nodes)}")
            )
        if unfinished := sorted(logs.keys() - ends.keys() - lost):
            self.problems.append(
                Problem(job.folder, f"the log has no end event for {describe_node_count(unfinished, nodes)}")
            )
        arrived, used = (sum(end.get(key, 0) for end in ends.values()) for key in ("received", "aggregated"))
        if arrived and not used:
            message = (
                f"{arrived} messages arrived, but no node aggregated any of them; check that the algorithm "
                "receives its messages"
            )
            self.problems.append(Problem(job.folder, message))
        last_rounds = [
            events[-1]["round"] if events else 0 for node, events in rounds.items() if node not in lost
        ]
        if job.evaluates_server:
            last_rounds = [end["round"] for end in server_ends] or sorted(last_rounds)[-1:]
        all_ends = [*ends.values(), *server_ends]
        return replace(
            job,
            nodes=nodes,
            found=len(logs),
            ended=len(ends.keys() - lost),
            rounds=(min(last_rounds), max(last_rounds)) if last_rounds else None,
            stopped_s=next((end["target_reached_s"] for end in all_ends if "target_reached_s" in end), None),
            lost=tuple(sorted(lost)),
            adversaries=tuple(sorted(adversaries)),
            parameters=max((log.header.get("d", 0) for log in logs.values()), default=0),
            model_bytes=max((log.header.get("model_bytes", 0) for log in logs.values()), default=0),
            rows=tuple(log.header["shard"] for log in logs.values() if log.header.get("shard")),
        )

    def _add_evaluated_server(
        self, job: Job, log: Log, rounds: Mapping[int, list[Event]]
    ) -> dict[int, list[Event]]:
        """Add a server's evaluations. Return the nodes' ``rounds`` on the server's count."""
        self._server_model_arms.add(job.arm)
        server_rounds = add_node_traffic(log.events_of("round"), rounds)
        self._evaluated_servers["round"].add(job, server_rounds)
        self._evaluated_servers["end"].add(job, log.events_of("end"))
        evaluations = copy_traffic(log.events_of("evaluation"), server_rounds)
        self._add_evaluations(job, "evaluation", [replace(log, events=evaluations)])
        if log.header["synchronous"]:
            return {node: events[: len(server_rounds)] for node, events in rounds.items()}
        return {node: renumber_rounds(events, server_rounds) for node, events in rounds.items()}

    def align(
        self, tables: dict[str, pd.DataFrame], stopped_s: Mapping[tuple[str, int], float]
    ) -> dict[str, pd.DataFrame]:
        """Apply ``align_evaluations``, with each evaluated server in place of its job's nodes.

        The model of such a server is also its job's averaged model.
        """
        if not self._server_model_arms:
            return align_evaluations(tables, stopped_s)

        def select(table: pd.DataFrame) -> pd.DataFrame:
            return table[table["arm"].isin(self._server_model_arms)]

        def substitute(table: pd.DataFrame, rows: pd.DataFrame) -> pd.DataFrame:
            parts = [
                table[~table["arm"].isin(self._server_model_arms)],
                rows.astype({"arm": table["arm"].dtype}),
            ]
            return pd.concat(parts).sort_values(JOB, kind="stable", ignore_index=True)

        servers = {
            kind: substitute(tables[kind], rows.to_frame()) for kind, rows in self._evaluated_servers.items()
        }
        aligned = align_evaluations(tables | servers, stopped_s)
        averages = select(aligned["evaluation"]).assign(models=1.0)
        columns = [name for name in averages.columns if name in FIELDS["average"] or name.startswith("test_")]
        return aligned | {
            "round": tables["round"],
            "end": substitute(aligned["end"], select(tables["end"])),
            "average": substitute(aligned["average"], averages[[*JOB, *columns]]),
        }

    def report_undefined(self, evaluations: pd.DataFrame, metric: Metric) -> None:
        """Record a problem for the nodes whose metric is undefined although their models are finite."""
        total = evaluations.groupby(JOB, observed=True)["node"].nunique()
        jobs: Any = evaluations[evaluations["undefined"]].groupby(JOB, observed=True)
        for (arm, seed), rows in jobs:
            for left_out, consequence in (
                (True, "the means include only the other nodes"),
                (False, "this affects only some evaluations, and those have no mean"),
            ):
                affected = rows[rows["left_out"] == left_out]["node"].unique()
                if len(affected):
                    nodes = describe_node_count(sorted(affected), total[arm, seed])
                    message = f"{metric.name} is undefined on {nodes}: {consequence}"
                    self.problems.append(Problem(f"{arm} seed {seed}", message))

    def report_missing(self, jobs: Sequence[Job], name: str, consequence: str) -> None:
        """Record a problem for each complete job that lacks the file ``name`` although other jobs have it."""
        paths = {f"{job.folder}/{name}": job.complete for job in jobs}
        missing = [path for path in paths if not (self._folder / path).is_file()]
        if len(missing) < len(paths):
            self.problems += [
                Problem(path, f"the file is missing, so {consequence}") for path in missing if paths[path]
            ]

    def resolve_metric(self) -> Metric:
        """Return the run's primary metric, as named in the headers of the logs.

        If the headers name no metric, or disagree about it, ``higher_is_better`` is None in the result. A
        disagreement is also added to ``problems``.
        """
        if len(self._metrics) < 2:
            return next(iter(self._metrics), Metric("score", None))
        descriptions = ", ".join(
            f"{candidate.name} (higher_is_better = {candidate.higher_is_better})"
            for candidate in self._metrics
        )
        message = f"the logs use different metrics, so the results cannot be compared: {descriptions}"
        self.problems.append(Problem("nodes/*.jsonl", message))
        return Metric(" / ".join(dict.fromkeys(candidate.name for candidate in self._metrics)), None)

    def build_table(self, kind: str, arms: pd.CategoricalDtype) -> pd.DataFrame:
        """Return all events of one kind as a data frame, sorted by arm, seed, node and round."""
        if kind == "links":
            return self._links.to_frame(arms)
        table = self._tables[kind].to_frame().astype({"arm": arms})
        keys = [name for name in (*NODE, "round") if name in table]
        return table.sort_values(keys, kind="stable", ignore_index=True)

    def _read(self, path: Path, consume: Callable[[list[Event]], None] | None = None) -> Log:
        log = read_log(path, consume)
        where = path.relative_to(self._folder) if path.is_relative_to(self._folder) else path
        self.problems += [Problem(where.as_posix(), text) for text in log.problems]
        return log

    def _add_network(self, job: Job, events: Sequence[Event]) -> None:
        """Add a block of ``events`` from the network log of ``job``."""
        for kind in ("uplink", "transfer", "server_uplink"):
            self._add(job, kind, [event for event in events if event["event"] == kind])
        self._links.add(job.arm, job.seed, (event for event in events if event["event"] == "links"))
        ends_s = [event["end_s"] for event in events if event["event"] in ("transfer", "server_transfer")]
        self._transfer_counts[job.arm, job.seed] += len(ends_s)
        if ends_s and self._transfer_counts[job.arm, job.seed] >= MAX_RECORDED_TRANSFERS:
            self.transfers_until_s[job.arm, job.seed] = max(ends_s)

    def _add(self, job: Job, kind: str, events: Sequence[Event], **log_names: str) -> None:
        self._tables[kind].add(job, events, **log_names)

    def _add_evaluations(self, job: Job, kind: str, logs: Sequence[Log]) -> None:
        """Add the evaluations in ``logs``, and copy their primary metric into the column ``score``."""
        headers = [log.header for log in logs if "metric" in log.header]
        self._metrics |= {Metric(header["metric"], header["higher_is_better"]): None for header in headers}
        name = headers[0]["metric"] if headers else ""
        events = [event for log in logs for event in log.events_of("evaluation")]
        self._add(job, kind, events, score=f"test_{name}", trained_score=f"trained_{name}")


class _EventTable:
    """A buffer that collects the log events of one kind, such as evaluations, from all jobs into one table.

    The columns are the arm, the seed, the fields that ``FIELDS`` lists for this kind, and any other metrics.
    The values are converted to arrays only in large blocks, because building a data frame per job would take
    longer than reading the logs of a small job.
    """

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._columns: dict[str, list[Any]] = {name: [] for name in ("arm", "seed", *FIELDS[kind])}
        self._recorded: list[Event | None] = []
        self._blocks: list[pd.DataFrame] = []

    def add(self, job: Job, events: Sequence[Event], **log_names: str) -> None:
        """Append one row to the table for each of the log ``events`` of ``job``.

        A column is filled from the log field of the same name. A keyword argument ``column="field"`` selects
        a different field.
        """
        if events and len(self._columns["arm"]) >= _BLOCK_ROWS:
            self._blocks.append(self._convert_columns())
            self._columns = {name: [] for name in self._columns}
        row_count = len(self._columns["arm"])
        metric_fields = [key for key in (events[0] if events else ()) if key.startswith("test_")]
        if self._kind == "round":  # A round has no metrics, but a recorded field may have such a name.
            metric_fields = []
            self._recorded += map(_select_recorded_fields, events)
        fields = dict.fromkeys((*FIELDS[self._kind], *metric_fields))
        for name in fields:
            logged = log_names.get(name, name)
            column = self._columns.setdefault(name, [None] * row_count)
            column += [event.get(logged) for event in events]
        self._columns["arm"] += [job.arm] * len(events)
        self._columns["seed"] += [job.seed] * len(events)
        for name in self._columns.keys() - fields.keys() - {"arm", "seed"}:
            self._columns[name] += [None] * len(events)

    def to_frame(self) -> pd.DataFrame:
        """Return the events as a data frame, in the order in which they were added."""
        table = pd.concat([*self._blocks, self._convert_columns()], ignore_index=True)
        if self._kind == "round":
            table[_RECORDED] = pd.Series(self._recorded, dtype=object)
        return table

    def _convert_columns(self) -> pd.DataFrame:
        """Return the rows that are not yet part of a block, as a data frame."""
        types = {name: _DTYPES.get(name, np.float64) for name in self._columns}
        return pd.DataFrame(self._columns).astype({**types, "arm": object})
