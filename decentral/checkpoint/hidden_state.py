"""Detect state that an algorithm carries from round to round outside ``node.keep``.

A resumed node runs its algorithm again from the top, and then restores only the model and the kept values.
Everything else is as it was before the first round. A checkpoint is therefore correct only if nothing else
that the algorithm can still read has changed since then. If this cannot be shown, the state counts as hidden.

The detector does not see:

* files, environment variables, the time, and other threads or processes;
* state inside compiled functions, and in the global variables and classes of installed libraries;
* changes to the results that ``lru_cache`` has stored;
* random numbers that a library's code, such as a dropout layer, draws from the global generator of torch;
* code before the loop that gives another result each time, such as ``np.random.default_rng()`` with no seed.
"""

from __future__ import annotations

import gc
import inspect
import logging
import random
import re
import sys
import zlib
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, KeysView, Mapping, Sequence, ValuesView
from contextlib import suppress
from enum import Enum
from functools import cache, cached_property, partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CodeType,
    FrameType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, TypeAlias

import numpy as np

from decentral import AnyArray
from decentral.checkpoint.bytecode import is_in_loop, read_loop, read_references
from decentral.installed import may_hold_user_state
from decentral.messages import Message
from decentral.node.local_steps import Batch
from decentral.training.interfaces import FinalModel

UNUSUAL_LOOP = "a loop that is not a single plain `for t in node.rounds()`"
_GLOBAL_RANDOM = "the global random number generator"
_UNKNOWN = "an object that cannot be inspected"
_MAX_OBJECTS = 200_000
"""The number of objects after which the inspection gives up, because it would slow the job down."""

_Tokens: TypeAlias = dict[str, list[object]]
"""Maps the phrase that names a piece of state to values that are equal as long as the state is unchanged."""

_SCALARS = (type(None), bool, int, float, str, bytes)
_COLLECTIONS = (list, tuple, set, frozenset, deque, bytearray, KeysView, ValuesView)
_CONSTANTS = (Enum, PurePath, logging.Logger, np.dtype, re.Pattern, CodeType, type(...))
_WRAPPED: dict[type, tuple[str, ...]] = {
    MethodType: ("__func__", "__self__"),
    BuiltinFunctionType: ("__name__", "__self__"),
    MethodWrapperType: ("__name__", "__self__"),
    partial: ("func", "args", "keywords"),
    property: ("fget", "fset"),
    cached_property: ("func",),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
    slice: ("start", "stop", "step"),
    range: ("start", "stop", "step"),
    complex: ("real", "imag"),
    np.random.Generator: ("bit_generator",),
}
"""For each of these types, the attributes that hold the whole state of an instance."""
_LRU_CACHE = type(cache(len))
_RANDOM_FUNCTIONS = {
    id(getattr(module, name))
    for module in (random, np.random)
    for name in module.__all__
    if name.islower() and name != "default_rng"
}
_TORCH_RANDOM = re.compile(r"rand(n|int|perm)?(_like)?|normal|bernoulli|multinomial|poisson|dropout(\dd)?")
_TENSOR_RANDOM = frozenset({"normal_", "uniform_", "bernoulli_", "random_", "exponential_"})
_UNBOUND = object()


