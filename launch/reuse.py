"""Jobs that are done are not run again: what makes two of them equal, and how one comes into another run.

Two jobs are equal if nothing differs that could change a number in their logs: settings of the arm, seed,
what the files hold that it names, the data in memory, the user's modules, the code of this project, versions
of packages, and processors. Those whose results depend on real time have no equal.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from decentral.files import read_json
from decentral.installed import PACKAGE, recorded_files
from decentral.launch.content_digest import Unreadable, content_digest
from decentral.launch.experiment import registry
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.imports import imports_of
from decentral.launch.hosts.probe import digest, python_and_packages
from decentral.launch.hosts.software import code_of_agents
from decentral.launch.hosts.user_modules import Module, locate, named_modules
from decentral.launch.run_folder.files import contents, renamed
from decentral.launch.run_folder.folder import CHECKPOINTS, HELD, TUNING, JobFolder
from decentral.launch.run_folder.manifest import HostFacts, Job

_WITHOUT_EFFECT: dict[str, Any] = {
    "name": True,
    "checkpoint": True,
    # Jobs that lost nodes do not count.
    "run": {"liveness_timeout_s", "on_node_failure", "failure_deadline_s"},
    "train": {"together"},
}
"""Settings on which no number of a job depends."""
_BY_FILE = ("decentral.nodes", "decentral.topologies")
"""Packages of which only what an arm uses decides what comes out; elsewhere any line of ours may."""


def identified(jobs: Sequence[Job], hosts: HostFacts, note: Callable[[str], None] | None = None) -> list[Job]:
    """Return the checked ``jobs`` with their identities: a hash of the code and a hash of everything else.

    A job whose data cannot be read completely gets no identity, so it is never reused. ``note`` is told why.
    """
    digests: dict[object, str] = {}
    arms: dict[str, str | None] = {}
    codes: dict[frozenset[str], str] = {}
    causes = set[str]()
    for job in jobs:
        if job.arm.name not in arms and not job.run.real:
            try:
                arms[job.arm.name] = _settings(job, digests, hosts)
            except Unreadable as error:
                arms[job.arm.name] = None
                causes.add(str(error))
    if note is not None:
        for cause in sorted(causes):
            note(f"NOTE: runs are not reused, because a change of their data would go unnoticed: {cause}")
    return [
        job
        if job.run.real or arms[job.arm.name] is None
        else replace(job, identity=f"{_known(job.arm, codes)}-{_hash([arms[job.arm.name], job.seed])}")
        for job in jobs
    ]


def still(job: Job, codes: dict[frozenset[str], str]) -> str | None:
    """The identity of ``job``, which is done; None if the code was changed meanwhile.

    Args:
        job: the job.
        codes: see ``_known``.
    """
    if job.identity is None:
        return None
    return job.identity if job.identity.startswith(f"{_known(job.arm, codes)}-") else None


def _known(arm: Arm, codes: dict[frozenset[str], str]) -> str:
    """``code_of`` an arm; ``codes`` has what was found a moment ago, by the names of an arm's parts."""
    parts = frozenset(f"{kind} {part.name}" for kind, part in arm.parts.items())
    if parts not in codes:
        codes[parts] = code_of(arm)
    return codes[parts]


def _settings(job: Job, digests: dict[object, str], hosts: HostFacts) -> str:
    """Return a hash of all but the code that determines the arm of ``job``. ``digests`` is a cache."""
    arm = job.arm
    files = {path: hashlib.sha256(content).hexdigest() for path, content in contents(arm).items()}
    table = renamed(arm, files).model_dump(mode="json", exclude=_WITHOUT_EFFECT)
    training = job.run.training
    task = arm.data.name, repr(training.task)  # tasks of two modules can have the same repr
    if task not in digests:
        loaded = None if training.untrained else training.task.load()
        digests[task] = content_digest({f"task {arm.data.name}": (job.run.world.outline, loaded)}, files)
    own = _own_objects(arm)
    if (names := tuple(own)) not in digests:
        digests[names] = content_digest(own)
    # GPUs are not among what is known of hosts; those of one host stay the same.
    machines = {name if arm.train.device != "cpu" else known["cpu"] for name, known in hosts.items()}
    return _hash([table, digests[task], digests[names], sorted(machines), python_and_packages()])


