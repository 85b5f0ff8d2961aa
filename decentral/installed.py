"""Locate the decentral package, and tell installed packages apart from the user's code.

The functions here differ only for modules without a file or without an entry in ``sys.modules``.
"""

from __future__ import annotations

import os
import re
import sys
import traceback
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

PACKAGE = Path(__file__).parent
LACKS_LINKS = not (PACKAGE / "launch").is_dir()
"""Whether decentral runs from a checkout without symbolic links, which is what Git creates on Windows."""
LINKED_PARENT = PACKAGE.parent if LACKS_LINKS else PACKAGE
"""The folder in which Python finds ``docs``, ``launch``, ``nodes``, ``results`` and ``topologies``."""
OWN_FOLDERS = (PACKAGE, *(LINKED_PARENT / name for name in ("launch", "nodes", "results", "topologies")))
"""The folders that contain the code of decentral."""
CHECKOUT = PACKAGE.resolve().parent if LACKS_LINKS or (PACKAGE / "launch").is_symlink() else None
"""The root folder of the source checkout, or None if decentral runs from an installed copy."""
RUNS = (CHECKOUT or Path()) / "results" / "runs"
"""The default parent of run folders: ``results/runs`` in the checkout, or else in the current folder."""
_HEAP_TYPE = 1 << 9


def docs_page_path(name: str) -> str:
    """Return the path of the documentation page ``name`` on this machine."""
    return str(LINKED_PARENT / "docs" / name)


def is_own_file(file: str | Path) -> bool:
    """Return whether ``file``, such as a module's ``__file__``, belongs to decentral itself."""
    return any(map(Path(file).is_relative_to, OWN_FOLDERS))


def is_user_file(file: str | Path | None) -> bool:
    """Return whether ``file`` is the user's, which means that it is neither installed nor decentral's own."""
    return file is not None and not is_installed(file) and not is_own_file(file)


def module_variables(module: object) -> dict[str, Any]:
    """Return the global variables of ``module`` without triggering the import of a lazy module."""
    return object.__getattribute__(module, "__dict__") if issubclass(type(module), ModuleType) else {}


def is_importable(value: Any) -> bool:
    """Return whether the class or function ``value`` can be imported by its name."""
    return module_variables(sys.modules.get(value.__module__)).get(value.__qualname__) is value


# The next four functions agree about code in ordinary modules. They differ only if a module has no file, or
# no entry in `sys.modules`, because each caller must then err on its own safe side.


def is_users_module(module: object) -> bool:
    """Return whether an imported module was loaded from the user's files.

    The callers copy or reload these files, so a module without any file does not count.
    """
    variables = module_variables(module)
    name = str(variables.get("__name__"))
    if name == "__main__" or name.partition(".")[0] == "decentral":
        return name == "__main__"
    # A module that another one has created, such as torch.ops, has no file of its own.
    for candidate in (variables, module_variables(sys.modules.get(name.partition(".")[0]))):
        location = candidate.get("__file__") or next(iter(candidate.get("__path__") or ()), None)
        if isinstance(location, str) and os.path.isabs(location):
            return not is_installed(location)
    return False


def may_hold_user_state(module_name: str) -> bool:
    """Return whether a module may hold an algorithm's state, which a checkpoint would lose.

    Missed state would change the results of a resume. Unknown modules therefore count, and so do the built-in
    algorithms, from which users derive their own.
    """
    package = module_name.partition(".")[0]
    if package == "decentral":
        return module_name.startswith("decentral.nodes.")
    module = sys.modules.get(module_name) or sys.modules.get(package)
    if module is None or module_name == "__main__":
        return True
    file = vars(module).get("__file__")
    return not is_installed(file) if file else package not in sys.stdlib_module_names | {"torch", "numpy"}


