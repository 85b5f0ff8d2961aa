"""Compare the CPU time of decentral and SimGrid for the same transfers on a network with TCP.

    python -m tests.bench.simgrid_speed [--nodes 60] [--rounds 3] [--repeats 3] [--cfg network/optim:Full]
    python -m tests.bench.simgrid_speed --sharing-tolerance 0.02

This script needs g++ and SimGrid 3.32 (the Debian package libsimgrid-dev). The job is the case ``authors`` of
``tests.bench.network_speed``: DivShare without training, with ``tcp = true``, ``contention = "both"`` and
``concurrency = "all"``. Three things are measured in turn:

* ``emulator``: the whole job, including the algorithm, the timekeeper and the logs.
* ``network``: only ``Links``, which gets the same calls as in the job.
* ``simgrid``: SimGrid, which gets the same links and the transfers that the job started.

These rules keep the comparison fair to SimGrid:

* SimGrid uses its defaults: the TCP model LV08, cross-traffic for acknowledgments, and lazy updates.
* A transfer starts when it did in the job, but not before the previous transfer of the same pair has ended.
  SimGrid never sees the messages that the job dropped from its queues.
* SimGrid stops once it has finished as many transfers as the job did.
* Its driver is written in C++. Startup is excluded on both sides.

The two TCP models differ, so the transfers do not take the same time. The cost of both programs grows with
the number of transfers in progress, and the output shows the mean of that number for both.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import sys
import time
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from unittest import mock

from decentral import INFINITE_NS, NS_PER_S
from decentral.messages import MessageInfo, QueueRule
from decentral.network.links import Links
from decentral.network.model import NetworkModel
from tests.bench.network_speed import Case, measure
from tests.simgrid.driver import Request, build_driver, simulate


class Call(NamedTuple):
    """A call of ``Links.put``, or of ``Links.stop`` if ``items`` is None."""

    at_ns: int
    sender: int
    items: Sequence[MessageInfo] | None = None
    queue: QueueRule = "backlog"


class RecordingLinks(Links):
    """Links that record the calls of a job, and all transfers that it starts."""

    def __init__(self, model: NetworkModel) -> None:
        super().__init__(model, traced_ns=INFINITE_NS)
        self.calls: list[Call] = []
        self.end_ns = 0

    def put(self, now_ns: int, sender: int, items: Sequence[MessageInfo], *, queue: QueueRule) -> None:
        self.calls.append(Call(now_ns, sender, list(items), queue))
        super().put(now_ns, sender, items, queue=queue)

    def stop(self, now_ns: int, sender: int) -> None:
        self.calls.append(Call(now_ns, sender))
        super().stop(now_ns, sender)

    def close(self, now_ns: int) -> None:
        self.end_ns = now_ns
        for sender in range(self.model.n):
            self.lose_node(now_ns, sender)  # This aborts the unfinished transfers, so they are recorded too.
        super().close(now_ns)


def record_job(case: Case) -> RecordingLinks:
    """Run the job of ``case``, and return its links."""
    created: list[RecordingLinks] = []

    def create_links(model: NetworkModel, _traced_ns: int) -> RecordingLinks:
        created.append(RecordingLinks(model))
        return created[-1]

    with (
        mock.patch("decentral.launch.worker.workload.Links", create_links),
        mock.patch("decentral.network.links.MAX_RECORDED_TRANSFERS", math.inf),
    ):
        measure(case)
    (links,) = created
    return links


def measure_network(job: RecordingLinks) -> float:
    """Repeat the calls of ``job`` on new links, and return the CPU time that this takes."""
    links = Links(job.model)
    start_s = time.process_time()
    for at_ns, sender, items, queue in job.calls:
        while (event := links.next_event()) < (at_ns, 1):
            links.step(event)
        if items is None:
            links.stop(at_ns, sender)
        else:
            links.put(at_ns, sender, items, queue=queue)
    cpu_s = time.process_time() - start_s
    if links.sent != job.sent:
        sys.exit("The replay sent other messages than the job; make measure_network() match the timekeeper")
    return cpu_s


def count_mean_in_progress(periods: Iterable[tuple[float, float]], until: float) -> int:
    """Return the mean number of (start, end) periods that overlap, between the first start and ``until``."""
    started = [(start, min(end, until)) for start, end in periods if start < until]
    return round(sum(end - start for start, end in started) / (until - min(started)[0]))


def main() -> None:
    """Print one JSON line for the transfers, and one for each of the three measurements."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--nodes", type=int, default=Case.nodes)
    parser.add_argument("--rounds", type=int, default=Case.rounds)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--cfg", action="append", default=[], help="a setting of SimGrid, as NAME:VALUE")
    parser.add_argument("--sharing-tolerance", type=float, help="applies only to decentral")
    options = parser.parse_args()
    settings = {} if options.sharing_tolerance is None else {"sharing_tolerance": options.sharing_tolerance}
    case = Case("authors", options.nodes, options.rounds, settings)
    cpu_s: dict[str, list[float]] = {"simgrid": [], "emulator": [], "network": []}
    with build_driver() as program:
        job = record_job(case)  # This run also imports and compiles everything that decentral needs.
        transfers, finished = sorted(job.transfers, key=lambda t: t.start_ns), sum(job.sent)
        requests = [Request(t.start_ns, t.sender, t.item.destination, t.item.nbytes) for t in transfers]
        for _ in range(options.repeats):
            cpu_s["emulator"].append(measure(case).cpu_s)
            simulation = simulate(program, job.model, requests, options.cfg, stop_after=finished)
            cpu_s["simgrid"].append(simulation.cpu_s)
            cpu_s["network"].append(measure_network(job))
    our_end_ns, their_end_s = job.end_ns, max(filter(math.isfinite, simulation.ends_s))
    ours = count_mean_in_progress(((t.start_ns, t.end_ns) for t in transfers), our_end_ns)
    theirs = count_mean_in_progress(zip(simulation.starts_s, simulation.ends_s, strict=True), their_end_s)
    summary = {
        "transfers": len(transfers),
        "finished": finished,
        "mean_in_progress": {"decentral": ours, "simgrid": theirs},
        "time_s": {"decentral": round(our_end_ns / NS_PER_S, 3), "simgrid": round(their_end_s, 3)},
    }
    print(json.dumps(summary))
    for name, times_s in cpu_s.items():
        ratios = [own / baseline for own, baseline in zip(times_s, cpu_s["simgrid"], strict=True)]
        result = {
            "measured": name,
            "cpu_s": round(statistics.median(times_s), 3),
            "ratio": round(statistics.median(ratios), 3),
            "ratio_range": [round(min(ratios), 3), round(max(ratios), 3)],
        }
        print(json.dumps(result))


if __name__ == "__main__":
    main()
