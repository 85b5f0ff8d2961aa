"""Record which settings are tuned in each arm, and which ones the user has fixed.

An arm in which a setting was tuned does not beat a rival in which the user has fixed it. The algorithms have
different keys for their models per round, so the record names the settings, and not only their keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.files.run_records import flatten_settings
from decentral.launch.experiment import registry
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.schema import Arm, Draft, Experiment, VariantTuning, split_sweep_keys
from decentral.launch.experiment.sweep import group_candidates, split_arm_values
from decentral.launch.experiment.tables import look_up
from decentral.results.reading.arm_conditions import LEARNING_RATE
from decentral.results.reading.scenarios import is_scenario

LOCAL_STEPS = "local steps"
MODELS = "models per round"
_DEGREE_KEY = "topology.degree"
_GRAPH_KEY = "topology.name"
_FIXING_ORIGINS = ("inherited arm", "arm", "option", "arm option")


def map_searched_keys(arm: Arm) -> dict[str, str]:
    """Return the key of each setting that a search can tune in ``arm``.

    Raises:
        ConfigError: the algorithm declares a key that it does not have.
    """
    steps_key = "train.local_steps" if arm.train.full_epochs is None else "train.full_epochs"
    keys = {LEARNING_RATE: "train.lr", LOCAL_STEPS: steps_key}
    key = read_class_traits(arm.algorithm).models_per_round_key
    if key is None or (key == _DEGREE_KEY and arm.topology is None):
        return keys
    own_keys = [f"algorithm.{name}" for name in registry.setting_names("algorithm", arm.algorithm.name)]
    if key not in (_DEGREE_KEY, *own_keys):
        problem = f"its models_per_round_key is {key!r}, which is not one of its keys"
        advice = f'write "{_DEGREE_KEY}", or "algorithm.NAME" with the name of a field'
        raise ConfigError(format_problem("algorithm.name", arm.algorithm.name, problem, advice))
    return keys | {MODELS: key}


def read_written_values(arm: Arm) -> dict[str, Any]:
    """Return the values of ``arm`` by their dotted keys, without the defaults that nobody has written."""
    return flatten_settings(arm.model_dump(mode="json", exclude_unset=True))


def is_fixed(arm: Arm, key: str, draft: Draft, base: str) -> bool:
    """Return whether a search must keep ``key`` of ``arm``, which has the name ``base`` in the file."""
    if _lacks_degree(arm, key):
        return True
    return draft.origins[base].get(key) in _FIXING_ORIGINS and key in read_written_values(arm)


def _lacks_degree(arm: Arm, key: str) -> bool:
    if key != _DEGREE_KEY or arm.topology is None:
        return False
    try:
        return "degree" not in registry.setting_names("topology", arm.topology.name)
    except ConfigError:  # Building the arm's jobs reports the unknown graph.
        return False


def record_tuning(experiment: Experiment, draft: Draft) -> Experiment:
    """Return ``experiment``, which comes from ``draft``, with a ``VariantTuning`` for every variant."""
    groups = group_candidates(experiment)
    tuned_settings = [_find_tuned_settings(experiment, candidates) for candidates in groups]
    other_keys = [key for tuned in tuned_settings for setting, key in tuned.items() if setting == key]
    variants = {}
    for candidates, tuned in zip(groups, tuned_settings, strict=True):
        base = experiment.find_base_name(candidates[0])
        keys = map_searched_keys(candidates[0]) | {key: key for key in other_keys}
        untuned = {setting: key for setting, key in keys.items() if key not in tuned.values()}
        record = {
            "candidates": len(candidates),
            "tuned": tuned,
            "fixed": _find_fixed_settings(candidates[0], untuned, draft, base),
            "written": _describe_space(draft, base, map_searched_keys(candidates[0]).values()),
        }
        for arm in candidates:
            variant = experiment.variants[arm.name]
            tuning = (variant.tuning or VariantTuning()).model_copy(update=record)
            variants[arm.name] = variant.model_copy(update={"tuning": tuning})
    return experiment.model_copy(update={"variants": variants})


def _find_tuned_settings(experiment: Experiment, candidates: Sequence[Arm]) -> dict[str, str]:
    """Return the key of each setting in which ``candidates`` differ. Other keys name themselves."""
    written = [read_written_values(arm) for arm in candidates]
    tuned = {
        setting: key
        for arm in candidates
        for setting, key in map_searched_keys(arm).items()
        if _differ(values.get(key) for values in written)
    }
    swept = [split_arm_values(experiment, arm) for arm in candidates]
    for key in dict.fromkeys(key for values in swept for key in values.hyperparameters):
        if key not in tuned.values() and _differ(values.hyperparameters.get(key) for values in swept):
            tuned[MODELS if key == _DEGREE_KEY and MODELS not in tuned else key] = key
    return tuned


def _differ(values: Iterable[Any]) -> bool:
    return len(set(map(repr, values))) > 1


def _find_fixed_settings(arm: Arm, untuned: dict[str, str], draft: Draft, base: str) -> dict[str, str]:
    """Return advice for each of the ``untuned`` settings of ``arm`` whose value the user has written."""
    assert draft.tune is not None
    written = read_written_values(arm)
    fixed = {}
    for setting, key in untuned.items():
        if _lacks_degree(arm, key):
            fixed[setting] = _advise(_GRAPH_KEY, written[_GRAPH_KEY], draft, base)
        elif draft.tune.is_search and setting != key:
            if is_fixed(arm, key, draft, base):
                fixed[setting] = _advise(key, written[key], draft, base)
        elif key.removesuffix(".name") != "algorithm":  # Every arm names its algorithm.
            for each in {key, f"{key}.name"} & written.keys() & draft.origins[base].keys():
                fixed[setting] = _advise_on_grid(each, written[each], draft, base)
    return fixed


def _advise_on_grid(key: str, value: Any, draft: Draft, base: str) -> str:
    """Return how to tune a ``key`` that only a written grid can vary."""
    shared = {name for line in look_up(draft.top_level, "sweep") or () for name in split_sweep_keys(line)}
    swept_key = key.removesuffix(".name")
    if swept_key in shared or look_up(draft.top_level, f"sweep.{swept_key}") is not None:
        return _advise(key, value, draft, base)
    return f"give arm {format_toml_value(base)} a grid for {swept_key}"


def _advise(key: str, value: Any, draft: Draft, base: str) -> str:
    """Return a clause that names the line or option that gives the arm ``base`` this ``value``."""
    origin = draft.origins[base].get(key)
    line = f"{key.removesuffix('.name')} = {format_toml_value(value)}"
    if "/" in line or "\\" in line:  # An anonymous archive could not replace a path within a sentence.
        line = key
    arm = f"arm {format_toml_value(base)}"
    if origin in ("option", "arm option"):
        return f"remove the option --set that gives {arm} {line}"
    if origin in ("like", "inherited arm"):
        return f"copy the experiment {draft.like}, and delete {line}"
    if origin != "arm":
        return f"delete {line} from the top level"
    is_needed = key.startswith("train.") and draft.tune is not None and draft.tune.is_search
    if is_needed and look_up(draft.top_level, key) is None:
        return f"move {line} from {arm} to the top level"
    return f"delete {line} from {arm}"


def _describe_space(draft: Draft, base: str, keys: Iterable[str]) -> dict[str, Any]:
    """Return what the file says about the hyperparameters of the arm ``base``. See ``VariantTuning``."""
    index = [arm.name for arm in draft.arms].index(base)
    grids = {line: rows for line, rows in draft.sweeps[index].items() if not is_scenario(line)}
    values = {key: look_up(draft.tables[index], key) for key in keys}
    swept = {key for line in draft.sweeps[index] for key in split_sweep_keys(line)}
    centers = {key: value for key, value in values.items() if value is not None and key not in swept}
    fixed = sorted(key for key in centers if draft.origins[base].get(key) in _FIXING_ORIGINS)
    return {"grids": grids, "centers": centers, "fixed": fixed}
