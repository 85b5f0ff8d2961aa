"""Compare the labels in a partition table with the classes of the dataset.

A table that was made for another order of the samples would turn a non-IID partition into an IID one.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence

from decentral.errors import DataError, format_toml_value
from decentral.files.table_reader import MISSING_CELLS, Table, parse_integer

_LABEL_NAME = re.compile(r"(class|label)(e?s|[\W_]*(id|name))?|targets?|y", re.IGNORECASE)


def check_label_columns(table: Table, classes: Sequence[int]) -> None:
    """Raise ``DataError`` unless each column of labels only renames, merges or splits the classes.

    ``classes`` holds the dataset's class for each line of ``table``. Missing labels are skipped, and so
    are the negative classes of ignored samples.
    """
    for position, name in enumerate(table.header):
        if not _LABEL_NAME.fullmatch(name):
            continue
        cells = table.with_columns(label=position).cells("label")
        given = (index for index, cell in enumerate(cells) if cell.casefold() not in MISSING_CELLS)
        indices = [index for index in given if classes[index] >= 0]
        labels = {cell: cell if (number := parse_integer(cell)) is None else number for cell in set(cells)}
        if wrong := _find_contradictions([(labels[cells[index]], classes[index]) for index in indices]):
            first = indices[wrong[0]]
            raise DataError(
                f"the column {format_toml_value(name)} contradicts the dataset in {len(wrong):,} of "
                f"{len(table):,} lines, first in line {table.rows[first].line}, which has "
                f"{format_toml_value(labels[cells[first]])} for a sample of class {classes[first]}; number "
                "the samples in the order of the dataset, or remove the column to skip this check"
            )


def _find_contradictions(pairs: Sequence[tuple[object, object]]) -> list[int]:
    """Return the positions of the (label, class) pairs that contradict the dataset."""
    distinct = set(pairs)
    classes_per_label = Counter(label for label, _ in distinct)
    labels_per_class = Counter(actual for _, actual in distinct)
    if all(classes_per_label[label] == 1 or labels_per_class[actual] == 1 for label, actual in distinct):
        return []
    unusual = min(_find_unusual(pairs), _find_unusual([pair[::-1] for pair in pairs]), key=len)
    unequal = [position for position, (label, actual) in enumerate(pairs) if label != actual]
    # The labels are taken for the dataset's own numbers, unless a renaming explains them much better.
    is_renamed = not classes_per_label.keys() <= labels_per_class.keys() or 2 * len(unusual) < len(unequal)
    return unusual if is_renamed else unequal


def _find_unusual(pairs: Sequence[tuple[object, object]]) -> list[int]:
    """Return the positions of the pairs whose second value is not the most common one for their first."""
    usual = dict(pair for pair, _ in reversed(Counter(pairs).most_common()))
    return [position for position, (first, second) in enumerate(pairs) if second != usual[first]]
