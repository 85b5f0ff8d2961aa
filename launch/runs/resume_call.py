"""Continue the run folder that ``decentral.run(..., resume=RUN)`` names.

The run keeps its stored settings. The call's experiment is only compared with the run's original text, and
is not validated, because a later release may refuse that experiment or give it other defaults.
"""

from __future__ import annotations

import tomllib
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from decentral.errors import join_with_and
from decentral.files.run_records import flatten_settings
from decentral.launch.experiment.document import parse_config_text, parse_override
from decentral.launch.progress.display import Progress
from decentral.launch.progress.watch import RunStatus
from decentral.launch.run_folder.experiment_file import read_original_text
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.runs.extend import LIMITS, extend_run
from decentral.launch.runs.resume import release_own_run, resume_run
from decentral.launch.runs.run_options import RunOptions
from decentral.notes import Note


def continue_run(status: RunStatus, text: str | None, options: RunOptions, display: Progress) -> Path:
    """Resume a run, or train it for longer if the call has a higher limit. Return the run folder.

    ``text`` is the call's experiment, or None if the call names no experiment.

    Raises:
        ConfigError, PreflightError, RunFailed, Interrupted: as in ``resume_run`` and ``extend_run``.
    """
    release_own_run(status)
    original = read_original_text(RunFolder(status.run))
    stored = _list_settings(tomllib.loads(original), status.manifest.get("overrides") or ())
    if text is None:
        requested = stored | _list_settings({}, options.overrides or ())
    else:
        document = parse_config_text("experiment", Path("(this call)"), text)
        requested = _list_settings(document, options.overrides or ())
    changed = [key for key in stored | requested if stored.get(key) != requested.get(key)]
    raised = [key for key in changed if key in LIMITS and _is_higher(requested.get(key), stored.get(key))]
    ignored = [key for key in changed if key not in raised]
    if ignored:
        cause = f"{status.name} keeps its stored settings, so it ignores your change of"
        display.show(Note.warning(f"{cause} {join_with_and(ignored)}"))
    options = replace(options, in_script=True)
    if raised:
        return extend_run(status.run, [f"{key}={requested[key]}" for key in raised], options, display)
    return resume_run(status.run, options, display)


def _list_settings(document: dict[str, Any], options: Sequence[str]) -> dict[str, Any]:
    """Return the values that ``document`` and command-line ``options`` such as ``--set`` give, by key."""
    settings = flatten_settings(document)
    if "--tune" in options:
        settings["--tune"] = True
    # Apart from --tune, each option is followed by its value.
    words = deque(word for word in options if word != "--tune")
    while words:
        option = words.popleft()
        value = words.popleft()
        if option == "--set":
            override = parse_override(value)
            prefix = "" if override.arm is None else f"arm.{override.arm}."
            settings |= flatten_settings(override.table, prefix)
        elif option == "--seeds":
            settings["seeds"] = [int(seed) if seed.isdecimal() else seed for seed in value.split(",")]
        else:
            settings.setdefault(option, []).append(value)
    return settings


def _is_higher(limit: Any, earlier: Any) -> bool:
    """Return whether ``limit`` may lengthen a run. ``extend_run`` refuses the values that cannot."""
    if isinstance(limit, int | float) and isinstance(earlier, int | float):
        return limit > earlier
    return limit is not None
