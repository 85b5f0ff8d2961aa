"""Resume a run: execute its unfinished and damaged jobs in the same run folder."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

from decentral import __version__
from decentral.errors import ConfigError, join_with_and
from decentral.files.event_log import read_json
from decentral.files.integrity import find_damage
from decentral.files.run_records import JobEntry, flatten_settings, list_jobs_with_hosts, read_manifest
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Experiment
from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.engine_choice import (
    checkpoint_mismatch,
    choose_engines,
    fallback_notes,
    uncompiled_arms,
)
from decentral.launch.plan.estimates.memory_plan import measure_footprints
from decentral.launch.plan.executor_choice import adapt_executor, choose_executor
from decentral.launch.plan.study import Study, build_study
from decentral.launch.progress.display import Progress
from decentral.launch.progress.watch import RunStatus, list_runs, read_status
from decentral.launch.run_folder.arguments import move_old_arguments
from decentral.launch.run_folder.checkpoints import Checkpoint, list_checkpoint_numbers
from decentral.launch.run_folder.folder import TUNING, FolderLock, JobFolder, RunFolder
from decentral.launch.run_folder.manifest import Job, Launcher, Manifest, clear_launcher
from decentral.launch.runs.earlier_run import (
    UNTUNED,
    list_resume_warnings,
    load_experiment,
    raise_if_running,
    read_job_states,
    restore_run,
)
from decentral.launch.runs.executor_setup import (
    check_code_cache,
    open_session,
)
from decentral.launch.runs.jobs import check_same_data, prepare_resume, restart_job
from decentral.launch.runs.outdated_arms import (
    describe_overrun,
    find_corrections,
    select_restarts,
    store_restarts,
)
from decentral.launch.runs.report_process import reporter
from decentral.launch.runs.reuse import assign_identities, find_run_difference
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import (
    create_jobs,
    run_after_tuning,
    run_and_report,
    run_experiment,
    start_tracking,
)
from decentral.launch.runs.stored_engines import keep_stored_engines
from decentral.launch.user_code.needed_code import Inventory
from decentral.launch.user_code.pinned_sources import pin_sources
from decentral.launch.user_code.script_classes import describe_script, format_resume_call, list_changed_names
from decentral.launch.user_code.user_modules import find_changed_modules, find_user_modules
from decentral.notes import Note, merge_arm_notes

_JobKey: TypeAlias = tuple[str, int]
"""The name of a job's arm, and its seed."""
_NAMED_KEYS = 8
EXIT_WAIT_S = 2.0
"""Seconds to wait for the processes of a just-killed launcher to release the run folder."""


def resume_or_start(study: Study, options: RunOptions, display: Progress) -> Path:
    """Resume the newest run of ``study`` with the objects of this process, or else start a new run.

    Raises:
        ConfigError, PreflightError, RunFailed, Interrupted: as in ``resume_run`` and ``run_experiment``.
    """
    status = _find_same_run(study, options, display)
    if status is None:
        return run_experiment(study, options, display)
    release_own_run(status)
    if status.manifest["state"] != "done" and not status.is_alive:
        display.note(f"continuing {status.name} with its executor, {status.manifest['executor']}")
    return resume_run(status.run, replace(options, uses_live_code=True), display)


def release_own_run(status: RunStatus) -> None:
    """Mark a run as ended if an earlier call in this notebook has left it abruptly."""
    if status.launcher == Launcher.current():
        clear_launcher(RunFolder(status.folder))


