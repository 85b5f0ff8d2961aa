"""Find where messages wait: the used bandwidth of the links, and the parts of a message's age."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import Any

import numpy as np
import pandas as pd

from decentral import AnyArray
from decentral.network import tcp
from decentral.results.analysis.link_statistics import CLASS_ORDER, SERVER, classify_links
from decentral.results.reading.run_data import JOB, NODE, Run

UTILIZATION = ["upload", "download", "blocked"]
AGE_PARTS = ["queue_s", "network_s", "buffer_s"]


def list_participants(run: Run, bandwidth: str = "rate_bps") -> pd.DataFrame:
    """Return the links of the nodes and servers, with a ``rate_class`` for the column ``bandwidth``.

    ``downlink_bps`` is NaN where the network ignores it. Centralized training has no traffic, and no rows.
    """
    table = classify_links(run, bandwidth)
    if len(run.network.servers):
        table = pd.concat([table, run.network.servers.assign(rate_class=SERVER)])
    table = table[~table["arm"].isin(run.centralized_arms)].reset_index(drop=True)
    table.loc[
        _list_setting(run, table, "contention", "") != "both", ["downlink_bps", "mean_download_bps"]
    ] = np.nan
    return table.astype({"rate_class": CLASS_ORDER})


def _list_setting(run: Run, nodes: pd.DataFrame, key: str, default: object) -> pd.Series:
    """Return the network setting ``key`` of each node's job."""
    jobs = zip(nodes["arm"], nodes["seed"], strict=True)
    return pd.Series([run.network.headers.get(job, {}).get(key, default) for job in jobs], nodes.index)


@lru_cache(maxsize=1)
def measure_utilization(run: Run) -> pd.DataFrame:
    """Return the participants whose ``UTILIZATION`` is known, with these columns. Unknown values are NaN.

    * ``upload`` and ``download``: the used fraction of the bandwidth, with headers but without resent data.
    * ``blocked``: the fraction of the job with a transfer in progress, minus ``upload``.
    """
    nodes = list_participants(run)
    # Logs up to version 0.6.0 have only the initial bandwidths.
    changing_arms = [arm for arm, settings in run.settings.items() if _may_change_bandwidths(settings)]
    has_initial = nodes["unfinished_upload_bits"].isna() & ~nodes["arm"].isin(changing_arms)
    nodes["mean_upload_bps"] = nodes["mean_upload_bps"].mask(has_initial, nodes["rate_bps"])
    nodes["mean_download_bps"] = nodes["mean_download_bps"].mask(has_initial, nodes["downlink_bps"])
    hosts = _number_hosts(run, nodes)
    for name, nbytes in _count_wire_bytes(run, nodes, hosts).items():
        bits = 8 * nbytes + nodes[f"unfinished_{name}_bits"].fillna(0)
        host_bits = pd.Series(np.bincount(hosts, bits)[hosts])  # The nodes of a host share its links.
        nodes[name] = (host_bits / (nodes[f"mean_{name}_bps"] * nodes["time_s"])).clip(upper=1)
    # The difference is a time only if the node has a constant bandwidth to itself.
    is_constant = np.isclose(nodes["mean_upload_bps"], nodes["rate_bps"])
    is_alone = np.bincount(hosts)[hosts] == 1
    nodes["blocked"] = (nodes["utilisation"] - nodes["upload"]).clip(lower=0).where(is_constant & is_alone)
    return nodes.dropna(subset=UTILIZATION, how="all")


def _may_change_bandwidths(arm: Mapping[str, Any]) -> bool:
    periods = arm.get("timeline") or ()
    return arm.get("network", {}).get("name") == "kollaps" or any(
        period.get("path") or period.get("rate_mbps") or period.get("rate_factor", 1) not in (0, 1)
        for period in periods
    )


