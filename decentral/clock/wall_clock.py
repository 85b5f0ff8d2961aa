"""Run a job in wall-clock time, in which messages really take as long as the emulated links dictate.

The communicator and the timekeeper here are subclasses of those for emulated time, with two differences:

* A node cannot announce its actions in advance. Each action takes effect when the timekeeper learns of it.
* The timekeeper follows the wall clock, and does not wait for slow nodes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from math import ceil
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import numpy as np

from decentral import INFINITE_NS, NS_PER_S
from decentral.clock.timekeeper import Timekeeper
from decentral.files.event_log import Value
from decentral.messages import ANY_TAG, Delays, Message, MessageInfo, Outgoing, QueueRule, Role
from decentral.network.links import Arrival, Links
from decentral.node.communicator import Communicator
from decentral.node.timekeeper_protocol import (
    COMPUTING,
    AdvanceGrant,
    AdvanceRequest,
    NodesFinished,
    TimekeeperMessage,
    TransferUpdate,
)
from decentral.training.interfaces import Poll

T = TypeVar("T")

_FIRST_REQUEST = "first request"
"""The action that follows a node's first request, and with it the node's declaration of its answers."""


class WallClock:
    """A stopwatch that measures wall-clock time and can be paused."""

    def __init__(self) -> None:
        self._origin_ns = time.monotonic_ns()
        self._paused_at_ns: int | None = None

    def start(self, origin_ns: int | None = None) -> None:
        """Start the clock at 0.

        By default, time 0 is now. To choose another moment, pass a reading of ``time.monotonic_ns`` as
        ``origin_ns``.
        """
        self._origin_ns = time.monotonic_ns() if origin_ns is None else origin_ns

    def now_ns(self) -> int:
        """Return the nanoseconds since ``start``, without the pauses."""
        return time.monotonic_ns() - self._origin_ns if self._paused_at_ns is None else self._paused_at_ns

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Pause the clock for the duration of a ``with`` block. Pauses must not be nested."""
        self._paused_at_ns = self.now_ns()
        try:
            yield
        finally:
            self._origin_ns, self._paused_at_ns = time.monotonic_ns() - self._paused_at_ns, None


class RealTimeCommunicator(Communicator):
    """A ``Communicator`` in wall-clock time.

    A payload is sent as soon as it is enqueued. The receiver holds it back until the emulated network says
    that the message has arrived.
    """

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self._pushes_at_once = True
        self._clock = WallClock()
        self._late_ns: list[int] = []
        self._initial_cpu_times = read_cpu_times()

    def start(self) -> None:
        """Start the node's clock at 0. Call this once all nodes are ready."""
        self._clock.start()
        self._initial_cpu_times = read_cpu_times()

    def now_ns(self) -> int:
        """Return the wall-clock nanoseconds since the node's clock started, not counting its pauses.

        The clock stops when the job ends, unless the node still answers requests from other nodes.
        """
        if self._stopped is None or self._server is not None:
            self._now_ns = max(self._now_ns, self._clock.now_ns())
        return self._now_ns

    def known_duration_ns(self, duration_ns: int) -> int:
        """Return 0, because the duration of a computation is not known in advance in wall-clock time."""
        return 0

    def paused(self) -> AbstractContextManager[None]:
        """Return a context manager that pauses this node's clock. Other nodes and the links continue."""
        return self._clock.paused()

    def compute(
        self, work: Callable[[Poll | None], T], duration_ns: int, *, patient: bool = False
    ) -> tuple[T, list[Message]]:
        """Run ``work``, and return its result and the arrived messages. ``duration_ns`` is ignored."""
        messages = self._fetch_arrived() if self._puts else []
        result = work(None if self._server is None else self._poll)
        return result, messages + self._fetch_arrived()

    def put(
        self,
        outgoing: Sequence[Outgoing],
        *,
        role: Role,
        queue: QueueRule = "backlog",
        at_ns: int | None = None,
    ) -> None:
        """Enqueue ``outgoing`` at the current time. ``at_ns`` is ignored."""
        super().put(outgoing, role=role, queue=queue)

    def timing_report(self) -> dict[str, Value]:
        """Return log fields on how late the timekeeper's replies were, and how much CPU time the node lost.

        ``assess_fidelity`` uses these fields to decide whether the job's timing is trustworthy.
        """
        late_ms = np.array(self._late_ns or [0]) / 1e6
        return {
            "late_ms": float(np.median(late_ms)),
            "late_ms_p99": float(np.quantile(late_ms, 0.99)),
            **measure_cpu_contention(self._initial_cpu_times, read_cpu_times()),
        }

    def _fetch_arrived(self) -> list[Message]:
        """Return the messages that have arrived by now, without reporting them as used by the algorithm.

        If a newer message replaces one of them before the algorithm uses it, the timekeeper still counts that
        in its message statistics.
        """
        self._request_advance(wake_ns=self.now_ns(), tag=COMPUTING)
        return self._wait_for_grant(lambda: "the messages that have arrived so far")

    def _request_advance(
        self, *, wake_ns: int, tag: int = ANY_TAG, count: int = 0, lookahead_ns: int = 0
    ) -> None:
        """Ask the timekeeper to advance the node's time.

        In emulated time, ``lookahead_ns`` announces for how long the node will send nothing. In wall-clock
        time, the node cannot know this in advance, so the argument is ignored.
        """
        super()._request_advance(wake_ns=wake_ns, tag=tag, count=count)

    def _wait_for_grant(self, describe: Callable[[], str], *, patient: bool = False) -> list[Message]:
        messages = super()._wait_for_grant(describe, patient=patient)
        self._late_ns.append(self._clock.now_ns() - self._now_ns)
        return messages


