"""Decide whether the jobs of a script or notebook run in processes that need its objects as a pickle."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from decentral.debugging.breakpoints import find_breakpoint
from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Arm
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.user_code.imports import find_user_locations
from decentral.launch.user_code.script_classes import list_script_classes
from decentral.launch.user_code.script_module import NO_SCRIPT_OBJECTS, ScriptObjects
from decentral.notes import Note

_ADVICE = (
    'You can also name a class of a file as "my_file:Class", or use executor="inline" without hosts and cores'
)


def has_threads() -> bool:
    """Return whether this process has other threads, like a notebook. Their locks would block a fork."""
    return threading.active_count() > 1


def pickle_script_objects(arms: Sequence[Arm], options: RunOptions) -> ScriptObjects | None:
    """Pickle what ``arms`` take from a script or notebook, if ``options`` ask for other processes.

    Returns:
        The objects, or None for inline jobs that can be forked, or that may run in this process.

    Raises:
        ConfigError: an object cannot be sent to other processes.
    """
    uses_agents = options.executor != "inline" or options.hosts is not None
    if not uses_agents and not _asks_for_workers(options):
        return None
    if not list_script_classes(arms):
        return NO_SCRIPT_OBJECTS
    from decentral.launch.user_code.script_objects import UnpicklableError, dump_script_objects

    try:
        objects = dump_script_objects(arms)
    except UnpicklableError as error:
        raise ConfigError(f"{error}, so other processes cannot run it. {_ADVICE}") from None
    own_modules = [name for name in objects.imports if find_user_locations(name)]
    if own_modules and uses_agents:  # Only workers inherit the launcher's search path.
        raise ConfigError(
            f"the classes of your notebook or script need your module {own_modules[0]}, which other "
            f"processes cannot import. If a function imports it, move that import to the top. {_ADVICE}"
        )
    return objects


def _asks_for_workers(options: RunOptions) -> bool:
    """Return whether a notebook asks for several cores. A breakpoint keeps its jobs in this process."""
    return has_threads() and (options.cores or 1) > 1 and find_breakpoint() is None


def suggest_cores(jobs: int, cores: int, options: RunOptions) -> list[Note]:
    """Return a note if the option ``cores`` would help a notebook that runs its ``jobs`` by itself."""
    usable_cores = min(jobs, cores)
    if options.cores is not None or usable_cores < 2 or find_breakpoint() is not None:
        return []
    text = (
        "the jobs run one after another in this process, because it has threads, as every notebook does; "
        f"with cores={usable_cores}, they run side by side in worker processes, which cannot change your "
        "variables"
    )
    return [Note(text)]
