"""Read a run folder into data frames, whether the run finished, failed or is still in progress.

Each job can have these files:

* One log per node.
* The log of the observer, which evaluates the average of the nodes' models.
* ``server.jsonl``, the log of the server, if the algorithm has one.
* ``network.jsonl``, with the traffic on the emulated network.
* ``fidelity.json``, with the timing accuracy of a job that ran in real time.

If a killed run lacks a file, only the data frames that come from that file are empty.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd

from decentral.errors import ConfigError
from decentral.files.event_log import read_json
from decentral.files.integrity import find_damage
from decentral.files.names import make_portable_name, name_arm_folders
from decentral.files.run_records import (
    JobEntry,
    ManifestRecord,
    ResolvedRecord,
    read_manifest,
    read_resolved,
)
from decentral.results.reading.evaluations import hide_diverged, mark_undefined
from decentral.results.reading.event_table import RECORDED_COLUMN, collect_recorded_fields
from decentral.results.reading.job_reader import JobReader
from decentral.results.reading.run_data import (
    DAMAGED,
    FIELDS,
    SERVER_PREFIX,
    TUNING_FOLDER,
    Fidelity,
    Job,
    Network,
    Run,
    StoredRun,
)
from decentral.results.reading.wait_table import fill_in_causes

_FIDELITY_FIELDS = (
    ("late_ms", "messages late by", 1.0, " ms"),
    ("late_ms_p99", "99th percentile", 1.0, " ms"),
    ("waited_share", "time spent waiting for a CPU core", 100.0, " %"),
    ("stolen_share", "CPU steal time", 100.0, " %"),
)
"""The measurements in ``fidelity.json``, as (key, label, scale, unit)."""


def read_run(folder: Path, only: tuple[str, int] | None = None) -> Run:
    """Read a run folder into a ``Run``.

    All intact lines are read, even if the run was killed. Truncated lines, missing nodes and missing end
    events are reported in ``problems``.

    Args:
        folder: the run folder.
        only: the arm and seed of a single job to read. By default, all jobs are read.

    Raises:
        ConfigError: ``folder`` is not a run folder, or its run has not finished its tuning.
    """
    return read_logs(open_run(Path(folder), only))


def open_run(folder: Path, only: tuple[str, int] | None = None) -> StoredRun:
    """List the jobs of a run folder and check their files. This is the first step of ``read_run``."""
    manifest = read_manifest(folder)
    resolved = read_resolved(folder)
    if not _describes_run(manifest, resolved):
        raise ConfigError(
            f"{folder} is not a run folder: it contains neither manifest.json nor resolved.json of a run; "
            "list your runs with decentral runs, and add --out DIR if they are in another folder"
        )
    settings = {arm["name"]: arm for arm in resolved.get("arms", [])}
    listed = manifest["jobs"] if "jobs" in manifest else _find_jobs(folder, resolved)
    if not listed and (folder / TUNING_FOLDER / "manifest.json").exists():
        raise ConfigError(
            f"{folder} has no results yet, because its jobs start after the tuning; wait for the run, or "
            f"resume it if it has stopped. The results of the tuning so far are in {folder / TUNING_FOLDER}"
        )
    entries = {(entry["arm"], entry["seed"]): entry for entry in listed}
    checked = (
        _check_files(job, folder, entries.get((job.arm, job.seed), {}), settings.get(job.arm, {}))
        for job in _list_jobs(folder, listed, resolved)
        if only in (None, (job.arm, job.seed))
    )
    return StoredRun(folder, manifest, resolved, list(checked))


def read_logs(stored: StoredRun) -> Run:
    """Read the logs of the jobs in ``stored``. This is the second step of ``read_run``."""
    reader = JobReader(stored.folder)
    settings = {arm["name"]: arm for arm in stored.resolved.get("arms", [])}
    jobs = tuple(reader.read_job(job, settings.get(job.arm, {})) for job in stored.jobs)
    arms = pd.CategoricalDtype(list(dict.fromkeys(job.arm for job in jobs)), ordered=True)
    for name, consequence in (
        ("metrics.jsonl", "avg_model and the consensus distance are unknown"),
        ("network.jsonl", "the traffic per link is unknown"),
        ("fidelity.json", "the timing of this job was not checked"),
    ):
        reader.report_missing(jobs, name, consequence)
    tables = {kind: reader.build_table(kind, arms) for kind in FIELDS}
    server_rounds = reader.server_rounds.to_frame().astype({"arm": arms})
    server_rounds.index += len(tables["round"])
    fill_in_causes(tables["round"])
    fill_in_causes(server_rounds)
    server_recorded = collect_recorded_fields(server_rounds.pop(RECORDED_COLUMN), prefix=SERVER_PREFIX)
    recorded = collect_recorded_fields(tables["round"].pop(RECORDED_COLUMN), taken=server_recorded)
    stopped_s = {(job.arm, job.seed): job.stopped_s for job in jobs if job.stopped_s is not None}
    tables = reader.align(tables, stopped_s)
    metric = reader.resolve_metric()
    tables["evaluation"] = mark_undefined(tables["evaluation"])
    reader.report_undefined(tables["evaluation"], metric)
    hide_diverged(metric, tables["evaluation"], tables["average"])
    return Run(
        folder=stored.folder,
        manifest=stored.manifest,
        resolved=stored.resolved,
        metric=metric,
        jobs=jobs,
        rounds=tables["round"].join(pd.DataFrame(recorded)) if recorded else tables["round"],
        evaluations=tables["evaluation"],
        averages=tables["average"],
        ends=tables["end"],
        away=tables["away"],
        leakage=tables["leakage"],
        network=Network(
            reader.networks,
            tables["uplink"],
            tables["links"],
            tables["transfer"],
            tables["server_uplink"],
            reader.transfers_until_s,
            tables["ages"],
        ),
        fidelity=tuple(_read_fidelity(stored.folder, jobs)),
        problems=tuple(reader.problems),
        recorded=recorded | server_recorded,
        server_rounds=server_rounds.join(pd.DataFrame(server_recorded)) if server_recorded else server_rounds,
        waits=reader.waits.to_frame(arms),
    )


def _describes_run(manifest: ManifestRecord, resolved: ResolvedRecord) -> bool:
    """Return whether decentral wrote either file. A report must not replace another program's files."""
    match manifest:
        case {"v": _, "jobs": []} | {"jobs": [{"arm": _, "seed": _}, *_]}:
            return True
    return {"arms", "seeds"} <= resolved.keys()


