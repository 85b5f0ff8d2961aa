"""Stop a job shortly after it has reached the target (``run.stop_at_target``).

1. A node that has passed an evaluation time sends a ``ScoreReport``. The report is an event in emulated time,
   like an enqueued message, so the timekeeper processes all reports in a fixed order.
2. Once all nodes have passed an evaluation time, the timekeeper compares their mean metric at that time with
   the target.
3. If the target is met, the timekeeper wakes the nodes that wait for messages. Each node gets
   ``TargetReached`` together with its next grant. From then on, it neither trains nor waits for a round's
   messages. It ends as it does at a time limit.

Nothing ever waits for a report, so the rule cannot cause a deadlock. No node learns of the stop before it has
passed the evaluation that met the target, so the stop changes nothing up to that evaluation.

A job whose asynchronous server is evaluated stops in the same way when the server has finished its rounds.
If the nodes are evaluated, the server is a *coordinator*, which stops when the nodes have finished theirs.

The node's half is ``decentral.node.stoppable_communicator``.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Mapping
from math import fsum
from operator import itemgetter
from types import MappingProxyType
from typing import Any, ClassVar

from decentral import INFINITE_NS, NS_PER_S
from decentral.clock.timekeeper import ALWAYS, DROP_QUEUE, IF_READY, LogicalProcess, Timekeeper
from decentral.membership import ALWAYS_COUNTS, Membership
from decentral.network.links import Links
from decentral.node.timekeeper_protocol import (
    AdvanceRequest,
    Leave,
    NodesFinished,
    ScoreReport,
    TargetReached,
    TimedScore,
)
from decentral.state import Stateful
from decentral.target import meets_target


class TargetWatch(Stateful):
    """Finds the first evaluation time at which the mean metric of the nodes meets the target.

    The result is the time that ``results/analysis/target_times.py`` later computes from the logs.
    Each node that counts contributes its latest evaluation. There is no mean while no node counts, or while
    the metric of such a node is not finite.

    Args:
        nodes: The nodes that count toward the mean.
        target: The value that the mean must reach.
        higher_is_better: Whether the mean must be at least the target, rather than at most the target.
        memberships: The period in which each node counts. By default, a node always counts.
        change_points_ns: The evaluation times to check even if no node reports an evaluation for them.
    """

    NOT_SAVED: ClassVar[str] = "_target _higher_is_better _memberships"

    def __init__(
        self,
        nodes: Collection[int],
        target: float,
        *,
        higher_is_better: bool,
        memberships: Mapping[int, Membership] = MappingProxyType({}),
        change_points_ns: Collection[int] = (),
    ) -> None:
        self._memberships = memberships
        self._target, self._higher_is_better = target, higher_is_better
        self._curves: dict[int, list[TimedScore]] = {node: [] for node in nodes}
        # For each node, the time before which it has reported all evaluations.
        self._known_before_ns = dict.fromkeys(nodes, 0)
        self._unchecked_ns = set(change_points_ns)  # The evaluation times that have not been checked yet.
        self._checked_ns: set[int] = set()

    def add(self, report: ScoreReport) -> int | None:
        """Add a node's evaluations. Return the time at which the target was met, or None if it is not yet."""
        if report.node not in self._curves:
            return None
        self._curves[report.node] += [*report.scores, *([report.final_score] if report.final_score else [])]
        self._known_before_ns[report.node] = report.before_ns
        self._unchecked_ns.update(at_ns for at_ns, _ in report.scores)
        known_before_ns = min(self._known_before_ns.values())
        if known_before_ns == INFINITE_NS:  # All nodes have finished, so there is nothing left to stop.
            return None
        ready_ns = sorted(at_ns for at_ns in self._unchecked_ns if at_ns < known_before_ns)
        self._unchecked_ns.difference_update(ready_ns)
        self._checked_ns.update(ready_ns)
        return next(filter(self._is_met, ready_ns), None)

    def lose(self, node: int) -> None:
        """Leave a failed node out of all means, including the earlier ones, as the report does."""
        self._curves.pop(node, None)
        self._known_before_ns.pop(node, None)
        self._unchecked_ns |= self._checked_ns

    def _is_met(self, at_ns: int) -> bool:
        """Return whether the mean of the nodes' latest evaluations at the time ``at_ns`` meets the target."""
        # Every curve starts at time 0.
        latest = [
            curve[bisect_right(curve, at_ns, key=itemgetter(0)) - 1]
            for node, curve in self._curves.items()
            if self._memberships.get(node, ALWAYS_COUNTS).covers(at_ns / NS_PER_S)
        ]
        shares = [score / len(latest) for _, score in latest if score is not None]
        return 0 < len(shares) == len(latest) and bool(
            meets_target(fsum(shares), self._target, higher_is_better=self._higher_is_better)
        )


