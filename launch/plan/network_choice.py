"""Choose between packets and flows for the arms that do not set ``network.tcp``.

Packets have queues and congestion control, whereas flows only share the bandwidth. Each arm chooses alone, so
that a further arm changes no other arm. A comparison in which one arm would escape TCP is refused.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.launch.experiment import registry
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.plan.checks.size_checks import check_nodes
from decentral.launch.plan.compose import SharedCache, build_network, build_preset, build_timeline
from decentral.launch.plan.servers import is_centralized
from decentral.network.model import NetworkModel, asks_for_packets
from decentral.results.reading.scenarios import group_arms
from decentral.seeding import Seeds


def choose_networks(experiment: Experiment, cache: SharedCache) -> Experiment:
    """Return ``experiment`` with the network's model written into each arm that leaves it open.

    Each arm chooses alone. It gets packets if it has a limited bandwidth or packet loss.
    """
    seeds = Seeds(experiment.seeds[0])
    arms = [_use_stated_loss(_limit_stated_downloads(arm, seeds, cache), cache) for arm in experiment.arms]
    arms = [_with_setting(arm, tcp=True) if _chooses_packets(arm, seeds, cache) else arm for arm in arms]
    return experiment.model_copy(update={"arms": tuple(arms)})


def check_network_models(experiment: Experiment, jobs: Sequence[JobSpec]) -> None:
    """Raise ConfigError if an arm with latency would escape TCP, while a rival has to use it.

    Args:
        experiment: the arms as the user wrote them.
        jobs: one job of each arm.
    """
    ranked = [job for job in jobs if not job.world.centralized]
    open_arms = {arm.name for arm in experiment.arms if _is_open(arm)}
    with_packets = {job.arm.name for job in ranked if job.world.network.settings.tcp}
    undecided = open_arms - with_packets
    escaping = {job.arm.name for job in ranked if job.arm.name in undecided and _has_latency(job)}
    if not with_packets or not escaping:
        return
    for _, names in group_arms(experiment.resolved(), [job.arm.name for job in ranked]):
        packet_arm = next((name for name in names if name in with_packets), None)
        flow_arm = next((name for name in names if name in escaping), None)
        if packet_arm is not None and flow_arm is not None:
            problem = (
                f"arm {format_toml_value(packet_arm)} sends TCP packets, but arm "
                f"{format_toml_value(flow_arm)} has no limited link and would send flows, which suffer less "
                "from latency"
            )
            advice = "for packets in both arms, add network.tcp = true"
            raise ConfigError(format_problem("network.tcp", None, problem, advice))


def _has_latency(job: JobSpec) -> bool:
    network, timeline = job.world.network_with_server, job.world.timeline
    return any(network.range_over_links(network.latency_ns)) or (
        timeline is not None and timeline.adds_latency
    )


def _is_open(arm: Arm) -> bool:
    """Return whether the arm's network can use both models, and the arm does not say which one."""
    with suppress(ConfigError):  # The caller reports the problems of each arm.
        return "tcp" not in arm.network.settings and "tcp" in registry.setting_names(
            "network", arm.network.name
        )
    return False


def _chooses_packets(arm: Arm, seeds: Seeds, cache: SharedCache) -> bool:
    if not _is_open(arm):
        return False
    if asks_for_packets(arm.network.settings):
        return True
    with suppress(ConfigError):
        return not is_centralized(arm) and _has_limits_or_loss(arm, seeds, cache)
    return False


def _has_limits_or_loss(arm: Arm, seeds: Seeds, cache: SharedCache) -> bool:
    server_mbps = [arm.algorithm.settings.get(f"server_{link}_mbps") for link in ("upload", "download")]
    if arm.network.settings.get("loss") or any(server_mbps):
        return True
    preset = build_preset(arm, cache)
    networks = _list_networks(preset, arm, seeds)
    if any(network.has_limits for network in networks):
        return True
    timeline = build_timeline(arm, preset, networks[0], seeds, cache)
    return timeline is not None and timeline.sets_bandwidths


def _limit_stated_downloads(arm: Arm, seeds: Seeds, cache: SharedCache) -> Arm:
    """Return ``arm`` with limited downloads if it uses flows, and its network file states them."""
    settings = arm.network.settings
    if settings.get("tcp") is False and "path" in settings and "contention" not in settings:
        with suppress(ConfigError):
            networks = _list_networks(build_preset(arm, cache), arm, seeds)
            if any(np.isfinite(network.downlink_bps).any() for network in networks):
                return _with_setting(arm, contention="both")
    return arm


def _use_stated_loss(arm: Arm, cache: SharedCache) -> Arm:
    """Return ``arm`` with the packet loss of its network file, unless the experiment sets one.

    Raises:
        ConfigError: the file's losses differ, or are no fractions.
    """
    settings, losses = arm.network.settings, {0.0}
    if arm.network.name in {"file", "kollaps"} and "loss" not in settings:
        with suppress(ConfigError):
            check_nodes(arm)
            losses = build_preset(arm, cache).list_losses(arm.nodes) or losses
    if len(losses) > 1 or max(losses) >= 1:
        stated = " to ".join(f"{loss:g}" for loss in sorted({min(losses), max(losses)}))
        problem = f"the links have a packet loss of {stated}, but all links need the same loss below 1"
        raise ConfigError(format_problem("network.path", settings["path"], problem, "set network.loss"))
    return _with_setting(arm, loss=max(losses)) if any(losses) else arm


def _list_networks(preset: Any, arm: Arm, seeds: Seeds) -> list[NetworkModel]:
    """Return the network of ``preset``, and the later ones if its file has a schedule."""
    check_nodes(arm)
    if hasattr(preset, "stages"):
        return [stage.network for stage in preset.stages(arm.nodes, seeds)]
    return [build_network(preset, arm.nodes, seeds)]


def _with_setting(arm: Arm, **settings: Any) -> Arm:
    return arm.with_settings({"network": arm.network.settings | settings})
