"""A node's send queue and receive queue, which count every message exactly.

The queues do no I/O, and must be used from one thread.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import pairwise
from operator import attrgetter
from typing import ClassVar, TypeAlias

import numpy as np

from decentral.errors import RunFailed, WireError
from decentral.messages import DTYPE_CODES, Message, Outgoing, QueueRule, Role, get_slot, payload_limit
from decentral.node.communicator import Communicator
from decentral.node.postponed import is_placeholder
from decentral.state import Stateful

Key: TypeAlias = tuple[int, int]
"""The (sender, fragment) pair that identifies a message within a round."""
key_of: Callable[[Message], Key] = attrgetter("sender", "fragment")
_latest_order = attrgetter("sender", "fragment", "kind")


@dataclass
class Counters(Stateful):
    """A node's cumulative counts of enqueued and received messages.

    ``made`` counts the messages that the node has enqueued, and ``made_bytes`` their payload bytes. Whether
    these messages are then sent or dropped is counted elsewhere: per link in
    ``decentral.network.accounting``, and per node in ``Communicator.totals``.

    ``received`` counts the messages that have arrived. Each of them has been used by the algorithm
    (``aggregated``), overwritten by a newer message (``replaced``) or left unused at the end of the job
    (``discarded``), or it still waits in the receive queue (``InQueue.held``).
    """

    made: int = 0
    made_bytes: int = 0
    received: int = 0
    aggregated: int = 0
    replaced: int = 0
    discarded: int = 0


class OutQueue:
    """The send queue of a node, available as ``node.outqueue``. Asynchronous algorithms send through it.

    Messages leave the queue in order, as fast as the network allows.

    Args:
        communicator: Stores the queue and sends its messages as time passes.
        traffic: The message counters of the node.
        node: The number of the node.
        n: The number of nodes.
        d: The number of model parameters, which determines the maximum message size.
        copies_messages: Whether to send copies, because the algorithm may write to a message later.
        staggers_receivers: Whether ``stagger`` changes the order of messages.
        first_receiver: The ID with which ``stagger`` starts. The default is the next ID after the node's.
        labels_roles: Whether messages with ``Role.KEEP`` get a label, as ``keeps_rounds`` requires.
    """

    def __init__(
        self,
        communicator: Communicator,
        traffic: Counters,
        *,
        node: int,
        n: int,
        d: int = 0,
        copies_messages: bool = False,
        staggers_receivers: bool = False,
        first_receiver: int | None = None,
        labels_roles: bool = False,
    ) -> None:
        self._labels_roles = labels_roles
        self._staggers_receivers = staggers_receivers
        self._first_receiver = node + 1 if first_receiver is None else first_receiver
        self._communicator = communicator
        self._traffic = traffic
        self._node = node
        self._n = n
        self._max_bytes = payload_limit(4 * d)
        self._copies_messages = copies_messages

    def extend(self, items: Iterable[Outgoing]) -> None:
        """Add the (receiver, message) pairs ``items`` to the end of the send queue, and keep older messages.

        This is the same as ``put(items, queue="backlog")``.
        """
        self.put(items, queue="backlog")

    def replace(self, items: Iterable[Outgoing]) -> None:
        """Drop all messages that wait in the send queue, and enqueue the (receiver, message) pairs ``items``.

        This is the same as ``put(items, queue="flush")``.
        """
        self.put(items, queue="flush")

    def put(
        self,
        items: Iterable[Outgoing],
        *,
        queue: QueueRule = "newest",
        role: Role = Role.LATEST,
        at_ns: int | None = None,
    ) -> None:
        """Enqueue messages for sending, and return immediately.

        Args:
            items: (receiver, message) pairs, in the order in which they should be sent.
            queue: What happens to older messages whose transfer has not started. With ``newest``, a new
                message replaces an older one for the same receiver and fragment, and takes its position. With
                ``flush``, all older messages are dropped, as in DivShare. With ``backlog``, all older
                messages are sent first.
            role: How the receiver treats the messages. With ``Role.LATEST``, it keeps only the newest message
                per sender and fragment. With ``Role.KEEP``, it stores every message for ``take_round``, if
                the algorithm declares ``keeps_rounds``. ``Role.PING`` is like ``Role.LATEST``, but the
                receiver also sends an answer. Import ``Role`` from ``decentral.messages``.
            at_ns: The time in nanoseconds at which the messages are enqueued. The default is the current
                time. The time must not be later than the end of the node's next training or wait.
        """
        # Reading a guarded message would run the node's postponed training, although only its size is needed.
        outgoing = self._communicator.postponed.unguard(list(items))
        self.count(outgoing)
        if self._copies_messages:
            outgoing = self._copy_messages(outgoing)
        if self._labels_roles and role == Role.KEEP:
            outgoing = [(j, message._replace(label=(int(role), message.round))) for j, message in outgoing]
        elif self._labels_roles:
            outgoing = [(j, message._replace(label=())) for j, message in outgoing]
        self._communicator.put(outgoing, role=role, queue=queue, at_ns=at_ns)

    def _copy_messages(self, outgoing: list[Outgoing]) -> list[Outgoing]:
        """Return ``outgoing`` with copies of the values. An array for several receivers is copied once."""
        copies = {}
        copied = []
        for receiver, message in outgoing:
            key = id(message.values)
            if key not in copies:
                copies[key] = self._communicator.postponed.copy_values(message)
            age = int(message.age)  # A header cannot hold a NumPy integer.
            copied.append((receiver, message._replace(values=copies[key], age=age)))
        return copied

    def stagger(self, items: Iterable[Outgoing]) -> list[Outgoing]:
        """Return ``items`` in an order in which not all nodes send to the same receiver first.

        If the receivers of a fragment are listed in ascending order, they start with ``first_receiver``.
        Other orders are kept. The order changes only if download bandwidth is limited or real.
        """
        outgoing = list(items)
        if not self._staggers_receivers:
            return outgoing
        positions: defaultdict[int, list[int]] = defaultdict(list)
        for position, (_, message) in enumerate(outgoing):
            positions[message.fragment].append(position)
        for places in positions.values():
            pairs = [outgoing[place] for place in places]
            if all(earlier[0] <= later[0] for earlier, later in pairwise(pairs)):
                pairs.sort(key=lambda pair: pair[0] < self._first_receiver)
                for place, pair in zip(places, pairs, strict=True):
                    outgoing[place] = pair
        return outgoing

    def count(self, outgoing: Iterable[Outgoing]) -> None:
        """Check outgoing messages, and add them to the node's traffic counters.

        ``put`` does this for the messages in the send queue. Code that sends without ``put``, such as a
        request to another node or the answer to one, must call this method itself.

        Raises:
            RunFailed: a message's receiver is not one of the other nodes, its sender is not this node,
                or its payload cannot be sent.
        """
        for destination, message in outgoing:
            if not 0 <= destination < self._n or destination == self._node:
                raise RunFailed(
                    f"node {self._node} sends to node {destination}, but the receiver must be another node "
                    f"from 0 to {self._n - 1}; choose the receiver from node.peers"
                )
            if message.sender != self._node:
                raise RunFailed(
                    f"Node {self._node} forwards a message of node {message.sender}, so it is unclear which "
                    "of them is the sender. Send node.model_message(t, message.values), which comes from "
                    "this node. If the receiver needs the origin, send it in a control message."
                )
            values = message.values
            if type(values) is not np.ndarray:
                raise RunFailed(
                    f"Node {self._node} sends values of type {type(values).__name__}, which is not a plain "
                    f"NumPy array. Create the message with node.model_message."
                )
            if values.dtype not in DTYPE_CODES:
                raise RunFailed(
                    f"Node {self._node} sends values of dtype {values.dtype}. A message can carry booleans, "
                    f"and integers, floats and complex numbers of up to 64 bits per component. Convert the "
                    f"values, or send their bytes with np.frombuffer(data, np.uint8)."
                )
            if values.nbytes > self._max_bytes:
                raise RunFailed(
                    f"Node {self._node} sends a message of {values.nbytes} bytes, but the limit is "
                    f"{self._max_bytes} bytes. Split the values into several messages."
                )
            self._traffic.made += 1
            self._traffic.made_bytes += self._communicator.payload_bytes(message)


class InQueue(Stateful):
    """The messages that a node has received but not yet aggregated, available as ``node.inqueue``.

    Args:
        traffic: The message counters of the node.
        keep_rounds: If true, every message is stored under its round. Synchronous algorithms need this,
            because a neighbor can be one round ahead. If false, only the newest message per sender and
            fragment is kept, as asynchronous algorithms such as DivShare require.
        fetch: A function that adds all messages that have arrived so far. ``take_latest`` calls it first.
        on_take: A function that is called with the messages, possibly none, that the algorithm takes.
        copies_messages: Whether the algorithm takes writable copies. The stored values are shared with other
            receivers and with checkpoints.
        on_read: A function that is called whenever ``held`` is read.
        reads_roles: Whether messages with ``Role.KEEP`` are stored under their round in any case.
        fill: Returns the complete message for the placeholder of an early one.
    """

    NOT_SAVED: ClassVar[str] = (
        "_traffic _keep_rounds _fetch _on_take _on_read _passed_over _copies_messages _reads_roles _fill"
    )

    def __init__(
        self,
        traffic: Counters,
        *,
        keep_rounds: bool,
        fetch: Callable[[int | None], None] | None = None,
        on_take: Callable[[list[Message]], None] | None = None,
        copies_messages: bool = False,
        on_read: Callable[[], None] = lambda: None,
        reads_roles: bool = False,
        fill: Callable[[Message], Message] = lambda message: message,
    ) -> None:
        self._fill = fill
        self._reads_roles = reads_roles
        self._traffic = traffic
        self._copies_messages = copies_messages
        self._keep_rounds = keep_rounds
        self._fetch = fetch or (lambda then_steps: None)
        self._on_take = on_take or (lambda taken: None)
        self._on_read = on_read
        self._rounds: defaultdict[int, list[Message]] = defaultdict(list)
        self._latest: dict[Key, Message] = {}
        self._passed_over: dict[int, list[Key]] = {}
        """For each round, the messages that the last ``take_expected`` left in the queue."""

    @property
    def held(self) -> int:
        """The number of received messages that have been neither aggregated nor replaced."""
        self._on_read()
        return len(self._latest) + sum(map(len, self._rounds.values()))

    def has_news(self, received: int) -> bool:
        """Return whether ``take_latest`` has messages, or more than ``received`` messages have arrived."""
        self._on_read()
        return bool(self._latest) or self._traffic.received > received

    def put(self, message: Message) -> None:
        """Store an arrived message."""
        self._traffic.received += 1
        if self._keep_rounds or (self._reads_roles and message.label[:1] == (Role.KEEP,)):
            self._rounds[message.round].append(message)
            return
        key = message.sender, get_slot(message)
        old = self._latest.get(key)
        if old is not None:
            self._traffic.replaced += 1
            if old.round > message.round:
                return
        self._latest[key] = message

    def arrived(self, round_: int) -> int:
        """Return the number of stored messages of ``round_``, which ``take_round`` would return."""
        return len(self._rounds.get(round_, ()))

    def missing(self, round_: int, expected: Iterable[Key]) -> Counter[Key]:
        """Return which of the expected messages of round ``round_`` have not arrived yet.

        ``expected`` has one (sender, fragment) pair per message. The result maps each pair to the number of
        messages that are missing.
        """
        return Counter(expected) - Counter(map(key_of, self._rounds.get(round_, ())))

    def count_missing(self, round_: int, expected: list[Key]) -> int:
        """Return how many of the ``expected`` messages of round ``round_`` have not arrived yet.

        ``expected`` is a sorted list with one (sender, fragment) pair per message.
        """
        stored = self._rounds.get(round_)
        if not stored:
            return len(expected)
        if len(stored) == len(expected) and sorted(map(key_of, stored)) == expected:
            return 0
        return self.missing(round_, expected).total()

    def due(self, round_: int, expected: list[Key], lost: Collection[int]) -> list[Key]:
        """Return the messages of ``round_`` that the node can still expect after senders have failed.

        ``expected`` and the result are sorted lists of (sender, fragment) pairs. A message is left out if its
        sender is in ``lost`` and it has not arrived.
        """
        if not lost:
            return expected
        missing = self.missing(round_, expected)
        given_up = Counter({key: count for key, count in missing.items() if key[0] in lost})
        return sorted((Counter(expected) - given_up).elements())

    def take_round(self, round_: int, *, drop_older: bool = False) -> list[Message]:
        """Remove and return the messages of ``round_`` that have arrived, sorted by (sender, fragment).

        An asynchronous algorithm must declare ``keeps_rounds``, and gets the messages with ``Role.KEEP``.
        Messages of other rounds stay in the queue. ``drop_older`` discards those of earlier rounds.
        """
        if not self._keep_rounds:
            if not self._reads_roles:
                raise RunFailed(
                    "take_round() needs messages that are stored by round; add the line keeps_rounds: "
                    "ClassVar[bool] = True to the algorithm's class, and send with role=Role.KEEP"
                )
            self._fetch(0)
        if drop_older:
            for older in [each for each in self._rounds if each < round_]:
                self._traffic.discarded += len(self._remove_round(older))
        return self._hand_out(sorted(self._remove_round(round_), key=key_of))

    def _remove_round(self, round_: int) -> list[Message]:
        """Remove and return the messages of ``round_``. Only a payload that is fetched can be freed."""
        stored = self._rounds.pop(round_, ())
        return [self._fill(message) if is_placeholder(message) else message for message in stored]

    def _hand_out(self, taken: list[Message]) -> list[Message]:
        """Count the messages that the algorithm takes, and return them or their copies."""
        self._traffic.aggregated += len(taken)
        self._on_take(taken)
        return [message.copied(writable=True) for message in taken] if self._copies_messages else taken

    def take_expected(self, round_: int, expected: list[Key]) -> list[Message]:
        """Remove and return the ``expected`` messages of ``round_``, sorted by (sender, fragment).

        ``expected`` has one (sender, fragment) pair per message, and all these messages must have arrived. If
        there are more messages with the same pair, the oldest are returned. The rest stay in the queue for a
        later exchange.
        """
        self._passed_over.pop(round_, None)
        if self.arrived(round_) == len(expected):
            return self.take_round(round_)
        counts, taken, later = Counter(expected), list[Message](), list[Message]()
        for message in self._rounds[round_]:
            counts[key_of(message)] -= 1
            (taken if counts[key_of(message)] >= 0 else later).append(message)
        self._rounds[round_] = taken
        taken = self.take_round(round_)
        self._rounds[round_], self._passed_over[round_] = later, sorted(map(key_of, later))
        return taken

    def check_leftovers(self, finished_round: int) -> None:
        """Raise ``WireError`` if the algorithm ends a round without receiving messages that it passed over.

        The senders and the receiver then disagree on who sends to whom. Messages with a later round number
        than ``finished_round`` are not an error, because the algorithm can still receive them.
        """
        while self._passed_over:
            round_, keys = self._passed_over.popitem()
            if round_ <= finished_round:
                raise WireError(
                    "unexpected",
                    f"the node got messages of round {round_} that it did not expect: {keys}, shown as "
                    "(sender, fragment); check that the expected messages match what the other nodes send",
                )

    def take_latest(self, *, then_steps: int | None = None) -> list[Message]:
        """Remove and return the newest message for each sender and fragment, without waiting.

        The messages are sorted by (sender, fragment). A control message follows the fragment with its number.

        Args:
            then_steps: Custom algorithms do not need this argument. A built-in algorithm uses it to say how
                many local steps it trains before it sends again, if that differs from the current round.

        Raises:
            RunFailed: The algorithm has ``synchronous = True``.
        """
        if self._keep_rounds:
            raise RunFailed(
                "take_latest() needs an asynchronous algorithm, but this algorithm has synchronous = True; "
                "use node.exchange, or set synchronous = False"
            )
        self._fetch(then_steps)
        taken = sorted(self._latest.values(), key=_latest_order)
        self._latest = {}
        return self._hand_out(taken)

    def discard(self) -> None:
        """Drop all stored messages and count them as discarded, at the end of a job."""
        self._traffic.discarded += self.held
        self._rounds.clear()
        self._latest = {}
