"""Tests of how a node handles lost peers: late or missing payloads, and rounds without those peers."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Container, Sequence
from functools import partial
from typing import Any
from unittest.mock import MagicMock

import numpy as np
import pytest

from decentral import INFINITE_NS
from decentral.clock.inline_scheduler import InlineClient, Scheduler
from decentral.messages import ANY_TAG, Message, Outgoing, Role, Served, Totals
from decentral.node.communicator import Communicator, FailedPeers, Incoming
from decentral.node.queues import Counters
from decentral.node.round_schedule import Schedule, TimeIsUp
from decentral.node.timekeeper_protocol import AdvanceGrant, AdvanceRequest, NodeFailed
from decentral.seeding import Seeds
from tests.support.scripted_nodes import make_timekeeper, message, network
from tests.support.single_nodes import build_node

ZERO_TOTALS = Totals(0, 0, 0, 0)


class ScriptedClient:
    """A fake timekeeper client that returns scripted messages. Its clock advances only during waits."""

    meta_bytes = 0

    def __init__(self, script: list[Incoming | float]) -> None:
        self.refused: Counter[str] = Counter()
        self.script = script
        self.now_s = 0.0
        self.pushed: list[Outgoing] = []
        self.advance_requests: list[AdvanceRequest] = []

    def request_advance(self, advance_request: AdvanceRequest) -> None:
        self.advance_requests.append(advance_request)

    def leave(self, node: int, at_ns: int, drop: bool) -> None:
        raise AssertionError

    def push(self, outgoing: Sequence[Outgoing]) -> None:
        self.pushed += outgoing

    def stage(self, outgoing: Sequence[Outgoing], queued: Container[int]) -> None:
        pass

    def take_staged(self, sender: int, sequence: int) -> Message | None:
        return None

    def observe(self, message: Message) -> None:
        raise AssertionError

    def disconnect(self, peer: int) -> float:
        return 2.0

    def receive(
        self,
        block: bool,
        describe: Callable[[], str],
        *,
        patient: bool = False,
        within_s: float | None = None,
        payloads: bool = True,
    ) -> Incoming | None:
        """Return the next scripted message. A float in the script is a silence of that many seconds."""
        if not self.script:
            assert not block, f"waits forever for {describe()}"
            return None
        if isinstance(silence := self.script[0], float):
            if not block:
                return None
            waited = silence if within_s is None else min(within_s, silence)
            self.now_s += waited
            self.script[:1] = [silence - waited] if silence > waited else []
            return None
        return self.script.pop(0)  # type: ignore[return-value]


def make_communicator(*script: Incoming | float, eager: bool = False) -> tuple[Communicator, ScriptedClient]:
    client = ScriptedClient(list(script))
    communicator = Communicator(node=0, client=client, eager=eager)
    communicator.losses = FailedPeers(clock=lambda: client.now_s)
    return communicator, client


def grant(
    at_ns: int, arrived: list[tuple[int, int]], *, complete: bool = True, **fields: Any
) -> AdvanceGrant:
    return AdvanceGrant(
        0, at_ns, complete, arrived, fields.get("served", []), fields.get("started", []), ZERO_TOTALS
    )


def payload_batch(sender: int, sequence: int) -> list[Message]:
    return [message(sender, value=sequence)._replace(sequence=sequence)]


def test_payload_of_a_lost_node_is_missed_after_the_grace_period() -> None:
    """The second payload of lost node 1 never comes. Node 2 is alive, so its payload may come late."""
    communicator, client = make_communicator(
        grant(10, [(1, 0), (1, 1), (2, 0)]),
        payload_batch(1, 0),
        NodeFailed(0, 1, 99),
        60.0,
        payload_batch(2, 0),
    )
    received = communicator.collect(0)
    assert [(each.sender, each.sequence) for each in received] == [(1, 0), (2, 0)]
    assert communicator.missed == 1
    assert client.now_s >= 2.0
    assert dict(communicator.losses) == {1: 99}


def test_request_of_a_lost_node_does_not_block_later_requests() -> None:
    """Node 1 sends a request and is lost. Node 2's later request is served although nothing else comes."""
    request = [message(2, value=5.0)._replace(sequence=7)]
    served = [Served(1, 3, -1, False), Served(2, 7, -2, False)]
    communicator, client = make_communicator(
        NodeFailed(0, 1, 99), request, grant(10, [], served=served, started=[-1, -2]), 60.0
    )
    communicator.serve(lambda requester, message: message._replace(sender=0))  # type: ignore[union-attr]
    communicator.collect(0)
    assert [(to, each.sequence) for to, each in client.pushed] == [(2, -2)]
    assert communicator.missed == 1


