"""Train a run for longer: continue its jobs from their checkpoints in a new run folder."""

from __future__ import annotations

import shutil
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError, format_problem, join_with_and
from decentral.files.atomic_write import make_write_error
from decentral.files.old_settings import Change
from decentral.files.run_records import (
    JobEntry,
    list_jobs_with_hosts,
)
from decentral.launch.experiment.schema import Experiment, RunSettings, split_sweep_keys
from decentral.launch.experiment.validation import validate_table
from decentral.launch.plan.engine_choice import checkpoint_mismatch
from decentral.launch.plan.executor_choice import adapt_executor
from decentral.launch.plan.study import build_study
from decentral.launch.progress.display import Progress
from decentral.launch.progress.watch import RunStatus, list_runs, read_status
from decentral.launch.run_folder.checkpoints import (
    Checkpoint,
    checkpoint_folder,
    find_latest_checkpoint,
    list_checkpoint_numbers,
)
from decentral.launch.run_folder.experiment_file import read_original_text
from decentral.launch.run_folder.folder import TUNING, JobFolder, RunFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.runs.earlier_run import (
    list_resume_warnings,
    load_experiment,
    raise_if_running,
    read_job_states,
    restore_run,
)
from decentral.launch.runs.jobs import check_same_data, prepare_resume
from decentral.launch.runs.outdated_arms import describe_changes, find_corrections
from decentral.launch.runs.resume import release_own_run, resume_run
from decentral.launch.runs.run_options import Extension, RunOptions
from decentral.launch.runs.session import create_jobs, run_experiment
from decentral.launch.user_code.late_files import READS_FOLDER
from decentral.launch.user_code.run_code import RunCode, read_run_code
from decentral.launch.user_code.script_classes import find_script_changes
from decentral.launch.user_code.user_modules import find_changed_modules, find_user_modules
from decentral.notes import Note

LIMITS = ("run.max_rounds", "run.time_limit_s")


def extend_run(run: Path, overrides: Sequence[str], options: RunOptions, display: Progress) -> Path:
    """Run the jobs of the run folder ``run`` up to later limits in a new folder beside it, and return that.

    ``overrides`` holds the new limits as texts such as ``run.max_rounds=600``. ``run`` is not changed.
    If an earlier call has extended ``run`` to the same limits with the same code, its folder is resumed.

    Raises:
        ConfigError: an override is not a later limit, or ``run`` cannot be resumed.
        PreflightError, RunFailed, Interrupted: as in ``run_experiment``.
    """
    limits = _parse_limits(overrides)
    status = read_status(run)
    raise_if_running(status)
    if status.folder.name == TUNING:
        raise ConfigError(f"{status.name} has not finished its tuning; resume it with its old limits first")
    original = status.folder.resolve()
    experiment = load_experiment(RunFolder(original))
    if problems := list(_find_limit_problems(experiment, limits)):
        raise ConfigError(problems)
    with restore_run(experiment, original, options, display) as (experiment, code):
        status = replace(status, folder=original)
        earlier = _find_same_extension(status, experiment, limits, code, display)
        if earlier is None:
            return _extend_jobs(status, experiment, overrides, replace(options, code=code), display)
    display.note(f"{earlier.name} already extends {status.name} to this limit")
    release_own_run(earlier)
    return resume_run(earlier.run, options, display)


def _find_same_extension(
    status: RunStatus,
    experiment: Experiment,
    limits: Mapping[str, Any],
    code: RunCode | None,
    display: Progress,
) -> RunStatus | None:
    """Return the newest extension of a run with ``limits`` and the code in use, or say why none fits."""
    extensions = [each for each in list_runs(status.folder.parent) if _is_extension(each, status, limits)]
    changes = [_list_code_changes(each, status, experiment, code) for each in extensions]
    if [] in changes:
        return extensions[changes.index([])]
    if extensions:
        cause = ", and ".join(changes[0])
        display.show(Note(f"{extensions[0].name} has the same limit, but is not continued: {cause}"))
    return None


