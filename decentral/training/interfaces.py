"""The interfaces through which nodes use a dataset, a model and a loss.

A ``Task`` is a cheap, frozen description that is built from the experiment's ``[data]`` table. It can be
checked, and can report its parameter shapes, without importing torch or reading the data.

``Task.load`` returns a ``LoadedTask``, whose data is memory-mapped and read-only. Each host loads a task once
before it forks the nodes, so that they share this memory.

``LoadedTask.learner`` creates one ``Learner`` per node, which trains that node's parameter vector in place.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from itertools import chain, takewhile
from math import prod
from typing import Any, Literal, NamedTuple, Protocol, TypeAlias, runtime_checkable

import numpy as np

from decentral import AnyArray, FloatArray, IntArray
from decentral.data.examples import Examples
from decentral.errors import ConfigError, format_problem, suggest_choice

Split: TypeAlias = Literal["train", "test"]
Precision: TypeAlias = Literal["float32", "tf32", "bfloat16"]
Shapes: TypeAlias = tuple[tuple[str, tuple[int, ...]], ...]
Scores: TypeAlias = Mapping[str, float]
LearnerFactory: TypeAlias = "Callable[[], Learner]"


class Poll(Protocol):
    """A callback that runs between training steps, so that a training node can respond to other nodes."""

    def __call__(self, until: int | None = None) -> None:
        """Handle the node's pending work, such as messages that arrived during training.

        If ``until`` is a file descriptor, keep handling work until that descriptor is readable.
        """


@dataclass(frozen=True)
class Metric:
    """The primary metric of a task.

    Attributes:
        name: the key of this metric in the results of an evaluation, such as ``acc``.
        higher_is_better: whether a larger value means a better model.
    """

    name: str
    higher_is_better: bool


class Engine(NamedTuple):
    """Which engine runs a job's training steps, and why the steps are not compiled to machine code.

    Attributes:
        name: ``compiled``, ``batched`` or ``eager`` for a torch module, or ``task`` for a task's own code.
        reason: why the steps are not compiled. None if they are compiled, or if compiling is turned off.
    """

    name: Literal["compiled", "batched", "eager", "task"]
    reason: str | None = None


class TorchClass(NamedTuple):
    """The name of a torch optimizer or scheduler class, and the keyword arguments to create it with."""

    name: str
    settings: Mapping[str, Any]


@dataclass(frozen=True)
class Sgd:
    """The settings of local training. The default is plain stochastic gradient descent, as in the papers.

    Args:
        lr: the learning rate.
        batch: the mini-batch size b. The last batch of an epoch may be smaller.
        momentum: the heavy-ball momentum factor. The momentum buffer is part of the optimizer state.
        weight_decay: the factor of the L2 penalty that is added to the gradient.
        optimizer: a class of ``torch.optim`` to use instead of plain SGD, with its settings other than
            ``lr``.
        optimizer_state: what happens to the optimizer state between rounds. It stays on the node (``keep``),
            is cleared at the start of every round (``reset``), or is sent and averaged along with the model
            (``exchange``).
        schedule: a class of ``torch.optim.lr_scheduler`` that changes ``lr`` and other settings over time.
        schedule_ns: the emulated time between two steps of the schedule. If None, the schedule advances with
            each of the node's local steps.
        clip_norm: the maximum norm for gradient clipping, or None to not clip.
        drop_last: whether to skip the last batch of an epoch if it is smaller than ``batch``.
        job_batch_sizes: the sizes of all batches in the job, so that all its nodes get the same engine. If
            empty, a learner considers only its own batches.
        gpu_slots: the most models that a GPU may train in one batched step, or 0 if the job trains on a CPU.
        node: the node that trains. On a GPU, it determines the position of the model in a batched step.
        precision: the number format in which a step computes.
        threads: the number of threads with which torch computes a step on a CPU.
        schedule_rounds: the number of rounds between two steps of the schedule. If it is set, the time that
            a learner gets (``now_ns``) is the number of the round.
        eager: whether the steps must run in eager PyTorch, because the algorithm may replace the loss.
        stored_engine: ``batched`` or ``eager`` if the job must keep that engine from a stored run.
    """

    lr: float
    batch: int
    momentum: float = 0.0
    weight_decay: float = 0.0
    optimizer: TorchClass | None = None
    optimizer_state: Literal["keep", "reset", "exchange"] = "keep"
    schedule: TorchClass | None = None
    schedule_ns: int | None = None
    clip_norm: float | None = None
    drop_last: bool = False
    job_batch_sizes: frozenset[int] = field(default=frozenset(), repr=False, compare=False)
    gpu_slots: int = field(default=0, repr=False, compare=False)
    node: int = field(default=0, repr=False, compare=False)
    precision: Precision = "float32"
    threads: int = 1
    schedule_rounds: int | None = None
    eager: bool = False
    stored_engine: str | None = field(default=None, repr=False)

    @property
    def used_threads(self) -> int:
        """The number of CPU threads that a step really uses, which is 1 if the job trains on a GPU."""
        return 1 if self.gpu_slots else self.threads

    @property
    def plain(self) -> bool:
        """Whether this is plain SGD, fully described by ``lr``, ``momentum`` and ``weight_decay``."""
        if self.precision == "bfloat16":
            return False
        if self.optimizer is not None or self.schedule is not None or self.clip_norm is not None:
            return False
        return self.optimizer_state == "keep" or not self.momentum


@runtime_checkable
class Learner(Protocol):
    """Trains one node's model on that node's samples, and holds the model and the optimizer state.

    A learner belongs to one node and is not thread-safe. Algorithms that call ``node.gradient`` or
    ``node.loss`` also need the methods of ``Differentiable``.
    """

    @property
    def x(self) -> FloatArray:
        """The node's current model as a flat vector of shape (d,).

        ``train`` updates this array in place, and callers may write to it. The exchanged parameters come
        first, followed by those that stay on the node.
        """

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` SGD steps on ``x`` in place and return their mean training loss.

        Samples are drawn without replacement, in an order that is shuffled with ``rng``. When all samples are
        used, a new epoch starts with a new order.

        A round can be split into several calls that get the same ``rng`` object. These calls continue the
        same epoch, so calls with 3 and 5 steps use the same samples as one call with 8 steps. The next round
        passes a different object, which starts a new epoch.

        Args:
            steps: the number of steps, which is all or part of the round's H local steps.
            rng: the random number generator of this node and round. All other randomness in training must
                also come from it.
            poll: a function to call after every step, or after every few steps if a step takes less than a
                millisecond. It does not read or write ``x``.
        """


