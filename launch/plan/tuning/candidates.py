"""Draw the candidates of ``--tune``: the same number for every arm, around the values that the file gives."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from decentral import NS_PER_S
from decentral.errors import ConfigError
from decentral.files.run_records import flatten_settings
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.document import change_arm, find_duplicate_names
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.limits import check_job_count
from decentral.launch.experiment.schema import (
    Arm,
    Draft,
    Experiment,
    Variant,
    VariantTuning,
    split_sweep_keys,
    to_hashable,
)
from decentral.launch.experiment.sweep import SKIPPED_TUNING, group_candidates, name_variant
from decentral.launch.experiment.sweep_union import list_distinct, unite_sweeps
from decentral.launch.experiment.tables import Table, look_up, merge_dotted
from decentral.launch.plan.compose import SharedCache, count_round_samples
from decentral.launch.plan.problems import check_arms
from decentral.launch.plan.processors import check_matched_processors
from decentral.launch.plan.tuning.fixed_settings import (
    LOCAL_STEPS,
    MODELS,
    is_fixed,
    map_searched_keys,
)
from decentral.launch.plan.tuning.search_space import (
    Axis,
    Indices,
    spread_amounts,
    spread_counts,
    spread_indices,
)
from decentral.notes import Note
from decentral.results.reading.arm_conditions import LEARNING_RATE
from decentral.results.reading.scenarios import is_scenario, split_values

BuildJob: TypeAlias = Callable[[Arm], JobSpec]
"""Returns one job of an arm, and raises ``ConfigError`` if the arm is invalid."""

_DIVISIONS = (1, 2, 3, 4, 6, 8)
"""The numbers of learning rates per factor of two. The first that gives enough candidates is used."""
_MIN_ROUNDS = 5
"""A search does not lengthen the rounds so much that fewer than these fit into the time limit."""


class _Candidate(NamedTuple):
    """A row of an arm's written grids, and the values that the search adds to it, by their keys."""

    row: Table
    drawn: Table


@dataclass(frozen=True)
class _Scenario:
    """One arm of the file in one scenario.

    Attributes:
        values: the swept values that define the scenario.
        rows: the arm with each row of its written grids. The keys come from ``to_hashable``.
        center: a job of the arm as written.
        sample_s: the time per sample of ``center``, or None if other local steps would keep it anyway.
    """

    values: Table
    rows: Mapping[Hashable, Arm]
    center: JobSpec
    sample_s: float | None

    def build_arm(self, candidate: _Candidate) -> Arm:
        """Return the arm with the values of ``candidate``, and with the processors of the arm as written."""
        arm = change_arm(self.rows[to_hashable(candidate.row)], candidate.drawn)
        if self.sample_s is None:
            return arm
        compute = arm.compute.model_dump(exclude_unset=True, exclude={"time_per_round", *_MATCHING_KEYS})
        settings = type(arm.compute).model_validate(compute | {"time_per_sample": self.sample_s})
        return arm.model_copy(update={"compute": settings})


_MATCHING_KEYS = ("match_comm", "recipients")


def draw_candidates(experiment: Experiment, draft: Draft, build_job: BuildJob) -> Experiment:
    """Return ``experiment`` with the candidates of the search in place of its arms.

    Args:
        experiment: the arms of ``draft``, with every combination of the written grids.
        draft: the experiment file.
        build_job: tries an arm.

    Raises:
        ConfigError: an arm is invalid as it is written.
    """
    assert experiment.tune is not None and experiment.tune.candidates is not None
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
) -> list[_Search]:
    """Return a search for each arm and scenario, or for each arm if all its scenarios share their values."""
    assert experiment.tune is not None
    grids = [_list_grids(experiment, draft, group) for group in groups]
    rows = [{to_hashable(_split(experiment, arm).hyperparameters): arm for arm in group} for group in groups]
    centers = [
        own[to_hashable(_join(axis.center for axis in axes))] for own, axes in zip(rows, grids, strict=True)
    ]
    jobs: list[JobSpec] = []
    check_arms(centers, lambda arm: jobs.append(build_job(arm)) or ())
    check_matched_processors(experiment, jobs)
    cache = SharedCache()
    searches: dict[str, _Search] = {}
    for center, job, own_rows, axes in zip(centers, jobs, rows, grids, strict=True):
        base = experiment.find_base_name(center)
        scenario = _Scenario(_split(experiment, center).scenario, own_rows, job, _find_sample_s(job, cache))
        name = center.name if experiment.tune.per_scenario else base
        searches.setdefault(name, _Search(base, draft, axes, build_job)).scenarios.append(scenario)
    return list(searches.values())


def _split(experiment: Experiment, arm: Arm) -> Any:
    return split_values(experiment.sweep, experiment.variants[arm.name].values)


def _join(tables: Iterator[Table] | Sequence[Table]) -> Table:
    return {key: value for table in tables for key, value in table.items()}


