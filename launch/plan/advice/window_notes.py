"""Say if the TCP window, and not the bandwidth, limits the links of a job."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

import numpy as np

from decentral import NS_PER_S, IntArray
from decentral.errors import format_number, format_problem
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.traffic import must_measure_traffic
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.network import tcp
from decentral.network.conditions import Conditions
from decentral.network.model import NetworkModel

MIN_USED_FRACTION = 0.8
_SAMPLED_RECEIVERS = 200
_SAMPLED_ROUNDS = 4
_SAMPLED_CHANGES = 16


class _Limit(NamedTuple):
    """The ``fraction`` of its bandwidth that the window leaves to one link."""

    fraction: float
    bps: float
    sender: int
    receiver: int


def describe_window_limit(job: JobSpec) -> list[str]:
    """Return a note if the window holds a link far below its bandwidth, and a round needs several windows."""
    world = job.world
    window_bytes = world.network.settings.window_bytes
    if not world.network.settings.tcp or world.centralized or np.isinf(window_bytes):
        return []
    if not must_measure_traffic(job) and _estimate_link_bytes(job) <= window_bytes:
        return []
    limits = (limit for network in _sample_networks(job) for limit in _find_limits(job, network))
    worst = min(limits, default=None)
    if worst is None or worst.fraction >= MIN_USED_FRACTION:
        return []
    if _estimate_link_bytes(job) <= window_bytes:  # Traffic is measured last, because that takes time.
        return []
    sender, receiver = ("the server" if end == world.nodes else f"node {end}" for end in worst[2:])
    problem = (
        f"this TCP window lets the link from {sender} to {receiver} carry only "
        f"{format_number(worst.fraction * worst.bps / 1e6)} of its {format_number(worst.bps / 1e6)} Mbit/s"
    )
    advice = 'for hosts with tuned buffers, or for a bandwidth that was measured with TCP, use "unlimited"'
    return [format_problem("network.tcp_window_bytes", int(window_bytes), problem, advice)]


def _estimate_link_bytes(job: JobSpec) -> float:
    """Estimate the bytes that a round sends over a link that it uses. Unknown traffic counts as one model."""
    model_bytes = job.world.outline.model_bytes
    traffic = estimate_traffic(job)
    if traffic is None:
        return model_bytes
    if _uses_only_server(job):
        return max(traffic.models, traffic.server_models) * model_bytes
    receivers = min(traffic.messages, job.arm.nodes - 1)
    if job.world.topology is not None and job.world.topology.n == job.arm.nodes:
        fragments = range(min(job.arm.fragments.count, job.arm.nodes))
        receivers = min(receivers, len({j for k in fragments for j in job.world.topology.targets(0, 0, k)}))
    return traffic.models * model_bytes / max(1.0, receivers)


def _uses_only_server(job: JobSpec) -> bool:
    return job.world.server is not None and not job.world.has_coordinator


def _sample_networks(job: JobSpec) -> Iterator[NetworkModel]:
    """Yield the job's network, at evenly spread times if it changes. Each overwrites the last."""
    world = job.world
    if world.timeline is None:
        yield world.network_with_server
        return
    timeline = world.timeline if world.server is None else world.timeline.with_server(world.server)
    conditions = Conditions(timeline)
    step = len(timeline.changes_ns) // _SAMPLED_CHANGES + 1
    for at_ns in [0, *timeline.changes_ns][::step]:
        conditions.move_to(at_ns)
        yield conditions.network


def _find_limits(job: JobSpec, network: NetworkModel) -> Iterator[_Limit]:
    """Yield the most limited link with a finite bandwidth to each of a sample of receivers."""
    window_bits = 8 * tcp.wire_bytes(int(network.settings.window_bytes))
    for receiver in range(network.n - 1, -1, -(network.n // _SAMPLED_RECEIVERS + 1)):
        senders = _list_senders(job, receiver)
        bps = network.uncontended_bps_to(slice(receiver, receiver + 1))[senders, 0]
        round_trips_s = network.round_trip_ns[senders, receiver] / NS_PER_S
        bits_under_way = np.where(np.isfinite(bps), bps, 0.0) * round_trips_s
        if bits_under_way.any():
            worst = int(bits_under_way.argmax())
            yield _Limit(window_bits / bits_under_way[worst], bps[worst], int(senders[worst]), receiver)


def _list_senders(job: JobSpec, receiver: int) -> IntArray:
    """Return the participants that may send models to ``receiver``."""
    nodes, topology = job.arm.nodes, job.world.topology
    if _uses_only_server(job):
        return np.arange(nodes) if receiver == nodes else np.array([nodes])
    if receiver == nodes:
        return np.arange(0)
    if topology is None or topology.n != nodes:
        return np.arange(nodes)
    graphs = product(range(_SAMPLED_ROUNDS), range(min(job.arm.fragments.count, _SAMPLED_ROUNDS)))
    return np.array(sorted({j for t, k in graphs for j in topology.sources(receiver, t, k)}), np.int64)
