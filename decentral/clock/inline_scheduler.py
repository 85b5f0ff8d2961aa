"""Run all nodes of a job in one thread, each in its own greenlet, in emulated time.

A timekeeper advances the emulated time, just as it does for nodes in separate processes, but in-memory queues
replace the sockets. A node runs until it needs input that is not there yet. The nodes that have received
input then run in the order in which they received it. The schedule is therefore deterministic, and
independent of the machine.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Container, Sequence
from contextlib import suppress
from typing import ClassVar, Protocol

from greenlet import getcurrent, greenlet

from decentral.clock.timekeeper import Timekeeper
from decentral.errors import Deadlock, Interrupted
from decentral.messages import BatchNumbers, Kind, Message, Outgoing, group_into_batches, header_bytes
from decentral.node.communicator import Incoming
from decentral.node.timekeeper_protocol import AdvanceRequest, ScoreReport, TimekeeperMessage
from decentral.state import Stateful

_STAGED_KINDS = (Kind.FRAGMENT, Kind.CONTROL, Kind.MERGE)
"""The message kinds that can be staged, because receivers do not need them before their emulated arrival."""


class _Cancelled(BaseException):
    """An exception that is raised inside a node to stop it when the job ends early. It is not an error."""


class _Task:
    """One node's function and greenlet, and a description of what the node waits for while it is blocked."""

    def __init__(self, body: Callable[[], None]) -> None:
        self.body = body
        self.coroutine: greenlet | None = None
        self.waiting: Callable[[], str] | None = None


class Checkpointer(Protocol):
    """Makes the checkpoints of a job whose nodes all run in one process."""

    def is_due(self) -> bool:
        """Return whether a checkpoint should be made as soon as all nodes are waiting."""

    def save(self) -> None:
        """Write a checkpoint of the job.

        When this is called, every message that was sent has either been read or is in its receiver's input
        queue.
        """

    def delays_stop(self) -> bool:
        """Return whether an interrupted job should keep running, because it is about to save a checkpoint."""


