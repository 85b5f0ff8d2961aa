"""Draw the candidates of ``--tune``: the same number for every arm, around the values that the file gives."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from decentral import NS_PER_S
from decentral.errors import ConfigError
from decentral.launch.experiment.document import find_duplicate_names
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.limits import check_job_count
from decentral.launch.experiment.schema import (
    Arm,
    Draft,
    Experiment,
    split_sweep_keys,
    to_hashable,
)
from decentral.launch.experiment.sweep import SKIPPED_TUNING, group_candidates, split_arm_values
from decentral.launch.experiment.sweep_union import list_distinct, unite_sweeps
from decentral.launch.experiment.tables import Table, look_up
from decentral.launch.plan.compose import SharedCache, count_round_samples
from decentral.launch.plan.problems import check_arms
from decentral.launch.plan.processors import check_matched_processors
from decentral.launch.plan.tuning.search import (
    BuildJob,
    Candidate,
    Scenario,
    Search,
    join_tables,
    list_varied_values,
)
from decentral.launch.plan.tuning.search_space import (
    Axis,
)
from decentral.notes import Note
from decentral.results.reading.scenarios import is_scenario


def draw_candidates(experiment: Experiment, draft: Draft, build_job: BuildJob) -> Experiment:
    """Return ``experiment`` with the candidates of the search in place of its arms.

    Args:
        experiment: the arms of ``draft``, with every combination of the written grids.
        draft: the experiment file.
        build_job: tries an arm.

    Raises:
        ConfigError: an arm is invalid as it is written.
    """
    assert experiment.tune is not None
    assert experiment.tune.candidates is not None
    groups = group_candidates(experiment)
    check_job_count(
        "tune.candidates",
        experiment.tune.candidates,
        len(groups) * experiment.tune.candidates,
        max(len(experiment.seeds), len(experiment.tune.seeds)),
    )
    searches = _plan_searches(experiment, draft, groups, build_job)
    drawn = [search.draw(experiment.tune.candidates) for search in searches]
    sweep = _unite_drawn_values(draft, drawn)
    arms = []
    variants = {}
    for search, candidates in zip(searches, drawn, strict=True):
        for arm, variant in search.build_variants(candidates, sweep):
            arms.append(arm)
            variants[arm.name] = variant
    if problems := find_duplicate_names(arms):
        raise ConfigError(problems)
    remarks = [*experiment.remarks, *_list_remarks(searches, [arm.name for arm in draft.arms])]
    if all(len(candidates) == 1 for candidates in drawn):
        remarks = [(SKIPPED_TUNING, frozenset(arm.name for arm in draft.arms))]
    changes = {"arms": tuple(arms), "variants": variants, "sweep": sweep, "remarks": tuple(remarks)}
    return experiment.model_copy(update=changes)


def _plan_searches(
    experiment: Experiment, draft: Draft, groups: Sequence[Sequence[Arm]], build_job: BuildJob
) -> list[Search]:
    """Return a search for each arm and scenario, or for each arm if all its scenarios share their values."""
    assert experiment.tune is not None
    grids = {}
    rows = {}
    centers = []
    for group in groups:
        axes = _list_grids(experiment, draft, group)
        arms = {to_hashable(split_arm_values(experiment, arm).hyperparameters): arm for arm in group}
        center = arms[to_hashable(join_tables([axis.center for axis in axes]))]
        centers.append(center)
        grids[center.name] = axes
        rows[center.name] = arms
    jobs = _build_jobs(centers, build_job)
    check_matched_processors(experiment, jobs)
    cache = SharedCache()
    searches: dict[str, Search] = {}
    for center, job in zip(centers, jobs, strict=True):
        base = experiment.find_base_name(center)
        values = split_arm_values(experiment, center).scenario
        name = center.name if experiment.tune.per_scenario else base
        search = searches.setdefault(name, Search(base, draft, grids[center.name], build_job))
        search.scenarios.append(Scenario(values, rows[center.name], job, _find_sample_s(job, cache)))
    return list(searches.values())


def _build_jobs(arms: Sequence[Arm], build_job: BuildJob) -> list[JobSpec]:
    """Return a job of each of the ``arms``, or raise one ``ConfigError`` with the problems of all."""
    jobs = []

    def add_job(arm: Arm) -> list[str]:
        jobs.append(build_job(arm))
        return []

    check_arms(arms, add_job)
    return jobs


def _list_grids(experiment: Experiment, draft: Draft, group: Sequence[Arm]) -> list[Axis]:
    """Return an axis for each written grid of the arm whose variants are ``group``.

    The values of an axis are tables. Its center has the values that the file also writes outside the grid,
    or else is the middle row.
    """
    index = [arm.name for arm in draft.arms].index(experiment.find_base_name(group[0]))
    rows = [split_arm_values(experiment, arm).hyperparameters for arm in group]
    axes = []
    for line in draft.sweeps[index]:
        keys = split_sweep_keys(line)
        tables = list_distinct({key: row[key] for key in keys if key in row} for row in rows)
        as_written = [
            table
            for table in tables
            if all(look_up(draft.tables[index], key) == value for key, value in table.items())
        ]
        if not is_scenario(line):
            axes.append(Axis(tables, as_written[0] if as_written else tables[(len(tables) - 1) // 2]))
    return axes


def _find_sample_s(job: JobSpec, cache: SharedCache) -> float | None:
    """Return the time per sample of ``job`` if its arm has a time per round."""
    arm, round_ns = job.arm, job.world.compute.nominal_ns
    is_emulated = arm.run.clock == "virtual" or job.world.network.real
    if arm.compute.time_key != "time_per_round" or not round_ns or not is_emulated:
        return None
    return float(round_ns / count_round_samples(arm, job.seed, cache) / NS_PER_S)


def _unite_drawn_values(draft: Draft, drawn: Sequence[list[Candidate]]) -> Table:
    """Return the experiment's sweep with an entry for each key in which the ``drawn`` candidates differ."""
    sweeps = [list_varied_values([each.drawn for each in candidates]) for candidates in drawn]
    return unite_sweeps([*draft.sweeps, *sweeps])


def _list_remarks(searches: Sequence[Search], bases: Sequence[str]) -> Iterator[tuple[Note, frozenset[str]]]:
    """Yield a note for each reason why searches leave out a part of the communication."""
    reasons = [search.explain_limits() for search in searches]
    for reason in dict.fromkeys(filter(None, reasons)):
        affected = [search.base for search, own in zip(searches, reasons, strict=True) if own == reason]
        names = list(dict.fromkeys(affected))
        scope = "" if len(names) == len(bases) else f"for {', '.join(names)}, "
        if len(affected) < sum(search.base in names for search in searches):
            scope += "in some scenarios, "
        yield Note(scope + reason), frozenset(names)