def _find_jobs(folder: Path, resolved: ResolvedRecord) -> list[JobEntry]:
    """List the jobs that have a folder, in place of a lost manifest. Their files show which are done."""
    arms = [arm["name"] for arm in resolved["arms"]]
    return [
        JobEntry(arm=arm, seed=seed, folder=path, state="done", lost=[])
        for arm, name in zip(arms, name_arm_folders(arms), strict=True)
        for seed in resolved["seeds"]
        if (folder / (path := f"{make_portable_name(name)}/seed-{seed}")).is_dir()
    ]


def _list_jobs(folder: Path, listed: Sequence[JobEntry], resolved: ResolvedRecord) -> list[Job]:
    """Return all jobs of the experiment, sorted by the order of the arms and then by seed.

    Raises:
        ConfigError: the manifest names a job folder outside the run folder.
    """
    jobs = {
        (arm["name"], seed): Job(arm["name"], seed, None, "not started")
        for arm in resolved.get("arms", [])
        for seed in resolved["seeds"]
    }
    for entry in listed:
        job_folder, lost = entry["folder"], entry.get("lost") or []
        if not (folder / job_folder).resolve().is_relative_to(folder.resolve()):
            # A manifest may be untrusted, so it must not make the report read files outside the run folder.
            raise ConfigError(f"{folder}: manifest.json names a job folder outside the run: {job_folder}")
        jobs[entry["arm"], entry["seed"]] = Job(
            entry["arm"],
            entry["seed"],
            job_folder if (folder / job_folder).is_dir() else None,
            entry["state"],
            cause=entry.get("cause"),
            wall_s=entry.get("wall_s"),
            lost=tuple(loss["node"] for loss in lost),
            losses=tuple(f"node {loss['node']} on host {loss['host']} {loss['cause']}" for loss in lost),
        )
    order = list(dict.fromkeys(arm for arm, _ in jobs))
    return sorted(jobs.values(), key=lambda job: (order.index(job.arm), job.seed))


def _check_files(job: Job, folder: Path, entry: JobEntry, settings: Mapping[str, Any]) -> Job:
    """Check the files of a finished ``job``, and return the job with the state ``DAMAGED`` if any is bad.

    An intact or unfinished job is returned unchanged.
    """
    if job.state != "done" or "lost" not in entry or "save_models" not in settings.get("run", {}):
        return job  # Without the arm's settings and the list of lost nodes, the expected files are unknown.
    damage = find_damage(folder / entry["folder"], settings, entry, needs_models=False)
    if damage is None:
        return job
    return replace(job, state=DAMAGED, cause=f"{damage}; use decentral resume to run the job again")


def _read_fidelity(folder: Path, jobs: Sequence[Job]) -> Iterator[Fidelity]:
    """Yield, for each job that ran in real time, whether its timing was accurate enough to be trusted.

    The verdict comes from the job's ``fidelity.json``. Jobs without this file are skipped.
    """
    for job in jobs:
        if record := read_json(folder / f"{job.folder}/fidelity.json"):
            measured = [
                f"{name} {record[key] * scale:.3g}{unit}"
                for key, name, scale, unit in _FIDELITY_FIELDS
                if record.get(key) is not None
            ]
            yield Fidelity(job.arm, job.seed, record["verdict"], tuple(record["reasons"]), tuple(measured))


def read_class_counts(run: Run) -> npt.NDArray[np.int64] | None:
    """Return the number of training samples per node and class, with shape (nodes, classes).

    The counts come from the first undamaged job that saved them. The result is None if there is no such job.
    """
    for job in run.jobs:
        path = run.folder / f"{job.folder}/classes.npz"
        if job.folder is not None and job.state != DAMAGED and path.is_file():
            with np.load(path, allow_pickle=False) as archive:
                return np.asarray(archive["arr_0"], dtype=np.int64)
    return None
