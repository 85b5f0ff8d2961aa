"""Find the user's modules, which provide the custom components that are named as ``module:Class``.

The modules are searched next to the experiment file and on Python's usual path (see ``imports``). Modules
that are not installed are copied to the other hosts. Every host checks that it can import them before any job
starts.
"""

from __future__ import annotations

import importlib
import importlib.util
import json
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from importlib.machinery import PathFinder
from pathlib import Path

from decentral.errors import ConfigError, PreflightError
from decentral.files.run_records import (
    ManifestRecord,
    ModuleChange,
    read_manifest,
)
from decentral.host.file_checks import hash_files
from decentral.host.permissions import check_permissions
from decentral.installed import is_installed
from decentral.launch.experiment.named_files import NO_FILES, NamedFiles, locate_named_files
from decentral.launch.experiment.registry import IMPORT_FAILURES, custom_module_name, resolve
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.user_code.code_copies import CODE_FOLDER, read_user_code
from decentral.launch.user_code.file_sets import FileSet, with_parents
from decentral.launch.user_code.imports import list_experiment_folders, search_order, use_folders
from decentral.launch.user_code.needed_code import Inventory, find_class_names, find_common_folder
from decentral.launch.user_code.opened_files import watch_opened_files
from decentral.launch.user_code.unnamed_files import is_hidden
from decentral.launch.user_code.unseeded_imports import record_python_state
from decentral.system import HAS_POSIX_PERMISSIONS

MISSING_FILE_ADVICE = (
    "a file is copied with your modules only if the experiment's key files lists it, and a file with an "
    "absolute path must exist on every host"
)
SEARCH_VARIABLE = "DECENTRAL_MODULES"
"""The environment variable that gives an agent the folders of the user's modules, as an ordered JSON list."""


@dataclass(frozen=True)
class Module:
    """A top-level module or package, and the files that belong to it.

    Attributes:
        name: the name of the module.
        root: the folder that contains the module.
        files: the module's files, sorted and relative to ``root``. It is empty for an installed module.
        digest: a hash of the files, or None for an installed module.
    """

    name: str
    root: Path
    files: tuple[str, ...] = ()
    digest: str | None = None

    def has_digest(self, digest: str | None) -> bool:
        """Return whether ``digest`` describes this module. Earlier releases hashed large packages whole."""
        return digest == self.digest or digest == hash_files({str(self.root): self.files})


@dataclass(frozen=True)
class UserModules:
    """The modules outside decentral that an experiment needs.

    Attributes:
        modules: the top-level modules that the experiment file refers to as ``module:Class``. Other modules
            from the same folders are included if the code needs them.
        imports: the full dotted names of the modules that the experiment file refers to.
    """

    modules: tuple[Module, ...] = ()
    imports: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    """The installed modules that tasks list in ``required_modules``, or that a script's objects import."""
    sources: tuple[Path, ...] = ()
    """The files of ``modules`` that the code imports."""
    named: NamedFiles = NO_FILES
    file_sets: tuple[FileSet, ...] = ()
    """The contents of the ``named`` files and folders."""
    unnamed: Mapping[Path, bool] = field(default_factory=dict)
    """See ``Inventory.list_unnamed``."""
    data_files: tuple[str, ...] = ()
    """The files in the data folder that the modules read, relative to that folder."""
    working_folder: Path | None = None
    """The working folder, if the modules may find the project's files relative to it."""
    fixed_paths: tuple[str, ...] = field(default=(), compare=False)
    """The files and folders that the modules read elsewhere. They are never copied."""

    @cached_property
    def base(self) -> Path:
        """The innermost folder that contains everything to copy. A host's copy has the same layout."""
        folders = [path.parent for path in (*self.sources, *(each.path for each in self.file_sets))]
        folders += [Path(folder).resolve() for folder in self.folders]
        return find_common_folder([*folders, *filter(None, [self.working_folder])])

    def find_place(self, path: Path) -> str:
        """Return where ``path`` is in a host's copy, relative to that copy."""
        return path.relative_to(self.base).as_posix()

    @property
    def files(self) -> dict[str, list[str]]:
        """The code files to copy to other hosts, by the folder on the launcher to which they are relative."""
        return {str(self.base): [*map(self.find_place, self.sources)]} if self.sources else {}

    @property
    def folders(self) -> list[str]:
        """Folders in which the modules are found on this machine."""
        return list(dict.fromkeys(str(module.root) for module in self.modules if module.files))

    @property
    def manifest_entries(self) -> dict[str, dict[str, str | None]]:
        """The folder and the hash of each module, for the run's manifest (the record of what was run)."""
        return {module.name: {"folder": str(module.root), "hash": module.digest} for module in self.modules}

    def find_permission_warning(self) -> str | None:
        """Return a warning if a group can change one of the modules, and otherwise None."""
        if not HAS_POSIX_PERMISSIONS:
            return None
        warnings = (check_permissions(str(path)).warning for path in self.sources)
        return next(filter(None, warnings), None)


