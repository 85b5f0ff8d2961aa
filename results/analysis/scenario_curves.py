"""List the scenarios of a run, and choose the curves that stand for the arms in each of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

from decentral.results.analysis.setting_words import format_setting, split_entry
from decentral.results.analysis.sweeps import Trial, find_chosen_trial, list_trials
from decentral.results.reading.run_data import Metric, Run
from decentral.results.reading.scenarios import group_arms, is_scenario, map_base_arms

_MAX_COMPARED_VALUES = 8
"""The most combinations of hyperparameters of a single arm that get their own curves."""


class Scenario(NamedTuple):
    """One of several scenarios of a run.

    Attributes:
        values: the formatted value of each key in which the scenarios differ, by the key.
        arms: the variants of all arms in this scenario. A variant that does not use a key belongs to several
            scenarios.
        metric: the primary metric, which may depend on the dataset.
    """

    values: dict[str, str]
    arms: list[str]
    metric: Metric

    @property
    def assignments(self) -> list[str]:
        """The values with short keys, such as ``["stragglers = 2", "alpha = 0.1"]``."""
        pairs = zip(shorten_keys(list(self.values)), self.values.values(), strict=True)
        return [f"{key} = {value}" for key, value in pairs]


class ScenarioCurves(NamedTuple):
    """The curves of a figure with a panel per scenario.

    Attributes:
        lines: for each scenario, the name in the legend of each variant that is drawn.
        shows_best: whether the best hyperparameters stand for an arm that has tried several.
    """

    lines: list[dict[str, str]]
    shows_best: bool


@lru_cache(maxsize=1)
def list_scenarios(run: Run) -> list[Scenario]:
    """Return the scenarios of ``run`` in the order of the experiment, or [] if it has only one."""
    groups = group_arms(run.resolved, run.arms)
    if len(groups) < 2:
        return []
    settings = [_format_values(entries) for entries, _ in groups]
    keys = dict.fromkeys(key for values in settings for key in values)
    varied = [key for key in keys if len({values.get(key) for values in settings}) > 1]
    metrics = {job.arm: job.metric for job in run.jobs if job.metric}
    scenarios = []
    for values, (_, arms) in zip(settings, groups, strict=True):
        logged = {metrics[arm] for arm in arms if arm in metrics}
        metric = run.metric
        if metric.higher_is_better is None and len(logged) == 1:
            metric = logged.pop()
        scenarios.append(Scenario({key: values.get(key, "not set") for key in varied}, arms, metric))
    return scenarios


def _format_values(entries: Mapping[str, Any]) -> dict[str, str]:
    """Return the text of each key's value, given the values of some entries of a sweep."""
    return {
        key: _format_value(value)
        for entry, values in entries.items()
        for key, value in split_entry(entry, values).items()
    }


def _format_value(value: Any) -> str:
    """Format a swept value. A table, such as a partition, gives a text such as ``dirichlet, alpha 0.1``."""
    if isinstance(value, list) and all(isinstance(item, dict) for item in value):
        return "; ".join(map(_format_value, value)) or "none"
    if not isinstance(value, dict):
        return format_setting(value)
    parts = [f"{key} {_format_value(item)}" for key, item in value.items() if key != "name"]
    if "name" in value:
        parts.insert(0, str(value["name"]))
    return ", ".join(parts)


def shorten_keys(keys: Sequence[str]) -> list[str]:
    """Return the last part of each key, such as ``lr``, or the whole key if that part is ambiguous."""
    short = {key: key.removesuffix(".name").rpartition(".")[2] for key in keys}
    counts = Counter(short.values())
    return [name if counts[name] == 1 else key for key, name in short.items()]


@lru_cache(maxsize=1)
def choose_curves(run: Run) -> ScenarioCurves:
    """Return one curve for each arm and scenario, with the hyperparameters that a tuning would choose.

    A single arm has no rival, so it gets a curve for each combination of its hyperparameters, unless there
    are too many.
    """
    scenarios = list_scenarios(run)
    bases = map_base_arms(run.resolved)
    lines = [{arm: bases[arm] for arm in scenario.arms} for scenario in scenarios]
    if all(len(set(names.values())) == len(names) for names in lines):
        return ScenarioCurves(lines, shows_best=False)
    labels = {arm: _describe_hyperparameters(run, arm) for arm in run.arms}
    has_one_arm = len({bases[arm] for arm in run.arms}) == 1
    if has_one_arm and len(set(labels.values())) <= _MAX_COMPARED_VALUES:
        lines = [{arm: labels[arm] for arm in scenario.arms} for scenario in scenarios]
        return ScenarioCurves(lines, shows_best=False)
    trials = {trial.name: trial for trial in list_trials(run)}
    lines = [_choose_variants(run, each.metric, [trials[arm] for arm in each.arms]) for each in scenarios]
    return ScenarioCurves(lines, shows_best=True)


def _describe_hyperparameters(run: Run, arm: str) -> str:
    """Return the swept hyperparameters of the variant ``arm``, as in ``lr = 0.1, batch = 8``."""
    entries = [entry for entry in run.resolved["sweep"] if not is_scenario(entry)]
    swept = {key.strip() for entry in entries for key in entry.split(",")}
    values = {key: value for key, value in run.resolved["variants"][arm]["values"].items() if key in swept}
    pairs = zip(shorten_keys(list(values)), values.values(), strict=True)
    return ", ".join(f"{key} = {_format_value(value)}" for key, value in pairs)


def _choose_variants(run: Run, metric: Metric, trials: Sequence[Trial]) -> dict[str, str]:
    """Map the best variant of each arm in ``trials`` to the arm's name.

    If all variants of an arm have diverged or are unfinished, the one with the most finished seeds is taken.
    """
    if metric != run.metric:
        run = replace(run, metric=metric)
    candidates: dict[str, list[Trial]] = {}
    for trial in trials:
        candidates.setdefault(trial.arm, []).append(trial)
    names = {}
    for arm, own in candidates.items():
        chosen = find_chosen_trial(run, own) or max(own, key=lambda trial: len(trial.scores))
        names[chosen.name] = arm
    return names
