"""Unite the sweeps of all arms into the one sweep by which a report arranges the results."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from decentral.errors import format_key_path, format_problem
from decentral.launch.experiment.schema import split_sweep_keys, to_hashable
from decentral.launch.experiment.tables import Table


def select_varied_entries(sweep: Table) -> Table:
    """Return the entries of an arm's ``sweep`` with several values. The others hold the arm at one value."""
    return {line: rows for line, rows in sweep.items() if len(rows) > 1}


def find_overlaps(sweep: Table) -> Iterator[str]:
    """Yield a problem for each key that two entries of one arm's ``sweep`` have."""
    first_lines: dict[str, str] = {}
    for line, values in sweep.items():
        for key in split_sweep_keys(line):
            if first_lines.setdefault(key, line) != line:
                expectation = f'{key} is also swept as "{first_lines[key]}"'
                advice = "write these keys in the same way in both sweeps"
                yield format_problem(format_key_path("sweep", line), values, expectation, advice)


def unite_sweeps(sweeps: Sequence[Table]) -> Table:
    """Return the entries that any arm varies, including the values at which other arms are held.

    If the arms combine a key with different other keys, each of these keys gets a separate entry.
    """
    sweeps = _align_entries(sweeps)
    varied = _unite_values(map(select_varied_entries, sweeps))
    entries = [(line, rows) for sweep in sweeps for line, rows in sweep.items() if line in varied]
    outside = [{line: rows} for line, rows in entries if rows[0] not in varied[line]]
    return _unite_values([varied, *outside])


def _align_entries(sweeps: Sequence[Table]) -> list[Table]:
    """Return ``sweeps`` with entries that are either equal or have no key in common."""
    from decentral.results.reading.scenarios import (
        is_scenario,  # Remote hosts import this module, but lack results/.
    )

    lines_by_key: dict[str, list[str]] = {}
    for line in dict.fromkeys(line for sweep in sweeps for line in sweep):
        for key in split_sweep_keys(line):
            lines_by_key.setdefault(key, []).append(line)
    overlapping = {line for lines in lines_by_key.values() if len(lines) > 1 for line in lines}
    # On its own, network.concurrency would become a scenario, so its entry stays and takes in the others.
    kept = [line for line in sorted(overlapping) if any(map(is_scenario, split_sweep_keys(line)))]
    aligned = []
    for sweep in sweeps:
        entries: Table = {}
        for line, rows in sweep.items():
            if line in overlapping and line not in kept[:1]:
                entries |= _split_entry(line, rows)
            else:
                entries[line] = rows
        aligned.append(_move_into_entry(kept[0], entries) if kept else entries)
    return aligned


def _split_entry(line: str, rows: list[Any]) -> Table:
    """Return an entry for each key of the entry ``line = rows``."""
    keys = split_sweep_keys(line)
    if len(keys) == 1:
        return {keys[0]: rows}
    return {key: list_distinct(row[index] for row in rows) for index, key in enumerate(keys)}


def _move_into_entry(line: str, sweep: Table) -> Table:
    """Return ``sweep`` with the entries of single keys of ``line`` as rows of ``line``, padded with None."""
    keys = split_sweep_keys(line)
    rows = [
        [value if other == key else None for other in keys] for key in keys for value in sweep.get(key, ())
    ]
    others = {entry: values for entry, values in sweep.items() if entry not in keys}
    return others | {line: rows} if rows else sweep


def _unite_values(sweeps: Iterable[Table]) -> Table:
    """Return a sweep with the values of all ``sweeps``. Numbers from different lists are sorted."""
    union: Table = {}
    for sweep in sweeps:
        for line, values in sweep.items():
            if union.setdefault(line, values) != values:
                union[line] = list_distinct([*union[line], *values])
    return union


def list_distinct(values: Iterable[Any]) -> list[Any]:
    """Return each of the swept ``values`` once. Numbers are sorted."""
    distinct = list({to_hashable(value): value for value in values}.values())
    is_numeric = all(isinstance(value, int | float) for value in distinct)
    return sorted(distinct) if is_numeric else distinct
