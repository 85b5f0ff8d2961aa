"""Describe which arms are ranked by their server's model, and the links and traffic of servers."""

from __future__ import annotations

from math import inf, isclose
from typing import Any

import pandas as pd

from decentral.errors import format_number
from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB, Job, Run
from decentral.results.reading.scenarios import map_base_arms

_LINKS = {
    "server_upload_mbps": ("an upload bandwidth", "Mbit/s"),
    "server_download_mbps": ("a download bandwidth", "Mbit/s"),
    "server_latency_ms": ("a latency", "ms"),
}
"""The name and the unit of each setting of a server's link."""
_LINK_TOLERANCE = 0.1
"""The relative difference up to which two links count as equal. The fastest node differs between seeds."""


def describe_server_model(run: Run) -> str:
    """Return a sentence that names the arms that are ranked by their server's model, or "" if none is."""
    arms = run.server_model_arms
    if not arms:
        return ""
    names = "all arms" if len(arms) == len(run.arms) > 1 else ", ".join(arms)
    return f"The metrics and rounds of {names} describe the server's model, not the models of the nodes."


def describe_server_links(run: Run) -> list[str]:
    """Return a sentence for each property in which a server's link differs from the link of a fast node.

    Such a link matters only if the run also ranks an arm without a server.
    """
    headers = run.network.headers
    if run.is_untrained or all("server" in header for header in headers.values()):
        return []
    bases = map_base_arms(run.resolved)
    links: dict[tuple[str, str], list[tuple[float, float]]] = {}
    uplinks = RowGroups(run.network.uplinks, JOB)
    server_links = RowGroups(run.network.servers, JOB)
    for job in run.jobs:
        if "server" in headers.get((job.arm, job.seed), {}) and job.arm not in run.centralized_arms:
            unequal = _find_unequal_links(
                run, job, uplinks[job.arm, job.seed], server_links[job.arm, job.seed]
            )
            for key, values in unequal.items():
                links.setdefault((bases.get(job.arm, job.arm), key), []).append(values)
    sentences = []
    for (arm, key), pairs in links.items():
        name, unit = _LINKS[key]
        servers, nodes = zip(*pairs, strict=True)
        is_removable = key == "server_latency_ms" or min(nodes) == inf
        advice = f"remove algorithm.{key}" if is_removable else f"set algorithm.{key} = {min(nodes):.3g}"
        sentences.append(
            f'The server of "{arm}" has {name} of {_format_span(servers, unit)}, whereas a fast node has '
            f"{_format_span(nodes, unit)}. For equal links, {advice}."
        )
    return sentences


def _find_unequal_links(
    run: Run, job: Job, uplinks: pd.DataFrame, servers: pd.DataFrame
) -> dict[str, tuple[float, float]]:
    """Return the server's and the best node's value of each key in which their links differ."""
    header = run.network.headers[job.arm, job.seed]
    settings = run.settings.get(job.arm, {}).get("algorithm", {}).get("settings", {})
    pair_mbps = header.get("pair_bps", [inf])[-1] / 1e6
    upload_mbps = _find_best_mbps(uplinks, "mean_upload_bps", "rate_bps")
    download_mbps = _find_best_mbps(uplinks, "mean_download_bps", "downlink_bps")
    fast = {
        "server_upload_mbps": min(upload_mbps, pair_mbps),
        "server_download_mbps": min(download_mbps, pair_mbps),
        "server_latency_ms": 1000 * header.get("latency_s", [0.0])[0],
    }
    links = {key: (settings[key], fast[key]) for key in _LINKS if isinstance(settings.get(key), int | float)}
    server_mbps = _find_best_mbps(servers, "mean_upload_bps", "rate_bps")
    if job.complete and server_mbps > upload_mbps:  # Neither stragglers nor a timeline slow down a server.
        links.setdefault("server_upload_mbps", (server_mbps, upload_mbps))
    return {key: values for key, values in links.items() if not isclose(*values, rel_tol=_LINK_TOLERANCE)}


def _find_best_mbps(links: pd.DataFrame, mean: str, initial: str) -> float:
    """Return the highest bandwidth of a job's ``links`` in the column ``mean``, which older logs lack."""
    rates_bps = links[mean].fillna(links[initial]).fillna(inf)
    return float(max(rates_bps, default=inf) / 1e6)


def _format_span(values: tuple[float, ...], unit: str) -> str:
    if min(values) == inf:
        return "no limit"
    ends = dict.fromkeys(format_number(value) for value in (min(values), max(values)))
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