NO_USER_MODULES = UserModules()


def find_user_modules(arms: Iterable[Arm], named: NamedFiles = NO_FILES) -> UserModules:
    """Return the modules outside decentral that the components of the validated ``arms`` need."""
    arms = list(arms)
    imports = tuple(sorted(named_modules(arms)))
    top_level = {module.partition(".")[0] for module in imports}
    roots = {module.root for module in map(locate_module, top_level) if module is not None and module.files}
    if roots & {*(folders := list_experiment_folders())}:  # a repeated run has several such folders
        roots.update(folders)
    roots = {root.resolve() for root in roots}
    inventory = Inventory(arms, named)
    roots |= {*inventory.roots.values()} & with_parents({*named.paths.values()})
    neighbors = {name for name, root in inventory.roots.items() if root in roots}
    found = filter(None, map(locate_module, sorted(top_level | neighbors)))
    # Agents and resumed runs search the folders in the order of this list.
    modules = tuple(sorted(found, key=lambda module: search_order(module.root)))
    required = set[str]()
    for task in {arm.data.name for arm in arms if arm.train.mode != "none"}:
        with suppress(ConfigError):  # the task of an old run may be gone, which is reported where it is used
            required.update(getattr(resolve("task", task), "required_modules", ()))
    # The modules of other folders reach a host only as pinned sources.
    elsewhere = {
        Path(path) for name, (path, _) in inventory.modules.items() if name.split(".")[0] not in neighbors
    }
    # A job may open a named file by a relative path, unless the file was unpacked into a hidden folder.
    below = [path.relative_to(Path.cwd()) for path in named.paths.values() if Path.cwd() in path.parents]
    is_near = any(not is_hidden(path.parent) for path in below)
    return UserModules(
        modules,
        imports,
        tuple(sorted(required)),
        tuple(sorted(inventory.sources.keys() - elsewhere)),
        named,
        inventory.file_sets,
        inventory.list_unnamed(),
        tuple(inventory.list_data_files()),
        Path.cwd() if is_near or inventory.uses_working_folder else None,
        tuple(inventory.list_fixed_paths()),
    )


def attach_named_files(experiment: Experiment, folder: Path) -> Experiment:
    """Return ``experiment``, whose file is in ``folder``, with the locations of the entries of ``files``."""
    if not experiment.files and not named_modules(experiment.arms):
        return experiment
    code = read_user_code(folder, read_manifest(folder)) if (folder / CODE_FOLDER).is_dir() else None
    copies = {} if code is None else code.locate_named(folder.resolve() / code.folder).paths
    return experiment.model_copy(update={"named_files": locate_named_files(experiment.files, folder, copies)})


def named_modules(arms: Iterable[Arm]) -> set[str]:
    """Return the modules that ``arms`` name as ``module:Class``, except decentral's and Python's own."""
    modules = {custom_module_name(name) for arm in arms for name in arm.class_names}
    excluded = {"decentral", *sys.stdlib_module_names}
    return {module for module in modules if module and module.partition(".")[0] not in excluded}


def locate_module(name: str) -> Module | None:
    """Find the files of the module ``name``, or return None if it has none.

    ``name`` is a top-level module, or a module inside decentral.
    """
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):  # ValueError: the module was not loaded from a file
        return None
    if spec is None or not (spec.has_location or spec.submodule_search_locations):
        return None
    package_folder = next(iter(spec.submodule_search_locations or ()), None)
    location = Path(package_folder or str(spec.origin))
    root = location.parent
    if is_installed(location) and not name.startswith("decentral."):
        return Module(name, root)
    contents = FileSet.read(location, follow_links=False)
    files = [*contents.versions]
    digest = contents.compute_checksum()[:16] if contents.is_large else hash_files({str(root): files})
    return Module(name, root, tuple(files), digest)


