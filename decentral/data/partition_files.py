"""Read a partition file, which says which training samples each node gets.

The file either lists the samples of each node, or names the node of each sample.
"""

from __future__ import annotations

import json
import re
import zipfile
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from io import BytesIO
from typing import Any

import numpy as np

from decentral import AnyArray, IntArray
from decentral.data.partition_labels import check_label_columns
from decentral.errors import DataError, format_toml_value
from decentral.files.decompression import decode_input, read_input
from decentral.files.node_ids import describe_misspelling, sort_ids
from decentral.files.table_cells import Cells, Row, is_number, split_cells
from decentral.files.table_reader import Column, Table, find_table, parse_integer
from decentral.files.text import MAX_FILE_MIB, describe_syntax_error

_FORMAT_ADVICE = "write a list of sample numbers per node with json.dump or numpy.savez"
_NODE_NAMES = ("node", "client", "worker", "owner", "party", "partition", "user")
_SAMPLE_NAMES = ("sample", "row", "index", "idx", "example")
_COLUMNS = {
    key: Column(
        [name + suffix for name in names for suffix in ("", "_id", "id", "_index", "_idx", "_number")]
    )
    for key, names in (("node", _NODE_NAMES), ("sample", _SAMPLE_NAMES))
}
_MAX_TITLE_LINES = 50


def read_partition(path: str, count: int, n: int, classes: IntArray | None = None) -> list[AnyArray]:
    """Read a partition file and return the sample indices of every node.

    The experiment has ``n`` nodes and ``count`` training samples. The caller checks the number of lists and
    the range of the indices. If you pass the ``classes`` of the samples, a table's labels must fit them.

    Raises:
        ConfigError: the file is not a partition. For a table, the message names the line and the column.
    """
    content = read_input(path)
    is_zip = content.startswith(b"PK") and b".xml" not in content[:1000] and b".csv" not in content[:1000]
    try:
        if is_zip or content.startswith(b"\x93NUMPY"):
            return _from_numpy(content, count, n)
        if content.startswith(b"\x80"):
            raise ValueError("it is a pickle, which could run code")
        text = decode_input(content)
        if re.match(r"(\s*(#|//|```).*\n)*\s*([\[{]|(default|Ordered)[dD]ict\()", text):
            text = re.sub(r"^[ \t]*(#|//|```).*", "", text, flags=re.MULTILINE)
            return _from_json(json.loads(text, object_pairs_hook=_reject_duplicate_keys), count, n)
    except (ValueError, TypeError, EOFError, RecursionError, MemoryError, zipfile.BadZipFile) as error:
        cause = str(error).partition("\n")[0] or type(error).__name__
        if isinstance(error, json.JSONDecodeError):
            cause = describe_syntax_error(error.doc, error)
        elif cause.startswith("EOF: reading array"):  # NumPy's wording, here and below
            cause = "it is incomplete"
        elif cause.startswith("setting an array element with a sequence"):
            cause = "the samples of a node must be a flat list of numbers"
        raise DataError(f"the file is not a partition ({cause}); {_FORMAT_ADVICE}") from error
    if (lines := text.count("\n")) > 2 * max(count, n) + 10_000:
        raise DataError(
            f"the file has {lines:,} lines, but the dataset has {count:,} samples; {_FORMAT_ADVICE}"
        )
    return _from_table(split_cells(text), count, n, classes)


def _from_numpy(content: bytes, count: int, n: int) -> list[AnyArray]:
    loaded = np.load(BytesIO(content), allow_pickle=False)
    if not isinstance(loaded, np.ndarray):
        size = sum(entry.file_size for entry in loaded.zip.infolist())
        if size > MAX_FILE_MIB << 20:
            problem = f"the file unpacks to {size >> 20:,} MiB, but the limit is {MAX_FILE_MIB} MiB"
            raise DataError(f"{problem}; {_FORMAT_ADVICE}")
        if len(loaded) > 1:
            _check_keys(loaded, count)
    arrays = [loaded] if isinstance(loaded, np.ndarray) else _sort_by_node(loaded, n)
    if len(arrays) > 1:
        return list(map(_coerce_integers, arrays))
    array = _coerce_integers(arrays[0].squeeze())
    return (
        list(array) if array.ndim > 1 else _group_by_node(np.atleast_1d(array).astype(str).tolist(), count, n)
    )


