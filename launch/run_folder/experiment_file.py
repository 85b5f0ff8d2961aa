"""Write and read the experiment file of a run folder, ``experiment.toml``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pydantic import BaseModel

from decentral.launch.experiment.schema import Component, Experiment
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.input_files import replace_arm_paths
from decentral.toml_text import format_entries

ORIGINAL = "files/original.toml"
"""The user's experiment file, if ``experiment.toml`` had to be rewritten."""


def write_experiment_file(
    folder: RunFolder, experiment: Experiment, copies: Mapping[str, str], overrides: Sequence[str] | None
) -> None:
    """Write ``experiment.toml``, which describes the run's jobs and names only files in the run folder.

    It is the user's file if that file needs no input files, overrides or earlier run. Otherwise it is
    generated from the settings of the arms, and the user's file is kept as ``ORIGINAL``.

    Args:
        folder: the run folder.
        experiment: the experiment of the run.
        copies: the paths of the copies of the input files, relative to ``folder``, by original path.
        overrides: the command-line arguments that have changed the experiment, or None if they are unknown.
    """
    tuning = experiment.tune or experiment.tuned
    needs_earlier_run = tuning is not None and tuning.earlier_run is not None
    if not copies and not needs_earlier_run and overrides is not None and not overrides:
        folder.write_text("experiment.toml", experiment.source)
        return
    keys = {"name", "description", "files", "seeds", "target"}
    header = experiment.model_dump(include=keys, exclude_defaults=True)
    arms = [_to_table(replace_arm_paths(arm, copies)) for arm in experiment.arms]
    # A topology at the top level would be removed from the arms that do not need one.
    shared = {
        key: value
        for key, value in arms[0].items()
        if key not in ("name", "topology") and all(repr(arm.get(key)) == repr(value) for arm in arms)
    }
    lines = [
        "# The settings of this run, with paths relative to this folder. To repeat it, use decentral repeat.",
        f"# decentral has generated this file from {ORIGINAL} and options such as --set.",
        *format_entries(header | shared),
    ]
    for arm in arms:
        lines += ["", "[[arm]]", *format_entries({key: arm[key] for key in arm if key not in shared})]
    folder.write_text(ORIGINAL, experiment.source)
    folder.write_text("experiment.toml", "\n".join(lines) + "\n")


def read_original_text(folder: RunFolder) -> str:
    """Return the text of the user's experiment file from a run folder, or an empty string if it is gone."""
    paths = [folder.path / name for name in (ORIGINAL, "experiment.toml")]
    return next((path.read_text(encoding="utf-8") for path in paths if path.exists()), "")


def _to_table(settings: BaseModel) -> dict[str, Any]:
    """Return the values of ``settings`` that differ from the defaults, as an experiment file has them."""
    table = settings.model_dump(mode="json", exclude_defaults=True)
    for key in table:
        if isinstance(value := getattr(settings, key), BaseModel):
            table[key] = _to_table(value)
    if isinstance(settings, Component):
        table |= table.pop("settings", {})
    return table
