"""Compare the values that the user has written with the settings of the jobs.

A value may be overridden in two ordinary ways: by an option, and, if it is at the top level of the file, by
an arm or a sweep of the same file. docs/reference/sweep-rules.md has the order of precedence.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import reduce
from itertools import product
from typing import Any, NamedTuple, TypeAlias

from decentral.errors import format_toml_value, join_with_and
from decentral.launch.experiment.document import (
    ArmSources,
    Origin,
    Table,
    expand_shorthand,
    look_up,
    merge_tables,
    nest_value,
)
from decentral.launch.experiment.schema import Draft
from decentral.notes import Note
from decentral.results.reading.scenarios import is_scenario

Remark: TypeAlias = tuple[Note, frozenset[str]]
Grid: TypeAlias = Sequence[Sequence[Table]]
"""For each entry of an arm's sweep, the alternative values of the keys that apply to the arm."""


class _Layer(NamedTuple):
    """A table that is merged into the settings of a job. ``entry`` is set if it comes from a sweep."""

    table: Table
    origin: Origin
    entry: str | None = None


class _Written(NamedTuple):
    """One value that the user has written. ``place`` is empty at the top level of the file."""

    place: str
    key: str
    text: str


def describe_replaced_grids(draft: Draft) -> Iterator[Remark]:
    """Yield a note if values of the file have replaced grids that it inherits with ``like``."""
    arms = set()
    values: dict[str, None] = {}
    for arm, sweep, sources in zip(draft.arms, draft.sweeps, draft.sources, strict=True):
        for line, rows in sweep.items():
            is_written = rows == [look_up(sources.merge_written(), line)]
            if is_written and sources.find_sweep_origin(line) == "inherited":
                arms.add(arm.name)
                values[f"{line} = {format_toml_value(rows[0])}"] = None
    if values:
        yield (
            Note(f"instead of the grids of {draft.like}, the jobs use your {join_with_and(values)}"),
            frozenset(arms),
        )


def describe_lost_values(draft: Draft, grids: Sequence[Grid]) -> Iterator[Remark]:
    """Yield a warning for the written values that reach no job, or that a sweep replaces unexpectedly."""
    used: set[_Written] = set()
    lost: dict[_Written, tuple[_Layer, set[str]]] = {}
    for arm, sweep, sources, grid in zip(draft.arms, draft.sweeps, draft.sources, grids, strict=True):
        for written, cause in _trace_values(arm.name, sources, dict(zip(sweep, grid, strict=True))):
            if cause is None:
                used.add(written)
            else:
                lost.setdefault(written, (cause, set()))[1].add(arm.name)
    texts = defaultdict[tuple[str, str, frozenset[str]], list[str]](list)
    for written, (cause, arms) in lost.items():
        if written not in used or (cause.entry is not None and written.place != _IN_SWEEP):
            explanation = _explain(written, cause, draft.like)
            texts[written.place, explanation, frozenset(arms)].append(f"{written.key} = {written.text}")
    for (place, explanation, names), values in texts.items():
        yield Note.warning(f"{join_with_and(values)}{place}: {explanation}"), names


_IN_SWEEP = " in [sweep]"
_IN_OPTION = " from --set"


def _trace_values(
    arm: str, sources: ArmSources, grid: dict[str, Sequence[Table]]
) -> Iterator[tuple[_Written, _Layer | None]]:
    """Yield each written value with None if a job of ``arm`` has it, and with any unexpected cause if not."""
    layers = [
        _Layer(sources.top, "file"),
        _Layer(sources.arm, "inherited" if sources.is_inherited else "file"),
        *(_Layer(table, "option") for table in sources.options),
    ]
    tables = [("", sources.written_top), (f' in arm "{arm}"', {} if sources.is_inherited else sources.arm)]
    tables += [(_IN_OPTION, table) for table in sources.options]
    swept = [
        [_Layer(_nest(values), sources.find_sweep_origin(line), line) for values in axis]
        for line, axis in grid.items()
    ]
    for position, (place, table) in enumerate(tables):
        base = reduce(merge_tables, (layer.table for layer in layers[: position + 1]))
        for key, value in _flatten(table):
            written = _Written(place, key, format_toml_value(value))
            # Only the sweep entries that can change this value need to be combined.
            axes = [axis for axis in swept if any(_overrides(each, base, key) for each in axis)]
            for combination in product(*axes):
                later = [*layers[position + 1 :], *combination]
                causes = [layer for layer in later if _overrides(layer, base, key)]
                ordinary = {"option"} if place else {"option", "file"}
                if look_up(reduce(merge_tables, (layer.table for layer in later), base), key) == value:
                    yield written, None
                elif causes and ordinary.isdisjoint(layer.origin for layer in causes):
                    yield written, causes[-1]
    for line, rows in (sources.written_sweep or {}).items():
        written = _Written(_IN_SWEEP, f'"{line}"', format_toml_value(rows))
        if line in grid and sources.find_sweep_origin(line) == "inherited":
            yield written, _Layer({}, "inherited")
        else:
            yield written, None


def _overrides(layer: _Layer, base: Table, key: str) -> bool:
    return bool(look_up(merge_tables(base, layer.table), key) != look_up(base, key))


def _nest(values: Table) -> Table:
    """Return the table that sets the dotted keys of ``values``."""
    return reduce(merge_tables, (nest_value(key.split("."), value) for key, value in values.items()), {})


def _flatten(table: Table, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each setting in ``table``."""
    for name, value in table.items():
        key = f"{path}.{name}" if path else name
        if isinstance(inner := expand_shorthand(value, key), dict):
            yield from _flatten(inner, key)
        else:
            yield key, value


def _explain(written: _Written, cause: _Layer, like: str | None) -> str:
    """Return what overrides a ``written`` value, and how the user can set it."""
    if cause.entry is None:
        return f"the arms of {like} override this; pass it with --set, or write your own [[arm]] tables"
    entry = f'the sweep of "{cause.entry}"'
    if cause.origin == "inherited":
        return (
            f"{entry} in {like} overrides this; write your own [sweep] and [[arm]] tables, without that entry"
        )
    if written.place in ("", _IN_OPTION) or cause.entry != written.key:
        return f"{entry} overrides this; change or remove that entry"
    if is_scenario(written.key):
        option = f"arm.{written.place.removeprefix(' in arm ')}.{written.key}={written.text}"
        return f"{entry} overrides this; remove the value, or hold the arm with --set '{option}'"
    grid = f'sweep."{written.key}" = [{written.text}]'
    return f"{entry} overrides this; remove the value, or hold the arm at it by writing {grid} instead"
