"""Describe what differs between the set-ups of a run and its repetition, from their manifests."""

from __future__ import annotations

from collections.abc import Iterator

from decentral.files.run_records import (
    ManifestRecord,
    SessionEntry,
)


def is_same_version(original: ManifestRecord, repetition: ManifestRecord) -> bool:
    """Return whether the same commit of decentral is known to have made two runs, given their manifests."""
    commit = (original.get("git") or {}).get("commit")
    return commit is not None and commit == (repetition.get("git") or {}).get("commit")


def list_setup_differences(original: ManifestRecord, repetition: ManifestRecord) -> Iterator[str]:
    """Yield a sentence for each recorded difference between two runs that can change their results."""
    old, new = _collect_facts(original), _collect_facts(repetition)
    for name, values in old.items():
        if new.get(name, values) != values:
            yield f"{name}: {' and '.join(sorted(values))} before, {' and '.join(sorted(new[name]))} now"
    for side, manifest in (("original", original), ("repetition", repetition)):
        if any((session.get("git") or {}).get("dirty") for session in _list_sessions(manifest)):
            yield f"decentral had uncommitted changes in the {side}"
        warnings = [text for session in manifest.get("resumed", ()) for text in session.get("warnings", ())]
        for warning in dict.fromkeys(text for text in warnings if text.startswith("module ")):
            yield f"when the {side} was resumed: {warning}"
    yield from (repetition.get("repeats") or {}).get("warnings", ())


def _list_sessions(manifest: ManifestRecord) -> list[SessionEntry]:
    """Return the records of a run's start and of each time that it was resumed."""
    return [manifest, *manifest.get("resumed", ())]


def _collect_facts(manifest: ManifestRecord) -> dict[str, set[str]]:
    """Return what a manifest says about the set-up. A fact has several values if hosts or sessions differ."""
    facts: dict[str, set[str]] = {}

    def add(name: str, value: object) -> None:
        if value is not None:
            facts.setdefault(name, set()).add(str(value))

    code = manifest.get("code") or {}
    for session in _list_sessions(manifest):
        add("commit of decentral", (session.get("git") or {}).get("commit", "unknown")[:10])
        for source in (session, *session.get("hosts", ()), {"versions": code.get("packages")}):
            add("CPU", source.get("cpu"))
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
