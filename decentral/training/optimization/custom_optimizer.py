"""Run a user's optimizer, and convert its state to arrays and back without losing any of it.

A node's optimizer state moves between processes and into checkpoints as arrays of fixed names and shapes. A
custom optimizer may keep tensors and numbers in four kinds of dictionaries, called *tables* here:

* ``optimizer.state[parameter]``, named by the index of the parameter;
* ``optimizer.state`` itself, under keys that are not parameters;
* each entry of ``optimizer.param_groups``;
* the attributes of the optimizer.

Anything else that the optimizer holds, such as a list, must never change. This is checked whenever the state
is saved.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, MutableMapping, Sequence
from functools import cached_property
from inspect import isclass, ismodule, isroutine
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from decentral import AnyArray
from decentral.errors import ConfigError, format_problem
from decentral.training.interfaces import TorchClass
from decentral.training.optimization.optimizer_classes import create_optimizer, find_factory
from decentral.training.randomness.rng_state import RngScope

if TYPE_CHECKING:
    import torch

LAYOUT_STEPS = 8
"""The number of trial steps in which an optimizer must create all its state."""
_ABSENT, _TENSOR, _NONE = 0, 1, 2
_NUMBER_CODES: Mapping[type, int] = {bool: 3, int: 4, float: 5, np.float64: 6, np.float32: 7, np.int64: 8}
"""Codes for the type of a saved number. Restoring the type matters, because it determines the rounding."""
_NUMBER_TYPES = {code: cls for cls, code in _NUMBER_CODES.items()}


class _TensorLayout(NamedTuple):
    """Everything about a tensor except its values. The strides can affect rounding."""

    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device


_Layout = dict[tuple[str, str], _TensorLayout | None]
"""The saved entries by table and key. The value is None for an entry that never holds a tensor."""
_layouts: dict[Hashable, _Layout] = {}


class CustomOptimizer:
    """One node's instance of a user's optimizer.

    The instance is created in the node's first step. Only then do the shared ``parameters`` hold this node's
    model, which the optimizer's constructor may copy.

    Args:
        parameters: the module's trained parameters, which all nodes of a process share.
        requested: the optimizer's name and settings.
        lr: the node's learning rate.
        scheduled: returns the settings that the schedule controls, for a given step. It returns an empty
            dictionary if there is no schedule.
    """

    def __init__(
        self,
        parameters: Sequence[torch.Tensor],
        requested: TorchClass,
        lr: float,
        scheduled: Callable[[int], Mapping[str, Any]],
    ) -> None:
        self._parameters, self._requested, self._lr, self._scheduled = parameters, requested, lr, scheduled
        self._optimizer: torch.optim.Optimizer | None = None
        self._constants: dict[tuple[str, str], object] = {}
        """A comparable copy of every entry that cannot be saved, taken when the optimizer was created."""
        self._scheduled_keys: set[str] = set()

    def reset(self) -> None:
        """Start with a new optimizer in the next step."""
        self._optimizer = None

    def step(self, settings: Mapping[str, Any]) -> None:
        """Apply the schedule's ``settings``, such as ``lr``, and update the parameters.

        Raises:
            ConfigError: the schedule would overwrite a setting that the optimizer has chosen.
        """
        optimizer = self._get_optimizer()
        if settings and len(optimizer.param_groups) > 1:
            problem = "a schedule would give all parameter groups of this optimizer the same settings"
            raise self._refusal(problem, "use one parameter group, or remove train.schedule")
        group = optimizer.param_groups[0]
        group.update(settings)
        self._scheduled_keys.update(settings)
        optimizer.step()
        for key, value in settings.items():
            if group[key] is not value and group[key] != value:
                problem = f"both this optimizer and train.schedule change the setting {key}"
                raise self._refusal(problem, "remove train.schedule")

    def state(self) -> dict[str, AnyArray]:
        """Return a copy of the optimizer's state, with the same names, shapes and types in every call.

        Each tensor has its own array. ``types`` says what each entry of the tables holds, and ``numbers`` has
        the values of the entries that hold a number. Before the first step, all arrays are zero.

        Raises:
            ConfigError: the optimizer has state that would be lost.
        """
        import torch

        layout = self._layout
        entries = {} if self._optimizer is None else self._check_entries(self._optimizer, layout)
        types, numbers = np.zeros(len(layout), dtype=np.int8), np.zeros(len(layout))
        arrays: dict[str, AnyArray] = {"types": types, "numbers": numbers}
        for index, (entry, tensor_layout) in enumerate(layout.items()):
            value = entries.get(entry)
            if isinstance(value, torch.Tensor):
                types[index] = _TENSOR
            elif value is not None:
                types[index], numbers[index] = _NUMBER_CODES[type(value)], value
            elif entry in entries:
                types[index] = _NONE
            if tensor_layout is not None:
                dtype = torch.float32 if tensor_layout.dtype == torch.bfloat16 else tensor_layout.dtype
                tensor = torch.zeros(tensor_layout.shape, dtype=dtype)  # numpy has no bfloat16
                if isinstance(value, torch.Tensor):
                    tensor.copy_(value.detach())
                arrays[".".join(entry)] = tensor.numpy()
        return arrays

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned. A state of all zeros resets the optimizer."""
        import torch

        if not state["types"].any():
            self.reset()
            return
        tables = self._tables(self._get_optimizer())
        saved = zip(self._layout.items(), state["types"].tolist(), state["numbers"].tolist(), strict=True)
        for ((table, key), layout), code, number in saved:
            if code == _ABSENT:
                tables[table].pop(key, None)
            elif code == _TENSOR:
                assert layout is not None
                tensor = torch.empty_strided(
                    layout.shape, layout.strides, dtype=layout.dtype, device=layout.device
                )
                tables[table][key] = tensor.copy_(torch.from_numpy(np.array(state[f"{table}.{key}"])))
            else:
                tables[table][key] = None if code == _NONE else _NUMBER_TYPES[code](number)
        assert self._optimizer is not None
        for index, parameter in enumerate(self._parameters):
            if tables[str(index)]:
                self._optimizer.state[parameter] = tables[str(index)]
            else:  # Some optimizers test `parameter in self.state` to find their first step.
                self._optimizer.state.pop(parameter, None)

    def _get_optimizer(self) -> torch.optim.Optimizer:
        if self._optimizer is None:
            self._optimizer = create_optimizer(self._requested, self._parameters, self._lr)
            self._constants = self._copy_unsaved(self._optimizer)
        return self._optimizer

    def _tables(self, optimizer: torch.optim.Optimizer) -> dict[str, MutableMapping[Any, Any]]:
        """Return the dictionaries in which the optimizer may keep its state, by name."""
        tables: dict[str, MutableMapping[Any, Any]] = {"state": optimizer.state, "attribute": vars(optimizer)}
        tables |= {f"group{index}": group for index, group in enumerate(optimizer.param_groups)}
        return tables | {
            str(index): optimizer.state.get(each, {}) for index, each in enumerate(self._parameters)
        }

    def _entries(self, optimizer: torch.optim.Optimizer) -> Iterator[tuple[tuple[str, str], Any, bool]]:
        """Yield the table and key of every entry, its value, and whether that value can be saved."""
        import torch

        parameters = {id(parameter) for parameter in self._parameters}
        for name, table in self._tables(optimizer).items():
            for key, value in table.items():
                if id(key) in parameters and name == "state":
                    continue  # This entry is a table itself.
                is_tensor = (
                    isinstance(value, torch.Tensor) and not value.is_sparse and id(value) not in parameters
                )
                is_number = type(value) in _NUMBER_CODES and (type(value) is not int or abs(value) <= 2**53)
                yield (
                    (name, str(key)),
                    value,
                    isinstance(key, str) and (is_tensor or is_number or value is None),
                )

    def _copy_unsaved(self, optimizer: torch.optim.Optimizer) -> dict[tuple[str, str], object]:
        """Return a comparable copy of every entry that cannot be saved."""
        tables = self._tables(optimizer)
        known = {id(each) for each in (optimizer, *self._parameters, *tables.values())}
        return {entry: _freeze(value, known) for entry, value, saved in self._entries(optimizer) if not saved}

    def _check_entries(self, optimizer: torch.optim.Optimizer, layout: _Layout) -> dict[tuple[str, str], Any]:
        """Return the entries to save. Raise ``ConfigError`` if they do not hold all the state."""
        import torch

        scheduled = {("group0", key) for key in self._scheduled_keys}  # The next step sets these again.
        unsaved = self._copy_unsaved(optimizer)
        for entry in sorted((unsaved.keys() | self._constants.keys()) - scheduled):
            if unsaved.get(entry) != self._constants.get(entry):
                problem = f"its steps change {_describe(entry)}, which cannot be saved with a node's state"
                raise self._refusal(problem, "keep each tensor and number directly in self.state[parameter]")
        entries = {entry: value for entry, value, saved in self._entries(optimizer) if saved}
        for entry, value in entries.items():
            fits = entry in layout or entry in scheduled
            if isinstance(value, torch.Tensor):
                expected = layout.get(entry)
                fits = expected is not None and (value.shape, value.dtype) == (expected.shape, expected.dtype)
            if not fits:
                problem = (
                    f"{_describe(entry)} appears late or changes its shape or type, so it cannot be saved"
                )
                raise self._refusal(problem, "create it in the first step, with its final shape and type")
        return entries

    @cached_property
    def _layout(self) -> _Layout:
        """The entries that hold the optimizer's state. Trial steps on dummy parameters reveal them."""
        import torch

        key = (
            find_factory("optimizer", self._requested.name),
            repr((self._requested.settings, self._lr, [*map(self._scheduled, range(LAYOUT_STEPS))])),
            *map(_layout_of, self._parameters),
        )
        if key in _layouts:
            return _layouts[key]
        layout: _Layout = {}
        with RngScope():
            dummies = [torch.nn.Parameter(torch.rand_like(each.detach())) for each in self._parameters]
            trial = CustomOptimizer(dummies, self._requested, self._lr, self._scheduled)
            for step in range(LAYOUT_STEPS + 1):  # The state of a new optimizer counts too.
                if step:
                    for dummy in dummies:
                        dummy.grad = torch.rand_like(dummy.detach())
                    trial.step(self._scheduled(step - 1))
                for entry, value, saved in trial._entries(trial._get_optimizer()):
                    if saved:
                        layout[entry] = (
                            _layout_of(value) if isinstance(value, torch.Tensor) else layout.get(entry)
                        )
        return _layouts.setdefault(key, dict(sorted(layout.items())))

    def _refusal(self, problem: str, advice: str) -> ConfigError:
        return ConfigError(format_problem("train.optimizer.name", self._requested.name, problem, advice))


