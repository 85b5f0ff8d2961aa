"""Describe the classes that a run takes from the user's script or notebook.

decentral never executes a script, so only the script itself can continue such a run. The manifest has digests
of the classes, which show what has changed in between.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError, join_with_and
from decentral.files.run_records import ManifestRecord, ModuleChange
from decentral.launch.experiment.schema import Arm
from decentral.launch.user_code.content_digest import UnreadableError, content_digest, digest_options


def list_script_classes(arms: Sequence[Arm]) -> list[str]:
    """Return the names of the classes and functions that ``arms`` take from a script or notebook."""
    names = {name.partition(":") for arm in arms for name in arm.class_names}
    return sorted(name for module, _, name in names if module == "__main__")


def get_task_arguments(value: object) -> Mapping[str, Any] | None:
    """Return the arguments from which ``decentral.task`` has created ``value``, or None if it has not."""
    tasks = sys.modules.get("decentral.tasks.custom.task")  # Importing this module would load torch.
    if tasks is None or not isinstance(value, type):
        return None
    arguments: Mapping[str, Any] | None = tasks.task_arguments.get(value)
    return arguments


def format_resume_call(run: Path) -> str:
    """Return the call with which a script continues the run folder ``run``."""
    return f"decentral.run(..., resume={str(run)!r})"


def describe_missing_script(run: Path, classes: Sequence[str]) -> str:
    """Return why a command cannot use the run folder ``run``, which needs the ``classes`` of a script."""
    return f"{run} needs {join_with_and(classes)} from a script or notebook, which decentral never executes"


def check_script_classes(run: Path, arms: Sequence[Arm]) -> None:
    """Raise ``ConfigError`` if the running script lacks a class that the run folder ``run`` needs."""
    if missing := [name for name in list_script_classes(arms) if not hasattr(sys.modules["__main__"], name)]:
        raise ConfigError(
            f"{run} needs {join_with_and(missing)} from the script or notebook that started it; pass the "
            "same experiment as before, or assign each class to a global variable with that name"
        )


def describe_script(arms: Sequence[Arm]) -> ManifestRecord:
    """Return the manifest fields with the digests of the script's classes in ``arms``."""
    objects = {name: getattr(sys.modules["__main__"], name) for name in list_script_classes(arms)}
    classes = {}
    for name, value in objects.items():
        with suppress(UnreadableError):
            classes[name] = content_digest({name: value})
    definitions = {name: get_task_arguments(value) or value for name, value in objects.items()}
    options, inputs = digest_options(definitions)
    return {"script_classes": classes, "script_options": options, "script_inputs": inputs}


def list_changed_names(earlier: Mapping[str, str], current: Mapping[str, str]) -> list[str]:
    """Return the names that have different digests in ``earlier`` and ``current``."""
    return [name for name, digest in earlier.items() if current.get(name, digest) != digest]


def find_script_changes(manifest: ManifestRecord, arms: Sequence[Arm]) -> list[str]:
    """Return a warning if the script's classes use other functions or values than at the start of a run."""
    earlier = manifest.get("script_inputs", manifest.get("script_options", {}))
    if not (changed := list_changed_names(earlier, describe_script(arms)["script_inputs"])):
        return []
    return [ModuleChange(f"the script has changed {join_with_and(changed)} since the run started")]
