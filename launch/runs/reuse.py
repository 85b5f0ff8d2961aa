"""Reuse finished jobs from earlier runs instead of computing them again.

Each job has an *identity*, a hash of everything that could change a number in its logs: the arm's settings,
the seed, the contents of its input files, the loaded data, the user's modules, decentral's code, the package
versions and the operating system. Jobs with the same identity have the same results on the same processors,
so a job is reused only if the processors that ran it are among the hosts. A job whose results depend on
wall-clock time has no identity.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from decentral.files.integrity import find_damage, lacks_models, sync_job
from decentral.files.run_records import (
    JobEntry,
    JobHost,
    read_manifest,
)
from decentral.host.facts import software_versions
from decentral.host.file_checks import hash_files
from decentral.installed import LACKS_LINKS, PACKAGE, recorded_files
from decentral.launch.experiment import registry
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.software import list_agent_files
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.run_folder.folder import CHECKPOINTS, LOCK_FILE, TUNING, JobFolder
from decentral.launch.run_folder.input_files import read_input_files, replace_arm_paths
from decentral.launch.run_folder.manifest import HostFacts, Job, Manifest
from decentral.launch.user_code.content_digest import UnreadableError, content_digest
from decentral.launch.user_code.file_sets import list_module_files
from decentral.launch.user_code.imports import parse_imports
from decentral.launch.user_code.late_files import find_changed_file, read_late_files
from decentral.launch.user_code.needed_code import Inventory, find_strings
from decentral.launch.user_code.user_modules import Module, locate_module, named_modules
from decentral.notes import Note
from decentral.system import SYSTEM_NAME

_IGNORED_SETTINGS: dict[str, Any] = {
    "name": True,
    "checkpoint": True,
    # These settings affect the results only if a node is lost for good, and such jobs are never reused.
    "run": {"liveness_timeout_s", "on_node_failure", "outage_timeout_s", "failure_deadline_s"},
    "train": {"together"},
}
"""Settings that do not affect a job's results and are therefore left out of its identity."""
_HASHED_PER_MODULE = ("decentral.nodes", "decentral.topologies")
"""Packages of which only the modules that an arm uses enter its identity. All other decentral code does."""
_DIFFERENCES = (
    "with different code",
    "with different settings or data",
    "with different versions of Python or packages, or on another operating system",
)
"""How to describe a difference in each of the three hashes that make up an identity."""
_REAL_TIME_CAUSE = (
    'the results depend on real time (run.clock = "wall" or compute.time_per_round = "measured")'
)


@announce_if_slow("hashing the code and the data")
def assign_identities(
    jobs: Sequence[Job], hosts: HostFacts, note: Callable[[str], None] | None = None
) -> list[Job]:
    """Return ``jobs`` with their identities, the hashes that decide whether a job's results can be reused.

    The jobs must have been validated already. A job gets no identity, and is never reused, if its results
    depend on wall-clock time or if its data cannot be hashed. ``note`` receives one message for each distinct
    reason why jobs have no identity. Every job also gets ``hosts`` as its ``available_hosts``.
    """
    digests: dict[object, str] = {}
    settings: dict[str, str] = {}
    causes: dict[str, str] = {}
    for job in {job.arm.name: job for job in reversed(jobs)}.values():
        if job.spec.depends_on_machine_speed:
            causes[job.arm.name] = _REAL_TIME_CAUSE
            continue
        try:
            settings[job.arm.name] = _hash_settings(job, digests)
        except UnreadableError as error:
            causes[job.arm.name] = f"a change of their data would go unnoticed: {error}"
    if note is not None:
        for cause, count in Counter(causes[job.arm.name] for job in jobs if job.arm.name in causes).items():
            note(f"{count} of {len(jobs)} jobs can never be reused, because {cause}")
    code_digests: dict[frozenset[str], str] = {}
    packages = _hash([software_versions(), SYSTEM_NAME])

    def identify(job: Job) -> Job:
        arm = job.arm
        hashes = _cached_code_digest(arm, code_digests), _hash([settings[arm.name], job.seed]), packages
        return replace(job, identity="-".join(hashes))

    available = [{"host": name, "cpu": facts["cpu"]} for name, facts in hosts.items()]
    jobs = [replace(job, available_hosts=available) for job in jobs]
    return [identify(job) if job.arm.name in settings else job for job in jobs]


