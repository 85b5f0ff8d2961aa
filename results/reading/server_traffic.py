"""Divide a server's traffic equally among the nodes, so that every mean over nodes includes it."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping
from dataclasses import replace
from itertools import pairwise
from typing import TypeAlias

from decentral.results.reading.log_file import Event, Log

_SENT_LIMITS = {"total_bytes": "made_bytes", "sent": "made"}
"""For each counter of what was sent, the counter of what was enqueued."""
_COUNTERS = (*_SENT_LIMITS, *_SENT_LIMITS.values(), "total_meta", "dropped", "dropped_bytes")

Counters: TypeAlias = dict[str, float]


class ServerTraffic:
    """The traffic in the ``log`` of a server that has ``nodes`` nodes."""

    def __init__(self, log: Log, nodes: int) -> None:
        self._is_evaluated = bool(log.header.get("evaluated"))
        self._is_coordinator = bool(log.header.get("coordinator"))
        self._round_ends_s = [event["time_s"] for event in log.events_of("round")]
        self._nodes = nodes
        events = [*map(_read_counters, (*log.events_of("round"), *log.events_of("end")))]
        self._total = events[-1] if events else _read_counters({})
        self._by_round = [_read_counters({})]
        for event, following in pairwise([*events, *events[-1:]]):
            # A server logs a round before that round's messages have left its uplink.
            sent = {name: min(following[name], event[limit]) for name, limit in _SENT_LIMITS.items()}
            self._by_round.append(event | sent)

    def add_to_nodes(
        self, logs: Mapping[int, Log], rounds: Mapping[int, list[Event]], ends: Mapping[int, Event]
    ) -> tuple[dict[int, Log], dict[int, list[Event]], dict[int, Event]]:
        """Return the arguments with the server's traffic in the nodes' evaluations, rounds and end events.

        An evaluated server has rounds of its own, to which ``server_model`` adds the traffic of the nodes.
        Its traffic is therefore added only to the end events.
        """
        return (
            {node: self._add_to_evaluations(log) for node, log in logs.items()},
            {node: [*map(self._add_by_round, events)] for node, events in rounds.items()},
            self._add_to_ends(ends, rounds),
        )

    def _add_by_round(self, event: Event) -> Event:
        return _add(event, self._get_counters(event), self._nodes)

    def _add_to_evaluations(self, log: Log) -> Log:
        events = [self._add_by_round(each) if each["event"] == "evaluation" else each for each in log.events]
        return replace(log, events=events)

    def _add_to_ends(self, ends: Mapping[int, Event], rounds: Mapping[int, list[Event]]) -> dict[int, Event]:
        """Return the nodes' ``ends`` with all the traffic that the last ``rounds`` of lost nodes lack."""
        rest = dict(self._total)
        for node, events in rounds.items():
            if events and node not in ends:
                for name, value in self._get_counters(events[-1]).items():
                    rest[name] -= value / self._nodes
        return {node: _add(end, rest, len(ends)) for node, end in ends.items()}

    def _get_counters(self, event: Event) -> Counters:
        """Return the server's traffic at a node's ``event``."""
        if self._is_evaluated:
            return {}
        if self._is_coordinator:  # Its rounds are unrelated to those of the nodes.
            return self._by_round[bisect_right(self._round_ends_s, event["time_s"])]
        round_: int = event["round"]
        return self._by_round[min(round_, len(self._by_round) - 1)]


def _read_counters(event: Event) -> Counters:
    return {name: event.get(name, 0) for name in _COUNTERS}


def _add(event: Event, counters: Counters, nodes: int) -> Event:
    return event | {name: event[name] + value / nodes for name, value in counters.items() if name in event}