class HiddenStateWatch:
    """Finds the state of one node's algorithm that a checkpoint would lose.

    ``start`` and ``find`` take the algorithm's frames, innermost first. The first frame iterates over
    ``node.rounds()``, and the last frame is ``run``. Neither method raises an exception.

    Args:
        roots: Returns further objects that must not change, each under a phrase that names it for the user.
        saved: Returns the objects that a checkpoint restores in place. They must include the node.
        kept: The object that ``node.keep`` returns.
        uses_torch: Whether the algorithm has PyTorch functions, which may use the global generators.
    """

    def __init__(
        self,
        *,
        roots: Callable[[], Mapping[str, object]],
        saved: Callable[[], Iterable[object]],
        kept: SimpleNamespace,
        uses_torch: bool = False,
    ) -> None:
        self._uses_torch = uses_torch
        self._roots = roots
        self._saved = saved
        self._kept = kept
        self._kept_names: set[str] = set()
        self._packages: set[str] = set()
        self._first: tuple[_Tokens, _Tokens] | None = None
        self.has_saved_vector = False
        """Whether ``start`` has come across a result of ``run.models``."""

    def start(self, frames: Sequence[FrameType]) -> None:
        """Record the state before the first round. On a resumed node, call this before the restore."""
        try:
            # A generator around ``node.rounds()``, such as a progress bar, is not the user's code.
            functions = [frame for frame in frames if not frame.f_code.co_flags & inspect.CO_GENERATOR]
            modules = [frame.f_globals.get("__name__", "") for frame in functions[:1]]
            modules += [
                type(root).__module__ for root in self._roots().values() if hasattr(type(root), "run")
            ]
            self._packages = {module.partition(".")[0] for module in modules} - {"decentral"}
            self._kept_names = set(vars(self._kept))
            inspector = self._create_inspector()
            self._first = (inspector.read_roots(self._roots()), inspector.read_frames(frames))
            self.has_saved_vector = inspector.has_saved_vector
        except Exception:  # The user's objects may raise anything.
            self._first = None

    def find(self, frames: Sequence[FrameType]) -> str | None:
        """Return a phrase that names some hidden state, such as "the variable momentum", or None.

        Call this method at the start of a round. Pass no frames if the node has finished its rounds.
        """
        if self._first is None:
            return _UNKNOWN
        first_roots, first_frames = self._first
        try:
            inspector = self._create_inspector()
            found = _list_changes(first_roots, inspector.read_roots(self._roots()))
            if frames and not found:
                found = _list_changes(first_frames, inspector.read_frames(frames))
            return found[0] if found else self._check_kept(inspector)
        except Exception:  # The user's objects may raise anything.
            return _UNKNOWN

    def list_changed_roots(self) -> list[str]:
        """Name all state in the reach of the roots that may have changed, if it can be inspected."""
        with suppress(Exception):  # The user's objects may raise anything.
            inspector = self._create_inspector()
            return _list_changes(self._first[0], inspector.read_roots(self._roots())) if self._first else []
        return []

    def _create_inspector(self) -> _Inspector:
        return _Inspector([self._kept, *self._saved()], self._packages, self._uses_torch)

    def _check_kept(self, inspector: _Inspector) -> str | None:
        """Name a kept value that a checkpoint would not restore as it is."""
        if changed := self._kept_names ^ vars(self._kept).keys():
            return f"kept.{min(changed)}, which was added or removed inside the loop"
        seen = set(inspector.seen)
        arrays_by_owner: defaultdict[int, list[AnyArray]] = defaultdict(list)
        for name, kept_value in vars(self._kept).items():
            pending = [kept_value]
            while pending:
                value = pending.pop()
                cls = type(value)
                if cls in (*_SCALARS, Message, Batch) or isinstance(value, np.generic):
                    continue
                if cls not in (np.ndarray, dict, list, tuple, set, deque):
                    return f"kept.{name}, which contains an object of type {cls.__name__}"
                is_shared = cls is not tuple and id(value) in seen
                seen.add(id(value))
                if cls is np.ndarray:
                    siblings = arrays_by_owner[id(value if value.base is None else value.base)]
                    is_shared |= any(np.may_share_memory(value, each) for each in siblings + inspector.arrays)
                    siblings.append(value)
                else:
                    pending += [*value, *value.values()] if cls is dict else value
                if is_shared:
                    return f"kept.{name}, which shares its memory with another value"
        return None


