"""Measure how much one TCP connection carries per round trip with Linux's default buffers.

    python -m tests.bench.sockets.window    # needs root, and takes about a minute

The link has 100 Mbit/s and a round trip of 1 s, so only the window limits it. Segmentation offload is on,
as it is by default. Without it, the bookkeeping for each packet takes more of the buffer.
"""

from __future__ import annotations

import subprocess
import tempfile
from pathlib import Path

from tests.bench.sockets.emulated import EmulatedNetwork
from tests.bench.sockets.linux import LinuxNetwork
from tests.bench.sockets.scenario import Item, Scenario

SCENARIO = Scenario(
    up_mbps=(100, 100),
    down_mbps=(0, 0),
    latency_ms=(500, 500),
    queue_ms=1000,
    uplink_queue="router",
    gso_segments=65535,
)
WARM_UP_BYTES, MEASURED_BYTES = 80_000_000, 80_000_000


def measure_mib_per_round_trip(network):
    """Send two messages in a row. The first opens the window, and the second is timed."""
    network.put(0, [Item(2, WARM_UP_BYTES, 0, 0, 0), Item(2, MEASURED_BYTES, 1, 0, 0)], "backlog")
    arrivals_s = []
    while len(arrivals_s) < 2:
        arrivals_s += [network.now_s() for _ in network.wait(network.now_s() + 1)]
    return MEASURED_BYTES / (arrivals_s[1] - arrivals_s[0]) / 2**20


def main():
    with tempfile.TemporaryDirectory() as folder:
        wire_program = Path(folder, "wire")
        subprocess.run(["g++", "-O2", "-o", wire_program, Path(__file__).with_name("wire.cpp")], check=True)
        emulated = measure_mib_per_round_trip(EmulatedNetwork(SCENARIO))
        network = LinuxNetwork(SCENARIO, wire_program)
        real = measure_mib_per_round_trip(network)
        print(f"MiB per round trip: Linux {real:.2f}, emulated {emulated:.2f}; late by {network.close()} ms")


if __name__ == "__main__":
    main()
