"""Check before a run that its hosts have enough memory, disk space, file descriptors and ports."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from decimal import ROUND_FLOOR, Context
from ipaddress import ip_address
from itertools import chain, product
from math import floor
from pathlib import Path
from typing import Any, TypeAlias

from decentral.errors import ConfigError, PreflightError
from decentral.files.atomic_write import make_write_error
from decentral.host.facts import try_writing
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.hosts.limits import OTHER_OPEN_FILES, limit_facts
from decentral.launch.hosts.memory import (
    GROWING_QUEUES,
    MemoryEstimate,
    count_fitting_jobs,
    estimate_memory,
    format_bytes,
)
from decentral.launch.hosts.software import find_version_mismatches
from decentral.launch.placement.assignment import Placement, place_by_facts
from decentral.launch.run_folder.disk_space import (
    estimate_disk_bytes,
)
from decentral.shell import quote_argument
from decentral.system import CAN_FORK_AFTER_TORCH, collect_local_facts

Facts: TypeAlias = Mapping[str, Any]
"""What is known about one host. A check is skipped if its key is absent."""

REPORT_BYTES = 10 << 20
DESCRIPTORS_PER_NODE = 3
_MAX_NAMED_ARMS = 10


def estimate_host_memory(
    job: JobSpec, placement: Placement, host: str, *, inline: bool = False, free_bytes: int | None = None
) -> MemoryEstimate:
    """Estimate the memory of the processes of ``job`` that ``placement`` puts on ``host``.

    The host starts only as many trainers as fit into ``free_bytes``.
    """
    estimate = estimate_memory(
        job,
        len(placement.nodes_on(host)),
        inline=inline,
        cores=placement.cores[host] or 1,
        is_split=True,
        has_observer="observer" in placement.helpers_on(host),
        spawned=False,
    )
    return estimate.fit_trainers(free_bytes)


def estimate_local_memory(
    job: JobSpec, facts: Facts, *, inline: bool, spawned: bool = not CAN_FORK_AFTER_TORCH
) -> MemoryEstimate:
    """Estimate the memory of the whole ``job`` on this machine, which has these ``facts``."""
    estimate = estimate_memory(
        job, job.arm.nodes, inline=inline, cores=facts.get("cores", 1), spawned=spawned
    )
    return estimate.fit_trainers(facts.get("memory_available"))


def count_local_jobs(
    jobs: Iterable[JobSpec], facts: Facts, *, inline: bool, spawned: bool = not CAN_FORK_AFTER_TORCH
) -> int:
    """Return how many of ``jobs`` fit at once into the memory of this machine, which has these ``facts``."""
    estimates = (
        estimate_local_memory(job, facts, inline=inline, spawned=spawned)
        for job in {job.arm.name: job for job in jobs}.values()
    )
    return count_fitting_jobs(estimates, facts["memory_available"])


def count_split_jobs(jobs: Iterable[JobSpec], hosts: Hosts, facts: Mapping[str, Facts]) -> int:
    """Return for how many of ``jobs`` at once the memory and the ports suffice, if each job is split."""
    parts: dict[str, dict[Hashable, tuple[JobSpec, Placement]]] = {}
    for job, turn in product({job.arm.name: job for job in jobs}.values(), range(len(hosts.hosts))):
        placement = place_by_facts(job, hosts, facts, turn)
        for name in set(placement.host_of.values()):
            size = job, len(placement.nodes_on(name)), placement.helpers_on(name)
            parts.setdefault(name, {})[size] = job, placement
    counts = [
        _count_parts(host, parts[host.name].values(), facts[host.name])
        for host in hosts.hosts
        if host.name in parts
    ]
    return min(counts, default=1)


def _count_parts(host: Host, parts: Collection[tuple[JobSpec, Placement]], facts: Facts) -> int:
    """Return how many of the largest of these ``parts`` of split jobs fit on ``host`` at once."""
    free_bytes = facts["memory_available"]
    estimates = (
        estimate_host_memory(job, placement, host.name, free_bytes=free_bytes) for job, placement in parts
    )
    count = count_fitting_jobs(estimates, free_bytes)
    ports = max(placement.count_tcp_ports(host.name) for _, placement in parts)
    if host.port_range is not None and ports:
        count = min(count, _count_free_ports(host.port_range, facts) // ports)
    return max(1, count)


def _count_free_ports(port_range: tuple[int, int], facts: Facts) -> int:
    first, last = port_range
    free: int | None = facts.get("ports_free")
    return last - first + 1 if free is None else free


def describe_memory_shortage(job: JobSpec, facts: Facts, *, inline: bool) -> str:
    """Say that a machine with these ``facts`` lacks the memory for the whole ``job``, and what would fit."""
    free = facts["memory_available"]
    nodes = job.arm.nodes

    def estimate(count: int, *, inline: bool = inline) -> MemoryEstimate:
        return estimate_memory(job, count, inline=inline, cores=facts.get("cores", 1)).fit_trainers(free)

    needed = estimate(nodes)
    remedies = [*_advise_shorter_job(job, needed, free)]
    fitting_nodes = bisect_left(range(1, nodes), free, key=lambda count: estimate(count).total)
    if fitting_nodes > 1:
        remedies.append(f"at most {fitting_nodes} nodes")
    if not inline and job.arm.run.clock == "virtual" and (size := estimate(nodes, inline=True).total) <= free:
        remedies.append(f"--executor inline ({format_bytes(size)})")
    savings = {
        "checkpoints": "no checkpoint.every or checkpoint.every_s",
        "optimizer state": "SGD without momentum",
        "activations": "a smaller train.batch and evaluate.batch",
    }
    remedies += [text for part, text in savings.items() if needed.total - needed.parts[part] <= free]
    remedies.append("a smaller model")
    return (
        f"{_state_need(job, nodes, needed, facts)}; use {', or '.join(remedies)}, or more memory with --hosts"
    )


def _advise_shorter_job(job: JobSpec, needed: MemoryEstimate, free_bytes: int) -> Iterator[str]:
    """Yield the limits with which ``job`` ends before its growing send queues exceed the memory, if any."""
    growing_bytes = needed.parts[GROWING_QUEUES]
    room_bytes = free_bytes - (needed.total - growing_bytes)
    if not 0 < room_bytes < growing_bytes:
        return
    fraction = room_bytes / growing_bytes
    run = job.arm.run
    limits = []
    if run.max_rounds is not None:
        limits.append(f"run.max_rounds = {max(1, floor(run.max_rounds * fraction))}")
    if run.time_limit_s is not None:
        limit_s = Context(prec=2, rounding=ROUND_FLOOR).create_decimal(run.time_limit_s * fraction)
        limits.append(f"run.time_limit_s = {limit_s:f}")
    yield f"{' and '.join(limits)}, because the send queues grow until the job ends"


def advise_other_arms(jobs: Iterable[JobSpec], facts: Facts, *, inline: bool) -> str:
    """Return a clause that says how to run the arms that fit on this machine, or "" if all or none do."""
    arms = {job.arm.name: job for job in jobs}
    free_bytes = facts["memory_available"]
    fitting = [
        name
        for name, job in arms.items()
        if not estimate_local_memory(job, facts, inline=inline).clearly_exceeds(free_bytes)
    ]
    return _advise_selection(fitting, len(arms))


def _advise_selection(fitting: Sequence[str], arm_count: int) -> str:
    if len(fitting) in (0, arm_count):
        return ""
    options = [f"--arm {quote_argument(name)}" for name in fitting[:_MAX_NAMED_ARMS]]
    more = " and so on" if len(fitting) > _MAX_NAMED_ARMS else ""
    return f"; to run only the arms that fit, add {' '.join(options)}{more}"


def _state_need(job: JobSpec, nodes: int, needed: MemoryEstimate, facts: Facts) -> str:
    need = f'{nodes} nodes of arm "{job.arm.name}" need about {format_bytes(needed.total)} of memory'
    free = format_bytes(facts["memory_available"])
    if facts.get("memory_is_limited"):
        return f"{need}, but --memory or the hosts file allows only {free}"
    return f"{need}, but only {free} are free"


def check_local_resources(
    jobs: Sequence[JobSpec],
    out: Path,
    *,
    inline: bool = False,
    on_hosts: bool = False,
    facts: Facts | None = None,
) -> None:
    """Raise ``PreflightError`` if this machine lacks disk space, memory or file descriptors.

    Args:
        jobs: the jobs of the run.
        out: the output folder, which must be writable.
        inline: whether all nodes run in one process.
        on_hosts: whether the user has given a list of hosts to run on. If so, only the disk space is checked
            here, and ``check_facts`` checks the other resources of each host.
        facts: the facts of this machine with the user's limits. By default, there are no limits.
    """
    check_writable(out)
    local_facts = facts or collect_local_facts(out)
    if not on_hosts:
        for job in {job.arm.name: job for job in jobs}.values():
            for problem in _check_whole_job(job, local_facts, inline=inline):
                raise PreflightError(problem + advise_other_arms(jobs, local_facts, inline=inline))
    needed = REPORT_BYTES + sum(estimate_disk_bytes(job, job.arm.nodes) for job in jobs)
    if (free := local_facts["disk_free"]) < needed:
        raise PreflightError(
            f"{out} has {free >> 20} MiB free, but this run writes about {needed >> 20} MiB; free space, "
            "set run.save_models = false, or choose another folder with --out"
        )


def check_inline_jobs(jobs: Iterable[JobSpec], facts: Facts) -> list[str]:
    """Return one message for each resource that a machine with these ``facts`` lacks for inline ``jobs``."""
    problems = (_check_whole_job(job, facts, inline=True) for job in jobs)
    return list(dict.fromkeys(chain(*problems)))


def _check_whole_job(job: JobSpec, facts: Facts, *, inline: bool) -> Iterator[str]:
    """Yield an error message if a machine lacks the memory or file descriptors for all nodes of ``job``."""
    needed = estimate_local_memory(job, facts, inline=inline)
    if needed.clearly_exceeds(facts.get("memory_available", needed.total)):
        yield describe_memory_shortage(job, facts, inline=inline)
    yield from _check_descriptors(job, facts, inline=inline)


def _check_descriptors(job: JobSpec, host_facts: Facts, *, inline: bool) -> Iterator[str]:
    """Yield an error message if a host allows too few file descriptors for ``job``."""
    # An inline job closes its logs if necessary.
    per_node = 0 if inline else DESCRIPTORS_PER_NODE
    needed = OTHER_OPEN_FILES + job.arm.nodes * per_node
    if 0 <= (allowed := host_facts.get("nofile_hard", -1)) < needed:
        yield (
            f"{job.arm.nodes} nodes need {needed} file descriptors per process, but the host allows "
            f"{allowed}; raise the hard limit (ulimit -Hn) or use fewer nodes"
        )


def check_facts(jobs: Iterable[JobSpec], hosts: Hosts, facts: Mapping[str, Facts]) -> list[str]:
    """Return one message for each problem that keeps ``jobs`` from running on ``hosts``.

    ``facts`` describes each host's resources, software and free ports (see ``collect_facts`` and
    ``describe_listening``).

    Raises:
        ConfigError: the hosts file assigns nodes or network regions to hosts in a way that does not fit an
            arm.
    """
    # Check every job, because the seed determines the nodes' regions, and how many rounds the fastest node
    # can complete.
    problems = {job: check_job_on_hosts(job, hosts, facts) for job in jobs}
    refused = {job.arm.name for job in problems if problems[job]}
    fitting = [*dict.fromkeys(job.arm.name for job in problems if job.arm.name not in refused)]
    advice = _advise_selection(fitting, len(fitting) + len(refused))
    return [problem + advice for problem in dict.fromkeys(chain(*problems.values()))]


def check_job_on_hosts(
    job: JobSpec, hosts: Hosts, facts: Mapping[str, Facts], *, inline: bool = False
) -> list[str]:
    """Return one error message for each problem that keeps ``job`` from running on ``hosts``.

    ``facts`` describes each host's resources, software and free ports.
    """
    placement = place_by_facts(job, hosts, facts)
    problems = [
        f"host {host.name}: {text}"
        for host in hosts.hosts
        if placement.workers_on(host.name)
        for text in _check_host(host, job, placement, facts.get(host.name, {}), inline=inline)
    ]
    versions = {
        name: host_facts["versions"] for name, host_facts in facts.items() if "versions" in host_facts
    }
    return [*problems, *find_version_mismatches(versions), *_check_addresses(facts)]


def find_obstacle_to_subset(job: JobSpec, hosts: Hosts, facts: Mapping[str, Facts]) -> str | None:
    """Return why ``job`` cannot be split over only those of the ``hosts`` that have ``facts``, or None."""
    if not facts:
        return "all hosts are lost"
    for host in hosts.hosts:
        if host.name not in facts and host.has_assigned_nodes:
            return f"{hosts.source} assigns nodes to the lost host {host.name}"
    try:
        problems = check_job_on_hosts(job, hosts.select(facts), facts)
    except ConfigError as error:
        problems = list(error.problems)
    return f"the remaining hosts cannot run all nodes ({problems[0]})" if problems else None


def _check_host(
    host: Host, job: JobSpec, placement: Placement, host_facts: Facts, *, inline: bool
) -> Iterator[str]:
    """Yield a message for each resource that ``host`` lacks for its share of ``job``."""
    nodes, sockets = len(placement.nodes_on(host.name)), placement.count_tcp_ports(host.name)
    host_facts = limit_facts(host_facts, host.cores, host.memory_bytes)
    free_bytes = host_facts.get("memory_available")
    memory = estimate_host_memory(job, placement, host.name, inline=inline, free_bytes=free_bytes)
    if free_bytes is not None and memory.clearly_exceeds(free_bytes):
        remedies = [*_advise_shorter_job(job, memory, free_bytes)]
        remedies.append("more hosts, a lower share for this host, fewer nodes or a smaller model")
        yield f"{_state_need(job, nodes, memory, host_facts)}; use {', or '.join(remedies)}"
    yield from _check_descriptors(job, host_facts, inline=inline)
    needed = estimate_disk_bytes(job, nodes)
    # A local host writes into the run folder, whose free space is checked separately.
    if (free := host_facts.get("disk_free", needed)) < needed and not host.local:
        yield (
            f'{nodes} nodes of arm "{job.arm.name}" need about {needed >> 20} MiB of disk space, but '
            f"only {free >> 20} MiB are free; free space, or set folder for this host"
        )
    if host.port_range is None:
        return
    free = _count_free_ports(host.port_range, host_facts)
    taken = host_facts.get("ports_taken")
    # With the detected core counts, a host may get more workers than the hosts file alone suggested.
    if free < sockets:
        in_use = f" (in use: {', '.join(map(str, taken))}, ...)" if taken else ""
        yield (
            f"{sockets} processes need one port each, but only {free} of ports = {host.ports} are "
            f"free{in_use}; set a larger range"
        )


def check_writable(out: Path) -> None:
    """Create the folder ``out``, and raise ``PreflightError`` if it is not writable or is full."""
    try:
        out.mkdir(parents=True, exist_ok=True)
        try_writing(out)
    except OSError as error:
        raise make_write_error(out, error) from error


def _check_addresses(facts: Mapping[str, Facts]) -> list[str]:
    """Return a message for each host that would listen on a loopback address that others cannot reach."""
    addresses = {
        name: ip_address(host_facts["address"])
        for name, host_facts in facts.items()
        if host_facts.get("address")
    }
    if all(address.is_loopback for address in addresses.values()):
        return []  # all hosts are the same machine
    return [
        (
            f"host {name}: its data sockets would listen on {address}, which other hosts cannot reach; set "
            "bind for this host to an address that they can reach"
        )
        for name, address in addresses.items()
        if address.is_loopback
    ]
