"""Execute or resume a run: create its folder, run its jobs, and write its manifest and report."""

from __future__ import annotations

import gc
import hashlib
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import product
from operator import attrgetter
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from pydantic import ValidationError

from decentral.breakpoints import find_breakpoint, uses_other_debugger
from decentral.compiler.code_cache import secure_cache
from decentral.data.storage import code_folder, data_folder
from decentral.errors import (
    ConfigError,
    DecentralError,
    Interrupted,
    NotTrustworthy,
    PreflightError,
    RunFailed,
)
from decentral.files.event_log import read_json
from decentral.files.integrity import find_damage
from decentral.launch.content_digest import checksum_arrays
from decentral.launch.executors.executor import Executor
from decentral.launch.experiment.run import JobSpec
from decentral.launch.experiment.schema import Arm, Experiment, arm_folder_names
from decentral.launch.experiment.sweep import select_kept_scenarios, tuned_scenario_notes
from decentral.launch.hosts.balance import get_start_order
from decentral.launch.hosts.hosts import Hosts
from decentral.launch.hosts.limits import MEMORY_FORMAT, limit_facts, parse_memory
from decentral.launch.hosts.remote import ENVIRONMENT, spawn
from decentral.launch.hosts.requirements import (
    check_facts,
    check_local_resources,
    count_local_jobs,
    count_split_jobs,
)
from decentral.launch.hosts.spread import Spread, describe_spread, find_eligible_hosts
from decentral.launch.jobs import JobScheduler, check_same_data, prepare_resume, restart_damaged
from decentral.launch.plan.data_checks import check_with_data
from decentral.launch.plan.engine_choice import (
    Engines,
    checkpoint_mismatch,
    choose_engines,
    fallback_notes,
    uncompiled_arms,
)
from decentral.launch.plan.executor_choice import adapt_executor, choose_executor
from decentral.launch.plan.fairness import describe_unequal_jobs
from decentral.launch.plan.idle_cores import suggest_threads
from decentral.launch.plan.memory_plan import measure_footprints, warn_about_memory
from decentral.launch.plan.mixing_matrices import describe_spectral_gaps
from decentral.launch.plan.notes import collect_notes, estimate_tcp_effect
from decentral.launch.plan.plan import check_hosts, representative_jobs
from decentral.launch.plan.study import Study, build_study
from decentral.launch.process.lifecycle import gc_disabled, release_free_memory
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import LiveFile, Progress, View
from decentral.launch.progress.hints import AfterFirstRound, CheckpointHint, SlowEvaluationHint
from decentral.launch.progress.stop_requests import StopRequests
from decentral.launch.progress.watch import RunStatus, read_status
from decentral.launch.reuse import assign_identities, reuse_finished, warn_about_part
from decentral.launch.run_folder.checkpoints import list_checkpoint_numbers
from decentral.launch.run_folder.code_copies import UserCode, read_user_code
from decentral.launch.run_folder.experiment_file import read_original_text, write_experiment_file
from decentral.launch.run_folder.folder import TUNING, FolderLock, JobFolder, RunFolder, create_run_folder
from decentral.launch.run_folder.input_files import (
    copy_input_files,
    read_input_files,
    replace_job_paths,
    use_input_copies,
)
from decentral.launch.run_folder.launcher_files import top_level_folder
from decentral.launch.run_folder.manifest import HostFacts, Job, Manifest, Outcome, get_code_versions
from decentral.launch.trainers.fingerprint import LARGE_MODEL_VALUES, fingerprint_job
from decentral.launch.user_code.late_files import add_late_files, list_edited_files, read_late_files
from decentral.launch.user_code.needed_code import Inventory, collect_user_code
from decentral.launch.user_code.pinned_sources import pin_sources
from decentral.launch.user_code.run_code import RunCode, read_run_code, use_run_code
from decentral.launch.user_code.script_code import record_script_line
from decentral.launch.user_code.user_modules import (
    find_changed_modules,
    find_user_modules,
    make_recorded_importable,
)
from decentral.notes import Note
from decentral.system import CAN_FORK, CAN_FORK_AFTER_TORCH, OUTSIDE_TERMINAL, collect_local_facts

if TYPE_CHECKING:
    from decentral.launch.executors.cluster import ClusterExecutor
    from decentral.results.headline import TerminalSummary

ExecutorName: TypeAlias = Literal["processes", "inline"]
UNTUNED = "files/untuned.json"
"""The file in the folder of a tuning that has the settings of the whole experiment, like resolved.json."""


@dataclass(frozen=True)
class Repetition:
    """Describes which earlier run a run repeats.

    Attributes:
        original: the folder of the earlier run.
        code: the user's code from that folder, or None if the folder has none.
        warnings: what has changed since the earlier run, and may change the results.
    """

    original: Path
    code: UserCode | None
    warnings: Sequence[str]


@dataclass(frozen=True)
class Extension:
    """Describes which earlier run a run continues with later limits.

    Attributes:
        original: the folder of the earlier run.
        continue_job: gives a job of the new run its checkpoint from the earlier run, and returns the job.
    """

    original: Path
    continue_job: Callable[[Job], Job]