def _hash(value: Any) -> str:
    return hashlib.blake2b(json.dumps(value, sort_keys=True).encode(), digest_size=12).hexdigest()


def _own_objects(arm: Arm) -> dict[str, object]:
    """Return the modules that ``arm`` names. Of a script or notebook, only the named objects count."""
    found: dict[str, object] = {name: sys.modules.get(name) for name in named_modules([arm]) - {"__main__"}}
    for part in [*arm.parts.values(), *([arm.adversaries.attack] if arm.adversaries else [])]:
        if registry.module_of(part.name) == "__main__":
            found[part.name] = getattr(sys.modules["__main__"], part.name.partition(":")[2])
    return dict(sorted(found.items()))


def code_of(arm: Arm) -> str:
    """Digest of this project, of the modules that parts of ``arm`` are of, and of what these import."""
    classes = [registry.resolve(kind, part.name) for kind, part in arm.parts.items() if kind != "mix"]
    waiting = [*(cls.__module__ for cls in classes), *named_modules([arm])]
    by_file = tuple(f"{package.replace('.', '/')}/" for package in _BY_FILE)
    files = [file for file in code_of_agents(PACKAGE.parent) if file.endswith(".py")]
    whole = [file for file in files if not file.startswith(by_file)]
    found: dict[str, str | None] = {"decentral": digest({str(PACKAGE.parent): whole})}
    while waiting:
        name = waiting.pop()
        if name.rpartition(".")[0] not in _BY_FILE:
            name = name.partition(".")[0]
        if name in found or name in sys.stdlib_module_names:
            continue
        found[name] = None
        if (module := locate(name)) is not None:
            found[name] = module.digest or _version(module)
            for file in module.files:
                waiting += imports_of(module.root / file) if file.endswith(".py") else ()
    return _hash(found)


def _version(module: Module) -> str:
    """Return a text that changes when the installed ``module`` is upgraded. Its files are not read."""
    recorded = recorded_files(module.root, module.name) or recorded_files(module.root, f"{module.name}.py")
    if checksums := [line for line in recorded if b",sha256=" in line]:
        return hashlib.sha256(b"".join(checksums)).hexdigest()
    return str(getattr(sys.modules.get(module.name), "__version__", None))


class Finished(NamedTuple):
    """A job of another run, and what that run's manifest says of it."""

    folder: JobFolder
    entry: Mapping[str, Any]


def finished(out: Path) -> dict[str, Finished]:
    """All jobs in the runs below ``out`` that are done, by their identity; of equal ones the newest."""
    found = {}
    manifests = [*out.glob("*/manifest.json"), *out.glob(f"*/{TUNING}/manifest.json")]
    for path in sorted(manifests, key=lambda path: path.parent.name):
        for entry in read_json(path).get("jobs", []):
            if entry["state"] == "done" and entry.get("identity") and not entry.get("lost"):
                found[entry["identity"]] = Finished(JobFolder(path.parent / entry["folder"]), entry)
    return found


def take(job: Job, source: JobFolder) -> bool:
    """Put the files of ``source``, an equal job, into the folder of ``job``; False if any is missing.

    They are the same files where both are on one disk, else copies: a job that is done is never written to.
    """
    if not _is_whole(source, job.arm):
        return False
    try:
        shutil.copytree(
            source.path,
            job.folder.path,
            copy_function=_link,
            ignore=shutil.ignore_patterns(CHECKPOINTS, "before-*", HELD),
        )
    except OSError:  # e.g. somebody removes that run
        shutil.rmtree(job.folder.path, ignore_errors=True)
        return False
    return True


def _link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _is_whole(folder: JobFolder, arm: Arm) -> bool:
    """Whether all files are there: people remove some to save space."""
    files = [folder.metrics, folder.network, *map(folder.node_log, range(arm.nodes))]
    files += map(folder.model, range(arm.nodes)) if arm.run.save_models else ()
    return all(path.is_file() for path in files)
