"""Combine several runs into one ``Run``, from their logs and records alone. The runs stay unchanged."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import Any, TypeAlias

from decentral.errors import ConfigError, format_ranges, join_with_and
from decentral.files.old_settings import normalize_stragglers
from decentral.files.run_records import (
    ManifestRecord,
    ResolvedRecord,
)
from decentral.results.reading.arm_versions import ArmVersion
from decentral.results.reading.code_versions import describe_code_edits
from decentral.results.reading.read import open_run, read_logs
from decentral.results.reading.run_data import TUNING_FOLDER, Job, Run, StoredRun
from decentral.results.reading.scenarios import is_sweep

_Arms: TypeAlias = dict[str, list[ArmVersion]]
"""The arms of the combined run by name, each with its versions in the runs that contribute to it."""
_ADVICE = "write a separate report for each run"


def combine_runs(folders: Sequence[Path]) -> Run:
    """Read the runs in ``folders`` as if one run had executed all their jobs.

    Arms with one name are merged unless ``ArmVersion.list_differences`` finds a difference. The result's
    ``folder`` is the one that contains the first run.

    Raises:
        ConfigError: a folder is not a run folder, or the runs cannot be compared.
    """
    sources = tuple(open_run(Path(folder).resolve()) for folder in folders)
    _check_sources(sources)
    arms, warnings = _group_versions(_list_versions(sources))
    jobs = [job for name, versions in arms.items() for job in _select_jobs(name, versions)]
    resolved = _merge_experiments(sources, arms)
    seeds = {name: format_ranges(job.seed for job in jobs if job.arm == name) for name in arms}
    if is_sweep(resolved) and (warnings or len(set(seeds.values())) > 1):
        cause = warnings[0] if warnings else f"The seeds differ ({_list_values(seeds)})."
        raise ConfigError(f"these sweeps cannot be combined. {cause} Write a separate report for each run.")
    manifest = _merge_manifests(sources, jobs)
    run = read_logs(StoredRun(sources[0].folder.parent, manifest, resolved, jobs))
    for problem in run.problems:
        if problem.where == "nodes/*.jsonl":  # The metrics differ.
            raise ConfigError(f"{problem.what}; {_ADVICE}")
    if listed := _list_values({name: text for name, text in seeds.items() if name not in run.references}):
        warnings.append(f"The seeds differ ({listed}). Only shared seeds are paired, and no arm wins.")
    warnings += _describe_unequal_runs(sources, arms)
    return replace(run, sources=sources, warnings=tuple(dict.fromkeys(warnings)))


def _check_sources(sources: Sequence[StoredRun]) -> None:
    """Raise ``ConfigError`` if the records of the runs show that they cannot be combined."""
    if not sources:
        raise ConfigError("the list of runs is empty; name at least one run")
    sweep = next((source for source in sources if is_sweep(source.resolved)), None)
    for source in sources:
        if "jobs" not in source.manifest or "arms" not in source.resolved:
            raise ConfigError(
                f"{source.folder}: manifest.json or resolved.json is missing or damaged; leave out this run"
            )
        if sweep is None:
            continue
        if source.resolved.get("sweep") != sweep.resolved["sweep"] or _is_tuned(source) != _is_tuned(sweep):
            raise ConfigError(
                f"{sweep.folder} is a sweep, so it can be combined only with runs that have the same [sweep] "
                f"and {'use' if _is_tuned(sweep) else 'no'} [tune], unlike {source.folder}; {_ADVICE}, or "
                "put all arms and values into one sweep"
            )
    splits = {
        f'"{arm["name"]}" of {source.folder.name}': arm["evaluate"].get("split", "test")
        for source in sources
        for arm in source.resolved["arms"]
    }
    if listed := _list_values(splits):
        raise ConfigError(f"the metrics cannot be compared, because evaluate.split is {listed}; {_ADVICE}")


def _is_tuned(source: StoredRun) -> bool:
    return "tuned" in source.resolved or (source.folder / TUNING_FOLDER / "manifest.json").is_file()


def _list_versions(sources: Sequence[StoredRun]) -> Iterator[ArmVersion]:
    """Yield the arms of all runs. An arm that one run did not select is taken from the other runs."""
    planned = {entry["arm"] for source in sources for entry in source.manifest["jobs"]}
    names: dict[str, str] = {}  # An input file is known by its contents, whatever its path is in each run.
    for number, source in enumerate(sources, 1):
        paths = {}
        for path, copy in (source.manifest.get("files") or {}).items():
            name = f"{path} (run {number})" if path in names.values() else path
            paths[path] = names.setdefault(copy["sha256"], name)
        for arm in source.resolved["arms"]:
            jobs = [job for job in source.jobs if job.arm == arm["name"]]
            if arm["name"] not in planned or any(job.state != "not started" for job in jobs):
                yield ArmVersion(number, source, _normalize_settings(arm, paths), jobs)


def _normalize_settings(arm: Mapping[str, Any], paths: Mapping[str, str]) -> dict[str, Any]:
    """Return a copy of ``arm`` with the new ``paths``, and with its network in one form for all releases."""

    def replace_paths(table: dict[str, Any]) -> dict[str, Any]:
        return table | {key: paths.get(str(value), value) for key, value in table.items() if key != "name"}

    settings: dict[str, Any] = json.loads(json.dumps(arm), object_hook=replace_paths)
    normalize_stragglers(settings["network"])
    return settings


def _group_versions(versions: Iterator[ArmVersion]) -> tuple[_Arms, list[str]]:
    """Return the arms of the combined run, and a sentence for each version that had to stay apart."""
    groups: dict[str, list[list[ArmVersion]]] = {}
    for version in versions:
        known = groups.setdefault(version.settings["name"], [])
        fitting = [group for group in known if not any(map(version.list_differences, group))]
        fitting.sort(key=lambda group: version.code_hashes.isdisjoint(group[0].code_hashes))
        if fitting:
            fitting[0].append(version)
        else:
            known.append([version])
    arms: _Arms = {}
    sentences = []
    for name, known in groups.items():
        labels: list[str] = []
        for group in known:
            label = f"{name} (run {group[0].number})" if known[1:] else name
            while known[1:] and label in groups:  # The user has given another arm this name.
                label += "+"
            arms[label] = group
            labels.append(label)
        for label, group in zip(labels[1:], known[1:], strict=True):
            clauses = "; ".join(next(filter(None, map(group[0].list_differences, known[0]))))
            sentences.append(
                f'"{label}" from {group[0].source.folder.name} differs from "{labels[0]}": {clauses}.'
            )
    return arms, sentences


def _select_jobs(name: str, versions: Sequence[ArmVersion]) -> list[Job]:
    """Return one job for each seed of an arm: the first intact job if there is one."""
    jobs = []
    for version in versions:
        for job in version.jobs:
            folder = job.folder and str(version.source.folder / job.folder)
            jobs.append(replace(job, arm=name, folder=folder, origin=(version.source.folder, job.arm)))
    jobs.sort(key=lambda job: (job.seed, job.state != "done", bool(job.lost), job.folder is None))
    by_seed: dict[int, Job] = {}
    for job in jobs:
        by_seed.setdefault(job.seed, job)
    return list(by_seed.values())


def _merge_experiments(sources: Sequence[StoredRun], arms: _Arms) -> ResolvedRecord:
    """Return the contents of resolved.json for the combined run. Tuned arms become ordinary arms."""
    sweeps = [source.resolved for source in sources if is_sweep(source.resolved)]
    variants = {
        name: each for source in sources if sweeps for name, each in source.resolved["variants"].items()
    }
    ignored = {}
    for name, versions in arms.items():
        for version in versions:
            stored_name = variants[name]["arm"] if sweeps else version.settings["name"]
            if topology := version.source.resolved.get("ignored_topologies", {}).get(stored_name):
                ignored[stored_name if sweeps else name] = topology
    targets = [source.resolved.get("target") for source in sources]
    return {
        "description": f"This report combines {join_with_and([source.folder.name for source in sources])}.",
        "seeds": sorted({job.seed for source in sources for job in source.jobs}),
        "target": next((target for target in targets if target is not None), None),
        "sweep": sweeps[0]["sweep"] if sweeps else {},
        "variants": variants,
        "ignored_topologies": ignored,
        "arms": [{**versions[0].settings, "name": name} for name, versions in arms.items()],
    }


def _merge_manifests(sources: Sequence[StoredRun], jobs: Sequence[Job]) -> ManifestRecord:
    """Return the fields of manifest.json that describe the combined run as a whole."""
    manifests = [source.manifest for source in sources]
    unfinished = {job.origin[0] for job in jobs if job.origin and job.state != "done"}
    gaps = [each.get("spectral_gap") for each in manifests]
    clocks = {kind for each in manifests for kind in each["clock"].removesuffix(" (inline)").split(" and ")}
    return {
        "name": " + ".join(dict.fromkeys(each["name"] for each in manifests)),
        "state": next((each.manifest["state"] for each in sources if each.folder in unfinished), "done"),
        "clock": " and ".join(sorted(clocks)),
        "notes": list(dict.fromkeys(note for each in manifests for note in each.get("notes", ()))),
        "spectral_gap": "; ".join(dict.fromkeys(filter(None, gaps))),
    }


def _describe_unequal_runs(sources: Sequence[StoredRun], arms: _Arms) -> Iterator[str]:
    """Yield the warnings about differences that the arms of a single run cannot have."""
    releases = {}
    targets = {}
    intervals = {}
    for number, source in enumerate(sources, 1):
        run = f"run {number}"
        commit = (source.manifest.get("git") or {}).get("commit", "")[:8]
        releases[run] = f"{source.manifest['versions']['decentral']} {commit}".strip()
        if source.resolved.get("target") is not None:
            targets[run] = f"{source.resolved['target']:g}"
        if seconds := {arm["run"].get("test_every_s") for arm in source.resolved["arms"]} - {None}:
            intervals[run] = " or ".join(f"{each:g} s" for each in sorted(seconds))
        yield from (f"Run {number}: {text}" for text in describe_code_edits(source.manifest))
        if _is_tuned(source):
            yield f"Run {number} has tuned hyperparameters. Its own report shows the tuning."
    for values, sentence in (
        (releases, "The versions of decentral differ ({}). The changelog lists the affected results."),
        (targets, "The runs set different targets ({}). The first one is the default."),
        (intervals, "The evaluation intervals differ ({}), so the times are not equally precise."),
    ):
        if listed := _list_values(values):
            yield sentence.format(listed)
    for (one, *_), (other, *_) in combinations(arms.values(), 2):
        if one.number != other.number and one.settings["name"] != other.settings["name"]:
            first, second = sorted([one.number, other.number])
            for name in one.list_changed_inputs(other):
                yield f"The arms of runs {first} and {second} use different versions of {name}."


def _list_values(values: Mapping[str, str]) -> str:
    """Return each distinct value with its first key, as in ``1 in A and 2 in B``, or "" if all are equal."""
    keys: dict[str, str] = {}
    for key, value in values.items():
        keys.setdefault(value, key)
    return join_with_and([f"{value} in {key}" for value, key in keys.items()]) if len(keys) > 1 else ""
