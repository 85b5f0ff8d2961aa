"""Read a network and its schedule of changes from a topology file of the Kollaps emulator."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, format_toml_value, prefix_config_errors
from decentral.files.decompression import read_input_text
from decentral.files.text import FileName
from decentral.network.model import LinkSettings, Milliseconds, NetworkModel, Rate
from decentral.network.periods import Stage
from decentral.network.routing import LINK_BANDWIDTH, LINK_LATENCY, LINK_LOSS, compute_routes, parse_quantity
from decentral.seeding import Seeds


@dataclass(frozen=True, kw_only=True)
class Kollaps(LinkSettings):
    """A network and its schedule of changes from a Kollaps topology file (Gouveia et al., EuroSys 2020).

    Kollaps is a network emulator. Its files describe services (applications), bridges (switches) and the
    links between them. Each replica of a service becomes one node, in the order of the file. Services that
    are marked as supervisors are ignored.

    If a service's only link leads to a bridge, each node of the service gets its own copy of that link,
    called its access link. All other links limit the bandwidth of each pair of nodes separately.

    Routes pass only through bridges. Messages take the route with the fewest links. Ties are broken by the
    lowest latency, and then by the highest bandwidth. If ``<config>`` has ``shortest_path="latency"``,
    latency is compared first.

    The schedule changes links, bridges and services in emulated time, by the rules of Kollaps. A link leads
    from its origin to its destination, and also back if it has a ``download`` attribute. The actions
    ``leave`` and ``join`` apply to one direction of a link. An event that Kollaps cannot execute is an error.
    If a service has several replicas, the last replicas leave first and return first.

    Args:
        path: The path of the Kollaps topology file, in XML format.
        intra_mbps: The bandwidth in Mbit/s between two nodes that are replicas of the same Kollaps service.
            It is used only if the Kollaps file has no route between the two nodes. The default is an
            assumption, not a measurement.
        intra_ms: The one-way latency in milliseconds between two nodes that are replicas of the same Kollaps
            service. It is used only if the Kollaps file has no route between the two nodes.

    Deviations: the ``jitter`` of links is ignored, so use the setting ``jitter_ms``. A ``drop`` that all
    links share is the default of ``loss``. Transfers share bandwidth only on access links.
    """

    path: FileName
    intra_mbps: Rate = 1000.0
    intra_ms: Milliseconds = 1.0

    def build(self, n: int, seeds: Seeds) -> NetworkModel:
        """Build the network for ``n`` nodes as it is at time 0.

        Raises:
            DataError: the file is missing or unreadable.
            ConfigError: the file is not a valid Kollaps topology, or does not have ``n`` nodes.
        """
        return self.stages(n, seeds)[0].network

    def regions(self, n: int, seeds: Seeds) -> tuple[str, ...]:
        """Return the name of each node's region, which is the group of nodes that it belongs to.

        A Kollaps file describes services (applications), and each running copy of a service becomes one node.
        The name of the service is used as the region.
        """
        return tuple(self._topology(n).node_services)

    def stages(self, n: int, seeds: Seeds) -> list[Stage]:
        """Return the state of the network at time 0 and after each scheduled change of its links."""
        topology = self._topology(n)
        routes = [_route_over_bridges(topology, links) for _, links in topology.links]
        cuts = [~np.isfinite(latency_ms) for latency_ms, *_ in routes]
        never_connected = np.logical_and.reduce(cuts)
        same_service = np.equal.outer(topology.node_services, topology.node_services)
        if (never_connected & ~same_service).any():
            i, j = np.argwhere(never_connected & ~same_service)[0]
            problem = f"there is no route from {topology.node_services[i]} to {topology.node_services[j]}"
            advice = "add links, or add a download attribute to links that lead in only one direction"
            raise ConfigError(f"network.path = {format_toml_value(self.path)}: {problem}; {advice}")
        stages = []
        for (from_s, _), cut, (latency_ms, pair_mbps, up_mbps, down_mbps) in zip(
            topology.links, cuts, routes, strict=True
        ):
            latency_ms[cut], pair_mbps[cut] = self.intra_ms, self.intra_mbps
            network = self._model(
                n,
                seeds,
                latency_ms=latency_ms,
                uplink_mbps=up_mbps,
                downlink_mbps=down_mbps,
                pair_mbps=None if np.isinf(pair_mbps).all() else pair_mbps,
                made_of="read a Kollaps topology; the jitter of links is ignored",
            )
            stages.append(Stage(from_s, network, cut & ~never_connected))
        return stages

    def absences(self, n: int) -> Sequence[tuple[int, float, float | None]]:
        """Return (node, start, end) for each time a node is offline. The end is None if it never returns."""
        return self._topology(n).absences

    def list_losses(self, n: int) -> set[float]:
        """Return the distinct packet losses of the file's links."""
        return self._topology(n).losses

    def _topology(self, n: int) -> _Topology:
        if n not in self._cache:
            self._cache[n] = _read_topology(self.path, n)
        return self._cache[n]

    @cached_property
    def _cache(self) -> dict[int, _Topology]:
        return {}


