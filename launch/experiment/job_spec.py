"""The specification of a job (one arm with one seed): what its nodes train, and their environment.

``decentral.launch.plan.compose`` builds these specifications. The rest of the launcher reads them and sends
each process the portion that it needs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import ceil
from statistics import fmean
from typing import Any, NamedTuple

import numpy as np

from decentral import NS_PER_S
from decentral.clock.compute_times import ComputeModel
from decentral.data.examples import Partitioner
from decentral.files.event_log import Value
from decentral.launch.experiment.registry import Recipe
from decentral.launch.experiment.schema import (
    AdversarySettings,
    Arm,
    CheckpointSettings,
    Component,
    DataSettings,
    EvaluateSettings,
    PrivacySettings,
    RunSettings,
    TrainSettings,
)
from decentral.membership import Membership, find_memberships
from decentral.mixing import Fragmenter, Mixer
from decentral.network.model import NetworkModel
from decentral.network.server_link import Server
from decentral.network.timeline import Timeline
from decentral.seeding import Seeds
from decentral.tasks.synthetic import Quadratic, Untrained
from decentral.topology.graphs import Topology
from decentral.training.activations import Activations
from decentral.training.interfaces import Outline, Sgd, Task, batch_sizes
from decentral.training.optimization.optimizer_state import StateExchangingTask


@dataclass(frozen=True, eq=False)
class TrainingSpec:
    """The settings that say what a job's nodes train and how their models are evaluated.

    A trainer, the process that trains models for the nodes, receives only this part of the job's
    specification.
    """

    nodes: int
    seeds: Seeds
    task: Task
    partitioner: Partitioner
    data: DataSettings
    train: TrainSettings
    evaluate: EvaluateSettings
    run: RunSettings
    poisoned: frozenset[int]
    """The nodes that train on wrong labels or on poisoned samples."""
    poisoning: Component | None
    """The attack if it is ``backdoor`` or ``poison``. Its success is measured even without adversaries."""
    resumable: bool
    """Whether the user has asked for checkpoints, so that the task must support them."""
    privacy: PrivacySettings | None
    measured: bool
    """Whether a round's emulated compute time is the measured training time on this machine."""
    central_batch: int | None = None
    """The batch size of a server that trains on the samples of all nodes, or None if the nodes train."""
    uses_torch: bool = False
    """Whether the algorithm runs custom PyTorch functions."""
    trial_samples: int | None = None
    """In a trial run, about how many of its samples a node gives to these functions. None means all."""
    constant_buffers: tuple[str, ...] = ()
    """The buffers that training must not change, because the evaluated server never receives them."""
    stored_engine: str | None = None
    """``batched`` or ``eager`` if the job must keep that engine from a stored run."""

    @property
    def untrained(self) -> bool:
        """Whether training is turned off, so that nodes hold random vectors instead of models."""
        return isinstance(self.task, Untrained)

    @property
    def may_use_torch(self) -> bool:
        """Whether the task may need torch. Only the synthetic tasks are known to need none."""
        return self.uses_torch or not isinstance(self.task, Quadratic | Untrained)

    @cached_property
    def sgd(self) -> Sgd:
        return replace(self.train.sgd, eager=self.uses_torch, stored_engine=self.stored_engine)

    @property
    def task_key(self) -> str:
        """A string that identifies the task (dataset and model), for use as a cache key within one process.

        The key includes the ``id`` of the task's class. The task's ``repr`` alone is not enough, because two
        different classes with the same name can have the same ``repr``.
        """
        task = self.task.task if isinstance(self.task, StateExchangingTask) else self.task
        options = self.may_compile, self.needs_gpu, self.evaluate.batch, self.uses_torch
        return f"{id(type(task)):x} {self.task} {options}"

    @property
    def may_compile(self) -> bool:
        """Whether compilation is turned on, and the job may train on a CPU."""
        return self.train.compile and not self.needs_gpu

    @property
    def needs_gpu(self) -> bool:
        """Whether the job trains on a GPU on every host."""
        return self.train.device.startswith("cuda") and not self.untrained

    @property
    def trial_sgd(self) -> Sgd:
        """The settings for a trial training on the CPU. A GPU job does not try the CPU's fast engines."""
        return replace(self.sgd, gpu_slots=1, precision="float32") if self.needs_gpu else self.sgd

    def for_central_model(self) -> TrainingSpec:
        """Return the settings of a single node that trains with the batch size ``central_batch``."""
        train = self.train.model_copy(update={"batch": self.central_batch})
        return replace(self, nodes=1, train=train, central_batch=None)

    def local_steps_for(self, sample_count: int, node: int = 0) -> int:
        """Return H, the number of local steps per round, for ``node`` with its ``sample_count`` samples.

        This is ``train.local_steps`` if set, or else ``train.full_epochs`` times the batches per epoch.
        """
        train = self.train
        if (steps := train.local_steps_of(node)) is not None:
            return steps
        # Without training there are no samples, but an algorithm may still divide by the number of steps.
        batches = max(1, len(batch_sizes(sample_count, train.batch, drop_last=train.drop_last)))
        return max(1, round((train.full_epochs or 0) * batches))


