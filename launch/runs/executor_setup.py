"""Check this machine and the hosts, and start the executor that runs the jobs."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from decentral.compiler.code_cache import secure_cache
from decentral.data.storage import code_folder
from decentral.debugging.breakpoints import find_breakpoint, uses_other_debugger
from decentral.errors import (
    ConfigError,
    PreflightError,
)
from decentral.launch.executors.executor import Executor
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.placement.host_rounding import (
    find_needed_placements,
    find_stored_spread,
    plan_safe_turns,
)
from decentral.launch.placement.host_speeds import add_speeds, describe_slow_hosts
from decentral.launch.placement.placement_plan import PlacementPlan, StoredPlacement
from decentral.launch.placement.requirements import (
    check_facts,
    check_local_resources,
    count_local_jobs,
    count_split_jobs,
)
from decentral.launch.placement.spread import find_eligible_hosts
from decentral.launch.placement.spread_choice import choose_spread
from decentral.launch.plan.advice.idle_cores import suggest_threads
from decentral.launch.plan.estimates.memory_plan import describe_growing_queues, warn_about_memory
from decentral.launch.plan.estimates.traffic import estimate_outgoing_bytes
from decentral.launch.plan.plan_text import check_hosts
from decentral.launch.process.signals import Interruption, raise_on_sigterm
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.manifest import HostFacts
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.script_jobs import has_threads, pickle_script_objects, suggest_cores
from decentral.launch.trainers.fingerprint import LARGE_MODEL_VALUES
from decentral.launch.user_code.script_classes import list_script_classes
from decentral.launch.user_code.script_module import NO_SCRIPT_OBJECTS, ScriptObjects
from decentral.launch.user_code.user_modules import (
    UserModules,
    find_user_modules,
)
from decentral.notes import Note
from decentral.system import CAN_FORK_AFTER_TORCH, gc_disabled, release_free_memory

if TYPE_CHECKING:
    from decentral.launch.executors.cluster import ClusterExecutor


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


@contextmanager
def start_agents_early(
    specs: Sequence[JobSpec], options: RunOptions, display: Progress
) -> Iterator[ClusterExecutor | None]:
    """Start the agent on each remote host in the background, while the launcher validates the jobs.

    An agent is the process that runs the nodes of one host.

    Yields:
        The executor that controls the agents, or None if the run uses only this machine. It is also None if
        the jobs use a script's classes, because only their pickle reveals which packages the hosts need.
    """
    arms = [spec.arm for spec in specs]
    if options.hosts is None or list_script_classes(arms):
        yield None
        return
    cluster = _create_remote_executor(specs, options, display, find_user_modules(arms, options.files))
    with raise_on_sigterm(), closing(cluster):
        cluster.start_early()
        yield cluster


@contextmanager
def open_session(
    specs: Sequence[JobSpec],
    options: RunOptions,
    display: Progress,
    cluster: ClusterExecutor | None = None,
    list_pending: Callable[[HostFacts], Sequence[JobSpec]] | None = None,
) -> Iterator[Session]:
    """Check the hosts, start the executor (the object that runs the jobs), and yield it in a ``Session``.

    Inside the ``with`` block, Ctrl-C and other stop signals are recorded so that the run can stop cleanly.

    To save time, the caller may pass an executor that is already connecting to the remote hosts, as
    ``cluster``. That executor is replaced if it was created for a different set of the user's Python modules
    than the jobs need. ``list_pending`` returns the jobs that will not be reused. Only these jobs decide how
    the hosts are used.

    Raises:
        ConfigError: an object of the user's script cannot be sent to other processes.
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
    arms = [spec.arm for spec in specs]
    script_objects = pickle_script_objects(arms, options)
    # Handle signals until the very end, so that a repeated Ctrl-C cannot prevent the final manifest and the
    # report from being written.
    with Interruption().installed() as interruption:
        inline = options.executor == "inline"
        _check_resources(specs, options, display)
        local_facts = options.collect_local_facts()
        host_facts: HostFacts = {"localhost": local_facts}
        max_jobs: int | None
        if inline and options.hosts is None:
            with closing(_create_inline_executor(specs, script_objects)) as executor:
                if not executor.is_nonblocking:
                    for note in suggest_cores(len(specs), local_facts["cores"], options):
                        display.show(note)
                max_jobs = count_local_jobs(specs, local_facts, inline=True, spawned=executor.spawns_jobs)
                yield Session(options, display, executor, host_facts, interruption, max_jobs)
            return
        from decentral.launch.executors.cluster import LOCALHOST
        from decentral.launch.executors.forked_agent import ForkingStarter, can_fork

        assert script_objects is not None
        user_modules = find_user_modules(arms, options.files)
        user_modules = replace(user_modules, required=(*user_modules.required, *script_objects.imports))
        if options.hosts is None:
            # A forked agent would have the script's objects twice.
            starter = (
                ForkingStarter(user_modules.folders) if can_fork() and not script_objects.parts else None
            )
            localhost = LOCALHOST.limit(options.cores, options.memory)
            cluster = _create_cluster(
                specs,
                hosts=localhost,
                starter=starter,
                user_modules=user_modules,
                script_objects=script_objects,
            )
        # Checking the user's modules may have imported more of them.
        elif cluster is None or cluster.user_modules != user_modules:
            if cluster is not None:
                cluster.close()
            cluster = _create_remote_executor(specs, options, display, user_modules, script_objects)
        with closing(cluster):
            cluster.start(interruption)  # the agents import torch while the run folder is set up
            if options.hosts is None:
                if script_objects.parts:  # If they cannot be unpickled, no run folder should be created.
                    cluster.wait_for_hosts(interruption)
                max_jobs = count_local_jobs(specs, local_facts, inline=False)
            else:
                host_facts = cluster.wait_for_hosts(interruption)
                if list_pending is not None and len(host_facts) > 1:
                    specs = list_pending(host_facts) or specs
                max_jobs = _spread_jobs(
                    specs, options, display, cluster, host_facts, interruption=interruption
                )
            yield Session(options, display, cluster, host_facts, interruption, max_jobs)