def _list_grids(experiment: Experiment, draft: Draft, group: Sequence[Arm]) -> list[Axis]:
    """Return an axis for each written grid of the arm whose variants are ``group``.

    The values of an axis are tables. Its center has the values that the file also writes outside the grid,
    or else is the middle row.
    """
    index = [arm.name for arm in draft.arms].index(experiment.find_base_name(group[0]))
    rows = [_split(experiment, arm).hyperparameters for arm in group]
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


class _Search:
    """The search of one arm of the file, whose candidates are the same in all its ``scenarios``."""

    def __init__(self, base: str, draft: Draft, grids: Sequence[Axis], build_job: BuildJob) -> None:
        self.base = base
        self.scenarios: list[_Scenario] = []
        self._draft = draft
        self._grids = grids
        self._build_job = build_job
        self._center_row = _join([axis.center for axis in grids])
        self._division = 1
        self._validity: dict[Hashable, bool] = {}
        self._defaults: dict[Hashable, Table] = {}

    @property
    def _smallest(self) -> _Scenario:
        """The scenario with the fewest nodes, whose numbers of models per round fit the others too."""
        return min(self.scenarios, key=lambda scenario: scenario.center.arm.nodes)

    def explain_limits(self) -> str | None:
        """Return a sentence that says why the search leaves out a part of the communication, if it does."""
        arm = self._smallest.center.arm
        if reason := self._explain_free_sending():
            return f"the amount of communication is not tuned, because {reason}"
        if ":" in arm.algorithm.name and read_class_traits(arm.algorithm).models_per_round_key is None:
            return "the models per round are not tuned, because the algorithm has no models_per_round_key"
        if arm.run.time_limit_s is None:
            return "the local steps are not tuned, because more of them cost nothing without run.time_limit_s"
        return None

    def _explain_free_sending(self) -> str | None:
        """Return why more communication would cost the arm nothing, or None if it has a cost."""
        assert self._draft.tune is not None
        job = self._smallest.center
        if job.world.centralized or job.arm.algorithm.name == "alone":
            return "nothing is sent"
        if not any(_has_limited_links(scenario.center) for scenario in self.scenarios):
            return "sending is free on unlimited links"
        if job.arm.run.time_limit_s is not None or self._draft.tune.criterion == "time_to_target":
            return None
        if self._draft.target is None:
            return "sending is free with neither run.time_limit_s nor a target"
        return "sending is free for the final metric without run.time_limit_s"

    def _list_open_keys(self, row: Table) -> dict[str, str]:
        """Return the key of each setting that the search varies for this ``row`` of the written grids."""
        arm = self._smallest.rows[to_hashable(row)]
        keys = map_searched_keys(arm)
        if self._explain_free_sending():
            keys = {LEARNING_RATE: keys[LEARNING_RATE]}
        if any(scenario.center.arm.run.time_limit_s is None for scenario in self.scenarios):
            keys.pop(LOCAL_STEPS, None)
        swept = merge_dotted({}, self._smallest.values | row)
        return {
            setting: key
            for setting, key in keys.items()
            if look_up(swept, key) is None and not is_fixed(arm, key, self._draft, self.base)
        }

    def _list_axes(self, row: Table) -> dict[str, tuple[str, Axis]]:
        """Return the key and the axis of each setting that the search varies for ``row``.

        Raises:
            ConfigError: the row is invalid.
        """
        arm = self._smallest.rows[to_hashable(row)]
        values = self._read_defaults(arm)
        axes = {}
        for setting, key in self._list_open_keys(row).items():
            center = values.get(key)
            if setting == LEARNING_RATE:
                axes[setting] = key, spread_amounts(values[key], self._division)
            elif key == "train.full_epochs":
                axes[setting] = key, spread_amounts(values[key])
            elif setting == LOCAL_STEPS:
                axes[setting] = key, spread_counts(values[key])
            elif type(center) is int:
                axes[MODELS] = key, spread_counts(center, most=arm.nodes - 1)
        return axes

    def _read_defaults(self, arm: Arm) -> Table:
        """Return the values of ``arm`` by dotted key, with the defaults of its algorithm and graph."""
        center = self._smallest.center.arm
        names = [(each.algorithm.name, each.topology and each.topology.name) for each in (center, arm)]
        if names[1] not in self._defaults:
            filled = center if names[0] == names[1] else self._build_job(arm).arm
            self._defaults[names[1]] = flatten_settings(filled.model_dump(mode="json"))
        return self._defaults[names[1]]

    def draw(self, count: int) -> list[_Candidate]:
        """Return ``count`` valid candidates, or all if there are fewer. The first is the arm as written."""
        for self._division in _DIVISIONS:
            candidates = list(islice(self._list_valid_candidates(), count))
            if len(candidates) == count or LEARNING_RATE not in self._list_open_keys(self._center_row):
                break
        return candidates

    def _list_valid_candidates(self) -> Iterator[_Candidate]:
        declared = {setting: axis for setting, (_, axis) in self._list_axes(self._center_row).items()}
        axes = [*declared.values(), *self._grids]

        def locate(point: Indices) -> _Candidate:
            rows = [axis.values[index] for axis, index in zip(axes, point, strict=True)][len(declared) :]
            positions = {
                setting: index / max(1, len(axis.values) - 1)
                for (setting, axis), index in zip(declared.items(), point, strict=False)
            }
            return self._place(_join(rows), positions)

        start = tuple(axis.values.index(axis.center) for axis in axes)
        drawn = [locate(start)]

        def accept(point: Indices) -> bool:
            try:
                candidate = locate(point)
            except ConfigError:  # Its row of a written grid is invalid.
                return False
            return candidate not in drawn and self._is_valid(candidate)

        yield drawn[0]
        for point in spread_indices([len(axis.values) for axis in axes], start, accept):
            drawn.append(locate(point))
            yield drawn[-1]

    def _place(self, row: Table, positions: Mapping[str, float]) -> _Candidate:
        """Return the candidate of ``row`` at these ``positions``, from 0 to 1, on the axes of the settings."""
        drawn = {}
        for setting, (key, axis) in self._list_axes(row).items():
            drawn[key] = axis.center
            if setting in positions:
                drawn[key] = axis.values[round(positions[setting] * (len(axis.values) - 1))]
        return _Candidate(row, drawn)

    def _is_valid(self, candidate: _Candidate) -> bool:
        # The learning rate never makes an arm invalid.
        identity = to_hashable({**candidate.row, **candidate.drawn, "train.lr": None})
        if identity not in self._validity:
            self._validity[identity] = all(self._fits(each, candidate) for each in self.scenarios)
        return self._validity[identity]

    def _fits(self, scenario: _Scenario, candidate: _Candidate) -> bool:
        try:
            job = self._build_job(scenario.build_arm(candidate))
        except ConfigError:
            return False
        round_ns, limit_s = job.world.compute.nominal_ns, job.arm.run.time_limit_s
        is_longer = round_ns > scenario.center.world.compute.nominal_ns
        return not is_longer or limit_s is None or _MIN_ROUNDS * round_ns <= limit_s * NS_PER_S

    def build_variants(self, candidates: Sequence[_Candidate], sweep: Table) -> Iterator[tuple[Arm, Variant]]:
        """Yield the arm and the record of each of the ``candidates`` in each scenario."""
        varied = _list_varied_values([each.row | each.drawn for each in candidates])
        for scenario in self.scenarios:
            for candidate in candidates:
                values = candidate.row | candidate.drawn
                shown = scenario.values | {key: value for key, value in values.items() if key in varied}
                name = name_variant(self.base, shown, sweep)
                arm = change_arm(scenario.build_arm(candidate), {"name": name})
                tuning = VariantTuning(edges=self._find_edges(candidate))
                yield arm, Variant(arm=self.base, values=shown, tuning=tuning)

    def _find_edges(self, candidate: _Candidate) -> dict[str, Any]:
        """Return the keys in which ``candidate`` lies at an end of the search space, each with that end."""
        axes = dict(self._list_axes(candidate.row).values())
        natural_limits = [0, 1, self._smallest.center.arm.nodes - 1]
        for grid in self._grids:
            for key, values in _list_varied_values(grid.values).items():
                if all(type(value) in (int, float) for value in values):
                    limits = natural_limits if type(values[0]) is int else [0]
                    axes[key] = Axis(values, grid.center.get(key), limits)
        values = candidate.row | candidate.drawn
        edges = {key: axis.find_edge(values.get(key)) for key, axis in axes.items()}
        return {key: edge for key, edge in edges.items() if edge is not None}