@dataclass(frozen=True, eq=False)
class WorldSpec:
    """The environment of a job's nodes: the algorithm, topology, network and compute times.

    This is everything that a node needs to know apart from its model.
    """

    log_header: Mapping[str, Value]
    """The fields that start every log of the job."""
    nodes: int
    seeds: Seeds
    run: RunSettings
    outline: Outline
    recipe: Recipe
    """The recipe from which each node builds its algorithm."""
    synchronous: bool
    """Whether nodes wait for all messages of a round before they start the next round."""
    topology: Topology | None
    """The communication graph, or None if the algorithm chooses recipients itself."""
    fragmenter: Fragmenter
    mix: Mixer | None
    """The robust aggregation rule, or None if nodes use the mean."""
    network: NetworkModel
    timeline: Timeline | None
    compute: ComputeModel
    """The compute times. The nominal time is 0 as long as it still has to be measured."""
    adversaries: frozenset[int]
    attack: AdversarySettings | None
    privacy: PrivacySettings | None
    checkpoint: CheckpointSettings
    stop_target: float | None = None
    """The value of the primary metric at which the job stops, or None if it always runs to its end."""
    server: Server | None = None
    """The link of the algorithm's server, if any. ``network`` and ``timeline`` cover only the nodes."""
    centralized: bool = False
    """Whether the server trains on the samples of all nodes, and the nodes only get copies of its model."""
    compute_includes_steps: bool = False
    """Whether the compute times already account for each node's number of local steps."""
    evaluates_after_training: bool = False
    """Whether nodes are evaluated after their local training instead of after averaging."""
    evaluates_server: bool = False
    """Whether the server's model is evaluated instead of the nodes' models."""
    uses_torch: bool = False
    """Whether the algorithm runs custom PyTorch functions."""
    public_samples: int = 0
    """The number of samples that all nodes can use."""
    measures_links: bool = False
    """Whether the nodes learn when messages arrive, and what they have sent to each peer."""
    counts_all_nodes: bool = False
    configured: tuple[NetworkModel, Timeline | None] | None = None
    """The experiment's network and timeline, if a trial has replaced them."""

    @property
    def announces_first(self) -> bool:
        """Whether the nodes may announce their messages before they train (``decentral.node.postponed``).

        A server, an adversary and a link meter read messages as soon as they are sent or arrive. A failed
        node would leave announced messages without payloads, so the job could not continue without it.
        """
        reads_at_once = self.server is not None or bool(self.adversaries) or self.measures_links
        survives_failures = self.run.on_node_failure == "continue"
        return self.synchronous and self.run.clock == "virtual" and not (reads_at_once or survives_failures)

    @property
    def has_asynchronous_server(self) -> bool:
        """Whether the job has a server with rounds of its own."""
        return self.server is not None and not self.synchronous

    @property
    def ends_with_server(self) -> bool:
        """Whether the job has an asynchronous server that is evaluated, and whose last round ends the job."""
        return self.has_asynchronous_server and self.evaluates_server

    @property
    def has_coordinator(self) -> bool:
        """Whether the job has an asynchronous server that is not evaluated, and that ends with the nodes."""
        return self.has_asynchronous_server and not self.evaluates_server

    @property
    def evaluated(self) -> set[int]:
        """The participants whose models are evaluated: the honest nodes, or the server."""
        return {self.nodes} if self.evaluates_server else set(range(self.nodes)) - self.adversaries

    def find_memberships(self) -> dict[int, Membership]:
        """Return the period in which each node counts in the metrics, or {} if the nodes always count."""
        if self.timeline is None or self.evaluates_server or self.counts_all_nodes:
            return {}
        honest = (node for node in range(self.nodes) if node not in self.adversaries)
        away_s = {node: self.timeline.list_away_times_s(node) for node in honest}
        return find_memberships(away_s, self.run.time_limit_s)

    @property
    def participants(self) -> int:
        """The number of nodes, plus 1 if the job has a server. With n nodes, the server has the number n."""
        return self.nodes + (self.server is not None)

    @property
    def has_checkpoints(self) -> bool:
        """Whether the job may save checkpoints, automatically or on the user's schedule."""
        return self.run.clock == "virtual" and (self.checkpoint.enabled or self.checkpoint.is_automatic)

    @property
    def network_with_server(self) -> NetworkModel:
        """The network of the nodes and the server. It equals ``network`` if the job has no server."""
        return self.network if self.server is None else self.server.connect(self.network)

    def build_algorithm(self, local_steps: int) -> Any:
        """Create the algorithm instance for a node that takes ``local_steps`` steps per round.

        Raises:
            ConfigError: the algorithm's settings are invalid, or do not fit the topology.
        """
        injected = {"topology": self.topology, "fragmenter": self.fragmenter, "local_steps": local_steps}
        return self.recipe.build(injected if self.mix is None else {**injected, "mix": self.mix})

    def with_compute_times(self, steps: Sequence[int], nominal_ns: int) -> WorldSpec:
        """Return a copy in which each node's compute time is proportional to its number of local steps.

        Args:
            steps: each node's number of local steps per round, which is known once the data is partitioned.
            nominal_ns: the compute time of a round with the mean number of steps.
        """
        factors = self.compute.factors
        if not self.compute_includes_steps:
            factors = factors * (np.array(steps) / fmean(steps))
        compute = replace(self.compute, nominal_ns=nominal_ns, factors=factors)
        return replace(self, compute=compute, compute_includes_steps=True)