@dataclass(frozen=True)
class RunOptions:
    """The options of a run that come from the command line rather than from the experiment file.

    Args:
        out: the folder in which the run folder is created.
        command: the command line, which is recorded in manifest.json.
        executor: ``processes`` gives each node its own process. ``inline`` runs all nodes of a job in one
            process. None selects the default for this machine and ``hosts``.
        strict: whether it is an error if a job in wall-clock time cannot keep up with its emulated network.
        hosts: the hosts to run on, or None for this machine.
        spread: how to use several hosts. ``runs`` places each job on one host, and ``nodes`` splits every job
            across the hosts. ``auto`` chooses the one that is expected to be faster.
        send_data: whether to copy this machine's datasets to hosts that have no data folder configured.
        report: whether to write a report at the end.
        reuse: whether to reuse finished jobs from other runs in ``out``. None reuses jobs only for sweeps.
        track: the name of the experiment tracker that receives the learning curves during the run (see
            ``tracking.find_tracker``), or None.
        part: which of the experiment's jobs to run, such as ``2/10`` for the second of ten groups of jobs.
            None runs all jobs.
        overrides: the command-line arguments that have changed the experiment, such as ``--set`` and its
            value, or None if they are unknown. They have been applied already, and are only recorded.
        repeats: the earlier run that this run repeats, or None.
        extends: the earlier run that this run continues with later limits, or None.
        detach: whether the launcher runs in the background, where no debugger can be used.
        on_start: called with the run folder when all checks have passed, just before the jobs start. It is
            called again after a tuning. If it returns False, the run is interrupted.
        cores: the most cores to use on each host, or None for all.
        memory: the most memory to plan with on each host, such as ``64GB``, or None for all free memory.
        current_code: whether a resumed run uses the user's current code instead of its own copy. None uses
            the current code only after a crash.
        code: the code that this run takes over from its tuning, or from the run that it continues.
    """

    out: Path
    command: tuple[str, ...]
    executor: ExecutorName | None = None
    strict: bool = False
    hosts: Hosts | None = None
    spread: Spread = "auto"
    send_data: bool = False
    report: bool = True
    reuse: bool | None = None
    track: str | None = None
    part: str | None = None
    overrides: Sequence[str] | None = ()
    repeats: Repetition | None = None
    detach: bool = False
    on_start: Callable[[Path], bool] = lambda run: True
    extends: Extension | None = None
    cores: int | None = None
    memory: str | None = None
    current_code: bool | None = None
    code: RunCode | None = None

    def __post_init__(self) -> None:
        if self.cores is not None and (type(self.cores) is not int or self.cores < 1):
            raise ConfigError(f"cores = {self.cores!r} is not a positive integer")
        if self.memory is not None and parse_memory(self.memory) is None:
            raise ConfigError(f"memory = {self.memory!r} is not {MEMORY_FORMAT}")
        if self.hosts is not None:
            object.__setattr__(self, "hosts", self.hosts.limit(self.cores, self.memory))

    def collect_local_facts(self) -> dict[str, Any]:
        """Return the facts of this machine, with no more than ``cores`` and ``memory``."""
        return limit_facts(collect_local_facts(self.out), self.cores, parse_memory(self.memory))


@dataclass(frozen=True)
class Session:
    """The resources that a run uses from its start, or from a resume, until it stops.

    Attributes:
        options: the run's command-line options.
        display: receives progress events.
        executor: runs the jobs.
        hosts: facts about each host, such as its number of cores.
        interruption: records Ctrl-C and other stop signals.
        max_jobs: the most jobs that fit into memory at once, or None if each host has its own limit.
    """

    options: RunOptions
    display: Progress
    executor: Executor
    hosts: HostFacts
    interruption: Interruption
    max_jobs: int | None = None


def run_experiment(study: Study, options: RunOptions, display: Progress) -> Path:
    """Check an experiment, run every arm with every seed, write the report and return the run folder.

    Args:
        study: the experiment and its jobs.
        options: where and how to run the jobs.
        display: receives progress events.

    Raises:
        ConfigError: the experiment is invalid. This is raised before anything is copied or written, unless
            only the loaded data reveals the problem.
        PreflightError: this machine does not meet a requirement. Nothing has been copied or written.
        RunFailed, Interrupted: the run failed or was interrupted. A report of the results so far has been
            written to the exception's ``run_folder``.
    """
    experiment, executor = study.experiment, choose_executor(options.executor, options.hosts)
    options = replace(options, executor=executor)
    record_script_line()

    def create_tuning_folder() -> RunFolder:
        parent = create_run_folder(options.out, experiment.name)
        (parent.path / TUNING).mkdir()
        parent.write_json("resolved.json", experiment.resolved())  # also syncs the new folder's entry
        return RunFolder(parent.path / TUNING)

    if warning := find_user_modules(experiment.arms).find_permission_warning():
        display.show(Note.warning(warning))
    _check_code_cache(study.jobs, display)
    pins = partial(pin_sources, Inventory(experiment.arms).modules)
    with pins(), _start_agents_early(study.jobs, options, display) as cluster:
        check_with_data(study, executor)
        if study.tuning is None:
            create_folder = partial(create_run_folder, options.out, experiment.name)
            return _start_run(study, options, display, create_folder, cluster=cluster)
        tuning_notes = tuned_scenario_notes(experiment)
        tuning_folder = _start_run(
            study.tuning,
            replace(options, report=False),
            display,
            create_tuning_folder,
            tuning_notes,
            cluster=cluster,
            untuned=experiment,
        )
    with pins():
        return _run_after_tuning(tuning_folder, study, options, display)


def _may_compile(specs: Sequence[JobSpec]) -> bool:
    return any(spec.arm.train.compile and not spec.training.untrained for spec in specs)


def _check_code_cache(specs: Sequence[JobSpec], display: Progress) -> None:
    """Warn if other users could tamper with this machine's cache of compiled training code.

    The check is skipped if no job in ``specs`` may compile code.
    """
    if _may_compile(specs) and (warning := secure_cache(code_folder())) is not None:
        display.show(Note.warning(warning))


