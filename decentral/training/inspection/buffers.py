"""Finds the buffers and frozen parameters of which every node needs its own copy."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext

import torch

from decentral.errors import ConfigError
from decentral.training.batch_statistics import find_tracking_layers, layers_with_statistics
from decentral.training.flat_model import (
    USE_A_BUFFER,
    ModuleBuilder,
    describe_change,
    named_tensors,
)
from decentral.training.inspection.python_state import Snapshot, fingerprint, memory_groups
from decentral.training.inspection.steps import BATCH_SIZE_PERIOD, Steps, is_small
from decentral.training.inspection.tracing import Trace, storage_of
from decentral.training.randomness.rng_state import RngScope, rng_fingerprint_without_torch

_BRANCHING_STEPS = 16
"""Steps to run for a model that branches. A layer skipped half of the time is missed once in 65,536."""
_SCHEDULED_STEPS = 100
"""Steps to run for a small model that branches and changes custom buffers, such as a step counter."""


class Observation:
    """Runs a few training steps of a torch module, and finds which buffers and frozen parameters change.

    Every node needs its own copy of such tensors. Python variables that the steps change are restored
    afterwards.

    Attributes:
        training: the trace of the training steps.
        evaluation: the trace of an evaluation.
        steps: the number of steps needed to observe the module's behavior.
        small: whether the module has at most ``SMALL_MODEL_SIZE`` elements.
        draws: whether the module draws from the global generators of Python or numpy.
        changed: names of the tensors that training writes to.
        may_change: names of other tensors that later steps may change.
        constants: names of the remaining buffers and frozen parameters that the steps read.
        attributes: paths of the tensors that the steps read and that are neither parameters nor buffers.
        aliased: names of the tensors that share their memory with another tensor.
        assigns: whether a tensor was replaced, or a trained parameter was modified in place.
        needs_replay: whether the steps must be repeated to classify the Python variables. This is false
            for a large model that has changed none, and that neither branches nor assigns to its tensors.
    """

    def __init__(self, module: torch.nn.Module, steps: Steps) -> None:
        self._module, self._tensors = module, named_tensors(module)
        self._storages = {name: storage_of(value) for name, value in self._tensors.items()}
        self._untrained = [name for name, value in self._tensors.items() if not value.requires_grad]
        self.small = is_small(module)
        compared = self._untrained if self.small else [name for name, _ in module.named_buffers()]
        self._values = {name: fingerprint(self._tensors[name]) for name in compared}
        shared = {storage_of(group[0]) for group in memory_groups(module) if len(group) > 1}
        self.aliased = {name for name, storage in self._storages.items() if storage in shared}
        self.training, self.evaluation = Trace(), Trace()
        snapshot = Snapshot({"model": module, **steps.roots})
        unregistered = [(path, storage_of(value)) for path, value in snapshot.unregistered]
        self.needs_replay = self.small
        try:
            self._run(steps, snapshot)
            self._classify()
        except BaseException:
            snapshot.restore()
            raise
        # Later checks need trained values, because a new BatchNorm layer, for example, has almost no effect.
        if self.needs_replay:
            snapshot.restore()
        for variable in snapshot.changed():
            if isinstance(variable.value, Iterator):  # itertools.cycle shows its progress only at first
                raise ConfigError(describe_change(variable))
        read = self.training.inputs() | self.evaluation.inputs()
        unchanged = [name for name in self._untrained if name not in (*self.changed, *self.may_change)]
        self.constants = [name for name in unchanged if self._storages[name] in read]
        registered = set(self._storages.values())
        self.attributes = [path for path, storage in unregistered if storage in read - registered]

    def _run(self, steps: Steps, snapshot: Snapshot) -> None:
        module, random_state = self._module, rng_fingerprint_without_torch()
        for step in range(BATCH_SIZE_PERIOD):
            steps.train(module, step, self.training)
            self._note_changes(snapshot)
        self.draws = rng_fingerprint_without_torch() != random_state
        self.steps, changed = BATCH_SIZE_PERIOD, self._changed_values()
        self._branches = self.training.reads_values or self.draws
        if self._branches and (
            self.small or not find_tracking_layers(module).keys() <= layers_with_statistics(changed)
        ):
            self.steps = (
                _SCHEDULED_STEPS if self.small and self._has_custom_buffer(changed) else _BRANCHING_STEPS
            )
        for step in range(BATCH_SIZE_PERIOD, self.steps):
            steps.train(module, step)
        self.changed = self._written_by_training()
        with self.evaluation.with_python():
            steps.evaluate(module)
        self._note_changes(snapshot)
        self.draws = rng_fingerprint_without_torch() != random_state

    def _note_changes(self, snapshot: Snapshot) -> None:
        """Set ``needs_replay`` if more has changed than the values of tensors that are stored per node."""
        if self.needs_replay:
            return
        statistics = self._written_by_training()
        per_node = {
            id(tensor)
            for name, tensor in self._tensors.items()
            if (name in statistics and not tensor.requires_grad)
            or (name not in self._untrained and tensor.requires_grad)
        }
        self.needs_replay = any(
            id(variable.value) not in per_node or variable.get() is not variable.value
            for variable in snapshot.changed()
        )

    def _written_by_training(self) -> list[str]:
        """Return the names of the buffers and frozen parameters that the training steps changed.

        A buffer also counts if it was overwritten with the same values.
        """
        current, changed = dict(self._module.named_buffers()), self._changed_values()

        def written(name: str) -> bool:
            return (
                self._storages[name] in self.training.written
                or storage_of(current[name]) != self._storages[name]
            )

        return [
            name
            for name in self._untrained
            if name in changed or (self._keeps_its_shape(name, current) and written(name))
        ]

    def _changed_values(self) -> list[str]:
        """Return the names of the buffers and frozen parameters with new values but the same shape."""
        current, written = named_tensors(self._module), self.training.written | self.evaluation.written

        def changed(name: str) -> bool:
            if name in self._values:
                return bool(fingerprint(current[name]) != self._values[name])
            return self._storages[name] in written or storage_of(current[name]) != self._storages[name]

        return [name for name in self._untrained if self._keeps_its_shape(name, current) and changed(name)]

    def _keeps_its_shape(self, name: str, current: Mapping[str, torch.Tensor]) -> bool:
        shape = self._values[name][0] if name in self._values else self._tensors[name].shape
        return name in current and current[name].shape == shape and self._storages[name] is not None

    def _has_custom_buffer(self, names: Collection[str]) -> bool:
        """Return whether any tensor in ``names`` is outside the model's BatchNorm-like layers.

        These layers are the normalization layers that keep running statistics.
        """
        return any(name.rpartition(".")[0] not in find_tracking_layers(self._module) for name in names)

    def _classify(self) -> None:
        current, written = named_tensors(self._module), self.training.written | self.evaluation.written
        replaced = {
            name
            for name, old_storage in self._storages.items()
            if name in current and storage_of(current[name]) != old_storage
        }
        modified = {name for name, storage in self._storages.items() if storage in written}
        modified |= set(self._changed_values())  # by the evaluation
        scheduled = self.small and self._branches and self._has_custom_buffer(self.changed)
        self.may_change = [
            name
            for name in self._untrained
            if name not in self.changed and self._keeps_its_shape(name, current)
            if scheduled or name in replaced or name in modified
        ]
        modified_in_evaluation = not self.evaluation.written.isdisjoint(self._storages.values())
        self.assigns = bool(replaced or modified - set(self._untrained) or modified_in_evaluation)
        self.needs_replay |= self.assigns or self._branches or self.draws or self.evaluation.reads_values


def derived_from_weights(factory: ModuleBuilder, observation: Observation) -> list[str]:
    """Return the names of constant tensors that are computed from the initial weights, such as pruning masks.

    Other constants can be shared by all nodes and seeds. These cannot, because they must match the initial
    weights, which differ from seed to seed.

    Raises:
        ConfigError: such a tensor is neither a buffer nor a parameter of the module.
    """
    candidates = {
        *observation.constants,
        *(path for path in observation.attributes if path.startswith("model.")),
    }

    def build(seed: int, trace: Trace | None = None) -> tuple[torch.nn.Module, dict[str, torch.Tensor]]:
        with RngScope(seed), trace or nullcontext():
            module = factory()
        tensors = named_tensors(module) | dict(Snapshot({"model": module}).unregistered)
        return module, {name: value for name, value in tensors.items() if name in candidates}

    if not candidates:
        return []
    (_, first), (_, second) = build(0), build(1)
    seed_dependent = [
        name for name in first if name in second and fingerprint(first[name]) != fingerprint(second[name])
    ]
    if not seed_dependent:
        return []
    module, tensors = build(0, trace := Trace())
    weights = trace.sources(storage_of(value) for value in module.parameters() if value.requires_grad)
    derived = [name for name in seed_dependent if weights & trace.sources([storage_of(tensors[name])])]
    for path in set(derived) - set(observation.constants):
        raise ConfigError(
            f"{path} is computed from the initial weights, which differ from seed to seed; {USE_A_BUFFER}"
        )
    return derived