def _from_json(document: Any, count: int, n: int) -> list[AnyArray]:
    if isinstance(document, dict):
        if {"users", "user_data"} <= document.keys():
            raise DataError(
                'the file has the layout of LEAF ("users" and "user_data"), which holds the samples '
                f"themselves and not their numbers; load them in a custom task, or {_FORMAT_ADVICE}"
            )
        _check_keys(document, count)
        return _sort_by_node(document, n)
    if all(isinstance(node, int | float | str) for node in document):
        return _group_by_node(_coerce_integers(document).astype(str).tolist(), count, n)
    return list(map(_coerce_integers, document))


def _check_keys(document: Mapping[str, Any], count: int) -> None:
    """Raise ``DataError`` if a key of a JSON or npz file is not a node with a list of sample numbers."""
    for key, values in document.items():
        array = _coerce_integers(values)
        if not array.size:
            problem = "has no samples"
        elif array.ndim != 1 or array.dtype.kind not in "iu":
            problem = "does not hold a flat list of sample numbers"
        elif key in _COLUMNS["node"].names and len(np.unique(array)) < len(array) == count:
            problem = "seems to be the column of a table"
        else:
            continue
        raise DataError(f"each key must be a node, but {format_toml_value(key)} {problem}; {_FORMAT_ADVICE}")


def _reject_duplicate_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    if repeated := [key for key, times in Counter(key for key, _ in pairs).items() if times > 1]:
        raise ValueError(f"the key {format_toml_value(repeated[0])} appears twice")
    return dict(pairs)


def _coerce_integers(values: Any) -> AnyArray:
    """Return ``values`` as an array, converting integers written as ``3.0`` or ``"3"`` to int64."""
    array: AnyArray = np.asarray(values)
    if array.dtype.kind == "U" and np.char.isdecimal(array).all():
        array = array.astype(np.float64)
    if array.dtype.kind == "f" and (np.abs(array) < 2**53).all() and (array == np.rint(array)).all():
        return array.astype(np.int64)
    return array


def _sort_by_node(samples: Mapping[str, Any], n: int) -> list[AnyArray]:
    """Return the lists of sample indices sorted by node ID. A missing node gets an empty list."""
    names = sort_ids(samples)
    if all(name.isdecimal() and int(name) < n for name in names):
        names = list(map(str, range(n)))
    return [_coerce_integers(samples.get(name, [])) for name in names]


def _group_by_node(nodes: Sequence[str], count: int, n: int) -> list[AnyArray]:
    """Return the sample indices of each node, where ``nodes[i]`` is the node that holds sample i."""
    if len(nodes) != count:
        raise DataError(
            f"the file assigns {len(nodes):,} samples to nodes, but {_describe_expected_count(count)}"
        )
    samples = defaultdict(list)
    for sample, node in enumerate(nodes):
        samples[node].append(sample)
    for node, numbers in samples.items():
        if is_number(node) and not node.isdecimal():
            advice = "to leave samples unused, list the samples of every node"
            raise DataError(
                f"the file gives sample {numbers[0]} to node {node}, which is not a node id; {advice}"
            )
    if len(samples) > n and (hint := describe_misspelling(Counter(nodes))):
        raise DataError(f"the file has {len(samples)} nodes, but the experiment has {n}{hint}; correct it")
    return _sort_by_node(samples, n)


def _describe_expected_count(count: int) -> str:
    return f"the dataset has {count:,} training samples; write one line or entry for each"


