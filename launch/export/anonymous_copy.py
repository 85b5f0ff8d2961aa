"""Write the anonymous copy of a run folder, which reads and repeats like the original."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import tomllib
from pathlib import Path

from decentral.files.event_log import read_json
from decentral.files.integrity import check_job
from decentral.files.run_records import JobEntry
from decentral.launch.export.aliases import Aliases
from decentral.launch.export.anonymous_manifest import ManifestRules
from decentral.launch.export.contents import EXPERIMENT_FILES, MANIFEST, SETTINGS_FILES, Stage
from decentral.launch.run_folder.comparison import PROCESS_FIELDS
from decentral.launch.run_folder.folder import RunFolder
from decentral.toml_text import format_toml

_HARMLESS_PROCESS_FIELDS = {"start_unix_s", "run", "pid", "core"}
_TOML_COMMENT_OR_STRING = re.compile(
    r"#[^\n]*" r'|"""(?:\\.|[^\\])*?"{3,5}' r"|'''.*?'{3,5}" r'|"(?:\\.|[^"\\])*"' r"|'[^']*'", re.DOTALL
)


def write_anonymous_copy(stage: Stage, aliases: Aliases, run: Path) -> None:
    """Write the needed files of ``stage`` into the new run folder ``run``."""
    target = RunFolder(run / stage.place)
    target.path.mkdir(parents=True, exist_ok=True)
    for name in SETTINGS_FILES:
        if (stage.folder / name).is_file():
            target.write_json(name, aliases.replace_values(read_json(stage.folder / name)))
    for name in EXPERIMENT_FILES:
        if (stage.folder / name).is_file():
            text = (stage.folder / name).read_bytes().decode()
            target.write_text(name, replace_toml_values(text, aliases))
    for name in stage.user_files:
        copy_file(stage.folder / name, target.path / _rename_user_file(name, aliases))
    manifest = ManifestRules(stage, aliases).build_manifest()
    for job, entry in zip(stage.manifest["jobs"], manifest["jobs"], strict=True):
        _copy_job(stage, job, entry, aliases, target.path)
    checksums = manifest.get("settings") or {}
    for name, checksum in checksums.items():
        if (target.path / name).is_file() and _hash_file(stage.folder / name) == checksum:
            checksums[name] = _hash_file(target.path / name)
        else:
            checksums[name] = "edited"  # A repetition still warns about the edit.
    target.write_json(MANIFEST, manifest)


def copy_file(source: Path, target: Path) -> None:
    """Copy the content of ``source`` to ``target``, and create the folders on the way."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)


def replace_toml_values(text: str, aliases: Aliases) -> str:
    """Return an experiment file in which the strings that are paths are replaced. The rest is unchanged."""

    def replace(match: re.Match[str]) -> str:
        try:
            value = tomllib.loads(f"value = {match[0]}")["value"]
        except tomllib.TOMLDecodeError:  # It is a comment.
            return match[0]
        new_value = aliases.replace_values(value)
        return match[0] if new_value == value else format_toml(new_value)

    return _TOML_COMMENT_OR_STRING.sub(replace, text)


def _rename_user_file(name: str, aliases: Aliases) -> str:
    """Return the new path of an input file's copy, or of a file in a folder such as ``files/code``."""
    files, code, *place = name.split("/", 2)
    return "/".join([files, code, *map(aliases.replace_place, place)])


def _hash_file(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _copy_job(stage: Stage, job: JobEntry, entry: JobEntry, aliases: Aliases, run: Path) -> None:
    """Copy the results of the intact ``job``, and give its new ``entry`` the checksum of the copies."""
    source, target = stage.folder / job["folder"], run / entry["folder"]
    for name in stage.list_results(job):
        if name.endswith(".jsonl"):
            _copy_log(source / name, target / name, entry["arm"], aliases)
        else:
            copy_file(source / name, target / name)
    if entry.get("checksum") is not None:
        lost = [loss["node"] for loss in entry.get("lost", ())]
        entry["checksum"] = check_job(target, stage.arms[job["arm"]], lost).checksum


def _copy_log(source: Path, target: Path, arm: str, aliases: Aliases) -> None:
    """Copy a log with a new header. The fields that a repetition compares cannot describe a machine."""
    target.parent.mkdir(parents=True, exist_ok=True)
    with source.open("rb") as original, target.open("wb") as copy:
        try:
            header = json.loads(original.readline())
        except ValueError:  # A lost node may have left half a line, or nothing.
            return
        replaced = {"arm": arm}  # A reused job has the name that its arm had in the earlier run.
        if "host" in header:
            replaced["host"] = aliases.replace_host(header["host"])
        dropped = PROCESS_FIELDS - _HARMLESS_PROCESS_FIELDS - replaced.keys()
        header = {
            field: replaced.get(field, value) for field, value in header.items() if field not in dropped
        }
        copy.write(json.dumps(header, separators=(",", ":")).encode() + b"\n")
        shutil.copyfileobj(original, copy)
