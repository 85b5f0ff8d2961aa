"""Estimate the work of jobs and the speed of hosts, so that all hosts finish at about the same time.

The estimates are rough, and only their ratios matter. They never affect the results of a job.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import ceil, hypot
from types import MappingProxyType
from typing import Any, NamedTuple

from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.memory import may_use_gpu

CORES_PER_GPU = 32
"""The number of cores that a GPU counts as. It matters only if some hosts of a GPU run have no GPU."""
ASSUMED_LINK_BPS = 1e9
"""The bandwidth of a host's link if it was not measured."""
SAMPLES_PER_SENT_MODEL = 5
"""Where the training was not timed, sending a model counts as this many samples (GN-LeNet at 1 Gbit/s)."""
_SAMPLES_PER_ROUND = 17
_SAMPLES_PER_MESSAGE = 1.7
"""Waiting for the timekeeper costs this many samples per round and per message."""
_WORK_ERROR = 0.15
"""The fraction by which one of several different jobs typically takes longer than estimated."""


class SplitCost(NamedTuple):
    """What a job costs in addition if it is split, in the unit of ``estimate_work``.

    Attributes:
        cpu: the work of sending messages between hosts, which all cores share.
        link: the time for which the busiest link sends, as the work that one core does in that time.
    """

    cpu: float = 0.0
    link: float = 0.0


def estimate_work(job: JobSpec) -> float:
    """Return a number that is proportional to the CPU time of ``job``."""
    footprint = job.footprint
    samples = max(1.0, footprint.samples_per_round) * max(1, footprint.rounds)
    return samples * job.arm.nodes * job.world.outline.parameters


def estimate_split_overhead(job: JobSpec) -> float:
    """Return the time that ``job`` spends on messages, relative to its training, without timing either."""
    footprint = job.footprint
    samples = SAMPLES_PER_SENT_MODEL * footprint.received_models
    samples += _SAMPLES_PER_MESSAGE * footprint.messages + _SAMPLES_PER_ROUND
    return samples / max(1.0, footprint.samples_per_round)


def count_usable_cores(job: JobSpec) -> int:
    """Return how many cores the training of ``job`` can keep busy."""
    if job.world.centralized:
        return job.threads
    return ceil(job.arm.nodes * job.footprint.busy_fraction) * job.threads


def estimate_speed(job: JobSpec, host: Host, cores: int, facts: Mapping[str, Any]) -> float:
    """Return how fast ``host``, with these usable ``cores`` and ``facts``, trains ``job``, in cores."""
    gpus = facts.get("gpus", len(host.gpus or ()))
    if not gpus or not may_use_gpu(job):
        return host.share * cores
    if job.arm.train.device not in ("cuda", "auto"):  # The job names one GPU.
        gpus = 1
    return host.share * CORES_PER_GPU * int(gpus)


def get_start_order(job: JobSpec) -> tuple[int, float]:
    """Return the key that sorts jobs for several hosts: by seed, and then with the longest job first."""
    return job.seed, -estimate_work(job)


def choose_host(
    job: JobSpec,
    speeds: Mapping[str, float],
    assigned: Mapping[str, Iterable[JobSpec]],
    core_speeds: Mapping[str, float] = MappingProxyType({}),
) -> str:
    """Return the host in ``speeds`` that would be the first to finish ``job`` and its ``assigned`` jobs.

    ``core_speeds`` holds the relative speed of a core on the hosts that were measured to be slow.
    """
    loads = {name: sum(map(estimate_work, assigned.get(name, ()))) for name in speeds}
    return _choose_by_load(job, speeds, loads, core_speeds)[0]


def _choose_by_load(
    job: JobSpec, speeds: Mapping[str, float], loads: Mapping[str, float], core_speeds: Mapping[str, float]
) -> tuple[str, float]:
    """Return the host that would be the first to finish ``job`` in addition to its load, and that time."""
    ends = _estimate_ends(job, speeds, loads, core_speeds)
    work = estimate_work(job)
    name = min(speeds, key=lambda name: (ends[name], (loads[name] + work) / speeds[name], -speeds[name]))
    return name, ends[name]


