"""Compare the results of a run with those of its repetition, job by job."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np

from decentral.errors import ConfigError
from decentral.files.integrity import find_damage
from decentral.files.names import list_files
from decentral.files.run_records import (
    JobEntry,
    get_code_history,
    read_manifest,
    read_resolved,
)

_WALL_CLOCK_FIELDS = {"wall_s", "cpu_s", "total_meta"}
"""The log fields that differ between two runs with the same results (docs/guides/repeat.md)."""
PROCESS_FIELDS = {"start_unix_s", "run", "host", "pid", "core", "arm"}
"""The fields of a log's header that describe the execution. A reused job may have another arm's name."""
_EVALUATION_ORDER = ("final", "time_s", "round", "node", "owner")
_LISTED_FIELDS = 5

Event: TypeAlias = dict[str, Any]


@dataclass(frozen=True)
class JobComparison:
    """The result of comparing one job of a run with its repetition.

    Attributes:
        job: the arm and the seed, as in ``D-PSGD seed 1``.
        verdict: ``not comparable`` means that a job is unfinished or damaged, or cannot be reproduced.
        details: sentences that say how the results differ, or why they are not comparable.
    """

    job: str
    verdict: Literal["identical", "different", "not comparable"]
    details: tuple[str, ...] = ()


def compare_runs(original: Path, repetition: Path, *, same_version: bool) -> list[JobComparison]:
    """Compare the final models and the logs of every job in two run folders.

    Unless both runs were made by the ``same_version`` of decentral, log fields that only one of them has
    are ignored, because the older version did not log them. So are the staleness and the evaluations
    before a node's first averaging, which version 0.3.0 defined differently.

    Raises:
        ConfigError: a manifest is damaged.
    """
    old_jobs, new_jobs = _read_jobs(original), _read_jobs(repetition)
    results = []
    for name in old_jobs | new_jobs:
        old, new = old_jobs.get(name), new_jobs.get(name)
        if old is None or new is None:
            side = "original" if old is None else "repetition"
            results.append(JobComparison(name, "not comparable", (f"the {side} does not have this job",)))
        elif obstacles := (*old.find_obstacles("original"), *new.find_obstacles("repetition")):
            results.append(JobComparison(name, "not comparable", obstacles))
        elif not (
            details := (
                *_compare_models(old.folder, new.folder),
                *_compare_logs(old.folder, new.folder, same_version=same_version),
            )
        ):
            results.append(JobComparison(name, "identical"))
        elif cause := old.irreproducible_cause or new.irreproducible_cause:
            results.append(JobComparison(name, "not comparable", (cause, *details)))
        else:
            results.append(JobComparison(name, "different", details))
    return results


def list_irreproducible_causes(run: Path) -> list[str]:
    """Return the reasons why no repetition is expected to reproduce some jobs of the run folder ``run``."""
    causes = [job.irreproducible_cause for job in _read_jobs(run).values()]
    return list(dict.fromkeys(filter(None, causes)))


@dataclass(frozen=True)
class _StoredJob:
    """A job's folder, the settings of its arm from resolved.json, and its entry in the manifest."""

    folder: Path
    arm: Mapping[str, Any]
    entry: JobEntry
    has_older_code: bool

    def find_obstacles(self, side: str) -> Iterator[str]:
        """Yield the reason why the job has no complete results. ``side`` says which run it belongs to."""
        if self.entry["state"] != "done":
            yield f"the {side} has not finished (its state is {self.entry['state']})"
        # The logs have the models' checksums.
        elif (damage := find_damage(self.folder, self.arm, self.entry, needs_models=False)) is not None:
            yield f"the {side} is damaged: {damage}"

    @property
    def irreproducible_cause(self) -> str | None:
        """The reason why no repetition is expected to give the same results, or None."""
        if self.has_older_code:
            return "the job ran partly or wholly with an earlier version of your code"
        if self.arm["run"]["clock"] == "wall":
            return "a job in real time is not reproducible"
        if self.arm["compute"].get("time_per_round") == "measured":
            return 'a job with compute.time_per_round = "measured" is not reproducible'
        return "a job that lost a node is not reproducible" if self.entry.get("lost") else None


def _read_jobs(run: Path) -> dict[str, _StoredJob]:
    """Return the jobs of a run folder by name. A run that is still tuning has none."""
    jobs = {}
    try:
        arms = {arm["name"]: arm for arm in read_resolved(run).get("arms", ())}
        manifest = read_manifest(run)
        versions = get_code_history(manifest)
        for entry in manifest.get("jobs", ()):
            if Path(entry["folder"]).is_absolute() or ".." in Path(entry["folder"]).parts:
                raise ValueError(f"{entry['folder']} is outside the run folder")
            name = f"{entry['arm']} seed {entry['seed']}"
            is_older = any(
                version <= len(versions["earlier"]) for version, _ in versions["jobs"].get(name, ())
            )
            jobs[name] = _StoredJob(run / entry["folder"], arms[entry["arm"]], entry, is_older)
    except (LookupError, TypeError, ValueError) as error:
        raise ConfigError(
            f"{run}: manifest.json or resolved.json is damaged ({error}); copy the run folder again"
        ) from error
    return jobs