def _warn_about_code_caches(hosts: HostFacts, display: Progress) -> None:
    """Warn about hosts on which other users could tamper with the cache of compiled training code.

    Each host has already checked its own cache. Hosts with the same warning share one message.
    """
    hosts_by_warning: dict[str, list[str]] = {}
    for name, host_facts in hosts.items():
        if "cache_warning" in host_facts:
            hosts_by_warning.setdefault(host_facts["cache_warning"], []).append(name)
    for warning, affected in hosts_by_warning.items():
        display.show(Note.warning(f"on {', '.join(affected)}: {warning}"))


@contextmanager
def _start_agents_early(
    specs: Sequence[JobSpec], options: RunOptions, display: Progress
) -> Iterator[ClusterExecutor | None]:
    """Start the agent on each remote host in the background, while the launcher validates the jobs.

    An agent is the process that runs the nodes of one host.

    Yields:
        The executor that controls the agents, or None if the run uses only this machine.
    """
    if options.hosts is None:
        yield None
        return
    with closing(_create_remote_executor(options.hosts, specs, options, display)) as cluster:
        cluster.start_early()
        yield cluster


def _create_remote_executor(
    hosts: Hosts, specs: Sequence[JobSpec], options: RunOptions, display: Progress
) -> ClusterExecutor:
    """Create an executor that deploys the code to ``hosts`` and runs the jobs there."""
    from decentral.launch.executors.recovering_cluster import find_outage_timeout_s
    from decentral.launch.hosts.deploy import RemoteStarter
    from decentral.launch.hosts.software import Software

    user_modules = find_user_modules(spec.arm for spec in specs)
    timeout_s = find_outage_timeout_s(specs)
    starter = RemoteStarter(
        hosts.kind if timeout_s is None else hosts.kind.allow_silence(timeout_s),
        Software(user_modules, data_source=data_folder() if options.send_data else None),
    )
    return _create_cluster(
        specs,
        hosts=hosts,
        starter=starter,
        notify=display.note,
        user_modules=user_modules,
        inline=options.executor == "inline",
    )


def _create_cluster(specs: Sequence[JobSpec], **options: Any) -> ClusterExecutor:
    """Create the executor that runs ``specs`` through agents. ``options`` are its arguments."""
    from decentral.launch.executors.cluster import ClusterExecutor
    from decentral.launch.executors.recovering_cluster import RecoveringExecutor, find_outage_timeout_s

    options["use_gpus"] = _may_use_gpus(specs)
    options["preload_torch"] = any(spec.training.may_use_torch for spec in specs)
    if (timeout_s := find_outage_timeout_s(specs)) is None:
        return ClusterExecutor(**options)
    return RecoveringExecutor(timeout_s=timeout_s, **options)


def _may_use_gpus(specs: Sequence[JobSpec]) -> bool:
    return any(spec.arm.train.device != "cpu" for spec in specs)


def _run_after_tuning(tuning_folder: Path, study: Study, options: RunOptions, display: Progress) -> Path:
    """Choose the best hyperparameters from a finished tuning run, then run all arms with them.

    The main run is written to the parent of ``tuning_folder``.
    """
    # Import lazily: these modules take a second to load, and most runs need them only for the report.
    from decentral.results.read import read_run
    from decentral.results.sweeps import select_hyperparameters

    folder, manifest = RunFolder(tuning_folder.parent), read_status(tuning_folder).manifest
    per_scenario = bool(select_kept_scenarios(study.experiment))
    notes = tuned_scenario_notes(study.experiment)
    chosen = select_hyperparameters(read_run(tuning_folder), per_scenario=per_scenario)
    for line in chosen.lines:
        display.note(line)
    if (code := options.code or read_run_code(tuning_folder, manifest)) is not None:
        options = replace(options, code=code.without_history())
    else:
        for warning in find_changed_modules(manifest, find_user_modules(study.experiment.arms)):
            display.show(Note.warning(warning))
    files = manifest.get("files")
    copies = {path: str(tuning_folder / entry["copy"]) for path, entry in (files or {}).items()}
    study = study.with_best_variants(chosen.arms)
    study = replace(
        study,
        experiment=use_input_copies(study.experiment, files, RunFolder(tuning_folder)),
        jobs=tuple(replace_job_paths(spec, copies) for spec in study.jobs),
    )
    options = replace(options, reuse=manifest.get("reuse"), overrides=manifest.get("overrides"))
    return _start_run(study, options, display, lambda: folder, notes)