class _Inspector:
    """Turns everything that an algorithm can reach into tokens. An instance is used for one inspection.

    Args:
        saved: The objects that are compared by identity only.
        packages: The packages that count as the user's code even if they are installed.
        uses_torch: See ``HiddenStateWatch``.
    """

    def __init__(self, saved: Sequence[object], packages: set[str], uses_torch: bool) -> None:
        self._uses_torch = uses_torch
        self.seen: dict[int, tuple[object, object]] = {id(each): (id(each), each) for each in saved}
        """Maps the ID of each visited object to the token for further visits, and to the object itself."""
        self.arrays = [each for each in saved if isinstance(each, np.ndarray)]
        self.has_saved_vector = False
        self._saved_ids = set(self.seen)
        self._packages = packages
        self._tokens: _Tokens = defaultdict(list)
        self._count = 0

    def read_roots(self, roots: Mapping[str, object]) -> _Tokens:
        """Return the tokens of everything that ``roots`` refer to, and of the global random state."""
        self._tokens = defaultdict(list)
        for name, root in roots.items():
            self._add(name, root)
        # Libraries such as scikit-learn may draw from these generators on behalf of the algorithm.
        self._add(_GLOBAL_RANDOM, hash(random.getstate()[1]), np.random.get_state(legacy=False))
        if self._uses_torch and (torch := sys.modules.get("torch")) is not None:
            self._add(_GLOBAL_RANDOM, torch.get_rng_state().numpy().tobytes())
        return self._tokens

    def read_frames(self, frames: Sequence[FrameType]) -> _Tokens:
        """Return the tokens of everything that the code in ``frames`` can still read."""
        self._tokens = defaultdict(list)
        self._tokens[UNUSUAL_LOOP] = [(frame.f_code, frame.f_lineno) for frame in frames]
        loop = read_loop(frames[0].f_code, frames[0].f_lasti) if frames else None
        if (
            loop is None
            or any(frame.f_code.co_flags & inspect.CO_GENERATOR for frame in frames)
            or any(is_in_loop(frame.f_code, frame.f_lasti) for frame in frames[1:])
        ):
            self._flag(UNUSUAL_LOOP)
            return self._tokens
        for frame in frames:
            self._add_code(frame.f_code, frame.f_globals)
            if "locals" in frame.f_code.co_names:
                self._flag("the variables that locals() can access")
                continue  # Reading the variables would change the user's result of locals().
            variables = _read_variables(frame)
            names: Iterable[str] = variables
            if frame is frames[0]:
                names = loop.live
                receiver = variables.get(loop.receiver[0])
                for attribute in loop.receiver[1:]:
                    receiver = inspect.getattr_static(receiver, attribute, None)
                if id(receiver) not in self._saved_ids:
                    self._flag(UNUSUAL_LOOP)
            for name in names:
                self._add(f"the variable {name}", variables.get(name, _UNBOUND))
        return self._tokens

    def _flag(self, name: str) -> None:
        """Make the state ``name`` count as changed."""
        if name == _GLOBAL_RANDOM and self._uses_torch:  # Only a change of the generators counts.
            return
        self._tokens[name].append(object())

    def _is_users(self, module: str) -> bool:
        return module.partition(".")[0] in self._packages or may_hold_user_state(module)

    def _add(self, name: str, *values: Any) -> None:
        """Add the tokens of ``values`` to the state ``name``."""
        tokens = self._tokens[name]
        self._count += len(values)
        if self._count > _MAX_OBJECTS:
            self._flag(name)
            return
        for value in values:
            cls = type(value)
            if cls in _SCALARS:
                tokens.append((cls, value.hex() if cls is float else value))
            elif id(value) in self.seen:
                tokens.append(self.seen[id(value)][0])
            elif _draws_global_random(value):
                self._flag(_GLOBAL_RANDOM)
            else:
                if cls not in (tuple, object):
                    self.seen[id(value)] = (name, value)
                tokens.append(cls)
                self._add_object(name, value)

    def _add_object(self, name: str, value: Any) -> None:
        cls = type(value)
        if cls in _WRAPPED:
            self._add(name, *(getattr(value, attribute) for attribute in _WRAPPED[cls]))
        elif cls is object or isinstance(value, _CONSTANTS) or _is_constant_class(cls):
            self._tokens[name].append((id(value), value))
        elif cls is FunctionType:
            self._add_function(name, value)
        elif isinstance(value, type | ModuleType):
            self._add_namespace(name, value)
        elif cls is _LRU_CACHE:
            self._add(name, value.__wrapped__)
        else:
            self._add_content(name, value)
            self._add_attributes(name, value)

    def _add_content(self, name: str, value: Any) -> None:
        """Add the state that an object stores outside its attributes."""
        torch: Any = sys.modules.get("torch")
        if isinstance(value, dict | MappingProxyType):
            self._add(name, len(value), *value.keys(), *value.values())
            self._add(name, value.default_factory if isinstance(value, defaultdict) else None)
        elif isinstance(value, _COLLECTIONS):
            self._add(name, len(value), *value)
        elif isinstance(value, np.ndarray | np.generic):
            self._add_array(name, np.asarray(value))
            self.has_saved_vector |= isinstance(value, FinalModel)
        elif isinstance(value, np.random.BitGenerator):
            self._add(name, value.state, getattr(value.seed_seq, "n_children_spawned", None))
        elif isinstance(value, np.random.RandomState):
            self._add(name, value.get_state(legacy=False))
        elif isinstance(value, random.Random):
            self._add(name, value.getstate())
        elif torch and isinstance(value, torch.Tensor):
            self._add_array(name, np.from_dlpack(value.detach().cpu()))
            self._add(name, value.grad if value.is_leaf else None)
        elif torch and isinstance(value, torch.Generator):
            self._add(name, value.get_state())
        elif _has_compiled_state(type(value)):
            is_code = callable(value) or hasattr(type(value), "__get__")
            if is_code or (torch and isinstance(value, torch.dtype | torch.device)):
                self._tokens[name].append((id(value), value))
            else:
                self._flag(name)

    def _add_array(self, name: str, array: AnyArray) -> None:
        self.arrays.append(array)
        self._tokens[name].append((array.dtype, array.shape))
        if array.dtype.hasobject:
            self._add(name, array.tolist())
        else:
            self._add(name, zlib.crc32(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data))

    def _add_attributes(self, name: str, value: Any) -> None:
        cls = type(value)
        attributes = dict(vars(value)) if cls.__dictoffset__ else {}
        for base in cls.__mro__:
            for key, slot in vars(base).items() if "__slots__" in vars(base) else ():
                if isinstance(slot, MemberDescriptorType) and hasattr(value, key):
                    attributes[key] = slot.__get__(value)
        if self._is_users(cls.__module__):
            for key, attribute in attributes.items():
                self._add(f"the attribute {key} of {cls.__name__}", attribute)
            self._add(name, cls)
        elif attributes:
            self._add(name, *attributes, *attributes.values())

    def _add_namespace(self, name: str, owner: type | ModuleType) -> None:
        """Add a class or a module. The members are added only if they are the user's."""
        self._tokens[name].append((id(owner), owner))
        if isinstance(owner, type):
            if not self._is_users(owner.__module__) or issubclass(owner, Enum):
                return
            self._add(name, *owner.__bases__)
        elif not self._is_users(owner.__name__):
            return
        for key, member in list(vars(owner).items()):
            if _is_written_by_user(key, member):
                self._add(f"the attribute {key} of {owner.__name__}", member)

    def _add_function(self, name: str, function: FunctionType) -> None:
        code = function.__code__
        is_users = self._is_users(function.__globals__.get("__name__", ""))
        self._tokens[name].append(code)
        if not is_users and "__wrapped__" in vars(function):  # The rest is the cache of a decorator.
            self._add(name, vars(function)["__wrapped__"])
            return
        for variable, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            self._add(f"the variable {variable}" if is_users else name, *gc.get_referents(cell))
        if is_users:
            self._add(f"a default argument of {code.co_name}", function.__defaults__, function.__kwdefaults__)
            for key, attribute in vars(function).items():
                self._add(f"the attribute {key} of {code.co_name}", attribute)
            self._add_code(code, function.__globals__)

    def _add_code(self, code: CodeType, namespace: Mapping[str, Any]) -> None:
        """Add the global variables and the modules that the user's ``code`` names."""
        if not self._is_users(namespace.get("__name__", "")):
            return
        references = read_references(code)
        package = namespace.get("__package__")
        if references.names & _TENSOR_RANDOM:
            self._flag(_GLOBAL_RANDOM)
        for module in references.imports:
            if _may_draw_global_random(module, references.names):
                self._flag(_GLOBAL_RANDOM)
            elif module not in sys.modules and (not module or f"{package}.{module}" in sys.modules):
                self._flag(f"the modules that {code.co_name} imports by a relative name")
            elif module in sys.modules and self._is_users(module):
                self._add(f"the module {module}", sys.modules[module])
        for variable, *attributes in references.paths:
            if variable in namespace:
                self._add_global(variable, namespace[variable], attributes)
            elif variable in ("eval", "exec", "globals", "locals"):
                self._flag(f"the variables that {variable}() can access")

    def _add_global(self, variable: str, value: Any, attributes: Sequence[str]) -> None:
        """Add a global variable. Of a module, add only the member that ``attributes`` lead to."""
        if not (isinstance(value, ModuleType) and attributes):
            self._add(f"the global variable {variable}", value)
            return
        member = vars(value).get(attributes[0], _UNBOUND)
        if isinstance(member, ModuleType) and len(attributes) == 1 and not self._is_users(member.__name__):
            return
        if isinstance(member, ModuleType) or self._is_users(value.__name__) or _draws_global_random(member):
            self._add_global(f"{variable}.{attributes[0]}", member, attributes[1:])