def make_importable(arms: Iterable[Arm], *folders: Path, sweep: object = None, reload: bool = False) -> None:
    """Make the user's modules, which define custom components, importable from ``folders``.

    This covers every module that is named as ``module:Class`` in ``arms`` or in ``sweep``, the experiment's
    ``[sweep]`` table. If ``reload`` is true, modules are imported again even if their files have not changed.
    See ``use_folders`` for details. A run folder provides its copies of the modules.
    """
    modules = named_modules(arms) | {name.partition(":")[0] for name in find_class_names(sweep)}
    names = {module.partition(".")[0] for module in modules}
    if names:
        watch_opened_files()
        record_python_state()
    for folder in folders:
        manifest = read_manifest(folder) if (folder / CODE_FOLDER).is_dir() else {}
        if names and (code := read_user_code(folder, manifest)) is not None:
            folders = (*folders, *code.list_folders(folder / code.folder))
            names.update(code.modules)
    use_folders(names, folders, reload=reload)


def make_recorded_importable(arms: Iterable[Arm], manifest: ManifestRecord, run: Path | None = None) -> None:
    """Make the user's modules of an earlier run importable again, from the folders that the run used.

    ``arms`` are the arms of that run. ``manifest`` is the run's saved record, which lists the folders. If a
    module is no longer in its folder, the copies in the run folder ``run`` are used instead.

    Raises:
        ConfigError: other users can change one of these folders, and Python finds the modules nowhere else.
            Or the copies are needed, but are damaged.
    """
    recorded = manifest.get("modules") or {}
    names = {module.partition(".")[0] for module in named_modules(arms)} - {"__main__"}
    if names:
        watch_opened_files()
    found = [PathFinder.find_spec(name, [each["folder"]]) for name, each in recorded.items() if each["hash"]]
    if run is not None and not all(found) and (code := read_user_code(run, manifest)) and code.modules:
        use_folders({*names, *code.modules}, code.list_folders(run / code.folder))
        return
    try:
        use_folders({*names, *recorded}, [Path(entry["folder"]) for entry in recorded.values()])
    except ConfigError:
        # The user may have a copy of somebody else's modules. `find_changed_modules` reports a copy that
        # differs.
        use_folders(names, ())
        if not all(map(locate_module, names)):
            raise


def find_changed_modules(manifest: ManifestRecord, user_modules: UserModules) -> list[str]:
    """Return a message for each of the user's modules that has changed since the run started."""
    recorded = manifest.get("modules") or {}
    return [
        ModuleChange(f"module {module.name} in {module.root} has changed since the run started")
        for module in user_modules.modules
        if module.name in recorded
        and not module.has_digest(recorded[module.name].get("hash"))
        # The copies in a run folder were checked when they were made importable, and may lack unused files.
        and not re.search(rf"/{CODE_FOLDER}(-\d+)?/", f"{module.root.as_posix()}/")
    ]


# On the host of an agent


def folder_variables(folders: Sequence[str], data: str | None, cache: str | None) -> dict[str, str]:
    """Return the environment variables that tell a host's processes where to find modules and datasets.

    Args:
        folders: the folders of the user's modules.
        data: the folder of the datasets, or None for the default.
        cache: the folder of the preprocessed datasets, or None for the default.
    """
    modules = json.dumps([*folders], ensure_ascii=False) if folders else None
    variables = {SEARCH_VARIABLE: modules, "DECENTRAL_DATA": data, "DECENTRAL_CACHE": cache}
    return {name: value for name, value in variables.items() if value is not None}


def import_user_modules(modules: Iterable[str]) -> None:
    """Import the user's ``modules`` on this host, to detect problems before any job starts.

    Raises:
        PreflightError: a module cannot be imported.
    """
    for module in modules:
        watch_opened_files()
        try:
            importlib.import_module(module)
        except IMPORT_FAILURES as error:
            cause = f"{type(error).__name__}: {error}".replace("\n", " ")
            advice = (
                "install what it needs there, set python = ... for this host to a Python that has it, or "
                "import its neighboring modules at the top of the file"
            )
            if isinstance(error, FileNotFoundError):
                advice = MISSING_FILE_ADVICE
            problem = f"module {module} cannot be imported by {sys.executable} ({cause})"
            raise PreflightError(f"{problem}; {advice}") from error
