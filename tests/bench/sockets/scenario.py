"""The networks and the settings of a measurement."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import NamedTuple

NODES = 10
STRAGGLERS = (1, 3, 4, 6, 9)


class Item(NamedTuple):
    """A message. ``tag`` is its round."""

    destination: int
    nbytes: int
    sequence: int
    tag: int
    fragment: int
    role: int = 0


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A network, and the traffic of the algorithms on it.

    Args:
        up_mbps, down_mbps: the bandwidths of fast nodes and of stragglers. 0 is unlimited.
        latency_ms: the range of the one-way latencies, from which each pair of nodes draws one.
        queue_ms: the length of each link's queue.
        queue: ``fifo``, or ``fq_codel`` for a router's queues.
        uplink_queue: ``host`` if the uplink's queue is in the sending host, or ``router``.
        host_queue_bytes: the length of the queue in the sending host, if ``queue_ms`` is too short for it.
        burst_bytes: how much an idle host may send faster than its bandwidth.
        congestion_control: the name of Linux's algorithm.
        gso_segments: how many packets the kernel may handle as one buffer (segmentation offload).
        parallel: whether a node sends to all receivers at once, or one message at a time.
        round_s: the training time of a round.
        rounds, asynchronous_rounds: the length of a run.
    """

    up_mbps: tuple[float, float]
    down_mbps: tuple[float, float]
    latency_ms: tuple[float, float]
    queue_ms: float = 100
    queue: str = "fifo"
    uplink_queue: str = "host"
    host_queue_bytes: int = 0
    burst_bytes: int = 14100
    congestion_control: str = "cubic"
    gso_segments: int = 1
    parallel: bool = False
    model_bytes: int = 360_000
    fragments: int = 10
    degree: int = 4
    round_s: float = 0.576
    rounds: int = 6
    asynchronous_rounds: int = 16
    seed: int = 1

    @property
    def uplinks_mbps(self):
        return [self.up_mbps[node in STRAGGLERS] for node in range(NODES)]

    @property
    def downlinks_mbps(self):
        return [self.down_mbps[node in STRAGGLERS] for node in range(NODES)]

    @property
    def latencies_ms(self):
        return [
            [random.Random(NODES * min(i, j) + max(i, j)).uniform(*self.latency_ms) for j in range(NODES)]
            for i in range(NODES)
        ]


NETWORKS = {
    "stragglers": Scenario(up_mbps=(20, 4), down_mbps=(20, 4), latency_ms=(2, 2), queue_ms=50, rounds=4),
    "wide area": Scenario(up_mbps=(20, 20), down_mbps=(20, 20), latency_ms=(25, 75)),
    "home links": Scenario(up_mbps=(20, 4), down_mbps=(100, 20), latency_ms=(15, 15), rounds=4),
}
SLOW_LINKS = {
    f"{mbps:g} Mbit/s and {queue_ms} ms": Scenario(
        up_mbps=(mbps, mbps),
        down_mbps=(mbps, mbps),
        latency_ms=(20, 20),
        queue_ms=queue_ms,
        host_queue_bytes=1_500_000,
        burst_bytes=1600,
        model_bytes=24_660,
        round_s=0.79 / mbps,
        rounds=4,
        asynchronous_rounds=10,
    )
    for mbps, queue_ms in ((1, 50), (0.2, 50), (0.2, 500))
}
"""The model of ``default`` on slow links. A round trains as long as four models need on the link."""
SLOW_DEFAULT = Scenario(
    up_mbps=(6, 1.2),
    down_mbps=(0, 0),
    latency_ms=(2, 2),
    queue_ms=500,
    model_bytes=24_660,
    round_s=0.1315,
    asynchronous_rounds=60,
)
"""The links and the model of the experiment ``default``, ten times slower."""
FAR = Scenario(
    up_mbps=(20, 20),
    down_mbps=(0, 0),
    latency_ms=(50, 50),
    uplink_queue="router",
    model_bytes=100_000,
    fragments=16,
)
"""Small fragments over a round trip of 100 ms."""
