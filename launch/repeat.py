"""Repeat a run from the copies in its run folder, and compare the results."""

from __future__ import annotations

import hashlib
import os
import sys
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import Any

from decentral.errors import ConfigError
from decentral.files.atomic_write import make_write_error
from decentral.files.event_log import read_json
from decentral.launch.experiment.registry import IMPORT_FAILURES
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.study import build_study
from decentral.launch.progress.display import Progress
from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.code_copies import UserCode, read_user_code
from decentral.launch.run_folder.comparison import JobComparison, compare_runs
from decentral.launch.run_folder.folder import TUNING, PrivateFolder, RunFolder
from decentral.launch.run_folder.input_files import use_input_copies
from decentral.launch.run_folder.setup_differences import is_same_version, list_setup_differences
from decentral.launch.session import (
    UNTUNED,
    Repetition,
    RunOptions,
    load_experiment,
    read_job_states,
    run_experiment,
)
from decentral.launch.user_code.imports import find_user_locations, use_folders
from decentral.launch.user_code.needed_code import find_class_names, find_package_versions
from decentral.launch.user_code.opened_files import list_opened_files, watch_opened_files
from decentral.launch.user_code.user_modules import locate_module
from decentral.notes import Note
from decentral.system import link_path


def repeat_run(run: Path, options: RunOptions, display: Progress) -> Path:
    """Run all jobs of the run folder ``run`` again in a new run folder, and return the new folder.

    The settings, the input files and the user's code come from ``run``, which is not changed. No job is
    reused.

    Raises:
        ConfigError: ``run`` lacks something that its jobs need, or one of its copies has changed.
        PreflightError, RunFailed, Interrupted: as in ``run_experiment``.
    """
    run = run.resolve()
    # The tuning comes first, so its folder has the copies from the start of the run.
    is_tuned = (run / TUNING / UNTUNED).exists()
    status = read_status(run / TUNING if is_tuned else run)
    folder, manifest = RunFolder(status.folder), status.manifest
    experiment = load_experiment(folder)
    if not is_tuned and (run / TUNING).is_dir():
        display.show(Note("this run folder is too old to repeat both the tuning and the final jobs"))
    jobs = read_job_states(experiment, status)
    warnings = [*_find_edited_settings(folder.path, manifest)]
    options = replace(options, out=options.out.absolute(), reuse=False, overrides=manifest.get("overrides"))
    with ExitStack() as stack:
        watch_opened_files()
        if (code := read_user_code(folder.path, manifest)) is None:
            _find_uncopied_modules(run, experiment, manifest)
        elif code.problem is not None:
            raise ConfigError(f"{run} cannot be repeated: {code.problem}")
        else:
            # Hosts with a shared disk must see the code, and they do not see this machine's /tmp.
            parent = Path(tempfile.gettempdir()) if options.hosts is None else options.out
            base = stack.enter_context(_unpack(code, parent))
            warnings += _link_omitted_files(code, base)
        for warning in warnings:
            display.show(Note.warning(warning))
        if code is not None:
            stack.enter_context(_use_code(code, base))
        study = build_study(use_input_copies(experiment, manifest.get("files"), folder))
        # The run may have had only some of the jobs (--part).
        study = replace(study, jobs=[job for job in study.jobs if (job.arm.name, job.seed) in jobs])
        if is_tuned:
            whole = use_input_copies(load_experiment(folder, UNTUNED), manifest.get("files"), folder)
            study = replace(build_study(whole), tuning=study)
        if code is not None:
            for warning in _find_bypassed_copies(code, base):
                warnings.append(warning)
                display.show(Note.warning(warning))
            code = replace(code, packages={**code.packages, **find_package_versions(code.packages)})
        return run_experiment(study, replace(options, repeats=Repetition(run, code, warnings)), display)


