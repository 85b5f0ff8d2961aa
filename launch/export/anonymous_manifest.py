"""Build the manifest of an anonymous archive.

Each field has a rule that keeps, replaces or drops it. A field without a rule is dropped, so a field that a
later release adds cannot leak. A message is kept or replaced as a whole.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, TypeAlias, cast

from decentral.files.names import make_portable_name, name_arm_folders
from decentral.files.run_records import ManifestRecord
from decentral.launch.export.aliases import Aliases
from decentral.launch.export.contents import Stage
from decentral.launch.run_folder.arguments import remove_arguments

Rule: TypeAlias = Callable[[Any], Any]
Rules: TypeAlias = Mapping[str, Rule | None]
"""The function that gives each field its new value, or None for a field that is dropped."""

WITHHELD = "(a message is left out, because it may name a host, a user or a path)"
_WITHHELD_CAUSE = "for a cause that the anonymous archive leaves out"
_EARLIER_RUN = "an earlier run"
_ROUNDING_NOTE = re.compile(r"hosts (\S+) and (\S+)( round differently.*)")
_HOST_OR_PATH = re.compile(r"""\b([Hh]osts?|ssh)\b|\w@\w|(^|[\s"'(=])(/[\w.]|\.\.[/\\]|\\\\)""")
"""A message may name a host that the run has not used, or have only the start of a path."""
_MODULE_CHANGE = re.compile(r"(module \S+) in .*( has changed since the run started)")


def _keep(*fields: str) -> Rules:
    """Return the rules for ``fields`` that cannot identify anybody."""
    return dict.fromkeys(fields, lambda value: value)


def _apply(rules: Rules, record: Mapping[str, Any]) -> dict[str, Any]:
    result = {}
    for field, value in record.items():
        rule = rules.get(field)
        if rule is not None:
            result[field] = None if value is None else rule(value)
    return result


def _for_each(rules: Rules) -> Rule:
    """Return the rule for a list of records."""
    return lambda records: [_apply(rules, record) for record in records]


def _for_table(replace_key: Rule, replace_value: Rule = lambda value: value) -> Rule:
    """Return the rule for a table whose keys are data, such as hosts or paths."""
    return lambda table: {replace_key(key): replace_value(value) for key, value in table.items()}


class ManifestRules:
    """The rules for the fields of a stage's manifest (see ``decentral.files.run_records``)."""

    def __init__(self, stage: Stage, aliases: Aliases) -> None:
        self._stage, self._aliases = stage, aliases
        new_arms = [aliases.replace_arm(arm) for arm in stage.arms]
        self._arm_folders = dict(zip(stage.arms, name_arm_folders(new_arms), strict=True))
        self._has_new_arms = new_arms != list(stage.arms)

    def build_manifest(self) -> ManifestRecord:
        """Return the anonymous manifest. It still has the checksums of the original files."""
        original = self._stage.manifest
        manifest = _apply(self.for_run(), remove_arguments(original))
        if self._has_new_arms:
            for job, entry in zip(original["jobs"], manifest["jobs"], strict=True):
                entry["folder"] = f"{make_portable_name(self._arm_folders[job['arm']])}/seed-{job['seed']}"
        if self._aliases.needs_working_folder and "code" in manifest:
            manifest["code"]["working_folder"] = manifest["code"]["working_folder"] or "."
        return cast(ManifestRecord, manifest)

    def for_run(self) -> Rules:
        """Return the rules for ``ManifestRecord``."""
        aliases = self._aliases
        code = self._for_code()
        versions = {"earlier": _for_each(code), "jobs": _for_table(self._replace_job_name)}
        repeats = {
            "run": lambda _: _EARLIER_RUN,
            "warnings": self._filter_messages,
            "corrections": _for_table(aliases.replace_arm),
        }
        # A folder that does not exist makes a reader import the copies of the modules.
        module = {**_keep("hash"), "folder": lambda _: "the-original-folder"}
        return {
            **self._for_session(),
            **_keep("v", "name", "executor", "clock", "state", "exit_code", "ended_utc", "reuse"),
            **_keep("settings", "data", "arguments_in", "edited_files"),
            **_keep("script_classes", "script_options", "script_inputs"),
            "launcher": lambda _: None,
            "cause": lambda _: _WITHHELD_CAUSE,
            "distrust": self._filter_messages,
            "resumed": _for_each(self._for_session()),
            "resume_options": None,
            "notes": self._filter_messages,
            "spectral_gap": lambda text: "" if self._is_telling(text) else text,
            "overrides": self._filter_options,
            "files": _for_table(aliases.replace_path, partial(_apply, _keep("copy", "sha256"))),
            "modules": _for_table(str, partial(_apply, module)),
            "code": partial(_apply, code),
            "code_versions": partial(_apply, versions),
            "extends": lambda _: _EARLIER_RUN,
            "repeats": partial(_apply, repeats),
        }

    def for_job(self) -> Rules:
        """Return the rules for ``JobEntry``."""
        host = self._aliases.replace_host
        cause = {"cause": lambda _: _WITHHELD_CAUSE}
        loss = {**_keep("node", "round", "time_s"), "host": host, "cause": lambda _: "was lost"}
        training = _keep("engine", "together", "evaluation_batch", "hardware")
        return {
            **_keep("seed", "folder", "state", "host_failed", "wall_s", "engine", "compiled"),
            **_keep("data_fingerprint", "identity", "checksum", "late_files"),
            **cause,
            "arm": self._aliases.replace_arm,
            "stalls": lambda _: [],
            "restarts": _for_each({**_keep("utc", "rounds"), **cause}),
            "lost": _for_each(loss),
            "training": _for_table(host, partial(_apply, training)),
            "placement": _for_table(host),
            "helper_host": host,
            "ran_on": _for_each({**_keep("cpu", "trial", "digest"), "host": host}),
            "devices": _for_table(host),
            "taken_from": lambda _: _EARLIER_RUN,
            "checkpoint": partial(_apply, _keep("number", "rounds", "time_s")),
        }

    def _for_session(self) -> Rules:
        host = {
            **_keep("cores", "cpu", "gpus", "memory_bytes", "versions", "cpu_s", "wall_s"),
            "host": self._aliases.replace_host,
            "name": self._aliases.replace_host,
        }
        return {
            **_keep("started_utc", "versions", "before_s"),
            "command": self._shorten_command,
            "git": partial(_apply, _keep("commit", "dirty")),
            "hosts": _for_each(host),
            "jobs": _for_each(self.for_job()),
            "warnings": self._filter_messages,
            "module_changes": self._filter_messages,
        }

    def _for_code(self) -> Rules:
        place = self._aliases.replace_place
        return {
            **_keep("packages", "folder"),
            "files": _for_table(place),
            "named": _for_table(self._aliases.replace_path, place),
            "modules": _for_table(str, place),
            "working_folder": place,
            "script": place,
            "omitted": lambda files: [self._describe_omitted(file) for file in files],
            "problem": lambda _: "the run folder lacks a copy of one of its modules",
            "edited": lambda names: [place(name) for name in names],
        }

    def _describe_omitted(self, file: Mapping[str, str]) -> dict[str, str]:
        """Return the entry of a file that was not copied. A repetition looks for it at the new ``path``."""
        entry = _apply({**_keep("reason", "sha256"), "place": self._aliases.replace_place}, file)
        entry["path"] = self._aliases.locate_omitted(file)
        return entry

    def _replace_job_name(self, name: str) -> str:
        arm, separator, seed = name.rpartition(" seed ")
        return f"{self._aliases.replace_arm(arm)}{separator}{seed}"

    def _shorten_command(self, words: Sequence[str]) -> list[str]:
        """Return the command with only those options that have changed the experiment."""
        options = self._filter_options(self._stage.manifest.get("overrides") or ())
        match words:
            case ["decentral.run", *_]:
                return ["decentral.run", "...", *options]
            case [_, "run", *_]:
                return ["decentral", "run", "...", *options]
            case [_, "resume" | "repeat" as command, *_]:
                return ["decentral", command, "..."]
        return ["..."]

    def _filter_options(self, words: Iterable[str]) -> list[str]:
        """Return the ``words`` of options such as ``--set``. resolved.json has the values that they lack."""
        return ["..." if self._is_telling(word) or re.search(r"[/\\]", word) else word for word in words]

    def _filter_messages(self, messages: Iterable[str]) -> list[str]:
        return [self._filter_message(message) for message in messages]

    def _filter_message(self, message: str) -> str:
        """Return ``message`` if it identifies nobody. ``repeat`` reads two kinds, which get new fields."""
        if match := _ROUNDING_NOTE.fullmatch(message):
            first, second = map(self._aliases.replace_host, match.group(1, 2))
            return f"hosts {first} and {second}{match[3]}"
        if match := _MODULE_CHANGE.fullmatch(message):
            return match[1] + match[2]
        return WITHHELD if self._is_telling(message) else message

    def _is_telling(self, text: str) -> bool:
        """Return whether ``text`` may identify the user."""
        aliases = self._aliases
        has_old_arm = any(arm in text for arm in aliases.arms)
        return has_old_arm or _HOST_OR_PATH.search(text) is not None or aliases.names.occur_in(text)
