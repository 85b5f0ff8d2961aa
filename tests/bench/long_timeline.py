"""Measure how the CPU time of a run grows with the number of entries in its timeline.

    python -m tests.bench.long_timeline [ENTRIES]

Each kind of timeline is read and emulated with ENTRIES entries (default: 3,000) and with ten times as many.
The run has 8 nodes that do not train and lasts 5 emulated seconds. The time of the same run with 10 entries
is subtracted, so that fixed costs do not hide the growth. Each time is the shortest of three.
"""

import json
import random
import sys
import tempfile
import time
from pathlib import Path

from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_job
from decentral.launch.process.signals import Interruption
from tests.bench.workload import Stopwatch

NODES = 8
KINDS = {
    "overlapping periods": ("from_s,until_s,nodes,rate_factor", "{start},{later},{node},{value}"),
    "bandwidth trace": ("time,rate_mbps", "{start},{value}"),
    "absences": ("from_s,until_s,nodes,away", "{start},{later},{node},true"),
    "compute trace": ("time,nodes,compute_factor", "{start},{node},{value}"),
    "periods without an end": ("from_s,nodes,cut", "{start},{node},true"),
    "contacts": ("a,b,start,end", "{node},{other},{start},{later}"),
}


def cpu_time_s(kind, entries, folder):
    """Return the CPU time of reading a timeline of this kind and length, and of a run with it."""
    header, line = KINDS[kind]
    rng = random.Random(1)
    lines = [
        line.format(
            start=5 * i / entries,
            later=5 * (i + 3) / entries,
            node=i % NODES,
            other=(i + 1) % NODES,
            value=rng.uniform(0.2, 0.9),
        )
        for i in range(entries)
    ]
    (folder / "timeline.csv").write_text("\n".join([header, *lines]))
    table = {
        "name": kind,
        "nodes": NODES,
        "algorithm": {"name": "divshare", "settings": {"recipients": 4}},
        "data": {"name": "quadratic", "settings": {"d": 200}},
        "train": {"mode": "none", "lr": 0.05, "batch": 2, "local_steps": 1},
        "network": {"name": "star"},
        "compute": {"time_per_round": 0.1},
        "run": {"time_limit_s": 5.0},
        "timeline": [{"path": str(folder / "timeline.csv")}],
    }
    began_s = time.process_time()
    with Interruption().installed() as interruption:
        emulate_job(
            compose_job(Arm.model_validate_json(json.dumps(table)), 1), Stopwatch(NODES), interruption
        )
    return time.process_time() - began_s


def main():
    """Print the times and their ratio for every kind of timeline."""
    entries = int(sys.argv[1]) if len(sys.argv) > 1 else 3000
    with tempfile.TemporaryDirectory() as folder:
        for kind in KINDS:
            sizes = 10, entries, 10 * entries
            repeats = [[cpu_time_s(kind, size, Path(folder)) for size in sizes] for _ in range(3)]
            fixed_s, short_s, long_s = map(min, zip(*repeats, strict=True))
            ratio = (long_s - fixed_s) / (short_s - fixed_s)
            print(f"{kind}: {fixed_s:.2f} s, {short_s:.2f} s, {long_s:.2f} s; ratio {ratio:.1f}", flush=True)


if __name__ == "__main__":
    main()
