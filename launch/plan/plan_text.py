"""Tables and text for the command line: the list of built-in components, and the plan of a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import TypeAlias

import numpy as np

from decentral import NS_PER_S
from decentral.data import partition
from decentral.errors import format_number, format_ranges
from decentral.launch.experiment import registry
from decentral.launch.experiment.document import built_in_experiments, parse_config_text
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import PRIVACY_MEASURES, Arm, Experiment, Kind
from decentral.launch.experiment.sweep import name_variant
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.hosts.memory import format_bytes
from decentral.launch.placement.assignment import Placement, place_by_facts
from decentral.launch.placement.requirements import check_facts, estimate_host_memory
from decentral.launch.placement.spread import Spread, find_eligible_hosts
from decentral.launch.plan.compose import SharedCache, count_local_steps
from decentral.launch.plan.estimates.traffic import estimate_outgoing_bytes, estimate_traffic
from decentral.launch.plan.problems import check_arms
from decentral.launch.plan.study import Study
from decentral.launch.run_folder.disk_space import estimate_disk_bytes
from decentral.launch.run_folder.input_files import check_input_sizes
from decentral.network import presets
from decentral.network.formats import position_paths
from decentral.network.model import BPS_PER_MBPS, NS_PER_MS
from decentral.topology import graph_files
from decentral.topology.models_per_round import choose_models_per_round

UNKNOWN = "unknown"
NONE = "-"
_MAX_ROWS = 40
_MAX_NAMED_ARMS = 6
KINDS: tuple[tuple[str, Kind], ...] = (
    ("algorithms", "algorithm"),
    ("topologies", "topology"),
    ("networks", "network"),
    ("mobility models", "mobility"),
    ("tasks", "task"),
    ("partitions", "partition"),
)


FILE_FORMATS: tuple[tuple[str, Mapping[str, tuple[str, str]]], ...] = (
    ("graph file formats (topology.path)", graph_files.FORMATS),
    ("bandwidth and latency file formats (network.path)", presets.FORMATS),
    ("position file formats (mobility.path)", position_paths.FORMATS),
    ("partition file formats (data.partition.path)", partition.FORMATS),
)


def list_built_ins() -> dict[str, dict[str, str]]:
    """Return a short description of every built-in component, experiment and file format.

    The descriptions are grouped by section title and then by name.
    """
    return {
        **{title: registry.describe_built_ins(kind) for title, kind in KINDS},
        "privacy.measures": dict(PRIVACY_MEASURES),
        "experiments": {
            name: parse_config_text("experiment", path, path.read_text(encoding="utf-8")).get(
                "description", ""
            )
            for name, path in built_in_experiments().items()
        },
        **{
            title: {name: f"{description}: {usage}" for name, (description, usage) in formats.items()}
            for title, formats in FILE_FORMATS
        },
    }


PLAN_HEADER = (
    *("arm", "algorithm", "topology", "n", "ends after", "compute"),
    *("K", "d", "models", "messages", "enqueued", "enqueued per job"),
)
PLAN_LEGEND = (
    "n: nodes; K: fragments per model; d: model parameters; compute: training time per round, without "
    "jitter\n"
    "The columns 'models', 'messages' and 'enqueued' are per node and round. A job is one arm with one seed."
)


def representative_jobs(study: Study, *, every_seed: bool = False) -> list[JobSpec]:
    """Return the jobs to show in the plan of a run: one per arm, with similar arms of a sweep merged.

    Arms that a sweep has generated are merged if they differ only in learning rate, momentum or weight decay,
    because their network traffic is the same. The merged job has a name such as ``DivShare (5 values)``. With
    ``every_seed``, the result has these jobs for each seed instead of only the first.
    """
    groups: dict[tuple[str, str, int], list[JobSpec]] = {}
    for job in study.jobs if every_seed else study.first_jobs:
        variant = study.experiment.variants.get(job.arm.name)
        optimizer_keys = {"lr", "momentum", "weight_decay"}
        settings = job.arm.model_dump_json(
            exclude={"name": True, "train": optimizer_keys} if variant else None
        )
        groups.setdefault((variant.arm if variant else job.arm.name, settings, job.seed), []).append(job)
    return [_merge_jobs(jobs, study.experiment) for jobs in groups.values()]


def _merge_jobs(jobs: Sequence[JobSpec], experiment: Experiment) -> JobSpec:
    """Return the first of ``jobs``, named after the arm and the swept values that all of them have."""
    if len(jobs) == 1:
        return jobs[0]
    first, *others = (experiment.variants[job.arm.name] for job in jobs)
    shared = {
        key: value for key, value in first.values.items() if all(each.values[key] == value for each in others)
    }
    name = name_variant(first.arm, shared, experiment.sweep)
    return jobs[0].with_arm_name(f"{name} ({len(jobs)} values)")


def plan_rows(jobs: Sequence[JobSpec]) -> list[list[str]]:
    """Return one row of the plan table per job, with the columns of ``PLAN_HEADER``."""
    rows = []
    for job in jobs:
        arm, model, estimate = job.arm, job.world.outline, estimate_traffic(job)
        rounds, limit_s = arm.run.max_rounds, arm.run.time_limit_s
        limits = [] if rounds is None else [_format_count(rounds, "round")]
        limits += [] if limit_s is None else [f"{limit_s:g} s"]
        traffic = [NONE] * 4
        if estimate is not None:
            models = estimate.models + estimate.server_models
            sent_bytes = models * model.model_bytes
            per_job = NONE
            # The clients of an asynchronous server take part in only some of its rounds.
            if rounds is not None and not job.world.ends_with_server:
                per_job = format_bytes(sent_bytes * arm.nodes * rounds)
            traffic = [
                f"{models:.3g}",
                f"{estimate.messages + estimate.server_messages:.4g}",
                format_bytes(sent_bytes),
                per_job,
            ]
        graph = arm.topology.name if arm.topology else NONE
        settings = [arm.nodes, " or ".join(limits), _format_compute_time(job), arm.fragments.count]
        cells = map(str, (*settings, model.parameters))
        rows.append([arm.name, arm.algorithm.name, graph, *cells, *traffic])
    return rows


def merge_rows(study: Study) -> list[list[str]]:
    """Return the rows of the plan table. In a large sweep, all values of an arm share one row."""
    jobs = representative_jobs(study)
    if len(jobs) <= _MAX_ROWS or not (variants := study.experiment.variants):
        return plan_rows(jobs)
    rows = []
    for arm, group in groupby(study.first_jobs, lambda job: variants[job.arm.name].arm):
        names, *columns = zip(*plan_rows([*group]), strict=True)
        cells = [column[0] if len({*column}) == 1 else "varies" for column in columns]
        rows.append([f"{arm} ({len(names)} values)", *cells])
    return rows


def _format_compute_time(job: JobSpec) -> str:
    """Format the job's compute time per round, for the table that summarizes the planned jobs.

    With ``train.full_epochs``, nodes with more samples train longer. The time shown is then for a node with
    the mean number of samples.
    """
    arm, compute = job.arm, job.world.compute
    if job.depends_on_machine_speed and not (job.world.network.real and compute.nominal_ns):
        return "real" if arm.run.clock == "wall" else "measured"
    times_s = [compute.nominal_duration_ns(node) / NS_PER_S for node in range(arm.nodes)]
    shortest, longest = f"{min(times_s):.4g}", f"{max(times_s):.4g}"
    times = f"{shortest} s" if shortest == longest else f"{shortest} to {longest} s"
    return f"{times} on average (depends on the node's samples)" if arm.train.full_epochs else times


def describe_chosen_values(jobs: Sequence[JobSpec]) -> list[str]:
    """Return a line for each value that the planner has chosen, with the arms that have it."""
    arms: dict[str, list[str]] = {}
    for job in jobs:
        for key, value in job.chosen.items():
            setting = f"{key} = {value:g}"
            if key == "algorithm.exchanges":
                setting += _describe_fewer_exchanges(job, int(value))
            arms.setdefault(setting, []).append(job.arm.name)
    return [
        f"default for {'all arms' if len(names) == len(jobs) else _name_arms(names)}: {setting}"
        for setting, names in sorted(arms.items())
    ]


def _describe_fewer_exchanges(job: JobSpec, exchanges: int) -> str:
    """Return a clause if the local steps allow fewer exchanges than other algorithms send models."""
    steps = exchanges if job.training.untrained else min(count_local_steps(job, SharedCache()))
    possible, models = min(exchanges, steps), choose_models_per_round(job.arm.nodes)
    if possible == models:
        return ""
    return (
        f". A node exchanges at most once per local step, so it may send only {possible} instead of {models} "
        "models per round"
    )


_MAX_NETWORKS = 6


def describe_networks(jobs: Sequence[JobSpec]) -> list[str]:
    """Return one line for each distinct network of ``jobs``, or no lines if there are too many."""
    arms: dict[str, list[str]] = {}
    for job in jobs:
        arms.setdefault(_describe_network(job), []).append(job.arm.name)
    if len(arms) > _MAX_NETWORKS:
        return []
    if len(arms) == 1:
        return [f"network: {description}" for description in arms]
    return [f"network of {_name_arms(names)}: {description}" for description, names in arms.items()]


def _name_arms(names: Sequence[str]) -> str:
    return ", ".join(names) if len(names) <= _MAX_NAMED_ARMS else f"{names[0]} and {len(names) - 1} more arms"


def _describe_network(job: JobSpec) -> str:
    arm, model = job.arm, job.world.network
    uplinks = model.uplink_bps[np.isfinite(model.uplink_bps)]
    spans = {
        "upload bandwidth": ([uplinks.min(), uplinks.max()] if uplinks.size else [], BPS_PER_MBPS, "Mbit/s"),
        "link bandwidth": (model.range_over_links(model.pair_bps), BPS_PER_MBPS, "Mbit/s"),
        "latency": ([] if model.real else model.range_over_links(model.latency_ns), NS_PER_MS, "ms"),
    }
    phrases = [arm.network.name]
    if stragglers := arm.network.settings.get("stragglers"):
        phrases.append(_format_count(stragglers, "straggler"))
    for quantity, (ends, per_unit, unit) in spans.items():
        if any(ends):
            numbers = dict.fromkeys(format_number(end / per_unit) for end in ends)
            phrases.append(f"{quantity} {' to '.join(numbers)} {unit}")
    if model.settings.tcp:
        phrases.append(f"queues of {model.settings.queue_ns / NS_PER_MS:g} ms")
    elif not model.unlimited:
        phrases.append("flows")
    files = sum(period.path is not None for period in arm.timeline)
    counts = {"period": len(arm.timeline) - files, "file": files}
    if timeline_counts := [_format_count(count, noun) for noun, count in counts.items() if count]:
        phrases.append(f"a timeline of {' and '.join(timeline_counts)}")
    return ", ".join(phrases)


def _format_count(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"


def describe_processes(study: Study, executor: str, *, all_seeds: bool = False) -> str:
    """Describe how many jobs an experiment has, how many processes each job needs, and where nodes train.

    With ``all_seeds``, the jobs that ``study`` has left unchecked count too.
    """
    if study.tuning is not None:
        describe = partial(describe_processes, executor=executor, all_seeds=all_seeds)
        return (
            f"first, tuning on the validation split: {describe(study.tuning)}\n"
            f"then, with the chosen values, on the test split: {describe(study.with_best_variants({}))}"
        )
    arms = [job.arm for job in study.first_jobs]
    seeds = study.experiment.seeds if all_seeds else study.seeds
    count = len(arms) * len(seeds) if all_seeds else len(study.jobs)
    seed_text = f"seed{'s' * (len(seeds) != 1)} {', '.join(map(str, seeds))}"
    text = f"{_format_count(count, 'job')} ({_format_count(len(arms), 'arm')}, {seed_text})"
    if executor == "inline":
        text += ", one per core at a time" * (count > 1) + "; all nodes of a job run in one process"
    else:
        n = max(arm.nodes for arm in arms)
        virtual = any(arm.run.clock == "virtual" for arm in arms)
        text += ", in parallel if there are enough cores" * (count > 1)
        server = any(job.world.server is not None for job in study.first_jobs)
        kinds = {(job.arm.nodes, job.world.participants, job.arm.run.clock) for job in study.first_jobs}
        text += f"; each job has {'up to ' * (len(kinds) > 1)}{n + server + 1 + virtual} processes"
        text += f" ({n} nodes, {'a server, ' * server}an observer{', a timekeeper' * virtual})"
    devices = dict.fromkeys(arm.train.device for arm in arms if arm.train.mode != "none")
    text += f"; nodes are trained on {' or '.join(map(_describe_device, devices))}" * bool(devices)
    if count > len(study.jobs):
        text += "; beyond the partitions, only the first seed was checked (run --dry-run checks all)"
    return text


def _describe_device(device: str) -> str:
    descriptions = {
        "cpu": "the CPU",
        "cuda": "all GPUs",
        "auto": "GPUs if the host has any, otherwise on the CPU",
    }
    return descriptions.get(device, device)


Rows: TypeAlias = tuple[tuple[str, ...], ...]

PLACEMENT_HEADER = (
    *("host", "reached at", "listens on", "ports", "sockets", "cores"),
    *("nodes", "other processes", "processes per core", "pinned to"),
)
LOAD_HEADER = ("arms", "host", "memory", "disk", "to other hosts", "to other hosts per job")


def check_hosts(
    jobs: Sequence[JobSpec], hosts: Hosts, spread: Spread = "auto", *, inline: bool = False
) -> list[str]:
    """Check that ``hosts`` can run all ``jobs``, and decide whether each job runs on a single host.

    ``spread`` is the value of the option ``--spread``, which says how the work is divided among the hosts.
    ``inline`` says whether all nodes of a job run in one process.

    Returns:
        The names of the hosts that get whole jobs. The list is empty if the nodes of every job are split
            across the hosts instead.

    Raises:
        ConfigError: the nodes or regions assigned in the hosts file do not fit a job, a port range is too
            small, or an input file is too large to send. The error lists all problems.
    """
    whole_job_hosts = find_eligible_hosts(jobs, hosts, {}, spread, inline=inline)

    def problems(arm: Arm) -> list[str]:
        check_input_sizes(arm)
        arm_jobs = [job for job in jobs if job.arm.name == arm.name]
        return [] if whole_job_hosts else check_facts(arm_jobs, hosts, {})

    check_arms({job.arm.name: job.arm for job in jobs}.values(), problems)
    return whole_job_hosts


def host_tables(
    jobs: Sequence[JobSpec],
    hosts: Hosts,
    whole_job_hosts: Sequence[str] = (),
    cores: Mapping[str, int] | None = None,
    *,
    inline: bool = False,
) -> list[tuple[str, Sequence[str], list[list[str]]]]:
    """Return the tables that show where processes are placed and how much each host is loaded.

    Each table is a tuple of title, header and rows.

    Args:
        jobs: one job per arm.
        hosts: the hosts of the run.
        whole_job_hosts: the hosts that get whole jobs. If it is empty, every job is split across all hosts.
        cores: the number of usable cores by host, where known.
        inline: whether all nodes of a job run in one process.
    """
    host_groups = [hosts.only(name) for name in whole_job_hosts] or [hosts]
    arms_by_placement: dict[Rows, list[str]] = {}
    arms_by_load: dict[Rows, list[str]] = {}
    facts = {name: {"cores": count} for name, count in (cores or {}).items()}
    for job in jobs:
        placements = [(group, place_by_facts(job, group, facts)) for group in host_groups]
        rows = tuple(
            _placement_row(host, placement) for group, placement in placements for host in group.hosts
        )
        arms_by_placement.setdefault(rows, []).append(job.arm.name)
        arms_by_load.setdefault(
            tuple(row for _, placement in placements for row in _load_rows(job, placement, inline=inline)), []
        ).append(job.arm.name)
    tables: list[tuple[str, Sequence[str], list[list[str]]]] = []
    for rows, names in arms_by_placement.items():
        label = "all arms" if len(arms_by_placement) == 1 else ", ".join(names)
        tables.append((f"placement of {label}", PLACEMENT_HEADER, [list(row) for row in rows]))
    load_rows = [[", ".join(names), *row] for rows, names in arms_by_load.items() for row in rows]
    return [*tables, ("load on the hosts", LOAD_HEADER, load_rows)]


def _placement_row(host: Host, placement: Placement) -> tuple[str, ...]:
    workers, cores = placement.workers_on(host.name), placement.cores[host.name]
    pins = range(len(workers)) if len(workers) <= (cores or 0) else ()
    user, port = f"{host.user}@" if host.user else "", f" port {host.port}" if host.port else ""
    return (
        host.name,
        "this machine" if host.local else f"{user}{host.target}{port}",
        host.bind or NONE,
        host.ports or "any",
        str(placement.count_tcp_ports(host.name)),
        UNKNOWN if cores is None else str(cores),
        format_ranges(placement.nodes_on(host.name)) or NONE,
        ", ".join(placement.helpers_on(host.name)) or NONE,
        UNKNOWN if cores is None else f"{len(workers) / cores:.3g}",
        UNKNOWN if cores is None else format_ranges(pins) or NONE,
    )


def _load_rows(job: JobSpec, placement: Placement, *, inline: bool) -> Iterator[tuple[str, ...]]:
    """Yield a table row per host: its name, memory, disk, and outgoing bytes per round and per job."""
    n, model_bytes = job.arm.nodes, job.world.outline.model_bytes
    for host in placement.cores:
        nodes, used = len(placement.nodes_on(host)), bool(placement.workers_on(host))
        memory = estimate_host_memory(job, placement, host, inline=inline)
        needs = (memory.total, estimate_disk_bytes(job, nodes)) if used else (0, 0)
        round_bytes, rounds = estimate_outgoing_bytes(job, placement, host), job.round_bound
        job_bytes = round_bytes * rounds if rounds and round_bytes is not None else None
        if job_bytes is not None and job.arm.run.merge_at_end:  # a node sends two models in n pieces
            job_bytes += 2 * nodes * model_bytes * (n - nodes) / n
        counts = (*needs, round_bytes, job_bytes)
        yield (host, *(UNKNOWN if count is None else format_bytes(count) for count in counts))


def host_notes(jobs: Sequence[JobSpec], hosts: Hosts, cores: Mapping[str, int] | None = None) -> list[str]:
    """Return the explanatory notes to print below the tables of ``host_tables``."""
    lines = [
        "'to other hosts' is an upper bound on the payload per round, and 'disk' is per job. All figures "
        f"are for seed {jobs[0].seed}."
    ]
    unknown_hosts = [
        host.name for host in hosts.hosts if host.cores is None and host.name not in (cores or {})
    ]
    if unknown_hosts:
        lines.append(
            f"The number of cores is unknown for {', '.join(unknown_hosts)}, "
            "so this plan assumes the smallest known number. A run uses the actual numbers, "
            "which decentral doctor shows."
        )
    limits = [job.arm.run.time_limit_s for job in jobs if job.arm.run.clock == "wall"]
    if len(limits) == len(jobs) and None not in limits:
        return [*lines, f"wall-clock time: at most {sum(filter(None, limits)):g} s per seed, plus startup"]
    return [
        *lines,
        "wall-clock time: unknown, because it depends on how fast these hosts train. To predict the "
        "emulated time, use decentral run --dry-run --predict.",
    ]
