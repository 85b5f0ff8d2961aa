"""Say where a job's network model is known to be wrong, or is expensive to emulate."""

from __future__ import annotations

from math import ceil, inf

import numpy as np

from decentral.errors import DataError, RunFailed, format_problem
from decentral.launch.experiment.run import JobSpec
from decentral.launch.experiment.traffic import has_irregular_traffic
from decentral.launch.hosts.requirements import format_bytes
from decentral.launch.plan.estimates.durations import estimate_rounds, sample_links
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.network import tcp
from decentral.network.packets import BURST_NS, MIN_BURST_PACKETS

_TYPICAL_QUEUE_MS = 50
_SMALL_MESSAGE_BYTES = 10 * tcp.PAYLOAD_BYTES
"""A message up to this size fits into TCP's initial window, so it leaves however slow its receiver is."""
_BURST_CPU_S = 2e-5
"""The CPU time for a burst of packets, measured on a 2 GHz Xeon."""
_FLOW_CPU_S = 7e-5
_SHARING_CPU_S = 4e-8
"""The CPU time for a message without queues, and the extra time for each transfer that runs beside it."""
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
    """Return a note if a network without queues would save most of the job's CPU time."""
    size = _count_message_bytes(job)
    if size <= _SMALL_MESSAGE_BYTES:
        return []
    packets_s, flows_s = _estimate_network_cpu_s(job, size)
    if packets_s < max(_EXPENSIVE_S, 2 * flows_s):
        return []
    training_s = _estimate_training_cpu_s(job)
    if packets_s + training_s < 2 * (flows_s + training_s):
        return []
    problem = (
        f"emulating the packets of messages of {format_bytes(size)} takes up to about "
        f"{packets_s / 60:.0f} minutes of one core per job"
    )
    advice = 'for large messages, tcp = true with contention = "both" is much faster and about as accurate'
    return [format_problem("network.queue_ms", job.world.network.settings.queue_ms, problem, advice)]


def _estimate_network_cpu_s(job: JobSpec, message_bytes: int) -> tuple[float, float]:
    """Return the CPU seconds for the job's messages as packets in queues, and as TCP flows."""
    network = job.world.network
    nodes = job.arm.nodes
    traffic = None if has_irregular_traffic(job.arm) else estimate_traffic(job)
    per_round = job.arm.fragments.count if traffic is None else traffic.messages
    messages = per_round * nodes * max(1, estimate_rounds(job))
    if (limit_s := job.arm.run.time_limit_s) is not None:
        messages = min(messages, network.uplink_bps.sum() * limit_s / (8 * message_bytes))
    path_bps = np.median(sample_links(job)[0])
    burst_bytes = max(MIN_BURST_PACKETS * tcp.PAYLOAD_BYTES, path_bps * BURST_NS / 8e9)
    concurrency = network.settings.concurrency
    transfers = nodes * min(per_round, nodes - 1 if concurrency == "all" else concurrency)
    packets_s = messages * message_bytes / burst_bytes * _BURST_CPU_S
    return packets_s, messages * (_FLOW_CPU_S + transfers * _SHARING_CPU_S)


def _estimate_training_cpu_s(job: JobSpec) -> float:
    """Return the CPU seconds for the job's training, from a few timed steps. A GPU needs no CPU time."""
    from decentral.launch.plan.placement.spread_choice import can_be_timed
    from decentral.launch.trainers.local import load_task
    from decentral.launch.trainers.sample_time import measure_sample_s

    if not can_be_timed(job):
        return 0.0
    training = job.training
    try:
        loaded = load_task(training, {})
        sample_s = measure_sample_s(training, loaded)
    except (DataError, RunFailed):  # The run reports these errors itself.
        return inf
    node_samples = ceil(loaded.examples.count / training.nodes)
    round_samples = training.local_steps_for(node_samples) * min(training.sgd.batch, node_samples)
    return sample_s * round_samples * training.nodes * max(1, estimate_rounds(job))