def warn_about_part(jobs: Sequence[Job], causes: Sequence[str]) -> Iterator[str]:
    """Yield warnings if the results of a run with ``--part`` cannot be reused later.

    ``--part`` runs a subset of an experiment's jobs. A later run with ``--reuse`` collects the results of all
    subsets, but it must repeat any job that is not reusable. ``causes`` lists the reasons why some of the
    ``jobs`` are not reusable.
    """
    for cause in causes:
        warning = Note.warning(
            f"--part: {cause}. A later --reuse runs them again, so combine the parts with decentral report"
        )
        yield str(warning)
    if any(job.identity and job.arm.train.device != "cpu" for job in jobs):
        warning = Note.warning(
            '--part: unless train.device = "cpu", a later --reuse takes only the jobs of its '
            "own host and repeats the others. Combine the parts with decentral report"
        )
        yield str(warning)


def recheck_identity(job: Job, code_digests: dict[frozenset[str], str]) -> str | None:
    """Return ``job.identity``, or None if the source code was edited while the job ran.

    The identity is the hash of code, settings and data under which later runs may reuse the job's results.

    Args:
        job: the finished job.
        code_digests: a cache of source-code hashes, which several calls can share.
    """
    if job.identity is None:
        return None
    return job.identity if job.identity.startswith(f"{_cached_code_digest(job.arm, code_digests)}-") else None


def _cached_code_digest(arm: Arm, code_digests: dict[frozenset[str], str]) -> str:
    """Return the hash of the source code that ``arm`` uses, with ``code_digests`` as a cache.

    Arms with the same components (algorithm, task and so on) share one cache entry.
    """
    key = frozenset(f"{kind} {component.name}" for kind, component in arm.components.items())
    if named_modules([arm]):  # any setting may name a module that the user's code imports
        key |= find_strings(arm.model_dump(exclude={"name"}))
    if key not in code_digests:
        code_digests[key] = hash_code(arm)
    return code_digests[key]


def _hash_settings(job: Job, digests: dict[object, str]) -> str:
    """Return a hash of the settings and data of the job's arm. ``digests`` is a cache."""
    arm = job.arm
    files = {path: hashlib.sha256(content).hexdigest() for path, content in read_input_files(arm).items()}
    table = replace_arm_paths(arm, files).model_dump(mode="json", exclude=_IGNORED_SETTINGS)
    if arm.train.device != "cpu":  # On a GPU, the number of batched models affects the rounding.
        table["train"]["together"] = arm.train.together
    training = job.spec.training
    task = arm.data.name, repr(training.task)  # tasks of two modules can have the same repr
    if task not in digests:
        loaded = None if training.untrained else training.task.load()
        digests[task] = content_digest({f"task {arm.data.name}": (job.spec.world.outline, loaded)}, files)
    custom = _custom_objects(arm)
    if (names := tuple(custom)) not in digests:
        digests[names] = content_digest(custom)
    # The target belongs to the experiment. It affects only the jobs that stop at it.
    return _hash([table, job.spec.world.stop_target, digests[task], digests[names]])


def _hash(value: Any) -> str:
    return hashlib.blake2b(json.dumps(value, sort_keys=True).encode(), digest_size=12).hexdigest()


