"""The commands that check an experiment without running it: ``validate`` and ``doctor``."""

from __future__ import annotations

import shlex
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from decentral import system
from decentral.errors import ConfigError, PreflightError
from decentral.launch.cli.options import HOST_OPTIONS, load_chosen_hosts, load_study, with_run_options
from decentral.launch.cli.output import echo, handle_errors, print_table
from decentral.notes import Note

if TYPE_CHECKING:
    from decentral.launch.experiment.schema import Experiment
    from decentral.launch.hosts.gpu_check import GpuResult
    from decentral.launch.hosts.hosts import Hosts
    from decentral.launch.placement.spread import SpreadChoice
    from decentral.launch.plan.engine_choice import Engines
    from decentral.launch.plan.study import Study

_MAX_CHECKED_JOBS = 300
"""In a larger experiment, ``validate`` checks only the first seed of each arm."""


@handle_errors()
@with_run_options(
    *("experiment", "overrides", "seeds", "arms", "tune", "scale"),
    *("executor", *HOST_OPTIONS, "spread", "cores", "memory"),
)
def validate(*, context: typer.Context, **_: Any) -> None:
    """Check an experiment and show its plan.

    This command also checks the hosts file, but it does not start any node or connect to any host.
    """
    from decentral.data.storage import skip_entry_checks

    hosts = load_chosen_hosts(context)
    max_jobs = _MAX_CHECKED_JOBS if hosts is None else None  # The hosts' loads depend on all jobs.
    with skip_entry_checks():
        show_plan(load_study(context.params, max_jobs), context.params, hosts)


def show_plan(study: Study, params: Mapping[str, Any], hosts: Hosts | None) -> None:
    """Check the experiment, then print what each arm would do and what each host would run."""
    from decentral.installed import RUNS
    from decentral.launch.hosts.limits import limit_facts, parse_memory
    from decentral.launch.placement.spread_choice import LocalMeasurements, choose_spread
    from decentral.launch.plan.advice.fairness import describe_unequal_jobs
    from decentral.launch.plan.advice.idle_cores import suggest_threads
    from decentral.launch.plan.advice.notes import collect_notes, target_note
    from decentral.launch.plan.advice.tuning_plan import describe_tuning
    from decentral.launch.plan.checks.data_checks import check_with_data
    from decentral.launch.plan.checks.mixing_matrices import describe_spectral_gaps
    from decentral.launch.plan.checks.new_algorithms import check_new_algorithms
    from decentral.launch.plan.checks.privacy_checks import describe_privacy
    from decentral.launch.plan.engine_choice import choose_engines, describe_engines, fallback_notes
    from decentral.launch.plan.estimates.memory_plan import (
        describe_gpu_memory,
        describe_growing_queues,
        describe_memory,
        measure_footprints,
        warn_about_memory,
    )
    from decentral.launch.plan.estimates.traffic import estimate_outgoing_bytes
    from decentral.launch.plan.executor_choice import choose_executor
    from decentral.launch.plan.plan_text import (
        PLAN_HEADER,
        PLAN_LEGEND,
        check_hosts,
        describe_chosen_values,
        describe_networks,
        describe_processes,
        merge_rows,
        representative_jobs,
    )
    from decentral.results.reading.scenarios import describe_unequal_grids

    executor = choose_executor(params["executor"], hosts)
    check_with_data(study, executor, is_new=True)
    check_new_algorithms(study, executor)
    if hosts is not None:
        hosts = hosts.limit(params["cores"], params["memory"])
        check_hosts(study.jobs, hosts, params["spread"], inline=executor == "inline")
    echo(_format_title(study.experiment))
    print_table(PLAN_HEADER, merge_rows(study))
    echo(PLAN_LEGEND)
    if not all(run.world.synchronous for run in study.first_jobs):
        echo(
            "Asynchronous arms send less than they enqueue if links are busy. To see how much they send, "
            "use decentral run --dry-run --predict."
        )
    for line in [
        *describe_chosen_values(representative_jobs(study)),
        *describe_networks(representative_jobs(study)),
        *describe_privacy(representative_jobs(study)),
    ]:
        echo(line)
    if gaps := describe_spectral_gaps(representative_jobs(study)):
        echo(f"spectral gap: {gaps}")
    engines = choose_engines(study.jobs)
    for line in [
        *(f"{warning}." for warning in describe_unequal_grids(study.experiment.resolved())),
        *describe_engines(study.jobs, engines),
        *describe_tuning(study),
    ]:
        echo(line)
    echo(describe_processes(study, executor, all_seeds=not params.get("part")))
    study = replace(study, jobs=measure_footprints(study.jobs, engines))
    inline = executor == "inline"
    memory_warnings = []
    for line in describe_gpu_memory(study.jobs):
        echo(line)
    if hosts is None:
        facts = limit_facts(system.collect_local_facts(RUNS), params["cores"], parse_memory(params["memory"]))
        for line in describe_memory(study.jobs, facts, inline=inline):
            echo(line)
        memory_warnings = warn_about_memory(study.jobs, facts, inline=inline)
        host_cores = [facts["cores"]]
    else:
        choice = choose_spread(
            study.jobs,
            hosts,
            {},
            params["spread"],
            LocalMeasurements(hosts),
            traffic=estimate_outgoing_bytes,
            inline=inline,
        )
        _show_hosts(study, hosts, choice, inline=inline)
        host_cores = [host.cores for host in hosts.hosts]
    notes: list[Note | str] = [
        *collect_notes(study, fallback_notes(engines)),
        # A run identifies its jobs at this point too. Later checks may change the state of the user's code.
        *_describe_reuse(study, engines, params, facts if hosts is None else None),
        *map(Note, target_note(study)),
        *map(Note.warning, describe_unequal_jobs(study.jobs, study.experiment)),
        *suggest_threads(study.jobs, host_cores, inline=inline),
        *describe_growing_queues(study.jobs, inline=inline),
        *memory_warnings,
    ]
    _show_verdict(study, notes)


