"""Read the columns of the tables that users bring: timelines, positions and partitions.

``find_table`` finds columns by the names in a header line, and ``positional_table`` by their order. A
``Table`` converts a column to numbers or ids. Every error names the line, the column and the cause::

    columns = {"time": Column(("time", "t"), SECONDS), "node": Column(("node", "id"))}
    cells = split_cells(read_input_text(path))
    table = find_table(cells, columns, required=columns) or positional_table(cells, columns)
    times_s, nodes = table.numbers("time"), table.texts("node")
"""

from __future__ import annotations

import difflib
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from math import isfinite
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, format_toml_value, join_with_and
from decentral.files.table_cells import (
    AMBIGUOUS_NUMBER,
    SPREADSHEET_ERROR,
    Cells,
    Row,
    describe_thousands,
    is_number,
)

SECONDS: Mapping[str, float] = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("ms", "msec", "milliseconds"), 1e-3),
    **dict.fromkeys(("us", "μs", "microseconds"), 1e-6),
    "ns": 1e-9,
    **dict.fromkeys(("min", "minutes"), 60.0),
    **dict.fromkeys(("h", "hours"), 3600.0),
}
"""Units of time, with their length in seconds."""

_MAX_TITLE_LINES = 50
MISSING_CELLS = frozenset({"", "nan", "n/a", "null"})
_BRACKETS = re.compile(r"(.*?)[\s_]*[(\[]\s*(.*?)\s*[)\]]")
_THOUSANDS = re.compile(r"[+-]?[1-9]\d{0,2}(?:([,.\s'])\d{3})(?:\1\d{3})*(?:[,.]\d+)?")
_INTEGER = re.compile(r"[+-]?\d+(\.\d*([eE][+-]?\d+)?|[eE][+-]\d+)?")
_DECIMAL = re.compile(r"[+-]?\d*([,.])\d+(?:[eE][+-]?\d+)?")


class Column(NamedTuple):
    """The header names and the units that are accepted for one column of a user's table file.

    Attributes:
        names: the names that a header may use, in lower case and with underscores between words. If a table
            has several of these names, the first one is used. The name "" accepts a header cell that is only
            a unit, such as ``ms``.
        units: the units that may follow the name, as in ``time_ms`` or ``Time (ms)``. Each unit maps to the
            factor by which the values are multiplied, such as 0.001 for ``ms`` to get seconds. A unit in
            lower case matches any letter case.
    """

    names: Sequence[str]
    units: Mapping[str, float] = {}

    def factor(self, unit: str) -> float | None:
        """Return the factor that converts values in ``unit`` to the unit that this column is read in.

        For example, the factor for ``"ms"`` is 0.001 if the column is read in seconds. The result is None if
        ``unit`` is unknown.
        """
        return 1.0 if unit in {"", "-"} else self.units.get(unit, self.units.get(unit.casefold()))


class _ColumnInfo(NamedTuple):
    """The position of a column in a table, with its unit and that unit's conversion factor."""

    position: int
    factor: float = 1.0
    unit: str = ""


