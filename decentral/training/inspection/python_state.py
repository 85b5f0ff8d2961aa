"""A snapshot of the Python state that a user's model can reach, to detect and undo changes to it.

All nodes of a process share one torch module. That is only correct if training changes nothing except the
tensors that are swapped in for each node. The snapshot covers everything else: attributes, global variables,
closures, default arguments and class attributes, and the contents of containers, arrays and tensors in them.
"""

from __future__ import annotations

import dis
import gc
import sys
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache, partial
from io import IOBase
from operator import is_, length_hint
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from decentral.installed import is_user_file, is_users_class
from decentral.training.devices.mixed_devices import OnInputDevice
from decentral.training.inspection.tracing import Storage, storage_of
from decentral.training.randomness.user_generators import (
    Generator,
    get_state,
    has_private_state,
    is_generator,
    set_state,
)

MISSING: Any = object()
"""The value of a variable that does not exist."""

_SCALARS = bool, int, float, complex, str, bytes, type(None), np.generic
_SEQUENCES = list, tuple, deque, set, frozenset
_MAX_EXPLORED_ITEMS = 100
"""The items of a larger container are not explored: it holds data, not the state of a model."""
_MAX_ITEMS = 10_000
"""For a container with more items than this, only the length is watched."""
_MAX_VALUES = 1 << 18
"""The values of a larger array or tensor are not copied. Changes to a tensor still show in its version."""
_MAX_PARAMETER_VALUES = 1 << 12
"""The limit that replaces ``_MAX_VALUES`` for frozen parameters, of which a pretrained model has many."""
_REGISTRIES = "_parameters", "_buffers", "_modules"
_MODULE_INTERNALS = (
    *("_state_dict_", "_load_state_dict_", "_non_persistent_", "_is_full_backward_hook"),
    *("_forward_hooks_", "_forward_pre_hooks_", *_REGISTRIES),
)
"""Prefixes of the attributes of ``torch.nn.Module`` that need not be watched as variables."""


class _Content:
    """A saved copy of one mutable value, such as a list or a tensor, for detecting later changes to it."""

    def __init__(self, value: Any) -> None:
        self.value, self._saved = value, self._read(value)

    def changed(self) -> bool:
        return bool(self._read(self.value) != self._saved)

    def restore(self) -> None:
        """Undo changes to the saved value, such as items that were appended to a list.

        This default implementation does nothing. Unless a subclass overrides it, ``changed()`` keeps
        reporting the changes.
        """

    @staticmethod
    def _read(value: Any) -> Any:
        if isinstance(value, Iterator):
            return repr(value), length_hint(value), [fingerprint(each, 1) for each in gc.get_referents(value)]
        return len(value)


class _Container(_Content):
    """The saved contents of a list, deque, set or dictionary."""

    def changed(self) -> bool:
        current = self._read(self.value)
        return len(current) != len(self._saved) or not all(map(is_, current, self._saved))

    def restore(self) -> None:
        self.value.clear()
        if isinstance(self.value, dict):
            half = len(self._saved) // 2
            self.value.update(dict(zip(self._saved[:half], self._saved[half:], strict=True)))
        elif isinstance(self.value, set):
            self.value.update(self._saved)
            self._saved = self._read(self.value)  # the order may differ
        else:
            self.value.extend(self._saved)

    @staticmethod
    def _read(value: Any) -> Any:
        return [*value, *value.values()] if isinstance(value, dict) else [*value]


class _Array(_Content):
    def restore(self) -> None:
        self.value[...] = np.frombuffer(self._saved, self.value.dtype).reshape(self.value.shape)

    @staticmethod
    def _read(value: Any) -> Any:
        return value.tobytes()


class _Tensor(_Content):
    """A saved copy of a tensor, for detecting and undoing changes to it.

    All nodes of a process share one torch module, and each node loads its own parameters into it.
    ``per_node`` is true for a tensor that is overwritten in this way. Changes to the values of such a tensor
    are ignored.
    """

    def __init__(self, value: torch.Tensor, *, per_node: bool) -> None:
        limit = _MAX_PARAMETER_VALUES if isinstance(value, torch.nn.Parameter) else _MAX_VALUES
        self._per_node, self._data = per_node, value.data
        dense = storage_of(value) is not None and not value.is_meta and not value.is_quantized
        self._copy = value.detach().clone() if dense and not per_node and value.numel() <= limit else None
        self._requires_grad = value.requires_grad
        super().__init__(value)

    def restore(self) -> None:
        if not (self._requires_grad or self.value.is_leaf) and self.value._base is None:
            self.value.detach_()  # It was updated in place from activations. A view cannot be detached.
        if self.value.is_leaf:
            self.value.requires_grad_(self._requires_grad)
        if self._copy is not None:
            self.value.data = self._data.resize_(self._copy.shape).copy_(self._copy)

    def _read(self, value: Any) -> Any:  # type: ignore[override]
        if self._per_node:  # other tensors may share the memory and follow its version
            return value.requires_grad and value.is_leaf
        if self._copy is None:
            return value.requires_grad, storage_of(value), 0 if value.is_inference() else value._version
        return value.requires_grad, fingerprint(value)