def _show_verdict(study: Study, notes: Sequence[Note | str]) -> None:
    for note in notes:
        echo(note)
    count = sum(isinstance(note, Note) and note.level == "warning" for note in notes)
    remark = f", but read the warning{'s' * (count > 1)} above" if count else ""
    echo(f"The experiment {study.experiment.name} is valid{remark}.")


def _describe_reuse(
    study: Study, engines: Engines, params: Mapping[str, Any], facts: Mapping[str, Any] | None
) -> list[str]:
    """Return lines about the jobs that reuse leaves to run. ``facts`` is None for other hosts."""
    if "reuse" not in params or not (study.experiment.sweep if params["reuse"] is None else params["reuse"]):
        return []
    if facts is None:
        return ["Reuse depends on the hosts' processors, so only the run itself can list the reused jobs."]
    from decentral.launch.plan.engine_choice import choose_engines, uncompiled_arms
    from decentral.launch.runs.reuse import predict_pending

    out = Path(params["out"])
    jobs = study.without_compilation(uncompiled_arms(engines)).jobs
    lines: list[str] = []
    remaining = predict_pending(
        jobs, study.experiment.name, out, {"localhost": facts}, lines.append, own_code=bool(params["reuse"])
    )
    by_arm = groupby(remaining, lambda job: job.arm.name)
    listed = [f"  {arm}: seed {', '.join(str(job.seed) for job in group)}" for arm, group in by_arm]
    if study.tuning is None:
        return [*lines, f"{len(remaining)} of {len(jobs)} jobs would run", *listed]
    tuning = _describe_reuse(study.tuning, choose_engines(study.tuning.jobs), params, facts)
    final = "final jobs that would run if the tuning chooses their values:"
    return [*(f"tuning: {line}" for line in tuning), final, *(listed or ["  none"])]


def _show_hosts(
    study: Study,
    hosts: Hosts,
    choice: SpreadChoice,
    cores: Mapping[str, int] | None = None,
    *,
    inline: bool = False,
) -> None:
    """Print which jobs or nodes of the experiment would run on each of the ``hosts``."""
    from decentral.launch.plan.plan_text import host_notes, host_tables, representative_jobs

    specs = representative_jobs(study)
    if len(hosts.hosts) > 1:
        echo(choice.describe(len(study.jobs)))
    for title, header, rows in host_tables(specs, hosts, choice.whole_job_hosts, cores, inline=inline):
        echo(f"\n{title}")
        print_table(header, rows)
    for note in host_notes(specs, hosts, cores):
        echo(note)