class Scheduler:
    """A cooperative scheduler that runs all nodes of a job in one thread, one at a time.

    Args:
        timekeeper: Advances the job's emulated time and network.
        observe: Passes a copy of a node's model to the observer, which evaluates the averaged model.
        checkpointer: Makes checkpoints, or None if checkpoints are off.
        lost: Called with the node, the exception and the emulated time when a node raises. The other nodes
            continue unless this function raises too. With None, the first exception ends the job.
        idle: Called when no node can run. It returns the paused nodes that can run again.

    Attributes:
        control_messages: For each node, the timekeeper's messages that the node has not read yet.
        payloads: For each node, the batches of messages from other nodes that it has not read yet.
        staged: The messages that their receivers fetch when they need them, each with its receiver, by
            (sender, sequence number).
        awaited: For each node, the (sender, sequence number) of the latest message that it found not staged.
    """

    def __init__(
        self,
        timekeeper: Timekeeper,
        observe: Callable[[Message], None],
        checkpointer: Checkpointer | None = None,
        *,
        lost: Callable[[int, Exception, int], None] | None = None,
        idle: Callable[[], Collection[int]] = tuple,
    ) -> None:
        self._on_idle = idle
        self.timekeeper = timekeeper
        self._checkpointer = checkpointer
        self._on_lost = lost
        self._deadlock: Deadlock | None = None
        self.observe = observe
        self.control_messages: defaultdict[int, deque[TimekeeperMessage]] = defaultdict(deque)
        self.payloads: defaultdict[int, deque[list[Message]]] = defaultdict(deque)
        self.staged: dict[tuple[int, int], Outgoing] = {}
        self.awaited: dict[int, tuple[int, int]] = {}
        self._tasks: dict[int, _Task] = {}
        self._ready: deque[int] = deque()
        self._cancelled = False
        self._interrupted = False
        self._saves_before_stop = False

    def add(self, node: int, body: Callable[[], None]) -> None:
        """Register the function ``body`` that node ``node`` executes. Call this before ``run``."""
        self._tasks[node] = _Task(body)
        self._ready.append(node)

    def interrupt(self, *, save: bool = False) -> None:
        """Make ``run`` stop at the next switch between nodes. This is safe to call from a signal handler.

        With ``save``, the job may first save a checkpoint.
        """
        self._saves_before_stop = save
        self._interrupted = True

    def _delays_stop(self) -> bool:
        return self._saves_before_stop and self._checkpointer is not None and self._checkpointer.delays_stop()

    def run(self) -> None:
        """Run all nodes until they have finished.

        Raises:
            Deadlock: Nodes are waiting, and nothing can wake them.
            Interrupted: ``interrupt`` was called.
            BaseException: A node has raised an exception, and there is no ``lost`` callback or it has raised
                too. The other nodes are stopped first.
        """
        try:
            while self._ready or self._wake_idle():
                if self._interrupted and not self._delays_stop():
                    raise Interrupted("interrupted by the user")
                self._run_node(self._ready.popleft())
            waits = [
                f"  node {i} waits for {task.waiting()}" for i, task in self._tasks.items() if task.waiting
            ]
            if waits:
                raise Deadlock(
                    "\n".join(
                        ["deadlock: nodes are waiting for messages, but no message is being sent", *waits]
                    )
                )
        finally:
            self._cancel()

    def pause(self, node: int, description: str) -> None:
        """Suspend the calling node until it is woken. ``description`` says what the node waits for."""
        task = self._tasks[node]
        task.waiting = lambda: description
        self._yield_to_scheduler()

    def _wake_idle(self) -> bool:
        """Resume paused nodes when no node can run, and return whether any node can run afterwards.

        The scheduler's ``idle`` callback chooses the nodes to resume.
        """
        for node in self._on_idle():
            self._wake(node)
        return bool(self._ready)

    def advance(self) -> None:
        """Advance the emulated time, and deliver the resulting notifications to the nodes.

        If a checkpoint is due, it is written first. If the nodes are deadlocked, the node that has waited
        longest is woken and raises the ``Deadlock`` error.
        """
        if self._checkpointer is not None and self._checkpointer.is_due() and self.timekeeper.staying:
            if not self.timekeeper.all_requested:
                return  # Hold time still until all nodes are waiting for a grant.
            for receiver, message in self.staged.values():  # A checkpoint saves only the input queues.
                if not self.timekeeper.has_left(receiver):
                    self.payloads[receiver].append([message])
            self.staged.clear()
            self._checkpointer.save()
        try:
            timekeeper_messages = self.timekeeper.advance()
        except Deadlock as deadlock:
            if deadlock.node is None:
                raise
            self._deadlock = deadlock
            self._wake(deadlock.node)
            return
        self.deliver_control(timekeeper_messages)

    def deliver_control(self, timekeeper_messages: Sequence[TimekeeperMessage]) -> None:
        """Deliver the messages of the timekeeper, which advances emulated time, and wake their recipients."""
        for timekeeper_message in timekeeper_messages:
            self.control_messages[timekeeper_message.node].append(timekeeper_message)
            self._wake(timekeeper_message.node)

    def deliver(self, node: int, messages: list[Message]) -> None:
        """Put a batch of messages from another node into the input queue of ``node``, and wake ``node``."""
        self.payloads[node].append(messages)
        self._wake(node)

    def receive(self, node: int, block: bool, describe: Callable[[], str]) -> Incoming | None:
        """Return the next input of ``node``.

        Messages from the timekeeper, which advances emulated time, come first. Batches of messages from other
        nodes come second. If there is no input, other nodes run until some arrives. With ``block=False``, the
        result is None instead.
        """
        task = self._tasks[node]
        while True:
            if self.control_messages[node]:
                return self.control_messages[node].popleft()
            if self.payloads[node]:
                return self.payloads[node].popleft()
            if self._deadlock is not None and self._deadlock.node == node:
                raise self._deadlock.with_wait(node, describe())
            if not block:
                return None
            task.waiting = describe
            self._yield_to_scheduler()

    def _wake(self, node: int) -> None:
        task = self._tasks[node]
        if task.waiting is not None:
            task.waiting = None
            self._ready.append(node)

    def _run_node(self, node: int) -> None:
        """Run ``node`` until it blocks or ends.

        If the node raises an exception, it is reported to the ``lost`` callback as failed. Without that
        callback, the exception ends the job.
        """
        task = self._tasks[node]
        if task.coroutine is None:
            task.coroutine = greenlet(task.body)
        try:
            task.coroutine.switch()
        except Deadlock:  # The node that reports a deadlock has not failed.
            raise
        except Exception as error:
            if self._on_lost is None:
                raise
            self._checkpointer = None  # A checkpoint would lack the failed node.
            self._on_lost(node, error, self.timekeeper.lose(node))
            self.advance()

    def _yield_to_scheduler(self) -> None:
        """Switch from the calling node to the scheduler, and return when the node runs again."""
        if not self._cancelled:  # A node must not block again while it is being unwound.
            getcurrent().parent.switch()
        if self._cancelled:
            raise _Cancelled

    def _cancel(self) -> None:
        """Unwind the stacks of all nodes that are still running."""
        self._cancelled = True
        for task in self._tasks.values():
            if task.coroutine:  # A greenlet is true if it has started and has not ended.
                with suppress(BaseException):
                    task.coroutine.switch()


