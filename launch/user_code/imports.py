"""Make ``import`` load the current version of the user's modules from the experiment's folder.

Python imports each module name only once per process. But one script or notebook may run several experiments.
The user may edit a module between them, or their folders may have modules with the same name.

A module next to the experiment file takes precedence over the user's other modules of that name, but never
over an installed package or the standard library. No order of ``sys.path`` can express this, so this module
installs an import finder.
"""

from __future__ import annotations

import ast
import importlib
import os
import sys
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from importlib.machinery import EXTENSION_SUFFIXES, ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType
from weakref import WeakKeyDictionary

from decentral.errors import ConfigError
from decentral.installed import is_installed, is_users_module, module_variables
from decentral.launch.user_code.opened_files import watch_opened_files
from decentral.system import find_permission_problem, read_change_time_ns, read_own_start_time

_NEVER_REPLACED = ("__main__", "decentral")


class _Finder:
    """An import finder that gives precedence to the modules next to the experiment file.

    A module in ``folders`` is imported instead of a user's module with the same name elsewhere on
    ``sys.path``. It never replaces an installed package.
    """

    def __init__(self) -> None:
        self.folders: list[Path] = []
        self._path: set[Path] = set()
        self.bypassed: set[str] = set()
        """The modules that the other finders are being asked for. Some finders ask this one in turn."""

    def prefer(self, folders: Iterable[Path]) -> None:
        """Give ``folders`` precedence over the current entries of ``sys.path``."""
        self.folders, self._path = list(folders), _search_path()
        if self.folders and self not in sys.meta_path:
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return the import spec of the module ``name`` in ``self.folders``.

        The result is None if Python should search for the module as usual.
        """
        spec = None if path is not None or name in self.bypassed else _find_in(name, self.folders)
        default_spec = spec and _find_default(name)
        if spec is None or default_spec is None or _spec_location(spec) == _spec_location(default_spec):
            return None
        if (
            _spec_location(default_spec).parent in _search_path() - self._path
        ):  # the user's code has extended sys.path
            return None
        if (reason := find_permission_problem(str(_spec_location(spec)))) is not None:
            raise ImportError(
                f"{_spec_location(spec)} is not imported in place of {_spec_location(default_spec)}, "
                f"because {reason}"
            )
        if spec.origin is None:  # a namespace package keeps its other folders
            both = [
                *(spec.submodule_search_locations or ()),
                *(default_spec.submodule_search_locations or ()),
            ]
            spec.submodule_search_locations = list(dict.fromkeys(both))
        return spec


_finder = _Finder()
_experiment_folders: list[Path] = []
"""The folders of the latest experiment."""
_added_paths: list[str] = []
"""The entries of ``sys.path`` that were added for the latest experiment, or by its modules."""
_imported_after: WeakKeyDictionary[ModuleType, float] = WeakKeyDictionary()
"""For each of the user's modules, a time before it was imported. A file changed later counts as edited."""
_checked_at: float | None = None
_unloaded: list[dict[str, ModuleType]] = []
"""For each open ``isolate_imports`` block, the modules that it has to restore."""


def use_folders(names: Collection[str], folders: Iterable[Path], *, reload: bool = False) -> None:
    """Make the user's top-level modules ``names`` importable from ``folders``, for a new experiment.

    The folders of the previously loaded experiment are no longer searched. A module that was edited since its
    import, or was imported from another folder, is removed from ``sys.modules``.

    Args:
        names: the modules that the experiment file refers to.
        folders: the folders that may contain the modules. A folder that has none of them is not searched.
        reload: also remove the unchanged modules of these folders, so that their top-level code runs again.

    Raises:
        ConfigError: other users can change one of the modules, or an edited module cannot be imported again.
    """
    if not (names := set(names) - {*_NEVER_REPLACED}):
        return
    folders = list(dict.fromkeys(folder.resolve() for folder in folders))
    path, previous = sys.path.copy(), _added_paths.copy()
    _remove_added()
    try:
        chosen = [folder for folder in folders if sum(has_module(folder, name) for name in names)]
    finally:
        sys.path[:], _added_paths[:] = path, previous
    if reload or chosen != _experiment_folders:
        _remove_added()
    _experiment_folders[:] = chosen
    extend_path(map(str, chosen))
    _finder.prefer(chosen)
    _unload_outdated(names, {Path(entry).resolve() for entry in previous} - _search_path(), reload=reload)


