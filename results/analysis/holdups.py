"""Find the nodes that have held up the others.

A moment in which a node waits for a message has one culprit:

* If the message is in the send queue, its sender.
* If it is on the network, the end of the link that is used more. The same holds for the time in which the
  request for an answer is under way.
* If it has not been enqueued, its sender. But if the sender waits for a message at that moment, the culprit
  of that wait counts instead.

Following every wait through such chains would take quadratic time, so evenly spread moments are sampled.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from decentral import AnyArray
from decentral.results.analysis.bottlenecks import measure_utilization
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, Job, Run

_MOMENTS = 8192
"""The number of sampled moments per job. A fraction is then accurate to about half a percentage point."""
_GOLDEN_RATIO = (5**0.5 - 1) / 2
"""The step between sampled moments. An irrational step does not fall in step with periodic rounds."""
_MIN_WAITING_FRACTION = 0.01


class Holdup(NamedTuple):
    """The ``fraction`` of the other nodes' waiting time that goes back to ``node``.

    ``cause`` is what the node did for most of that time: ``computing``, or a cause of its own waits.
    """

    node: int
    fraction: float
    cause: str


def list_waiting_jobs(run: Run) -> list[Job]:
    """Return the jobs whose nodes have waited for messages during a noticeable part of their time."""
    if run.waits.empty:
        return []
    waits = run.waits[run.waits["sender"].notna()]
    waits = waits.assign(length_s=waits["end_s"] - waits["start_s"])
    waited_s: Any = waits.groupby(JOB, observed=True)["length_s"].sum()
    durations_s: Any = run.rounds.groupby(JOB, observed=True)["time_s"].max()
    return [
        job
        for job in run.jobs
        if (key := (job.arm, job.seed)) in waited_s
        and waited_s[key] >= _MIN_WAITING_FRACTION * job.nodes * durations_s.get(key, 0.0)
    ]


def find_holdups(run: Run, jobs: Sequence[Job]) -> Iterator[tuple[Job, list[Holdup]]]:
    """Yield each of ``jobs`` from ``list_waiting_jobs`` with its culprits, starting with the worst."""
    if not jobs:
        return
    waits = RowGroups(run.waits, JOB)
    links = RowGroups(measure_utilization(run), JOB)
    for job in jobs:
        job_links = links[job.arm, job.seed].set_index("node")
        loads = job_links[["upload", "download"]].reindex(range(job.nodes + 1)).fillna(0.0)
        yield job, _rank_culprits(_trace_moments(waits[job.arm, job.seed], loads))


def _rank_culprits(moments: pd.DataFrame) -> list[Holdup]:
    moments = moments[moments["culprit"] != moments["waiting"]]
    counts = moments.groupby(["culprit", "cause"]).size().unstack(fill_value=0)
    fractions = counts.sum(axis=1).sort_values(ascending=False, kind="stable") / len(moments)
    worst_first: Any = fractions.items()
    return [Holdup(int(node), fraction, str(counts.loc[node].idxmax())) for node, fraction in worst_first]


def _trace_moments(waits: pd.DataFrame, loads: pd.DataFrame) -> pd.DataFrame:
    """Return the ``waiting`` node, the ``culprit`` and its ``cause`` for sampled moments of one job.

    ``loads`` has the used fractions of each participant's ``upload`` and ``download`` bandwidth.
    """
    nodes = waits["node"].to_numpy()
    senders = waits["sender"].fillna(waits["node"]).to_numpy(np.int64)
    rows, times_s = _sample_moments(waits)
    waiting = nodes[rows]
    culprits, causes = _blame_periods(waits, senders, loads)

    # Lay the nodes' timelines end to end, so that one search finds any node's period at any time.
    span_s = 2 * waits["end_s"].max()
    starts = nodes * span_s + waits["start_s"].to_numpy()
    ends = nodes * span_s + waits["end_s"].to_numpy()
    leads_on = causes == "computing"
    following = np.flatnonzero(leads_on[rows])
    for _ in range(len(loads)):  # A chain visits no node twice.
        if not following.size:
            break
        keys = senders[rows[following]] * span_s + times_s[following]
        found = np.searchsorted(starts, keys, side="right") - 1
        is_waiting = (found >= 0) & (keys < ends[found])
        following = following[is_waiting]
        rows[following] = found[is_waiting]
        following = following[leads_on[rows[following]]]
    return pd.DataFrame({"waiting": waiting, "culprit": culprits[rows], "cause": causes[rows]})


def _sample_moments(waits: pd.DataFrame) -> tuple[AnyArray, AnyArray]:
    """Return moments that are spread over the waits for messages, as rows of ``waits`` and times."""
    lengths_s = (waits["end_s"] - waits["start_s"]).where(waits["sender"].notna(), 0.0).to_numpy()
    totals_s = lengths_s.cumsum()
    numbers = np.arange(_MOMENTS)
    points_s = (numbers + (numbers + 0.5) * _GOLDEN_RATIO % 1) / _MOMENTS * totals_s[-1]
    rows = np.searchsorted(totals_s, points_s)
    return rows, waits["end_s"].to_numpy()[rows] - (totals_s[rows] - points_s)


def _blame_periods(waits: pd.DataFrame, senders: AnyArray, loads: pd.DataFrame) -> tuple[AnyArray, AnyArray]:
    """Return the culprit of each period and its cause, for the case that the sender is not waiting itself."""
    nodes = waits["node"].to_numpy()
    causes = waits["cause"].to_numpy(str).astype("U9")
    is_request = (causes == "sender") & (waits["sequence"].to_numpy() < 0)
    causes[causes == "sender"] = "computing"
    causes[is_request] = "network"
    sources = np.where(is_request, nodes, senders)
    destinations = np.where(is_request, senders, nodes)
    is_download_busier = loads["download"].to_numpy()[destinations] > loads["upload"].to_numpy()[sources]
    culprits = np.where((causes == "network") & is_download_busier, destinations, sources)
    return culprits, causes
