"""Reduces a job folder to a small summary, and compares summaries.

A summary has these sections:

* ``platform``: where the job ran.
* ``files``: a digest of each log in the order of its events, without the fields that depend on rounding.
* ``fields``: a digest of each of those fields by log and event, so that a failure can name the field.
* ``metrics``: a digest and the rounded values of each field that depends on rounding.
* ``models``: a digest, the norm and a few random projections of each final model.
"""

from __future__ import annotations

import hashlib
import json
from collections import defaultdict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from decentral.files.wait_fields import WAIT_FIELDS
from tests.regression.cases import Case, Match

Summary: TypeAlias = dict[str, dict[str, Any]]

WALL_CLOCK = {"wall_s", "cpu_s", "start_unix_s", "run", "host", "pid", "core", "total_meta"}
"""Log fields that differ between two runs of the same experiment (docs/guides/repeat.md)."""
_WAITS = {"wait_periods", *WAIT_FIELDS.values()}
_AGES = {"ages_from", "ages_control", "ages_messages", "ages_queue_s", "ages_network_s", "ages_buffer_s"}
_USAGE = {"mean_upload_bps", "mean_download_bps", "unfinished_upload_bits", "unfinished_download_bits"}
_IGNORED = {*WALL_CLOCK, "model_bytes", "model_transfer_s", *_AGES, *_USAGE, *_WAITS}
"""The logs of earlier releases lack these fields, and their results must stay comparable."""
_FROM_TRAINING = {"train_loss", "model_sha256"}
_CONTINUOUS_METRICS = {"test_loss", "trained_loss", "consensus", "consensus_squared"}
_DISCRETE_METRICS = {"test_acc", "trained_acc", "test_backdoor", "membership", "membership_sure", "linked"}
_ONE_SAMPLE_TOLERANCE = 0.015
"""Absolute tolerance for fractions of samples. Rounding can move one of about 100 across a threshold."""
_MAX_VALUES = 64
"""Longer columns are thinned out. Their digest still covers every value."""
_PROJECTIONS = 4


def summarize(job: Path, platform: Mapping[str, str]) -> Summary:
    """Return the summary of a finished job."""
    files, columns = {}, defaultdict(list)
    for path in (*sorted(job.glob("nodes/*.jsonl")), job / "metrics.jsonl", job / "network.jsonl"):
        name, events = str(path.relative_to(job)), _read_events(path)
        files[name] = _digest(
            [{key: event[key] for key in event if not _depends_on_rounding(key)} for event in events]
        )
        log = "nodes/*.jsonl" if path.parent.name == "nodes" else name
        for event in events:
            for key, value in event.items():
                columns[f"{log} {event['event']}", key].append(value)
    fields: dict[str, dict[str, str]] = defaultdict(dict)
    metrics = {}
    for (event, key), values in sorted(columns.items()):
        if _depends_on_rounding(key):
            step = 1 + len(values) // _MAX_VALUES
            numbers = [_shorten(value) for value in values[::step] if not isinstance(value, str)]
            metrics[f"{event} {key}"] = {"digest": _digest(values), "values": numbers}
        elif key != "event":
            fields[event][key] = _digest(values)
    models = {f"models/{path.name}": _summarize_model(path) for path in sorted(job.glob("models/*"))}
    return {
        "platform": dict(platform),
        "files": files,
        "fields": fields,
        "metrics": metrics,
        "models": models,
    }


def compare(case: Case, stored: Summary, current: Summary, match: Match) -> list[str]:
    """Return one line for each difference that rounding on another platform does not explain."""
    return [
        *_compare_models(case, stored["models"], current["models"], match),
        *_compare_metrics(case, stored["metrics"], current["metrics"], match),
        *_compare_digests(_flatten(stored["fields"]), _flatten(current["fields"]), "differs"),
        *_compare_digests(stored["files"], current["files"], "has other events, or another order of events"),
    ]


def format_summary(summary: Mapping[str, Mapping[str, Any]]) -> str:
    """Return JSON with one line per entry, so that a diff shows which entries changed."""
    sections = []
    for name, entries in summary.items():
        lines = (f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items())
        sections.append(f" {json.dumps(name)}: {{\n" + ",\n".join(lines) + "\n }")
    return "{\n" + ",\n".join(sections) + "\n}\n"


