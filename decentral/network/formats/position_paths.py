"""The mobility model ``trace``, which builds the paths of nodes from a position file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path as FilePath
from typing import Annotated, Literal, TypeAlias
from unicodedata import normalize

import numpy as np
from annotated_types import Ge, Le

from decentral.errors import ConfigError, format_problem, format_toml_value, prefix_config_errors
from decentral.files.node_ids import sort_ids
from decentral.files.text import FileName
from decentral.network.contacts import Floats, Meters, Path, RatesByDistance, check_point_count
from decentral.network.formats.position_files import Coordinates, Positions, read_positions
from decentral.network.formats.projection import project_to_plane
from decentral.seeding import Seeds

FORMATS: Mapping[str, tuple[str, str]] = {
    "CSV": (
        "a table with the columns time (s), node, and either x and y (m) or longitude and latitude",
        'frame[["time", "node", "x", "y"]].to_csv("positions.csv", index=False)',
    ),
    "SUMO": ("floating car data from the SUMO traffic simulator", "sumo --fcd-output positions.xml"),
    "ns-2": (
        "a movement file with set and setdest commands",
        "traceExporter.py -i positions.xml --persons --ns2mobility-output",
    ),
}
"""The formats of position files, each with a description and a command that writes such a file."""
Outside: TypeAlias = Literal["still", "away"]
_DEFAULT_OUTSIDE: Mapping[str, Outside] = {"sumo": "away", "ns-2": "still"}


@dataclass(frozen=True, kw_only=True)
class Trace:
    """Node positions from a table, SUMO floating car data or an ns-2 movement file.

    A node moves from one position to the next in a straight line at constant speed.

    Args:
        range_m: The radio range in meters. Two nodes have a link while they are at most ``range_m`` apart.
        path: The path of the file with the node positions (docs/reference/traces.md). The IDs in the file are
            sorted, and the first ID becomes node 0.
        from_s: The time in the position file (``path``) that corresponds to the start of the job, in seconds.
        outside: What a node does at times that the position file (``path``) does not cover for that node.
            With ``still``, the node stays at its first or last position. With ``away``, the node is offline.
            The default is ``away`` for SUMO files and ``still`` for ns-2 files.
        coordinates: The unit of x and y in the position file (``path``). ``metres`` means that both are in
            meters. ``lon_lat`` means longitude and latitude in degrees, and ``lat_lon`` is the reverse order.
            You need this setting only if the values look like degrees and the file does not state a unit.
        rates_mbps: How the bandwidth between two nodes depends on their distance, as a list of pairs
            [distance in meters, Mbit/s]. For example, ``[[50, 20], [100, 5]]`` allows 20 Mbit/s up to 50 m,
            and 5 Mbit/s from 50 m to 100 m. The last distance must equal ``range_m``.
    """

    range_m: Meters
    path: FileName
    from_s: Annotated[float, Ge(0), Le(1e10)] = 0.0
    outside: Outside | None = None
    coordinates: Coordinates | None = None
    rates_mbps: RatesByDistance | None = None

    def paths(self, n: int, seeds: Seeds, until_s: float) -> list[Path]:
        """Return the paths of ``n`` nodes in the first ``until_s`` seconds.

        Raises:
            DataError: the file cannot be read.
            ConfigError: the file does not have the positions of ``n`` nodes, or it is ambiguous.
        """
        positions = self._positions
        nodes = sort_ids(positions.tracks)
        with prefix_config_errors("mobility.path", self.path):
            if len(nodes) != n:
                raise ConfigError(_describe_wrong_count(nodes, n))
        outside = self.outside or _DEFAULT_OUTSIDE.get(positions.source)
        first_s = min(track[0, 0] for track in positions.tracks.values())
        last_s = max(track[-1, 0] for track in positions.tracks.values())
        if first_s >= self.from_s + until_s or (last_s <= self.from_s and outside == "away"):
            cause = f"the file covers {first_s:.15g} s to {last_s:.15g} s, which is outside of the run"
            advice = f"if the file's times are in seconds, use from_s = {first_s:.15g}"
            if first_s > 1e10:
                advice = "name the unit of the times in the header, as in time_ms"
            raise ConfigError(format_problem("mobility.from_s", self.from_s, cause, advice))
        paths = [self._build_path(node, outside, until_s) for node in nodes]
        with prefix_config_errors("mobility.path", self.path):
            check_point_count(n, sum(len(path.points) for path in paths))
        return paths

    @cached_property
    def _positions(self) -> Positions:
        """The positions in the file, converted to meters."""
        with prefix_config_errors("mobility.path", self.path):
            positions = read_positions(FilePath(self.path))
            coordinates = self._choose_coordinates(positions)
            if coordinates == "metres":
                return positions
            time_s, x, y = np.vstack(list(positions.tracks.values())).T
            longitude, latitude = (x, y) if coordinates == "lon_lat" else (y, x)
            if problem := _describe_out_of_bounds(longitude, latitude):
                raise ConfigError(f"{problem}; correct the file, or {_COORDINATES_ADVICE}")
            points = np.column_stack([time_s, *project_to_plane(longitude, latitude)])
        ends = np.cumsum([len(track) for track in positions.tracks.values()])
        return replace(
            positions, tracks=dict(zip(positions.tracks, np.split(points, ends[:-1]), strict=True))
        )

    def _choose_coordinates(self, positions: Positions) -> Coordinates:
        """Decide whether x and y in the position file are meters or degrees of longitude and latitude.

        The decision uses the user's ``coordinates`` setting, the unit that the file states, and whether the
        values are plausible in that unit.
        """
        if self.coordinates == "metres":
            return "metres"
        if self.coordinates is not None:
            if positions.source == "ns-2":
                raise ConfigError(
                    "the file has ns-2 movements, which are always in meters; remove mobility.coordinates"
                )
            return "lon_lat" if positions.coordinates == "lon_lat" else self.coordinates
        # For a road network without a projection, SUMO writes meters even with --fcd-output.geo.
        if positions.coordinates == "lon_lat" and (_median_speed(positions) or 0) > _FAST_DEGREES_PER_S:
            raise ConfigError(
                "the file states that its positions are degrees, but nodes would then move faster than 10 "
                f"km/s; {_COORDINATES_ADVICE}"
            )
        if positions.coordinates is None and _looks_like_degrees(positions, self.range_m):
            raise ConfigError(
                "the positions look like degrees, because as meters they would keep all nodes within "
                f"{self.range_m:g} m of each other; {_COORDINATES_ADVICE}"
            )
        return positions.coordinates or "metres"

    def _build_path(self, node: str, outside: Outside | None, until_s: float) -> Path:
        """Return the path of ``node`` during the job, from its positions in the file.

        Times are shifted so that the job starts at 0. ``outside`` says what the node does before its first
        and after its last recorded position: it stands still (``"still"``) or is offline (``"away"``).
        """
        points = self._positions.tracks[node] - [self.from_s, 0.0, 0.0]
        first_s, last_s = float(points[0, 0]), float(points[-1, 0])
        if outside is None and (first_s > 0 or last_s < until_s):
            side, at_s = ("before", first_s) if first_s > 0 else ("after", last_s)
            cause = (
                f"the file does not say where node {format_toml_value(node)} is {side} "
                f"{at_s + self.from_s:.15g} s"
            )
            advice = (
                'set "still" to keep the node at its nearest recorded position, or "away" to take it offline'
            )
            raise ConfigError(format_problem("mobility.outside", None, cause, advice))
        gaps = (self._positions.gaps or {}).get(node, ())
        away = [(from_s - self.from_s, to_s - self.from_s) for from_s, to_s in gaps]
        if outside == "away":
            away = [(0.0, first_s), *away, (last_s, until_s)]
        away = [(max(from_s, 0.0), min(to_s, until_s)) for from_s, to_s in away]
        begin = max(int(np.searchsorted(points[:, 0], 0.0, side="right")) - 1, 0)
        end = np.searchsorted(points[:, 0], until_s) + 1
        return Path(points[begin:end], [(from_s, to_s) for from_s, to_s in away if from_s < to_s])


_COORDINATES_ADVICE = (
    'set mobility.coordinates to "lon_lat" (longitude first, as in SUMO), "lat_lon" or "metres"'
)
_FAST_DEGREES_PER_S = 0.15
"""About 17 km/s of latitude, which is faster than a satellite."""
_SLOW_METERS_PER_S = 0.01
"""No realistic node moves this slowly. In contrast, 0.01 degrees per second is about 1 km/s."""


def _describe_wrong_count(nodes: Sequence[str], n: int) -> str:
    """Return the error message for a position file that does not have exactly ``n`` nodes.

    If two node IDs look like different spellings of the same ID, the message points them out.
    """
    count = f"the file has {len(nodes)} nodes instead of {n}"
    spellings: dict[str, str] = {}
    for node in nodes if len(nodes) > n else ():
        first = spellings.setdefault(normalize("NFKC", node).casefold().rstrip(".,;"), node)
        if first != node:
            similar = f"including {format_toml_value(first)} and {format_toml_value(node)}"
            return f"{count}, {similar}; spell each node's ID in one way, or use nodes = {len(nodes)}"
    examples = ", ".join(map(format_toml_value, nodes[:5])) + ", ..." * (len(nodes) > 5)
    return f"{count} ({examples}); use nodes = {len(nodes)}"


def _describe_out_of_bounds(longitude: Floats, latitude: Floats) -> str | None:
    """Describe the first value that cannot be a longitude or a latitude, if there is one."""
    for name, values, low, high in (("latitude", latitude, -90, 90), ("longitude", longitude, -180, 360)):
        if (wrong := values[(values < low) | (values > high)]).size:
            return f"the file has the {name} {wrong[0]:g}, which is not between {low} and {high}"
    return None


def _median_speed(positions: Positions) -> float | None:
    """Return the median speed of the nodes that move, in the file's unit per second."""
    segments = np.vstack([np.diff(track, axis=0) for track in positions.tracks.values()])
    speeds = np.sqrt(segments[:, 1] * segments[:, 1] + segments[:, 2] * segments[:, 2]) / segments[:, 0]
    return float(np.median(speeds[speeds > 0])) if speeds.any() else None


def _looks_like_degrees(positions: Positions, range_m: float) -> bool:
    """Return whether the coordinates in ``positions`` are probably longitude and latitude, not meters."""
    points = np.vstack(list(positions.tracks.values()))[:, 1:]
    if len(points) > 4 and 0 < (~points.any(axis=1)).mean() < 0.2:
        points = points[points.any(axis=1)]  # a GPS receiver without a signal reports 0, 0
    x, y = points.T
    if (_describe_out_of_bounds(x, y) and _describe_out_of_bounds(y, x)) or (points == np.rint(points)).all():
        return False
    # Taking the values modulo 360 removes the jump at the antimeridian.
    width, height = np.minimum(np.ptp(points, axis=0), np.ptp(points % 360, axis=0))
    extent = np.sqrt(width * width + height * height)
    if not 0 < extent <= range_m:
        return False
    speed = _median_speed(positions)
    finer_than_cm = bool((abs(points - points.round(2)) > 1e-9).any())
    return bool(extent < 1) or (finer_than_cm if speed is None else speed < _SLOW_METERS_PER_S)


EXAMPLE = {"range_m": 100.0}
