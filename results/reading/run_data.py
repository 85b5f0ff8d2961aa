"""The contents of a run folder in memory: ``Run``, its jobs, and the columns of its tables."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

import pandas as pd

from decentral.files.run_records import (
    ManifestRecord,
    ResolvedRecord,
)
from decentral.files.wait_fields import WAIT_FIELDS
from decentral.membership import Membership
from decentral.results.reading.log_file import Event
from decentral.results.reading.message_log import read_messages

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
_EVALUATION_FIELDS = ("split", "samples", "final", "test_loss", "score")
_UPLINK_FIELDS = (
    *("node", "rate_bps", "downlink_bps", "busy_s", "sent_bytes", "time_s", "utilisation"),
    *("mean_upload_bps", "mean_download_bps", "unfinished_upload_bits", "unfinished_download_bits"),
)
FIELDS: Mapping[str, tuple[str, ...]] = {
    "round": (
        *("node", *_TIMES, "train_s", "wait_s", "train_loss", *COUNTERS, "staleness", "discarded"),
        *WAIT_FIELDS.values(),
    ),
    "evaluation": (
        *("node", *_TIMES, *_EVALUATION_FIELDS, "total_bytes", "made_bytes"),
        *("trained_loss", "trained_score", "instant", "own_evaluation"),
    ),
    "end": ("node", *_TIMES, "reason", "model_sha256", *COUNTERS, "noisy_updates"),
    "average": ("round", "time_s", *_EVALUATION_FIELDS, "models", "consensus", "consensus_squared"),
    "uplink": _UPLINK_FIELDS,
    "server_uplink": _UPLINK_FIELDS,
    "ages": ("node", "from", "messages", "queue_s", "network_s", "buffer_s", "control"),
    "links": ("node", "to", *LINK_COUNTERS),
    "transfer": ("node", "to", "fragment", "tag", "start_s", "end_s", "bytes", "outcome"),
    "away": ("node", "from_s", "until_s"),
    "leakage": ("node", "owner", "round", "time_s", "membership", "membership_sure", "linked"),
}
"""The columns of the table for each kind of event, in addition to ``arm`` and ``seed``.

``average`` holds the observer's evaluations of the averaged model. ``away`` comes from the header of a node's
log, which lists alternately the times at which the node leaves and rejoins.
"""
RECORDED_PREFIX = "recorded."
"""The prefix that tells a field of ``node.record`` apart from a metric or a column with the same name."""
SERVER_PREFIX = "server."
"""The prefix of the fields that a job's server has recorded."""
MAX_DETAILED_NODES = 500
"""The most nodes per job for which the report shows each node. Larger runs get distributions instead."""
NOT_TRUSTWORTHY, NOT_CHECKED = "not trustworthy", "not checked"


@dataclass(frozen=True)
class Problem:
    """A problem in a run's files: the affected file or job (``where``) and a description (``what``)."""

    where: str
    what: str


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
        memberships: each evaluated node that joins late or leaves for good, with the period when it counts.
            It is empty if all nodes always count.
        presences: the same periods, even if all nodes always count.
        read_links: whether a node or the server has called ``node.link``.
        is_unscored: whether the job has no metrics, because its server was evaluated only by default and has
            never changed its model.
        cut_short: whether the time limit has ended a computation or a pause of a node.
        overran: whether a node ran past the time limit in emulated time, as it could up to version 0.6.0.
        metric: the primary metric that the job's logs name, if any.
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
    memberships: tuple[tuple[int, Membership], ...] = ()
    read_links: bool = False
    cut_short: bool = False
    overran: bool = False
    presences: tuple[tuple[int, Membership], ...] = ()
    is_unscored: bool = False
    metric: Metric | None = field(default=None, compare=False)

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


