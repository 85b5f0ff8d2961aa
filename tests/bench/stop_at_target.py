"""Measure what ``run.stop_at_target`` saves in a sweep: ``python -m tests.bench.stop_at_target``.

The script runs a sweep of 2 arms and 3 learning rates with and without the setting. It compares the CPU time
of the two runs, without the import of torch and the report, and checks that the times to the target are the
same.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
from pathlib import Path

import pandas as pd

import decentral as dc
from decentral.results.analysis.compare import summarize_jobs

SWEEP = """
name = "sweep"
nodes = 8
target = 0.9
data = { name = "digits", partition = { name = "dirichlet", alpha = 0.5 } }
train = { batch = 8, local_steps = 8 }
run = { max_rounds = 100, test_after = 5 }
sweep."train.lr" = [0.03, 0.1, 0.3]
arm = [
    { name = "EL", algorithm = "epidemic", topology = { name = "regular", degree = 3 } },
    { name = "DivShare", algorithm = { name = "divshare", recipients = 3 }, fragments.count = 4 },
]
"""


def measure_cpu_s() -> float:
    """Return the CPU seconds that this process and its finished children have used."""
    return sum(os.times()[:4])


def measure_sweep(file: Path, out: Path, settings: dict[str, object]) -> tuple[float, pd.DataFrame]:
    """Run the sweep in ``file``, and return its CPU seconds and the results of its jobs."""
    before_s = measure_cpu_s()
    run = dc.run(file, set=settings, out=out, executor="inline", report=False)
    return measure_cpu_s() - before_s, summarize_jobs(run.logs)


def main() -> None:
    """Run the benchmark and print one JSON line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, help="keep the two run folders here")
    out = parser.parse_args().out
    with tempfile.TemporaryDirectory() as folder:
        file, out = Path(folder) / "sweep.toml", (out or Path(folder)).resolve()
        file.write_text(SWEEP, encoding="utf-8")
        measure_sweep(file, Path(folder) / "warm-up", {"run.max_rounds": 1, "train.lr": 0.1})
        full_s, full = measure_sweep(file, out, {})
        stopped_s, stopped = measure_sweep(file, out, {"run.stop_at_target": True})
    times = ["below_target_s", "time_to_target"]
    result = {
        "full_cpu_s": full_s,
        "stopped_cpu_s": stopped_s,
        "ratio": stopped_s / full_s,
        "rounds_ratio": stopped["rounds"].sum() / full["rounds"].sum(),
        "same_times": stopped[times].equals(full[times]),
    }
    print(json.dumps(result))


if __name__ == "__main__":
    main()