def _start_run(
    study: Study,
    options: RunOptions,
    display: Progress,
    create_folder: Callable[[], RunFolder],
    run_notes: Sequence[str] = (),
    *,
    cluster: ClusterExecutor | None = None,
    untuned: Experiment | None = None,
) -> Path:
    """Run the jobs of a validated experiment in a new run folder, and return the folder.

    Args:
        study: the experiment and its jobs.
        options: where and how to run the jobs.
        display: receives progress events.
        create_folder: creates the run folder. It is called only after the hosts have passed their checks.
        run_notes: additional messages to show to the user at the start.
        cluster: the object that will run the jobs on remote hosts, if it is already connecting to them. With
            None, a new one is created.
        untuned: the whole experiment, if ``study`` is only its hyperparameter tuning.
    """
    engines = choose_engines(study.jobs)
    notes = [*map(Note, run_notes), *collect_notes(study, fallback_notes(engines))]
    study = replace(study, jobs=measure_footprints(study.jobs, engines))
    study = study.without_compilation(uncompiled_arms(engines))
    experiment = study.experiment
    display.before_s = 0.0
    for note in notes:
        display.show(note)
    # The manifest does not store these warnings, because the report finds them in the run's files.
    for warning in describe_unequal_jobs(study.jobs, experiment):
        display.show(Note.warning(warning))
    arms = (untuned or experiment).arms
    with (
        pin_sources(Inventory(arms).modules),
        _open_session(study.jobs, options, display, cluster) as session,
    ):
        _note_idle_cores(study.jobs, session)
        input_files = {path: content for arm in arms for path, content in read_input_files(arm).items()}
        code = None
        if options.code is None:
            code = (options.repeats and options.repeats.code) or collect_user_code(arms)
        folder = create_folder()
        # Lock the folder, because a launcher on another machine cannot see whether this process is alive.
        with FolderLock(folder.path, exclusive=True, timeout_s=0.0):
            copy_entries = copy_input_files(input_files, folder.path / "files")
            copies = {path: str(folder.path / entry["copy"]) for path, entry in copy_entries.items()}
            specs = [replace_job_paths(spec, copies) for spec in study.jobs]
            reuse = bool(experiment.sweep) if options.reuse is None else options.reuse
            causes: list[str] = []
            jobs = assign_identities(
                create_jobs(specs, experiment.arms, folder, engines), session.hosts, causes.append
            )
            if options.part is not None:
                for warning in warn_about_part(jobs, causes):
                    display.note(warning)
            elif reuse:
                for cause in causes:
                    display.show(Note(cause))
            origin = _store_code(folder, code, options.repeats, display)
            origin["modules"] = find_user_modules(arms).manifest_entries
            if options.extends is not None:
                jobs = [options.extends.continue_job(job) for job in jobs]
                origin["extends"] = str(options.extends.original)
            if options.code is not None:
                origin |= options.code.store(folder.path, arms, jobs, jobs)
            settings = _store_settings(folder, experiment, untuned, copy_entries, options.overrides)
            manifest = Manifest.for_new_run(
                experiment,
                folder,
                jobs,
                command=options.command,
                executor=choose_executor(options.executor, options.hosts),
                hosts=session.hosts,
                files=copy_entries,
                notes=[*(note.text for note in notes), *estimate_tcp_effect(study.first_jobs)],
                spectral_gap=describe_spectral_gaps(representative_jobs(study)),
                reuse=reuse,
                overrides=options.overrides,
                settings=settings,
                data=_checksum_data(study.first_jobs),
                **origin,
            )
            if reuse:
                jobs = reuse_finished(jobs, manifest, experiment.name, options.out, display.note)
            return _run_and_report(jobs, manifest, session)


def _store_settings(
    folder: RunFolder,
    experiment: Experiment,
    untuned: Experiment | None,
    copy_entries: Mapping[str, Mapping[str, str]],
    overrides: Sequence[str] | None,
) -> dict[str, str]:
    """Write the files with the settings of a new run, and return their checksums by name.

    ``untuned`` is the whole experiment if the run is a tuning. ``copy_entries`` lists the input files.
    """
    copies = {path: entry["copy"] for path, entry in copy_entries.items()}
    names = ["experiment.toml", "resolved.json"]
    write_experiment_file(folder, experiment, copies, overrides)
    folder.write_json("resolved.json", experiment.resolved())
    if untuned is not None:
        in_tuning = {path: f"{TUNING}/{copy}" for path, copy in copies.items()}
        write_experiment_file(RunFolder(folder.path.parent), untuned, in_tuning, overrides)
        folder.write_json(UNTUNED, untuned.resolved())
        names.append(UNTUNED)
    return {name: hashlib.sha256((folder.path / name).read_bytes()).hexdigest() for name in names}


def _store_code(
    folder: RunFolder, code: UserCode | None, repeats: Repetition | None, display: Progress
) -> dict[str, Any]:
    """Copy the user's code into a new run folder, and return the manifest fields about its origin."""
    fields: dict[str, Any] = {}
    if repeats is not None:
        fields["repeats"] = {"run": str(repeats.original), "warnings": list(repeats.warnings)}
    if code is not None:
        code.write(folder.path / code.folder)
        fields["code"] = code.manifest_entry
        if opened := [name for name in code.files if not name.endswith(".py")]:
            more = f" and {len(opened) - 3} more files" if opened[3:] else ""
            display.note(
                f"the run folder keeps copies of what your code reads: {', '.join(opened[:3])}{more}"
            )
    return fields


def _store_late_files(manifest: Manifest, display: Progress) -> None:
    """Add the files that the jobs have read while they ran to the run folder's copies of the user's code."""
    run = manifest.folder.path
    content = read_json(run / "manifest.json")
    late = {file for job in content.get("jobs", ()) for file in read_late_files(run / job["folder"])}
    try:
        if (code := read_user_code(run, content)) is None:
            return
        manifest.record_edited_files(list_edited_files(code, late))
        if late and (extended := add_late_files(code, late)) != code:
            manifest.record_code(_store_code(manifest.folder, extended, None, display)["code"])
    except (ConfigError, OSError) as error:
        display.show(
            Note.warning(f"the files that the jobs have read were not copied to the run folder: {error}")
        )


def _checksum_data(specs: Sequence[JobSpec]) -> dict[str, list[str]]:
    """Return checksums of the data that ``specs`` train on, by the name of the task."""
    trained = [spec for spec in specs if not spec.training.untrained]
    tasks = {(spec.arm.data.name, repr(spec.training.task)): spec.training.task for spec in trained}
    checksums: dict[str, list[str]] = {}
    for (name, _), task in tasks.items():
        if (checksum := checksum_arrays(task.load())) is not None:
            checksums.setdefault(name, []).append(checksum)
    return checksums