class Backlog(NamedTuple):
    """What the delayed messages of a node hold at the end of a job, on average.

    Attributes:
        messages: the number of these messages.
        models: their payloads, in models. A payload counts once for all its recipients.
        grows: whether a send queue grows for as long as the job runs.
    """

    messages: float = 0.0
    models: float = 0.0
    grows: bool = False


class Footprint(NamedTuple):
    """The sizes, apart from the model's, that determine a job's memory and work. The defaults are the lowest.

    Attributes:
        optimizer_bytes: the size of one node's optimizer state.
        data_bytes: the size of the samples that every interpreter with the task holds.
        mapped_data_bytes: the size of the samples in memory-mapped files, which all processes share.
        learner_bytes: what a node's learner holds besides the model and the optimizer state.
        evaluation_bytes: the temporary memory of an evaluation that has no activations.
        activations: the activations of one sample, or None if they could not be measured.
        scratch_bytes: the scratch memory of a compiled training step, or 0 for the other engines.
        trains_in_nodes: whether each node's process has its own copy of the compiled step.
        batch: the number of samples in a training step of one model.
        evaluation_batch: the number of samples that are evaluated at once.
        together: the number of models that are trained in one step.
        uses_torch: whether the model is a torch module, for which a host starts trainers.
        launcher_has_torch: whether the launcher has imported torch to check the job.
        messages: the number of messages per node and round.
        received_models: the payload per node and round, in models.
        samples_per_round: the mean number of samples that a node trains on per round.
        rounds: the estimated number of rounds, or 0 if it is unknown.
        connections: the number of nodes to which a node has sent by the end.
        backlog: the messages that slow links or slow receivers keep in memory.
        busy_fraction: the fraction of the nodes that can train at the same time, given enough cores.
    """

    optimizer_bytes: int = 0
    data_bytes: int = 0
    mapped_data_bytes: int = 0
    learner_bytes: int = 0
    evaluation_bytes: int = 0
    activations: Activations | None = Activations()
    scratch_bytes: int = 0
    trains_in_nodes: bool = False
    batch: int = 0
    evaluation_batch: int = 0
    together: int = 1
    uses_torch: bool = False
    launcher_has_torch: bool = False
    messages: float = 0.0
    received_models: float = 0.0
    samples_per_round: float = 0.0
    rounds: int = 0
    connections: float = 0.0
    backlog: Backlog = Backlog()
    busy_fraction: float = 1.0


