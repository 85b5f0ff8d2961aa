"""Measure the CPU time per message of the network with queues, beside the flow model of TCP and beside ns-3.

Sixteen nodes, half of them five times slower, send messages to random receivers in rounds. Nothing else runs.
"""

import argparse
import random
import time
from functools import partial

from decentral import INFINITE_NS
from decentral.messages import MessageInfo
from decentral.network.links import Links
from decentral.network.presets import Star
from decentral.seeding import Seeds
from tests.bench.ns3.network import Ns3Links

NODES = 16


def measure_us(make_links, size, messages, rounds, concurrency, *, queue_ms=None):
    """Return the CPU microseconds per message if each node sends ``messages`` messages in every round."""
    settings = {"tcp": True, "contention": "both", "concurrency": concurrency, "queue_ms": queue_ms}
    links = make_links(Star(stragglers=NODES // 2, **settings).build(NODES, Seeds(1)))
    rng = random.Random(1)
    now_ns = 0
    start_s = time.process_time()
    for round_ in range(rounds):
        for node in range(NODES):
            receivers = [(node + rng.randrange(1, NODES)) % NODES for _ in range(messages)]
            items = [MessageInfo(j, size, round_ * messages + k, 0, 0, 0) for k, j in enumerate(receivers)]
            links.put(now_ns, node, items, queue="backlog")
        while (event := links.next_event())[0] < INFINITE_NS:
            now_ns = event[0]
            links.step(event)
    return 1e6 * (time.process_time() - start_s) / (NODES * messages * rounds)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--without-ns3", action="store_true")
    options = parser.parse_args()
    for concurrency in (1, "all"):
        measure = partial(measure_us, concurrency=concurrency)
        measure(Links, 2500, 40, 2)  # This compiles the sharing of the flow model.
        flows_us = measure(Links, 2500, 40, 10)
        small_us = measure(Links, 2500, 40, 10, queue_ms=50)
        more_us = measure(Links, 2500, 400, 10, queue_ms=50)
        large_us = measure(Links, 360_000, 4, 3, queue_ms=50)
        print(f"concurrency {concurrency}:")
        print(f"  2.5 kB: {small_us:.0f} us, which is {small_us / flows_us:.2f} times the flow model")
        print(f"  ten times as many messages per round cost {10 * more_us / small_us:.1f} times as much")
        print(f"  360 kB: {large_us:.0f} us; the flow model needs {measure(Links, 360_000, 4, 3):.0f} us")
        if not options.without_ns3:
            ns3_us = measure(partial(Ns3Links, step_ns=10**7), 360_000, 4, 3, queue_ms=50)
            print(f"  360 kB: {large_us / ns3_us:.3f} times ns-3")


if __name__ == "__main__":
    main()