class _Generator(_Content):
    def restore(self) -> None:
        set_state(self.value, np.frombuffer(self._saved, dtype=np.uint8))

    @staticmethod
    def _read(value: Any) -> Any:
        return get_state(value).tobytes()


class Variable:
    """A Python variable or attribute that is watched for changes, with its value at the time of a snapshot.

    Attributes:
        path: how a user would refer to the variable, such as ``model.encoder.steps``.
        holder: the namespace or object that contains the variable.
        value: the variable's value at the time of the snapshot.
        contents: saved copies of the lists, tensors and other mutable data in ``value``. Attributes of
            objects are not included, because they are variables themselves.
    """

    def __init__(self, path: str, holder: Any, key: str) -> None:
        self.path, self.holder, self._key = path, holder, key
        self.value = self.get()
        self.contents: list[_Content] = []

    def get(self) -> Any:
        """Return the variable's current value, or ``MISSING`` if the variable does not exist."""
        holder = self.holder
        if isinstance(holder, dict | type):
            return (holder if isinstance(holder, dict) else vars(holder)).get(self._key, MISSING)
        try:
            return getattr(holder, self._key)
        except (AttributeError, ValueError):  # an empty slot or closure cell
            return MISSING

    def set(self, value: Any) -> None:
        """Assign ``value``; ``MISSING`` deletes the variable."""
        if value is self.get():
            return
        if not isinstance(self.holder, dict):
            delattr(self.holder, self._key) if value is MISSING else setattr(self.holder, self._key, value)
        elif value is MISSING:
            del self.holder[self._key]
        else:
            self.holder[self._key] = value

    def changed(self) -> bool:
        """Return whether the value or its contents differ from the snapshot."""
        current = self.get()
        if current is not self.value and not (
            type(current) is type(self.value) and _equal_scalars(current, self.value)
        ):
            return True
        return any(content.changed() for content in self.contents)

    def restore(self) -> None:
        """Restore the value and contents from the snapshot, as far as possible."""
        self.set(self.value)
        for content in self.contents:
            if content.changed():
                content.restore()


def _equal_scalars(first: Any, second: Any) -> bool:
    return isinstance(first, _SCALARS) and bool(first == second)


