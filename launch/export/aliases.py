"""Choose what an anonymous archive has in place of the hosts, the paths and the arms named after paths."""

from __future__ import annotations

import re
from collections.abc import Container, Mapping, Sequence
from contextlib import suppress
from itertools import combinations, count
from pathlib import PurePath, PurePosixPath
from typing import Any

from decentral.data.storage import data_folder
from decentral.errors import PreflightError
from decentral.files.event_log import read_json
from decentral.files.run_records import ManifestRecord, list_sessions
from decentral.launch.experiment.sweep import name_variant
from decentral.launch.export.contents import SETTINGS_FILES, Stage, list_code_versions
from decentral.launch.export.names import HOME_PARENTS, LOCAL_HOST, Names

_ABSOLUTE_PATH = re.compile(r"/[\w.]|~[\w.-]*[/\\]|[A-Za-z]:[/\\]|\\\\\w")
"""The start of an absolute path on any system, because a run may be exported on another one."""


class Aliases:
    """The replacements for the recorded values of one run. Only whole values are replaced, never text.

    Attributes:
        names: the names that the replacements avoid.
        arms: the new name of each arm that a sweep has named after a path.
        uncopied: the new value of each path of which the run folder has no copy.
        needs_working_folder: whether a setting now leads from the working folder to a copy beside the code.
    """

    def __init__(self, stages: Sequence[Stage], names: Names) -> None:
        self.names = names
        self.arms: dict[str, str] = {}
        self.uncopied: dict[str, str] = {}
        self.needs_working_folder = False
        self._hosts = {LOCAL_HOST: LOCAL_HOST}
        self._inputs: dict[str, str] = {}
        self._folders: dict[PurePosixPath, str] = {}
        self._code = stages[0].manifest.get("code") or {}
        self._code_base = _find_code_base(stages[0].manifest)
        for stage in stages:
            self._add_hosts(stage.manifest)
            self._add_code_folders(stage.manifest)
            for path, entry in (stage.manifest.get("files") or {}).items():
                self._inputs[path] = entry["copy"]
        records = [read_json(stage.folder / name) for stage in stages for name in SETTINGS_FILES]
        sweep = {line: rows for record in records for line, rows in record.get("sweep", {}).items()}
        for record in records:
            for name, variant in record.get("variants", {}).items():
                self._add_arm(name, variant, sweep)

    def replace_host(self, host: str) -> str:
        """Return the alias of ``host``, such as ``host-2``."""
        if host not in self._hosts:
            self._hosts[host] = _number("host", {*self._hosts.values(), *self.names.names})
        return self._hosts[host]

    def replace_arm(self, arm: str) -> str:
        """Return the name that ``arm`` has in the archive."""
        return self.arms.get(arm, arm)

    def replace_place(self, place: str) -> str:
        """Return the new ``place`` of a file or folder among the copies of the user's code."""
        path = PurePosixPath(place)
        steps = [*reversed(path.parents), path][1:]
        return str(PurePosixPath(*(self._folders.get(step, step.name) for step in steps)))

    def replace_values(self, value: Any) -> Any:
        """Return the JSON ``value`` with all paths and arms in it replaced, whichever keys hold them."""
        if isinstance(value, str):
            return self.arms.get(value) or self.replace_path(value)
        if isinstance(value, list):
            return [self.replace_values(item) for item in value]
        if isinstance(value, dict):
            return {self.replace_values(key): self.replace_values(item) for key, item in value.items()}
        return value

    def replace_path(self, text: str) -> str:
        """Return a relative path if ``text`` is a path that may identify the user, and else ``text``."""
        is_absolute = _ABSOLUTE_PATH.match(text) is not None
        folder = re.sub(r"[^/\\]*$", "", text)
        is_named = self.names.find_name(folder) is not None
        if text in self._inputs and (is_absolute or is_named):
            return self._inputs[text]
        if not is_absolute and not (is_named and text.startswith("..")):
            return text
        place = self._find_place(text)
        if place is not None:
            self.needs_working_folder = True
            return self._lead_to(place)
        if text not in self.uncopied:
            self.uncopied[text] = self._name_uncopied(text)
        return self.uncopied[text]

    def locate_omitted(self, file: Mapping[str, str]) -> str:
        """Return where a reviewer must put a file that the code has read, but that was not copied."""
        if "place" in file:
            return self.replace_path(file.get("relative") or self.replace_place(file["place"]))
        return self.replace_path(file["path"])

    def _lead_to(self, place: str) -> str:
        """Return the path from the working folder of a repetition to the old ``place`` beside the code."""
        start = PurePosixPath(self.replace_place(self._code.get("working_folder") or "."))
        target = PurePosixPath(self.replace_place(place))
        common = next(folder for folder in (start, *start.parents) if target.is_relative_to(folder))
        upward = [".."] * len(start.relative_to(common).parts)
        return str(PurePosixPath(*upward, target.relative_to(common)))

    def _find_place(self, path: str) -> str | None:
        """Return where ``path`` is among the copies of the code, if the key ``files`` lists it."""
        named = self._code.get("named", {})
        if path in named:
            return str(named[path])
        if self._code_base is None or not PurePath(path).is_relative_to(self._code_base):
            return None
        place = PurePath(path).relative_to(self._code_base)
        return place.as_posix() if any(map(place.is_relative_to, named.values())) else None

    def _name_uncopied(self, path: str) -> str:
        """Return ``path`` relative to the data folder if it is in there, and otherwise its last part."""
        name = re.split(r"[/\\]", path.rstrip("/\\"))[-1]
        with suppress(PreflightError, ValueError):  # There is no data folder, or the path is elsewhere.
            name = PurePath(path).relative_to(data_folder()).as_posix()
        if name in self.uncopied.values() or self.names.find_name(name) or name.startswith("~"):
            return _number("path", self.uncopied.values())
        return name

    def _add_hosts(self, manifest: ManifestRecord) -> None:
        """Give a machine's own name the same alias as its name in the hosts file."""
        for session in list_sessions(manifest):
            for facts in session.get("hosts", ()):
                self._hosts.setdefault(facts.get("name", LOCAL_HOST), self.replace_host(facts["host"]))

    def _add_code_folders(self, manifest: ManifestRecord) -> None:
        base = _find_code_base(manifest)
        for code in list_code_versions(manifest):
            for folder in sorted(_select_telling_folders(code, base, self.names) - self._folders.keys()):
                self._folders[folder] = _number("folder", self._folders.values())

    def _add_arm(self, name: str, variant: Mapping[str, Any], sweep: Mapping[str, Any]) -> None:
        """Name the arm of a sweep after its new values, as a repetition of the tuning does."""
        values = variant["values"]
        if self.replace_values(values) == values:
            return
        shown = _find_shown_values(name, variant, sweep)
        new_name = name_variant(variant["arm"], self.replace_values(shown), self.replace_values(sweep))
        if new_name != name:
            self.arms[name] = new_name