def _list_changes(before: _Tokens, after: _Tokens) -> list[str]:
    """Return the names of the states whose tokens differ."""
    return [name for name in after | before if before.get(name) != after.get(name)]


def _read_variables(frame: FrameType) -> dict[str, Any]:
    """Return the local variables of a function's frame."""
    view = frame.f_locals
    variables = dict(view)
    if sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        view.clear()  # The frame holds on to this copy of its variables, which would keep old arrays alive.
    return variables


def _is_written_by_user(name: str, member: object) -> bool:
    """Return whether a member of a class or module is the user's, and was not added by Python."""
    if isinstance(member, FunctionType):
        return not (name.startswith("__annotate") or member.__code__.co_qualname.startswith("__create_fn__"))
    return not (name.endswith("__") or name == "_abc_impl")


def _is_constant_class(cls: type) -> bool:
    """Return whether instances of ``cls`` never change, apart from their caches."""
    if cls.__module__ == "typing":
        return not issubclass(cls, type)
    modules = ("decentral.fragments", "decentral.topology.", "decentral.topologies.")
    return cls.__module__.startswith(modules)


def _has_compiled_state(cls: type) -> bool:
    """Return whether instances of ``cls`` can have state that is not in their attributes."""
    immutable_type_flag = 1 << 8
    return cls is not SimpleNamespace and any(
        base.__flags__ & immutable_type_flag or isinstance(vars(base).get("__new__"), BuiltinFunctionType)
        for base in cls.__mro__
        if base is not object and base.__module__ != "typing"
    )


def _draws_global_random(value: object) -> bool:
    """Return whether ``value`` is a function or class that uses the global random state of a library."""
    if id(value) in _RANDOM_FUNCTIONS:
        return True
    if not isinstance(value, BuiltinFunctionType | FunctionType | type):
        return False
    module = value.__module__ or ""
    if module.startswith(("torch.distributions", "torch.nn.init")):
        return True
    return module.partition(".")[0] == "torch" and bool(_TORCH_RANDOM.fullmatch(value.__name__.lower()))


def _may_draw_global_random(module: str, names: frozenset[str]) -> bool:
    """Return whether a function that imports ``module`` and uses ``names`` may draw global random numbers."""
    if module.partition(".")[0] == "torch":
        return any(map(_TORCH_RANDOM.fullmatch, names))
    return module in ("random", "numpy.random") or (module == "numpy" and "random" in names)
