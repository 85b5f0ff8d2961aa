"""The control messages that nodes and the timekeeper exchange.

They are plain named tuples, and are the same whether the nodes run in one process or in many. The core of the
protocol is that a node sends an ``AdvanceRequest`` and the timekeeper replies with an ``AdvanceGrant``. See
``decentral.clock.timekeeper`` for the rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

from decentral.codec import Codec
from decentral.errors import WireError
from decentral.messages import (
    ANY_TAG,
    AnswerForm,
    Delays,
    Fate,
    Measurements,
    MessageInfo,
    Outcome,
    QueueRule,
    Served,
    Totals,
)

COMPUTING = 1 << 62
"""The tag of an ``AdvanceRequest`` that only announces training.

The algorithm does not use the messages that such a request's grant reports, so newer ones can still replace
them.
"""
BUSY = COMPUTING - 1
"""The tag of an ``AdvanceRequest`` that only says that the node sends nothing before ``wake_ns``.

The timekeeper does not reply to such a request. Larger tags belong to the averaging after the last round.
"""


class Enqueue(NamedTuple):
    """An instruction to add the messages in ``items`` to a node's send queue at the time ``at_ns``.

    ``queue`` is the rule that decides whether the messages already in the send queue are kept or dropped.
    An instruction with ``answer`` has no messages. It declares how the node answers pings from then on.
    """

    at_ns: int
    queue: QueueRule
    items: list[MessageInfo]
    answer: AnswerForm | None = None


class AdvanceRequest(NamedTuple):
    """A node's request to advance its clock, until a given time or until enough messages have arrived.

    The timekeeper replies with an ``AdvanceGrant``, which has the node's new time.

    Attributes:
        node: The ID of the node.
        at_ns: The node's current time.
        puts: The changes to the node's send queue since its last request, in order of time. None of them may
            be later than the new time.
        tag: Only messages with this tag count toward ``needed``. A message's tag is usually its round number.
        needed: The number of messages with ``tag`` to wait for, counted since the last grant. With 0, the
            node waits only for ``wake_ns``.
        wake_ns: The time at which the wait ends at the latest. With ``INFINITE_NS`` and ``needed`` > 0, only
            arriving messages end the wait.
        lookahead_ns: The node guarantees that it will enqueue no message for this long after its new time,
            for example because it will be training.
        until_ns: The node's own deadline if it ``listens``, and otherwise 0. ``wake_ns`` is then the earlier
            of this deadline and the job's time limit.
    """

    node: int
    at_ns: int
    puts: list[Enqueue]
    tag: int
    needed: int
    wake_ns: int
    lookahead_ns: int
    until_ns: int = 0

    @property
    def listens(self) -> bool:
        """Whether the node waits for the next message from any sender."""
        return self.needed == 1 and self.tag == ANY_TAG

    @property
    def waits_for_round(self) -> bool:
        """Whether a synchronous node waits for a round's messages. ``wake_ns`` is then the time limit."""
        return self.needed > 0 and ANY_TAG < self.tag < BUSY


class AdvanceGrant(NamedTuple):
    """The timekeeper's reply to an ``AdvanceRequest``, which moves the node's clock to ``at_ns``.

    If another node has failed, the messages that this node waits for may never come. The grant can then end
    the wait early. After an early grant, the node may send at once, even if its request announced a period
    without sending (``AdvanceRequest.lookahead_ns``).

    Attributes:
        node: The ID of the node.
        at_ns: The node's new time.
        complete: Whether all messages that the node waited for have arrived.
        arrived: The (sender, sequence number) of each message that has arrived since the last grant.
        served: The requests from other nodes that the node must answer.
        started: The sequence numbers of the node's messages whose emulated transfers have started. The node
            must now send their payloads.
        totals: The messages and bytes that the node has sent and dropped so far.
        measured: The details for an algorithm with ``measures_links``, and otherwise None.
        delays: The delays of the messages in ``arrived``, or None if the network does not record them.
        in_vain: Whether the wait has ended because all nodes were waiting, and no message was under way.
        dropped: The sequence numbers of the node's messages that will never arrive, and need no payload.
        early: The (index in ``arrived``, round, slot) of each message whose payload the node must not wait
            for yet (see ``decentral.node.postponed``).
    """

    node: int
    at_ns: int
    complete: bool
    arrived: list[tuple[int, int]]
    served: list[Served]
    started: list[int]
    totals: Totals
    measured: Measurements | None = None
    delays: list[Delays] | None = None
    in_vain: bool = False
    dropped: tuple[int, ...] = ()
    early: tuple[tuple[int, int, int], ...] = ()


