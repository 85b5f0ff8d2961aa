"""Describe how a run was set up: its emulation, its settings, and where and when it ran.

The tables combine the requested settings in resolved.json with the settings that took effect, from the
headers of ``network.jsonl``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from pathlib import PurePath
from typing import Any

from decentral.files.old_settings import OUTDATED
from decentral.files.run_records import (
    ManifestRecord,
    flatten_settings,
)
from decentral.results.analysis.link_statistics import (
    UNIFORM,
    UNLIMITED,
    summarize_uplinks,
)
from decentral.results.analysis.periods import describe_period
from decentral.results.analysis.quantities import (
    DASH,
    clock_name,
    format_bandwidth_range,
    format_range,
    format_scaled,
)
from decentral.results.analysis.scenario_curves import list_scenarios
from decentral.results.analysis.setting_words import format_setting
from decentral.results.reading.code_versions import list_job_versions
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import map_base_arms

_CONTENTION = {
    "uplink": "uplink: transfers share only the sender's upload bandwidth",
    "both": "both: transfers share upload and download bandwidth (max-min fair)",
    "both, tcp": "both: transfers share upload and download bandwidth (proportionally fair)",
    "real": "determined by the real network between the hosts",
}
_MAX_LISTED_TOPOLOGIES, _MAX_LISTED_PERIODS = 6, 4
_CONCURRENCY = {None: DASH, "all": "all: one transfer per destination"}


def build_emulation_table(run: Run) -> tuple[list[str], list[list[str]]]:
    """Return the headings and rows of the table of network and compute settings.

    Each setting has a row and each arm has a column. If all arms have the same settings, they share one
    column. So do the arms of a scenario.
    """
    columns = _describe_emulations(run)
    names = list(dict.fromkeys(name for column in columns.values() for name in column))
    rows = [[name, *(column.get(name, DASH) for column in columns.values())] for name in names]
    rows = [row for row in rows if set(row[1:]) != {DASH}]
    if len(columns) > 1 and all(len(set(row[1:])) == 1 for row in rows):
        return ["setting", "all arms"], [row[:2] for row in rows]
    merged = _merge_scenario_columns(run)
    if merged:
        columns = merged
        rows = [[name, *(column.get(name, DASH) for column in columns.values())] for name, *_ in rows]
    return ["setting", *columns], rows


def _merge_scenario_columns(run: Run) -> dict[str, dict[str, str]]:
    """Return the emulation of each scenario by its heading, or that of its arms if they differ."""
    by_arm = _describe_emulations(run)
    columns = {}
    for scenario in list_scenarios(run):
        first = by_arm[scenario.arms[0]]
        if all(by_arm[arm] == first for arm in scenario.arms):
            columns[", ".join(scenario.assignments)] = first
        else:
            columns |= {arm: by_arm[arm] for arm in scenario.arms}
    return columns


def describe_component(component: Mapping[str, Any]) -> str:
    """Return a component's name with its settings, such as ``regular: degree 4``."""
    keys = {
        key.replace("_", " "): value for key, value in flatten_settings(component.get("settings", {})).items()
    }
    active = {key: value for key, value in keys.items() if value is not None and value is not False}
    descriptions = [
        key if value is True else f"{key} {format_setting(value)}" for key, value in active.items()
    ]
    return ": ".join(filter(None, (str(component["name"]), ", ".join(descriptions))))


def _describe_topology(settings: Mapping[str, Any]) -> str:
    """Return a description of an arm's topology, or "" if the algorithm chooses the recipients itself."""
    if graph := settings.get("topology"):
        keys = dict(graph.get("settings", {}))
        per_fragment = keys.pop("per_fragment", False) and settings.get("fragments", {}).get("count") != 1
        keys["one graph per fragment"] = per_fragment
        return describe_component({**graph, "settings": keys})
    recipients = settings.get("algorithm", {}).get("settings", {}).get("recipients")
    return f"{recipients} random recipients" if recipients else ""


def describe_topologies(run: Run, among: Sequence[str] = ()) -> str:
    """Describe the topologies of all arms or of those in ``among``, with their arms if they differ."""
    servers = {arm for (arm, _), header in run.network.headers.items() if "server" in header}
    bases = map_base_arms(run.resolved) if list_scenarios(run) else {}
    arms: dict[str, dict[str, None]] = {}
    for name in filter(run.settings.__contains__, among or run.settings):
        default = "none" if name in servers else "chosen by the algorithm"
        arms.setdefault(_describe_topology(run.settings[name]) or default, {})[bases.get(name, name)] = None
    if len(arms) > _MAX_LISTED_TOPOLOGIES:
        return "differs between arms"
    return "; ".join(
        arms if len(arms) == 1 else (f"{graph} ({', '.join(names)})" for graph, names in arms.items())
    )


