"""Estimate how many messages of an asynchronous job slow links and slow receivers keep in memory.

The estimate treats traffic as a fluid. Each node spreads its bytes evenly over its peers, and the pairs share
the links max-min fairly. A pair that gets less than it needs falls behind, by as much as the queue rule
allows. A payload stays in memory until its slowest recipient has used it.

All matrices have a row for each sender and a column for each receiver in a sample of the nodes.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from decentral import NS_PER_S, AnyArray, IntArray
from decentral.launch.experiment.job_spec import Backlog, JobSpec
from decentral.launch.experiment.traffic import Sending
from decentral.network import tcp
from decentral.network.conditions import Conditions
from decentral.network.model import NetworkModel

_SAMPLED_NODES = 48
_SAMPLED_TIMES = 8
_SHARING_PASSES = 4


class _Load(NamedTuple):
    """What the sampled nodes send.

    Attributes:
        nodes: the sampled nodes.
        round_s: the duration of each sender's round, as a column.
        duration_s: for how long each sender sends, as a column.
        rates: the messages per second from each sender to one peer that is like each receiver.
        peers: the number of nodes to which a sender may send.
    """

    nodes: IntArray
    round_s: AnyArray
    duration_s: AnyArray
    rates: AnyArray
    peers: float

    @property
    def peers_per_receiver(self) -> float:
        """How many of a sender's peers each sampled receiver stands for."""
        return self.peers / (len(self.nodes) - 1)


def estimate_backlog(job: JobSpec, sending: Sending, peers: float) -> Backlog:
    """Return what a node's delayed messages hold at the end of ``job``, if the node has ``peers`` peers."""
    if sending.queue is None or not sending.messages or not _has_known_times(job):
        return Backlog()
    load = _find_load(job, sending, peers)
    message_bytes = round(sending.models * job.world.outline.model_bytes / sending.messages)
    networks = _sample_networks(job, float(load.duration_s.max()))
    served = np.mean([_find_served_fractions(each, load, message_bytes) for each in networks], axis=0)
    lag_s, kept = _apply_queue_rule(job, sending, load, served)
    grows = sending.queue == "backlog" and bool((lag_s >= load.round_s).any())

    # A message also waits during the latency, and until a slower receiver has finished its round.
    latency_s = job.world.network.latency_ns[np.ix_(load.nodes, load.nodes)] / NS_PER_S
    waiting_s = latency_s + np.maximum(load.round_s.T - load.round_s, 0)
    waiting_s = np.minimum(waiting_s, load.duration_s - lag_s)
    messages = load.peers_per_receiver * load.rates * (kept * lag_s + served * waiting_s)
    lag_s = np.where(load.rates > 0, lag_s + waiting_s, 0)
    messages_if_all_stay = load.peers_per_receiver * load.rates * lag_s
    staying = np.divide(messages, messages_if_all_stay, out=np.zeros_like(messages), where=lag_s > 0)
    models = _count_live_rounds(lag_s / load.round_s, staying, sending.recipients) * sending.distinct_models
    return Backlog(float(messages.sum(axis=1).mean()), float(models.mean()), grows)


def _has_known_times(job: JobSpec) -> bool:
    return job.world.compute.nominal_ns > 0 and not job.world.network.real


