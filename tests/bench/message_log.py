"""Measure the cost of the message counters and of the message log: ``python -m tests.bench.message_log``.

``time`` runs ``quickstart`` without a report in three variants: without the counters of ages and utilization,
as it is, and with ``run.log_messages``. The variants run at once, so that the machine's speed affects all
alike. ``waits`` compares it in the same way with a variant that records no causes of waits. ``memory`` logs
the messages of a short and of a long job. Further arguments go to ``decentral run``.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

LOGGED = ["--set", "run.log_messages=true"]
IMPORT = "from decentral.launch.worker import workload\n"
REMOVE_COUNTERS = (
    "workload.LinkUsage = workload.MessageTracker = workload.MessageAges = lambda *_, **__: None"
)
REMOVE_WAITS = """
from decentral.node.wait_causes import WaitCauses
WaitCauses.add = WaitCauses.add_ended_by_message = WaitCauses.add_offline = lambda *_: None
"""
MANY_MESSAGES = """
name = "many-messages"
nodes = 16
seeds = [1]
data.name = "quadratic"
algorithm = { name = "divshare", recipients = 8 }
fragments = { count = 16, map = "global" }
train = { lr = 0.05, batch = 2, local_steps = 1 }
network = { name = "star", stragglers = 8 }
run = { test_after = 100, log_messages = true }
"""


def measure(arguments: list[str], *, removal: str = "") -> dict[str, float]:
    """Run an experiment, and return its CPU time, its largest process and the size of its logs."""
    with tempfile.TemporaryDirectory() as folder:
        # Every process of the run imports this module.
        Path(folder, "sitecustomize.py").write_text(IMPORT + removal)
        command = [sys.executable, "-m", "decentral", "run", *arguments, "--no-report", "--out", folder]
        process = subprocess.Popen(
            command, env=os.environ | {"PYTHONPATH": folder}, stdout=subprocess.DEVNULL
        )
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        assert process.returncode == 0
        logs = list(Path(folder).rglob("*.jsonl"))
        assert any(b"ages_from" in log.read_bytes() for log in logs) == (removal != REMOVE_COUNTERS)
        return {
            "cpu_s": round(usage.ru_utime + usage.ru_stime, 2),
            "peak_mb": round(usage.ru_maxrss / 1024),
            "logs_mb": round(sum(log.stat().st_size for log in logs) / 1e6, 1),
        }


def compare_times(arguments: list[str]) -> None:
    """Print a JSON line per variant, with its CPU time relative to the variant without counters."""
    quickstart = ["quickstart", *arguments]
    measure([*quickstart, "--set", "run.time_limit_s=0.1", "--arm", "DivShare"])  # This fills the caches.
    with ThreadPoolExecutor(3) as pool:
        variants = {
            "without counters": pool.submit(measure, quickstart, removal=REMOVE_COUNTERS),
            "counters": pool.submit(measure, quickstart),
            "message log": pool.submit(measure, [*quickstart, *LOGGED]),
        }
    baseline_s = variants["without counters"].result()["cpu_s"]
    for name, future in variants.items():
        result = future.result()
        print(json.dumps({"variant": name, **result, "ratio": round(result["cpu_s"] / baseline_s, 3)}))


def compare_waits(arguments: list[str]) -> None:
    """Print a JSON line with the CPU time relative to a variant without the causes of waits."""
    quickstart = ["quickstart", *arguments]
    measure([*quickstart, "--set", "run.time_limit_s=0.1", "--arm", "DivShare"])  # This fills the caches.
    with ThreadPoolExecutor(2) as pool:
        without, result = pool.map(lambda removal: measure(quickstart, removal=removal), [REMOVE_WAITS, ""])
    print(
        json.dumps(
            {"with": result, "without": without, "ratio": round(result["cpu_s"] / without["cpu_s"], 3)}
        )
    )


def compare_memory(arguments: list[str]) -> None:
    """Print a JSON line for a short job, and one for a job with ten times as many messages."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "experiment.toml")
        path.write_text(MANY_MESSAGES)
        for rounds in (50, 500):
            result = measure([str(path), "--set", f"run.max_rounds={rounds}", *arguments])
            print(json.dumps({"messages": 16 * 8 * 16 * rounds, **result}), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    comparisons = {"time": compare_times, "waits": compare_waits, "memory": compare_memory}
    parser.add_argument("what", choices=comparisons)
    options, arguments = parser.parse_known_args()
    comparisons[options.what](arguments)


if __name__ == "__main__":
    main()