class TransferUpdate(NamedTuple):
    """A notice from the timekeeper to a node that other nodes are waiting for it.

    The node must answer the requests in ``served``, and send the payloads of the messages whose sequence
    numbers are in ``started``. The node's time does not change. ``dropped`` is as in ``AdvanceGrant``.
    """

    node: int
    served: list[Served]
    started: list[int]
    dropped: tuple[int, ...] = ()


class Stop(NamedTuple):
    """The timekeeper's notice to a node that all nodes have finished.

    ``served`` lists the last requests from other nodes, which the node must still answer.
    """

    node: int
    at_ns: int
    served: list[Served]
    started: list[int]
    totals: Totals


class NodeFailed(NamedTuple):
    """A notice to a node that ``peer`` has failed, and that no further messages from ``peer`` will arrive.

    The notice is sent as soon as the failure is known. Nodes keep waiting for the peer until the emulated
    time ``at_ns``, and then continue without it.
    """

    node: int
    peer: int
    at_ns: int


class NodesFinished(NamedTuple):
    """A notice to a coordinator that ``peers`` have finished their rounds. It precedes a grant."""

    node: int
    peers: list[int]


# Messages for jobs that stop at the target. See ``decentral.clock.target_stop``.

TimedScore: TypeAlias = tuple[int, float | None]
"""The time of an evaluation and its primary metric. The metric is None if it is not finite."""


class ScoreReport(NamedTuple):
    """A node's report of its primary metric, which the timekeeper compares with the target.

    Attributes:
        node: The ID of the node.
        at_ns: The time at which the report takes effect. It is not before the node's lower time bound.
        before_ns: The node has now reported all its evaluations before this time.
        scores: The scheduled evaluations since the node's last report.
        final_score: The node's final evaluation, if its learning curve continues with that evaluation.
    """

    node: int
    at_ns: int
    before_ns: int
    scores: list[TimedScore]
    final_score: TimedScore | None


class TargetReached(NamedTuple):
    """A notice that the evaluation at the time ``at_ns`` has met the target, and that the node must stop.

    The timekeeper sends the notice directly before an ``AdvanceGrant``.
    """

    node: int
    at_ns: int


# Messages for jobs on the real network, where each node manages its own send queue.


class ClockRequest(NamedTuple):
    """A node's request for the timekeeper's current time, to synchronize their clocks."""

    node: int


class ClockReply(NamedTuple):
    """The timekeeper's reply to a node that has asked for the current time (``ClockRequest``).

    ``at_ns`` is the value of ``time.monotonic_ns()`` on the timekeeper's host.
    """

    node: int
    at_ns: int


class JobStart(NamedTuple):
    """A notice to a node that all nodes are ready, and that the job starts at ``at_ns``.

    The time is on the monotonic clock of the timekeeper's host.
    """

    node: int
    at_ns: int


class TrafficReport(NamedTuple):
    """A node's final report of what happened to its messages, in a job that uses the real network.

    Attributes:
        node: The ID of the node.
        sent_bytes: The payload bytes of the node's completed transfers.
        busy_ns: The time during which the node had a transfer in progress.
        fates: Message counts, as (fate, sender, destination, messages, bytes). The fate says what happened to
            the messages, such as ``delivered``. The sender is usually this node. If it is another node, the
            entry counts messages that this node received and then replaced with newer ones.
        held: The messages that are still in transit.
        transfers: The transfers that were recorded for the timeline figure, as (message, start, end,
            outcome).
        received: The messages that have arrived at the node, as (sender, messages, bytes).
    """

    node: int
    sent_bytes: int
    busy_ns: int
    fates: Sequence[tuple[Fate, int, int, int, int]]
    held: Sequence[MessageInfo]
    transfers: Sequence[tuple[MessageInfo, int, int, Outcome]]
    received: Sequence[tuple[int, int, int]] | None = None


TimekeeperMessage: TypeAlias = (
    AdvanceGrant | TransferUpdate | Stop | NodeFailed | NodesFinished | TargetReached
)


class Leave(NamedTuple):
    """A node's notice to the timekeeper that the node has finished its rounds at the time ``at_ns``.

    If ``drop`` is true, the messages that are still in the node's send queue are dropped.
    """

    node: int
    at_ns: int
    drop: bool


