"""Execute a run: create its folder, run its jobs, and write its manifest and report."""

from __future__ import annotations

import hashlib
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from operator import attrgetter
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

from decentral.errors import (
    ConfigError,
    Interrupted,
    NotTrustworthy,
    PreflightError,
    RunFailed,
)
from decentral.files.run_records import (
    ManifestRecord,
    read_manifest,
)
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm, Experiment, arm_folder_names
from decentral.launch.placement.balance import get_start_order
from decentral.launch.plan.advice.fairness import describe_fixed_settings, describe_unequal_jobs
from decentral.launch.plan.advice.notes import collect_notes
from decentral.launch.plan.advice.tuning_plan import describe_tuning
from decentral.launch.plan.checks.data_checks import check_with_data
from decentral.launch.plan.checks.mixing_matrices import describe_spectral_gaps
from decentral.launch.plan.checks.new_algorithms import check_new_algorithms
from decentral.launch.plan.engine_choice import (
    Engines,
    choose_engines,
    fallback_notes,
    uncompiled_arms,
)
from decentral.launch.plan.estimates.memory_plan import measure_footprints
from decentral.launch.plan.executor_choice import choose_executor
from decentral.launch.plan.plan_text import representative_jobs
from decentral.launch.plan.study import Study
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.progress.display import LiveFile, Progress, View
from decentral.launch.progress.hints import CheckpointHint, SlowEvaluationHint
from decentral.launch.progress.stop_requests import StopRequests
from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.arguments import store_arguments
from decentral.launch.run_folder.experiment_file import write_experiment_file
from decentral.launch.run_folder.folder import TUNING, FolderLock, RunFolder, create_run_folder
from decentral.launch.run_folder.input_files import (
    copy_input_files,
    read_input_files,
    replace_job_paths,
    use_input_copies,
)
from decentral.launch.run_folder.launcher_files import top_level_folder
from decentral.launch.run_folder.manifest import HostFacts, Job, Manifest, Outcome
from decentral.launch.run_folder.setup_differences import list_rounding_pairs
from decentral.launch.runs.earlier_run import UNTUNED
from decentral.launch.runs.executor_setup import (
    Session,
    check_code_cache,
    note_idle_cores,
    open_session,
    start_agents_early,
)
from decentral.launch.runs.jobs import JobScheduler
from decentral.launch.runs.report_process import reporter
from decentral.launch.runs.reuse import (
    assign_identities,
    predict_pending,
    reuse_finished,
    warn_about_part,
)
from decentral.launch.runs.run_options import Repetition, RunOptions
from decentral.launch.runs.script_jobs import pickle_script_objects
from decentral.launch.runs.stored_engines import keep_stored_engines
from decentral.launch.trainers.fingerprint import Fingerprint, compare_fingerprints, fingerprint_job
from decentral.launch.user_code.code_copies import UserCode, read_user_code
from decentral.launch.user_code.content_digest import checksum_arrays
from decentral.launch.user_code.late_files import LateFile, add_late_files, list_edited_files, read_late_files
from decentral.launch.user_code.needed_code import Inventory, collect_user_code
from decentral.launch.user_code.pinned_sources import pin_sources
from decentral.launch.user_code.run_code import read_run_code
from decentral.launch.user_code.script_classes import describe_script
from decentral.launch.user_code.unnamed_files import describe_unnamed
from decentral.launch.user_code.user_modules import (
    find_changed_modules,
    find_user_modules,
    named_modules,
)
from decentral.notes import Note

if TYPE_CHECKING:
    from decentral.launch.executors.cluster import ClusterExecutor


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
    experiment = study.experiment
    executor = choose_executor(options.executor, options.hosts)
    options = replace(options, executor=executor, files=experiment.named_files)

    def create_tuning_folder() -> RunFolder:
        parent = create_run_folder(options.out, experiment.name)
        (parent.path / TUNING).mkdir()
        parent.write_json("resolved.json", experiment.resolved())  # also syncs the new folder's entry
        return RunFolder(parent.path / TUNING)

    if warning := find_user_modules(experiment.arms).find_permission_warning():
        display.show(Note.warning(warning))
    check_code_cache(study.jobs, display)
    modules = Inventory(experiment.arms).modules
    with pin_sources(modules), start_agents_early(study.jobs, options, display) as cluster:
        is_new = options.repeats is None and options.extends is None
        check_with_data(study, executor, is_new=is_new)
        if is_new:
            check_new_algorithms(study, executor)
            for line in describe_tuning(study):
                display.note(line)
        if study.tuning is None:
            create_folder = partial(create_run_folder, options.out, experiment.name)
            return _start_run(study, options, display, create_folder, cluster=cluster)
        pickle_script_objects(experiment.arms, options)  # The tuning may lack some of the arms.
        for warning in describe_fixed_settings(study):
            display.show(Note.warning(warning))
        display.note("tuning on the validation split; the jobs with the chosen values follow")
        tuning_folder = _start_run(
            study.tuning,
            replace(options, report=False),
            display,
            create_tuning_folder,
            cluster=cluster,
            untuned=experiment,
        )
    with pin_sources(modules):
        return run_after_tuning(tuning_folder, study, options, display)