def list_emulation_facts(run: Run, among: Sequence[str] = ()) -> list[tuple[str, str]]:
    """Return the main network and compute settings of all arms, or of those in ``among``."""
    columns = [_describe_emulations(run)[arm] for arm in among or run.arms]
    facts = []
    for name in (
        "network",
        "uplinks",
        "link bandwidth",
        "latency",
        "conditions",
        "contention",
        "bandwidth sharing",
        "concurrency",
        "compute",
    ):
        values = {column.get(name, DASH) for column in columns} - {DASH}
        if values:
            facts.append((name, values.pop() if len(values) == 1 else "differs between arms"))
    return facts


def describe_compute_time(settings: Mapping[str, Any]) -> str:
    """Return a description of how an arm's compute time is determined, or "" if its settings do not say."""
    compute = settings.get("compute", {})
    rule = compute.get("time_per_round", "")
    if compute.get("time_per_sample"):
        rule = f"{compute['time_per_sample']:g} s per sample"
    elif compute.get("time_per_step"):
        rule = f"{compute['time_per_step']:g} s per local step"
    elif rule == "match_comm":
        recipients = compute.get("recipients")
        extra = f", recipients = {recipients}" if recipients else ""
        rule = f"match_comm ({compute.get('match_comm', 'nominal')}{extra})"
    elif not isinstance(rule, str):
        rule = f"{rule:g} s per local round"
    if compute.get("slow_nodes"):
        rule += f"; {compute['slow_nodes']} nodes {compute['slow_factor']} times slower"
    if compute.get("jitter"):
        rule += f"; jitter \u00b1{100 * compute['jitter']:g} %"
    return str(rule)


@lru_cache(maxsize=1)
def _describe_emulations(run: Run) -> dict[str, dict[str, str]]:
    """Return ``_describe_emulation`` for each arm."""
    return {arm: _describe_emulation(run, arm) for arm in run.arms}


def _describe_emulation(run: Run, arm: str) -> dict[str, str]:
    """Return a description of each network and compute setting of ``arm``, by its label in the report."""
    settings = run.settings.get(arm, {})
    network = settings.get("network", {})
    # Start from the requested settings, and override them with the effective values in the network log.
    effective = {**network, **network.get("settings", {})}
    effective |= next((header for (name, _), header in run.network.headers.items() if name == arm), {})
    contention, tcp = effective.get("contention", ""), effective.get("tcp")
    seconds = effective.get("compute_s") or []
    if effective.get("server") == "centralized":  # This baseline uses no network and no slow nodes.
        return {"compute time per round": format_range(min(seconds), max(seconds), "s")}
    # In wall-clock time, a round lasts as long as its training. On a real network, the configured compute
    # time applies instead, unless it is the placeholder of one nanosecond.
    is_measured = clock_name(run).startswith("wall") and (
        contention != "real" or max(seconds, default=0) < 1e-6
    )
    flush = {True: "aborts transfers in progress", False: "lets transfers in progress finish"}
    periods = settings.get("timeline") or []
    changes = [*map(describe_period, periods[:_MAX_LISTED_PERIODS])]
    if len(periods) > _MAX_LISTED_PERIODS:
        changes.append(f"{len(periods) - _MAX_LISTED_PERIODS} more periods, see Settings")
    if mobility := settings.get("mobility"):
        changes.append(f"nodes move: {mobility['name']}")
    abort_on_flush, concurrency = effective.get("abort_on_flush"), effective.get("concurrency")
    window_bytes = effective.get("tcp_window_bytes") or "unlimited"
    window = "" if window_bytes == "unlimited" else f", window of {window_bytes:,.0f} bytes"
    restarts = effective.get("tcp_slow_start_after_idle", True)
    slow_start = "slow start after an idle period" if restarts else "slow start only for new connections"
    tolerance = effective.get("sharing_tolerance")
    pair_mbps = [bps / 1e6 for bps in effective.get("pair_bps", ())]
    sharing = _CONTENTION.get("both, tcp" if tcp and contention == "both" else contention, DASH)
    if effective.get("queue_ms") and contention == "uplink":
        sharing = "packets share only the sender's upload bandwidth"
    elif queue_ms := effective.get("queue_ms"):
        sharing = (
            f"packets wait in a queue of {queue_ms:g} ms before each downlink, or are dropped and sent again"
        )
    return {
        "network": str(network.get("name") or DASH),
        "uplinks": _describe_uplinks(run, arm),
        "link bandwidth": format_range(pair_mbps[0], pair_mbps[1], "Mbit/s") if pair_mbps else DASH,
        "contention": sharing,
        "concurrency": _CONCURRENCY.get(concurrency, f"{concurrency} per sender")
        + ("" if effective.get("incoming", "all") == "all" else f", {effective['incoming']} per receiver"),
        "TCP": f"headers, acknowledgments, {slow_start}{window}" if tcp else DASH,
        "bandwidth sharing": f"approximate (tolerance {100 * tolerance:g} %)" if tolerance else DASH,
        "queue flush": flush[abort_on_flush] if isinstance(abort_on_flush, bool) else DASH,
        "latency": DASH if contention == "real" else _format_latency(effective),
        "overhead per message": _format_pair(
            format_scaled(effective.get("overhead_bytes"), 1.0, " B"),
            format_scaled(effective.get("overhead_s"), 1e3, " ms"),
        ),
        "loss, jitter": _format_pair(
            format_scaled(effective.get("loss"), 100.0, " %"),
            format_scaled(effective.get("jitter_s"), 1e3, " ms"),
        ),
        "permanent message loss": format_scaled(effective.get("message_loss"), 100.0, " %"),
        "conditions": "; ".join(changes) or "constant",
        "compute": "as measured (wall-clock time)"
        if is_measured
        else describe_compute_time(settings) or DASH,
        "compute time per round": DASH
        if is_measured or not seconds
        else format_range(min(seconds), max(seconds), "s"),
    }