def _find_edited_settings(folder: Path, manifest: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each file with the run's settings that has changed since the run started."""
    for name, checksum in (manifest.get("settings") or {}).items():
        path = folder / name
        if path.is_file() and hashlib.sha256(path.read_bytes()).hexdigest() != checksum:
            effect = "ignores" if name == "experiment.toml" else "uses"
            yield f"{name} was edited after the run started, and the repetition {effect} the changes"


def _find_uncopied_modules(run: Path, experiment: Experiment, manifest: Mapping[str, Any]) -> None:
    """Make the user's modules importable for a run of an earlier release, which stored only their hashes.

    Raises:
        ConfigError: a module is not found, or differs from the one that the run used.
    """
    names = find_class_names([arm.model_dump() for arm in experiment.arms])
    if in_script := sorted(name for name in names if name.startswith("__main__:")):
        raise ConfigError(
            f"{run} cannot be repeated: {in_script[0].partition(':')[2]} was defined in a script or "
            "notebook, and the run folder has no copy of it; run the script or notebook again"
        )
    recorded = {name: entry for name, entry in (manifest.get("modules") or {}).items() if entry["hash"]}
    use_folders(recorded, [Path(), run, *(Path(entry["folder"]) for entry in recorded.values())])
    problems = []
    for name, entry in recorded.items():
        if (module := locate_module(name)) is None or module.digest != entry["hash"]:
            state = "was not found" if module is None else f"in {module.root} is another version"
            problems.append(
                f"{run}: this older run folder has no copy of your module {name}, and the module {state}; "
                f"put the version that the run used (from {entry['folder']}) into the current folder"
            )
    if problems:
        raise ConfigError(problems)


@contextmanager
def _unpack(code: UserCode, parent: Path) -> Iterator[Path]:
    """Write ``code`` into a temporary folder in ``parent``, and yield that folder.

    The code then cannot write into the original run folder, nor import a file that was added there.
    """
    try:
        private = PrivateFolder(parent, ".decentral-code-")
    except OSError as error:
        raise make_write_error(parent, error) from error
    try:
        base = private.path.resolve() / "code"
        for folder in (*code.list_folders(base), base / (code.working_folder or "")):
            folder.mkdir(parents=True, exist_ok=True)
        code.write(base)
        for path in base.rglob("*"):  # whatever the umask, no other user may change the modules
            path.chmod(0o700)
        base.chmod(0o700)
        yield base
    finally:
        private.remove()


def _link_omitted_files(code: UserCode, base: Path) -> Iterator[str]:
    """Make the files that were not copied visible to the code in ``base``, if this machine has them.

    Yields a warning for each file that is missing or has changed.
    """
    for file in code.omitted:
        candidates = [Path(name).absolute() for name in (file.get("relative"), file["path"]) if name]
        if (found := next(filter(os.path.exists, candidates), None)) is None:
            yield (
                f"your code read {file['path']}, which was not copied because {file['reason']}, and which is "
                f"missing here; put it at {candidates[0]}"
            )
            continue
        if "place" in file:
            (base / file["place"]).parent.mkdir(parents=True, exist_ok=True)
            _link(found, base / file["place"])
        if "sha256" in file and (
            not found.is_file() or hashlib.sha256(found.read_bytes()).hexdigest() != file["sha256"]
        ):
            yield f"{found}, which your code reads, has changed since the run"


def _link(original: Path, place: Path) -> None:
    """Make ``original`` visible at ``place``. If a part of a folder was copied, link only the rest.

    The rest is linked file by file, because ``os.walk`` does not enter a linked subfolder.
    """
    if not os.path.lexists(place):
        link_path(original, place)
    elif place.is_dir() and not _is_link(place) and original.is_dir():
        for entry in original.iterdir():
            if entry.is_dir() and not _is_link(entry) and not os.path.lexists(place / entry.name):
                (place / entry.name).mkdir()
            _link(entry, place / entry.name)


def _is_link(folder: Path) -> bool:
    """Return whether ``folder`` is a symbolic link or a Windows junction, which ``is_symlink`` misses."""
    return folder.resolve() != folder.parent.resolve() / folder.name


@contextmanager
def _use_code(code: UserCode, base: Path) -> Iterator[None]:
    """Make this process and its children import the user's code from ``base`` inside the block."""
    with ExitStack() as stack:
        # The variables must keep their meaning in another working folder.
        for name in ("DECENTRAL_DATA", "DECENTRAL_CACHE"):
            if os.environ.get(name):
                stack.enter_context(
                    _set_variable(name, os.path.abspath(os.path.expanduser(os.environ[name])))
                )
        inherited = [
            os.path.abspath(entry) for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry
        ]
        folders = code.list_folders(base)
        stack.enter_context(_set_variable("PYTHONPATH", os.pathsep.join([*map(str, folders), *inherited])))
        use_folders(code.modules, folders)
        if code.working_folder is not None:
            stack.enter_context(chdir(base / code.working_folder))
        if code.script is not None:
            stack.callback(sys.modules.__setitem__, "__main__", sys.modules["__main__"])
            _execute_script(base / code.script)
        yield


@contextmanager
def _set_variable(name: str, value: str) -> Iterator[None]:
    previous, os.environ[name] = os.environ.get(name), value
    try:
        yield
    finally:
        del os.environ[name]
        os.environ.update({} if previous is None else {name: previous})


def _execute_script(path: Path) -> None:
    """Execute the extract of a script as the module ``__main__``, which then has the run's classes."""
    module = sys.modules["__main__"] = ModuleType("__main__")
    module.__file__ = str(path)
    arguments, sys.argv = sys.argv, [str(path)]
    try:
        exec(compile(path.read_bytes(), path, "exec", dont_inherit=True), vars(module))  # noqa: S102
    except IMPORT_FAILURES as error:
        raise ConfigError(
            f"the copy of {path.name} failed before it reached the run ({type(error).__name__}: {error}); "
            "provide what it needs, or move your classes to a module and run the experiment again"
        ) from error
    finally:
        sys.argv = arguments


def _find_bypassed_copies(code: UserCode, base: Path) -> Iterator[str]:
    """Yield a warning for each module or file that is taken from elsewhere, although it has a copy."""
    for name in code.modules:
        if not any(location.is_relative_to(base) for location in find_user_locations(name)):
            module = locate_module(name)
            place = "elsewhere" if module is None else f"from {module.root}"
            yield f"module {name} is imported {place}, and not from its copy in the run folder"
    for path in sorted({file.path for name in code.files for file in list_opened_files(base / name)}):
        for name, content in code.files.items():
            is_original = Path(path).as_posix().endswith(f"/{name}") and not (
                name.endswith(".py") or base in Path(path).parents
            )
            if is_original and os.path.isfile(path) and Path(path).read_bytes() != content:
                yield f"{path}, which your code reads by its absolute path, has changed since the run"


@dataclass(frozen=True)
class Comparison:
    """The comparison of a run with its repetition.

    Attributes:
        jobs: the result for each job, including the jobs of a hyperparameter tuning.
        setup: the differences between the two set-ups that can change results.
    """

    jobs: list[JobComparison]
    setup: list[str]


def compare_repetition(original: Path, repetition: Path) -> Comparison:
    """Compare the results and the set-ups of two run folders.

    Raises:
        ConfigError: a folder is not a run folder, or both are the same folder.
    """
    old_folder, new_folder = read_status(original).folder, read_status(repetition).folder
    if old_folder.samefile(new_folder):
        raise ConfigError(f"{repetition} is the original run itself; name the folder of its repetition")
    if old_folder != original and not (repetition / TUNING).is_dir():  # only an unfinished tuning is repeated
        original = old_folder
    has_tuning = all((run / TUNING / "manifest.json").exists() for run in (original, repetition))
    jobs, setup = [], list[str]()
    for part in (TUNING, "") if has_tuning else ("",):
        old, new = (read_json(run / part / "manifest.json") for run in (original, repetition))
        compared = compare_runs(original / part, repetition / part, same_version=is_same_version(old, new))
        jobs += [replace(each, job=f"{each.job} (tuning)") if part else each for each in compared]
        setup += list_setup_differences(old, new)
    if has_tuning:
        setup += _compare_choices(original, repetition)
    return Comparison(jobs, list(dict.fromkeys(setup)))


def _compare_choices(original: Path, repetition: Path) -> Iterator[str]:
    """Yield a sentence for each arm for which the tuning of the repetition has chosen other values."""
    if all((run / "manifest.json").exists() for run in (original, repetition)):
        old, new = (read_json(run / "resolved.json").get("variants", {}) for run in (original, repetition))
        for arm in old:
            if new.get(arm, old[arm]) != old[arm]:
                yield f'tuned values of arm "{arm}": {old[arm]["values"]} before, {new[arm]["values"]} now'
