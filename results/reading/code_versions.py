"""Say which versions of the user's code have produced the results of a run."""

from __future__ import annotations

from decentral.files.run_records import (
    ManifestRecord,
    get_code_history,
)

_NAMED_JOBS = 3


def list_job_versions(manifest: ManifestRecord) -> list[str]:
    """Describe the versions that each job has used. The list is empty if the run has only one version."""
    return [
        f"{job} used " + " and ".join(f"version {version} from round {first}" for version, first in parts)
        for job, parts in get_code_history(manifest)["jobs"].items()
    ]


def describe_code_edits(manifest: ManifestRecord) -> list[str]:
    """Return warnings about the edits of the user's files that have reached a run."""
    warnings = []
    if jobs := list_job_versions(manifest):
        earlier = manifest["code_versions"]["earlier"]
        files = ", ".join(sorted({name for code in earlier for name in code["edited"]}))
        folders = " and ".join(code["folder"] for code in (*earlier, manifest["code"]))
        more = f"; the report lists all {len(jobs)} jobs" if jobs[_NAMED_JOBS:] else ""
        warnings.append(
            f"The run was resumed with edited code ({files}), and keeps the versions in {folders}: "
            f"{'; '.join(jobs[:_NAMED_JOBS])}{more}."
        )
    if names := ", ".join(manifest.get("edited_files", ())):
        warnings.append(
            f"Your code reads {names}, which changed during the run, so jobs may have read either version."
        )
    return warnings