@dataclass(frozen=True, eq=False)
class JobSpec:
    """The complete specification of a job, which is one arm with one seed."""

    arm: Arm
    training: TrainingSpec
    world: WorldSpec
    regions: tuple[str, ...] | None = None
    """The region of each node in the emulated network, or None if the network has no regions."""
    chosen: Mapping[str, float] = field(default_factory=dict)
    """The values that the planner has chosen for the size of this job, by their dotted keys."""
    footprint: Footprint = field(default_factory=Footprint)
    """The sizes for the estimates of memory and work, which ``measure_footprints`` fills in."""

    @property
    def seed(self) -> int:
        return self.world.seeds.run_seed

    @property
    def name(self) -> str:
        return f"{self.arm.name} seed {self.seed}"

    @property
    def depends_on_machine_speed(self) -> bool:
        """Whether the job's results depend on the speed of this machine."""
        return self.arm.run.clock == "wall" or self.training.measured

    @property
    def threads(self) -> int:
        """The number of cores that a training step uses. ``train.threads`` has no effect on a GPU."""
        return 1 if self.training.needs_gpu else self.arm.train.threads

    @cached_property
    def round_bound(self) -> int:
        """The most rounds that a node runs if no round is shorter than its nominal compute time, or 0.

        The result is 0 if that number is unknown in advance. Under a time limit, a node can run more rounds
        because of jitter, or because its algorithm computes less than ``train.local_steps`` steps per round.
        """
        run, compute = self.arm.run, self.world.compute
        bounds = [] if run.max_rounds is None else [run.max_rounds]
        round_time_known = not self.depends_on_machine_speed and self.arm.train.full_epochs is None
        round_time_known = round_time_known and all(
            period.compute_factor >= 1 for period in self.arm.timeline
        )
        if run.time_limit_s is not None and round_time_known:
            fastest_ns = min(map(compute.nominal_duration_ns, range(self.arm.nodes)))
            bounds.append(ceil(run.time_limit_s * NS_PER_S / fastest_ns))
        return min(bounds, default=0)

    def with_run_settings(self, **changes: Any) -> JobSpec:
        """Return a copy of this job with the given keys of the ``[run]`` table replaced."""
        settings = self.arm.run.model_copy(update=changes)
        return replace(
            self,
            arm=self.arm.model_copy(update={"run": settings}),
            training=replace(self.training, run=settings),
            world=replace(self.world, run=settings),
        )

    def without_compilation(self) -> JobSpec:
        """Return a copy of this job with ``train.compile = false``."""
        train = self.arm.train.model_copy(update={"compile": False})
        return replace(
            self,
            arm=self.arm.model_copy(update={"train": train}),
            training=replace(self.training, train=train),
        )

    def with_arm_name(self, arm: str) -> JobSpec:
        """Return a copy of this job whose arm has the name ``arm``."""
        log_header = {**self.world.log_header, "arm": arm}
        return replace(
            self,
            arm=self.arm.model_copy(update={"name": arm}),
            world=replace(self.world, log_header=log_header),
        )