_Links: TypeAlias = dict[tuple[str, str], tuple[float, float]]
"""The latency in ms and the bandwidth in Mbit/s of each directed link, by (origin, destination)."""


class _Topology(NamedTuple):
    """The content of a topology file of the Kollaps network emulator.

    The file describes services (applications). Each running copy of a service becomes one node.

    Attributes:
        node_services: for each node, the name of the service of which the node is a copy.
        links: pairs of a time in seconds and the links that exist from that time on.
        absences: the node, start and end of each interval in which a node is offline.
        fewest_links: whether routes minimize the number of links instead of the latency.
        losses: the distinct values of ``drop``.
    """

    node_services: list[str]
    links: list[tuple[float, _Links]]
    absences: list[tuple[int, float, float | None]]
    fewest_links: bool
    losses: set[float]


def _read_topology(path: str, n: int) -> _Topology:
    from xml.etree import ElementTree

    with prefix_config_errors("network.path", path):
        text = read_input_text(path)
        try:
            if "<!ENTITY" in text:  # entities can expand without limit
                raise ValueError("XML entities are not allowed")
            root = ElementTree.fromstring(re.sub(r"^\s*<\?xml.*?\?>", "", text, flags=re.DOTALL))
            if root.tag != "experiment":
                raise ValueError(f"the root element is <{root.tag}> instead of <experiment>")
            services = {each.attrib["name"]: each.attrib for each in root.iterfind("services/service")}
            bridges = {each.attrib["name"] for each in root.iterfind("bridges/bridge")}
            (shortest,) = {each.get("shortest_path", "hop") for each in root.iterfind("config/*")} or {"hop"}
            if shortest not in {"hop", "latency"}:
                raise ValueError(f"shortest_path is {shortest}, but must be hop or latency")
            events = [event.attrib for event in root.iterfind("dynamic/schedule")]
            node_services: list[str] = []
            absences: list[tuple[int, float, float | None]] = []
            for name, attributes in services.items():
                if "supervisor" in attributes:
                    continue
                service_events = [event for event in events if event.get("name") == name]
                count, away = _schedule_replicas(
                    attributes, sorted(service_events, key=lambda step: float(step["time"]))
                )
                absences += [
                    (len(node_services) + replica, from_s, until_s) for replica, from_s, until_s in away
                ]
                node_services += [name] * count
            links = [link.attrib for link in root.iterfind("links/link")]
            drops = [link.get("drop", 0) for link in links]
            drops += [event["drop"] for event in events if "drop" in event]
            losses = {parse_quantity(drop, None, LINK_LOSS, "drop") for drop in drops}
            stages = _link_stages(
                links, [each for each in events if each.get("name") not in services], bridges
            )
            named = {event["name"] for event in events if "name" in event}
            named.update(end for _, stage_links in stages for ends in stage_links for end in ends)
            if unknown := named - services.keys() - bridges:
                raise ValueError(f"{min(unknown)} is neither a service nor a bridge")
        except (ElementTree.ParseError, KeyError, ValueError) as error:
            cause = f"{error} is missing or unknown" if isinstance(error, KeyError) else error
            raise ConfigError(
                f"the file is not a valid Kollaps topology ({cause}); correct the file"
            ) from error
        if len(node_services) != n:
            raise ConfigError(
                f"the file has {len(node_services)} nodes, but the experiment has {n}; "
                f"set nodes = {len(node_services)}"
            )
    return _Topology(node_services, stages, absences, shortest == "hop", losses)