def _depends_on_rounding(field: str) -> bool:
    """Return whether the value of a log field depends on how the models are rounded."""
    return field in _FROM_TRAINING or field in _CONTINUOUS_METRICS or field in _DISCRETE_METRICS


def _read_events(path: Path) -> list[dict[str, Any]]:
    lines = path.read_text(encoding="utf-8").splitlines()
    events = [
        {key: value for key, value in json.loads(line).items() if key not in _IGNORED} for line in lines
    ]
    if path.name == "metrics.jsonl":  # The observer logs in the order in which models reach it.
        order = ("event", "final", "time_s", "round", "node", "owner")
        events.sort(key=lambda event: [event.get(key, 0) for key in order])
    return events


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]


def _shorten(value: float | None) -> float | None:
    return None if value is None else float(f"{value:.7g}")


def _summarize_model(path: Path) -> dict[str, Any]:
    """Return a model's digest, norm and projections on vectors of random signs.

    The difference between two models' projections is about as large as the norm of their difference.
    """
    model = np.load(path)
    signs = 2.0 * np.random.default_rng(0).integers(0, 2, (_PROJECTIONS, model.size)) - 1
    return {
        "digest": hashlib.sha256(model.tobytes()).hexdigest()[:16],
        "norm": _shorten(np.linalg.norm(model.astype(np.float64))),
        "projections": [_shorten(value) for value in signs @ model],
    }


def _flatten(fields: Mapping[str, Mapping[str, str]]) -> dict[str, str]:
    return {f"{event} {key}": digest for event, digests in fields.items() for key, digest in digests.items()}


def _compare_names(stored: Mapping[str, Any], current: Mapping[str, Any]) -> Iterator[str]:
    yield from (f"{name}: is missing" for name in stored if name not in current)
    yield from (f"{name}: is new" for name in current if name not in stored)


def _compare_digests(stored: Mapping[str, str], current: Mapping[str, str], message: str) -> Iterator[str]:
    yield from _compare_names(stored, current)
    yield from (f"{name}: {message}" for name in stored if name in current and stored[name] != current[name])


def _compare_models(
    case: Case, stored: Mapping[str, Any], current: Mapping[str, Any], match: Match
) -> Iterator[str]:
    yield from _compare_names(stored, current)
    for name in sorted(stored.keys() & current.keys()):
        old, new = stored[name], current[name]
        change = np.subtract([new["norm"], *new["projections"]], [old["norm"], *old["projections"]])
        error = np.abs(change).max() / old["norm"]
        if not error <= case.tolerance:
            yield f"{name}: differs by about {error:.1g} of its norm, the tolerance is {case.tolerance:g}"
        elif match >= case.exact_models and old["digest"] != new["digest"]:
            yield f"{name}: is not bit-identical (relative error: about {max(error, 1e-7):.1g} or less)"


def _compare_metrics(
    case: Case, stored: Mapping[str, Any], current: Mapping[str, Any], match: Match
) -> Iterator[str]:
    yield from _compare_names(stored, current)
    for name in sorted(stored.keys() & current.keys()):
        field = name.rpartition(" ")[2]
        old, new = (np.array(entry[name]["values"], dtype=float) for entry in (stored, current))
        if old.shape != new.shape:
            yield f"{name}: has {len(new)} values instead of {len(old)}"
            continue
        atol = _ONE_SAMPLE_TOLERANCE if field in _DISCRETE_METRICS else case.tolerance
        mismatches = np.flatnonzero(~np.isclose(new, old, rtol=case.tolerance, atol=atol, equal_nan=True))
        exact = match >= (case.exact_models if field in _FROM_TRAINING else case.exact_metrics)
        if len(mismatches):
            yield (
                f"{name}: {len(mismatches)} values differ; the first is {new[mismatches[0]]} instead of "
                f"{old[mismatches[0]]}"
            )
        elif exact and stored[name]["digest"] != current[name]["digest"]:
            yield f"{name}: is not bit-identical"