def test_nothing_is_pushed_to_a_lost_node() -> None:
    for eager in (False, True):
        communicator, client = make_communicator(
            NodeFailed(0, 1, 99), grant(10, []), grant(20, [], started=[0, 1]), eager=eager
        )
        communicator.collect(0)
        communicator.put([(1, message(0)), (2, message(0))], role=Role.KEEP)
        communicator.collect(0)
        assert [to for to, _ in client.pushed] == [2]


def test_interrupted_wait_sets_no_lower_time_bound() -> None:
    """After an interrupted wait, the node may send at once. After a timeout, it must train first."""
    communicator, _ = make_communicator(grant(10, [], complete=False), grant(40, [], complete=False))
    communicator.wait(tag=ANY_TAG, count=1, until_ns=INFINITE_NS, lookahead_ns=500, describe=str)
    assert communicator.interrupted
    communicator.put([], role=Role.LATEST)
    communicator.wait(tag=ANY_TAG, count=1, until_ns=40, lookahead_ns=500, describe=str)
    assert not communicator.interrupted
    with pytest.raises(Exception, match="must train first"):
        communicator.put([], role=Role.LATEST)


def test_arrived_payload_is_used_even_after_the_grace_period() -> None:
    """Node 1's first payload is unread behind another node's payload.

    Its second payload never comes and counts as missed without a further wait.
    """
    communicator, client = make_communicator(
        NodeFailed(0, 1, 99),
        payload_batch(3, 0),
        5.0,
        grant(10, [(3, 0), (1, 0), (1, 1)]),
        payload_batch(2, 0),
        payload_batch(1, 0),
    )
    assert [each.sender for each in communicator.collect(0)] == [3, 1]
    assert communicator.missed == 1
    assert client.now_s == 5.0


def test_grace_period_that_expires_between_two_checks_ends_the_wait() -> None:
    losses = FailedPeers(clock=iter([0.0, 1.9, 2.1, 2.2]).__next__)
    losses.add(1, 99, 2.0)
    assert not losses.is_silent(1)
    assert losses.next_timeout_s() == 0.0
    assert losses.next_timeout_s() is None


class Killed(Exception):
    """Simulates the sudden death of a node's process."""


class PriorityReadyQueue(deque[int]):
    """A ready queue that pops nodes in the priority of ``order``. The last node acts as the slowest."""

    order: Sequence[int] = ()

    def popleft(self) -> int:
        chosen = min(self, key=self.order.index)
        self.remove(chosen)
        return chosen


class KillingScheduler(Scheduler):
    """A scheduler that kills a node when it is about to block and ``should_kill`` returns True for it."""

    should_kill: Callable[[int], bool]

    def receive(self, node: int, block: bool, describe: Callable[[], str]) -> Incoming | None:
        if block and not (self.control_messages[node] or self.payloads[node]) and self.should_kill(node):
            raise Killed
        return super().receive(node, block, describe)