@contextmanager
def _open_session(
    specs: Sequence[JobSpec], options: RunOptions, display: Progress, cluster: ClusterExecutor | None = None
) -> Iterator[Session]:
    """Check the hosts, start the executor (the object that runs the jobs), and yield it in a ``Session``.

    Inside the ``with`` block, Ctrl-C and other stop signals are recorded so that the run can stop cleanly.

    To save time, the caller may pass an executor that is already connecting to the remote hosts, as
    ``cluster``. That executor is replaced if it was created for a different set of the user's Python modules
    than the jobs need.

    Raises:
        PreflightError: this machine or a host does not meet a requirement.
    """
    if options.detach and not uses_other_debugger() and (location := find_breakpoint()) is not None:
        raise ConfigError(
            f"your code has a breakpoint ({location}), but a detached run has no terminal; remove the "
            "breakpoint or --detach, or set PYTHONBREAKPOINT=0 to ignore breakpoint()"
        )
    if any(spec.world.outline.entries > LARGE_MODEL_VALUES for spec in specs):
        gc.collect()  # The models of the checks are in reference cycles.
        release_free_memory()
    # Handle signals until the very end, so that a repeated Ctrl-C cannot prevent the final manifest and the
    # report from being written.
    with Interruption().installed() as interruption:
        inline = options.executor == "inline"
        _check_resources(specs, options, display)
        local_facts = options.collect_local_facts()
        host_facts: HostFacts = {"localhost": local_facts}
        max_jobs: int | None
        if inline and options.hosts is None:
            with closing(_create_inline_executor(specs)) as executor:
                max_jobs = count_local_jobs(specs, local_facts, inline=True, spawned=executor.spawns_jobs)
                yield Session(options, display, executor, host_facts, interruption, max_jobs)
            return
        from decentral.launch.executors.cluster import LOCALHOST
        from decentral.launch.executors.forked_agent import ForkingStarter, can_fork

        user_modules = find_user_modules(spec.arm for spec in specs)
        if options.hosts is None:
            starter = ForkingStarter(user_modules.folders) if can_fork() else None
            localhost = LOCALHOST.limit(options.cores, options.memory)
            cluster = _create_cluster(specs, hosts=localhost, starter=starter, user_modules=user_modules)
        elif (
            cluster is None or cluster.user_modules != user_modules
        ):  # checking the user's modules may have imported more of them
            if cluster is not None:
                cluster.close()
            cluster = _create_remote_executor(options.hosts, specs, options, display)
        with closing(cluster):
            cluster.start(interruption)  # the agents import torch while the run folder is set up
            if options.hosts is None:
                max_jobs = count_local_jobs(specs, local_facts, inline=False)
            else:
                host_facts = cluster.wait_for_hosts(interruption)
                max_jobs = _spread_jobs(specs, options, display, cluster, host_facts)
            yield Session(options, display, cluster, host_facts, interruption, max_jobs)


def _note_idle_cores(specs: Sequence[JobSpec], session: Session) -> None:
    """Point to ``train.threads`` if a long job would leave most cores of the connected hosts idle."""
    cores = [facts["cores"] for facts in session.hosts.values()]
    for note in suggest_threads(specs, cores, inline=session.options.executor == "inline"):
        session.display.show(note)


def _check_resources(specs: Sequence[JobSpec], options: RunOptions, display: Progress) -> None:
    """Refuse jobs that do not fit this machine or the hosts file, and warn if the memory may run out."""
    inline = options.executor == "inline"
    if options.hosts is not None:
        check_hosts(specs, options.hosts, options.spread, inline=inline)
    facts = options.collect_local_facts()
    check_local_resources(specs, options.out, inline=inline, on_hosts=options.hosts is not None, facts=facts)
    if options.hosts is None:
        for warning in warn_about_memory(specs, facts, inline=inline):
            display.show(warning)


def _spread_jobs(
    specs: Sequence[JobSpec],
    options: RunOptions,
    display: Progress,
    cluster: ClusterExecutor,
    facts: HostFacts,
) -> int | None:
    """Check the connected hosts, and decide whether ``cluster`` splits the jobs over them.

    Returns:
        The number of split jobs that fit into memory at once, or None if each job stays on one host.
    """
    hosts = options.hosts
    assert hosts is not None
    if _may_compile(specs):
        _warn_about_code_caches(facts, display)
    inline = options.executor == "inline"
    if eligible_hosts := find_eligible_hosts(specs, hosts, facts, options.spread, inline=inline):
        cluster.use_one_host_per_job(eligible_hosts)
    elif problems := check_facts(specs, hosts, facts):
        raise PreflightError("\n".join(problems))
    if len(hosts.hosts) > 1:
        display.note(describe_spread(len(specs), eligible_hosts))
    return None if eligible_hosts else count_split_jobs(specs, hosts, facts)


def _create_inline_executor(specs: Sequence[JobSpec]) -> Executor:
    """Create the executor that runs each of the jobs ``specs`` in one process on this machine."""
    # Import lazily: only these executors need torch in the launcher's process.
    with gc_disabled():
        import torch
    from decentral.launch.executors.inline import InlineExecutor
    from decentral.launch.process.torch_children import can_fork_torch

    if CAN_FORK_AFTER_TORCH:
        # Fork only without other threads (notebooks have some): their locks would stay held in the child.
        has_threads = threading.active_count() > 1
        uses_several_gpus = _may_use_gpus(specs) and torch.cuda.device_count() > 1
        if has_threads and not uses_several_gpus:
            return InlineExecutor()
        if not has_threads and can_fork_torch():
            return InlineExecutor(parallel=True)
    from decentral.launch.executors.spawned import SpawningExecutor

    return SpawningExecutor(specs)


