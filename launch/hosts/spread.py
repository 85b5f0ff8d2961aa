"""Decide whether each job runs entirely on one host, or has its nodes spread over all hosts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Literal, TypeAlias

from decentral.errors import ConfigError, format_problem
from decentral.launch.experiment.run import JobSpec
from decentral.launch.hosts.balance import (
    count_usable_cores,
    estimate_split_time,
    estimate_whole_time,
    estimate_work,
)
from decentral.launch.hosts.hosts import Hosts
from decentral.launch.hosts.memory import may_use_gpu
from decentral.launch.hosts.placement import estimate_speeds, place_job
from decentral.launch.hosts.requirements import check_facts, check_job_on_hosts, estimate_host_memory

Spread: TypeAlias = Literal["auto", "runs", "nodes"]
MIN_SPEEDUP = 1.05
"""By default, jobs that could stay on single hosts are split only if that promises at least this speedup."""


def find_eligible_hosts(
    jobs: Sequence[JobSpec],
    hosts: Hosts,
    facts: Mapping[str, Mapping[str, Any]],
    spread: Spread,
    *,
    inline: bool,
) -> list[str]:
    """Decide whether each job runs on a single host, and return the names of the hosts that get such jobs.

    An empty list means that the nodes of every job are split over all hosts instead.

    With ``spread="auto"``, each job runs on a single host if most hosts have the resources for any one job,
    and splitting is not expected to be faster. No messages travel between hosts then, and a failed host
    affects only its own jobs.

    Args:
        jobs: all jobs of the run.
        hosts: the hosts that the user has given.
        facts: the resources of each host, as far as they are known (see ``check_job_on_hosts``).
        spread: the value of the option ``--spread``.
        inline: whether all nodes of a job run in one process, so that a job cannot be split.

    Raises:
        ConfigError: each job has to run on a single host but cannot, or ``--spread nodes`` is combined with
            ``inline``.
    """
    if spread == "nodes":
        if inline:
            raise ConfigError(
                format_problem(
                    "--spread", spread, "--executor inline runs all nodes in one process", "remove one"
                )
            )
        return []
    eligible = [host.name for host in hosts.hosts if host.share]
    host_count = len(eligible)
    reason = ""
    if any(job.depends_on_machine_speed for job in jobs):
        reason = "a real-time job needs all cores to keep pace"
    elif any(host.nodes is not None or host.regions is not None for host in hosts.hosts):
        reason = f"{hosts.source} assigns nodes to hosts"
    else:
        # The jobs of an arm need the same resources, except for disk space, which grows with the rounds. So
        # it is enough to check the longest job of each arm.
        longest = {job.arm.name: job for job in sorted(jobs, key=attrgetter("round_bound"))}
        problems = {
            name: _find_host_problems(longest.values(), hosts.only(name), facts, inline=inline)
            for name in eligible
        }
        eligible = [name for name in eligible if not problems[name]]
        reason = "" if eligible else next(iter(problems.values()))[0]
        # A host that may run out of memory gets whole jobs only if there is no other way.
        roomy = [
            name
            for name in eligible
            if _has_memory(longest.values(), hosts, name, facts.get(name, {}), inline=inline)
        ]
        if roomy or (spread == "auto" and not inline):
            eligible = roomy
    if spread == "runs" or inline:
        if reason:
            option = ("--executor", "inline") if inline else ("--spread", "runs")
            raise ConfigError(
                format_problem(*option, f"no single host can run a whole job: {reason}", "remove it")
            )
        return eligible
    if reason or not 2 * len(eligible) > host_count > 1:
        return []
    return [] if _prefers_split(jobs, hosts, facts, eligible) else eligible


def _prefers_split(
    jobs: Sequence[JobSpec],
    hosts: Hosts,
    facts: Mapping[str, Mapping[str, Any]],
    eligible: Sequence[str],
) -> bool:
    """Return whether to split ``jobs`` over all hosts, although they fit on the ``eligible`` ones."""
    speeds = estimate_speeds(max(jobs, key=estimate_work), hosts, facts)
    whole_speeds = {name: speeds[name] for name in eligible}
    if len(jobs) < sum(speed > 0 for speed in speeds.values()):
        # Some hosts would stay idle. That is acceptable only if the others have a core per node.
        cores = min(whole_speeds.values())
        if len(jobs) == 1 or any(may_use_gpu(job) or count_usable_cores(job) > cores for job in jobs):
            return True
    if estimate_whole_time(jobs, whole_speeds) <= MIN_SPEEDUP * estimate_split_time(jobs, speeds):
        return False
    if any(job.training.needs_gpu for job in jobs) and any(each.get("gpus") == 0 for each in facts.values()):
        return False  # Whole jobs can avoid the hosts without a GPU.
    return not check_facts({job.arm.name: job for job in jobs}.values(), hosts, facts)


def _has_memory(
    jobs: Iterable[JobSpec], hosts: Hosts, name: str, facts: Mapping[str, Any], *, inline: bool
) -> bool:
    """Return whether the estimated memory of each whole job is free on the host ``name``."""
    for job in jobs:
        placement = place_job(job, hosts.only(name), {name: facts.get("cores", 1)})
        needed = estimate_host_memory(job, placement, name, inline=inline).total
        if needed > facts.get("memory_available", needed):
            return False
    return True


def _find_host_problems(
    jobs: Iterable[JobSpec], hosts: Hosts, facts: Mapping[str, Mapping[str, Any]], *, inline: bool
) -> list[str]:
    host_facts = {host.name: facts[host.name] for host in hosts.hosts if host.name in facts}
    return [problem for job in jobs for problem in check_job_on_hosts(job, hosts, host_facts, inline=inline)]


def describe_spread(job_count: int, whole_job_hosts: Sequence[str]) -> str:
    """Return a sentence for the user that says how the jobs are distributed over several hosts.

    Args:
        job_count: the number of jobs.
        whole_job_hosts: the hosts that run whole jobs. It is empty if every job is split over the hosts.
    """
    if whole_job_hosts:
        return (
            f"each of the {job_count} jobs runs entirely on one of {len(whole_job_hosts)} hosts (--spread "
            "nodes splits jobs across hosts)"
        )
    return "the nodes of each job are spread over the hosts"
