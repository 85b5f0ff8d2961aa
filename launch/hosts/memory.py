"""Estimate the peak memory of a job on a host and on a GPU, by counting what it stores.

This one estimate decides refusals, placement, and the numbers of trainers and of simultaneous jobs.
``python -m tests.bench.memory`` compares the estimate with measurements.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import ceil

from decentral.launch.experiment.algorithm_traits import read_traits
from decentral.launch.experiment.job_spec import JobSpec
from decentral.system import CAN_FORK_AFTER_TORCH
from decentral.tasks.synthetic import MIN_VECTOR_LENGTH, Untrained
from decentral.training.interfaces import FLOAT_BYTES

TORCH_BYTES = 220 << 20
"""The memory of an interpreter that has imported torch."""
AGENT_BYTES = TORCH_BYTES + (120 << 20)
"""The memory of the interpreter that loads the task on a host, with the code of the libraries."""
PROCESS_BYTES = 30 << 20
"""What a fork of that interpreter adds when it runs torch."""
NODE_BYTES = 12 << 20
"""The memory of a node's process, apart from its models and messages."""
INLINE_NODE_BYTES = 40 << 10
"""The memory of a node without a process of its own, apart from its models and messages."""
MESSAGE_BYTES = 1000
"""The memory of a message, apart from its payload."""
PAIR_BYTES = 150
"""The memory of the counters for two nodes that have exchanged a message."""
CONNECTION_BYTES = 200
"""What such a pair adds in a network with packets."""
GROWING_QUEUES = "growing send queues"
"""The part of an estimate that is proportional to the length of the job."""
MAX_OVERESTIMATE = 1.4
"""The factor by which the estimate may exceed the real peak."""

_DEFAULT_RECEIVED_MODELS = 2
"""The models that a node is assumed to receive per round, if neither a graph nor ``volume`` says so."""
_CONSENSUS_MODELS = 5
"""The observer's averaged model, and the mean and one difference in float64."""
_FRAGMENT_MAP_MODELS = 4
"""A shuffled order of the parameters and its inverse, in int64."""
_VMAP_ACTIVATIONS = 4
"""How many times more activations the batched engine holds, as measured on a CNN with GroupNorm."""
_LIVE_OUTPUTS = 3
"""The layer outputs that exist at once without being saved: an input, an output and a shortcut."""


@dataclass(frozen=True)
class MemoryEstimate:
    """The peak memory of a job on one host, in bytes.

    Attributes:
        own: what each simultaneous job needs for itself, by purpose.
        shared: what simultaneous jobs need only once, by purpose.
        automatic_checkpoint: what the job adds for an automatic checkpoint. Short jobs save none, and a job
            skips them if the memory is short.
        trainer: what each CPU trainer needs, by purpose. Simultaneous jobs share the trainers.
        workers: the number of the job's workers on the host. Each of them can keep one trainer busy.
        max_trainers: the most CPU trainers that the host starts, for all its jobs together.
        may_stop_early: whether the job stops at a target, so that its queues may stay much shorter.
    """

    own: Mapping[str, int]
    shared: Mapping[str, int]
    automatic_checkpoint: int = 0
    trainer: Mapping[str, int] = field(default_factory=dict)
    workers: int = 0
    max_trainers: int = 1
    may_stop_early: bool = False

    @property
    def parts(self) -> Counter[str]:
        """The bytes for each purpose."""
        count = min(self.workers, self.max_trainers)
        trainers = Counter({purpose: count * size for purpose, size in self.trainer.items()})
        return Counter(self.own) + Counter(self.shared) + trainers

    @property
    def total(self) -> int:
        return self.parts.total()

    def fit_trainers(self, free_bytes: int | None) -> MemoryEstimate:
        """Return the estimate with no more trainers than fit into ``free_bytes``, but with at least one."""
        if free_bytes is None or not self.trainer:
            return self
        needed_bytes = sum(self.own.values()) + sum(self.shared.values()) - self.shared.get("launcher", 0)
        fitting = (free_bytes - needed_bytes) // sum(self.trainer.values())
        return replace(self, max_trainers=max(1, min(self.max_trainers, fitting)))

    def clearly_exceeds(self, free_bytes: int) -> bool:
        """Return whether the job needs more than ``free_bytes`` even if the estimate is too high.

        The launcher already has its memory. So has the data, unless it can be read from the disk again.
        """
        needed_bytes = self.total - self.parts["launcher"] - self.parts["data"]
        if self.may_stop_early:
            needed_bytes -= self.parts[GROWING_QUEUES]
        return needed_bytes > MAX_OVERESTIMATE * free_bytes


