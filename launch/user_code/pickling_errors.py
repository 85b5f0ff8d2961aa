"""Name the variable that keeps an object of a script or notebook from being pickled."""

from __future__ import annotations

import dis
import gc
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any

from decentral.installed import is_library_code, is_users_module
from decentral.launch.user_code.script_classes import get_task_arguments


def describe_failure(name: str, value: object, cause: object, error: Exception) -> str:
    """Say why the script's variable ``name`` cannot be pickled. ``cause`` is the part that has failed."""
    reason = " ".join(str(error).split()) or type(error).__name__
    holder = _find_holder(value, cause)
    if holder is None:
        return f"{name} cannot be pickled ({reason})"
    return f"{name} uses {holder}, which cannot be pickled ({reason})"


def _find_holder(root: object, target: object) -> str | None:
    """Return the name of the variable through which ``root`` reaches ``target``, or None if none is found."""
    seen = {id(root): root}
    waiting = deque[tuple[str | None, object]]([(None, root)])
    while waiting:
        holder, value = waiting.popleft()
        if value is target:
            return holder
        for name, member in _list_members(holder, value):
            if id(member) not in seen:
                seen[id(member)] = member
                waiting.append((name, member))
    return None


def _list_members(holder: str | None, value: Any) -> list[tuple[str | None, object]]:
    """Return what is pickled with ``value``, whose name is ``holder``. Each entry has its own name."""
    if (arguments := get_task_arguments(value)) is not None:
        return [(f"its argument {key}", member) for key, member in arguments.items()]
    if isinstance(value, type | FunctionType) and is_library_code(value):
        return []
    if isinstance(value, ModuleType) and not is_users_module(value):
        return []
    if isinstance(value, FunctionType):
        defaults = f"a default argument of {value.__qualname__}"
        variables = [(f"the variable {name}", member) for name, member in _list_variables(value)]
        return [*variables, (defaults, value.__defaults__), (defaults, value.__kwdefaults__)]
    if isinstance(value, type | ModuleType):
        members = [(f"{value.__name__}.{name}", member) for name, member in vars(value).items()]
        return [*members, *((holder, base) for base in getattr(value, "__bases__", ()))]
    return [(holder, member) for member in gc.get_referents(value)]


def _list_variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the global and nonlocal variables that ``function`` uses, with their values."""
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value
            yield name, cell.cell_contents
    codes = [function.__code__]
    while codes:
        code = codes.pop()
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
        for instruction in dis.get_instructions(code):
            if instruction.opname == "LOAD_GLOBAL" and instruction.argval in function.__globals__:
                yield instruction.argval, function.__globals__[instruction.argval]