class RealTimekeeper(Timekeeper):
    """A ``Timekeeper`` that advances with the wall clock.

    Everything that a node reports takes effect at the moment of the report. Each node has its own clock,
    which is paused during evaluations. The timekeeper therefore converts times between its own clock and the
    node's clock.

    Args:
        links, options: See ``Timekeeper``.
        clock: The job's clock, if it is already running. With None, the clock starts at the first request.
    """

    def __init__(self, links: Links, *, clock: WallClock | None = None, **options: Any) -> None:
        super().__init__(links, **options)
        self._started = clock is not None
        self._clock = clock or WallClock()
        self._offset_ns: dict[int, int] = {}
        self._declared: set[int] = set()  # The nodes whose first request has taken effect.
        self._early_pings: list[Arrival] = []  # The pings that have arrived at the other nodes.

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        """Record that a node wants to wait until a given time, or until messages arrive.

        The times in the request are converted from the node's clock to the timekeeper's clock. The request
        also lists the node's new outgoing messages, which are enqueued at the current time.
        """
        node, wake_ns = advance_request.node, advance_request.wake_ns
        is_first = node not in self._offset_ns
        now_ns = self._sync_clock(node, advance_request.at_ns)
        if wake_ns < INFINITE_NS:
            wake_ns += self._offset_ns[node]
        puts = [put._replace(at_ns=now_ns) for put in advance_request.puts]
        super().request_advance(advance_request._replace(at_ns=now_ns, puts=puts, wake_ns=wake_ns))
        if is_first:
            self._schedule_action(now_ns, node, _FIRST_REQUEST)

    def _enqueue_answer(self, at_ns: int, requester: int, item: MessageInfo, delays: Delays | None) -> None:
        """Enqueue an answer, but hold back a ping until its receiver has declared what it answers."""
        if item.role == Role.PING and item.destination not in self._declared:
            self._early_pings.append(Arrival(at_ns, requester, item))
        else:
            super()._enqueue_answer(at_ns, requester, item, delays)

    def _process_event(self, at_ns: int, phase: int, node_id: int, serial: int, detail: Any) -> None:
        if detail is not _FIRST_REQUEST:
            super()._process_event(at_ns, phase, node_id, serial, detail)
            return
        self._declared.add(node_id)
        pings, self._early_pings = self._early_pings, []
        for ping in pings:
            self._enqueue_answer(at_ns, ping.sender, ping.item, None)

    def leave(self, node_id: int, at_ns: int, *, drop: bool) -> None:
        """Record that a node finishes its rounds now. ``at_ns`` is the time on the node's own clock."""
        super().leave(node_id, self._sync_clock(node_id, at_ns), drop=drop)

    def wall_clock_ns(self) -> int:
        """Return the wall-clock nanoseconds since the start of the job."""
        return self._clock.now_ns()

    def advance(self) -> list[TimekeeperMessage]:
        """Process all events up to now, and return the timekeeper's resulting messages to the nodes.

        Each node has its own clock, so the time in a message is converted to the clock of its receiver.
        """
        return [self._convert_times(message) for message in super().advance()]

    def _convert_times(self, message: TimekeeperMessage) -> TimekeeperMessage:
        if isinstance(message, TransferUpdate | NodesFinished):
            return message
        offset_ns = self._offset_ns.get(message.node, 0)
        if isinstance(message, AdvanceGrant) and message.delays:
            delays = [(*delays[:3], delays[3] - offset_ns) for delays in message.delays]
            message = message._replace(delays=delays)
        return message._replace(at_ns=message.at_ns - offset_ns)

    def wait_ms(self) -> int | None:
        """Return the milliseconds until the next event, or None if no event is scheduled."""
        next_ns = self.next_ns
        return None if next_ns >= INFINITE_NS else max(0, ceil((next_ns - self._clock.now_ns()) / 1e6))

    def _sync_clock(self, node: int, at_ns: int) -> int:
        """Return the timekeeper's current time, and record its offset from the node's time ``at_ns``."""
        if not self._started:
            self._clock.start()
            self._started = True
        now_ns = self._clock.now_ns()
        self._offset_ns[node] = now_ns - at_ns
        return now_ns