def estimate_memory(
    job: JobSpec,
    nodes: int,
    *,
    inline: bool,
    cores: int = 1,
    is_split: bool = False,
    has_observer: bool = True,
    spawned: bool = not CAN_FORK_AFTER_TORCH,
) -> MemoryEstimate:
    """Estimate the peak memory of a host that runs this many ``nodes`` of ``job``.

    Args:
        job: the job. Its data and activations count only once its ``footprint`` has been measured.
        nodes: the number of nodes on the host.
        inline: whether all nodes run in one process.
        cores: the host's cores. With a process per node, they limit the number of trainers.
        is_split: whether other hosts run the remaining nodes. Otherwise the job has only these nodes.
        has_observer: whether the host runs the observer, and the server if the job has one.
        spawned: whether the processes that run torch are new interpreters instead of forks.
    """
    footprint = job.footprint
    model, _ = _find_vector_bytes(job)
    state = footprint.optimizer_bytes
    all_nodes = job.arm.nodes if is_split else nodes
    remote_fraction = 1 - nodes / all_nodes
    if has_observer and job.world.server is not None:
        nodes += 1

    own = Counter[str]()
    own["models"] = nodes * _count_models(job, inline=inline) * model
    own["optimizer state"] = state if job.world.centralized else nodes * state
    evaluators = 1 if inline else min(nodes, cores)
    own["training"] = nodes * footprint.learner_bytes + evaluators * footprint.evaluation_bytes
    own += _estimate_messages(job, nodes, remote_fraction)
    if has_observer:
        pair_bytes = PAIR_BYTES + CONNECTION_BYTES * job.world.network.settings.tcp
        own["connections"] = ceil(all_nodes * footprint.connections * pair_bytes)
        own["evaluation snapshots"] = (
            all_nodes * _count_snapshots(job, inline=inline) + _CONSENSUS_MODELS
        ) * model
    own["interpreters"] = nodes * INLINE_NODE_BYTES if inline else (nodes + 2) * NODE_BYTES

    # An interpreter with the task has a module, its gradient and the initial model.
    task = Counter(training=3 * model + job.world.outline.shared_bytes, data=footprint.data_bytes)
    shared = task + Counter(interpreters=AGENT_BYTES, data=footprint.mapped_data_bytes)
    if footprint.launcher_has_torch and not inline:
        shared["launcher"] = TORCH_BYTES + task.total()
    on_gpu = may_use_gpu(job)
    trainer = Counter(interpreters=PROCESS_BYTES)
    if not on_gpu:
        trainer += Counter(training=_estimate_step_bytes(job), activations=_estimate_activation_bytes(job))
    holder, copies = (own, nodes) if footprint.trains_in_nodes and not inline else (trainer, 1)
    holder["scratch memory"] = copies * footprint.scratch_bytes
    if job.world.uses_torch and not on_gpu:  # Two spare modules, and two copies of their pickled vectors.
        trainer["training"] += 6 * model
    if spawned or on_gpu:
        trainer += task + Counter(interpreters=TORCH_BYTES)
    if inline:
        own += trainer
    elif on_gpu:
        shared += trainer
    if inline or on_gpu or not footprint.uses_torch:
        trainer.clear()

    recorded = nodes * (model + state) if job.world.has_checkpoints else 0
    if job.arm.checkpoint.enabled:
        own["checkpoints"] = recorded
        recorded = 0
    max_trainers = _count_max_trainers(job, cores)
    may_stop_early = job.world.stop_target is not None
    return MemoryEstimate(own, shared, recorded, trainer, nodes + 2, max_trainers, may_stop_early)


def _estimate_messages(job: JobSpec, nodes: int, remote_fraction: float) -> Counter[str]:
    """Return the memory of the current and of the delayed messages of this many ``nodes``."""
    _, sent = _find_vector_bytes(job)
    payloads = _count_payloads(job, remote_fraction)
    parts = Counter(messages=ceil(nodes * (payloads * sent + job.footprint.messages * MESSAGE_BYTES)))
    if job.arm.fragments.count > 1 and job.arm.fragments.map in ("per_tensor", "global"):
        parts["messages"] += _FRAGMENT_MAP_MODELS * sent
    backlog = job.footprint.backlog
    delayed_bytes = nodes * (backlog.models * sent + backlog.messages * MESSAGE_BYTES)
    parts[GROWING_QUEUES if backlog.grows else "delayed messages"] = ceil(delayed_bytes)
    return parts


def _count_max_trainers(job: JobSpec, cores: int) -> int:
    """Return how many CPU trainers keep ``cores`` busy.

    Asynchronous nodes often train several times per round, and then always need the same trainer. Spare
    trainers do the other work.
    """
    return cores if job.world.synchronous else 2 * cores


def may_use_gpu(job: JobSpec) -> bool:
    """Return whether ``job`` trains on a GPU if its host has one."""
    return job.arm.train.device != "cpu" and job.footprint.uses_torch