def _is_extension(candidate: RunStatus, original: RunStatus, limits: Mapping[str, Any]) -> bool:
    """Return whether ``candidate`` extends the run ``original``, which is beside it, to ``limits``."""
    # Their parent folder may have moved, and another run may have had the same name before.
    if Path(candidate.manifest.get("extends", "")).name != original.folder.name:
        return False
    if str(candidate.manifest.get("started_utc")) < str(original.manifest.get("started_utc")):
        return False
    if read_original_text(RunFolder(candidate.folder)) != read_original_text(RunFolder(original.folder)):
        return False
    inherited = list(original.manifest.get("overrides") or ())
    words = list(candidate.manifest.get("overrides") or ())
    added = words[len(inherited) + 1 :: 2]  # the values of the further options --set
    if words[: len(inherited)] != inherited or not all(text.strip().startswith(LIMITS) for text in added):
        return False
    return _parse_limits(added) == limits


def _list_code_changes(
    extension: RunStatus, original: RunStatus, experiment: Experiment, code: RunCode | None
) -> list[str]:
    """Return how the code that a new extension of ``original`` would run differs from ``extension``'s."""
    changes = find_script_changes(extension.manifest, experiment.arms)
    planned = code or read_run_code(original.folder, original.manifest)
    used = read_run_code(extension.folder, extension.manifest)
    if planned is None or used is None:  # A run without copies uses the current files.
        return changes + find_changed_modules(extension.manifest, find_user_modules(experiment.arms))
    if names := planned.list_differences(used.stored, experiment.arms):
        changes.append(f"it has another version of {join_with_and(names)}")
    return changes


def _extend_jobs(
    status: RunStatus,
    experiment: Experiment,
    overrides: Sequence[str],
    options: RunOptions,
    display: Progress,
) -> Path:
    """Do the work of ``extend_run``, while the code of the run is in use."""
    original = status.folder
    limits = _parse_limits(overrides)
    states = read_job_states(experiment, status)
    arms = [arm.model_copy(update={"run": arm.run.model_copy(update=limits)}) for arm in experiment.arms]
    study = build_study(experiment.model_copy(update={"arms": tuple(arms), "tune": None}))
    study = replace(study, jobs=[spec for spec in study.jobs if (spec.arm.name, spec.seed) in states])
    entries = list_jobs_with_hosts(status.manifest)
    corrections = find_corrections(original, study.jobs)
    jobs = create_jobs(study.jobs, arms, RunFolder(original))
    check_same_data([job for job in jobs if job.arm.name not in corrections], entries, display)
    for warning in list_resume_warnings(status.manifest, experiment, options.code):
        display.warn_about_results(warning)
    if (original / TUNING).is_dir():
        display.show(Note("the hyperparameters stay those that the tuning chose for the earlier limit"))
    has_checkpoints = any(list_checkpoint_numbers(JobFolder(original / entry["folder"])) for entry in entries)
    executor, _ = adapt_executor(
        status.manifest["executor"], options.hosts, resumes_checkpoints=has_checkpoints
    )
    earlier_overrides = status.manifest.get("overrides") or ()
    continue_job = partial(
        _continue_job, original, entries, corrections, display, has_new_time_limit="time_limit_s" in limits
    )
    options = replace(
        options,
        out=original.parent,
        executor=executor,
        reuse=False,
        overrides=(*earlier_overrides, *(word for text in overrides for word in ("--set", text))),
        extends=Extension(original, continue_job),
    )
    display.note(f"the longer run gets a new folder, and {original} keeps the earlier results")
    return run_experiment(study, options, display)


