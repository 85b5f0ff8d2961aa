"""Collect the names that identify the author of a run, and recognize them in text."""

from __future__ import annotations

import getpass
import json
import platform
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from decentral.files.event_log import read_json
from decentral.files.run_records import ManifestRecord, list_sessions
from decentral.launch.export.contents import Stage

LOCAL_HOST = "localhost"
HOME_PARENTS = ("home", "Users")
"""The folders whose subfolders are named after users."""
_MIN_DISTINCTIVE_LENGTH = 6
"""A shorter name, such as ``max``, counts only if no letter or digit is next to it."""
_HOME_FOLDER = re.compile(rf"(?:[/\\](?:{'|'.join(HOME_PARENTS)})[/\\]+|^~)(\w[\w.-]*)")
_PATH_OR_ADDRESS = re.compile(
    r"(?<![\w.:/*<!)\]}-])/[\w.-]+/[\w.-]"  # not a URL, a division or the line #!/usr/bin/env
    r"|(?<!\w)~[\w.-]*/[\w.]"
    r"|(?<!\w)[A-Za-z]:(\\+|/)[\w.-]{2}"
    r"|(?<![\w.])(?!127\.|0\.)\d{1,3}(\.\d{1,3}){3}(?!\.?\w)"
)


class Names:
    """The host names, user names and addresses of a run.

    Args:
        names: the names. Their case does not matter.
        keys: the keys of the experiment. They are no mentions, although ``max_rounds`` contains ``max``.
    """

    def __init__(self, names: Iterable[str], keys: Iterable[str] = ()) -> None:
        self.names = sorted({name.lower() for name in names} - {"", LOCAL_HOST, "127.0.0.1"})
        self._keys = set(keys)

    def find_name(self, text: str) -> str | None:
        """Return one of the names that ``text`` contains, or None."""
        lowered = text.lower()
        for name in self.names:
            if name not in lowered:
                continue
            if len(name) >= _MIN_DISTINCTIVE_LENGTH:
                return name
            words = re.findall(rf"(?<!\w)(?:\w*_)?{re.escape(name)}(?:_\w*)?(?!\w)", lowered)
            if any(word == name or word not in self._keys for word in words):
                return name
        return None

    def occur_in(self, text: str) -> bool:
        """Return whether ``text`` contains one of the names, any absolute path or any IPv4 address."""
        return self.find_name(text) is not None or _PATH_OR_ADDRESS.search(text) is not None


def collect_names(stages: Sequence[Stage]) -> Names:
    """Return the names in the records of a run, and those of the current user and machine."""
    names = [platform.node(), *_list_machine_domains(platform.node())]
    with suppress(KeyError, OSError):  # The user ID has no name.
        names.append(getpass.getuser())
    keys: list[str] = []
    for stage in stages:
        for host in list_hosts(stage.manifest):
            names += [host, *_list_machine_domains(host)]
        for session in list_sessions(stage.manifest):
            names += [facts.get("address") or "" for facts in session.get("hosts", ())]
        settings = read_json(stage.folder / "resolved.json")
        keys += re.findall(r'(\w+)": ', json.dumps(settings))
        for text in list_texts([stage.manifest, settings]):
            names += _HOME_FOLDER.findall(text)
        names += _list_logged_hosts(stage)
    return Names(names, keys)


def _list_machine_domains(host: str) -> list[str]:
    """Return the machine and the domain in a name such as ``gpu1.lab.edu``."""
    machine, _, domain = host.partition(".")
    if machine.isdigit():
        return []
    return [machine, domain] if "." in domain else [machine]


def _list_logged_hosts(stage: Stage) -> Iterator[str]:
    """Yield the machines in the headers of the logs. A reused job may have run on one of another run."""
    for job in stage.manifest["jobs"]:
        for log in (stage.folder / job["folder"]).glob("nodes/*.jsonl"):
            with log.open("rb") as file, suppress(ValueError):  # A lost node may leave half a line.
                yield json.loads(file.readline()).get("host", "")


def list_hosts(manifest: ManifestRecord) -> Iterator[str]:
    """Yield the names that ``manifest`` has for hosts: those in the hosts file, and the machines' own."""
    for session in list_sessions(manifest):
        for facts in session.get("hosts", ()):
            yield facts["host"]
            yield facts.get("name", "")
    yield (manifest.get("launcher") or {}).get("host", "")
    for job in manifest["jobs"]:
        yield from job.get("placement") or ()
        yield from (each["host"] for each in (*job.get("ran_on", ()), *job.get("lost", ())))


def list_texts(value: Any) -> Iterator[str]:
    """Yield the strings in the JSON ``value``, without the keys of its objects."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        yield from list_texts(list(value.values()))
    elif isinstance(value, list):
        for item in value:
            yield from list_texts(item)