def has_module(folder: Path, name: str) -> bool:
    """Return whether ``folder`` contains a module called ``name``.

    A module does not count if it has the same name as an installed module.

    Raises:
        ConfigError: other users could modify the module, so it is unsafe to import. This check is skipped if
            a plain ``import`` would load the same file anyway.
    """
    spec = _find_in(name, [folder])
    if spec is None:
        return False
    default_spec = _find_default(name)
    if (default_spec is None or _spec_location(default_spec) != _spec_location(spec)) and (
        reason := find_permission_problem(str(_spec_location(spec)))
    ) is not None:
        raise ConfigError(
            f"module {name} is in {folder}, where other users could change it: {reason}; run chmod go-w on "
            "it, or move it"
        )
    return True


def extend_path(folders: Iterable[str]) -> None:
    """Append ``folders`` to ``sys.path``.

    They are removed again when an experiment from another folder is loaded.
    """
    new = [folder for folder in dict.fromkeys(folders) if folder not in sys.path]
    sys.path.extend(new)
    _added_paths.extend(new)
    importlib.invalidate_caches()


def add_folders(folders: Sequence[str]) -> None:
    """Make a process that the launcher has started search ``folders`` for the user's modules.

    The folders get the same precedence as in the launcher, and the files that the modules read are watched.
    """
    if folders:
        watch_opened_files()
    extend_path(folders)
    _finder.prefer(Path(folder).resolve() for folder in folders)


def search_order(folder: Path) -> int:
    """Return the position of ``folder`` among all folders that are searched for the user's modules."""
    order = [*_finder.folders, *(Path(entry).resolve() for entry in sys.path), folder.resolve()]
    return order.index(folder.resolve())


@contextmanager
def isolate_imports() -> Iterator[None]:
    """Keep the modules that an experiment imports inside this block from replacing the caller's own.

    An experiment's module may have the same name as a module of the calling script. In that case, the
    script's module is put back into ``sys.modules`` when the block ends. If no names conflict, the
    experiment's modules stay imported, so that their objects can still be pickled.
    """
    path = set(sys.path)
    _unloaded.append({})
    try:
        yield
    finally:
        unloaded, folders = _unloaded.pop(), _finder.folders
        _finder.prefer(())
        if folders:
            new = [entry for entry in sys.path if entry not in path and entry not in _added_paths]
            _added_paths.extend(entry for entry in new if not is_installed(entry))
        _restore(unloaded, {*folders, *(Path(entry).resolve() for entry in _added_paths)})


def _restore(unloaded: dict[str, ModuleType], folders: set[Path]) -> None:
    """Put the calling script's modules back into ``sys.modules`` after an experiment has replaced them.

    If any of the experiment's modules has the same name as a different module of the user, all of the
    experiment's modules are first removed from ``sys.modules``.

    Args:
        unloaded: the modules that were removed to make room for the experiment's modules, by name.
        folders: the folders of the experiment's modules.
    """
    loaded = _loaded_user_modules()
    source_folders = {
        package: _source_folders(modules)
        for package, modules in loaded.items()
        if _source_folders(modules) & folders
    }
    before = _group_by_package(unloaded)
    if any(
        _source_folders(before.get(package, loaded[package])) != source_folders[package]
        or _spec_folder(_find_default(package)) not in source_folders[package]
        for package in source_folders
    ):
        for name in [name for package in source_folders for name in loaded[package]]:
            del sys.modules[name]
    for package, modules in before.items():
        if package not in sys.modules:
            sys.modules.update(modules)


def _remove_added() -> None:
    """Remove the entries that this module has added to ``sys.path``.

    Only the last occurrence of each is removed, because the user may have inserted the same folder earlier in
    the list.
    """
    for entry in _added_paths:
        if entry in sys.path:
            del sys.path[-1 - sys.path[::-1].index(entry)]
    _added_paths.clear()
    importlib.invalidate_caches()


# Finding modules


def _find_default(name: str) -> ModuleSpec | None:
    """Return the import spec that Python would find for ``name`` without decentral's own import finder.

    Modules that are already imported do not affect the result.
    """
    finders = [finder for finder in sys.meta_path if finder is not _finder and hasattr(finder, "find_spec")]
    _finder.bypassed.add(name)
    try:
        return next(filter(None, (finder.find_spec(name, None) for finder in finders)), None)
    finally:
        _finder.bypassed.discard(name)


def _find_in(name: str, folders: Sequence[Path]) -> ModuleSpec | None:
    """Return the import spec of the module ``name`` in ``folders``, or None if it is not there.

    The result is also None if importing the module would hide an installed or built-in module. Likewise, a
    folder without ``__init__.py`` may not hide a regular module.
    """
    spec = None if name in _NEVER_REPLACED else PathFinder.find_spec(name, [*map(str, folders)])
    if spec is None:
        return None
    if spec.submodule_search_locations is not None:  # a namespace package would follow changes of sys.path
        spec.submodule_search_locations = list(spec.submodule_search_locations)
    default_spec = _find_default(name)
    if default_spec is not None and (
        not _is_user_spec(default_spec) or (spec.origin is None and default_spec.origin is not None)
    ):
        return None
    return spec