class InlineClient(Stateful):
    """A node's connection to the other nodes and to the emulated clock, when all run in one process.

    This class implements the ``TimekeeperClient`` interface with in-memory queues.

    Args:
        scheduler: The scheduler that all nodes of the job share.
        node: The ID of the node.
        batch_bytes: The maximum payload size of a batch of messages. Messages are batched exactly as if they
            were sent to another process, so that the counted header bytes are the same.
        stages_payloads: Whether to leave payloads in a shared dictionary instead of waking their receivers. A
            receiver then fetches each payload at its emulated arrival time. This suits synchronous
            algorithms.
    """

    NOT_SAVED: ClassVar[str] = "_scheduler _node _batch_bytes _stages_payloads"

    def __init__(
        self, scheduler: Scheduler, node: int, batch_bytes: int, *, stages_payloads: bool = False
    ) -> None:
        self._scheduler = scheduler
        self._stages_payloads = stages_payloads
        self._node = node
        self._batch_bytes = batch_bytes
        # The node's unread control messages and payloads. They are attributes so that checkpoints save them.
        self._told, self._payloads = scheduler.control_messages[node], scheduler.payloads[node]
        self._batches = BatchNumbers()
        self.meta_bytes = 0
        self.refused: Counter[str] = Counter()

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        """Ask to advance the node's emulated time, and wake all nodes that can now continue."""
        self._scheduler.timekeeper.request_advance(advance_request)
        self._scheduler.advance()

    def leave(self, node: int, at_ns: int, drop: bool) -> None:
        """Stop ``node`` from holding back emulated time because it has finished.

        Nodes that can continue as a result are woken.
        """
        self._scheduler.timekeeper.leave(node, at_ns, drop=drop)
        self._scheduler.advance()

    def report_scores(self, report: ScoreReport) -> None:
        """Pass the node's evaluations to the timekeeper, which compares them with the target."""
        self._scheduler.timekeeper.report_scores(report)

    def push(self, outgoing: Sequence[Outgoing]) -> None:
        """Hand the payloads of ``outgoing`` to their receivers in memory.

        No headers are sent, but their size is counted as if the receivers were in other processes.
        """
        for destination, messages in group_into_batches(outgoing, self._batch_bytes, keeps_times=True):
            self.meta_bytes += header_bytes(self._batches.next(destination), messages)
            if self._stages_payloads and messages[0].kind in _STAGED_KINDS:
                for message in messages:
                    self._stage_or_deliver(destination, message)
            else:
                self._scheduler.deliver(destination, messages)

    def _stage_or_deliver(self, destination: int, message: Message) -> None:
        """Leave ``message`` for its receiver to fetch, unless the receiver is already waiting for it."""
        key = self._node, message.sequence
        if self._scheduler.awaited.get(destination) == key:
            self._scheduler.deliver(destination, [message])
        else:
            self._scheduler.staged[key] = destination, message

    def stage(self, outgoing: Sequence[Outgoing], queued: Container[int]) -> None:
        """Do nothing. Other clients use this method to let receivers read a message's data early.

        Within one process, that would save no time, so the data is handed over later by ``push``.
        """

    def take_staged(self, sender: int, sequence: int) -> Message | None:
        """Fetch message number ``sequence`` of ``sender`` from the dictionary that all nodes share.

        The message is removed from the dictionary. Return None if it is not there.
        """
        entry = self._scheduler.staged.pop((sender, sequence), None)
        if entry is None:
            self._scheduler.awaited[self._node] = sender, sequence
            return None
        return entry[1]

    def observe(self, message: Message) -> None:
        """Pass a copy of the node's model to the observer, which evaluates the average of the nodes' models.

        The observer handles ``message`` before this call returns.
        """
        self._scheduler.observe(message)

    def disconnect(self, peer: int) -> float:
        """Return for how many seconds payloads from the failed ``peer`` may still arrive.

        This is always 0, because delivery within one process is immediate.
        """
        return 0.0

    def receive(
        self,
        block: bool,
        describe: Callable[[], str],
        *,
        patient: bool = False,
        within_s: float | None = None,
        payloads: bool = True,
    ) -> Incoming | None:
        """Return the node's next input: a message from the emulated clock, or messages from another node.

        See ``TimekeeperClient.receive`` for the arguments.
        """
        return self._scheduler.receive(self._node, block, describe)

    def wait_readable(self, fd: int, *, payloads: bool = True) -> bool:
        """Return True at once. Nodes that share one process never wait for a file descriptor."""
        return True