def _find_load(job: JobSpec, sending: Sending, peers: float) -> _Load:
    """Return the traffic of a sample that has the slow and the fast nodes in their true proportion."""
    world, run = job.world, job.arm.run
    count = min(world.nodes, _SAMPLED_NODES)
    slowest_first = np.lexsort((world.compute.factors, world.network.uplink_bps))
    nodes = slowest_first[(2 * np.arange(count) + 1) * world.nodes // (2 * count)]
    compute_s = np.array([[world.compute.nominal_duration_ns(node) / NS_PER_S] for node in nodes.tolist()])
    round_s = compute_s * sending.round_factor
    duration_s = np.minimum((run.max_rounds or np.inf) * round_s, run.time_limit_s or np.inf)
    rates = sending.messages / peers / round_s * (1 - np.eye(count))
    return _Load(nodes, round_s, duration_s, rates, peers)


def _sample_networks(job: JobSpec, duration_s: float) -> Iterator[NetworkModel]:
    """Yield the job's network, at evenly spread times if it changes. Each overwrites the last."""
    if job.world.timeline is None:
        yield job.world.network
        return
    conditions = Conditions(job.world.timeline)
    for number in range(_SAMPLED_TIMES):
        conditions.move_to(round((number + 0.5) / _SAMPLED_TIMES * duration_s * NS_PER_S))
        yield conditions.network


def _find_served_fractions(network: NetworkModel, load: _Load, message_bytes: int) -> AnyArray:
    """Return which fraction of each pair's messages the links can carry."""
    settings, nodes = network.settings, load.nodes
    pairs = np.ix_(nodes, nodes)
    nbytes = max(1, message_bytes + settings.overhead_bytes)
    bits = 8 * (tcp.wire_bytes(nbytes) if settings.tcp else nbytes)
    alone_s = bits / network.uncontended_bps_to(nodes)[nodes]
    if settings.tcp:
        alone_s = np.maximum(
            alone_s, nbytes / settings.window_bytes * network.round_trip_ns[pairs] / NS_PER_S
        )
    busy = load.rates * (alone_s + settings.overhead_ns / NS_PER_S)  # the fraction of the time
    overload = np.maximum(busy, 1)
    if settings.concurrency != "all":
        needed_slots = load.peers_per_receiver * busy.sum(axis=1, keepdims=True)
        overload = np.maximum(overload, needed_slots / settings.concurrency)

    wanted_bps = load.peers_per_receiver * load.rates * bits * ~network.same_host[pairs]
    users = np.bincount(network.link_owner)[network.link_owner[nodes]]  # The nodes of a host share its links.
    downlink_bps = network.downlink_bps[nodes] if settings.contention == "both" else np.inf
    shares_bps = _share_links(wanted_bps / overload, network.uplink_bps[nodes] / users, downlink_bps / users)
    served: AnyArray = np.divide(shares_bps, wanted_bps, out=np.ones_like(wanted_bps), where=wanted_bps > 0)
    return served


def _share_links(wanted_bps: AnyArray, uplink_bps: AnyArray, downlink_bps: AnyArray) -> AnyArray:
    """Return about the max-min fair bandwidth of each pair."""
    down_levels = np.full(len(wanted_bps), np.inf)
    for _ in range(_SHARING_PASSES):
        up_levels = _find_levels(np.minimum(wanted_bps, down_levels), uplink_bps)
        shares_bps = np.minimum(wanted_bps, up_levels[:, None])
        down_levels = _find_levels(shares_bps.T, downlink_bps)
    fair_bps: AnyArray = np.minimum(shares_bps, down_levels)
    return fair_bps


def _find_levels(wanted: AnyArray, capacities: AnyArray) -> AnyArray:
    """Return for each row the highest share with which ``minimum(wanted, share)`` fits its capacity."""
    ascending = np.sort(wanted, axis=1)
    smaller_sums = ascending.cumsum(axis=1) - ascending
    remaining = np.arange(wanted.shape[1], 0, -1)
    levels: AnyArray = ((capacities[:, None] - smaller_sums) / remaining).max(axis=1)
    return levels


def _apply_queue_rule(
    job: JobSpec, sending: Sending, load: _Load, served: AnyArray
) -> tuple[AnyArray, AnyArray]:
    """Return the age of each pair's oldest message, and which fraction of the later ones stays in memory."""
    lag_s = load.duration_s * (1 - served)
    if sending.queue == "backlog":
        return lag_s, np.ones_like(lag_s)
    # Otherwise, the transfers in progress remain. With "newest", so does a queued message for each slot.
    interval_s = np.divide(1, load.rates * served, out=np.zeros_like(lag_s), where=load.rates > 0)
    concurrency = job.world.network.settings.concurrency
    if concurrency == "all":
        concurrency = job.arm.nodes
    remaining = min(1.0, concurrency / load.peers)
    lag_s = np.minimum(lag_s, interval_s)
    if sending.queue == "newest":
        # The queued messages are those of the latest round, unless a round reaches only some of the peers.
        remaining += sending.slots * max(0.0, 1 - sending.messages / (sending.slots * load.peers))
    return lag_s, remaining / np.maximum(load.rates * lag_s, remaining)


def _count_live_rounds(lags: AnyArray, staying: AnyArray, recipients: float) -> AnyArray:
    """Return how many rounds' worth of payloads each sender's messages keep alive.

    Args:
        lags: the age of each pair's oldest message, in rounds.
        staying: the fraction of each pair's messages up to that age that are in memory.
        recipients: the number of messages that share a payload.
    """
    order = np.argsort(lags, axis=1)
    spans = np.diff(np.take_along_axis(lags, order, axis=1), axis=1, prepend=0)
    staying = np.take_along_axis(staying, order, axis=1)
    # A message with an age in the k-th span exists only for the receivers from the k-th on.
    chances = staying[:, ::-1].cumsum(axis=1)[:, ::-1] / (lags.shape[1] - 1)
    is_alive = 1 - np.maximum(1 - chances, 0) ** recipients
    rounds: AnyArray = (spans * is_alive).sum(axis=1)
    return rounds