@dataclass(frozen=True, eq=False)
class Network:
    """The network logs of all jobs of a run, as data frames.

    ``arm`` is a categorical column, as in ``Run``. The rows are in file order. The bandwidth of an unlimited
    link is NaN.

    Attributes:
        headers: the header of each network log, by (arm, seed). A header holds settings such as contention,
            concurrency, overhead and the nominal compute time of each node.
        uplinks: one row per node, with arm, seed and ``FIELDS["uplink"]``. ``utilisation`` is the fraction of
            the job with a transfer in progress, even a blocked one.
        links: one row per directed link that was used, with arm, seed and ``FIELDS["links"]`` as int64.
            ``node`` is the sender, which may be the server.
        transfers: one row per transfer in the first emulated seconds, with arm, seed and
            ``FIELDS["transfer"]``. ``tag`` is the round of the message.
        servers: one row per job that has a server, with the columns of ``uplinks``. With n nodes, the server
            has the number n. ``uplinks`` and ``transfers`` contain only what the nodes have sent.
        transfers_until_s: for each job whose log reached ``MAX_RECORDED_TRANSFERS``, when it did.
            ``transfers`` lacks the transfers that ended later.
        ages: the summed times of the messages that ``node`` has taken, with arm, seed and ``FIELDS["ages"]``.
            ``from`` represents all senders with a similar upload bandwidth. ``control`` is 1 for control
            messages, 0 for other messages, and NaN if an older log mixes both.
    """

    headers: Mapping[tuple[str, int], Event]
    uplinks: pd.DataFrame
    links: pd.DataFrame
    transfers: pd.DataFrame
    servers: pd.DataFrame
    transfers_until_s: Mapping[tuple[str, int], float] = field(default_factory=dict)
    ages: pd.DataFrame = field(default_factory=pd.DataFrame)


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
    manifest: ManifestRecord
    resolved: ResolvedRecord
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
        ends: one row per node that ended, with ``FIELDS["end"]``. Here, in ``rounds`` and in ``evaluations``,
            the counters of outgoing traffic include a part of the server's (see ``server_traffic``).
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
        waits: one row per period in which a node or the server waited for one cause, with ``node``,
            ``cause``, ``start_s``, ``end_s``, and the ``sender`` and ``sequence`` of the message that ended
            the wait. It has no rows for the real network and for logs up to version 0.7.0.
        sources: the runs that this run combines, if any.
        view: the options of the views that were applied to the run, as text. Views set the next attributes.
        view_options: the same options as values, with one table per view.
        colors: the colors that the user has chosen, by arm.
        keeps_order: whether tables keep the order of the arms, instead of starting with the best arm.
        shows_deviation: whether tables show the standard deviation over seeds instead of an interval.
        warnings: sentences that belong beside every ranking.
        tuning: the tuning run, if it differs from the one in ``folder``.
    """

    folder: Path
    manifest: ManifestRecord
    resolved: ResolvedRecord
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
    shows_deviation: bool = False
    view_options: tuple[Mapping[str, Any], ...] = ()
    waits: pd.DataFrame = field(default_factory=pd.DataFrame)

    @cached_property
    def messages(self) -> pd.DataFrame:
        """One row per enqueued message of the jobs with ``run.log_messages``. It is read on first use.

        docs/reference/result-files.md describes the columns. Centralized training has no traffic.
        """
        logged = {arm for arm, values in self.settings.items() if values.get("run", {}).get("log_messages")}
        logged -= set(self.centralized_arms)
        jobs = [(job.arm, job.seed, self.folder / job.folder) for job in self.jobs if job.folder]
        return read_messages([job for job in jobs if job[0] in logged], self.arms)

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
    def damaged_records(self) -> list[str]:
        """The names of the run's own records that are missing or damaged."""
        if self.sources:  # Only runs with whole records can be combined.
            return []
        is_whole = {"manifest.json": "jobs" in self.manifest, "resolved.json": "arms" in self.resolved}
        return [name for name in is_whole if not is_whole[name]]

    @cached_property
    def has_many_nodes(self) -> bool:
        """Whether any job has more than ``MAX_DETAILED_NODES`` nodes."""
        return any(job.nodes > MAX_DETAILED_NODES for job in self.jobs)

    @property
    def is_untrained(self) -> bool:
        """Whether all arms have ``train.mode = "none"``, so that the run measures only the network."""
        return {arm.get("train", {}).get("mode") for arm in self.settings.values()} == {"none"}

    @property
    def has_changing_members(self) -> bool:
        """Whether any evaluated node joins late or leaves for good."""
        return any(job.memberships for job in self.jobs)

    @cached_property
    def arms(self) -> tuple[str, ...]:
        """The names of the arms, in the order of the experiment."""
        return tuple(dict.fromkeys(job.arm for job in self.jobs))

    @cached_property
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
    def references(self) -> tuple[str, ...]:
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

    @cached_property
    def settings(self) -> Mapping[str, Mapping[str, Any]]:
        """The settings of each arm, with all defaults filled in, by the arm's name."""
        return {arm["name"]: arm for arm in self.resolved.get("arms", [])}


TUNING_FOLDER = "tuning"
"""The subfolder of a run folder that holds the tuning run, which chose the hyperparameters."""