def _format_latency(effective: Mapping[str, Any]) -> str:
    """Format the latency between the nodes of an arm, in milliseconds.

    ``effective`` holds the network settings that the arm actually ran with. If they include the lowest and
    highest latency from the network log, this range is shown. Otherwise, the setting ``latency_ms`` is used
    if it is a number. The result is a dash if neither is available.
    """
    if "latency_s" in effective:
        return format_range(1e3 * effective["latency_s"][0], 1e3 * effective["latency_s"][1], "ms")
    requested = effective.get("latency_ms")
    # In a star network, the latency setting is per access link, and a message crosses two of these links.
    access_links = 2.0 if effective.get("name") == "star" else 1.0
    return format_scaled(requested, access_links, " ms") if isinstance(requested, int | float) else DASH


def _format_pair(first: str, second: str) -> str:
    return DASH if first == second == DASH else f"{first}, {second}"


def _describe_uplinks(run: Run, arm: str) -> str:
    """Describe the upload bandwidths of an arm's nodes, grouped into classes such as fast and slow.

    The text gives the number of nodes and the bandwidth of each class.
    """
    seeds = len({seed for name, seed in run.network.headers if name == arm})
    table = summarize_uplinks(run)
    parts = []
    # If the table is empty, == fails in pandas 3.1 for the arms after the first 128.
    for _, row in table[table["arm"].isin([arm])].iterrows():
        name = "" if row["rate_class"] == UNIFORM else f"{row['rate_class']} "
        count = row["nodes"] / max(1, seeds)
        nodes = "node" if count == 1 else "nodes"
        if row["rate_class"] == UNLIMITED:
            parts.append(f"{count:g} {nodes} with unlimited bandwidth")
        else:
            parts.append(f"{count:g} {name}{nodes} at {format_bandwidth_range(row)}")
    return "; ".join(parts) or DASH


def collect_arm_settings(run: Run) -> dict[str, dict[str, str]]:
    """Return the formatted settings of each arm in the experiment file, by dotted key.

    The text of a swept key lists all its values.
    """
    variants, values_by_arm = run.resolved.get("variants") or {}, dict[str, dict[str, dict[str, None]]]()
    for name, arm in run.settings.items():
        arm_keys = values_by_arm.setdefault(variants[name]["arm"] if name in variants else name, {})
        for key, value in flatten_settings(arm).items():
            if key not in ("name", OUTDATED):
                arm_keys.setdefault(key, {})["not set" if value is None else format_setting(value)] = None
    return {
        name: {key: ", ".join(values) for key, values in keys.items()} for name, keys in values_by_arm.items()
    }


def split_settings(run: Run) -> tuple[list[list[str]], list[tuple[str, str]]]:
    """Split the settings into those that differ between arms and those that all arms share.

    Returns:
        The differing settings as ``[key, value of each arm]``, and the shared settings as ``(key, value)``.
    """
    arms = collect_arm_settings(run)
    keys = list(dict.fromkeys(key for settings in arms.values() for key in settings))
    values = {key: [settings.get(key, DASH) for settings in arms.values()] for key in keys}
    common = [(key, row[0]) for key, row in values.items() if len(set(row)) == 1]
    differing = [[key, *row] for key, row in values.items() if len(set(row)) > 1]
    return differing, common


