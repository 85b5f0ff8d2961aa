"""Measure the overhead of a sweep over its jobs: ``python -m tests.bench.sweep``.

The script measures the CPU time of ``decentral run`` with 3 arms, 5 learning rates and 3 seeds, including the
report. It divides that by the CPU time of the same 45 jobs, run one after another in a process that does
nothing else.
"""

from __future__ import annotations

import json
import tempfile
import time
from itertools import product
from pathlib import Path

from decentral.launch.experiment.document import read_experiment
from tests.bench.against import time_run
from tests.support.harness import expand_with_graphs, run_for_outcome
from tests.support.paths import ROOT

GRID = """
name = "grid"
nodes = 8
seeds = [1, 2, 3]
data = { name = "digits", partition = { name = "dirichlet", alpha = 0.5 } }
train = { lr = 0.05, batch = 8, local_steps = 8 }
run = { max_rounds = 60, test_after = 20 }
sweep."train.lr" = [0.01, 0.03, 0.1, 0.3, 1.0]
arm = [
    { name = "EL", algorithm = "epidemic", topology.name = "ring" },
    { name = "Mosaic", algorithm = "mosaic", topology.name = "ring", fragments.count = 8 },
    { name = "DivShare", algorithm = { name = "divshare", recipients = 3 }, fragments.count = 8 },
]
"""


def main() -> None:
    """Run the benchmark and print one JSON line."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "grid.toml"
        file.write_text(GRID, encoding="utf-8")
        wall_s, cpu_s = time_run(ROOT, [str(file), "--executor", "inline"])
        experiment, start_s = expand_with_graphs(read_experiment(file)), time.process_time()
        for number, (arm, seed) in enumerate(product(experiment.arms, experiment.seeds)):
            outcome = run_for_outcome(arm, Path(folder) / str(number), seed=seed)
            assert outcome.state == "done", outcome
        jobs_s = time.process_time() - start_s
    print(json.dumps({"wall_s": wall_s, "cpu_s": cpu_s, "jobs_cpu_s": jobs_s, "ratio": cpu_s / jobs_s}))


if __name__ == "__main__":
    main()
