"""The command-line arguments that the user's modules have seen in a run.

The arguments of a script can hold tokens, so they are stored in a file that only its owner can read. The
manifest's field ``arguments_in`` says where the arguments are.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path

from decentral.files.atomic_write import make_synced_folder, make_write_error, sync_path
from decentral.files.run_records import ManifestRecord, get_code_history, read_manifest

ARGUMENTS_FILE = "files/arguments.json"


def store_arguments(run: Path, arguments: Sequence[str], command: Sequence[str]) -> ManifestRecord:
    """Store ``arguments`` in the run folder ``run``, and return the manifest fields that lead to them.

    The arguments of decentral's own ``command`` need no file, because the manifest has that command.
    """
    if not arguments:
        return {}
    if [*command] == ["decentral", *arguments]:
        return {"arguments_in": "command"}
    path = run / ARGUMENTS_FILE
    try:
        make_synced_folder(path.parent)
        with open(path, "w", encoding="ascii", newline="\n", opener=partial(os.open, mode=0o600)) as file:
            json.dump([*arguments], file)
        sync_path(path)
        sync_path(path.parent)
    except OSError as error:
        raise make_write_error(path, error) from error
    return {"arguments_in": ARGUMENTS_FILE}


def move_old_arguments(run: Path, manifest: ManifestRecord) -> ManifestRecord:
    """Move the arguments out of a ``manifest`` of version 0.6.0, and return the new manifest."""
    if not (arguments := _get_old_arguments(manifest)):
        return manifest
    code = {key: value for key, value in manifest["code"].items() if key != "arguments"}
    fields = store_arguments(run, arguments, manifest.get("command", ()))
    return {**manifest, "code": code, **fields}


def read_arguments(run: Path, warn: Callable[[str], None]) -> list[str]:
    """Return the arguments of the run folder ``run``. If they cannot be read, call ``warn``."""
    manifest = read_manifest(run)
    if "arguments_in" not in manifest:
        return _get_old_arguments(manifest)
    if manifest["arguments_in"] == "command":
        return manifest["command"][1:]
    path = run / ARGUMENTS_FILE
    try:
        return [*map(str, json.loads(path.read_bytes()))]
    except (OSError, ValueError, TypeError):
        warn(f"{path} cannot be read, so your modules do not get the command-line arguments of the run")
        return []


def has_script_arguments(run: Path) -> bool:
    """Return whether the user's modules have seen the arguments of a script in the run folder ``run``."""
    arguments = read_arguments(run, warn=lambda _: None)
    program = read_manifest(run).get("command", [])[:1]
    # An extended or repeated run stores the arguments of the command that started its original.
    is_own_command = program == ["decentral"] and arguments[:1] in (["run"], ["resume"], ["repeat"])
    return bool(arguments) and not is_own_command


def remove_arguments(manifest: ManifestRecord) -> ManifestRecord:
    """Return ``manifest`` for a copy of its run folder that has no arguments of a script."""
    result = deepcopy(manifest)
    if result.get("arguments_in") == ARGUMENTS_FILE:
        del result["arguments_in"]
    for code in (result.get("code") or {}, *get_code_history(result)["earlier"]):
        code.pop("arguments", None)  # Version 0.6.0 stored them here.
    return result


def _get_old_arguments(manifest: ManifestRecord) -> list[str]:
    return [*map(str, (manifest.get("code") or {}).get("arguments", ()))]
