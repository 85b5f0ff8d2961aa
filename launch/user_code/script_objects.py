"""Pickle the classes and functions of a script or notebook for processes that cannot import them.

They are pickled by value with cloudpickle, together with the current values of the variables that they use.
These values can be secrets, so the pickle is never written to a disk or a log. ``script_module`` loads it.
"""

from __future__ import annotations

import dataclasses
import dis
import io
import pickle
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, cached_property, partial
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

import cloudpickle

from decentral.errors import ConfigError
from decentral.installed import is_importable, is_library_code, is_users_module
from decentral.launch.experiment.registry import init_fields, resolve_annotation
from decentral.launch.experiment.schema import Arm
from decentral.launch.user_code.pickling_errors import describe_failure
from decentral.launch.user_code.script_classes import get_task_arguments, list_script_classes
from decentral.launch.user_code.script_module import (
    NO_SCRIPT_OBJECTS,
    ScriptObjects,
    make_cached_function,
    make_cached_property,
)
from decentral.training.function_calls import define_class

_CACHED_FUNCTION = type(cache(len))


class UnpicklableError(ConfigError):
    """An object of the script cannot be pickled. The message names the object and the cause."""


def dump_script_objects(arms: Iterable[Arm]) -> ScriptObjects:
    """Pickle the objects that ``arms`` name as ``__main__:NAME``.

    What these objects use from the user's modules is pickled by value too. Importing such a module again
    would lose the changes that the script has made to it, as in ``config.beta = 0.3``.

    Raises:
        UnpicklableError: an object cannot be pickled.
    """
    names = _order_names(list(arms))
    if not names:
        return NO_SCRIPT_OBJECTS
    buffer = io.BytesIO()
    pickler = _ScriptPickler(buffer)
    parts = []
    with _pickle_user_modules_by_value():
        for name in names:
            value = getattr(sys.modules["__main__"], name)
            try:
                parts.append(pickler.dump_part(name, value))
            except Exception as error:  # the user's objects may raise anything
                raise UnpicklableError(describe_failure(name, value, pickler.latest, error)) from None
    return ScriptObjects(buffer.getvalue(), parts, sorted(pickler.imports - {"decentral"}))


def _order_names(arms: list[Arm]) -> list[str]:
    """Return the names of the script's objects. Those that a node's process needs come first."""
    of_nodes = {
        component.name for arm in arms for kind, component in arm.components.items() if kind != "task"
    }
    of_nodes |= {arm.adversaries.code_name for arm in arms if arm.adversaries is not None}
    names = list_script_classes(arms)
    return sorted(names, key=lambda name: f"__main__:{name}" not in of_nodes)


@contextmanager
def _pickle_user_modules_by_value() -> Iterator[None]:
    with ExitStack() as stack:
        registered = {"__main__", *cloudpickle.list_registry_pickle_by_value()}
        for name, module in list(sys.modules.items()):
            if name not in registered and is_users_module(module) and module.__name__ == name:
                cloudpickle.register_pickle_by_value(module)
                stack.callback(cloudpickle.unregister_pickle_by_value, module)
        yield


class _ScriptPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A cloudpickle pickler that knows tasks and caches, and records what the receiver will need.

    Attributes:
        imports: the top-level modules that the pickled objects import.
        latest: the object that was looked at last. After an error, it is the cause.
    """

    def __init__(self, buffer: io.BytesIO) -> None:
        super().__init__(buffer)
        self.imports: set[str] = set()
        self.latest: object = None
        self._copies: dict[tuple[str, str], object] = {}

    def dump_part(self, name: str, value: object) -> list[str]:
        """Pickle the script's variable ``name``, and return it with the other variables that it brings along.

        A part consists of two pickles. The first has the value. The second lists the classes and functions in
        it that other pickles may refer to by their module and name.
        """
        self.dump(value)
        copies = {("__main__", name): value, **self._copies}
        self._copies = {}
        self.dump(copies)
        return [variable for module, variable in copies if module == "__main__"]

    def reducer_override(self, value: Any) -> Any:
        self.latest = value
        if isinstance(value, CodeType):
            self._add_imports(value)
        # cloudpickle does not recognize modules that have their own class, such as torch.backends.
        if isinstance(value, ModuleType) and sys.modules.get(value.__name__) is value:
            if not is_users_module(value):
                self.imports.add(value.__name__.partition(".")[0])
            return self.dispatch_table[ModuleType](value)
        if (arguments := get_task_arguments(value)) is not None:
            return partial(sys.modules["decentral.tasks.custom.task"].task, **arguments), ()
        if type(value) is _CACHED_FUNCTION and not is_library_code(value.__wrapped__):
            return make_cached_function, (value.__wrapped__, value.cache_parameters())
        if type(value) is cached_property:  # Before Python 3.12, it has a lock.
            return make_cached_property, (value.func, value.attrname)
        if isinstance(value, (type, FunctionType, BuiltinFunctionType, _CACHED_FUNCTION)):
            return self._reduce_definition(value)
        return super().reducer_override(value)

    def _reduce_definition(self, value: Any) -> Any:
        """Return how to pickle a class or function, and record its module or its copy."""
        reduced = super().reducer_override(value)
        if reduced is NotImplemented:  # It is pickled by its name.
            self.imports.add(str(value.__module__).partition(".")[0])
            return reduced
        if is_importable(value):
            self._copies[value.__module__, value.__qualname__] = value
        if isinstance(value, type) and reduced[5:]:
            _resolve_field_types(value, reduced[2][0])
            return *reduced[:5], partial(define_class, reduced[5])
        return reduced

    def _add_imports(self, code: CodeType) -> None:
        """Record the modules that the statements of ``code`` import."""
        for name in (each.argval for each in dis.get_instructions(code) if each.opname == "IMPORT_NAME"):
            if not name or is_users_module(sys.modules.get(name)):
                raise pickle.PicklingError(
                    f"{code.co_qualname} imports one of your modules inside the function"
                )
            self.imports.add(name.partition(".")[0])


def _resolve_field_types(cls: type, attributes: dict[str, Any]) -> None:
    """Replace the quoted field types in the pickled ``attributes`` of ``cls`` by the types themselves.

    Another process could not resolve them, because it lacks the other variables of the script.
    """
    if not dataclasses.is_dataclass(cls) or "__annotations__" not in attributes:
        return
    annotations = dict(attributes["__annotations__"])
    for name in init_fields(cls):
        if isinstance(annotations.get(name), str):
            with suppress(Exception):  # The type is not needed, or the launcher would have refused it.
                annotations[name] = resolve_annotation(cls, name)
    attributes["__annotations__"] = annotations