def note_idle_cores(specs: Sequence[JobSpec], session: Session) -> None:
    """Point to ``train.threads`` if a long job would leave most cores of the connected hosts idle."""
    cores = [facts["cores"] for facts in session.hosts.values()]
    for note in suggest_threads(specs, cores, inline=session.options.executor == "inline"):
        session.display.show(note)


def check_code_cache(specs: Sequence[JobSpec], display: Progress) -> None:
    """Warn if other users could tamper with this machine's cache of compiled training code.

    The check is skipped if no job in ``specs`` may compile code.
    """
    if _may_compile(specs) and (warning := secure_cache(code_folder())) is not None:
        display.show(Note.warning(warning))


def _may_compile(specs: Sequence[JobSpec]) -> bool:
    return any(spec.arm.train.compile and not spec.training.untrained for spec in specs)


def _may_use_gpus(specs: Sequence[JobSpec]) -> bool:
    return any(spec.arm.train.device != "cpu" for spec in specs)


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


def _check_resources(specs: Sequence[JobSpec], options: RunOptions, display: Progress) -> None:
    """Refuse jobs that do not fit this machine or the hosts file, and warn if the memory may run out."""
    inline = options.executor == "inline"
    if options.hosts is not None:
        check_hosts(specs, options.hosts, options.spread, inline=inline)
    facts = options.collect_local_facts()
    check_local_resources(specs, options.out, inline=inline, on_hosts=options.hosts is not None, facts=facts)
    for note in describe_growing_queues(specs, inline=inline):
        display.show(note)
    if options.hosts is None:
        for warning in warn_about_memory(specs, facts, inline=inline):
            display.show(warning)


