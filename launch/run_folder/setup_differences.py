"""Describe what differs between the set-ups of a run and its repetition, from their records."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path

from decentral.errors import format_toml_value, join_with_and
from decentral.files.old_settings import OUTDATED
from decentral.files.run_records import (
    JobEntry,
    ManifestRecord,
    SessionEntry,
    flatten_settings,
    list_jobs_with_hosts,
    list_sessions,
    read_resolved,
)

_CPU = "CPU"


class CpuDifference(str):
    """The sentence which says that two runs have used different CPUs."""


def is_same_version(original: ManifestRecord, repetition: ManifestRecord) -> bool:
    """Return whether the same commit of decentral is known to have started and resumed two runs."""
    sessions = list_sessions(original) + list_sessions(repetition)
    commits = {(session.get("git") or {}).get("commit") for session in sessions}
    return len(commits) == 1 and None not in commits


def list_setup_differences(original: ManifestRecord, repetition: ManifestRecord) -> Iterator[str]:
    """Yield a sentence for each recorded difference between two runs that can change their results."""
    old, new = _collect_facts(original), _collect_facts(repetition)
    for name, values in old.items():
        if new.get(name, values) != values:
            text = f"{name}: {' and '.join(sorted(values))} before, {' and '.join(sorted(new[name]))} now"
            yield CpuDifference(text) if name == _CPU else text
    for side, manifest in (("original", original), ("repetition", repetition)):
        if any((session.get("git") or {}).get("dirty") for session in list_sessions(manifest)):
            yield f"decentral had uncommitted changes in the {side}"
        warnings = [text for session in manifest.get("resumed", ()) for text in _list_module_changes(session)]
        for warning in dict.fromkeys(warnings):
            yield f"when the {side} was resumed: {warning}"
    yield from (repetition.get("repeats") or {}).get("warnings", ())


def list_setting_differences(original: Path, repetition: Path, arms: Collection[str]) -> Iterator[str]:
    """Yield a sentence for each setting of the ``arms`` that has different values in two run folders."""
    old, new = (
        {arm["name"]: flatten_settings(arm) for arm in read_resolved(run).get("arms", ())}
        for run in (original, repetition)
    )
    affected: dict[str, list[str]] = {}
    for name in filter(arms.__contains__, old):
        for key, before in old[name].items():
            now = new[name].get(key, before)
            if now != before and key != OUTDATED:
                change = f"{key}: {format_toml_value(before)} before, {format_toml_value(now)} now"
                affected.setdefault(change, []).append(f'"{name}"')
    for change, names in affected.items():
        yield f"{change}, which concerns {join_with_and(names)}"


def explain_moved_jobs(original: ManifestRecord, repetition: ManifestRecord) -> dict[str, str]:
    """Return how the hosts can have changed the results of a job, by job name, such as ``EL seed 1``."""
    old_jobs, new_jobs = (
        {f"{job['arm']} seed {job['seed']}": job for job in list_jobs_with_hosts(manifest)}
        for manifest in (original, repetition)
    )
    pairs = list_rounding_pairs(original) + list_rounding_pairs(repetition)
    hosts = [host for job in (*old_jobs.values(), *new_jobs.values()) for host in job["ran_on"]]
    trials = {(host["host"], host["cpu"], host["trial"], host["digest"]) for host in hosts if "trial" in host}
    has_same_trials = is_same_version(original, repetition)
    # If a trial gives two results on one host, as with unseeded code, it says nothing about rounding.
    is_repeatable = not has_same_trials or len(trials) == len({trial[:-1] for trial in trials})

    def explain(old: JobEntry, new: JobEntry) -> str | None:
        before, now = ({(host["host"], host["cpu"]) for host in job["ran_on"]} for job in (old, new))
        if before == now and (len(now) == 1 or old.get("placement") == new.get("placement")):
            return None
        digests = {host.get("digest") for host in (*old["ran_on"], *new["ran_on"])}
        if has_same_trials and None not in digests:
            rounds_differently = len(digests) > 1
        else:  # Hosts count as equal if they differ from the same reference hosts.
            references = {frozenset(one for one, other in pairs if other == name) for name, _ in before | now}
            rounds_differently = len(references) > 1
        if rounds_differently and is_repeatable:
            return "moved between hosts that round differently"
        return "ran on other processors" if len({cpu for _, cpu in before | now}) > 1 else None

    shared = old_jobs.keys() & new_jobs.keys()
    return {name: cause for name in shared if (cause := explain(old_jobs[name], new_jobs[name]))}


def list_rounding_pairs(manifest: ManifestRecord) -> list[tuple[str, str]]:
    """Return the pairs of hosts that a run has found to round differently, with the reference host first."""
    return re.findall(r"^hosts (.+) and (.+) round differently", "\n".join(manifest.get("notes", ())), re.M)


def _list_module_changes(session: SessionEntry) -> list[str]:
    """Return a resume's warnings about edited modules. Before 0.6.0, only their wording marked them."""
    old_style = [text for text in session.get("warnings", ()) if text.startswith("module ")]
    return session.get("module_changes", old_style)


def _collect_facts(manifest: ManifestRecord) -> dict[str, set[str]]:
    """Return what a manifest says about the set-up. A fact has several values if hosts or sessions differ."""
    facts: dict[str, set[str]] = {}

    def add(name: str, value: object) -> None:
        if value is not None:
            facts.setdefault(name, set()).add(str(value))

    code = manifest.get("code") or {}
    for session in list_sessions(manifest):
        add("commit of decentral", (session.get("git") or {}).get("commit", "unknown")[:10])
        for source in (session, *session.get("hosts", ()), {"versions": code.get("packages")}):
            add(_CPU, source.get("cpu"))
            for package, version in (source.get("versions") or {}).items():
                add(f"version of {package}", version)
    for job in manifest.get("jobs", ()):
        add(f'training engine of arm "{job["arm"]}"', job.get("engine"))
        for device in (job.get("devices") or {}).values():
            add("training device", device)
    for task, checksums in (manifest.get("data") or {}).items():
        for checksum in checksums:
            add(f"checksum of the data of {task}", checksum)
    for name, checksum in (code.get("files") or {}).items():
        add(f"checksum of {name}", checksum[:8])
    return facts
