"""The network type ``file``, which reads bandwidths and latencies from a table, a matrix or a graph."""

from __future__ import annotations

import json
import math
import re
import tomllib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, ClassVar

import numpy as np
from annotated_types import Ge, Le, MinLen
from numpy.typing import NDArray
from pydantic import BaseModel, ConfigDict, ValidationError

from decentral.errors import (
    ConfigError,
    DataError,
    format_problem,
    format_ranges,
    format_toml_value,
    prefix_config_errors,
    suggest_choice,
)
from decentral.files.decompression import read_input_text
from decentral.files.text import FileName, describe_syntax_error
from decentral.network.colocation import assign_nodes_to_hosts, fill_unknown_cores
from decentral.network.formats.matrix_files import Sites, check_same_sites, look_up_range, read_network_matrix
from decentral.network.model import (
    LinkSettings,
    Milliseconds,
    NetworkModel,
    Rate,
)
from decentral.network.routing import NetworkValues, network_from_graph
from decentral.seeding import Seeds
from decentral.topology.graph_files import is_attributed_graph, is_default_numbering, read_graph, read_matrix

_KEYS = ("uplink_mbps", "downlink_mbps", "pair_mbps", "latency_ms")
FORMATS: Mapping[str, tuple[str, str]] = {
    "JSON, TOML": (
        f"any of the keys {', '.join(_KEYS)}; each is a number, a list or a matrix over the nodes or hosts",
        'json.dump({"latency_ms": matrix.tolist()}, file)',
    ),
    "CSV": (
        "a matrix with a row per sender and a column per receiver; the file name gives the quantity, as in "
        "latency.csv",
        'numpy.savetxt("latency.csv", matrix, delimiter=",")',
    ),
    "GraphML, GML, JSON": (
        "a graph whose links have a length (km), a latency (ms) or a capacity (Mbit/s)",
        "networkx.write_graphml(graph, path)",
    ),
}
"""The formats of network files, each with a description and a line of Python that writes such a file."""
_QUANTITY_PATTERNS = {
    "latency_ms": re.compile(r"lat|delay", re.IGNORECASE),
    "pair_mbps": re.compile(r"rate|bandw|bw|speed|capacit|throughput|bps", re.IGNORECASE),
}
"""Patterns for file names that reveal which quantity a plain matrix holds."""
_OTHER_UNIT_PATTERN = re.compile(
    r"(?i:(?<![a-z])(rtt|ping|n?s|us|µs|sec\w*|[kgt]?bps|[kgt]bit\w*)(?![a-z]))|Bps"
)
"""A pattern for file names that suggest a unit other than one-way milliseconds or Mbit/s."""


def _read_network_file(path: str, n: int, sites: list[Sites], *, latencies: bool) -> NetworkValues:
    """Read the values in a network file of any format without validating them, and add to ``sites``."""
    text = read_input_text(path)
    if is_attributed_graph(text):
        graph = read_graph(Path(path), n)
        labels = [str(graph.nodes[i].get("label", "")) for i in range(n)]
        ids = graph.graph["ids"]
        sites.append(Sites(path, labels if is_default_numbering(ids) and len(set(labels)) == n else ids))
        return network_from_graph(graph, latencies=latencies)
    if not text.strip():
        raise ConfigError("the file is empty; write it again, or give another file")
    toml = Path(path).suffix.lower() == ".toml"
    if not toml and not re.search(r"\A\s*\[|^[ \t]*\{", text, re.MULTILINE):
        return _read_named_matrix(path, n, sites)
    try:
        document = tomllib.loads(text) if toml else json.loads(text)
    except (ValueError, RecursionError) as error:
        cause = describe_syntax_error(text, error).replace("\n", " ")
        raise DataError(f"the file cannot be read ({cause}); correct the file") from error
    if not isinstance(document, dict) or not document:
        problem = (
            f"the file contains {format_toml_value(document)}, which is not a table of bandwidths and "
            "latencies"
        )
        raise ConfigError(f"{problem}; write a table with any of the keys {', '.join(_KEYS)}")
    _check_known_keys(document, (*_KEYS, "host"))
    if "host" not in document and any(isinstance(value, list) for value in document.values()):
        sites.append(Sites(path, []))
    return document, None


def _check_known_keys(table: Mapping[str, Any], known: Sequence[str], location: str = "the file") -> None:
    if unknown := [key for key in table if key not in known]:
        raise ConfigError(
            f"{location} has the unknown key {format_toml_value(unknown[0])}; "
            f"{suggest_choice(unknown[0], known)}"
        )


class EmulatedHost(BaseModel):
    """An emulated machine whose nodes share its links, as described by a ``[[host]]`` table in a file.

    ``decentral.network.colocation`` decides which nodes are on which host.
    """

    model_config = ConfigDict(frozen=True, str_strip_whitespace=True)

    name: Annotated[str, MinLen(1)]
    cores: Annotated[int, Ge(1)] | None = None
    share: Annotated[float, Ge(0), Le(1e6)] = 1.0
    nodes: Annotated[tuple[int, ...], MinLen(1)] | None = None
    regions: ClassVar[None] = None


