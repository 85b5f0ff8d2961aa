"""The search of one arm: which keys it varies, and which valid combinations of values it tries."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_problem
from decentral.files.run_records import flatten_settings
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.document import change_arm
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import (
    Arm,
    ComputeSettings,
    Draft,
    Variant,
    VariantTuning,
    to_hashable,
)
from decentral.launch.experiment.sweep import name_variant
from decentral.launch.experiment.sweep_union import list_distinct
from decentral.launch.experiment.tables import Table, look_up, merge_dotted
from decentral.launch.plan.tuning.fixed_settings import (
    LOCAL_STEPS,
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
from decentral.results.reading.arm_conditions import LEARNING_RATE

BuildJob: TypeAlias = Callable[[Arm], JobSpec]
"""Returns one job of an arm, and raises ``ConfigError`` if the arm is invalid."""

_DIVISIONS = (1, 2, 3, 4, 6, 8)
"""The numbers of learning rates per factor of two. The first that gives enough candidates is used."""
_MIN_ROUNDS = 5
"""A search does not lengthen the rounds so much that fewer than these fit into the time limit."""
_ROUND_TIME_KEYS = {"time_per_round", "match_comm", "recipients"}


class Candidate(NamedTuple):
    """A row of an arm's written grids, and the values that the search adds to it, by their keys."""

    row: Table
    drawn: Table


@dataclass(frozen=True)
class Scenario:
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

    def build_arm(self, candidate: Candidate) -> Arm:
        """Return the arm with the values of ``candidate``, and with the processors of the arm as written."""
        arm = change_arm(self.rows[to_hashable(candidate.row)], candidate.drawn)
        if self.sample_s is None:
            return arm
        compute = arm.compute.model_dump(exclude_unset=True, exclude=_ROUND_TIME_KEYS)
        settings = ComputeSettings.model_validate(compute | {"time_per_sample": self.sample_s})
        return arm.model_copy(update={"compute": settings})