def _find_user_spec(name: str) -> ModuleSpec | None:
    """Return the import spec that a new import of ``name`` would use, if it is one of the user's modules.

    The result is None for an installed, built-in or missing module.
    """
    spec = None if name in _NEVER_REPLACED else _finder.find_spec(name, None) or _find_default(name)
    return spec if spec is not None and _is_user_spec(spec) else None


def find_user_locations(name: str) -> list[Path]:
    """Return the file of the user's top-level module ``name``, or the folders of the package ``name``.

    The result is empty for an installed, built-in or missing module.
    """
    spec = module_variables(sys.modules.get(name)).get("__spec__") or _find_user_spec(name)
    if spec is None or spec.name != name or not _is_user_spec(spec):
        return []
    locations = map(Path, spec.submodule_search_locations or [spec.origin or ""])
    return [location.parent.resolve() / location.name for location in locations]


def list_experiment_folders() -> list[Path]:
    """Return the folders that were made importable for the latest experiment."""
    return _experiment_folders.copy()


def _is_user_spec(spec: ModuleSpec) -> bool:
    return bool(spec.has_location or spec.submodule_search_locations) and not is_installed(
        _spec_location(spec)
    )


def _spec_location(spec: ModuleSpec) -> Path:
    """Return the file of a module or the folder of a package."""
    location = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))
    return location.parent.resolve() / location.name


def _spec_folder(spec: ModuleSpec | None) -> Path | None:
    return None if spec is None else _spec_location(spec).parent


def _search_path() -> set[Path]:
    return {Path(entry).resolve() for entry in sys.path}


def parse_source(source: bytes) -> ast.Module:
    """Return the syntax tree of ``source``. It is empty for invalid code, which cannot be imported anyway."""
    try:
        return ast.parse(source)
    except (SyntaxError, ValueError):
        return ast.parse("")


def list_imports(nodes: Iterable[ast.AST], package: Sequence[str] = ()) -> Iterator[str]:
    """Yield the absolute names that the syntax ``nodes`` of a file in ``package`` import.

    ``from a import b`` gives ``a`` and ``a.b``.
    """
    for node in nodes:
        match node:
            case ast.Import():
                yield from (alias.name for alias in node.names)
            case ast.ImportFrom() if node.level <= len(package):
                parents = package[: len(package) + 1 - node.level] if node.level else ()
                module = ".".join([*parents, *filter(None, [node.module])])
                yield module
                yield from (f"{module}.{alias.name}" for alias in node.names)
            case ast.Call(args=[ast.Constant(value=str(name)), *_]) if is_import_call(node):
                if name.partition(".")[0]:
                    yield name


def is_import_call(call: ast.Call) -> bool:
    """Return whether ``call`` imports the module that its first argument names."""
    return getattr(call.func, "attr", getattr(call.func, "id", "")) in ("import_module", "__import__")


def parse_imports(file: Path) -> set[str]:
    """Return the absolute names that ``file`` imports anywhere in its code."""
    try:
        return set(_parse_source_imports(file.read_bytes()))
    except OSError:  # such a file cannot be imported anyway
        return set()


@lru_cache(maxsize=10_000)
def _parse_source_imports(source: bytes) -> frozenset[str]:
    """Return the names that ``source`` imports. The cache speeds up repeated calls of ``run.module``."""
    return frozenset(list_imports(ast.walk(parse_source(source))))


def _import_graph(names: Iterable[str]) -> dict[str, set[str]]:
    """Map each module in ``names`` to the top-level modules that its source code imports.

    The imported modules are added recursively. Only the user's own code is read, so an installed module maps
    to an empty set.
    """
    graph: dict[str, set[str]] = {}
    waiting = list(names)
    while waiting:
        if (name := waiting.pop()) not in graph:
            spec = _find_user_spec(name)
            files = [] if spec is None else [*_spec_location(spec).rglob("*.py")] or [_spec_location(spec)]
            sources = (file for file in files if file.suffix == ".py")
            graph[name] = {imported.partition(".")[0] for file in sources for imported in parse_imports(file)}
            waiting += graph[name]
    return graph


# Modules that are imported


def _group_by_package(modules: dict[str, ModuleType]) -> dict[str, dict[str, ModuleType]]:
    """Group ``modules`` by their top-level package."""
    found: dict[str, dict[str, ModuleType]] = {}
    for name, module in modules.items():
        found.setdefault(name.partition(".")[0], {})[name] = module
    return found