class Table:
    """The data lines of a table, whose columns are accessed by keys that the caller has chosen.

    Attributes:
        rows: the data lines.
        header: the cells of the header line. It is empty if the table has no header.
    """

    def __init__(
        self, rows: Sequence[Row], places: Mapping[str, _ColumnInfo], header: Sequence[str], source: Cells
    ) -> None:
        self.rows = rows
        self.header = header
        self._columns = places
        self._source = source

    def __contains__(self, key: str) -> bool:
        """Return whether the table has the column ``key``."""
        return key in self._columns

    def __bool__(self) -> bool:
        """Return True, also for a table that has only a header."""
        return True

    def __len__(self) -> int:
        """Return the number of data lines."""
        return len(self.rows)

    @property
    def ignored(self) -> list[str]:
        """The header names of the columns that the caller did not ask for."""
        used = {info.position for info in self._columns.values()}
        return [name for position, name in enumerate(self.header) if name and position not in used]

    def name(self, key: str) -> str:
        """Return the name of the column ``key`` in the header, or an empty string without a header."""
        position = self._columns[key].position
        return self.header[position] if position < len(self.header) else ""

    def position(self, key: str) -> int:
        """Return the position of a column, counted from 0."""
        return self._columns[key].position

    def unit(self, key: str) -> str:
        """Return the unit that the table states for a column, or an empty string."""
        return self._columns[key].unit

    def with_rows(self, rows: Sequence[Row]) -> Table:
        """Return a table with the same columns and other data lines."""
        return Table(rows, self._columns, self.header, self._source)

    def with_columns(self, **positions: int) -> Table:
        """Return a copy of this table in which more columns can be accessed by key.

        For example, ``with_columns(node=0)`` makes the first column available as ``"node"``.
        """
        places = {**self._columns, **{key: _ColumnInfo(position) for key, position in positions.items()}}
        return Table(self.rows, places, self.header, self._source)

    def cells(self, key: str) -> list[str]:
        """Return the cells of a column as they are written. Cells that a short line lacks are empty."""
        position = self._columns[key].position
        return [cells[position] if position < len(cells) else "" for _, cells in self.rows]

    def texts(self, key: str) -> list[str]:
        """Return a column of IDs, such as node names. ``3.0`` and ``3`` are the same ID.

        Raises:
            ConfigError: a cell is empty or marks a missing value, or is a malformed number in a column of
                integers.
        """
        cells = self.cells(key)
        counts = Counter(cells)
        integers = {cell: parse_integer(cell) for cell in counts}
        numeric = 2 * sum(count for cell, count in counts.items() if integers[cell] is not None) > len(cells)
        for cell in counts:
            damaged = integers[cell] is None and (is_number(cell) or " " in cell or cell in {"NA", "None"})
            if cell.casefold() in MISSING_CELLS or SPREADSHEET_ERROR.fullmatch(cell) or (numeric and damaged):
                raise self._bad_cell(cells.index(cell), key, "an integer like the other ids")
        ids = {cell: cell if number is None else str(number) for cell, number in integers.items()}
        return [ids[cell] for cell in cells]

    def integers(self, key: str) -> list[int]:
        """Return a column of integers, which may be written as ``3.0`` or ``3e0``.

        Raises:
            ConfigError: a cell is not an integer.
        """
        found = [parse_integer(cell) for cell in self.cells(key)]
        if None in found:
            raise self._bad_cell(found.index(None), key, "an integer")
        return [number for number in found if number is not None]

    def numbers(self, key: str, *, optional: bool = False) -> NDArray[np.float64]:
        """Return the column ``key`` as finite numbers. Decimal commas are accepted.

        If the table states a unit for the column, the numbers are converted, for example from ms to seconds.

        Args:
            key: the column.
            optional: whether cells may be empty. An empty cell gives NaN.

        Raises:
            ConfigError: a cell is not a finite number, or is ambiguous like ``1,234``.
        """
        cells = self.cells(key)
        try:
            values = np.array(cells, dtype=np.float64)
            plain = bool(np.isfinite(values).all())
        except ValueError:
            plain = False
        if not plain:
            values = np.array([self._number(index, key, cell, optional) for index, cell in enumerate(cells)])
        if cell := self._source.find_thousands(cells):
            raise self.error(cells.index(cell), key, describe_thousands(cell))
        factor = self._columns[key].factor
        # Dividing by 1000 is exact more often than multiplying by 0.001.
        return values * factor if factor >= 1 else values / float(f"{1 / factor:.12g}")

    def error(self, index: int, key: str, problem: str) -> ConfigError:
        """Return an error about the cell in data line ``index`` and column ``key``."""
        name = self.name(key)
        column = format_toml_value(name) if name else self._columns[key].position + 1
        return ConfigError(f"line {self.rows[index].line}, column {column}: {problem}")

    def refuse_misspelled(self, columns: Mapping[str, Column]) -> None:
        """Raise ``ConfigError`` if a name in the header looks like a typo, such as ``tiem`` for ``time``.

        Each unrecognized name is compared with those of the expected ``columns`` that the table lacks.
        """
        missing = {
            name: key for key in columns if key not in self for name in (key, *columns[key].names) if name
        }
        for name in self.ignored:
            normalized = _normalize_name(name)
            matches = difflib.get_close_matches(normalized, missing, n=1, cutoff=0.78)
            if matches and normalized not in {"note", "notes"}:
                hint = f"did you mean {missing[matches[0]]}? Rename the column or remove it"
                raise ConfigError(f"the column {format_toml_value(name)} is unknown; {hint}")

    def _number(self, index: int, key: str, cell: str, optional: bool) -> float:
        if optional and not cell:
            return np.nan
        text = cell.replace(",", ".") if _DECIMAL.fullmatch(cell) else cell
        if not is_number(text) or not isfinite(float(text)):
            raise self._bad_cell(index, key, "a finite number")
        return float(text)

    def _bad_cell(self, index: int, key: str, expected: str) -> ConfigError:
        cell = self.cells(key)[index]
        if not cell:
            problem = "the cell is empty; fill it in or remove the line"
        elif SPREADSHEET_ERROR.fullmatch(cell):
            problem = f"{format_toml_value(cell)} is a spreadsheet error; correct the cell or remove the line"
        elif _THOUSANDS.fullmatch(cell) and not _DECIMAL.fullmatch(cell):
            problem = f"{format_toml_value(cell)} has a thousands separator; write numbers without one"
        else:
            problem = f"{format_toml_value(cell)} is not {expected}; correct the cell"
        return self.error(index, key, problem)