def _custom_objects(arm: Arm) -> dict[str, object]:
    """Return the user's own modules that ``arm`` refers to, by name, so that they can be hashed.

    If the arm uses a class that is defined in a script or notebook, the result holds only that class instead
    of the whole ``__main__`` module.
    """
    objects: dict[str, object] = {name: sys.modules.get(name) for name in named_modules([arm]) - {"__main__"}}
    for name in arm.class_names:
        if registry.custom_module_name(name) == "__main__":
            objects[name] = getattr(sys.modules["__main__"], name.partition(":")[2])
    return dict(sorted(objects.items()))


def hash_code(arm: Arm) -> str:
    """Return a digest of the code that ``arm`` depends on.

    The digest covers decentral, the inventory of the user's code with its whole packages, and the
    versions of the installed packages that this code imports.
    """
    classes = [
        registry.resolve(kind, component.name) for kind, component in arm.components.items() if kind != "mix"
    ]
    inventory = Inventory([arm])
    pending = [*(cls.__module__ for cls in classes), *inventory.imports]
    excluded_folders = tuple(f"{package.replace('.', '/')}/" for package in _HASHED_PER_MODULE)
    files = list_agent_files(PACKAGE.parent)
    if LACKS_LINKS:
        files += list_module_files(PACKAGE.parent / "launch")
    core_files = [file for file in files if file.endswith(".py") and not file.startswith(excluded_folders)]
    digests: dict[str, str | None] = {"decentral": hash_files({str(PACKAGE.parent): core_files})}
    while pending:
        name = pending.pop()
        if name.rpartition(".")[0] not in _HASHED_PER_MODULE:
            name = name.partition(".")[0]
        # A script's classes are hashed by their contents, so the rest of the script may change.
        if name in digests or name in sys.stdlib_module_names or name == "__main__":
            continue
        digests[name] = None
        if (module := locate_module(name)) is not None:
            digests[name] = module.digest or _version_stamp(module)
            for file in module.files if name.startswith("decentral.") else ():
                pending += parse_imports(module.root / file)
    return _hash([digests, inventory.list_checksums()])


def _version_stamp(module: Module) -> str:
    """Return a string that changes when the installed ``module`` is upgraded, without reading its code."""
    recorded = recorded_files(module.root, module.name) or recorded_files(module.root, f"{module.name}.py")
    if checksums := [line for line in recorded if b",sha256=" in line]:
        return hashlib.sha256(b"".join(checksums)).hexdigest()
    return str(getattr(sys.modules.get(module.name), "__version__", None))


class _EarlierJob(NamedTuple):
    """A job of an earlier run, whose results may be reusable.

    It holds the job's folder relative to the output folder (``--out``), the job's record in the run's
    manifest, and the name of the experiment.
    """

    folder: Path
    entry: JobEntry
    experiment: str | None