def _loaded_user_modules() -> dict[str, dict[str, ModuleType]]:
    """Return the user's modules that are imported, by their top-level package."""
    return {
        package: modules
        for package, modules in _group_by_package(sys.modules.copy()).items()
        if module_variables(modules.get(package)).get("__name__")
        == package  # not an alias, such as __mp_main__
        and package not in _NEVER_REPLACED
        and is_users_module(modules[package])
    }


def _source_folders(modules: dict[str, ModuleType]) -> set[Path]:
    """Return the folders from which the ``modules`` of one top-level package were imported.

    For example, the module ``pkg.a`` in the file ``/code/pkg/a.py`` gives ``/code``.
    """
    found = set()
    for name, module in modules.items():
        if file := module_variables(module).get("__file__"):
            up = [".."] * (name.count(".") + ("__path__" in module_variables(module)))
            found.add(Path(os.path.abspath(Path(file).parent.joinpath(*up))).resolve())
    return found


def find_loaded_modules(folders: Iterable[Path]) -> set[str]:
    """Return the names of the user's modules that are already imported and can be found in ``folders``.

    Only top-level names are returned, such as ``pkg`` for ``pkg.a``.
    """
    resolved = [folder.resolve() for folder in folders]
    return (
        {package for package in _loaded_user_modules() if _find_in(package, resolved)} if resolved else set()
    )


def _unload_outdated(names: set[str], dropped_folders: set[Path], *, reload: bool) -> None:
    """Remove the user's outdated modules from ``sys.modules``, so that the next import loads them again.

    A module is outdated if its file was edited, or if its name now refers to a file in another folder.

    Args:
        names: the modules that the experiment refers to. The modules that they import are checked too.
        dropped_folders: folders that are no longer searched. All modules from them are removed.
        reload: also remove the unchanged modules of the experiment's folders.
    """
    loaded = _loaded_user_modules()
    edited = _find_edited(loaded)
    graph = _import_graph(names) if loaded else {}
    source_folders = {package: _source_folders(modules) for package, modules in loaded.items()}
    roots = {package: _spec_folder(_find_user_spec(package)) for package in {*loaded, *names}}
    experiment_folders = {home for name in names for home in (roots[name], *source_folders.get(name, ()))}
    dropped = {package for package in loaded if source_folders[package] & dropped_folders}
    # The import graph does not see importlib.import_module, so a whole folder is unloaded together.
    siblings = {
        package
        for package in loaded
        if source_folders[package] & experiment_folders or roots[package] in _finder.folders
    }
    outdated = dropped | {
        package
        for package in siblings | (graph.keys() & loaded)
        if package in edited or (roots[package] is not None and source_folders[package] - {roots[package]})
    }
    if reload or outdated:
        outdated |= siblings
    while importers := {package for package in graph.keys() & loaded if graph[package] & outdated} - outdated:
        outdated |= importers
    for package in sorted(outdated):
        # Python cannot load an extension twice, nor find a module that was loaded by its file name.
        file = str(module_variables(loaded[package][package]).get("__file__"))
        if package not in dropped and (roots[package] is None or file.endswith(tuple(EXTENSION_SUFFIXES))):
            if package in edited and package in graph:
                hint = "restart Python" if os.path.exists(file) else "restore the file, or restart Python"
                raise ConfigError(f"{file} has changed since it was imported and cannot be reloaded; {hint}")
            continue
        for name, module in loaded[package].items():
            del sys.modules[name]
            _remove_outdated_bytecode(module)
            if _unloaded and package not in dropped:
                _unloaded[-1].setdefault(name, module)


def _find_edited(loaded: dict[str, dict[str, ModuleType]]) -> set[str]:
    """Return the top-level modules with a file that may have changed since it was imported."""
    global _checked_at  # noqa: PLW0603
    now, found = time.time(), set()
    if _checked_at is None:
        _checked_at = read_own_start_time()
    for package, modules in loaded.items():
        for module in modules.values():
            if file := module_variables(module).get("__file__"):
                since = _imported_after.setdefault(module, _checked_at)
                zipped = hasattr(module_variables(module).get("__loader__"), "archive")
                if not zipped and (not os.path.exists(file) or read_change_time_ns(file) / 1e9 > since):
                    found.add(package)
    _checked_at = now
    return found


def _remove_outdated_bytecode(module: ModuleType) -> None:
    """Delete the ``.pyc`` file of ``module`` if its source file has been edited.

    Python's own check compares only the file size and the modification time in whole seconds. After a quick
    edit, Python could therefore load the old bytecode.
    """
    source, compiled = (module_variables(module).get(key) for key in ("__file__", "__cached__"))
    if source and compiled and source != compiled:
        with suppress(FileNotFoundError, PermissionError):
            if read_change_time_ns(source) >= os.stat(compiled).st_mtime_ns:
                os.remove(compiled)