def _number_hosts(run: Run, nodes: pd.DataFrame) -> AnyArray:
    """Return a number for each node. It is the same for the nodes that share the links of a host."""
    job_hosts = zip(nodes["node"], _list_setting(run, nodes, "hosts", ()), strict=True)
    names = [hosts[node] if node < len(hosts) else node for node, hosts in job_hosts]
    return nodes.assign(host=names).groupby([*JOB, "host"], observed=True, sort=False).ngroup().to_numpy()


def _count_wire_bytes(run: Run, nodes: pd.DataFrame, hosts: AnyArray) -> dict[str, pd.Series]:
    """Return the bytes of the complete messages that have passed each node's uplink and downlink."""
    links = run.network.links
    index = pd.MultiIndex.from_frame(nodes[NODE])
    senders, receivers = (
        index.get_indexer(pd.MultiIndex.from_frame(links[[*JOB, end]])) for end in ("node", "to")
    )
    is_known = (senders >= 0) & (receivers >= 0) & (links["made"] > 0)
    links, senders, receivers = links[is_known], senders[is_known], receivers[is_known]

    def sum_by(rows: AnyArray, values: pd.Series) -> pd.Series:
        return pd.Series(np.bincount(rows, values, len(nodes)))

    # The logs count payloads, so the headers follow from the mean size of each link's messages.
    overhead_bytes = _list_setting(run, nodes, "overhead_bytes", 0).to_numpy(float)[senders]
    has_packets = _list_setting(run, nodes, "tcp", False).to_numpy(bool)[senders]
    sizes = links["made_bytes"] / links["made"] + overhead_bytes
    made_wire_bytes = links["made"] * sizes.mask(has_packets, tcp.wire_bytes(sizes))
    passed_bytes = links["delivered_bytes"] + links["replaced_bytes"] + links["dropped_loss_bytes"]
    is_remote = hosts[senders] != hosts[receivers]
    ratio = sum_by(senders, made_wire_bytes * is_remote) / sum_by(senders, links["made_bytes"] * is_remote)
    upload = (nodes["sent_bytes"] - sum_by(senders, passed_bytes * ~is_remote)) * ratio
    download = sum_by(receivers, (made_wire_bytes * passed_bytes / links["made_bytes"]).fillna(0) * is_remote)
    # Logs up to version 0.6.0 do not say how much of an aborted message was sent.
    lacks_bytes = links["dropped_abort"] * nodes["unfinished_upload_bits"].isna().to_numpy()[senders]
    return {
        "upload": upload.fillna(0).mask(sum_by(senders, lacks_bytes) > 0),
        "download": download.mask(sum_by(receivers, lacks_bytes) > 0),
    }


def split_ages(run: Run) -> pd.DataFrame:
    """Return the mean ``AGE_PARTS`` of the taken messages, by arm, ``kind``, ``sender`` and ``receiver``.

    The kind is ``model`` or ``control``, or ``all`` if an older log mixes both. The others are link classes.
    A receiver has the class of its downlink if that is limited, and otherwise the class of its uplink.
    ``fraction`` is the fraction of the arm's messages.
    """
    if run.network.ages.empty:
        return pd.DataFrame()
    uplinks = list_participants(run).set_index(NODE)["rate_class"]
    downlinks = list_participants(run, "downlink_bps").set_index(NODE)
    receivers = downlinks["rate_class"].where(downlinks["downlink_bps"].notna(), uplinks)
    ages = run.network.ages.astype({"from": np.int64})
    ages = ages.join(uplinks.rename("sender"), on=[*JOB, "from"]).join(receivers.rename("receiver"), on=NODE)
    kinds = ages["control"].map({0: "model", 1: "control"}).fillna("all")
    ages["kind"] = pd.Categorical(kinds, ["all", "model", "control"], ordered=True)
    sums = ages.groupby(["arm", "kind", "sender", "receiver"], observed=True)[["messages", *AGE_PARTS]].sum()
    table = sums[AGE_PARTS].div(sums["messages"], axis=0)
    table["fraction"] = sums["messages"] / sums["messages"].groupby("arm", observed=True).transform("sum")
    return table.reset_index()
