"""Expand a sweep into arms, one for each combination of the swept values."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from itertools import product
from math import prod
from typing import Any

from decentral.errors import (
    ConfigError,
    format_key_path,
    format_problem,
    format_toml_value,
    merge_arm_problems,
    suggest_choice,
)
from decentral.launch.experiment import registry
from decentral.launch.experiment.document import find_duplicate_names, validate_arm
from decentral.launch.experiment.limits import check_job_count
from decentral.launch.experiment.schema import (
    COMPONENT_KEYS,
    IMAGE_TASKS,
    MAX_NAME_LENGTH,
    PER_NODE_KEYS,
    Arm,
    Draft,
    Experiment,
    Header,
    Kind,
    Variant,
    split_sweep_keys,
    to_hashable,
)
from decentral.launch.experiment.shared_graph import apply_default_graph
from decentral.launch.experiment.sweep_union import select_varied_entries
from decentral.launch.experiment.tables import merge_dotted
from decentral.notes import Note
from decentral.results.reading.scenarios import SweptValues, is_scenario, split_values

_MAX_LIST_IN_NAME = 30
"""The most characters that a list with a value per node may take in the name of an arm."""
TUNING_VALIDATION = 0.1
"""The fraction of the training samples that tuning jobs hold out if ``data.validation`` is not set."""
SKIPPED_TUNING = Note("[tune] is skipped, because your values leave no hyperparameters to choose")


def expand_draft(draft: Draft) -> Experiment:
    """Turn a validated experiment file into an experiment with one arm per combination of swept values.

    Each arm is expanded only over the swept keys that apply to it. For example, ``algorithm.X`` applies only
    if the arm's algorithm has a setting X, and ``fragments`` applies only if the algorithm sends fragments.

    The arms still have the topology that the file gives them, whether or not they use it. The user's modules
    must already be importable. With ``[tune]``, every arm is recorded as a variant.

    Raises:
        ConfigError: no arm uses a swept key, a swept value makes an arm invalid, or ``[tune]`` cannot be
            carried out.
    """
    remarks = []
    if draft.tune is not None and not draft.tune.is_search and _holds_all_tuned_values(draft):
        draft = draft.model_copy(update={"tune": None})
        remarks.append((SKIPPED_TUNING, frozenset(arm.name for arm in draft.arms)))
    is_tuned = draft.tune is not None
    arms, variants = _expand_sweep(draft) if any(draft.sweeps) or is_tuned else (draft.arms, {})
    return Experiment(
        **{name: getattr(draft, name) for name in Header.model_fields},
        arms=arms,
        source=draft.source,
        variants=variants if draft.sweep or is_tuned else {},
        remarks=tuple(remarks),
    )


def _holds_all_tuned_values(draft: Draft) -> bool:
    """Return whether arms are held at single values, so that no arm has anything left to tune."""
    if all(sweep == select_varied_entries(sweep) for sweep in draft.sweeps):
        return False
    for arm, sweep in zip(draft.arms, draft.sweeps, strict=True):
        for line, axis in zip(sweep, _grid(arm, sweep), strict=True):
            if len(axis) > 1 and not is_scenario(line):
                return False
    return True


def _expand_sweep(draft: Draft) -> tuple[tuple[Arm, ...], dict[str, Variant]]:
    """Generate one arm for each arm of the experiment file ``draft`` and each combination of swept values.

    Returns:
        The generated arms, and the original arm and the swept values of each, by its name.
    """
    _check_sweep(draft)
    grids = [_grid(base, sweep) for base, sweep in zip(draft.arms, draft.sweeps, strict=True)]
    _check_size(draft, grids)
    arms: list[Arm] = []
    variants: dict[str, Variant] = {}
    problems_by_arm: dict[str, list[str]] = {}
    for base, table, own_sweep, grid in zip(draft.arms, draft.tables, draft.sweeps, grids, strict=True):
        keys_in_name = _list_keys_in_name(own_sweep, draft.sweep)
        recorded_keys = keys_in_name | _list_keys(draft.sweep)
        for combination in product(*grid):
            values: dict[str, Any] = {}
            for assignment in combination:
                values.update(assignment)
            name = name_variant(base.name, _select_values(values, keys_in_name), draft.sweep)
            settings = merge_dotted(table, {"name": name, **values})
            arm, arm_problems = validate_arm(settings)
            problems_by_arm[f'arm "{settings["name"]}"'] = arm_problems
            if arm is not None:
                arms.append(arm)
                variants[arm.name] = Variant(arm=base.name, values=_select_values(values, recorded_keys))
    problems = merge_arm_problems(problems_by_arm) + find_duplicate_names(arms)
    if problems:
        raise ConfigError(problems)
    return tuple(arms), variants


def _check_sweep(draft: Draft) -> None:
    """Raise ``ConfigError`` if a swept key applies to no arm, or if the tuning is impossible."""
    problems = list(_find_unused_keys(draft))
    if not problems:
        problems += _find_unused_own_keys(draft)
    problems += _find_tuning_problems(draft)
    if problems:
        raise ConfigError(problems)


def _check_size(draft: Draft, grids: Sequence[list[list[dict[str, Any]]]]) -> None:
    """Raise ``ConfigError`` if the ``grids`` of the arms give too many jobs."""
    arm_count = sum(prod(map(len, grid)) for grid in grids)
    seed_count = len(draft.seeds)
    if draft.tune is not None:
        seed_count = max(seed_count, len(draft.tune.seeds))
    check_job_count("sweep", draft.sweep, arm_count, seed_count)


def _list_keys_in_name(own_sweep: dict[str, Any], united_sweep: Mapping[str, Any]) -> set[str]:
    """Return the keys whose values appear in the names of one arm's variants.

    These are the keys that the arm varies, and the keys of the experiment's scenarios, such as its networks.
    A hyperparameter that only other arms vary is left out.
    """
    varied_entries = select_varied_entries(own_sweep)
    scenario_entries = filter(is_scenario, united_sweep)
    return _list_keys(varied_entries) | _list_keys(scenario_entries)


def _list_keys(entries: Iterable[str]) -> set[str]:
    """Return the keys of these ``entries`` of a sweep. An entry has several keys if they vary together."""
    return {key for entry in entries for key in split_sweep_keys(entry)}


def _select_values(values: Mapping[str, Any], keys: set[str]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key in keys}


def tuning_experiment(experiment: Experiment) -> Experiment:
    """Return the experiment that searches for the best hyperparameters of each arm.

    The search has one arm per candidate combination of swept values. An original arm with only one candidate
    is left out, because there is nothing to choose. The candidates are evaluated on the validation split,
    with the seeds from the experiment file's ``[tune]`` table. They stop at the target if the time to the
    target decides, and otherwise run to their end.
    """
    assert experiment.tune is not None
    final_names = name_tuned_arms(experiment)
    counts = Counter(final_names.values())
    stops = experiment.tune.criterion == "time_to_target"

    def make_candidate(arm: Arm) -> Arm:
        evaluate = arm.evaluate.model_copy(update={"split": "validation"})
        run = arm.run.model_copy(update={"stop_at_target": stops})
        data = arm.data.model_copy(update={"validation": arm.data.validation or TUNING_VALIDATION})
        return arm.model_copy(update={"evaluate": evaluate, "run": run, "data": data})

    def is_tried(arm: Arm) -> bool:
        record = experiment.variants[arm.name].tuning
        return counts[final_names[arm.name]] > 1 and (record is None or record.is_tried)

    arms = tuple(map(make_candidate, filter(is_tried, experiment.arms)))
    by_mean_rank = not experiment.tune.per_scenario and bool(select_scenario_entries(experiment))
    changes = {"arms": arms, "seeds": experiment.tune.seeds, "tune": None, "by_mean_rank": by_mean_rank}
    return experiment.model_copy(update=changes | {"tuned": experiment.tune})


def select_scenario_entries(experiment: Experiment) -> dict[str, Any]:
    """Return the entries of the sweep that define scenarios. All their values run after the tuning."""
    return {line: values for line, values in experiment.sweep.items() if is_scenario(line)}


def name_tuned_arms(experiment: Experiment) -> dict[str, str]:
    """Return the name that each variant gets if the tuning chooses it. Variants with one name are rivals."""
    names = {}
    for name, variant in experiment.variants.items():
        scenario = split_values(experiment.sweep, variant.values).scenario
        names[name] = name_variant(variant.arm, scenario, experiment.sweep)
    return names


def split_arm_values(experiment: Experiment, arm: Arm) -> SweptValues:
    """Return the values that the sweep of ``experiment`` has given to ``arm``."""
    return split_values(experiment.sweep, experiment.variants[arm.name].values)


def group_candidates(experiment: Experiment) -> list[list[Arm]]:
    """Return the candidates of each arm of the file in each scenario. A tuning chooses one of each list."""
    final_names = name_tuned_arms(experiment)
    groups: dict[str, list[Arm]] = {}
    for arm in experiment.arms:
        groups.setdefault(final_names[arm.name], []).append(arm)
    return list(groups.values())


def _grid(arm: Arm, sweep: Mapping[str, Any]) -> list[list[dict[str, Any]]]:
    """Return the values that ``arm`` is swept over, as one list of alternatives per entry of ``sweep``.

    For example, ``"train.lr" = [0.01, 0.1]`` gives the list ``[{"train.lr": 0.01}, {"train.lr": 0.1}]``. Keys
    that do not apply to ``arm`` are left out, and so are duplicate alternatives.
    """
    axes = []
    for line, values in sweep.items():
        keys = split_sweep_keys(line)
        indices = [index for index, key in enumerate(keys) if _applies_to(arm, key, line, values)]
        rows = values if len(keys) > 1 else [[value] for value in values]
        distinct: dict[Hashable, dict[str, Any]] = {}
        for row in rows:
            assignment = {keys[index]: row[index] for index in indices}
            distinct.setdefault(to_hashable(assignment), assignment)
        axes.append(list(distinct.values()))
    return axes


def _applies_to(arm: Arm, key: str, line: str, values: Any) -> bool:
    """Return whether ``key``, one of the keys of the sweep entry ``line = values``, applies to ``arm``."""
    if key == "data.model" and arm.data.name in IMAGE_TASKS:
        keys = split_sweep_keys(line)
        models = values if len(keys) == 1 else [row[keys.index(key)] for row in values]
        if all(":" in str(model) for model in models):  # Every image dataset accepts custom models.
            return True
    algorithm = registry.init_fields(registry.resolve("algorithm", arm.algorithm.name))
    table = key.partition(".")[0]
    needed = {"fragments": "fragmenter", "topology": "topology"}.get(table)
    if needed is not None and needed not in algorithm:
        return False
    if table == "topology" and apply_default_graph(arm).topology is None:
        return False
    if table == "mix":  # only the rule's own package knows its settings
        return "mix" in algorithm and (key == "mix" or arm.mix is not None)
    kinds = [kind for kind, path in COMPONENT_KEYS.items() if key.startswith(f"{path}.")]
    return not kinds or key in _setting_keys(arm, kinds[-1])  # data.partition matches after data


def _setting_keys(arm: Arm, kind: Kind) -> set[str]:
    """Return the keys that can be set for one component of ``arm``, such as ``topology.degree``.

    ``kind`` selects the component, such as the algorithm or the topology.
    """
    if kind == "topology":
        arm = apply_default_graph(arm)
    if kind == "mix" or (component := arm.components.get(kind)) is None:
        return set()
    names = registry.setting_names(kind, component.name) | type(component).model_fields.keys() - {"settings"}
    return {format_key_path(COMPONENT_KEYS[kind], name) for name in names}


def _find_unused_keys(draft: Draft) -> Iterator[str]:
    """Yield an error message for each swept key that no arm uses or that cannot be swept, like ``seeds``."""
    known = {key for arm in draft.arms for kind in COMPONENT_KEYS for key in _setting_keys(arm, kind)}
    for line, values in draft.sweep.items():
        for key in split_sweep_keys(line):
            if key.partition(".")[0] in {*Header.model_fields, "arm"}:
                advice = "remove it from [sweep], and use [[arm]] tables to define different arms"
                yield format_problem(
                    format_key_path("sweep", key),
                    values,
                    "this key applies to the whole experiment, so it cannot be swept",
                    advice,
                )
            elif not draft.is_partial and not any(_applies_to(arm, key, line, values) for arm in draft.arms):
                similar_keys = [each for each in known if each.partition(".")[0] == key.partition(".")[0]]
                advice = (
                    suggest_choice(key, similar_keys)
                    if similar_keys
                    else "use an algorithm that sends fragments, such as mosaic"
                )
                yield format_problem(format_key_path("sweep", key), values, "no arm uses this key", advice)


def _find_unused_own_keys(draft: Draft) -> Iterator[str]:
    """Yield an error message for each entry of an arm's own sweep in which no key applies to this arm."""
    for arm, sweep, entries in zip(draft.arms, draft.sweeps, draft.own_entries, strict=True):
        for line in entries:
            if not any(_applies_to(arm, key, line, sweep[line]) for key in split_sweep_keys(line)):
                path = format_key_path("sweep", line)
                problem = format_problem(path, sweep[line], "this arm does not use this key", "remove it")
                yield problem.in_arm(f'arm "{arm.name}"')