_EXPECTED_HOST_VALUES = {
    "name": "a non-empty string",
    "cores": "an integer of at least 1",
    "share": "a number of at least 0",
    "nodes": "a list of node numbers",
}


def _parse_hosts(tables: Any) -> list[EmulatedHost]:
    """Validate the ``[[host]]`` tables of a network file and return the hosts.

    Raises:
        ConfigError: a table is invalid, or two hosts have the same name.
    """
    if not isinstance(tables, list) or not tables or not all(isinstance(table, dict) for table in tables):
        raise ConfigError(
            format_problem(
                "host", tables, "the value is not a list of tables", "write one [[host]] table per host"
            )
        )
    hosts: dict[str, EmulatedHost] = {}
    for number, table in enumerate(tables):
        _check_known_keys(table, tuple(EmulatedHost.model_fields), f"host[{number}]")
        try:
            host = EmulatedHost.model_validate(table)
        except ValidationError as error:
            key = str(error.errors()[0]["loc"][0])
            problem, advice = f"the value must be {_EXPECTED_HOST_VALUES[key]}", "correct it"
            raise ConfigError(
                format_problem(f"host[{number}].{key}", table.get(key), problem, advice)
            ) from error
        if hosts.setdefault(host.name, host) is not host:
            problem = "another host has the same name"
            raise ConfigError(
                format_problem(f"host[{number}].name", host.name, problem, "list each host only once")
            )
    return [*hosts.values()]


def _expand_hosts_to_nodes(
    rates: Mapping[str, NDArray[np.float64]], emulated_hosts: Sequence[EmulatedHost], n: int
) -> NetworkValues:
    """Assign ``n`` nodes to the hosts, and give each node the bandwidths and latencies of its host."""
    nodes_on = assign_nodes_to_hosts(
        n,
        emulated_hosts,
        fill_unknown_cores({emulated_host.name: emulated_host.cores for emulated_host in emulated_hosts}),
    )
    names = {node: name for name, nodes in nodes_on.items() for node in nodes}
    hosts = tuple(names[node] for node in range(n))
    order = [emulated_host.name for emulated_host in emulated_hosts]
    host_index = [order.index(host) for host in hosts]
    values: dict[str, Any] = {
        key: value[np.ix_(*[host_index] * value.ndim)] if value.ndim else value
        for key, value in rates.items()
    }
    assignment = ", ".join(f"{format_ranges(nodes)} on {name}" for name, nodes in nodes_on.items() if nodes)
    return values | {"hosts": hosts}, f"nodes share the links of their hosts: {assignment}"


def _read_named_matrix(path: str, n: int, sites: list[Sites]) -> NetworkValues:
    """Read a plain matrix. The file name determines whether it holds latencies or bandwidths."""
    keys = [key for key, name in _QUANTITY_PATTERNS.items() if name.search(Path(path).stem)]
    if len(keys) != 1 or _OTHER_UNIT_PATTERN.search(Path(path).stem):
        read_matrix(Path(path), n)  # If the file is no matrix, its name is not the cause.
        advice = (
            f'replace path with latency_ms = "{path}" (one-way latency in ms) or pair_mbps = "{path}" '
            "(bandwidth in Mbit/s)"
        )
        raise ConfigError(
            "the file contains a matrix, but its name does not show whether the numbers are latencies in ms "
            f"or bandwidths in Mbit/s; {advice}"
        )
    matrix = read_network_matrix(path, keys[0], n, sites)
    return {keys[0]: matrix}, f"{keys[0]} was read from the matrix in {Path(path).name}"


def _validate_values(key: str, value: Any, n: int, kind: str = "nodes") -> NDArray[np.float64]:
    """Validate the bandwidths or latencies in ``value``, and return them as an array.

    ``key`` is the name of the setting, such as ``latency_ms``. The value is a single number, a list with one
    number per node, or a matrix with one number per sender and receiver. A bandwidth of None is unlimited.
    ``kind`` says whether ``n`` counts ``"nodes"`` or ``"hosts"``, for error messages.

    Raises:
        ConfigError: a number is invalid, or the shape does not match ``n``.
    """
    quantity, low, high, diagonal = look_up_range(key)
    shape = (n,) if key in ("uplink_mbps", "downlink_mbps") else (n, n)
    array = np.array(value, dtype=object)
    if array.shape not in ((), shape):
        actual, expected = (" x ".join(map(str, each)) for each in (array.shape, shape))
        problem = f"{key} has {actual} entries instead of {expected}"
        raise ConfigError(f"{problem}; write a single number, or match the number of {kind}")
    if array.ndim == 2:
        np.fill_diagonal(array, diagonal)  # the file's diagonal is ignored
    for position, each in np.ndenumerate(array):
        is_number = isinstance(each, int | float) and not isinstance(each, bool)
        if each is None and quantity == "bandwidth":
            array[position] = math.inf
        elif not is_number or not (low <= each <= high or each == diagonal):
            location = key + "".join(f"[{index}]" for index in position)
            shown = "null" if each is None else format_toml_value(each)
            problem = f"{location} = {shown} is not a valid {quantity}"
            raise ConfigError(f"{problem}; write a number from {low:g} to {high:g}")
    return array.astype(np.float64)


