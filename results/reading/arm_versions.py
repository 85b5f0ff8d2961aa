"""Find out from the records of two runs how their arms differ in settings, code, data and results."""

from __future__ import annotations

import ast
import hashlib
import json
import re
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from decentral.errors import format_toml_value
from decentral.files.event_log import read_last_event
from decentral.files.names import list_files
from decentral.files.run_records import get_code_history
from decentral.results.reading.arm_conditions import Conditions
from decentral.results.reading.run_data import Job, StoredRun

_IGNORED_KEYS = (
    *("name", "checkpoint.", "train.together", "run.save_models", "run.log_messages"),
    *("run.liveness_timeout_s", "run.on_node_failure", "run.outage_timeout_s", "run.failure_deadline_s"),
    "train.compile",  # It changes only the rounding.
)
"""The prefixes of the settings that do not distinguish two arms."""


@dataclass(frozen=True, eq=False)
class ArmVersion:
    """An arm as the run ``source`` has stored it. ``number`` is the position of that run, starting at 1."""

    number: int
    source: StoredRun
    settings: Mapping[str, Any]
    jobs: Sequence[Job]

    def list_differences(self, old: ArmVersion) -> list[str]:
        """Return a clause for each difference from ``old``. Without any, both are the same arm."""
        clauses = []
        for key in old._values | self._values:
            component = f"{key.rpartition('.')[0]}.name"
            is_shared = key == component or (key in self._values and key in old._values)
            if not is_shared and self._values.get(component) != old._values.get(component):
                continue  # Different components have different keys.
            value, before = (each._values.get(key) for each in (self, old))
            is_off = all(each is None or each is False for each in (value, before))
            if value != before and not is_off and not key.startswith(_IGNORED_KEYS):
                clauses.append(f"{key} is {format_toml_value(value)} instead of {format_toml_value(before)}")
        clauses += [f"{name} has changed" for name in self.list_changed_inputs(old)]
        # Only the results can reveal a relevant change of decentral, of a package or of the processor.
        for seed in sorted(self._repeatable_jobs.keys() & old._repeatable_jobs.keys()):
            if not clauses and self._read_outcome(seed) != old._read_outcome(seed):
                clauses.append(
                    f"seed {seed} gave other results, for example because of another version or host"
                )
        return clauses

    def list_changed_inputs(self, old: ArmVersion) -> list[str]:
        """Return the modules, files and datasets that both arms use, but with different contents."""
        names = []
        if self.code_hashes.isdisjoint(old.code_hashes):
            shared = sorted(self._checksums.keys() & old._checksums.keys())
            names = [name for name in shared if self._checksums[name].isdisjoint(old._checksums[name])]
        has_same_task = self.settings["data"]["name"] == old.settings["data"]["name"]
        if has_same_task and self._samples and old._samples and self._samples != old._samples:
            names.append("the dataset")
        return names

    @cached_property
    def code_hashes(self) -> set[str]:
        """The hashes by which reuse recognizes the arm's code, as far as they cover all of that code."""
        if "code_versions" in self.source.manifest:
            return set()
        entries = [each for each in self._entries if each.get("identity") and each.get("late_files") == 0]
        if "__main__" in _find_modules(self.settings):  # A script's classes are hashed with the settings.
            return {entry["identity"] for entry in entries}
        return {entry["identity"].partition("-")[0] for entry in entries}

    @cached_property
    def _values(self) -> dict[str, Any]:
        values = dict(Conditions(self.settings).values)
        values["evaluate.nodes"] = values.get("evaluate.nodes") or "present"
        stop_target = self.source.resolved.get("target") if values.get("run.stop_at_target") else None
        return values | {"target": stop_target}

    @cached_property
    def _entries(self) -> list[Mapping[str, Any]]:
        entries = self.source.manifest["jobs"]
        return [each for each in entries if each["arm"] == self.settings["name"] and each["state"] == "done"]

    @cached_property
    def _samples(self) -> set[str]:
        """The checksum of the task's samples, without the part that depends on the seed."""
        return {entry["data_fingerprint"][:8] for entry in self._entries if entry.get("data_fingerprint")}

    @cached_property
    def _repeatable_jobs(self) -> dict[int, Job]:
        if Conditions(self.settings).is_measured or self._values.get("run.clock") == "wall":
            return {}
        jobs = [job for job in self.jobs if job.state == "done" and not job.lost]
        return {} if self._values.get("run.stop_at_target") else {job.seed: job for job in jobs}

    def _read_outcome(self, seed: int) -> list[object]:
        logs = list_files(self.source.folder / f"{self._repeatable_jobs[seed].folder}/nodes", "*.jsonl")
        return [(end.get("model_sha256"), end.get("time_s")) for end in map(read_last_event, logs)]

    @cached_property
    def _checksums(self) -> dict[str, set[str]]:
        """Several checksums of each module and file that the arm may use. One match proves equality."""
        if not (own := _find_modules(self.settings)):
            return {}
        folder, manifest = self.source.folder, self.source.manifest
        code = manifest.get("code") or {"files": {}}
        history = get_code_history(manifest)
        parts = [part for job in self.jobs for part in history["jobs"].get(f"{job.arm} seed {job.seed}", ())]
        first = min((version for version, _ in parts), default=len(history["earlier"]) + 1)
        edited = {name for version in history["earlier"][first - 1 :] for name in version["edited"]}
        units: dict[str, list[tuple[str, str]]] = {}
        unknown = own & {"__main__"} if not code.get("script") else set()
        for name, checksum in sorted(code["files"].items()):
            modules = [top for top in code["modules"] if top in Path(name).with_suffix("").parts]
            unit = modules[0] if modules and name.endswith(".py") else name
            unit = "__main__" if name == code["script"] else unit
            syntax = _read_syntax(folder / code.get("folder", "files/code") / name, checksum)
            units.setdefault(unit, []).append((checksum, syntax or checksum))
            if name in edited or name in manifest.get("edited_files", ()):
                unknown.add(unit)
        found = {unit: set(map("".join, zip(*files, strict=True))) for unit, files in units.items()}
        for module, entry in (manifest.get("modules") or {}).items():
            if entry["hash"]:
                found.setdefault(module, set()).add(entry["hash"])
        found |= {unit: {str(folder)} for unit in unknown}
        if "__main__" in own and "script_classes" in manifest:
            found["__main__"] = self._list_script_checksums(found["__main__"])
        # A module of another arm is irrelevant, unless the copies are gone or one of them names that module.
        text = "".join(syntax for files in units.values() for _, syntax in files)
        others = _find_modules(self.source.resolved["arms"]) - own
        unused = {name for name in others if "Module(" in text and not re.search(rf"'{name}['.:]", text)}
        return {unit: checksums for unit, checksums in found.items() if unit not in unused}

    def _list_script_checksums(self, of_file: set[str]) -> set[str]:
        """Return checksums of the classes from a script. One script can give its classes different values."""
        manifest = self.source.manifest
        if any(session.get("module_changes") for session in manifest.get("resumed", ())):
            return {str(self.source.folder)}
        checksums = {f"{checksum} {manifest['script_inputs']}" for checksum in of_file}
        names = re.findall(r'"__main__:(\w+)', json.dumps(self.settings, ensure_ascii=False))
        digests = [manifest["script_classes"].get(name) for name in names]
        return checksums | {str(digests)} if all(digests) else checksums


def _find_modules(settings: object) -> set[str]:
    """Return the top-level modules that ``settings`` name in the form ``module:Class``."""
    return set(re.findall(r'"(\w+)[\w.]*:[^\W\d][\w.]*"', json.dumps(settings, ensure_ascii=False)))


def _read_syntax(copy: Path, checksum: str) -> str | None:
    """Return an intact Python file's syntax tree as text, which omits comments, docstrings and layout."""
    with suppress(OSError, SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):
        if copy.suffix == ".py" and hashlib.sha256(source := copy.read_bytes()).hexdigest() == checksum:
            tree = ast.parse(source)
            for node in ast.walk(tree):
                if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
                    del node.body[0]
            return ast.dump(tree)
    return None