def _find_tuning_problems(draft: Draft) -> Iterator[str]:
    """Yield an error message for each problem with tuning hyperparameters on the validation split."""
    if draft.tune is None:
        return
    if shared_seeds := sorted({*draft.seeds} & {*draft.tune.seeds}):
        expectation = f"seeds {', '.join(map(str, shared_seeds))} are also seeds of the experiment"
        advice = "tune with different seeds, such as 101, 102, 103"
        yield format_problem("tune.seeds", draft.tune.seeds, expectation, advice)
    if draft.tune.criterion == "time_to_target" and draft.target is None:
        advice = "add for example target = 0.8 at the top of the file"
        yield format_problem("tune.criterion", draft.tune.criterion, "the experiment has no target", advice)
    for line in draft.sweep:
        if any(key.startswith(("evaluate", "data.validation")) for key in split_sweep_keys(line)):
            expectation = (
                "sweeping this key changes the evaluation data, so [tune] cannot compare the results"
            )
            yield format_problem("sweep", line, expectation, "remove the key from [sweep], or remove [tune]")
    yield from merge_arm_problems(
        {f'arm "{arm.name}"': [*_find_validation_problems(arm)] for arm in draft.arms}
    )


def _find_validation_problems(arm: Arm) -> Iterator[str]:
    if arm.train.mode == "none":
        yield format_problem(
            "train.mode", "none", "without training, [tune] has no metric to compare", "remove [tune]"
        )
    elif arm.data.validation == 0 and "validation" in arm.data.model_fields_set:
        expectation = "tuning needs training samples that are held out for validation"
        advice = "remove this key, or set for example data.validation = 0.1"
        yield format_problem("data.validation", 0, expectation, advice)
    if arm.evaluate.split == "validation":
        expectation = "tuning already uses the validation split, and the final jobs must use the test split"
        yield format_problem("evaluate.split", "validation", expectation, "remove this key")