@dataclass(frozen=True, kw_only=True)
class File(LinkSettings):
    """Bandwidths and latencies from a JSON, TOML, CSV or graph file (docs/reference/files.md).

    A JSON or TOML file can have five keys, all optional. ``uplink_mbps`` and ``downlink_mbps`` are either one
    number for all nodes or a list with one number per node. ``pair_mbps`` and ``latency_ms`` are either one
    number or a matrix with a row for each sender and a column for each receiver. The diagonal is ignored. A
    bandwidth that is missing, or null in JSON, is unlimited. A missing latency is 0.

    The fifth key, ``host``, lists machines that several nodes share. With this key, the other four keys
    describe these machines instead of nodes. The nodes on a machine then share the machine's links.

    In a graph file, the links have lengths, latencies or capacities, and the nodes may have bandwidths. A
    packet loss that all links share is the default of ``loss``.

    Args:
        path: The path of the file with the bandwidths and latencies. If the file contains
            only a matrix, the file name must say what the numbers are, such as latency.csv or bandwidth.csv.
        latency_ms: The one-way latency between nodes, in milliseconds. Give one number for all pairs of
            nodes, or the path of a file with a latency matrix. This key overrides the latencies from the file
            in ``network.path``.
        pair_mbps: The bandwidth between two nodes, in Mbit/s. Give one number for all pairs of nodes, or the
            path of a file with a bandwidth matrix. This key overrides the pairwise bandwidths from the file
            in ``network.path``.
    """

    path: FileName | None = None
    latency_ms: Milliseconds | FileName | None = None
    pair_mbps: Rate | FileName | None = None

    def __post_init__(self) -> None:
        if self.path is None and self.latency_ms is None and self.pair_mbps is None:
            raise ConfigError(
                'network.path = (not set): this network needs a file; set for example path = "rates.json"'
            )

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Build the network for ``n`` nodes.

        Raises:
            DataError: a file is missing or unreadable.
            ConfigError: a file has an unknown key or an invalid value, or does not describe ``n`` nodes.
        """
        values, derivation = self._load(n)
        links = {key: value for key, value in values.items() if key != "losses"}
        return self._model(n, seeds, **links, made_of=derivation)

    def list_losses(self, n: int) -> set[float]:
        """Return the distinct packet losses of the file's links."""
        return set(self._load(n)[0].get("losses", ()))

    def regions(self, n: int, seeds: Seeds) -> tuple[str, ...] | None:
        """Return the host of each node, or None if the file has no hosts."""
        return self.build(n, seeds).hosts

    def _load(self, n: int) -> NetworkValues:
        if n not in self._cache:  # every job calls this, and reading 1000 nodes takes a second
            self._cache[n] = _load_values(self, n)
        return self._cache[n]

    @cached_property
    def _cache(self) -> dict[int, NetworkValues]:
        return {}


def _load_values(file: File, n: int) -> NetworkValues:
    """Load the bandwidths and latencies of a network with ``n`` nodes.

    ``file`` holds the experiment's ``[network]`` settings. Each setting is either a number or the path of a
    file to read.

    Returns:
        The loaded values by name, such as ``latency_ms``, to pass to ``LinkSettings._model``. The second
            result is a sentence for the report about how the values were derived, or None.
    """
    overrides = {"latency_ms": file.latency_ms, "pair_mbps": file.pair_mbps}
    values: dict[str, Any] = {key: value for key, value in overrides.items() if value is not None}
    derivation, sites = None, list[Sites]()
    for key, value in values.items():
        if isinstance(value, str):
            with prefix_config_errors(f"network.{key}", value):
                values[key] = _validate_values(key, read_network_matrix(value, key, n, sites), n)
    if file.path is not None:
        with prefix_config_errors("network.path", file.path):
            file_values, derivation = _read_network_file(
                file.path, n, sites, latencies=file.latency_ms is None
            )
            values["losses"] = file_values.pop("losses", set())
            hosts = _parse_hosts(file_values.pop("host")) if "host" in file_values else None
            rest = {
                key: value for key, value in file_values.items() if key not in values and value is not None
            }
            if hosts is None:
                values |= {key: _validate_values(key, value, n) for key, value in rest.items()}
            else:
                checked = {
                    key: _validate_values(key, value, len(hosts), "hosts") for key, value in rest.items()
                }
                node_values, derivation = _expand_hosts_to_nodes(checked, hosts, n)
                values |= node_values
    check_same_sites(sites)
    return values, derivation
