"""Measure the report of a run with many arms: ``python -m tests.bench.many_arms COMMIT``.

The synthetic run has 40 arms, 5 seeds and 12 nodes. ``cpu_ratio`` divides the CPU time of its report by the
time with the code of ``COMMIT``. ``growth`` divides it by the time for 4 arms, after subtracting the time of
the imports from both. CPU time includes the processes that draw the figures.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
from itertools import product
from pathlib import Path

from tests.bench.against import check_out
from tests.support.paths import ROOT
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

IMPORTS = "import os, scipy.special, decentral.launch.cli, decentral.results.reporting.report; os._exit(0)"


def write_run(folder: Path, step: int) -> Path:
    """Write a run folder with every ``step``-th of the 40 arms, and return its path."""
    grid = product(enumerate(("dpsgd", "epidemic")), (0.02, 0.05, 0.1, 0.2), (1.0, 2.0, 3.0, 5.0, 8.0))
    arms = tuple(
        SyntheticArm(
            name=f"{name} lr={lr} f={factor}",
            level=0.6 + 0.02 * number + lr / 4 - factor / 100,
            rounds=30,
            settings={
                "algorithm": {"name": name, "settings": {}},
                "train": {"lr": lr, "batch": 8, "local_steps": 4},
                "network": {"name": "star", "settings": {"straggler_factor": factor}},
            },
        )
        for (number, name), lr, factor in grid
    )
    run = SyntheticRun(arms=arms[::step], seeds=(1, 2, 3, 4, 5), nodes=12, network=True, slow=6, target=0.5)
    return run.write(folder)


def time_python(tree: Path, *arguments: str) -> float:
    """Run Python with the code in ``tree``, and return the CPU seconds of all its processes."""
    environment = os.environ | {"PYTHONPATH": str(tree)}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(
        [sys.executable, *arguments], cwd=tree, env=environment, stdout=subprocess.DEVNULL, check=True
    )
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main() -> None:
    """Print a JSON line per repetition, and one with the medians of both ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--repeats", type=int, default=1)
    options = parser.parse_args()
    ratios: dict[str, list[float]] = {"cpu_ratio": [], "growth": []}
    with tempfile.TemporaryDirectory() as scratch, check_out(options.commit) as earlier:
        many = str(write_run(Path(scratch) / "many", 1))
        few = str(write_run(Path(scratch) / "few", 10))
        report = ("-m", "decentral", "report")
        for tree in (ROOT, earlier):  # Fill the caches of bytecode and fonts.
            time_python(tree, "-c", IMPORTS)
        for _ in range(options.repeats):
            seconds = {
                "imports_s": time_python(ROOT, "-c", IMPORTS),
                "few_arms_s": time_python(ROOT, *report, few),
                "cpu_s": time_python(ROOT, *report, many),
                "earlier_cpu_s": time_python(earlier, *report, many),
            }
            print(json.dumps({name: round(value, 1) for name, value in seconds.items()}), flush=True)
            imports_s, few_arms_s, cpu_s, earlier_cpu_s = seconds.values()
            ratios["cpu_ratio"].append(cpu_s / earlier_cpu_s)
            ratios["growth"].append((cpu_s - imports_s) / (few_arms_s - imports_s))
    print(json.dumps({name: round(statistics.median(values), 2) for name, values in ratios.items()}))


if __name__ == "__main__":
    main()
