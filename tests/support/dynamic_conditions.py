"""Arms with random link failures, churn, mobility and changes of bandwidth or compute speed."""

from __future__ import annotations

import random
from typing import Any

from decentral.launch.experiment.registry import resolve
from decentral.launch.experiment.schema import Arm
from tests.support.asynchronous_arms import NETWORKS, ROUND_S, UNEVEN_COMPUTE, VARIANTS, make_network_arm
from tests.support.builtin_algorithms import ALGORITHMS

NODES = 8
ARMS = {name: (name, dict[str, Any]()) for name in ALGORITHMS if resolve("algorithm", name).synchronous}
ARMS |= VARIANTS
MOBILITY = {
    "name": "waypoint",
    "range_m": 8.0,
    "rates_mbps": [[4.0, 1000.0], [8.0, 10.0]],
    "area_m": [20.0, 20.0],
    "speed_mps": [2e4, 1e5],
}
"""Mobility settings in which two nodes that meet stay within range for about two rounds."""


def make_random_timeline(rng: random.Random) -> list[dict[str, Any]]:
    """Return a random timeline with periods of every kind during the first rounds."""

    def period(**conditions: Any) -> dict[str, Any]:
        begin = rng.uniform(0, 5 * ROUND_S)
        nodes = rng.sample(range(NODES), rng.randint(1, 4))
        return {
            "from_s": begin,
            "until_s": begin + rng.uniform(0.1, 4) * ROUND_S,
            "nodes": nodes,
            **conditions,
        }

    return [
        period(cut=True),
        period(cut=True, to=rng.sample(range(NODES), 2)),
        period(away=True),
        period(away=True, returns_with=rng.choice(["fresh", "neighbor"])),
        period(compute_factor=rng.choice([0.3, 4.0])),
        period(rate_factor=0.3),
        period(rate_mbps=20.0, to=rng.sample(range(NODES), 3)),
        period(latency_ms=0.02),
    ]


def make_dynamic_arm(variant: str, seed: int = 0, **tables: Any) -> Arm:
    """Return an arm with a random slow network, a random timeline and up to two adversaries."""
    name, settings = ARMS[variant]
    rng = random.Random(f"{variant} {seed}")
    # Synchronous algorithms cannot tolerate message loss.
    networks = [each for each in NETWORKS if each != "loss" or variant in VARIANTS]
    return make_network_arm(
        name,
        settings,
        network=tables.pop("network", NETWORKS[rng.choice(networks)]),
        compute=UNEVEN_COMPUTE,
        timeline=make_random_timeline(rng),
        adversaries={"count": rng.randint(0, 2), "attack": "noise", "scale": 0.1},
        **tables,
    )