def create_jobs(
    specs: Sequence[JobSpec], arms: Sequence[Arm], folder: RunFolder, engines: Engines = MappingProxyType({})
) -> list[Job]:
    """Create a ``Job`` for each of ``specs``, numbered in order and with its own subfolder of ``folder``."""
    slugs = {arm.name: slug for arm, slug in zip(arms, arm_folder_names(arms), strict=True)}
    engine_names = {key: engine.name for key, engine in engines.items()}
    fingerprints: dict[str, str] = {}
    return [
        Job(
            spec,
            folder.job(slugs[spec.arm.name], spec.seed),
            number=number,
            engine=engine_names.get((spec.arm.name, spec.seed)),
            data_fingerprint=fingerprint_job(spec.training, fingerprints),
        )
        for number, spec in enumerate(specs)
    ]


def _run_and_report(jobs: Sequence[Job], manifest: Manifest, session: Session) -> Path:
    """Run ``jobs``, finalize the manifest, write the report and return the run folder."""
    folder, options = manifest.folder, session.options
    manifest.write()
    run, interruption = top_level_folder(folder.path), session.interruption
    if not interruption.count and not options.on_start(run):
        interruption.request()
    session.display.add_view(LiveFile(folder))
    session.display.add_view(StopRequests(run, interruption))
    if not any(job.spec.world.has_checkpoints or job.arm.run.clock == "wall" for job in jobs):
        session.display.add_view(CheckpointHint())
    if any(job.arm.evaluate.samples is None for job in jobs):
        session.display.add_view(SlowEvaluationHint())
    if options.track is not None:
        session.display.add_view(_start_tracking(folder.path, options.track))
    with reporter(folder.path, session.display) if options.report else nullcontext() as write_report:
        cores = sum(host_facts["cores"] for host_facts in session.hosts.values())
        # Run all arms with one seed before the next seed, so that every arm has a curve early.
        in_order = sorted(jobs, key=attrgetter("seed"))
        if len(session.hosts) > 1:
            in_order.sort(key=lambda job: get_start_order(job.spec))
        scheduler = JobScheduler(
            in_order, manifest, session.executor, session.display, cores, max_jobs=session.max_jobs
        )
        outcome = scheduler.run(session.interruption)
        manifest.record_cpu_time(
            session.executor.measure_cpu_s(), time.monotonic() - session.executor.start_s
        )
        if options.strict and outcome.distrust and outcome.state == "done":
            outcome = replace(outcome, exit_code=NotTrustworthy.exit_code)
        try:
            _store_late_files(manifest, session.display)
            manifest.end(outcome)
            if write_report is not None:
                session.display.note("writing the report")
                session.display.brief = write_report()
            else:  # a report from an earlier session would be out of date
                (folder.path / "report.html").unlink(missing_ok=True)
        except PreflightError as error:
            # A full disk makes both the nodes and the report fail. Keep the original cause in the error.
            _raise_unless_done(outcome, folder, f"\nno report was written: {error}")
            raise
    _raise_unless_done(outcome, folder)
    if options.strict and outcome.distrust:
        untrusted = NotTrustworthy("not trustworthy: " + "\n".join(outcome.distrust))
        untrusted.run_folder = folder.path
        raise untrusted
    return folder.path


def _start_tracking(folder: Path, name: str) -> View:
    from decentral.launch.tracking import TrackingView  # slow: it also imports the report's dependencies

    return TrackingView(folder, name)


@contextmanager
def reporter(folder: Path, display: Progress | None = None) -> Iterator[Callable[[], TerminalSummary]]:
    """Yield a function that writes the report of the run in ``folder``, using a child process.

    The child process needs about a second to start. To hide this delay, it is started while the jobs still
    run, as soon as ``display`` shows that a node has finished a round.

    The yielded function returns the summary of the results to print in the terminal, so the caller need not
    read the logs again. It raises ``PreflightError`` if a file cannot be written.
    """
    command = [sys.executable, "-P", "-m", "decentral.results.report", str(folder)]
    with ExitStack() as stack:
        start_process = cache(lambda: stack.enter_context(_start_report_process(command)))
        if display is not None:
            display.add_view(AfterFirstRound(start_process))

        def write() -> TerminalSummary:
            process = start_process()
            output, errors = process.communicate(b"now\n")
            if errors:
                print(errors.decode(errors="replace"), end="", file=sys.stderr)
            if process.returncode == PreflightError.exit_code:
                raise PreflightError(output.decode().rstrip())
            if process.returncode:
                reason = output.decode().rstrip() or "see above"
                raise DecentralError(f"the report failed ({reason}); the logs are in {folder}")
            headings, rows, answer = json.loads(output)
            return headings, rows, answer

        yield write


def _start_report_process(command: list[str]) -> subprocess.Popen[bytes]:
    """Start the process that writes the report. Ctrl-C in the terminal does not reach it."""
    env = os.environ | ENVIRONMENT
    if CAN_FORK:  # the process forks others to draw the figures, and all of them must end with the launcher
        return spawn(command, env=env)
    # If the launcher dies, the process ends when it finds its input closed, or when the report is written.
    # On Windows, it has another console, so its errors need a pipe.
    pipe = subprocess.PIPE
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=env, **OUTSIDE_TERMINAL)


def _raise_unless_done(outcome: Outcome, folder: RunFolder, suffix: str = "") -> None:
    """Raise an exception if ``outcome`` says that the run failed or was interrupted.

    The exception's class matches the cause. ``suffix`` is appended to its message.
    """
    if outcome.state == "done":
        return
    # A ConfigError here is a problem that only the loaded data reveals, such as an impossible partition.
    error_types = {
        error_type.exit_code: error_type for error_type in (Interrupted, PreflightError, ConfigError)
    }
    error = error_types.get(outcome.exit_code, RunFailed)((outcome.cause or "the cause is unknown") + suffix)
    error.run_folder = None if suffix else folder.path
    raise error