def find_table(cells: Cells, columns: Mapping[str, Column], required: Collection[str] = ()) -> Table | None:
    """Find the header line that names the ``required`` columns, and return the table below it.

    Names match in any letter case and order. Title lines above the header, a line of units below it and
    unknown columns are skipped. The header may be a comment, as ``numpy.savetxt`` writes it.

    Returns:
        The table, or None if no line names all ``required`` columns and at least one of ``columns``.

    Raises:
        ConfigError: a column appears twice or has an unknown unit, there is data above the header, or a line
            has more cells than the header.
    """
    top = cells.rows[:_MAX_TITLE_LINES]
    found = _best_header(top, top, columns, required)
    found = found or _best_header(_comments_as_wide_as_data(cells, top), top, columns, required)
    if found is None:
        return None
    header, matches = found
    for row in top:
        if row.line < header.line and _is_data(row):
            hint = "move the header to the top, or put # in front of this line"
            raise ConfigError(f"line {row.line} has data above the header in line {header.line}; {hint}")
    rows = [row for row in cells.rows if row.line > header.line]
    if _has_row_names(header, rows):
        rows = [Row(row.line, row.cells[1:]) for row in rows]
    units = _parse_units_line(rows[0], matches, columns) if rows else None
    rows = rows if units is None else rows[1:]
    for comment in _comments_as_wide_as_data(cells, rows):
        if units is None and comment.line > header.line:
            units = _parse_units_line(comment, matches, columns)
    places = {}
    for key, (position, suffix) in matches.items():
        name, unit = header.cells[position], suffix or (units or {}).get(key, "")
        location = f"line {header.line}, column {format_toml_value(name)}"
        if sum(_normalize_name(other) == _normalize_name(name) for other in header.cells) > 1:
            raise ConfigError(f"{location}: two columns have this name; rename or remove one")
        if (factor := columns[key].factor(unit)) is None:
            hint = f"use one of {', '.join(columns[key].units)}" if columns[key].units else "remove it"
            raise ConfigError(f"{location}: the unit {format_toml_value(unit)} is unknown; {hint}")
        places[key] = _ColumnInfo(position, factor, unit)
    _refuse_long_lines(rows, header)
    return Table(rows, places, header.cells, cells)


