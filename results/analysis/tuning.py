"""Read from a run's final jobs how their hyperparameters were chosen."""

from __future__ import annotations

from typing import Any

from decentral.errors import join_with_and
from decentral.results.analysis.advantages import read_conditions
from decentral.results.analysis.setting_words import format_setting
from decentral.results.analysis.sweeps import find_tuning_run, is_search
from decentral.results.reading.run_data import TUNING_FOLDER, Run
from decentral.results.reading.scenarios import is_sweep, map_base_arms, split_values


def read_record(run: Run, arm: str) -> dict[str, Any]:
    """Return the fields of the ``VariantTuning`` of ``arm``. Runs up to version 0.7.0 have none."""
    variant = (run.resolved.get("variants") or {}).get(arm, {})
    return dict(variant.get("tuning", {}))


def find_criterion(run: Run) -> str | None:
    """Return the ``tune.criterion`` by which the values of ``run`` were chosen, or None if none were."""
    tuning = find_tuning_run(run)
    if tuning is not None:
        stops = any(arm["run"].get("stop_at_target") for arm in tuning.settings.values())
        return "time_to_target" if stops else "final_metric"
    if run.folder.name == TUNING_FOLDER or not any(read_record(run, arm).get("tuned") for arm in run.arms):
        return None
    return run.resolved.get("tuned", {}).get("criterion")


def read_chosen_values(run: Run, arm: str) -> dict[str, Any]:
    """Return the swept hyperparameters of ``arm`` by their keys."""
    variant = (run.resolved.get("variants") or {}).get(arm, {})
    # Up to version 0.6.0, a tuning also chose among scenarios, and its final run was then no sweep.
    sweep = run.resolved["sweep"] if is_sweep(run.resolved) else {}
    return split_values(sweep, variant.get("values", {})).hyperparameters


def find_sample_s(run: Run, arm: str) -> float | None:
    """Return the ``compute.time_per_sample`` that gives the processors of ``arm``, or None if none does."""
    conditions = read_conditions(run).get(arm)
    if conditions is None or not conditions.sample_s:
        return None
    written: float | None = conditions.values.get("compute.time_per_sample")
    return written or conditions.sample_s[0] / conditions.slowdowns[0]


def describe_sources(run: Run) -> str:
    """Return a sentence on the arms whose values come from an earlier run (``tune.from``), or ""."""
    bases = map_base_arms(run.resolved)
    arms_by_source: dict[str, list[str]] = {}
    for arm in run.arms:
        if source := read_record(run, arm).get("taken_from"):
            arms_by_source.setdefault(source, []).append(arm)
    return " ".join(
        f"The values of {_name_arms(run, bases, arms)} come from the earlier run {source}."
        for source, arms in arms_by_source.items()
    )


def describe_edges(run: Run, *, for_paper: bool = False) -> list[str]:
    """Return a warning if a search has chosen values at the edge of its space. A paper gets no advice."""
    if not is_search(run) or run.folder.name == TUNING_FOLDER:
        return []
    arms_by_edge: dict[str, list[str]] = {}
    for arm in run.arms:
        values = read_chosen_values(run, arm)
        for key, end in read_record(run, arm).get("edges", {}).items():
            if key in values:
                arms_by_edge.setdefault(f"the {end} {key} ({format_setting(values[key])})", []).append(arm)
    if not arms_by_edge:
        return []
    sentence = "Some of the chosen values are at the edge of the search space"
    if for_paper:
        return [f"{sentence}."]
    bases = map_base_arms(run.resolved)
    clauses = [f"{edge} for {_name_arms(run, bases, arms)}" for edge, arms in arms_by_edge.items()]
    advice = "To search beyond them, change the values at the top level of the file, or write a grid."
    return [f"{sentence}: {'; '.join(clauses)}. {advice}"]


def _name_arms(run: Run, bases: dict[str, str], arms: list[str]) -> str:
    """Return the names that ``arms`` have in the file, with the number of scenarios if some are missing."""
    names = []
    for base in dict.fromkeys(bases[arm] for arm in arms):
        count = sum(bases[arm] == base for arm in arms)
        total = sum(bases[arm] == base for arm in run.arms)
        names.append(base if count == total else f"{base} (in {count} of {total} scenarios)")
    return join_with_and(names)
