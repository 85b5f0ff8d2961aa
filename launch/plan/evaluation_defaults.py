"""Choose which nodes count and how often they are evaluated, if the experiment leaves that open."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf
from statistics import fmean

from decentral import NS_PER_S
from decentral.errors import ConfigError
from decentral.launch.experiment.job_spec import JobSpec, TrainingSpec
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.plan.checks.size_checks import check_nodes
from decentral.launch.plan.compose import (
    SharedCache,
    build_network,
    build_preset,
    build_timeline,
    count_round_samples,
)
from decentral.launch.trainers.sample_selection import partition_samples, select_evaluation_samples
from decentral.network.formats.timeline_files import read_timeline_file
from decentral.seeding import Seeds
from decentral.training.interfaces import LoadedTask

EVALUATIONS_PER_JOB = 20
"""The number of evaluations per job that locate the time to a target well enough to compare arms."""
MAX_EVALUATED_PER_TRAINED = 10
"""Without a target, these evaluations may use this many samples for each sample that a node trains on."""


def choose_counted_nodes(experiment: Experiment) -> Experiment:
    """Return a user's ``experiment`` with all nodes counting in each arm in which few may be present.

    Otherwise, the first few devices that come online could meet the target alone.
    """
    cache, seeds = SharedCache(), Seeds(experiment.seeds[0])

    def choose(arm: Arm) -> Arm:
        if arm.evaluate.nodes is not None:
            return arm
        if not _has_availability_trace(arm, cache) and not _starts_with_few_nodes(arm, seeds, cache):
            return arm
        return arm.model_copy(update={"evaluate": arm.evaluate.model_copy(update={"nodes": "all"})})

    return experiment.model_copy(update={"arms": tuple(map(choose, experiment.arms))})


def _starts_with_few_nodes(arm: Arm, seeds: Seeds, cache: SharedCache) -> bool:
    """Return whether at most half of the arm's nodes are online when a job starts."""
    if not arm.timeline and arm.mobility is None and "path" not in arm.network.settings:
        return False
    with suppress(ConfigError):  # The caller reports the problems of each arm.
        check_nodes(arm)
        preset = build_preset(arm, cache)
        timeline = build_timeline(arm, preset, build_network(preset, arm.nodes, seeds), seeds, cache)
        if timeline is not None:
            late = sum(0 in timeline.list_away_times_s(node) for node in range(arm.nodes))
            return 2 * late >= arm.nodes
    return False


def _has_availability_trace(arm: Arm, cache: SharedCache) -> bool:
    paths = [period.path for period in arm.timeline if period.path is not None]
    with suppress(ConfigError):  # The caller reports the problems of each arm.
        files = [cache(partial(read_timeline_file, path), "timeline", path) for path in paths]
        return any(isinstance(file, Mapping) for file in files)  # Only ``DeviceTraces`` are mappings.
    return False


def align_evaluations(jobs: list[JobSpec], target: float | None, cache: SharedCache) -> list[JobSpec]:
    """Return ``jobs`` changed so that they all evaluate their models at the same interval of emulated time.

    Otherwise, an arm that is evaluated more often would seem to reach the ``target`` sooner. The shortest
    interval of any arm is used. Jobs that set ``run.test_every_s`` keep their interval, as stored jobs do.
    A short job is evaluated more often than by default if there is a ``target``, or if that costs little.

    An arm's interval is a multiple of its compute time per round. If all jobs measure that time only when
    they run, no interval is known yet, and ``jobs`` is returned unchanged.
    """
    adjustable = {job for job in jobs if job.arm.run.clock == "virtual" and job.arm.run.test_every_s is None}
    timed = [
        job for job in jobs if job in adjustable and job.seed == jobs[0].seed and job.world.compute.nominal_ns
    ]
    if not timed:
        return jobs
    interval_ns = min(job.arm.run.test_after * job.world.compute.nominal_ns for job in timed)
    short_ns = min(_count_rounds_between_evaluations(job) * job.world.compute.nominal_ns for job in timed)
    if short_ns < interval_ns and (
        target is not None or all(_is_cheap(job, short_ns, cache) for job in timed)
    ):
        interval_ns = short_ns
    interval_s = interval_ns / NS_PER_S
    return [job.with_run_settings(test_every_s=interval_s) if job in adjustable else job for job in jobs]


def _count_rounds_between_evaluations(job: JobSpec) -> int:
    """Return ``run.test_after``, or fewer rounds if that is the default and the job is short."""
    run = job.arm.run
    if "test_after" in run.model_fields_set:
        return run.test_after
    rounds = run.max_rounds or inf
    if run.time_limit_s is not None:
        rounds = min(rounds, round(run.time_limit_s * NS_PER_S) // job.world.compute.nominal_ns)
    return max(1, min(int(rounds) // EVALUATIONS_PER_JOB, run.test_after))


def _is_cheap(job: JobSpec, interval_ns: int, cache: SharedCache) -> bool:
    """Return whether evaluations at this interval need few samples, compared with the job's training."""
    training = job.training
    if training.untrained:
        return False
    rounds = interval_ns / job.world.compute.nominal_ns
    allowed = MAX_EVALUATED_PER_TRAINED * rounds * count_round_samples(job.arm, job.seed, cache)
    if (training.evaluate.samples or inf) <= allowed:
        return True
    with suppress(ConfigError):  # The checks of the data report its problems.
        return _count_evaluated_samples(training, cache) <= allowed
    return False


def _count_evaluated_samples(training: TrainingSpec, cache: SharedCache) -> float:
    """Return the mean number of samples on which a node is evaluated during a job. This reads the data."""
    loaded = cache(training.task.load, "loaded", training.task_key)
    if not isinstance(loaded, LoadedTask):  # The checks of the data report this.
        return inf
    shards = partition_samples(training, loaded) if training.evaluate.scope == "local" else [None]
    selections = [select_evaluation_samples(training, loaded, shard) for shard in shards]
    return fmean(loaded.rows(split) if indices is None else indices.size for split, indices in selections)