def positional_table(cells: Cells, keys: Collection[str]) -> Table:
    """Return the table in ``cells``, which has no header and has the columns ``keys`` in this order.

    Title lines above the data are skipped. ``keys`` may also map each key to a ``Column``. A comment such as
    ``# time_ms node`` above the data is then checked against the expected order and units.

    Raises:
        ConfigError: the table is empty, has a header or a contradicting comment, or has a line with a
            different number of cells.
    """
    rows = without_titles(cells.rows, len(keys))
    if not rows:
        raise ConfigError(f"the file has no data; add lines with the columns {join_with_and(keys)}")
    if not any(map(is_number, rows[0].cells)) and any(re.search(r"[^\W\d]", cell) for cell in rows[0].cells):
        names = ", ".join(format_toml_value(cell) for cell in rows[0].cells if cell)
        raise ConfigError(f"line {rows[0].line} names the columns {names}; name them {join_with_and(keys)}")
    for comment in _comments_as_wide_as_data(cells, rows) if isinstance(keys, Mapping) else ():
        if isinstance(keys, Mapping) and _contradicts(comment, keys):
            hint = f"name all columns ({join_with_and(keys)}) with their units, as in time_ms"
            raise ConfigError(f"the comment in line {comment.line} names other columns or units; {hint}")
    for row in rows:
        if len(row.cells) < len(keys) or any(row.cells[len(keys) :]):
            hint = f"write {join_with_and(keys)}, or add a header line that names the columns"
            raise ConfigError(f"line {row.line} has {row.width} cells instead of {len(keys)}; {hint}")
    return Table(rows, {key: _ColumnInfo(position) for position, key in enumerate(keys)}, (), cells)


def without_titles(rows: Sequence[Row], width: int) -> Sequence[Row]:
    """Return ``rows`` without the title lines above a table of ``width`` columns.

    A line of ``width`` cells is never skipped, because it may be a header or a damaged data line.
    """
    for index, row in enumerate(rows[:_MAX_TITLE_LINES]):
        if row.width == width or _is_data(row):
            return rows[index:]
    return rows


def _is_data(row: Row) -> bool:
    """Return whether ``row`` looks like data, rather than like a title or a header.

    A data line begins with a number, or has several numbers that fill at least half of its cells.
    """
    numbers = [is_number(cell) or bool(_DECIMAL.fullmatch(cell)) for cell in row.cells if cell]
    return numbers[0] or sum(numbers) >= max(2, len(numbers) / 2)


def _best_header(
    candidates: Sequence[Row], top: Sequence[Row], columns: Mapping[str, Column], required: Collection[str]
) -> tuple[Row, dict[str, tuple[int, str]]] | None:
    """Choose the header of a table: the line in ``candidates`` that names the most of the ``columns``.

    ``top`` holds the first lines of the table, which help to tell a header from a title.

    Returns:
        The header line, and the position and unit of each column that it names. The result is None if no
            candidate names all ``required`` columns.
    """
    found = []
    for row in candidates:
        matches = _match_names(row.cells, columns) if row.width and not _is_data(row) else {}
        if len(matches) == 1 and top[-1].line > row.line:
            # A title or a remark may have one known word by chance.
            is_prose = row.width != top[-1].width or (row not in top and row.width > 1)
            matches = {} if is_prose else matches
        if matches and matches.keys() >= set(required):
            found.append((row, matches))
    return max(found, key=lambda candidate: len(candidate[1]), default=None)


def _comments_as_wide_as_data(cells: Cells, rows: Sequence[Row]) -> list[Row]:
    """Return the comment lines that could be a header of the data lines ``rows``.

    Such a comment is above the data, and has as many cells as the table has columns.
    """
    if not rows:
        return []
    widths = len(rows[0].cells), max(row.width for row in rows[:_MAX_TITLE_LINES])
    return [row for row in cells.comments if row.line < rows[0].line and row.width in widths]


def _contradicts(comment: Row, columns: Mapping[str, Column]) -> bool:
    """Return whether a comment line above a table shows that the table differs from the expected ``columns``.

    For example, ``# node time`` contradicts the expected order (time, node). ``# time_ms node`` contradicts a
    time column that is expected in seconds.
    """
    order = list(columns)
    if any(
        position != order.index(key) for key, (position, _) in _match_names(comment.cells, columns).items()
    ):
        return True
    for cell, column in zip(comment.cells, columns.values(), strict=False):
        for _, unit, _ in _split_name_and_unit(cell):
            is_unit = any(other.factor(unit) is not None for other in columns.values())
            if is_unit and column.factor(unit) != 1.0:
                return True
    return False


