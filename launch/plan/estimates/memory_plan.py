"""Measure the sizes from which a job's memory is estimated, and describe the estimate to the user."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from math import ceil, expm1
from statistics import fmean

import numpy as np

from decentral.launch.experiment.job_spec import Footprint, JobSpec
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.traffic import (
    Sending,
    calculate_graph_traffic,
    calculate_sending,
    calculate_traffic,
    count_peers,
)
from decentral.launch.hosts.memory import (
    GROWING_QUEUES,
    estimate_gpu_bytes,
    estimate_memory,
    format_bytes,
    may_use_gpu,
)
from decentral.launch.placement.requirements import (
    Facts,
    advise_other_arms,
    count_local_jobs,
    describe_memory_shortage,
    estimate_local_memory,
)
from decentral.launch.plan.checks.data_checks import observe_trial
from decentral.launch.plan.compose import SharedCache
from decentral.launch.plan.engine_choice import Engines
from decentral.launch.plan.estimates.backlog import estimate_backlog
from decentral.launch.plan.estimates.durations import estimate_busy_fraction, estimate_rounds
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.trainers.local import load_task
from decentral.notes import Note
from decentral.tasks.synthetic import LoadedQuadratic
from decentral.training.activations import Activations
from decentral.training.engines.batched import MAX_BATCHED_MODELS
from decentral.training.engines.compiled import MAX_EXPORTED_MEMORY_BYTES
from decentral.training.interfaces import FLOAT_BYTES, LoadedTask
from decentral.training.optimization.optimizers import count_state_tensors
from decentral.training.task_operations import operations_of

_MAX_MEASURED_BYTES = 10**9
"""A larger model is not built only to measure it, because the launcher may be a small machine."""
_MIN_LISTED_FRACTION = 0.01
_MAX_LISTED = 6
"""The most estimates that a plan shows, and the most arms that it names for one estimate."""


@announce_if_slow("estimating the memory")
def measure_footprints(jobs: Sequence[JobSpec], engines: Engines) -> list[JobSpec]:
    """Return the validated ``jobs`` with their footprints, which are measured once for each arm."""
    tasks: dict[str, LoadedTask] = {}
    cache = SharedCache()
    footprints: dict[str, Footprint] = {}
    for job in _choose_one_per_arm(jobs):
        footprint = Footprint()
        if not job.training.untrained:
            engine = engines.get((job.arm.name, job.seed))
            loaded = load_task(job.training, tasks)
            footprint = _measure_training(job, loaded, engine.name if engine else None, cache)
        sending = _find_sending(job, cache)
        rounds = estimate_rounds(job) or job.round_bound
        peers = count_peers(job)
        footprints[job.arm.name] = footprint._replace(
            messages=sending.messages,
            received_models=sending.models,
            rounds=rounds,
            connections=_count_connections(peers, sending.messages * (rounds or 1)),
            backlog=estimate_backlog(job, sending, peers),
            busy_fraction=estimate_busy_fraction(job, sending.messages, sending.models),
        )
    return [replace(job, footprint=footprints[job.arm.name]) for job in jobs]


def _choose_one_per_arm(jobs: Sequence[JobSpec]) -> list[JobSpec]:
    """Return the first job of each arm, which is the one that the checks have tried."""
    first: dict[str, JobSpec] = {}
    for job in jobs:
        first.setdefault(job.arm.name, job)
    return [*first.values()]


def _find_sending(job: JobSpec, cache: SharedCache) -> Sending:
    """Return what a node of ``job`` enqueues per round, as far as that is known without another emulation."""
    trial = observe_trial(job, cache)
    if trial is not None and trial.sending.messages:
        return trial.sending
    settings = job.arm.model_dump_json(include={"nodes", "algorithm", "topology", "fragments"})
    traffic = cache(partial(calculate_traffic, job), "traffic", settings)
    if custom_module_name(job.arm.algorithm.name) is None:
        return Sending() if traffic is None else calculate_sending(job, traffic)
    traffic = traffic or cache(partial(calculate_graph_traffic, job), "graph traffic", settings)
    return Sending() if traffic is None else Sending(traffic.messages, traffic.models)


def _count_connections(peers: float, messages: float) -> float:
    """Return how many of its ``peers`` a node reaches if it sends ``messages`` to random ones."""
    return -peers * expm1(-messages / peers)


def _measure_training(job: JobSpec, loaded: LoadedTask, engine: str | None, cache: SharedCache) -> Footprint:
    """Return the footprint of a job's task. ``engine`` is None if the job may train on a GPU."""
    training = job.training
    operations = operations_of(loaded)
    arrays = [array for split in operations.stored_splits for array in (split.inputs, split.labels)]
    sizes = {id(array): (array.nbytes, isinstance(array.base, np.memmap)) for array in arrays}.values()
    outline = job.world.outline
    is_too_large = outline.shared_bytes + FLOAT_BYTES * outline.entries > _MAX_MEASURED_BYTES
    activations = None if is_too_large else Activations()
    # The plan of a compiled built-in model should not wait for torch's import.
    if not is_too_large and (engine != "compiled" or training.data.has_custom_model):
        activations = cache(operations.measure_activations, "activations", training.task_key)
    evaluation_batch = operations.choose_evaluation_batch("cpu" if engine else "cuda") or 0
    if evaluation_batch and training.evaluate.split == "test":
        evaluation_batch = min(evaluation_batch, loaded.rows("test"))
    samples = loaded.examples.count
    batch = min(training.sgd.batch, ceil(samples / training.nodes))
    steps = fmean(training.local_steps_for(samples // training.nodes, node) for node in range(training.nodes))
    together = 1
    slots = min(training.nodes, training.train.together or training.nodes)
    if engine == "batched":
        together = min(slots, MAX_BATCHED_MODELS["cpu"])
    elif engine is None and not is_too_large:
        together = operations.count_batched_models(replace(training.sgd, gpu_slots=slots))
    scratch_bytes = operations.measure_scratch_bytes(training.sgd) if engine == "compiled" else 0
    fits_nodes = 0 < scratch_bytes <= MAX_EXPORTED_MEMORY_BYTES and training.sgd.schedule is None
    step_batch = min(training.central_batch or batch, samples)
    footprint = Footprint(
        scratch_bytes=scratch_bytes * step_batch // training.sgd.batch,  # A shorter batch touches less of it.
        trains_in_nodes=fits_nodes,
        optimizer_bytes=_count_optimizer_bytes(job),
        data_bytes=sum(size for size, is_mapped in sizes if not is_mapped),
        mapped_data_bytes=sum(size for size, is_mapped in sizes if is_mapped),
        activations=activations,
        batch=step_batch,
        evaluation_batch=evaluation_batch,
        together=together,
        uses_torch=operations.is_torch_model,
        launcher_has_torch="torch" in sys.modules,
        samples_per_round=steps * batch,
    )
    if not isinstance(loaded, LoadedQuadratic):
        return footprint
    return footprint._replace(
        data_bytes=loaded.optima.nbytes,
        learner_bytes=loaded.count_learner_bytes(training.nodes),
        evaluation_bytes=2 * loaded.optima.nbytes,  # the differences, and their products with the matrix
    )


def _count_optimizer_bytes(job: JobSpec) -> int:
    """Return the size of a node's optimizer state, unless that state is part of the node's model vector."""
    outline = job.world.outline
    if outline.follows:
        return 0
    return FLOAT_BYTES * outline.entries * count_state_tensors(job.training.sgd)


def describe_memory(jobs: Sequence[JobSpec], facts: Facts, *, inline: bool) -> Iterator[str]:
    """Yield the lines of a plan about the memory of ``jobs`` on this machine, which has these ``facts``."""
    estimates = {
        job.arm.name: estimate_local_memory(job, facts, inline=inline) for job in _choose_one_per_arm(jobs)
    }
    yield from _list_sizes("peak memory", {arm: estimate.total for arm, estimate in estimates.items()})
    largest = max(estimates.values(), key=lambda estimate: estimate.total)
    least = _MIN_LISTED_FRACTION * largest.total
    parts = [f"{name} {format_bytes(size)}" for name, size in largest.parts.most_common() if size >= least]
    line = f"memory of the {'largest ' * (len(estimates) > 1)}job: {', '.join(parts)}"
    if largest.automatic_checkpoint >= least:
        line += f"; an automatic checkpoint adds {format_bytes(largest.automatic_checkpoint)}"
    yield line
    count = count_local_jobs(jobs, facts, inline=inline)
    if count < len(jobs):
        free = format_bytes(facts["memory_available"])
        yield f"the free memory of this machine ({free}) limits the number of simultaneous jobs to {count}"


def describe_growing_queues(jobs: Sequence[JobSpec], *, inline: bool) -> list[Note]:
    """Return a note for each arm whose send queues grow without bound. The largest ones come first."""
    growing = [job for job in _choose_one_per_arm(jobs) if job.footprint.backlog.grows]
    estimates = {job: estimate_memory(job, job.arm.nodes, inline=inline) for job in growing}
    growing.sort(key=lambda job: estimates[job].total, reverse=True)
    notes = [
        f'the send queues of arm "{job.arm.name}" grow until the job ends, because its links carry less than '
        f"it enqueues; at the end, a job needs about {format_bytes(estimates[job].total)} of memory, "
        f"of which {format_bytes(estimates[job].parts[GROWING_QUEUES])} are queued"
        for job in growing[:_MAX_LISTED]
    ]
    if smaller := growing[_MAX_LISTED:]:
        notes.append(f"the send queues also grow in {len(smaller)} of the arms that need less memory")
    return [*map(Note, notes)]


def describe_gpu_memory(jobs: Sequence[JobSpec]) -> Iterator[str]:
    """Yield the lines of a plan about the GPU memory of the ``jobs`` that may train on a GPU."""
    arm_jobs = _choose_one_per_arm(jobs)
    sizes = {job.arm.name: estimate_gpu_bytes(job) if may_use_gpu(job) else 0 for job in arm_jobs}
    yield from _list_sizes("peak GPU memory", sizes)
    if least := [estimate_gpu_bytes(job, has_room=False) for job in arm_jobs if may_use_gpu(job)]:
        yield (
            f"a GPU needs at least {format_bytes(max(least))}, if the optimizer state and the samples stay "
            "on the host; CUDA's own memory is not included"
        )


def _list_sizes(title: str, sizes: dict[str, int]) -> Iterator[str]:
    """Yield a line for each distinct size above zero, with its arms. The largest size comes first."""
    arms: dict[str, list[str]] = {}
    for arm in sorted(filter(sizes.get, sizes), key=sizes.__getitem__, reverse=True):
        arms.setdefault(format_bytes(sizes[arm]), []).append(arm)
    for size, names in list(arms.items())[:_MAX_LISTED]:
        label = "" if len(names) == len(sizes) else f" of {', '.join(names)}"
        if label and len(names) > _MAX_LISTED:
            label = f" of {names[0]} and {len(names) - 1} more arms"
        yield f"{title} of a job{label}: about {size}"


def warn_about_memory(jobs: Sequence[JobSpec], facts: Facts, *, inline: bool) -> list[Note]:
    """Return a warning if the largest job may not fit on this machine, which has these ``facts``."""
    estimates = {job: estimate_local_memory(job, facts, inline=inline) for job in _choose_one_per_arm(jobs)}
    for job, estimate in sorted(estimates.items(), key=lambda item: -item[1].total):
        if estimate.total - estimate.parts["launcher"] > facts["memory_available"]:
            consequence = "this machine may run out of memory"
            if estimate.clearly_exceeds(facts["memory_available"]):
                consequence = "decentral run would refuse to start on this machine"
            shortage = describe_memory_shortage(job, facts, inline=inline)
            return [Note.warning(f"{consequence}: {shortage}{advise_other_arms(jobs, facts, inline=inline)}")]
    return []