def resume_run(run: Path, options: RunOptions, display: Progress) -> Path:
    """Run the unfinished jobs in the run folder ``run``, write the report and return the folder.

    If the run stopped during hyperparameter tuning, the tuning is completed and the main run follows.

    Raises:
        ConfigError: ``run`` is not a run folder, is still running, or its stored experiment is damaged.
        PreflightError: other processes still write to the folder, or this machine does not meet a
            requirement.
        RunFailed, Interrupted: the run failed or was interrupted, as in ``run_experiment``.
    """
    status = read_status(run)
    parent = status.folder.resolve().parent
    if (status.folder / TUNING / "manifest.json").exists():
        _repair_tuning(status, options, display)
    if status.folder.name != TUNING or (parent / "manifest.json").exists():
        return _resume_jobs(status, options, display)
    tuning_folder = _resume_jobs(status, replace(options, report=False), display)
    executor, _ = adapt_executor(status.manifest["executor"], options.hosts)
    options = replace(options, out=parent.parent, executor=executor)
    with restore_run(load_experiment(RunFolder(parent)), tuning_folder, options, display) as (
        experiment,
        code,
    ):
        study = build_study(experiment.model_copy(update={"tune": None}))  # The tuning jobs are finished.
        study = replace(study, experiment=study.experiment.model_copy(update={"tune": experiment.tune}))
        return _run_after_tuning(tuning_folder, study, replace(options, code=code), display)


def _repair_tuning(status: RunStatus, options: RunOptions, display: Progress) -> None:
    """Rerun the jobs with damaged files from the hyperparameter tuning that preceded the main run.

    The tuning is already over, but the main run's report still needs its results.
    """
    raise_if_running(status)
    tuning = read_status(status.folder / TUNING)
    if tuning.manifest["state"] != "done" or _find_damaged(load_experiment(RunFolder(tuning.folder)), tuning):
        # Treat the tuning run as ended: its launcher may be a notebook process that is still alive.
        _resume_jobs(replace(tuning, life="ended"), replace(options, report=False, track=None), display)


def _find_damaged(experiment: Experiment, status: RunStatus) -> dict[tuple[str, int], str]:
    """Find the jobs that are marked as done but have damaged files.

    Returns a description of the damage by arm name and seed.
    """
    arms = {arm.name: arm.model_dump() for arm in experiment.arms}
    return {
        (entry["arm"], entry["seed"]): damage
        for entry in status.manifest["jobs"]
        if entry["state"] == "done"
        and (damage := find_damage(status.folder / entry["folder"], arms[entry["arm"]], entry)) is not None
    }


EXIT_WAIT_S = 2.0
"""Seconds to wait for the processes of a just-killed launcher to release the run folder."""


def _resume_jobs(status: RunStatus, options: RunOptions, display: Progress) -> Path:
    """Run the unfinished and damaged jobs in one run folder, and return the folder."""
    raise_if_running(status)
    folder = RunFolder(status.folder.resolve())
    with FolderLock(folder.path, exclusive=True, timeout_s=EXIT_WAIT_S), ExitStack() as stack:
        experiment = load_experiment(folder)
        states = read_job_states(experiment, status)
        damaged = _find_damaged(experiment, status)
        for (arm, seed), damage in damaged.items():
            display.show(Note.warning(f"{arm} seed {seed} is damaged and runs again: {damage}"))
        unfinished = {job for job, state in states.items() if state != "done" or job in damaged}
        if not unfinished:
            report_note = "; its report is written again" if options.report else ""
            display.note(f"{status.name} is complete: nothing is left to run{report_note}")
            if options.track is not None:
                _start_tracking(folder.path, options.track).close(display)
            if options.report:
                with reporter(folder.path) as write_report:
                    display.brief = write_report()
            return folder.path
        restored, code = stack.enter_context(restore_run(experiment, folder.path, options, display))
        study = build_study(restored)
        study = replace(study, jobs=[spec for spec in study.jobs if (spec.arm.name, spec.seed) in states])
        has_checkpoints = any(
            list_checkpoint_numbers(JobFolder(folder.path / entry["folder"]))
            for entry in status.manifest["jobs"]
            if (entry["arm"], entry["seed"]) in unfinished
        )
        executor, executor_note = adapt_executor(
            status.manifest["executor"], options.hosts, resumes_checkpoints=has_checkpoints
        )
        display.before_s = status.elapsed_s
        _check_code_cache(study.jobs, display)
        check_with_data(study, executor)
        if executor_note is not None:
            display.note(executor_note)
        warnings = list_resume_warnings(status.manifest, experiment, code)
        for warning in warnings:
            display.show(Note.warning(warning))
        options = replace(options, out=folder.path, executor=executor)
        specs = [spec for spec in study.jobs if (spec.arm.name, spec.seed) in unfinished]
        engines = choose_engines(specs)
        for arm, note in fallback_notes(engines).items():
            display.show(Note(f'arm "{arm}": {note}'))
        entries = status.manifest["jobs"]
        measured = dict(zip(specs, measure_footprints(specs, engines), strict=True))
        specs = list(measured.values())
        all_jobs = create_jobs(
            [measured.get(spec, spec) for spec in study.jobs], experiment.arms, folder, engines
        )
        tasks = {spec.arm.data.name for spec in specs}
        check_same_data([job for job in all_jobs if job.arm.data.name in tasks], entries, display)

        arms = (load_experiment(folder, UNTUNED) if (folder.path / UNTUNED).exists() else experiment).arms
        with pin_sources(Inventory(arms).modules), _open_session(specs, options, display) as session:
            jobs = [job for job in all_jobs if (job.arm.name, job.seed) in unfinished]
            jobs = [
                restart_damaged(job, display)
                if (job.arm.name, job.seed) in damaged
                else prepare_resume(job, entries[job.number].get("identity"), display, checkpoint_mismatch)
                for job in assign_identities(jobs, session.hosts)
            ]
            manifest = Manifest.for_resumed_run(
                folder,
                status.manifest | ({} if code is None else code.store(folder.path, arms, all_jobs, jobs)),
                command=options.command,
                hosts=session.hosts,
                unfinished=jobs,
                warnings=warnings,
                before_s=status.elapsed_s,
            )
            return _run_and_report(jobs, manifest, session)


