"""Decide which value of a key an arm gets.

An arm's settings are a list of layers. The last layer that sets a key wins, be it with a value or with a
grid. Within one layer, a grid wins over a value. docs/reference/sweep-rules.md lists the layers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from decentral.errors import ConfigError, format_key_path, format_problem
from decentral.launch.experiment.schema import GraphOrigin, Origin, split_sweep_keys
from decentral.launch.experiment.tables import (
    Table,
    expand_shorthand,
    list_alternative_keys,
    list_values,
    look_up,
    merge_dotted,
    merge_tables,
)


@dataclass(frozen=True)
class Layer:
    """The top level of a file, an arm or an option. ``grids`` has the entries of its sweep."""

    values: Table
    grids: Table
    origin: Origin

    @property
    def swept_keys(self) -> set[str]:
        """The dotted keys of all grids."""
        return {key for line in self.grids for key in split_sweep_keys(line)}

    @property
    def is_for_one_arm(self) -> bool:
        """Whether the layer applies to a single arm."""
        return self.origin in ("inherited arm", "arm", "arm option")

    @property
    def names_graph(self) -> bool:
        """Whether the layer selects a graph, and does not merely change a setting such as the degree."""
        is_swept = not self.swept_keys.isdisjoint(["topology", "topology.name"])
        return is_swept or look_up(self.values, "topology.name") is not None

    @property
    def declines_graph(self) -> bool:
        """Whether the layer gives one arm ``topology = "none"``."""
        topology = expand_shorthand(self.values.get("topology"), "topology")
        return self.is_for_one_arm and topology == {"name": "none"} and "topology" not in self.grids


@dataclass(frozen=True)
class ArmSettings:
    """The settings of one arm after some layers.

    Attributes:
        table: the values. The rows of ``grids`` are merged into it, in the order of the entries.
        grids: the entries of the arm's sweep. An entry with one row holds the arm at that row.
        own_entries: the entries that only this arm has been given.
        graph_origin: where the arm's graph comes from.
        origins: where each single value comes from, by its dotted key.
        problems: the values that contradict a grid, or that an inherited arm hides.
    """

    table: Table = field(default_factory=dict)
    grids: Table = field(default_factory=dict)
    own_entries: tuple[str, ...] = ()
    graph_origin: GraphOrigin = "file"
    origins: dict[str, Origin] = field(default_factory=dict)
    problems: tuple[str, ...] = ()

    def build_table(self, values: Table) -> Table:
        """Return the arm's table with further ``values``, and without a graph that the arm has declined."""
        table = merge_tables(self.table, values)
        if self.graph_origin == "none":
            table.pop("topology", None)
        return table


def resolve_arm(layers: Sequence[Layer]) -> ArmSettings:
    """Apply the ``layers`` of one arm, from the most general to the most specific."""
    settings = ArmSettings()
    for index, layer in enumerate(layers):
        settings = _apply(settings, layer)
        if layer.origin == "inherited arm":
            hidden = _find_hidden_settings(layers[index - 1], layer, settings)
            settings = replace(settings, problems=(*settings.problems, *hidden))
    return settings


def _apply(settings: ArmSettings, layer: Layer) -> ArmSettings:
    """Return the settings after ``layer``. Its values narrow the grids of the earlier layers."""
    values = dict(layer.values)
    if layer.declines_graph:  # The earlier graph stays in the table, for an option that changes its degree.
        del values["topology"]
    table = merge_tables(settings.table, values)
    problems = [*settings.problems]
    grids = {}
    for line, rows in settings.grids.items():
        if _is_replaced(line, layer):
            problems += _find_held_scenario(line, rows, layer)
            continue
        try:
            grids[line] = _narrow(line, rows, values, table)
        except ConfigError as error:
            grids[line] = rows
            problems += error.problems
        if grids[line] != rows:
            problems += _find_held_scenario(line, rows, layer)
    grids |= layer.grids
    own_entries = [line for line in settings.own_entries if line in grids and line not in layer.grids]
    if layer.is_for_one_arm:
        own_entries += layer.grids
    graph_origin = _find_graph_origin(settings.graph_origin, layer)
    origins = _find_origins(settings.origins, layer)
    return ArmSettings(table, grids, tuple(own_entries), graph_origin, origins, tuple(problems))


def _find_origins(before: Mapping[str, Origin], layer: Layer) -> dict[str, Origin]:
    """Return where the single values come from after ``layer``. A grid with one row counts as values."""
    origins = {**before, **{key: layer.origin for key, _ in list_values(layer.values)}}
    for line, rows in layer.grids.items():
        for key in split_sweep_keys(line):
            if len(rows) == 1:
                origins[key] = layer.origin
            else:
                origins.pop(key, None)
    return origins


def _is_replaced(line: str, layer: Layer) -> bool:
    """Return whether ``layer`` has other entries or alternative keys for all keys of the entry ``line``."""

    def has_substitute(key: str) -> bool:
        others = list_alternative_keys(key)
        is_swept = not layer.swept_keys.isdisjoint([key, *others])
        return is_swept or any(look_up(layer.values, other) is not None for other in others)

    return line not in layer.grids and all(map(has_substitute, split_sweep_keys(line)))


