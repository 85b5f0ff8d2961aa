"""The formats of a run folder's ``manifest.json`` and ``resolved.json``.

Any key may be missing, because an older release did not write it or because the file is damaged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, TypeAlias, TypedDict, cast

from decentral.files.event_log import read_json
from decentral.files.old_settings import upgrade_settings

JobHost: TypeAlias = Mapping[str, str]
"""A host of a job: its name ``host`` and its ``cpu``.

The optional keys ``trial`` and ``digest`` hash the settings and the result of its trial training.
"""


class JobEntry(TypedDict, total=False):
    """One job in the manifest. ``Job`` and ``Outcome`` (launch/run_folder/manifest.py) explain its fields."""

    arm: str
    seed: int
    folder: str  # relative to the run folder
    state: str
    cause: str | None
    host_failed: bool
    wall_s: float | None
    stalls: list[Mapping[str, Any]]
    restarts: list[dict[str, Any]]
    lost: list[dict[str, Any]]
    engine: str | None
    compiled: bool
    training: Mapping[str, Mapping[str, Any]]
    placement: Mapping[str, str] | None
    helper_host: str | None
    ran_on: Sequence[JobHost]  # unlike ``placement``, this includes the hosts before a restart or resume
    devices: Mapping[str, str] | None
    data_fingerprint: str | None
    identity: str | None
    taken_from: str | None  # the folder of the job whose results were reused
    checksum: str | None
    late_files: int
    checkpoint: dict[str, Any] | None  # only in a resume's list of jobs: where the job has continued


class ModuleChange(str):
    """The warning that one of the user's modules has changed since a run started."""


class SessionEntry(TypedDict, total=False):
    """What is recorded at the start of a run, and again at each resume."""

    command: list[str]
    started_utc: str
    versions: dict[str, str]
    git: dict[str, Any] | None
    hosts: list[dict[str, Any]]
    jobs: list[JobEntry]
    warnings: list[str]  # what has changed since the start
    module_changes: list[str]  # those of the warnings that concern the user's modules
    before_s: float  # the wall-clock time of the earlier sessions


class CodeVersions(TypedDict):
    """The earlier versions of the user's code, and the versions of each job with their first rounds."""

    earlier: list[dict[str, Any]]
    jobs: dict[str, list[list[int]]]


class ManifestRecord(SessionEntry, total=False):
    """The contents of ``manifest.json``: how the run was started, and how far each job has come."""

    v: int
    name: str
    launcher: dict[str, Any] | None
    executor: Literal["processes", "inline"]
    clock: str
    state: str
    cause: str | None
    exit_code: int | None
    ended_utc: str | None
    distrust: Sequence[str]
    resumed: list[SessionEntry]
    resume_options: list[str]
    notes: list[str]
    spectral_gap: str | None
    reuse: bool | None  # the option of that name
    overrides: Sequence[str] | None
    settings: dict[str, str]  # the checksums of the files with the settings
    data: dict[str, list[str]]  # the checksums of each task's samples
    script_classes: dict[str, str]  # a digest of each class from a script, with all that it can reach
    script_options: dict[str, str]  # a digest of each function and plain value that these classes can reach
    script_inputs: dict[str, str]  # the same, without the entries that the classes do not read
    arguments_in: str  # see launch/run_folder/arguments.py
    files: dict[str, dict[str, str]]  # the copy and the checksum of each input file
    modules: dict[str, dict[str, Any]]  # the folder and the hash of each of the user's modules
    code: dict[str, Any]  # the fields of ``UserCode``
    code_versions: CodeVersions
    edited_files: list[str]
    extends: str
    repeats: dict[str, Any]


class ResolvedRecord(TypedDict, total=False):
    """The contents of ``resolved.json``. ``Experiment`` (launch/experiment/schema.py) explains its fields."""

    rules: int  # see decentral/files/old_settings.py
    name: str
    description: str
    files: list[str]
    seeds: list[int]
    target: float | None
    arms: list[dict[str, Any]]
    sweep: dict[str, Any]
    tune: dict[str, Any] | None
    tuned: dict[str, Any]
    variants: dict[str, dict[str, Any]]
    by_mean_rank: bool
    ignored_topologies: dict[str, str]


def read_manifest(run: Path) -> ManifestRecord:
    """Return the manifest of the run folder ``run``. It is empty if the file is missing or damaged."""
    return cast(ManifestRecord, read_json(run / "manifest.json"))


def list_sessions(manifest: ManifestRecord) -> list[SessionEntry]:
    """Return the records of a run's start and of each time that it was resumed."""
    return [manifest, *manifest.get("resumed", ())]


def list_jobs_with_hosts(manifest: ManifestRecord) -> list[JobEntry]:
    """Return the jobs of ``manifest``, with every host that may have computed a part of a job in ``ran_on``.

    Earlier releases lack that key, and a killed launcher has not updated it for the jobs that were running.
    """
    sessions = list_sessions(manifest)
    hosts = [
        [{"host": each["host"], "cpu": each["cpu"]} for each in session.get("hosts", ())]
        for session in sessions
    ]
    all_hosts = [host for session_hosts in hosts for host in session_hosts]
    continued = {
        (job["arm"], job["seed"])
        for session in sessions
        for job in session.get("jobs", ())
        if job.get("checkpoint")
    }

    def find_hosts(job: JobEntry) -> Sequence[JobHost]:
        if "ran_on" in job:
            return [*job["ran_on"], *hosts[-1]] if job["state"] == "waiting" else job["ran_on"]
        if (job["arm"], job["seed"]) in continued or any(each["rounds"] for each in job.get("restarts", ())):
            return all_hosts
        return [each for each in all_hosts if each["host"] in (job.get("placement") or ())] or all_hosts

    return [job | {"ran_on": find_hosts(job)} for job in manifest.get("jobs", ())]


def get_code_history(manifest: ManifestRecord) -> CodeVersions:
    """Return the earlier versions of the user's code. There are none unless a resume has taken edits."""
    return manifest.get("code_versions") or {"earlier": [], "jobs": {}}


def read_resolved(run: Path) -> ResolvedRecord:
    """Return the settings of the run folder ``run``, converted to today's rules.

    They are empty if the file is missing or is not JSON.
    """
    resolved = read_json(run / "resolved.json")
    with suppress(AttributeError, LookupError, TypeError):  # The callers report a damaged record.
        upgrade_settings(resolved)
    return cast(ResolvedRecord, resolved)


def flatten_settings(settings: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    """Flatten nested settings into the dotted keys that users write.

    For example, ``{"a": {"settings": {"b": 1}}}`` becomes ``{"a.b": 1}``. The level ``settings`` is removed,
    because resolved.json stores a component's settings under that key, whereas experiment files put them next
    to the component's name. Empty tables are omitted.
    """
    flattened: dict[str, Any] = {}
    for key, value in settings.items():
        if isinstance(value, Mapping):
            flattened |= flatten_settings(value, prefix if key == "settings" else f"{prefix}{key}.")
        else:
            flattened[f"{prefix}{key}"] = value
    return flattened