def _link_stages(
    link_elements: Sequence[Mapping[str, str]], events: Sequence[Mapping[str, str]], bridges: set[str]
) -> list[tuple[float, _Links]]:
    """Replay the scheduled ``events`` of a Kollaps file, and return (time in seconds, links) pairs.

    The first pair has the links at time 0. Each further pair has the links after a link or a bridge (a
    switch) has changed.

    Raises:
        ValueError: the Kollaps emulator would ignore an event, or would do something other than the event
            says.
    """
    links: _Links = {}
    for attributes in link_elements:
        for ends, link in _parse_link(attributes).items():
            if links.setdefault(ends, link) != link:
                raise ValueError(f"two links lead from {ends[0]} to {ends[1]}")
    stages = [(0.0, dict(links))]
    removed_links: _Links = {}
    removed_bridges: set[str] = set()
    for event in events:
        at_s, action = float(event["time"]), event.get("action")
        if at_s < stages[-1][0]:
            raise ValueError(
                f"the schedule lists an event at {at_s:g} s after one at {stages[-1][0]:g} s, but Kollaps "
                "needs them in order of time"
            )
        if "name" in event:
            possible = action == ("join" if event["name"] in removed_bridges else "leave")
            removed_bridges ^= {event["name"]}
        else:
            possible = _apply_link_event(event, links, removed_links)
        if not possible:
            subject = event.get("name") or f"{event['origin']} - {event['dest']}"
            raise ValueError(
                f"Kollaps would not execute the {action or 'change'} event of {subject} at {at_s:g} s as "
                "written"
            )
        if at_s == stages[-1][0]:
            stages.pop()
        present = {ends: link for ends, link in links.items() if not removed_bridges.intersection(ends)}
        stages.append((at_s, present))
    return stages


def _apply_link_event(event: Mapping[str, str], links: _Links, removed_links: _Links) -> bool:
    """Apply a scheduled event of a Kollaps file that adds, removes or changes a link.

    ``links`` and ``removed_links`` are updated in place. A removed link is kept in ``removed_links``, because
    a later event can bring it back.

    Returns:
        False if the Kollaps emulator would ignore all or part of the event, and True otherwise.
    """
    ends, action = (event["origin"], event["dest"]), event.get("action")
    if action == "leave" and ends in links:
        removed_links[ends] = links.pop(ends)
        return True
    if action == "join" and ends in removed_links:  # Kollaps restores the old link and ignores new attributes
        links[ends] = removed_links.pop(ends)
        return "download" not in event and _update_link(links[ends], event, "upload") == links[ends]
    if action == "join":
        changed = _parse_link(event)
        links |= (new := {each: link for each, link in changed.items() if each not in links | removed_links})
        return len(new) == len(changed)
    rates = {ends: "upload"} | ({ends[::-1]: "download"} if "download" in event else {})
    if action is not None or not rates.keys() <= links.keys():
        return False
    links |= {each: _update_link(links[each], event, rate) for each, rate in rates.items()}
    return True


def _parse_link(attributes: Mapping[str, str]) -> _Links:
    """Parse the XML attributes of a link, and return the latency and bandwidth of each direction.

    The reverse direction exists only if the link has a ``download`` attribute.
    """
    ends = attributes["origin"], attributes["dest"]
    if missing := {"latency", "upload"} - set(attributes):
        raise ValueError(f"the link {ends[0]} - {ends[1]} has no {min(missing)}")
    forward = {ends: _update_link((0.0, 0.0), attributes, "upload")}
    return forward | (
        {ends[::-1]: _update_link((0.0, 0.0), attributes, "download")} if "download" in attributes else {}
    )


def _update_link(
    link: tuple[float, float], attributes: Mapping[str, str], bandwidth_key: str
) -> tuple[float, float]:
    """Return a link's latency and bandwidth, overridden by the values in ``attributes``."""
    latency_ms, rate_mbps = link
    link_name = f"the link {attributes['origin']} - {attributes['dest']}"
    if "latency" in attributes:
        latency_ms = parse_quantity(attributes["latency"], None, LINK_LATENCY, f"{link_name}: latency")
    if bandwidth_key in attributes:
        rate_mbps = parse_quantity(
            attributes[bandwidth_key], None, LINK_BANDWIDTH, f"{link_name}: {bandwidth_key}"
        )
    return latency_ms, rate_mbps


