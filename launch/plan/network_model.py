"""Say where a job's network model is known to be wrong, or is expensive to emulate."""

from __future__ import annotations

from math import ceil

import numpy as np

from decentral.errors import format_problem
from decentral.launch.experiment.run import JobSpec
from decentral.launch.experiment.traffic import has_irregular_traffic
from decentral.launch.hosts.requirements import format_bytes
from decentral.launch.plan.durations import estimate_rounds
from decentral.launch.plan.traffic import estimate_traffic
from decentral.network import tcp
from decentral.network.packets import BURST_NS, MIN_BURST_PACKETS

_TYPICAL_QUEUE_MS = 50
_SMALL_MESSAGE_BYTES = 10 * tcp.PAYLOAD_BYTES
"""A message up to this size fits into TCP's initial window, so it leaves however slow its receiver is."""
_BURST_CPU_S = 2e-5
"""The CPU time for a burst of packets, measured on a 2 GHz Xeon."""
_EXPENSIVE_S = 60.0


def describe_network_model(job: JobSpec) -> list[str]:
    """Return a note if ``job`` needs ``network.queue_ms``, or if that key makes it slow."""
    network = job.world.network
    if network.real or job.world.centralized:
        return []
    if network.settings.queue_ms is not None:
        return _describe_cost(job)
    if not (faults := _list_known_faults(job)):
        return []
    advice = (
        f"set queue_ms = {_TYPICAL_QUEUE_MS}, for example, to emulate packets (docs/results/validation.md)"
    )
    return [format_problem("network.queue_ms", None, f"without queues, {'; and '.join(faults)}", advice)]


def _count_message_bytes(job: JobSpec) -> int:
    return ceil(job.world.outline.model_bytes / job.arm.fragments.count)


def _list_known_faults(job: JobSpec) -> list[str]:
    network = job.world.network
    settings = network.settings
    faults = []
    limits_downloads = settings.contention == "both" and np.isfinite(network.downlink_bps).any()
    if settings.tcp and limits_downloads and (size := _count_message_bytes(job)) <= _SMALL_MESSAGE_BYTES:
        faults.append(
            f"messages of {format_bytes(size)} make their senders wait for busy receivers, and arrive "
            "fresher than on a real network"
        )
    if settings.tcp and settings.loss:
        faults.append("packet loss slows a sender down much more than on a real network")
    periods = () if job.world.timeline is None else job.world.timeline.outage_periods
    if any(period.rate_mbps == 0 or period.rate_factor == 0 for _, period in periods):
        faults.append("a bandwidth of 0 restarts a message from its first byte, which favors small messages")
    return faults


def _describe_cost(job: JobSpec) -> list[str]:
    """Return a note if emulating the packets of large messages takes long."""
    network = job.world.network
    size = _count_message_bytes(job)
    path_bps = min(np.median(network.uplink_bps), np.median(network.downlink_bps))
    burst_bytes = max(MIN_BURST_PACKETS * tcp.PAYLOAD_BYTES, path_bps * BURST_NS / 8e9)
    model_s = job.world.outline.model_bytes / burst_bytes * _BURST_CPU_S
    traffic = None if has_irregular_traffic(job.arm) else estimate_traffic(job)
    models = 1.0 if traffic is None else traffic.models
    total_s = model_s * models * job.arm.nodes * max(1, estimate_rounds(job))
    if size <= _SMALL_MESSAGE_BYTES or total_s < _EXPENSIVE_S:
        return []
    problem = (
        f"emulating the packets of messages of {format_bytes(size)} takes up to about "
        f"{total_s / 60:.0f} minutes of one core per job"
    )
    advice = 'for large messages, tcp = true with contention = "both" is much faster and about as accurate'
    return [format_problem("network.queue_ms", network.settings.queue_ms, problem, advice)]