def _find_shown_values(name: str, variant: Mapping[str, Any], sweep: Mapping[str, Any]) -> dict[str, Any]:
    """Return the swept values that an arm's ``name`` shows. It omits tuned values and fixed values."""
    values = variant["values"]
    for size in range(len(values)):
        for items in combinations(values.items(), size):
            if name_variant(variant["arm"], dict(items), sweep) == name:
                return dict(items)
    return dict(values)


def _select_telling_folders(
    code: Mapping[str, Any], base: PurePath | None, names: Names
) -> set[PurePosixPath]:
    """Return the folders among the copies of ``code`` that have a name or spell an absolute path.

    The copies start at ``base``, the innermost folder that contains all files, which may be ``/``. A folder
    that the code may name in a relative path, such as ``../alice-data``, must keep its name.
    """
    starts = [*map(PurePosixPath, code["modules"].values())]
    if code["working_folder"]:
        starts.append(PurePosixPath(code["working_folder"]))
    if code["script"]:
        starts.append(PurePosixPath(code["script"]).parent)
    above_starts = {folder for start in starts for folder in (start, *start.parents)}
    above_files = {
        folder
        for path, place in code.get("named", {}).items()
        if _ABSOLUTE_PATH.match(path)
        for folder in PurePosixPath(place).parents
        if not any(map(folder.is_relative_to, starts))
    }
    if base is not None and base == base.parent:
        return (above_starts | above_files) - {PurePosixPath()}
    above_all = {folder for folder in above_starts if all(start.is_relative_to(folder) for start in starts)}
    homes = {folder for folder in above_starts if PurePath(base or "", folder).parent.name in HOME_PARENTS}
    return {folder for folder in above_all | above_files | homes if names.find_name(folder.name)}


def _find_code_base(manifest: ManifestRecord) -> PurePath | None:
    """Return the folder to which the copies of the user's code were relative, if it is known."""
    code, modules = manifest.get("code") or {}, manifest.get("modules") or {}
    places = {
        modules[name]["folder"]: place for name, place in code.get("modules", {}).items() if name in modules
    }
    for path, place in (places | code.get("named", {})).items():
        if PurePath(path).is_absolute():
            parts = PurePath(path).parts
            return PurePath(*parts[: len(parts) - len(PurePosixPath(place).parts)])
    return None


def _number(word: str, taken: Container[str]) -> str:
    """Return the first of ``word-1``, ``word-2`` and so on that is not ``taken``."""
    return next(f"{word}-{number}" for number in count(1) if f"{word}-{number}" not in taken)