def reuse_finished(
    jobs: Sequence[Job],
    manifest: Manifest | None,
    experiment: str,
    out: Path,
    note: Callable[[str], None],
    *,
    own_code: bool,
) -> list[Job]:
    """Reuse the results of identical jobs from other runs in ``out``, and return the jobs left to run.

    ``note`` receives messages that say which jobs were reused, and why a job runs again although an earlier
    run had it. Without a ``manifest``, this is a dry run that copies nothing. A job with the user's code is
    reused only with ``own_code``, because that code can depend on things that its identity does not cover.
    """
    by_identity: defaultdict[str, list[_EarlierJob]] = defaultdict(list)
    similar: dict[object, _EarlierJob] = {}  # keyed both by settings hash and by (arm name, seed)
    is_tuning = manifest is not None and manifest.folder.path.name == TUNING
    for earlier in _list_earlier_jobs(out):
        if identity := earlier.entry.get("identity"):
            by_identity[identity].append(earlier)
            similar.setdefault(identity.split("-")[1], earlier)
        if earlier.experiment == experiment and (earlier.folder.parts[1] == TUNING) == is_tuning:
            similar.setdefault((earlier.entry["arm"], earlier.entry["seed"]), earlier)
    remaining, sources, reasons = [], Counter[str](), defaultdict[str, list[str]](list)
    withheld = 0
    for job in jobs:
        # ``assign_identities`` has already reported why a job has no identity.
        if job.identity is None or (not own_code and _has_own_code(job.arm)):
            remaining.append(job)
            withheld += any(_can_reuse(job, out, earlier) for earlier in by_identity[job.identity or ""])
            continue
        obstacles = []
        for earlier in by_identity[job.identity]:
            obstacle = _find_obstacle(job, out / earlier.folder, earlier.entry)
            if (obstacle := obstacle or _copy_results(job, out, earlier, manifest)) is None:
                sources[earlier.folder.parts[0]] += 1
                break
            obstacles.append(obstacle)
        else:
            remaining.append(job)
            other = similar.get(job.identity.split("-")[1]) or similar.get((job.arm.name, job.seed))
            if obstacles:
                reasons[obstacles[0]].append(job.spec.name)
            elif other is not None:
                reasons[_describe_difference(job.identity, other.entry)].append(job.spec.name)
    for line in _describe_savings(sources, withheld, len(jobs)):
        note(line)
    for reason, names in reasons.items():
        more = " is" if len(names) == 1 else f" and {len(names) - 1} more are"
        note(f"{names[0]}{more} run again, because {reason}")
    return remaining


def _describe_savings(sources: Counter[str], withheld: int, total: int) -> Iterator[str]:
    """Yield how many jobs come from the runs ``sources``, and how many more ``--reuse`` would save."""
    if sources:
        runs = ", ".join(sources)
        yield f"{sources.total()} of {total} jobs are reused from {runs} (--no-reuse runs them again)"
    if withheld:
        yield (
            f"--reuse would save {withheld} of {total} jobs, which use your own code; add that option if the "
            "environment variables and files that your code reads are unchanged"
        )


def _has_own_code(arm: Arm) -> bool:
    """Return whether ``arm`` names code that belongs to neither decentral, Python nor torch."""
    return any(module.partition(".")[0] != "torch" for module in named_modules([arm]))


def _can_reuse(job: Job, out: Path, earlier: _EarlierJob) -> bool:
    obstacle = _find_obstacle(job, out / earlier.folder, earlier.entry)
    return (obstacle or _copy_results(job, out, earlier, None)) is None


def predict_pending(
    specs: Sequence[JobSpec],
    experiment: str,
    out: Path,
    hosts: HostFacts,
    note: Callable[[str], None] = lambda _: None,
    *,
    own_code: bool,
) -> list[JobSpec]:
    """Return the jobs that ``reuse_finished`` would leave to run on ``hosts``, without copying anything."""
    jobs = assign_identities([Job(spec, JobFolder(out)) for spec in specs], hosts, note)
    return [job.spec for job in reuse_finished(jobs, None, experiment, out, note, own_code=own_code)]


def _list_earlier_jobs(out: Path) -> Iterator[_EarlierJob]:
    """Yield the jobs of all runs below ``out``. Among the runs of one experiment, the newest comes first."""
    manifests = [*out.glob("*/manifest.json"), *out.glob(f"*/{TUNING}/manifest.json")]
    for path in sorted(manifests, key=lambda path: path.relative_to(out).parts, reverse=True):
        content = read_manifest(path.parent)
        for entry in content.get("jobs", []):
            yield _EarlierJob(path.parent.relative_to(out) / entry["folder"], entry, content.get("name"))


def _describe_difference(identity: str, entry: JobEntry) -> str:
    """Return a message that tells the user why the results of an earlier job cannot be reused.

    ``identity`` consists of hashes of the new job's code, settings and other inputs. ``entry`` is the record
    of the earlier job, which holds the corresponding hashes. The message says which of them differ.
    """
    hashes, earlier_hashes = identity.split("-"), (entry.get("identity") or "").split("-")
    if not entry.get("identity"):
        return "the earlier run depended on real time or on unreadable data, or its code changed while it ran"
    if len(hashes) != len(earlier_hashes):
        return "the earlier run was made by another version of decentral"
    differences = [
        text for text, one, other in zip(_DIFFERENCES, hashes, earlier_hashes, strict=True) if one != other
    ]
    return f"the earlier run was made {' and '.join(differences)}"