def show_prediction(study: Study, rounds: int | None, *, every_seed: bool) -> None:
    """Emulate the experiment's network without training, and print the predicted times and traffic."""
    from decentral.launch.plan.estimates.predict import (
        DEFAULT_ROUNDS,
        predict,
        prediction_notes,
        prediction_tables,
    )
    from decentral.launch.plan.plan_text import representative_jobs
    from decentral.launch.progress.display import make_display
    from decentral.results.reading.scenarios import group_arms

    start_s = time.monotonic()
    jobs = representative_jobs(study, every_seed=every_seed)
    groups = group_arms(study.experiment.resolved(), [*dict.fromkeys(job.arm.name for job in jobs)])
    scenarios = [arms for _, arms in groups]
    prediction = predict(jobs, rounds or DEFAULT_ROUNDS, make_display(sys.stderr), scenarios)
    elapsed_s = time.monotonic() - start_s
    echo(_format_title(study.experiment))
    for title, header, rows in prediction_tables(prediction):
        echo(f"\n{title}")
        print_table(header, rows)
    echo(f"{prediction_notes(prediction)}\npredicted in {elapsed_s:.1f} s")


def _format_title(experiment: Experiment) -> str:
    return f"{experiment.name}: {experiment.description}" if experiment.description else experiment.name


@handle_errors()
@with_run_options("experiment", *HOST_OPTIONS, "send_data", "overrides", "seeds")
def doctor(
    *,
    context: typer.Context,
    send_data: Annotated[
        bool,
        typer.Option("--send-data", help="Check the hosts for a run with --send-data."),
    ] = False,
    all_pairs: Annotated[
        bool,
        typer.Option(
            "--all-pairs",
            help="Measure the network between all pairs of hosts. By default, only the links along a ring "
            "of the hosts and the links to the first host are measured.",
        ),
    ] = False,
    write_network: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            dir_okay=False,
            writable=True,
            help="Measure the whole network between the hosts and save it to FILE. Experiments can then "
            "emulate this network.",
        ),
    ] = None,
    **_: Any,
) -> None:
    """Check whether an experiment can run on this machine or on your hosts.

    Without hosts, this command also runs a tiny experiment, and compares it with the reference results. It
    trains a few steps on each GPU, and compares them with the CPU. On hosts, it does so if the experiment
    uses GPUs. It does not change anything on the hosts.
    """
    hosts = load_chosen_hosts(context)
    study = load_study(context.params)
    warnings: list[str] = []
    if hosts is None and not system.CAN_RUN_AGENT:
        _examine_for_inline_jobs(study)
    else:
        warnings = _examine_hosts(
            study, hosts, send_data=send_data, all_pairs=all_pairs, write_network=write_network
        )
    if hosts is None:
        from decentral.launch.hosts.gpu_check import check_gpus

        _check_reference_results()
        _show_gpus(study, {"localhost": check_gpus()})
    where = "this machine" if hosts is None else f"these {len(hosts.hosts)} hosts"
    verdict = f"{study.experiment.name} can run on {where}"
    for warning in warnings:
        echo(Note.warning(warning))
    echo(
        f"{verdict} only if your code works without these files"
        if warnings
        else f"all checks passed: {verdict}"
    )


def _examine_for_inline_jobs(study: Study) -> None:
    """Print this machine's resources, and raise ``PreflightError`` if they do not suffice for inline jobs."""
    from decentral.installed import RUNS
    from decentral.launch.doctor.examination import MACHINE_HEADER, machine_row
    from decentral.launch.placement.requirements import check_inline_jobs

    facts = system.collect_local_facts(RUNS)
    print_table(MACHINE_HEADER, [machine_row(facts)])
    if problems := check_inline_jobs(study.jobs, facts):
        raise PreflightError("\n".join([f"{study.experiment.name} cannot run on this machine:", *problems]))


def _check_reference_results() -> None:
    """Run the reference experiment, and print how it ran and whether it gave the stored results."""
    from decentral.launch.doctor import examination
    from decentral.launch.hosts import reference_run

    echo("running a tiny experiment to compare it with the reference results", err=True)
    run = reference_run.run_reference()
    echo("\n".join(["", *examination.describe_abilities(run.executor, compiled=run.compiled)]))
    print_table(reference_run.STAGES_HEADER, [*reference_run.compare_stages(run.results).items()])
    echo("\n".join(reference_run.explain_results(run)))