def is_library_code(value: Any) -> bool:
    """Return whether an installed package or decentral defines the class or function ``value``.

    A digest identifies such code by its name. A missed edit would let a run reuse outdated jobs, so Python
    code from an unknown module does not count.
    """
    if type(value) is FunctionType:
        module = sys.modules.get(value.__globals__.get("__name__", ""))
        return module_variables(module) is value.__globals__ and not is_users_module(module)
    if not issubclass(type(value), type) or not value.__flags__ & _HEAP_TYPE:
        return True
    # Classes created by make_dataclass and similar factories claim to belong to a standard module.
    generated = value.__module__ in ("types", "abc") and not is_importable(value)
    module = sys.modules.get(value.__module__)
    if module is None:
        return not _list_methods(value)  # An extension type has no Python methods.
    return not generated and not is_users_module(module)


def is_users_class(cls: type) -> bool:
    """Return whether ``cls`` is defined in the user's files or notebook.

    The inspection of a model reads the instances of such classes, and must not enter a library's objects. A
    class from an unknown module therefore counts only if one of its methods is in the user's files.
    """
    module = sys.modules.get(cls.__module__)
    if cls.__module__ == "__main__" or is_user_file(getattr(module, "__file__", None)):
        return True
    # Dataclasses and named tuples have generated methods, whose file is "<string>".
    is_unknown = cls.__module__ not in sys.modules or cls.__module__ == "builtins"
    return is_unknown and any(is_user_file(each.__code__.co_filename) for each in _list_methods(cls))


def _list_methods(cls: type) -> list[FunctionType]:
    return [each for each in vars(cls).values() if type(each) is FunctionType]


def locate_user_code() -> str:
    """Return the file and line of the innermost caller outside decentral, and outside libraries if any."""
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    outside = [frame for frame in frames if not is_own_file(frame.f_code.co_filename)] or frames
    frame = next((each for each in outside if not is_installed(each.f_code.co_filename)), outside[0])
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


_STANDARD_LIBRARY = Path(os.path.realpath(os.__file__)).parent
_PACKAGE_FOLDERS = ("site-packages", "dist-packages")


@cache
def is_installed(file: str | Path) -> bool:
    """Return whether ``file`` belongs to an installed package or to the standard library.

    It does not matter how Python finds the package: in the active environment, on ``PYTHONPATH`` or through a
    ``.pth`` file. Every other file is the user's code, including a package that is installed in editable mode
    and the cells of a notebook. The files of decentral itself count as installed unless they are a checkout.

    Args:
        file: a module's ``__file__``, a code object's ``co_filename``, or the folder of a package.
    """
    if str(file).startswith("<"):
        return str(file).startswith("<frozen ")
    path = Path(os.path.realpath(file))
    paths = [path, *path.parents]
    if any(ancestor == _STANDARD_LIBRARY or ancestor.name in _PACKAGE_FOLDERS for ancestor in paths):
        return True
    # The folder of `pip install --target` can have any name, and can contain the user's files too.
    return any(recorded_files(ancestor.parent, ancestor.name) for ancestor in paths[:-1])


@cache
def recorded_files(folder: Path, name: str) -> tuple[bytes, ...]:
    """Return the files that an installer such as pip has recorded for the package ``name`` in ``folder``.

    ``name`` can also be a single file. Each entry is a line of a ``RECORD`` file, with a path and a checksum.
    The result is empty if no installer put ``name`` there. ``importlib.metadata`` could answer this too, but
    is much slower.
    """
    records = _record_paths(folder)
    likely = [record for record in records if record.parent.name.startswith(f"{name}-")]
    lines: list[bytes] = []
    for record in likely or records:
        with suppress(OSError):
            content = b"\n" + record.read_bytes()
            lines += re.findall(rb"\n(%s[/,][^\r\n]*)" % re.escape(os.fsencode(name)), content)
    return tuple(sorted(lines))


@cache
def _record_paths(folder: Path) -> list[Path]:
    """Return the paths of the RECORD files of all distributions that are installed in ``folder``."""
    try:
        return [folder / name / "RECORD" for name in os.listdir(folder) if name.endswith(".dist-info")]
    except OSError:
        return []