def _compare_models(old: Path, new: Path) -> Iterator[str]:
    """Yield a sentence that says how much the final models in two job folders differ, if they do."""
    paths = [path for path in list_files(old / "models", "*.npy") if (new / "models" / path.name).exists()]
    absolute, relative = [], []
    for path in paths:
        one, other = np.load(path), np.load(new / "models" / path.name)
        if one.shape != other.shape:
            yield f"the final models have {other.size} parameters instead of {one.size}"
            return
        if one.tobytes() != other.tobytes():
            with np.errstate(all="ignore"):  # a model may have diverged
                change = other.astype(np.float64) - one
                absolute.append(np.abs(change).max())
                relative.append(np.linalg.norm(change) / np.linalg.norm(one.astype(np.float64)))
    if absolute:
        yield (
            f"{len(absolute)} of {len(paths)} final models differ, by up to {np.max(absolute):.2g} in a "
            f"parameter and {np.max(relative):.2g} of a model's norm"
        )


def _compare_logs(old: Path, new: Path, *, same_version: bool) -> Iterator[str]:
    """Yield sentences that say which events and fields differ between the logs in two job folders."""
    names = sorted(
        {
            path.relative_to(job).as_posix()
            for job in (old, new)
            for folder in (job, job / "nodes")
            for path in list_files(folder, "*.jsonl")
        }
    )
    changes: dict[str, float] = {}  # the largest difference in each field, or 0 if it is not a number
    counts = []
    for name in names:
        old_events, new_events = _read_events(old / name), _read_events(new / name)
        for kind in old_events | new_events:
            ones, others = old_events.get(kind, []), new_events.get(kind, [])
            if kind == "evaluation" and not same_version:
                ones = _drop_early_evaluations(ones, others)
            if len(ones) != len(others):
                counts.append(f"{name} has {len(others)} {kind} events instead of {len(ones)}")
            old_keys, new_keys = (set[str]().union(*events) for events in (ones, others))
            keys = old_keys | new_keys if same_version else _select_comparable_fields(old_keys, new_keys)
            for one, other in zip(ones, others, strict=False):
                for key in keys if one != other else ():
                    if one.get(key) != other.get(key):
                        changes[key] = max(changes.get(key, 0), _measure(one.get(key), other.get(key)))
    if counts:
        yield counts[0] + (f", and {len(counts) - 1} more counts differ" if counts[1:] else "")
    if changes:
        keys_in_order = sorted(changes, key=lambda key: (not key.startswith(("test_", "train_")), key))
        listed = [f"{key} (by up to {changes[key]:.2g})" if changes[key] else key for key in keys_in_order]
        more = f" and {len(listed) - _LISTED_FIELDS} more fields" if listed[_LISTED_FIELDS:] else ""
        yield f"the logs differ in {', '.join(listed[:_LISTED_FIELDS])}{more}"


def _select_comparable_fields(old: set[str], new: set[str]) -> set[str]:
    """Return the log fields that have the same meaning in the logs of two versions."""
    fields = (old & new) - {"staleness"}
    if "ages_control" in old ^ new:  # Up to version 0.7.0, the ages of control messages were not separate.
        fields = {name for name in fields if not name.startswith("ages_")}
    return fields


def _drop_early_evaluations(old: list[Event], new: list[Event]) -> list[Event]:
    """Return the ``old`` evaluations without those between the start and the first of the ``new`` ones."""
    first_s = min((event["time_s"] for event in new if event["time_s"]), default=0)
    return [event for event in old if event.get("final") or not 0 < event["time_s"] < first_s]


def _measure(one: object, other: object) -> float:
    """Return the absolute difference of two logged values, or 0 if they are not numbers."""
    return abs(one - other) if isinstance(one, int | float) and isinstance(other, int | float) else 0


def _read_events(log: Path) -> dict[str, list[Event]]:
    """Return the events of ``log`` by kind, in a reproducible order and with only the reproducible fields."""
    events = defaultdict(list)
    for line in log.read_bytes().splitlines() if log.exists() else ():
        try:
            event = json.loads(line)
        except ValueError:  # a lost node may leave half a line; other damage was excluded before
            continue
        kind = event["event"]
        events[kind].append({key: value for key, value in event.items() if _is_reproducible(kind, key)})
    if log.name == "metrics.jsonl":  # The observer logs in the order in which models reach it.
        for group in events.values():
            group.sort(key=lambda event: [event.get(key) or 0 for key in _EVALUATION_ORDER])
    return dict(events)


def _is_reproducible(kind: str, field: str) -> bool:
    """Return whether a repetition must reproduce ``field`` in an event of this ``kind``."""
    if kind == "header" and field in PROCESS_FIELDS:
        return False
    # Refused traffic depends on the real network. For example, an outage can interrupt a handshake.
    return field not in _WALL_CLOCK_FIELDS and not field.startswith("refused_")
