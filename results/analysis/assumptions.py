"""State the assumptions on which a run's times depend most: its network, and how long training takes."""

from __future__ import annotations

import math
from collections.abc import Container
from typing import NamedTuple

from decentral.errors import join_with_and
from decentral.results.analysis.quantities import clock_name, format_range
from decentral.results.reading.run_data import JOB, Run

_BOTTLENECKS = {
    "uplink": "download bandwidth is unlimited",
    "both": "upload and download bandwidth are both limited",
}


class Durations(NamedTuple):
    """The shortest and the longest nominal durations in some jobs, in seconds.

    Attributes:
        training_s: the local training of one round.
        transfer_s: the transfer of one whole model that has a link to itself, without latency or overhead.
    """

    training_s: tuple[float, float]
    transfer_s: tuple[float, float]


def describe_network_assumptions(run: Run) -> str:
    """Return the sentences about bottlenecks, TCP and compute time, or "" if the run emulated no network."""
    descriptions = set()
    arms = set()
    queues_s = {header["queue_s"] for header in run.network.headers.values() if header.get("queue_s")}
    queues_ms = [f"{1000 * queue_s:g}" for queue_s in sorted(queues_s)]
    for (arm, _), header in run.network.headers.items():
        contention = header.get("contention")
        if contention not in _BOTTLENECKS or header.get("server") == "centralized":
            continue
        if run.settings.get(arm, {}).get("network", {}).get("name") == "ideal":
            continue
        tcp = "with" if header.get("tcp") else "without"
        travel = f"{tcp} the overhead of TCP"
        if header.get("queue_s"):
            travel = f"as TCP packets through queues of {join_with_and(queues_ms)} ms"
        descriptions.add(f"{_BOTTLENECKS[contention]}, and messages travel {travel}")
        arms.add(arm)
    if not descriptions:
        return ""
    network = "The arms' networks differ in their network model, or in whether they limit downloads."
    if len(descriptions) == 1:
        network = f"In the emulated network, {descriptions.pop()}."
    if (durations := find_durations(run, arms)) is None:
        return network
    training = f"A round's training takes {_format_durations(*durations.training_s)}"
    headers = [header for (arm, _), header in run.network.headers.items() if arm in arms]
    if not all("model_transfer_s" in header for header in headers):  # The logs up to version 0.7.0.
        transfer = _format_durations(*durations.transfer_s)
        return f"{network} {training}, and the bytes of one model take {transfer} at a link's bandwidth."
    times_s = [time_s for header in headers for time_s in header["model_transfer_s"]] or [0.0]
    transfer = _format_durations(min(times_s), max(times_s))
    return f"{network} {training}, and sending one whole model takes {transfer}."


def find_durations(run: Run, arms: Container[str]) -> Durations | None:
    """Return how long training and transfers take in ``arms``, or None if the logs do not say.

    In wall-clock time, training has no nominal duration. Logs of 0.2.0 and earlier lack the model's size.
    """
    jobs = [job for job in run.jobs if job.arm in arms and (job.arm, job.seed) in run.network.headers]
    if not jobs or not all(job.model_bytes for job in jobs) or clock_name(run).startswith("wall"):
        return None
    uplinks = run.network.uplinks[["rate_bps", "downlink_bps"]].fillna(math.inf).to_numpy()
    rows_by_job = run.network.uplinks.groupby(JOB, observed=True).indices
    training_s = []
    transfer_s = []
    for job in jobs:
        if (job.arm, job.seed) not in rows_by_job:
            return None
        header = run.network.headers[job.arm, job.seed]
        upload_bps, download_bps = uplinks[rows_by_job[job.arm, job.seed]].T
        ranges_bps = [(upload_bps.min(), upload_bps.max()), header.get("pair_bps", (math.inf, math.inf))]
        if header["contention"] == "both":
            ranges_bps.append((download_bps.min(), download_bps.max()))
        training_s += header["compute_s"]
        transfer_s += [8 * job.model_bytes / min(ends) for ends in zip(*ranges_bps, strict=True)]
    return Durations((min(training_s), max(training_s)), (min(transfer_s), max(transfer_s)))


def _format_durations(shortest_s: float, longest_s: float) -> str:
    if longest_s < 1:
        return format_range(1e3 * shortest_s, 1e3 * longest_s, "ms")
    return format_range(shortest_s, longest_s, "s")
