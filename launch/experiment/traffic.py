"""Calculate how much the nodes of a job send per round, from its algorithm and its graph."""

from __future__ import annotations

from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from decentral import NS_PER_S
from decentral.launch.experiment import registry
from decentral.launch.experiment.algorithm_traits import read_class_traits, read_traits
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm
from decentral.messages import QueueRule

SAMPLED_NODES = 64
"""Traffic is averaged over at most this many nodes. That suits any graph and is cheap for 1000 nodes."""


class RoundTraffic(NamedTuple):
    """The traffic that a node enqueues per round, averaged over the nodes.

    ``models`` is the payload size, in multiples of the model size.
    """

    messages: float
    models: float
    server_messages: float = 0.0
    server_models: float = 0.0
    """What a server sends, per node and round. Only an emulation measures it."""


class Sending(NamedTuple):
    """How a node fills its send queue in each round, averaged over the nodes.

    Attributes:
        messages: the number of messages.
        models: their payloads, in multiples of the model size.
        distinct_models: like ``models``, but a payload counts once for all its recipients.
        queue: the queue rule, or None if the algorithm waits for messages, so that its queues stay short.
        slots: the number of messages to one receiver that do not replace each other.
        round_factor: the duration of a round, in multiples of the node's compute time.
    """

    messages: float = 0.0
    models: float = 0.0
    distinct_models: float = 0.0
    queue: QueueRule | None = None
    slots: int = 1
    round_factor: float = 1.0

    @property
    def recipients(self) -> float:
        """The number of messages that share a payload."""
        return self.models / self.distinct_models if self.distinct_models else 1.0


def calculate_sending(job: JobSpec, traffic: RoundTraffic) -> Sending:
    """Return how a built-in algorithm sends its ``traffic``. An asynchronous one has a member ``queue``."""
    algorithm = _build_algorithm(job)
    round_factor = 1.0
    if job.arm.algorithm.name == "epidemic_timeout" and job.world.compute.nominal_ns:
        round_factor += algorithm.timeout_s * NS_PER_S / job.world.compute.nominal_ns
    return Sending(
        traffic.messages,
        traffic.models,
        distinct_models=min(1.0, traffic.models),
        queue=getattr(algorithm, "queue", None),
        slots=job.arm.fragments.count,
        round_factor=round_factor,
    )


def count_peers(job: JobSpec) -> float:
    """Return the number of nodes to which a node may send in the course of ``job``."""
    topology, others = job.world.topology, job.arm.nodes - 1
    if topology is None:
        return 1 if job.world.server is not None and not job.world.has_coordinator else others
    if getattr(topology, "dynamic", False) or topology.n < job.arm.nodes:
        return others
    sampled = range(0, topology.n, -(-topology.n // SAMPLED_NODES))
    degree = fmean(len(topology.targets(i, 0, 0)) for i in sampled)
    graphs = job.arm.fragments.count if job.world.synchronous else 1
    return max(1, min(others, degree * graphs))


def has_irregular_traffic(arm: Arm) -> bool:
    """Return whether the arm's traffic cannot be calculated in advance, but has to be measured.

    Traffic can be calculated if each round sends one fragment over each edge of the graph, or if the
    algorithm declares how much it sends. A built-in algorithm for which neither holds sets ``volume = None``.
    The traffic of a user's algorithm always has to be measured.
    """
    name = arm.algorithm.name
    is_custom = registry.custom_module_name(name) is not None
    return is_custom or read_class_traits(arm.algorithm).irregular_traffic


def must_measure_traffic(job: JobSpec) -> bool:
    """Return whether the traffic neither follows from the graph nor is declared by the algorithm."""
    return has_irregular_traffic(job.arm) and read_traits(_build_algorithm(job)).volume is None


def calculate_traffic(job: JobSpec) -> RoundTraffic | None:
    """Return how much a node sends per round, or None if that is unknown without running the job.

    If the algorithm declares its traffic with a ``volume`` method, that method is called. Otherwise, the
    result is based on the mean out-degree of the topology in round 0. Replies to other nodes' requests are
    not counted.
    """
    algorithm = _build_algorithm(job)
    volume = read_traits(algorithm).volume
    if volume is not None:
        per_round = _periods_per_round(job, algorithm)
        if per_round is None:
            return None
        models = float(volume(job.arm.nodes)) * per_round
        return RoundTraffic(models * job.arm.fragments.count, models)
    return None if has_irregular_traffic(job.arm) else calculate_graph_traffic(job)


def calculate_graph_traffic(job: JobSpec) -> RoundTraffic | None:
    """Return a node's traffic if it sends one fragment over each edge, or None if the job has no graph."""
    count, topology = job.arm.fragments.count, job.world.topology
    if topology is None:
        return None
    sampled = range(0, topology.n, -(-topology.n // SAMPLED_NODES))
    messages = sum(len(topology.targets(i, 0, k)) for i in sampled for k in range(count))
    return RoundTraffic(messages / len(sampled), messages / (len(sampled) * count))


def _build_algorithm(job: JobSpec) -> Any:
    return job.world.build_algorithm(min(job.arm.train.step_counts, default=1))


def _periods_per_round(job: JobSpec, algorithm: Any) -> float | None:
    """Return how many times per round a node of ``algorithm`` sends, on average.

    Most algorithms send once per round. An algorithm that sends on a timer has an attribute ``volume_every``,
    which names the setting that holds the timer's period. For such an algorithm, the result is the duration
    of a round divided by that period. It is None if the duration depends on the speed of the machine.
    """
    field = read_traits(algorithm).volume_every
    compute = job.world.compute
    limits = job.arm.run
    if field is None:
        return 1.0
    if job.depends_on_machine_speed:
        return None
    if not compute.nominal_ns:  # ``match_comm`` is calling, and matches a round to one period's traffic
        return 1.0
    round_s = np.array([compute.nominal_duration_ns(node) for node in range(job.arm.nodes)]) / NS_PER_S
    rounds = np.minimum(limits.max_rounds or np.inf, (limits.time_limit_s or np.inf) / round_s)
    return float((rounds * round_s).sum() / rounds.sum()) / float(getattr(algorithm, field))