def find_run_difference(run: Path, identities: Collection[str]) -> str | None:
    """Return why a job of the run folder ``run`` or of its tuning has none of the ``identities``, or None.

    A file that has changed since a job read it counts as a difference too.
    """
    for folder in (run / TUNING, run):
        for entry in read_manifest(folder).get("jobs", ()):
            if entry.get("identity") not in identities:
                return min((_describe_difference(identity, entry) for identity in identities), key=len)
            if (changed := find_changed_file(read_late_files(folder / entry["folder"]))) is not None:
                return f"{changed} has changed since the earlier run read it"
    return None


def _find_obstacle(job: Job, source: Path, entry: JobEntry) -> str | None:
    """Return why ``job`` cannot reuse the identical job in ``source``, apart from damage, or None."""
    if entry["state"] != "done":
        return "the earlier run failed" if entry["state"] == "failed" else "the earlier run has not finished"
    if entry.get("lost"):
        return "the earlier run lost nodes"
    late = read_late_files(source)
    if len(late) < entry.get("late_files", 0):
        return f"{source} is damaged: the list of the files that the job has read is incomplete"
    if (changed := find_changed_file(late)) is not None:
        return f"{changed} has changed since the earlier run read it"
    if job.arm.run.save_models and lacks_models(source):
        return f"the final models in {source} were deleted"
    return _find_other_rounding(job, entry)


def _find_other_rounding(job: Job, entry: JobEntry) -> str | None:
    """Return why ``job`` may round differently from the job of ``entry``, or None."""

    def name(host: JobHost) -> str:  # The host facts do not list GPUs, so the host name stands for its GPUs.
        return host["cpu"] if job.arm.train.device == "cpu" else f"the GPUs of {host['host']} ({host['cpu']})"

    if job.engine not in (None, entry.get("engine")):  # A repeated or resumed job keeps its stored engine.
        return "the earlier run used another training engine"
    if not entry.get("ran_on"):
        return "the earlier run has not recorded its processors"
    if missing := {*map(name, entry["ran_on"])} - {*map(name, job.available_hosts)}:
        return f"the earlier run used a processor that is not among the hosts: {', '.join(sorted(missing))}"
    return None


def _copy_results(job: Job, out: Path, earlier: _EarlierJob, manifest: Manifest | None) -> str | None:
    """Copy the results of ``earlier`` into the folder of ``job``. Without a ``manifest``, only check them.

    Returns None on success, or else the reason why the results cannot be reused. The files are hard links if
    both folders are on one disk, so they must never be changed in place.
    """
    source, entry = out / earlier.folder, earlier.entry
    if manifest is None:
        damage = find_damage(source, job.arm.model_dump(), entry)
        return damage and f"{source} is damaged: {damage}"
    target = job.folder.path
    try:
        ignored = shutil.ignore_patterns(CHECKPOINTS, "before-*", LOCK_FILE)
        shutil.copytree(source, target, copy_function=_link_or_copy, ignore=ignored)
        # The copy is checked, because somebody may remove or resume the other run meanwhile.
        if (damage := find_damage(target, job.arm.model_dump(), entry)) is None:
            sync_job(target)
            manifest.job_reused(job, entry, earlier.folder.as_posix())
            return None
        obstacle = f"{source} is damaged: {damage}"
    except OSError as error:
        obstacle = (
            f"{source} cannot be copied: {error.strerror or 'some of its files cannot be read or written'}"
        )
    shutil.rmtree(target, ignore_errors=True)
    return obstacle


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)
