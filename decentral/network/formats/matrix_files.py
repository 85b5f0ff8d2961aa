"""Read a matrix of latencies or bandwidths, and check its stated unit and the names of its nodes."""

from __future__ import annotations

import re
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError
from decentral.files.decompression import read_input_text
from decentral.files.node_ids import sort_ids
from decentral.network.model import MAX_DELAY_MS, MAX_MBPS, MIN_MBPS
from decentral.topology.graph_files import Matrix, is_default_numbering, read_matrix

_BEFORE_UNIT = r"""(?:^|\bin |[(\[_,;:#=/"\t] ?)"""
_STATEMENTS = {
    "latency_ms": (
        r"(?i:^(?!.*one.?way).*?(?<![a-z])(rtts?|pings?|round.?trip|two.?way)(?![a-z]))"
        r"|(?i:(micro|nano|u)sec|[\xb5\u03bc]s\b)"
        rf"|{_BEFORE_UNIT}(n?s|us|(?i:secs?|seconds|km|[kmg]?bps|[kmg]bits?))(?![\w-])"
    ),
    "pair_mbps": (
        r"(?i:(?<![a-z])(([kgt]i?|mi)(bps|bits?|b/s)|(kilo|giga|tera)bits?|bps|bytes?ps)(?![a-z]))"
        r"|(?i:(?<![a-z])(b|bits?)(/| per )s|bytes?(/| per )s)|B(ps|/s)"
        rf"|{_BEFORE_UNIT}(ms|[kKGT]b|[KM]i?B|(?i:[kmg]?bytes))(?![\w-])"
    ),
}
"""Words that state another quantity or unit than a setting has."""
_TRANSPOSED = (
    r"(?i:rows?\W+((are|is|the)\W+)*(receiv|dest|dst|target)|columns?\W+((are|is|the)\W+)*(send|source|src))"
)
_EXPECTED = {"latency_ms": "one-way latencies in ms", "pair_mbps": "bandwidths in Mbit/s"}
_NOTE_LINES = 50


class Sites(NamedTuple):
    """The ``names`` of the nodes 0, 1, ... in the file ``path``, and whether it has them in another order."""

    path: str
    names: list[str]
    is_reordered: bool = False


def read_network_matrix(path: str, key: str, n: int, sites: list[Sites]) -> NDArray[np.float64]:
    """Read the matrix for the setting ``key``, and add the names of its nodes to ``sites``.

    Raises:
        ConfigError: the file is no full matrix, or says that it holds something else than ``key``.
    """
    read = read_matrix(Path(path), n)
    names, matrix = read.ids, read.values
    lines = [*enumerate(read_input_text(path).split("\n"), 1)]
    for number, line in lines[:_NOTE_LINES] + lines[_NOTE_LINES:][-_NOTE_LINES:]:
        for match in re.finditer(f"{_STATEMENTS[key]}|{_TRANSPOSED}", line):
            if (words := match[0].strip(' ,;:#=/"\t([_')) not in names:
                raise ConfigError(
                    f'line {number} says "{words}", but the matrix must hold {_EXPECTED[key]}, with a row '
                    "for each sender; convert the values if necessary, and correct these words"
                )
    if n > 2 and np.triu(matrix, 1).any() != np.tril(matrix, -1).any():
        raise ConfigError(
            "the matrix has values on only one side of the diagonal; fill in both sides, for example with "
            "matrix + matrix.T"
        )
    _check_cells(read, key)
    sites.append(Sites(path, sort_ids(names), names != sort_ids(names)))
    return matrix


def look_up_range(key: str) -> tuple[str, float, float, float]:
    """Return the quantity of the setting ``key``, its lowest and highest value, and its value without a link.

    The last value is valid too. It belongs on the diagonal of a matrix.
    """
    return (
        ("latency", 0.0, MAX_DELAY_MS, 0.0)
        if key == "latency_ms"
        else ("bandwidth", MIN_MBPS, MAX_MBPS, np.inf)
    )


def _check_cells(matrix: Matrix, key: str) -> None:
    """Raise ``ConfigError`` with the line and both nodes of the first invalid cell outside the diagonal."""
    quantity, low, high, diagonal = look_up_range(key)
    values = matrix.values
    is_valid = ((low <= values) & (values <= high)) | (values == diagonal) | np.eye(len(values), dtype=bool)
    if is_valid.all():
        return
    sender, receiver = min(np.argwhere(~is_valid).tolist(), key=lambda entry: matrix.locate(*entry)[0])
    line, cell = matrix.locate(sender, receiver)
    names = sort_ids(matrix.ids) or [f"node {node}" for node in range(len(values))]
    problem = f"has `{cell}`, which is not a valid {quantity}" if cell else "is empty"
    raise ConfigError(
        f"line {line}: the cell from {names[sender]} to {names[receiver]} {problem}; write a number from "
        f"{low:g} to {high:g}"
    )


def check_same_sites(sites: list[Sites]) -> None:
    """Raise ``ConfigError`` if node i may be another site in each of the files of one network."""
    for pair in combinations(sites, 2):
        are_named = all(each.names and not is_default_numbering(each.names) for each in pair)
        if pair[0].names != pair[1].names and (are_named or any(each.is_reordered for each in pair)):
            described = " but ".join(
                f"{each.path} has {', '.join(each.names[:5]) or 'no names'}" for each in pair
            )
            raise ConfigError(
                f"the network's nodes are sorted by name, and {described}; use the same names in both files"
            )