def _find_same_run(study: Study, options: RunOptions, display: Progress) -> RunStatus | None:
    """Return the newest run with the settings, data and code of ``study``, or say why others do not fit."""
    runs = []
    with suppress(ConfigError):  # The output folder has no runs yet.
        runs = [run for run in list_runs(options.out) if run.manifest.get("name") == study.experiment.name]
    if not runs:
        return None
    check_with_data(study, choose_executor(options.executor, options.hosts))
    if study.tuning is None:
        first_stage = _apply_engine_choice(study)
        stages = [first_stage]
        settings = first_stage.experiment.resolved()
        settings_file = "resolved.json"
    else:
        first_stage = _apply_engine_choice(study.tuning)
        stages = [first_stage, _apply_engine_choice(study)]
        settings = study.experiment.resolved()
        settings_file = f"{TUNING}/{UNTUNED}"

    causes: list[str] = []  # why some jobs have no identity
    identities = _collect_identities(stages, options.out, causes.append)

    closest = runs[0]
    cause = causes[0] if causes else None
    candidates = [] if causes else runs  # No run can be the same if a job has no identity.
    for status in candidates:
        first_folder = status.run if study.tuning is None else status.run / TUNING
        if read_json(status.run / settings_file) != settings:
            continue
        if len(read_manifest(first_folder).get("jobs", ())) != len(first_stage.jobs):  # It ran with --part.
            continue
        difference = find_run_difference(status.run, identities)
        if difference is None:
            return status
        if cause is None:  # This is the newest run that differs only in its code or its data.
            closest = status
            cause = _name_code_changes(first_folder, first_stage.experiment) or difference

    versions = closest.manifest.get("versions") or {}
    version = versions.get("decentral")
    if version != __version__:
        cause = f"another version of decentral ({version}) made the earlier run"
    elif cause is None:
        cause = _name_setting_changes(read_json(closest.run / settings_file), settings)
    advice = f"To continue {closest.name} instead, use {format_resume_call(closest.run)}"
    display.show(Note(f"resume=True starts a new run: {cause}. {advice}"))
    return None


def _apply_engine_choice(study: Study) -> Study:
    """Return ``study`` as a run would store it, with ``train.compile = false`` where compilation fails."""
    engines = choose_engines(study.jobs)
    return study.without_compilation(uncompiled_arms(engines))


def _collect_identities(stages: Sequence[Study], out: Path, note: Callable[[str], None]) -> set[str]:
    """Return the identities of the jobs of all ``stages``. ``note`` receives why some jobs have none."""
    folder = RunFolder(out)  # An identity does not depend on the job's folder.
    identities: set[str] = set()
    for stage in stages:
        jobs = create_jobs(stage.jobs, stage.experiment.arms, folder)
        jobs = assign_identities(jobs, {}, note)
        identities |= {job.identity for job in jobs if job.identity}
    return identities


def _name_code_changes(run: Path, experiment: Experiment) -> str | None:
    """Return which of the user's functions, values or modules differ from those of ``run``, if any do."""
    manifest = read_manifest(run)
    current = describe_script(experiment.arms)["script_options"]
    changed_names = list_changed_names(manifest.get("script_options", {}), current)
    if changed_names:
        return f"the earlier run had another value of {join_with_and(changed_names)}"
    module_changes = list(find_changed_modules(manifest, find_user_modules(experiment.arms)))
    if module_changes:
        return ", and ".join(module_changes)
    return None


def _name_setting_changes(earlier: Mapping[str, Any], current: Mapping[str, Any]) -> str:
    """Return which keys differ between two versions of ``resolved.json``."""
    if not earlier:
        return "the earlier run differs in whether it tunes hyperparameters"
    earlier_arms = {arm["name"]: arm for arm in earlier["arms"]}
    current_arms = {arm["name"]: arm for arm in current["arms"]}
    # At the top level, only the names of the arms are compared.
    keys = _list_changed_keys(
        {**earlier, "arms": list(earlier_arms)}, {**current, "arms": list(current_arms)}
    )
    for name, earlier_arm in earlier_arms.items():
        if name in current_arms:
            keys += _list_changed_keys(earlier_arm, current_arms[name])
    if not keys:
        return "the earlier run had only a part of the jobs"
    distinct_keys = list(dict.fromkeys(keys))
    return f"the earlier run had another value of {join_with_and(distinct_keys[:_NAMED_KEYS])}"


