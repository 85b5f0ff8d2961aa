"""Choose between whole and split jobs, with the measurements that the choice needs.

Jobs stay whole unless splitting promises a clear gain. No messages travel between hosts then, and a slow or
lost host affects only its own jobs.

The estimate starts from the best case for splitting, and each measurement can only lower that hope. The
speeds of the hosts are already among their facts (``host_speeds.py``).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, Protocol, TypeAlias

from decentral.errors import PreflightError, RunFailed
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.hosts import Hosts
from decentral.launch.hosts.memory import format_bytes, may_use_gpu
from decentral.launch.placement.assignment import Placement, place_by_facts
from decentral.launch.placement.balance import (
    ASSUMED_LINK_BPS,
    SAMPLES_PER_SENT_MODEL,
    SplitCost,
    estimate_work,
)
from decentral.launch.placement.spread import (
    MIN_SPEEDUP,
    OPEN_PORTS_ADVICE,
    LinkReport,
    Spread,
    SpreadChoice,
    estimate_speedup,
    propose_spread,
)
from decentral.training.interfaces import FLOAT_BYTES

_BYTE_CPU_S = 6.6e-9
"""The CPU time to encrypt, send and receive one byte, measured on a 2 GHz Xeon."""
_MESSAGE_S = 0.0002
_ROUND_S = 0.01
"""The time that a node loses per message and per round if the timekeeper is on another host."""

TrafficEstimate: TypeAlias = Callable[[JobSpec, Placement, str], float | None]
"""Returns the emulated bytes per round that a job's nodes on the named host send to other hosts, if known."""


class Measurements(Protocol):
    """The source of the measurements of the hosts."""

    def time_sample(self, job: JobSpec, names: Sequence[str] = ()) -> Mapping[str, float]:
        """Return the seconds that a core needs for a sample of ``job``, on the hosts ``names`` or on all."""

    def test_links(self, *, required: bool) -> LinkReport:
        """Return the state of the links between the hosts. ``required`` says that jobs must be split."""


@dataclass(frozen=True)
class LocalMeasurements:
    """Measurements for commands that start no agents. All hosts are assumed to be as fast as this machine."""

    hosts: Hosts
    links: LinkReport = LinkReport((), ASSUMED_LINK_BPS)  # noqa: RUF009 - a tuple is immutable

    def time_sample(self, job: JobSpec, names: Sequence[str] = ()) -> Mapping[str, float]:
        from decentral.launch.trainers.local import load_task
        from decentral.launch.trainers.sample_time import measure_sample_s

        sample_s = measure_sample_s(job.training, load_task(job.training, {}))
        return {host.name: sample_s for host in self.hosts.hosts}

    def test_links(self, *, required: bool) -> LinkReport:
        return self.links


def choose_spread(
    jobs: Sequence[JobSpec],
    hosts: Hosts,
    facts: Mapping[str, Mapping[str, Any]],
    spread: Spread,
    measurements: Measurements,
    *,
    traffic: TrafficEstimate,
    inline: bool = False,
) -> SpreadChoice:
    """Decide whether ``jobs`` stay whole. The other arguments are those of ``propose_spread``.

    Raises:
        ConfigError: the option ``spread`` cannot be followed.
        PreflightError: the jobs must be split, but some hosts cannot connect to each other.
    """
    choice = propose_spread(jobs, hosts, facts, spread, inline=inline)
    if not choice.is_split or len(hosts.hosts) == 1:
        return choice
    if choice.eligible_hosts:
        return _check_gain(jobs, hosts, facts, choice.eligible_hosts, measurements, traffic=traffic)
    if problems := measurements.test_links(required=True).problems:
        cause = f"the jobs must be split, because {choice.reason}, but:"
        raise PreflightError("\n".join([cause, *problems, OPEN_PORTS_ADVICE]))
    return choice