def estimate_gpu_bytes(job: JobSpec, *, has_room: bool = True) -> int:
    """Estimate the peak size of the tensors on a GPU that trains all nodes of ``job``.

    If the GPU ``has_room``, it keeps the samples and the optimizer state of all nodes between the steps.
    """
    footprint = job.footprint
    model, _ = _find_vector_bytes(job)
    state = footprint.optimizer_bytes
    needed = (
        job.world.outline.shared_bytes + model + _estimate_step_bytes(job) + _estimate_activation_bytes(job)
    )
    if not has_room:
        return needed
    return needed + (job.arm.nodes - 1) * state + footprint.data_bytes + footprint.mapped_data_bytes


def count_fitting_jobs(estimates: Iterable[MemoryEstimate], free_bytes: int) -> int:
    """Return how many of the largest of the estimated jobs fit at once. The result is at least 1."""
    shared_bytes = trainer_bytes = workers = max_trainers = 0
    job_bytes = 1
    for estimate in estimates:
        shared_bytes = max(shared_bytes, sum(estimate.shared.values()) - estimate.parts["launcher"])
        job_bytes = max(job_bytes, sum(estimate.own.values()) + estimate.automatic_checkpoint)
        trainer_bytes = max(trainer_bytes, sum(estimate.trainer.values()))
        workers = max(workers, estimate.workers)
        max_trainers = max(max_trainers, estimate.max_trainers)
    free_bytes -= shared_bytes
    # Each job adds trainers until the pool is full.
    with_own_trainers = free_bytes // (job_bytes + workers * trainer_bytes)
    with_full_pool = (free_bytes - max_trainers * trainer_bytes) // job_bytes
    return max(1, with_own_trainers, with_full_pool)


def _find_vector_bytes(job: JobSpec) -> tuple[int, int]:
    """Return the size of a node's model, and of the part that the node sends."""
    task = job.training.task
    if isinstance(task, Untrained) and not task.full:
        return FLOAT_BYTES * MIN_VECTOR_LENGTH, FLOAT_BYTES * MIN_VECTOR_LENGTH
    return FLOAT_BYTES * job.world.outline.entries, FLOAT_BYTES * job.world.outline.parameters


def _count_models(job: JobSpec, *, inline: bool) -> int:
    """Return how many copies of its model a node holds, apart from messages."""
    world = job.world
    count = 2  # the model, and its copy after the latest averaging
    count += read_traits(world.recipe.cls).kept_models
    if world.evaluates_after_training:
        count += 1
    if not inline:
        count += 1  # a freed vector, which the process keeps for reuse
    if not inline and job.footprint.uses_torch:
        count += 1  # the model that a trainer evaluates
    return count


def _count_snapshots(job: JobSpec, *, inline: bool) -> int:
    """Return how many models of each node the observer holds."""
    count = 1 if inline else 2  # Inline, the newest snapshot is the node's own copy.
    speeds = job.world.compute.factors, job.world.network.uplink_bps
    if any(each.min() < each.max() for each in speeds):
        count += 1  # The snapshots of fast nodes wait for those of slow nodes.
    return count


def _count_payloads(job: JobSpec, remote_fraction: float) -> float:
    """Return how many models a host stores in messages, per node."""
    if job.world.centralized or job.arm.algorithm.name == "alone":
        return 0
    # A sent model is stored once for all receivers on its host, and lives into the next round.
    generations = 2
    if not job.world.synchronous and job.footprint.received_models > 1:
        generations += 1  # Some of the receivers still have an older model.
    count = generations + remote_fraction * job.footprint.received_models
    if not read_traits(job.world.recipe.cls).only_reads_messages:
        # The algorithm has copies of the received messages, and of its own message.
        count += (job.footprint.received_models or _DEFAULT_RECEIVED_MODELS) + 2
    return count


def _estimate_step_bytes(job: JobSpec) -> int:
    """Estimate the memory of a training step, apart from the module and the activations."""
    model, _ = _find_vector_bytes(job)
    state = job.footprint.optimizer_bytes
    step = 2 * model + state  # the gradient, the update and the state
    if job.footprint.together == 1:
        return step
    # The batched engine also collects the models, and stacks and pads both the models and the states.
    return job.footprint.together * (step + 3 * model + 2 * state)


def _estimate_activation_bytes(job: JobSpec) -> int:
    """Estimate the activations of a training step or of an evaluation, whichever are larger.

    A compiled training step has its activations in its scratch memory instead.
    """
    footprint = job.footprint
    if footprint.activations is None:
        return 0
    live_bytes = _LIVE_OUTPUTS * footprint.activations.largest_bytes
    saved_bytes = footprint.activations.saved_bytes
    if footprint.together > 1:
        saved_bytes *= _VMAP_ACTIVATIONS
    training = footprint.together * footprint.batch * (saved_bytes + live_bytes)
    evaluation = footprint.evaluation_batch * live_bytes
    return evaluation if footprint.scratch_bytes else max(training, evaluation)


def format_bytes(count: float) -> str:
    """Format a number of bytes with a decimal unit, such as ``1.5 GB``."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.3g} {unit}"
        count /= 1000
    return f"{count:.4g} TB"
