"""Write and run experiment files whose settings a test has drawn at random.

The tests of the three laws of fairness use this module. To check more experiments than CI does, run:

    DECENTRAL_EXPERIMENTS=500 pytest tests/conformance/test_independent_arms.py
"""

from __future__ import annotations

import json
import os

import decentral as dc
from tests.support.harness import events
from tests.support.tiers import mark_exhaustive


def list_seeds(in_ci):
    """Return one seed for each random experiment. CI runs ``in_ci`` of them, and the full tier more."""
    count = int(os.environ.get("DECENTRAL_EXPERIMENTS", 3 * in_ci))
    return mark_exhaustive(range(count), except_for=range(min(in_ci, count)))


def format_value(value):
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key} = {format_value(each)}" for key, each in value.items()) + "}"
    return f"[{', '.join(map(format_value, value))}]" if isinstance(value, list) else json.dumps(value)


def format_experiment(top, arms, sweep):
    """Return a file with the dotted keys of ``top``, each arm's keys under its name, and a sweep."""
    tables = [("", top), ("[sweep]", {f'"{key}"': values for key, values in sweep.items()})]
    tables += [("[[arm]]", {"name": name, **settings}) for name, settings in arms.items()]
    lines = []
    for heading, table in tables:
        if table:
            lines += [heading, *(f"{key} = {format_value(value)}" for key, value in table.items())]
    return "\n".join(lines)


def run_experiment(folder, top, arms, sweep):
    """Write the experiment into ``folder``, run it, and return its results."""
    folder.mkdir(exist_ok=True)
    file = folder / "law.toml"
    file.write_text(format_experiment(top, arms, sweep), encoding="utf-8")
    return dc.run(file, out=folder / "runs", executor="inline", report=False)


def read_node_logs(run_folder):
    """Return the events of each node, by the name of the job's arm and the job's seed."""
    jobs = json.loads((run_folder / "manifest.json").read_text(encoding="utf-8"))["jobs"]
    logs = {}
    for job in jobs:
        files = sorted((run_folder / job["folder"] / "nodes").glob("*.jsonl"))
        logs[job["arm"], job["seed"]] = list(map(events, files))
    return logs