def _spread_jobs(
    specs: Sequence[JobSpec],
    options: RunOptions,
    display: Progress,
    cluster: ClusterExecutor,
    facts: HostFacts,
    *,
    interruption: Interruption,
) -> int | None:
    """Check the connected hosts, and decide whether ``cluster`` splits the jobs over them.

    Returns:
        The number of split jobs that fit into memory at once, or None if each job stays on one host.
    """
    hosts = cluster.hosts
    inline = options.executor == "inline"
    if cluster.absent_hosts:
        cluster.warn_about_absent_hosts(display)
        _check_remaining_hosts(specs, options, cluster)
    if _may_compile(specs):
        _warn_about_code_caches(facts, display)
    measurements = cluster.prepare_measurements(interruption)
    eligible = find_eligible_hosts(specs, hosts, facts, options.spread, inline=inline)
    if options.host_timing:
        facts = add_speeds(specs, hosts, facts, measurements, eligible)
    stored: Mapping[tuple[str, int], StoredPlacement] = {}
    if options.repeats is not None:
        stored = find_needed_placements(options.repeats.original, specs, hosts, facts, measurements)
    if stored and options.spread == "auto" and not inline:
        choice = choose_spread(
            specs, hosts, facts, find_stored_spread(stored), measurements, traffic=estimate_outgoing_bytes
        )
        choice = choice._replace(reason="the original run did so, and the hosts may round differently")
    else:
        choice = choose_spread(
            specs, hosts, facts, options.spread, measurements, traffic=estimate_outgoing_bytes, inline=inline
        )
    if choice.is_split and (problems := check_facts(specs, hosts, facts)):
        raise PreflightError("\n".join(problems))
    display.has_several_hosts = len(hosts.hosts) > 1
    if display.has_several_hosts:
        display.note(choice.describe(len(specs)))
    for line in () if stored else describe_slow_hosts(specs, hosts, facts, split=choice.is_split):
        display.note(line)
    turns = plan_safe_turns(specs, hosts, facts, measurements) if choice.is_split and not stored else {}
    cluster.plan = PlacementPlan(facts, turns, stored)
    if choice.is_split:
        return count_split_jobs(specs, hosts, facts)
    cluster.use_one_host_per_job(choice.eligible_hosts)
    cluster.drop_lost_hosts(interruption)
    return None


def _check_remaining_hosts(specs: Sequence[JobSpec], options: RunOptions, cluster: ClusterExecutor) -> None:
    """Raise ``PreflightError`` if the hosts file does not allow the jobs to run without the absent hosts."""
    assert options.hosts is not None
    for host in options.hosts.select(cluster.absent_hosts).hosts:
        if host.has_assigned_nodes:
            problem = f"host {host.name} does not answer, but {options.hosts.source} assigns nodes to it"
            raise PreflightError(f"{problem}; switch it on, or assign its nodes to other hosts")
    try:
        check_hosts(specs, cluster.hosts, options.spread, inline=options.executor == "inline")
    except ConfigError as error:
        raise PreflightError(f"the hosts that answer cannot run the jobs: {error}") from error


@announce_if_slow("importing PyTorch")
def _create_inline_executor(specs: Sequence[JobSpec], script_objects: ScriptObjects | None) -> Executor:
    """Create the executor that runs each of the jobs ``specs`` in one process on this machine.

    With ``script_objects``, the jobs run in worker processes.
    """
    # Import lazily: only these executors need torch in the launcher's process.
    with gc_disabled():
        import torch
    from decentral.launch.executors.inline import InlineExecutor
    from decentral.launch.process.torch_children import can_fork_torch

    if CAN_FORK_AFTER_TORCH and script_objects is None:
        uses_several_gpus = _may_use_gpus(specs) and torch.cuda.device_count() > 1
        if has_threads() and not uses_several_gpus:
            return InlineExecutor()
        if not has_threads() and can_fork_torch():
            return InlineExecutor(parallel=True)
    from decentral.launch.executors.spawned import SpawningExecutor

    return SpawningExecutor(specs, script_objects)


def _create_remote_executor(
    specs: Sequence[JobSpec],
    options: RunOptions,
    display: Progress,
    user_modules: UserModules,
    script_objects: ScriptObjects = NO_SCRIPT_OBJECTS,
) -> ClusterExecutor:
    """Create an executor that deploys the code to the hosts of ``options`` and runs the jobs there."""
    from decentral.launch.executors.recovering_cluster import find_outage_timeout_s
    from decentral.launch.hosts.deploy import RemoteStarter
    from decentral.launch.hosts.software import collect_software

    hosts = options.hosts
    assert hosts is not None
    timeout_s = find_outage_timeout_s(specs)
    starter = RemoteStarter(
        hosts.kind if timeout_s is None else hosts.kind.allow_silence(timeout_s),
        collect_software(specs, user_modules, send_data=options.send_data),
        # In real time, the hosts are part of the experiment.
        skips_absent=not any(spec.depends_on_machine_speed for spec in specs),
    )
    return _create_cluster(
        specs,
        hosts=hosts,
        starter=starter,
        notify=display.note,
        user_modules=user_modules,
        inline=options.executor == "inline",
        script_objects=script_objects,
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