# The fidelity check: did a job in wall-clock time keep to its emulated timing? ``fidelity.json`` stores the
# nodes' measurements and the verdict.

TRUSTWORTHY, NOT_TRUSTWORTHY, NOT_CHECKED = "trustworthy", "not trustworthy", "not checked"
_SCHEDSTAT = Path("/proc/thread-self/schedstat")


class CpuTimes(NamedTuple):
    """A reading of the cumulative CPU counters of the calling thread and of its host.

    Attributes:
        at_s: The time of the reading, from ``time.monotonic``.
        ran_s: The seconds for which the thread has run.
        waited_s: The seconds for which the thread was runnable but had no core. None if the kernel does not
            report this.
        stolen: The ticks that the hypervisor took away, summed over all cores of the host.
        total: All ticks, summed over all cores of the host.
    """

    at_s: float
    ran_s: float
    waited_s: float | None
    stolen: int
    total: int


def read_cpu_times() -> CpuTimes:
    """Read the current CPU counters of the calling thread and of its host."""
    waited_s = None
    if _SCHEDSTAT.exists():
        waited_s = int(_SCHEDSTAT.read_text(encoding="ascii").split()[1]) / NS_PER_S
    with open("/proc/stat", encoding="ascii") as file:
        ticks = [int(field) for field in file.readline().split()[1:9]]
    return CpuTimes(time.monotonic(), time.thread_time(), waited_s, ticks[-1], sum(ticks))


def measure_cpu_contention(before: CpuTimes, after: CpuTimes) -> dict[str, Value]:
    """Return the fractions of CPU time that were lost to other processes and to the hypervisor.

    ``waited_share`` is the time in which the thread waited for a core, divided by the time in which it ran or
    waited. The divisor is at least half of the elapsed time. Otherwise, a node that mostly sleeps would get a
    high value from short wake-up delays.

    ``stolen_share`` is the fraction of all cores' time that the hypervisor took away.
    """
    waited_share = None
    if after.waited_s is not None and before.waited_s is not None:
        waited_s = after.waited_s - before.waited_s
        runnable_s = after.ran_s - before.ran_s + waited_s
        waited_share = waited_s / max(runnable_s, (after.at_s - before.at_s) / 2, 1e-9)
    stolen_share = (after.stolen - before.stolen) / max(1, after.total - before.total)
    return {"waited_share": waited_share, "stolen_share": stolen_share}


_LIMITS = {
    "late_ms": (2.0, "the median message arrived {:.1f} ms late (the limit is {:.0f} ms)"),
    "late_ms_p99": (10.0, "messages arrived {:.1f} ms late at the 99th percentile (the limit is {:.0f} ms)"),
    "waited_share": (
        0.1,
        "a node waited for a core during {:.0%} of the time in which it was ready to run (the limit is "
        "{:.0%})",
    ),
    "stolen_share": (
        0.05,
        "the hypervisor gave {:.0%} of the CPU time to other virtual machines (the limit is {:.0%})",
    ),
}
"""For each timing measurement, the largest trustworthy value and the message for exceeding it."""


def assess_fidelity(reports: Iterable[Mapping[str, Any]], expected: int) -> dict[str, Any]:
    """Decide whether a job's wall-clock timing is trustworthy, and return the content of ``fidelity.json``.

    Args:
        reports: The nodes' results of ``RealTimeCommunicator.timing_report``. The worst value of each
            measurement counts, except for ``late_ms``, where the median counts.
        expected: The number of nodes that should have reported.

    Returns:
        A dictionary with ``verdict``, ``reasons``, and the measurements under their names in the reports.
    """
    reports = list(reports)
    measured, reasons = {}, []
    for name, (limit, template) in _LIMITS.items():
        values = [report[name] for report in reports if report.get(name) is not None]
        if not values:
            continue
        measured[name] = float(np.median(values)) if name == "late_ms" else max(values)
        if measured[name] > limit:
            reasons.append(template.format(measured[name], limit))
    verdict = NOT_TRUSTWORTHY if reasons else TRUSTWORTHY
    if reasons:
        reasons[-1] += "; use fewer nodes, an idle machine, or the virtual clock"
    elif len(reports) < expected:
        verdict = NOT_CHECKED
        missing = f"{expected - len(reports)} of {expected} nodes"
        reasons = [f"{missing} ended without reporting their timing measurements"]
    return {"verdict": verdict, "reasons": reasons, **measured}