def run_after_tuning(tuning_folder: Path, study: Study, options: RunOptions, display: Progress) -> Path:
    """Choose the best hyperparameters from a finished tuning run, then run all arms with them.

    The main run is written to the parent of ``tuning_folder``.
    """
    # Import lazily: these modules take a second to load, and most runs need them only for the report.
    from decentral.results.analysis.sweeps import list_grid_warnings, select_hyperparameters
    from decentral.results.reading.read import read_run

    folder = RunFolder(tuning_folder.parent)
    manifest = read_status(tuning_folder).manifest
    display.note("reading the results of the tuning")
    tuning_run = read_run(tuning_folder)
    chosen = select_hyperparameters(tuning_run)
    for line in chosen.lines:
        display.note(line)
    for warning in list_grid_warnings(tuning_run):
        display.show(Note.warning(warning))

    # The main run uses the same code and the same input files as the tuning.
    code = None
    if not options.uses_live_code:
        code = options.code or read_run_code(tuning_folder, manifest)
    if code is not None:
        options = replace(options, code=code.without_history())
    else:
        for warning in find_changed_modules(manifest, find_user_modules(study.experiment.arms)):
            display.warn_about_results(warning)
    files = manifest.get("files")
    copies = {path: str(tuning_folder / entry["copy"]) for path, entry in (files or {}).items()}
    study = study.with_best_variants(chosen.arms)
    study = replace(
        study,
        experiment=use_input_copies(study.experiment, files, RunFolder(tuning_folder)),
        jobs=tuple(replace_job_paths(spec, copies) for spec in study.jobs),
    )
    options = replace(options, reuse=manifest.get("reuse"), overrides=manifest.get("overrides"))
    return _start_run(study, options, display, lambda: folder)