def _has_limited_links(job: JobSpec) -> bool:
    network, timeline = job.world.network_with_server, job.world.timeline
    if network.real or network.has_limits:
        return True
    if timeline is None:
        return False
    return timeline.sets_bandwidths or any(stage.network.has_limits for stage in timeline.stages)


def _list_varied_values(tables: Sequence[Table]) -> Table:
    """Return the distinct values of each key in which ``tables`` differ."""
    varied = {}
    for key in _join(tables):
        values = list_distinct(table[key] for table in tables if key in table)
        if len(values) > 1 or not all(key in table for table in tables):
            varied[key] = values
    return varied


def _unite_drawn_values(draft: Draft, drawn: Sequence[list[_Candidate]]) -> Table:
    """Return the experiment's sweep with an entry for each key in which the ``drawn`` candidates differ."""
    sweeps = [_list_varied_values([each.drawn for each in candidates]) for candidates in drawn]
    return unite_sweeps([*draft.sweeps, *sweeps])


def _list_remarks(searches: Sequence[_Search], bases: Sequence[str]) -> Iterator[tuple[Note, frozenset[str]]]:
    """Yield a note for each reason why searches leave out a part of the communication."""
    reasons = [search.explain_limits() for search in searches]
    for reason in dict.fromkeys(filter(None, reasons)):
        affected = [search.base for search, own in zip(searches, reasons, strict=True) if own == reason]
        names = list(dict.fromkeys(affected))
        scope = "" if len(names) == len(bases) else f"for {', '.join(names)}, "
        if len(affected) < sum(search.base in names for search in searches):
            scope += "in some scenarios, "
        yield Note(scope + reason), frozenset(names)
