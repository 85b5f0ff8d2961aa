"""Refuse a comparison in which the fast nodes of an asynchronous arm would idle after ``run.max_rounds``."""

from __future__ import annotations

from collections.abc import Sequence
from decimal import ROUND_CEILING, Context

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.compose import SharedCache, count_local_steps
from decentral.launch.plan.estimates.durations import estimate_round_s
from decentral.launch.plan.processors import has_emulated_processors

MAX_SPREAD = 1.5
"""The largest factor by which the compute times of an asynchronous arm's nodes may differ."""
_TOLERANCE = 1e-6


def check_idle_nodes(experiment: Experiment, jobs: Sequence[JobSpec]) -> None:
    """Raise ConfigError if several arms are compared, and one has unequal nodes that no time limit ends."""
    if len({(experiment.find_base_name(arm), arm.algorithm.name) for arm in experiment.arms}) < 2:
        return
    cache = SharedCache()
    for job in filter(_ends_node_by_node, jobs):
        times_s = _sum_compute_times_s(job, cache)
        spread = max(times_s) / min(times_s)
        if spread > MAX_SPREAD + _TOLERANCE:
            problem = (
                f"the compute times of the nodes in arm {format_toml_value(job.arm.name)} differ by a factor "
                f"of {spread:.3g}, so its fast nodes would finish early and then idle"
            )
            advice = _advise(jobs, cache)
            raise ConfigError(format_problem("run.max_rounds", job.arm.run.max_rounds, problem, advice))


def _ends_node_by_node(job: JobSpec) -> bool:
    """Return whether each node of ``job`` ends after its own rounds, although others need its models."""
    arm, world = job.arm, job.world
    is_exempt = world.synchronous or world.ends_with_server or arm.algorithm.name == "alone"
    if is_exempt or job.training.untrained:
        return False
    return arm.run.time_limit_s is None and has_emulated_processors(arm)


def _sum_compute_times_s(job: JobSpec, cache: SharedCache) -> list[float]:
    """Return how long each node computes in all its rounds. A round that will be measured counts as 1 s."""
    world = job.world.with_compute_times(
        count_local_steps(job, cache), job.world.compute.nominal_ns or NS_PER_S
    )
    times_s = []
    for node in range(world.nodes):
        total_ns = (job.arm.run.max_rounds or 0) * world.compute.nominal_duration_ns(node)
        pace = None if world.timeline is None else world.timeline.compute_schedule(node)
        if pace is not None and (end_ns := pace.duration_ns(0, total_ns)) < INFINITE_NS:
            total_ns = end_ns - pace.away_ns(0, end_ns)
        times_s.append(total_ns / NS_PER_S)
    return times_s


def _advise(jobs: Sequence[JobSpec], cache: SharedCache) -> str:
    """Return the advice, with the time in which the slowest of the ``jobs`` finishes its rounds."""
    if not all(job.world.compute.nominal_ns for job in jobs):
        return (
            "to compare the arms in equal time, replace this key with run.time_limit_s; to compare them "
            "after equal rounds, keep it and add a run.time_limit_s that no job reaches"
        )
    longest = max(jobs, key=lambda job: max(_sum_compute_times_s(job, cache)))
    ends_s = [
        (job.arm.run.max_rounds or 0) * estimate_round_s(job) for job in jobs if job.seed == longest.seed
    ]
    end_s = max(*ends_s, *_sum_compute_times_s(longest, cache))
    limit_s = Context(prec=3, rounding=ROUND_CEILING).create_decimal(f"{end_s:.9g}")
    return (
        f"to compare the arms in equal time, replace this key with run.time_limit_s = {limit_s:f}; to "
        f"compare them after equal rounds, keep it and add run.time_limit_s = {(10 * limit_s).normalize():f}"
    )