def _start_run(
    study: Study,
    options: RunOptions,
    display: Progress,
    create_folder: Callable[[], RunFolder],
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
        cluster: the object that will run the jobs on remote hosts, if it is already connecting to them. With
            None, a new one is created.
        untuned: the whole experiment, if ``study`` is only its hyperparameter tuning.
    """
    earlier = options.extends or options.repeats
    if earlier is not None:
        earlier_folder = earlier.original if untuned is None else earlier.original / TUNING
        study = keep_stored_engines(study, earlier_folder)
    engines = choose_engines(study.jobs)
    notes = collect_notes(study, fallback_notes(engines), options.executor)
    study = replace(study, jobs=measure_footprints(study.jobs, engines))
    study = study.without_compilation(uncompiled_arms(engines))
    experiment = study.experiment
    options = replace(options, files=experiment.named_files)
    display.before_s = 0.0
    for note in notes:
        display.show(note)
    # The manifest does not store these warnings, because the report finds them in the run's files.
    for warning in describe_unequal_jobs(study.jobs, experiment):
        display.show(Note.warning(warning))

    arms = experiment.arms if untuned is None else untuned.arms
    reuse = options.reuse
    if reuse is None:  # By default, only a sweep reuses jobs.
        reuse = bool(experiment.sweep)
    own_code = bool(options.reuse)  # Jobs with the user's code are reused only on request.
    list_pending = None
    if reuse:
        list_pending = partial(predict_pending, study.jobs, experiment.name, options.out, own_code=own_code)
    with (
        pin_sources(Inventory(arms).modules),
        open_session(study.jobs, options, display, cluster, list_pending) as session,
    ):
        note_idle_cores(study.jobs, session)
        _note_unnamed_files(arms, options, display)
        input_files: dict[str, bytes] = {}
        for arm in arms:
            input_files |= read_input_files(arm)
        code = _choose_code_to_copy(arms, options)
        folder = create_folder()
        # Lock the folder, because a launcher on another machine cannot see whether this process is alive.
        with FolderLock(folder.path, exclusive=True, timeout_s=0.0):
            copy_entries = copy_input_files(input_files, folder.path / "files")
            copies = {path: str(folder.path / entry["copy"]) for path, entry in copy_entries.items()}
            specs = [replace_job_paths(spec, copies) for spec in study.jobs]
            jobs = create_jobs(specs, experiment.arms, folder, engines)
            jobs = _identify_jobs(jobs, session.hosts, options, display, reuse=reuse)
            origin = _store_code(folder, code, options.repeats)
            origin["modules"] = find_user_modules(arms).manifest_entries
            if named_modules(arms):
                origin |= store_arguments(folder.path, sys.argv[1:], options.command)
            if options.extends is not None:
                jobs = [options.extends.continue_job(job) for job in jobs]
                origin["extends"] = str(options.extends.original)
            if options.code is not None:
                origin |= options.code.store(folder.path, arms, jobs, starting=jobs)
            settings = _store_settings(folder, experiment, untuned, copy_entries, options.overrides)
            manifest = Manifest.for_new_run(
                experiment,
                folder,
                jobs,
                command=options.command,
                executor=choose_executor(options.executor, options.hosts),
                hosts=session.hosts,
            )
            manifest.record_inputs(
                {
                    "files": copy_entries,
                    "notes": [note.text for note in notes],
                    "spectral_gap": describe_spectral_gaps(representative_jobs(study)),
                    "reuse": options.reuse,
                    "overrides": options.overrides,
                    "settings": settings,
                    "data": _checksum_data(study.first_jobs),
                    **describe_script(arms),
                    **origin,
                }
            )
            if reuse:
                jobs = reuse_finished(
                    jobs, manifest, experiment.name, options.out, display.note, own_code=own_code
                )
            return run_and_report(jobs, manifest, session)


def _note_unnamed_files(arms: Sequence[Arm], options: RunOptions, display: Progress) -> None:
    """Name the files that the code has read although ``files`` omits them, unless a tuning has done so."""
    if options.files.folder is None or options.code is not None:
        return
    unnamed = Inventory(arms, options.files).list_unnamed()
    if unnamed:
        display.show(Note(f"the run folder has no copy of {describe_unnamed(unnamed, options.files)}"))


def _choose_code_to_copy(arms: Sequence[Arm], options: RunOptions) -> UserCode | None:
    """Return the user's code for a new run folder, or None if ``options.code`` will store the code itself."""
    if options.code is not None:
        return None
    if options.repeats is not None and options.repeats.code is not None:
        return options.repeats.code
    return collect_user_code(arms, options.files)


def _identify_jobs(
    jobs: Sequence[Job], hosts: HostFacts, options: RunOptions, display: Progress, *, reuse: bool
) -> list[Job]:
    """Return ``jobs`` with their identities. If the run relies on reuse, say why some jobs have none."""
    causes: list[str] = []
    identified = assign_identities(jobs, hosts, causes.append)
    if options.part is not None:
        for warning in warn_about_part(identified, causes):
            display.note(warning)
    elif reuse:
        for cause in causes:
            display.show(Note(cause))
    return identified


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


def _store_code(folder: RunFolder, code: UserCode | None, repeats: Repetition | None) -> ManifestRecord:
    """Copy the user's code into a new run folder, and return the manifest fields about its origin."""
    fields: ManifestRecord = {}
    if repeats is not None:
        fields["repeats"] = {"run": str(repeats.original), "warnings": list(repeats.warnings)}
        if repeats.corrections:
            fields["repeats"]["corrections"] = dict(repeats.corrections)
    if code is not None:
        code.write(folder.path / code.folder)
        fields["code"] = code.manifest_entry
    return fields


def _store_late_files(manifest: Manifest, display: Progress) -> None:
    """Copy the modules that the jobs have imported to the run folder, and record their other files."""
    run = manifest.folder.path
    content = read_manifest(run)
    late_files = set[LateFile]()
    for job in content.get("jobs", ()):
        late_files.update(read_late_files(run / job["folder"]))
    try:
        code = read_user_code(run, content)
        if code is None:
            return
        manifest.record_edited_files(list_edited_files(code, late_files))
        if not late_files:
            return
        extended = add_late_files(code, late_files)
        if extended != code:
            fields = _store_code(manifest.folder, extended, repeats=None)
            manifest.record_code(fields["code"])
    except (ConfigError, OSError) as error:
        display.show(
            Note.warning(f"the files that the jobs have read were not copied to the run folder: {error}")
        )


def _note_mixed_rounding(manifest: Manifest, display: Progress) -> None:
    """Add the note about hosts that round differently, if only reused or resumed jobs reveal such hosts."""
    content = read_manifest(manifest.folder.path)
    if list_rounding_pairs(content):
        return
    fingerprints_by_trial: dict[str, dict[str, Fingerprint]] = {}
    for job in content.get("jobs", ()):
        for host in job.get("ran_on", ()):
            if "trial" in host:
                by_host = fingerprints_by_trial.setdefault(host["trial"], {})
                by_host[host["host"]] = Fingerprint(0.0, host["digest"], "")
    notes: list[str] = []
    for by_host in fingerprints_by_trial.values():
        notes += compare_fingerprints(by_host)
    for note in dict.fromkeys(notes):
        display.note(note)
        manifest.record_notes([note])


@announce_if_slow("computing checksums of the data")
def _checksum_data(specs: Sequence[JobSpec]) -> dict[str, list[str]]:
    """Return checksums of the data that ``specs`` train on, by the name of the task."""
    trained = [spec for spec in specs if not spec.training.untrained]
    tasks = {(spec.arm.data.name, repr(spec.training.task)): spec.training.task for spec in trained}
    checksums: dict[str, list[str]] = {}
    for (name, _), task in tasks.items():
        checksum = checksum_arrays(task.load())
        if checksum is not None:
            checksums.setdefault(name, []).append(checksum)
    return checksums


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


def run_and_report(jobs: Sequence[Job], manifest: Manifest, session: Session) -> Path:
    """Run ``jobs``, finalize the manifest, write the report and return the run folder."""
    folder, options = manifest.folder, session.options
    manifest.record_resume_options(options.resume_options)
    manifest.write()
    run = top_level_folder(folder.path)
    interruption = session.interruption
    if interruption.count == 0:
        may_start = options.on_start(run)
        if not may_start:
            interruption.request()
    session.display.add_view(LiveFile(folder))
    stop_requests = StopRequests(run, interruption)
    session.display.add_view(stop_requests)
    _add_optional_views(jobs, folder, session)
    report_context = reporter(folder.path, session.display) if options.report else nullcontext()
    with report_context as write_report:
        outcome = _run_jobs(jobs, manifest, session)
        if options.strict and outcome.distrust and outcome.state == "done":
            outcome = replace(outcome, exit_code=NotTrustworthy.exit_code)
        try:
            _store_late_files(manifest, session.display)
            _note_mixed_rounding(manifest, session.display)
            manifest.end(outcome)
            (folder.path / "report.html").unlink(missing_ok=True)  # An earlier session's report is outdated.
            if write_report is not None:
                session.display.note("writing the report")
                check_for_stop = partial(stop_requests.raise_if_urgent, interruption.count)
                session.display.brief = write_report(check_for_stop)
        except Interrupted as error:
            session.display.brief = [], [], ""  # Otherwise the command would read the logs to show a table.
            _raise_unless_done(outcome, folder)
            error.run_folder = folder.path
            raise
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


def _add_optional_views(jobs: Sequence[Job], folder: RunFolder, session: Session) -> None:
    """Add the hints that may apply to ``jobs``, and the user's experiment tracker, to the display."""
    if not any(job.spec.world.has_checkpoints or job.arm.run.clock == "wall" for job in jobs):
        session.display.add_view(CheckpointHint())
    if any(job.arm.evaluate.samples is None for job in jobs):
        session.display.add_view(SlowEvaluationHint())
    if session.options.track is not None:
        session.display.add_view(start_tracking(folder.path, session.options.track))


def _run_jobs(jobs: Sequence[Job], manifest: Manifest, session: Session) -> Outcome:
    """Run ``jobs`` on the hosts of ``session``, and record the time that they have taken."""
    cores = sum(host_facts["cores"] for host_facts in session.hosts.values())
    # Run all arms with one seed before the next seed, so that every arm has a curve early.
    in_order = sorted(jobs, key=attrgetter("seed"))
    if len(session.hosts) > 1:
        in_order.sort(key=lambda job: get_start_order(job.spec))
    scheduler = JobScheduler(
        in_order, manifest, session.executor, session.display, cores, max_jobs=session.max_jobs
    )
    outcome = scheduler.run(session.interruption)
    cpu_s = session.executor.measure_cpu_s()
    elapsed_s = time.monotonic() - session.executor.start_s
    manifest.record_cpu_time(cpu_s, elapsed_s)
    return outcome


def start_tracking(folder: Path, name: str) -> View:
    """Return a view that sends the learning curves in ``folder`` to the experiment tracker ``name``."""
    from decentral.launch.runs.tracking import TrackingView  # slow: it also imports the report's dependencies

    return TrackingView(folder, name)


def _raise_unless_done(outcome: Outcome, folder: RunFolder, suffix: str = "") -> None:
    """Raise an exception if ``outcome`` says that the run failed or was interrupted.

    The exception's class matches the cause. A ``suffix`` says why no report was written. It is appended to
    the message, and the exception then names no run folder.
    """
    if outcome.state == "done":
        return
    # A ConfigError here is a problem that only the loaded data reveals, such as an impossible partition.
    error_types = {
        error_type.exit_code: error_type for error_type in (Interrupted, PreflightError, ConfigError)
    }
    error_class = error_types.get(outcome.exit_code, RunFailed)
    cause = outcome.cause or "the cause is unknown"
    error = error_class(cause + suffix)
    error.run_folder = None if suffix else folder.path
    raise error
