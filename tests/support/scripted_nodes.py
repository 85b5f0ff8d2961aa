"""Scripted nodes for testing emulated time, on networks where one byte takes one nanosecond by default."""

from __future__ import annotations

import random
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np

from decentral import INFINITE_NS
from decentral.clock.inline_scheduler import Checkpointer, InlineClient, Scheduler
from decentral.clock.timekeeper import Timekeeper
from decentral.messages import ANY_TAG, Message, MessageInfo, Outgoing, Role
from decentral.network.links import Links
from decentral.network.model import LinkSettings, NetworkModel
from decentral.node.communicator import Communicator, Incoming
from decentral.node.timekeeper_protocol import AdvanceRequest, Enqueue
from decentral.seeding import Seeds

BYTE_PER_NS = 8e9
"""The bandwidth in bit/s at which one byte takes one nanosecond."""
MAP = bytes(8)


def network(
    n: int,
    *,
    up: float | Sequence[float] = 1.0,
    down: float | Sequence[float] | None = None,
    pair: Any = None,
    latency_ns: Any = 0,
    hosts: Sequence[str] | None = None,
    seed: int = 1,
    **settings: Any,
) -> NetworkModel:
    """Return a network of ``n`` nodes with the bandwidths ``up``, ``down`` and ``pair`` in bytes per ns.

    Args:
        hosts: the host of each node. All nodes of a host get the ``up`` and ``down`` of its first node.
    """
    if hosts is not None:
        first = [hosts.index(host) for host in hosts]
        up, down = (
            None if rates is None else np.broadcast_to(np.array(rates), n)[first] for rates in (up, down)
        )
    return NetworkModel(
        n=n,
        uplink_bps=np.multiply(up, BYTE_PER_NS),
        downlink_bps=np.multiply(up if down is None else down, BYTE_PER_NS),
        pair_bps=None if pair is None else np.multiply(pair, BYTE_PER_NS),
        latency_ns=latency_ns,
        hosts=None if hosts is None else tuple(hosts),
        settings=LinkSettings(**settings),
        seeds=Seeds(seed),
    )


def make_timekeeper(
    model: NetworkModel, *, eager: bool = False, limit_ns: int = INFINITE_NS, patience_ns: int = 0
) -> tuple[Timekeeper, Links]:
    """Return a new timekeeper for the network ``model``, together with its links."""
    links = Links(model)
    return Timekeeper(links, eager=[eager] * model.n, limit_ns=limit_ns, patience_ns=patience_ns), links


def make_message_info(
    to: int, nbytes: int, sequence: int, role: Role = Role.LATEST, *, tag: int = 0, k: int = 0
) -> MessageInfo:
    """Return the metadata of one message. A request's tag is derived from its sequence number."""
    return MessageInfo(to, nbytes, sequence, -2 - sequence if role is Role.REQUEST else tag, k, role)


def request_until(
    node: int,
    at_ns: int,
    wake_ns: int,
    *puts: Enqueue,
    lookahead_ns: int = 0,
    tag: int = ANY_TAG,
    count: int = 0,
) -> AdvanceRequest:
    """Return a request to wake ``node`` at ``wake_ns``, or once ``count`` messages have arrived."""
    return AdvanceRequest(node, at_ns, puts, tag, count, wake_ns, lookahead_ns)


def request_without_timeout(
    node: int, at_ns: int, *puts: Enqueue, tag: int = ANY_TAG, count: int = 1, lookahead_ns: int = 0
) -> AdvanceRequest:
    """Return a request in which ``node`` waits for ``count`` messages without a timeout."""
    return AdvanceRequest(node, at_ns, puts, tag, count, INFINITE_NS, lookahead_ns)


def message(sender: int, round_: int = 0, k: int = 0, size: int = 1, value: float = 0.0) -> Message:
    """Return a message with ``size`` float32 values."""
    return Message(sender, round_, k, np.full(size, value, dtype=np.float32), MAP)


