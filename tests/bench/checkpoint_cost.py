"""Measure what automatic checkpoints cost a 60-node CIFAR-10 job: ``python -m tests.bench.checkpoint_cost``.

The job is the DivShare arm of ``five_algorithms``, with fewer and shorter rounds. It runs without checkpoints
and with frequent ones. The extra time per checkpoint is then compared with the default interval.
"""

from __future__ import annotations

import argparse
import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from decentral.launch.experiment.schema import CheckpointSettings

SHORT_JOB = ("train.local_steps=16", "data.validation=0.004", "evaluate={split='validation', samples=50}")


def read_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(rounds: int, every_s: float) -> dict[str, float]:
    """Run the job, and return its times, and the number, size and pause of its checkpoints."""
    overrides = [*SHORT_JOB, f"run.max_rounds={rounds}", f"checkpoint.auto_every_s={every_s}"]
    with tempfile.TemporaryDirectory() as out:
        command = [sys.executable, "-m", "decentral", "run", "five_algorithms", "--part", "3/5"]
        command += ["--no-report", "--out", out, *(word for text in overrides for word in ("--set", text))]
        start_s = time.monotonic()
        start_cpu_s = read_cpu_s()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        result = {"wall_s": time.monotonic() - start_s, "cpu_s": read_cpu_s() - start_cpu_s}
        for path in Path(out).glob("*/*/*/checkpoints/*/checkpoint.json"):
            index = json.loads(path.read_text(encoding="utf-8"))
            result["checkpoints"] = index["number"]
            result["pause_s"] = index["cost"]["still_s"]
            result["megabytes"] = sum(file.stat().st_size for file in path.parent.iterdir()) / 1e6
    return result


def main() -> None:
    """Print a JSON line per run, and one with the cost as a fraction of the default interval."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--every-s", type=float, default=15.0)
    options = parser.parse_args()
    measure(rounds=1, every_s=0)  # This run fills the caches of the data and of the compiled code.
    plain = measure(options.rounds, every_s=0)
    saving = measure(options.rounds, options.every_s)
    for result in (plain, saving):
        print(json.dumps({name: round(value, 1) for name, value in result.items()}))
    interval_s = CheckpointSettings().auto_every_s
    ratios = {}
    for name in ("wall", "cpu"):
        extra = saving[f"{name}_s"] / plain[f"{name}_s"] - 1
        ratios[f"{name}_ratio"] = round(1 + extra * plain["wall_s"] / saving["checkpoints"] / interval_s, 4)
    print(json.dumps(ratios))


if __name__ == "__main__":
    main()