def _schedule_replicas(
    attributes: Mapping[str, str], events: Sequence[Mapping[str, str]]
) -> tuple[int, list[tuple[int, float, float | None]]]:
    """Work out when the nodes of one service in a Kollaps file are offline.

    A service is an application, and each of its replicas (running copies) becomes one node. ``events`` are
    the file's scheduled events, which make replicas join and leave.

    Returns:
        The number of replicas, and (replica, start, end) for each offline interval. Times are in seconds. The
            end is None if the replica never returns.
    """
    joins = any(event["action"] == "join" for event in events)
    online = [] if joins else list(range(int(attributes.get("replicas", 1))))
    total = len(online)
    departed: list[int] = []
    disconnected: list[int] = []
    offline_since: dict[int, float] = {}
    absences: list[tuple[int, float, float | None]] = []
    for event in events:
        at_s, action = float(event["time"]), event["action"]
        for _ in range(int(event.get("amount", 1))):
            if action == "join" and (not departed or attributes.get("reuse") == "false"):
                departed.append(total)
                offline_since[total] = 0.0
                total += 1
            source, target = {
                "join": (departed, online),
                "reconnect": (disconnected, online),
                "disconnect": (online, disconnected),
                "leave": (online or disconnected, departed),
                "crash": (online or disconnected, departed),
            }[action]
            if not source:
                raise ValueError(
                    f"the {action} event of {attributes['name']} at {at_s:g} s needs more replicas than are "
                    "available"
                )
            replica = source.pop()
            target.append(replica)
            if target is not online:
                offline_since.setdefault(replica, at_s)
            elif (left_s := offline_since.pop(replica)) < at_s:
                absences.append((replica, left_s, at_s))
    if total > 1 and attributes.get("share") == "true":
        raise ValueError(
            f'the replicas of {attributes["name"]} share a link, which is not supported; set share="false"'
        )
    return total, absences + [(replica, left_s, None) for replica, left_s in offline_since.items()]


def _route_over_bridges(
    topology: _Topology, links: _Links
) -> tuple[NDArray[np.float64], NDArray[np.float64], NDArray[np.float64], NDArray[np.float64]]:
    """Compute the routes between all nodes. Routes pass through bridges (switches), not through nodes.

    Returns:
        The matrix of latencies in ms, the matrix of bandwidths, each node's upload bandwidth and each node's
            download bandwidth. Bandwidths are in Mbit/s.
    """
    n = len(topology.node_services)
    origins, targets = [origin for origin, _ in links], [target for _, target in links]
    bridges = {
        name: 2 * n + k for k, name in enumerate(sorted({*origins, *targets} - {*topology.node_services}))
    }
    # Each node has one vertex as a sender and another as a receiver, so that no route can pass through it.
    link_ms = np.full((2 * n + len(bridges),) * 2, np.inf)
    link_mbps = np.zeros_like(link_ms)
    up_mbps, down_mbps = np.full(n, np.inf), np.full(n, np.inf)
    for (origin, target), (latency_ms, rate_mbps) in links.items():
        senders = [i for i, service in enumerate(topology.node_services) if service == origin]
        receivers = [j for j, service in enumerate(topology.node_services) if service == target]
        limit_mbps = rate_mbps
        if senders and target in bridges and origins.count(origin) == 1:
            up_mbps[senders], limit_mbps = rate_mbps, np.inf
        elif receivers and origin in bridges and targets.count(target) == 1:
            down_mbps[receivers], limit_mbps = rate_mbps, np.inf
        from_vertices = senders or [bridges[origin]]
        to_vertices = [n + j for j in receivers] or [bridges[target]]
        link_ms[np.ix_(from_vertices, to_vertices)], link_mbps[np.ix_(from_vertices, to_vertices)] = (
            latency_ms,
            limit_mbps,
        )
    all_ms, all_mbps = compute_routes(link_ms, link_mbps, fewest_links=topology.fewest_links)
    return all_ms[:n, n : 2 * n], all_mbps[:n, n : 2 * n], up_mbps, down_mbps
