"""Point to ``train.threads`` if a long job would leave most CPU cores idle."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import prod
from statistics import fmean

from decentral.errors import format_problem, merge_arm_problems
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.placement.balance import count_usable_cores
from decentral.launch.plan.compose import SharedCache, count_local_steps
from decentral.launch.plan.estimates.durations import estimate_rounds
from decentral.notes import Note

LONG_JOB_S = 1800
"""The estimated training time on one core from which a job counts as long."""
ASSUMED_CORES = 16
"""The cores of a host whose number of cores is unknown, because the launcher has not connected to it."""
_MIN_THREAD_S = 0.005
"""The smallest part of a step that is worth a thread."""
_WEIGHT_S = 1.2e-10
"""The time for one use of one weight in training: 6 operations at 50 GFLOP/s."""
_KERNEL_USES = 100
"""The typical number of positions per sample at which a convolution uses its weights."""


def suggest_threads(jobs: Sequence[JobSpec], host_cores: Sequence[int | None], *, inline: bool) -> list[Note]:
    """Return a note for each arm whose jobs would still train for long after most cores have become idle.

    Each job may use a fraction of all cores that equals its fraction of the run's training time. An arm gets
    a note if this leaves at least two cores for each model that it trains at the same time.

    Args:
        jobs: all jobs of the run, with their footprints.
        host_cores: the number of cores of each host, or None where it is unknown.
        inline: whether each job runs in one process, which trains one model at a time.
    """
    cache = SharedCache()
    arms = {job.arm.name: job for job in jobs if _trains_with_torch_on_cpu(job)}
    job_counts = Counter(job.arm.name for job in jobs)
    work_s = {name: _estimate_work_s(job, cache) for name, job in arms.items()}
    total_s = sum(work_s[name] * job_counts[name] for name in arms)
    cores = [count or ASSUMED_CORES for count in host_cores]
    notes: dict[str, list[str]] = {f'arm "{name}"': [] for name in job_counts}
    for name, job in arms.items():
        busy_cores = 1 if inline else count_usable_cores(job)
        if job.arm.train.threads > 1 or work_s[name] / busy_cores < LONG_JOB_S:
            continue
        available = sum(cores) * work_s[name] / total_s / busy_cores
        threads = int(min(round(available, 6), max(cores), _estimate_step_s(job) / _MIN_THREAD_S))
        if threads > 1:
            problem = f"a job trains for a long time on only {busy_cores} core{'s' * (busy_cores > 1)}"
            value = "the number of cores for each model" if None in host_cores else f"about {threads}"
            advice = f"to use idle cores, set it to {value}, which changes the last digits of the results"
            notes[f'arm "{name}"'].append(format_problem("train.threads", 1, problem, advice))
    return list(map(Note, merge_arm_problems(notes)))


def _trains_with_torch_on_cpu(job: JobSpec) -> bool:
    return job.footprint.uses_torch and job.arm.train.device == "cpu" and job.arm.run.clock == "virtual"


def _estimate_work_s(job: JobSpec, cache: SharedCache) -> float:
    """Estimate the CPU time of all training steps of ``job``. The result is 0 if its rounds are unknown."""
    models = 1 if job.world.centralized else job.arm.nodes
    rounds = estimate_rounds(job) or job.round_bound
    return models * rounds * fmean(count_local_steps(job, cache)) * _estimate_step_s(job)


def _estimate_step_s(job: JobSpec) -> float:
    """Estimate the order of magnitude of a step's CPU time from the shapes of the model's tensors."""
    outline = job.world.outline
    shapes = [shape for _, shape in (*outline.shapes, *outline.personal)]
    uses = sum(prod(shape) * (_KERNEL_USES if len(shape) > 2 else 1) for shape in shapes)
    return job.footprint.batch * uses * _WEIGHT_S