class Snapshot:
    """A record of all Python variables that are reachable from ``roots``, to detect and undo later changes.

    The search follows the attributes of torch modules, of callables and of the user's own objects. It follows
    global variables only in the user's code, not in installed packages. Each variable is named by a path,
    such as ``model.encoder.steps``.

    Args:
        roots: the objects to start from by name, such as the module and the loss function.
        per_node: tensors into which each node loads its own values. Changes to these values are ignored.

    Attributes:
        generators: the random number generators that were found, by path.
        unregistered: the tensors that were found outside a module's parameters and buffers, each with its
            path.
    """

    def __init__(self, roots: Mapping[str, Any], per_node: Iterable[torch.Tensor] = ()) -> None:
        self.generators: dict[str, Generator] = {}
        self.unregistered: list[tuple[str, torch.Tensor]] = []
        self._per_node: set[Storage | None] = {storage_of(each) for each in per_node} - {None}
        self._variables: dict[tuple[int, str], Variable] = {}
        self._namespaces: list[tuple[str, Any, set[str]]] = []
        self._registries: set[int] = set()
        self._paths: Counter[str] = Counter()
        self._seen: dict[int, Any] = {}
        self._queue: deque[tuple[str, Any]] = deque()
        self._roots = dict(roots)
        for name in roots:
            self._watch(name, self._roots, name)
        self._explore_queue()

    def changed(self, ignored: Collection[str] = ()) -> list[Variable]:
        """Return the watched Python variables that have changed since the snapshot was taken.

        ``ignored`` lists variables to leave out, by dotted names such as ``model.encoder.steps``.
        """
        for path, holder, keys in self._namespaces:
            names = holder if isinstance(holder, dict) else vars(holder)
            if not keys.issuperset(names):
                for key in [key for key in names if key not in keys]:
                    keys.add(key)
                    if _is_watched(key):
                        added = self._variables[id(holder), key] = Variable(f"{path}.{key}", holder, key)
                        added.value = MISSING
        return [each for each in self._variables.values() if each.path not in ignored and each.changed()]

    def restore(self, ignored: Collection[str] = ()) -> None:
        """Give the watched Python variables their values from the snapshot back, as far as possible.

        ``ignored`` lists variables to leave unchanged, by dotted names such as ``model.encoder.steps``.
        """
        for variable in self.changed(ignored):
            variable.restore()

    def reset(self, restored: Collection[str], ignored: Collection[str]) -> bool:
        """Make the snapshot and the watched variables agree again, so that only later changes are reported.

        Both arguments list variables by dotted names, such as ``model.encoder.steps``. The variables in
        ``restored`` get their saved values back. The variables in ``ignored`` are skipped. For all other
        variables, the snapshot saves the new values. Return whether there were such new values.
        """
        has_new_values = False
        for variable in self.changed(ignored):
            if variable.path in restored:
                variable.restore()
            else:
                variable.value, variable.contents = variable.get(), []
                self._add_contents(variable, variable.value, variable.path, set())
                has_new_values = True
        self._explore_queue()
        return has_new_values

    def reaches(self, values: Iterable[object]) -> bool:
        """Return whether any of ``values`` is among the objects that were found while taking the snapshot."""
        return any(id(value) in self._seen for value in values)

    def _explore_queue(self) -> None:
        while self._queue:  # breadth first, so that every variable gets its shortest path
            self._explore(*self._queue.popleft())

    def _watch(self, path: str, holder: Any, key: str) -> Variable:
        if (id(holder), key) not in self._variables:
            self._paths[path] += 1
            unique = path if self._paths[path] == 1 else f"{path} ({self._paths[path]})"
            variable = self._variables[id(holder), key] = Variable(unique, holder, key)
            self._add_contents(variable, variable.value, path, set())
        return self._variables[id(holder), key]

    def _watch_all(self, path: str, holder: dict[str, Any] | type) -> None:
        keys = [*(holder if isinstance(holder, dict) else vars(holder))]
        self._namespaces.append((path, holder, set(keys)))
        for key in filter(_is_watched, keys):
            value = self._watch(f"{path}.{key}", holder, key).value
            if id(holder) in self._registries and type(value) is torch.Tensor and self._is_per_node(value):
                del self._variables[id(holder), key]  # a step may assign a new tensor to such a buffer

    def _is_per_node(self, tensor: torch.Tensor) -> bool:
        return storage_of(tensor) in self._per_node

    def _add_contents(self, variable: Variable, value: Any, path: str, seen: set[int]) -> None:
        value_type = type(value)  # isinstance() would make lazy proxies load their target
        if value is MISSING or issubclass(value_type, _SCALARS) or id(value) in seen:
            return
        seen.add(id(value))
        if issubclass(value_type, torch.Tensor):
            if id(variable.holder) not in self._registries:
                self.unregistered.append((variable.path, value))
            variable.contents.append(_Tensor(value, per_node=self._is_per_node(value)))
        elif issubclass(value_type, np.ndarray):
            if value.size <= _MAX_VALUES and value.flags.writeable and not value.dtype.hasobject:
                variable.contents.append(_Array(value))
        elif issubclass(value_type, (dict, *_SEQUENCES)):
            self._add_items(variable, value, path, seen)
        elif issubclass(value_type, Iterator) and not issubclass(value_type, IOBase):
            variable.contents.append(_Content(value))
        if id(value) not in self._seen and value_type.__module__ not in ("numpy", "collections"):
            self._seen[id(value)] = value
            self._queue.append((path, value))

    def _add_items(self, variable: Variable, container: Any, path: str, seen: set[int]) -> None:
        if len(container) > _MAX_ITEMS:
            variable.contents.append(_Content(container))
            return
        if not isinstance(container, tuple | frozenset):
            variable.contents.append(_Container(container))
        if len(container) > _MAX_EXPLORED_ITEMS:
            return
        # Items are named by position: the keys of hooks differ from one module to the next.
        for index, item in enumerate(container.values() if isinstance(container, dict) else container):
            self._add_contents(variable, item, f"{path}[{index}]", seen)

    def _explore(self, path: str, value: Any) -> None:
        """Add the variables inside ``value``, such as its attributes or its closure, to the snapshot."""
        value_type = type(value)
        if is_generator(value):
            if has_private_state(value):
                variable = self._watch(f"{path} (a generator)", {"generator": value}, "generator")
                variable.contents.append(_Generator(value))
                self.generators[variable.path] = value
        elif value_type is FunctionType:
            self._explore_function(value)
        elif value_type in (MethodType, BuiltinMethodType):
            self._follow(path, getattr(value, "__func__", None), value.__self__)
        elif value_type is OnInputDevice:
            self._explore(path, value.function)
        elif value_type is partial:
            self._follow(path, value.func, value.args, value.keywords)
        elif value_type in (staticmethod, classmethod, property):
            self._follow(path, value.fget if value_type is property else value.__func__)
        elif issubclass(value_type, ModuleType):
            if is_user_file(vars(value).get("__file__")):
                self._watch_all(value.__name__, vars(value))
        elif issubclass(value_type, type):
            for base in filter(is_users_class, value.__mro__):
                self._watch_all(base.__name__, base)
        else:
            self._explore_instance(path, value)

    def _explore_instance(self, path: str, value: Any) -> None:
        value_type = type(value)
        if not callable(value) and not _holds_settings(value_type):
            return  # a logger or a progress bar, whose state does not affect the model
        attributes = getattr(value, "__dict__", None)
        if isinstance(attributes, dict):
            if issubclass(value_type, torch.nn.Module):
                for registry in (attributes.get(name) for name in _REGISTRIES):
                    if isinstance(registry, dict):  # a TorchScript module uses another type
                        self._registries.add(id(registry))
                        self._watch_all(path, registry)
            self._watch_all(path, attributes)
        for name in getattr(value_type, "__slots__", ()) if is_users_class(value_type) else ():
            self._watch(f"{path}.{name}", value, name)
        self._follow(path, value_type)

    def _explore_function(self, function: FunctionType) -> None:
        code, name = function.__code__, function.__name__
        if is_user_file(code.co_filename):
            for key in _names_in(code, "LOAD_GLOBAL", "STORE_GLOBAL"):
                self._watch(key, function.__globals__, key)
            for key in _names_in(code, "IMPORT_NAME"):
                self._follow(key, sys.modules.get(key))
            self._watch_all(name, vars(function))
            for key in ("__defaults__", "__kwdefaults__"):
                self._watch(f"a default argument of {name}", function, key)
        # The closure of an installed decorator or hook wrapper can hold the user's function.
        for key, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._watch(key, cell, "cell_contents")

    def _follow(self, path: str, *values: Any) -> None:
        """Extend the snapshot with ``values`` and the objects that they refer to, under the name ``path``.

        This is for objects that are not held by a variable, such as the function behind a bound method.
        """
        values = tuple(each for each in values if each is not None and id(each) not in self._seen)
        for value in values:
            self._watch(path, {"value": value}, "value")