def name_variant(arm: str, values: Mapping[str, Any], sweep: Mapping[str, Any]) -> str:
    """Return the name of an arm that a sweep generates, such as ``DivShare lr=0.05``.

    A key is shortened to its last segment, unless another swept key ends in the same segment. A long list
    with a value per node is replaced by its position in the sweep, as in ``lr=list2``. So are nested
    schedulers, as in ``schedule=SequentialLR2``. If the name would be too long, it omits the keys.
    """
    suffix_counts = Counter(key.rpartition(".")[2] for line in sweep for key in split_sweep_keys(line))
    name_parts = [arm]
    short_parts = [arm]
    for key, value in values.items():
        suffix = key.rpartition(".")[2]
        text = format_sweep_value(value)
        if key in PER_NODE_KEYS and isinstance(value, list) and len(text) > _MAX_LIST_IN_NAME:
            text = f"list{_swept_values(sweep, key).index(value) + 1}"
        elif isinstance(value, Mapping) and "schedulers" in value:
            text = f"{value.get('name', 'table')}{_swept_values(sweep, key).index(value) + 1}"
        name_parts.append(f"{suffix if suffix_counts[suffix] <= 1 else key}={text}")
        short_parts.append(text)
    name = " ".join(name_parts)
    return name if len(name) <= MAX_NAME_LENGTH else " ".join(short_parts)


def _swept_values(sweep: Mapping[str, Any], key: str) -> list[Any]:
    """Return the values that ``sweep`` lists for ``key``, which may share its entry with other keys."""
    line = next(line for line in sweep if key in split_sweep_keys(line))
    keys = split_sweep_keys(line)
    return [row[keys.index(key)] if len(keys) > 1 else row for row in sweep[line]]


def format_sweep_value(value: Any) -> str:
    """Format a swept value for use in an arm's name, which also serves as a folder name."""
    if isinstance(value, Mapping):
        return " ".join(str(each) if key == "name" else f"{key}={each}" for key, each in value.items())
    return re.sub(r"[/\\]", "-", value if isinstance(value, str) else format_toml_value(value))