class DeadlockNotice(NamedTuple):
    """A notice that all nodes are waiting and no message is in transit.

    It goes to the node that has waited longest, which then raises the error.

    Attributes:
        node: The ID of the node that receives the notice.
        text: A description of what each node waits for.
        senders: The nodes whose messages have arrived at this node during its wait.
    """

    node: int
    text: str
    senders: Sequence[int]


class BacklogChange(NamedTuple):
    """A report to the timekeeper that one more or one less model waits for the observer.

    Attributes:
        worker: The number of the reporting worker, which is a node or the observer.
        sender: The node that has sent the model.
        kind: The ``Kind`` of the model's message.
        change: 1 if the model has started to wait, and -1 if the observer has read it.
    """

    worker: int
    sender: int
    kind: int
    change: int


# Messages for checkpoints, which ``decentral.launch.worker.timekeeper_server`` coordinates:
#
# 0. For an automatic checkpoint, ``Record`` comes first. Each node replies with ``Recording`` once it has
# started a new round. Time keeps passing until all nodes have replied.
# 1. On ``Pause``, a worker stops at its next wait or between two local steps. It then neither reads nor
# pushes payloads, and reports in ``Paused`` how many batches it has pushed.
# 2. When all workers are paused, these counts show which batches are still in transit. On ``Save``, each
# worker reads the batches that are addressed to it, saves its state and replies with ``Saved``.
# 3. When all workers have saved their state, ``Resume`` lets them continue.


class WorkerReady(NamedTuple):
    """A worker process's notice that it has started the job and can receive the timekeeper's messages.

    Attributes:
        worker: The number of the worker.
        host: The host on which the worker runs. It is only set on the real network.
    """

    worker: int
    host: str = ""


class Paused(NamedTuple):
    """A worker process's confirmation that it has paused for a checkpoint.

    Attributes:
        worker: The number of the worker.
        pushed: How many batches of messages the worker has sent to each destination since the start of the
            job, as (destination, count) pairs.
    """

    worker: int
    pushed: Sequence[tuple[int, int]]


class Saved(NamedTuple):
    """A worker's confirmation that it has written its checkpoint file. The worker is still paused.

    Attributes:
        worker: The number of the worker.
        digest: The checksum of the worker's file.
        log_bytes: The size of the worker's log at the point from which the worker would resume.
        rounds: The number of rounds that a node had finished at that point.
        hidden_state: A part of a node's state that the file lacks, such as "the variable momentum", or None.
    """

    worker: int
    digest: str
    log_bytes: int
    rounds: int | None = None
    hidden_state: str | None = None


class NotSaved(NamedTuple):
    """A worker's report that it could not write its file for an automatic checkpoint, with the reason."""

    worker: int
    reason: str


class Record(NamedTuple):
    """A command to a node to record its rounds until ``Resume``, so that it can be saved."""


class Recording(NamedTuple):
    """A node's confirmation that it is ready to be paused and saved."""

    worker: int


class Pause(NamedTuple):
    """A command to a worker to pause, so that a checkpoint can be made."""


class Save(NamedTuple):
    """A command to a paused worker process to receive all messages in transit, and then save its state.

    Attributes:
        number: The number of the checkpoint.
        expected: How many batches of messages each sender has sent to this worker, as (sender, count) pairs.
    """

    number: int
    expected: Sequence[tuple[int, int]]


class Resume(NamedTuple):
    """A command to a paused worker to continue, whether the checkpoint was completed or abandoned."""


CheckpointCommand: TypeAlias = Record | Pause | Save | Resume
WorkerReport: TypeAlias = WorkerReady | Recording | Paused | Saved | NotSaved


FromNode: TypeAlias = (
    AdvanceRequest | Leave | ScoreReport | WorkerReport | ClockRequest | TrafficReport | BacklogChange
)
FromTimekeeper: TypeAlias = TimekeeperMessage | DeadlockNotice | CheckpointCommand | ClockReply | JobStart


FROM_NODE, FROM_TIMEKEEPER = Codec[FromNode](FromNode), Codec[FromTimekeeper](FromTimekeeper)
decode_from_timekeeper = FROM_TIMEKEEPER.decode


def decode_from_node(data: bytes, n: int) -> FromNode:
    """Decode a control message from a node of a job with ``n`` nodes.

    Raises:
        WireError: The data is malformed, or a message is addressed to a node that does not exist.
    """
    message = FROM_NODE.decode(data)
    if isinstance(message, AdvanceRequest):
        for put in message.puts:
            for item in put.items:
                if not 0 <= item.destination < n:
                    raise WireError(
                        "malformed",
                        f"a message is addressed to node {item.destination}, but there are only {n} nodes",
                    )
    return message