def _narrow(line: str, rows: list[Any], values: Table, table: Table) -> list[Any]:
    """Return what is left of the entry ``line = rows`` after ``values`` have been merged into ``table``.

    Raises:
        ConfigError: no row has the ``values``, or a row would replace one of them.
    """
    keys = split_sweep_keys(line)
    if not any(key.partition(".")[0] in values for key in keys):
        return rows
    assignments = _list_assignments(line, rows)
    given = {key: look_up(values, key) for key in keys}
    fixed = {key: value for key, value in given.items() if _replaces_swept_value(value)}
    if len(rows) == 1:  # A single row is like ordinary values, which later values can change in part.
        kept = [_update_row(assignments[0], values, table)]
    elif len(fixed) == len(keys):
        kept = [fixed]
    else:
        kept = [row for row in assignments if _has_values(row, fixed)]
    if not kept:
        key = next(iter(fixed))
        problem = f'no row of the sweep entry "{line}" has this value'
        advice = "use the values of one row, add a row, or remove this setting"
        raise ConfigError(format_problem(key, fixed[key], problem, advice))
    kept_tables = [merge_dotted(table, row) for row in kept]
    overridden = next(_find_overridden(values, kept_tables), None)
    if overridden is not None:
        key, value = overridden
        problem = f'the sweep entry "{line}" would replace this value'
        advice = f"write the value in the rows of that entry, or set the whole of {line}"
        raise ConfigError(format_problem(key, value, problem, advice))
    if len(keys) == 1:
        return [row[keys[0]] for row in kept]
    return [list(row.values()) for row in kept]


def _update_row(row: Table, values: Table, table: Table) -> Table:
    """Return ``row``, which maps dotted keys to values, with the changes that ``values`` make to it."""
    table_with_row = merge_dotted(table, row)
    changed_table = merge_tables(table_with_row, values)
    updated = dict(row)
    for key in row:
        value = look_up(changed_table, key)
        if value is not None:
            updated[key] = value
    return updated


def _list_assignments(line: str, rows: Sequence[Any]) -> list[Table]:
    """Return each row of the entry ``line = rows`` as a mapping from dotted keys to values."""
    keys = split_sweep_keys(line)
    return [dict(zip(keys, row if len(keys) > 1 else [row], strict=True)) for row in rows]


def _replaces_swept_value(value: Any) -> bool:
    """Return whether ``value`` is set. A table without a name only changes some settings of a component."""
    if isinstance(value, Mapping):
        return "name" in value
    return value is not None


def _has_values(row: Table, values: Table) -> bool:
    """Return whether ``row`` has all these ``values``, even if one of them is written as a shorthand."""
    return all(expand_shorthand(row[key], key) == expand_shorthand(values[key], key) for key in values)


def _find_overridden(values: Table, tables: Sequence[Table]) -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each of the ``values`` that one of the ``tables`` lacks."""
    for key, value in list_values(values):
        # The comparison of texts also works for nan. A key with a dot in its name is reported as unknown.
        if look_up(values, key) is not None and any(
            repr(look_up(each, key)) != repr(value) for each in tables
        ):
            yield key, value


def _find_held_scenario(line: str, rows: Sequence[Any], layer: Layer) -> Iterator[str]:
    """Yield a problem if ``layer`` is an arm that leaves out scenarios of the entry ``line = rows``."""
    from decentral.results.reading.scenarios import (
        is_scenario,  # Remote hosts import this module, but lack results/.
    )

    if layer.origin == "arm" and len(rows) > 1 and is_scenario(line):
        keys = [each for key in split_sweep_keys(line) for each in (key, *list_alternative_keys(key))]
        key = next((key for key in keys if look_up(layer.values, key) is not None), keys[0])
        problem = f'the sweep entry "{line}" lists scenarios, in all of which every arm must run'
        advice = "remove this setting from the arm, or write a [sweep] without that entry"
        yield format_problem(key, look_up(layer.values, key), problem, advice)


def _find_hidden_settings(file: Layer, arm: Layer, settings: ArmSettings) -> Iterator[str]:
    """Yield a problem for each setting of the user's ``file`` that an inherited ``arm`` hides.

    ``settings`` is the result of both layers. An arm's ``topology = "none"`` hides only the name of a graph.
    """
    problem = "an arm that is inherited with like overrides this setting"
    advice = "pass the setting with --set instead, or write your own [[arm]] tables"
    table = settings.table
    for line, rows in settings.grids.items():
        if len(rows) == 1:
            table = merge_dotted(table, _list_assignments(line, rows)[0])
    assignments = [each for line, rows in arm.grids.items() for each in _list_assignments(line, rows)]
    tables = [table, *(merge_dotted(table, each) for each in assignments)]
    hidden = dict(_find_overridden(file.values, tables))
    for line, rows in file.grids.items():
        variants = [merge_dotted({}, each) for each in _list_assignments(line, rows)]
        is_changed = settings.grids.get(line) != rows
        if is_changed or (arm.declines_graph and any(look_up(each, "topology.name") for each in variants)):
            hidden[format_key_path("sweep", line)] = rows
    for key, value in hidden.items():
        yield format_problem(key, value, problem, advice)
    if arm.declines_graph and (name := look_up(file.values, "topology.name")) not in (None, "none"):
        problem = 'an arm that is inherited with like has topology = "none"'
        advice = f"set only keys such as topology.degree, {advice}"
        yield format_problem("topology.name", name, problem, advice)


def _find_graph_origin(before: GraphOrigin, layer: Layer) -> GraphOrigin:
    """Return where an arm's graph comes from after ``layer``."""
    if layer.declines_graph:
        return "none"
    if layer.is_for_one_arm:
        tables = {key.partition(".")[0] for key in (*layer.values, *layer.swept_keys)}
        return "arm" if "topology" in tables else before
    if before == "arm" or not layer.names_graph:
        return before
    return "like" if layer.origin == "like" else "file" if layer.origin == "file" else "option"
