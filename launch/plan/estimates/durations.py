"""Estimate, without running a job, how long its transfers and rounds take in emulated time."""

from __future__ import annotations

from math import ceil

import numpy as np

from decentral import NS_PER_S, AnyArray, IntArray
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.traffic import RoundTraffic, has_irregular_traffic
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.network.model import without_repeats

MAX_ESTIMATED_PAIRS = 10**6
"""With more pairs of nodes, sending times are estimated from a sample of the receivers."""
_MAX_EMULATED_MESSAGES = 500


def estimate_rounds(job: JobSpec) -> int:
    """Estimate how many rounds the fastest node of ``job`` will finish. Return 0 if that is unknown."""
    run = job.arm.run
    # A custom algorithm decides how much it computes per round, so a time limit does not give its rounds.
    if custom_module_name(job.arm.algorithm.name) is not None:
        return run.max_rounds or 0
    # Irregular traffic would have to be measured, which can take seconds for each arm.
    has_known_rounds = not (job.depends_on_machine_speed or has_irregular_traffic(job.arm))
    if job.world.synchronous and run.time_limit_s is not None and has_known_rounds:
        return min(job.round_bound, ceil(run.time_limit_s / estimate_round_s(job)))
    return job.round_bound


def estimate_round_s(job: JobSpec) -> float:
    """Estimate the emulated seconds that a round of the slowest node takes."""
    arm, world = job.arm, job.world
    round_s = max(map(world.compute.nominal_duration_ns, range(arm.nodes))) / NS_PER_S
    if arm.algorithm.name == "epidemic_timeout":
        round_s += arm.algorithm.settings["timeout_s"]
    if world.synchronous and (traffic := estimate_traffic(job)) and traffic.messages:
        nbytes = traffic.models * world.outline.model_bytes / traffic.messages
        latency_s = without_repeats(world.network.latency_ns).max() / NS_PER_S
        round_s += slowest_send_time_s(job, traffic.messages, nbytes) + latency_s
        round_s += _estimate_server_wait_s(job, traffic)
    return round_s


def estimate_busy_fraction(job: JobSpec, messages: float, models: float) -> float:
    """Estimate the fraction of the nodes that can train at the same wall-clock time.

    A synchronous node that trains before it announces its messages holds up all nodes that are more than one
    training later in emulated time. Its rounds are as far from theirs as their speeds differ.

    Args:
        job: the job.
        messages: the number of messages per node and round.
        models: their total size, in models.
    """
    world = job.world
    if not _trains_in_turn(job) or job.depends_on_machine_speed or not messages:
        return 1.0
    training_s = np.array([*map(world.compute.nominal_duration_ns, range(job.arm.nodes))]) / NS_PER_S
    sending_s = send_times_s(job, messages, models * world.outline.model_bytes / messages, 0.0)
    spread_s = np.ptp(training_s + sending_s)
    return float(training_s.min() / (training_s.min() + spread_s))


def _trains_in_turn(job: JobSpec) -> bool:
    """Return whether some nodes of ``job`` wait for their neighbors, and train before they announce."""
    world = job.world
    if not world.synchronous or world.server is not None:
        return False
    if not world.announces_first:
        return True
    if world.timeline is None:
        return False
    return any(world.timeline.compute_schedule(node) is not None for node in range(job.arm.nodes))


def _estimate_server_wait_s(job: JobSpec, traffic: RoundTraffic) -> float:
    """Estimate the seconds that a server adds to a synchronous round, because all nodes share its link."""
    server = job.world.server
    if server is None or job.world.centralized:
        return 0.0
    network = job.world.network
    nodes = job.arm.nodes
    model_bits = 8 * job.world.outline.model_bytes
    upload_s = traffic.models * model_bits / network.uplink_bps.min()
    gather_s = nodes * traffic.models * model_bits / server.downlink_bps
    answer_bps = min(server.uplink_bps / nodes, network.downlink_bps.min())
    answer_s = traffic.server_models * model_bits / answer_bps
    return float(max(0.0, gather_s - upload_s) + answer_s)


def _sample_receivers(job: JobSpec) -> IntArray:
    """Return the receivers over which sending times are averaged. Up to 1,000 nodes, these are all nodes."""
    n = job.arm.nodes
    count = MAX_ESTIMATED_PAIRS // n
    return np.arange(n) if count >= n else job.world.seeds.rng("plan/receivers").permutation(n)[:count]


def sample_links(job: JobSpec) -> tuple[AnyArray, AnyArray]:
    """Return the bandwidths and round-trip times from every node to the nodes of ``_sample_receivers``."""
    network, receivers = job.world.network, _sample_receivers(job)
    return network.uncontended_bps_to(receivers), network.round_trip_ns[:, receivers]


def slowest_send_time_s(
    job: JobSpec, messages: float, nbytes: float, pauses_ns: AnyArray | float = 0.0
) -> float:
    """Return the seconds that the slowest node needs to send ``messages`` messages of ``nbytes`` each."""
    return float(send_times_s(job, messages, nbytes, pauses_ns).max())


def send_times_s(job: JobSpec, messages: float, nbytes: float, pauses_ns: AnyArray | float) -> AnyArray:
    """Return the seconds that each node needs to send ``messages`` messages of ``nbytes`` each.

    Recipients are assumed to be chosen uniformly at random. ``pauses_ns`` is the time that each transfer
    spends waiting, for example for TCP acknowledgments. During that time, the node's other transfers can use
    its upload bandwidth. If ``pauses_ns`` is an array, it has the shape of the results of ``sample_links``.
    """
    n, network, receivers = job.arm.nodes, job.world.network, _sample_receivers(job)
    others, concurrency = np.arange(n)[:, None] != receivers, network.settings.concurrency
    # Traffic within a host uses no uplink.
    remote_fraction = (~network.same_host[:, receivers]).mean(axis=1, where=others)
    parallel_transfers = max(1.0, min(messages, n if concurrency == "all" else concurrency))
    transfer_ns = 8 * nbytes * NS_PER_S / network.uncontended_bps_to(receivers) + pauses_ns
    mean_ns = transfer_ns.mean(axis=1, where=others) / parallel_transfers
    uplinks_ns = 8 * nbytes * NS_PER_S / network.uplink_bps * remote_fraction
    needed_s: AnyArray = np.maximum(uplinks_ns, mean_ns) * messages / NS_PER_S
    return needed_s
