"""Byzantine attacks, in which a node sends manipulated values in place of its model.

An attacker runs the same algorithm as an honest node. A wrapper around its ``Communicator`` changes the
outgoing messages, so neither the algorithm nor the ``Node`` knows about the attack. An attacker also has no
more information than an honest node: it knows only the messages that it has received.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import count, groupby
from types import SimpleNamespace
from typing import Any, TypeAlias

import numpy as np

from decentral import AnyArray
from decentral.messages import Kind, Message, Outgoing
from decentral.mixing import Aggregator
from decentral.node.communicator import Communicator, Server
from decentral.seeding import Seeds

Attack: TypeAlias = Callable[[Message], AnyArray]
"""A function that returns the values to send in place of a message's parameters, given as a vector."""


def sign_flip(scale: float) -> Attack:
    """Return an attack that multiplies the parameters by ``-scale``."""
    return lambda message: np.float32(-scale) * message.values


def noise(scale: float, seeds: Seeds) -> Attack:
    """Return an attack that adds Gaussian noise with standard deviation ``scale`` to the parameters.

    The noise is seeded by sender, round and fragment. All receivers of a message therefore get the same
    noise, and the order of events does not affect it.
    """

    def attack(message: Message) -> AnyArray:
        rng = seeds.rng("adversaries/noise", message.sender, message.round, message.fragment)
        gaussian = rng.standard_normal(message.values.size, dtype=np.float32)
        noisy: AnyArray = message.values + np.float32(scale) * gaussian
        return noisy

    return attack


class TamperingCommunicator:
    """Wraps a ``Communicator`` and applies an attack to every message that it sends to another node.

    All other attributes are forwarded to the wrapped communicator.
    """

    def __init__(self, communicator: Communicator, attack: Attack) -> None:
        self._communicator = communicator
        self._attack = attack

    def __getattr__(self, name: str) -> Any:
        return getattr(self._communicator, name)

    def put(self, outgoing: Sequence[Outgoing], **options: Any) -> None:
        """Apply the attack to the outgoing messages, and enqueue the manipulated copies.

        A message with several receivers is manipulated only once, and the receivers share the copy.
        """
        attacked = {id(message): self._apply_attack(message) for _, message in outgoing}
        self._communicator.put(
            [(destination, attacked[id(message)]) for destination, message in outgoing], **options
        )

    def request(self, destination: int, message: Message) -> int:
        """Send a manipulated copy of the request ``message``.

        Return the integer tag that the caller passes to ``wait`` in order to wait for the answer.
        """
        return self._communicator.request(destination, self._apply_attack(message))

    def serve(self, server: Server) -> None:
        """Answer other nodes' requests with the function ``server``, and apply the attack to each answer."""
        self._communicator.serve(lambda requester, message: self._apply_attack(server(requester, message)))

    def _apply_attack(self, message: Message) -> Message:
        """Return a copy of ``message`` whose model parameters the attack has manipulated.

        The dtype and the shape stay the same. Values that are not parameters, such as indices, are unchanged.
        """
        values = message.values.flatten()
        parameters = values[: values.size - message.control_words]
        if parameters.size:
            _assign_saturated(parameters, self._attack(message._replace(values=parameters)))
        return message._replace(values=values.reshape(message.values.shape))


def _assign_saturated(target: AnyArray, values: AnyArray) -> None:
    """Copy ``values`` into ``target``, rounded and clipped to fit the dtype of ``target``."""
    if target.dtype.kind == "b":
        values = values > 0.5
    elif target.dtype.kind in "iu":
        limits = np.iinfo(target.dtype)
        # The largest 64-bit integers round up as floats. The cast truncates this bound to a valid integer.
        highest = np.nextafter(float(limits.max + 1), 0)
        values = np.clip(np.rint(np.nan_to_num(values).astype(np.float64)), limits.min, highest)
    with np.errstate(over="ignore"):  # floats overflow to infinity
        target[:] = values


