"""A task from what users have: a function that makes a torch module, and arrays or a data set."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cache, partial
from typing import Any, Literal, NamedTuple
from weakref import WeakSet

import torch

from decentral import AnyArray
from decentral.errors import ConfigError
from decentral.tasks.base import Metric, PartlyExchanged, Shapes, Split, Task
from decentral.tasks.custom.data import read_split, with_owners
from decentral.tasks.custom.factory import ModuleFactory
from decentral.tasks.custom.inspection import inspect_model
from decentral.tasks.custom.inspection_steps import Steps, is_small
from decentral.tasks.custom.objective import Objective, choose_objective, spread
from decentral.tasks.custom.python_state import Snapshot
from decentral.tasks.custom.refusals import refusing
from decentral.tasks.custom.tracing import Trace
from decentral.tasks.draws import Draws
from decentral.tasks.findings import Findings
from decentral.tasks.flat_model import Factory, agree, named_tensors
from decentral.tasks.models import LoadedTorchTask
from decentral.tasks.rows import IGNORED, Prepare, Rows
from decentral.tasks.scores import Loss, Score

_TRIED_SIZES = 2, 16, 64
"""Batch sizes with which a model is tried in turn: some losses and layers need a realistic batch."""
_EVALUATION_BATCH = 256
_ACTIVATION_BYTES = 1 << 26
"""The largest output of a layer in an evaluation batch; every trainer needs a few times as much memory."""
_inspected: WeakSet[Any] = WeakSet()
"""The cached functions that hold the outcome of an inspection."""


class _Found(NamedTuple):
    """What follows from the arguments of ``task``.

    Attributes:
        splits: the data.
        factory: builds the module.
        objective: the loss and the metrics.
        findings: what the inspection of the model found.
        parameters: the trained parameters.
        statistics: other floating-point tensors that training changes.
        counters: the integer tensors that training changes.
        private: other tensors of which every node has its own copy.
        value_bytes: the size of a parameter's value.
        prepare: turns a batch into the module's input.
        batch: the number of samples that are evaluated at once.
    """

    splits: dict[Split, Rows]
    factory: Factory
    objective: Objective
    findings: Findings
    parameters: Shapes
    statistics: Shapes
    counters: Shapes
    private: Shapes
    value_bytes: int
    prepare: Prepare
    batch: int


def task(
    *,
    model: Factory,
    train: Any,
    test: Any,
    loss: Loss | None = None,
    metrics: Mapping[str, Score] | None = None,
    higher_is_better: bool | None = None,
    prepare: Prepare | None = None,
    augment: Prepare | None = None,
    owners: tuple[Any, Any] | None = None,
    columns: tuple[str, str] | None = None,
) -> type[Task]:
    """A task of your own, for ``data.name = "my_file:TASK"`` (docs/own-model.md).

    Integer targets are classes 0..C-1, learnt with cross-entropy and judged by accuracy (``acc``). Targets of
    floating point are learnt with the mean squared error and judged by its root (``rmse``). With
    ``loss=nn.BCEWithLogitsLoss()``, targets of 0.0 and 1.0 are judged by accuracy.

    Args:
        model: makes the torch module, without arguments; its initial values are drawn anew for every seed.
        train: inputs and targets, N rows each (numpy, torch, lists); or a data set of torch, whose items are
            pairs of them, or of Hugging Face, with ``columns``. It is read once, and whole; items of a data
            set that draws random numbers are read again for every batch.
        test: as ``train``.
        loss: mean loss of a batch, from the module's output and the targets.
        metrics: scores by name, each from all outputs and targets of a split; the first one judges.
        higher_is_better: of the first metric; given with ``metrics``.
        prepare: turns a batch of raw inputs into what the module takes. Without it, floating point comes as
            the type of the parameters, and whole numbers as int64, which embeddings take.
        augment: changes a prepared batch before it is trained on; may draw random numbers.
        owners: user or writer of every row of ``train`` and of ``test``, of any type.
        columns: names of inputs and targets, where these have names.

    Returns:
        A class with the settings ``exchange`` and ``buffers``; to make an instance raises ``ConfigError``
        where model and data do not fit.
    """

    @cache
    def read() -> dict[Split, Rows]:
        return _read({"train": train, "test": test}, columns, owners, getattr(loss, "ignore_index", IGNORED))

    def prepare_for(module: torch.nn.Module) -> Prepare:
        return prepare or partial(_convert, kind=next(module.parameters()).dtype)

    @cache
    def find() -> _Found:
        _inspected.add(find)
        factory = ModuleFactory(
            model, lambda module: prepare_for(module)(_samples(read()["train"].inputs, 2))
        )
        errors = []
        for size in _TRIED_SIZES:
            with Draws():
                module = factory()
            try:
                return examine(factory, module, size)
            except ConfigError as error:
                errors.append(error)
                # A larger batch can only help if the user's code raised an exception.
                if error.__cause__ is None or (size > _TRIED_SIZES[0] and not is_small(module)):
                    break
        raise errors[-1] if errors[-1].__cause__ is None else errors[0]

    def examine(factory: Factory, module: torch.nn.Module, size: int) -> _Found:
        splits = read()
        module.train()
        parameters = {name: value for name, value in module.named_parameters() if value.requires_grad}
        agree(module, _shapes(parameters))
        prepares = prepare_for(module)
        snapshot = Snapshot({"model": module, "loss": loss, "prepare": prepare, "augment": augment})
        try:
            with Draws():
                outputs, most_samples = _try_forward(
                    module, _samples(splits["train"].inputs, size), prepares, augment
                )
                objective = choose_objective(splits, outputs, loss, metrics, higher_is_better)
        finally:
            snapshot.restore()
        with refusing("a training step fails", "correct the model or the loss"):
            findings = inspect_model(factory, module, Steps(splits, prepares, augment, objective.loss, size))
        tensors = named_tensors(module)
        changed = {name: tensors[name] for name in findings.statistics}
        return _Found(
            splits=splits,
            factory=factory,
            objective=objective,
            findings=findings,
            parameters=_shapes(parameters),
            statistics=_shapes({name: each for name, each in changed.items() if each.is_floating_point()}),
            counters=_shapes({name: each for name, each in changed.items() if not each.is_floating_point()}),
            private=_shapes({name: tensors[name] for name in findings.private}),
            value_bytes=max(value.element_size() for value in parameters.values()),
            prepare=prepares,
            # Outputs that depend on their batch are evaluated on as much of the split as possible at once.
            batch=min(_EVALUATION_BATCH, most_samples) if findings.per_sample else most_samples,
        )

    @dataclass(frozen=True, kw_only=True, repr=False)
    class OwnTask(PartlyExchanged):
        """A ``decentral.tasks.base.Task``.

        Args:
            buffers: what becomes of the statistics of BatchNorm and the like: ``average`` them as parameters
                are, keep them ``local``, or ``recompute`` them from a node's training rows when it is scored.
                Counters always stay where they are: an average of 100 and 101 steps is none.
        """

        buffers: Literal["average", "local", "recompute"] = "average"

        def __repr__(self) -> str:
            """Tasks of one process are told apart by it."""
            return f"OwnTask {id(type(self)):x} {self.exchange} {self.buffers}"

        @property
        def metric(self) -> Metric:
            return find().objective.primary

        @property
        def value_bytes(self) -> int:
            return find().value_bytes

        def check(self) -> None:
            """Nothing is left to check."""

        def parameters(self) -> Shapes:
            return find().parameters

        def statistics(self) -> Shapes:
            return find().statistics if self.buffers == "average" else ()

        def personal(self) -> Shapes:
            kept = {"average": (), "local": find().statistics, "recompute": ()}[self.buffers]
            counters = () if self.buffers == "recompute" else find().counters
            return (*super().personal(), *kept, *counters, *find().private)

        def load(self) -> LoadedTorchTask:
            found = find()
            return LoadedTorchTask(
                name="this task",
                splits=found.splits,
                module_factory=found.factory,
                shapes=self.shapes(),
                personal=self.personal(),
                task=self,
                recomputes=self.buffers == "recompute" and bool(found.statistics),
                prepare=found.prepare,
                augment=augment,
                batch=found.batch,
                loss=found.objective.loss,
                metrics=found.objective.metrics,
                findings=found.findings,
            )

    return OwnTask


def forget_inspections() -> None:
    """Inspect every task again when it is next used, since a script may have changed its variables."""
    for find in _inspected:
        find.cache_clear()


def _read(
    given: Mapping[Split, Any], columns: tuple[str, str] | None, owners: tuple[Any, Any] | None, ignored: int
) -> dict[Split, Rows]:
    splits = {
        split: replace(read_split(split, data, columns), ignored=ignored) for split, data in given.items()
    }
    if len({rows.labels.dtype for rows in splits.values()}) > 1:
        raise ConfigError("train and test: one has classes, the other floating point; convert the targets")
    return splits if owners is None else with_owners(splits, owners)


def _shapes(tensors: Mapping[str, torch.Tensor]) -> Shapes:
    return tuple((name, tuple(value.shape)) for name, value in tensors.items())


def _samples(inputs: AnyArray, size: int) -> torch.Tensor:
    return torch.from_numpy(inputs[spread(len(inputs), size)])


def _try_forward(
    module: torch.nn.Module, batch: torch.Tensor, prepare: Prepare, augment: Prepare | None
) -> tuple[torch.Tensor, int]:
    """Return the module's outputs for ``batch``, and the largest evaluation batch that fits into memory."""
    largest = 1

    def measure(module: torch.nn.Module, given: Any, output: Any) -> None:
        nonlocal largest
        if isinstance(output, torch.Tensor) and output.layout == torch.strided and not output.is_nested:
            largest = max(largest, output.nbytes // len(batch))

    about = f"the model fails with inputs of shape {tuple(batch.shape)} and type {batch.numpy().dtype}"
    step = "correct it, or give a prepare that makes of them what it takes"
    if not batch.is_floating_point():
        step += "; integers reach the model as int64, so convert features with astype(float)"
    with refusing(about, step), torch.nn.modules.module.register_module_forward_hook(measure), Trace():
        prepared = prepare(batch)
        output = module(prepared if augment is None else augment(prepared))
    if not isinstance(output, torch.Tensor):
        raise ConfigError(
            f"the model returns a {type(output).__name__}: expected one tensor; return that alone"
        )
    if output.shape[:1] != (len(batch),):
        found = f"returns shape {tuple(output.shape)} for a batch of {len(batch)} rows"
        raise ConfigError(f"the model {found}: expected ({len(batch)}, ...); keep the first axis")
    return output.detach(), max(1, _ACTIVATION_BYTES // largest)


def _convert(inputs: torch.Tensor, kind: torch.dtype) -> torch.Tensor:
    return inputs.to(kind) if inputs.is_floating_point() else inputs.long()
