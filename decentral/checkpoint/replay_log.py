"""The replay log, which lets a checkpoint capture a node in the middle of a round.

The call stack of an algorithm cannot be saved. A checkpoint therefore stores the node's state at the start of
its current round, and everything that the node has sent and received since. A resumed node executes that
round again, with the recorded input, until it has caught up with the checkpoint.

Recording costs a copy of the node's state per round. For automatic checkpoints, a node therefore records its
rounds only from the request for a checkpoint until that checkpoint is complete.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from select import select
from typing import Any, Protocol

from decentral.errors import CheckpointError, Interrupted, RunFailed
from decentral.messages import CONTROL_SLOTS, Message, MessageInfo, Outgoing
from decentral.node.communicator import Incoming, TimekeeperClient
from decentral.node.timekeeper_protocol import (
    AdvanceRequest,
    ScoreReport,
)
from decentral.state import snapshot


class Checkpointable(Protocol):
    """An object whose state a checkpoint can save and restore."""

    def state(self) -> dict[str, Any]:
        """Return a copy of the object's state."""

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore the object from a result of ``state``."""


class Guard(Protocol):
    """Decides whether a checkpoint can capture a node."""

    def start(self) -> None:
        """Note that the node's algorithm is asking for its first round."""

    def find_hidden_state(self) -> str | None:
        """Name a part of the algorithm's state that a checkpoint would lose, or return None."""

    def find_obstacle(self) -> str | None:
        """Return why no automatic checkpoint should save the node now, or None."""