class EavesdroppingCommunicator(TamperingCommunicator):
    """Manipulates a Byzantine node's outgoing messages, based on the models received from honest nodes.

    The attack computes the values to send from the node's own values and the newest values of every honest
    node. It uses only received messages with the same fragment number and size as the outgoing message. Until
    such a message has arrived, the node sends its own values unchanged.

    Args:
        communicator: The object that sends and receives the node's messages, which this class wraps.
        attack: Computes the values to send from an array with one model per row. The first row is the node's
            own model.
        accomplices: The other attackers. Their messages are ignored, because they are manipulated too.
        several_exchanges: Whether a round can have several exchanges, such as one of models and one of
            gradients. The attack then uses only the messages of the same exchange.
    """

    def __init__(
        self,
        communicator: Communicator,
        attack: Aggregator,
        accomplices: Collection[int],
        *,
        several_exchanges: bool = False,
    ) -> None:
        super().__init__(communicator, self._adaptive_attack)
        self.combine_models = attack
        self._accomplices = accomplices
        self._several_exchanges = several_exchanges
        self._exchange = 0  # The number, within its round, of the exchange that is being attacked.
        self._sent: dict[tuple[int, int], tuple[int, int]] = {}
        """The round and exchange of the last message for each (receiver, fragment)."""
        self.kept = SimpleNamespace(adversary_heard={})
        """Holds the newest honest message for each fragment and sender.

        Replace this object with the result of ``Node.keep``, so that checkpoints save the messages.
        """

    def put(self, outgoing: Sequence[Outgoing], **options: Any) -> None:
        """Apply the attack to the outgoing messages, and enqueue the manipulated copies."""
        if not self._several_exchanges:
            super().put(outgoing, **options)
            return
        for exchange, group in groupby(outgoing, key=self._count_exchange):
            self._exchange = exchange
            super().put(list(group), **options)

    def _count_exchange(self, outgoing: Outgoing) -> int:
        """Return how many messages of the same round and fragment the receiver was sent before this one."""
        receiver, message = outgoing
        if _is_control(message):
            return 0
        round_, exchange = self._sent.get((receiver, message.fragment), (None, 0))
        exchange = exchange + 1 if round_ == message.round else 0
        self._sent[receiver, message.fragment] = message.round, exchange
        return exchange

    def compute(self, *args: Any, **options: Any) -> tuple[Any, list[Message]]:
        """Call ``Communicator.compute``, and store the arrived messages for the attack to use."""
        result, arrived = self._communicator.compute(*args, **options)
        return result, self._record(arrived)

    def collect(self, lookahead_ns: int) -> list[Message]:
        """Call ``Communicator.collect``, and store the arrived messages for the attack to use."""
        return self._record(self._communicator.collect(lookahead_ns))

    def wait(self, **options: Any) -> list[Message]:
        """Call ``Communicator.wait``, and store the arrived messages for the attack to use."""
        return self._record(self._communicator.wait(**options))

    def serve(self, server: Server) -> None:
        """Answer the requests of other nodes with the function ``server``, and manipulate each answer.

        The requests are stored, so that the attack can use the models in them.
        """

        def record_and_answer(requester: int, message: Message | None) -> Message:
            self._record([] if message is None else [message])
            return server(requester, message)

        super().serve(record_and_answer)

    def _record(self, arrived: list[Message]) -> list[Message]:
        """Store the messages from honest nodes, and return ``arrived`` unchanged."""
        for message in arrived:
            has_no_model = message.kind is Kind.CONTROL or (self._several_exchanges and _is_control(message))
            if message.sender in self._accomplices or has_no_model:
                continue
            for exchange in count():
                by_sender = self._get_honest_messages(message.fragment, exchange)
                earlier = by_sender.get(message.sender) if self._several_exchanges else None
                if earlier is None or earlier.round != message.round:
                    by_sender[message.sender] = message
                    break
        return arrived

    def _get_honest_messages(self, fragment: int, exchange: int) -> dict[int, Message]:
        """Return each honest sender's newest message with this fragment and exchange number."""
        received: dict[object, dict[int, Message]] = self.kept.adversary_heard
        return received.setdefault((fragment, exchange) if exchange else fragment, {})

    def _adaptive_attack(self, message: Message) -> AnyArray:
        """Return the values to send in place of ``message``, computed from the recorded honest models."""
        by_sender = self._get_honest_messages(message.fragment, self._exchange)
        others = [by_sender[sender].values.ravel() for sender in sorted(by_sender)]
        others = [values for values in others if values.size == message.values.size]
        if not others:
            return message.values
        models = np.stack([message.values, *others]).astype(np.float32, copy=False)
        return np.asarray(self.combine_models(models), dtype=np.float32)


def _is_control(message: Message) -> bool:
    """Return whether ``message`` has no model parameters, like a request or a sample count."""
    return message.control_words == message.values.size