@runtime_checkable
class Resumable(Protocol):
    """A node's trainer (``Learner``) whose state can be saved and restored, as checkpoints require."""

    def state(self) -> dict[str, AnyArray]:
        """Return copies of the arrays that a checkpoint needs besides the model, such as optimizer state.

        The dictionary maps names to arrays. It is empty if training has no such state.
        """

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned."""


@runtime_checkable
class Compilable(Protocol):
    """A dataset and model (``LoadedTask``) whose training steps can be compiled to machine code.

    Attributes:
        compiled: whether to compile the steps where possible. If false, torch or numpy computes them.
    """

    compiled: bool

    def engine(self, sgd: Sgd, sizes: Collection[int]) -> Engine:
        """Return how the training steps would be computed, for example by compiled code or by eager PyTorch.

        ``sgd`` holds the training settings, and ``sizes`` the batch sizes that occur.
        """


@runtime_checkable
class TimeAware(Protocol):
    """A node's trainer (``Learner``) that needs the job's time, such as for a learning rate schedule."""

    def at(self, now_ns: int) -> None:
        """Set the time on the job's clock at which the next call of ``train`` starts."""


@runtime_checkable
class Exportable(Protocol):
    """A node's trainer (``Learner``) that can be sent to the node's process and run without torch."""

    def maker(self) -> LearnerFactory | None:
        """Return a picklable function that recreates this object in another process, or None if it cannot."""


@runtime_checkable
class Batchable(Protocol):
    """A node's trainer (``Learner``) that can train its model together with other nodes' models in one call.

    For small models, this is faster than separate calls.
    """

    @property
    def lanes(self) -> int:
        """The maximum number of nodes whose models ``train_together`` can train at once.

        It is a power of two.
        """

    def train_together(
        self, learners: Sequence[Any], steps: int, rngs: Sequence[np.random.Generator]
    ) -> list[float]:
        """Train all ``learners`` at once, and return the mean training loss of each.

        The results are bit-identical to calling ``train`` on each learner.
        """