def find_useful_hosts(
    job: JobSpec,
    speeds: Mapping[str, float],
    loads: Mapping[str, float],
    waiting_work: float,
    core_speeds: Mapping[str, float],
) -> list[str]:
    """Return the hosts in ``speeds`` that would finish ``job`` before the faster hosts have run all jobs.

    Args:
        job: the job to start.
        speeds: the speed of each host, in cores.
        loads: the work that is left of each host's running jobs.
        waiting_work: the work of all jobs that have not started, including ``job``.
        core_speeds: as in ``choose_host``.
    """
    durations = _estimate_ends(job, speeds, dict.fromkeys(speeds, 0.0), core_speeds)
    ends = _estimate_ends(job, speeds, loads, core_speeds)
    useful = []
    for name in speeds:
        if faster := [other for other in speeds if durations[other] < durations[name]]:
            work = waiting_work + sum(loads[other] for other in faster)
            end_of_all = work / sum(speeds[other] for other in faster)
            if ends[name] > max(end_of_all, min(ends[other] for other in faster)):
                continue
        useful.append(name)
    return useful


def _estimate_ends(
    job: JobSpec, speeds: Mapping[str, float], loads: Mapping[str, float], core_speeds: Mapping[str, float]
) -> dict[str, float]:
    """Estimate when each host would have finished ``job`` in addition to its load."""
    work = estimate_work(job)
    alone = _estimate_time_alone(job)
    return {
        name: max((loads[name] + work) / speed, alone / core_speeds.get(name, 1.0))
        for name, speed in speeds.items()
    }


def _estimate_time_alone(job: JobSpec) -> float:
    """Estimate how long ``job`` takes if it has as many cores or GPUs as it can use."""
    return estimate_work(job) / count_usable_cores(job) / (CORES_PER_GPU if may_use_gpu(job) else 1)


def estimate_whole_time(
    jobs: Sequence[JobSpec],
    speeds: Mapping[str, float],
    core_speeds: Mapping[str, float] = MappingProxyType({}),
    *,
    with_errors: bool = True,
) -> float:
    """Estimate how long ``jobs`` take if each runs entirely on one of the hosts with these ``speeds``.

    ``with_errors`` allows for a job that takes longer than estimated, unless all jobs are of one kind.
    """
    kinds = {(job.arm.algorithm.name, estimate_work(job)) for job in jobs}
    error = _WORK_ERROR if with_errors and len(kinds) > 1 else 0.0
    loads = dict.fromkeys(speeds, 0.0)
    errors = dict.fromkeys(speeds, 0.0)
    last_end = 0.0
    for job in sorted(jobs, key=get_start_order):
        name, end = _choose_by_load(job, speeds, loads, core_speeds)
        work = estimate_work(job)
        loads[name] += work
        errors[name] = max(errors[name], error * work)
        last_end = max(last_end, end)
    return max(last_end, *((loads[name] + errors[name]) / speed for name, speed in speeds.items()))


def estimate_split_time(
    jobs: Sequence[JobSpec],
    speeds: Mapping[str, float],
    fractions: Sequence[Mapping[str, float]] | None = None,
    costs: Mapping[str, SplitCost] = MappingProxyType({}),
    slowest_core: float = 1.0,
) -> float:
    """Estimate how long ``jobs`` take if each is split over the hosts, which have these ``speeds``.

    Args:
        jobs: all jobs of the run.
        speeds: the speed of each host, in cores.
        fractions: for each job, the fraction of its nodes on each host. By default, they follow the speeds.
        costs: the cost of a split by the name of the arm. By default, messages cost nothing.
        slowest_core: the relative speed of the slowest core that gets nodes, for which every job waits.
    """
    if fractions is None:
        fractions = [{name: speed / sum(speeds.values()) for name, speed in speeds.items()}] * len(jobs)
    loads = dict.fromkeys(speeds, 0.0)
    longest = 0.0
    link_time = 0.0
    for job, job_fractions in zip(jobs, fractions, strict=True):
        cost = costs.get(job.arm.name, SplitCost())
        for name, fraction in job_fractions.items():
            loads[name] += fraction * (estimate_work(job) + cost.cpu)
        longest = max(longest, _estimate_time_alone(job) + cost.cpu / job.arm.nodes)
        link_time += cost.link
    busiest = max(loads[name] / speed for name, speed in speeds.items() if speed)
    return hypot(max(longest / slowest_core, busiest), link_time)  # Sending and training partly overlap.
