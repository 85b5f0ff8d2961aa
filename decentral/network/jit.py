"""Compile the network's inner loops with numba, or run the same functions as Python where that fails.

A *kernel* is a module of plain functions that never allocate memory. The kernel does not import numba.

numba's own cache has no checksum, and can mix up the code of processors that share a folder. A kernel is
therefore serialized as numba does it, but stored in the cache of the training steps.
"""

from __future__ import annotations

import hashlib
import inspect
import os
import pickle
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

from decentral.compiler.code_cache import load_entry, store_entry
from decentral.data.storage import code_folder

_OPTIONS: dict[str, Any] = {"_nrt": False, "error_model": "numpy"}
"""Without reference counts and checks for division by zero, the loops are several times faster."""


@cache
def find_obstacle() -> str | None:
    """Import numba, and return why it cannot compile on this machine, or None if it can."""
    try:
        import numba
    except (ImportError, OSError) as error:  # For example, the system forbids executable memory.
        return " ".join(str(error).split())
    return "NUMBA_DISABLE_JIT is set" if vars(numba.config)["DISABLE_JIT"] else None


def compile_kernel(
    modules: Sequence[ModuleType], examples: Mapping[Any, Sequence[object]]
) -> SimpleNamespace | None:
    """Compile the entry points of a kernel, or load them from the cache. Return None if numba cannot run.

    Args:
        modules: the modules that define the kernel's functions and records.
        examples: example arguments for each entry point. The compiled functions do not check that their
            arguments have these types.

    Returns:
        The compiled functions by name.
    """
    if find_obstacle() is not None:
        return None
    import numba

    signatures = {function: tuple(map(numba.typeof, arguments)) for function, arguments in examples.items()}
    path = _locate_entry(modules, signatures)
    content = None if path is None else load_entry(path)
    if content is None:
        results = _compile(modules, signatures)
        if path is not None:
            store_entry(path, _serialize(results))
    else:
        results = _deserialize(content)
    compiled = SimpleNamespace(results=results)  # The results own the machine code.
    for function, result in zip(signatures, results, strict=True):
        # Calling the entry point saves a dispatcher's comparison of the records' types.
        setattr(compiled, function.__name__, result.entry_point)
    return compiled


def _compile(modules: Sequence[ModuleType], signatures: Mapping[Any, tuple[Any, ...]]) -> list[Any]:
    """Return numba's ``CompileResult`` for each entry point in ``signatures``."""
    import numba
    from numba.extending import register_jitable

    for module in modules:
        for function in vars(module).values():
            if inspect.isfunction(function) and function.__module__ == module.__name__:
                register_jitable(**_OPTIONS)(function)
    results = []
    for function, signature in signatures.items():
        dispatcher = numba.njit(function, **_OPTIONS)
        dispatcher.compile(signature)
        results.append(dispatcher.overloads[signature])
    return results


def _serialize(results: Sequence[Any]) -> bytes:
    from numba.core.serialize import dumps

    return bytes(dumps([result._reduce() for result in results]))  # type: ignore[no-untyped-call]


def _deserialize(content: bytes) -> list[Any]:
    """Load the machine code in ``content``, which must be intact and must come from this user."""
    from numba.core.compiler import CompileResult
    from numba.core.registry import cpu_target

    context = cpu_target.target_context
    context.refresh()
    rebuild: Any = CompileResult._rebuild
    return [rebuild(context, *fields) for fields in pickle.loads(content)]


def _locate_entry(modules: Sequence[ModuleType], signatures: Mapping[Any, tuple[Any, ...]]) -> Path | None:
    """Return the cache file of a kernel, or None if there is no cache.

    The name depends on everything that the machine code depends on.
    """
    if (folder := code_folder()) is None:
        return None
    import llvmlite
    import numba
    import numpy
    from numba.core.registry import cpu_target

    key = [
        os.path.expanduser("~"),  # Users may share the folder, but do not load each other's files.
        cpu_target.target_context.codegen().magic_tuple(),  # the system, the processor and its features
        sys.version,
        [library.__version__ for library in (numba, llvmlite, numpy)],
        [inspect.getsource(module) for module in (sys.modules[__name__], *modules)],
        [(function.__name__, str(signature)) for function, signature in signatures.items()],
    ]
    return folder / f"{hashlib.sha256(ascii(key).encode()).hexdigest()[:32]}.numba"
