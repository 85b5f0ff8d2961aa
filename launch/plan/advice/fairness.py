"""Warn before a run if the arms that it will rank together have unequal conditions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from decentral import NS_PER_S
from decentral.files.run_records import ResolvedRecord
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.compose import SharedCache, count_local_steps, count_samples
from decentral.launch.plan.study import Study
from decentral.notes import find_topic
from decentral.results.reading.arm_conditions import (
    TUNING,
    Conditions,
    explain_advantages,
    find_other_differences,
)
from decentral.results.reading.scenarios import tunes_concurrency


def describe_unequal_jobs(jobs: Sequence[JobSpec], experiment: Experiment | None = None) -> list[str]:
    """Return a warning, with advice, for each difference between the arms that is known before the run.

    If ``experiment`` has a sweep, only the jobs of the same scenario are compared.
    """
    ranked = [job for job in jobs if not job.world.centralized] or jobs
    seed = min((job.seed for job in ranked), default=None)
    compared = [job for job in ranked if job.seed == seed and not job.training.untrained]
    if len(compared) < 2:
        return []
    cache = SharedCache()
    resolved: ResolvedRecord = {} if experiment is None else experiment.resolved()
    is_tuned = tunes_concurrency(resolved)
    variants = resolved.get("variants", {})
    arms = [
        replace(
            _read_conditions(job, cache, tunes_concurrency=is_tuned), variant=variants.get(job.arm.name, {})
        )
        for job in compared
    ]
    differences = explain_advantages(arms, resolved) + find_other_differences(arms, resolved)
    return [each.describe() for each in differences]


def describe_fixed_settings(study: Study) -> list[str]:
    """Return a warning if the tuning of ``study`` varies a setting that the user has fixed in a rival."""
    final = study.with_best_variants({})
    warnings = describe_unequal_jobs(final.jobs, final.experiment)
    return [warning for warning in warnings if find_topic(warning) == f"differ in {TUNING}"]


def _read_conditions(job: JobSpec, cache: SharedCache, *, tunes_concurrency: bool) -> Conditions:
    world = job.world.with_compute_times(count_local_steps(job, cache), job.world.compute.nominal_ns)
    compute_s = [world.compute.nominal_duration_ns(node) / NS_PER_S for node in range(world.nodes)]
    sample_counts = count_samples(job, cache) if job.arm.train.full_epochs else []
    limits = job.arm.run
    duration_s = None if limits.max_rounds or limits.stop_at_target else limits.time_limit_s
    settings = job.arm.model_dump(mode="json")
    return Conditions(settings, compute_s, sample_counts, duration_s, tunes_concurrency)
