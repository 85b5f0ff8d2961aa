"""Estimate the work of jobs and the speed of hosts, so that all hosts finish at about the same time.

The estimates are rough, and only their ratios matter. They never affect the results of a job.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from decentral.launch.experiment.run import JobSpec
from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.memory import may_use_gpu

CORES_PER_GPU = 32
"""The number of cores that a GPU counts as. It matters only if some hosts of a GPU run have no GPU."""
SAMPLES_PER_SENT_MODEL = 3
"""Sending a model to another host takes as long as training on this many samples (GN-LeNet at 1 Gbit/s)."""
_SAMPLES_PER_ROUND = 10
"""Waiting for a timekeeper on another host costs this many samples per round. Each message costs one more."""
_WORK_ERROR = 0.15
"""The fraction by which one job typically takes longer than estimated. A whole job then delays its host."""


def estimate_work(job: JobSpec) -> float:
    """Return a number that is proportional to the CPU time of ``job``."""
    footprint = job.footprint
    samples = max(1.0, footprint.samples_per_round) * max(1, footprint.rounds)
    return samples * job.arm.nodes * job.world.outline.parameters


def estimate_split_overhead(job: JobSpec) -> float:
    """Return the time that ``job`` loses by sending its models between hosts, relative to its training."""
    footprint = job.footprint
    samples = SAMPLES_PER_SENT_MODEL * footprint.received_models + footprint.messages + _SAMPLES_PER_ROUND
    return samples / max(1.0, footprint.samples_per_round)


def count_usable_cores(job: JobSpec) -> int:
    """Return the most cores that the training of ``job`` can use at once."""
    models = 1 if job.world.centralized else job.arm.nodes
    return models * job.threads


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


def choose_host(job: JobSpec, speeds: Mapping[str, float], assigned: Mapping[str, Iterable[JobSpec]]) -> str:
    """Return the host in ``speeds`` that would be the first to finish ``job`` and its ``assigned`` jobs."""
    loads = {name: sum(map(estimate_work, assigned.get(name, ()))) for name in speeds}
    return _choose_by_load(estimate_work(job), speeds, loads)


def _choose_by_load(work: float, speeds: Mapping[str, float], loads: Mapping[str, float]) -> str:
    return min(speeds, key=lambda name: ((loads[name] + work) / speeds[name], -speeds[name]))


def estimate_whole_time(jobs: Sequence[JobSpec], speeds: Mapping[str, float]) -> float:
    """Estimate how long ``jobs`` take if each runs entirely on one of the hosts with these ``speeds``."""
    loads = dict.fromkeys(speeds, 0.0)
    errors = dict.fromkeys(speeds, 0.0)
    for job in sorted(jobs, key=get_start_order):
        work = estimate_work(job)
        name = _choose_by_load(work, speeds, loads)
        loads[name] += work
        errors[name] = max(errors[name], _WORK_ERROR * work)
    longest_job = max(estimate_work(job) / count_usable_cores(job) for job in jobs)
    return max(longest_job, *((loads[name] + errors[name]) / speed for name, speed in speeds.items()))


def estimate_split_time(jobs: Sequence[JobSpec], speeds: Mapping[str, float]) -> float:
    """Estimate how long ``jobs`` take if each is split over all hosts, which have these ``speeds``."""
    total = 0.0
    longest = 0.0
    for job in jobs:
        work = estimate_work(job) * (1 + estimate_split_overhead(job))
        total += work
        longest = max(longest, work / count_usable_cores(job))
    return max(longest, total / sum(speeds.values()))