def raise_if_running(status: RunStatus) -> None:
    """Raise ``ConfigError`` if the run's launcher is still running."""
    if not status.is_alive:
        return
    process = status.launcher
    launcher = (
        "its launcher" if process is None else f"its launcher, pid {process.pid} on host {process.host},"
    )
    raise ConfigError(
        f"{status.folder}: {launcher} is still running; wait until it finishes, or stop it with decentral "
        f"stop {status.name}"
    )


def load_experiment(folder: RunFolder, name: str = "resolved.json") -> Experiment:
    """Load the experiment stored in a run folder, with the default values that applied at its start.

    Raises:
        ConfigError: the file ``name`` is missing or damaged, or comes from a version with different settings.
    """
    path = folder.path / name
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
        text = read_original_text(folder)
        for arm in content["arms"]:
            # Older runs (commit 4ed473b) lack this key and never compiled.
            arm["train"].setdefault("compile", False)
            data = arm["data"]
            if data:  # Up to commit b7fd7f77, some names in files and tasks had another meaning.
                data.setdefault("legacy_inputs", True)
            if data and data["partition"]["name"] == "file" and data["validation"]:
                # Up to commit a525c882, partition files did not count the validation samples.
                data["partition"]["settings"].setdefault("numbering", "without_validation")
            if arm["network"]["name"] == "star":  # Up to a525c882, stragglers had this fixed minimum.
                star = arm["network"]["settings"]
                star.setdefault("min_mbps", min(1.0, star["fast_mbps"]) if star["stragglers"] else None)
        return Experiment.model_validate_json(json.dumps({**content, "source": text}))
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read: {error.strerror}; the run cannot be resumed or repeated"
        ) from error
    except (ValueError, TypeError, LookupError, AttributeError, ValidationError) as error:
        raise ConfigError(
            f"{path}: is damaged, or comes from a version with different settings ({error}); run the "
            "experiment again"
        ) from error


@contextmanager
def restore_run(
    experiment: Experiment, run: Path, options: RunOptions, display: Progress
) -> Iterator[tuple[Experiment, RunCode | None]]:
    """Yield ``experiment`` with the input files of the run folder ``run``, and the code that is now in use.

    Raises:
        ConfigError: a copy is damaged, or a module cannot be used.
    """
    manifest = read_json(run / "manifest.json")
    shared = None if options.hosts is None else run.parent
    current = options.current_code
    with use_run_code(run, manifest, experiment.arms, display.show, current=current, shared=shared) as code:
        yield use_input_copies(experiment, manifest.get("files"), RunFolder(run)), code


def list_resume_warnings(
    manifest: Mapping[str, Any], experiment: Experiment, code: RunCode | None
) -> list[str]:
    """Return warnings about what has changed since a run started, and may change its results."""
    if code is not None:
        return code.list_warnings() + describe_code_changes(manifest)
    changed = find_changed_modules(manifest, find_user_modules(experiment.arms))
    return changed + describe_code_changes(manifest)


def reload_experiment(run: Path) -> tuple[Experiment, list[str]]:
    """Load the experiment of an earlier run, with the run's custom modules and input files.

    Returns:
        The experiment, and a warning for each custom module that has changed since the run.

    Raises:
        ConfigError: the stored experiment or one of its input files is damaged.
    """
    folder, manifest = RunFolder(run), read_status(run).manifest
    modules = manifest.get("modules") or {}
    experiment = load_experiment(folder)
    make_recorded_importable(experiment.arms, manifest, run)
    experiment = use_input_copies(experiment, manifest.get("files"), folder)
    user_modules = find_user_modules(experiment.arms)
    user_modules = replace(
        user_modules, modules=tuple(module for module in user_modules.modules if module.name in modules)
    )
    return experiment, find_changed_modules(manifest, user_modules)


def read_job_states(experiment: Experiment, status: RunStatus) -> dict[tuple[str, int], str]:
    """Return the state of each job, such as ``done``, from a run's manifest.json, by arm name and seed.

    The result may lack some of the experiment's jobs, because the option ``--part`` runs only a subset of
    them.
    """
    try:
        states = {(entry["arm"], entry["seed"]): entry["state"] for entry in status.manifest["jobs"]}
    except (KeyError, TypeError):
        states = {}
    expected = [(arm.name, seed) for arm, seed in product(experiment.arms, experiment.seeds)]
    if not states or list(states) != [job for job in expected if job in states]:
        raise ConfigError(
            f"{status.folder}: manifest.json and resolved.json list different jobs; run the experiment again"
        )
    return states


def describe_code_changes(manifest: Mapping[str, Any]) -> list[str]:
    """Return warnings about code and package versions that have changed since the run started."""
    current = get_code_versions()
    warnings = []
    old_versions = manifest.get("versions") or {}
    for name, version in current["versions"].items():
        if old_versions.get(name) != version:
            warnings.append(f"{name} is {version}, but the run started with {old_versions.get(name)}")
    old_git, new_git = manifest.get("git") or {}, current["git"] or {}
    if old_git.get("commit") != new_git.get("commit"):
        warnings.append(
            f"the code is at commit {new_git.get('commit')}, but the run started with {old_git.get('commit')}"
        )
    if old_git.get("dirty") or new_git.get("dirty"):
        warnings.append("the checkout has, or had, uncommitted changes")
    return warnings
