"""Run one job on the emulated network or on ns-3, and summarize what happened."""

import tempfile
import time
from collections import defaultdict
from functools import partial
from pathlib import Path
from statistics import fmean
from unittest.mock import patch

from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.worker import workload
from tests.bench.ns3.network import Ns3Links, WatchedLinks
from tests.support.harness import SilentDisplay, events

STEPS_PER_ROUND = 200
"""ns-3 reports arrivals this many times in the training time of a round."""


def measure_job(spec, *, on_ns3, target=None):
    """Return the figures of the job ``spec``.

    * ``round_s``: the mean duration of a round of a synchronous algorithm.
    * ``deliveries``: the messages of an asynchronous algorithm that arrive per second.
    * ``age_s``: the mean time from the enqueuing of a message to its arrival.
    * ``age_at_slow_s``: the same from the fastest nodes to the others, if the bandwidths differ.
    * ``consensus_left``: the final consensus distance divided by the initial one, unless that is 0.
    * ``to_target_s``: when the mean accuracy or RMSE over the nodes first reaches ``target``.
    * ``cpu_s``: the CPU time of the whole job.
    """
    if spec.world.timeline is not None:
        raise ValueError("this benchmark has no timelines")
    step_ns = spec.world.compute.nominal_ns // STEPS_PER_ROUND
    kind = partial(Ns3Links, step_ns=step_ns) if on_ns3 else WatchedLinks
    created = []

    def create_links(*arguments):
        created.append(kind(*arguments))
        return created[-1]

    start_s = time.process_time()
    with tempfile.TemporaryDirectory() as path, patch.object(workload, "Links", create_links):
        folder = JobFolder(Path(path, "job"))
        with Interruption().installed() as interruption:
            outcome = InlineExecutor().run(Job(spec, folder), SilentDisplay(), interruption)
        if outcome.state != "done":
            raise RuntimeError(outcome.cause)
        logs = [events(folder.node_log(node)) for node in range(spec.arm.nodes)]
        distances = [line["consensus"] for line in events(folder.metrics) if line["event"] == "evaluation"]
    figures = summarize_traffic(created[-1], logs, synchronous=spec.world.synchronous)
    if distances[0]:
        figures["consensus_left"] = distances[-1] / distances[0]
    if target is not None:
        figures["to_target_s"] = find_time_to_target(logs, target)
    return figures | {"cpu_s": time.process_time() - start_s}


def summarize_traffic(links, logs, *, synchronous):
    ages_ns = [age_ns for each in links.ages_ns.values() for age_ns in each]
    last_rounds = [[line for line in log if line["event"] == "round"][-1] for log in logs]
    if synchronous:
        figures = {"round_s": fmean(line["time_s"] / line["round"] for line in last_rounds)}
    else:
        figures = {"deliveries": len(ages_ns) / max(line["time_s"] for line in last_rounds)}
    figures["age_s"] = fmean(ages_ns) / 1e9
    is_fast = links.model.uplink_bps == links.model.uplink_bps.max()
    to_slow = [each for (i, j), each in links.ages_ns.items() if is_fast[i] and not is_fast[j]]
    if to_slow:
        figures["age_at_slow_s"] = fmean(age_ns for each in to_slow for age_ns in each) / 1e9
    return figures


def find_time_to_target(logs, target):
    """Return when the mean of the nodes' latest accuracies or RMSEs first reaches ``target``, or None."""
    by_time = defaultdict(dict)
    for node, log in enumerate(logs):
        for line in log:
            if line["event"] != "evaluation":
                continue
            if "test_acc" in line:
                shortfall = target - line["test_acc"]
            else:
                shortfall = float(line["test_rmse"] or "inf") - target
            by_time[line["time_s"]][node] = shortfall
    latest = {}
    for time_s in sorted(by_time):
        latest |= by_time[time_s]
        if len(latest) == len(logs) and fmean(latest.values()) <= 1e-9:  # The mean may equal the target.
            return time_s
    return None