def _normalize(control_message: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return a copy of a node's control message without the values that may differ after a resume.

    These are the payload sizes, the slots of control messages and the declarations of answers, in which
    earlier releases differ, and the job's time limit, which the user may have raised.
    """
    if not isinstance(control_message, AdvanceRequest):
        return control_message
    if control_message.waits_for_round or control_message.listens:
        control_message = control_message._replace(wake_ns=0, until_ns=0)
    enqueues = [put for put in control_message.puts if put.answer is None]
    puts = [put._replace(items=[*map(_normalize_item, put.items)]) for put in enqueues]
    return control_message._replace(puts=puts)


def _normalize_item(item: MessageInfo) -> MessageInfo:
    return item._replace(nbytes=0, fragment=item.fragment % CONTROL_SLOTS)


class ReplayLog:
    """Records a node's current round, so that the node can repeat that round after a checkpoint is loaded.

    The log wraps the node's connection to the other processes of the job. At the start of each round, the log
    saves the node's state. It then records what the node sends and receives.

    A resumed node restarts from the saved state, and gets the recorded input in the same order. Messages that
    the node had already sent are not sent again. If the node's control messages differ from the recorded
    ones, its algorithm is not deterministic, and the log raises ``RunFailed``.

    Args:
        node: The ID of the node.
        client: The connection to the other nodes and to the timekeeper, which keeps the job's clock.

    Attributes:
        guard: Checks the node before it is saved, or None for no checks.
        is_automatic: Whether to record only the rounds that ``record`` asks for. A node that cannot be saved
            then continues to run.
        hidden_state: What scheduled checkpoints lose of the algorithm's state, or None.
        obstacle: Why the node's current round cannot be saved, or None.
    """

    def __init__(self, node: int, client: TimekeeperClient) -> None:
        self.guard: Guard | None = None
        self.is_automatic = False
        self.hidden_state: str | None = None
        self._node = node
        self._client = client
        self._is_recording = True
        self._is_requested = False
        self._on_ready: Callable[[], None] | None = None
        self.obstacle: str | None = None
        self._communicated_early = False
        self._objects: dict[str, Checkpointable] = {}
        self._saved: Mapping[str, Any] | None = None
        self._state: dict[str, Any] | None = None
        """The state of the node at the start of its current round."""
        self._rounds_finished = False
        self._sent: list[tuple[Any, ...]] = []  # The control messages that the node has sent in this round.
        self._sent_count = 0
        self._inputs: list[tuple[int, Incoming]] = []
        """The inputs of this round, each with the number of control messages that were sent before it."""
        self._read_count = 0
        self._pushed: set[int] = set()  # The sequence numbers of the payloads pushed in this round.

    @property
    def meta_bytes(self) -> int:
        """The total size in bytes of the message headers that the node has sent so far."""
        return self._client.meta_bytes

    @property
    def refused(self) -> Counter[str]:
        """The number of invalid messages that the node has received and rejected so far, by reason."""
        return self._client.refused

    # Methods that the node calls

    def register(self, **objects: Checkpointable) -> None:
        """Register the objects that make up the node's state, for checkpoints.

        For example, ``register(model=model)`` makes checkpoints store ``model.state()`` under the name
        "model". The states are read at the start of each round. Once the node has finished its rounds, they
        are read whenever a checkpoint is made.
        """
        self._objects = objects

    def enter_loop(self) -> None:
        """Note that the algorithm is asking for its first round. Call this before ``resume``."""
        if self.guard is not None:
            self.guard.start()

    @property
    def resuming(self) -> bool:
        """Whether a state has been loaded from a checkpoint, and ``resume`` has yet to apply it."""
        return self._saved is not None

    def get_loaded_state(self, name: str) -> Any:
        """Return the state that ``resume`` will give the registered object ``name``."""
        assert self._saved is not None
        return self._saved["state"][name]

    def resume(self) -> bool:
        """Restore the node from the loaded checkpoint, and start replaying its round.

        Returns:
            Whether the node had already finished its rounds, and was only answering requests.
        """
        assert self._saved is not None
        saved, self._saved = self._saved, None
        self._state = dict(saved["state"])
        self._rounds_finished = saved["lingers"]
        self._sent = saved["words"]
        self._inputs = saved["heard"]
        self._pushed = saved["pushed"]
        for name, state in snapshot(self._state).items():
            self._objects[name].restore(state)
        return self._rounds_finished

    def needs_state(self, *, is_long: bool) -> bool:
        """Return whether ``start_round`` would save the node's state now."""
        return not self.is_automatic or self._is_requested or is_long

    def start_round(self, *, is_long: bool = False) -> None:
        """Save the node's state at the start of a round, and clear the record of the previous round.

        Only between rounds can the state be saved completely. During a round, part of it is in the
        algorithm's local variables.

        Args:
            is_long: Whether the round may be too long for a checkpoint to wait for its end.

        Raises:
            RunFailed: The node communicated before its first round. Or the node was resumed, and ended its
                round before it had repeated everything that the checkpoint recorded.
        """
        is_needed = self.needs_state(is_long=is_long)
        if not is_needed and not self._is_recording:
            return
        if self._state is None and any(isinstance(sent, AdvanceRequest) for sent in self._sent):
            self._communicated_early = True
            if not self.is_automatic:
                raise RunFailed(
                    f"node {self._node} communicated before it called node.rounds(), which checkpoints do "
                    "not support; move the communication into the first round, or remove the checkpoint table"
                )
        if self._replaying:
            raise self._divergence_error("finished a round that it had not finished before the checkpoint")
        self.obstacle = self._find_obstacle() if is_needed else None
        self._state = None  # Free the old copy first.
        if is_needed and self.obstacle is None:
            self._state = self._copy_state()
        self._is_recording = self._state is not None
        self._sent, self._sent_count = [], 0
        self._inputs, self._read_count = [], 0
        self._pushed = set()
        self._report_ready()

    def _copy_state(self) -> dict[str, Any] | None:
        """Return a copy of the node's state, or set ``obstacle`` and return None."""
        try:
            return {name: owner.state() for name, owner in self._objects.items()}
        except Exception as error:  # The user's learner or optimizer may raise anything.
            if not self.is_automatic or isinstance(error, Interrupted):
                raise
            self.obstacle = f"the state of a node cannot be read ({error})"
            return None

    def finish_rounds(self) -> None:
        """Stop recording the node's messages, because the node has finished its last round.

        From now on, the node only answers other nodes' requests. A checkpoint can therefore save the node's
        current state directly, and no round has to be replayed on resuming.
        """
        self._rounds_finished = True
        self._state = None
        self._sent, self._sent_count = [], 0
        self._inputs, self._read_count = (
            [(0, incoming) for _, incoming in self._inputs[self._read_count :]],
            0,
        )
        self._report_ready()

    # Saving and loading. A checkpoint is only made while no payload is in transit.

    def record(self, on_ready: Callable[[], None]) -> None:
        """Record all further rounds until ``release``, and call ``on_ready`` once the node can be saved."""
        self._is_requested = True
        self._on_ready = on_ready
        if self._state is not None or self._saved is not None or self._rounds_finished:
            self._report_ready()

    def release(self) -> None:
        """Withdraw the request of ``record``, because the checkpoint is over."""
        self._is_requested = False
        self._on_ready = None

    def _report_ready(self) -> None:
        if (on_ready := self._on_ready) is not None:
            self._on_ready = None
            on_ready()

    def _find_obstacle(self) -> str | None:
        if self._communicated_early:
            return "the algorithm trains or communicates before its loop over node.rounds()"
        if self.guard is None:
            return None
        if self.is_automatic:
            return self.guard.find_obstacle()
        self.hidden_state = self.hidden_state or self.guard.find_hidden_state()
        return None

    def state(self) -> dict[str, Any]:
        """Return the node's state at the start of its round, and its input and output since then.

        Raises:
            CheckpointError: The node cannot be saved. The message gives the reason.
        """
        if self._saved is not None:  # The replay has not started yet.
            return dict(self._saved)
        node_state = self._state
        if self._rounds_finished:
            self.obstacle = self._find_obstacle()
            if self.obstacle is None:
                node_state = self._copy_state()
        if self.obstacle is not None:
            raise CheckpointError(self.obstacle)
        return {
            "state": node_state,
            "lingers": self._rounds_finished,
            "words": self._sent,
            "heard": self._inputs[self._read_count :] if self._rounds_finished else self._inputs,
            "pushed": self._pushed,
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Keep the checkpoint data that ``state()`` returned, until ``resume`` applies it to the node."""
        self._saved = state

    # The TimekeeperClient interface

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        """Ask the timekeeper, which keeps the job's clock, to advance this node's time.

        A node that resumes from a checkpoint repeats its current round. Requests that the node had already
        sent before the checkpoint are not sent again.
        """
        if not self._is_recording or self._record_if_new(advance_request):
            self._client.request_advance(advance_request)

    def leave(self, node: int, at_ns: int, drop: bool) -> None:
        """Notify the timekeeper, which keeps the job's clock, that the node has finished its rounds.

        A resumed node does not repeat this notice if it had already sent the notice before the checkpoint.
        """
        if not self._is_recording or self._record_if_new((node, at_ns, drop)):
            self._client.leave(node, at_ns, drop)

    def report_scores(self, report: ScoreReport) -> None:
        """Send the node's evaluations to the timekeeper, which compares them with the target.

        A resumed node does not repeat the reports that it had already sent before the checkpoint.
        """
        if not self._is_recording or self._record_if_new((report.at_ns, report.before_ns)):
            self._client.report_scores(report)

    def observe(self, message: Message) -> None:
        """Send a copy of the node's model to the observer, which evaluates the average of all nodes' models.

        A resumed node does not send the copies again that it had already sent before the checkpoint.
        """
        if not self._is_recording or self._record_if_new((message.round, message.time_ns)):
            self._client.observe(message)

    def push(self, outgoing: Sequence[Outgoing]) -> None:
        """Send the payloads of the messages in ``outgoing`` to their receivers.

        A node that resumes from a checkpoint repeats its current round. Payloads that the node had already
        sent before the checkpoint are not sent again.
        """
        if not self._is_recording:
            self._client.push(outgoing)
            return
        new = [entry for entry in outgoing if entry[1].sequence not in self._pushed]
        self._pushed.update(message.sequence for _, message in new)
        if new:
            self._client.push(new)

    def stage(self, outgoing: Sequence[Outgoing], queued: Container[int]) -> None:
        """Let the receivers of newly enqueued messages read them early, unless the node is replaying."""
        if not self._is_recording or not self._replaying:
            self._client.stage(outgoing, queued)

    def take_staged(self, sender: int, sequence: int) -> Message | None:
        """Return a payload that ``sender`` has staged, or None. A replay gets it from ``receive`` instead."""
        if not self._is_recording:
            return self._client.take_staged(sender, sequence)
        if self._replaying:
            return None
        message = self._client.take_staged(sender, sequence)
        if message is not None:
            self._record_input([message])
        return message

    def disconnect(self, peer: int) -> float:
        """Disconnect from the failed ``peer``, and return for how many seconds its payloads may still arrive.

        The failure is not recorded, because no checkpoint is made after a failure.
        """
        return self._client.disconnect(peer)

    def receive(
        self,
        block: bool,
        describe: Callable[[], str],
        *,
        patient: bool = False,
        within_s: float | None = None,
        payloads: bool = True,
    ) -> Incoming | None:
        """Return the next message for this node. See ``TimekeeperClient.receive`` for the arguments.

        Normally, the message is read from the node's connection and is recorded for checkpoints. A node that
        resumes from a checkpoint first gets the recorded messages again. The original order is kept: the node
        gets each message only after it has repeated everything that it had sent before that message.

        Raises:
            RunFailed: A resumed node waits for a message at a point where it originally did not.
        """
        if not self._is_recording:
            return self._client.receive(
                block, describe, patient=patient, within_s=within_s, payloads=payloads
            )
        if self._read_count < len(self._inputs):
            sent_before, incoming = self._inputs[self._read_count]
            if sent_before <= self._sent_count:
                self._read_count += 1
                return incoming
        if self._replaying:
            if block:
                raise self._divergence_error(f"unexpectedly waits for {describe()}")
            return None
        fresh_input = self._client.receive(
            block, describe, patient=patient, within_s=within_s, payloads=payloads
        )
        if fresh_input is not None:
            self._record_input(fresh_input)
        return fresh_input

    def wait_readable(self, fd: int, *, payloads: bool = True) -> bool:
        """Block until the file descriptor ``fd`` is readable or a message for the node arrives.

        Return whether ``fd`` is readable. While a node repeats its round after resuming from a checkpoint,
        new messages do not end the wait.
        """
        if self._replaying:
            select([fd], [], [])
            return True
        return self._client.wait_readable(fd, payloads=payloads)

    def _record_input(self, incoming: Incoming) -> None:
        if not self._rounds_finished:
            self._inputs.append((self._sent_count, incoming))
            self._read_count += 1

    @property
    def _replaying(self) -> bool:
        """Whether a resumed node has yet to send or receive some of the messages in its checkpoint."""
        return self._sent_count < len(self._sent) or self._read_count < len(self._inputs)

    def _record_if_new(self, control_message: tuple[Any, ...]) -> bool:
        """Record a control message that the node wants to send, and return whether the message is new.

        A node that resumes from a checkpoint repeats its current round, including the messages that it sent
        before the checkpoint. These messages are not new, and the caller must not send them again.

        Raises:
            RunFailed: The message differs from the one that the node originally sent at this point.
        """
        index = self._sent_count
        self._sent_count += 1
        if index == len(self._sent):
            self._sent.append(control_message)
            return True
        if _normalize(self._sent[index]) != _normalize(control_message):
            raise self._divergence_error("communicated differently than before the checkpoint")
        return False

    def _divergence_error(self, difference: str) -> RunFailed:
        """Return the error for a resumed node that behaves differently than before the checkpoint."""
        return RunFailed(
            f"node {self._node} was resumed and {difference}, so its algorithm is not reproducible; "
            "store all state that lasts across rounds in node.keep(...), "
            "read kept sets with sorted() because a resume changes their order, "
            "and draw all random numbers from node.rng. If you have edited the algorithm, delete the "
            "job's folder checkpoints instead, so that the job starts again"
        )