class RandomOrderScheduler(Scheduler):
    """An inline scheduler that runs nodes and delivers their input in random order.

    The timekeeper's control messages to one node stay in order, as on a socket. Payloads may arrive in any
    order.
    """

    seed = 0

    def __init__(
        self,
        timekeeper: Timekeeper,
        observe: Callable[[Message], None],
        saving: Checkpointer | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(timekeeper, observe, saving, **settings)
        self.random = random.Random(self.seed)
        self._ready: deque[int] = _RandomDeque(self.random)

    def receive(self, node: int, block: bool, describe: Callable[[], str]) -> Incoming | None:
        """Return the node's next input, with random delays and reordering."""
        if not block and self.random.random() < 0.3:
            return None
        while block and self.random.random() < 0.3 and len(self._ready):
            # Let other nodes run first, even if this node already has input.
            self._ready.append(node)
            self._yield_to_scheduler()
        pending = self.payloads[node]
        if pending and self.random.random() < 0.5:
            index = self.random.randrange(len(pending))
            pending.rotate(-index)
            payloads = pending.popleft()
            pending.rotate(index)
            return payloads
        return super().receive(node, block, describe)


class _RandomDeque(deque[int]):
    """A deque whose ``popleft`` returns a random element."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self._rng = rng

    def popleft(self) -> int:
        self.rotate(self._rng.randrange(len(self)))
        return super().popleft()


class InlineEmulation:
    """An in-process emulation that runs one test function per node, each with its own ``Communicator``.

    Args:
        model: the network.
        shuffle_seed: the seed for a random scheduling order, or None for the default order.
    """

    def __init__(
        self,
        model: NetworkModel,
        *,
        eager: bool = False,
        limit_ns: int = INFINITE_NS,
        shuffle_seed: int | None = None,
    ) -> None:
        self.timekeeper, self.links = make_timekeeper(model, eager=eager, limit_ns=limit_ns)
        self.observed: list[Message] = []
        scheduler: Scheduler
        if shuffle_seed is None:
            scheduler = Scheduler(self.timekeeper, self.observed.append)
        else:
            scheduler = RandomOrderScheduler(self.timekeeper, self.observed.append)
            scheduler.random.seed(shuffle_seed)
        self.scheduler = scheduler
        self.clients = [InlineClient(scheduler, node, 1 << 20) for node in range(model.n)]
        self.communicators = [
            Communicator(node=node, client=client, eager=eager, limit_ns=limit_ns)
            for node, client in enumerate(self.clients)
        ]

    def run(self, *bodies: Callable[[Communicator], None], drop: bool = True) -> None:
        """Run one function per node. Afterwards each node leaves, and serves requests until the job ends."""

        def run_and_leave(body: Callable[[Communicator], None], communicator: Communicator) -> None:
            body(communicator)
            communicator.leave(drop=drop)
            communicator.serve_until_end()

        for node, body in enumerate(bodies):
            self.scheduler.add(
                node, lambda body=body, node=node: run_and_leave(body, self.communicators[node])
            )  # type: ignore[misc]
        self.scheduler.run()


def train(poll: Callable[[], None] | None) -> None:
    """Simulate five training steps by calling ``poll`` five times."""
    for _ in range(5):
        if poll is not None:
            poll()


def make_outgoing(
    destination: int, nbytes: int, *, sender: int, round_: int = 0, k: int = 0, value: float = 0.0
) -> Outgoing:
    """Return an outgoing message of ``nbytes`` bytes for ``destination``."""
    return destination, message(sender, round_, k, nbytes // 4, value)


def assert_accounted(links: Links, enqueued: Iterable[tuple[int, MessageInfo]]) -> None:
    """Assert that the link log counts exactly the ``enqueued`` messages and their bytes on each link."""
    messages: Counter[tuple[int, int]] = Counter()
    nbytes: Counter[tuple[int, int]] = Counter()
    for sender, info in enqueued:
        messages[sender, info.destination] += 1
        nbytes[sender, info.destination] += info.nbytes
    count_message_outcomes(links)
    for row in links.ledger.log_events(links.messages_in_flight()):
        logged = zip(row["to"], row["made"], row["made_bytes"], strict=True)
        for j, count, count_bytes in logged:
            assert (count, count_bytes) == (messages.pop((row["node"], j)), nbytes[row["node"], j])
    assert not messages


def count_message_outcomes(links: Links) -> Counter[str]:
    """Return the number of messages per outcome, summed over all links."""
    total: Counter[str] = Counter()
    for row in links.ledger.log_events(links.messages_in_flight()):
        for name, values in row.items():
            if isinstance(values, list) and name != "to" and not name.endswith("_bytes"):
                assert min(values, default=0) >= 0
                total[name] += sum(values)
    return total
