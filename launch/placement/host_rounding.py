"""The decisions about placement that depend on whether the hosts round differently.

A job's host may depend on the other jobs only if all hosts round alike, because it would otherwise change the
job's results.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol, TypeAlias

from decentral.errors import parse_ranges
from decentral.files.run_records import read_manifest
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.hosts import Hosts
from decentral.launch.hosts.memory import may_use_gpu
from decentral.launch.placement.assignment import plan_turns
from decentral.launch.placement.placement_plan import StoredPlacement
from decentral.launch.placement.spread import Spread
from decentral.launch.run_folder.folder import TUNING

_Facts: TypeAlias = Mapping[str, Mapping[str, Any]]
_Placements: TypeAlias = Mapping[tuple[str, int], StoredPlacement]

_MAX_TRIED_TASKS = 4
"""If a run has more tasks than this, its start does not wait until every host has loaded them all."""


class RoundingTrial(Protocol):
    def check_same_rounding(self, job: JobSpec, names: Sequence[str]) -> bool:
        """Return whether a short trial of ``job`` gives bit-identical results on the hosts ``names``."""


def plan_safe_turns(
    jobs: Sequence[JobSpec], hosts: Hosts, facts: _Facts, trial: RoundingTrial
) -> dict[tuple[str, int], int]:
    """Return the result of ``plan_turns``, unless the results of a job would then depend on other jobs."""
    names = [host.name for host in hosts.hosts if facts.get(host.name, {}).get("node_share") != 0]
    if len(jobs) == 1 or len(names) == 1 or not _check_same_rounding(jobs, names, trial):
        return {}
    return plan_turns(jobs)


def _check_same_rounding(jobs: Sequence[JobSpec], names: Sequence[str], trial: RoundingTrial) -> bool:
    """Return whether the hosts ``names`` are known to compute bit-identical results for ``jobs``."""
    tasks = {job.training.task_key: job for job in jobs if not job.training.untrained}
    if len(tasks) > _MAX_TRIED_TASKS or any(may_use_gpu(job) or job.depends_on_machine_speed for job in jobs):
        return False
    return all(trial.check_same_rounding(job, names) for job in tasks.values())


def find_needed_placements(
    original: Path, jobs: Sequence[JobSpec], hosts: Hosts, facts: _Facts, trial: RoundingTrial
) -> _Placements:
    """Return where ``jobs`` ran in the run ``original``, if that may matter and is possible on ``hosts``."""
    names = [host.name for host in hosts.hosts]
    if len(names) == 1 or any(host.has_assigned_nodes for host in hosts.hosts):
        return {}
    keys = {(job.arm.name, job.seed) for job in jobs}
    stored = {
        key: placement
        for key, placement in _read_placements(original).items()
        if key in keys and placement.nodes.keys() <= set(names)
    }
    has_one_processor = len({facts[name].get("cpu") for name in names}) == 1
    if stored and has_one_processor and _check_same_rounding(jobs, names, trial):
        return {}
    return stored


def _read_placements(run: Path) -> _Placements:
    """Return where the finished jobs of the run folder ``run`` and of its tuning ran, by arm and seed."""
    placements = {}
    for folder in (run / TUNING, run):
        for entry in read_manifest(folder).get("jobs", ()):
            if entry["state"] == "done" and (placement := entry.get("placement")):
                nodes = {name: parse_ranges(ranges) for name, ranges in placement.items()}
                placements[entry["arm"], entry["seed"]] = StoredPlacement(nodes, entry.get("helper_host"))
    return placements


def find_stored_spread(stored: _Placements) -> Spread:
    """Return the value of ``--spread`` that allows the ``stored`` placements."""
    return "nodes" if any(len(placement.nodes) > 1 for placement in stored.values()) else "runs"