def _show_gpus(study: Study, results: Mapping[str, Sequence[GpuResult] | None]) -> None:
    """Print the ``results`` of each host's GPUs. Raise ``PreflightError`` if ``study`` cannot use them."""
    from decentral.launch.hosts.gpu_check import GPUS_HEADER, find_gpu_problems, gpu_rows

    checked = {host: gpus for host, gpus in results.items() if gpus is not None}
    if rows := gpu_rows(checked):
        print_table(GPUS_HEADER, rows)
    if unchecked := ", ".join(sorted(results.keys() - checked.keys())):
        echo(f"the GPUs of {unchecked} can be checked after a run has copied the software there")
    if problems := [*find_gpu_problems(checked, {job.arm.train.device for job in study.jobs})]:
        raise PreflightError("\n".join([f"{study.experiment.name} cannot train on these GPUs:", *problems]))


def _examine_hosts(
    study: Study, chosen: Hosts | None, *, send_data: bool, all_pairs: bool, write_network: Path | None
) -> list[str]:
    """Print the facts of the ``chosen`` hosts, or of this machine, and of the network between the hosts.

    The other arguments are the options of ``doctor``. The result has a warning for each missing file.

    Raises:
        PreflightError: the experiment cannot run on these hosts.
    """
    from decentral.launch.doctor import examination, measured_network
    from decentral.launch.executors.cluster import LOCALHOST
    from decentral.launch.hosts.deploy import describe_missing_files
    from decentral.launch.hosts.software import collect_software
    from decentral.launch.placement.spread_choice import LocalMeasurements, choose_spread
    from decentral.launch.plan.engine_choice import choose_engines
    from decentral.launch.plan.estimates.memory_plan import measure_footprints
    from decentral.launch.plan.estimates.traffic import estimate_outgoing_bytes
    from decentral.launch.plan.plan_text import check_hosts
    from decentral.launch.user_code.user_modules import find_user_modules, named_modules

    hosts, name = chosen or LOCALHOST, study.experiment.name
    check_hosts(study.jobs, hosts)
    has_own_code = chosen is not None and named_modules(job.arm for job in study.jobs)
    if len(hosts.hosts) > 1 or has_own_code:  # This also reveals which files the user's code reads.
        study = replace(study, jobs=measure_footprints(study.jobs, choose_engines(study.jobs)))
    if write_network is not None:
        measured_network.check_hosts(hosts)
        measured_network.check_output(write_network)
    software = collect_software(
        study.jobs,
        find_user_modules((run.arm for run in study.jobs), study.experiment.named_files),
        send_data=send_data,
    )
    with_gpus = chosen is not None and any(job.arm.train.device != "cpu" for job in study.jobs)
    findings = examination.examine(
        hosts,
        software,
        all_pairs=all_pairs,
        full_network=write_network is not None,
        with_gpus=with_gpus,
        report_progress=partial(typer.echo, err=True),
    )
    print_table(examination.HOSTS_HEADER, examination.host_rows(findings, hosts, software))
    if findings.measurements:
        print_table(examination.ROUTES_HEADER, examination.route_rows(findings))
    for note in examination.format_notes(findings):
        echo(note)
    unknown = None if write_network is None else measured_network.find_failure(findings)
    if write_network is not None and unknown is None:
        measured_network.write_network_file(write_network, findings, hosts)
        echo(f"Saved the measured network to {write_network}. To emulate it, run an experiment with")
        typer.echo(f"--set {shlex.quote(measured_network.format_setting(write_network))}")
    try:
        problems = list(examination.find_problems(findings, hosts, study.jobs))
    except ConfigError as error:  # with the real core counts, a host gets more nodes than it has ports
        problems = list(error.problems)
    if unknown is not None:
        problems.append(f"{write_network} was not written: {unknown}")
    if problems:
        count = f"{len(problems)} problem{'s' * (len(problems) != 1)}"
        raise PreflightError("\n".join([f"{name} cannot run on these hosts: {count}", *problems]))
    if with_gpus:
        _show_gpus(study, {host: report.gpus for host, report in sorted(findings.reports.items())})
    choice = choose_spread(
        study.jobs,
        hosts,
        findings.facts,
        "auto",
        LocalMeasurements(hosts, findings.links),
        traffic=estimate_outgoing_bytes,
    )
    _show_hosts(study, hosts, choice, {name: facts["cores"] for name, facts in findings.facts.items()})
    return describe_missing_files(report.plan for _, report in sorted(findings.reports.items()))
