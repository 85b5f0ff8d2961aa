"""Paths of nodes from files: tables of positions, what SUMO writes, and movements of ns-2."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import dropwhile
from math import isfinite, sqrt
from pathlib import Path as FilePath
from typing import Literal, NamedTuple, TypeAlias

import numpy as np

from decentral.errors import ConfigError, said_of, sentence, shown
from decentral.files import FileName, Row, table_of
from decentral.seeding import Seeds
from decentral.simulation.contacts import Metres, Path, RatesByDistance, check_points
from decentral.simulation.timeline import Seconds
from decentral.topology.files import in_order, text_in

FORMATS: Mapping[str, tuple[str, str]] = {
    "CSV": (
        "lines of time (s), node, x and y (m), perhaps with their names above",
        'frame[["time", "node", "x", "y"]].to_csv("positions.csv", index=False)',
    ),
    "SUMO": ("floating car data", "sumo --fcd-output positions.xml"),
    "ns-2": ("movements: set and setdest", "traceExporter.py --fcd-input positions.xml --ns2mobility-output"),
}
"""What a file of positions can hold, and what writes it."""
Outside: TypeAlias = Literal["still", "away"]


class Place(NamedTuple):
    """Where a node is at an instant, in seconds and m."""

    time_s: float
    x_m: float
    y_m: float


Places: TypeAlias = Mapping[str, Sequence[Place]]
"""Places by id of the node."""


@dataclass(frozen=True, kw_only=True)
class Trace:
    """Positions from a file: a table of time, node, x and y, or what SUMO or ns-2 have (docs/conditions.md).

    From one position to the next a node moves straight and evenly.

    Args:
        range_m: nodes that are at most so far from each other have a link.
        path: the file. Nodes are numbered in the order of their ids.
        from_s: the instant in the file at which the run begins.
        outside: before its first and after its last position a node stands ``still`` there, or is ``away``.
        rates_mbps: the most that a link carries, each up to which distance; the last one up to ``range_m``.
    """

    range_m: Metres
    path: FileName
    from_s: Seconds = 0.0
    outside: Outside | None = None
    rates_mbps: RatesByDistance | None = None

    def paths(self, n: int, seeds: Seeds, until_s: float) -> list[Path]:
        """Those of ``n`` nodes in the first ``until_s`` seconds.

        Raises:
            DataError: the file cannot be read.
            ConfigError: it has no positions, or not those of ``n`` nodes, or leaves open where one is.
        """
        places, known = self._held
        with said_of("mobility.path", self.path):
            if not places:
                raise ConfigError("has no positions; write it again, or give another file")
            if len(places) != n:
                raise ConfigError(f"has {len(places)} nodes instead of {n}; use nodes = {len(places)}")
            check_points(n, sum(map(len, places.values())))
        outside = self.outside or known
        return [self._path(name, places[name], outside, until_s) for name in in_order(places)]

    @cached_property
    def _held(self) -> tuple[Places, Outside | None]:
        with said_of("mobility.path", self.path):
            return _read(text_in(FilePath(self.path)))

    def _path(self, name: str, places: Sequence[Place], outside: Outside | None, until_s: float) -> Path:
        points = np.array(sorted(set(places)), dtype=np.float64) - [self.from_s, 0.0, 0.0]
        first_s, last_s = float(points[0, 0]), float(points[-1, 0])
        if (twice := np.flatnonzero(np.diff(points[:, 0]) == 0)).size:
            at_s = points[twice[0], 0] + self.from_s
            told = f"has node {shown(name)} at two places at {at_s:g} s"
            raise ConfigError(sentence("mobility.path", self.path, told, "correct the file"))
        if first_s <= 0 and last_s >= until_s:
            return Path(points)
        if outside is None:
            where = (
                f"before {first_s + self.from_s:g} s" if first_s > 0 else f"after {last_s + self.from_s:g} s"
            )
            told = f"the file does not say where node {shown(name)} is {where}"
            step = 'write "still" if it stands there, or "away" if it is not there'
            raise ConfigError(sentence("mobility.outside", None, told, step))
        if outside == "still":
            return Path(points)
        spans = (0.0, min(first_s, until_s)), (max(last_s, 0.0), until_s)
        return Path(points, [(from_s, to_s) for from_s, to_s in spans if from_s < to_s])


def _read(text: str) -> tuple[Places, Outside | None]:
    """What a file says, and where its program has nodes of which it says nothing."""
    if text.lstrip().startswith("<"):
        return _grouped(_of_sumo(text)), "away"
    if re.search(r"\bset\s+X_\s", text):
        return _of_ns2(text), "still"
    try:
        return _grouped(_of_table(table_of(text))), None
    except ValueError as error:
        raise ConfigError(f"{error}; correct that line") from error


def _grouped(found: Iterable[tuple[str, Place]]) -> Places:
    places = defaultdict(list)
    for name, place in found:
        places[name].append(place)
    return places


_COLUMNS = {
    "time": {"time", "t", "timestamp", "timestep_time"},
    "node": {"node", "id", "node_id", "vehicle", "vehicle_id"},
    "x": {"x", "vehicle_x"},
    "y": {"y", "vehicle_y"},
}
"""What they are called; the last ones by SUMO's xml2csv."""
_UNIT = re.compile(r"[\s_]*[(\[](s|m)[)\]]$|_(s|m)$")