def list_provenance(run: Run) -> list[tuple[str, str]]:
    """Return the run's command, times, commit, versions and hosts from the manifest, as (label, text)."""
    if run.sources:
        runs = [replace(run, folder=each.folder, manifest=each.manifest, sources=()) for each in run.sources]
        numbered = enumerate(map(list_provenance, runs), 1)
        return [(f"run {number}: {label}", text) for number, facts in numbered for label, text in facts]
    manifest, jobs = run.manifest, run.manifest.get("jobs", [])
    rows = [
        ("command", " ".join(manifest.get("command", [])) or DASH),
        ("started (UTC)", manifest.get("started_utc") or DASH),
        ("ended (UTC)", manifest.get("ended_utc") or DASH),
        ("clock", clock_name(run) or DASH),
        ("state, exit code", f"{run.state}, {manifest.get('exit_code', DASH)}"),
    ]
    git = manifest.get("git")
    dirty = " with uncommitted changes" if git and git["dirty"] else ""
    rows.append(("commit", f"{git['commit']}{dirty}" if git else "not in a git checkout"))
    versions = ", ".join(f"{name} {version}" for name, version in manifest.get("versions", {}).items())
    rows += [("versions", versions or DASH)]
    rows += [("host", _describe_host(host)) for host in manifest.get("hosts", [])]
    rows += [("cores used", text) for text in _describe_core_use(manifest)]
    sources = filter(None, (job.get("taken_from") for job in jobs))
    if reused := Counter(source.partition("/")[0] for source in sources):
        text = ", ".join(f"{count} from {name}" for name, count in reused.items())
        rows.append(("reused", f"{reused.total()} of {len(jobs)} jobs: {text}"))
    if original := manifest.get("extends"):
        rows.append(("continues", PurePath(original).name))
    rows += [("your code", text) for text in list_job_versions(manifest)]
    for job in jobs:
        for restart in job.get("restarts", ()):
            cause = restart["cause"].partition("\n")[0]
            rows.append(
                ("restart", f"{job['arm']} seed {job['seed']}, from round {restart['rounds']}: {cause}")
            )
    # List each distinct description once. A placement is worth listing only if it has several hosts.
    placements = [job.get("placement") or {} for job in jobs]
    placed = [_format_by_host(placement, "nodes ") for placement in placements if len(placement) > 1]
    trained = [_format_by_host(devices) for job in jobs if (devices := job.get("devices"))]
    rows += [("placement", text) for text in dict.fromkeys(placed)]
    rows += [("trained on", text) for text in dict.fromkeys(trained)]
    return [*rows, ("folder", run.folder.resolve().name)]


def _format_by_host(values: Mapping[str, str], prefix: str = "") -> str:
    """Format one value per host, as in ``a: nodes 0-1; b: nodes 2``, or just the value if all hosts agree."""
    distinct = set(values.values())
    parts = (f"{host}: {prefix}{value or 'none'}" for host, value in values.items())
    return distinct.pop() if len(distinct) == 1 else "; ".join(parts)


def _describe_core_use(manifest: ManifestRecord) -> list[str]:
    """Describe for each host which fraction of its cores the run has used, including all resumes."""
    measured: dict[str, list[Mapping[str, Any]]] = {}
    for session in (manifest, *manifest.get("resumed", ())):
        for host in session.get("hosts", ()):
            if host.get("wall_s"):
                measured.setdefault(host["host"], []).append(host)
    descriptions = []
    for name, sessions in measured.items():
        cpu_s = sum(each["cpu_s"] for each in sessions)
        wall_s = sum(each["wall_s"] for each in sessions)
        core_s = sum(each["cores"] * each["wall_s"] for each in sessions)
        cores = round(core_s / wall_s, 1)
        descriptions.append(
            f"{name}: {100 * cpu_s / core_s:.0f} % of {cores:g} core{'s' * (cores != 1)} "
            f"({cpu_s:,.0f} s of CPU time in {wall_s:,.0f} s)"
        )
    return descriptions


def _describe_host(host: Mapping[str, Any]) -> str:
    memory = host.get("memory_bytes")
    size = f"{memory / 2**30:.1f} GiB" if isinstance(memory, int | float) else None
    cores = f"{host['cores']} cores" if "cores" in host else None
    parts = (host.get("name"), cores, host.get("cpu"), size, host.get("kernel"))
    return ", ".join(str(part) for part in parts if part)
