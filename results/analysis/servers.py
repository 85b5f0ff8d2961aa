"""Describe which arms are ranked by their server's model, and the links and traffic of servers."""

from __future__ import annotations

from math import inf, isclose
from typing import Any

from decentral.results.reading.run_data import JOB, Job, Run
from decentral.results.reading.scenarios import map_base_arms

_LINKS = {
    "server_upload_mbps": ("an upload bandwidth", "Mbit/s"),
    "server_download_mbps": ("a download bandwidth", "Mbit/s"),
    "server_latency_ms": ("a latency", "ms"),
}
"""The name and the unit of each setting of a server's link."""


def describe_server_model(run: Run) -> str:
    """Return a sentence that names the arms that are ranked by their server's model, or "" if none is."""
    arms = run.server_model_arms
    if not arms:
        return ""
    names = "all arms" if len(arms) == len(run.arms) > 1 else ", ".join(arms)
    return f"The metrics and rounds of {names} describe the server's model, not the models of the nodes."


def describe_server_links(run: Run) -> list[str]:
    """Return a sentence for each setting that gives a server another link than a fast node has.

    Such a link matters only if the run also ranks an arm without a server.
    """
    headers = run.network.headers
    if run.is_untrained or all("server" in header for header in headers.values()):
        return []
    settings = run.settings
    bases = map_base_arms(run.resolved)
    links: dict[tuple[str, str], list[tuple[float, float]]] = {}
    for job in run.jobs:
        algorithm = settings.get(job.arm, {}).get("algorithm", {}).get("settings", {})
        for key in _LINKS:
            if isinstance(value := algorithm.get(key), int | float) and (job.arm, job.seed) in headers:
                fast = _find_fast_link(run, job, key)
                if not isclose(value, fast):
                    links.setdefault((bases.get(job.arm, job.arm), key), []).append((value, fast))
    sentences = []
    for (arm, key), pairs in links.items():
        name, unit = _LINKS[key]
        server, node = (_format_span(values, unit) for values in zip(*pairs, strict=True))
        sentences.append(
            f'The server of "{arm}" has {name} of {server}, whereas a fast node has {node}. For equal links, '
            f"remove algorithm.{key}."
        )
    return sentences


def _find_fast_link(run: Run, job: Job, key: str) -> float:
    """Return the value that the server's setting ``key`` has for the best link of a node in ``job``."""
    header = run.network.headers[job.arm, job.seed]
    if key == "server_latency_ms":
        return float(1000 * header.get("latency_s", [0.0])[0])
    uplinks = run.network.uplinks
    uplinks = uplinks[(uplinks["arm"] == job.arm) & (uplinks["seed"] == job.seed)]
    rates_bps = uplinks["rate_bps" if key == "server_upload_mbps" else "downlink_bps"].fillna(inf)
    return float(min(max(rates_bps, default=inf), header.get("pair_bps", [inf])[-1]) / 1e6)


def _format_span(values: tuple[float, ...], unit: str) -> str:
    if min(values) == inf:
        return "no limit"
    ends = dict.fromkeys(f"{value:g}" for value in (min(values), max(values)))
    return f"{' to '.join(ends)} {unit}"


def describe_server_traffic(run: Run) -> list[str]:
    """Return one note for each arm whose server has sent data, with the server's mean traffic per job."""
    servers, links = run.network.servers, run.network.links
    if servers.empty:
        return []
    links = links[links["to"].isin(servers["node"])]
    to_server = links.merge(servers[[*JOB, "node"]].rename(columns={"node": "to"}), on=[*JOB, "to"])
    received_bytes = to_server.groupby("arm", observed=True)["delivered_bytes"].sum()
    arms: Any = servers.groupby("arm", observed=True, sort=True)
    notes = []
    for arm, jobs in arms:
        if not (sent_bytes := jobs["sent_bytes"].mean()):
            continue
        received_mb = received_bytes.get(arm, 0) / len(jobs) / 1e6
        traffic = f"sent {sent_bytes / 1e6:.4g} MB and received {received_mb:.4g} MB"
        note = f"The traffic per node includes the server of {arm}, which {traffic} per job."
        if jobs["rate_bps"].notna().all():
            note += f" Its uplink has {jobs['rate_bps'].mean() / 1e6:.4g} Mbit/s."
        is_limited = run.network.headers.get((arm, jobs["seed"].iloc[0]), {}).get("contention") == "both"
        if is_limited and jobs["downlink_bps"].notna().all():
            note += f" Its downlink has {jobs['downlink_bps'].mean() / 1e6:.4g} Mbit/s."
        notes.append(note)
    return notes