@runtime_checkable
class LoadedTask(Protocol):
    """A dataset, a model and a loss, as ``Task.load`` returns them once the data is in memory.

    The data is read-only. All node processes that are forked after ``Task.load`` share it.
    """

    @property
    def examples(self) -> Examples:
        """The number of training samples, with their class labels and client IDs, for partitioning."""

    def initial(self, seed: int) -> FloatArray:
        """Return a randomly initialized parameter vector of shape (d,), which depends only on ``seed``."""

    def learner(self, shard: IntArray, sgd: Sgd) -> Learner:
        """Create the object that trains one node's model on the training samples with the indices ``shard``.

        The object's parameter vector ``x`` is all zeros until the caller fills it.
        """

    def rows(self, split: Split) -> int:
        """Return the number of samples in ``split``."""

    def local_rows(self, split: Split, shard: IntArray) -> IntArray:
        """Return the indices of the samples in ``split`` that form one node's own evaluation set.

        Some datasets record which client, such as a user or a writer, produced each sample. ``shard`` holds
        the indices of the node's training samples. The result holds the samples that come from the same
        clients.

        Raises:
            ConfigError: the task has no client IDs, so it does not support ``evaluate.scope = "local"``.
        """

    def evaluate(self, x: FloatArray, split: Split, rows: IntArray | None = None) -> Scores:
        """Return the metrics of the model with the parameter vector ``x`` on a split of the dataset.

        ``rows`` holds the indices of the samples to use. If it is None, the whole split is used. ``x`` is not
        modified. The result always contains ``loss``, which is the unweighted mean over the samples, and the
        task's primary metric, such as accuracy.
        """


@runtime_checkable
class Task(Protocol):
    """The interface of a task, which defines a dataset, a model and a loss.

    Implement it as a frozen, keyword-only dataclass. Its fields become the keys of the ``[data]`` table.
    """

    @property
    def metric(self) -> Metric:
        """The primary metric, by which the models of this task are compared."""

    def check(self) -> None:
        """Raise ``DataError`` if anything that ``load`` needs is missing.

        This check must be fast, so it should not read the whole dataset.
        """

    def shapes(self) -> Shapes:
        """Return the name and shape of each model tensor that nodes send to each other, in state-dict order.

        This method must not import torch.
        """

    def load(self) -> LoadedTask:
        """Read and verify the data, and map it into memory.

        This method is called once per host. The first call may be slow.
        """


@dataclass(frozen=True, kw_only=True)
class PartlyExchanged:
    """Base class of tasks in which a part of the model can stay local to each node.

    Args:
        exchange: the names of the model's tensors that nodes exchange. All remaining tensors stay local to
            each node. In a name, ``*`` matches any text, and a leading ``!`` excludes the matching tensors.
            For example, ``"!fc.*"`` exchanges everything except the layer ``fc``.

    Raises:
        ConfigError: a name matches no tensor of the model, or no trained parameter is left to exchange.
    """

    exchange: str | tuple[str, ...] = "*"

    def __post_init__(self) -> None:
        names = [name for name, _ in chain(self.parameters(), self.statistics())]
        for pattern in self._patterns:
            name_pattern = pattern.removeprefix("!")
            if not any(fnmatchcase(name, name_pattern) for name in names):
                advice = suggest_choice(name_pattern, names)
                raise ConfigError(
                    format_problem("exchange", pattern, "the model has no tensor with this name", advice)
                )
        if not any(self._is_exchanged(name) for name, _ in self.parameters()):
            raise ConfigError(
                format_problem(
                    "exchange",
                    self.exchange,
                    "this setting excludes all trained parameters, so there is nothing to exchange",
                    'use "*" to exchange the whole model',
                )
            )

    def parameters(self) -> Shapes:
        """Return the name and shape of every trained tensor."""
        raise NotImplementedError

    def statistics(self) -> Shapes:
        """Return the name and shape of every untrained model tensor, such as BatchNorm's statistics.

        If nodes send these tensors to each other, the tensors are averaged like parameters.
        """
        return ()

    def shapes(self) -> Shapes:
        """Return the name and shape of every tensor that nodes exchange."""
        tensors = chain(self.statistics(), self.parameters())
        return tuple((name, shape) for name, shape in tensors if self._is_exchanged(name))

    def personal(self) -> Shapes:
        """Return the name and shape of every tensor that stays local to each node."""
        tensors = chain(self.parameters(), self.statistics())
        return tuple((name, shape) for name, shape in tensors if not self._is_exchanged(name))

    @property
    def _patterns(self) -> tuple[str, ...]:
        if isinstance(self.exchange, str):
            return (self.exchange,)
        return self.exchange

    def _is_exchanged(self, name: str) -> bool:
        excluded = [pattern.removeprefix("!") for pattern in self._patterns if pattern.startswith("!")]
        if any(fnmatchcase(name, pattern) for pattern in excluded):
            return False
        included = [pattern for pattern in self._patterns if not pattern.startswith("!")]
        if not included:
            return True
        return any(fnmatchcase(name, pattern) for pattern in included)


