"""Run transfers in SimGrid (https://simgrid.org), an independent flow-level network simulator.

The simulation runs in a small C++ program, ``driver.cpp``. SimGrid's Python bindings would give each actor a
thread, which would make SimGrid look slower than it is. The program is written for SimGrid 3.32, the version
in Debian 12.
"""

from __future__ import annotations

import itertools
import math
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from decentral import NS_PER_S
from decentral.network.model import NetworkModel

INSTALL_ADVICE = "on Debian 12, install it with: apt-get install g++ libsimgrid-dev"


class Request(NamedTuple):
    """A transfer that starts at ``at_ns``, or later if the network's ``concurrency`` makes it wait."""

    at_ns: int
    sender: int
    destination: int
    nbytes: int


class Simulation(NamedTuple):
    """SimGrid's results.

    Attributes:
        cpu_s: the CPU time, without loading SimGrid, building the network and creating the actors.
        starts_s, ends_s: the simulated times of each request. They are infinite if they were not reached.
    """

    cpu_s: float
    starts_s: tuple[float, ...]
    ends_s: tuple[float, ...]


@contextmanager
def build_driver() -> Iterator[Path]:
    """Compile the driver into a temporary folder and yield its path. Exit if SimGrid is missing."""
    if shutil.which("g++") is None:
        sys.exit(f"This script needs SimGrid and g++, but g++ was not found; {INSTALL_ADVICE}")
    with tempfile.TemporaryDirectory() as folder:
        source, program = Path(__file__).with_suffix(".cpp"), Path(folder) / "driver"
        command = ["g++", "-std=c++17", "-O2", str(source), "-o", str(program), "-lsimgrid"]
        if subprocess.run(command, check=False).returncode:
            sys.exit(
                "This script needs SimGrid 3.32, which is missing or has another version (see the compiler's "
                f"message above); {INSTALL_ADVICE}"
            )
        yield program


def describe_network(model: NetworkModel) -> tuple[list[tuple[float, float]], list[tuple[int, ...]]]:
    """Return the links and routes of ``model`` in the driver's format.

    Every host has an uplink and, with ``contention = "both"``, a downlink. A limit between two nodes becomes
    a link of its own. All pairs of nodes must have the same latency, which is assigned to the uplinks.
    """
    hosts = model.hosts or range(model.n)
    pairs = [(i, j) for i, j in itertools.permutations(range(model.n), 2) if hosts[i] != hosts[j]]
    (latency_ns,) = {int(model.latency_ns[pair]) for pair in pairs}
    index: dict[tuple[object, ...], int] = {}
    links, routes = [], []
    for i, j in pairs:
        path = {("up", hosts[i]): (model.uplink_bps[i], latency_ns)}
        if model.settings.contention == "both":
            path["down", hosts[j]] = model.downlink_bps[j], 0
        if model.pair_bps is not None and math.isfinite(model.pair_bps[i, j]):
            path["pair", i, j] = model.pair_bps[i, j], 0
        for name, (bps, delay_ns) in path.items():
            if name not in index:
                index[name] = len(links)
                links.append((float(bps) / 8, delay_ns / NS_PER_S))
        routes.append((i, j, len(path), *(index[name] for name in path)))
    return links, routes


def simulate(
    program: Path,
    model: NetworkModel,
    requests: Sequence[Request],
    options: Sequence[str] = (),
    stop_after: int | None = None,
) -> Simulation:
    """Run ``requests`` in SimGrid.

    Args:
        program: the result of ``build_driver``.
        model: the network. With ``concurrency = 1``, the transfers of each sender run one after another.
            With ``"all"``, the transfers of each pair of nodes do. Other values are not supported.
        requests: the transfers between different hosts, in order of time.
        options: SimGrid's settings, such as ``network/model:CM02``.
        stop_after: the number of finished transfers at which the simulation ends. By default, all finish.
    """
    per_pair = {1: False, "all": True}[model.settings.concurrency]
    links, routes = describe_network(model)
    transfers = [
        (i * model.n + j if per_pair else i, at_ns / NS_PER_S, i, j, nbytes)
        for at_ns, i, j, nbytes in requests
    ]
    counts = model.n, len(links), len(routes), len(transfers), stop_after or len(transfers)
    text = "\n".join(" ".join(map(str, row)) for row in (counts, *links, *routes, *transfers))
    # There are thousands of actors, and they do not need the default stack of 8 MiB.
    flags = [f"--cfg={option}" for option in ("contexts/stack-size:64", *options)]
    command = [str(program), "--log=root.threshold:warning", *flags]
    output = subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout
    cpu_s, *times_s = map(float, output.split())
    return Simulation(cpu_s, tuple(times_s[::2]), tuple(times_s[1::2]))