def _list_changed_keys(earlier: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """Return the dotted keys whose values differ between two nested tables."""
    before = flatten_settings(earlier)
    now = flatten_settings(current)
    return [key for key in before | now if before.get(key) != now.get(key)]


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
    stopped_in_tuning = status.folder.name == TUNING and not (parent / "manifest.json").exists()
    if not stopped_in_tuning:
        return _resume_jobs(status, options, display)
    tuning_folder = _resume_jobs(status, replace(options, report=False), display)
    executor, _ = adapt_executor(status.manifest["executor"], options.hosts)
    options = replace(options, out=parent.parent, executor=executor)
    stored = load_experiment(RunFolder(parent))
    with restore_run(stored, tuning_folder, options, display) as (experiment, code):
        # The tuning jobs are finished, so they are not built again. The main run still needs ``tune``.
        without_tuning = experiment.model_copy(update={"tune": None})
        study = build_study(without_tuning)
        with_tuning = study.experiment.model_copy(update={"tune": experiment.tune})
        study = replace(study, experiment=with_tuning)
        return run_after_tuning(tuning_folder, study, replace(options, code=code), display)


def _repair_tuning(status: RunStatus, options: RunOptions, display: Progress) -> None:
    """Rerun the jobs with damaged files from the hyperparameter tuning that preceded the main run.

    The tuning is already over, but the main run's report still needs its results.
    """
    raise_if_running(status)
    tuning = read_status(status.folder / TUNING)
    if tuning.manifest["state"] == "done":
        experiment = load_experiment(RunFolder(tuning.folder))
        if not _find_damaged(experiment, tuning):
            return
    # Treat the tuning run as ended: its launcher may be a notebook process that is still alive.
    _resume_jobs(replace(tuning, life="ended"), replace(options, report=False, track=None), display)


def _find_damaged(experiment: Experiment, status: RunStatus) -> dict[_JobKey, str]:
    """Find the jobs that are marked as done but have damaged files.

    Returns a description of the damage by arm name and seed.
    """
    arms = {arm.name: arm.model_dump() for arm in experiment.arms}
    damaged = {}
    for entry in status.manifest["jobs"]:
        if entry["state"] != "done":
            continue
        damage = find_damage(status.folder / entry["folder"], arms[entry["arm"]], entry)
        if damage is not None:
            damaged[entry["arm"], entry["seed"]] = damage
    return damaged


def _report_complete_run(
    status: RunStatus, folder: RunFolder, options: RunOptions, display: Progress
) -> None:
    """Say that a run has nothing left to do, and write its report again."""
    # A call of decentral.run removes its launcher from the manifest after it has written the report.
    has_report = status.launcher is None and (folder.path / "report.html").exists()
    is_python_call = options.uses_live_code or options.in_script
    keeps_report = is_python_call and has_report
    writes_report = options.report and not keeps_report
    report_note = "; its report is written again" if writes_report else ""
    if folder.path.name == TUNING:
        display.note(f"the tuning is complete{report_note}")
    else:
        display.note(f"{status.name} is complete: nothing is left to run{report_note}")
    if options.track is not None:
        start_tracking(folder.path, options.track).close(display)
    if writes_report:
        with reporter(folder.path) as write_report:
            display.brief = write_report()


def _describe_mismatch(run: Path, job: JobSpec, checkpoint: Checkpoint) -> str | None:
    """Return why ``job`` of the run folder ``run`` cannot continue from ``checkpoint``, or None if it can."""
    return describe_overrun(run, job, checkpoint) or checkpoint_mismatch(job, checkpoint)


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
            _report_complete_run(status, folder, options, display)
            return folder.path

        # Build the jobs again, and check that they can run.
        restored, code = stack.enter_context(restore_run(experiment, folder.path, options, display))
        study = build_study(restored)
        study = replace(study, jobs=[spec for spec in study.jobs if (spec.arm.name, spec.seed) in states])
        study = keep_stored_engines(study, folder.path)
        work = _plan_remaining_work(folder, study, unfinished, damaged)
        executor, executor_note = adapt_executor(
            status.manifest["executor"],
            options.hosts,
            resumes_checkpoints=_has_checkpoints(folder, status, work.pending - work.restarted),
        )
        display.before_s = status.elapsed_s
        check_code_cache(study.jobs, display)
        check_with_data(study, executor)
        if executor_note is not None:
            display.note(executor_note)
        warnings = [] if options.uses_live_code else list_resume_warnings(status.manifest, experiment, code)
        for warning in warnings:
            display.warn_about_results(warning)
        options = replace(options, out=folder.path, executor=executor, files=restored.named_files)
        all_jobs = _recreate_jobs(study, experiment, folder, work.pending, display)
        jobs = [job for job in all_jobs if (job.arm.name, job.seed) in work.pending]
        entries = list_jobs_with_hosts(status.manifest)
        tasks = {job.arm.data.name for job in jobs}
        kept = [job for job in all_jobs if job.arm.data.name in tasks and job.arm.name not in work.outdated]
        check_same_data(kept, entries, display)

        arms = experiment.arms
        if (folder.path / UNTUNED).exists():  # A tuning may lack some arms of the whole experiment.
            arms = load_experiment(folder, UNTUNED).arms
        specs = [job.spec for job in jobs]
        with pin_sources(Inventory(arms).modules), open_session(specs, options, display) as session:
            for arm, reason in work.outdated.items():
                display.show(Note(f'arm "{arm}" starts again from round 0, because {reason}'))
            jobs = assign_identities(jobs, session.hosts)
            jobs = [_prepare_job(job, entries[job.number], work, folder, display) for job in jobs]
            if work.outdated:
                store_restarts(folder, work.outdated, status.manifest)
            content = move_old_arguments(folder.path, status.manifest)
            if code is not None:
                content = content | code.store(folder.path, arms, all_jobs, starting=jobs)
            manifest = Manifest.for_resumed_run(
                folder,
                content,
                command=options.command,
                hosts=session.hosts,
                unfinished=jobs,
                warnings=warnings,
                before_s=status.elapsed_s,
            )
            return run_and_report(jobs, manifest, session)


class _RemainingWork(NamedTuple):
    """The jobs that a resume runs.

    Attributes:
        pending: all jobs that run.
        restarted: the pending jobs that start from round 0, which are those with damage or an outdated arm.
        outdated: the arms whose results a later release has corrected, each with the reason.
    """

    pending: set[_JobKey]
    restarted: set[_JobKey]
    outdated: dict[str, str]


def _plan_remaining_work(
    folder: RunFolder, study: Study, unfinished: set[_JobKey], damaged: Collection[_JobKey]
) -> _RemainingWork:
    """Return the ``unfinished`` jobs, which include the ``damaged`` ones, and all jobs of outdated arms."""
    corrections = find_corrections(folder.path, study.jobs)
    unfinished_arms = {arm for arm, _ in unfinished}
    outdated = select_restarts(corrections, unfinished_arms)
    outdated_jobs = {(spec.arm.name, spec.seed) for spec in study.jobs if spec.arm.name in outdated}
    restarted = set(damaged) | outdated_jobs
    return _RemainingWork(pending=unfinished | restarted, restarted=restarted, outdated=outdated)


def _has_checkpoints(folder: RunFolder, status: RunStatus, jobs: Collection[_JobKey]) -> bool:
    """Return whether one of the ``jobs`` has saved a checkpoint."""
    entries = [entry for entry in status.manifest["jobs"] if (entry["arm"], entry["seed"]) in jobs]
    return any(list_checkpoint_numbers(JobFolder(folder.path / entry["folder"])) for entry in entries)


def _recreate_jobs(
    study: Study, experiment: Experiment, folder: RunFolder, pending: Collection[_JobKey], display: Progress
) -> list[Job]:
    """Return all jobs of ``study``. Only the ``pending`` jobs get an engine and a memory estimate."""
    pending_specs = [spec for spec in study.jobs if (spec.arm.name, spec.seed) in pending]
    engines = choose_engines(pending_specs)
    fallbacks = fallback_notes(engines)
    notes_by_arm: dict[str, list[str]] = {}
    for arm in experiment.arms:
        notes_by_arm[arm.name] = [fallbacks[arm.name]] if arm.name in fallbacks else []
    for note in merge_arm_notes(notes_by_arm):
        display.show(Note(note))
    measured_specs = measure_footprints(pending_specs, engines)
    replacements = dict(zip(pending_specs, measured_specs, strict=True))
    specs = [replacements.get(spec, spec) for spec in study.jobs]
    return create_jobs(specs, experiment.arms, folder, engines)


def _prepare_job(
    job: Job, entry: JobEntry, work: _RemainingWork, folder: RunFolder, display: Progress
) -> Job:
    """Return ``job`` ready to restart or to continue. ``entry`` is its record in the manifest."""
    if (job.arm.name, job.seed) in work.restarted:
        return restart_job(job, display)
    job = replace(job, ran_on=entry["ran_on"])
    return prepare_resume(job, entry.get("identity"), display, partial(_describe_mismatch, folder.path))
