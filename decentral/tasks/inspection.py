"""Runs a user's model for a few steps to find all state that training changes.

Nodes share one module per process, so every piece of state needs one of these outcomes:

* A buffer or frozen parameter that changes becomes part of each node's flat model.
* A random number generator gets one state per node.
* A Python variable may change if no later result depends on it, as with a cache or a log.
* Anything else is refused.

The inspection also looks for what a recorded step would miss, such as hooks and branches on tensor values.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decentral import AnyArray, FloatArray, IntArray
from decentral.errors import ConfigError
from decentral.tasks.base import Split
from decentral.tasks.batch_statistics import averaging, normalising
from decentral.tasks.draws import Draws, drawn_without_torch
from decentral.tasks.findings import Findings
from decentral.tasks.flat_model import (
    USE_A_BUFFER,
    Factory,
    FlatModel,
    UserCode,
    flatten,
    in_mode,
    named_tensors,
)
from decentral.tasks.python_state import Snapshot, Variable, fingerprint, memory_groups
from decentral.tasks.rows import Prepare, Rows
from decentral.tasks.scores import Loss
from decentral.tasks.tracing import Operation, Trace, storage_of

_BATCH_SIZES = 4, 2, 4
"""Sizes of the first steps, which are traced. Later steps repeat them."""
_BRANCHING_STEPS = 16
"""Steps for a model that branches: a layer that is skipped half of the time is missed once in 65,536."""
_SCHEDULED_STEPS = 100
"""Steps for a small model that branches and has its own changing buffers, such as a step counter."""
_SMALL_MODEL = 1_000_000
"""The number of values up to which further steps and copies of a model cost little."""
_LEARNING_RATE = 0.01
_INDEXING = {"embedding", "_embedding_bag", "index", "index_select", "gather", "scatter", "scatter_"}
_MAX_COLUMNS = 64
_ARITHMETIC = {
    "add",
    "sub",
    "rsub",
    "neg",
    "mul",
    "div",
    "sum",
    "mean",
    "detach",
    "clone",
    "_to_copy",
    "view",
}


@dataclass(frozen=True)
class Steps:
    """Training and evaluation steps as a plain PyTorch loop does them, on fixed small batches."""

    splits: Mapping[Split, Rows]
    prepare: Prepare
    augment: Prepare | None
    loss: Loss

    @property
    def roots(self) -> dict[str, Any]:
        """The user's objects that a step calls, besides the module."""
        return {
            "loss": self.loss,
            "prepare": self.prepare,
            "augment": self.augment,
            "train": self._train.read,
        }

    @property
    def _train(self) -> Rows:
        return self.splits["train"]

    def places(self, size: int, seed: int = 0) -> IntArray:
        """Return the places of ``size`` random training samples."""
        return self._train.at(np.random.default_rng(seed).integers(len(self._train), size=size))

    def backward(self, module: torch.nn.Module, places: IntArray, trace: Trace | None = None) -> torch.Tensor:
        """Compute the gradients of a batch and return its loss."""
        module.zero_grad()
        inputs, targets = map(torch.from_numpy, self._train.taken(places))
        with trace.with_python() if trace else nullcontext():
            inputs = self.prepare(inputs)
            loss = self.loss(module(inputs if self.augment is None else self.augment(inputs)), targets)
            loss.backward()  # type: ignore[no-untyped-call]
        return loss.detach()

    def train(self, module: torch.nn.Module, step: int, trace: Trace | None = None) -> torch.Tensor:
        """Run training step number ``step``, with a small bounded update, and return its loss."""
        loss = self.backward(module, self.places(_BATCH_SIZES[step % len(_BATCH_SIZES)], step), trace)
        with torch.no_grad():
            for parameter in module.parameters():
                if parameter.grad is not None:
                    parameter.sub_(parameter.grad.to_dense().nan_to_num().clamp(-1, 1), alpha=_LEARNING_RATE)
        return loss

    def evaluate(
        self, module: torch.nn.Module, places: IntArray, trace: Trace | None = None, split: Split = "train"
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the outputs for a batch in evaluation mode, and their loss."""
        rows = self.splits[split]
        inputs, targets = torch.from_numpy(rows.inputs[places]), torch.from_numpy(rows.labels[places])
        with (
            torch.no_grad(),
            in_mode(module, training=False),
            trace.with_python() if trace else nullcontext(),
        ):
            outputs = module(self.prepare(inputs))
            return outputs.clone(), self.loss(outputs, targets)


@contextmanager
def one_thread() -> Iterator[None]:
    """Compute with one thread, as nodes do, so that a check has the same outcome in every process."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def inspect_model(factory: Factory, module: torch.nn.Module, steps: Steps) -> Findings:
    """Return what training ``module``, a result of ``factory``, changes. ``module`` is unusable afterwards.

    Raises:
        ConfigError: the model has state that cannot be kept per node, or the data has an index out of range.
    """
    with one_thread(), Draws():
        module.train()
        seen = _Observation(module, steps)
        private = [*seen.may_change, *_derived_from_weights(factory, seen)]
        tensors = named_tensors(module)
        per_node = {*seen.changed, *private}
        shapes = tuple(
            (name, tuple(value.shape))
            for name, value in tensors.items()
            if value.requires_grad or name in per_node
        )
        x = flatten(tensors, shapes)
        model = FlatModel(lambda: module, shapes, user_code=UserCode(steps.roots))
        assert model.snapshot is not None
        try:
            scratch, generators = _classify_variables(_Replay(model, x, steps), seen)
            _check_indices(module, steps, seen)
            return Findings(
                statistics=tuple(seen.changed),
                private=tuple(name for name in tensors if name in private),
                user_code=UserCode(steps.roots, scratch, generators, tuple(seen.changed)),
                needs_eager=next(_reasons_for_eager(model, steps, seen, scratch, generators), None),
                needs_whole_batch=_nonlinear_in_the_batch(seen.training.operations),
                per_sample=_is_per_sample(module, steps),
            )
        finally:
            model.snapshot.restore()


class _Observation:
    """Traces the first steps of a module, and finds the buffers and frozen parameters that they change.

    The Python state is restored afterwards.

    Attributes:
        training: the trace of the training steps.
        evaluation: the trace of an evaluation.
        steps: how many steps it takes to see what the module does.
        small: whether the module has at most ``_SMALL_MODEL`` values.
        draws: whether it draws from the global generators of Python or numpy.
        changed: names of the tensors whose values changed.
        may_change: names of other tensors that later steps may change.
        constants: names of the remaining buffers and frozen parameters that the steps read.
        attributes: paths of the unregistered tensors that the steps read.
        aliased: names of the tensors that share their memory with another tensor.
        assigns: whether a tensor was replaced, or a trained parameter was modified in place.
    """

    def __init__(self, module: torch.nn.Module, steps: Steps) -> None:
        self._module, self._tensors = module, named_tensors(module)
        self._storages = {name: storage_of(value) for name, value in self._tensors.items()}
        self._fixed = [name for name, value in self._tensors.items() if not value.requires_grad]
        self.small = sum(value.numel() for value in self._tensors.values()) <= _SMALL_MODEL
        compared = self._fixed if self.small else [name for name, _ in module.named_buffers()]
        self._values = {name: fingerprint(self._tensors[name]) for name in compared}
        shared = {storage_of(group[0]) for group in memory_groups(module) if len(group) > 1}
        self.aliased = {name for name, storage in self._storages.items() if storage in shared}
        self.training, self.evaluation = Trace(), Trace()
        snapshot = Snapshot({"model": module, **steps.roots})
        loose = [(path, storage_of(value)) for path, value in snapshot.unregistered]
        try:
            self._run(steps)
            self._classify()
        finally:
            snapshot.restore()
        read = self.training.inputs() | self.evaluation.inputs()
        unchanged = [name for name in self._fixed if name not in (*self.changed, *self.may_change)]
        self.constants = [name for name in unchanged if self._storages[name] in read]
        registered = set(self._storages.values())
        self.attributes = [path for path, storage in loose if storage in read - registered]

    def _run(self, steps: Steps) -> None:
        module, random_state = self._module, drawn_without_torch()
        for step in range(len(_BATCH_SIZES)):
            steps.train(module, step, self.training)
        steps.evaluate(module, steps.places(2), self.evaluation)
        self.draws = drawn_without_torch() != random_state
        self.steps, changed = len(_BATCH_SIZES), self._changed_values()
        self._branches = self.training.reads_values or self.draws
        if self._branches and (self.small or not averaging(module).keys() <= normalising(changed)):
            self.steps = _SCHEDULED_STEPS if self.small and self._custom(changed) else _BRANCHING_STEPS
        for step in range(len(_BATCH_SIZES), self.steps):
            steps.train(module, step)

    def _changed_values(self) -> list[str]:
        """Return the untrained tensors that have new values of the same shape."""
        now, written = named_tensors(self._module), self.training.written | self.evaluation.written

        def changed(name: str) -> bool:
            if name in self._values:
                return bool(fingerprint(now[name]) != self._values[name])
            return self._storages[name] in written or storage_of(now[name]) != self._storages[name]

        return [name for name in self._fixed if self._keeps_its_shape(name, now) and changed(name)]

    def _keeps_its_shape(self, name: str, now: Mapping[str, torch.Tensor]) -> bool:
        shape = self._values[name][0] if name in self._values else self._tensors[name].shape
        return name in now and now[name].shape == shape and self._storages[name] is not None

    def _custom(self, names: Collection[str]) -> bool:
        """Return whether any of these tensors is not a statistic of a normalization layer."""
        return any(name.rpartition(".")[0] not in averaging(self._module) for name in names)

    def _classify(self) -> None:
        now, written = named_tensors(self._module), self.training.written | self.evaluation.written
        replaced = {
            name for name, was in self._storages.items() if name in now and storage_of(now[name]) != was
        }
        modified = {name for name, storage in self._storages.items() if storage in written}
        self.changed = self._changed_values()
        scheduled = self.small and self._branches and self._custom(self.changed)
        self.may_change = [
            name
            for name in self._fixed
            if name not in self.changed and self._keeps_its_shape(name, now)
            if scheduled or name in replaced or name in modified
        ]
        modified_in_evaluation = not self.evaluation.written.isdisjoint(self._storages.values())
        self.assigns = bool(replaced or modified - set(self._fixed) or modified_in_evaluation)


def _derived_from_weights(factory: Factory, seen: _Observation) -> list[str]:
    """Return the constant tensors that were computed from the initial weights, such as a pruning mask.

    Every run draws new weights, so such a tensor has to be drawn with them.

    Raises:
        ConfigError: such a tensor is not registered with the module.
    """
    wanted = {*seen.constants, *(path for path in seen.attributes if path.startswith("model."))}

    def build(seed: int, trace: Trace | None = None) -> tuple[torch.nn.Module, dict[str, torch.Tensor]]:
        with Draws(seed), trace or nullcontext():
            module = factory()
        tensors = named_tensors(module) | dict(Snapshot({"model": module}).unregistered)
        return module, {name: value for name, value in tensors.items() if name in wanted}

    if not wanted:
        return []
    (_, first), (_, second) = build(0), build(1)
    random = [
        name for name in first if name in second and fingerprint(first[name]) != fingerprint(second[name])
    ]
    if not random:
        return []
    module, tensors = build(0, trace := Trace())
    weights = trace.sources(storage_of(value) for value in module.parameters() if value.requires_grad)
    derived = [name for name in random if weights & trace.sources([storage_of(tensors[name])])]
    for path in set(derived) - set(seen.constants):
        raise ConfigError(
            f"{path} is computed from the initial weights, which every run draws; {USE_A_BUFFER}"
        )
    return derived


@dataclass(frozen=True)
class _Replay:
    """Runs the same steps from the same initial model ``x`` again and again."""

    model: FlatModel
    x: FloatArray
    steps: Steps

    def run(self, count: int, before: Callable[[], None] = lambda: None) -> tuple[list[Any], list[Variable]]:
        """Run ``count`` steps, calling ``before`` ahead of every forward pass.

        Returns:
            All results, and the variables that changed at any time.
        """
        module, snapshot = self.model.module, self.model.snapshot
        assert snapshot is not None
        results: list[Any] = []
        changed: dict[Variable, None] = {}
        self.model.load(self.x)
        with Draws():
            for step in range(count):
                before()
                results.append(self.steps.train(module, step))
                changed |= dict.fromkeys(snapshot.changed())
                if step in (0, count - 1):
                    before()
                    results += self.steps.evaluate(module, self.steps.places(2))
                    changed |= dict.fromkeys(snapshot.changed())
        return [*results, torch.from_numpy(self.model.x.copy())], [*changed]


def _classify_variables(replay: _Replay, seen: _Observation) -> tuple[list[str], list[str]]:
    """Return the paths of the variables that change harmlessly, and of the generators that are drawn from.

    Raises:
        ConfigError: a later result depends on a variable that changes.
    """
    snapshot = replay.model.snapshot
    assert snapshot is not None
    expected, changed = replay.run(seen.steps)
    generators = [each.path for each in changed if each.path in snapshot.generators]
    variables = [each for each in changed if each.path not in generators]
    final = {each: fingerprint(each.get()) for each in variables}
    snapshot.restore()
    suspects = snapshot.changed()  # these changes cannot be undone, so they cannot be tested
    if variables and not suspects and (read := _read_variables(replay, variables, seen.steps)):
        # A cache or an intermediate result can be forgotten at any time, and does not accumulate.
        results = _run_or_fail(replay, seen.steps, lambda: _restore(read))
        suspects = [each for each in read if fingerprint(each.get()) != final[each]]
        if not seen.training.unpredictable and fingerprint(results) != fingerprint(expected):
            suspects = suspects or read
    if suspects:
        raise ConfigError(
            f"{suspects[0].path} changes while the model runs, and later steps depend on it; {USE_A_BUFFER}"
        )
    if seen.small and not seen.training.unpredictable:
        again, _ = replay.run(seen.steps)
        if not all(map(_close, again, expected)):
            raise ConfigError(
                f"the same steps from the same weights give different results, so the model keeps state "
                f"outside its parameters and buffers; {USE_A_BUFFER}"
            )
    return [each.path for each in variables], generators


def _restore(variables: Sequence[Variable]) -> None:
    for variable in variables:
        variable.restore()


def _run_or_fail(replay: _Replay, count: int, before: Callable[[], None]) -> list[Any] | None:
    """Return the results of a run with tampered variables, or None if the model cannot cope with that."""
    try:
        return replay.run(count, before)[0]
    except Exception:
        return None


class _WriteOnly:
    """A stand-in for a counter or a log, which accepts updates and notes every other use."""

    read = False

    def _update(self, *_: Any, **__: Any) -> _WriteOnly:
        return self

    def _read(self, *_: Any) -> Any:
        self.read = True
        raise TypeError("the value is not available")

    append = extend = add = update = setdefault = get = add_ = _update
    __add__ = __radd__ = __iadd__ = __getitem__ = __setitem__ = _update
    __getattr__ = __eq__ = __ne__ = __bool__ = __len__ = __iter__ = __contains__ = __hash__ = _read


def _read_variables(replay: _Replay, variables: Sequence[Variable], count: int) -> list[Variable]:
    """Return those of ``variables`` whose earlier value a step reads."""

    def is_read(variable: Variable) -> bool:
        stand_in = _WriteOnly()
        results = _run_or_fail(replay, count, lambda: variable.set(stand_in))
        other_route = any(content.changed() for content in variable.contents)
        return results is None or stand_in.read or other_route or fingerprint(results) != expected

    expected = fingerprint(replay.run(count)[0])
    return [variable for variable in variables if is_read(variable)]


def _close(first: torch.Tensor, second: torch.Tensor) -> bool:
    scale = float(second.float().nan_to_num(posinf=0, neginf=0).abs().max())
    return first.shape == second.shape and first.allclose(second, 1e-4, 1e-5 * scale, equal_nan=True)


def _check_indices(module: torch.nn.Module, steps: Steps, seen: _Observation) -> None:
    """Run the samples with the most extreme inputs and labels: compiled code does not check its indices.

    Raises:
        ConfigError: an index is out of range.
    """
    indexes = any(each.name in _INDEXING for each in (*seen.training.operations, *seen.evaluation.operations))
    for split, rows in steps.splits.items():
        found = _extreme_labels(rows.labels)
        if indexes:
            found += _extreme_inputs(rows.inputs, by_column=seen.small)
        for place in dict.fromkeys(found):
            places = np.array([place, place])  # BatchNorm needs two samples
            try:
                if split == "train":
                    steps.backward(module, places, Trace())
                else:
                    steps.evaluate(module, places, Trace(), split)
            except (IndexError, RuntimeError) as error:
                cause = str(error).partition("\n")[0].rstrip(".")
                step = "correct the data, or make the layer larger"
                raise ConfigError(f"the model fails on sample {place} of {split}: {cause}; {step}") from error


def _extreme_labels(labels: AnyArray) -> list[int]:
    """Return samples with the two smallest and the two largest labels, since one may be an ignored label."""
    if labels.dtype.kind == "f":
        return []
    _, first = np.unique(labels, return_index=True)
    return [int(index) // labels[0].size for index in (*first[:2], *first[-2:])]


def _extreme_inputs(inputs: AnyArray, *, by_column: bool) -> list[int]:
    found = [int(index) // inputs[0].size for index in (inputs.argmin(), inputs.argmax())]
    if by_column and inputs.ndim == 2 and inputs.shape[1] <= _MAX_COLUMNS:  # each may have its own embedding
        found += [*inputs.argmin(axis=0).tolist(), *inputs.argmax(axis=0).tolist()]
    return found


def _reasons_for_eager(
    model: FlatModel, steps: Steps, seen: _Observation, scratch: Sequence[str], generators: Sequence[str]
) -> Iterator[str]:
    """Yield what the model does that a recording of its tensor operations would not repeat."""
    module, traces = model.module, (seen.training, seen.evaluation)
    assert model.snapshot is not None
    if steps.splits["train"].read is not None:
        yield "the dataset draws random numbers for every batch"
    for name, value in module.named_parameters():
        if value._backward_hooks or value._post_accumulate_grad_hooks:
            yield f"model.{name} has a gradient hook"
    if any(isinstance(layer, torch.jit.ScriptModule) for layer in module.modules()):
        yield "the model contains TorchScript"
    if generators:
        yield f"the code draws random numbers from {generators[0]}"
    if scratch:
        yield f"the code changes the Python variable {scratch[0]}"
    habits = {
        "the forward pass assigns to a parameter or buffer": seen.assigns,
        "the code draws random numbers from Python or numpy": seen.draws,
        "the code reads the clock or uses an unseeded generator": any(each.unpredictable for each in traces),
        "the code sets the state of a random number generator": any(each.reseeds for each in traces),
        "the code reads tensor values in Python, as .item() does": any(each.reads_values for each in traces),
    }
    yield from filter(habits.get, habits)
    per_node = {storage_of(named_tensors(module)[name]) for name, _ in model.shapes}
    for path, tensor in model.snapshot.unregistered:
        if storage_of(tensor) in per_node:
            yield f"{path} is a second reference to a parameter or buffer"
    if not seen.aliased.isdisjoint(dict(model.shapes)):
        yield "two tensors of the model share their memory"


def _nonlinear_in_the_batch(operations: Sequence[Operation]) -> str | None:
    """Name an operation on a reduced value, such as a bound on the loss, that may matter only later."""
    for name, inputs, _ in operations:
        on_scalars = inputs and all(each.shape == () for each in inputs)
        if on_scalars and name.removesuffix("_") not in (*_ARITHMETIC, "ones_like", "expand"):
            return f"the code applies {name} to a value of the whole batch"
    return None


def _is_per_sample(module: torch.nn.Module, steps: Steps) -> bool:
    places = steps.places(8)
    whole, _ = steps.evaluate(module, places)
    try:
        parts = [steps.evaluate(module, part)[0] for part in np.split(places, [1, 4])]
        return _close(torch.cat(parts), whole)
    except Exception:  # the model may need more than one sample
        return False