class StoppingTimekeeper(Timekeeper):
    """A timekeeper that tells the nodes to stop once ``watch`` finds that they have reached the target.

    If ``server`` is the number of a participant, the nodes also stop once that participant has finished.
    ``links`` and ``options`` are the arguments of ``Timekeeper``.
    """

    NOT_SAVED: ClassVar[str] = f"{Timekeeper.NOT_SAVED} _server"

    def __init__(
        self, links: Links, watch: TargetWatch | None, *, server: int | None = None, **options: Any
    ) -> None:
        super().__init__(links, **options)
        self._watch = watch
        self._server = server
        self._reached_ns: int | None = None  # The time of the evaluation that met the target.
        self._uninformed: set[int] = set()  # The nodes that do not know of the stop yet.

    def report_scores(self, report: ScoreReport) -> None:
        """Schedule a node's evaluations, to be compared with the target at the time of the report."""
        if not self._nodes[report.node].lost:
            self._schedule_action(report.at_ns, report.node, report)

    def lose(self, node_id: int) -> int:
        """Record that node ``node_id`` has failed, and return the emulated time of the failure."""
        if self._watch is not None:
            self._watch.lose(node_id)
        return super().lose(node_id)

    def leave(self, node_id: int, at_ns: int, *, drop: bool) -> None:
        """Record that ``node_id`` has finished. The event that drops the server's queue stops the job."""
        super().leave(node_id, at_ns, drop=drop or node_id == self._server)

    def _process_event(self, at_ns: int, phase: int, node_id: int, serial: int, detail: Any) -> None:
        if not isinstance(detail, ScoreReport):
            # A node that does not know of the stop must not start to wait, because its senders may be gone.
            ends_wait = detail is IF_READY and node_id in self._uninformed
            super()._process_event(at_ns, phase, node_id, serial, ALWAYS if ends_wait else detail)
            if detail is DROP_QUEUE and node_id == self._server and self._reached_ns is None:
                self._stop(at_ns, INFINITE_NS)
        elif self._reached_ns is None and self._watch is not None:
            reached_ns = self._watch.add(detail)
            if reached_ns is not None:
                self._stop(at_ns, reached_ns)

    def _stop(self, at_ns: int, reached_ns: int) -> None:
        self._reached_ns = reached_ns
        self._uninformed.update(range(len(self._nodes)))
        self._wake_waiting(at_ns)

    def _grant(
        self,
        node_id: int,
        node: LogicalProcess,
        advance_request: AdvanceRequest,
        at_ns: int,
        *,
        in_vain: bool = False,
    ) -> None:
        if self._reached_ns is not None and node_id in self._uninformed:
            self._uninformed.remove(node_id)
            self._messages.append(TargetReached(node_id, self._reached_ns))
        super()._grant(node_id, node, advance_request, at_ns, in_vain=in_vain)

    def _bound_after_grant(self, at_ns: int, lookahead_ns: int) -> int:
        # A node that knows of the stop does not train, so it may act at once.
        return super()._bound_after_grant(at_ns, lookahead_ns if self._reached_ns is None else 0)


class CoordinatedTimekeeper(StoppingTimekeeper):
    """A timekeeper whose last participant is a coordinator, which it stops once all nodes have ended.

    The coordinator learns which nodes have finished, so that it no longer counts on them.
    """

    def __init__(self, links: Links, watch: TargetWatch | None, **options: Any) -> None:
        super().__init__(links, watch, **options)
        self._coordinator = len(self._nodes) - 1
        self._running = set(range(self._coordinator))  # The nodes that have not ended in emulated time.
        self._newly_finished: list[int] = []  # The nodes that have finished since the coordinator's grant.

    def leave(self, node_id: int, at_ns: int, *, drop: bool) -> None:
        super().leave(node_id, at_ns, drop=drop)
        if node_id != self._coordinator:
            self._schedule_action(at_ns, node_id, Leave(node_id, at_ns, drop))

    def _process_event(self, at_ns: int, phase: int, node_id: int, serial: int, detail: Any) -> None:
        if isinstance(detail, Leave):
            self._newly_finished.append(node_id)
            self._running.discard(node_id)
            self._stop_if_ended(at_ns)
        else:
            super()._process_event(at_ns, phase, node_id, serial, detail)

    def _give_up(self, at_ns: int) -> None:
        self._running = {node_id for node_id in self._running if not self._nodes[node_id].lost}
        self._stop_if_ended(at_ns)
        super()._give_up(at_ns)

    def _stop_if_ended(self, at_ns: int) -> None:
        if not self._running and self._reached_ns is None:
            self._stop(at_ns, INFINITE_NS)

    def _grant(
        self,
        node_id: int,
        node: LogicalProcess,
        advance_request: AdvanceRequest,
        at_ns: int,
        *,
        in_vain: bool = False,
    ) -> None:
        if node_id == self._coordinator and self._newly_finished:
            self._messages.append(NodesFinished(node_id, self._newly_finished))
            self._newly_finished = []
        super()._grant(node_id, node, advance_request, at_ns, in_vain=in_vain)
