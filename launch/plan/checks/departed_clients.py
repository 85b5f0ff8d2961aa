"""Refuse a job of FedAvg whose server would wait until the end for a client that has left."""

from __future__ import annotations

from collections.abc import Sequence

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_number, format_problem, format_toml_value, merge_arm_problems
from decentral.launch.experiment import registry
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.plan.servers import read_fedavg_settings
from decentral.nodes.fedavg import FedAvg

_DEADLINE_ROUNDS = 2
"""The recommended deadline, in estimated rounds of the slowest node."""


def check_departed_clients(jobs: Sequence[JobSpec]) -> None:
    """Raise ConfigError if FedAvg has no deadline, although a client is offline until the time limit."""
    problems_by_arm: dict[str, list[str]] = {}
    for job in filter(_waits_for_all_clients, jobs):
        label = f'arm "{job.arm.name}"'
        if label not in problems_by_arm and (departure := _find_first_departure(job)) is not None:
            problems_by_arm[label] = [_describe_departure(job, *departure)]
    if problems_by_arm:
        others: dict[str, list[str]] = {f'arm "{job.arm.name}"': [] for job in jobs}
        raise ConfigError(merge_arm_problems(others | problems_by_arm))


def _waits_for_all_clients(job: JobSpec) -> bool:
    """Return whether ``job`` runs the loops of FedAvg without a deadline."""
    settings = read_fedavg_settings(job.arm)
    if not settings or settings["deadline_s"] is not None:
        return False
    return getattr(registry.resolve("algorithm", job.arm.algorithm.name), "run", None) is FedAvg.run


def _find_first_departure(job: JobSpec) -> tuple[float, int] | None:
    """Return the time and the node of the first absence that lasts until the time limit, if there is one."""
    timeline, limit_s = job.world.timeline, job.arm.run.time_limit_s
    if timeline is None or limit_s is None:
        return None
    departures = []
    for node in range(job.arm.nodes):
        changes_s = [time_s for time_s in timeline.list_away_times_s(node) if time_s < limit_s]
        is_away_at_limit = len(changes_s) % 2 == 1
        # A server that samples its clients never calls a node that has not joined.
        if is_away_at_limit and (changes_s[-1] > 0 or job.world.synchronous):
            departures.append((changes_s[-1], node))
    return min(departures, default=None)


def _describe_departure(job: JobSpec, time_s: float, node: int) -> str:
    problem = (
        f"node {node} leaves after {time_s:g} s and does not return before the time limit, so the server "
        "would wait for it until the end"
    )
    deadline_s = format_number(_DEADLINE_ROUNDS * _estimate_full_round_s(job), 2)
    name = format_toml_value(job.arm.algorithm.name)
    advice = f"add this key in this arm, as in algorithm = {{ name = {name}, deadline_s = {deadline_s} }}"
    return format_problem("algorithm.deadline_s", None, problem, advice)


def _estimate_full_round_s(job: JobSpec) -> float:
    """Estimate the time in which all clients receive the model, train and return it."""
    world = job.world
    assert world.server is not None
    network = world.network_with_server
    compute_s = max(map(world.compute.nominal_duration_ns, range(world.nodes))) / NS_PER_S
    server_bps = min(world.server.uplink_bps, world.server.downlink_bps)
    slowest_bps = min(server_bps / world.nodes, network.uplink_bps.min(), network.downlink_bps.min())
    latency_ns = max(network.range_over_links(network.latency_ns), default=0.0)
    transfer_s = 8 * world.outline.model_bytes / slowest_bps + latency_ns / NS_PER_S
    return float((compute_s or 1.0) + 2 * transfer_s)  # A measured compute time is not known yet.
