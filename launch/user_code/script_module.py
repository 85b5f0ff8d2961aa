"""Stand in for the user's script in a process that has received the script's objects as a pickle.

The pickle has one part for each object that the experiment names, and later parts can refer to earlier ones.
A process loads only the parts up to the object that it needs. A node's process therefore gets the algorithm,
but neither the task's data nor torch.
"""

from __future__ import annotations

import io
import pickle
import sys
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from decentral.errors import PreflightError
from decentral.launch.experiment.pickling import copied_definitions
from decentral.launch.experiment.registry import IMPORT_FAILURES


class ScriptObjects(NamedTuple):
    """The pickled objects of a script or notebook (see ``script_objects``).

    Attributes:
        data: the pickle.
        parts: the variables that each part of the pickle defines. The experiment names the first of them.
        imports: the top-level modules that the objects import.
    """

    data: bytes
    parts: Sequence[Sequence[str]]
    imports: Sequence[str] = ()

    def __repr__(self) -> str:
        """Leave out the pickle, which can hold secrets."""
        return f"ScriptObjects({self.parts})"


NO_SCRIPT_OBJECTS = ScriptObjects(b"", ())


class _ScriptModule(ModuleType):
    """A module ``__main__`` that unpickles a variable of the script when it is first used."""

    def __init__(self, objects: ScriptObjects) -> None:
        super().__init__("__main__")
        self.__objects__ = objects
        self.__unpickler = pickle.Unpickler(io.BytesIO(objects.data))
        self.__waiting = deque(objects.parts)

    def __getattr__(self, name: str) -> Any:
        while any(name in part for part in self.__waiting):
            self.__load_part(self.__waiting.popleft()[0])
        return super().__getattribute__(name)

    def __load_part(self, name: str) -> None:
        """Load the next part, which ``_ScriptPickler.dump_part`` has written for the variable ``name``."""
        try:
            self.__unpickler.load()
            copies = self.__unpickler.load()
        except IMPORT_FAILURES as error:
            self.__waiting.clear()
            cause = " ".join(f"{type(error).__name__}: {error}".split())
            raise PreflightError(
                f"{name} from your notebook or script cannot be unpickled by {sys.executable} ({cause}); "
                f'define it in a file, and name it as "my_file:{name}"'
            ) from None
        if not self.__waiting:
            del self.__unpickler  # It holds a second copy of the data.
        copied_definitions.update(copies)
        for (module, variable), value in copies.items():
            if module == "__main__":
                setattr(self, variable, value)


def install_script_objects(objects: ScriptObjects) -> None:
    """Make ``objects`` the variables of the module ``__main__``, in this process and in its forks."""
    if objects.parts:
        sys.modules["__main__"] = _ScriptModule(objects)


def get_script_objects() -> ScriptObjects:
    """Return the objects that this process has installed, to pass them on to a new interpreter."""
    main = sys.modules["__main__"]
    return main.__objects__ if isinstance(main, _ScriptModule) else NO_SCRIPT_OBJECTS


def load_script_objects() -> None:
    """Unpickle all installed objects now.

    Raises:
        PreflightError: an object cannot be unpickled, for example because a package is missing.
    """
    for name, *_ in get_script_objects().parts:
        getattr(sys.modules["__main__"], name)


# The pickle calls these functions.


def make_cached_function(function: Callable[..., Any], parameters: Mapping[str, Any]) -> Callable[..., Any]:
    """Wrap ``function`` in a new ``lru_cache`` with the given ``parameters``."""
    cached: Callable[..., Any] = lru_cache(**parameters)(function)
    return cached


def make_cached_property(function: Callable[[Any], Any], name: str | None) -> cached_property[Any]:
    """Return a ``cached_property`` for the attribute ``name``."""
    result = cached_property(function)
    result.attrname = name
    return result
