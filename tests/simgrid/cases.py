"""Random sets of transfers, for which SimGrid's finish times are stored in ``results.jsonl``.

Each line of that file is one case, with these keys:

* ``name``: a description of the case.
* ``contention``, ``concurrency``, ``hosts``: the network settings with these names.
* ``uplink_kbps``, ``downlink_kbps``: the bandwidths of each node, in kbit/s.
* ``pair_kbps``: the bandwidth from node i to node j, or null for no such limits.
* ``transfers``: the enqueue time in nanoseconds, the sender, the destination and the bytes of each transfer.
* ``simgrid_ns``: the time at which each transfer finishes in SimGrid, in nanoseconds.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np

from decentral.messages import MessageInfo
from decentral.network.model import LinkSettings, NetworkModel
from decentral.seeding import Seeds
from tests.support.link_traffic import Put, arrival_times, run_puts

RESULTS = Path(__file__).with_name("results.jsonl")
Case = dict[str, Any]


def draw_case(
    rng: np.random.Generator, links: str, starts: str, *, n: int = 6, count: int = 40, **settings: Any
) -> Case:
    """Return a random network of ``n`` nodes with ``count`` random transfers.

    Args:
        rng: the source of random numbers.
        links: ``unequal`` gives each link its own bandwidth. ``pairs`` adds a limit for each pair of nodes.
            ``hosts`` lets two nodes share each link. ``ties`` uses few different bandwidths, sizes and times,
            so that many events coincide.
        starts: ``simultaneous`` enqueues all transfers at time 0, and ``staggered`` within 0.2 s.
        settings: ``contention`` and ``concurrency``.
    """
    host = np.arange(n) // 2 if links == "hosts" else np.arange(n)
    if links == "ties":
        kbps, sizes = rng.choice([12_000, 60_000], (2, n)), rng.choice([30_000, 60_000], count)
        times_ns = 20_000_000 * rng.integers(10, size=count)
    else:
        kbps, sizes = rng.integers(5_000, 60_000, (2, n))[:, host], rng.integers(1, 300_000, count)
        times_ns = rng.integers(200_000_000, size=count)
    times_ns = np.sort(times_ns) * (starts == "staggered")
    pairs = rng.choice(np.argwhere(host[:, None] != host), count)
    return {
        "name": f"{n}_nodes-{settings['contention']}-{settings['concurrency']}-{links}-{starts}",
        **settings,
        "hosts": host.tolist() if links == "hosts" else None,
        "uplink_kbps": kbps[0].tolist(),
        "downlink_kbps": kbps[1].tolist(),
        "pair_kbps": rng.integers(2_000, 30_000, (n, n)).tolist() if links == "pairs" else None,
        "transfers": np.column_stack((times_ns, pairs, sizes)).tolist(),
    }


def draw_cases(seed: int) -> Iterator[Case]:
    """Yield a small case for each combination of settings, and one case with 30 nodes."""
    rng = np.random.default_rng(seed)
    for contention, concurrency, links, starts in itertools.product(
        ("uplink", "both"), (1, "all"), ("unequal", "pairs", "hosts", "ties"), ("simultaneous", "staggered")
    ):
        yield draw_case(rng, links, starts, contention=contention, concurrency=concurrency)
    yield draw_case(rng, "pairs", "staggered", n=30, count=300, contention="both", concurrency="all")


def load_cases() -> list[Case]:
    """Return the stored cases, which include SimGrid's results."""
    return [json.loads(line) for line in RESULTS.read_text(encoding="utf-8").splitlines()]


def build_model(case: Case) -> NetworkModel:
    """Return the network of ``case``. It has no latency."""
    return NetworkModel(
        n=len(case["uplink_kbps"]),
        uplink_bps=np.multiply(case["uplink_kbps"], 1e3),
        downlink_bps=np.multiply(case["downlink_kbps"], 1e3),
        pair_bps=case["pair_kbps"] and np.multiply(case["pair_kbps"], 1e3),
        latency_ns=np.array(0),
        hosts=case["hosts"] and tuple(map(str, case["hosts"])),
        settings=LinkSettings(contention=case["contention"], concurrency=case["concurrency"]),
        seeds=Seeds(1),
    )


def emulate_finish_times(case: Case) -> list[int]:
    """Return the time at which each transfer of ``case`` finishes in decentral, in nanoseconds."""
    puts = [
        Put(at_ns, sender, [MessageInfo(destination, nbytes, sequence, 0, 0, 0)])
        for sequence, (at_ns, sender, destination, nbytes) in enumerate(case["transfers"])
    ]
    times_ns = arrival_times(run_puts(build_model(case), *puts)[1])
    return [times_ns[put.sender, sequence] for sequence, put in enumerate(puts)]
