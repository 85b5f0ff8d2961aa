"""Decide whether an arm may beat another. Every table, sentence and map that names a winner asks here."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

from decentral.results.analysis.compare import NO_EVALUATION, STOPPED, compare_arms
from decentral.results.analysis.learning_gains import find_arms_without_learning
from decentral.results.analysis.metrics import select_last_counters
from decentral.results.analysis.target_times import TARGET_BOUNDS
from decentral.results.reading.arm_conditions import LEARNING_RATE, Conditions, has_advantage
from decentral.results.reading.run_data import JOB, TUNING_FOLDER, Job, Run
from decentral.results.reading.scenarios import tunes_concurrency


def may_beat(run: Run, arm: str, rivals: Iterable[str], column: str) -> bool:
    """Return whether ``arm`` may be called better than each of its ``rivals`` in the result ``column``.

    An arm may not win through an advantage, or without having learned anything. Its results are not tested.
    """
    if arm in find_arms_without_learning(run):
        return False
    conditions = read_conditions(run)
    if arm not in conditions:  # The run has lost its settings, which the verdict says.
        return True
    is_final = column not in TARGET_BOUNDS
    others = (conditions[rival] for rival in rivals if rival != arm and rival in conditions)
    return not any(has_advantage(conditions[arm], other, is_final=is_final) for other in others)


@lru_cache(maxsize=2)  # a run and its tuning
def read_conditions(run: Run) -> Mapping[str, Conditions]:
    """Return the conditions of each arm that has started.

    The compute times come from one job, if possible of the lowest seed with which the most arms have started.
    """
    settings = run.settings
    started = [job for job in run.jobs if job.found and job.arm in settings]
    counts = Counter(job.seed for job in started)
    seed = max(sorted(counts), key=counts.__getitem__, default=None)
    jobs: dict[str, Job] = {}
    for job in started:
        if job.seed == seed or job.arm not in jobs:
            jobs[job.arm] = job
    durations_s = _find_durations(run) if jobs else {}
    idle_fractions = _find_idle_fractions(run) if jobs else {}
    is_tuned = any(tunes_concurrency(each.resolved) for each in run.sources or [run])
    return {
        arm: Conditions(
            settings[arm],
            run.network.headers.get((arm, job.seed), {}).get("compute_s", ()),
            job.rows,
            durations_s.get(arm),
            is_tuned,
            _read_dataset_checksum(run, job),
            idle_fractions.get(arm, 0.0),
            _read_variant(run, job),
        )
        for arm, job in jobs.items()
    }


def _read_variant(run: Run, job: Job) -> Mapping[str, Any]:
    """Return ``Conditions.variant`` for the arm of ``job``. A run without tuning fixes its learning rate."""
    if job.origin is None:
        return (run.resolved.get("variants") or {}).get(job.arm, {})
    folder, stored_name = job.origin
    source = next(source for source in run.sources if source.folder == folder)
    variant = (source.resolved.get("variants") or {}).get(stored_name, {})
    if "tuned" not in source.resolved and not (folder / TUNING_FOLDER).is_dir():
        variant = {"tuning": {"fixed": {LEARNING_RATE: f"run {folder.name} again with --tune"}}}
    return {**variant, "arm": job.arm}


def _find_durations(run: Run) -> dict[str, float]:
    """Return the mean time until the final results, for each arm that has such results."""
    table = compare_arms(run)
    table = table[~table["basis"].isin([NO_EVALUATION, STOPPED]) & table["time_s"].notna()]
    return dict(zip(table["arm"], table["time_s"], strict=True))


def _find_idle_fractions(run: Run) -> dict[str, float]:
    """Return each arm's ``Conditions.idle_fraction``. The clients of an evaluated server never count."""
    asked = {job.arm: job.asked_rounds for job in run.jobs if job.asked_rounds and not job.evaluates_server}
    nodes = select_last_counters(run)
    if not asked or nodes.empty:
        return {}
    arms = nodes["arm"].astype(str)
    job_s = nodes.groupby(JOB, observed=True)["time_s"].transform("max")
    has_finished = nodes["round"] == arms.map(asked)
    idle = (1 - nodes["time_s"] / job_s).where(has_finished, 0.0)
    return {str(arm): float(fraction) for arm, fraction in idle.groupby(arms).mean().items()}


def _read_dataset_checksum(run: Run, job: Job) -> str | None:
    """Return the checksum of the samples of a combined run's ``job``, without the part of its seed."""
    for source in run.sources:
        for entry in source.manifest["jobs"]:
            fingerprint = entry.get("data_fingerprint")
            if fingerprint and (source.folder, entry["arm"]) == job.origin:
                return fingerprint[:8]
    return None
