"""Say before a run what is tuned in each arm, and what that costs."""

from __future__ import annotations

from collections.abc import Sequence

from decentral.errors import format_toml_value, join_with_and
from decentral.launch.experiment.schema import Experiment, Variant
from decentral.launch.experiment.sweep import group_candidates
from decentral.launch.plan.study import Study


def describe_tuning(study: Study) -> list[str]:
    """Return the lines of the plan about the tuning of ``study``, or none if it has no record of one."""
    experiment = study.experiment
    groups_by_base: dict[str, list[list[Variant]]] = {}
    for group in group_candidates(experiment) if experiment.variants else ():
        variants = [experiment.variants[arm.name] for arm in group]
        if variants[0].tuning is not None:
            groups_by_base.setdefault(variants[0].arm, []).append(variants)
    lines = [f"tuning of {base}: {_describe_arm(groups)}" for base, groups in groups_by_base.items()]
    if lines and study.tuning is not None:
        lines.append(_describe_cost(experiment, study.tuning.experiment))
    return lines


def _describe_arm(groups: Sequence[Sequence[Variant]]) -> str:
    """Describe the tuning of one arm, which has a group of candidates in each scenario."""
    records = [group[0].tuning for group in groups]
    sources = [record.taken_from for record in records if record and record.taken_from]
    tried = [
        group
        for group, record in zip(groups, records, strict=True)
        if len(group) > 1 and record and record.is_tried
    ]

    def count_scenarios(count: int) -> str:
        return "" if count == len(groups) else f" in {count} of {len(groups)} scenarios"

    clauses = []
    if sources:
        names = join_with_and(list(dict.fromkeys(sources)))
        clauses.append(f"keeps the values of {names}{count_scenarios(len(sources))}")
    if tried:
        counts = " to ".join(dict.fromkeys(str(extreme(map(len, tried))) for extreme in (min, max)))
        clauses.append(f"{counts} candidates{count_scenarios(len(tried))}, with {_describe_ranges(tried)}")
    return "; ".join(clauses) or "nothing is left to tune"


def _describe_ranges(groups: Sequence[Sequence[Variant]]) -> str:
    """Return each key that is tuned in ``groups``, with its smallest and largest value."""
    variants = [variant for group in groups for variant in group]
    keys = dict.fromkeys(key for each in variants if each.tuning for key in each.tuning.tuned.values())
    phrases = []
    for key in keys:
        values = [each.values[key] for each in variants if key in each.values]
        if values and all(type(value) in (int, float) for value in values):
            phrases.append(f"{key} from {format_toml_value(min(values))} to {format_toml_value(max(values))}")
        else:
            phrases.append(key)
    return join_with_and(phrases)


def _describe_cost(experiment: Experiment, tuning: Experiment) -> str:
    """Return a sentence with the criterion and the number of the ``tuning`` jobs."""
    assert experiment.tune is not None
    jobs = len(tuning.arms) * len(tuning.seeds)
    final_jobs = len(group_candidates(experiment)) * len(experiment.seeds)
    cost = f"the tuning adds {jobs} jobs to the {final_jobs} final ones"
    factor = f"{1 + jobs / final_jobs:.2g}" if jobs < 9 * final_jobs else f"{1 + jobs / final_jobs:.0f}"
    if experiment.tune.criterion == "time_to_target":
        return (
            f"{cost}. They stop at the target, and the shortest time decides. The run takes up to about "
            f"{factor} times as long as without tuning."
        )
    return f"{cost}. The final metric decides. The run takes about {factor} times as long as without tuning."