def _parse_limits(overrides: Sequence[str]) -> dict[str, Any]:
    """Return the values in ``overrides`` by their key within the table ``run``."""
    limits = {}
    for override in overrides:
        key, _, text = (part.strip() for part in override.partition("="))
        if key not in LIMITS:
            problem = f"a resumed run can change only {' and '.join(LIMITS)}"
            raise ConfigError(f"--set {key}: {problem}; start a new run to change other settings")
        try:
            limits[key.removeprefix("run.")] = tomllib.loads(f"value = {text}")["value"]
        except tomllib.TOMLDecodeError:
            raise ConfigError(format_problem(key, text, "is not a number", f"write {key}=600")) from None
    settings, problems = validate_table(RunSettings, limits)
    if settings is None:
        raise ConfigError([f"run.{problem}" for problem in problems])
    return {name: getattr(settings, name) for name in limits}


def _find_limit_problems(experiment: Experiment, limits: Mapping[str, Any]) -> Iterator[str]:
    """Yield a problem for each of the ``limits`` that does not make the jobs of ``experiment`` longer."""
    swept = {key for line in experiment.sweep for key in split_sweep_keys(line)}
    for name, limit in limits.items():
        key = f"run.{name}"
        earlier = [getattr(arm.run, name) for arm in experiment.arms]
        if key in swept:
            yield format_problem(key, limit, "the run sweeps this key", "start a new run")
        elif None in earlier:
            (other,) = set(LIMITS) - {key}
            arm = experiment.arms[earlier.index(None)]
            yield format_problem(key, limit, f'arm "{arm.name}" has no such limit', f"raise {other} instead")
        elif limit < max(earlier) or limit == min(earlier):
            problem = f"the run already has the limit {max(earlier):g}"
            yield format_problem(key, limit, problem, "give a higher value, or resume with the old limit")


def _continue_job(
    original: Path,
    entries: Sequence[JobEntry],
    corrections: Mapping[str, Sequence[Change]],
    display: Progress,
    job: Job,
    *,
    has_new_time_limit: bool,
) -> Job:
    """Give ``job`` the last checkpoint of its counterpart in the run folder ``original``, if one suits it."""
    entry = entries[job.number]
    checkpoint, problems = find_latest_checkpoint(JobFolder(original / entry["folder"]), extendable=True)
    for problem in problems:
        display.note(f"{job.spec.name}: skipping a damaged checkpoint: {problem}")
    if job.arm.name in corrections:
        reason = describe_changes(corrections[job.arm.name])
    elif checkpoint is None:
        reason = "it has no checkpoint that suits a later limit"
    elif has_new_time_limit and job.spec.world.timeline is not None:
        reason = "its changing network or nodes depend on the time limit"
    elif mismatch := checkpoint.describe_hidden_state() or checkpoint_mismatch(job.spec, checkpoint):
        reason = f"its checkpoint does not fit: {mismatch}"
    else:
        _copy_checkpoint(checkpoint, job.folder)
        is_reusable = _has_same_software(job.identity, entry.get("identity"))
        job = replace(job, ran_on=entry["ran_on"])
        return prepare_resume(job, job.identity if is_reusable else None, display)
    display.note(f"{job.spec.name} starts again from round 0, because {reason}")
    return job


def _has_same_software(identity: str | None, earlier: str | None) -> bool:
    """Return whether two identities of jobs differ at most in their second hash, that of the settings."""
    if identity is None or earlier is None:
        return False
    code, _, *rest = identity.split("-")
    earlier_code, _, *earlier_rest = earlier.split("-")
    return code == earlier_code and rest == earlier_rest


def _copy_checkpoint(checkpoint: Checkpoint, target: JobFolder) -> None:
    """Copy ``checkpoint`` to the job folder ``target``, with the logs and the lists of late files."""
    source = checkpoint.job
    paths = [*checkpoint_folder(source, checkpoint.number).iterdir(), *(source.path / READS_FOLDER).glob("*")]
    paths += [checkpoint.log(saved.worker) for saved in checkpoint.workers]
    for path in paths:
        copy = target.path / path.relative_to(source.path)
        try:
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)
        except OSError as error:
            raise make_write_error(copy, error) from error