class SynchronousJob:
    """A job whose nodes exchange a one-parameter model on a complete graph in synchronous rounds.

    Args:
        windows_ns: the compute time of each round, for each node.
        order: the priority of the nodes when several are ready to run.
        limit_ns: the time limit of the job.
        patience_ns: the emulated time after which the timekeeper declares a lost node failed.

    Attributes:
        senders: for each node and round, the nodes from which a message was received.
    """

    def __init__(
        self,
        windows_ns: Sequence[Sequence[int]],
        *,
        order: Sequence[int],
        patience_ns: int,
        limit_ns: int = INFINITE_NS,
    ) -> None:
        n = len(windows_ns)
        self.timekeeper, _ = make_timekeeper(
            network(n), eager=True, limit_ns=limit_ns, patience_ns=patience_ns
        )
        self.senders: list[list[list[int]]] = [[] for _ in range(n)]
        self.lost: dict[int, Exception] = {}
        self._windows_ns = windows_ns
        self._schedule = Schedule(max_rounds=len(windows_ns[0]), test_after=1, limit_ns=limit_ns)
        self.scheduler = KillingScheduler(self.timekeeper, lambda message: None, lost=self._lose)
        self.scheduler._ready = ready = PriorityReadyQueue()
        ready.order = order

    def play(self, should_kill: Callable[[int], bool]) -> None:
        """Run until every node has finished or has been killed."""
        self.scheduler.should_kill = should_kill
        for node in range(len(self.senders)):
            self.scheduler.add(node, partial(self._run_node, node))
        self.scheduler.run()

    def _lose(self, node: int, error: Exception, at_ns: int) -> None:
        self.lost[node] = error

    def _run_node(self, node: int) -> None:
        client = InlineClient(self.scheduler, node, 1 << 20)
        windows_ns, limit_ns = self._windows_ns[node], self._schedule.limit_ns
        communicator = Communicator(node=node, client=client, eager=True, limit_ns=limit_ns)
        x = np.zeros(1, np.float32)
        participant = build_node(
            id=node,
            n=len(self.senders),
            learner=MagicMock(x=x, train=lambda *_: 0.0),
            sizes=[1],
            seeds=Seeds(1),
            communicator=communicator,
            durations=windows_ns.__getitem__,
            local_steps=1,
            schedule=self._schedule,
            synchronous=True,
            traffic=Counters(),
            node_log=MagicMock(),
        )
        others = participant.peers.tolist()
        try:
            for t in participant.rounds():
                participant.train(steps=1)
                model = participant.model_message(t, x)
                received = participant.exchange(
                    t, [(to, model) for to in others], [(each, 0) for each in others]
                )
                self.senders[node].append([each.sender for each in received])
        except TimeIsUp:
            participant.life_cycle.end(early=True)
        else:
            participant.life_cycle.end()


def test_delivered_message_of_a_lost_node_is_used_in_its_round() -> None:
    """Node 1 delivers its second model and is killed while it waits.

    Node 0 learns of the loss while it reads late payloads of the first round. It then trains until long after
    node 1 was declared failed.
    """
    run = SynchronousJob([[500, 2500, 1000], [1000] * 3, [1000] * 3], order=[2, 1, 0], patience_ns=500)

    def should_kill(node: int) -> bool:
        return node == 1 and len(run.senders[1]) == 1 and run.timekeeper._now_ns >= 2012

    run.play(should_kill)
    assert {node: type(error) for node, error in run.lost.items()} == {1: Killed}
    assert run.senders == [[[1, 2], [1, 2], [2]], [[0, 2]], [[0, 1], [0, 1], [0]]]


@pytest.mark.parametrize(("patience_ns", "counts"), [(9000, False), (900, True)])
def test_round_completes_only_if_the_loss_is_detected_before_the_time_limit(
    patience_ns: int, counts: bool
) -> None:
    """Before the failure timeout, no node in a real network could know that the peer is lost."""
    run = SynchronousJob(
        [[100] * 3, [100] * 3, [3000] * 3], order=[2, 0, 1], patience_ns=patience_ns, limit_ns=4000
    )
    run.play(lambda node: node == 2)
    assert {node: type(error) for node, error in run.lost.items()} == {2: Killed}
    assert run.senders == ([[[1]] * 3, [[0]] * 3, []] if counts else [[], [], []])