def _has_row_names(header: Row, rows: Sequence[Row]) -> bool:
    """Return whether each data line starts with its row number, in an extra column without a header.

    R's ``write.table`` writes tables like this.
    """
    numbered = (row.cells[0] == str(number) for number, row in enumerate(rows, 1))
    return len(rows) > 2 and all(row.width == len(header.cells) + 1 for row in rows) and all(numbered)


def _normalize_name(name: str) -> str:
    return "_".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).casefold()))


def _match_names(header: Sequence[str], columns: Mapping[str, Column]) -> dict[str, tuple[int, str]]:
    """Return the position and the unit of each column that ``header`` names."""
    readings = [_split_name_and_unit(cell) for cell in header[:1000]]
    found = {}
    for key, column in columns.items():
        candidates = (
            (position, unit)
            for name in column.names
            for position, cell_readings in enumerate(readings)
            for base, unit, in_brackets in cell_readings
            if base == name and (in_brackets or column.factor(unit) is not None)
        )
        if (first := next(candidates, None)) is not None:
            found[key] = first
    return found


def _split_name_and_unit(cell: str) -> list[tuple[str, str, bool]]:
    """Return every way to read a header cell as (name, unit, whether the unit is in brackets)."""
    if match := _BRACKETS.fullmatch(cell):
        return [(_normalize_name(match[1]), match[2], True)]
    cell = cell.rstrip("._")  # R and MATLAB turn "Time (ms)" into Time..ms. and Time_ms_
    splits = re.finditer(r"^(?=.)|(?:[\s_]+in)?[\s_.]+|(?<=[a-z])(?=[A-Z])", cell[:100])
    return [(_normalize_name(cell) or "?", "", False)] + [
        (_normalize_name(cell[: split.start()]), cell[split.end() :], False) for split in splits
    ]


def _parse_units_line(
    row: Row, matches: Mapping[str, tuple[int, str]], columns: Mapping[str, Column]
) -> dict[str, str] | None:
    """Return the unit of each column if ``row`` is a line of units, or None if it is a data line."""
    if any(re.search(r"\d", cell) for cell in row.cells):
        return None
    cells = {
        key: row.cells[position]
        for key, (position, _) in matches.items()
        if position < len(row.cells) and row.cells[position]
    }
    units = {key: cell.strip("()[] ") for key, cell in cells.items()}
    if all(units[key] != cell or columns[key].factor(cell) is not None for key, cell in cells.items()):
        return {key: unit for key, unit in units.items() if columns[key].units}
    return None


def _refuse_long_lines(rows: Sequence[Row], header: Row) -> None:
    """Raise ``ConfigError`` if a data line has more cells than the header.

    The values of such a line could end up in the wrong columns.
    """
    width, lengths = header.width, {len(row.cells) for row in rows}
    # Some programs end every data line with a separator.
    longest = max(lengths) if len(rows) > 2 and len(lengths) == 1 else len(header.cells)
    for line, cells in rows:
        if len(cells) > width and (len(cells) > longest or any(cells[width:])):
            raise ConfigError(
                f"line {line} has {len(cells)} cells, but the header in line {header.line} has {width}; "
                "remove the extra separator, or put a cell that contains one in double quotes"
            )


def parse_integer(cell: str) -> int | None:
    """Return the integer in ``cell``, or None if there is none.

    ``3.0`` is accepted, but ``1.000`` is not, because it may mean one thousand.
    """
    if cell.isdecimal() and len(cell) < 100:
        return int(cell)
    text = cell.replace(",", ".")
    if AMBIGUOUS_NUMBER.fullmatch(cell) or not _INTEGER.fullmatch(text):
        return None
    return int(float(text)) if float(text).is_integer() else None