def _check_gain(
    jobs: Sequence[JobSpec],
    hosts: Hosts,
    facts: Mapping[str, Mapping[str, Any]],
    eligible: Sequence[str],
    measurements: Measurements,
    *,
    traffic: TrafficEstimate,
) -> SpreadChoice:
    """Return the choice for jobs that could stay whole, and that a split would speed up in the best case."""
    longest = max(jobs, key=estimate_work)
    try:
        work_per_s = longest.world.outline.parameters / _find_fastest_sample_s(longest, facts, measurements)
    except RunFailed as error:
        return SpreadChoice(eligible, f"a trial of the training failed ({str(error).splitlines()[0]})")
    arms = {job.arm.name: job for job in jobs}
    sent = {name: _estimate_sent_bytes(job, hosts, facts, traffic) for name, job in arms.items()}

    def estimate(link_bps: float, *, with_errors: bool = True) -> float:
        costs = {name: _estimate_cost(job, sent[name], link_bps, work_per_s) for name, job in arms.items()}
        return estimate_speedup(jobs, hosts, facts, eligible, costs=costs, with_errors=with_errors)

    total_bytes = sum(sum(sent[job.arm.name]) * job.footprint.rounds for job in jobs)
    amount = f"about {format_bytes(total_bytes)}" if total_bytes else "their models"
    if estimate(inf) < MIN_SPEEDUP:
        reason = f"sending {amount} between the hosts would cost more than splitting saves"
        return SpreadChoice(eligible, reason)
    links = measurements.test_links(required=False)
    if links.problems:
        return SpreadChoice(eligible, links.problems[0])
    if estimate(links.bits_per_s) < MIN_SPEEDUP:
        reason = f"split jobs would send {amount} over links of {links.bits_per_s / 1e6:.0f} Mbit/s"
        return SpreadChoice(eligible, reason)
    reason = "whole jobs of different kinds would not end together"
    if (speedup := estimate(links.bits_per_s, with_errors=False)) >= MIN_SPEEDUP:
        reason = f"that should be {speedup:.1f} times as fast as whole jobs"
    return SpreadChoice(eligible, reason, is_split=True)


def _find_fastest_sample_s(
    job: JobSpec, facts: Mapping[str, Mapping[str, Any]], measurements: Measurements
) -> float:
    """Return the seconds that the fastest core needs for a sample. A GPU job is not timed."""
    if not can_be_timed(job):
        model_s = 8 * FLOAT_BYTES * job.world.outline.parameters / ASSUMED_LINK_BPS
        return model_s / SAMPLES_PER_SENT_MODEL
    known: list[float] = [each["sample_s"] for each in facts.values() if "sample_s" in each]
    return min(known or measurements.time_sample(job).values())


def can_be_timed(job: JobSpec) -> bool:
    """Return whether ``job`` trains, and does so on the CPU."""
    return not (may_use_gpu(job) or job.training.untrained)


def _estimate_sent_bytes(
    job: JobSpec, hosts: Hosts, facts: Mapping[str, Mapping[str, Any]], traffic: TrafficEstimate
) -> list[float]:
    """Return the bytes per round that each host sends to the others if ``job`` is split."""
    outline = job.world.outline
    placement = place_by_facts(job, hosts, facts)
    sent = []
    for name in placement.cores:
        emulated_bytes = traffic(job, placement, name)
        if emulated_bytes is None:
            models = max(1.0, job.footprint.received_models) * len(placement.nodes_on(name))
            emulated_bytes = models * outline.model_bytes
        sent.append(emulated_bytes * FLOAT_BYTES / outline.value_bytes)  # Real values are always float32.
    return sent


def _estimate_cost(
    job: JobSpec, sent_bytes: Sequence[float], link_bps: float, work_per_s: float
) -> SplitCost:
    """Return what a split costs ``job``. All nodes of a host share its link."""
    waiting_s = job.arm.nodes * (_ROUND_S + _MESSAGE_S * job.footprint.messages)
    cpu_s = waiting_s + _BYTE_CPU_S * sum(sent_bytes)
    link_s = 8 * max(sent_bytes) / link_bps
    rounds = max(1, job.footprint.rounds)
    return SplitCost(cpu_s * rounds * work_per_s, link_s * rounds * work_per_s)