class Search:
    """The search of one arm of the file, whose candidates are the same in all its ``scenarios``."""

    def __init__(self, base: str, draft: Draft, grids: Sequence[Axis], build_job: BuildJob) -> None:
        self.base = base
        self.scenarios: list[Scenario] = []
        self._draft = draft
        self._grids = grids
        self._build_job = build_job
        self._center_row = join_tables([axis.center for axis in grids])
        self._division = 1
        self._validity: dict[Hashable, bool] = {}
        self._defaults: dict[Hashable, Table] = {}

    @property
    def _smallest(self) -> Scenario:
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
            center = values[key]
            if setting == LEARNING_RATE:
                axes[setting] = key, spread_amounts(center, self._division)
            elif key == "train.full_epochs":
                axes[setting] = key, spread_amounts(center)
            elif setting == LOCAL_STEPS:
                axes[setting] = key, spread_counts(center)
            elif type(center) is int:
                axes[setting] = key, spread_counts(center, most=arm.nodes - 1)
            else:
                problem = "this key sets the models per round, so the tuning needs an integer to start from"
                raise ConfigError(format_problem(key, center, problem, "give it an integer as its default"))
        return axes

    def _read_defaults(self, arm: Arm) -> Table:
        """Return the values of ``arm`` by dotted key, with the defaults of its algorithm and graph."""
        center = self._smallest.center.arm
        method = _name_method(arm)
        if method not in self._defaults:
            filled = center if method == _name_method(center) else self._build_job(arm).arm
            self._defaults[method] = flatten_settings(filled.model_dump(mode="json"))
        return self._defaults[method]

    def draw(self, count: int) -> list[Candidate]:
        """Return ``count`` valid candidates, or all if there are fewer. The first is the arm as written."""
        for division in _DIVISIONS:
            self._division = division
            candidates = list(islice(self._list_valid_candidates(), count))
            if len(candidates) == count or LEARNING_RATE not in self._list_open_keys(self._center_row):
                break
        return candidates

    def _list_valid_candidates(self) -> Iterator[Candidate]:
        declared = {setting: axis for setting, (_, axis) in self._list_axes(self._center_row).items()}
        axes = [*declared.values(), *self._grids]

        def locate(point: Indices) -> Candidate:
            rows = [axis.values[index] for axis, index in zip(axes, point, strict=True)][len(declared) :]
            positions = {
                setting: index / max(1, len(axis.values) - 1)
                for (setting, axis), index in zip(declared.items(), point, strict=False)
            }
            return self._place(join_tables(rows), positions)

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

    def _place(self, row: Table, positions: Mapping[str, float]) -> Candidate:
        """Return the candidate of ``row`` at these ``positions`` on the axes, which run from 0 to 1."""
        drawn = {}
        for setting, (key, axis) in self._list_axes(row).items():
            drawn[key] = axis.center
            if setting in positions:
                drawn[key] = axis.values[round(positions[setting] * (len(axis.values) - 1))]
        return Candidate(row, drawn)

    def _is_valid(self, candidate: Candidate) -> bool:
        # The learning rate never makes an arm invalid.
        identity = to_hashable({**candidate.row, **candidate.drawn, "train.lr": None})
        if identity not in self._validity:
            self._validity[identity] = all(self._fits(each, candidate) for each in self.scenarios)
        return self._validity[identity]

    def _fits(self, scenario: Scenario, candidate: Candidate) -> bool:
        try:
            job = self._build_job(scenario.build_arm(candidate))
        except ConfigError:
            return False
        round_ns, limit_s = job.world.compute.nominal_ns, job.arm.run.time_limit_s
        is_longer = round_ns > scenario.center.world.compute.nominal_ns
        return not is_longer or limit_s is None or _MIN_ROUNDS * round_ns <= limit_s * NS_PER_S

    def build_variants(self, candidates: Sequence[Candidate], sweep: Table) -> Iterator[tuple[Arm, Variant]]:
        """Yield the arm and the record of each of the ``candidates`` in each scenario."""
        varied = list_varied_values([each.row | each.drawn for each in candidates])
        for scenario in self.scenarios:
            for row, drawn in candidates:
                # If all candidates share a value, each scenario keeps its own default for it.
                candidate = Candidate(row, {key: value for key, value in drawn.items() if key in varied})
                values = candidate.row | candidate.drawn
                shown = scenario.values | {key: value for key, value in values.items() if key in varied}
                name = name_variant(self.base, shown, sweep)
                arm = change_arm(scenario.build_arm(candidate), {"name": name})
                tuning = VariantTuning(edges=self._find_edges(candidate))
                yield arm, Variant(arm=self.base, values=shown, tuning=tuning)

    def _find_edges(self, candidate: Candidate) -> dict[str, Any]:
        """Return the keys in which ``candidate`` is at an end of the search space, each with that end."""
        axes = dict(self._list_axes(candidate.row).values())
        natural_limits = [0, 1, self._smallest.center.arm.nodes - 1]
        for grid in self._grids:
            for key, values in list_varied_values(grid.values).items():
                if all(type(value) in (int, float) for value in values):
                    limits = natural_limits if type(values[0]) is int else [0]
                    axes[key] = Axis(values, grid.center.get(key), limits)
        values = candidate.row | candidate.drawn
        edges = {key: axis.find_edge(values.get(key)) for key, axis in axes.items()}
        return {key: edge for key, edge in edges.items() if edge is not None}


def _name_method(arm: Arm) -> tuple[str, str | None]:
    return arm.algorithm.name, arm.topology.name if arm.topology else None


def _has_limited_links(job: JobSpec) -> bool:
    network, timeline = job.world.network_with_server, job.world.timeline
    if network.real or network.has_limits:
        return True
    if timeline is None:
        return False
    return timeline.sets_bandwidths or any(stage.network.has_limits for stage in timeline.stages)


def list_varied_values(tables: Sequence[Table]) -> Table:
    """Return the distinct values of each key in which ``tables`` differ."""
    varied = {}
    for key in join_tables(tables):
        values = list_distinct(table[key] for table in tables if key in table)
        if len(values) > 1 or not all(key in table for table in tables):
            varied[key] = values
    return varied


def join_tables(tables: Sequence[Table]) -> Table:
    """Return one table with the keys of all ``tables``."""
    return {key: value for table in tables for key, value in table.items()}
