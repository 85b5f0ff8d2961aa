"""Estimate, without running a job, how long its transfers and rounds take in emulated time."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle, islice
from math import ceil

import numpy as np

from decentral import INFINITE_NS, NS_PER_S, AnyArray, IntArray
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.run import JobSpec
from decentral.launch.experiment.traffic import has_irregular_traffic
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.messages import MessageInfo
from decentral.network.links import Links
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
    return round_s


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


def list_receivers(job: JobSpec, node: int, count: int) -> list[int]:
    """Return typical receivers of ``count`` messages of ``node``: from its graph, or else at random."""
    topology = job.world.topology
    fragments = range(min(count, job.arm.fragments.count))
    targets = []
    if topology is not None and topology.n == job.arm.nodes:
        targets = [j for k in fragments for j in topology.targets(node, 0, k)]
    if targets:
        return list(islice(cycle(targets), count))
    others = np.delete(np.arange(job.arm.nodes), node)
    rng = job.world.seeds.rng("plan/receivers", node)
    per_fragment = ceil(count / len(fragments))
    return [int(j) for _ in fragments for j in np.resize(rng.permutation(others), per_fragment)][:count]


def emulate_sending_s(job: JobSpec, node: int, messages: float, nbytes: int, *, tcp: bool) -> float:
    """Return the seconds that ``node`` needs to send ``messages`` messages of ``nbytes`` on idle links."""
    network = job.world.network
    links = Links(replace(network, settings=replace(network.settings, tcp=tcp)))
    receivers = list_receivers(job, node, min(ceil(messages), _MAX_EMULATED_MESSAGES))
    items = [MessageInfo(j, nbytes, sequence, 0, 0, 0) for sequence, j in enumerate(receivers)]
    links.put(0, node, items, queue="backlog")
    while links.sent[node] < len(items) and links.next_event()[0] < INFINITE_NS:
        links.step()
    return links.busy_ns[node] / NS_PER_S * messages / len(items)