def _layout_of(tensor: torch.Tensor) -> _TensorLayout:
    import torch

    strides = torch.empty_like(tensor, device="meta").stride()  # An expanded tensor gets dense strides.
    return _TensorLayout(tuple(tensor.shape), strides, tensor.dtype, tensor.device)


def _describe(entry: tuple[str, str]) -> str:
    """Return the Python expression for an entry of a table, as the optimizer's author would write it."""
    table, key = entry
    if table == "attribute":
        return f"self.{key}"
    if table.startswith("group"):
        return f'self.param_groups[{table.removeprefix("group")}]["{key}"]'
    return f'self.state["{key}"]' if table == "state" else f'self.state[parameter]["{key}"]'


def _freeze(value: Any, known: Collection[int]) -> object:
    """Return a deep copy of ``value`` that can be compared with ``==``.

    ``known`` holds the IDs of objects whose contents are left out. This also ends cycles.
    """
    import torch

    if id(value) in known or isclass(value) or ismodule(value) or isroutine(value):
        return id(value)
    if isinstance(value, torch.Generator):
        value = value.get_state()
    if isinstance(value, torch.Tensor):
        value = value.detach().to_dense().cpu()
        value = (value.float() if value.dtype == torch.bfloat16 else value).numpy()
    if isinstance(value, np.ndarray):
        return value.shape, value.tobytes()
    known = {*known, id(value)}
    if isinstance(value, np.random.Generator | np.random.RandomState | random.Random):
        state = value.bit_generator.state if isinstance(value, np.random.Generator) else value.__reduce__()[2]
        return _freeze(state, known)
    if isinstance(value, Mapping):
        return [(_freeze(key, known), _freeze(item, known)) for key, item in value.items()]
    if isinstance(value, list | tuple | set | deque):
        return [_freeze(item, known) for item in value]
    return _freeze(vars(value), known) if hasattr(value, "__dict__") else repr(value)
