"""Save the learning curves of a run as CSV files: ``python docs/curves/export.py RUN``.

The run must have one seed, and may be unfinished. Each arm that has been evaluated gets one file. Existing
files of finished arms are kept, so the arms of an experiment can come from several runs. full-length.md in
docs/results describes the files.
"""

from __future__ import annotations

import argparse
import json
import re
from pathlib import Path
from typing import Any

import pandas as pd

from decentral.results.analysis.link_statistics import summarize_staleness
from decentral.results.analysis.metrics import (
    aggregate_evaluations,
    aggregate_nodes,
    join_averaged_model,
    select_final_rows,
)
from decentral.results.plots.time_use import divide_time
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Job, Run

JOB = ["arm", "seed"]
ACCURACIES = ["node_avg", "node_std", "worst", "best", "avg_model"]
COLUMNS = ["time_s", "round", "final", "samples", *ACCURACIES, "total_bytes"]


def build_curves(run: Run) -> pd.DataFrame:
    """Return a row for each complete evaluation of each job. A job's last row may be its final evaluation.

    A node that has finished counts with its final evaluation, which may use more samples than the curve.
    Such points are left out, so that all points of a curve use the same samples.
    """
    keys, periodic = [*JOB, "time_s"], run.evaluations[~run.evaluations["final"]]
    samples = periodic.groupby(keys, observed=True)["samples"].max()
    samples = samples[samples == samples.groupby(JOB, observed=True).transform("min")]
    curves = aggregate_evaluations(run).merge(samples.reset_index(), on=keys)
    rows = select_final_rows(run.evaluations)
    finals = aggregate_nodes(run, rows, JOB)
    finals = join_averaged_model(run, finals[finals["complete"]], select_final_rows(run.averages), JOB)
    details = rows.groupby(JOB, observed=True).agg(round=("finished", "mean"), samples=("samples", "min"))
    finals = finals.merge(details.reset_index(), on=JOB)
    return pd.concat([curves.assign(final=False), finals.assign(final=True)])


def describe_time_use(run: Run, job: Job) -> dict[str, float]:
    """Return how long the nodes of the finished ``job`` waited, and how old their messages were."""
    waiting = divide_time(run).drop(columns=["training", "offline"]).sum(axis=1).xs(job.arm)
    values = {f"waiting_{'slow' if is_slow else 'fast'}": value for is_slow, value in waiting.items()}
    staleness = summarize_staleness(run).set_index("arm").to_dict("index")[job.arm]
    values |= {"staleness": staleness["mean"], "rounds_without_messages": staleness["idle"]}
    return {name: round(float(value), 4) for name, value in values.items() if pd.notna(value)}


def describe_source(run: Run, job: Job, file: str) -> dict[str, Any]:
    """Return the entry of ``job`` in sources.json."""
    sessions = [run.manifest, *run.manifest.get("resumed", [])]
    states = [session["git"] for session in sessions if session["git"]]
    commits = [state["commit"][:8] + " with changes" * state["dirty"] for state in states]
    command = re.sub(r" --out[ =]\S+", "", " ".join(run.manifest["command"]))  # The folder affects no result.
    source = {
        "file": file,
        "seed": job.seed,
        "finished": job.complete,
        "commits": list(dict.fromkeys(commits)),
        "command": command,
    }
    if job.complete:
        source |= describe_time_use(run, job)
    if job.complete and len(run.jobs) == 1:  # The manifest has only the CPU time of the whole run.
        hosts = [host for session in sessions for host in session["hosts"]]
        # A launcher that was killed has recorded no CPU time, so its part is left out.
        source["cpu_s"] = round(sum(host["cpu_s"] for host in hosts if "cpu_s" in host))
    return source


def export_curves(run: Run, folder: Path) -> None:
    """Write the curves of ``run`` into ``folder``, and update the file sources.json there."""
    if len(run.jobs) != len(run.arms):
        raise SystemExit(f"{run.folder} has several seeds; run the experiment with one seed")
    folder.mkdir(parents=True, exist_ok=True)
    index, curves = folder / "sources.json", build_curves(run)
    sources = json.loads(index.read_text(encoding="utf-8")) if index.exists() else {}
    for job in run.jobs:
        if sources.get(job.arm, {}).get("finished"):
            print(f"{job.arm}: keeping the finished curve; to replace it, remove its entry from {index}")
            continue
        curve = curves[curves["arm"] == job.arm]
        if not job.complete:  # The averaged model is evaluated later than the nodes.
            curve = curve[~curve["final"] & curve["avg_model"].notna()]
        if job.folder is not None and len(curve):
            file = f"{Path(job.folder).parts[0]}.csv"
            curve[COLUMNS].to_csv(folder / file, index=False, float_format="%.6g", lineterminator="\n")
            sources[job.arm] = describe_source(run, job, file)
    index.write_text(json.dumps(sources, indent=2) + "\n", encoding="utf-8")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("run", type=Path, help="the run folder")
    parser.add_argument("--name", help="the subfolder for the curves; by default, the experiment's name")
    arguments = parser.parse_args()
    loaded = read_run(arguments.run)
    export_curves(loaded, Path(__file__).parent / (arguments.name or loaded.name))