def _from_table(cells: Cells, count: int, n: int, classes: IntArray | None) -> list[AnyArray]:
    """Read a partition from a table that has either one line per sample or one line per node."""
    if not cells.rows:
        raise DataError(f"the file is empty; {_FORMAT_ADVICE}")
    line_per_node = count != n and 0 <= len(cells.rows) - n <= 1
    table = None if line_per_node else find_table(cells, _COLUMNS, required=("node",))
    if table is not None and (len(table) != n or count == n):
        return _read_line_per_sample(table, count, n, classes)
    for lines in (count, n):
        extra = len(cells.rows) - lines
        if not 0 <= extra <= _MAX_TITLE_LINES or not _are_titles(cells.rows[:extra], cells.rows[extra:]):
            continue
        if lines == count:
            return _read_single_column(Table(cells.rows[extra:], {}, (), cells), count, n)
        if extra:
            advice = "write only sample numbers in each line, and put # in front of a title"
            raise DataError(f"the file has a line per node, but line {cells.rows[0].line} has text; {advice}")
        return [np.array([*_parse_samples(row)]) for row in cells.rows]
    raise DataError(
        f"the file has {len(cells.rows):,} line{'s' * (len(cells.rows) != 1)}, but it needs one line per "
        f"node ({n}) or per training sample ({count:,}); list the samples of each node on one line, or "
        'write a table with the columns "sample" and "node"'
    )


def _are_titles(above: Sequence[Row], body: Sequence[Row]) -> bool:
    """Return whether the first lines of a partition file (``above``) are titles or column headers.

    They count as data instead if they look like the remaining lines (``body``).
    """
    below = {cell for row in body for cell in row.cells} if above else set()
    for row in above:
        words = [cell for cell in row.cells if cell and not is_number(cell)]
        if not below.isdisjoint(words) or (is_number(row.cells[0]) and len(words) < row.width - 1):
            return False
        if not words and row.cells[0]:  # pandas leaves the first cell of its header empty
            return False
    return True


def _read_single_column(table: Table, count: int, n: int) -> list[AnyArray]:
    """Read a table without a column "node", whose lines must then hold nothing but the node of a sample."""
    for row in table.rows:
        if row.width > 1:
            advice = 'add a header that names the columns "sample" and "node", or write one node per line'
            raise DataError(f"line {row.line} has {row.width} cells, but no header names them; {advice}")
    return _read_line_per_sample(table.with_columns(node=0), count, n)


def _check_other_columns(table: Table, samples: Sequence[int]) -> None:
    """Raise ``DataError`` if an ignored column numbers the lines in another order than ``samples`` does."""
    for position, name in enumerate(table.header):
        numbers = [*map(parse_integer, table.with_columns(other=position).cells("other"))]
        first = 0 if 0 in numbers else 1
        in_order = [*range(first, first + len(table))]
        is_numbering = position != table.position("node") and set(numbers) == set(in_order)
        if is_numbering and numbers not in (in_order, [sample + first for sample in samples]):
            problem = f"column {position + 1} ({format_toml_value(name)}) may number the samples differently"
            raise DataError(f'{problem}; name the right column "sample", or remove this one')


def _read_line_per_sample(
    table: Table, count: int, n: int, classes: IntArray | None = None
) -> list[AnyArray]:
    """Read a table in which each line gives the node of one sample."""
    nodes = table.texts("node")
    if len(table) != count:
        raise DataError(f"the file has {len(table):,} data lines, but {_describe_expected_count(count)}")
    samples = table.integers("sample") if "sample" in table else range(count)
    first = 0 if 0 in samples else 1
    index_of: dict[int, int] = {}
    for index, sample in enumerate(samples):
        if not first <= sample < count + first:
            problem = f"{sample} is not a sample number from {first} to {count + first - 1}"
            raise table.error(index, "sample", f"{problem}; correct the cell")
        if index_of.setdefault(sample, index) != index:
            problem = f"sample {sample} is also in line {table.rows[index_of[sample]].line}"
            raise table.error(index, "sample", f"{problem}; list every sample once")
    if "sample" not in table or not table.name("sample").casefold().startswith(("sample", "example")):
        _check_other_columns(table, [sample - first for sample in samples])
    if classes is not None:
        check_label_columns(table, classes[np.array(samples) - first].tolist())
    return _group_by_node([nodes[index_of[sample]] for sample in sorted(samples)], count, n)


def _parse_samples(row: Row) -> Iterator[int]:
    """Yield the sample indices in the line of one node."""
    for column, cell in enumerate(row.cells, 1):
        if (sample := parse_integer(cell)) is not None:
            yield sample
        elif cell:
            problem = f"{format_toml_value(cell)} is not a sample number; write one number in each cell"
            raise DataError(f"line {row.line}, column {column}: {problem}")
