"""List the files of a finished run, by what an archive does with them.

An anonymous archive holds only the files that this module knows. A file that a later release adds to run
folders is therefore left out, and the command says so.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from decentral.errors import ConfigError
from decentral.files.integrity import find_damage
from decentral.files.run_records import JobEntry, ManifestRecord, get_code_history, read_resolved
from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.arguments import ARGUMENTS_FILE
from decentral.launch.run_folder.experiment_file import ORIGINAL
from decentral.launch.run_folder.folder import CHECKPOINTS, LOCK_FILE, TUNING
from decentral.launch.runs.earlier_run import UNTUNED, raise_if_running
from decentral.launch.user_code.code_copies import read_user_code
from decentral.shell import format_command

MANIFEST = "manifest.json"
SETTINGS_FILES = ("resolved.json", UNTUNED)
EXPERIMENT_FILES = ("experiment.toml", ORIGINAL)
_RESULT_FILE = re.compile(
    r"(nodes/\d+|metrics|network|server)\.jsonl|models/\d+\.npy|(rows|classes)\.npz|(clients|fidelity)\.json"
)
"""The files of a job folder that hold its results."""
_PRIVATE_FILE = re.compile(
    rf"(^|/)({re.escape(ARGUMENTS_FILE)}$|{re.escape(LOCK_FILE)}$|seed-\d+/(before-[^/]+/)?{CHECKPOINTS}/)"
)
"""The files that no archive has: those that can hold tokens, and locks."""
_DISPENSABLE_FILE = re.compile(
    r"(^|/)(seed-\d+/(logs/|reads/|before-|\.probe$)|__pycache__/)"
    rf"|^({TUNING}/)?(figures/|files/resolved-before-|report\.html$|(summary|recorded)\.csv$"
    r"|(live|detached|stop|tracking)\.json$|(launcher|tracking)\.log$)"
)
"""The files of decentral that an anonymous archive omits or rewrites, without telling the user."""


@dataclass(frozen=True)
class Stage:
    """The final jobs of a run, or its tuning. Each has a run folder with a manifest.

    Attributes:
        folder: the run folder of the stage.
        place: the path of ``folder`` relative to the whole run.
        manifest: the stage's manifest.
        arms: the settings of the arms, by name.
        user_files: the copies of the user's code and input files, relative to ``folder``.
    """

    folder: Path
    place: PurePosixPath
    manifest: ManifestRecord
    arms: dict[str, dict[str, Any]]
    user_files: list[str]

    def list_results(self, job: JobEntry) -> list[str]:
        """Return the files with the results of ``job``, relative to the job's folder."""
        folder = self.folder / job["folder"]
        names = [path.relative_to(folder).as_posix() for path in (*folder.glob("*"), *folder.glob("*/*"))]
        return sorted(filter(_RESULT_FILE.fullmatch, names))

    def list_needed(self) -> list[str]:
        """Return the files that are needed to read and to repeat the stage, relative to the whole run."""
        records = [MANIFEST, *SETTINGS_FILES, *EXPERIMENT_FILES]
        names = [name for name in records if (self.folder / name).is_file()]
        names += self.user_files
        for job in self.manifest["jobs"]:
            names += [f"{job['folder']}/{name}" for name in self.list_results(job)]
        return [str(self.place / name) for name in names]


def read_stages(run: Path) -> list[Stage]:
    """Return the final jobs of the run folder ``run``, followed by its tuning if it has one.

    Raises:
        ConfigError: ``run`` is not a run folder, or the run is unfinished or damaged.
    """
    stages = [_read_stage(run, "")]
    if (run / TUNING).is_dir():
        stages.append(_read_stage(run, TUNING))
    return stages


def _read_stage(run: Path, place: str) -> Stage:
    folder = run / place
    status = read_status(folder)
    raise_if_running(status)
    manifest = status.manifest
    resume = format_command(["decentral", "resume", str(run)])
    states = {manifest.get("state"), *(job["state"] for job in manifest.get("jobs", ()))}
    if status.folder != folder or states != {"done"}:
        raise ConfigError(f"{run} is unfinished, so it cannot be exported; finish it with {resume}")
    arms = {arm["name"]: arm for arm in read_resolved(folder).get("arms", ())}
    for job in manifest["jobs"]:
        _check_inside(folder, job["folder"])
        if job["arm"] not in arms:
            raise ConfigError(f"{folder / 'resolved.json'} is missing or damaged; copy the run folder again")
        damage = find_damage(folder / job["folder"], arms[job["arm"]], job, needs_models=False)
        if damage is not None:
            raise ConfigError(f"{folder / job['folder']} is damaged: {damage}; run it again with {resume}")
    user_files = [*_list_input_copies(folder, manifest), *_list_code_copies(folder, manifest)]
    return Stage(folder, PurePosixPath(place), manifest, arms, list(dict.fromkeys(user_files)))


def _check_inside(folder: Path, name: str) -> None:
    """Raise ``ConfigError`` if the path ``name`` from a manifest leaves the run folder."""
    if Path(name).anchor or ".." in Path(name).parts:
        raise ConfigError(f"{folder / MANIFEST} names {name}, which is outside the run; copy the run again")


def _list_input_copies(folder: Path, manifest: ManifestRecord) -> Iterator[str]:
    for path, entry in (manifest.get("files") or {}).items():
        _check_inside(folder, entry["copy"])
        copy = folder / entry["copy"]
        if not copy.is_file() or hashlib.sha256(copy.read_bytes()).hexdigest() != entry["sha256"]:
            raise ConfigError(f"{copy}: is missing or has changed since the run; put a copy of {path} there")
        yield entry["copy"]


def _list_code_copies(folder: Path, manifest: ManifestRecord) -> Iterator[str]:
    for entry in list_code_versions(manifest):
        code = read_user_code(folder, {"code": entry})
        if code is not None:
            yield from (f"{code.folder}/{name}" for name in code.files)


def list_code_versions(manifest: ManifestRecord) -> list[dict[str, Any]]:
    """Return the manifest's entries for all versions of the user's code."""
    entries = [*get_code_history(manifest)["earlier"], manifest.get("code")]
    return [entry for entry in entries if entry is not None]


def list_other_files(run: Path, stages: list[Stage]) -> list[str]:
    """Return the files in ``run`` that are neither needed nor private. Links are not followed."""
    needed = {name for stage in stages for name in stage.list_needed()}
    paths = [Path(folder, name) for folder, _, names in os.walk(run) for name in names]
    names = {path.relative_to(run).as_posix() for path in paths if path.is_file() and not path.is_symlink()}
    return sorted(name for name in names - needed if not _PRIVATE_FILE.search(name))


def select_unknown(names: list[str]) -> list[str]:
    """Return those of the other files ``names`` that the user may miss in an anonymous archive."""
    return [name for name in names if not _DISPENSABLE_FILE.search(name)]
