"""Write tables as CSV (docs/reference/result-files.md).

Text such as an arm's name is escaped, so that a spreadsheet does not read it as a formula or a number.
"""

from __future__ import annotations

import csv
import io
import re

import pandas as pd

_NEEDS_APOSTROPHE = re.compile(r"['\t\r]|\s*[=+\-@]")
"""Matches the start of a formula or an apostrophe, so that a reader can always strip one apostrophe."""
_PLAIN_TEXT = re.compile(
    r'(?!(na|nan|null|none|inf|infinity|true|false)$)[^\W\d][^,;"\t\r\n]*', re.IGNORECASE
)
"""Text that needs no quotes: it contains no separator and does not look like a value of another type."""


def format_csv(table: pd.DataFrame) -> str:
    """Return ``table`` as CSV, without its index.

    Text that a spreadsheet would evaluate gets a leading apostrophe, and text that looks like a number or a
    missing value is quoted. Numbers are written as pandas writes them.
    """
    written = csv.reader(io.StringIO(table.to_csv(index=False, quoting=csv.QUOTE_ALL), newline=""))
    rows = [tuple(table.columns), *table.itertuples(index=False, name=None)]
    return "".join(
        ",".join(map(_format_cell, row, cells)) + "\n" for row, cells in zip(rows, written, strict=True)
    )


def _format_cell(value: object, cell: str) -> str:
    """Return the CSV field for ``value``, which pandas has formatted as ``cell``."""
    if not isinstance(value, str | list | dict) or not cell or _PLAIN_TEXT.fullmatch(cell):
        return cell
    marked = f"'{cell}" if _NEEDS_APOSTROPHE.match(cell) else cell
    return '"' + marked.replace('"', '""') + '"'
