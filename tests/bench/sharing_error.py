"""Measure the error and the CPU time of ``network.sharing_tolerance`` against exact bandwidth sharing.

    python -m tests.bench.sharing_error --nodes 60 --seeds 1 2 3
    python -m tests.bench.sharing_error --algorithms mosaic --data digits --set latency_ms=20

Each job runs without training on the network of DivShare's authors, on which half of the nodes have 5 times
slower links. The script prints one JSON line per algorithm, dataset and tolerance, with one error per seed:

* ``round_time_%``: the error of the job's duration, which is the sum of its round times.
* ``delivered_points``: the error of the fraction of enqueued messages that arrive, in percentage points.
* ``arrived_%``: the error of the number of messages that arrive.

The rounds of an asynchronous algorithm last as long as its training, so only its deliveries can differ.
For the growth of the CPU time with the number of nodes, run:

    python -m tests.bench.network_speed authors,sharing_tolerance=0.02,nodes={60,600} --rounds 3
"""

from __future__ import annotations

import argparse
import json
import time
from itertools import product
from typing import Any, NamedTuple

from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_job
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import Progress
from tests.bench.network_speed import Case, build_arm, parse_case

_GRAPH = {"topology": {"name": "regular", "settings": {"degree": 6}}}
_WHOLE_MODELS = {"fragments": {"count": 1}}
ALGORITHMS: dict[str, dict[str, Any]] = {
    "divshare": {},
    "mosaic": {"algorithm": {"name": "mosaic"}, **_GRAPH},
    "epidemic": {"algorithm": {"name": "epidemic"}, **_GRAPH, **_WHOLE_MODELS},
    "adpsgd": {"algorithm": {"name": "adpsgd"}, **_WHOLE_MODELS},
    "swift": {"algorithm": {"name": "swift"}, **_GRAPH, **_WHOLE_MODELS},
}
"""The settings in which each algorithm differs from the DivShare job of ``network_speed``."""


class Result(NamedTuple):
    """The cost and the results of one emulation."""

    cpu_s: float
    time_s: float
    enqueued: int
    arrived: int


def emulate(case: Case, algorithm: str, data: str, seed: int, tolerance: float | None) -> Result:
    """Emulate ``case`` with another algorithm and dataset. A ``tolerance`` of None is the exact model."""
    table = build_arm(case).model_dump(mode="json", exclude_unset=True) | ALGORITHMS[algorithm]
    table["data"] = {"name": data}
    table["compute"]["recipients"] = 6  # all algorithms get the same training time
    if tolerance is not None:
        table["network"]["settings"]["sharing_tolerance"] = tolerance
    job = compose_job(Arm.model_validate_json(json.dumps(table)), seed)
    with Interruption().installed() as interruption:
        start_s = time.process_time()
        result = emulate_job(job, Progress(), interruption)
        cpu_s = time.process_time() - start_s
    made, delivered, replaced = (
        int(result.sums[name][0].sum()) for name in ("made", "delivered", "replaced")
    )
    return Result(cpu_s, result.time_s, made, delivered + replaced)


def compare(approximate: list[Result], exact: list[Result]) -> dict[str, Any]:
    """Return the errors for each seed, and the ratio of the CPU times."""
    pairs = list(zip(approximate, exact, strict=True))
    return {
        "round_time_%": [round(100 * (a.time_s / b.time_s - 1), 2) for a, b in pairs],
        "delivered_points": [
            round(100 * (a.arrived / a.enqueued - b.arrived / b.enqueued), 2) for a, b in pairs
        ],
        "arrived_%": [round(100 * (a.arrived / b.arrived - 1), 2) for a, b in pairs],
        "cpu_ratio": round(sum(a.cpu_s for a in approximate) / sum(b.cpu_s for b in exact), 2),
        "us_per_message": round(
            1e6 * sum(a.cpu_s for a in approximate) / sum(a.enqueued for a in approximate)
        ),
    }


def main() -> None:
    """Print one JSON line per algorithm, dataset and tolerance."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--algorithms", nargs="+", choices=list(ALGORITHMS), default=list(ALGORITHMS))
    parser.add_argument("--data", nargs="+", default=["cifar10", "digits"])
    parser.add_argument("--tolerances", nargs="+", type=float, default=[0.02])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--network", choices=["authors", "tcp"], default="authors")
    parser.add_argument("--set", nargs="+", default=[], metavar="KEY=VALUE", help="settings of the star")
    parser.add_argument("--nodes", type=int, default=60)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    case = parse_case(",".join([options.network, *options.set]), nodes=options.nodes, rounds=options.rounds)
    for algorithm, data in product(options.algorithms, options.data):
        results = [
            [emulate(case, algorithm, data, seed, tolerance) for tolerance in (None, *options.tolerances)]
            for seed in options.seeds
        ]
        exact, *approximations = (list(column) for column in zip(*results, strict=True))
        for tolerance, approximate in zip(options.tolerances, approximations, strict=True):
            label = {"algorithm": algorithm, "data": data, "tolerance": tolerance}
            print(json.dumps(label | compare(approximate, exact)), flush=True)


if __name__ == "__main__":
    main()