class FinalModel(np.ndarray[Any, np.dtype[np.float32]]):
    """A node's parameter vector at the end of a job, with the settings that say which model it belongs to.

    Attributes:
        settings: the keys and values of the experiment's ``[data]`` table, or None if they are unknown.
    """

    settings: Mapping[str, Any] | None

    def __array_finalize__(self, source: Any) -> None:
        self.settings = getattr(source, "settings", None)


FLOAT_BYTES = 4


class Outline(NamedTuple):
    """A summary of a task's model that can be used without loading its data or importing its class.

    Attributes:
        metric: the task's primary metric.
        shapes: the names and shapes of the tensors that nodes exchange. If nodes also exchange their
            optimizer state, its tensors come last.
        personal: the names and shapes of the tensors that stay local to each node.
        value_bytes: the size of one model value in a message. It is 2 if the parameters have 16 bits.
        follows: for each exchanged tensor of optimizer state, the index in ``shapes`` of the parameter that
            it belongs to. The two are sent together.
        shared_bytes: the memory that a host needs only once for all its nodes, such as frozen weights.
        statistics: the first tensors of ``shapes``, which are not trained, such as running statistics.
    """

    metric: Metric
    shapes: Shapes
    personal: Shapes = ()
    value_bytes: int = FLOAT_BYTES
    follows: tuple[int, ...] = ()
    shared_bytes: int = 0
    statistics: Shapes = ()

    @property
    def parameters(self) -> int:
        """The number of values that nodes exchange, including any exchanged optimizer state."""
        return size_of(self.shapes)

    @property
    def entries(self) -> int:
        """The length of a node's parameter vector, including values that are not sent to other nodes."""
        return self.parameters + size_of(self.personal)

    @property
    def model_bytes(self) -> int:
        """The size in bytes of a message that carries all exchanged values."""
        return self.parameters * self.value_bytes

    @property
    def optimizer_state_slice(self) -> slice:
        """The slice of a node's parameter vector that holds optimizer state, such as momentum.

        The slice is empty unless nodes send their optimizer state along with the model.
        """
        model_tensor_count = len(self.shapes) - len(self.follows)
        start = size_of(self.shapes[:model_tensor_count])
        return slice(start, self.parameters)


def outline(task: Task) -> Outline:
    """Return a summary of the model of ``task``: its tensor shapes, primary metric and memory needs."""
    personal = task.personal() if hasattr(task, "personal") else ()
    value_bytes = getattr(task, "value_bytes", FLOAT_BYTES)
    follows = getattr(task, "follows", ())
    shared_bytes = getattr(task, "shared_bytes", 0)
    shapes = task.shapes()
    model_task = task
    if follows and hasattr(task, "task"):  # The task adds the optimizer state to an inner task.
        model_task = task.task
    untrained: Shapes = ()
    if isinstance(model_task, PartlyExchanged):
        untrained = model_task.statistics()
    statistics = tuple(takewhile(lambda entry: entry in untrained, shapes))
    return Outline(task.metric, shapes, personal, value_bytes, follows, shared_bytes, statistics)


def batch_sizes(sample_count: int, batch: int, *, drop_last: bool = False) -> list[int]:
    """Return the size of every mini-batch in one epoch over ``sample_count`` samples.

    With ``drop_last``, a smaller last batch is left out unless it is the only batch.
    """
    full_batches, remainder = divmod(sample_count, batch)
    sizes = [batch] * full_batches
    drops_remainder = drop_last and full_batches > 0
    if remainder > 0 and not drops_remainder:
        sizes.append(remainder)
    return sizes


def size_of(shapes: Shapes) -> int:
    """Return the total number of values in tensors with these ``shapes``."""
    return sum(prod(shape) for _, shape in shapes)