def memory_groups(module: torch.nn.Module) -> list[list[torch.Tensor]]:
    """Return the parameters, buffers and other tensors of ``module``, in groups that share their memory."""
    others = [value for _, value in Snapshot({"model": module}).unregistered]
    groups: dict[Storage, dict[int, torch.Tensor]] = {}
    for value in (*module.parameters(), *module.buffers(), *others):
        if (storage := storage_of(value)) is not None:
            groups.setdefault(storage, {})[id(value)] = value
    return [[*group.values()] for group in groups.values()]


def _is_watched(key: Any) -> bool:
    if not isinstance(key, str) or key.startswith(_MODULE_INTERNALS):
        return False
    return not key.startswith("__") or key in ("__call__", "__getitem__", "__wrapped__")


@lru_cache(maxsize=4096)
def _names_in(code: CodeType, *instructions: str) -> list[str]:
    """Return the names that certain bytecode instructions refer to in ``code`` and its nested functions.

    For example, the instruction ``"LOAD_GLOBAL"`` gives the global variables that the code reads.
    """
    names = [each.argval for each in dis.get_instructions(code) if each.opname in instructions]
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            names += _names_in(constant, *instructions)
    return [*filter(_is_watched, dict.fromkeys(names))]


def _holds_settings(value_type: type) -> bool:
    containers = SimpleNamespace, Namespace, torch.utils.data.Dataset
    distribution = value_type.__module__.startswith("scipy.stats")  # it can have its own generator
    return (
        issubclass(value_type, containers)
        or distribution
        or is_dataclass(value_type)
        or is_users_class(value_type)
    )


def fingerprint(value: Any, depth: int = 4) -> Any:
    """Return a summary of the contents of ``value``, which can be compared with ``==`` to detect a change.

    Nested containers and objects are followed for at most ``depth`` levels.
    """
    if isinstance(value, _SCALARS):
        return repr(value)
    if isinstance(value, torch.Tensor):
        # A copy, because a tensor cannot be resized once numpy has seen its memory.
        dense = value.detach().to_dense().cpu().resolve_conj().clone(memory_format=torch.contiguous_format)
        return value.shape, value.dtype, dense.view(-1).view(torch.uint8).numpy().tobytes()
    if isinstance(value, np.ndarray):
        return value.shape, value.tobytes()
    items: Iterable[Any] = ()
    if isinstance(value, dict):
        items = value.values()
    elif isinstance(value, _SEQUENCES):
        items = value
    elif not callable(value):
        with suppress(TypeError):
            items = vars(value).values()
    return type(value), [fingerprint(item, depth - 1) for item in items] if depth else None
