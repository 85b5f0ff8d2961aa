"""Check that the ``experiment.toml`` in an older run's folder still describes the jobs of that run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError, format_toml_value, join_with_and, merge_arm_problems
from decentral.files.event_log import read_json
from decentral.files.old_settings import is_older
from decentral.files.run_records import ResolvedRecord, flatten_settings
from decentral.launch.experiment.schema import Arm, Experiment, to_hashable
from decentral.launch.experiment.sweep import select_scenario_entries
from decentral.launch.plan.study import Study, without_training
from decentral.launch.run_folder.folder import TUNING, RunFolder
from decentral.launch.run_folder.input_files import list_input_files, replace_arm_paths
from decentral.launch.runs.earlier_run import UNTUNED, has_tuned_scenarios, load_experiment
from decentral.network.model import LinkSettings
from decentral.notes import Note
from decentral.results.reading.scenarios import list_covered_values, read_swept_values
from decentral.shell import format_command
from decentral.toml_text import format_toml

_IGNORED_KEYS = ("checkpoint.", "run.on_node_failure", "train.compile")
"""The prefixes of the settings that change nothing but the rounding."""
_KEYS_THAT_FOLLOW_TCP = {f"network.{key}" for key in (*LinkSettings.PACKET_DEFAULTS, "mode") if key != "tcp"}
_OLD_COMPUTE_TIME = "write compute.time_per_round = 1.0"


def check_experiment_file(path: Path, study: Study, load_plainly: Callable[[], Study]) -> Study:
    """Return ``study``, with a warning for each arm that a release has corrected since its run.

    Only the file ``experiment.toml`` in the folder of an older run is checked.

    Args:
        path: the file from which ``study`` was loaded.
        study: the experiment with the user's options.
        load_plainly: loads the file without these options.

    Raises:
        ConfigError: the file now gives other settings than the run had.
    """
    run = path.parent
    resolved = read_json(run / "resolved.json") if path.name == "experiment.toml" else {}
    if "arms" not in resolved or not is_older(resolved):
        return study
    # Imported late, because it loads all the code that runs nodes.
    from decentral.launch.runs.outdated_arms import describe_changes, find_corrections

    written = load_plainly().experiment
    if written.tune is not None and (run / TUNING / UNTUNED).exists():
        stored = load_experiment(RunFolder(run / TUNING), UNTUNED)
    else:
        stored = load_experiment(RunFolder(run))
    if all(job.training.untrained for job in study.jobs):
        written, stored = without_training(written), without_training(stored)
    lines = _list_lines(written, stored)
    if written.tune is not None and has_tuned_scenarios(run):
        lines.append(
            f"the tuning chose {join_with_and(select_scenario_entries(stored))} for each arm, which it no "
            "longer does; to test every arm in every scenario, run a copy of this file from another folder"
        )
    if lines:
        command = format_command(["decentral", "repeat", str(run)])
        problem = f"{path} no longer describes the jobs of its run; change it as follows, or use {command}"
        raise ConfigError([problem, *lines])
    variants = study.experiment.variants
    remarks = [*study.experiment.remarks]
    for arm, changes in find_corrections(run, study.jobs).items():
        warning = f'arm "{arm}" will give other results than in {run}, because {describe_changes(changes)}'
        remarks.append((Note.warning(warning), frozenset([variants[arm].arm if arm in variants else arm])))
    return replace(study, experiment=study.experiment.model_copy(update={"remarks": tuple(remarks)}))


def _list_lines(written: Experiment, stored: Experiment) -> list[str]:
    """Return the changes that give the experiment ``written`` the jobs of ``stored``."""
    arms = {arm.name: arm for arm in written.arms}
    grids = _list_needed_grids(written, stored)
    held = {name for name, variant in stored.variants.items() if variant.arm in grids}
    others = [arm for arm in stored.arms if arm.name not in held]
    by_arm = {f'arm "{arm.name}"': [*_list_needed_lines(arms.get(arm.name), arm)] for arm in others}
    if any(_OLD_COMPUTE_TIME in needed for needed in by_arm.values()):  # One arm alone cannot have the key.
        by_arm = {arm: [*dict.fromkeys([_OLD_COMPUTE_TIME, *needed])] for arm, needed in by_arm.items()}
    lines = [f'arm "{base}": write {join_with_and(entries)}' for base, entries in grids.items()]
    lines += merge_arm_problems(by_arm)
    if written.tune is not None and stored.tune is not None:
        criterion = stored.tune.criterion or "final_metric"
        if written.tune.criterion != criterion:
            lines.append(f'write tune.criterion = "{criterion}"')
    if written.seeds != stored.seeds:
        lines.append(f"write seeds = {format_toml_value(stored.seeds)}")
    return lines


def _list_needed_grids(written: Experiment, stored: Experiment) -> dict[str, list[str]]:
    """Return the entries that each arm of the file needs, because a value now holds it in the sweep."""
    bases = {variant.arm for variant in written.variants.values()} or {arm.name for arm in written.arms}
    grids: dict[str, list[str]] = {}
    for base, line in product(sorted(bases), stored.sweep):
        rows = _list_rows(stored, base, line)
        if len(rows) > max(1, len(_list_rows(written, base, line))):
            grids.setdefault(base, []).append(f'sweep."{line}" = {format_toml(rows)}')
    return grids


def _list_rows(experiment: Experiment, base: str, line: str) -> list[Any]:
    """Return the rows of the sweep entry ``line`` with which the arm ``base`` of the file runs."""
    resolved: ResolvedRecord = {
        "sweep": {line: experiment.sweep.get(line, [])},
        "variants": {name: dict(each) for name, each in experiment.variants.items() if each.arm == base},
    }
    own = [read_swept_values(resolved, name)[line] for name in resolved["variants"]]
    rows = [next(iter(list_covered_values(resolved, line, each)), each) for each in own]
    return [*{to_hashable(row): row for row in rows}.values()]


def _list_needed_lines(written: Arm | None, stored: Arm) -> Iterator[str]:
    """Yield the changes that give the arm ``written`` the settings of the arm ``stored``."""
    if written is None:
        yield "add this arm"
        return
    now, needed = _list_settings(written), _list_settings(stored)
    if now.get("network.tcp") and needed.get("network.tcp") is False:
        needed = {key: value for key, value in needed.items() if key not in _KEYS_THAT_FOLLOW_TCP}
    for key, value in needed.items():
        if value != now.get(key) and not key.startswith(_IGNORED_KEYS):
            yield f"remove {key}" if value is None else f"write {key} = {format_toml_value(value)}"


def _list_settings(arm: Arm) -> dict[str, Any]:
    """Return the settings by dotted key. The run has copied its input files, so their paths are left out."""
    without_paths = replace_arm_paths(arm, {path: "" for _, path in list_input_files(arm)})
    settings = flatten_settings(without_paths.model_dump(mode="json"))
    return settings | {"evaluate.nodes": arm.evaluate.nodes or "present"}