def _of_table(rows: Sequence[Row]) -> Iterator[tuple[str, Place]]:
    """Of lines with time, node, x and y, in this order or as a line above them names them.

    Names that are not known are refused, as the columns may be others, or in other units.
    """
    step = "write lines of time (s), node, x and y (m), with or without these names above them"
    rows = list(dropwhile(lambda row: sum(map(bool, row.cells)) == 1, rows))  # a title
    if not rows:
        raise ConfigError(f"has no positions; {step}")
    names = [_UNIT.sub("", cell.casefold()) for cell in rows[0].cells]
    at = [next((k for k, name in enumerate(names) if name in known), -1) for known in _COLUMNS.values()]
    if -1 not in at:
        units = len(rows) > 1 and {cell.strip("()[]") for cell in rows[1].cells} <= {"", "-", "s", "m"}
        rows = rows[1 + units :]
    elif len(names) == len(_COLUMNS) and _numeric(rows[0].cells[0]):
        at = [*range(len(_COLUMNS))]
    else:
        told = f"has {len(names)} cells, and not the names of columns"
        if not _numeric(rows[0].cells[0]):
            told = f"names columns {', '.join(map(shown, rows[0].cells))}"
        raise ConfigError(f"line {rows[0].line} {told}; {step}")
    for line, cells in rows:
        time, node, x, y = (cells[k] if k < len(cells) else "" for k in at)
        if node or x or y:  # SUMO has lines for instants without vehicles
            if not node:
                raise ConfigError(f"line {line} has no node; {step}")
            yield node, Place(*(_number(cell, f"line {line}") for cell in (time, x, y)))


def _numeric(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _number(text: str | None, where: str) -> float:
    try:
        if isfinite(number := float(text or "")):
            return number
    except ValueError:
        pass
    raise ConfigError(f"{where}: {shown(text or '')} is no number; write seconds and metres")


def _of_sumo(text: str) -> Iterator[tuple[str, Place]]:
    """Positions in floating car data (``sumo --fcd-output``)."""
    from xml.etree import ElementTree

    try:
        if "<!ENTITY" in text:  # can be written so that it grows without limit
            raise ValueError("it defines entities")
        root = ElementTree.fromstring(re.sub(r"^\s*<\?xml.*?\?>", "", text, flags=re.DOTALL))
        if root.tag != "fcd-export":
            raise ValueError(f"it begins with <{root.tag}>")
    except (ElementTree.ParseError, ValueError) as error:
        raise ConfigError(f"is no floating car data of SUMO ({error}); write it with --fcd-output") from error
    for step in root.iterfind("timestep"):
        time = step.get("time")
        for each in step:
            where = f"{each.tag} {shown(each.get('id'))} at {time} s"
            time_s, x_m, y_m = (_number(value, where) for value in (time, each.get("x"), each.get("y")))
            yield str(each.get("id")), Place(time_s, x_m, y_m)


_NUMBER = r"([-+.\deE]+)"
_SET = re.compile(rf"\$node_\((\w+)\)\s+set\s+([XYZ])_\s+{_NUMBER}")
_GO = re.compile(
    rf"\$\w+\s+at\s+{_NUMBER}\s+\"\$node_\((\w+)\)\s+setdest\s+{_NUMBER}\s+{_NUMBER}\s+{_NUMBER}\""
)


def _of_ns2(text: str) -> Places:
    """Positions in movements of ns-2: first places, and when a node sets out for where, at which speed."""
    starts: dict[str, dict[str, float]] = defaultdict(dict)
    trips = defaultdict(list)
    for number, line in enumerate(text.split("\n"), 1):
        where, said = f"line {number}", line.partition("#")[0].strip().rstrip(";")
        if match := _SET.fullmatch(said):
            starts[match[1]][match[2]] = _number(match[3], where)
        elif match := _GO.fullmatch(said):
            trips[match[2]].append([_number(each, where) for each in match.group(1, 3, 4, 5)])
        elif "$node_" in said:
            raise ConfigError(f"{where}: {shown(said)} is no movement that is known; use set and setdest")
    found = {}
    for name in starts.keys() | trips.keys():
        if not {"X", "Y"} <= starts[name].keys():
            raise ConfigError(f"has no first place of node {name}; set its X_ and Y_")
        found[name] = _driven(Place(0.0, starts[name]["X"], starts[name]["Y"]), sorted(trips[name]))
    return found


def _driven(here: Place, trips: Sequence[Sequence[float]]) -> Sequence[Place]:
    """Where a node passes that sets out at these instants; who has not arrived by then turns."""
    places = [here]
    for k, (at_s, x_m, y_m, speed_mps) in enumerate(trips):
        ends_s = trips[k + 1][0] if k + 1 < len(trips) else float("inf")
        here = places[-1]._replace(time_s=at_s)
        if at_s > places[-1].time_s:
            places.append(here)
        dx, dy = x_m - here.x_m, y_m - here.y_m
        away_m = sqrt(dx * dx + dy * dy)
        if away_m == 0 or speed_mps <= 0 or ends_s == at_s:
            continue
        arrives_s = at_s + away_m / speed_mps
        share = min(1.0, (ends_s - at_s) / (arrives_s - at_s))
        places.append(Place(min(arrives_s, ends_s), here.x_m + share * dx, here.y_m + share * dy))
    return places


EXAMPLE = {"range_m": 100.0}
